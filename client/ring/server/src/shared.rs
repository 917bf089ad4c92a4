//! What all sessions of a mount share.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use common::{
    config::memory::scaled,
    env::{IoThreads, LineDecision, LineLimit, Polling},
    sync::Mutex,
};
use files::{Budget, FileSystem, Tenant, ThreadBudgets};

use crate::{memory::ids::Memories, quota::Quotas, stalls::Stalls, tables::Tables};

/// The memory for the data of all I/Os. One user can use half of it, which is several times what a
/// fast network link needs to be busy.
const DATA_BYTES_MAX: usize = 256 << 20;
/// The memory that each I/O thread has besides, for its small I/Os.
const THREAD_BYTES_MAX: usize = 32 << 20;

/// Lines about programs that break the rules, in each period. A program can cause as many as it
/// likes.
const LINES_MAX: u32 = 10;
const LINES_PERIOD: Duration = Duration::from_secs(10);

/// For the id of each session: its user, and what it has registered.
type Sessions = BTreeMap<[u8; 16], (Tenant, Arc<Tables>)>;

/// The file system, threads and limits that all sessions of a mount share.
#[derive(Debug)]
pub(crate) struct RingSessions {
    pub(crate) files: FileSystem,
    pub(crate) polling: Polling,
    /// Each ring runs on one of them.
    pub(crate) threads: IoThreads,
    /// The memory for the data of I/Os.
    pub(crate) budget: ThreadBudgets,
    pub(crate) quotas: Arc<Quotas>,
    pub(crate) stalls: Stalls,
    pub(crate) memories: Arc<Memories>,
    /// The sessions that can register files, by their secret ids.
    pub(crate) sessions: Mutex<Sessions>,
    lines: LineLimit,
}

impl RingSessions {
    pub(crate) fn new(files: FileSystem, polling: Polling, threads: IoThreads) -> Self {
        Self {
            files,
            polling,
            quotas: Arc::new(Quotas::new(threads.count())),
            threads,
            budget: ThreadBudgets::new(
                Budget::shared,
                scaled(DATA_BYTES_MAX),
                scaled(THREAD_BYTES_MAX).min(THREAD_BYTES_MAX),
            ),
            stalls: Stalls::default(),
            memories: Arc::default(),
            sessions: Mutex::default(),
            lines: LineLimit::new(LINES_MAX, LINES_PERIOD),
        }
    }

    /// Logs why a program has lost its ring or its session.
    pub(crate) fn log_offence(&self, user: u32, process: Option<i32>, reason: &str) {
        if let LineDecision::Log { left_out } = self.lines.admit(self.files.env().now()) {
            tracing::warn!(user, process, left_out, reason, "ended the use of rings");
        }
    }
}
