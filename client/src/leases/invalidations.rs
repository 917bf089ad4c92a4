//! Which answers have become invalid. Each use of a cached answer asks, so readers take no lock.
//!
//! All numbers only rise, and a higher one only makes more answers invalid. So a reader that runs
//! beside a change gets the result from before it or after it, or at worst asks a server once more.

use std::{
    hash::BuildHasher as _,
    sync::{
        Arc,
        atomic::{
            AtomicU64,
            Ordering::{Acquire, Release, SeqCst},
            fence,
        },
    },
};

use common::sync::{Mutex, Sharded};
use rustc_hash::FxBuildHasher;
use types::lease::Fact;
use zerocopy::FromZeros;

/// Facts share this number of slots by their hashes. A change makes all facts of its slot invalid,
/// which only costs requests.
const SLOTS: usize = 1 << 16;

/// The numbers of the last notices and of the last own changes. Only one thread at a time may note
/// notices.
pub(super) struct Invalidations {
    /// The number of the last notice for each slot.
    notices: Box<[AtomicU64]>,
    /// For each slot: the hash of the last fact that this client has changed, the number of that
    /// change, and the number of the last change of a fact with another hash. A mount that copies a
    /// tree would otherwise make much of what it knows invalid.
    changes: Box<[[AtomicU64; 3]]>,
    /// By slot. Held while an own change gets its number and is noted.
    changing: Sharded<Mutex<()>>,
    /// The last number of a notice, an own change or a term.
    number: Arc<AtomicU64>,
}

/// What stands for a fact here.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Key(u64);

impl Key {
    #[inline]
    pub(super) fn of(fact: &Fact) -> Self {
        // Without a random seed, so that a simulated run can be repeated.
        Self(match fact.snapshot_top() {
            Some(top) => FxBuildHasher.hash_one(Fact::Inode(top)),
            None => FxBuildHasher.hash_one(fact),
        })
    }

    fn slot(self) -> usize {
        usize::try_from(self.0 % SLOTS as u64).unwrap_or_default()
    }
}

impl Invalidations {
    pub(super) fn new(number: Arc<AtomicU64>) -> Self {
        // The system provides the memory only when it is used.
        fn zeros<T: FromZeros>() -> Box<[T]> {
            <[T]>::new_box_zeroed_with_elems(SLOTS).expect("there is memory")
        }
        Self {
            notices: zeros(),
            changes: zeros(),
            changing: Sharded::default(),
            number,
        }
    }

    /// Notes that another client changes this fact.
    pub(super) fn notice(&self, fact: &Fact, number: u64) {
        self.notices[Key::of(fact).slot()].store(number, Release);
        let implied = match *fact {
            // The author of a removal gets no other notice, and its programs must not open the
            // file without asking.
            Fact::File(inode) => Fact::Inode(inode),
            Fact::Name(directory, _) => Fact::Directory(directory),
            _ => return,
        };
        self.notices[Key::of(&implied).slot()].store(number, Release);
    }

    /// No notice of a fact or of its lease has a higher number. `key` is that of the fact.
    #[inline]
    pub(super) fn last_notice(&self, fact: &Fact, key: Key) -> u64 {
        let last = |key: Key| self.notices[key.slot()].load(Acquire);
        last(key).max(last(Key::of(&fact.lease())))
    }

    /// Notes an own change. Returns `last_change` from before it, and its number.
    pub(super) fn change(&self, key: Key) -> (u64, u64) {
        let _alone = self.changing.of(key.slot() as u64).lock();
        let (before, number) = (self.last_change(key), self.number.fetch_add(1, SeqCst) + 1);
        let [known, last, other] = &self.changes[key.slot()];
        // First, because a reader of the previous fact uses it as soon as `known` has changed.
        if known.load(Acquire) != key.0 {
            other.store(last.load(Acquire), Release);
        }
        last.store(number, Release);
        known.store(key.0, Release);
        fence(SeqCst);
        (before, number)
    }

    /// Like `last_change`, which can for a moment return the number of another fact's change.
    pub(super) fn exact_last_change(&self, key: Key) -> u64 {
        let _alone = self.changing.of(key.slot() as u64).lock();
        self.last_change(key)
    }

    /// No own change of the fact has a higher number.
    #[inline]
    pub(super) fn last_change(&self, key: Key) -> u64 {
        let [known, last, other] = &self.changes[key.slot()];
        let is_known = known.load(Acquire) == key.0;
        if is_known { last } else { other }.load(Acquire)
    }
}

#[cfg(test)]
mod tests {
    use common::env::Env;

    use super::*;

    #[test]
    fn a_change_that_has_ended_is_seen_while_other_facts_of_its_slot_change() {
        const CHANGES: u64 = 2_000_000;
        let shared = Arc::new((Invalidations::new(Arc::default()), AtomicU64::new(0)));
        let key = |number: u64| Key(number % 3 * SLOTS as u64);
        let writing = shared.clone();
        let writer = Env::real().spawn_thread("writer", move || {
            for number in 1..=CHANGES {
                assert_eq!(writing.0.change(key(number)).1, number);
                writing.1.store(number, Release);
            }
        });
        let mut ended = 0;
        while ended < CHANGES {
            ended = shared.1.load(Acquire);
            assert!(shared.0.last_change(key(ended)) >= ended);
        }
        writer.unwrap().join().unwrap();
        assert_eq!(shared.0.last_change(key(CHANGES - 1)), CHANGES - 1);
    }
}
