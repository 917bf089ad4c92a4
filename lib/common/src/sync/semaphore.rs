//! A fair semaphore that takes no lock while no task waits.
//!
//! A request passes half a dozen limits that are rarely reached, and tokio's semaphore takes its
//! lock for each permit that is given back. So free permits are only a number here. While tasks
//! wait, all free permits are in a semaphore of tokio, which keeps the order of these tasks.

use std::{
    ops::Deref,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::SeqCst},
    },
};

/// Limits how much is in use at a time. Tasks get their permits in the order in which they ask.
#[derive(Debug)]
pub struct Semaphore {
    free: AtomicUsize,
    /// The tasks that use `queue`, and one more after `close`.
    waiting: AtomicUsize,
    queue: tokio::sync::Semaphore,
}

/// Permits of the semaphore behind `S`. They are given back when this is dropped.
#[derive(Debug)]
#[must_use = "the permits are free again when this is dropped"]
pub struct Permit<S: Deref<Target = Semaphore> = Arc<Semaphore>> {
    semaphore: S,
    count: u32,
}

/// Counts a task as waiting.
struct Waiter<'a>(&'a Semaphore);

impl Semaphore {
    /// A semaphore with so many free permits.
    pub fn new(count: u32) -> Self {
        Self {
            free: AtomicUsize::new(count as usize),
            waiting: AtomicUsize::new(0),
            queue: tokio::sync::Semaphore::new(0),
        }
    }

    /// How many permits are free. While a task begins or stops to wait, this can miss permits or
    /// count them twice.
    pub fn available(&self) -> usize {
        self.free.load(SeqCst) + self.queue.available_permits()
    }

    /// Gives back permits that were kept with `Permit::forget`.
    #[inline]
    pub fn add(&self, count: usize) {
        self.free.fetch_add(count, SeqCst);
        if self.has_waiters() {
            self.move_permits();
        }
    }

    /// Ends all waits. Calls that begin after this one get no permit.
    pub fn close(&self) {
        self.waiting.fetch_add(1, SeqCst);
        self.queue.close();
    }

    #[inline]
    fn has_waiters(&self) -> bool {
        self.waiting.load(SeqCst) > 0
    }

    #[inline]
    fn try_take(&self, count: u32) -> bool {
        if self.has_waiters() {
            let taken = self.queue.try_acquire_many(count);
            return taken.map(tokio::sync::SemaphorePermit::forget).is_ok();
        }
        let take = |free: usize| free.checked_sub(count as usize);
        self.free.try_update(SeqCst, SeqCst, take).is_ok()
    }

    async fn wait(&self, count: u32) -> Option<()> {
        self.waiting.fetch_add(1, SeqCst);
        let _waiter = Waiter(self);
        self.move_permits();
        let taken = self.queue.acquire_many(count).await;
        taken.map(tokio::sync::SemaphorePermit::forget).ok()
    }

    /// Moves the free permits into the queue if tasks wait, and otherwise out of it.
    #[cold]
    fn move_permits(&self) {
        loop {
            let has_waiters = self.has_waiters();
            if has_waiters {
                self.queue.add_permits(self.free.swap(0, SeqCst));
            } else {
                let count = self.queue.forget_permits(usize::MAX);
                self.free.fetch_add(count, SeqCst);
            }
            // A task that has come or gone meanwhile may not have seen these permits.
            if self.has_waiters() == has_waiters {
                return;
            }
        }
    }
}

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        self.0.waiting.fetch_sub(1, SeqCst);
        self.0.move_permits();
    }
}

impl<S: Deref<Target = Semaphore>> Permit<S> {
    /// Takes permits if they are free, and no other task waits for them.
    #[inline]
    pub fn try_take(semaphore: S, count: u32) -> Option<Self> {
        semaphore.try_take(count).then(|| Self { semaphore, count })
    }

    /// Waits for permits. Returns `None` if the semaphore is closed.
    pub async fn take(semaphore: S, count: u32) -> Option<Self> {
        if !semaphore.try_take(count) {
            Box::pin(semaphore.wait(count)).await?;
        }
        Some(Self { semaphore, count })
    }

    /// How many permits these are.
    pub fn count(&self) -> u32 {
        self.count
    }

    /// Keeps the permits in use until `Semaphore::add`.
    pub fn forget(mut self) {
        self.count = 0;
    }
}

impl<S: Deref<Target = Semaphore>> Drop for Permit<S> {
    #[inline]
    fn drop(&mut self) {
        if self.count > 0 {
            self.semaphore.add(self.count as usize);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{pin::pin, time::Duration};

    use futures::{FutureExt as _, future::join_all, poll};

    use super::*;
    use crate::env::Env;

    #[tokio::test]
    async fn a_small_claim_does_not_overtake_a_large_one() {
        let semaphore = Semaphore::new(3);
        let first = Permit::try_take(&semaphore, 2).unwrap();
        let mut large = pin!(Permit::take(&semaphore, 3));
        let mut small = pin!(Permit::take(&semaphore, 1));
        assert!(poll!(&mut large).is_pending() && poll!(&mut small).is_pending());
        assert!(Permit::try_take(&semaphore, 1).is_none());
        drop(first);
        assert!(poll!(&mut small).is_pending());
        drop(large.await.unwrap());
        drop(small.await.unwrap());
        assert_eq!(Permit::try_take(&semaphore, 3).unwrap().count(), 3);
    }

    #[tokio::test]
    async fn closing_ends_all_waits() {
        let semaphore = Semaphore::new(1);
        let held = Permit::try_take(&semaphore, 1);
        let mut waits = pin!(Permit::take(&semaphore, 1));
        assert!(poll!(&mut waits).is_pending());
        semaphore.close();
        drop(held);
        assert!(waits.await.is_none() && Permit::try_take(&semaphore, 1).is_none());
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 4)]
    async fn threads_that_wait_and_give_up_neither_lose_nor_gain_a_permit() {
        let (env, semaphore) = (Env::real(), Arc::new(Semaphore::new(4)));
        let used = Arc::new(AtomicUsize::new(0));
        let tasks = (0..8).map(|task| {
            let (semaphore, used) = (semaphore.clone(), used.clone());
            let work = async move {
                for round in task..task + 20_000 {
                    let taking = Permit::take(&*semaphore, 1 + round % 4);
                    let permit = match round % 3 {
                        0 => taking.now_or_never().flatten(),
                        _ => taking.await,
                    };
                    let count = permit.as_ref().map_or(0, Permit::count) as usize;
                    assert!(used.fetch_add(count, SeqCst) + count <= 4);
                    used.fetch_sub(count, SeqCst);
                }
            };
            env.spawn("test", work).join()
        });
        let ended = env.timeout(Duration::from_secs(60), join_all(tasks)).await;
        assert_eq!(ended, Ok(vec![Some(()); 8]));
        assert_eq!(semaphore.free.load(SeqCst), 4);
    }
}
