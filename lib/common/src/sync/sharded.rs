//! State that is divided, so that threads which work on different things take different locks.

use std::{
    cell::Cell,
    fmt,
    sync::atomic::{AtomicUsize, Ordering::Relaxed},
};

/// The number of parts of a `Sharded`.
pub const SHARDS: usize = 64;

/// Neighbours are in different cache lines, also on processors that fetch two at once.
#[derive(Default)]
#[repr(align(128))]
struct Padded<T>(T);

/// Parts that each have their own lock. A caller must not hold the locks of two of them.
pub struct Sharded<T>(Box<[Padded<T>; SHARDS]>);

impl<T: Default> Default for Sharded<T> {
    fn default() -> Self {
        let parts = Vec::from_iter((0..SHARDS).map(|_| Padded::default()));
        Self(parts.try_into().ok().expect("there are so many"))
    }
}

impl<T> fmt::Debug for Sharded<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Sharded").finish_non_exhaustive()
    }
}

impl<T> Sharded<T> {
    /// The part for a key, such as the id of an inode.
    #[inline]
    pub fn of(&self, key: u64) -> &T {
        // Fibonacci hashing, which spreads consecutive keys evenly (Knuth, volume 3, section 6.4).
        let index = key.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> (64 - SHARDS.ilog2());
        &self.0[index as usize].0
    }

    /// The part of this thread. Other threads use it only if there are more than `SHARDS`.
    #[inline]
    pub fn of_thread(&self) -> &T {
        &self.0[thread_number() % SHARDS].0
    }

    /// All parts. Their locks are taken one after the other, so they show different moments.
    pub fn all(&self) -> impl Iterator<Item = &T> {
        self.0.iter().map(|part| &part.0)
    }
}

/// Threads are numbered from 1 on, in the order of their first calls.
#[inline(always)]
pub(crate) fn thread_number() -> usize {
    static LAST: AtomicUsize = AtomicUsize::new(0);
    // It needs neither an allocation nor a destructor, so an allocator can use it.
    thread_local! { static NUMBER: Cell<usize> = const { Cell::new(0) }; }
    #[cold]
    fn first() -> usize {
        NUMBER.set(LAST.fetch_add(1, Relaxed) + 1);
        NUMBER.get()
    }
    match NUMBER.get() {
        0 => first(),
        number => number,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_with_a_usual_step_are_spread_over_all_parts() {
        for step in [1, 2, 64, 1000, 1 << 20] {
            let counts = Sharded::<Cell<u64>>::default();
            for key in 0..100 * SHARDS as u64 {
                counts.of(key * step).update(|count| count + 1);
            }
            assert!(
                counts.all().all(|it| (80..120).contains(&it.get())),
                "{step}"
            );
        }
    }
}
