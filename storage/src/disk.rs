//! A disk of this node: its engine, or why it has none.
//!
//! `admission` decides which directories are disks of the node, by the marks that `mark` reads and
//! writes; `open` does it.

pub(crate) mod admission;
pub(crate) mod mark;
pub(crate) mod open;

use std::{
    path::PathBuf,
    sync::atomic::{AtomicBool, AtomicU64, Ordering},
    time::Duration,
};

use engine::Engine;
use role::FairQueue;
use tokio::sync::OnceCell;
use types::{
    id::{DiskId, DiskIndex},
    report::{DiskDetails, Traffic},
    rpc::{mgmtd::DiskReport, storage::DiskUse},
    status::{Status, StatusCode},
};

use crate::{
    config::StorageConfig,
    pace::{Pace, ResyncLimits},
};

/// The result of opening a disk.
#[derive(Debug)]
pub struct OpenedDisk {
    /// The disk's number in its node.
    pub index: DiskIndex,
    /// Which SSD it is.
    pub id: DiskId,
    /// Shown in messages.
    pub dir: PathBuf,
    /// The reason, when the disk did not open. It is reported as failed.
    pub engine: Result<Engine, String>,
}

#[derive(Debug, Default)]
struct Counted {
    operations: AtomicU64,
    bytes: AtomicU64,
}

impl Counted {
    fn add(&self, bytes: u64) {
        self.operations.fetch_add(1, Ordering::Relaxed);
        self.bytes.fetch_add(bytes, Ordering::Relaxed);
    }
}

/// A disk of this node with its engine, or with the reason why it has none. A disk that is out of
/// service stays so until the process is restarted, or a new one replaces it (E10).
#[derive(Debug)]
pub(crate) struct Disk {
    pub(crate) index: DiskIndex,
    /// None when the disk did not open.
    pub(crate) id: Option<DiskId>,
    pub(crate) dir: PathBuf,
    engine: Result<Engine, String>,
    /// Set when the engine is closed.
    closed: OnceCell<()>,
    /// What clients have asked to read since `take_traffic`.
    reads: Counted,
    /// What clients have asked to write since `take_traffic`.
    writes: Counted,
    /// How fast it sends chunks for resyncs.
    pub(crate) pace: Pace,
    /// Shares it among users.
    pub(crate) queue: FairQueue,
    /// The most bytes that the running updates can take.
    claimed: AtomicU64,
    /// In how many reports in a row it had no space.
    refusals: AtomicU64,
    /// No scrub has read all of it for twice the configured time.
    pub(crate) is_scrub_late: AtomicBool,
}

/// The space that a running update can take. It is counted until this is dropped.
#[derive(Debug)]
pub(crate) struct Claim<'a> {
    disk: &'a Disk,
    bytes: u64,
}

impl Claim<'_> {
    /// Whether the disk has space for all running updates, so that this one may be forwarded before
    /// it is written here.
    pub(crate) fn has_room(&self) -> bool {
        /// For updates that begin later, and for resyncs.
        const RESERVE_BYTES: u64 = 1 << 30;
        self.disk.engine.as_ref().is_ok_and(|engine| {
            let (space, claimed) = (engine.space(), self.disk.claimed.load(Ordering::Relaxed));
            let reserve = RESERVE_BYTES.max(space.capacity_bytes / 16);
            !space.is_refusing
                && space.used_bytes.saturating_add(claimed + reserve) < space.capacity_bytes
        })
    }
}

impl Drop for Claim<'_> {
    fn drop(&mut self) {
        self.disk.claimed.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

/// The longest failure reason that the manager accepts. It would refuse a heartbeat with a longer
/// one, and so all disks of the node would leave.
const FAILURE_CHARS_MAX: usize = 4096;

impl Disk {
    pub(crate) fn new(opened: OpenedDisk, limits: ResyncLimits) -> Self {
        let OpenedDisk {
            index,
            id,
            dir,
            engine,
        } = opened;
        Self {
            index,
            id: engine.is_ok().then_some(id),
            engine: engine.map_err(|reason| format!("{}: {reason}", dir.display())),
            dir,
            closed: OnceCell::new(),
            reads: Counted::default(),
            writes: Counted::default(),
            pace: Pace::new(limits),
            queue: FairQueue::new(Duration::from_millis(10), 4),
            claimed: AtomicU64::new(0),
            refusals: AtomicU64::new(0),
            is_scrub_late: AtomicBool::new(false),
        }
    }

    /// A disk on which this node has targets, but which is in no configured directory.
    pub(crate) fn missing(index: DiskIndex) -> Self {
        let reason = "it has targets, and is in none of the directories that `disks` names. Mount it, or add its directory there, \
                      and start the node again. If it is permanently lost, `penstock admin disk init --help` says how to replace it";
        let opened = OpenedDisk {
            index,
            id: DiskId(0),
            dir: PathBuf::new(),
            engine: Err(String::new()),
        };
        Self {
            engine: Err(reason.to_owned()),
            // The limits do not matter, because this disk sends nothing.
            ..Self::new(opened, StorageConfig::default().resync_limits())
        }
    }

    /// Closes the engine, once. Afterwards, nothing is written into the directory.
    pub(crate) async fn close(&self) {
        if let Ok(engine) = &self.engine {
            self.closed.get_or_init(|| engine.close()).await;
        }
    }

    /// The same disk without its engine, if that has failed and is closed. The files stay open
    /// until the engine is dropped.
    pub(crate) fn released(&self) -> Option<Self> {
        self.closed.get()?;
        let opened = OpenedDisk {
            index: self.index,
            id: self.id?,
            dir: self.dir.clone(),
            engine: Err(self.engine.as_ref().ok()?.failure()?),
        };
        Some(Self::new(opened, self.pace.limits()))
    }

    /// The engine. When the disk has failed since it was opened, the engine itself returns the
    /// failure.
    pub(crate) fn engine(&self) -> Result<&Engine, Status> {
        self.engine.as_ref().map_err(|reason| {
            let message = format!("disk {}: {reason}", self.index);
            Status::new(StatusCode::DiskFailed, message)
        })
    }

    /// Why the disk is out of service, if it is.
    pub(crate) fn failure(&self) -> Option<String> {
        let reason = match &self.engine {
            Ok(engine) => format!("{}: {}", self.dir.display(), engine.failure()?),
            Err(reason) => reason.clone(),
        };
        Some(reason.chars().take(FAILURE_CHARS_MAX).collect())
    }

    /// Whether the disk has refused data for lack of space, and still has none for it. To be called
    /// for each report.
    pub(crate) fn is_refusing(&self) -> bool {
        /// So many reports are the time that movers get to make room.
        const EVICTING_REPORTS: u64 = 5;
        let engine = self.engine.as_ref().ok();
        let refusing = engine.filter(|it| it.failure().is_none() && it.space().is_refusing);
        let Some(engine) = refusing else {
            self.refusals.store(0, Ordering::Relaxed);
            return false;
        };
        self.refusals.fetch_add(1, Ordering::Relaxed) >= EVICTING_REPORTS
            || engine.cached_bytes() == 0
    }

    /// `None` if the disk is not open.
    pub(crate) fn space(&self) -> Option<DiskUse> {
        let engine = self.engine.as_ref().ok()?;
        let space = engine.space();
        Some(DiskUse {
            disk: self.index,
            capacity_bytes: space.capacity_bytes,
            used_bytes: space.used_bytes,
            cached_bytes: engine.cached_bytes().min(space.used_bytes),
        })
    }

    /// Counts an update that can take this many bytes.
    pub(crate) fn claim(&self, bytes: u64) -> Claim<'_> {
        self.claimed.fetch_add(bytes, Ordering::Relaxed);
        Claim { disk: self, bytes }
    }

    pub(crate) fn count_read(&self, bytes: u32) {
        self.reads.add(bytes.into());
    }

    pub(crate) fn count_written(&self, bytes: usize) {
        self.writes.add(bytes as u64);
    }

    /// The rates since the last call, which was this long ago.
    pub(crate) fn take_traffic(&self, elapsed: Duration) -> (Traffic, DiskDetails) {
        let millis = u64::try_from(elapsed.as_millis())
            .unwrap_or(u64::MAX)
            .max(1);
        let rate =
            |bytes: &AtomicU64| bytes.swap(0, Ordering::Relaxed).saturating_mul(1000) / millis;
        let traffic = Traffic {
            disk: self.index,
            read: rate(&self.reads.bytes),
            written: rate(&self.writes.bytes),
        };
        let (records, floors) = self
            .engine
            .as_ref()
            .map_or((0, 0), |it| (it.records(), it.floors()));
        crate::metrics::records(self.index, records, floors);
        let details = DiskDetails {
            memory_percent: self
                .engine
                .as_ref()
                .map_or(0, |it| it.space().memory_percent),
            is_scrub_late: self.is_scrub_late.load(Ordering::Relaxed),
            disk: self.index,
            path: self.dir.display().to_string(),
            reads: rate(&self.reads.operations),
            writes: rate(&self.writes.operations),
            uses_threads: self.engine.as_ref().is_ok_and(Engine::uses_threads),
        };
        (traffic, details)
    }

    /// The disk's part of a heartbeat.
    pub(crate) fn report(&self) -> DiskReport {
        let space = self.space();
        DiskReport {
            disk: self.index,
            id: self.id,
            capacity_bytes: space.as_ref().map_or(0, |space| space.capacity_bytes),
            used_bytes: space
                .as_ref()
                .map_or(0, |space| space.used_bytes - space.cached_bytes),
            failure: self.failure(),
            times: self.engine.as_ref().map(Engine::times).unwrap_or_default(),
        }
    }
}
