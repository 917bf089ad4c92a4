//! Small reads run on I/O threads, and the direct ones share their work, as those of a ring do
//! (protocol BA5, SP2).
//!
//! A batch is only a quick first attempt. A read that takes long begins again as an operation of
//! its own, with the permits, the time limit and the handling of signals that an outage needs.

use std::{collections::BTreeMap, pin::pin, time::Duration};

use common::{
    env::{PerThread, is_io_thread},
    sync::Mutex,
    trace,
};
use files::{BatchRead, HandleId, Requester, Tenant};
use fuse_session::{Header, Reply, abi};

use super::Adapter;
use crate::{errno, metrics};

/// The longest read that runs on an I/O thread. Longer ones need the windows of the whole client
/// (protocol FA2).
const SMALL_MAX: u32 = 64 << 10;

/// The longest read that joins a batch.
const BYTES_MAX: u32 = 32 << 10;

/// How long a batch waits.
const PATIENCE: Duration = Duration::from_secs(1);

/// On each I/O thread, the small reads of each tenant.
pub(super) struct SmallReads {
    queues: PerThread<Queues>,
    /// The most that one tenant has in the batches of one thread.
    count_max: usize,
}

type Queues = Mutex<BTreeMap<Tenant, Queue>>;

#[derive(Default)]
struct Queue {
    /// Those of the next batch. Each becomes `None` with its answer.
    next: Vec<Option<SmallRead>>,
    /// These, and those of the batches under way.
    count: usize,
}

type SmallRead = (Header, abi::fuse_read_in, Reply);

impl SmallReads {
    pub(super) fn new(count_max: usize) -> Self {
        Self {
            queues: PerThread::default(),
            count_max,
        }
    }

    /// Those of this I/O thread.
    fn queues(&self) -> &Queues {
        let queues = self.queues.get(Queues::default);
        queues.expect("only I/O threads have batches")
    }

    fn end(&self, tenant: Tenant, count: usize) {
        if let Some(queue) = self.queues().lock().get_mut(&tenant) {
            queue.count -= count;
        }
    }
}

fn range_of(arguments: &abi::fuse_read_in) -> BatchRead {
    BatchRead {
        handle: HandleId(arguments.fh),
        offset: arguments.offset,
        length: arguments.size,
    }
}

impl Adapter {
    pub(super) fn read(&self, header: Header, arguments: &abi::fuse_read_in, reply: Reply) {
        if arguments.size > SMALL_MAX {
            return self.read_alone(header, arguments, reply);
        }
        // The reads of one thread stay together, so that they can form batches. The kernel does
        // not name threads outside of the mount's PID namespace.
        let key = match header.thread {
            0 => arguments.fh,
            thread => thread.into(),
        };
        let read = || self.read_small(header, arguments, reply);
        self.core.io_threads.enter(key, read);
    }

    fn read_small(&self, header: Header, arguments: &abi::fuse_read_in, reply: Reply) {
        let (core, range) = (&self.core, range_of(arguments));
        let is_direct = arguments.read_flags & abi::FUSE_READ_LOCKOWNER != 0;
        let is_suitable = is_direct
            && is_io_thread()
            && range.length <= BYTES_MAX
            && core.files.is_settled(&range);
        let Some(own) = is_suitable.then(|| self.own.upgrade()).flatten() else {
            return self.read_alone(header, arguments, reply);
        };
        core.cache.reads(range.handle, self.inode(header.inode));
        let tenant = self.tenant(header);
        let mut queues = self.small_reads.queues().lock();
        if !queues.contains_key(&tenant) {
            // Idle tenants stay until another one comes.
            queues.retain(|_, queue| queue.count > 0);
        }
        let queue = queues.entry(tenant).or_default();
        if queue.count >= self.small_reads.count_max {
            drop(queues);
            return self.read_alone(header, arguments, reply);
        }
        let (is_idle, is_first) = (queue.count == 0, queue.next.is_empty());
        queue.next.push(Some((header, *arguments, reply)));
        queue.count += 1;
        drop(queues);
        if is_first {
            let batch = || async move { own.run_batch(tenant).await };
            if is_idle {
                core.env().start_here("read", batch);
            } else {
                // Until the I/O thread begins it, this thread adds what the kernel has queued.
                drop(core.env().spawn_here("read", batch()));
            }
        }
    }

    async fn run_batch(&self, tenant: Tenant) {
        let taken = self
            .small_reads
            .queues()
            .lock()
            .get_mut(&tenant)
            .map(|it| std::mem::take(&mut it.next));
        let (mut reads, env) = (taken.unwrap_or_default(), self.core.env());
        if let Some(begun) = self.core.files.begin_operation() {
            let requester = Requester {
                user: Some(tenant.user),
                ..Requester::default()
            };
            let work = pin!(self.answer_batch(tenant, &mut reads));
            let work = pin!(env.timeout(PATIENCE, work));
            let work = pin!(requester.run(begun.run(work)));
            let _late = trace::watch(env, trace::Request::new(env, "read"), work).await;
        }
        for (header, arguments, reply) in reads.into_iter().flatten() {
            self.small_reads.end(tenant, 1);
            self.read_alone(header, &arguments, reply);
        }
    }

    async fn answer_batch(&self, tenant: Tenant, reads: &mut [Option<SmallRead>]) {
        let (env, mut ended) = (self.core.env(), Vec::with_capacity(reads.len()));
        let ranges = Vec::from_iter(reads.iter().flatten().map(|it| range_of(&it.1)));
        let (started, mut batch) = (env.now(), self.core.files.read_many(ranges.into_iter()));
        while batch.next(&mut ended).await {
            // Before the answers, so that the next read of a single thread finds no other.
            self.small_reads.end(tenant, ended.len());
            let took = env.now().saturating_duration_since(started);
            for (index, result) in ended.drain(..) {
                let Some((.., reply)) = reads[index].take() else {
                    continue;
                };
                match result {
                    Ok((bytes, _)) => reply.data(bytes.as_deref().unwrap_or_default()),
                    Err(status) => reply.error(errno::of("read", &status)),
                }
                metrics::request("read", took);
            }
        }
    }
}
