//! Asks the head which versions it has committed (protocol D2, W7).
//!
//! A replica forwards an update while its own durable write is under way. So a follower may have
//! committed a version that a replica before it does not have after a power loss, and any of them
//! may return first. The head commits last: what it has committed is durable everywhere, and only
//! that is shown to readers. A follower therefore remembers the versions that it has committed and
//! the head perhaps has not. A read of such a version asks the head first, and a background task
//! asks about them in batches.
//!
//! The list is lost when the process ends. That loses nothing: a target that returns is resynced
//! before it serves, and the target that resyncs it first has the head confirm all that it holds
//! itself (`everything`).

use std::{ops::RangeInclusive, sync::Arc, time::Duration};

use common::{backoff::Backoff, env::Instant, shutdown::ShutdownSignal};
use futures::{FutureExt as _, StreamExt, stream};
use types::{
    chunk::ChunkId,
    id::InodeId,
    rpc::storage::{CONFIRM_LENGTH_MAX, ConfirmVersions, ConfirmVersionsRequest},
    status::{Status, StatusCode},
    version::{ChainVersion, ChunkVersion},
};

use super::change;
use crate::{
    confirm_rounds::GATHER,
    metrics,
    node::Node,
    replica::role::{Standing, address_of},
    target::{Target, unconfirmed},
};

/// The longest pause after questions that confirmed nothing.
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// How long the head may take to answer: it waits for updates under way.
const ANSWER_LIMIT: Duration = Duration::from_secs(2);
/// After this many questions in a row that confirmed nothing, a warning is logged.
const IN_VAIN_MAX: u32 = 10;
/// How long the head waits for one chunk. Its answer for all chunks has to arrive in time.
const WAIT_LIMIT: Duration = Duration::from_secs(1);
/// How long it waits for a chunk lock before it checks the version again. Updates that wait for the
/// lock run first, and one of them may make the version.
const LOCK_LIMIT: Duration = Duration::from_millis(20);
/// Chunks of one question that the head waits for at a time.
const WAITS_PARALLEL: usize = 64;

/// Waits until the head has committed the version of a chunk that this target has committed.
///
/// # Errors
/// When the head did not answer, or has not committed it.
pub(crate) async fn chunk(
    node: &Node,
    target: &Target,
    chunk: ChunkId,
    deadline: Instant,
) -> Result<(), Status> {
    metrics::version_asked();
    node.confirmations.note_read();
    until_confirmed(node, target, chunk..=chunk, deadline).await
}

/// Waits until the head has committed all that this target has committed of a file.
///
/// # Errors
/// See `chunk`.
pub(crate) async fn file(
    node: &Node,
    target: &Target,
    inode: InodeId,
    deadline: Instant,
) -> Result<(), Status> {
    node.confirmations.note_read();
    until_confirmed(node, target, unconfirmed::of_inodes(inode, inode), deadline).await
}

/// Waits until the head has committed everything that the target holds now.
///
/// # Errors
/// See `chunk`.
pub(crate) async fn everything(node: &Node, target: &Target) -> Result<(), Status> {
    let deadline = node.env.now() + ANSWER_LIMIT;
    until_confirmed(node, target, unconfirmed::all(), deadline).await
}

async fn until_confirmed(
    node: &Node,
    target: &Target,
    chunks: RangeInclusive<ChunkId>,
    deadline: Instant,
) -> Result<(), Status> {
    let open = target.unconfirmed.list(chunks);
    if open.is_empty() {
        return Ok(());
    }
    if let Err(status) = ask(node, target, &open, deadline).await {
        // The status of the head is not returned: the client would take this node for one that does
        // not answer.
        let why = format!("the head has not said whether it has committed this: {status}");
        return Err(Status::new(StatusCode::VersionGone, why));
    }
    // If another version is unconfirmed now, it is a newer one, and the caller checks again.
    let left = target.unconfirmed.first_left(&open);
    match left {
        None => Ok(()),
        Some((chunk, version)) => {
            let why = format!("the head has not committed version {version} of chunk {chunk} yet");
            Err(Status::new(StatusCode::VersionGone, why))
        }
    }
}

/// Asks the head, and removes the versions that it has committed from the list.
async fn ask(
    node: &Node,
    target: &Target,
    versions: &[(ChunkId, ChunkVersion)],
    deadline: Instant,
) -> Result<(), Status> {
    let view = target.view();
    if view.chain.head() == Some(target.id) {
        // This target is the head now, and all replicas behind it have what it has.
        target.unconfirmed.clear();
        return Ok(());
    }
    let Some(head) = view.chain.head() else {
        let why = format!("chain {} has no head", target.chain);
        return Err(Status::new(StatusCode::WrongRole, why));
    };
    let address = address_of(&node.routing.current(), head)?;
    let mut result = Ok(());
    for page in versions.chunks(CONFIRM_LENGTH_MAX) {
        let request = ConfirmVersionsRequest {
            chain: target.chain,
            chain_version: view.chain.version,
            versions: page.to_vec(),
        };
        let until = deadline.min(node.env.now() + ANSWER_LIMIT);
        let caller = node.caller();
        let asked = node
            .for_confirmations
            .ask::<ConfirmVersions>(&address, &caller, &request, until);
        match asked.await {
            Ok(answers) => {
                for ((chunk, _), committed) in page.iter().zip(answers) {
                    target.unconfirmed.confirm(*chunk, committed);
                }
            }
            Err(status) => result = Err(status),
        }
    }
    result
}

/// Asks in the background, so that most reads need not.
pub(crate) async fn run(node: Arc<Node>, target: Arc<Target>, mut end: ShutdownSignal) {
    let asking = async {
        let (mut backoff, mut in_vain) = (Backoff::new(GATHER, PAUSE_MAX), 0_u32);
        loop {
            target.unconfirmed.until_any().await;
            node.confirmations.next(&node.env).await;
            let open = target.unconfirmed.list(unconfirmed::all());
            let asked = ask(&node, &target, &open, node.env.now() + ANSWER_LIMIT).await;
            if open.is_empty() || target.unconfirmed.is_any_gone(&open) {
                (backoff, in_vain) = (Backoff::new(GATHER, PAUSE_MAX), 0);
                continue;
            }
            in_vain += 1;
            if in_vain == IN_VAIN_MAX {
                let (target, (chunk, version)) = (target.id.0, open[0]);
                tracing::warn!(target, %chunk, %version, ?asked, "the head does not commit what this target has");
            }
            node.env.sleep(backoff.next_delay(&node.env)).await;
        }
    };
    tokio::select! {
        biased;
        () = end.wait() => {}
        () = asking => {}
    }
}

/// Returns the version that the head has committed of each chunk. Waits for updates under way, and
/// finishes pending versions.
///
/// # Errors
/// When this is not the head.
pub(crate) async fn answer(
    node: &Node,
    request: ConfirmVersionsRequest,
    deadline: Instant,
) -> Result<Vec<ChunkVersion>, Status> {
    let count = request.versions.len();
    if count > CONFIRM_LENGTH_MAX {
        let why = format!("{count} versions in one question; at most {CONFIRM_LENGTH_MAX}");
        return Err(Status::new(StatusCode::InvalidArgument, why));
    }
    let target = node.target_of(request.chain)?;
    let (target, chain_version) = (&*target, request.chain_version);
    let view = node.catch_up(target, chain_version, deadline).await;
    let head = |standing: &Standing<'_>| standing.check_head(chain_version);
    node.check(target, &view, head)?;
    let until = deadline.min(node.env.now() + WAIT_LIMIT);
    let (mut answers, mut waits) = (Vec::with_capacity(count), Vec::new());
    for (place, (chunk, wanted)) in request.versions.into_iter().enumerate() {
        answers.push(committed(target, chunk)?);
        // Most versions were committed long ago, and need no future.
        if answers[place] < wanted {
            let waited = wait(node, target, chunk, wanted, chain_version, until);
            waits.push(waited.map(move |answer| (place, answer)));
        }
    }
    let waited: Vec<_> = stream::iter(waits).buffered(WAITS_PARALLEL).collect().await;
    // A target that is not the head any more may have missed updates of the new one.
    node.check(target, &target.view(), head)?;
    for (place, answer) in waited {
        answers[place] = answer?;
    }
    Ok(answers)
}

fn committed(target: &Target, chunk: ChunkId) -> Result<ChunkVersion, Status> {
    let meta = target.disk.engine()?.get(target.key(chunk))?;
    Ok(meta.map_or(ChunkVersion(0), |meta| meta.commit_version))
}

/// Waits until a version is committed here, or finishes it when it is pending. Returns the version
/// that is committed then.
async fn wait(
    node: &Node,
    target: &Target,
    chunk: ChunkId,
    wanted: ChunkVersion,
    chain_version: ChainVersion,
    until: Instant,
) -> Result<ChunkVersion, Status> {
    loop {
        let committed = committed(target, chunk)?;
        let limit = node.env.now() + LOCK_LIMIT;
        // Only a whole `LOCK_LIMIT` is waited for, so that the loop never spins.
        if committed >= wanted || limit > until {
            return Ok(committed);
        }
        let Ok(_locked) = target.lock_chunk(&node.env, chunk, limit).await else {
            continue;
        };
        let head = |standing: &Standing<'_>| standing.check_head(chain_version);
        let view = target.view();
        node.check(target, &view, head)?;
        let Some(meta) = target.disk.engine()?.get(target.key(chunk))? else {
            return Ok(ChunkVersion(0));
        };
        if let Err(status) = change::settle(node, target, &meta, None, until).await {
            tracing::debug!(target = target.id.0, %chunk, %status, "not committed yet");
            if status.code == StatusCode::ChunkCorrupt && view.chain.serving().count() > 1 {
                // The replicas behind have the version, and a head cannot get it back from them.
                node.take_out(target, "the head cannot read what others have committed");
            }
        }
        return self::committed(target, chunk);
    }
}
