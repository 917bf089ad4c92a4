//! The task of a ring: starts I/Os and returns their results.
//!
//! All small I/Os of a ring run in this task. So if several of them end together, or if the program
//! has made several requests, the task runs once for all of them and wakes the program once.

use std::{
    pin::{Pin, pin},
    sync::{Arc, atomic::Ordering},
    task::{Context, Poll, ready},
};

use common::{
    env::{Traffic, pin_with},
    shutdown::ShutdownSignal,
};
use files::Barrier;
use futures::{
    FutureExt as _,
    future::{BoxFuture, poll_fn},
};
use handover::{HandoverRecord, Kind as RecordKind};
use ring::{
    Direction,
    protocol::layout::{COPIED_MAX, Request},
};
use rustix::io::Errno;
use tokio::{sync::mpsc, task::yield_now};

use crate::{
    batching::Batching,
    io::{
        Io, Kind, Results, SingleIo,
        batch::Batch,
        writes::{Owed, Writes},
    },
    memory::Memory,
    open_file::OpenFile,
    process::Process,
    queue::{Queue, TooManyRequests},
    quota::{Resource, Share},
    records::{IoRecord, Left, RingRecord},
    running::Running,
    shared::RingSessions,
    tables::Tables,
};

/// How often the task looks for new requests before it lets others run. A program could make it
/// look forever.
const LOOKS_MAX: u32 = 16;

/// The I/Os of a ring that are under way at a time: enough to keep several disks busy. The others
/// stay in the ring, so that they do not wait for permits of the user before what its other
/// programs do.
const UNDER_WAY_MAX: usize = 256;

/// Serves one ring: starts its I/Os and returns their results.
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
    /// How many requests waited at the last look.
    pub(crate) seen: u32,
    pub(crate) results: Arc<Results>,
    /// Ends when the ring may be accessed again (`stalls`).
    pub(crate) pause: Option<BoxFuture<'static, ()>>,
    pub(crate) _shares: [Share; 2],
    /// The record of the ring, by whose number the I/Os know it.
    pub(crate) left: Left,
    /// I/Os that the previous process has begun.
    pub(crate) begun: Vec<(Request, HandoverRecord)>,
    /// From locks that are to be passed on. `None` for a ring that reads.
    pub(crate) barriers: Option<mpsc::Receiver<Barrier>>,
    /// Those that wait until `rest` has been started.
    pub(crate) due: Vec<Barrier>,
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

type Ios = Running<BoxFuture<'static, ()>>;

/// Ends when a request has waited long enough for a complete batch.
type Patience = Option<BoxFuture<'static, ()>>;

impl RingTask {
    /// Runs a ring on an I/O thread (protocol BA5).
    pub(crate) async fn serve(mut self, ended: ShutdownSignal) {
        let threads = self.shared.threads.clone();
        let traffic = match self.kind.direction {
            Direction::Read => Traffic::Reads,
            Direction::Write => Traffic::Writes,
        };
        let moved = async move {
            self.queue.move_here();
            self.run(ended).await;
        };
        threads.run(traffic, moved).await;
    }

    /// Serves the ring until its program closes it, or `ended` is triggered. Then I/Os under way
    /// are completed.
    async fn run(mut self, mut ended: ShutdownSignal) {
        let (mut running, mut patience) = (Running::new(), None);
        self.queue.set_poll_time(self.shared.polling.time());
        if self.kind.direction == Direction::Read {
            self.take_over_reads().await;
        }
        let mut begun = std::mem::take(&mut self.begun).into_iter();
        while begun.len() > 0 {
            self.start(
                begun.by_ref().take(UNDER_WAY_MAX).collect(),
                None,
                &mut running,
            );
        }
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
                            // A program can always have more requests that fail at once. This also
                            // lets timers and sockets continue.
                            yield_now().await;
                            started = 0;
                        }
                        // The next process must not wait for a complete batch again.
                        self.left
                            .kept
                            .set(RingRecord::BEGUN, Some(self.queue.begins(count)));
                        let (now, share) = self.permits(count, self.queue.under_way());
                        self.rest = count - now;
                        self.is_full = self.rest > 0;
                        started += now as usize;
                        let taken = self.take(now);
                        self.start(taken, share, &mut running);
                        self.shared.polling.expect_work();
                    }
                    Next::End => break,
                    Next::GiveUp => {
                        let reason = "a ring has more requests than entries";
                        self.shared.log_offence(self.kind.tenant.user, None, reason);
                        break;
                    }
                }
            }
        }
        self.finish(running).await;
    }

    /// A killed process can exist for a while, and its network card can still write to the ranges
    /// of its reads (protocol ZC5).
    async fn take_over_reads(&mut self) {
        let has_large = self
            .begun
            .iter()
            .any(|(request, _)| request.length > COPIED_MAX);
        let previous = self.left.kept.get(RingRecord::READER).filter(|_| has_large);
        if let Some(previous) = previous.and_then(Process::predecessor) {
            previous.end().await;
        }
        self.left
            .kept
            .set(RingRecord::READER, Some(std::process::id()));
        self.kind
            .is_introduced
            .store(self.queue.introduce(), Ordering::Relaxed);
    }

    /// Returns the results of the I/Os under way, and ends the ring.
    async fn finish(mut self, mut running: Ios) {
        /// Without an outage, all end within this time.
        const GRACE: std::time::Duration = std::time::Duration::from_secs(5);
        let (env, departures) = (
            self.shared.files.env().clone(),
            self.kind.departures.clone(),
        );
        let _ended = departures.leave(crate::io::ENDED);
        (self.barriers, self.due) = (None, Vec::new());
        let mut finished = poll_fn(|context| {
            ready!(self.poll_results(&mut running, context));
            if running.is_empty() {
                Poll::Ready(())
            } else {
                Poll::Pending
            }
        });
        if env.timeout(GRACE, &mut finished).await.is_err() {
            let _cancelled = departures.leave(crate::io::CANCELLED);
            finished.await;
        }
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
        self.queue
            .take(count, &self.kind.verifies, |number, request| match ring {
                0 => HandoverRecord::default(),
                _ => handover.keep(RecordKind::RingIo, &IoRecord::new(ring, number, request)),
            })
    }

    /// How many of `count` I/Os may start while `running` others are under way, and their share.
    /// One I/O of each ring needs no share of the user, so every ring can continue.
    fn permits(&self, count: u32, running: u32) -> (u32, Option<Share>) {
        let room = u32::try_from(UNDER_WAY_MAX)
            .unwrap_or(u32::MAX)
            .saturating_sub(running);
        let mut count = count.min(room);
        let free = u32::from(running == 0).min(count);
        while count > free {
            match self
                .shared
                .quotas
                .take(self.kind.tenant, Resource::Ios, (count - free).into())
            {
                Ok(share) => return (count, Some(share)),
                Err(_) => count /= 2,
            }
        }
        (free, None)
    }

    /// Lets the I/Os continue, and returns all results that are there. Pending while the ring may
    /// not be accessed. The I/Os continue even then, because they can hold locks that other users
    /// need.
    fn poll_results(&mut self, running: &mut Ios, context: &mut Context<'_>) -> Poll<()> {
        while running.poll_next(context).is_ready() {}
        ready!(self.poll_allowed(context));
        let results = self.results.clone();
        let mut results = results.0.lock();
        if !results.is_empty() {
            self.queue.complete(&results);
            self.is_full = false;
            results.clear();
            self.shared.polling.expect_work();
        }
        self.poll_allowed(context)
    }

    /// A barrier makes one batch of all requests that are due (protocol HM6).
    fn poll_barriers(&mut self, context: &mut Context<'_>) {
        while let Some(barriers) = self.barriers.as_mut().filter(|_| self.rest == 0) {
            self.due.clear();
            let Poll::Ready(1..) = barriers.poll_recv_many(context, &mut self.due, usize::MAX)
            else {
                return;
            };
            let waiting = self.queue.waiting().unwrap_or_default();
            self.rest = self
                .batching
                .start(waiting, self.batching.timeout.is_some());
            self.seen = 0;
        }
    }

    fn poll_requests(&mut self, patience: &mut Patience, context: &mut Context<'_>) -> Poll<Next> {
        self.poll_barriers(context);
        if self.rest > 0 {
            return Poll::Ready(Next::Start(self.rest));
        }
        for _ in 0..LOOKS_MAX {
            ready!(self.poll_allowed(context));
            let seen = self.seen;
            let waiting = match self.queue.look(seen) {
                Ok(waiting) => waiting,
                Err(TooManyRequests) => return Poll::Ready(Next::GiveUp),
            };
            let is_late = self.is_late(waiting, patience, context);
            let count = self.batching.start(waiting, is_late);
            self.seen = waiting - count;
            if count > 0 {
                // Those that are left have just begun to wait.
                *patience = None;
                return Poll::Ready(Next::Start(count));
            }
            if waiting == seen {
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

    /// Starts I/Os. The small ones among them form batches.
    fn start(
        &self,
        taken: Vec<(Request, HandoverRecord)>,
        mut share: Option<Share>,
        running: &mut Ios,
    ) {
        let (mut reads, mut writes, most) = (Vec::new(), Vec::new(), taken.len());
        let (mut files, mut memories) = (self.tables.files.reader(), self.tables.memories.reader());
        for (request, kept) in taken {
            let (file, memory) = (files(request.file), memories(request.memory));
            let io = match self.check(&request, file, memory) {
                Ok(io) if io.fits_batch(&self.shared, &self.kind) => {
                    reads.reserve(most - reads.len());
                    reads.push(Some((io, request.id, kept)));
                    continue;
                }
                checked => checked,
            };
            let share = share.as_mut().map(|share| share.split(1));
            let io = match io {
                Ok(io) if io.is_small_write(&self.kind) => {
                    self.add_write(&mut writes, io, (request.id, kept, share));
                    continue;
                }
                checked => checked.map(|io| self.single(io, true)),
            };
            let results = self.results.clone();
            running.push(pin_with(|| async move {
                let result = match io {
                    Ok(io) => io.perform().await,
                    Err(errno) => Err(errno),
                };
                drop(share);
                results.add(request.id, result, kept);
            }));
        }
        for writes in writes {
            let results = self.results.clone();
            running.push(pin_with(|| async move { writes.perform(&results).await }));
        }
        if !reads.is_empty() {
            let (shared, kind, results) =
                (self.shared.clone(), self.kind.clone(), self.results.clone());
            let batch = Batch {
                shared,
                kind,
                reads,
                share,
            };
            running.push(pin_with(|| async move { batch.perform(&results).await }));
        }
    }

    /// `is_first`: no other I/O of its batch keeps the locks of the file.
    fn single(&self, io: Io, is_first: bool) -> SingleIo {
        let keeps = is_first && self.kind.direction == Direction::Write;
        SingleIo {
            _locks: keeps.then(|| self.shared.files.keep_locks(io.file.open.inode)),
            shared: self.shared.clone(),
            kind: self.kind.clone(),
            io,
        }
    }

    /// Adds a small write to the batch of its file and route.
    fn add_write(&self, batches: &mut Vec<Writes>, io: Io, owed: Owed) {
        let route = io.route(&self.shared, &self.kind, 0);
        match batches.iter_mut().find(|it| it.takes(&io, route)) {
            Some(batch) => batch.add(self.single(io, false), owed),
            None => (batches.push_mut(Writes::new(route))).add(self.single(io, true), owed),
        }
    }

    /// The program has made these checks too, but it is not trusted.
    fn check(
        &self,
        request: &Request,
        file: Option<Arc<OpenFile>>,
        memory: Option<Arc<Memory>>,
    ) -> Result<Io, Errno> {
        let (file, memory) = (file.ok_or(Errno::BADF)?, memory.ok_or(Errno::FAULT)?);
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
    use ring::protocol::socket::{Waiting, take_wake_ups};
    use std::os::fd::AsRawFd as _;

    const ENTRIES: u32 = 1 << 16;
    const USER: u32 = 7;

    /// What a program has of a ring. Its requests name a file that does not exist, and so fail at
    /// once.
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
            usage: client::Usage::default(),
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
        let shared = Arc::new(RingSessions::new(
            files(env),
            common::env::Polling::default(),
            common::env::IoThreads::new(1, 1),
        ));
        let stalls = shared.stalls.of(env, USER);
        let memory = RingMemory::open(file.as_fd(), ENTRIES).unwrap();
        let (here, there) = UnixStream::pair().unwrap();
        let program = Program {
            ring: RingMemory::open(file.as_fd(), ENTRIES).unwrap(),
            socket: there.into_std().unwrap(),
        };
        let kind = Kind {
            departures: Arc::default(),
            tenant: USER.into(),
            process: 0,
            stalls: stalls.clone(),
            direction: Direction::Read,
            priority: 0,
            forbids_holes: false,
            verifies: false.into(),
            is_introduced: false.into(),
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
            seen: 0,
            results: Arc::default(),
            pause: None,
            shared,
            left: Left::default(),
            begun: Vec::new(),
            barriers: None,
            due: Vec::new(),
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

    /// Checks protocol ZC5.
    #[tokio::test]
    async fn a_program_learns_which_process_serves_its_reads() {
        let (mut task, program) = ring(&Env::real(), 0, Duration::ZERO);
        task.take_over_reads().await;
        let mut shown = String::new();
        let show = |process: OwnedFd| {
            shown = std::fs::read_to_string(format!("/proc/self/fdinfo/{}", process.as_raw_fd()))
                .unwrap()
        };
        assert_eq!(
            take_wake_ups(&program.socket, Waiting::Forbidden, show),
            Ok(true)
        );
        assert!(
            shown.contains(&format!("Pid:\t{}\n", std::process::id())),
            "{shown}"
        );
        assert!(task.kind.is_introduced.load(Ordering::Relaxed));
    }

    #[tokio::test]
    async fn a_ring_continues_when_its_user_has_too_many_ios() {
        let env = Env::real();
        let (task, program) = ring(&env, 0, Duration::ZERO);
        let (quotas, shutdown) = (task.shared.quotas.clone(), Shutdown::new());
        let take = || quotas.take(USER, Resource::Ios, 1).ok();
        let all: Vec<_> = std::iter::from_fn(take).collect();
        assert_eq!((task.permits(5, 0).0, task.permits(5, 1).0), (1, 0));
        let _ring = env.spawn("ring", task.run(shutdown.signal()));
        program.publish(1000);
        while program.ring.completed() < 1000 {
            env.sleep(Duration::from_millis(1)).await;
        }
        drop(all);
    }

    #[tokio::test]
    async fn a_user_who_punches_holes_into_a_ring_is_paused() {
        // A hole takes long here because it is large. A program would map its ring very often
        // instead.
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
    async fn a_barrier_passes_when_all_earlier_requests_have_begun() {
        let (env, shutdown) = (Env::real(), Shutdown::new());
        let (mut task, program) = ring(&env, 1000, Duration::ZERO);
        let (sender, barriers) = mpsc::channel(1);
        task.barriers = Some(barriers);
        let _ring = env.spawn("ring", task.run(shutdown.signal()));
        for requests in [0, 3, 2700, 2700] {
            let (barrier, dropped) = tokio::sync::oneshot::channel();
            program.publish(requests);
            sender.send(barrier).await.unwrap();
            dropped.await.unwrap_err();
            // The program may still complete the last batch.
            assert_eq!(program.ring.taken(), requests / 1000 * 1000);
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
