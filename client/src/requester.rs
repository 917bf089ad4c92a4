//! The program for which a task sends requests, and whether it still waits (protocol FA1, HM6).
//!
//! When a program has left, its operation ends as it would at its time limit, with one exception: a
//! change that may have reached a server is cancelled under its tag or id, and the operation goes
//! on until the outcome is known.

use std::{collections::BTreeSet, pin::pin, sync::Arc};

use common::sync::Skippable;
use futures::FutureExt;
use tokio::{sync::Notify, task::futures::TaskLocalFuture};

tokio::task_local! {
    static REQUESTER: Requester;
}

/// On whose behalf requests are sent.
#[derive(Clone, Debug, Default)]
pub struct Requester {
    /// For whose share of the disks they count. `None` stands for the user of this process.
    pub user: Option<u32>,
    /// Its program has been told that the data is written.
    pub is_buffered: bool,
    /// Where its program leaves, and under which number.
    pub program: Option<(Arc<Departures>, u64)>,
}

/// The operations whose programs no longer wait.
#[derive(Debug, Default)]
pub struct Departures {
    left: Skippable<BTreeSet<u64>>,
    changed: Notify,
}

/// An operation counts as left until this is dropped.
#[derive(Debug)]
pub struct Departure(Arc<Departures>, u64);

impl Departures {
    /// Tells the operations with this number that their program has left.
    pub fn leave(self: &Arc<Self>, number: u64) -> Departure {
        self.left.lock().insert(number);
        self.changed.notify_waiters();
        Departure(self.clone(), number)
    }

    fn has_left(&self, number: u64) -> bool {
        self.left
            .lock_unless_idle()
            .is_some_and(|left| left.contains(&number))
    }

    /// Waits for that.
    pub async fn until_left(&self, number: u64) {
        loop {
            let changed = self.changed.notified();
            if self.has_left(number) {
                return;
            }
            changed.await;
        }
    }
}

impl Drop for Departure {
    fn drop(&mut self) {
        self.0.left.lock().remove(&self.1);
    }
}

impl Requester {
    /// For work that goes on without the program of this user.
    pub fn background(user: u32) -> Self {
        Self {
            user: Some(user),
            is_buffered: true,
            program: None,
        }
    }

    /// That of the present task.
    pub fn current() -> Self {
        REQUESTER.try_with(Self::clone).unwrap_or_default()
    }

    /// Runs `work` on its behalf.
    pub fn run<F: Future>(self, work: F) -> TaskLocalFuture<Self, F> {
        REQUESTER.scope(self, work)
    }

    pub(crate) fn user() -> Option<u32> {
        REQUESTER.try_with(|it| it.user).unwrap_or_default()
    }

    /// Whether the program of the present task has left.
    pub fn has_left() -> bool {
        let has_left = |it: &Self| {
            it.program
                .as_ref()
                .is_some_and(|(all, number)| all.has_left(*number))
        };
        REQUESTER.try_with(has_left).unwrap_or_default()
    }

    /// Waits for `work`, or returns `None` when the program of the present task has left.
    pub async fn unless_left<F: Future + Unpin>(work: F) -> Option<F::Output> {
        let left = pin!(async {
            match Self::current().program {
                Some((all, number)) => all.until_left(number).await,
                None => std::future::pending().await,
            }
            None
        });
        futures::future::select(work.map(Some), left)
            .await
            .factor_first()
            .0
    }
}
