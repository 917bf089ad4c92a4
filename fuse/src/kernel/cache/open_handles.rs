//! What the mount knows of the files and directories that the kernel has open.

use std::{
    collections::{BTreeSet, hash_map::Entry},
    ops::Range,
};

use common::{
    env::Instant,
    sync::{Mutex, Sharded},
};
use files::{ContentStamp, HandleId};
use rustc_hash::FxHashMap;
use types::id::InodeId;

use super::length_record::LengthRecord;
use crate::kernel::length::Use;

/// The open files and directories.
#[derive(Debug, Default)]
pub(super) struct OpenHandles {
    handles: Sharded<Mutex<FxHashMap<HandleId, OpenState>>>,
    files: Sharded<Mutex<FxHashMap<InodeId, OpenFile>>>,
}

/// What the handles of one file have in common.
#[derive(Debug, Default)]
pub(super) struct OpenFile {
    handles: usize,
    /// How many of them write through the kernel's cache.
    cached_writers: usize,
    pub(super) record: Option<LengthRecord>,
    /// See `PendingWrite`.
    pub(super) pending: Vec<Range<u64>>,
}

impl OpenHandles {
    pub(super) fn add(&self, handle: HandleId, state: OpenState) {
        self.handles.of(handle.0).lock().insert(handle, state);
        if let Some(inode) = state.file {
            let mut files = self.files.of(inode.0).lock();
            let file = files.entry(inode).or_default();
            file.handles += 1;
            file.cached_writers += usize::from(state.writes_through_cache());
        }
    }

    pub(super) fn remove(&self, handle: HandleId) -> Option<OpenState> {
        let state = self.handles.of(handle.0).lock().remove(&handle)?;
        if let Some(inode) = state.file
            && let Entry::Occupied(mut entry) = self.files.of(inode.0).lock().entry(inode)
        {
            let file = entry.get_mut();
            file.handles -= 1;
            file.cached_writers -= usize::from(state.writes_through_cache());
            if file.handles == 0 {
                entry.remove();
            }
        }
        Some(state)
    }

    /// `None` if the handle is not open.
    pub(super) fn with_handle<T>(
        &self,
        handle: HandleId,
        work: impl FnOnce(&mut OpenState) -> T,
    ) -> Option<T> {
        self.handles.of(handle.0).lock().get_mut(&handle).map(work)
    }

    /// `None` if the file is not open.
    pub(super) fn with_file<T>(
        &self,
        inode: InodeId,
        work: impl FnOnce(&mut OpenFile) -> T,
    ) -> Option<T> {
        self.files.of(inode.0).lock().get_mut(&inode).map(work)
    }

    pub(super) fn use_of(&self, inode: InodeId) -> Use {
        match self.with_file(inode, |file| file.cached_writers) {
            Some(1..) => Use::Written,
            Some(0) => Use::Open,
            None => Use::Closed,
        }
    }

    /// The threads that have opened a file to write through the kernel's cache.
    pub(super) fn writing_openers(&self, inode: InodeId) -> BTreeSet<u32> {
        let is_writer = |it: &&OpenState| it.file == Some(inode) && it.writes_through_cache();
        let mut openers = BTreeSet::new();
        for shard in self.handles.all() {
            openers.extend(shard.lock().values().filter(is_writer).map(|it| it.opener));
        }
        openers
    }
}

/// What the mount knows of an open file or directory, beyond the file layer.
#[derive(Clone, Copy, Debug)]
pub(super) struct OpenState {
    /// The thread that has opened the file, or 0 if it is unknown.
    pub(super) opener: u32,
    pub(super) opened: Instant,
    /// `None` for a directory.
    pub(super) file: Option<InodeId>,
    /// It is open for writing.
    pub(super) writes: bool,
    /// Set when programs can map it for writing.
    pub(super) maps: Option<InodeId>,
    /// Reads and writes bypass the kernel's cache.
    pub(super) is_direct: bool,
    /// Set when the kernel drops the pages of the file before open(2) returns: the content with
    /// which the file was opened. Taken at the first read, because a read proves that open(2) has
    /// returned.
    pub(super) drops_pages: Option<ContentStamp>,
}

impl OpenState {
    fn writes_through_cache(&self) -> bool {
        self.writes && !self.is_direct
    }
}
