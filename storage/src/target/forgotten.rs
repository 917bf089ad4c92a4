//! What a target knows about the removed files of its chain (protocol GW1).

use std::collections::{BTreeSet, VecDeque};

use common::env::Instant;
use types::{id::InodeId, version::ChunkVersion};

use crate::replica::horizon::Horizon;

/// Is only in memory.
#[derive(Debug, Default)]
pub(crate) struct Forgotten {
    /// The committed content of `ChunkId::HORIZON`, and its version.
    pub(crate) horizon: Horizon,
    pub(crate) version: ChunkVersion,
    /// Files that it covers, but which a metadata server has said to exist. None of them was
    /// announced since the question.
    pub(crate) existing: BTreeSet<InodeId>,
    /// At the head: removed files, and when they are to be forgotten.
    pub(crate) queue: VecDeque<(Instant, InodeId)>,
}
