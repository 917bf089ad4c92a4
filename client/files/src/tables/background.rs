//! Counts work that is under way, so that `disconnect` can wait for its end.

use std::{
    future::Future,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
};

use common::env::Env;
use tokio::sync::Notify;

/// The amount of background work that is under way.
#[derive(Clone, Debug, Default)]
pub(crate) struct Background(Arc<Count>);

#[derive(Debug, Default)]
struct Count {
    under_way: AtomicUsize,
    /// Notified when `under_way` falls to zero.
    idle: Notify,
}

/// One piece of work, which counts until this is dropped, also when its task panics.
#[derive(Debug)]
pub(crate) struct Counted(Background);

impl Drop for Counted {
    fn drop(&mut self) {
        let Count { under_way, idle } = &*self.0.0;
        if under_way.fetch_sub(1, Ordering::SeqCst) == 1 {
            idle.notify_waiters();
        }
    }
}

impl Background {
    /// Counts one more piece of work.
    pub(crate) fn count(&self) -> Counted {
        self.0.under_way.fetch_add(1, Ordering::SeqCst);
        Counted(self.clone())
    }

    /// Runs `work` in a task of its own.
    pub(crate) fn start(
        &self,
        env: &Env,
        name: &'static str,
        work: impl Future<Output = ()> + Send + 'static,
    ) {
        let counted = self.count();
        let _task = env.spawn(name, async move {
            work.await;
            drop(counted);
        });
    }

    /// Returns once nothing is under way.
    pub(crate) async fn idle(&self) {
        loop {
            let idle = self.0.idle.notified();
            if self.0.under_way.load(Ordering::SeqCst) == 0 {
                return;
            }
            idle.await;
        }
    }
}

/// Whether files are being taken over.
#[derive(Debug, Default)]
pub(crate) struct Resuming {
    pub(crate) files: Background,
    pub(crate) is_active: AtomicBool,
}

impl Resuming {
    pub(crate) fn is_active(&self) -> bool {
        self.is_active.load(Ordering::Acquire)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn idle_waits_for_all_work() {
        let (env, background) = (Env::seeded(1), Background::default());
        background.idle().await;
        for seconds in [3, 5, 1] {
            let timer = env.clone();
            background.start(&env, "test", async move {
                timer.sleep(Duration::from_secs(seconds)).await;
            });
        }
        let started = env.now();
        background.idle().await;
        assert!(env.now() - started >= Duration::from_secs(5));
    }
}
