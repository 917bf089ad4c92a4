//! The events of a run in order, with the simulated time. Two runs of the same seed produce exactly
//! the same log.

use std::{fmt::Arguments, sync::Arc, time::Duration};

use common::{
    env::{Env, Instant},
    sync::Mutex,
};
use types::checksum::Checksum;

/// The number of lines that are kept. The checksum covers all lines.
const LINES_MAX: usize = 20_000;

/// The events of a run, each with its simulated time. Clones refer to the same log.
#[derive(Clone, Debug)]
pub struct EventLog {
    env: Env,
    start: Instant,
    lines: Arc<Mutex<Lines>>,
}

#[derive(Debug, Default)]
struct Lines {
    kept: Vec<String>,
    checksum: Checksum,
}

impl EventLog {
    pub fn new(env: &Env) -> Self {
        Self {
            env: env.clone(),
            start: env.now(),
            lines: Arc::default(),
        }
    }

    /// The time since the beginning of the run.
    pub fn elapsed(&self) -> Duration {
        self.env.now() - self.start
    }

    /// Adds a line.
    pub fn add(&self, text: Arguments<'_>) {
        let line = format!("{:12.6} {text}", self.elapsed().as_secs_f64());
        let mut lines = self.lines.lock();
        lines.checksum = lines.checksum.append(line.as_bytes());
        if lines.kept.len() < LINES_MAX {
            lines.kept.push(line);
        }
    }

    /// All lines so far, and their checksum.
    pub fn take(&self) -> (Vec<String>, Checksum) {
        let mut lines = self.lines.lock();
        (std::mem::take(&mut lines.kept), lines.checksum)
    }
}
