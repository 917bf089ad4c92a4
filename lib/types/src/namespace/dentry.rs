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
