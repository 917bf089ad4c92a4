//! The versions that a follower has committed and its head perhaps has not (protocol D2, W7).
//! `confirm` asks the head about them.

use std::{collections::BTreeMap, ops::RangeInclusive};

use common::sync::Mutex;
use tokio::sync::Notify;
use types::{chunk::ChunkId, id::InodeId, version::ChunkVersion};

/// The versions that a target has committed and its head perhaps has not.
#[derive(Debug, Default)]
pub(crate) struct Unconfirmed {
    versions: Mutex<BTreeMap<ChunkId, ChunkVersion>>,
    added: Notify,
}

impl Unconfirmed {
    /// Called before the version is committed, so that no reader sees the version without this
    /// entry.
    pub(crate) fn add(&self, chunk: ChunkId, version: ChunkVersion) {
        let mut versions = self.versions.lock();
        let is_first = versions.is_empty();
        versions.insert(chunk, version);
        drop(versions);
        if is_first {
            self.added.notify_one();
        }
    }

    pub(crate) fn contains(&self, chunk: ChunkId) -> bool {
        self.versions.lock().contains_key(&chunk)
    }

    pub(crate) fn contains_file(&self, inode: InodeId) -> bool {
        let versions = self.versions.lock();
        versions.range(of_inodes(inode, inode)).next().is_some()
    }

    pub(crate) fn clear(&self) {
        self.versions.lock().clear();
    }

    /// The target holds nothing of the chunk any more.
    pub(crate) fn forget(&self, chunk: ChunkId) {
        self.versions.lock().remove(&chunk);
    }

    /// Waits until there is a version. Only one task may wait.
    pub(crate) async fn until_any(&self) {
        while self.versions.lock().is_empty() {
            self.added.notified().await;
        }
    }

    /// The first of these that is still unconfirmed.
    pub(crate) fn first_left<'a>(
        &self,
        open: &'a [(ChunkId, ChunkVersion)],
    ) -> Option<&'a (ChunkId, ChunkVersion)> {
        let versions = self.versions.lock();
        let mut open = open.iter();
        open.find(|(chunk, version)| versions.get(chunk) == Some(version))
    }

    /// Whether some of these are confirmed or replaced by now.
    pub(crate) fn is_any_gone(&self, open: &[(ChunkId, ChunkVersion)]) -> bool {
        let versions = self.versions.lock();
        let mut open = open.iter();
        open.any(|(chunk, version)| versions.get(chunk) != Some(version))
    }

    /// The head has committed this version of the chunk.
    pub(crate) fn confirm(&self, chunk: ChunkId, committed: ChunkVersion) {
        let mut versions = self.versions.lock();
        if versions.get(&chunk).is_some_and(|held| *held <= committed) {
            versions.remove(&chunk);
        }
    }

    pub(crate) fn list(&self, range: RangeInclusive<ChunkId>) -> Vec<(ChunkId, ChunkVersion)> {
        let versions = self.versions.lock();
        let listed = versions.range(range);
        listed.map(|(chunk, version)| (*chunk, *version)).collect()
    }
}

/// Every possible chunk.
pub(crate) fn all() -> RangeInclusive<ChunkId> {
    of_inodes(InodeId(0), InodeId(u64::MAX))
}

/// The chunks of these files.
pub(crate) fn of_inodes(first: InodeId, last: InodeId) -> RangeInclusive<ChunkId> {
    let chunk = |inode, index| ChunkId { inode, index };
    chunk(first, 0)..=chunk(last, u32::MAX)
}
