//! The work on inodes that is under way in this client, and for which other operations wait.

use std::{collections::BTreeSet, ops::RangeInclusive, sync::Arc};

use common::sync::{Idle, Sharded, Skippable};
use tokio::sync::Notify;
use types::id::InodeId;

/// Stands for every file in a `Work::Removal`.
pub(crate) const ANY_FILE: InodeId = InodeId(0);

/// A kind of work on an inode.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Work {
    /// A session or a lock of a closed file is being ended. A metadata server can ask the client to
    /// finish this (protocol LE14).
    Release,
    /// The file may have deferred edits (protocol CL14).
    Edits,
    /// A request may remove the last name of the file. It lists the files that were open when it
    /// was sent, so a later open waits for its result (protocol DU8).
    Removal,
    /// The program of a change has ended before the outcome was known. The change could undo later
    /// operations (protocol HM6).
    Abandoned,
    /// A write was taken from a ring. No lock of the file is released before its end
    /// (protocol HM6).
    RingWrite,
}

/// The number rises with each piece of work on the inode.
type Key = (Work, InodeId, u64);

/// All work that is under way, by kind and inode.
#[derive(Debug, Default)]
pub(crate) struct UnderWay {
    /// By inode.
    shards: Sharded<Skippable<Table>>,
    ended: Sharded<Notify>,
}

#[derive(Debug, Default)]
struct Table {
    running: BTreeSet<Key>,
    last: u64,
}

impl Idle for Table {
    fn is_idle(&self) -> bool {
        self.running.is_empty()
    }
}

/// Work on an inode counts as under way until this is dropped.
#[derive(Debug)]
pub struct WorkGuard(Arc<UnderWay>, Key);

impl Drop for WorkGuard {
    fn drop(&mut self) {
        let was_running = self.0.shards.of(self.1.1.0).lock().running.remove(&self.1);
        assert!(was_running, "only its guard ends a piece of work");
        self.0.ended.of(self.1.1.0).notify_waiters();
    }
}

fn up_to(work: Work, inode: InodeId, last: u64) -> RangeInclusive<Key> {
    (work, inode, 0)..=(work, inode, last)
}

impl UnderWay {
    pub(crate) fn begin(self: &Arc<Self>, work: Work, inode: InodeId) -> WorkGuard {
        let table = &mut *self.shards.of(inode.0).lock();
        table.last += 1;
        let key = (work, inode, table.last);
        table.running.insert(key);
        WorkGuard(self.clone(), key)
    }

    pub(crate) fn has(&self, work: Work, inode: InodeId) -> bool {
        self.has_any(up_to(work, inode, u64::MAX))
    }

    fn has_any(&self, keys: RangeInclusive<Key>) -> bool {
        let table = self.shards.of(keys.start().1.0).lock_unless_idle();
        table.is_some_and(|table| table.running.range(keys).next().is_some())
    }

    /// The inodes that have work of this kind.
    pub(crate) fn inodes(&self, work: Work) -> BTreeSet<InodeId> {
        let keys = (work, InodeId(0), 0)..=(work, InodeId(u64::MAX), u64::MAX);
        let mut inodes = BTreeSet::new();
        for table in self.shards.all().filter_map(Skippable::lock_unless_idle) {
            inodes.extend(table.running.range(keys.clone()).map(|key| key.1));
        }
        inodes
    }

    /// Waits until an inode has no work of this kind, also none that begins meanwhile.
    pub(crate) async fn until_none(&self, work: Work, inode: InodeId) {
        self.until_ended(up_to(work, inode, u64::MAX)).await;
    }

    /// Waits for the work of this kind that has begun before this call.
    pub(crate) fn until_earlier_end(&self, work: Work, inode: InodeId) -> impl Future<Output = ()> {
        let last = self.shards.of(inode.0).lock().last;
        self.until_ended(up_to(work, inode, last))
    }

    async fn until_ended(&self, keys: RangeInclusive<Key>) {
        loop {
            let ended = self.ended.of(keys.start().1.0).notified();
            if !self.has_any(keys.clone()) {
                return;
            }
            ended.await;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures::FutureExt as _;

    use super::*;

    const FILE: InodeId = InodeId(5);

    #[test]
    fn a_wait_concerns_one_kind_of_work_on_one_inode() {
        let table = Arc::<UnderWay>::default();
        let _others = [
            table.begin(Work::Release, FILE),
            table.begin(Work::Removal, InodeId(6)),
        ];
        assert!(
            table
                .until_none(Work::Removal, FILE)
                .now_or_never()
                .is_some()
        );
        assert_eq!(table.inodes(Work::Release), BTreeSet::from([FILE]));
    }

    #[test]
    fn later_work_delays_only_the_wait_for_all() {
        let table = Arc::<UnderWay>::default();
        let first = table.begin(Work::Removal, FILE);
        let mut earlier = pin!(table.until_earlier_end(Work::Removal, FILE));
        let mut all = pin!(table.until_none(Work::Removal, FILE));
        assert!(earlier.as_mut().now_or_never().is_none());
        let later = table.begin(Work::Removal, FILE);
        drop(first);
        assert!(earlier.now_or_never().is_some() && all.as_mut().now_or_never().is_none());
        drop(later);
        assert!(all.now_or_never().is_some());
    }
}
