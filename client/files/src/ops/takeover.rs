//! What the next process of a mount calls to continue the work of the previous one (`takeover`).

use std::{
    collections::BTreeSet,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use types::id::InodeId;

use crate::{
    FileSystem,
    tables::{
        handles::{FileRecord, HandleId},
        open_file::OpenFile,
        unsettled::{HeldBack, LockedWrite},
    },
    takeover::Resumed,
};

impl FileSystem {
    /// Keeps the flags of an open file for the next process. Only the caller knows what they mean.
    pub fn set_open_flags(&self, handle: HandleId, flags: u64) {
        if let Ok(open) = self.ctx.handles.file(handle) {
            open.kept.set(FileRecord::FLAGS, flags);
        }
    }

    /// Takes over from the previous process whose handover is in the options of the client. Must be
    /// called once, on the runtime, and before anything else. `repeated` are the requests of the
    /// kernel that will be carried out again. `duplicates` are the handles of
    /// [`duplicate`](Self::duplicate) that are still used, each with the first handle of its file.
    ///
    /// Returns the open files and directories. Their requests have to wait for
    /// [`until_resumed`](Self::until_resumed).
    pub fn resume(
        &self,
        repeated: &BTreeSet<u64>,
        duplicates: &[(HandleId, HandleId)],
    ) -> Vec<Resumed> {
        self.parts.takeover.resume(repeated, duplicates)
    }

    /// The files that programs have locked.
    pub fn locked(&self) -> BTreeSet<InodeId> {
        self.ctx.lock_table.files()
    }

    /// Waits until an inode is taken over from the previous process, and is not held back. `None`
    /// if that is so.
    pub fn until_resumed(&self, inode: InodeId) -> Option<impl Future<Output = ()> + use<>> {
        let file = self
            .ctx
            .resuming
            .is_active()
            .then(|| self.ctx.files.get(inode))
            .flatten();
        let resuming = file
            .map(|it| it.resuming.clone())
            .filter(|it| it.try_read().is_err());
        let unsettled = (resuming.is_some() || self.ctx.unsettled.has(inode))
            .then(|| self.ctx.unsettled.clone())?;
        Some(async move {
            if let Some(resuming) = resuming {
                drop(resuming.read().await);
            }
            unsettled.until_settled(inode).await;
        })
    }

    /// Holds an inode back while a change of it goes on without its program (protocol HM6).
    pub fn hold_back(&self, inode: InodeId) -> HeldBack {
        self.ctx.unsettled.add(inode)
    }

    /// Keeps the locks of a file for a write that may still have to wait (protocol HM6). `None` if
    /// it has no lock. Such a write must take no permit, because an unlock waits for it with one.
    pub fn keep_locks(&self, inode: InodeId) -> Option<LockedWrite> {
        self.ctx
            .lock_table
            .has(inode)
            .then(|| self.ctx.unsettled.add_locked(inode))
    }

    /// Changes the number of registrations of an open file for the writes of rings.
    pub fn count_ring_writers(&self, inode: InodeId, change: isize) {
        if let Some(file) = self.ctx.files.get(inode) {
            file.ring_writers.fetch_add(change, Ordering::SeqCst);
        }
    }

    /// To be called before `flush`. The kernel closes the files of an ending program before its
    /// rings, which can still have writes. So no lock is passed on until these have ended too.
    pub fn keep_locks_for_rings(&self, inode: InodeId, is_ending: impl FnOnce() -> bool) {
        /// The rings of other programs do not end.
        const LIMIT: Duration = Duration::from_secs(5);
        let has_rings = |file: &Arc<OpenFile>| file.ring_writers.load(Ordering::SeqCst) > 0;
        if let Some(file) = self.ctx.files.get(inode).filter(has_rings)
            && let Some(locks) = self.keep_locks(inode)
            && is_ending()
        {
            let (env, end) = (self.env().clone(), self.env().now() + LIMIT);
            file.ring_exits.fetch_add(1, Ordering::SeqCst);
            self.env().spawn_detached("ring-exit", async move {
                while has_rings(&file) && env.now() < end {
                    env.sleep(Duration::from_millis(10)).await;
                }
                drop(locks);
                file.ring_exits.fetch_sub(1, Ordering::SeqCst);
            });
        }
    }

    /// Waits until everything is taken over from the previous process, whose buffers are not needed
    /// any more then.
    pub async fn all_resumed(&self) {
        self.parts.takeover.all_resumed().await
    }
}
