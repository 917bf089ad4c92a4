//! A budget for the whole mount, and a small one for each I/O thread, so that these threads usually
//! share no lock (protocol BA9).
//!
//! An operation never waits for the budget of its thread. If that is used up, as by reads that wait
//! for a node that is down, the operation uses the budget of the mount.

use std::sync::Arc;

use common::env::PerThread;

use super::budget::{Budget, Portion, Route};
use crate::cache::Tenant;

/// An amount of bytes or permits, to which each I/O thread adds some of its own.
#[derive(Debug)]
pub struct ThreadBudgets {
    of_mount: Arc<Budget>,
    of_threads: PerThread<Arc<Budget>>,
    thread_max: usize,
    make: fn(usize) -> Arc<Budget>,
}

impl ThreadBudgets {
    /// `make` gets `max` for the budget of the mount, and `thread_max` for that of each thread.
    pub fn new(make: fn(usize) -> Arc<Budget>, max: usize, thread_max: usize) -> Self {
        Self {
            of_mount: make(max),
            of_threads: PerThread::default(),
            thread_max,
            make,
        }
    }

    fn of_thread(&self) -> Option<&Arc<Budget>> {
        self.of_threads.get(|| (self.make)(self.thread_max))
    }

    /// Waits for `amount`. Among those that wait, a lower `priority` goes first.
    pub async fn take(&self, user: Tenant, route: Route, priority: i32, amount: usize) -> Portion {
        let own = self.of_thread();
        if let Some(portion) = own.and_then(|it| it.try_take(user, route, amount)) {
            return portion;
        }
        self.of_mount.take(user, route, priority, amount).await
    }

    /// Whether `take` would return an amount of 1 without a wait.
    pub(crate) fn has_room(&self, user: Tenant, route: Route) -> bool {
        self.of_thread().is_some_and(|it| it.has_room(user, route))
            || self.of_mount.has_room(user, route)
    }

    /// Whether operations of a user have to wait.
    pub(crate) fn is_short(&self, user: Tenant) -> bool {
        self.of_mount.is_short(user)
    }
}

#[cfg(test)]
mod tests {
    use common::env::IoThreads;
    use futures::FutureExt as _;

    use super::*;

    /// Checks protocol BA9.3.
    #[tokio::test]
    async fn a_batch_that_fills_its_thread_leaves_the_budget_of_the_mount() {
        let budgets = ThreadBudgets::new(Budget::shared, 256, 32);
        let take = |amount| budgets.take(1.into(), Route::Batches, 0, amount);
        let count = || std::iter::from_fn(|| take(16).now_or_never()).collect::<Vec<_>>();
        let of_mount = count().len();
        assert!(of_mount > 1);
        IoThreads::new(1, 1).enter(0, || {
            let stuck = take(16).now_or_never();
            assert!(stuck.is_some());
            assert_eq!(count().len(), of_mount);
        });
    }
}
