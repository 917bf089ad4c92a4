//! What the next process of a mount calls to continue the work of the previous one (`takeover`).

use std::{collections::BTreeSet, sync::Arc};

use types::id::InodeId;

use crate::{
    FileSystem,
    tables::{
        handles::{FileRecord, HandleId},
        under_way::{Work, WorkGuard},
        write_rings::WriteRings,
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
        self.parts.locks.table.files()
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
        let under_way = (resuming.is_some() || self.ctx.under_way.has(Work::Abandoned, inode))
            .then(|| self.ctx.under_way.clone())?;
        Some(async move {
            if let Some(resuming) = resuming {
                drop(resuming.read().await);
            }
            under_way.until_none(Work::Abandoned, inode).await;
        })
    }

    /// Holds an inode back while a change of it goes on without its program (protocol HM6).
    pub fn hold_back(&self, inode: InodeId) -> WorkGuard {
        self.ctx.under_way.begin(Work::Abandoned, inode)
    }

    /// Keeps the locks of a file for a write that was taken from a ring (protocol HM6).
    pub fn keep_locks(&self, inode: InodeId) -> WorkGuard {
        self.ctx.under_way.begin(Work::RingWrite, inode)
    }

    /// From now on, no lock of an open file is passed on before the writes in these rings.
    pub fn add_write_rings(&self, inode: InodeId, added: &Arc<WriteRings>) {
        if let Some(file) = self.ctx.files.get(inode) {
            let (mut rings, added) = (file.rings.lock(), Arc::downgrade(added));
            rings.retain(|it| it.strong_count() > 0 && !it.ptr_eq(&added));
            rings.push(added);
        }
    }

    /// Waits until everything is taken over from the previous process, whose buffers are not needed
    /// any more then.
    pub async fn all_resumed(&self) {
        self.parts.takeover.all_resumed().await
    }
}
