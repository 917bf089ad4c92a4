//! The age of garbage, also after the clock was set back (protocol AU20).
//!
//! An entry has the time of the clock that queued it. If this time lies in the future, the entry
//! would wait until then, perhaps for years. So its age is counted from when the collector first
//! saw it.

use std::{collections::BTreeMap, time::Duration};

use common::{
    env::{Env, Instant},
    sync::Mutex,
};

use crate::store::garbage::Entry;

/// How long after its grace period an entry is remembered. If it is still in the queue then, it
/// waits once more.
const REMEMBERED: Duration = Duration::from_secs(120);

/// When the entries with a time in the future were first seen.
#[derive(Debug, Default)]
pub(super) struct Ages(Mutex<BTreeMap<Entry, Instant>>);

impl Ages {
    /// For how long an entry has been in the queue at least.
    pub(super) fn of(&self, env: &Env, entry: Entry) -> Duration {
        if let Some(age) = env.wall().0.checked_sub(entry.queued_ns) {
            return Duration::from_nanos(age);
        }
        let now = env.now();
        now.saturating_duration_since(*self.0.lock().entry(entry).or_insert(now))
    }

    /// Forgets the entries that have been due for long.
    pub(super) fn forget_old(&self, now: Instant, grace: Duration) {
        let mut seen = self.0.lock();
        seen.retain(|_, first| now.saturating_duration_since(*first) < grace + REMEMBERED);
    }
}
