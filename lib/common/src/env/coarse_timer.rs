//! One timer for all distant deadlines of a busy thread (protocol BA8).
//!
//! Nearly all requests end long before their deadline, and a timer of the runtime costs each of
//! them several hundred instructions. So a thread that makes many timers only lists the wakers of
//! their tasks. At the next tick, those that are still listed are woken and take a timer of the
//! runtime. A deadline is listed only if it lies a whole period behind that tick, so it is as exact
//! as any other.
//!
//! The ticks end with the first period in which nothing was listed, so an idle thread has none.

use std::{cell::RefCell, mem, sync::Arc, task::Waker, time::Duration};

use slab::Slab;
use tokio::{
    runtime::{Handle, Id},
    time::{Instant, sleep_until},
};

use crate::{counts::Count, sync::Mutex};

/// The time between two ticks.
const PERIOD: Duration = Duration::from_millis(50);
/// A thread is busy if it has this many deadlines within one period.
const BUSY_FROM: u32 = 32;

thread_local! {
    /// I/O threads have theirs in `io_threads`, where the threads that enter them find it.
    static THREAD: RefCell<Deadlines> = const { RefCell::new(Deadlines::NONE) };
}

/// The deadlines of one thread.
#[derive(Debug)]
pub(super) enum Deadlines {
    /// How many deadlines it has had, and since when.
    Calm(u32, Option<Instant>),
    /// Only tasks of this runtime may be listed, because another one may not be running.
    Busy(Id, Arc<Mutex<List>>),
}

#[derive(Debug)]
pub(super) struct List {
    wakers: Slab<Waker>,
    /// The number of ticks so far.
    ticks: u64,
    /// The earliest deadline that can be listed. `None` after the last tick.
    horizon: Option<Instant>,
    /// Whether something was listed since the last tick.
    is_used: bool,
}

impl List {
    /// Returns the wakers that have to be woken.
    fn tick(&mut self, horizon: Option<Instant>) -> Vec<Waker> {
        (self.ticks, self.horizon) = (self.ticks + 1, horizon);
        self.wakers.drain().collect()
    }
}

/// A task that the next tick wakes, unless this is dropped before.
#[derive(Debug)]
pub(super) struct Listed {
    list: Arc<Mutex<List>>,
    ticks: u64,
    key: usize,
}

impl Listed {
    /// Lists a deadline of a thread that works for no I/O thread. `None` if it needs a timer of the
    /// runtime.
    pub(super) fn new(deadline: Instant, waker: &Waker) -> Option<Self> {
        let listed = THREAD.try_with(|it| it.borrow_mut().list(deadline, waker));
        // A thread that is ending has no list any more.
        listed.ok()?
    }

    /// Whether the tick is still to come. It wakes `waker` then.
    pub(super) fn waits(&self, waker: &Waker) -> bool {
        let mut list = self.list.lock();
        let waits = list.ticks == self.ticks;
        if waits && !list.wakers[self.key].will_wake(waker) {
            let before = mem::replace(&mut list.wakers[self.key], waker.clone());
            // The last waker of a task can own its future, and so other entries.
            drop(list);
            drop(before);
        }
        waits
    }
}

impl Drop for Listed {
    fn drop(&mut self) {
        let mut list = self.list.lock();
        let waker = (list.ticks == self.ticks).then(|| list.wakers.remove(self.key));
        drop(list);
        drop(waker);
    }
}

impl Deadlines {
    pub(super) const NONE: Self = Self::Calm(0, None);

    /// `None` if the deadline needs a timer of the runtime.
    pub(super) fn list(&mut self, deadline: Instant, waker: &Waker) -> Option<Listed> {
        let runtime = Handle::current();
        match self {
            Self::Busy(id, shared) => {
                let mut list = shared.lock();
                if let Some(horizon) = list.horizon.filter(|_| *id == runtime.id()) {
                    list.is_used |= deadline >= horizon;
                    return (deadline >= horizon).then(|| Listed {
                        list: shared.clone(),
                        ticks: list.ticks,
                        key: list.wakers.insert(waker.clone()),
                    });
                }
                drop(list);
                *self = Self::NONE;
            }
            Self::Calm(count @ ..BUSY_FROM, _) => *count += 1,
            Self::Calm(_, since) => {
                Count::ClockReadings.add();
                let now = Instant::now();
                *self = if since.is_some_and(|since| now < since + PERIOD) {
                    Self::Busy(runtime.id(), Ticks::start(&runtime, now))
                } else {
                    Self::Calm(0, Some(now))
                };
            }
        }
        None
    }
}

/// The task that ticks. Its end is the last tick, also when the runtime drops it.
struct Ticks(Arc<Mutex<List>>);

impl Ticks {
    fn start(runtime: &Handle, now: Instant) -> Arc<Mutex<List>> {
        let list = Arc::new(Mutex::new(List {
            wakers: Slab::new(),
            ticks: 0,
            horizon: Some(now + 2 * PERIOD),
            is_used: false,
        }));
        let task: super::Boxed<()> = Box::pin(Self(list.clone()).run(now + PERIOD));
        drop(runtime.spawn(task));
        list
    }

    async fn run(self, mut next: Instant) {
        loop {
            sleep_until(next).await;
            next = Instant::now() + PERIOD;
            let woken = {
                let mut list = self.0.lock();
                if !mem::take(&mut list.is_used) {
                    return;
                }
                list.tick(Some(next + PERIOD))
            };
            woken.into_iter().for_each(Waker::wake);
        }
    }
}

impl Drop for Ticks {
    fn drop(&mut self) {
        let woken = self.0.lock().tick(None);
        woken.into_iter().for_each(Waker::wake);
    }
}

#[cfg(test)]
mod tests;
