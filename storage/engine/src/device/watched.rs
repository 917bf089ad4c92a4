//! Wraps a device with a watchdog: an operation that takes too long returns an error (E10).
//!
//! The operation itself cannot be cancelled. It keeps its buffer, and the engine stops using the
//! disk.
//!
//! One task checks all operations at regular intervals. A timer for each operation cost more than
//! its checksums, because it reads the clock and changes the runtime's timers twice. For the same
//! reason, only a sample of the operations is timed (OP24).

use std::{
    future::poll_fn,
    io,
    pin::pin,
    sync::Arc,
    task::{Context, Poll, Waker},
    time::Duration,
};

use async_trait::async_trait;
use common::{
    buf::{RegisteredBuf, SharedBuf},
    env::{Env, Instant, Task},
    sync::Mutex,
};
use slab::Slab;
use types::rpc::mgmtd::DiskTimes;

use super::{Device, DeviceRead, FileId, ReadResult};

/// The number of checks within the time limit. An operation that exceeds the limit ends at most one
/// interval later.
const CHECKS: u32 = 4;
/// How many operations are timed between two reports.
const SAMPLES_MAX: usize = 15;

/// A device whose operations end within a time limit.
#[derive(Debug)]
pub struct WatchedDevice {
    env: Env,
    inner: Arc<dyn Device>,
    limit: Duration,
    operations: Arc<Mutex<Operations>>,
    watchdog: Task<()>,
}

/// The running operations.
#[derive(Debug, Default)]
struct Operations {
    /// The number of checks so far.
    checks: u64,
    waiting: Slab<Waiting>,
    /// How many operations have begun since the last report.
    begun: usize,
    /// How long the timed operations took that have ended since then.
    samples: Vec<Duration>,
    /// The work that has ended since then, for each `Kind`. See `DiskTimes::work_per_second`.
    work: [u64; 2],
    /// The last report that has found such work.
    progress: [Option<Instant>; 2],
    reported: Option<Instant>,
}

/// A disk can stall for one kind of operations alone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Read,
    Write,
}

#[derive(Debug)]
struct Waiting {
    /// The number of checks when the operation started.
    since: u64,
    /// When it began, if it is timed. Otherwise when a report has first seen it.
    seen: Option<Instant>,
    is_timed: bool,
    kind: Kind,
    bytes: usize,
    waker: Waker,
}

impl Operations {
    /// For a report: how long operations of this kind have waited without any of them ending.
    fn stalled(&mut self, now: Instant, kind: Kind) -> Duration {
        let progress = &mut self.progress[kind as usize];
        if std::mem::take(&mut self.work[kind as usize]) > 0 {
            *progress = Some(now);
        }
        let running = self.waiting.iter().filter(|(_, it)| it.kind == kind);
        let oldest = running.filter_map(|(_, it)| it.seen).min().unwrap_or(now);
        now - progress.map_or(oldest, |last| last.max(oldest))
    }

    /// Wakes operations that have exceeded the limit.
    fn check(&mut self) {
        self.checks += 1;
        for (_, operation) in &self.waiting {
            if self.is_late(operation) {
                operation.waker.wake_by_ref();
            }
        }
    }

    /// Whether an operation has exceeded the limit. One more check is needed, because the first one
    /// may follow immediately after the start.
    fn is_late(&self, operation: &Waiting) -> bool {
        self.checks - operation.since > u64::from(CHECKS)
    }
}

/// The entry of a running operation. Dropping it removes the entry.
struct Registration<'a> {
    env: &'a Env,
    operations: &'a Mutex<Operations>,
    key: usize,
}

impl<'a> Registration<'a> {
    fn take(
        env: &'a Env,
        operations: &'a Mutex<Operations>,
        kind: Kind,
        bytes: usize,
        context: &Context<'_>,
    ) -> Self {
        let mut under_way = operations.lock();
        let since = under_way.checks;
        let waker = context.waker().clone();
        let is_timed = under_way.begun < SAMPLES_MAX;
        under_way.begun += usize::from(is_timed);
        let seen = is_timed.then(|| env.now());
        let key = under_way.waiting.insert(Waiting {
            since,
            seen,
            is_timed,
            kind,
            bytes,
            waker,
        });
        Self {
            env,
            operations,
            key,
        }
    }

    /// Whether the operation has exceeded the limit. If not, the watchdog will wake `context`.
    fn is_late(&self, context: &Context<'_>) -> bool {
        let mut operations = self.operations.lock();
        let late = operations.is_late(&operations.waiting[self.key]);
        operations.waiting[self.key]
            .waker
            .clone_from(context.waker());
        late
    }
}

impl Drop for Registration<'_> {
    fn drop(&mut self) {
        let mut operations = self.operations.lock();
        let ended = operations.waiting.remove(self.key);
        operations.work[ended.kind as usize] += 1 + (ended.bytes as u64 >> 16);
        if let Some(began) = ended.seen.filter(|_| ended.is_timed) {
            operations
                .samples
                .push(self.env.now().saturating_duration_since(began));
        }
    }
}

impl WatchedDevice {
    /// Wraps `inner`. Must be called within a runtime.
    pub fn new(env: &Env, inner: Arc<dyn Device>, limit: Duration) -> Self {
        let operations = Arc::<Mutex<Operations>>::default();
        let (watched, clock) = (operations.clone(), env.clone());
        let watchdog = env.spawn("disk-watchdog", async move {
            loop {
                clock.sleep(limit / CHECKS).await;
                watched.lock().check();
            }
        });
        Self {
            env: env.clone(),
            inner,
            limit,
            operations,
            watchdog,
        }
    }

    /// How long operations have taken since the last call.
    pub(crate) fn times(&self) -> DiskTimes {
        let (mut operations, now) = (self.operations.lock(), self.env.now());
        operations.begun = 0;
        let mut samples = std::mem::take(&mut operations.samples);
        samples.sort_unstable();
        let running = operations.waiting.iter_mut();
        let oldest = running
            .map(|(_, operation)| *operation.seen.get_or_insert(now))
            .min();
        let micros = |time: Duration| u64::try_from(time.as_micros()).unwrap_or(u64::MAX);
        let elapsed = operations
            .reported
            .replace(now)
            .map_or(0, |last| micros(now - last));
        let work: u64 = operations.work.iter().sum();
        let stalled = operations
            .stalled(now, Kind::Read)
            .max(operations.stalled(now, Kind::Write));
        DiskTimes {
            stalled_micros: micros(stalled),
            work_per_second: work.saturating_mul(1_000_000) / elapsed.max(1),
            median_micros: samples.get(samples.len() / 2).copied().map(micros),
            oldest_micros: oldest.map_or(0, |oldest| micros(now.saturating_duration_since(oldest))),
        }
    }

    async fn watch<T>(
        &self,
        kind: Kind,
        bytes: usize,
        operation: impl Future<Output = io::Result<T>>,
    ) -> io::Result<T> {
        let mut operation = pin!(operation);
        let mut registration: Option<Registration<'_>> = None;
        poll_fn(|context| {
            if let Poll::Ready(result) = operation.as_mut().poll(context) {
                return Poll::Ready(result);
            }
            match &registration {
                None => {
                    registration = Some(Registration::take(
                        &self.env,
                        &self.operations,
                        kind,
                        bytes,
                        context,
                    ))
                }
                Some(registration) if registration.is_late(context) => {
                    return Poll::Ready(Err(self.late()));
                }
                Some(_) => {}
            }
            Poll::Pending
        })
        .await
    }

    fn late(&self) -> io::Error {
        io::Error::new(
            io::ErrorKind::TimedOut,
            format!("the disk did not answer within {:?}", self.limit),
        )
    }
}

impl Drop for WatchedDevice {
    fn drop(&mut self) {
        self.watchdog.abort();
    }
}

#[async_trait]
impl Device for WatchedDevice {
    async fn list(&self) -> io::Result<Vec<(FileId, u64)>> {
        self.inner.list().await
    }

    async fn create(&self, id: FileId) -> io::Result<()> {
        self.watch(Kind::Write, 0, self.inner.create(id)).await
    }

    async fn reserve(&self, id: FileId, bytes: u64) -> io::Result<()> {
        self.watch(Kind::Write, 0, self.inner.reserve(id, bytes))
            .await
    }

    async fn truncate(&self, id: FileId, bytes: u64) -> io::Result<()> {
        self.watch(Kind::Write, 0, self.inner.truncate(id, bytes))
            .await
    }

    async fn remove(&self, id: FileId) -> io::Result<()> {
        self.watch(Kind::Write, 0, self.inner.remove(id)).await
    }

    async fn read(&self, id: FileId, offset: u64, buf: RegisteredBuf) -> io::Result<RegisteredBuf> {
        self.watch(Kind::Read, buf.len(), self.inner.read(id, offset, buf))
            .await
    }

    async fn read_all(&self, mut reads: Vec<DeviceRead>) -> io::Result<Vec<ReadResult>> {
        let bytes = reads.iter_mut().map(|read| read.into.memory().1).sum();
        self.watch(Kind::Read, bytes, self.inner.read_all(reads))
            .await
    }

    async fn write(&self, id: FileId, offset: u64, data: SharedBuf) -> io::Result<()> {
        self.watch(Kind::Write, data.len(), self.inner.write(id, offset, data))
            .await
    }

    async fn write_durably(&self, id: FileId, offset: u64, data: SharedBuf) -> io::Result<()> {
        self.watch(
            Kind::Write,
            data.len(),
            self.inner.write_durably(id, offset, data),
        )
        .await
    }

    async fn sync(&self, id: FileId) -> io::Result<()> {
        self.watch(Kind::Write, 0, self.inner.sync(id)).await
    }

    fn hold(&self) {
        self.inner.hold();
    }

    fn release(&self) {
        self.inner.release();
    }

    fn uses_threads(&self) -> bool {
        self.inner.uses_threads()
    }

    async fn available_bytes(&self) -> io::Result<u64> {
        self.inner.available_bytes().await
    }

    async fn close(&self) {
        // An operation that hangs must not block the shutdown of the engine forever.
        let closed = self.watch(Kind::Write, 0, async {
            self.inner.close().await;
            Ok(())
        });
        if let Err(error) = closed.await {
            tracing::error!(%error, "a disk did not complete its running operations before it was closed");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::device::mem::{MemDevice, PowerSwitch};

    const LIMIT: Duration = Duration::from_secs(8);

    #[tokio::test(start_paused = true)]
    async fn only_operations_beyond_the_limit_fail() {
        let env = Env::real();
        let device = WatchedDevice::new(
            &env,
            Arc::new(MemDevice::new(&env, PowerSwitch::lasting())),
            LIMIT,
        );
        let start = env.now();
        let slow = device.watch(Kind::Read, 0, async {
            env.sleep(LIMIT).await;
            Ok(7)
        });
        let hung = device.watch::<()>(Kind::Read, 0, std::future::pending());
        let (slow, hung) = tokio::join!(slow, hung);
        assert_eq!(slow.unwrap(), 7);
        assert_eq!(hung.unwrap_err().kind(), io::ErrorKind::TimedOut);
        let took = env.now() - start;
        assert!(took > LIMIT && took <= LIMIT + LIMIT / CHECKS, "{took:?}");
        assert!(device.operations.lock().waiting.is_empty());
    }
}
