//! Directories with limits (protocol TR6 and QU1 to QU4). A quota refuses what exceeds its limits.
//! A cache directory removes the files that were not used for the longest time instead.

use serde::{Deserialize, Serialize};

use crate::{codec::Versioned, id::InodeId};

/// What happens when a limit is reached.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LimitKind {
    /// Programs get EDQUOT.
    Quota,
    /// Files are removed.
    Cache,
}

impl LimitKind {
    /// Both kinds.
    pub const ALL: [Self; 2] = [Self::Quota, Self::Cache];
}

/// A quota or a cache directory. One directory can be both.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct LimitId {
    /// Which of the two it is.
    pub kind: LimitKind,
    /// The directory on which the limits were set.
    pub top: InodeId,
}

impl LimitId {
    /// The quota of a directory.
    pub fn quota(top: InodeId) -> Self {
        Self {
            kind: LimitKind::Quota,
            top,
        }
    }

    /// The cache of a directory.
    pub fn cache(top: InodeId) -> Self {
        Self {
            kind: LimitKind::Cache,
            top,
        }
    }
}

/// The limits of a directory. `None` means that there is no such limit.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Limits {
    /// The sum of the data of all files.
    pub bytes: Option<u64>,
    /// For a quota: the number of inodes, including the top directory.
    pub files: Option<u64>,
    /// For a cache: how long a file stays after its last use.
    pub age_seconds: Option<u64>,
    /// The path of the directory when the limits were set, for people.
    pub path: String,
    /// Whether everything is counted that was in the directory before it had limits.
    pub is_complete: bool,
    /// Root has set the limits, so only root can remove them. The server sets this.
    pub is_set_by_root: bool,
}

impl Versioned for Limits {
    const VERSION: u16 = 1;
}

impl Limits {
    /// How much can be added to `used`. `None` if a limit is exceeded.
    pub fn free(&self, used: Amount) -> Option<Amount> {
        let free = |limit: Option<u64>, used| limit.unwrap_or(u64::MAX).checked_sub(used);
        Some(Amount {
            bytes: free(self.bytes, used.bytes)?,
            files: free(self.files, used.files)?,
        })
    }
}

/// An amount of what is limited.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Amount {
    /// Bytes of data. Holes and replicas do not count.
    pub bytes: u64,
    /// Inodes of all kinds.
    pub files: u64,
}

impl Amount {
    /// Whether `other` is not more than this, in both respects.
    pub fn covers(self, other: Self) -> bool {
        self.bytes >= other.bytes && self.files >= other.files
    }

    /// The sum, which does not overflow.
    #[must_use]
    pub fn plus(self, other: Self) -> Self {
        Self {
            bytes: self.bytes.saturating_add(other.bytes),
            files: self.files.saturating_add(other.files),
        }
    }

    /// The difference, or zero.
    #[must_use]
    pub fn minus(self, other: Self) -> Self {
        Self {
            bytes: self.bytes.saturating_sub(other.bytes),
            files: self.files.saturating_sub(other.files),
        }
    }
}

/// A directory with its limits and counters.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LimitedDirectory {
    /// Its kind and inode.
    pub id: LimitId,
    /// Its limits.
    pub limits: Limits,
    /// What it contains. For a quota, the bytes include what is reserved for files that are being
    /// written.
    pub used: Amount,
    /// For a cache: how often files were opened for reading.
    pub hits: u64,
    /// For a cache: how often `penstock.kv` has found no value.
    pub misses: u64,
    /// For a cache: how many files it has removed.
    pub removals: u64,
    /// For a cache: the time since the last use of the file that is removed next.
    pub oldest_seconds: Option<u64>,
}
