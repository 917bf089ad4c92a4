//! One timer for all deadlines of a busy thread that are not due yet (protocol BA8).
//!
//! Nearly all requests end long before their deadline, and a timer of the runtime costs each of
//! them about a thousand instructions. If it is the earliest one, tokio also wakes its own thread
//! with two system calls. So a thread that makes many timers only lists the wakers of their tasks.
//! At the next tick, those that are still listed are woken and take a timer of the runtime. A
//! deadline is listed only if it lies behind that tick, so it is as exact as any other.
//!
//! Distant deadlines have slow ticks, and near ones have fast ticks. The ticks end with the first
//! period without a deadline, so an idle thread has none.

use std::{cell::RefCell, mem, sync::Arc, task::Waker, time::Duration};

use slab::Slab;
use tokio::{
    runtime::{Handle, Id},
    time::sleep_until,
};

use super::Instant;
use crate::sync::Mutex;

/// The time between two slow ticks.
const SLOW: Duration = Duration::from_millis(50);
/// The time between two fast ticks. It is shorter than the time after which a read asks a second
/// replica.
const FAST: Duration = Duration::from_millis(4);
/// A tick costs as much as a few timers, so ticks begin with this many deadlines in one period.
const SLOW_FROM: u32 = 8;
const FAST_FROM: u32 = 2;

thread_local! {
    /// I/O threads have theirs in `io_threads`, where the threads that enter them find it.
    static THREAD: RefCell<Deadlines> = const { RefCell::new(Deadlines::NONE) };
}

/// The deadlines of one thread.
#[derive(Debug)]
pub(super) struct Deadlines {
    distant: Load,
    near: Load,
}

/// Whether a thread has enough deadlines of one kind for ticks.
#[derive(Debug)]
enum Load {
    /// How many deadlines it has had, and since when.
    Calm(u32, Option<Instant>),
    /// Only tasks of this runtime may be listed, because another one may not be running.
    Busy(Id, Arc<Mutex<List>>),
}

/// Why a deadline is not listed.
enum NotListed {
    NoTicks,
    TooNear,
}

#[derive(Debug)]
pub(super) struct List {
    wakers: Slab<Waker>,
    /// The number of ticks so far.
    ticks: u64,
    /// The next tick, and so the earliest deadline that can be listed. `None` after the last one.
    horizon: Option<Instant>,
    /// Whether there was a deadline since the last tick.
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
    pub(super) const NONE: Self = Self {
        distant: Load::NONE,
        near: Load::NONE,
    };

    /// `None` if the deadline needs a timer of the runtime.
    pub(super) fn list(&mut self, deadline: Instant, waker: &Waker) -> Option<Listed> {
        let runtime = Handle::current();
        match self.distant.list(&runtime, deadline, waker) {
            Ok(listed) => return Some(listed),
            Err(NotListed::NoTicks) => self.distant.count(&runtime, SLOW, SLOW_FROM),
            Err(NotListed::TooNear) => match self.near.list(&runtime, deadline, waker) {
                Ok(listed) => return Some(listed),
                Err(NotListed::NoTicks) => self.near.count(&runtime, FAST, FAST_FROM),
                Err(NotListed::TooNear) => {}
            },
        }
        None
    }
}

impl Load {
    const NONE: Self = Self::Calm(0, None);

    fn list(
        &self,
        runtime: &Handle,
        deadline: Instant,
        waker: &Waker,
    ) -> Result<Listed, NotListed> {
        let Self::Busy(id, shared) = self else {
            return Err(NotListed::NoTicks);
        };
        let mut list = shared.lock();
        let horizon = list.horizon.filter(|_| *id == runtime.id());
        let horizon = horizon.ok_or(NotListed::NoTicks)?;
        // Near deadlines reach the fast ticks only while there are slow ones.
        list.is_used = true;
        if deadline < horizon {
            return Err(NotListed::TooNear);
        }
        Ok(Listed {
            list: shared.clone(),
            ticks: list.ticks,
            key: list.wakers.insert(waker.clone()),
        })
    }

    /// Counts a deadline for which there were no ticks, and starts them if there are enough.
    fn count(&mut self, runtime: &Handle, period: Duration, enough: u32) {
        match self {
            Self::Busy(..) => *self = Self::NONE,
            Self::Calm(count, _) if *count + 1 < enough => *count += 1,
            Self::Calm(_, since) => {
                let now = Instant::now();
                *self = if since.is_some_and(|since| now < since + period) {
                    Self::Busy(runtime.id(), Ticks::start(runtime, now + period, period))
                } else {
                    Self::Calm(0, Some(now))
                };
            }
        }
    }
}

/// The task that ticks. Its end is the last tick, also when the runtime drops it.
struct Ticks(Arc<Mutex<List>>);

impl Ticks {
    fn start(runtime: &Handle, first: Instant, period: Duration) -> Arc<Mutex<List>> {
        let list = Arc::new(Mutex::new(List {
            wakers: Slab::new(),
            ticks: 0,
            horizon: Some(first),
            is_used: false,
        }));
        let task: super::Boxed<()> = Box::pin(Self(list.clone()).run(first, period));
        drop(runtime.spawn(task));
        list
    }

    async fn run(self, mut next: Instant, period: Duration) {
        loop {
            sleep_until(next.for_timer()).await;
            next = Instant::now() + period;
            let woken = {
                let mut list = self.0.lock();
                if !mem::take(&mut list.is_used) {
                    return;
                }
                list.tick(Some(next))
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
