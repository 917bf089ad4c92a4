//! Directories that several hosts change all the time (protocol UN3). Leases on them cost more notices than they save requests. Pure: the
//! caller passes the time.

use std::{collections::BTreeMap, time::Duration};

use common::env::Instant;
use types::id::InodeId;

/// A directory is busy after so many changes that concerned other clients. A rate would not do, because notices slow the changes down.
pub(super) const CHANGES: u32 = 256;
/// After such a pause, the count begins again.
pub(super) const PAUSE: Duration = Duration::from_secs(1);
/// For this long, no client gets a lease on a busy directory.
pub(super) const BUSY: Duration = Duration::from_secs(10);

/// See the module documentation.
#[derive(Debug, Default)]
pub(super) struct Busy(BTreeMap<InodeId, Count>);

#[derive(Clone, Copy, Debug)]
struct Count {
    changes: u32,
    /// The count is forgotten then.
    until: Instant,
}

impl Busy {
    /// Counts a change. Returns true if it makes the directory busy.
    pub(super) fn count(&mut self, directory: InodeId, now: Instant) -> bool {
        let before = self.0.get(&directory).filter(|count| count.until > now);
        let changes = 1 + before.map_or(0, |count| count.changes);
        if changes <= CHANGES {
            let until = now + if changes == CHANGES { BUSY } else { PAUSE };
            self.0.insert(directory, Count { changes, until });
        }
        changes == CHANGES
    }

    pub(super) fn is_busy(&self, directory: InodeId, now: Instant) -> bool {
        let count = self.0.get(&directory);
        count.is_some_and(|count| count.changes == CHANGES && count.until > now)
    }

    /// Frees the memory of counts that are over.
    pub(super) fn prune(&mut self, now: Instant) {
        self.0.retain(|_, count| count.until > now);
    }
}
