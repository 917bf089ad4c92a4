//! Resyncs a returning target (protocol section 8). Its predecessor does this, which is the last
//! serving target of the chain.
//!
//! A target that has missed no write has the same digest as its predecessor, and needs no walk
//! (S6). Otherwise:
//!
//! The resync walks through both lists of chunks in order, page by page. Each chunk that differs is
//! sent whole while its chunk lock is held, so it is ordered with the writes of clients. Writes
//! that arrive meanwhile are forwarded to the syncing target anyway (W9). At the end the target
//! gets the table of channels (W2), because a chunk carries only its last tag. Then it is told that
//! it holds everything.
//!
//! | file | contents |
//! | --- | --- |
//! | `walk` | the position of the resync, and when it may continue there after the chain changed |
//! | `receive` | the syncing target's side |
//! | `crate::pace` | the speed: clients come first |
//! | `target::progress` | what operators see |
//!
//! A chunk that cannot be read here is skipped. Reading it has queued its repair from another
//! serving replica. At the end the skipped chunks are tried again until they are equal. Until then
//! the target is not told that it holds everything, because it would serve a chunk that it does not
//! have. So when no serving replica can read a chunk, the target stays syncing, and the report says
//! why.

mod receive;
mod walk;

use std::{sync::Arc, time::Duration};

use common::{backoff::Backoff, env::Mistake, shutdown::ShutdownSignal};
use engine::ReadVersion;
use futures::{FutureExt, StreamExt, future::BoxFuture, stream};
use net::Bulk;
use types::{
    chunk::{ChunkId, ChunkMeta, Update},
    id::TargetId,
    rpc::{
        BulkIndex, Rpc,
        storage::{
            AdoptChannels, AdoptChannelsRequest, CHANNELS_LENGTH_MAX, Change, FinishSync,
            FinishSyncRequest, ForwardRequest, ForwardUpdate, GetDigest, ListChunks,
            ListChunksRequest,
        },
    },
    status::{Status, StatusCode},
    target::{LocalState, PublicState},
    timeouts::UPDATE_ATTEMPT_LIMIT,
};

use self::walk::{Walk, is_about_one_chunk};
use crate::{
    metrics,
    node::Node,
    replica::{
        role::{Standing, address_of},
        sync::{Digesting, FIRST_CHUNK, Page, compare, next_page},
        version::size_class,
    },
    serve::{change, confirm},
    target::{
        Target, View,
        progress::{Amount, Progress},
    },
};

pub(crate) use self::receive::{adopt_channels, digest, finish_sync, list_channels, list_chunks};

/// Chunks in a page.
const PAGE: usize = 1024;
/// How long one request or one chunk may take.
const STEP_LIMIT: Duration = Duration::from_secs(10);
/// Pauses after a failed step.
const PAUSE_MIN: Duration = Duration::from_millis(20);
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// Pauses between attempts at the skipped chunks: a repair takes seconds, or an operator has to
/// act.
const LEFT_PAUSE_MIN: Duration = Duration::from_millis(200);
const LEFT_PAUSE_MAX: Duration = Duration::from_secs(30);

/// The result of a step.
enum Stepped {
    /// There are more pages.
    On,
    /// Only skipped chunks differ. This is the failure of the first of them.
    Left(Status),
    /// The successor knows that it holds everything.
    End,
}

/// Resyncs the target's successor whenever that is syncing, until shutdown.
pub(crate) async fn fill_successors(node: Arc<Node>, target: Arc<Target>, mut end: ShutdownSignal) {
    let mut views = target.subscribe();
    let mut walked: Option<Walk> = None;
    loop {
        let view = views.borrow_and_update().clone();
        let version = view.chain.version;
        if let Some(successor) = to_fill(&target, &view) {
            let walk = Walk::resume(walked.take(), successor, version);
            if walk.is_new() {
                *target.resync.lock() = Some(Progress::new(successor));
                target.note_change();
            }
            let walk = walked.insert(walk);
            let changed =
                views.wait_for(|now| now.chain.version != version || !now.local.is_alive());
            tokio::select! {
                () = fill(&node, &target, walk) => {}
                _ = changed => continue,
                () = end.wait() => return,
            }
        } else {
            walked = None;
            *target.resync.lock() = None;
        }
        tokio::select! {
            changed = views.changed() => if changed.is_err() { return },
            () = end.wait() => return,
        }
    }
}

/// The target that this one has to resync now.
fn to_fill(target: &Target, view: &View) -> Option<TargetId> {
    let successor = view.chain.successor(target.id);
    let is_last = view.chain.last_serving() == Some(target.id);
    let successor = successor.filter(|_| is_last && view.local == LocalState::UpToDate)?;
    (successor.state == PublicState::Syncing).then_some(successor.id)
}

/// Walks to the end and tells the successor. Repeats failed steps until that is done.
async fn fill(node: &Node, target: &Target, walk: &mut Walk) {
    let (successor, version) = (walk.successor.0, walk.version.0);
    if walk.finished {
        return;
    }
    if walk.is_new() && is_equal(node, target, walk).await == Ok(true) {
        // If this fails, the walk does it again.
        if end(node, target, walk, Vec::new()).await.is_ok() {
            tracing::debug!(
                target = target.id.0,
                successor,
                "the successor has missed no write"
            );
            return;
        }
    }
    if node.may_log() {
        tracing::info!(target = target.id.0, successor, version, from = %walk.cursor, "resync begins");
    }
    let first = || Backoff::new(PAUSE_MIN, PAUSE_MAX);
    let mut backoff = first();
    let mut left_backoff = Backoff::new(LEFT_PAUSE_MIN, LEFT_PAUSE_MAX);
    loop {
        node.lease.wait(&node.env).await;
        match step(node, target, walk).await {
            Ok(Stepped::End) => break,
            Ok(Stepped::On) => backoff = first(),
            Ok(Stepped::Left(status)) => {
                tracing::error!(
                    target = target.id.0,
                    successor,
                    chunks = walk.left.len(),
                    first = %status,
                    "the resync cannot end: no serving target can read these chunks, or they cannot be sent; \
                     write or remove them, or bring back a target that has them"
                );
                left_backoff.wait(&node.env).await;
            }
            Err(status) => {
                // These concern all targets of a node at once.
                let is_routine = [StatusCode::ChainVersionMismatch, StatusCode::LeaseExpired]
                    .contains(&status.code);
                if !is_routine || node.may_log() {
                    tracing::warn!(target = target.id.0, successor, %status, "resync waits");
                }
                backoff.wait(&node.env).await;
            }
        }
    }
    let counts = target.resync.lock().as_ref().map(Progress::counts);
    let (compared, sent) = counts.unwrap_or_default();
    if node.may_log() {
        tracing::info!(
            target = target.id.0,
            successor,
            version,
            compared,
            sent,
            "resync is done"
        );
    }
}

/// Whether the successor has missed no write (S6). Each chunk here is looked at after the successor
/// has begun to get all writes, as in a walk.
async fn is_equal(node: &Node, target: &Target, walk: &Walk) -> Result<bool, Status> {
    let Some(theirs) = ask::<GetDigest>(node, walk, &naming(target, walk)).await? else {
        return Ok(false);
    };
    let (engine, mut mine, mut from) = (
        target.disk.engine()?,
        Digesting::default(),
        Some(FIRST_CHUNK),
    );
    while let Some(start) = from {
        let page = engine.list(target.id, start, PAGE)?;
        mine.add(&page);
        from = next_page(&page, PAGE);
        tokio::task::yield_now().await;
    }
    Ok(mine.finish() == Some(theirs) || node.env.makes_mistake(Mistake::TrustAnyDigest))
}

fn naming(target: &Target, walk: &Walk) -> FinishSyncRequest {
    FinishSyncRequest {
        chain: target.chain,
        chain_version: walk.version,
        target: walk.successor,
    }
}

/// Handles one page, or the end.
async fn step(node: &Node, target: &Target, walk: &mut Walk) -> Result<Stepped, Status> {
    let engine = target.disk.engine()?;
    let chunks = engine.list(target.id, walk.cursor, PAGE)?;
    let mine = Page {
        complete_below: next_page(&chunks, PAGE),
        chunks,
    };
    let theirs = list_at(node, target, walk).await?;
    let differences = compare(&mine, &theirs);
    let total = Amount {
        chunks: engine.chunk_count(target.id),
        bytes: engine.used_by(target.id),
    };
    let is_equal = |meta: &&ChunkMeta| {
        differences.next.is_none_or(|next| meta.id < next)
            && differences.chunks.binary_search(&meta.id).is_err()
    };
    note(target, |progress| {
        progress.begin_page(total);
        let equal = mine.chunks.iter().filter(is_equal);
        equal.for_each(|meta| progress.equal(Amount::of(meta)));
    });
    metrics::resync_compared(differences.compared);
    let mut chunks = differences.chunks;
    if differences.next.is_none() {
        // At the end, the chunks that were skipped before this page are tried again.
        chunks.extend(walk.left.range(..walk.cursor));
    }
    // The successor needs the horizon to judge the other requests (GW1).
    let (horizon, others) = chunks.split_at(usize::from(chunks.first() == Some(&ChunkId::HORIZON)));
    let mut failed = send_all(node, target, walk, horizon).await?;
    failed.extend(send_all(node, target, walk, others).await?);
    let Some(next) = differences.next else {
        return end(node, target, walk, failed).await;
    };
    walk.leave(&failed)?;
    note(target, |progress| {
        progress.leave(walk.left.len());
        progress.end_page();
    });
    walk.cursor = next;
    Ok(Stepped::On)
}

/// All chunks were compared, and these could not be sent. Without any, tells the successor that it
/// holds everything.
async fn end(
    node: &Node,
    target: &Target,
    walk: &mut Walk,
    failed: Vec<(ChunkId, Status)>,
) -> Result<Stepped, Status> {
    walk.left = failed.iter().map(|(chunk, _)| *chunk).collect();
    note(target, |progress| progress.leave(walk.left.len()));
    if let Some((_, status)) = failed.into_iter().next() {
        return Ok(Stepped::Left(status));
    }
    // From now on the successor serves the chunks that were equal, so the head must have committed
    // them.
    confirm::everything(node, target).await?;
    send_channels(node, target, walk).await?;
    ask::<FinishSync>(node, walk, &naming(target, walk)).await?;
    walk.finished = true;
    Ok(Stepped::End)
}

fn note(target: &Target, change: impl FnOnce(&mut Progress)) {
    if let Some(progress) = &mut *target.resync.lock() {
        change(progress);
    }
}

/// Sends chunks in parallel. Returns those that have to be skipped, each with the reason.
///
/// # Errors
/// The first failure that is about more than one chunk.
async fn send_all(
    node: &Node,
    target: &Target,
    walk: &Walk,
    chunks: &[ChunkId],
) -> Result<Vec<(ChunkId, Status)>, Status> {
    let parallel = target.disk.pace.limits().parallel as usize;
    let sends = chunks
        .iter()
        .map(|&chunk| async move { (chunk, send_paced(node, target, walk, chunk).await) }.boxed());
    let sends: Vec<BoxFuture<'_, _>> = sends.collect();
    let mut results = stream::iter(sends).buffer_unordered(parallel);
    let mut failed = Vec::new();
    while let Some((chunk, sent)) = results.next().await {
        match sent {
            Ok(()) => {}
            Err(status) if is_about_one_chunk(status.code) => {
                if !walk.left.contains(&chunk) {
                    tracing::warn!(target = target.id.0, %chunk, %status, "passed over by the resync");
                }
                failed.push((chunk, status));
            }
            Err(status) => return Err(status),
        }
    }
    Ok(failed)
}

/// Sends one chunk as soon as the disk's limits allow it.
async fn send_paced(
    node: &Node,
    target: &Target,
    walk: &Walk,
    chunk: ChunkId,
) -> Result<(), Status> {
    let meta = target.disk.engine()?.get(target.key(chunk))?;
    let amount = meta.as_ref().map_or_else(Amount::default, Amount::of);
    let permit = target.disk.pace.begin(&node.env, amount.bytes).await;
    let sent = send_chunk(node, target, walk, chunk).await;
    if let Ok(bytes) = sent {
        metrics::resync_sent(bytes);
        note(target, |progress| {
            progress.sent(bytes);
            if chunk < walk.cursor {
                progress.equal_before(amount);
            } else {
                progress.equal(amount);
            }
        });
    }
    permit.end().await;
    sent.map(drop)
}

/// Sends a request to the successor.
async fn ask<M: Rpc>(
    node: &Node,
    walk: &Walk,
    request: &M::Request,
) -> Result<M::Response, Status> {
    let address = address_of(&node.routing.current(), walk.successor)?;
    let until = node.env.now() + STEP_LIMIT;
    let caller = node.caller();
    let endpoint = &node.endpoint;
    endpoint.ask::<M>(&address, &caller, request, until).await
}

/// Sends the table of channels, at the end of the walk while the successor is still syncing.
/// Updates that are not in the table yet reach the successor by being forwarded.
async fn send_channels(node: &Node, target: &Target, walk: &Walk) -> Result<(), Status> {
    let channels = target.disk.engine()?.channels(target.id)?;
    for page in channels.chunks(CHANNELS_LENGTH_MAX) {
        let request = AdoptChannelsRequest {
            chain: target.chain,
            chain_version: walk.version,
            target: walk.successor,
            channels: page.to_vec(),
        };
        ask::<AdoptChannels>(node, walk, &request).await?;
    }
    Ok(())
}

/// The successor's page from the cursor on.
async fn list_at(node: &Node, target: &Target, walk: &Walk) -> Result<Page, Status> {
    let request = ListChunksRequest {
        chain: target.chain,
        chain_version: walk.version,
        target: walk.successor,
        from: walk.cursor,
        limit: u32::try_from(PAGE).unwrap_or(u32::MAX),
    };
    let reply = ask::<ListChunks>(node, walk, &request).await?;
    let in_order = reply.chunks.windows(2).all(|pair| pair[0].id < pair[1].id);
    if !in_order || reply.next.is_some_and(|next| next <= walk.cursor) {
        let why = format!("target {} lists its chunks out of order", walk.successor);
        return Err(Status::new(StatusCode::Malformed, why));
    }
    Ok(Page {
        chunks: reply.chunks,
        complete_below: reply.next,
    })
}

/// Makes one chunk of the successor equal, under the chunk lock. Returns the bytes of content that
/// were sent.
async fn send_chunk(
    node: &Node,
    target: &Target,
    walk: &Walk,
    chunk: ChunkId,
) -> Result<u64, Status> {
    let deadline = node.env.now() + UPDATE_ATTEMPT_LIMIT;
    let _locked = target.lock_chunk(&node.env, chunk, deadline).await?;
    let serving = |standing: &Standing<'_>| standing.check_serving(walk.version);
    node.check(target, &target.view(), serving)?;
    let meta = target.disk.engine()?.get(target.key(chunk))?;
    if let Some(meta) = &meta
        && let Some(pending) = &meta.pending
    {
        // Settling it sends it whole.
        let length = u64::from(pending.length);
        change::settle(node, target, meta, None, deadline).await?;
        return Ok(length);
    }
    let (request, bulk) = whole_chunk(node, target, walk, chunk, meta.as_ref()).await?;
    let bytes = bulk.sources.iter().map(|data| data.len() as u64).sum();
    let address = address_of(&node.routing.current(), walk.successor)?;
    let caller = node.caller();
    let call = node
        .endpoint
        .for_chunks_of(chunk.inode)
        .call::<ForwardUpdate>(&address, &caller, &request, bulk, deadline);
    let reply = call.await.result?;
    let expected = meta.map_or((types::version::ChunkVersion(0), 0), |meta| {
        (meta.commit_version, meta.length)
    });
    if (reply.commit_version, reply.length) != expected && request.change.is_some() {
        let why = format!("chunk {chunk}: sent {expected:?}, the successor holds {reply:?}");
        return Err(Status::new(StatusCode::ReplicaDiverged, why));
    }
    Ok(bytes)
}

/// The request that carries a chunk as it is committed here.
async fn whole_chunk(
    node: &Node,
    target: &Target,
    walk: &Walk,
    chunk: ChunkId,
    meta: Option<&ChunkMeta>,
) -> Result<(ForwardRequest, Bulk), Status> {
    let mut request = ForwardRequest {
        sharer: types::user::Sharer::Background,
        horizon: target.forgotten.lock().version,
        chain: target.chain,
        chain_version: walk.version,
        from: target.id,
        chunk,
        chunk_size: size_class(meta.map_or(0, |meta| meta.length)),
        update_version: types::version::ChunkVersion(0),
        change: None,
        payload: None,
        checksum: types::checksum::Checksum::default(),
        tag: None,
    };
    let mut bulk = Bulk::default();
    if let Some(meta) = meta {
        request.update_version = meta.commit_version;
        request.tag = meta.tag;
        request.change = Some(Change::Update(Update::Remove));
        if meta.exists {
            let engine = target.disk.engine()?;
            let read = engine.read(target.key(chunk), ReadVersion::Committed, 0, u32::MAX);
            let out = read.await.map_err(Status::from).inspect_err(|status| {
                if status.code == StatusCode::ChunkCorrupt {
                    node.report_damage(target, chunk, status);
                }
            })?;
            request.change = Some(Change::Replace {
                length: meta.length,
            });
            request.checksum = out.checksum;
            request.payload = Some(BulkIndex(0));
            bulk.sources.push(out.data);
        }
    }
    Ok((request, bulk))
}
