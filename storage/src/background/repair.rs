//! Fetches chunks whose bytes do not match their checksum from another replica (protocol D3, E10).
//!
//! A client that reads such bytes gets an error and asks another replica, and the chunk is queued here. Chunks are
//! repaired one at a time: the whole chunk is fetched at the version that is committed here, and written to a new
//! position. Until then reads of it fail here. When no other replica has that version, the chunk stays damaged: its
//! next update or a resync may repair it, and the next read queues it again. Some such chunks are also tried again now and then, and
//! operators are told about them (OP24).
//!
//! Targets that do not serve are asked too. After a restart of a whole chain, they wait for a resync that the damaged chunk would stop.

use std::{sync::Arc, time::Duration};

use common::{buf::SharedBuf, shutdown::ShutdownSignal};
use engine::{Change, UpdateRequest};
use net::Bulk;
use tokio::sync::mpsc;
use types::{
    checksum::Checksum,
    chunk::{ChunkId, ChunkMeta},
    id::TargetId,
    rpc::{
        BulkIndex,
        storage::{ReadChunks, ReadItem, ReadMode, ReadRequest},
    },
    status::{Status, StatusCode},
    target::PublicState,
};

use crate::{
    metrics,
    node::{Damage, Node},
    replica::{
        role::{Standing, address_of},
        version::size_class,
    },
    target::{Target, View},
};

/// Attempts for one chunk.
const TRIES: u32 = 5;
/// The pause between attempts.
const PAUSE: Duration = Duration::from_millis(500);
/// How long one attempt may take.
const LIMIT: Duration = Duration::from_secs(10);
/// The pause before a chunk is tried again whose repair has failed.
const AGAIN_AFTER: Duration = Duration::from_secs(10);

/// Repairs the queued chunks until shutdown.
pub(crate) async fn run(
    node: Arc<Node>,
    mut queue: mpsc::Receiver<Damage>,
    mut end: ShutdownSignal,
) {
    loop {
        let damage = tokio::select! {
            damage = queue.recv() => damage,
            () = node.env.sleep(AGAIN_AFTER) => {
                tokio::select! {
                    () = try_again(&node) => continue,
                    () = end.wait() => return,
                }
            }
            () = end.wait() => return,
        };
        let Some(damage) = damage else { return };
        let Some(target) = node.target(damage.target) else {
            continue;
        };
        tokio::select! {
            () = repair(&node, &target, damage.chunk) => {}
            () = end.wait() => return,
        }
        target.mark_repaired(damage.chunk);
    }
}

async fn repair(node: &Node, target: &Target, chunk: ChunkId) {
    for _ in 0..TRIES {
        match try_once(node, target, chunk).await {
            Ok(()) => {
                metrics::repaired();
                tracing::info!(target = target.id.0, %chunk, "damaged chunk repaired, or removed meanwhile");
                return;
            }
            Err(status) => {
                tracing::warn!(target = target.id.0, %chunk, %status, "damaged chunk not repaired yet");
            }
        }
        node.env.sleep(PAUSE).await;
    }
    // A target that does not serve is about to be resynced.
    if target.view().public(target.id) == PublicState::Serving {
        node.note_unrepaired(Damage {
            target: target.id,
            chunk,
        });
    }
}

/// Forgets the chunks with a failed repair that are good now or gone, up to the first one that still cannot be repaired.
async fn try_again(node: &Node) {
    let first = || node.unrepaired.lock().front().copied();
    while let Some(Damage { target, chunk }) = first() {
        if let Some(target) = node.target(target)
            && let Ok(engine) = target.disk.engine()
            && matches!(engine.scrub_chunk(target.key(chunk)).await, Ok(Some(_)))
            && try_once(node, &target, chunk).await.is_err()
        {
            node.unrepaired.lock().rotate_left(1);
            return;
        }
        node.unrepaired.lock().pop_front();
    }
}

async fn try_once(node: &Node, target: &Target, chunk: ChunkId) -> Result<(), Status> {
    let deadline = node.env.now() + LIMIT;
    let _locked = target.lock_chunk(&node.env, chunk, deadline).await?;
    let view = target.view();
    let serving = |standing: &Standing<'_>| standing.check_serving(view.chain.version);
    node.check(target, &view, serving)?;
    let engine = target.disk.engine()?;
    let Some(meta) = engine.get(target.key(chunk))? else {
        return Ok(());
    };
    if meta.pending.is_some() {
        let why = "a version is pending, whose bytes only its predecessor has";
        return Err(Status::new(StatusCode::ChunkCorrupt, why));
    }
    if !meta.exists {
        return Ok(());
    }
    let mut last = Status::new(StatusCode::ChunkCorrupt, "the chain has no other target");
    let mut others = view.chain.targets.clone();
    others.retain(|other| other.id != target.id);
    others.sort_by_key(|other| other.state != PublicState::Serving);
    for other in others {
        let mode = match other.state {
            PublicState::Serving => ReadMode::Linearizable,
            _ => ReadMode::Stored,
        };
        match fetch(node, &view, other.id, mode, &meta).await {
            Ok(content) => return put(target, &view, &meta, content).await,
            Err(status) => last = status,
        }
    }
    Err(last)
}

/// Fetches the whole chunk from another target, at the version that is committed here.
async fn fetch(
    node: &Node,
    view: &View,
    other: TargetId,
    mode: ReadMode,
    meta: &ChunkMeta,
) -> Result<SharedBuf, Status> {
    let address = address_of(&node.routing.current(), other)?;
    let item = ReadItem {
        chain: view.chain.id,
        chain_version: view.chain.version,
        target: other,
        chunk: meta.id,
        offset: 0,
        length: meta.length,
        destination: BulkIndex(0),
        destination_offset: 0,
        capability: None,
    };
    let request = ReadRequest {
        reads: vec![item],
        mode,
    };
    let length = meta.length as usize;
    let bulk = Bulk {
        destinations: vec![node.endpoint.buffers().allocate(length)],
        ..Bulk::default()
    };
    let (caller, deadline) = (node.caller(), node.env.now() + LIMIT);
    let call = node
        .endpoint
        .call::<ReadChunks>(&address, &caller, &request, bulk, deadline);
    let mut reply = call.await;
    let done = reply.result?.results.pop();
    let done = done.unwrap_or_else(|| Err(Status::new(StatusCode::Malformed, "no result")))?;
    let content = reply
        .destinations
        .pop()
        .map(common::buf::RegisteredBuf::freeze);
    let content = content.filter(|content| content.len() == length);
    match content {
        Some(content)
            if done.commit_version == meta.commit_version
                && Checksum::of(&content) == meta.checksum =>
        {
            Ok(content)
        }
        _ => {
            let why = format!("target {other} has another version of chunk {}", meta.id);
            Err(Status::new(StatusCode::VersionGone, why))
        }
    }
}

/// Writes the same version once more, to a new position.
async fn put(
    target: &Target,
    view: &View,
    meta: &ChunkMeta,
    content: SharedBuf,
) -> Result<(), Status> {
    let engine = target.disk.engine()?;
    let key = target.key(meta.id);
    let request = UpdateRequest {
        key,
        chunk_size: size_class(meta.length),
        change: Change::Replace {
            length: meta.length,
        },
        update_version: meta.commit_version,
        chain_version: view.chain.version,
        tag: meta.tag,
        payload: Some(content),
        payload_checksum: meta.checksum,
    };
    engine.update(request).await?;
    engine
        .commit(key, meta.commit_version, view.chain.version)
        .await?;
    Ok(())
}
