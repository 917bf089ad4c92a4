//! Answers for removed files of which the chain has no records any more (protocol GW1).
//!
//! A target that has neither a chunk nor a marker of a file, and whose horizon covers the id, asks
//! a metadata server. A file that is gone then counts as retired (LY8).

use std::{sync::atomic::Ordering, time::Duration};

use common::env::Mistake;
use engine::ReadVersion;
use types::{
    checksum::Checksum,
    chunk::ChunkId,
    codec,
    id::InodeId,
    node::{NodeKind, NodeStatus},
    rpc::{meta::FindGone, storage::Marker},
    status::{Status, StatusCode},
};

use crate::{metrics, node::Node, replica::horizon::Horizon, target::Target};

/// Shorter than a client waits for a read, or it would blame this node.
const ASK_LIMIT: Duration = Duration::from_secs(2);
/// The most answers that a target remembers.
const EXISTING_MAX: usize = 4096;
/// The longest queue of a head. Its next search finds the other files.
const QUEUE_MAX: usize = 1 << 18;

/// The marker of the file of a chunk, even if the chain has forgotten it. An update must hold the
/// chunk lock, so that the file is not forgotten between this answer and the new version.
///
/// # Errors
/// `NotReady` when no metadata server answers.
pub(crate) async fn marker(
    node: &Node,
    target: &Target,
    chunk: ChunkId,
) -> Result<Option<Marker>, Status> {
    let marker = target.marker(chunk.inode)?;
    if marker.is_some()
        || !may_be_forgotten(target, chunk)?
        || node.env.makes_mistake(Mistake::ForgottenIsNew)
    {
        return Ok(marker);
    }
    if Box::pin(look_up(node, target, vec![chunk.inode]))
        .await?
        .is_empty()
    {
        Ok(None)
    } else {
        Ok(Some(Marker::Retired))
    }
}

/// Asks for many layers at once, so that `marker` need not ask for each.
///
/// # Errors
/// See `marker`.
pub(super) async fn prepare(
    node: &Node,
    target: &Target,
    layers: &[InodeId],
) -> Result<(), Status> {
    let mut doubted = Vec::new();
    for &layer in layers {
        if target.marker(layer)?.is_none() && may_be_forgotten(target, ChunkId::marker(layer))? {
            doubted.push(layer);
        }
    }
    look_up(node, target, doubted).await.map(drop)
}

fn may_be_forgotten(target: &Target, chunk: ChunkId) -> Result<bool, Status> {
    {
        let known = target.forgotten.lock();
        if !known.horizon.covers(chunk.inode) || known.existing.contains(&chunk.inode) {
            return Ok(false);
        }
    }
    let (engine, first) = (target.disk.engine()?, ChunkId { index: 0, ..chunk });
    Ok(!engine.get(target.key(chunk))?.is_some_and(|it| it.exists)
        && !engine
            .list_of_file(target.id, first, 1)?
            .iter()
            .any(|it| it.exists))
}

/// Like `ask`, but the target remembers which files exist.
async fn look_up(node: &Node, target: &Target, ids: Vec<InodeId>) -> Result<Vec<InodeId>, Status> {
    let before = target.forgotten.lock().version;
    let gone = ask(node, ids.clone(), ASK_LIMIT).await?;
    let mut known = target.forgotten.lock();
    if known.existing.len() >= EXISTING_MAX {
        known.existing.clear();
    }
    if known.version == before {
        known
            .existing
            .extend(ids.into_iter().filter(|id| !gone.contains(id)));
    }
    Ok(gone)
}

/// Returns those of up to `BATCH_LENGTH_MAX` files that are gone.
///
/// # Errors
/// `NotReady` when no metadata server answers within the limit.
pub(crate) async fn ask(
    node: &Node,
    ids: Vec<InodeId>,
    limit: Duration,
) -> Result<Vec<InodeId>, Status> {
    if ids.is_empty() {
        return Ok(ids);
    }
    metrics::asked_for_files();
    let (map, deadline, mut reason) = (
        node.routing.current(),
        node.env.now() + limit,
        "none is alive".to_owned(),
    );
    let servers = Vec::from_iter(
        map.nodes
            .values()
            .filter(|it| it.kind == NodeKind::Meta && it.status == NodeStatus::Alive),
    );
    let first = node.meta_server.load(Ordering::Relaxed);
    for index in (first..first + servers.len()).take_while(|_| node.env.now() < deadline) {
        let Ok(Some(address)) = servers[index % servers.len()].address() else {
            continue;
        };
        match node
            .for_confirmations
            .ask::<FindGone>(address, &node.caller(), &ids, deadline)
            .await
        {
            Ok(gone) => return Ok(ids.into_iter().filter(|id| gone.contains(id)).collect()),
            Err(status) => reason = status.to_string(),
        }
        node.meta_server.fetch_max(index + 1, Ordering::Relaxed);
    }
    let why = format!(
        "node {} cannot ask a metadata server whether the file exists: {reason}",
        node.id
    );
    Err(Status::new(StatusCode::NotReady, why).refused())
}

/// Lets the head forget a removed file later.
pub(crate) fn enqueue(node: &Node, target: &Target, inode: InodeId) {
    let queue = &mut target.forgotten.lock().queue;
    if queue.is_empty() {
        target.has_removed.notify_one();
    }
    if queue.len() < QUEUE_MAX {
        queue.push_back((node.env.now() + node.forget_after, inode));
    }
}

/// Reads the committed horizon, and drops the records that it names. Returns `None` if it is
/// damaged, and not in memory either. The horizon must not change meanwhile.
///
/// # Errors
/// When the disk has failed.
pub(crate) async fn follow_horizon(
    node: &Node,
    target: &Target,
) -> Result<Option<Horizon>, Status> {
    let (engine, key) = (target.disk.engine()?, target.key(ChunkId::HORIZON));
    let (version, checksum) = engine
        .get(key)?
        .map(|it| (it.commit_version, it.checksum))
        .unwrap_or_default();
    let found = match version.0 {
        0 => Some(Horizon::default()),
        _ => match engine.read(key, ReadVersion::Committed, 0, u32::MAX).await {
            Ok(read) => Horizon::decode(&read.data),
            Err(error) => {
                node.report_damage(target, key.chunk, &error.into());
                Some(target.forgotten.lock().horizon.clone())
                    .filter(|it| Checksum::of(&codec::encode(it)) == checksum)
            }
        },
    };
    {
        let known = &mut *target.forgotten.lock();
        if found.is_none() || version.0.wrapping_sub(known.version.0) > 1 {
            known.existing.clear();
        }
        (known.horizon, known.version) = (found.clone().unwrap_or_else(Horizon::unknown), version);
        for id in known.horizon.announced.iter().chain(&known.horizon.dropped) {
            known.existing.remove(id);
        }
    }
    for &inode in found.iter().flat_map(|it| &it.dropped) {
        let dropped = engine.drop_removed(target.id, inode).await?;
        metrics::forgotten(dropped.len());
        dropped
            .into_iter()
            .for_each(|chunk| target.unconfirmed.forget(chunk));
    }
    Ok(found)
}
