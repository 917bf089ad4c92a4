//! Lets a thread of the runtime look for work for a moment instead of sleeping (protocol BA6).
//! Waking a thread takes about as long as a read of an NVMe disk.

use std::{sync::Arc, time::Duration};

use super::{Env, Instant, PerThread, WallClock};
use crate::{host, sync::Mutex};

/// With fewer processors, a thread that polls takes one away from those that have work.
const PROCESSORS_MIN: usize = 16;
const AUTOMATIC: Duration = Duration::from_micros(50);

/// Keeps a thread of the runtime awake for a moment while work is expected. The default never
/// polls.
#[derive(Clone, Debug, Default)]
pub struct Polling(Option<Arc<Shared>>);

#[derive(Debug)]
struct Shared {
    env: Env,
    time: Duration,
    /// Set while a task of the shared runtime polls.
    until: Mutex<Option<Instant>>,
    on_threads: PerThread<Mutex<Option<Instant>>>,
}

impl Shared {
    fn until(&self) -> &Mutex<Option<Instant>> {
        self.on_threads.get(Mutex::default).unwrap_or(&self.until)
    }
}

impl Polling {
    /// Polls for so many microseconds. A negative number means 50 on hosts with 16 or more
    /// processors, and 0 on others.
    pub fn new(env: &Env, micros: i32) -> Self {
        let automatic = if host::processors() >= PROCESSORS_MIN {
            AUTOMATIC
        } else {
            Duration::ZERO
        };
        let time = u64::try_from(micros).map_or(automatic, Duration::from_micros);
        // Simulated time stands still while a task runs.
        let polls = !time.is_zero() && matches!(env.shared.wall, WallClock::System);
        Self(polls.then(|| {
            Arc::new(Shared {
                env: env.clone(),
                time,
                until: Mutex::default(),
                on_threads: PerThread::default(),
            })
        }))
    }

    /// For how long it polls.
    pub fn time(&self) -> Duration {
        self.0.as_ref().map_or(Duration::ZERO, |shared| shared.time)
    }

    /// Notes that more work will probably arrive soon. One thread of this runtime then does not
    /// sleep for `time`.
    pub fn expect_work(&self) {
        let Some(shared) = self.0.clone() else {
            return;
        };
        if shared
            .until()
            .lock()
            .replace(shared.env.now() + shared.time)
            .is_some()
        {
            return;
        }
        drop(shared.env.clone().spawn_here("polling", async move {
            while shared
                .until()
                .lock()
                .take_if(|until| *until <= shared.env.now())
                .is_none()
            {
                // The runtime looks at all of its descriptors before this task continues.
                tokio::task::yield_now().await;
            }
        }));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn one_task_polls_until_the_time_after_the_last_work_is_over() {
        let env = Env::real();
        assert!(Polling::new(&env, 0).0.is_none() && Polling::new(&Env::seeded(1), 50).0.is_none());
        let (polling, began) = (Polling::new(&env, 2000), env.now());
        (0..3).for_each(|_| polling.expect_work());
        let shared = polling.0.as_ref().unwrap();
        assert_eq!(Arc::strong_count(shared), 2);
        while Arc::strong_count(shared) > 1 {
            tokio::task::yield_now().await;
        }
        assert!(env.now() - began >= polling.time());
    }
}
