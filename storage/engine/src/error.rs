//! Errors of one engine.

use std::{io, path::PathBuf};

use common::data_dir::DataDirError;
use types::{
    chunk::ChunkId,
    id::{ChainId, TargetId},
    status::{Detail, Status, StatusCode},
    version::ChunkVersion,
};

use crate::meta_store::MetaStoreError;

/// Why an operation on chunks failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum EngineError {
    /// The disk is full. Nothing changed. Removing chunks frees space.
    #[error(
        "no space for a slot of {slot_bytes} bytes: {used_bytes} of {capacity_bytes} bytes are used"
    )]
    NoSpace {
        /// Size of the requested slot.
        slot_bytes: u64,
        /// Bytes of all slots in use.
        used_bytes: u64,
        /// Bytes that chunks may take.
        capacity_bytes: u64,
        /// The disk has chunks of data sets, which have to make room for this one (protocol DS11).
        is_evicting: bool,
    },
    /// The memory for records is used up. Nothing changed. Removing files frees it.
    #[error("no memory for the record of another chunk; remove files, or raise `memory_bytes`")]
    NoMemory,
    /// Stored bytes do not match their checksum.
    #[error("chunk {chunk} is damaged: block {block} does not match its checksum")]
    ChunkCorrupt {
        /// The chunk.
        chunk: ChunkId,
        /// Index of the block of 4 KiB.
        block: u32,
    },
    /// The device could not read the chunk. Another replica can still serve it.
    #[error("cannot read chunk {chunk}: {reason}")]
    ReadFailed {
        /// The chunk.
        chunk: ChunkId,
        /// The error of the device.
        reason: String,
    },
    /// The update ends beyond the chunk's size limit.
    #[error("chunk {chunk}: {end} bytes do not fit into chunks of {chunk_size} bytes")]
    OutOfRange {
        /// The chunk.
        chunk: ChunkId,
        /// Where the update ends.
        end: u64,
        /// The limit.
        chunk_size: u32,
    },
    /// The version that the caller named is neither committed nor pending.
    #[error(
        "chunk {chunk}: version {wanted} does not exist (committed {committed}, pending {pending:?})"
    )]
    VersionMismatch {
        /// The chunk.
        chunk: ChunkId,
        /// The version that the caller named.
        wanted: ChunkVersion,
        /// The committed version.
        committed: ChunkVersion,
        /// The pending version.
        pending: Option<ChunkVersion>,
    },
    /// The payload does not match its checksum: it was damaged before it reached the engine.
    #[error("chunk {chunk}: the payload does not match its checksum")]
    PayloadMismatch {
        /// The chunk.
        chunk: ChunkId,
    },
    /// The request contradicts itself.
    #[error("chunk {chunk}: {reason}")]
    InvalidRequest {
        /// The chunk.
        chunk: ChunkId,
        /// What is contradictory.
        reason: &'static str,
    },
    /// The target is not on this disk.
    #[error("target {target} is not on this disk")]
    UnknownTarget {
        /// The target.
        target: TargetId,
    },
    /// The target exists already and belongs to another chain.
    #[error("target {target} already belongs to chain {chain}")]
    TargetExists {
        /// The target.
        target: TargetId,
        /// Its chain.
        chain: ChainId,
    },
    /// The chunk does not exist. At most its version floor is stored.
    #[error("chunk {chunk} does not exist")]
    NotFound {
        /// The chunk.
        chunk: ChunkId,
    },
    /// The disk is out of service until it is opened again (E10).
    #[error("the disk is out of service: {reason}")]
    Failed {
        /// The first failure.
        reason: String,
    },
}

impl From<EngineError> for Status {
    fn from(error: EngineError) -> Self {
        let code = match &error {
            EngineError::NoSpace { .. } | EngineError::NoMemory => StatusCode::NoSpace,
            EngineError::ChunkCorrupt { .. } | EngineError::ReadFailed { .. } => {
                StatusCode::ChunkCorrupt
            }
            EngineError::OutOfRange { .. } => StatusCode::OutOfRange,
            EngineError::VersionMismatch { .. } => StatusCode::VersionGone,
            EngineError::PayloadMismatch { .. } => StatusCode::ChecksumMismatch,
            EngineError::InvalidRequest { .. } => StatusCode::InvalidArgument,
            EngineError::UnknownTarget { .. } => StatusCode::UnknownTarget,
            EngineError::TargetExists { .. } => StatusCode::Conflict,
            EngineError::NotFound { .. } => StatusCode::ChunkNotFound,
            EngineError::Failed { .. } => StatusCode::DiskFailed,
        };
        let detail = match error {
            EngineError::NoSpace {
                is_evicting: true, ..
            } => Detail::Evicting,
            _ => Detail::None,
        };
        Status::new(code, error.to_string()).with_detail(detail)
    }
}

/// Why a disk could not be opened.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// The directory is in use, has another format version, or is not a disk of Penstock.
    #[error(transparent)]
    Directory(#[from] DataDirError),
    /// A system call failed.
    #[error("cannot {action} {}: {source}", path.display())]
    Io {
        /// The action that failed.
        action: &'static str,
        /// The path it concerned.
        path: PathBuf,
        /// The error of the system.
        source: io::Error,
    },
    /// A group file could not be listed, created or removed.
    #[error("cannot {action}: {source}")]
    Device {
        /// The action that failed.
        action: &'static str,
        /// The error of the device.
        source: io::Error,
    },
    /// The record store cannot be opened.
    #[error(transparent)]
    Records(#[from] MetaStoreError),
    /// The entries of the log could not be written into the record store.
    #[error("cannot write the entries of the log into the record store: {reason}")]
    Checkpoint {
        /// Why.
        reason: String,
    },
    /// Records and files contradict each other. The disk is not used until an operator has examined
    /// it (E6).
    #[error("the disk contradicts itself in {count} places, first: {}", problems.join("; "))]
    Inconsistent {
        /// How many contradictions there are.
        count: usize,
        /// The first of them.
        problems: Vec<String>,
    },
}
