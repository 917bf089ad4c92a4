//! The requests that change locks at the metadata server. They wait for no buffer, so appends can
//! use them.

use std::{pin::pin, sync::Arc};

use types::{
    id::InodeId,
    lock::{BORDER_OWNER, MANAGER},
    rpc::meta::{LockChange, SetLock, SetLockRequest},
    status::Status,
    user::Identity,
};

use super::table::{LockTable, OwnerOnFile, Unlocking};
use crate::{context::Context, tables::under_way::Work};

/// Everything that can be locked.
pub(crate) const ALL: LockChange = LockChange::Unlock(0, u64::MAX);

/// The maximum number of attempts to release a lock. Each attempt lasts for the whole time limit of
/// a request.
const RELEASES_MAX: u32 = 10;

/// Sends changes of locks to the metadata server, without waiting for buffered data.
#[derive(Debug)]
pub(crate) struct LockRequests {
    pub(crate) ctx: Arc<Context>,
    pub(crate) table: Arc<LockTable>,
}

impl LockRequests {
    pub(crate) fn new(ctx: &Arc<Context>) -> Arc<Self> {
        Arc::new(Self {
            ctx: ctx.clone(),
            table: Arc::new(LockTable::new(&ctx.client.handover)),
        })
    }

    /// Releases the lock that an append of a previous process has left, unless another append has
    /// taken it over.
    pub(crate) async fn release_border(&self, holder: OwnerOnFile) {
        if self.table.begin_release(holder) {
            self.release(holder, ALL).await;
            self.table.ended(holder);
        }
    }

    /// Repeated until it succeeds, because other clients wait for a lock that is not released until
    /// this client ends.
    pub(crate) async fn release(&self, holder: OwnerOnFile, change: LockChange) {
        for _ in 0..RELEASES_MAX {
            let Err(status) = self
                .change_lock(&Identity::of_client(), holder, change)
                .await
            else {
                break;
            };
            tracing::warn!(inode = %holder.0, %status, "cannot release a lock yet");
        }
    }

    pub(crate) fn change_lock(
        &self,
        identity: &Identity,
        holder: OwnerOnFile,
        change: LockChange,
    ) -> impl Future<Output = Result<(), Status>> {
        self.set_lock(identity, holder, change, false)
    }

    pub(crate) async fn set_lock(
        &self,
        identity: &Identity,
        (inode, owner): OwnerOnFile,
        change: LockChange,
        is_last_attempt: bool,
    ) -> Result<(), Status> {
        if matches!(change, LockChange::Unlock(..)) && owner != BORDER_OWNER {
            crate::operation::wait(self.ctx.env(), self.until_changes_end(inode)).await?;
        }
        let is_of_program = owner != MANAGER && owner != BORDER_OWNER;
        let _unlocking = match change {
            // Otherwise the lock could be stored after its release.
            LockChange::Unlock(..) if is_of_program => Some(self.begin_unlock(inode).await),
            _ => None,
        };
        let request = SetLockRequest {
            inode,
            owner,
            change,
            is_last_attempt,
        };
        let ask = || self.ctx.ask_owner::<SetLock>(identity, inode, &request);
        if let LockChange::Unlock(first, last) = change {
            ask().await?;
            self.table.released((inode, owner), first, last);
            return Ok(());
        }
        // A new record must not hide that an old one is gone, and a stored answer can be about a
        // lock that has ended since (protocol HM4).
        loop {
            let before = self.ctx.certain();
            let in_time = || {
                self.ctx
                    .certain()
                    .map_or_else(|| self.ctx.deadline().map(drop), |_| Ok(()))
            };
            self.ctx.while_certain(in_time, pin!(ask())).await?;
            if before.is_some() && before == self.ctx.certain() {
                return Ok(());
            }
        }
    }

    /// The write of a ring or of a killed program must not come after the next holder (protocol
    /// HM6).
    async fn until_changes_end(&self, inode: InodeId) {
        self.ctx
            .under_way
            .until_earlier_end(Work::RingWrite, inode)
            .await;
        if let Some(file) = self.ctx.files.get(inode) {
            drop(file.truncation.write().await);
        }
        self.ctx.under_way.until_none(Work::Abandoned, inode).await;
    }

    /// Waits until the locks of a file are not being stored, and notes that a program releases one
    /// of them.
    pub(super) async fn begin_unlock(&self, inode: InodeId) -> Unlocking<'_> {
        let locks = &self.table;
        loop {
            let mut released = pin!(locks.released.notified());
            released.as_mut().enable();
            if let Some(unlocking) = locks.begin_unlock(inode) {
                return unlocking;
            }
            released.await;
        }
    }
}
