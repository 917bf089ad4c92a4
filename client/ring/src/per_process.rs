//! Values that each process has for itself, also after a fork.

use std::{
    ptr::null_mut,
    sync::{
        MutexGuard,
        atomic::{AtomicPtr, Ordering},
    },
};

use rustix::process::{Pid, getpid};

use crate::lock::Lock;

/// A locked value that is new in each process.
///
/// After a fork, the child has a copy of the value of its parent. It must not use it: connections
/// belong to the parent, and a thread that the child does not have may hold the lock. So the child
/// makes a new value, and never frees the copy.
#[derive(Debug)]
pub(crate) struct PerProcess<T>(AtomicPtr<Owned<T>>);

#[derive(Debug)]
struct Owned<T> {
    process: Pid,
    value: Lock<T>,
}

impl<T> PerProcess<T> {
    pub(crate) const fn new() -> Self {
        Self(AtomicPtr::new(null_mut()))
    }
}

impl<T: Default + Send> PerProcess<T> {
    /// Locks the value of this process.
    pub(crate) fn lock(&self) -> MutexGuard<'_, T> {
        self.current().value.lock()
    }

    fn current(&self) -> &Owned<T> {
        let (process, known) = (getpid(), self.0.load(Ordering::Acquire));
        // SAFETY: the pointer is null or leads to a value that is freed only when `self` is
        // dropped.
        if let Some(owned) = unsafe { known.as_ref() }
            && owned.process == process
        {
            return owned;
        }
        let new = Box::into_raw(Box::new(Owned {
            process,
            value: Lock::default(),
        }));
        let changed = self
            .0
            .compare_exchange(known, new, Ordering::AcqRel, Ordering::Acquire);
        let current = match changed {
            Ok(_) => new,
            Err(other) => {
                // SAFETY: no other thread has seen this pointer.
                drop(unsafe { Box::from_raw(new) });
                other
            }
        };
        // SAFETY: as above. If it is not `new`, another thread of this process has just stored it.
        unsafe { &*current }
    }
}

impl<T> Drop for PerProcess<T> {
    fn drop(&mut self) {
        let known = *self.0.get_mut();
        // SAFETY: the pointer is null or leads to a value that was not freed yet.
        let process = unsafe { known.as_ref() }.map(|owned| owned.process);
        if process == Some(getpid()) {
            // SAFETY: the pointer comes from a `Box`, and there are no references to the value any
            // more.
            drop(unsafe { Box::from_raw(known) });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_keeps_its_value_and_does_not_use_that_of_another() {
        let mut numbers = PerProcess::<Vec<u32>>::new();
        numbers.lock().push(1);
        numbers.lock().push(2);
        assert_eq!(*numbers.lock(), [1, 2]);
        // As after a fork while another thread had the lock.
        let copy = *numbers.0.get_mut();
        // SAFETY: there are no other references to the value.
        unsafe { (*copy).process = Pid::INIT };
        // SAFETY: the value is not freed before the end of this test.
        let _held = unsafe { &*copy }.value.lock();
        assert!(numbers.lock().is_empty());
        numbers.lock().push(3);
        assert_eq!(*numbers.lock(), [3]);
    }
}
