//! The numbers of I/Os that are not in use. One thread takes numbers while another one gives them
//! back, without a lock.

use std::sync::atomic::{AtomicU32, Ordering};

/// A queue of numbers. Threads that take at the same time, or give back at the same time, get wrong
/// numbers.
#[derive(Debug)]
pub(crate) struct FreeIds {
    /// A power of two of slots, and at least as many as there are numbers.
    slots: Box<[AtomicU32]>,
    /// How many numbers were taken, and how many were put into the queue. Both overflow.
    taken: AtomicU32,
    given: AtomicU32,
}

impl FreeIds {
    /// The numbers in `0..count`.
    pub(crate) fn new(count: u32) -> Self {
        Self {
            slots: (0..count.next_power_of_two()).map(AtomicU32::new).collect(),
            taken: AtomicU32::new(0),
            given: AtomicU32::new(count),
        }
    }

    fn slot(&self, count: u32) -> &AtomicU32 {
        &self.slots[count as usize % self.slots.len()]
    }

    /// `None` when all are in use.
    pub(crate) fn take(&self) -> Option<u32> {
        let taken = self.taken.load(Ordering::Relaxed);
        if taken == self.given.load(Ordering::Acquire) {
            return None;
        }
        let id = self.slot(taken).load(Ordering::Relaxed);
        self.taken.store(taken.wrapping_add(1), Ordering::Release);
        Some(id)
    }

    pub(crate) fn give_back(&self, id: u32) {
        let given = self.given.load(Ordering::Relaxed);
        self.slot(given).store(id, Ordering::Relaxed);
        self.given.store(given.wrapping_add(1), Ordering::Release);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_number_is_used_once_at_a_time() {
        let free = FreeIds::new(3);
        let all: Vec<_> = std::iter::from_fn(|| free.take()).collect();
        assert_eq!(all, [0, 1, 2]);
        for id in [2, 0, 1, 0, 2] {
            free.give_back(id);
            assert_eq!((free.take(), free.take()), (Some(id), None));
        }
    }
}
