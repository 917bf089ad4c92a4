//! Pauses between retries. They double from a first value to a maximum. Each is drawn at random
//! from the upper half of its range, so that clients which failed at the same time do not all retry
//! at the same time.

use std::time::Duration;

use crate::env::Env;

/// The pauses between the retries of one operation.
#[derive(Clone, Debug)]
pub struct Backoff {
    next: Duration,
    max: Duration,
}

impl Backoff {
    /// The pauses start at `first` and double up to `max`.
    pub fn new(first: Duration, max: Duration) -> Self {
        Self { next: first, max }
    }

    /// The next pause, between `d/2` and `d`.
    pub fn next_delay(&mut self, env: &Env) -> Duration {
        let full = self.next.min(self.max);
        self.next = (full * 2).min(self.max);
        let half = full / 2;
        let spread = u64::try_from((full - half).as_nanos()).unwrap_or(u64::MAX);
        half + Duration::from_nanos(env.random_below(spread.saturating_add(1)))
    }

    /// Waits once.
    pub async fn wait(&mut self, env: &Env) {
        let delay = self.next_delay(env);
        env.sleep(delay).await;
    }

    /// Calls `look` until it returns something, with a pause between two calls. There is no limit:
    /// a caller with a deadline has to add a timeout.
    pub async fn until<T>(mut self, env: &Env, mut look: impl AsyncFnMut() -> Option<T>) -> T {
        loop {
            if let Some(found) = look().await {
                return found;
            }
            self.wait(env).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn delays_double_up_to_the_cap() {
        let env = Env::seeded(3);
        let mut backoff = Backoff::new(Duration::from_millis(10), Duration::from_millis(40));
        for full_ms in [10, 20, 40, 40, 40] {
            let full = Duration::from_millis(full_ms);
            let delay = backoff.next_delay(&env);
            assert!(delay >= full / 2 && delay <= full, "{delay:?} for {full:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn until_repeats_the_call_until_it_returns_something() {
        let env = Env::seeded(3);
        let backoff = Backoff::new(Duration::from_millis(10), Duration::from_millis(40));
        let mut looks = 0;
        let found = backoff.until(&env, async || {
            looks += 1;
            (looks == 4).then_some(looks)
        });
        assert_eq!(found.await, 4);
    }
}
