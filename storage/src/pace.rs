//! Limits how fast a disk sends chunks for resyncs, so that clients come first (protocol S4).
//!
//! ```text
//!   no active clients  up to `parallel` chunks at a time, as fast as possible
//!   active clients     one chunk at a time, or some small ones, and a pause after each, so that the resync works
//!                      `percent` of the time
//!   always             at most `bytes_per_second`, if that is set
//! ```
//!
//! *Clients are active* while one of their requests is in progress at the disk, and for a moment
//! after it. Reads, writes at the head and forwarded writes count. Limiting the share of the time
//! needs no configured or measured speed of the disk. If clients make the work on a chunk slower,
//! the pause after it is longer. The pause has an upper bound, so a resync always makes progress.

use std::time::Duration;

use common::{
    env::{Env, Instant},
    sync::Mutex,
};
use tokio::sync::{Semaphore, SemaphorePermit};

/// Bytes that a disk reads and sends at a time. One chunk is always allowed.
const BYTES_MAX: u64 = 64 << 20;
/// Bytes that a disk reads and sends at a time while clients are active.
const BYTES_MAX_BESIDE_CLIENTS: u64 = 1 << 20;
/// Clients count as active for this long after their last request. This covers short pauses of a
/// program.
const CLIENT_GONE_AFTER: Duration = Duration::from_millis(500);
/// The longest pause.
const REST_MAX: Duration = Duration::from_secs(1);
/// The interval at which a pause checks whether clients are still active.
const LOOK_EVERY: Duration = Duration::from_millis(20);

/// The limits of one disk for resyncs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ResyncLimits {
    /// Chunks at a time; at least 1.
    pub(crate) parallel: u32,
    /// Percent of the time while clients are active; 1 to 100.
    pub(crate) percent: u32,
    /// `None`: no limit.
    pub(crate) bytes_per_second: Option<u64>,
}

/// The permits and pauses with which the resyncs of one disk leave time for clients.
#[derive(Debug)]
pub(crate) struct Pace {
    limits: Mutex<ResyncLimits>,
    permits: Semaphore,
    /// Held during work and pauses while clients are active.
    permits_beside_clients: Semaphore,
    /// When `bytes_per_second` allows the next chunk, and its value then. Locked while a chunk
    /// waits for that, so that a chunk that gives up has used nothing.
    due: tokio::sync::Mutex<Option<(Instant, u64)>>,
    clients: Mutex<Clients>,
}

#[derive(Debug, Default)]
struct Clients {
    in_progress: usize,
    last_end: Option<Instant>,
}

/// A client's request in progress.
#[derive(Debug)]
pub(crate) struct ClientRequest<'a> {
    pace: &'a Pace,
    env: &'a Env,
}

/// The permit to send one chunk.
#[derive(Debug)]
pub(crate) struct SendPermit<'a> {
    pace: &'a Pace,
    env: &'a Env,
    began: Instant,
    permit_beside_clients: Option<SemaphorePermit<'a>>,
    _permit: SemaphorePermit<'a>,
}

impl Pace {
    pub(crate) fn new(limits: ResyncLimits) -> Self {
        Self {
            limits: Mutex::new(limits),
            permits: Semaphore::new(limits.parallel as usize),
            permits_beside_clients: Semaphore::new(limits.parallel as usize),
            due: tokio::sync::Mutex::default(),
            clients: Mutex::default(),
        }
    }

    pub(crate) fn limits(&self) -> ResyncLimits {
        *self.limits.lock()
    }

    /// Changes the limits, except `parallel`.
    pub(crate) fn change(&self, new: ResyncLimits) {
        let mut limits = self.limits.lock();
        (limits.percent, limits.bytes_per_second) = (new.percent, new.bytes_per_second);
    }

    /// A client's request starts. It ends when the returned value is dropped.
    pub(crate) fn client<'a>(&'a self, env: &'a Env) -> ClientRequest<'a> {
        self.clients.lock().in_progress += 1;
        ClientRequest { pace: self, env }
    }

    /// Waits until a chunk of `bytes` may be sent.
    pub(crate) async fn begin<'a>(&'a self, env: &'a Env, bytes: u64) -> SendPermit<'a> {
        let permit = self.permit(&self.permits, bytes, BYTES_MAX).await;
        self.wait_for_rate(env, bytes).await;
        let permit_beside_clients = if self.has_clients(env.now()) {
            let permits = &self.permits_beside_clients;
            Some(self.permit(permits, bytes, BYTES_MAX_BESIDE_CLIENTS).await)
        } else {
            None
        };
        SendPermit {
            pace: self,
            env,
            began: env.now(),
            permit_beside_clients,
            _permit: permit,
        }
    }

    /// One of the `parallel` permits, or several for a large chunk, so that all together hold at
    /// most `bytes_max`.
    async fn permit<'a>(
        &self,
        permits: &'a Semaphore,
        bytes: u64,
        bytes_max: u64,
    ) -> SemaphorePermit<'a> {
        let parallel = self.limits().parallel;
        let weight = (bytes.min(bytes_max) * u64::from(parallel)).div_ceil(bytes_max);
        let weight = u32::try_from(weight).unwrap_or(parallel).clamp(1, parallel);
        let permit = permits.acquire_many(weight).await;
        permit.expect("this semaphore is never closed")
    }

    fn has_clients(&self, now: Instant) -> bool {
        let clients = self.clients.lock();
        clients.in_progress > 0
            || clients
                .last_end
                .is_some_and(|end| now < end + CLIENT_GONE_AFTER)
    }

    async fn wait_for_rate(&self, env: &Env, bytes: u64) {
        let Some(rate) = self.limits().bytes_per_second else {
            return;
        };
        let mut due = self.due.lock().await;
        // An operator may correct a rate that is far too low.
        while let Some((until, _)) = due.filter(|(until, set)| {
            env.now() < *until && self.limits().bytes_per_second == Some(*set)
        }) {
            env.sleep_until(until.min(env.now() + REST_MAX)).await;
        }
        let (now, rate) = (env.now(), self.limits().bytes_per_second.unwrap_or(rate));
        // A timer is a millisecond or two late, which is made up for. Idle time is not.
        let begin = due
            .map(|(until, _)| until)
            .filter(|until| now < *until + LOOK_EVERY)
            .map_or(now, |until| until.min(now));
        let micros = bytes.saturating_mul(1_000_000) / rate.max(1);
        *due = Some((begin + Duration::from_micros(micros), rate));
    }

    fn rest_after(&self, spent: Duration) -> Duration {
        let percent = self.limits().percent.clamp(1, 100);
        (spent * (100 - percent) / percent).min(REST_MAX)
    }
}

impl SendPermit<'_> {
    /// The chunk was sent. Pauses if clients are active.
    pub(crate) async fn end(self) {
        if self.permit_beside_clients.is_none() {
            return;
        }
        let now = self.env.now();
        let until = now + self.pace.rest_after(now.duration_since(self.began));
        loop {
            let now = self.env.now();
            if now >= until || !self.pace.has_clients(now) {
                return;
            }
            self.env.sleep_until(until.min(now + LOOK_EVERY)).await;
        }
    }
}

impl Drop for ClientRequest<'_> {
    fn drop(&mut self) {
        let mut clients = self.pace.clients.lock();
        clients.in_progress -= 1;
        clients.last_end = Some(self.env.now());
    }
}

#[cfg(test)]
mod tests {
    use futures::future::join_all;

    use super::*;

    const CHUNK: u64 = 1 << 20;
    const WORK: Duration = Duration::from_millis(100);

    fn pace(bytes_per_second: Option<u64>) -> Pace {
        Pace::new(ResyncLimits {
            parallel: 4,
            percent: 25,
            bytes_per_second,
        })
    }

    /// Sends `count` chunks that take `WORK` each, and returns how long that took.
    async fn send(pace: &Pace, env: &Env, count: usize, bytes: u64) -> Duration {
        let began = env.now();
        join_all((0..count).map(|_| async {
            let permit = pace.begin(env, bytes).await;
            env.sleep(WORK).await;
            permit.end().await;
        }))
        .await;
        env.now().duration_since(began)
    }

    #[tokio::test(start_paused = true)]
    async fn without_clients_chunks_go_in_parallel_and_without_rest() {
        let (env, pace) = (Env::seeded(1), pace(None));
        assert_eq!(send(&pace, &env, 8, CHUNK).await, WORK * 2);
        // Four of these are more than may be under way at a time.
        assert_eq!(send(&pace, &env, 8, 32 << 20).await, WORK * 4);
        assert_eq!(send(&pace, &env, 2, u64::MAX).await, WORK * 2);
    }

    #[tokio::test(start_paused = true)]
    async fn with_clients_it_works_a_share_of_the_time() {
        let (env, pace) = (Env::seeded(1), pace(None));
        let client = pace.client(&env);
        assert_eq!(send(&pace, &env, 10, CHUNK).await, WORK * 40);
        assert_eq!(send(&pace, &env, 8, CHUNK / 4).await, WORK * 8);
        drop(client);
        // Clients may be back after a moment.
        assert_eq!(send(&pace, &env, 1, CHUNK).await, WORK * 4);
        env.sleep(CLIENT_GONE_AFTER).await;
        assert_eq!(send(&pace, &env, 4, CHUNK).await, WORK);
    }

    #[tokio::test(start_paused = true)]
    async fn a_rest_ends_when_the_clients_are_gone_and_is_never_long() {
        let (env, pace) = (Env::seeded(1), pace(None));
        let client = pace.client(&env);
        let slow = async {
            let permit = pace.begin(&env, CHUNK).await;
            env.sleep(Duration::from_secs(60)).await;
            let ended = env.now();
            permit.end().await;
            env.now().duration_since(ended)
        };
        assert_eq!(slow.await, REST_MAX);
        let permit = pace.begin(&env, CHUNK).await;
        env.sleep(Duration::from_secs(60)).await;
        drop(client);
        let ended = env.now();
        permit.end().await;
        let rested = env.now().duration_since(ended);
        assert!(
            rested < REST_MAX && rested >= CLIENT_GONE_AFTER,
            "{rested:?}"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn a_rate_is_kept_whoever_is_here() {
        let (env, pace) = (Env::seeded(1), pace(Some(CHUNK)));
        let took = send(&pace, &env, 11, CHUNK).await;
        assert_eq!(took, Duration::from_secs(10) + WORK);
    }

    #[tokio::test(start_paused = true)]
    async fn who_gives_up_waiting_takes_nothing_of_the_rate() {
        let (env, pace) = (Env::seeded(1), pace(Some(CHUNK)));
        send(&pace, &env, 1, CHUNK).await;
        for _ in 0..5 {
            let wait = env.timeout(WORK, pace.begin(&env, CHUNK)).await;
            assert!(wait.is_err());
        }
        let took = send(&pace, &env, 1, CHUNK).await;
        assert!(took < Duration::from_secs(1), "{took:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn a_chunk_that_waits_notices_a_higher_rate() {
        let env = Env::seeded(1);
        let limits = |rate| ResyncLimits {
            parallel: 1,
            percent: 100,
            bytes_per_second: Some(rate),
        };
        let (pace, begun) = (Pace::new(limits(100)), env.now());
        pace.begin(&env, 1 << 20).await.end().await;
        let correct = async {
            env.sleep(REST_MAX * 5).await;
            pace.change(limits(1 << 30));
        };
        drop(tokio::join!(pace.begin(&env, 1 << 20), correct));
        assert!((REST_MAX * 5..=REST_MAX * 6).contains(&(env.now() - begun)));
    }
}
