//! The table of all files that are open in this process.

use std::sync::Arc;

use common::{
    env::Instant,
    sync::{Mutex, Sharded},
};
use handover::Handover;
use rustc_hash::FxHashMap;
use types::{id::InodeId, inode::Inode};

use super::{HeldSession, OpenFile};
use crate::cache::{Cache, shrink_sparse};

/// All files that are open here.
#[derive(Debug)]
pub(crate) struct OpenFiles {
    pub(super) files: Sharded<Mutex<FxHashMap<InodeId, Slot>>>,
    cache: Arc<Cache>,
    handover: Handover,
}

#[derive(Debug)]
pub(super) struct Slot {
    pub(super) file: Arc<OpenFile>,
    references: u64,
}

impl OpenFiles {
    pub(crate) fn new(cache: &Arc<Cache>, handover: &Handover) -> Self {
        Self {
            files: Sharded::default(),
            cache: cache.clone(),
            handover: handover.clone(),
        }
    }

    /// Counts one more use of the file. `None` when the inode is no file.
    pub(crate) fn acquire(&self, inode: &Inode, now: Instant) -> Option<Arc<OpenFile>> {
        let layout = inode.layout()?;
        let mut files = self.files.of(inode.id.0).lock();
        let slot = files.entry(inode.id).or_insert_with(|| Slot {
            file: Arc::new(OpenFile::new(
                inode,
                layout.clone(),
                self.cache.open(inode, &self.handover),
                now,
            )),
            references: 0,
        });
        // A new one has these attributes already.
        if slot.references > 0 {
            slot.file.learn(inode);
        }
        slot.references += 1;
        Some(slot.file.clone())
    }

    /// Ends one use of the file. After the last, returns the sessions that held its content.
    pub(crate) fn release(&self, inode: InodeId) -> Vec<HeldSession> {
        let mut files = self.files.of(inode.0).lock();
        let Some(slot) = files.get_mut(&inode) else {
            return Vec::new();
        };
        slot.references -= 1;
        if slot.references > 0 {
            return Vec::new();
        }
        let held = std::mem::take(&mut *slot.file.holds.lock());
        files.remove(&inode);
        shrink_sparse(&mut files);
        self.cache.close(inode);
        held
    }

    pub(crate) fn get(&self, inode: InodeId) -> Option<Arc<OpenFile>> {
        self.files
            .of(inode.0)
            .lock()
            .get(&inode)
            .map(|slot| slot.file.clone())
    }

    pub(crate) fn all(&self) -> Vec<Arc<OpenFile>> {
        self.matching(|_| true)
    }

    /// Whether no file is open here.
    #[cfg(test)]
    pub(crate) fn is_empty(&self) -> bool {
        !self.has_any(|_| true)
    }

    /// Whether there are writes that other clients cannot see completely.
    pub(crate) fn are_dirty(&self) -> bool {
        self.has_any(OpenFile::is_dirty)
    }

    pub(super) fn has_any(&self, holds: impl Fn(&OpenFile) -> bool) -> bool {
        let mut shards = self.files.all();
        shards.any(|shard| shard.lock().values().any(|slot| holds(&slot.file)))
    }

    /// The files for which a condition holds.
    pub(crate) fn matching(&self, holds: impl Fn(&OpenFile) -> bool) -> Vec<Arc<OpenFile>> {
        let mut found = Vec::new();
        for shard in self.files.all() {
            let files = shard.lock();
            let all = files.values().map(|slot| &slot.file);
            found.extend(all.filter(|file| holds(file)).cloned());
        }
        found.sort_unstable_by_key(|file| file.inode);
        found
    }
}
