//! Stops all threads of the client while the process forks.
//!
//! A fork copies the memory of the process, but only one thread. If another thread holds a lock at
//! this moment, nothing releases it in the child. The child never uses the client of its parent,
//! but some locks belong to the whole process, such as that of standard error. So each thread stops
//! between two steps, where it holds no lock.
//!
//! This module uses the locks of the standard library. Those of `common::sync` keep waiting threads
//! in a table of the process, which has locks too.
#![allow(
    clippy::disallowed_types,
    reason = "the module documentation gives the reason"
)]

use std::{
    sync::{Condvar, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

/// How long a fork waits for the threads. They need less than a millisecond, unless the machine is
/// overloaded.
const STOP_LIMIT: Duration = Duration::from_secs(2);

/// The threads pass this barrier before each step.
#[derive(Debug, Default)]
pub(crate) struct StepBarrier {
    state: Mutex<BarrierState>,
    changed: Condvar,
}

#[derive(Debug, Default)]
struct BarrierState {
    is_closed: bool,
    /// Steps of threads that Python has started.
    steps: usize,
    /// Threads of the runtime that wait in `stop_here`.
    stopped: usize,
}

/// A step that is under way.
#[derive(Debug)]
pub(crate) struct Step<'a>(&'a StepBarrier);

impl Drop for Step<'_> {
    fn drop(&mut self) {
        let mut state = self.0.lock();
        state.steps -= 1;
        if state.is_closed {
            self.0.changed.notify_all();
        }
    }
}

impl StepBarrier {
    fn lock(&self) -> MutexGuard<'_, BarrierState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn wait_for_opening<'a>(
        &self,
        state: MutexGuard<'a, BarrierState>,
    ) -> MutexGuard<'a, BarrierState> {
        let opened = self.changed.wait_while(state, |state| state.is_closed);
        opened.unwrap_or_else(PoisonError::into_inner)
    }

    /// Begins a step. Waits while the barrier is closed.
    pub(crate) fn step(&self) -> Step<'_> {
        let mut state = self.wait_for_opening(self.lock());
        state.steps += 1;
        Step(self)
    }

    /// Stops a thread of the runtime until the barrier opens.
    pub(crate) fn stop_here(&self) {
        let mut state = self.lock();
        if state.is_closed {
            state.stopped += 1;
            self.changed.notify_all();
            state = self.wait_for_opening(state);
            state.stopped -= 1;
        }
    }

    /// From now on, threads stop at the barrier.
    pub(crate) fn close(&self) {
        self.lock().is_closed = true;
    }

    /// Waits until no step is under way, and `threads` threads of the runtime have stopped. Returns
    /// false if that takes too long.
    pub(crate) fn wait_until_still(&self, threads: usize) -> bool {
        let moves = |state: &mut BarrierState| state.steps > 0 || state.stopped < threads;
        let waited = self
            .changed
            .wait_timeout_while(self.lock(), STOP_LIMIT, moves);
        let (_state, timeout) = waited.unwrap_or_else(PoisonError::into_inner);
        !timeout.timed_out()
    }

    /// Lets all threads continue.
    pub(crate) fn open(&self) {
        self.lock().is_closed = false;
        self.changed.notify_all();
    }
}
