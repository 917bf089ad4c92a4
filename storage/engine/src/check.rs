//! Checks a disk that is not in use: everything that opening it checks, and every block of every
//! version.
//!
//! The check changes nothing in the directory: it opens the files read-only, opens a copy of the
//! record store, because the store writes when it is opened (`meta_store::fjall`), and replays the
//! log in memory. It reports all problems, while opening a disk reports only the first ones.
//!
//! A repair never invents content. A safe repair only completes what an interrupted process left
//! behind: it replays the log and removes unreferenced files. Only on explicit request does a
//! repair also drop versions that cannot be read. A resync restores them if another replica has
//! them. See `repair`.

mod repair;
mod report;
mod verify;

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
};

use common::{
    buf::BufPool,
    data_dir::{DataDir, DataDirError},
    env::Env,
};
use futures::future::BoxFuture;

use crate::{
    config::{DeviceKind, EngineConfig},
    device::{Device, direct::DirectDevice, files::Files, last_writes},
    engine::{disk_dir, existing_disk_dir},
    error::OpenError,
    group::GroupId,
    meta_store::{MetaStore, fjall::FjallStore},
    open::{self, DiskContents, recovery::Contradiction},
    stored::ChunkKey,
};

pub use self::report::{DiskProblem, DiskReport, ProblemKind};

/// What a check may change on the disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Repair {
    /// Nothing.
    No,
    /// Only changes that lose no data.
    Safe,
    /// Also drops versions of chunks that cannot be read. Their data is lost if no other replica
    /// has it.
    DropDamaged,
}

/// The progress of a running check, and a way to stop it.
#[derive(Debug, Default)]
pub struct CheckProgress {
    done_bytes: AtomicU64,
    total_bytes: AtomicU64,
    stopped: AtomicBool,
}

impl CheckProgress {
    /// The number of verified bytes and the total; 0 while the total is unknown.
    pub fn bytes(&self) -> (u64, u64) {
        let load = |bytes: &AtomicU64| bytes.load(Ordering::Relaxed);
        (load(&self.done_bytes), load(&self.total_bytes))
    }

    /// Asks the check to stop soon. A repair stops between two chunks.
    pub fn stop(&self) {
        self.stopped.store(true, Ordering::Relaxed);
    }

    fn is_stopped(&self) -> bool {
        self.stopped.load(Ordering::Relaxed)
    }
}

/// Why a disk could not be checked.
#[derive(Debug, thiserror::Error)]
pub enum CheckError {
    /// The directory is in use, has another format version, or is not a disk.
    #[error(transparent)]
    Directory(#[from] DataDirError),
    /// The disk could not be read, or the repair failed.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// The check was stopped.
    #[error("stopped before the check was complete; nothing was changed")]
    Stopped,
}

/// Checks the disk in `dir`, and repairs it as far as `repair` allows.
///
/// # Errors
/// See `CheckError`. Problems of the disk are not errors, but part of the report.
pub fn check_disk<'a>(
    env: &'a Env,
    dir: &'a Path,
    repair: Repair,
    progress: &'a Arc<CheckProgress>,
) -> BoxFuture<'a, Result<DiskReport, CheckError>> {
    Box::pin(async move {
        // The lock is held until the end, so that nothing changes between the check and the repair.
        let data_dir = {
            let dir = dir.to_owned();
            env.blocking(move || lock(&dir, repair)).await?
        };
        let config = EngineConfig {
            device: DeviceKind::Direct,
            ..EngineConfig::default()
        };
        let files = {
            let dir = dir.to_owned();
            let opened = env.blocking(move || Files::open_to_read(&dir)).await;
            opened.map_err(failed("open the files of the disk in", &data_dir))?
        };
        match last_writes(env, files.lock_dir(), config.hang_limit()).await {
            // A copy of a disk may lack directories that were empty.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            waited => waited
                .map(drop)
                .map_err(failed("wait for the last writes in", &data_dir))?,
        }
        let device = Arc::new(DirectDevice::new(env, Arc::new(files), config.queue_depth));
        let mut report = match FjallStore::open_copy(env, dir, config.cache_bytes).await {
            Ok(store) => {
                let disk: (Arc<dyn Device>, Arc<dyn MetaStore>) = (device, Arc::new(store));
                let (device, store) = disk.clone();
                let report = check_on(env, device, store, &config, progress).await;
                disk.1.close().await;
                report?
            }
            Err(error) => DiskReport::unreadable(&error.to_string()),
        };
        if repair != Repair::No {
            repair::repair(env, data_dir, &config, repair, progress, &mut report).await?;
        }
        Ok(report)
    })
}

fn failed(action: &'static str, dir: &DataDir) -> impl FnOnce(io::Error) -> OpenError {
    let path = dir.path().to_owned();
    move |source| OpenError::Io {
        action,
        path,
        source,
    }
}

/// Locks the directory. A repair locks it like an engine does, which also writes the owner into the
/// lock file. Blocks the thread.
fn lock(dir: &Path, repair: Repair) -> Result<DataDir, DataDirError> {
    let looked_at = existing_disk_dir(dir)?;
    if repair == Repair::No {
        return Ok(looked_at);
    }
    drop(looked_at);
    disk_dir(dir)
}

/// Checks the disk that consists of this device and this record store. Writes to neither.
///
/// # Errors
/// See `CheckError`.
pub fn check_on<'a>(
    env: &'a Env,
    device: Arc<dyn Device>,
    store: Arc<dyn MetaStore>,
    config: &'a EngineConfig,
    progress: &'a Arc<CheckProgress>,
) -> BoxFuture<'a, Result<DiskReport, CheckError>> {
    Box::pin(async move {
        let buffers = BufPool::new(BUFFER_BYTES);
        let start = {
            let store = store.clone();
            env.blocking(move || open::read_start(&*store)).await
        };
        let start = match start {
            Ok(Some(start)) => start,
            Ok(None) => return new_disk(&device).await,
            Err(OpenError::Inconsistent { problems, .. }) => {
                return Ok(DiskReport::unusable(ProblemKind::Records, problems));
            }
            Err(OpenError::Records(error)) => {
                return Ok(DiskReport::unreadable(&error.to_string()));
            }
            Err(error) => return Err(error.into()),
        };
        let read = match open::read(
            env,
            device,
            store.clone(),
            config,
            &buffers,
            &Arc::default(),
            start,
        )
        .await
        {
            Ok(read) => read,
            // The log has a gap. What followed it is unknown, so records and files cannot be
            // compared.
            Err(OpenError::Inconsistent { problems, .. }) => {
                return Ok(DiskReport::unusable(ProblemKind::Log, problems));
            }
            Err(OpenError::Records(error)) => {
                return Ok(DiskReport::unreadable(&error.to_string()));
            }
            Err(error) => return Err(error.into()),
        };
        let mut report = count(&read);
        let problems = read.problems.list().iter().map(contradiction);
        report.problems.extend(problems);

        let context = verify::Context {
            env: env.clone(),
            device: read.slots.device().clone(),
            store,
            buffers,
            progress: progress.clone(),
        };
        let verified = verify::verify(&context, read.rebuilt.state).await?;
        report.verified_bytes = verified.bytes;
        report.problems.extend(verified.problems);
        Ok(report)
    })
}

/// Memory for unused buffers.
const BUFFER_BYTES: usize = 16 << 20;

/// A process that was killed when it first opened the disk leaves no start of the log. Such a disk
/// contains no data, so it has no problems unless it has groups.
async fn new_disk(device: &Arc<dyn Device>) -> Result<DiskReport, CheckError> {
    let files = device.list().await;
    let files = files.map_err(|source| OpenError::Device {
        action: "list the files",
        source,
    })?;
    let groups = open::DiskFiles::of(&files).groups.len() as u64;
    if groups > 0 {
        let problem = format!("there are {groups} groups of slots, but no records");
        return Ok(DiskReport::unusable(ProblemKind::Records, vec![problem]));
    }
    Ok(DiskReport::default())
}

fn count(read: &DiskContents) -> DiskReport {
    let state = &read.rebuilt.state;
    let mut used_groups: BTreeSet<GroupId> = BTreeSet::new();
    let mut report = DiskReport {
        targets: state.targets.len() as u64,
        groups: read.groups.len() as u64,
        log_files: read.log_files.len() as u64,
        log_segments: read.log_segments as u64,
        log_entries: read.log_entries as u64,
        ..DiskReport::default()
    };
    for (key, entry) in state.all_after(None) {
        let meta = state.meta(key.target, entry);
        report.chunks += 1;
        report.bytes += u64::from(meta.length);
        report.pending += u64::from(meta.pending.is_some());
        for position in state.positions(key, entry) {
            report.slots += 1;
            used_groups.insert(position.group);
        }
    }
    report.unused_groups = report.groups.saturating_sub(used_groups.len() as u64);
    let slots: u64 = read
        .groups
        .iter()
        .map(|(group, bytes)| bytes / u64::from(group.class.slot_bytes()))
        .sum();
    report.free_slots = slots.saturating_sub(report.slots);
    report
}

fn contradiction(found: &Contradiction) -> DiskProblem {
    let kind = match found.key {
        Some(_) => ProblemKind::Record,
        None => ProblemKind::Records,
    };
    DiskProblem::new(kind, found.key, found.text.clone())
}

/// The chunks with problems, and whether the committed or the pending version is affected.
fn damaged(report: &DiskReport) -> BTreeMap<ChunkKey, (bool, bool)> {
    let mut damaged: BTreeMap<ChunkKey, (bool, bool)> = BTreeMap::new();
    for problem in &report.problems {
        if let Some(key) = problem.key() {
            let (committed, pending) = damaged.entry(key).or_default();
            *(if problem.pending { pending } else { committed }) = true;
        }
    }
    damaged
}
