//! Handles: the numbers of open files and directories. Numbers are never used twice, also not by
//! the next process of this process, which finds the open files and directories in records
//! (`FileRecord`, `DirectoryRecord`).

use std::{
    collections::BTreeMap,
    fmt,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering, fence},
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
use common::{env::Instant, sync::Mutex};
use handover::{Counter, Field, Handover, HandoverRecord, Kind, Word};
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

/// Whether a handle can write now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Writer {
    /// It has this session.
    Open(SessionId),
    /// It has asked the metadata server to end this session, and does not know the result.
    Ending(SessionId),
    /// Its session has ended. The next write opens another one.
    Resting,
    /// It was closed, or was never opened for writing.
    Closed,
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

/// The state of the writer of an open file, for the next process.
///
/// The lowest two bits are the kind of state, the next one says whether the file was closed, and
/// the others are the seed of the session, or 0 for the session with which the file was opened.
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
    const CLOSED: u64 = 4;

    fn new(writer: Writer, seed: u64, is_closed: bool) -> Self {
        let state = match writer {
            Writer::Open(_) => 0,
            Writer::Ending(_) => 1,
            Writer::Resting => 2,
            Writer::Closed => 3,
        };
        let closed = if is_closed { Self::CLOSED } else { 0 };
        Self(seed << 3 | closed | state)
    }

    pub(crate) fn is_closed(self) -> bool {
        self.0 & Self::CLOSED != 0
    }

    pub(crate) fn seed(self) -> u64 {
        self.0 >> 3
    }

    /// The state of a file that was opened with a session for writing.
    pub(crate) fn writer(self, client: ClientId, first: SessionId) -> Writer {
        let session = match self.seed() {
            0 => first,
            seed => session_of(client, seed),
        };
        match self.0 & 3 {
            0 => Writer::Open(session),
            1 => Writer::Ending(session),
            2 => Writer::Resting,
            _ => Writer::Closed,
        }
    }
}

/// The session of an open file whose first session has ended. The seed has up to 60 bits.
pub(crate) fn session_of(client: ClientId, seed: u64) -> SessionId {
    // The numbers of operations, which choose the other ids, are lower.
    SessionId(unique_id(client, 1 << 63 | seed))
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
    /// See `WriterState`.
    pub(crate) seed: AtomicU64,
    /// The first number was removed.
    pub(crate) is_closed: AtomicBool,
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
    /// Writes hold this lock for reading, so the close waits for them before it reports the length.
    pub(crate) writer: tokio::sync::RwLock<Writer>,
    /// The failures to write the file that this handle has returned.
    pub(crate) errors: SeenErrors,
    /// The session that shows that a program runs which was opened with this handle.
    pub(crate) runs: Option<SessionId>,
}

impl FileHandle {
    /// Changes the state of the writer, also for the next process.
    pub(crate) fn set_writer(&self, writer: &mut Writer, now: Writer) {
        *writer = now;
        self.note_writer(now);
    }

    /// Tells the next process about the state of the writer.
    pub(crate) fn note_writer(&self, writer: Writer) {
        loop {
            let seed = self.seed.load(Ordering::Relaxed);
            let is_closed = self.is_closed.load(Ordering::SeqCst);
            let note = WriterState::new(writer, seed, is_closed);
            self.kept.set(FileRecord::WRITER, note);
            fence(Ordering::SeqCst);
            // It may have been closed at the same time.
            if is_closed == self.is_closed.load(Ordering::SeqCst) {
                return;
            }
        }
    }

    /// One of its numbers was removed. Returns the handle if that was the last one.
    fn without_number(self: Arc<Self>, id: HandleId) -> Option<Arc<Self>> {
        if id == self.id {
            self.is_closed.store(true, Ordering::SeqCst);
            // If the state is changing now, the session may be ending.
            let writer = self.writer.try_read().map(|writer| *writer);
            self.note_writer(writer.unwrap_or(Writer::Ending(SessionId(0))));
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

#[derive(Debug)]
enum Handle {
    File(Arc<FileHandle>),
    Dir(Arc<DirHandle>),
}

/// All handles of a file system.
#[derive(Debug, Default)]
pub(crate) struct Handles {
    table: Mutex<Table>,
    last: AtomicU64,
    handover: Handover,
}

#[derive(Debug, Default)]
struct Table {
    open: BTreeMap<HandleId, Handle>,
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
        let mut table = self.table.lock();
        if !table.has_ended {
            handle.file.handles.fetch_add(1, Ordering::SeqCst);
            table.open.insert(handle.id, Handle::File(handle));
        }
        !table.has_ended
    }

    /// Gives an open file another number.
    ///
    /// # Errors
    /// `BadSession` when there is no such open file.
    pub(crate) fn duplicate(&self, id: HandleId) -> Result<(HandleId, Arc<FileHandle>), Status> {
        let mut table = self.table.lock();
        let Some(Handle::File(handle)) = table.open.get(&id) else {
            return Err(unknown(id));
        };
        let (handle, id) = (handle.clone(), self.new_id());
        handle.numbers.fetch_add(1, Ordering::AcqRel);
        table.open.insert(id, Handle::File(handle.clone()));
        Ok((id, handle))
    }

    /// Gives an open file a number that it had in a previous process.
    pub(crate) fn add_number(&self, id: HandleId, handle: &Arc<FileHandle>) {
        handle.numbers.fetch_add(1, Ordering::AcqRel);
        let mut table = self.table.lock();
        table.open.insert(id, Handle::File(handle.clone()));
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
            handover: self.handover.clone(),
            kept: Mutex::new(kept),
            identity,
            stream: tokio::sync::Mutex::new(stream),
        };
        if let Ok(stream) = handle.stream.try_lock() {
            handle.keep(&stream);
        }
        let mut table = self.table.lock();
        table.open.insert(id, Handle::Dir(Arc::new(handle)));
    }

    /// # Errors
    /// `BadSession` when there is no such open file.
    pub(crate) fn file(&self, id: HandleId) -> Result<Arc<FileHandle>, Status> {
        match self.table.lock().open.get(&id) {
            Some(Handle::File(handle)) => Ok(handle.clone()),
            Some(Handle::Dir(_)) | None => Err(unknown(id)),
        }
    }

    /// # Errors
    /// `BadSession` when there is no such open directory.
    pub(crate) fn dir(&self, id: HandleId) -> Result<Arc<DirHandle>, Status> {
        match self.table.lock().open.get(&id) {
            Some(Handle::Dir(handle)) => Ok(handle.clone()),
            Some(Handle::File(_)) | None => Err(unknown(id)),
        }
    }

    /// Removes a handle. Returns it if it is an open file that has no other number.
    pub(crate) fn remove(&self, id: HandleId) -> Option<Arc<FileHandle>> {
        match self.table.lock().open.remove(&id) {
            Some(Handle::File(handle)) => handle.without_number(id),
            Some(Handle::Dir(_)) | None => None,
        }
    }

    /// Removes every handle, and refuses to add files from now on. Returns the handles of files,
    /// each once.
    pub(crate) fn remove_all(&self) -> Vec<Arc<FileHandle>> {
        let open = {
            let mut table = self.table.lock();
            table.has_ended = true;
            std::mem::take(&mut table.open)
        };
        let files = open.into_iter().filter_map(|(id, handle)| match handle {
            Handle::File(handle) => handle.without_number(id),
            Handle::Dir(_) => None,
        });
        files.collect()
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
