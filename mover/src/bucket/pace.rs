//! How many requests a bucket gets at a time (protocol DS18). After a sign that it has too much to
//! do, the number is halved, and then it grows by an eighth of the maximum each second. Operators
//! can also limit requests and bytes per second.

use std::time::Duration;

use common::{
    env::{Env, Instant},
    sync::Mutex,
};
use tokio::sync::{Notify, Semaphore};

/// The number is halved at most this often: requests that are under way at the same time fail for
/// the same reason.
const HALVE_EVERY: Duration = Duration::from_secs(1);
/// How often a request that waits looks whether the number has grown.
const LOOK_EVERY: Duration = Duration::from_millis(250);
/// How often a request that no program waits for looks whether it may begin.
const BEHIND_PAUSE: Duration = Duration::from_millis(5);

/// The limits of one bucket.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Limits {
    pub(crate) requests: u32,
    pub(crate) requests_per_second: u32,
    pub(crate) bytes_per_second: u64,
}

/// The requests to one bucket.
#[derive(Debug)]
pub(crate) struct Pace {
    env: Env,
    limits: Limits,
    state: Mutex<State>,
    ended: Notify,
    /// Requests begin in the order in which they have come.
    first: Semaphore,
    /// Only one of the requests that no program waits for is in that queue.
    behind: Semaphore,
}

#[derive(Debug)]
struct State {
    under_way: u32,
    /// The limit after it was changed last.
    limit: u32,
    changed: Instant,
    /// When the next request may begin, according to the limits per second.
    next: Instant,
}

impl State {
    /// How many requests may be under way now.
    fn allowed(&self, now: Instant, max: u32) -> u32 {
        let grown = now.saturating_duration_since(self.changed).as_secs();
        let grown = u32::try_from(grown)
            .unwrap_or(u32::MAX)
            .saturating_mul(max.div_ceil(8));
        self.limit.saturating_add(grown).min(max)
    }

    fn halve(&mut self, now: Instant, max: u32) {
        let allowed = self.allowed(now, max);
        if allowed < max && now.saturating_duration_since(self.changed) < HALVE_EVERY {
            return;
        }
        self.limit = (allowed / 2).max(1);
        self.changed = now;
    }
}

/// One request under way.
#[derive(Debug)]
pub(crate) struct Permit<'a>(&'a Pace);

impl Drop for Permit<'_> {
    fn drop(&mut self) {
        self.0.state.lock().under_way -= 1;
        self.0.ended.notify_one();
    }
}

impl Pace {
    pub(crate) fn new(env: &Env, limits: Limits) -> Self {
        let now = env.now();
        Self {
            env: env.clone(),
            limits,
            state: Mutex::new(State {
                under_way: 0,
                limit: limits.requests,
                changed: now,
                next: now,
            }),
            ended: Notify::new(),
            first: Semaphore::new(1),
            behind: Semaphore::new(1),
        }
    }

    /// Waits until another request for this many bytes may begin.
    pub(crate) async fn begin(&self, bytes: u64) -> Permit<'_> {
        let _first = self.first.acquire().await;
        loop {
            let now = self.env.now();
            let wait = {
                let mut state = self.state.lock();
                let is_free = state.under_way < state.allowed(now, self.limits.requests);
                if is_free && state.next <= now {
                    state.under_way += 1;
                    state.next = now + self.cost(bytes);
                    return Permit(self);
                }
                if is_free {
                    state.next.saturating_duration_since(now)
                } else {
                    LOOK_EVERY
                }
            };
            let _looked = self.env.timeout(wait, self.ended.notified()).await;
        }
    }

    /// Waits until a request may begin that no program waits for. It leaves a quarter of the
    /// requests to others.
    pub(crate) async fn begin_behind(&self, bytes: u64) -> Permit<'_> {
        let _behind = self.behind.acquire().await;
        while let (under_way, allowed) = self.now()
            && under_way >= allowed - allowed / 4
        {
            self.env.sleep(BEHIND_PAUSE).await;
        }
        self.begin(bytes).await
    }

    /// How long a request uses up the limits per second.
    fn cost(&self, bytes: u64) -> Duration {
        let per_second = |amount: u64, limit: u64| match limit {
            0 => Duration::ZERO,
            _ => Duration::from_secs_f64(amount as f64 / limit as f64),
        };
        per_second(1, self.limits.requests_per_second.into())
            .max(per_second(bytes, self.limits.bytes_per_second))
    }

    /// The bucket has too much to do.
    pub(crate) fn slow_down(&self) {
        let now = self.env.now();
        self.state.lock().halve(now, self.limits.requests);
    }

    /// The number of requests under way, and how many are allowed.
    pub(crate) fn now(&self) -> (u32, u32) {
        let state = self.state.lock();
        let allowed = state.allowed(self.env.now(), self.limits.requests);
        (state.under_way, allowed)
    }
}

#[cfg(test)]
mod tests {
    use futures::future::join_all;

    use super::*;

    fn pace(env: &Env, bytes_per_second: u64) -> Pace {
        let limits = Limits {
            requests: 8,
            requests_per_second: 0,
            bytes_per_second,
        };
        Pace::new(env, limits)
    }

    #[tokio::test(start_paused = true)]
    async fn the_number_is_halved_and_grows_again() {
        let env = Env::seeded(1);
        let pace = pace(&env, 0);
        let permits = join_all((0..8).map(|_| pace.begin(0))).await;
        assert!(env.timeout(LOOK_EVERY * 2, pace.begin(0)).await.is_err());
        // Several failures at the same time count once.
        pace.slow_down();
        pace.slow_down();
        assert_eq!(pace.now(), (8, 4));
        env.sleep(Duration::from_secs(2)).await;
        assert_eq!(pace.now(), (8, 6));
        drop(permits);
        env.sleep(Duration::from_secs(60)).await;
        assert_eq!(pace.now(), (0, 8));
        for _ in 0..9 {
            pace.slow_down();
            env.sleep(HALVE_EVERY).await;
        }
        assert!(pace.now().1 >= 1);
    }

    #[tokio::test(start_paused = true)]
    async fn one_refusal_costs_half_of_the_requests_for_four_seconds() {
        let env = Env::seeded(1);
        let mut pace = pace(&env, 0);
        pace.limits.requests = 128;
        env.sleep(Duration::from_secs(60)).await;
        let _only = pace.begin(0).await;
        pace.slow_down();
        assert_eq!(pace.now(), (1, 64));
        env.sleep(Duration::from_secs(4)).await;
        assert_eq!(pace.now(), (1, 128));
    }

    #[tokio::test(start_paused = true)]
    async fn requests_in_advance_leave_some_for_programs() {
        let env = Env::seeded(1);
        let pace = pace(&env, 0);
        let _permits = join_all((0..6).map(|_| pace.begin_behind(0))).await;
        assert!(env.timeout(LOOK_EVERY, pace.begin_behind(0)).await.is_err());
        assert!(env.timeout(BEHIND_PAUSE, pace.begin(0)).await.is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn bytes_per_second_are_limited() {
        let env = Env::seeded(1);
        let (pace, begin) = (pace(&env, 1000), env.now());
        for _ in 0..5 {
            drop(pace.begin(500).await);
        }
        assert_eq!(env.now().duration_since(begin), Duration::from_secs(2));
    }
}
