//! Runs a predecessor's change at its successor (protocol W5, W8, W9, S2, S3). `replica::follow`
//! decides what to do.

use std::sync::atomic::Ordering;

use common::{buf::SharedBuf, env::Instant};
use types::{
    chunk::{ChunkId, ChunkMeta, Update},
    rpc::storage::{Change, ForwardReply, ForwardRequest, UpdateDone},
    status::{Status, StatusCode},
    target::PublicState,
};

use super::{change, forwarder::NewVersion, gone, serve_write::check_payload};
use crate::{
    forwards::Arrived,
    node::Node,
    replica::{
        follow::{Follow, on_forward, reply},
        horizon::Horizon,
        role::Standing,
        update::VERSION_MAX,
    },
    target::Target,
};

/// So many chunks whose committed version a resync undoes are named in the log. The others are only
/// counted.
pub(crate) const UNDONE_NAMED_MAX: u64 = 100;

/// Makes the change. Returns when this replica and all replicas behind it have committed it.
///
/// # Errors
/// A refusal means that this request has changed nothing, here and behind this replica.
pub(crate) async fn forward(
    node: &Node,
    request: ForwardRequest,
    payload: Option<SharedBuf>,
    arrival: Arrived,
    deadline: Instant,
) -> Result<ForwardReply, Status> {
    check_shape(&request, payload.as_ref())?;
    let payload = check_payload(payload, request.checksum)?;
    check_horizon(&request, payload.as_deref())?;
    let (target, version) = (node.target_of(request.chain)?, request.chain_version);
    // A whole chunk may come from a resync, which does not count as a client.
    let is_client = matches!(request.change, Some(Change::Update(_)));
    let _client = is_client.then(|| target.disk.pace.client(&node.env));
    let view = node.catch_up(&target, version, deadline).await;
    let follower = |standing: &Standing<'_>| standing.check_follower(request.from, version);
    node.check(&target, &view, follower)?;

    let bytes = payload.as_ref().map_or(0, |payload| payload.len());
    target.disk.count_written(if is_client { bytes } else { 0 });
    let _share = (node.forward_budget).take(view.behind(target.id), bytes, request.sharer)?;
    let _locked = target
        .lock_chunk(&node.env, request.chunk, deadline)
        .await?;
    let state = node.check(&target, &target.view(), follower)?;
    let (engine, key) = (target.disk.engine()?, target.key(request.chunk));
    let meta = record_for(&target, &request)?;
    // The pending version of a syncing target is older than its resync, and no other replica
    // depends on it.
    let mut had_pending =
        state == PublicState::Serving && meta.as_ref().is_some_and(|meta| meta.pending.is_some());
    let follow = on_forward(state, &request, meta.as_ref());
    if matches!(follow, Follow::Drop | Follow::ReplaceEarlierLife) {
        Box::pin(undo(node, &target, meta.as_ref(), &request)).await?;
    }
    match follow {
        Follow::AlreadyDone(reply) => {
            if state == PublicState::Syncing {
                // What is known of the head's version may be older than the resync.
                target.unconfirmed.add(request.chunk, reply.commit_version);
            }
            learn(node, &target, meta.as_ref(), &request);
            return Ok(reply);
        }
        Follow::Missing => return Err(missing(&request, meta.as_ref())),
        Follow::Refuse => {
            let why = format!("{:?} is not for a target that is {state:?}", request.change);
            return Err(Status::new(StatusCode::InvalidArgument, why).refused());
        }
        Follow::Drop => {
            target.unconfirmed.forget(request.chunk);
            target.mark_repaired(request.chunk);
            return Ok(reply(None, version));
        }
        Follow::ReplaceEarlierLife => had_pending = false,
        // A damaged pending version is written again.
        Follow::Settle if !target.is_damaged(request.chunk) => {
            if let Some(held) = &meta {
                change::settle(node, &target, held, payload, deadline).await?;
            }
            return Ok(reply(engine.get(key)?.as_ref(), version));
        }
        Follow::Run | Follow::Settle => {}
    }
    let Some(change) = request.change else {
        return Err(Status::new(StatusCode::Internal, "a drop makes no version"));
    };
    let new = NewVersion {
        sharer: request.sharer,
        arrival,
        chunk: request.chunk,
        chunk_size: request.chunk_size,
        change,
        update_version: request.update_version,
        tag: request.tag,
        payload,
        checksum: request.checksum,
    };
    let made = change::make(node, &target, &new, had_pending, deadline).await;
    made.map(made_now)
        .map_err(|status| full_while_syncing(node, &target, state, status))
}

/// Other content in the chunk of the horizon would raise its version, and this target would then
/// refuse all new chunks of its predecessor.
fn check_horizon(request: &ForwardRequest, payload: Option<&[u8]>) -> Result<(), Status> {
    if request.chunk == ChunkId::HORIZON
        && request.change.is_some()
        && !(matches!(request.change, Some(Change::Replace { .. }))
            && Horizon::decode(payload.unwrap_or_default()).is_some())
    {
        let why = "the chunk of the horizon takes only a whole horizon";
        return Err(Status::new(StatusCode::InvalidArgument, why).refused());
    }
    Ok(())
}

/// The record of the chunk. Fails for a request that may be about a file which this target has
/// forgotten since (GW1). A sender that still waits repeats it with its present horizon.
fn record_for(target: &Target, request: &ForwardRequest) -> Result<Option<ChunkMeta>, Status> {
    let meta = target.disk.engine()?.get(target.key(request.chunk))?;
    if meta.is_none() && request.horizon.0.saturating_add(1) < target.forgotten.lock().version.0 {
        return Err(Status::new(
            StatusCode::NotReady,
            "the request is older than the horizon",
        )
        .refused());
    }
    Ok(meta)
}

/// Drops a chunk that is older than the resync.
async fn undo(
    node: &Node,
    target: &Target,
    held: Option<&ChunkMeta>,
    request: &ForwardRequest,
) -> Result<(), Status> {
    let inode = request.chunk.inode;
    let may_be_forgotten =
        target.forgotten.lock().horizon.covers(inode) || types::stored_namespace::owns(inode);
    if request.change.is_some() || !may_be_forgotten {
        note_undone(target, held, request);
    }
    target
        .disk
        .engine()?
        .drop_chunk(target.key(request.chunk))
        .await?;
    if request.chunk == ChunkId::HORIZON {
        gone::follow_horizon(node, target).await?;
    }
    Ok(())
}

/// The answer for a version that was made now.
fn made_now(done: UpdateDone) -> ForwardReply {
    ForwardReply {
        length: done.length,
        commit_version: done.commit_version,
        chain_version: done.chain_version,
        checksum: done.checksum,
    }
}

fn missing(request: &ForwardRequest, held: Option<&ChunkMeta>) -> Status {
    let held = held.map_or(0, |meta| meta.commit_version.0);
    let (chunk, version) = (request.chunk, request.update_version);
    let why =
        format!("chunk {chunk}: version {version} arrived, but the successor has version {held}");
    Status::new(StatusCode::MissingUpdate, why).refused()
}

/// Remembers the result under the update's tag, in case this replica becomes the head and the
/// client repeats the update.
fn learn(node: &Node, target: &Target, meta: Option<&ChunkMeta>, request: &ForwardRequest) {
    if let (Some(tag), Some(meta)) = (request.tag, meta)
        && meta.tag == Some(tag)
    {
        let now = node.env.now();
        let done = crate::replica::update::done(meta);
        let mut dedup = target.dedup.lock();
        dedup.record(tag, request.chunk, done, now);
    }
}

/// A syncing target with a full disk must not block the writes of the chain. It leaves the chain,
/// and the predecessor continues without it.
fn full_while_syncing(node: &Node, target: &Target, state: PublicState, status: Status) -> Status {
    if state != PublicState::Syncing || status.code != StatusCode::NoSpace {
        return status;
    }
    if target.take_out_full(node.env.now()) {
        tracing::error!(target = target.id.0, %status, "no space for the resync: target leaves its chain");
        node.report_soon();
    }
    Status {
        code: StatusCode::NotReady,
        ..status
    }
}

/// Whether version, change and payload fit together. After the highest version a chunk could not
/// change any more, so no head makes it.
fn check_shape(request: &ForwardRequest, payload: Option<&SharedBuf>) -> Result<(), Status> {
    let version = request.update_version.0;
    if request.change.is_some() && !(1..=VERSION_MAX).contains(&version) {
        let why = format!("chunk {}: {version} is not a valid version", request.chunk);
        return Err(Status::new(StatusCode::InvalidArgument, why).refused());
    }
    let payload = payload.map(|payload| payload.len());
    let expected = request.change.and_then(Change::payload_length);
    let is_for_head = matches!(request.change, Some(Change::Update(Update::Scatter { .. })));
    if payload == expected.map(|length| length as usize) && !is_for_head {
        return Ok(());
    }
    let why = format!("{:?} with a payload of {payload:?} bytes", request.change);
    Err(Status::new(StatusCode::InvalidArgument, why).refused())
}

/// Warns if a change of the predecessor lowers or removes the committed version of a chunk (DU5).
/// The chunk is replaced nevertheless: a follower commits before the head, so this version may
/// never have been acknowledged.
fn note_undone(target: &Target, held: Option<&ChunkMeta>, request: &ForwardRequest) {
    // The horizon is no data, and a repair empties it on purpose (GW1).
    let held = held.filter(|held| held.id != ChunkId::HORIZON);
    let Some(held) = held.filter(|held| held.commit_version > request.update_version) else {
        return;
    };
    if target.undone.fetch_add(1, Ordering::Relaxed) < UNDONE_NAMED_MAX {
        tracing::warn!(
            target = target.id.0,
            chunk = %held.id,
            committed = held.commit_version.0,
            predecessor = request.update_version.0,
            "the resync undoes a committed version; if it was acknowledged, the serving targets have lost it"
        );
    }
}
