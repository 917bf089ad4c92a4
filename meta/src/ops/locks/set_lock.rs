//! fcntl(F_SETLK) and flock: takes or releases an advisory lock (protocol N9).
//!
//! Requests never wait for a lock: a client that wants one asks again. They wait for a moment for a
//! client that manages the locks of the file (protocol LE9). Successes are recorded. Otherwise a
//! delayed copy of a request could take the lock again after its owner had released it, and the
//! lock would stay until the client's session ends. Refusals are not recorded, because waiting
//! clients get many of them. So a delayed copy of a refused request, whose connection has broken,
//! may still take the lock.

use async_trait::async_trait;
use kv::{ReadMode, Transaction};
use types::{
    id::InodeId,
    inode::{Inode, InodeFlags},
    lock::{FileLock, MANAGER, RANGES_MAX},
    rpc::meta::{LockChange, SetLock, SetLockRequest},
    user::Identity,
};

use crate::{
    error::{MetaError, Need},
    operation::{Context, Operation},
    rules::permission::{self, Access},
    store::{self, lock::LockHolder},
};

#[async_trait]
impl Operation for SetLock {
    const RECORDED: bool = true;

    async fn run(
        txn: &mut dyn Transaction,
        ctx: &Context<'_>,
        request: &SetLockRequest,
    ) -> Result<(), MetaError> {
        let holder = LockHolder {
            inode: request.inode,
            client: ctx.caller.client,
            owner: request.owner,
        };
        let (first, last) = match request.change {
            LockChange::Unlock(first, last) => (first, last),
            LockChange::Lock(lock) => (lock.first, lock.last),
        };
        if first > last {
            return Err(MetaError::InvalidArgument {
                reason: "the locked range ends before it starts",
            });
        }
        let mut locks = store::lock::load(txn, holder).await?;
        match request.change {
            LockChange::Unlock(..) => locks.unlock(first, last),
            LockChange::Lock(lock) => {
                let inode = store::inode::require(txn, request.inode, ReadMode::Snapshot).await?;
                check_access(ctx.identity(), &inode)?;
                let mode = ReadMode::Serializable;
                if let Some((other, _)) = in_the_way(txn, ctx, holder, &lock, mode).await? {
                    let (inode, client) = (inode.id, other.client);
                    return Err(MetaError::Locked { inode, client });
                }
                if !inode.has_locks() && inode.id.source().is_none() {
                    mark(txn, inode.id).await?;
                }
                locks.lock(lock);
            }
        }
        if locks.ranges().len() > RANGES_MAX {
            return Err(MetaError::LockLimit {
                inode: request.inode,
                max: RANGES_MAX,
            });
        }
        store::lock::store(txn, holder, &locks);
        Ok(())
    }
}

/// A lock of another holder that conflicts with `lock`. A client that manages the locks of the file
/// is first asked to store them.
pub(crate) async fn in_the_way(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    holder: LockHolder,
    lock: &FileLock,
    mode: ReadMode,
) -> Result<Option<(LockHolder, FileLock)>, MetaError> {
    let found = store::lock::in_the_way(txn, holder, lock, mode).await?;
    if let Some((other, _)) = &found
        && other.client != holder.client
        && !ctx.locks_are_kept
    {
        // The stored lock of a program may be older than those that its client manages.
        let manager = LockHolder {
            owner: MANAGER,
            ..*other
        };
        if !store::lock::load(txn, manager).await?.ranges().is_empty() {
            return Err(MetaError::Needs(Need::Locks {
                inode: manager.inode,
                client: manager.client,
            }));
        }
    }
    Ok(found)
}

/// Marks the inode with its first lock, so that its removal also clears locks.
async fn mark(txn: &mut dyn Transaction, inode: InodeId) -> Result<(), MetaError> {
    let mut inode = store::inode::require(txn, inode, ReadMode::Serializable).await?;
    inode.flags.set(InodeFlags::HAS_LOCKS, true);
    store::inode::store(txn, &inode);
    Ok(())
}

/// A user who could open the file in any mode may lock it, as in flock(2). So may the file's owner,
/// even after removing all permissions.
fn check_access(who: &Identity, inode: &Inode) -> Result<(), MetaError> {
    if who.uid == inode.uid || permission::check(who, inode, Access::WRITE).is_ok() {
        return Ok(());
    }
    permission::check(who, inode, Access::READ)
}
