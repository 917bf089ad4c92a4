//! The state of the cluster: the store, the chains, the mounts and the messages between them.
//!
//! All of it is small and `Copy`, because each step of the search copies and hashes it.

use super::{log::*, namespace::*};

/// The mounts A and B. At the start, each has its term at the server with the same index.
pub const MOUNTS: [usize; 2] = [0, 1];

pub fn other(index: usize) -> usize {
    1 - index
}

#[derive(Clone, Copy, Default, Hash, PartialEq)]
pub enum IdState {
    #[default]
    Unused,
    Reserved,
    /// Its reservation was revoked or has failed, so the collector removes its chunks.
    Abandoned,
    Linked,
    Removed,
}

#[derive(Clone, Copy, Default, Hash)]
pub struct Inode {
    pub id: IdState,
    /// The version that the stored length belongs to.
    pub length: Version,
    /// The mark for lost chunks: opening the file gives EIO (DG15).
    pub is_marked: bool,
}

#[derive(Clone, Copy, Default, Hash, PartialEq)]
pub enum EpochState {
    Live,
    Expired,
    #[default]
    Ended,
}

/// The record of a mount's newest epoch.
#[derive(Clone, Copy, Default, Hash, PartialEq)]
pub struct Epoch {
    pub id: u8,
    pub state: EpochState,
    /// How many entries of the log are committed.
    pub committed: u8,
}

/// The key-value store. Arrays of two have an element for each mount.
#[derive(Clone, Copy, Default, Hash)]
pub struct Store {
    pub namespace: Namespace,
    pub inodes: [Inode; 4],
    pub epochs: [Epoch; 2],
    pub delegated: [Units; 2],
    /// The delegated directories for which a snapshot waits (SN2).
    pub work: [Units; 2],
    /// The server that the record of each client names (MS1).
    pub homes: [usize; 2],
    /// The files in the recovery directory.
    pub recovered: [Version; 4],
}

/// A set of keys that a transaction has read for conflict, with one bit for each.
pub type Keys = u16;

#[derive(Clone, Copy, Default, Hash)]
pub struct Chunk {
    pub version: Version,
    /// The chain has removed the chunk, and refuses updates (GW1).
    pub is_retired: bool,
}

/// What the transaction of a batch has decided from its reads.
#[derive(Clone, Copy, Hash)]
pub struct Plan {
    pub conflicts: Keys,
    /// It runs the entries of the batch with the indices `from..to`.
    pub from: u8,
    pub to: u8,
    pub grants: Units,
    /// The entry with the index `to` fails.
    pub fails: bool,
}

/// One attempt to commit a batch.
#[derive(Clone, Copy, Default, Hash)]
pub enum Attempt {
    #[default]
    None,
    Sent(Log),
    Committing(Log, Plan),
    /// The reply is on its way, with the epoch and its units after the batch.
    Answered(Epoch, Units),
}

/// How far the present call of a program is.
#[derive(Clone, Copy, Default, Hash, PartialEq)]
pub enum Request {
    #[default]
    None,
    /// It waits for the commit of an `Acquire`.
    Acquiring,
    /// It is at a server, which may have learned that the term of this epoch's holder is over.
    Sent {
        silent_epoch: Option<u8>,
    },
    Committing(Keys),
}

/// What a mount knows about a file that it writes.
#[derive(Clone, Copy, Default, Hash)]
pub struct Buffer {
    pub written: Version,
    /// The version that a committed create or a report has stored as the length.
    pub reported: Version,
    /// The create was committed with the mark, and the mount keeps its data (DG15).
    pub is_refused: bool,
    /// The version that has to be saved in the recovery directory (DG20).
    pub unsaved: Version,
}

impl Buffer {
    pub fn is_dirty(&self) -> bool {
        self.is_refused || self.written > self.reported
    }
}

#[derive(Clone, Copy, Default, Hash, PartialEq)]
pub enum Phase {
    #[default]
    NoEpoch,
    Deferring,
    /// The log ends with `End`, and takes no more entries (DG17).
    Draining,
}

#[derive(Clone, Copy, Default, Hash)]
pub struct Mount {
    pub is_dead: bool,
    pub has_term: bool,
    pub is_fenced: bool,
    pub phase: Phase,
    /// The units that it has asked for, and has neither returned nor been refused.
    pub claimed: Units,
    /// The claimed units whose grant has arrived.
    pub held: Units,
    /// The units of which it may use cached answers.
    pub leases: Units,
    /// The names in the held directories, with the changes of the log.
    pub view: Namespace,
    pub log: Log,
    pub attempt: Attempt,
    pub buffers: [Buffer; 4],
    /// The index of the program's present call.
    pub position: u8,
    pub request: Request,
}

impl Mount {
    pub fn finish_call(&mut self) {
        (self.position, self.request) = (self.position + 1, Request::None);
    }

    pub fn end_program(&mut self) {
        (self.position, self.request) = (u8::MAX, Request::None);
    }

    pub fn has_refused_data(&self) -> bool {
        self.buffers.iter().any(|it| it.is_refused)
    }

    /// Stops deferring in these units, and returns them behind all changes of the log (DG3).
    pub fn give_back(&mut self, units: Units) {
        if units & self.claimed != 0 {
            self.log.push(Entry::Return(units & self.claimed));
            (self.claimed, self.held) = (self.claimed & !units, self.held & !units);
        }
    }

    /// Stops deferring, and ends the epoch behind all changes of the log (DG12, DG17).
    pub fn drain(&mut self) {
        if self.phase == Phase::Deferring {
            self.log.push(Entry::End);
            (self.phase, self.claimed, self.held) = (Phase::Draining, 0, 0);
            self.view = Namespace::default();
        }
    }
}

/// Ghost state: what has happened, as far as the invariants need it. No rule reads it.
#[derive(Clone, Copy, Default, Hash)]
pub struct History {
    /// The positions of each program's deferred changes that are not committed, as bits.
    pub uncommitted: [u16; 2],
    /// The versions for which `close` has returned on each mount.
    pub closed: [[Version; 4]; 2],
    pub is_synced: [bool; 4],
    /// Another host has removed the file under a name that a deferred rename had taken from it.
    pub is_removed_by_old_name: [bool; 4],
    /// The units of each mount's epoch that another host has changed, or all after an eviction.
    pub overtaken: [Units; 2],
    pub violation: Option<&'static str>,
}

#[derive(Clone, Copy, Default, Hash)]
pub struct State {
    pub store: Store,
    pub chunks: [Chunk; 4],
    /// The chains refuse all data, because they are full or have failed.
    pub is_full: bool,
    pub mounts: [Mount; 2],
    pub dead_server: Option<usize>,
    /// The recalls that are on their way to each mount.
    pub recalls: [Units; 2],
    /// An attempt for which its mount no longer waits. It can commit at any time, or never.
    pub late: [Attempt; 2],
    /// The transaction that stores the expiry of each mount's epoch.
    pub expiring: [Option<Keys>; 2],
    /// An id for which the horizon has found no inode, in a transaction of its own.
    pub suspect: Option<File>,
    pub fault_count: u8,
    pub history: History,
}

impl State {
    pub fn new(has_e: bool) -> Self {
        let mut s = Self::default();
        s.store.namespace.has_e = has_e;
        s.store.namespace.set(Name::X, Some(File::Old));
        s.store.inodes[File::Old].id = IdState::Linked;
        s.store.inodes[File::Old].length = 1;
        s.chunks[File::Old].version = 1;
        s.store.homes = MOUNTS;
        s.mounts.iter_mut().for_each(|it| it.has_term = true);
        s
    }
}
