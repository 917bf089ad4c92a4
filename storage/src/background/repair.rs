//! Fetches chunks whose bytes do not match their checksum from another replica (protocol D3, E10).
//!
//! A client that reads such bytes gets an error and asks another replica, and the chunk is queued
//! here. Chunks are repaired one at a time: the whole chunk is fetched at the version that is
//! committed here, and written to a new position. Until then reads of it fail here. When no other
//! replica has that version, the chunk stays damaged: its next update or a resync may repair it,
//! and the next read queues it again. Some such chunks are also tried again now and then, and
//! operators are told about them (OP24).
//!
//! A shard is decoded from the other members of its group (EC9).
//!
//! Targets that do not serve are asked too. After a restart of a whole chain, they wait for a
//! resync that the damaged chunk would stop.

use std::{sync::Arc, time::Duration};

use common::{buf::SharedBuf, shutdown::ShutdownSignal};
use engine::{Change, UpdateRequest};
use tokio::sync::mpsc;
use types::{
    chain::ChainTarget,
    checksum::Checksum,
    chunk::{ChunkId, ChunkMeta, UpdateTag},
    code::SHARD_SIZE_MAX,
    id::TargetId,
    rpc::storage::ReadMode,
    status::{Status, StatusCode},
    target::PublicState,
    version::ChunkVersion,
};

use super::shards::{self, GroupMember};
use crate::{
    metrics,
    node::{Damage, Node},
    replica::{role::Standing, version::size_class},
    serve::{gone, horizon},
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

/// Forgets the chunks with a failed repair that are good now or gone, up to the first one that
/// still cannot be repaired.
async fn try_again(node: &Node) {
    let first = || node.unrepaired.lock().front().copied();
    while let Some(Damage { target, chunk }) = first() {
        if let Some(target) = node.target(target)
            && let Ok(engine) = target.disk.engine()
            && match engine.scrub_chunk(target.key(chunk)).await {
                Ok(Some(_)) => try_once(node, &target, chunk).await.is_err(),
                _ => is_inconsistent(node, &target, chunk).await,
            }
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
    let put_back = |content| put(target, &view, chunk, meta.commit_version, meta.tag, content);
    if chunk == ChunkId::HORIZON {
        let known = target.forgotten.lock().horizon.clone();
        let content = node
            .endpoint
            .buffers()
            .copy_from(&types::codec::encode(&known));
        if Checksum::of(&content) == meta.checksum {
            return put_back(content.freeze()).await;
        }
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
            Ok(content) => {
                put_back(content).await?;
                if chunk == ChunkId::HORIZON {
                    gone::follow_horizon(node, target).await?;
                }
                return Ok(());
            }
            Err(status) => last = status,
        }
    }
    // A target that is offline may return with the content. But a resync waits for this repair, and
    // the chain has no redundancy until it ends.
    let is_syncing = |it: &ChainTarget| it.state == PublicState::Syncing;
    if chunk == ChunkId::HORIZON
        && view.chain.serving().count() == 1
        && (view.chain.targets.len() == 1 || view.chain.targets.iter().any(is_syncing))
    {
        return horizon::give_up(node, target, deadline).await;
    }
    let Some(member) = GroupMember::of(node, &view.chain) else {
        return Err(last);
    };
    // The checksum shows whether the result is right.
    let content = member.reproduce(&meta, meta.length, 0).await?;
    let gone = || {
        Status::new(
            StatusCode::ChunkCorrupt,
            "too few other members have the stripe",
        )
    };
    put_back(content.ok_or_else(gone)?).await
}

/// Whether a shard contradicts the others of its stripe (protocol EC9).
async fn is_inconsistent(node: &Node, target: &Target, chunk: ChunkId) -> bool {
    let meta = target
        .disk
        .engine()
        .ok()
        .and_then(|engine| engine.get(target.key(chunk)).ok()?);
    let Some((member, meta)) =
        GroupMember::of(node, &target.view().chain).zip(meta.filter(|it| it.exists))
    else {
        return false;
    };
    let reproduced = member
        .reproduce(&meta, SHARD_SIZE_MAX, member.group.code.parity.into())
        .await;
    reproduced.is_err_and(|status| status.code == StatusCode::DataLost)
}

/// Fetches the whole chunk from another target, at the version that is committed here.
async fn fetch(
    node: &Node,
    view: &View,
    other: TargetId,
    mode: ReadMode,
    meta: &ChunkMeta,
) -> Result<SharedBuf, Status> {
    let (done, content) =
        shards::read(node, &view.chain, other, mode, meta.id, meta.length).await?;
    if done.commit_version != meta.commit_version || Checksum::of(&content) != meta.checksum {
        let why = format!("target {other} has another version of chunk {}", meta.id);
        return Err(Status::new(StatusCode::VersionGone, why));
    }
    Ok(content.freeze())
}

/// Writes a version of a chunk to a new position, and commits it here. The caller holds the chunk
/// lock.
pub(super) async fn put(
    target: &Target,
    view: &View,
    chunk: ChunkId,
    version: ChunkVersion,
    tag: Option<UpdateTag>,
    content: SharedBuf,
) -> Result<(), Status> {
    let (engine, key) = (target.disk.engine()?, target.key(chunk));
    let length = u32::try_from(content.len()).unwrap_or(u32::MAX);
    let request = UpdateRequest {
        key,
        chunk_size: size_class(length),
        change: Change::Replace { length },
        update_version: version,
        chain_version: view.chain.version,
        tag,
        payload_checksum: Checksum::of(&content),
        payload: Some(content),
    };
    engine.update(request).await?;
    engine.commit(key, version, view.chain.version).await?;
    Ok(())
}
