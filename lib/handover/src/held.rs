//! Descriptors of single things, for example of the connections of programs. Each set has a number,
//! which belongs into the record of the thing.

use std::{
    collections::BTreeMap,
    os::fd::{BorrowedFd, OwnedFd},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use common::sync::Mutex;

use crate::store::{Channel, Descriptors};

/// The start of the names under which the holder keeps these sets.
pub(crate) const PREFIX: &str = "held ";

/// The numbered sets of descriptors that the holder keeps open for the next process.
#[derive(Debug)]
pub(crate) struct HeldSets {
    holder: Channel,
    last: AtomicU64,
    /// Those of the previous process that were not taken yet.
    found: Mutex<BTreeMap<u64, Vec<OwnedFd>>>,
}

/// Descriptors that the holder keeps until this is dropped.
#[derive(Debug, Default)]
pub struct Held(Option<(Arc<HeldSets>, u64)>);

impl HeldSets {
    pub(crate) fn new(holder: Channel, left: Descriptors) -> Arc<Self> {
        let found = left.into_iter().filter_map(|(name, set)| {
            let number = name.strip_prefix(PREFIX)?.parse().ok()?;
            Some((number, set))
        });
        let found: BTreeMap<u64, _> = found.collect();
        let last = found.last_key_value().map_or(0, |(last, _)| *last);
        Arc::new(Self {
            holder,
            last: AtomicU64::new(last),
            found: Mutex::new(found),
        })
    }

    pub(crate) fn hold(self: &Arc<Self>, descriptors: &[BorrowedFd<'_>]) -> Held {
        let number = self.last.fetch_add(1, Ordering::Relaxed) + 1;
        let kept = self.holder.keep(&format!("{PREFIX}{number}"), descriptors);
        if let Err(error) = kept {
            tracing::debug!(%error, "the next process will miss some descriptors");
        }
        Held(Some((self.clone(), number)))
    }

    pub(crate) fn take(self: &Arc<Self>, number: u64) -> Option<(Vec<OwnedFd>, Held)> {
        let set = self.found.lock().remove(&number)?;
        Some((set, Held(Some((self.clone(), number)))))
    }

    /// Makes the holder close what was not taken.
    pub(crate) fn forget_others(&self) {
        let others = std::mem::take(&mut *self.found.lock());
        for number in others.into_keys() {
            self.forget(number);
        }
    }

    fn forget(&self, number: u64) {
        // If this fails, the holder is dead, and this process is about to end.
        let _forgotten = self.holder.forget(&format!("{PREFIX}{number}")).is_ok();
    }
}

impl Held {
    /// The number of the set. 0 if nothing is held.
    pub fn number(&self) -> u64 {
        self.0.as_ref().map_or(0, |(_, number)| *number)
    }
}

impl Drop for Held {
    fn drop(&mut self) {
        if let Some((sets, number)) = self.0.take() {
            sets.forget(number);
        }
    }
}
