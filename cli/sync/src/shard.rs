//! Splits the work over processes that do not talk to each other.
//!
//! Each shard walks the whole source, and each name belongs to exactly one shard. The choice uses
//! only what all hosts see alike, so it uses no device or inode number.

use std::{ffi::CStr, fmt, os::unix::ffi::OsStrExt as _, path::Path, str::FromStr};

use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use crate::system::Stat;

/// A larger file is worth a shard of its own, even if several hosts then share its directory.
const SMALL_BYTES_MAX: u64 = 1 << 20;

/// One of the parts into which the work is split.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Shard {
    index: u32,
    count: u32,
}

impl Shard {
    /// Whether this shard makes a directory even if it is empty, and deletes names in it. The path
    /// is relative to the top.
    pub(crate) fn has_directory(self, path: &Path) -> bool {
        self.has(hash_of(path))
    }

    /// Whether this shard copies a name that is not a directory.
    pub(crate) fn has_file(
        self,
        directory: &Path,
        is_directory_large: bool,
        name: &CStr,
        stat: &Stat,
    ) -> bool {
        if stat.link_count > 1 {
            // One process must see all names of a file to link them. It also sees all other files
            // with several names whose copies could be mistaken for a copy of this one.
            let time = [stat.modified.tv_sec, stat.modified.tv_nsec].map(i64::to_le_bytes);
            self.has(xxh3_64_with_seed(time.as_flattened(), stat.length))
        } else if is_directory_large || stat.length > SMALL_BYTES_MAX {
            self.has(xxh3_64_with_seed(name.to_bytes(), hash_of(directory)))
        } else {
            // A mount defers changes only in a directory that it has to itself (protocol DG3).
            self.has_directory(directory)
        }
    }

    /// Whether two different shards belong to one split, so that they may run at the same time.
    pub(crate) fn is_peer_of(self, other: Self) -> bool {
        self.count == other.count && self.index != other.index
    }

    fn has(self, hash: u64) -> bool {
        hash % u64::from(self.count) == u64::from(self.index)
    }
}

fn hash_of(path: &Path) -> u64 {
    xxh3_64(path.as_os_str().as_bytes())
}

impl FromStr for Shard {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let parsed = text.split_once('/').and_then(|(number, count)| {
            let index = number.parse::<u32>().ok()?.checked_sub(1)?;
            let count = count.parse().ok()?;
            (index < count).then_some(Self { index, count })
        });
        parsed.ok_or("write the part and the number of parts, from 1/8 to 8/8 for eight hosts")
    }
}

impl fmt::Display for Shard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.index + 1, self.count)
    }
}
