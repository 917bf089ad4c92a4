//! The top directory of a mount. The kernel always knows it by the number 1, but with a grant for a
//! tree it is another inode (protocol AU21).

use types::id::InodeId;

/// The kernel's number for the top directory (FUSE_ROOT_ID).
const KERNEL_TOP: u64 = 1;

/// Translates between inodes and the kernel's numbers.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Top(pub(crate) InodeId);

impl Top {
    /// The inode that a request of the kernel names.
    pub(crate) fn inode(self, number: u64) -> InodeId {
        match number {
            KERNEL_TOP => self.0,
            other => InodeId(other),
        }
    }

    /// The number by which the kernel knows an inode.
    pub(crate) fn number(self, inode: InodeId) -> u64 {
        if inode == self.0 { KERNEL_TOP } else { inode.0 }
    }
}
