//! The task of a ring: starts I/Os and returns their results.
//!
//! All small I/Os of a ring run in this task. So if several of them end together, or if the program has made several
//! requests, the task runs once for all of them and wakes the program once.

use std::{
    pin::{Pin, pin},
    sync::Arc,
    task::{Context, Poll, ready},
};

use common::shutdown::ShutdownSignal;
use futures::{
    FutureExt as _,
    future::{BoxFuture, poll_fn},
};
use handover::{HandoverRecord, Kind as RecordKind};
use ring::{Completion, Direction, protocol::layout::Request};
use rustix::io::Errno;
use tokio::task::yield_now;

use crate::{
    batching::Batching,
    io::{Io, Kind},
    queue::{Queue, TooManyRequests},
    quota::{Resource, Share},
    records::{IoRecord, Left, RingRecord},
    running::Running,
    shared::RingSessions,
    tables::Tables,
};

/// How often the task looks for new requests before it lets others run. A program could make it look forever.
const LOOKS_MAX: u32 = 16;

/// The I/Os of a ring that are under way at a time: enough to keep several disks busy. The others stay in the ring, so
/// that they do not wait for permits of the user before what its other programs do.
const UNDER_WAY_MAX: usize = 256;

/// See the module documentation.
pub(crate) struct RingTask {
    pub(crate) shared: Arc<RingSessions>,
    pub(crate) tables: Arc<Tables>,
    pub(crate) kind: Arc<Kind>,
    pub(crate) queue: Queue,
    pub(crate) batching: Batching,
    /// The rest of a batch that is being started.
    pub(crate) rest: u32,
    /// No more I/Os can start before one of those under way has ended.
    pub(crate) is_full: bool,
    /// Results that are not in the ring yet.
    pub(crate) done: Vec<(Completion, HandoverRecord)>,
    /// Ends when the ring may be accessed again (`stalls`).
    pub(crate) pause: Option<BoxFuture<'static, ()>>,
    pub(crate) _shares: [Share; 2],
    /// The record of the ring, by whose number the I/Os know it.
    pub(crate) left: Left,
    /// I/Os that the previous process has begun.
    pub(crate) begun: Vec<(Request, HandoverRecord)>,
}

/// What the task does next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Next {
    /// Starts so many I/Os.
    Start(u32),
    /// Ends, because the program has closed the ring, or the session or the mount ends.
    End,
    /// Ends, because the program has written nonsense.
    GiveUp,
}

/// Ends when a request has waited long enough for a complete batch.
type Patience = Option<BoxFuture<'static, ()>>;

impl RingTask {
    /// Serves the ring until its program closes it, or `ended` is triggered. Then I/Os under way are completed.
    pub(crate) async fn run(mut self, mut ended: ShutdownSignal) {
        let (mut running, mut patience) = (Running::new(), None);
        let begun = std::mem::take(&mut self.begun).into_iter();
        running.extend(begun.map(|(request, kept)| self.perform(request, kept, None)));
        // I/Os that were started since other tasks could run.
        let mut started = 0;
        {
            let mut ended = pin!(ended.wait());
            loop {
                let next = poll_fn(|context| {
                    ready!(self.poll_results(&mut running, context));
                    let next = match ended.as_mut().poll(context) {
                        Poll::Ready(()) => Poll::Ready(Next::End),
                        // The next result wakes this task.
                        Poll::Pending if self.is_full => Poll::Pending,
                        Poll::Pending => self.poll_requests(&mut patience, context),
                    };
                    if next.is_pending() {
                        started = 0;
                    }
                    next
                });
                match next.await {
                    Next::Start(count) => {
                        if started >= UNDER_WAY_MAX {
                            // A program can always have more requests that fail at once. This also lets timers and
                            // sockets continue.
                            yield_now().await;
                            started = 0;
                        }
                        // The next process must not wait for a complete batch again.
                        self.left
                            .kept
                            .set(RingRecord::BEGUN, Some(self.queue.begins(count)));
                        let permits = self.permits(count, running.len());
                        let now = u32::try_from(permits.len()).unwrap_or(count);
                        self.rest = count - now;
                        self.is_full = self.rest > 0;
                        started += permits.len();
                        let taken = self.take(now).into_iter().zip(permits);
                        running.extend(
                            taken.map(|((request, kept), permit)| {
                                self.perform(request, kept, permit)
                            }),
                        );
                    }
                    Next::End => break,
                    Next::GiveUp => {
                        let reason = "a ring has more requests than entries";
                        self.shared.log_offence(self.kind.user, None, reason);
                        break;
                    }
                }
            }
        }
        self.finish(running).await;
    }

    /// Returns the results of the I/Os under way, and ends the ring.
    async fn finish<F: Future<Output = (Completion, HandoverRecord)>>(
        mut self,
        mut running: Running<F>,
    ) {
        let finished = poll_fn(|context| {
            ready!(self.poll_results(&mut running, context));
            match running.len() {
                0 => Poll::Ready(()),
                _ => Poll::Pending,
            }
        });
        finished.await;
        self.queue.close();
    }

    /// Ready when the ring may be accessed.
    fn poll_allowed(&mut self, context: &mut Context<'_>) -> Poll<()> {
        if self.kind.stalls.is_paused() {
            let stalls = self.kind.stalls.clone();
            let wait = || async move { stalls.until_allowed().await }.boxed();
            ready!(self.pause.get_or_insert_with(wait).poll_unpin(context));
        }
        self.pause = None;
        Poll::Ready(())
    }

    /// Takes requests out of the ring.
    fn take(&mut self, count: u32) -> Vec<(Request, HandoverRecord)> {
        let (handover, ring) = (self.shared.files.handover(), self.left.kept.order());
        self.queue.take(count, |number, request| match ring {
            0 => HandoverRecord::default(),
            _ => handover.keep(RecordKind::RingIo, &IoRecord::new(ring, number, request)),
        })
    }

    /// Permits to start up to `count` I/Os while `running` others are under way. One I/O of each ring needs no share of
    /// the user, so every ring can continue.
    fn permits(&self, count: u32, running: usize) -> Vec<Option<Share>> {
        let first = (running == 0).then_some(None);
        let more = std::iter::from_fn(|| {
            let share = self.shared.quotas.take(self.kind.user, Resource::Ios, 1);
            share.ok().map(Some)
        });
        let most = (count as usize).min(UNDER_WAY_MAX - running);
        first.into_iter().chain(more).take(most).collect()
    }

    /// Lets the I/Os continue, and returns all results that are there. Pending while the ring may not be accessed. The I/Os
    /// continue even then, because they can hold locks that other users need.
    fn poll_results<F: Future<Output = (Completion, HandoverRecord)>>(
        &mut self,
        running: &mut Running<F>,
        context: &mut Context<'_>,
    ) -> Poll<()> {
        if !self.kind.stalls.is_paused() {
            self.queue.awake();
        }
        while let Poll::Ready(result) = running.poll_next(context) {
            self.done.push(result);
        }
        ready!(self.poll_allowed(context));
        if !self.done.is_empty() {
            for (completion, kept) in &self.done {
                self.queue.complete(completion, kept);
            }
            self.is_full = false;
            self.queue.publish();
            self.done.clear();
        }
        self.poll_allowed(context)
    }

    fn poll_requests(&mut self, patience: &mut Patience, context: &mut Context<'_>) -> Poll<Next> {
        if self.rest > 0 {
            return Poll::Ready(Next::Start(self.rest));
        }
        for _ in 0..LOOKS_MAX {
            ready!(self.poll_allowed(context));
            let waiting = match self.queue.waiting() {
                Ok(waiting) => waiting,
                Err(TooManyRequests) => return Poll::Ready(Next::GiveUp),
            };
            let is_late = self.is_late(waiting, patience, context);
            let count = self.batching.start(waiting, is_late);
            if count > 0 {
                // Those that are left have just begun to wait.
                *patience = None;
                return Poll::Ready(Next::Start(count));
            }
            if self.queue.sleeps(waiting) {
                match self.queue.poll_woken(context) {
                    Poll::Ready(true) => {}
                    Poll::Ready(false) => return Poll::Ready(Next::End),
                    Poll::Pending => return Poll::Pending,
                }
            }
        }
        context.waker().wake_by_ref();
        Poll::Pending
    }

    /// Whether requests have waited long enough for a complete batch.
    fn is_late(&self, waiting: u32, patience: &mut Patience, context: &mut Context<'_>) -> bool {
        let Some(timeout) = self.batching.timeout.filter(|_| waiting > 0) else {
            *patience = None;
            return false;
        };
        let timer = patience.get_or_insert_with(|| {
            let env = self.shared.files.env().clone();
            async move { env.sleep(timeout).await }.boxed()
        });
        let is_late = Pin::new(timer).poll(context).is_ready();
        if is_late {
            *patience = None;
        }
        is_late
    }

    /// Performs an I/O. The future does not borrow the task.
    fn perform(
        &self,
        request: Request,
        kept: HandoverRecord,
        permit: Option<Share>,
    ) -> impl Future<Output = (Completion, HandoverRecord)> + Send + use<> {
        let io = self.check(&request);
        async move {
            let _permit = permit;
            let result = match io {
                Ok(io) => io.perform().await,
                Err(errno) => Err(errno),
            };
            let result = match result {
                Ok(length) => length.cast_signed(),
                Err(errno) => -i64::from(errno.raw_os_error()),
            };
            let completion = Completion {
                id: request.id,
                result,
            };
            (completion, kept)
        }
    }

    /// The program has made these checks too, but it is not trusted.
    fn check(&self, request: &Request) -> Result<Io, Errno> {
        let file = self.tables.files.get(request.file).ok_or(Errno::BADF)?;
        let memory = self.tables.memories.get(request.memory);
        let memory = memory.ok_or(Errno::FAULT)?;
        let is_allowed = match self.kind.direction {
            Direction::Read => file.open.can_read,
            Direction::Write => file.open.can_write,
        };
        if !is_allowed {
            return Err(Errno::ACCESS);
        }
        let memory_end = request.memory_offset.checked_add(request.length);
        let file_end = request.file_offset.checked_add(request.length);
        let is_inside = memory_end.is_some_and(|end| end <= memory.size())
            && file_end.is_some_and(|end| end <= i64::MAX.unsigned_abs());
        if !is_inside {
            return Err(Errno::INVAL);
        }
        Ok(Io {
            shared: self.shared.clone(),
            kind: self.kind.clone(),
            file,
            memory,
            memory_offset: request.memory_offset,
            file_offset: request.file_offset,
            length: request.length,
        })
    }
}

#[cfg(test)]
mod tests {
    use std::{
        os::{
            fd::{AsFd as _, OwnedFd},
            unix::net::UnixStream as StdStream,
        },
        sync::atomic::{AtomicBool, Ordering},
        time::Duration,
    };

    use client::{Client, MetaClient, MetaLeases, StorageClient, StorageOptions};
    use common::{buf::BufPool, env::Env, shutdown::Shutdown};
    use discovery::{MgmtdClient, RoutingCache};
    use files::FileSystem;
    use handover::Handover;
    use net::{Endpoint, NetConfig, Transports};
    use ring::{
        RingOptions,
        protocol::{layout::RingMemory, socket::wake},
    };
    use rustix::fs::{FallocateFlags, MemfdFlags, fallocate, ftruncate, memfd_create};
    use tokio::net::UnixStream;
    use types::id::ClientId;

    use super::*;

    const ENTRIES: u32 = 1 << 16;
    const USER: u32 = 7;

    /// What a program has of a ring. Its requests name a file that does not exist, and so fail at once.
    struct Program {
        ring: RingMemory,
        socket: StdStream,
    }

    impl Program {
        fn publish(&self, requests: u32) {
            self.ring.publish_requests(requests);
            if self.ring.must_wake_daemon() {
                wake(&self.socket).unwrap();
            }
        }
    }

    fn files(env: &Env) -> FileSystem {
        let (id, routing) = (ClientId(1), RoutingCache::detached(env));
        let pool = BufPool::new(1 << 20);
        let endpoint = Endpoint::new(env, Transports::tcp(), pool, NetConfig::default());
        let (of_meta, of_storage) = (endpoint.clone(), endpoint.clone());
        let options = StorageOptions::default();
        let client = Client {
            leases: MetaLeases::new(env),
            mgmtd: MgmtdClient::new(env, endpoint.clone(), Vec::new(), id),
            meta: MetaClient::new(env, of_meta, routing.clone(), id),
            storage: StorageClient::new(env, of_storage, routing.clone(), id, options),
            env: env.clone(),
            endpoint,
            routing,
            id,
            handover: Handover::default(),
        };
        FileSystem::new(client, 8)
    }

    fn ring(env: &Env, depth: i32, timeout: Duration) -> (RingTask, Program) {
        let (_, file) = RingMemory::create(ENTRIES).unwrap();
        ring_in(&file, env, depth, timeout)
    }

    fn ring_in(file: &OwnedFd, env: &Env, depth: i32, timeout: Duration) -> (RingTask, Program) {
        let shared = Arc::new(RingSessions::new(files(env)));
        let stalls = shared.stalls.of(env, USER);
        let memory = RingMemory::open(file.as_fd(), ENTRIES).unwrap();
        let (here, there) = UnixStream::pair().unwrap();
        let program = Program {
            ring: RingMemory::open(file.as_fd(), ENTRIES).unwrap(),
            socket: there.into_std().unwrap(),
        };
        let kind = Kind {
            user: USER,
            stalls: stalls.clone(),
            direction: Direction::Read,
            priority: 0,
            forbids_holes: false,
        };
        let options = RingOptions {
            depth,
            timeout,
            ..RingOptions::new(Direction::Read)
        };
        let share = |resource| shared.quotas.take(USER, resource, 1).unwrap();
        let task = RingTask {
            _shares: [share(Resource::Rings), share(Resource::RingBytes)],
            tables: Arc::default(),
            kind: Arc::new(kind),
            queue: Queue::new(memory, stalls, here, ENTRIES),
            batching: Batching::new(&options),
            rest: 0,
            is_full: false,
            done: Vec::new(),
            pause: None,
            shared,
            left: Left::default(),
            begun: Vec::new(),
        };
        (task, program)
    }

    #[tokio::test]
    async fn a_program_that_always_has_requests_does_not_stop_other_tasks() {
        let env = Env::real();
        let (task, program) = ring(&env, 0, Duration::ZERO);
        let (shutdown, over) = (Shutdown::new(), Arc::new(AtomicBool::new(false)));
        let begin = env.now();
        let (clock, is_over) = (env.clone(), over.clone());
        let attacker = env.spawn_thread("attacker", move || {
            // If no other task can run, this ends the test.
            let limit = Duration::from_secs(10);
            while !is_over.load(Ordering::Relaxed) && clock.now() - begin < limit {
                program.publish(program.ring.taken().wrapping_add(30_000));
            }
        });
        let ring = env.spawn("ring", task.run(shutdown.signal()));
        for _ in 0..20 {
            env.sleep(Duration::from_millis(1)).await;
        }
        let took = env.now() - begin;
        over.store(true, Ordering::Relaxed);
        shutdown.trigger();
        ring.join().await.unwrap();
        attacker.unwrap().join().unwrap();
        assert!(took < Duration::from_secs(5), "{took:?}");
    }

    #[tokio::test]
    async fn a_ring_continues_when_its_user_has_too_many_ios() {
        let env = Env::real();
        let (task, program) = ring(&env, 0, Duration::ZERO);
        let (quotas, shutdown) = (task.shared.quotas.clone(), Shutdown::new());
        let take = || quotas.take(USER, Resource::Ios, 1).ok();
        let all: Vec<_> = std::iter::from_fn(take).collect();
        assert_eq!((task.permits(5, 0).len(), task.permits(5, 1).len()), (1, 0));
        let _ring = env.spawn("ring", task.run(shutdown.signal()));
        program.publish(1000);
        while program.ring.completed() < 1000 {
            env.sleep(Duration::from_millis(1)).await;
        }
        drop(all);
    }

    #[tokio::test]
    async fn a_user_who_punches_holes_into_a_ring_is_paused() {
        // A hole takes long here because it is large. A program would map its ring very often instead.
        const BYTES: u64 = 256 << 20;
        let (env, shutdown) = (Env::real(), Shutdown::new());
        let file = memfd_create("ring", MemfdFlags::CLOEXEC).unwrap();
        ftruncate(&file, BYTES).unwrap();
        let (task, program) = ring_in(&file, &env, 0, Duration::ZERO);
        let (stalls, limit) = (
            task.kind.stalls.clone(),
            env.now() + Duration::from_secs(60),
        );
        let _ring = env.spawn("ring", task.run(shutdown.signal()));
        let (clock, hole) = (
            env.clone(),
            FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE,
        );
        let over = shutdown.signal();
        let attacker = env.spawn_thread("attacker", move || {
            while !over.is_triggered() && clock.now() < limit {
                for flags in [FallocateFlags::empty(), hole] {
                    fallocate(&file, flags, 0, BYTES).unwrap();
                }
            }
        });
        while !stalls.is_paused() {
            assert!(env.now() < limit, "the user is never paused");
            wake(&program.socket).unwrap();
            yield_now().await;
        }
        shutdown.trigger();
        attacker.unwrap().join().unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn a_ring_is_not_accessed_during_a_pause() {
        let (env, shutdown) = (Env::real(), Shutdown::new());
        let (task, program) = ring(&env, 0, Duration::ZERO);
        task.kind.stalls.note_slow(Duration::from_millis(300), true);
        let _ring = env.spawn("ring", task.run(shutdown.signal()));
        program.publish(3);
        for (milliseconds, done) in [(990, 0), (20, 3)] {
            env.sleep(Duration::from_millis(milliseconds)).await;
            assert_eq!([program.ring.taken(), program.ring.completed()], [done; 2]);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_rest_of_a_batch_waits_for_its_own_timeout() {
        let env = Env::real();
        let (task, program) = ring(&env, 4, Duration::from_millis(100));
        let shutdown = Shutdown::new();
        let _ring = env.spawn("ring", task.run(shutdown.signal()));
        program.publish(1);
        for (milliseconds, requests, completed) in [(90, 5, 0), (50, 5, 4), (60, 5, 5)] {
            env.sleep(Duration::from_millis(milliseconds)).await;
            assert_eq!(program.ring.completed(), completed);
            program.publish(requests);
        }
    }
}
