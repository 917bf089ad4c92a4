//! Records the operations of clients and the violations of rules.

use std::sync::Arc;

use common::{env::Env, sync::Mutex};

use crate::{event_log::EventLog, history::History};

/// Clones refer to the same notes.
#[derive(Clone, Debug)]
pub struct Notes {
    /// All events as text.
    pub log: EventLog,
    /// The operations of the clients.
    pub history: History,
    violations: Arc<Mutex<Vec<String>>>,
    strange_bytes: Arc<Mutex<u64>>,
}

impl Notes {
    /// Creates empty notes.
    pub fn new(env: &Env) -> Self {
        Self {
            log: EventLog::new(env),
            history: History::default(),
            violations: Arc::default(),
            strange_bytes: Arc::default(),
        }
    }

    /// Records violations of rules, each with its evidence.
    pub fn violated(&self, violations: impl IntoIterator<Item = String>) {
        self.violations.lock().extend(violations);
    }

    /// Records that a read returned this many bytes of which some were never written. This is also
    /// a violation.
    pub fn strange(&self, bytes: usize, what: String) {
        *self.strange_bytes.lock() += bytes as u64;
        self.violated([what]);
    }

    /// The number of such bytes since the last call.
    pub fn take_strange_bytes(&self) -> u64 {
        std::mem::take(&mut self.strange_bytes.lock())
    }

    /// The violations since the last call.
    pub fn take_violations(&self) -> Vec<String> {
        std::mem::take(&mut self.violations.lock())
    }
}
