//! Notifications: what the kernel should no longer use.

use std::{io, sync::Arc};

use zerocopy::IntoBytes as _;

use crate::{
    abi::{self, fuse_notify_code as Code},
    device::Device,
    write_backs::Marks,
};

/// Sends notifications to the kernel. Each call returns when the kernel has done what it says.
#[derive(Clone, Debug)]
pub struct Notifier {
    pub(crate) devices: Vec<Arc<Device>>,
    pub(crate) marks: Arc<Marks>,
}

impl Notifier {
    /// Makes the kernel drop the attributes of an inode, and its pages from `offset` on, `length`
    /// bytes or all with 0. With a negative offset it keeps the pages.
    ///
    /// Changed pages are written back first, so this must not run in a thread that reads requests.
    /// Returns false if the kernel does not know the inode.
    ///
    /// # Errors
    /// When the file system is not mounted any more.
    pub fn drop_inode(&self, inode: u64, offset: i64, length: i64) -> io::Result<bool> {
        let content = abi::fuse_notify_inval_inode_out {
            ino: inode,
            off: offset,
            len: length,
        };
        self.notify(Code::FUSE_NOTIFY_INVAL_INODE, &[content.as_bytes()])
    }

    /// Raises the length that the kernel has of a file, and changes none of its bytes. This must
    /// not run in a thread that reads requests.
    ///
    /// Only the notification that stores bytes does that. The kernel raises the length first
    /// (`fuse_notify_store` in Linux), and then finds that it cannot read the bytes.
    ///
    /// # Errors
    /// When the file system is not mounted any more.
    pub fn grow_inode(&self, inode: u64, length: u64) -> io::Result<()> {
        let Some(offset) = length.checked_sub(1) else {
            return Ok(());
        };
        let content = abi::fuse_notify_store_out {
            nodeid: inode,
            offset,
            size: 1,
            padding: 0,
        };
        let code = Code::FUSE_NOTIFY_STORE as i32;
        match self.devices[0].send_with_bad_byte(code, content.as_bytes()) {
            Err(error) if matches!(error.raw_os_error(), Some(libc::EFAULT | libc::ENOENT)) => {
                Ok(())
            }
            sent => sent,
        }
    }

    /// Returns when the requests have their answers with which the kernel has begun to write back
    /// pages of an inode. Before Linux 6.16, `drop_inode` does not wait for them. `background_max`
    /// is the limit of the session. This must not run in a thread that reads requests.
    ///
    /// # Errors
    /// When the file system is not mounted any more.
    pub fn until_written_back(&self, inode: u64, background_max: u16) -> io::Result<()> {
        match self
            .marks
            .until_written_back(&self.devices, inode, background_max)
        {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            waited => waited,
        }
    }

    /// Returns false if the kernel does not remember it.
    fn notify(&self, code: Code, content: &[&[u8]]) -> io::Result<bool> {
        match self.devices[0].send(0, code as i32, content) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
            sent => sent.map(|()| true),
        }
    }
}
