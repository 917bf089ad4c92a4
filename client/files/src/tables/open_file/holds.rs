//! Sessions that keep removed files while they are open here (protocol N6).

use types::id::InodeId;

use super::{HeldSession, OpenFiles};

impl OpenFiles {
    /// The files that programs have open here. `None` if there are more than `max`.
    pub(crate) fn ids(&self, max: usize) -> Option<Vec<InodeId>> {
        let mut open = Vec::new();
        for shard in self.files.all() {
            let files = shard.lock();
            let of_shard = files.iter().filter(|(_, slot)| slot.file.is_open());
            open.extend(of_shard.take(max + 1).map(|(inode, _)| *inode));
            if open.len() > max {
                return None;
            }
        }
        open.sort_unstable();
        Some(open)
    }

    /// The first of these files that a program has open here.
    pub(crate) fn first_open(&self, mut inodes: impl Iterator<Item = InodeId>) -> Option<InodeId> {
        inodes.find(|inode| {
            let files = self.files.of(inode.0).lock();
            files.get(inode).is_some_and(|slot| slot.file.is_open())
        })
    }

    /// Whether a program has a file of the snapshot with this top open here.
    pub(crate) fn has_open_in(&self, top: InodeId) -> bool {
        self.has_any(|file| file.inode.snapshot_top() == Some(top) && file.is_open())
    }

    /// Adds a session that ends after the last use of the file: `release` returns it.
    ///
    /// # Errors
    /// Returns the session if the file is no longer open.
    pub(crate) fn hold(&self, inode: InodeId, session: HeldSession) -> Result<(), HeldSession> {
        match self.files.of(inode.0).lock().get(&inode) {
            Some(slot) => {
                slot.file.holds.lock().push(session);
                Ok(())
            }
            None => Err(session),
        }
    }
}
