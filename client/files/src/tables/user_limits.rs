//! Admission control: no user can stop the operations of the others.
//!
//! Each user (`Tenant`) has a number of permits for operations that need storage nodes, and as many
//! for those that need metadata servers only. An operation without a permit waits in memory, and
//! others continue. Each I/O thread first uses some permits and memory of its own, so that
//! the threads share no lock (protocol BA9).

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use client::Origin;
use common::{
    config::memory::scaled,
    env::{Instant, PerThread},
    sync::Mutex,
};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::{
    background::{Background, Counted},
    budget::{Budget, Portion, Route},
    thread_budgets::ThreadBudgets,
};
use crate::{cache::Tenant, operation};

/// Memory for data that programs write. Writes that wait for memory continue when others have
/// ended.
const DATA_BYTES_MAX: usize = 1 << 30;
/// Memory for data that programs read.
const READ_BYTES_MAX: usize = 512 << 20;
/// Memory for reads that each user has besides, so that no user waits for the reads of others.
const READ_BYTES_OWN: usize = 8 << 20;
/// Memory for the reads of each I/O thread.
const THREAD_BYTES_MAX: usize = 32 << 20;
/// A thread has one permit for so much of that memory, which is the most that a small read needs.
const BYTES_OF_PERMIT: usize = 64 << 10;
/// The operations of each user that can wait for others without a permit.
const PARKED_MAX: usize = 4096;
/// The unit in which this memory is counted.
const PAGE_BYTES: usize = 4096;

/// An operation whose time limit runs, and for which `FileSystem::disconnect` waits.
#[derive(Debug)]
pub struct BegunOperation {
    pub(crate) under_way: Counted,
    pub(crate) deadline: Instant,
}

impl BegunOperation {
    /// Runs the work of the operation, and ends it.
    pub async fn run<F: Future>(self, work: F) -> F::Output {
        let output = operation::run(self.deadline, work).await;
        drop(self.under_way);
        output
    }

    /// Like `run`, for an operation that the next process repeats if it has an origin.
    pub async fn run_for<F: Future>(self, origin: Option<Arc<Origin>>, work: F) -> F::Output {
        let output = operation::run_new(self.deadline, origin, work).await;
        drop(self.under_way);
        output
    }
}

/// Which servers an operation waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Needs {
    /// Metadata servers only.
    Metadata,
    /// Storage nodes too.
    Storage(Route),
}

/// The right to run an operation or to hold memory, until it is dropped.
#[derive(Debug)]
pub struct Permit {
    _held: OwnedSemaphorePermit,
}

impl Permit {
    async fn of(semaphore: Arc<Semaphore>, count: u32) -> Self {
        let permits = semaphore.acquire_many_owned(count).await;
        let _held = permits.expect("these semaphores are never closed");
        Self { _held }
    }
}

/// The permits of each user for operations, so that one user cannot stop the others.
#[derive(Debug)]
pub(crate) struct UserLimits {
    pub(crate) under_way: Background,
    metadata: Arc<Budget>,
    storage: ThreadBudgets,
    reads: Arc<Semaphore>,
    own_reads: UserPermits,
    reads_of_threads: PerThread<Arc<Semaphore>>,
    pub(crate) parked: Arc<Budget>,
    data: Arc<Semaphore>,
    has_ended: AtomicBool,
}

impl UserLimits {
    /// Each user has `max` permits of each kind.
    pub(crate) fn new(max: usize) -> Self {
        let thread_max = max.min(scaled(THREAD_BYTES_MAX) / BYTES_OF_PERMIT);
        Self {
            under_way: Background::default(),
            metadata: Budget::for_each_user(max),
            storage: ThreadBudgets::new(Budget::for_each_user, max, thread_max),
            reads: Arc::new(Semaphore::new(scaled(READ_BYTES_MAX) / PAGE_BYTES)),
            own_reads: UserPermits::new(READ_BYTES_OWN / PAGE_BYTES),
            reads_of_threads: PerThread::default(),
            parked: Budget::for_each_user(PARKED_MAX),
            data: Arc::new(Semaphore::new(scaled(DATA_BYTES_MAX).div_ceil(PAGE_BYTES))),
            has_ended: AtomicBool::new(false),
        }
    }

    /// Waits for a permit of a user.
    pub(crate) async fn permit(&self, user: Tenant, needs: Needs) -> Portion {
        match needs {
            Needs::Metadata => self.metadata.take(user, Route::Any, 0, 1).await,
            Needs::Storage(route) => self.storage.take(user, route, 0, 1).await,
        }
    }

    /// Whether a user would get a permit without a wait.
    pub(crate) fn has_permit(&self, user: Tenant, needs: Needs) -> bool {
        match needs {
            Needs::Metadata => self.metadata.has_room(user, Route::Any),
            Needs::Storage(route) => self.storage.has_room(user, route),
        }
    }

    /// Whether operations of a user that need storage nodes have to wait for a permit.
    pub(crate) fn is_short(&self, user: Tenant) -> bool {
        self.storage.is_short(user)
    }

    /// Waits for memory for `bytes` that a program writes.
    pub(crate) async fn memory(&self, bytes: usize) -> Permit {
        Permit::of(self.data.clone(), pages(bytes, scaled(DATA_BYTES_MAX))).await
    }

    /// Waits for memory for `bytes` that a program of this user reads.
    pub(crate) async fn read_memory(&self, user: Tenant, bytes: usize) -> Permit {
        let pages = pages(bytes, READ_BYTES_OWN);
        let make = || Arc::new(Semaphore::new(scaled(THREAD_BYTES_MAX) / PAGE_BYTES));
        for reads in self
            .reads_of_threads
            .get(make)
            .into_iter()
            .chain([&self.reads])
        {
            if let Ok(_held) = reads.clone().try_acquire_many_owned(pages) {
                return Permit { _held };
            }
        }
        let shared = Permit::of(self.reads.clone(), pages);
        let own = Permit::of(self.own_reads.of(user), pages);
        tokio::select! {
            biased;
            permit = shared => permit,
            permit = own => permit,
        }
    }

    /// Counts an operation as under way until the result is dropped. `None` after `end`.
    pub(crate) fn begin(&self) -> Option<Counted> {
        let has_ended = self.has_ended.load(Ordering::Acquire);
        (!has_ended).then(|| self.under_way.count())
    }

    /// Refuses new operations from now on. Those under way continue.
    pub(crate) fn end(&self) {
        self.has_ended.store(true, Ordering::Release);
    }
}

/// The memory that a buffer for `bytes` takes, at most `max`.
fn pages(bytes: usize, max: usize) -> u32 {
    let pages = bytes.next_power_of_two().min(max).div_ceil(PAGE_BYTES);
    u32::try_from(pages).expect("the limits have fewer pages than a u32 counts")
}

/// See `UserPermits::of_threads`.
const OF_THREAD_MAX: usize = 4;

/// The same number of permits for each user. A user without free permits waits, and other users do
/// not.
#[derive(Debug)]
pub struct UserPermits {
    max: usize,
    users: Mutex<BTreeMap<Tenant, Arc<Semaphore>>>,
    /// A few more for each I/O thread, for which no user waits (protocol BA9).
    of_threads: PerThread<Arc<Semaphore>>,
}

impl UserPermits {
    /// Each user has `max` permits.
    pub fn new(max: usize) -> Self {
        Self {
            max,
            users: Mutex::default(),
            of_threads: PerThread::default(),
        }
    }

    /// Waits for a permit.
    pub async fn acquire(&self, user: Tenant) -> Permit {
        let own = self
            .of_threads
            .get(|| Arc::new(Semaphore::new(OF_THREAD_MAX)));
        match own.and_then(|it| it.clone().try_acquire_owned().ok()) {
            Some(_held) => Permit { _held },
            None => Permit::of(self.of(user), 1).await,
        }
    }

    fn of(&self, user: Tenant) -> Arc<Semaphore> {
        let mut users = self.users.lock();
        if let Some(permits) = users.get(&user) {
            return permits.clone();
        }
        // Users without operations are removed when another user comes.
        users.retain(|_, permits| Arc::strong_count(permits) > 1);
        let permits = Arc::new(Semaphore::new(self.max));
        users.insert(user, permits.clone());
        permits
    }
}

#[cfg(test)]
mod tests {
    use common::env::IoThreads;
    use futures::FutureExt;
    use tokio::task::unconstrained;
    use types::id::NodeId;

    use super::*;

    const STORAGE: Needs = Needs::Storage(Route::Any);

    #[tokio::test]
    async fn a_user_without_permits_leaves_those_of_others_and_of_the_other_kind() {
        let admission = UserLimits::new(2);
        let take = |user: u32, needs| admission.permit(user.into(), needs).now_or_never();
        let permits = [take(7, STORAGE), take(7, STORAGE)];
        assert!(permits.iter().all(Option::is_some));
        assert!(take(7, STORAGE).is_none());
        assert!(admission.is_short(7.into()) && !admission.is_short(8.into()));
        assert!(take(7, Needs::Metadata).is_some());
        assert!(take(8, STORAGE).is_some());
        // The permits of a user stay counted while other users come and go.
        assert!(take(9, STORAGE).is_some() && take(7, STORAGE).is_none());
        drop(permits);
        assert!(take(7, STORAGE).is_some());
        assert!(take(10, STORAGE).is_some());
    }

    /// Checks protocol HM7 and BA9.3.
    #[tokio::test]
    async fn reads_of_an_io_thread_that_wait_for_one_node_leave_memory_for_the_others() {
        let (admission, user) = (UserLimits::new(4096), 7.into());
        let read = |node| {
            let needs = Needs::Storage(Route::Reads(NodeId(node)));
            let permit = unconstrained(admission.permit(user, needs)).now_or_never()?;
            let memory = unconstrained(admission.read_memory(user, BYTES_OF_PERMIT));
            Some((permit, memory.now_or_never()?))
        };
        IoThreads::new(1, 1).enter(0, || {
            let stuck: Vec<_> = std::iter::from_fn(|| read(1)).collect();
            assert!(stuck.len() * BYTES_OF_PERMIT > THREAD_BYTES_MAX);
            assert!(read(2).is_some());
        });
    }

    #[tokio::test]
    async fn data_of_all_users_together_has_a_limit() {
        let admission = UserLimits::new(1);
        let take = |bytes| admission.memory(bytes).now_or_never();
        let most = take(DATA_BYTES_MAX - PAGE_BYTES);
        assert!(most.is_some() && take(1).is_none());
        drop(most);
        let half = take(DATA_BYTES_MAX / 2);
        assert!(half.is_some() && take(0).is_some() && take(1).is_some());
    }

    #[tokio::test]
    async fn reads_have_a_limit_and_each_user_has_a_part_of_its_own() {
        let admission = UserLimits::new(1);
        // Without this, tokio interrupts a task that takes many permits.
        let take =
            |user: u32| unconstrained(admission.read_memory(user.into(), 1 << 20)).now_or_never();
        let count = |user| std::iter::from_fn(|| take(user)).collect::<Vec<_>>();
        let first = count(7);
        assert_eq!(first.len(), (READ_BYTES_MAX + READ_BYTES_OWN) >> 20);
        assert_eq!(count(8).len(), READ_BYTES_OWN >> 20);
        drop(first);
        assert!(take(7).is_some());
    }
}
