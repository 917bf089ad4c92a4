//! What the next process of a mount calls to continue the work of the previous one (`takeover`).

use std::collections::BTreeSet;

use types::id::InodeId;

use crate::{
    FileSystem,
    tables::handles::{FileRecord, HandleId},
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

    /// Waits until an inode is taken over from the previous process. `None` if it is.
    pub fn until_resumed(&self, inode: InodeId) -> Option<impl Future<Output = ()> + use<>> {
        if !self.ctx.resuming.is_active() {
            return None;
        }
        let resuming = self.ctx.files.get(inode)?.resuming.clone();
        if resuming.try_read().is_ok() {
            return None;
        }
        Some(async move { drop(resuming.read().await) })
    }

    /// Waits until everything is taken over from the previous process, whose buffers are not needed
    /// any more then.
    pub async fn all_resumed(&self) {
        self.parts.takeover.all_resumed().await
    }
}
