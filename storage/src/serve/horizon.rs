//! How the head changes the horizon of its chain (protocol GW1).

use common::env::Instant;
use engine::Hashed;
use types::{
    chunk::ChunkId,
    codec,
    id::InodeId,
    layout::CHUNK_SIZE_MIN,
    rpc::storage::Change,
    status::{Status, StatusCode},
    target::PublicState,
    user::Sharer,
};

use crate::{
    forwards::Arrived,
    node::Node,
    replica::{horizon::Horizon, role::Standing},
    serve::{change, forwarder::NewVersion, gone},
    target::Target,
};

/// Must come before a new version of a chunk of this file. Replicas drop the listed records again
/// at each start, but a restored backup can bring a listed file back.
///
/// # Errors
/// `NotReady`, for example while a target syncs.
pub(super) async fn unlist(
    node: &Node,
    target: &Target,
    inode: InodeId,
    deadline: Instant,
) -> Result<(), Status> {
    let is_listed = |it: &Horizon| it.announced.contains(&inode) || it.dropped.contains(&inode);
    if !is_listed(&target.forgotten.lock().horizon) {
        return Ok(());
    }
    let rewritten = Box::pin(async {
        let _locked = target
            .lock_chunk(&node.env, ChunkId::HORIZON, deadline)
            .await?;
        let mut horizon = settled(node, target, deadline).await?;
        if !is_listed(&horizon) {
            return Ok(());
        }
        horizon.announce(Vec::new());
        write(node, target, &horizon, deadline).await
    });
    rewritten.await.map_err(|status| {
        Status::new(
            StatusCode::NotReady,
            format!("the chain still lists inode {inode} as removed: {status}"),
        )
        .refused()
    })
}

/// The horizon after its pending version. The caller has its lock.
pub(crate) async fn settled(
    node: &Node,
    target: &Target,
    deadline: Instant,
) -> Result<Horizon, Status> {
    check(node, target)?;
    if let Some(meta) = target.disk.engine()?.get(target.key(ChunkId::HORIZON))? {
        change::settle(node, target, &meta, None, deadline).await?;
    }
    Ok(match gone::follow_horizon(node, target).await? {
        Some(horizon) => horizon,
        None if target.view().chain.targets.len() == 1 => Horizon::unknown(),
        None => {
            return Err(Status::new(
                StatusCode::ChunkCorrupt,
                "the horizon waits for its repair",
            ));
        }
    })
}

/// A resync can copy records that its target has just dropped. It drops those of the last
/// version again at its end, so there must be no further version until then.
fn check(node: &Node, target: &Target) -> Result<(), Status> {
    let targets = &target.view().chain.targets;
    if targets.iter().any(|it| it.state == PublicState::Syncing) {
        return Err(Status::new(StatusCode::NotReady, "a target is syncing"));
    }
    check_head(node, target)
}

fn check_head(node: &Node, target: &Target) -> Result<(), Status> {
    let view = target.view();
    node.check(target, &view, |it: &Standing<'_>| {
        it.check_head(view.chain.version)
    })
}

/// Commits the next version. The caller has the lock of the horizon.
pub(crate) async fn write(
    node: &Node,
    target: &Target,
    horizon: &Horizon,
    deadline: Instant,
) -> Result<(), Status> {
    check(node, target)?;
    commit(node, target, horizon, deadline).await
}

/// Replaces a horizon that no target can read. Unlike `write`, this works while a target syncs,
/// because the files that the lost version lists cannot be dropped again anyway. The caller has the
/// lock of the horizon.
pub(crate) async fn give_up(node: &Node, target: &Target, deadline: Instant) -> Result<(), Status> {
    check_head(node, target)?;
    commit(node, target, &Horizon::unknown(), deadline).await
}

async fn commit(
    node: &Node,
    target: &Target,
    horizon: &Horizon,
    deadline: Instant,
) -> Result<(), Status> {
    let payload = Hashed::new(
        node.endpoint
            .buffers()
            .copy_from(&codec::encode(horizon))
            .freeze(),
    );
    let new = NewVersion {
        sharer: Sharer::Urgent,
        arrival: Arrived::InBatch,
        chunk: ChunkId::HORIZON,
        chunk_size: CHUNK_SIZE_MIN,
        change: Change::Replace {
            length: u32::try_from(payload.len()).unwrap_or(u32::MAX),
        },
        update_version: target.forgotten.lock().version.next(),
        tag: None,
        checksum: payload.whole(),
        payload: Some(payload),
    };
    change::make(node, target, &new, false, deadline)
        .await
        .map(drop)
}
