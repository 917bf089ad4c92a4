//! Locks of files that no other client locks (protocol LE9). This client manages them, and no
//! server is asked.

use std::{pin::pin, sync::Arc};

use common::{backoff::Backoff, env::Mistake, trace};
use types::{
    id::InodeId,
    lock::{FileLock, MANAGED, MANAGER, RANGES_MAX},
    rpc::meta::LockChange,
    status::{Retry, Status, StatusCode},
    user::Identity,
};

use super::{
    ALL, Locks, OnConflict, PAUSE_MAX, PAUSE_MIN,
    table::{LocalLock, OwnerOnFile, Return, Right, Wanted},
};
use crate::{
    operation,
    reports::REPORT_PAUSE_MAX,
    tables::{
        handles::{FileHandle, HandleId},
        open_file::OpenFile,
    },
};

pub(crate) fn locked() -> Status {
    let message = "another program on this machine has a conflicting lock";
    Status::new(StatusCode::Locked, message)
}

pub(crate) fn too_many() -> Status {
    let message = format!("one owner cannot have more than {RANGES_MAX} locks on a file");
    Status::new(StatusCode::LockLimit, message)
}

impl Locks {
    /// Takes a lock without asking a server, if this client manages the locks of the file or can
    /// begin to. Returns false if it cannot.
    pub(crate) async fn lock_locally(
        self: &Arc<Self>,
        id: HandleId,
        handle: &FileHandle,
        holder: OwnerOnFile,
        lock: FileLock,
        on_conflict: OnConflict<'_>,
    ) -> Result<bool, Status> {
        let (locks, mut may_ask, mut until) = (&self.table, true, None);
        let mut has_waited = false;
        *handle.file.locked_at.lock() = self.ctx.env().now();
        loop {
            let mut released = pin!(locks.released.notified());
            released.as_mut().enable();
            match locks.lock_locally(holder, id, lock, self.right()) {
                LocalLock::Done => return Ok(true),
                LocalLock::TooMany => return Err(too_many()),
                LocalLock::Asks if may_ask => {
                    may_ask = false;
                    if !self.manage_locks(handle).await? {
                        return Ok(false);
                    }
                    continue;
                }
                LocalLock::Asks => return Ok(false),
                LocalLock::Unsure => {
                    let until =
                        *until.get_or_insert_with(|| self.ctx.env().now() + self.ctx.time_limit());
                    let asking = operation::run(until, self.ask_again(handle));
                    self.unless_cancelled(id, on_conflict, asking).await?;
                    continue;
                }
                LocalLock::InTheWay if matches!(on_conflict, OnConflict::Fail) => {
                    if std::mem::replace(&mut has_waited, true) {
                        return Err(locked());
                    }
                    self.ctx.until_released(holder.0).await;
                    continue;
                }
                LocalLock::InTheWay | LocalLock::Returning => {}
            }
            trace::waits_for_program();
            let waits = async {
                released.await;
                Ok(())
            };
            self.unless_cancelled(id, on_conflict, waits).await?;
        }
    }

    /// Asks for the right to manage the locks of a file. Returns whether this client has it.
    async fn manage_locks(self: &Arc<Self>, handle: &FileHandle) -> Result<bool, Status> {
        let (locks, inode) = (&self.table, handle.file.inode);
        if locks.has_lost_management(inode, self.ctx.losses()) {
            let lost = locks.end_managed(inode);
            self.release_locks_later(lost.into_iter().collect());
        }
        let is_possible = self.ctx.leases().are_granted();
        if !is_possible || !locks.ask_to_manage(inode, self.ctx.losses(), self.ctx.env().now()) {
            return Ok(false);
        }
        let term = self.ctx.leases().term();
        let asking = async {
            let change = LockChange::Lock(MANAGED);
            self.lock_requests
                .change_lock(&handle.identity, (inode, MANAGER), change)
                .await?;
            // Another client may have written under earlier locks.
            self.see_changes(handle).await
        };
        match operation::run(self.ctx.env().now() + self.ctx.time_limit(), asking).await {
            Ok(_) => {
                locks.manages(inode, term);
                Ok(true)
            }
            Err(status) if status.code == StatusCode::Locked => {
                locks.manages_not(inode, self.ctx.env().now());
                Ok(false)
            }
            Err(status) => {
                // The server may have agreed.
                let manager = locks.end_managed(inode);
                self.release_locks_later(manager.into_iter().collect());
                Err(status)
            }
        }
    }

    /// What has to be unchanged, so that this client still manages locks: `SessionClock::losses`
    /// and the term of its leases.
    pub(crate) fn right(&self) -> Right {
        let (session, now) = (
            self.ctx.client.mgmtd.session(),
            self.ctx.env().now_with_suspends(),
        );
        Right {
            term: session.certain(now).and(self.ctx.leases().term()),
            losses: session.losses(now),
        }
    }

    /// Asks whether this client still manages the locks of a file, after a new term has begun.
    async fn ask_again(self: &Arc<Self>, handle: &FileHandle) -> Result<(), Status> {
        let (locks, inode) = (&self.table, handle.file.inode);
        let (right, change) = (self.right(), LockChange::Lock(MANAGED));
        let asked = self
            .lock_requests
            .change_lock(&handle.identity, (inode, MANAGER), change);
        match asked.await {
            Ok(()) if right.term.is_some() => locks.manages(inode, right.term),
            Ok(()) => {
                // There are no leases any more, so the server has to manage the locks.
                self.return_locks(inode);
                self.ctx.env().sleep(PAUSE_MAX).await;
            }
            Err(status) if status.code == StatusCode::Locked => {
                locks.lose(inode, right, self.ctx.env().now());
            }
            Err(status) => return Err(status),
        }
        Ok(())
    }

    /// Waits while the locks of a file are being stored at the server.
    pub(crate) async fn until_returned(&self, inode: InodeId) {
        let locks = &self.table;
        loop {
            let mut released = pin!(locks.released.notified());
            released.as_mut().enable();
            if !locks.is_returning(inode) {
                return;
            }
            released.await;
        }
    }

    /// Another client needs a lock of a file whose locks this client may manage: stores them at the
    /// server, when the server knows what was written under them. Returns at once.
    pub(crate) fn return_locks(self: &Arc<Self>, inode: InodeId) {
        match self.table.wants_return(inode) {
            Wanted::Now => self.store_locks_later(inode, false),
            Wanted::Soon => {}
            Wanted::Never => self.release_locks_later(vec![(inode, MANAGER)]),
        }
    }

    /// `has_begun` is true if the previous process has begun to store them. The server may have
    /// given the right to another client by now.
    pub(crate) fn store_locks_later(self: &Arc<Self>, inode: InodeId, has_begun: bool) {
        let this = self.clone();
        let background = &self.ctx.background;
        background.start(self.ctx.env(), "return-locks", async move {
            this.store_locks(inode, has_begun).await;
        });
    }

    async fn store_locks(&self, inode: InodeId, has_begun: bool) {
        let (locks, file) = (&self.table, self.ctx.files.get(inode));
        if let Some(file) = &file {
            drop(file.resuming.read().await);
        }
        let mut backoff = Backoff::new(PAUSE_MAX, REPORT_PAUSE_MAX);
        loop {
            if let Some(file) = file.as_ref().filter(|_| !has_begun) {
                self.ctx.write_mapped_of(file.user(), inode).await;
                self.writes.until_visible(file).await;
            }
            // From now on, programs that change locks wait.
            if !has_begun {
                match locks.begin_return(inode) {
                    Return::Begun => {}
                    Return::Busy => {
                        self.ctx.env().sleep(PAUSE_MIN).await;
                        continue;
                    }
                    Return::Nothing => return,
                }
            }
            let deadline = self.ctx.env().now() + self.ctx.time_limit();
            let storing = operation::run(deadline, self.try_store_locks(inode, file.as_ref()));
            let stored = storing.await;
            if self.ctx.check_connected().is_err() {
                return;
            }
            let Err(status) = stored else { break };
            tracing::warn!(%inode, %status, "locks cannot be given to the metadata server yet");
            if !has_begun {
                locks.keep_managing(inode);
            }
            backoff.wait(self.ctx.env()).await;
        }
        // Until the outcome is known: the server may have given the right to another client.
        let manager = (inode, MANAGER);
        while let Err(status) = self
            .lock_requests
            .change_lock(&Identity::of_client(), manager, ALL)
            .await
        {
            if status.retry() == Retry::Never || self.ctx.check_connected().is_err() {
                break;
            }
            backoff.wait(self.ctx.env()).await;
        }
        locks.manages_not(inode, self.ctx.env().now());
    }

    async fn try_store_locks(
        &self,
        inode: InodeId,
        file: Option<&Arc<OpenFile>>,
    ) -> Result<(), Status> {
        let locks = &self.table;
        if let Some(file) = file.filter(|_| !self.ctx.env().makes_mistake(Mistake::ReturnEarly)) {
            // What was written since, also through mappings, under locks that are released by now.
            let mapped = self.collect_writes(file.user(), inode);
            operation::wait(self.ctx.env(), mapped).await?;
            self.writes.write_back(file).await?;
            let reported = self.reports.report_sent(file).await;
            if file.has_unreported() {
                reported?;
            }
        }
        let own = Identity::of_client();
        for (holder, lock) in locks.all(inode) {
            let change = LockChange::Lock(lock);
            // Before the request, because the server may store the lock although no reply arrives.
            locks.stored(holder);
            match self.lock_requests.change_lock(&own, holder, change).await {
                Ok(()) => {}
                Err(status) if status.retry() != Retry::Never => return Err(status),
                // The file was removed, or this client was cut off for so long that it has lost its
                // locks.
                Err(status) => tracing::debug!(%inode, %status, "a lock was not stored"),
            }
        }
        Ok(())
    }
}
