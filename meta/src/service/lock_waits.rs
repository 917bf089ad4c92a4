//! Clients that wait until a lock is free (protocol N9). They are told when it may be, and then ask
//! for the lock. Waiting takes no lock, so a client that no longer waits leaves nothing behind.
//!
//! A server knows only of the locks that are released through it. Clients send all requests for the
//! locks of a file to the same server while it is alive. For all other cases, the store is checked
//! again after a while.

use std::{
    collections::{BTreeMap, BTreeSet},
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use common::{env::Instant, sync::Mutex};
use kv::{Kv as _, ReadMode, Transaction};
use net::Router;
use tokio::sync::Notify;
use types::{
    id::{ClientId, InodeId},
    lease::TERM,
    lock::{BORDER, BORDER_OWNER, FileLock, LockMode, MANAGER, OwnedLocks},
    rpc::{
        Caller,
        meta::{AwaitLock, GetLock, GetLockRequest, LockChange, SetLock, SetLockRequest},
    },
    status::Status,
};

use super::Namespace;
use crate::{
    error::MetaError,
    store::{self, lock::LockHolder},
};

/// The longest time that a request waits. Clients repeat it.
const WAIT_MAX: Duration = Duration::from_secs(5);
/// How often the store is checked if no lock is released here.
const CHECK_EVERY: Duration = Duration::from_secs(1);
/// How long a request waits for a client that manages the locks of a file: as long as such a client
/// may need to get a new term.
const MANAGER_WAIT: Duration = TERM;
/// How often that client is asked.
const TELL_EVERY: Duration = Duration::from_millis(500);
/// After a client was told that a lock is free, the others are told this much later. By then it has
/// usually taken the lock, and the others continue to wait.
const HEAD_START: Duration = Duration::from_millis(2);
/// The lock for a border ends after so many checks without a renewal.
const UNRENEWED_CHECKS_MAX: u32 = 5;

/// The requests that wait at this server until a lock may be free, by file.
#[derive(Debug, Default)]
pub(crate) struct LockWaits(Mutex<BTreeMap<InodeId, Arc<Waiting>>>);

/// Those who wait for locks of one file.
#[derive(Debug, Default)]
struct Waiting {
    /// Their number. Changed only while the map is locked.
    count: AtomicUsize,
    released: Notify,
    /// Locked by the request that checks whether its lock is free.
    checking: Arc<tokio::sync::Mutex<()>>,
    /// Locked by the request that gets the lock for the border next.
    border: tokio::sync::Mutex<()>,
}

/// One of those who wait. The last one removes the entry.
struct Waiter<'a> {
    waits: &'a LockWaits,
    inode: InodeId,
    waiting: Arc<Waiting>,
}

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        let mut inodes = self.waits.0.lock();
        if self.waiting.count.fetch_sub(1, Ordering::Relaxed) == 1 {
            inodes.remove(&self.inode);
        }
    }
}

impl LockWaits {
    fn enter(&self, inode: InodeId) -> Waiter<'_> {
        let mut inodes = self.0.lock();
        let waiting = inodes.entry(inode).or_default().clone();
        waiting.count.fetch_add(1, Ordering::Relaxed);
        Waiter {
            waits: self,
            inode,
            waiting,
        }
    }

    /// Notes that locks of a file were released.
    pub(crate) fn released(&self, inode: InodeId) {
        if let Some(waiting) = self.0.lock().get(&inode) {
            waiting.released.notify_waiters();
        }
    }
}

impl Namespace {
    /// Takes or releases a lock.
    ///
    /// # Errors
    /// The error of the operation.
    pub async fn set_lock(
        &self,
        caller: &Caller,
        deadline: Instant,
        request: &SetLockRequest,
    ) -> Result<(), MetaError> {
        if (request.owner, request.change) == (BORDER_OWNER, LockChange::Lock(BORDER)) {
            return Box::pin(self.lock_border(caller, deadline, request)).await;
        }
        let mut asked = BTreeSet::from([caller.client]);
        while let Err(error) = self.run::<SetLock>(caller, deadline, request).await {
            let is_freed = match error {
                MetaError::Locked { inode, client }
                    if request.is_last_attempt && asked.insert(client) =>
                {
                    self.ask_for_unused(vec![(client, inode)], deadline).await?
                }
                _ => false,
            };
            if !is_freed {
                return Err(self
                    .make_final::<SetLock>(caller, deadline, request, error)
                    .await);
            }
        }
        // A shared lock may have replaced an exclusive one.
        let is_exclusive =
            matches!(request.change, LockChange::Lock(lock) if lock.mode == LockMode::Exclusive);
        if !is_exclusive {
            self.lock_waits.released(request.inode);
        }
        Ok(())
    }

    /// Takes or renews the lock for the border of two chunks (protocol HI10). Requests wait in a
    /// queue. Otherwise a client that appends all the time would take the lock again before the
    /// others learn that it was free.
    async fn lock_border(
        &self,
        caller: &Caller,
        deadline: Instant,
        request: &SetLockRequest,
    ) -> Result<(), MetaError> {
        let (until, waiter) = (
            self.end_of_wait(deadline),
            self.lock_waits.enter(request.inode),
        );
        let holder = LockHolder {
            inode: request.inode,
            client: caller.client,
            owner: BORDER_OWNER,
        };
        let mut turn = waiter.waiting.border.try_lock().ok();
        if turn.is_none() {
            // A renewal must not wait.
            let held = store::lock::load(&mut *self.kv.begin(), holder).await?;
            if held.ranges().is_empty() {
                turn = self
                    .env
                    .timeout_at(until, waiter.waiting.border.lock())
                    .await
                    .ok();
            }
        }
        let mut next_check = self.env.now() + CHECK_EVERY;
        loop {
            let mut released = pin!(waiter.waiting.released.notified());
            released.as_mut().enable();
            match self.run::<SetLock>(caller, deadline, request).await {
                Err(MetaError::Locked { .. }) if turn.is_some() && self.env.now() < until => {}
                Err(error) => {
                    return Err(self
                        .make_final::<SetLock>(caller, deadline, request, error)
                        .await);
                }
                Ok(()) => return Ok(()),
            }
            let _released = self.env.timeout_at(next_check, released).await.is_ok();
            if self.env.now() >= next_check {
                self.run_own(deadline, move |txn, _| Box::pin(age_border(txn, holder)))
                    .await?;
                next_check = self.env.now() + CHECK_EVERY;
            }
        }
    }

    /// Until when a request may wait, so that the reply arrives before the deadline of its client.
    fn end_of_wait(&self, deadline: Instant) -> Instant {
        let now = self.env.now();
        now + WAIT_MAX.min(deadline.saturating_duration_since(now) / 2)
    }

    /// Asks the client that manages the locks of a file to store them here. Returns false if it
    /// does not do this in time.
    ///
    /// # Errors
    /// When the store fails.
    pub(super) async fn ask_for_locks(
        &self,
        inode: InodeId,
        client: ClientId,
        deadline: Instant,
    ) -> Result<bool, MetaError> {
        let until = (self.env.now() + MANAGER_WAIT).min(deadline);
        let waiter = self.lock_waits.enter(inode);
        let manager = LockHolder {
            inode,
            client,
            owner: MANAGER,
        };
        loop {
            let mut released = pin!(waiter.waiting.released.notified());
            released.as_mut().enable();
            let mut txn = self.kv.begin();
            let managed = store::lock::load(&mut *txn, manager).await?;
            drop(txn);
            if managed.ranges().is_empty() {
                return Ok(true);
            }
            if self.env.now() >= until {
                return Ok(false);
            }
            // Again each time: the client may have been cut off, or its process may have died.
            let next = (self.env.now() + TELL_EVERY).min(until);
            self.ask_to_store_locks(client, inode, next).await?;
            let _released = self.env.timeout_at(next, released).await.is_ok();
        }
    }

    /// Waits until no other owner has a lock that conflicts with the requested one. Returns false
    /// if that takes too long.
    ///
    /// # Errors
    /// When the store fails.
    pub async fn await_lock(
        &self,
        caller: &Caller,
        deadline: Instant,
        request: &GetLockRequest,
    ) -> Result<bool, MetaError> {
        let until = self.end_of_wait(deadline);
        let waiter = self.lock_waits.enter(request.inode);
        loop {
            let mut released = pin!(waiter.waiting.released.notified());
            released.as_mut().enable();
            let checking = waiter.waiting.checking.clone().lock_owned().await;
            let found = self.run::<GetLock>(caller, deadline, request).await?;
            if found.is_none() {
                let env = self.env.clone();
                self.env.spawn_detached("lock-head-start", async move {
                    env.sleep(HEAD_START).await;
                    drop(checking);
                });
                return Ok(true);
            }
            drop(checking);
            if self.env.now() >= until {
                return Ok(false);
            }
            let next = (self.env.now() + CHECK_EVERY).min(until);
            let _released = self.env.timeout_at(next, released).await.is_ok();
        }
    }
}

/// Counts one more check in the lock for a border that `waiter` wants, or ends that lock. Each
/// check is a commit, so the time does not count in which no renewal could have been committed
/// either.
async fn age_border(txn: &mut dyn Transaction, waiter: LockHolder) -> Result<(), MetaError> {
    let found = store::lock::in_the_way(txn, waiter, &BORDER, ReadMode::Serializable).await?;
    if let Some((holder, lock)) = found.filter(|(it, _)| it.owner == BORDER_OWNER) {
        let mut locks = OwnedLocks::default();
        if lock.pid < UNRENEWED_CHECKS_MAX {
            locks.lock(FileLock {
                pid: lock.pid + 1,
                ..lock
            });
        }
        store::lock::store(txn, holder, &locks);
    }
    Ok(())
}

/// The requests for locks that others may wait for.
pub(crate) fn routes(namespace: &Arc<Namespace>) -> Router<Arc<Namespace>> {
    Router::with_state(namespace)
        .on::<SetLock, _>(async |namespace, request, incoming| {
            let (caller, deadline) = (&incoming.caller, incoming.deadline);
            let set = namespace.set_lock(caller, deadline, &request).await;
            set.map_err(Status::from)
        })
        .on::<AwaitLock, _>(async |namespace, request, incoming| {
            let (caller, deadline) = (&incoming.caller, incoming.deadline);
            let free = namespace.await_lock(caller, deadline, &request).await;
            free.map_err(Status::from)
        })
}
