//! The clock, randomness and spawning: everything that could make two runs differ.
//!
//! No other module reads a clock, creates random numbers, or starts a task or thread (clippy
//! forbids it). Time is tokio's, so a test can pause it. `Env::seeded` determines all random
//! numbers. So with a single-threaded runtime, one seed determines a whole run.
//!
//! There are two kinds of time, which are never mixed. `Instant` is monotonic and decides about
//! leases and deadlines. `WallTime` is what users see in mtime and in logs. It decides nothing, but
//! a client whose wall clock jumps checks its unsent data first.
#![allow(
    clippy::disallowed_methods,
    reason = "this is the only module that uses the real clock, randomness and threads"
)]

mod boxed;
mod coarse_timer;
mod first_poll;
mod instant;
mod io_threads;
mod line_limit;
mod mistake;
mod polling;
mod runtime;
mod timeout;

use std::{
    any::Any,
    fmt,
    future::{Future, pending, poll_fn},
    io,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicU64, AtomicUsize, Ordering},
    },
    task::Poll,
    thread,
    time::Duration,
};

use rand::{Rng, RngExt, SeedableRng, rngs::SmallRng};
use rustix::time::{ClockId, clock_gettime};
use serde::{Deserialize, Serialize};

use self::timeout::Limit;
pub use self::{
    boxed::pin_with,
    instant::Instant,
    io_threads::{IO_THREADS_MAX, IoThreads, PerThread, Traffic, is_io_thread},
    line_limit::{LineDecision, LineLimit},
    mistake::Mistake,
    polling::Polling,
    runtime::{THREADS_VARIABLE, start_runtime, try_threads},
    timeout::Timeout,
};
use crate::{counts::Count, sync::Mutex};

/// Nanoseconds since 1970-01-01 UTC. For display, never for decisions between processes.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct WallTime(pub u64);

/// A future did not finish within its time limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("timed out")]
pub struct Elapsed;

/// A spawned task. The task continues when this is dropped. `abort` ends it. `join` returns its
/// result, or `None` when it was aborted or panicked (the panic hook logs the panic).
#[derive(Debug)]
pub struct Task<T> {
    name: &'static str,
    handle: tokio::task::JoinHandle<T>,
}

/// Aborts a task while other code waits for its end.
#[derive(Debug)]
pub struct Aborter(tokio::task::AbortHandle);

impl Aborter {
    /// See `Task::abort`.
    pub fn abort(&self) {
        self.0.abort();
    }
}

/// A future of any type with this result.
type Boxed<T> = Pin<Box<dyn Future<Output = T> + Send>>;

/// A result of any type.
type AnyResult = Box<dyn Any + Send>;

impl<T> Task<T> {
    /// The name that was given to `Env::spawn`.
    pub fn name(&self) -> &'static str {
        self.name
    }

    /// Ends the task at its next await point.
    pub fn abort(&self) {
        self.handle.abort();
    }

    /// Can abort the task after `join` was called.
    pub fn aborter(&self) -> Aborter {
        Aborter(self.handle.abort_handle())
    }

    /// Waits for the task's end.
    pub async fn join(self) -> Option<T> {
        self.handle.await.ok()
    }

    /// True once the task has ended.
    pub fn is_finished(&self) -> bool {
        self.handle.is_finished()
    }
}

fn metered<T: 'static>(meter: Arc<AtomicU64>, mut future: Boxed<T>) -> Boxed<T> {
    let used = || Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).unwrap_or_default();
    Box::pin(poll_fn(move |context| {
        let before = used();
        let polled = future.as_mut().poll(context);
        let nanos = used().saturating_sub(before).as_nanos();
        meter.fetch_add(u64::try_from(nanos).unwrap_or(0), Ordering::Relaxed);
        polled
    }))
}

/// Not seeded by the generator of the thread, because a forked process would repeat its numbers.
fn seeded_by_system() -> SmallRng {
    SmallRng::try_from_rng(&mut rand::rngs::SysRng).expect("the system has random numbers")
}

/// Blocks this thread, which must be allowed to block (`Env::blocking`).
pub fn pause_thread(duration: Duration) {
    thread::sleep(duration);
}

/// Lets all tasks run that are ready now, and then continues. tokio's `yield_now` has a higher
/// cost, because it also polls all file descriptors before it continues.
pub async fn yield_to_ready_tasks() {
    let mut first = true;
    poll_fn(|context| {
        if std::mem::take(&mut first) {
            context.waker().wake_by_ref();
            return Poll::Pending;
        }
        Poll::Ready(())
    })
    .await;
}

/// The clock, randomness and spawning for one process. Cheap to clone. It is always passed as an
/// argument and never global.
#[derive(Clone)]
pub struct Env {
    shared: Arc<Sources>,
    drift: Option<Drift>,
    /// See `with_meter`.
    meter: Option<Arc<AtomicU64>>,
}

/// How the clock of a simulated process differs from the clock of the simulation.
#[derive(Clone, Copy)]
struct Drift {
    /// The time at which both clocks were equal.
    since: Instant,
    /// How many microseconds the clock of the process advances in one second of the simulation.
    micros_per_second: u32,
}

const MICROS: u32 = 1_000_000;

impl Drift {
    fn local(self, world: Instant) -> Instant {
        let passed = world.saturating_duration_since(self.since);
        self.since + passed * self.micros_per_second / MICROS
    }

    fn world(self, local: Instant) -> Instant {
        self.since + self.world_time(local.saturating_duration_since(self.since))
    }

    /// Rounds up, because `local` rounds down. Otherwise a timer could end before the clock of the
    /// process has reached its deadline, and a task that waits for the deadline in a loop would
    /// never let simulated time advance.
    fn world_time(self, local: Duration) -> Duration {
        let nanos = (local.as_nanos() * u128::from(MICROS)).div_ceil(self.micros_per_second.into());
        Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX))
    }
}

struct Sources {
    rng: Mutex<SmallRng>,
    /// The state of the generator for `trace_number`.
    trace_numbers: AtomicU64,
    slow_requests: LineLimit,
    /// Tasks that threads outside of the runtime have spawned, and that have not begun.
    not_begun: Arc<AtomicUsize>,
    wall: WallClock,
    mistake: Option<Mistake>,
}

enum WallClock {
    System,
    /// Starts at a fixed date and advances with tokio's clock, which may be paused.
    Simulated {
        start: Instant,
    },
}

/// The maximum number of lines about slow requests that a process logs in each
/// `SLOW_REQUESTS_PERIOD`, which is 172 800 lines a day. Most lines have less than 500 bytes. Those
/// with a long error or many carried requests are longer.
const SLOW_REQUESTS_MAX: u32 = 20;
pub(crate) const SLOW_REQUESTS_PERIOD: Duration = Duration::from_secs(10);

/// 2026-01-01T00:00:00Z, where simulated wall clocks start.
const SIMULATED_EPOCH: Duration = Duration::from_secs(1_767_225_600);

impl fmt::Debug for Env {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Env").finish_non_exhaustive()
    }
}

impl Env {
    /// The real environment: system clock, and randomness from the operating system.
    pub fn real() -> Self {
        Self::build(seeded_by_system(), WallClock::System, None)
    }

    /// A repeatable environment. Requires a tokio runtime, which should be single-threaded with
    /// paused time.
    pub fn seeded(seed: u64) -> Self {
        Self::seeded_with(seed, None)
    }

    /// Like `seeded`, but the code contains a deliberate mistake, which it asks for with
    /// `makes_mistake`. A simulation uses this to prove that it would find the mistake. `real`
    /// never has mistakes.
    pub fn seeded_with(seed: u64, mistake: Option<Mistake>) -> Self {
        Self::build(
            SmallRng::seed_from_u64(seed),
            WallClock::Simulated {
                start: Instant::now(),
            },
            mistake,
        )
    }

    fn build(rng: SmallRng, wall: WallClock, mistake: Option<Mistake>) -> Self {
        Self {
            shared: Arc::new(Sources {
                trace_numbers: AtomicU64::new(rng.clone().next_u64()),
                slow_requests: LineLimit::new(SLOW_REQUESTS_MAX, SLOW_REQUESTS_PERIOD),
                not_begun: Arc::default(),
                rng: Mutex::new(rng),
                wall,
                mistake,
            }),
            drift: None,
            meter: None,
        }
    }

    /// The same environment for a process whose clock advances this many microseconds per second.
    ///
    /// # Panics
    /// When the clock would not advance.
    #[must_use]
    pub fn with_drift(&self, micros_per_second: u32) -> Self {
        assert!(micros_per_second > 0, "the clock must advance");
        Self {
            drift: Some(Drift {
                since: Instant::now(),
                micros_per_second,
            }),
            ..self.clone()
        }
    }

    /// The same environment for a simulated process, whose tasks add the nanoseconds of processor
    /// time that they use to `meter`.
    #[must_use]
    pub fn with_meter(&self, meter: Arc<AtomicU64>) -> Self {
        Self {
            meter: Some(meter),
            ..self.clone()
        }
    }

    /// Converts a deadline to the clock of the runtime's timers.
    #[inline]
    fn runtime_time(&self, deadline: Instant) -> Instant {
        self.drift.map_or(deadline, |drift| drift.world(deadline))
    }

    /// Whether the code should make this deliberate mistake, see `seeded_with`.
    #[inline]
    pub fn makes_mistake(&self, mistake: Mistake) -> bool {
        self.shared.mistake == Some(mistake)
    }

    /// The planted mistake, for state machines that have no `Env`.
    pub fn mistake(&self) -> Option<Mistake> {
        self.shared.mistake
    }

    /// Monotonic time.
    #[inline]
    pub fn now(&self) -> Instant {
        let now = Instant::now();
        self.drift.map_or(now, |drift| drift.local(now))
    }

    /// The same as `now`, but this clock also advances while the machine is suspended
    /// (CLOCK_BOOTTIME). Timers do not use it.
    pub fn now_with_suspends(&self) -> Instant {
        let read = |clock| Duration::try_from(clock_gettime(clock)).unwrap_or_default();
        let suspended = match self.shared.wall {
            WallClock::System => read(ClockId::Boottime).saturating_sub(read(ClockId::Monotonic)),
            WallClock::Simulated { .. } => Duration::ZERO,
        };
        self.now() + suspended
    }

    /// Wall-clock time, for display.
    pub fn wall(&self) -> WallTime {
        let since_epoch = match self.shared.wall {
            WallClock::System => {
                Count::ClockReadings.add();
                // Through the C library, where tests replace the date.
                (std::time::UNIX_EPOCH.elapsed()).unwrap_or_default()
            }
            WallClock::Simulated { start } => SIMULATED_EPOCH + (Instant::now() - start),
        };
        WallTime(u64::try_from(since_epoch.as_nanos()).unwrap_or(u64::MAX))
    }

    /// Sleeps for `duration`.
    pub async fn sleep(&self, duration: Duration) {
        let duration = self
            .drift
            .map_or(duration, |drift| drift.world_time(duration));
        Count::ClockReadings.add();
        tokio::time::sleep(duration).await;
    }

    /// Sleeps until `deadline`.
    pub async fn sleep_until(&self, deadline: Instant) {
        tokio::time::sleep_until(self.runtime_time(deadline).for_timer()).await;
    }

    /// Like `sleep_until`, for a pause that is nearly always dropped before its end. That costs
    /// less with this function.
    pub async fn alarm(&self, deadline: Instant) {
        let _elapsed = self.timeout_at(deadline, pending::<()>()).await;
    }

    /// Runs `future` for at most `limit`. The result is `Elapsed` when the limit is reached.
    pub fn timeout<F: Future>(&self, limit: Duration, future: F) -> Timeout<F> {
        let limit = self.drift.map_or(limit, |drift| drift.world_time(limit));
        Timeout::new(Limit::After(limit), self.is_real(), future)
    }

    /// Runs `future` until `deadline`. The result is `Elapsed` when the deadline passes.
    pub fn timeout_at<F: Future>(&self, deadline: Instant, future: F) -> Timeout<F> {
        Timeout::new(
            Limit::At(self.runtime_time(deadline)),
            self.is_real(),
            future,
        )
    }

    /// A repeatable environment must not depend on other threads, or on what its thread did before.
    #[inline]
    fn is_real(&self) -> bool {
        matches!(self.shared.wall, WallClock::System)
    }

    /// Starts a task on the shared runtime. `name` describes its purpose in logs and debuggers.
    pub fn spawn<F>(&self, name: &'static str, future: F) -> Task<F::Output>
    where
        F: Future + Send + 'static,
        F::Output: Send + 'static,
    {
        let shared = io_threads::shared_runtime();
        let _entered = shared.as_ref().map(tokio::runtime::Handle::enter);
        self.start(name, Box::pin(future))
    }

    /// Like `spawn`, but on one of the [`IoThreads`] the task stays on that thread.
    pub fn spawn_here<F>(&self, name: &'static str, future: F) -> Task<F::Output>
    where
        F: Future + Send + 'static,
        F::Output: Send + 'static,
    {
        self.start(name, Box::pin(future))
    }

    /// Starts a task like `spawn`, but runs it on this thread until it has to wait. Only when it
    /// can continue does the runtime get it. So starting a task from a thread outside of the
    /// runtime does not wake another thread.
    ///
    /// The task does not overtake one that a thread outside of the runtime has spawned before. If
    /// there is one that has not begun, this works like `spawn`.
    ///
    /// The first part must not take long, because this thread probably has other work to do. The
    /// task must wait for a time, such as its deadline, whenever it waits. Otherwise the end of the
    /// runtime does not drop it.
    pub fn start_here<F>(&self, name: &'static str, make: impl FnOnce() -> F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let future = pin_with(make);
        if self.shared.not_begun.load(Ordering::SeqCst) > 0 {
            drop(self.start(name, future));
        } else {
            tracing::trace!(task = name, "start here");
            first_poll::run(future);
        }
    }

    /// Starts a task that no code will abort or wait for. It runs in the runtime, like one of
    /// `spawn_here`. But during the first part of a task of `start_here`, this thread also runs the
    /// first part of the new task, after the other one. So the conditions of `start_here` apply.
    pub fn spawn_detached<F>(&self, name: &'static str, future: F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        self.spawn_detached_with(name, || future);
    }

    /// Like `spawn_detached`, and builds the future on the heap (`pin_with`).
    pub fn spawn_detached_with<F>(&self, name: &'static str, make: impl FnOnce() -> F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        if let Err(future) = first_poll::run_next(pin_with(make)) {
            drop(self.start(name, future));
        }
    }

    /// Runs `work` in the present task. If the result is dropped before it has ended, the rest runs
    /// in a task of its own.
    pub fn finish_anyway<T: Send + 'static>(
        &self,
        name: &'static str,
        work: Boxed<T>,
    ) -> impl Future<Output = T> {
        struct Rest<'a, T: Send + 'static>(&'a Env, &'static str, Option<Boxed<T>>);
        impl<T: Send> Drop for Rest<'_, T> {
            fn drop(&mut self) {
                if let Some(work) = self.2.take()
                    && tokio::runtime::Handle::try_current().is_ok()
                {
                    drop(self.0.start(self.1, work));
                }
            }
        }
        let mut rest = Rest(self, name, Some(work));
        std::future::poll_fn(move |context| {
            let mut work = rest.2.take().expect("a future is not polled after its end");
            let polled = work.as_mut().poll(context);
            rest.2 = polled.is_pending().then_some(work);
            polled
        })
    }

    /// Starts a task of any type. For tokio all tasks with the same result have one type, so its
    /// code is compiled once for them and not for each.
    fn start<T: Send + 'static>(&self, name: &'static str, future: Boxed<T>) -> Task<T> {
        tracing::trace!(task = name, "spawn");
        let future = match tokio::task::try_id() {
            Some(_) => future,
            None => first_poll::counted(&self.shared.not_begun, future),
        };
        let handle = tokio::spawn(match &self.meter {
            Some(meter) => metered(meter.clone(), future),
            None => future,
        });
        Task { name, handle }
    }

    /// Runs blocking code (a file system call, a database) on a thread for blocking work. A
    /// repeatable environment runs it directly, because the other thread would finish at a
    /// different time in each run.
    ///
    /// # Panics
    /// When `work` panics.
    pub async fn blocking<T, F>(&self, work: F) -> T
    where
        F: FnOnce() -> T + Send + 'static,
        T: Send + 'static,
    {
        let result = self.run_blocking(Box::new(|| Box::new(work()))).await;
        *result.downcast().expect("this is the result of `work`")
    }

    /// For tokio all this work has one type, so the code of its tasks is compiled once.
    fn run_blocking(
        &self,
        work: Box<dyn FnOnce() -> AnyResult + Send>,
    ) -> Pin<Box<dyn Future<Output = AnyResult> + Send + '_>> {
        Box::pin(self.blocking_unboxed(work))
    }

    /// Works like `blocking` without its allocations, but the code of tokio's tasks is compiled
    /// again for each caller. It is meant for the reads and writes of a disk.
    ///
    /// # Panics
    /// When `work` panics.
    pub async fn blocking_unboxed<T, F>(&self, work: F) -> T
    where
        F: FnOnce() -> T + Send + 'static,
        T: Send + 'static,
    {
        if !self.is_real() {
            tokio::task::yield_now().await;
            return work();
        }
        match tokio::task::spawn_blocking(work).await {
            Ok(value) => value,
            Err(error) => match error.try_into_panic() {
                Ok(panic) => std::panic::resume_unwind(panic),
                // Blocking work is cancelled only when the runtime shuts down, and then the caller
                // does not need a result.
                Err(_) => std::future::pending().await,
            },
        }
    }

    /// Starts an operating-system thread.
    ///
    /// # Errors
    /// When the operating system cannot start the thread.
    pub fn spawn_thread<T, F>(&self, name: &str, work: F) -> io::Result<thread::JoinHandle<T>>
    where
        F: FnOnce() -> T + Send + 'static,
        T: Send + 'static,
    {
        thread::Builder::new().name(name.to_owned()).spawn(work)
    }

    /// A random number.
    pub fn random_u64(&self) -> u64 {
        self.shared.rng.lock().next_u64()
    }

    /// A random number of 128 bits, which can be used as a unique id.
    pub fn random_u128(&self) -> u128 {
        (u128::from(self.random_u64()) << 64) | u128::from(self.random_u64())
    }

    /// A random number that other processes cannot guess, not even from other random numbers of
    /// this process.
    pub fn secret(&self) -> u128 {
        if !self.is_real() {
            return self.random_u128();
        }
        let mut system = seeded_by_system();
        (u128::from(system.next_u64()) << 64) | u128::from(system.next_u64())
    }

    /// A random number for the id of a request. It takes no lock and nothing from the sequence of
    /// the other random numbers, so a seed gives them the same values however many requests there
    /// are.
    pub(crate) fn trace_number(&self) -> u64 {
        // SplitMix64.
        const STEP: u64 = 0x9e37_79b9_7f4a_7c15;
        let state = self.shared.trace_numbers.fetch_add(STEP, Ordering::Relaxed);
        let mixed = (state ^ (state >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }

    /// Bounds the lines about slow requests in the log of this process.
    pub(crate) fn slow_requests(&self) -> &LineLimit {
        &self.shared.slow_requests
    }

    /// A random number in `0..limit`; 0 when `limit` is 0.
    pub fn random_below(&self, limit: u64) -> u64 {
        if limit == 0 {
            0
        } else {
            self.shared.rng.lock().random_range(0..limit)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_seed_fixes_randomness_and_wall_time() {
        let (a, b) = (Env::seeded(7), Env::seeded(7));
        assert_eq!(a.random_u128(), b.random_u128());
        assert_eq!(a.wall(), b.wall());
        a.sleep(Duration::from_secs(3)).await;
        assert_eq!(
            a.wall().0,
            SIMULATED_EPOCH.as_nanos() as u64 + 3_000_000_000
        );
    }

    #[tokio::test(start_paused = true)]
    async fn a_fast_clock_ends_a_pause_early() {
        let world = Env::seeded(1);
        let fast = world.with_drift(1_250_000);
        let (began, local) = (world.now(), fast.now());
        fast.sleep(Duration::from_secs(5)).await;
        assert_eq!(world.now() - began, Duration::from_secs(4));
        assert_eq!(fast.now() - local, Duration::from_secs(5));
        fast.sleep_until(local + Duration::from_secs(10)).await;
        assert_eq!(world.now() - began, Duration::from_secs(8));
    }

    #[tokio::test(start_paused = true)]
    async fn no_timer_of_a_drifting_clock_ends_before_its_deadline() {
        for micros_per_second in [999_001, 999_999, 1_000_001, 1_000_999] {
            let env = Env::seeded(1).with_drift(micros_per_second);
            let drift = env.drift.unwrap();
            for millis in 1..3000 {
                // Timers count whole milliseconds, so this is the deadline that they miss most
                // narrowly.
                let tick = drift.since + Duration::from_millis(millis);
                let deadline = drift.local(tick) + Duration::from_nanos(1);
                env.sleep_until(deadline).await;
                assert!(env.now() >= deadline, "{micros_per_second}, {millis} ms");
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn timeout_ends_a_stuck_future() {
        let env = Env::seeded(1);
        let stuck = std::future::pending::<()>();
        assert_eq!(
            env.timeout(Duration::from_secs(1), stuck).await,
            Err(Elapsed)
        );
    }
}
