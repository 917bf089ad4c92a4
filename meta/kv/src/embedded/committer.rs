//! The only code that writes. It takes waiting transactions, checks them one after the other,
//! writes the accepted ones as one batch, makes the result visible to new transactions, and answers
//! the callers.
//!
//! No result is visible and no caller gets an answer before the batch was passed to the operating
//! system, or synced if the policy requires that.
//!
//! Only the owner of the lock of the `Committer` writes. Usually this is a thread of its own. While
//! it writes a batch, the next one collects in the queue. A single transaction is written by the
//! task that commits it (`commit_here`), because waking the thread and then the task again takes
//! longer than the write. That task must not wait for the disk, since other tasks need its thread.
//! So the thread does it whenever the disk is probably busy.

use std::{
    io,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::SeqCst},
    },
    time::Duration,
};

use common::{
    env::{Env, Instant},
    panics,
};
use smallvec::SmallVec;
use tokio::sync::{mpsc, oneshot};

use super::{
    OpenStore, View,
    config::SyncPolicy,
    engine::{Durability, Latest, write_failure},
    rotator,
    space::FreeSpace,
};
use crate::{
    batch::{Batch, Changes, CommitRequest},
    error::KvError,
    key::KeyRange,
    metrics,
    resolver::{ENTRIES_MAX, Resolver},
    transaction::CommitVersion,
};

/// The length of the queue. Further callers wait until there is space in it.
pub(super) const JOBS_MAX: usize = 1024;
/// The most transactions in a batch.
const BATCH_MAX: usize = 256;
/// A batch of this size is written before more transactions are added.
const BATCH_BYTES_MAX: usize = 8 << 20;
/// When a transaction comes within this many times the duration of the previous batch, others will
/// probably follow and can share its write.
const BUSY_FACTOR: u32 = 4;
/// Of the batches with one transaction, only one in so many is timed. A longer time than the second
/// value was a pause of the process.
const MEASURE_EVERY: u64 = 16;
const TOOK_MAX: Duration = Duration::from_millis(10);
/// A larger transaction is left to the thread.
const SINGLE_BYTES_MAX: usize = 64 << 10;

type Reply = oneshot::Sender<Result<CommitVersion, KvError>>;

/// A waiting transaction, and where to send its result.
pub(super) struct Job {
    pub(super) request: CommitRequest,
    pub(super) reply: Reply,
}

/// Starts the thread. It ends when the queue is closed and empty, and reports that through `done`.
pub(super) fn start(
    env: &Env,
    shared: Arc<OpenStore>,
    mut jobs: mpsc::Receiver<Job>,
    done: oneshot::Sender<()>,
) -> io::Result<()> {
    env.spawn_thread("kv-commit", move || {
        let mut waiting = Vec::new();
        while jobs.blocking_recv_many(&mut waiting, BATCH_MAX) > 0 {
            panics::contained(|| {
                let mut committer = shared.committer.lock();
                committer.run(&shared, shared.env.now(), waiting.drain(..));
            });
        }
        drop(shared);
        // The store may have been dropped without a caller that waits for this.
        let _dropped = done.send(()).is_err();
    })?;
    Ok(())
}

/// Commits a transaction on this thread. Returns it when the thread of the committer has to do
/// that.
pub(super) fn commit_here(shared: &OpenStore, job: Job) -> Option<Job> {
    let may_wait = shared.config.sync == SyncPolicy::Always
        || job.request.writes.bytes() > SINGLE_BYTES_MAX
        || shared.disk_work.is_under_way()
        || shared.engine.has_backlog();
    if may_wait {
        return Some(job);
    }
    let Some(mut committer) = shared.committer.try_lock() else {
        return Some(job);
    };
    let now = shared.env.now();
    if now < committer.busy_until {
        return Some(job);
    }
    let run = || committer.run(shared, now, std::iter::once(job));
    // After a panic the caller gets no answer, as from the thread. The panic hook has logged it.
    let _panicked = catch_unwind(AssertUnwindSafe(|| panics::contained(run))).is_err();
    None
}

/// Counts background work for which a write to the journal may have to wait: syncs and the sealing
/// of memtables.
#[derive(Default)]
pub(super) struct DiskWork(AtomicUsize);

impl DiskWork {
    /// Runs such work.
    pub(super) fn run<T>(&self, work: impl FnOnce() -> T) -> T {
        self.0.fetch_add(1, SeqCst);
        let done = work();
        self.0.fetch_sub(1, SeqCst);
        done
    }

    fn is_under_way(&self) -> bool {
        self.0.load(SeqCst) > 0
    }
}

pub(super) struct Committer {
    resolver: Resolver,
    /// The version of the last accepted transaction.
    version: CommitVersion,
    /// Until then, transactions are left to the thread, so that it can write several together.
    busy_until: Instant,
    /// How long a batch takes.
    took: Duration,
}

/// Stops the store when the committer panics.
struct StopOnPanic<'a>(&'a OpenStore);

/// The accepted transactions of a batch.
struct Judged {
    changes: Changes,
    accepted: SmallVec<(CommitVersion, Reply), 1>,
}

impl Drop for StopOnPanic<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let reason = "the committer panicked (see the log)".to_owned();
            self.0.failure.set(reason);
        }
    }
}

impl Committer {
    /// A committer of a store whose last commit has this version.
    pub(super) fn new(env: &Env, version: CommitVersion) -> Self {
        Self {
            resolver: Resolver::new(version, ENTRIES_MAX),
            version,
            busy_until: env.now(),
            took: Duration::ZERO,
        }
    }

    /// Whether it is known that no commit after this version has written to a range.
    pub(super) fn is_unchanged(&self, range: &KeyRange, version: CommitVersion) -> bool {
        self.resolver
            .check(version, std::slice::from_ref(range))
            .is_ok()
    }

    fn run(&mut self, shared: &OpenStore, mut began: Instant, jobs: impl Iterator<Item = Job>) {
        let _stop = StopOnPanic(shared);
        let mut jobs = jobs.peekable();
        while jobs.peek().is_some() {
            let before = self.version.0;
            if let Some(judged) = self.judge(shared, &mut jobs) {
                self.write(shared, judged);
            }
            if self.version.0 != before + 1 || before.is_multiple_of(MEASURE_EVERY) {
                self.took = shared.env.now().saturating_duration_since(began);
            }
            self.busy_until = began + (1 + BUSY_FACTOR) * self.took.min(TOOK_MAX);
            self.resolver.advance(began, self.version);
            began = if jobs.peek().is_some() {
                shared.env.now()
            } else {
                began
            };
        }
    }

    /// Takes transactions from `jobs` for one batch, and answers those that are refused. `None`
    /// when none was accepted.
    fn judge(
        &mut self,
        shared: &OpenStore,
        jobs: &mut impl Iterator<Item = Job>,
    ) -> Option<Judged> {
        let view = shared.view.lock().clone();
        let base = Latest {
            engine: &shared.engine,
            cache: (&shared.cache, view.version),
            snapshot: &view.snapshot,
        };
        let mut batch = Batch::new(&base);
        let mut accepted = SmallVec::new();
        // A cache is checked before the log gets a change (`Cacheable`).
        let free = (shared.config.sync != SyncPolicy::Chains).then(|| shared.space.free());
        let mut bytes = 0;
        while bytes < BATCH_BYTES_MAX
            && let Some(Job { request, reply }) = jobs.next()
        {
            bytes += request.writes.bytes();
            let version = CommitVersion(self.version.0 + 1);
            let verdict = admissible(shared, free, &request)
                .and_then(|()| batch.admit(&mut self.resolver, version, &request));
            match verdict {
                Ok(()) => {
                    self.version = version;
                    accepted.push((version, reply));
                }
                Err(error @ KvError::Io { .. }) | Err(error @ KvError::Corrupt { .. }) => {
                    // The batch may contain a part of this transaction, so none of it is written.
                    answer(reply, Err(error.clone()));
                    for (_version, reply) in accepted {
                        answer(reply, Err(error.clone()));
                    }
                    return None;
                }
                Err(error) => {
                    metrics::count_refusal(&error);
                    answer(reply, Err(error));
                }
            }
        }
        (!accepted.is_empty()).then(|| Judged {
            changes: batch.into_changes(),
            accepted,
        })
    }

    fn write(&mut self, shared: &OpenStore, judged: Judged) {
        let durability = match shared.config.sync {
            SyncPolicy::Always => Durability::StableStorage,
            SyncPolicy::Chains => Durability::OperatingSystem,
        };
        let written = shared
            .engine
            .write(&judged.changes, self.version, durability);
        if let Err(error) = written {
            let free_bytes = shared.space.free().free_bytes();
            let reason = write_failure("write the journal", &error, free_bytes);
            shared.failure.set(reason);
            shared.sync.wake();
            for (_version, reply) in judged.accepted {
                answer(reply, Err(KvError::CommitUnknown));
            }
            return;
        }
        for (key, value) in &judged.changes {
            if value.is_some() {
                shared.gaps.cut(key);
            }
            if !shared.engine.is_short_lived(key) {
                let value = value.as_deref();
                shared.cache.change(key, value, self.version);
            }
        }
        let view = Arc::new(View {
            snapshot: shared.engine.snapshot(),
            version: self.version,
        });
        // The old view is dropped after the lock was released, because freeing a snapshot can take
        // a while.
        let old = std::mem::replace(&mut *shared.view.lock(), view);
        shared.sync.committed(self.version, durability);
        if shared.config.sync != SyncPolicy::Chains {
            metrics::count_batch(judged.accepted.len());
        }
        for (version, reply) in judged.accepted {
            answer(reply, Ok(version));
        }
        drop(old);
        if let Err(error) = shared.rotation.written(&shared.engine) {
            rotator::stop(shared, &error);
        }
    }
}

impl crate::logged::Cacheable for OpenStore {
    fn check(&self, request: &CommitRequest) -> Result<(), KvError> {
        self.failure.check()?;
        if !self.space.free().admits(&request.writes) {
            return Err(KvError::Full);
        }
        request.read_version.map_or(Ok(()), |version| {
            self.committer
                .lock()
                .resolver
                .check(version, &request.reads)
        })
    }
}

fn admissible(
    shared: &OpenStore,
    free: Option<FreeSpace>,
    request: &CommitRequest,
) -> Result<(), KvError> {
    shared.failure.check()?;
    if free.is_some_and(|it| !it.admits(&request.writes)) {
        return Err(KvError::Full);
    }
    Ok(())
}

fn answer(reply: Reply, result: Result<CommitVersion, KvError>) {
    // The caller may have been cancelled. Its transaction is committed all the same.
    let _gone = reply.send(result).is_err();
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;
    use crate::{
        embedded::{config::EmbeddedConfig, open},
        optimistic::Backend,
        write_buffer::WriteBuffer,
    };

    fn request() -> CommitRequest {
        let mut writes = WriteBuffer::default();
        writes.set(b"key", b"value");
        CommitRequest {
            writes,
            ..CommitRequest::default()
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_single_transaction_needs_no_other_thread_unless_the_disk_is_busy() {
        let (env, dir) = (Env::seeded(1), tempfile::tempdir().unwrap());
        // The thread of the committer is not started.
        let config = EmbeddedConfig::default();
        let (shared, mut jobs) = open::open(&env, dir.path(), config).unwrap();
        let first = shared.commit(None, request()).now_or_never();
        let version = first.expect("this thread commits it").unwrap();
        assert_eq!(shared.view.lock().version, version);

        let waits = |reason| {
            let committed = shared.commit(None, request()).now_or_never();
            assert!(committed.is_none(), "{reason}");
        };
        let pause = Duration::from_millis(1);
        shared.committer.lock().busy_until = env.now() + pause;
        waits("others probably follow");
        env.sleep(pause).await;
        shared
            .disk_work
            .run(|| waits("the journal is being synced"));
        let committer = shared.committer.lock();
        waits("a batch is being written");
        drop(committer);
        assert_eq!(jobs.len(), 3);

        // The thread finds them in the queue.
        let mut waiting = Vec::new();
        jobs.recv_many(&mut waiting, BATCH_MAX).await;
        shared
            .committer
            .lock()
            .run(&shared, env.now(), waiting.into_iter());
        assert_eq!(shared.view.lock().version.0, version.0 + 3);
        let last = shared.commit(None, request()).now_or_never();
        assert_eq!(last, Some(Ok(CommitVersion(version.0 + 4))));
    }
}
