//! The messages about quotas and cache directories (protocol TR6 and QU1 to QU4).

use serde::{Deserialize, Serialize};

use crate::{
    id::{InodeId, SessionId},
    namespace::limit::Limits,
    version::TruncateVersion,
};

/// Sets or removes the limits of a directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SetLimitsRequest {
    /// The directory.
    pub top: InodeId,
    /// The limits, or `None` to remove them. The server ignores `is_complete`.
    pub limits: Option<Limits>,
    /// Whether content of the directory may become part of a cache, or of a quota, that it does not
    /// belong to yet. A cache may remove it.
    pub includes_content: bool,
}

/// Says how much space a file needs in its quota.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReserveRequest {
    /// The file.
    pub inode: InodeId,
    /// The session of the writer.
    pub session: SessionId,
    /// How many bytes of data the file has after the writes of the client, at most.
    pub bytes: u64,
}

/// The space that a file has in its quota, until its last session ends, it is truncated, or its
/// writer gives the space back.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reserved {
    /// How many bytes of data it may have.
    pub bytes: u64,
    /// Its truncate version.
    pub truncate_version: TruncateVersion,
}

/// The most entries in a request of `NoteUses`.
pub const USES_MAX: usize = 256;

/// What programs have done with an inode of a cache directory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CacheUse {
    /// How often a file was opened for reading.
    pub hits: u32,
    /// How often a value was not found in a directory.
    pub misses: u32,
}
