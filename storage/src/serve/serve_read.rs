//! Reads chunks, and finds the last chunk of a file (protocol D1, D2, D4, D6).

mod batch;

use std::time::Duration;

use common::env::{Instant, Mistake};
use engine::{EngineError, ReadVersion};
use net::{Incoming, Next, Push, SharedBuf};
use role::{OPERATION_COST, Permit};
use types::{
    capability::Right,
    checksum::Checksum,
    chunk::ChunkId,
    id::TargetId,
    rpc::storage::{LastChunk, Marker, QueryLastChunkRequest, ReadDone, ReadItem, ReadMode},
    status::{Detail, Status, StatusCode},
    version::ChunkVersion,
};

use super::{
    confirm, gone,
    neighbours::{self, Sender},
};
use crate::{
    disk::Disk,
    metrics,
    node::Node,
    replica::{
        read::{Choice, Confirmed, Side, choose},
        role::Standing,
    },
    target::Target,
};

pub(crate) use self::batch::read_all;

/// How many times a read is tried again when the version was replaced while it was read or
/// confirmed.
const LOOKS_MAX: u32 = 16;
/// The pause before the second attempt. It grows with each attempt.
const LOOK_PAUSE: Duration = Duration::from_millis(1);

/// Reads one range and sends it to the caller, whatever that needs.
///
/// # Errors
/// The caller asks another replica, or this one again.
async fn read(
    node: &Node,
    mode: ReadMode,
    item: &ReadItem,
    is_frozen: bool,
    incoming: &Incoming,
) -> Result<ReadDone, Status> {
    check_capability(node, item, incoming)?;
    neighbours::check(
        node,
        incoming,
        item.chain,
        item.chain_version,
        Sender::Member,
    )
    .await?;
    let read = read_range(node, mode, item, incoming).await;
    let read = match mode {
        ReadMode::Linearizable => check_layer(node, item, is_frozen, read).await,
        ReadMode::Uncommitted | ReadMode::Stored => read,
    };
    count([&read].into_iter());
    read
}

/// Tells a client that its stack is old (protocol LY9). The marker is looked up last, because it is
/// set before chunks are removed.
async fn check_layer(
    node: &Node,
    item: &ReadItem,
    is_frozen: bool,
    read: Result<ReadDone, Status>,
) -> Result<ReadDone, Status> {
    let is_missing = matches!(&read, Err(status) if status.code == StatusCode::ChunkNotFound);
    if read.is_err() && !is_missing {
        return read;
    }
    let layer = item.chunk.inode;
    let target = node.target_of(item.chain)?;
    let marker = if is_missing {
        gone::marker(node, &target, item.chunk).await?
    } else {
        target.marker(layer)?
    };
    match marker {
        Some(_) if !is_frozen && !node.env.makes_mistake(Mistake::ReadSealed) => Err(Status::new(
            StatusCode::Sealed,
            format!("layer {layer} is sealed"),
        )),
        Some(Marker::Retired) if is_missing && !node.env.makes_mistake(Mistake::RetiredIsHole) => {
            Err(Status::new(
                StatusCode::LayerGone,
                format!("layer {layer} was removed"),
            ))
        }
        _ => read,
    }
}

fn check_capability(node: &Node, item: &ReadItem, incoming: &Incoming) -> Result<(), Status> {
    if node.env.makes_mistake(Mistake::SkipCapability) {
        Ok(())
    } else {
        incoming.check_capability(item.capability.as_ref(), item.chunk.inode, Right::Read)
    }
}

fn count<'a>(results: impl Iterator<Item = &'a Result<ReadDone, Status>>) {
    metrics::read(results.map(|it| it.as_ref().map(|done| done.length).map_err(|it| it.code)));
}

async fn read_range(
    node: &Node,
    mode: ReadMode,
    item: &ReadItem,
    incoming: &Incoming,
) -> Result<ReadDone, Status> {
    let target = node.target_of(item.chain)?;
    let _client = target.disk.pace.client(&node.env);
    target.disk.count_read(item.length);
    check_named(node, &target, item.target)?;
    let (version, deadline) = (item.chain_version, incoming.deadline);
    let view = node.catch_up(&target, version, deadline).await;
    let serving = |standing: &Standing<'_>| standing.check_serving(version);
    let mode = if node.env.makes_mistake(Mistake::ServePending) {
        ReadMode::Uncommitted
    } else {
        mode
    };
    for look in 0..LOOKS_MAX {
        // Each look is a read of its own, so it needs the lease and the right chain version at its
        // start.
        let now = if look == 0 {
            view.clone()
        } else {
            target.view()
        };
        // An old version may have bytes that were cut off before this client was allowed to read
        // the file.
        if mode != ReadMode::Stored || incoming.limited().is_some() {
            node.check(&target, &now, serving)?;
        }
        match choose_version(&target, mode, item.chunk)? {
            Choice::NotFound => {
                let why = format!("chunk {} does not exist", item.chunk);
                return Err(Status::new(StatusCode::ChunkNotFound, why));
            }
            Choice::Take {
                side,
                version,
                length,
            } => {
                if let Some(done) =
                    take(node, &target, item, incoming, side, version, length).await?
                {
                    return Ok(done);
                }
            }
            Choice::Confirm => {
                confirm::chunk(node, &target, item.chunk, deadline).await?;
                continue;
            }
        }
        if node.env.now() >= deadline {
            break;
        }
        node.env.sleep(LOOK_PAUSE * look).await;
    }
    let why = format!("chunk {} changes faster than it can be read", item.chunk);
    Err(Status::new(StatusCode::VersionGone, why))
}

fn choose_version(target: &Target, mode: ReadMode, chunk: ChunkId) -> Result<Choice, Status> {
    let meta = target.disk.engine()?.get(target.key(chunk))?;
    // The order of these two looks matters: see `choose`.
    Ok(choose(mode, meta.as_ref(), confirmed(target, chunk)))
}

fn confirmed(target: &Target, chunk: ChunkId) -> Confirmed {
    if target.unconfirmed.contains(chunk) && target.is_follower() {
        Confirmed::Perhaps
    } else {
        Confirmed::Yes
    }
}

/// Reads the chosen version and sends it to the caller; `None` when that version is gone.
async fn take(
    node: &Node,
    target: &Target,
    item: &ReadItem,
    incoming: &Incoming,
    side: Side,
    version: ChunkVersion,
    length: u32,
) -> Result<Option<ReadDone>, Status> {
    let nothing = item.offset >= length || item.length == 0;
    if nothing {
        return Ok(Some(ReadDone {
            length: 0,
            chunk_length: length,
            commit_version: version,
            checksum: Checksum::default(),
        }));
    }
    let engine = target.disk.engine()?;
    let key = target.key(item.chunk);
    let read_version = match side {
        Side::Committed => ReadVersion::Committed,
        Side::Pending => ReadVersion::Pending,
    };
    // Reserved before reading, so that a caller that accepts no replies cannot fill the memory with
    // them.
    let wanted = item.length.min(length - item.offset);
    let push_permit = incoming.permit_push(wanted as usize).await?;
    let permit = permit(
        node,
        &target.disk,
        incoming,
        OPERATION_COST + u64::from(wanted),
    )
    .await?;
    let read = engine
        .read(key, read_version, item.offset, item.length)
        .await;
    drop(permit);
    let out = match read {
        Ok(out) if out.version == version => out,
        Ok(_) => return Ok(None),
        Err(error) => return failed(node, target, item.chunk, error),
    };
    let done = ReadDone {
        length: u32::try_from(out.data.len()).unwrap_or(u32::MAX),
        chunk_length: out.chunk_length,
        commit_version: out.version,
        checksum: out.checksum,
    };
    incoming
        .push_all(push_permit, vec![push_of(item, out.data)], Next::Unknown)
        .await?;
    Ok(Some(done))
}

/// Waits until the disk is free for the user of a request.
async fn permit<'a>(
    node: &'a Node,
    disk: &'a Disk,
    incoming: &Incoming,
    cost: u64,
) -> Result<Option<Permit<'a>>, Status> {
    let permit = disk
        .queue
        .enter_read(&node.env, incoming.sharer(), incoming.caller.client, cost)
        .await;
    // The head of a long queue is always close to its deadline. If such reads were begun, the disk
    // would work mostly for callers that have given up.
    let is_late = || {
        let now = node.env.now();
        now + now.saturating_duration_since(incoming.started) / 8 >= incoming.deadline
    };
    if permit.as_ref().is_some_and(Permit::has_waited) && is_late() {
        return Err(Status::new(
            StatusCode::DeadlineExceeded,
            "the disk was busy until the deadline",
        ));
    }
    Ok(permit)
}

fn push_of(item: &ReadItem, data: SharedBuf) -> Push {
    Push {
        destination: item.destination,
        offset: item.destination_offset as usize,
        data,
    }
}

/// What follows from an error of the engine: `None` when the version is gone. Reports a damaged
/// disk.
fn failed(
    node: &Node,
    target: &Target,
    chunk: ChunkId,
    error: EngineError,
) -> Result<Option<ReadDone>, Status> {
    let damaged = match error {
        EngineError::NotFound { .. }
        | EngineError::VersionMismatch { .. }
        | EngineError::OutOfRange { .. } => return Ok(None),
        EngineError::ChunkCorrupt { .. } | EngineError::ReadFailed { .. } => true,
        _ => false,
    };
    let status = Status::from(error);
    if damaged {
        node.report_damage(target, chunk, &status);
    }
    Err(status)
}

/// The highest chunk of a file on a chain (D6).
///
/// # Errors
/// When this target does not serve.
pub(crate) async fn last_chunk(
    node: &Node,
    request: &QueryLastChunkRequest,
    deadline: Instant,
) -> Result<Option<LastChunk>, Status> {
    let target = node.target_of(request.chain)?;
    check_named(node, &target, request.target)?;
    let version = request.chain_version;
    let view = node.catch_up(&target, version, deadline).await;
    let serving = |standing: &Standing<'_>| standing.check_serving(version);
    node.check(&target, &view, serving)?;
    for _ in 0..LOOKS_MAX {
        let last = target.disk.engine()?.last_chunk(target.id, request.inode)?;
        // In the same order as in a read.
        if !target.is_follower() || !target.unconfirmed.contains_file(request.inode) {
            return Ok(last.map(|(index, length)| LastChunk { index, length }));
        }
        confirm::file(node, &target, request.inode, deadline).await?;
        node.check(&target, &target.view(), serving)?;
    }
    let why = "the file changes faster than its last chunk can be found";
    Err(Status::new(StatusCode::VersionGone, why))
}

/// Checks that the named target is the one that this node has in the chain.
pub(crate) fn check_named(node: &Node, target: &Target, named: TargetId) -> Result<(), Status> {
    if target.id == named {
        return Ok(());
    }
    let why = format!("target {named} is not on node {}", node.id);
    Err(Status::new(StatusCode::UnknownTarget, why)
        .with_detail(Detail::Routing(node.routing.current().version)))
}
