//! Work on several directories at the same time. One whose bucket is slow does not hold up the
//! others.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use common::env::{Env, Instant};
use futures::{FutureExt as _, StreamExt as _, future::BoxFuture, stream::FuturesUnordered};
use types::id::InodeId;

/// Jobs that run side by side, at most one for each directory.
pub(crate) struct Jobs<T> {
    running: FuturesUnordered<BoxFuture<'static, (InodeId, Option<T>)>>,
    busy: BTreeSet<InodeId>,
    /// Directories whose work has failed, and until when they are left alone.
    paused: BTreeMap<InodeId, Instant>,
}

impl<T> Default for Jobs<T> {
    fn default() -> Self {
        Self {
            running: FuturesUnordered::new(),
            busy: BTreeSet::new(),
            paused: BTreeMap::new(),
        }
    }
}

impl<T: Send + 'static> Jobs<T> {
    /// Whether a job for this directory can start.
    pub(crate) fn is_free(&self, directory: InodeId, now: Instant) -> bool {
        let is_paused = self
            .paused
            .get(&directory)
            .is_some_and(|until| *until > now);
        !is_paused && !self.busy.contains(&directory)
    }

    /// Starts a task. It runs also while the worker does something else.
    pub(crate) fn start(
        &mut self,
        env: &Env,
        directory: InodeId,
        job: impl Future<Output = T> + Send + 'static,
    ) {
        self.paused.remove(&directory);
        self.busy.insert(directory);
        let task = env.spawn("directory", job);
        self.running
            .push(task.join().map(move |result| (directory, result)).boxed());
    }

    pub(crate) fn pause(&mut self, directory: InodeId, now: Instant, length: Duration) {
        self.paused.retain(|_, until| *until > now);
        self.paused.insert(directory, now + length);
    }

    /// The number of jobs under way.
    pub(crate) fn count(&self) -> usize {
        self.busy.len()
    }

    /// Waits until a job has ended, or this time has come.
    pub(crate) async fn ended(&mut self, env: &Env, until: Instant) -> Option<(InodeId, T)> {
        while !self.running.is_empty() {
            let (directory, result) = env.timeout_at(until, self.running.next()).await.ok()??;
            self.busy.remove(&directory);
            // Nothing if it has panicked.
            if let Some(result) = result {
                return Some((directory, result));
            }
        }
        env.sleep_until(until).await;
        None
    }
}
