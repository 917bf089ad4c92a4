//! The locks that all crates use.
//!
//! A panic that unwinds through an exclusive lock may leave the state half changed. In a server,
//! the guard then ends the process before it unlocks, so no other thread sees that state (see
//! `panics`). In other processes it only unlocks: these locks are never poisoned.

use std::{
    ops::{Deref, DerefMut},
    thread,
    time::Duration,
};

pub use parking_lot::{RecursiveRwLock, RwLockReadGuard, WaitTimeoutResult};

pub(crate) use self::sharded::thread_number;
pub use self::{
    semaphore::{Permit, Semaphore},
    sharded::{SHARDS, Sharded},
    skippable::{Idle, Skippable, SkippableGuard},
};
use crate::panics;

pub(crate) mod census;
mod semaphore;
mod sharded;
mod skippable;
#[cfg(test)]
mod tests;

/// A lock that one thread holds at a time.
#[derive(Debug, Default)]
pub struct Mutex<T>(parking_lot::Mutex<T>);

/// Unlocks a `Mutex` when it is dropped.
pub type MutexGuard<'a, T> = ExclusiveGuard<parking_lot::MutexGuard<'a, T>>;

impl<T> Mutex<T> {
    /// A lock that is free.
    pub const fn new(value: T) -> Self {
        Self(parking_lot::Mutex::new(value))
    }

    /// Blocks until this thread has the lock.
    #[inline]
    pub fn lock(&self) -> MutexGuard<'_, T> {
        census::note::<T>(self);
        ExclusiveGuard::new(self.0.lock())
    }

    /// Takes the lock if it is free.
    pub fn try_lock(&self) -> Option<MutexGuard<'_, T>> {
        self.0.try_lock().map(ExclusiveGuard::new)
    }

    /// The value of a lock that is not shared.
    pub fn get_mut(&mut self) -> &mut T {
        self.0.get_mut()
    }

    /// Takes the value out of the lock.
    pub fn into_inner(self) -> T {
        self.0.into_inner()
    }
}

/// A lock for many readers or one writer. The panic of a reader has no effect on it.
#[derive(Debug, Default)]
pub struct RwLock<T>(parking_lot::RwLock<T>);

/// Ends the write access to an `RwLock` when it is dropped.
pub type RwLockWriteGuard<'a, T> = ExclusiveGuard<parking_lot::RwLockWriteGuard<'a, T>>;

impl<T> RwLock<T> {
    /// A lock that is free.
    pub const fn new(value: T) -> Self {
        Self(parking_lot::RwLock::new(value))
    }

    /// Blocks while a writer has the lock or waits for it.
    #[inline]
    pub fn read(&self) -> RwLockReadGuard<'_, T> {
        census::note::<T>(self);
        self.0.read()
    }

    /// Blocks until only this thread has the lock.
    #[inline]
    pub fn write(&self) -> RwLockWriteGuard<'_, T> {
        census::note::<T>(self);
        ExclusiveGuard::new(self.0.write())
    }
}

/// The right to change the value of a lock.
#[derive(Debug)]
#[must_use = "the lock is free again when this is dropped"]
pub struct ExclusiveGuard<G> {
    /// The first field, so that it is dropped while the lock is still held.
    _check: PanicCheck,
    guard: G,
}

impl<G> ExclusiveGuard<G> {
    #[inline]
    fn new(guard: G) -> Self {
        let was_panicking = thread::panicking();
        Self {
            _check: PanicCheck { was_panicking },
            guard,
        }
    }
}

impl<G: Deref> Deref for ExclusiveGuard<G> {
    type Target = G::Target;

    #[inline]
    fn deref(&self) -> &G::Target {
        &self.guard
    }
}

impl<G: DerefMut> DerefMut for ExclusiveGuard<G> {
    #[inline]
    fn deref_mut(&mut self) -> &mut G::Target {
        &mut self.guard
    }
}

/// Notices a panic that has begun while a lock was held.
#[derive(Debug)]
struct PanicCheck {
    /// A destructor that takes a lock during a panic completes its change, so it does not count.
    was_panicking: bool,
}

impl Drop for PanicCheck {
    #[inline]
    fn drop(&mut self) {
        if thread::panicking() && !self.was_panicking {
            panics::unwinds_through_lock();
        }
    }
}

/// Lets threads wait for a change of the value in a `Mutex`.
#[derive(Debug, Default)]
pub struct Condvar(parking_lot::Condvar);

impl Condvar {
    /// Wakes all threads that wait.
    pub fn notify_all(&self) {
        self.0.notify_all();
    }

    /// Waits without the lock while `condition` is true, but at most for `limit`.
    pub fn wait_while_for<T>(
        &self,
        locked: &mut MutexGuard<'_, T>,
        condition: impl FnMut(&mut T) -> bool,
        limit: Duration,
    ) -> WaitTimeoutResult {
        self.0.wait_while_for(&mut locked.guard, condition, limit)
    }
}
