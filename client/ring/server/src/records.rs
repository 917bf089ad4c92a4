//! What the next process needs, so that programs that use rings do not notice the change
//! (`handover`).
//!
//! The sockets of programs and the memory of rings stay open in another process meanwhile. A
//! program that waits for results goes on waiting, and the next process performs the I/Os that were
//! under way again.

use std::{collections::BTreeMap, os::fd::OwnedFd, path::PathBuf};

use files::HandleId;
use handover::{Field, Found, Handover, HandoverRecord, Held, Kind};
use ring::protocol::{layout::Request, message::MemoryId};
use serde::{Deserialize, Serialize, de::DeserializeOwned};

/// The secret id of a session.
pub(crate) type SessionId = [u8; 16];

/// A record with its descriptors. The next process finds both until this is dropped.
#[derive(Debug, Default)]
pub(crate) struct Left {
    pub(crate) kept: HandoverRecord,
    pub(crate) _held: Held,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct SessionRecord {
    pub(crate) id: SessionId,
    /// The number of its socket.
    pub(crate) held: u64,
}

/// The socket at which programs connect.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct ListenerRecord {
    pub(crate) path: PathBuf,
    pub(crate) held: u64,
}

/// A command that has no reply yet.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct CommandRecord {
    pub(crate) session: SessionId,
    pub(crate) message: Vec<u8>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct MemoryRecord {
    pub(crate) session: SessionId,
    pub(crate) number: u32,
    pub(crate) id: MemoryId,
    pub(crate) owns_id: bool,
    pub(crate) held: u64,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct FileRecord {
    pub(crate) session: SessionId,
    pub(crate) number: u32,
    pub(crate) handle: HandleId,
    pub(crate) first: HandleId,
    pub(crate) is_synchronous: bool,
}

/// A ring.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct RingRecord {
    pub(crate) session: SessionId,
    /// The command that has made it.
    pub(crate) command: Vec<u8>,
    /// The number of its memory and its socket.
    pub(crate) held: u64,
}

/// An I/O.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct IoRecord {
    /// The number of the record of the ring.
    pub(crate) ring: u64,
    /// The number of the request.
    pub(crate) count: u32,
    id: u32,
    memory: u32,
    file: u32,
    ranges: [u64; 3],
}

/// Memory that a program has registered with a link.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct LinkRecord {
    pub(crate) name: Vec<u8>,
    pub(crate) target: Vec<u8>,
    pub(crate) number: u64,
    /// User, group and thread.
    pub(crate) owner: [u32; 3],
    /// When it was made, in nanoseconds since 1970.
    pub(crate) made: u64,
    pub(crate) process: i32,
    pub(crate) held: u64,
}

impl RingRecord {
    /// How many requests belong to batches that have begun.
    pub(crate) const BEGUN: Field<Option<u32>> = Field::FIRST;
    /// The last process that may have let a transport write to memory of the program.
    pub(crate) const READER: Field<Option<u32>> = Field::SECOND;
}

impl IoRecord {
    /// The number of its result.
    pub(crate) const RESULT: Field<Option<u32>> = Field::FIRST;

    pub(crate) fn new(ring: u64, count: u32, request: &Request) -> Self {
        Self {
            ring,
            count,
            id: request.id,
            memory: request.memory,
            file: request.file,
            ranges: [request.memory_offset, request.file_offset, request.length],
        }
    }

    pub(crate) fn request(&self) -> Request {
        let [memory_offset, file_offset, length] = self.ranges;
        Request {
            id: self.id,
            memory: self.memory,
            file: self.file,
            memory_offset,
            file_offset,
            length,
        }
    }
}

/// A record of the previous process, with its descriptors.
#[derive(Debug)]
pub(crate) struct Taken<T> {
    pub(crate) content: T,
    pub(crate) order: u64,
    pub(crate) files: Vec<OwnedFd>,
    pub(crate) left: Left,
}

impl<T: DeserializeOwned> Taken<T> {
    /// All records of a kind whose descriptors are here. `held` is their number.
    pub(crate) fn all(handover: &Handover, kind: Kind, held: impl Fn(&T) -> u64) -> Vec<Self> {
        let found = handover.found::<T>(kind).into_iter();
        let taken = found.filter_map(|found| {
            let (files, held) = handover.take_held(held(&found.content))?;
            Some(Self {
                content: found.content,
                order: found.order,
                files,
                left: Left {
                    kept: found.kept,
                    _held: held,
                },
            })
        });
        taken.collect()
    }
}

/// What a program has left in the previous process.
#[derive(Debug, Default)]
pub(crate) struct LeftSession {
    pub(crate) command: Option<Found<CommandRecord>>,
    pub(crate) memories: Vec<Taken<MemoryRecord>>,
    pub(crate) files: Vec<Found<FileRecord>>,
    pub(crate) rings: Vec<(Taken<RingRecord>, Vec<Found<IoRecord>>)>,
}

/// What all programs have left in the previous process.
#[derive(Debug, Default)]
pub struct LeftRings {
    pub(crate) sessions: Vec<(Taken<SessionRecord>, LeftSession)>,
    pub(crate) links: Vec<Taken<LinkRecord>>,
}

impl LeftRings {
    /// Takes what the previous process has left.
    pub fn take(handover: &Handover) -> Self {
        let mut ios = BTreeMap::<u64, Vec<_>>::new();
        for io in handover.found::<IoRecord>(Kind::RingIo) {
            ios.entry(io.content.ring).or_default().push(io);
        }
        let mut left = BTreeMap::<SessionId, LeftSession>::new();
        for command in handover.found::<CommandRecord>(Kind::RingCommand) {
            let session = left.entry(command.content.session).or_default();
            session.command = Some(command);
        }
        let held = |memory: &MemoryRecord| memory.held;
        for memory in Taken::all(handover, Kind::RingMemory, held) {
            let session = left.entry(memory.content.session).or_default();
            session.memories.push(memory);
        }
        for file in handover.found::<FileRecord>(Kind::RingFile) {
            let session = left.entry(file.content.session).or_default();
            session.files.push(file);
        }
        for ring in Taken::all(handover, Kind::Ring, |ring: &RingRecord| ring.held) {
            let ios = ios.remove(&ring.order).unwrap_or_default();
            let session = left.entry(ring.content.session).or_default();
            session.rings.push((ring, ios));
        }
        // What belongs to no session is forgotten here.
        let held = |session: &SessionRecord| session.held;
        let sessions = Taken::all(handover, Kind::RingSession, held).into_iter();
        let sessions = sessions.map(|session| {
            let left = left.remove(&session.content.id);
            (session, left.unwrap_or_default())
        });
        Self {
            sessions: sessions.collect(),
            links: Taken::all(handover, Kind::RingLink, |link: &LinkRecord| link.held),
        }
    }

    /// The handles that are used, each with the first handle of its file: see `FileSystem::resume`.
    pub fn handles(&self) -> Vec<(HandleId, HandleId)> {
        let files = self.sessions.iter().flat_map(|(_, left)| &left.files);
        files
            .map(|file| (file.content.handle, file.content.first))
            .collect()
    }
}
