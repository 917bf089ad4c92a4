//! Spreads a walk over threads without a list of all its directories.
//!
//! A thread that finds a directory enters it at once, and offers it to the threads that have no
//! work. So the queue has only the directories on the paths of the threads. Idle threads take these
//! in rotation, because the kernel lets only one thread at a time change the names of a directory.

use std::{collections::VecDeque, sync::Arc};

use parking_lot::{Condvar, Mutex};

/// Items that have work left for any number of threads.
pub(crate) struct Queue<T> {
    state: Mutex<State<T>>,
    changed: Condvar,
}

struct State<T> {
    offered: VecDeque<Arc<T>>,
    /// The threads that work on an item, and so may offer another one.
    busy_count: usize,
}

/// Ends the work of a thread on an item, also after a panic.
struct Busy<'a, T>(&'a Queue<T>);

impl<T> Queue<T> {
    pub(crate) fn new() -> Self {
        Self {
            state: Mutex::new(State {
                offered: VecDeque::new(),
                busy_count: 0,
            }),
            changed: Condvar::new(),
        }
    }

    pub(crate) fn offer(&self, item: &Arc<T>) {
        self.state.lock().offered.push_back(item.clone());
        self.changed.notify_one();
    }

    /// Ends the offer of an item that has no work left.
    pub(crate) fn withdraw(&self, item: &Arc<T>) {
        self.state
            .lock()
            .offered
            .retain(|it| !Arc::ptr_eq(it, item));
    }

    /// Calls `work` for offered items until no thread has any. It must withdraw each of them.
    pub(crate) fn serve(&self, work: &mut dyn FnMut(Arc<T>)) {
        while let Some(item) = self.take() {
            let _busy = Busy(self);
            work(item);
        }
    }

    fn take(&self) -> Option<Arc<T>> {
        let mut state = self.state.lock();
        while state.offered.is_empty() && state.busy_count > 0 {
            self.changed.wait(&mut state);
        }
        // The next thread can work on the same item, or it has to end too.
        self.changed.notify_one();
        let item = state.offered.pop_front()?;
        state.offered.push_back(item.clone());
        state.busy_count += 1;
        Some(item)
    }
}

impl<T> Drop for Busy<'_, T> {
    fn drop(&mut self) {
        let mut state = self.0.state.lock();
        state.busy_count -= 1;
        if state.busy_count == 0 {
            self.0.changed.notify_one();
        }
    }
}
