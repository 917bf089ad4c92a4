//! The syncing target's side of a resync: it lists its chunks, receives the table of channels, and
//! learns when the resync ends. Chunks arrive as changes of the predecessor (`serve_forwarded`).

use std::sync::{Arc, atomic::Ordering};

use common::env::Instant;
use tokio::sync::RwLockReadGuard;
use types::{
    chunk::{ChunkId, ContentDigest},
    id::{ChainId, TargetId},
    rpc::storage::{
        AdoptChannelsRequest, CHANNELS_LENGTH_MAX, ChannelDone, FinishSyncRequest, ListChunksReply,
        ListChunksRequest,
    },
    status::{Status, StatusCode},
    target::PublicState,
    version::ChainVersion,
};

use super::PAGE;
use crate::{
    background::lifecycle::believe_all,
    node::Node,
    replica::{role::Standing, sync::next_page},
    serve::{gone, serve_forwarded::UNDONE_NAMED_MAX, serve_read::check_named},
    target::Target,
};

/// The target that a predecessor names.
///
/// # Errors
/// When it is not syncing at that version of the chain.
async fn syncing_target(
    node: &Node,
    chain: ChainId,
    named: TargetId,
    version: ChainVersion,
    deadline: Instant,
) -> Result<Arc<Target>, Status> {
    let target = node.target_of(chain)?;
    check_named(node, &target, named)?;
    let view = node.catch_up(&target, version, deadline).await;
    let syncing = |standing: &Standing<'_>| standing.check_syncing(version);
    node.check(&target, &view, syncing)?;
    Ok(target)
}

/// The target whose chunks another one compares with its own, in a resync or a merge (DU4).
async fn compared_target(
    node: &Node,
    naming: &FinishSyncRequest,
    deadline: Instant,
) -> Result<Arc<Target>, Status> {
    let target = node.target_of(naming.chain)?;
    check_named(node, &target, naming.target)?;
    let view = node.catch_up(&target, naming.chain_version, deadline).await;
    if view.public(target.id) == PublicState::LastServing
        && target.is_offered.load(Ordering::SeqCst)
    {
        return Ok(target);
    }
    syncing_target(
        node,
        naming.chain,
        naming.target,
        naming.chain_version,
        deadline,
    )
    .await
}

/// A page of the table of channels. New entries make no other one move to an earlier page.
///
/// # Errors
/// When this target is neither syncing nor has served last.
pub(crate) async fn list_channels(
    node: &Node,
    naming: &FinishSyncRequest,
    skipped: u64,
    deadline: Instant,
) -> Result<Vec<ChannelDone>, Status> {
    let target = compared_target(node, naming, deadline).await?;
    let mut channels = target.disk.engine()?.channels(target.id)?;
    channels.sort_unstable_by_key(|it| (it.tag.client, it.tag.channel));
    let rest = channels
        .into_iter()
        .skip(usize::try_from(skipped).unwrap_or(usize::MAX));
    Ok(rest.take(CHANNELS_LENGTH_MAX).collect())
}

/// Prevents a syncing target from being reopened. What it learns of channels now must not get into
/// the table of a later resync, which starts empty.
///
/// # Errors
/// When it is not syncing any more.
async fn keep_syncing<'a>(
    node: &Node,
    target: &'a Target,
    version: ChainVersion,
    deadline: Instant,
) -> Result<RwLockReadGuard<'a, ()>, Status> {
    let open = target.open(&node.env, deadline).await?;
    let syncing = |standing: &Standing<'_>| standing.check_syncing(version);
    node.check(target, &target.view(), syncing)?;
    Ok(open)
}

/// A page of this target's chunks.
///
/// # Errors
/// When this target is neither syncing nor has served last.
pub(crate) async fn list_chunks(
    node: &Node,
    request: &ListChunksRequest,
    deadline: Instant,
) -> Result<ListChunksReply, Status> {
    let naming = FinishSyncRequest {
        chain: request.chain,
        chain_version: request.chain_version,
        target: request.target,
    };
    let target = compared_target(node, &naming, deadline).await?;
    let limit = (request.limit as usize).clamp(1, PAGE);
    let mut chunks = target.disk.engine()?.list(target.id, request.from, limit)?;
    let next = next_page(&chunks, limit);
    // A damaged chunk is not listed, so that the predecessor sends it.
    if !target.is_offered.load(Ordering::SeqCst) {
        chunks.retain(|meta| !target.is_damaged(meta.id));
    }
    Ok(ListChunksReply { chunks, next })
}

/// The digest of this target.
///
/// # Errors
/// When this target is neither syncing nor has served last.
pub(crate) async fn digest(
    node: &Node,
    request: &FinishSyncRequest,
    deadline: Instant,
) -> Result<Option<ContentDigest>, Status> {
    Ok(compared_target(node, request, deadline).await?.digest())
}

/// The predecessor sends the updates that are done (W2). They are durable when this returns, and
/// count with everything else from `finish_sync` on.
///
/// # Errors
/// When this target is not syncing at that version of the chain.
pub(crate) async fn adopt_channels(
    node: &Node,
    request: &AdoptChannelsRequest,
    deadline: Instant,
) -> Result<(), Status> {
    let count = request.channels.len();
    if count > CHANNELS_LENGTH_MAX {
        let why = format!("{count} channels in one request; at most {CHANNELS_LENGTH_MAX}");
        return Err(Status::new(StatusCode::InvalidArgument, why));
    }
    let target = syncing_target(
        node,
        request.chain,
        request.target,
        request.chain_version,
        deadline,
    )
    .await?;
    let _open = keep_syncing(node, &target, request.chain_version, deadline).await?;
    let engine = target.disk.engine()?;
    engine.adopt_channels(target.id, &request.channels).await?;
    Ok(())
}

/// The predecessor has sent everything (S5).
///
/// # Errors
/// When this target is not syncing at that version of the chain.
pub(crate) async fn finish_sync(
    node: &Node,
    request: &FinishSyncRequest,
    deadline: Instant,
) -> Result<(), Status> {
    let version = request.chain_version;
    let target = syncing_target(node, request.chain, request.target, version, deadline).await?;
    let _locked = target
        .lock_chunk(&node.env, ChunkId::HORIZON, deadline)
        .await?;
    node.check(&target, &target.view(), |it: &Standing<'_>| {
        it.check_syncing(version)
    })?;
    gone::follow_horizon(node, &target).await?;
    believe_all(node, &target).await?;
    if !target.finish_sync(version, PublicState::Syncing) {
        let why = format!("target {} is not syncing any more", target.id);
        return Err(Status::new(StatusCode::WrongRole, why));
    }
    let chunks = target.undone.swap(0, Ordering::Relaxed);
    if chunks > UNDONE_NAMED_MAX {
        tracing::warn!(
            target = target.id.0,
            chunks,
            "the resync has undone more committed versions than this log names"
        );
    }
    if node.may_log() {
        tracing::info!(target = target.id.0, version = version.0, "up to date");
    }
    node.report_soon();
    Ok(())
}
