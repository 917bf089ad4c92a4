//! Directories that several hosts change all the time (protocol UN3). Leases on them cost more
//! notices than they save requests. Pure: the caller passes the time.

use std::{collections::BTreeMap, time::Duration};

use common::env::Instant;
use types::id::InodeId;

/// A directory is busy after so many changes that concerned other clients. A rate would not do,
/// because notices slow the changes down.
pub(super) const CHANGES: u32 = 256;
/// So many are enough right after it was busy. Each of them may cost a notice to each host.
pub(super) const CHANGES_AGAIN: u32 = 16;
/// After such a pause, the count begins again.
pub(super) const PAUSE: Duration = Duration::from_secs(1);
/// For this long, no client gets a lease on a busy directory.
pub(super) const BUSY: Duration = Duration::from_secs(10);

/// Counts the recent changes of directories, to find those on which leases do not pay.
#[derive(Debug, Default)]
pub(super) struct Busy(BTreeMap<InodeId, Count>);

#[derive(Clone, Copy, Debug)]
struct Count {
    changes: u32,
    /// When the last change was counted, or when the directory stops being busy.
    last: Instant,
    is_busy: bool,
}

impl Busy {
    /// Counts a change. Returns true if it makes the directory busy.
    pub(super) fn count(&mut self, directory: InodeId, now: Instant) -> bool {
        if self.is_busy(directory, now) {
            return false;
        }
        let before = self.0.get(&directory).filter(|it| it.last + PAUSE > now);
        let changes = 1 + before.map_or(0, |count| count.changes);
        let count = match changes {
            CHANGES => Count {
                changes: CHANGES - CHANGES_AGAIN,
                last: now + BUSY,
                is_busy: true,
            },
            _ => Count {
                changes,
                last: now,
                is_busy: false,
            },
        };
        self.0.insert(directory, count);
        changes == CHANGES
    }

    pub(super) fn is_busy(&self, directory: InodeId, now: Instant) -> bool {
        self.0
            .get(&directory)
            .is_some_and(|count| count.is_busy && count.last > now)
    }

    /// Frees the memory of counts that are over.
    pub(super) fn prune(&mut self, now: Instant) {
        self.0.retain(|_, count| count.last + PAUSE > now);
    }
}
