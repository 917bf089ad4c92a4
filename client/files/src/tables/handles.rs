//! Handles: the numbers of open files and directories. Numbers are never used twice, also not by
//! the next process of this process, which finds the open files and directories in records
//! (`FileRecord`, `DirectoryRecord`).

use std::{
    fmt, iter, ptr,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering},
    },
};

/// What an open file is used for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Access {
    /// Reading.
    Read,
    /// Writing.
    Write,
    /// Both.
    ReadWrite,
    /// Running it as a program. This is reading, but needs the right to execute and not the right
    /// to read. The caller has checked it.
    Execute,
}

impl Access {
    /// Whether the file can be written.
    pub fn writes(self) -> bool {
        matches!(self, Self::Write | Self::ReadWrite)
    }

    /// Whether the right to read is needed.
    pub fn reads(self) -> bool {
        matches!(self, Self::Read | Self::ReadWrite)
    }
}

use client::unique_id;
use common::{
    env::Instant,
    sync::{Mutex, Sharded},
};
use handover::{Counter, Field, Handover, HandoverRecord, Kind, Word};
use rustc_hash::FxHashMap;
use serde::{Deserialize, Serialize};
use types::{
    id::{ClientId, InodeId, SessionId},
    inode::Inode,
    status::{Status, StatusCode},
    user::Identity,
};

use super::{
    dir_stream::{DirStream, StreamRecord},
    open_file::OpenFile,
    write_errors::SeenErrors,
};

/// Identifies an open file or directory of a [`FileSystem`](crate::FileSystem), like a file
/// descriptor in a process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct HandleId(pub u64);

impl fmt::Display for HandleId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// What a handle knows about the quota of its file (`quotas`).
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Allowance {
    /// The directory in which this handle has created the file.
    pub(crate) directory: Option<InodeId>,
    /// Until when the file counts as one whose bytes are not limited.
    pub(crate) unlimited_until: Option<Instant>,
}

/// An open file as the next process finds it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct FileRecord {
    pub(crate) handle: HandleId,
    /// The operation that has opened it, or 0.
    pub(crate) origin: u64,
    /// The attributes when it was opened.
    pub(crate) inode: Inode,
    pub(crate) identity: Identity,
    pub(crate) access: Access,
    /// The session with which it was opened.
    pub(crate) session: Option<SessionId>,
    /// The number of failures to write data when it was opened.
    pub(crate) failures: u64,
}

impl FileRecord {
    /// See `FileSystem::set_open_flags`.
    pub(crate) const FLAGS: Field<u64> = Field::FIRST;
    pub(crate) const WRITER: Field<WriterState> = Field::SECOND;
}

/// Whether an open file was closed, for the next process.
///
/// Only a process of 0.3.0 sets the other bits, because it ends sessions at close(2). The lowest
/// two say that it has done so, and those from the fourth on are the seed of a later session.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct WriterState(u64);

impl Word for WriterState {
    fn encode(self) -> u64 {
        self.0
    }

    fn decode(bits: u64) -> Self {
        Self(bits)
    }
}

impl WriterState {
    const WITHOUT_SESSION: u64 = 3;
    const CLOSED: u64 = 4;

    pub(crate) fn is_closed(self) -> bool {
        self.0 & Self::CLOSED != 0
    }

    /// Whether the metadata server may not have the session of a handle that can write.
    pub(crate) fn lacks_session(self) -> bool {
        self.0 & Self::WITHOUT_SESSION != 0
    }

    pub(crate) fn with_session(self) -> Self {
        Self(self.0 & !Self::WITHOUT_SESSION)
    }

    /// The session of a handle that was opened with `first`.
    pub(crate) fn session(self, client: ClientId, first: SessionId) -> SessionId {
        match self.0 >> 3 {
            0 => first,
            seed => SessionId(unique_id(client, 1 << 63 | seed)),
        }
    }
}

/// An open directory as the next process finds it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct DirectoryRecord {
    pub(crate) handle: HandleId,
    pub(crate) identity: Identity,
    pub(crate) stream: StreamRecord,
}

/// An open file.
#[derive(Debug)]
pub(crate) struct FileHandle {
    pub(crate) allowance: Mutex<Allowance>,
    /// The number that it got when it was opened.
    pub(crate) id: HandleId,
    pub(crate) kept: HandoverRecord,
    pub(crate) file: Arc<OpenFile>,
    /// The identity that opened it.
    pub(crate) identity: Identity,
    pub(crate) opened: Instant,
    /// Whether it was opened for reading.
    pub(crate) can_read: bool,
    /// Whether it was opened for writing.
    pub(crate) can_write: bool,
    /// How many numbers it has. It is closed with the last one.
    pub(crate) numbers: AtomicU32,
    /// Its write session, until the release. Writes hold this lock for reading, so the release
    /// waits for them before it reports the length.
    pub(crate) session: tokio::sync::RwLock<Option<SessionId>>,
    /// The failures to write the file that this handle has returned.
    pub(crate) errors: SeenErrors,
    /// The session that shows that a program runs which was opened with this handle.
    pub(crate) runs: Option<SessionId>,
    pub(crate) completion: Completion,
}

/// Whether the writer of a handle leaves its file unfinished (protocol DS30).
#[derive(Debug, Default)]
pub(crate) struct Completion {
    /// A write has begun since the last flush.
    pub(crate) has_unflushed_writes: AtomicBool,
    /// The writer has died, a write has failed, or the client ends before the file is closed.
    pub(crate) is_unfinished: AtomicBool,
    /// The metadata server knows that.
    pub(crate) is_reported: AtomicBool,
}

impl FileHandle {
    /// What the next process finds.
    pub(crate) fn note(&self) -> WriterState {
        self.kept.get(FileRecord::WRITER)
    }

    pub(crate) fn change_note(&self, change: impl FnOnce(WriterState) -> WriterState) {
        self.kept.set(FileRecord::WRITER, change(self.note()));
    }

    /// One of its numbers was removed. Returns the handle if that was the last one.
    fn without_number(self: Arc<Self>, id: HandleId) -> Option<Arc<Self>> {
        if id == self.id {
            self.change_note(|note| WriterState(note.0 | WriterState::CLOSED));
        }
        let is_last = self.numbers.fetch_sub(1, Ordering::AcqRel) == 1;
        if is_last {
            self.file.handles.fetch_sub(1, Ordering::SeqCst);
        }
        is_last.then_some(self)
    }
}

/// An open directory.
#[derive(Debug)]
pub(crate) struct DirHandle {
    id: HandleId,
    inode: InodeId,
    handover: Handover,
    kept: Mutex<HandoverRecord>,
    /// The identity that opened it, with whose rights it is listed.
    pub(crate) identity: Identity,
    /// Two requests for parts of the listing are answered one after the other.
    pub(crate) stream: tokio::sync::Mutex<DirStream>,
}

impl DirHandle {
    /// Keeps the position for the next process.
    pub(crate) fn keep(&self, stream: &DirStream) {
        if !self.handover.is_kept() {
            return;
        }
        let directory = DirectoryRecord {
            handle: self.id,
            identity: self.identity.clone(),
            stream: stream.kept(),
        };
        let mut kept = self.kept.lock();
        *kept = self
            .handover
            .keep_instead(Kind::Directory, &directory, &kept);
    }
}

/// All handles of a file system.
#[derive(Debug, Default)]
pub(crate) struct Handles {
    files: Sharded<Mutex<Table>>,
    directories: Mutex<FxHashMap<HandleId, Arc<DirHandle>>>,
    last: AtomicU64,
    handover: Handover,
}

#[derive(Debug, Default)]
struct Table {
    open: FxHashMap<HandleId, Arc<FileHandle>>,
    /// The file system disconnects, so no more files are opened.
    has_ended: bool,
}

impl Handles {
    pub(crate) fn new(handover: &Handover) -> Self {
        Self {
            handover: handover.clone(),
            ..Self::default()
        }
    }

    /// A number that was never used.
    pub(crate) fn new_id(&self) -> HandleId {
        let last = self.handover.counter(Counter::Handle);
        let last = last.unwrap_or(&self.last);
        HandleId(last.fetch_add(1, Ordering::Relaxed) + 1)
    }

    /// Adds an open file under its number. Returns false after `remove_all`.
    pub(crate) fn add_file(&self, handle: Arc<FileHandle>) -> bool {
        let mut table = self.files.of(handle.id.0).lock();
        if !table.has_ended {
            handle.file.handles.fetch_add(1, Ordering::SeqCst);
            table.open.insert(handle.id, handle);
        }
        !table.has_ended
    }

    /// Gives an open file another number.
    ///
    /// # Errors
    /// `BadSession` when there is no such open file.
    pub(crate) fn duplicate(&self, id: HandleId) -> Result<(HandleId, Arc<FileHandle>), Status> {
        let shard = self.files.of(id.0);
        let mut table = shard.lock();
        let handle = table.open.get(&id).ok_or_else(|| unknown(id))?.clone();
        // In the same shard, so that `remove_all` finds both numbers or none.
        let id = iter::repeat_with(|| self.new_id()).find(|id| ptr::eq(self.files.of(id.0), shard));
        let id = id.expect("the numbers do not end");
        handle.numbers.fetch_add(1, Ordering::AcqRel);
        table.open.insert(id, handle.clone());
        Ok((id, handle))
    }

    /// Gives an open file a number that it had in a previous process.
    pub(crate) fn add_number(&self, id: HandleId, handle: &Arc<FileHandle>) {
        handle.numbers.fetch_add(1, Ordering::AcqRel);
        self.files.of(id.0).lock().open.insert(id, handle.clone());
    }

    pub(crate) fn add_dir(&self, identity: &Identity, inode: InodeId) -> HandleId {
        let (id, stream) = (self.new_id(), DirStream::new(inode));
        self.put_dir(id, identity.clone(), stream, HandoverRecord::default());
        id
    }

    /// Adds an open directory under a number.
    pub(crate) fn put_dir(
        &self,
        id: HandleId,
        identity: Identity,
        stream: DirStream,
        kept: HandoverRecord,
    ) {
        let handle = DirHandle {
            id,
            inode: stream.inode,
            handover: self.handover.clone(),
            kept: Mutex::new(kept),
            identity,
            stream: tokio::sync::Mutex::new(stream),
        };
        if let Ok(stream) = handle.stream.try_lock() {
            handle.keep(&stream);
        }
        self.directories.lock().insert(id, Arc::new(handle));
    }

    /// # Errors
    /// `BadSession` when there is no such open file.
    pub(crate) fn file(&self, id: HandleId) -> Result<Arc<FileHandle>, Status> {
        let found = self.files.of(id.0).lock().open.get(&id).cloned();
        found.ok_or_else(|| unknown(id))
    }

    /// # Errors
    /// `BadSession` when there is no such open directory.
    pub(crate) fn dir(&self, id: HandleId) -> Result<Arc<DirHandle>, Status> {
        let found = self.directories.lock().get(&id).cloned();
        found.ok_or_else(|| unknown(id))
    }

    /// Whether a program has this directory open.
    pub(crate) fn is_listing(&self, directory: InodeId) -> bool {
        let directories = self.directories.lock();
        directories.values().any(|open| open.inode == directory)
    }

    /// Removes a handle. Returns it if it is an open file that has no other number.
    pub(crate) fn remove(&self, id: HandleId) -> Option<Arc<FileHandle>> {
        if let Some(handle) = self.files.of(id.0).lock().open.remove(&id) {
            return handle.without_number(id);
        }
        self.directories.lock().remove(&id);
        None
    }

    /// Removes every handle, and refuses to add files from now on. Returns the handles of files,
    /// each once.
    pub(crate) fn remove_all(&self) -> Vec<Arc<FileHandle>> {
        drop(std::mem::take(&mut *self.directories.lock()));
        let mut open = Vec::new();
        for shard in self.files.all() {
            let mut table = shard.lock();
            table.has_ended = true;
            open.extend(table.open.drain());
        }
        open.sort_unstable_by_key(|(id, _)| *id);
        let files = open.into_iter();
        files
            .filter_map(|(id, handle)| handle.without_number(id))
            .collect()
    }
}

fn unknown(id: HandleId) -> Status {
    Status::new(StatusCode::BadSession, format!("handle {id} is not open"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_number_stands_for_one_handle_and_is_not_used_again() {
        let handles = Handles::default();
        let first = handles.add_dir(&Identity::root(), InodeId(1));
        assert!(handles.dir(first).is_ok());
        assert!(handles.remove(first).is_none());
        let status = handles.dir(first).unwrap_err();
        assert_eq!(status.code, StatusCode::BadSession);
        assert_ne!(handles.add_dir(&Identity::root(), InodeId(1)), first);
    }

    #[test]
    fn a_directory_is_no_file() {
        let handles = Handles::default();
        let dir = handles.add_dir(&Identity::root(), InodeId(1));
        assert!(handles.file(dir).is_err());
        assert!(handles.remove_all().is_empty());
        assert!(handles.dir(dir).is_err());
    }
}
