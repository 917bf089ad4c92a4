//! A lock for a table that each request has to ask, and that is usually idle.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    ops::{Deref, DerefMut},
    sync::atomic::{AtomicBool, Ordering::SeqCst},
};

use super::{Mutex, MutexGuard};

/// A table in which callers need not look while it is idle.
pub trait Idle {
    /// Whether callers know all answers without a look.
    fn is_idle(&self) -> bool;
}

impl<K, V> Idle for BTreeMap<K, V> {
    fn is_idle(&self) -> bool {
        self.is_empty()
    }
}

impl<K> Idle for BTreeSet<K> {
    fn is_idle(&self) -> bool {
        self.is_empty()
    }
}

impl<K, V, S> Idle for HashMap<K, V, S> {
    fn is_idle(&self) -> bool {
        self.is_empty()
    }
}

impl<T> Idle for Option<T> {
    fn is_idle(&self) -> bool {
        self.is_none()
    }
}

/// A `Mutex` that callers skip while its table is idle. They then write to no shared memory.
#[derive(Debug)]
pub struct Skippable<T> {
    /// The table is not idle, or it is locked. So a caller that finds this unset would have got the
    /// lock at that moment, and would have found the table idle.
    is_needed: AtomicBool,
    table: Mutex<T>,
}

impl<T: Idle + Default> Default for Skippable<T> {
    fn default() -> Self {
        Self::new(T::default())
    }
}

impl<T: Idle> Skippable<T> {
    /// A lock that is free.
    pub fn new(table: T) -> Self {
        Self {
            is_needed: AtomicBool::new(!table.is_idle()),
            table: Mutex::new(table),
        }
    }

    /// Blocks until this thread has the lock.
    #[inline]
    pub fn lock(&self) -> SkippableGuard<'_, T> {
        let (table, is_needed) = (self.table.lock(), &self.is_needed);
        is_needed.store(true, SeqCst);
        SkippableGuard { is_needed, table }
    }

    /// Like `lock`. `None` if the table is idle.
    #[inline]
    pub fn lock_unless_idle(&self) -> Option<SkippableGuard<'_, T>> {
        self.is_needed.load(SeqCst).then(|| self.lock())
    }
}

/// Unlocks a `Skippable` when it is dropped.
#[derive(Debug)]
#[must_use = "the lock is free again when this is dropped"]
pub struct SkippableGuard<'a, T: Idle> {
    is_needed: &'a AtomicBool,
    table: MutexGuard<'a, T>,
}

impl<T: Idle> Drop for SkippableGuard<'_, T> {
    #[inline]
    fn drop(&mut self) {
        if self.table.is_idle() {
            self.is_needed.store(false, SeqCst);
        }
    }
}

impl<T: Idle> Deref for SkippableGuard<'_, T> {
    type Target = T;

    #[inline]
    fn deref(&self) -> &T {
        &self.table
    }
}

impl<T: Idle> DerefMut for SkippableGuard<'_, T> {
    #[inline]
    fn deref_mut(&mut self) -> &mut T {
        &mut self.table
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::env::Env;

    #[test]
    fn it_is_skipped_only_while_it_is_free_and_idle() {
        let lock = Skippable::<Option<u8>>::default();
        assert!(lock.lock_unless_idle().is_none());
        let mut held = lock.lock();
        assert!(lock.is_needed.load(SeqCst));
        *held = Some(1);
        drop(held);
        assert_eq!(lock.lock_unless_idle().unwrap().take(), Some(1));
        assert!(lock.lock_unless_idle().is_none());
        assert!(Skippable::new(Some(1)).lock_unless_idle().is_some());
    }

    /// An open and a removal do this: each notes itself, and then looks for the other one.
    #[test]
    fn of_two_threads_that_add_and_then_look_one_finds_the_other() {
        static TABLES: std::sync::LazyLock<Vec<[Skippable<Option<()>>; 2]>> =
            std::sync::LazyLock::new(|| Vec::from_iter((0..200_000).map(|_| Default::default())));
        let threads = [0, 1].map(|own| {
            let add_and_look = move |tables: &[Skippable<Option<()>>; 2]| {
                *tables[own].lock() = Some(());
                tables[1 - own]
                    .lock_unless_idle()
                    .is_some_and(|it| it.is_some())
            };
            let run = move || Vec::from_iter(TABLES.iter().map(add_and_look));
            Env::real().spawn_thread("test", run).unwrap()
        });
        let [one, other] = threads.map(|thread| thread.join().unwrap());
        assert!(one.iter().zip(other).all(|(one, other)| *one || other));
    }
}
