//! Makes one version of one chunk, here and at every replica behind this one, and commits it
//! (protocol W6 to W11). `replica::version` decides which steps are necessary, and this module
//! performs them.

use std::pin::pin;

use common::env::{Instant, Mistake};
use engine::{EngineError, Hashed, UpdateRequest};
use role::OPERATION_COST;
use types::{
    chunk::{ChunkId, ChunkMeta, Update},
    rpc::storage::{Change, UpdateDone},
    status::{Status, StatusCode},
    user::Sharer,
};

use super::{
    forwarder::{Forwarder, NewVersion},
    gone,
};
use crate::{
    forwards::Arrived,
    metrics,
    node::Node,
    replica::{
        forward::Forwarded,
        update,
        version::{Before, Made, NotWritten, Step, Steps, size_class},
    },
    target::Target,
};

/// Makes a version and commits it. The caller holds the chunk lock. `had_pending`: another version
/// was pending before.
///
/// # Errors
/// After a refusal nothing of the version remains. Otherwise it may be pending here and made behind
/// this replica.
pub(crate) async fn make(
    node: &Node,
    target: &Target,
    new: &NewVersion,
    had_pending: bool,
    deadline: Instant,
) -> Result<UpdateDone, Status> {
    let before = if had_pending {
        Before::Replaced
    } else {
        Before::Nothing
    };
    let done = run(node, target, new, Steps::new(before), deadline).await?;
    if new.change.is_whole() {
        target.mark_repaired(new.chunk);
    }
    Ok(done)
}

/// Finishes the version that an earlier attempt left pending. The caller holds the chunk lock.
/// `content` is the content of that version, when the caller has it.
///
/// # Errors
/// The version stays pending then, even when the successor refuses it: an earlier request may still
/// be on its way there.
pub(crate) async fn settle(
    node: &Node,
    target: &Target,
    meta: &ChunkMeta,
    content: Option<Hashed>,
    deadline: Instant,
) -> Result<(), Status> {
    let (Some(pending), Some(made)) = (&meta.pending, Made::pending(meta)) else {
        return Ok(());
    };
    metrics::settled();
    let new = NewVersion {
        sharer: Sharer::Background,
        arrival: Arrived::InBatch,
        chunk: meta.id,
        chunk_size: size_class(pending.length),
        change: if pending.exists {
            Change::Replace {
                length: pending.length,
            }
        } else {
            Change::Update(Update::Remove)
        },
        update_version: pending.update_version,
        tag: pending.tag,
        payload: content,
        checksum: pending.checksum,
    };
    let steps = Steps::new(Before::This(made));
    // In a box, because most updates find no pending version.
    Box::pin(run(node, target, &new, steps, deadline)).await?;
    Ok(())
}

/// Performs the steps that `steps` requires.
async fn run(
    node: &Node,
    target: &Target,
    new: &NewVersion,
    mut steps: Steps,
    deadline: Instant,
) -> Result<UpdateDone, Status> {
    let mut forwarder = Forwarder::new(node, target, new, deadline);
    // An update without a payload can take a whole slot, too.
    let claim = target.disk.claim(match new.change {
        Change::Update(Update::Remove) => 0,
        _ => new.chunk_size.into(),
    });
    let mut step = steps.first(claim.has_room());
    loop {
        step = match step {
            Step::WriteAndForward => {
                let (written, forwarded) = {
                    let write = pin!(write(node, target, new));
                    let forward = pin!(forwarder.run(false));
                    futures::join!(write, forward)
                };
                steps.written(
                    written,
                    forwarded,
                    forwarder.may_be_behind(),
                    target.view().chain.version,
                )
            }
            Step::Write => {
                let written = write(node, target, new).await;
                steps.written(
                    written,
                    Forwarded::Later,
                    false,
                    target.view().chain.version,
                )
            }
            Step::Forward => steps.forwarded(forwarder.run(true).await),
            Step::Commit => return commit(node, target, new).await,
            Step::Discard(status) => {
                let engine = target.disk.engine()?;
                engine.discard_pending(target.key(new.chunk)).await?;
                return Err(status);
            }
            Step::Fail(status) => return Err(status),
            Step::Leave(status) => {
                if status.code == StatusCode::ReplicaDiverged {
                    metrics::diverged();
                }
                node.take_out(target, &format!("chunk {}: {status}", new.chunk));
                return Err(status);
            }
        };
    }
}

/// Writes a version here as the pending one.
async fn write(node: &Node, target: &Target, new: &NewVersion) -> Result<Made, NotWritten> {
    let engine = target.disk.engine().map_err(|status| NotWritten {
        status,
        wants_whole: false,
    })?;
    let request = UpdateRequest {
        key: target.key(new.chunk),
        chunk_size: new.chunk_size,
        change: new.change,
        update_version: new.update_version,
        chain_version: target.view().chain.version,
        tag: new.tag,
        payload: new.payload.as_ref().map(|hashed| hashed.bytes().clone()),
        payload_checksum: new.checksum,
    };
    // A removal is only an entry in the log.
    let sharer = if new.change == Change::Update(Update::Remove) {
        Sharer::Urgent
    } else {
        new.sharer
    };
    let cost = OPERATION_COST + u64::from(new.change.payload_length().unwrap_or(0));
    let _permit = target
        .disk
        .queue
        .enter(&node.env, sharer, new.client(), cost)
        .await;
    match engine.update_hashed(request, new.payload.clone()).await {
        Ok(made) => Ok(Made {
            version: new.update_version,
            length: made.length,
            checksum: made.checksum,
        }),
        Err(error) => Err(not_written(node, target, new.chunk, error)),
    }
}

/// Reports a failed disk or a damaged chunk, and says what follows from the error.
pub(super) fn not_written(
    node: &Node,
    target: &Target,
    chunk: ChunkId,
    error: EngineError,
) -> NotWritten {
    fail_disk(node, target, &error);
    let damaged = matches!(
        error,
        EngineError::ChunkCorrupt { .. } | EngineError::ReadFailed { .. }
    );
    let status = match error {
        // The failed write may have reached the disk.
        EngineError::Failed { .. } => Status::from(error),
        _ => Status::from(error).refused(),
    };
    if damaged {
        node.report_damage(target, chunk, &status);
    }
    NotWritten {
        status,
        wants_whole: damaged && target.is_follower(),
    }
}

/// Commits the version that is pending here, and remembers the result for a repetition of the
/// update.
async fn commit(node: &Node, target: &Target, new: &NewVersion) -> Result<UpdateDone, Status> {
    let engine = target.disk.engine()?;
    let view = target.view();
    let version = view.chain.version;
    if view.chain.head() != Some(target.id) {
        target.unconfirmed.add(new.chunk, new.update_version);
        node.confirmations.note_version();
    }
    let committed = engine
        .commit(target.key(new.chunk), new.update_version, version)
        .await;
    let meta = committed.inspect_err(|error| fail_disk(node, target, error))?;
    if !meta.exists && node.env.makes_mistake(Mistake::ForgetFloors) {
        engine.drop_chunk(target.key(new.chunk)).await?;
    }
    if new.chunk == ChunkId::HORIZON {
        Box::pin(gone::follow_horizon(node, target)).await?;
    }
    let done = update::done(&meta);
    if let Some(tag) = new.tag {
        let now = node.env.now();
        let mut dedup = target.dedup.lock();
        dedup.record(tag, new.chunk, done.clone(), now);
    }
    Ok(done)
}

/// Takes the target out of its chain when its disk has failed.
fn fail_disk(node: &Node, target: &Target, error: &EngineError) {
    if matches!(error, EngineError::Failed { .. }) {
        node.take_out(target, &error.to_string());
    }
}
