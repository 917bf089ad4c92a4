//! The report of a check.

use serde::Serialize;
use types::{
    chunk::ChunkId,
    id::{InodeId, TargetId},
    version::ChunkVersion,
};

use crate::stored::ChunkKey;

/// What a problem concerns. The names in the JSON form are a stable interface.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum ProblemKind {
    /// An acknowledged part of the log is missing.
    Log,
    /// The record store as a whole: it is unreadable, or a record that concerns no chunk is wrong.
    Records,
    /// The record of one chunk contradicts itself, the log, the files or another chunk.
    Record,
    /// Stored bytes do not match their checksum.
    Checksum,
    /// The device cannot read the bytes.
    Read,
}

/// One problem. The JSON form is a stable interface.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct DiskProblem {
    /// What the problem concerns.
    pub kind: ProblemKind,
    /// The target of the chunk.
    pub target: Option<TargetId>,
    /// The file of the chunk.
    pub inode: Option<InodeId>,
    /// The index of the chunk in the file.
    pub index: Option<u32>,
    /// The affected version, if it is known.
    pub version: Option<ChunkVersion>,
    /// Whether the affected version is the pending one.
    pub pending: bool,
    /// The index of the block of 4 KiB.
    pub block: Option<u32>,
    /// A description for people.
    pub text: String,
    /// Whether the repair has solved the problem.
    pub repaired: bool,
}

impl DiskProblem {
    pub(super) fn new(kind: ProblemKind, key: Option<ChunkKey>, text: String) -> Self {
        Self {
            kind,
            target: key.map(|key| key.target),
            inode: key.map(|key| key.chunk.inode),
            index: key.map(|key| key.chunk.index),
            version: None,
            pending: false,
            block: None,
            text,
            repaired: false,
        }
    }

    /// Whether it is damaged content of the list of removed files, which only a running node
    /// repairs (protocol GW1).
    pub fn is_of_horizon(&self) -> bool {
        self.version.is_some() && self.key().is_some_and(|it| it.chunk == ChunkId::HORIZON)
    }

    /// The affected chunk.
    pub(super) fn key(&self) -> Option<ChunkKey> {
        let chunk = ChunkId {
            inode: self.inode?,
            index: self.index?,
        };
        let target = self.target?;
        Some(ChunkKey { target, chunk })
    }
}

/// The report of a check. The JSON form is a stable interface.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct DiskReport {
    /// The number of targets.
    pub targets: u64,
    /// The number of valid chunk records, including version floors.
    pub chunks: u64,
    /// The number of chunks with a pending version.
    pub pending: u64,
    /// Bytes of committed content.
    pub bytes: u64,
    /// Bytes that were read and compared with their checksums, of committed and pending versions.
    pub verified_bytes: u64,
    /// The number of slots that records refer to.
    pub slots: u64,
    /// The number of other slots in the groups.
    pub free_slots: u64,
    /// The number of group files.
    pub groups: u64,
    /// The number of group files without a slot in use.
    pub unused_groups: u64,
    /// The number of log files.
    pub log_files: u64,
    /// The number of segments that the next opening reads.
    pub log_segments: u64,
    /// The number of log entries that the next opening replays.
    pub log_entries: u64,
    /// All problems that were found.
    pub problems: Vec<DiskProblem>,
    /// The actions of the repair, one line each.
    pub actions: Vec<String>,
    /// Why the repair did less than requested.
    pub refusal: Option<String>,
}

impl DiskReport {
    /// Whether there are no problems, or all have been repaired.
    pub fn is_sound(&self) -> bool {
        self.problems.iter().all(|problem| problem.repaired)
    }

    /// The report for a disk that cannot be examined further.
    pub(super) fn unusable(kind: ProblemKind, problems: Vec<String>) -> Self {
        let problems = problems.into_iter();
        Self {
            problems: problems
                .map(|text| DiskProblem::new(kind, None, text))
                .collect(),
            ..Self::default()
        }
    }

    /// The report for a disk whose records cannot be read.
    pub(super) fn unreadable(reason: &str) -> Self {
        Self::unusable(ProblemKind::Records, vec![reason.to_owned()])
    }
}
