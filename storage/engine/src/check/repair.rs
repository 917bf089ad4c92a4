//! Repairs a disk.
//!
//! A repair with `DropDamaged` loses data: it drops versions that cannot be read. If the chain has
//! another serving replica, a resync restores them. If this is the last replica of the chain, they
//! are lost permanently: reads of them then fail, or return zeros. A damaged committed
//! version is kept while an intact pending version exists: the chain completes the pending version
//! first, and after that the damaged one is no longer needed.
//!
//! A safe repair loses nothing: it replays the log into the records, as every opening does, and
//! removes unreferenced files.
//!
//! A log without an acknowledged part, and records that cannot be read as a whole, are not
//! repaired. The missing content is unknown, so every repair would be a guess.

use std::{collections::BTreeSet, path::Path, sync::Arc};

use common::{buf::BufPool, data_dir::DataDir, env::Env};
use futures::{StreamExt as _, stream};
use types::chunk::ChunkId;

use super::{CheckError, CheckProgress, DiskReport, ProblemKind, Repair, damaged};
use crate::{
    config::EngineConfig,
    device::{FileId, files::Files},
    engine::Engine,
    error::{EngineError, OpenError},
    open::Contradictions,
    stored::ChunkKey,
};

/// The number of chunks that are dropped concurrently. They share writes of the log.
const CONCURRENCY: usize = 64;
/// Memory for unused buffers.
const BUFFER_BYTES: usize = 16 << 20;

/// Repairs the problems in the report, and adds the performed actions to it.
///
/// # Errors
/// When the disk cannot be opened. Nothing has been dropped in that case.
pub(super) async fn repair(
    env: &Env,
    data_dir: DataDir,
    config: &EngineConfig,
    repair: Repair,
    progress: &Arc<CheckProgress>,
    report: &mut DiskReport,
) -> Result<(), CheckError> {
    report.refusal = refusal(report, repair);
    if report.refusal.is_some() {
        return Ok(());
    }
    if progress.is_stopped() {
        return Err(CheckError::Stopped);
    }
    let dir = data_dir.path().to_owned();
    let before = list(env, &dir).await?;
    let contradictions = match repair {
        Repair::No | Repair::Safe => Contradictions::Refuse,
        Repair::DropDamaged => Contradictions::Drop,
    };
    let buffers = BufPool::new(BUFFER_BYTES);
    let engine = Engine::open_in(env, data_dir, config, buffers, contradictions).await?;
    if report.log_entries > 0 {
        let entries = report.log_entries;
        let done = format!("wrote {entries} entries of the log into the record store");
        report.actions.push(done);
    }
    if repair == Repair::DropDamaged {
        note_dropped_records(report);
        drop_damaged(&engine, progress, report).await;
    }
    engine.close().await;
    drop(engine);
    for file in before.difference(&list(env, &dir).await?) {
        let done = format!("removed the unreferenced file {file}");
        report.actions.push(done);
    }
    Ok(())
}

/// Why the disk cannot be repaired; `None` when it can.
fn refusal(report: &DiskReport, repair: Repair) -> Option<String> {
    let has = |kind| report.problems.iter().any(|problem| problem.kind == kind);
    let instead = "nothing was changed. If no other replica serves, keep this directory: it is the last replica. Otherwise \
                   move it away, run `penstock admin disk init DIR --replace N`, and start the node: a resync restores the \
                   chunks from the other replicas";
    if has(ProblemKind::Log) {
        return Some(format!(
            "an acknowledged part of the log is missing, and its content is unknown; {instead}"
        ));
    }
    if has(ProblemKind::Records) {
        return Some(format!(
            "the record store cannot be used, and its content is unknown; {instead}"
        ));
    }
    let unusable = unusable(report).len();
    (unusable > 0 && repair != Repair::DropDamaged).then(|| {
        format!(
            "the disk cannot be opened, because the records of {unusable} chunks are invalid, and a safe repair does not drop \
             them; nothing was changed"
        )
    })
}

/// The chunks whose record contradicts other data. Opening the disk does not load them.
fn unusable(report: &DiskReport) -> BTreeSet<ChunkKey> {
    let problems = report.problems.iter();
    problems
        .filter(|problem| problem.kind == ProblemKind::Record && problem.version.is_none())
        .filter_map(super::DiskProblem::key)
        .collect()
}

/// Reports the chunks that were dropped when the disk was opened.
fn note_dropped_records(report: &mut DiskReport) {
    for key in unusable(report) {
        let ChunkKey { target, chunk } = key;
        settle(report, key, |_| true);
        let verb = match chunk {
            ChunkId::HORIZON => "emptied",
            _ => "dropped",
        };
        report.actions.push(format!(
            "{verb} chunk {chunk} of target {target}: its record was invalid"
        ));
    }
}

/// How a damaged chunk is repaired.
#[derive(Clone, Copy)]
enum Action {
    DropChunk,
    DropPending,
    /// The damaged version is committed, and an intact pending version exists.
    Keep,
    /// Without its horizon, a chain would take removed files for new ones (protocol GW1).
    KeepHorizon,
}

async fn drop_damaged(engine: &Engine, progress: &CheckProgress, report: &mut DiskReport) {
    let left = damaged(report).into_iter().filter(|(key, _)| {
        // Chunks that were dropped when the disk was opened no longer exist.
        matches!(engine.get(*key), Ok(Some(_)))
    });
    let actions = left.map(|(key, (committed, pending))| {
        let has_pending = matches!(engine.get(key), Ok(Some(meta)) if meta.pending.is_some());
        let action = match (committed, pending) {
            (true, false) if has_pending => Action::Keep,
            (true, _) if key.chunk == ChunkId::HORIZON => Action::KeepHorizon,
            (true, _) => Action::DropChunk,
            (false, _) => Action::DropPending,
        };
        (key, action)
    });
    let actions: Vec<(ChunkKey, Action)> = actions.collect();
    let work = stream::iter(actions).map(|(key, action)| async move {
        if progress.is_stopped() {
            return (key, action, Ok(false));
        }
        let done = match action {
            Action::DropChunk => engine.drop_chunk(key).await,
            Action::DropPending => engine.discard_pending(key).await,
            Action::Keep | Action::KeepHorizon => Ok(()),
        };
        (key, action, done.map(|()| true))
    });
    let mut work = work.buffered(CONCURRENCY);
    while let Some((key, action, done)) = work.next().await {
        note(report, key, action, done);
    }
}

fn note(report: &mut DiskReport, key: ChunkKey, action: Action, done: Result<bool, EngineError>) {
    let ChunkKey { target, chunk } = key;
    match (done, action) {
        (Ok(true), Action::DropChunk) => {
            settle(report, key, |_| true);
            report.actions.push(format!(
                "dropped chunk {chunk} of target {target}, all versions: its bytes were damaged or unreadable"
            ));
        }
        (Ok(true), Action::DropPending) => {
            settle(report, key, |pending| pending);
            report.actions.push(format!(
                "dropped the pending version of chunk {chunk} of target {target}; the committed version is kept"
            ));
        }
        (Ok(true), Action::Keep) => report.actions.push(format!(
            "kept chunk {chunk} of target {target}: its pending version is intact and will replace the damaged \
             committed version when the chain commits it"
        )),
        (Ok(true), Action::KeepHorizon) => report.actions.push(format!(
            "kept chunk {chunk} of target {target}: it lists removed files, and the node repairs it by itself"
        )),
        (Ok(false), _) => {
            report.refusal = Some("the repair was stopped before it was complete; run it again".to_owned());
        }
        (Err(error), _) => {
            report.refusal = Some(format!("the repair failed before it was complete: {error}"));
        }
    }
}

/// Marks the problems of a chunk as repaired, for the versions that `is_meant` selects.
fn settle(report: &mut DiskReport, key: ChunkKey, is_meant: impl Fn(bool) -> bool) {
    for problem in &mut report.problems {
        if problem.key() == Some(key) && is_meant(problem.pending) {
            problem.repaired = true;
        }
    }
}

async fn list(env: &Env, dir: &Path) -> Result<BTreeSet<FileId>, OpenError> {
    let owned = dir.to_owned();
    let listed = env.blocking(move || Files::open_to_read(&owned)?.list());
    let listed = listed.await.map_err(|source| OpenError::Io {
        action: "list the files of the disk in",
        path: dir.to_owned(),
        source,
    })?;
    Ok(listed.into_iter().map(|(file, _)| file).collect())
}
