//! Directory entries, which map a name in a directory to an inode.

use serde::{Deserialize, Serialize};

use super::inode::FileKind;
use crate::{codec::Versioned, id::InodeId};

/// A name, and the directory in which it is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Name<'a> {
    /// The directory.
    pub directory: InodeId,
    /// Any bytes but NUL and the slash.
    pub name: &'a [u8],
}

impl<'a> Name<'a> {
    /// Does not check the bytes.
    pub const fn new(directory: InodeId, name: &'a [u8]) -> Self {
        Self { directory, name }
    }
}

/// The longest name, in bytes (Linux NAME_MAX).
pub const NAME_LENGTH_MAX: usize = 255;

/// The longest target of a symlink: PATH_MAX of Linux without the final NUL.
pub const TARGET_LENGTH_MAX: usize = 4095;

/// Why no directory can have this name, apart from its length.
pub fn flaw_of_name(name: &[u8]) -> Option<&'static str> {
    match name {
        b"" => Some("a name is empty"),
        b"." | b".." => Some("`.` and `..` cannot be used as names"),
        _ if name.contains(&b'/') || name.contains(&0) => Some("a name contains / or NUL"),
        _ => None,
    }
}

/// Why no symlink can have this target, apart from its length.
pub fn flaw_of_target(target: &[u8]) -> Option<&'static str> {
    (target.is_empty() || target.contains(&0))
        .then_some("the target of a symlink is empty or contains NUL")
}

/// The content of a directory entry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Dentry {
    /// The inode.
    pub inode: InodeId,
    /// The kind of the inode, so that listing a directory does not have to read the inodes.
    pub kind: FileKind,
}

impl Versioned for Dentry {
    const VERSION: u16 = 1;
}
