//! Lists the chunks that a file has on a chain (protocol K5), for a client that removes them one by
//! one, and the files that have chunks on a chain, for an operator who looks for chunks without a
//! file (N7).

use std::{sync::Arc, time::Duration};

use common::env::Instant;
use types::{
    chunk::{ChunkId, ChunkMeta},
    id::{ChainId, DiskIndex, InodeId, TargetId},
    rpc::storage::{
        CheckChunksReply, FoundChunk, HeldOfFile, LastChunk, ListChunksReply, ListChunksRequest,
        ListFilesReply, ListFilesRequest, MeasureFilesReply, QueryChunksReply, QueryChunksRequest,
    },
    status::Status,
    version::ChainVersion,
};

use crate::{
    node::Node,
    replica::{
        role::Standing,
        sync::{FIRST_CHUNK, next_page},
    },
    target::Target,
};

/// Chunks in one answer at most.
const LIMIT_MAX: usize = 1024;
/// Records read from the engine at a time.
const PAGE: usize = 1024;
/// Pages read for one answer at most. A page may hold nothing but the last versions of removed
/// chunks.
const PAGES_MAX: usize = 64;
/// How long one answer verifies chunks.
const VERIFY_TIME: Duration = Duration::from_millis(500);

/// A page of a file's chunks. Only the head answers, because every update starts there.
///
/// # Errors
/// When this is not the head.
pub(crate) async fn query_chunks(
    node: &Node,
    request: &QueryChunksRequest,
    deadline: Instant,
) -> Result<QueryChunksReply, Status> {
    let target = as_head(node, request.chain, request.chain_version, deadline).await?;
    let limit = (request.limit as usize).clamp(1, LIMIT_MAX);
    let mut chunks = find(&target, request, limit + 1)?;
    let next = chunks.get(limit).map(|chunk| chunk.index);
    chunks.truncate(limit);
    Ok(QueryChunksReply { chunks, next })
}

/// A page of the files that have chunks on a chain.
///
/// # Errors
/// When this is not the head.
pub(crate) async fn list_files(
    node: &Node,
    request: &ListFilesRequest,
    deadline: Instant,
) -> Result<ListFilesReply, Status> {
    let target = as_head(node, request.chain, request.chain_version, deadline).await?;
    let limit = (request.limit as usize).clamp(1, LIMIT_MAX);
    let engine = target.disk.engine()?;
    let mut files: Vec<InodeId> = Vec::new();
    let first = |inode| ChunkId { inode, index: 0 };
    let mut from = Some(request.from);
    for _ in 0..PAGES_MAX {
        let Some(start) = from.filter(|_| files.len() < limit) else {
            break;
        };
        let page = engine.list(target.id, start, PAGE)?;
        let existing = page.iter().filter(|meta| exists(meta));
        files.extend(existing.map(|meta| meta.id.inode));
        files.dedup();
        from = next_page(&page, PAGE).map(|next| match files.last() {
            // Skips the other chunks of a large file.
            Some(last) if *last == next.inode => first(InodeId(last.0.saturating_add(1))),
            _ => next,
        });
    }
    let next = files.get(limit).copied().map(first).or(from);
    files.truncate(limit);
    Ok(ListFilesReply { files, next })
}

/// A page of how much a chain holds of each file.
///
/// # Errors
/// When this is not the head.
pub(crate) async fn measure_files(
    node: &Node,
    request: &ListFilesRequest,
    deadline: Instant,
) -> Result<MeasureFilesReply, Status> {
    let target = as_head(node, request.chain, request.chain_version, deadline).await?;
    let limit = (request.limit as usize).clamp(1, LIMIT_MAX);
    let engine = target.disk.engine()?;
    let mut files: Vec<HeldOfFile> = Vec::new();
    let mut from = Some(request.from);
    for _ in 0..PAGES_MAX {
        let Some(start) = from else {
            break;
        };
        let page = engine.list(target.id, start, PAGE)?;
        for meta in page.iter().filter(|meta| exists(meta)) {
            let FoundChunk { index, length, .. } = describe(meta);
            if length == 0 {
                continue;
            }
            let last = LastChunk { index, length };
            let is_full = files.len() == limit;
            match files.last_mut() {
                Some(file) if file.inode == meta.id.inode => {
                    file.bytes += u64::from(length);
                    file.last = last;
                }
                _ if is_full => {
                    let next = Some(meta.id);
                    return Ok(MeasureFilesReply { files, next });
                }
                _ => files.push(HeldOfFile {
                    inode: meta.id.inode,
                    bytes: u64::from(length),
                    last,
                    is_sealed: target.marker(meta.id.inode)?.is_some(),
                }),
            }
        }
        from = next_page(&page, PAGE);
    }
    Ok(MeasureFilesReply { files, next: from })
}

/// A page of the chunks of a serving target, for an operator who compares the replicas
/// (protocol CK2).
///
/// # Errors
/// When the target does not serve.
pub(crate) async fn check_chunks(
    node: &Node,
    request: &ListChunksRequest,
    verifies: bool,
    deadline: Instant,
) -> Result<CheckChunksReply, Status> {
    let (target, version) = (node.target_of(request.chain)?, request.chain_version);
    let view = node.catch_up(&target, version, deadline).await;
    node.check(&target, &view, |standing: &Standing<'_>| {
        standing.check_serving(version)
    })?;
    let (engine, limit) = (
        target.disk.engine()?,
        (request.limit as usize).clamp(1, LIMIT_MAX),
    );
    if limit == 1 && !target.is_follower() {
        // An update can be committed at the tail before the head has a record of it. So a second
        // look waits for its end.
        drop(target.lock_chunk(&node.env, request.from, deadline).await?);
    }
    let mut chunks = engine.list(target.id, request.from, limit)?;
    let mut next = next_page(&chunks, limit);
    let (mut damaged, until) = (Vec::new(), node.env.now() + VERIFY_TIME);
    for position in (0..chunks.len()).filter(|_| verifies) {
        let chunk = chunks[position].id;
        if position > 0 && node.env.now() >= until {
            next = Some(chunk);
            chunks.truncate(position);
            break;
        }
        if let Some(error) = engine.scrub_chunk(target.key(chunk)).await? {
            node.report_damage(&target, chunk, &error.into());
            damaged.push(chunk);
        }
    }
    let page = ListChunksReply { chunks, next };
    Ok(CheckChunksReply { page, damaged })
}

/// A page of the shards of a member of a group, for another member (protocol EC8).
///
/// # Errors
/// When this is not the head.
pub(crate) async fn list_shards(
    node: &Node,
    request: &ListChunksRequest,
    deadline: Instant,
) -> Result<ListChunksReply, Status> {
    let target = as_head(node, request.chain, request.chain_version, deadline).await?;
    let limit = (request.limit as usize).clamp(1, LIMIT_MAX);
    let chunks = target.disk.engine()?.list(target.id, request.from, limit)?;
    let next = next_page(&chunks, limit);
    Ok(ListChunksReply { chunks, next })
}

/// The targets on the disks that work.
pub(crate) fn list_targets(node: &Node) -> Vec<(DiskIndex, TargetId)> {
    let mut all = Vec::new();
    for disk in node.disks().iter() {
        let targets = disk
            .engine()
            .map(|engine| engine.targets())
            .unwrap_or_default();
        all.extend(targets.into_iter().map(|target| (disk.index, target)));
    }
    all
}

/// The target of a chain, when it is the head.
pub(super) async fn as_head(
    node: &Node,
    chain: ChainId,
    version: ChainVersion,
    deadline: Instant,
) -> Result<Arc<Target>, Status> {
    let target = node.target_of(chain)?;
    let view = node.catch_up(&target, version, deadline).await;
    let head = |standing: &Standing<'_>| standing.check_head(version);
    node.check(&target, &view, head)?;
    Ok(target)
}

/// The file's chunks that exist, or will exist when their pending version is committed.
fn find(
    target: &Target,
    request: &QueryChunksRequest,
    limit: usize,
) -> Result<Vec<FoundChunk>, Status> {
    let engine = target.disk.engine()?;
    let mut found = Vec::new();
    let mut from = Some(ChunkId {
        inode: request.inode,
        index: request.from_index,
    });
    while let Some(start) = from {
        let page = engine.list_of_file(target.id, start, PAGE)?;
        let existing = page.iter().filter(|meta| exists(meta));
        found.extend(existing.map(describe));
        if found.len() >= limit {
            found.truncate(limit);
            break;
        }
        from = next_page(&page, PAGE).filter(|next| next.inode == request.inode);
    }
    Ok(found)
}

fn describe(meta: &ChunkMeta) -> FoundChunk {
    let committed = if meta.exists { meta.length } else { 0 };
    let pending = meta.pending.as_ref().filter(|pending| pending.exists);
    FoundChunk {
        index: meta.id.index,
        version: meta.commit_version,
        length: committed.max(pending.map_or(0, |pending| pending.length)),
    }
}

fn exists(meta: &ChunkMeta) -> bool {
    meta.id != ChunkId::HORIZON
        && (meta.exists || meta.pending.as_ref().is_some_and(|pending| pending.exists))
}

/// Finishes the pending versions at all heads, so that no write of an evicted client appears later
/// (protocol FA4).
pub(crate) async fn settle_updates(node: &Node, deadline: Instant) -> Result<(), Status> {
    const PAGE: usize = 1024;
    let map = node.routing.current();
    for chain in map.chains.values() {
        let Some(target) = node
            .target_of(chain.id)
            .ok()
            .filter(|it| chain.serving().next() == Some(it.id))
        else {
            continue;
        };
        let (engine, mut from) = (target.disk.engine()?, Some(FIRST_CHUNK));
        while let Some(start) = from {
            let page = engine.list(target.id, start, PAGE)?;
            for chunk in page
                .iter()
                .filter(|it| it.pending.is_some())
                .map(|it| it.id)
            {
                let _locked = target.lock_chunk(&node.env, chunk, deadline).await?;
                node.check(&target, &target.view(), |it: &Standing<'_>| {
                    it.check_head(chain.version)
                })?;
                if let Some(meta) = engine.get(target.key(chunk))? {
                    super::change::settle(node, &target, &meta, None, deadline).await?;
                }
            }
            from = next_page(&page, PAGE);
            tokio::task::yield_now().await;
        }
    }
    Ok(())
}
