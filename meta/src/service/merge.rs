//! Combines concurrent changes of one inode in one transaction (protocol N3), for instance when all
//! processes of a job report the length of one checkpoint. Separate transactions would conflict
//! with each other.
//!
//! The first request runs at once. Requests that arrive while it runs are queued. When it is done,
//! one of them runs the whole batch in one transaction. A request runs alone when its change or an
//! earlier one of its batch fails, or when it has waited for too long.
//!
//! This is an optimisation only: transactions keep changes correct when several servers make them.
//! Clients send the changes of one inode to the same server (`client::MetaClient`).

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use common::{
    env::{Env, Instant},
    sync::Mutex,
    trace::{self, TraceId},
};
use kv::Transaction;
use tokio::sync::oneshot;
use types::{
    id::InodeId,
    inode::Inode,
    rpc::{
        Caller,
        meta::{Close, CloseRequest, SetAttr, SetAttrRequest, Sync, SyncRequest},
    },
};

use crate::{
    error::MetaError,
    operation::{Context, Operation, attempt, first_keys},
};

/// The most changes in one transaction. This keeps it far below the limits of the store.
pub(crate) const BATCH_MAX: usize = 64;
/// How long a request waits in the queue, and how long it may hold the inode's lock while it runs
/// alone. A transaction is faster, but a request that has to ask chains can take a minute.
pub(crate) const WAIT_MAX: Duration = Duration::from_millis(100);

/// An operation whose changes can be merged.
pub trait Merged: Operation<Response = Inode> {
    /// The inode that a request changes.
    fn inode(request: &Self::Request) -> InodeId;

    /// A copy of the request, which another request can run in its batch.
    fn change(request: &Self::Request) -> Change;
}

/// A queued change.
#[derive(Clone, Debug)]
pub enum Change {
    /// A `Close` request.
    Close(CloseRequest),
    /// A `SetAttr` request.
    SetAttr(SetAttrRequest),
    /// A `Sync` request.
    Sync(SyncRequest),
}

impl Change {
    /// The keys that the change reads in any case.
    pub(crate) fn first_keys(&self, caller: &Caller) -> Vec<Vec<u8>> {
        match self {
            Self::Close(request) => first_keys::<Close>(caller, request),
            Self::SetAttr(request) => first_keys::<SetAttr>(caller, request),
            Self::Sync(request) => first_keys::<Sync>(caller, request),
        }
    }

    /// Runs the change once.
    pub(crate) async fn attempt(
        &self,
        txn: &mut dyn Transaction,
        ctx: &Context<'_>,
    ) -> Result<Inode, MetaError> {
        match self {
            Self::Close(request) => attempt::<Close>(txn, ctx, request).await,
            Self::SetAttr(request) => attempt::<SetAttr>(txn, ctx, request).await,
            Self::Sync(request) => attempt::<Sync>(txn, ctx, request).await,
        }
    }
}

macro_rules! merged {
    ($($name:ident: $request:ident;)*) => {$(
        impl Merged for $name {
            fn inode(request: &$request) -> InodeId {
                request.inode
            }

            fn change(request: &$request) -> Change {
                Change::$name(request.clone())
            }
        }
    )*};
}

merged! {
    Close: CloseRequest;
    SetAttr: SetAttrRequest;
    Sync: SyncRequest;
}

/// The inodes that are being changed, each with its queued requests.
#[derive(Debug, Default)]
pub(crate) struct Queues {
    queues: Mutex<BTreeMap<InodeId, Queue>>,
    /// The number of the next queued request.
    next_number: AtomicU64,
}

/// Queued requests in order of arrival.
type Queue = BTreeMap<u64, Waiting>;

/// A queued request.
#[derive(Debug)]
pub(crate) struct Waiting {
    pub(crate) caller: Caller,
    pub(crate) change: Change,
    pub(crate) trace: Option<TraceId>,
    answer: oneshot::Sender<Part>,
}

impl Waiting {
    /// Sends the result to the waiting request.
    pub(crate) fn notify(self, inode: Inode) {
        // The waiting request may have been cancelled.
        let _gone = self.answer.send(Part::Done(inode)).is_err();
    }
}

/// The right to change an inode. When it is dropped, the next batch of the queue gets it.
#[derive(Debug)]
pub(crate) struct InodeLock {
    queues: Arc<Queues>,
    inode: InodeId,
}

/// What a request has to do next.
#[derive(Debug)]
pub(crate) enum Part {
    /// Run its own change together with these. The list is empty for a request that found no other
    /// one.
    Work(InodeLock, Vec<Waiting>),
    /// Nothing: another request has made the change.
    Done(Inode),
    /// Run its change without the lock, in a transaction of its own.
    Alone,
}

/// A request's entry in a queue. Dropping it removes the request from the queue.
struct QueueEntry<'a> {
    queues: &'a Queues,
    inode: InodeId,
    number: u64,
}

impl QueueEntry<'_> {
    /// Returns false when the request is not in the queue any more, because a batch has taken it.
    fn withdraw(&self) -> bool {
        let mut queues = self.queues.queues.lock();
        let queue = queues.get_mut(&self.inode);
        queue.is_some_and(|queue| queue.remove(&self.number).is_some())
    }
}

impl Drop for QueueEntry<'_> {
    fn drop(&mut self) {
        self.withdraw();
    }
}

impl Queues {
    /// Waits until it is clear who runs the change. `None` when the deadline passes before that:
    /// the change may still take effect.
    pub(crate) async fn join(
        self: &Arc<Self>,
        env: &Env,
        inode: InodeId,
        deadline: Instant,
        caller: &Caller,
        change: impl FnOnce() -> Change,
    ) -> Option<Part> {
        let (entry, mut answered) = {
            let mut queues = self.queues.lock();
            let Some(queue) = queues.get_mut(&inode) else {
                queues.insert(inode, Queue::new());
                let queues = self.clone();
                return Some(Part::Work(InodeLock { queues, inode }, Vec::new()));
            };
            let (answer, answered) = oneshot::channel();
            let waiting = Waiting {
                caller: caller.clone(),
                change: change(),
                trace: trace::current_id(),
                answer,
            };
            let number = self.next_number.fetch_add(1, Ordering::Relaxed);
            queue.insert(number, waiting);
            let queues = &**self;
            let entry = QueueEntry {
                queues,
                inode,
                number,
            };
            (entry, answered)
        };
        let answer = match env.timeout(WAIT_MAX, &mut answered).await {
            Ok(answer) => answer,
            Err(_) if entry.withdraw() => return Some(Part::Alone),
            // A batch has taken the change. Running it here as well could apply it twice, the
            // second time on top of a later change.
            Err(_) => env.timeout_at(deadline, answered).await.ok()?,
        };
        Some(answer.unwrap_or(Part::Alone))
    }

    /// Takes the next batch from the queue: the request that runs it, and the others. Releases the
    /// inode when the queue is empty.
    fn next_batch(&self, inode: InodeId) -> Option<(Waiting, Vec<Waiting>)> {
        let mut queues = self.queues.lock();
        let queue = queues.get_mut(&inode)?;
        let Some((_, next)) = queue.pop_first() else {
            queues.remove(&inode);
            return None;
        };
        let others = std::iter::from_fn(|| queue.pop_first());
        let others = others.map(|(_, other)| other).take(BATCH_MAX - 1);
        Some((next, others.collect()))
    }
}

impl Drop for InodeLock {
    fn drop(&mut self) {
        // If the next request is cancelled at this moment, the lock that it is sent is dropped, and
        // this function runs again.
        if let Some((next, others)) = self.queues.next_batch(self.inode) {
            let lock = Self {
                queues: self.queues.clone(),
                inode: self.inode,
            };
            let _gone = next.answer.send(Part::Work(lock, others)).is_err();
        }
    }
}
