//! Replies to requests.

use std::{sync::Arc, time::Duration};

use zerocopy::{Immutable, IntoBytes};

use crate::{abi, device::Device};

/// An inode under a name, and how long the kernel may use what it knows of it.
#[derive(Clone, Copy, Debug)]
pub struct Entry {
    /// The number of the inode in later requests.
    pub node: u64,
    /// The attributes. Programs see their `ino`.
    pub attributes: abi::fuse_attr,
    /// The kernel takes an inode with a known number for a new one if this differs.
    pub generation: u64,
    /// How long the attributes are valid.
    pub valid: Duration,
    /// How long the name leads to this inode.
    pub named: Duration,
}

impl From<&Entry> for abi::fuse_entry_out {
    fn from(entry: &Entry) -> Self {
        Self {
            nodeid: entry.node,
            generation: entry.generation,
            entry_valid: entry.named.as_secs(),
            attr_valid: entry.valid.as_secs(),
            entry_valid_nsec: entry.named.subsec_nanos(),
            attr_valid_nsec: entry.valid.subsec_nanos(),
            attr: entry.attributes,
        }
    }
}

/// The reply to a request. Each method sends it. If it is dropped before, the program gets EIO.
///
/// A request can be answered early, with a [`Waiter`](crate::Waiter). Then the
/// kernel does not get the later answer. Methods whose answer the kernel has to remember return
/// whether the kernel has got it.
#[derive(Debug)]
pub struct Reply {
    device: Arc<Device>,
    number: u64,
    is_sent: bool,
}

impl Drop for Reply {
    fn drop(&mut self) {
        if !self.is_sent {
            self.send(rustix::io::Errno::IO.raw_os_error(), &[]);
        }
    }
}

impl Reply {
    pub(crate) fn new(device: &Arc<Device>, number: u64) -> Self {
        Self {
            device: device.clone(),
            number,
            is_sent: false,
        }
    }

    fn send(&mut self, error: i32, content: &[&[u8]]) -> bool {
        self.is_sent = true;
        self.device.answer(self.number, error, content)
    }

    fn value(mut self, value: &(impl IntoBytes + Immutable)) -> bool {
        self.send(0, &[value.as_bytes()])
    }

    /// Whether the thread that waits for this reply has got a signal.
    pub fn is_interrupted(&self) -> bool {
        self.device.is_interrupted(self.number)
    }

    /// The operation has failed. `errno` is a positive number.
    pub fn error(mut self, errno: i32) {
        self.send(errno, &[]);
    }

    /// The operation has succeeded, and has no other result.
    pub fn ok(mut self) {
        self.send(0, &[]);
    }

    /// What was read: the content of a file, the target of a link, or an extended attribute.
    pub fn data(self, data: &[u8]) {
        self.parts(&[data]);
    }

    /// The same as `data`, from several buffers.
    pub fn parts(mut self, parts: &[&[u8]]) {
        self.send(0, parts);
    }

    /// How many bytes were written.
    pub fn written(self, bytes: u32) {
        self.value(&abi::fuse_write_out {
            size: bytes,
            padding: 0,
        });
    }

    /// The size of an extended attribute, or of the list of their names.
    pub fn size(self, bytes: u32) {
        self.value(&abi::fuse_getxattr_out {
            size: bytes,
            padding: 0,
        });
    }

    /// The attributes of an inode, and how long they are valid.
    pub fn attributes(self, attributes: &abi::fuse_attr, valid: Duration) {
        self.value(&abi::fuse_attr_out {
            attr_valid: valid.as_secs(),
            attr_valid_nsec: valid.subsec_nanos(),
            dummy: 0,
            attr: *attributes,
        });
    }

    /// The same attributes as statx(2) returns them, in reply to a `Statx`.
    pub fn statx(self, attributes: abi::fuse_statx, valid: Duration) {
        self.value(&abi::fuse_statx_out {
            attr_valid: valid.as_secs(),
            attr_valid_nsec: valid.subsec_nanos(),
            stat: attributes,
            ..abi::fuse_statx_out::default()
        });
    }

    /// What a name leads to. If this returns true, the kernel counts a lookup of the inode.
    pub fn entry(self, entry: &Entry) -> bool {
        self.value(&abi::fuse_entry_out::from(entry))
    }

    /// An open file or directory. If this returns true, the kernel closes `handle` later. `flags`
    /// are `FOPEN_*`.
    pub fn opened(self, handle: u64, flags: u32) -> bool {
        self.value(&open_out(handle, flags))
    }

    /// A file that was created and opened. If this returns true, the kernel counts a lookup and
    /// closes `handle` later.
    pub fn created(mut self, entry: &Entry, handle: u64, flags: u32) -> bool {
        let (entry, opened) = (abi::fuse_entry_out::from(entry), open_out(handle, flags));
        self.send(0, &[entry.as_bytes(), opened.as_bytes()])
    }

    /// The entries of a directory. If this returns true, the kernel counts a lookup of each inode
    /// whose attributes they contain.
    pub fn entries(mut self, entries: &Entries) -> bool {
        self.send(0, &[&entries.bytes])
    }

    /// The space of the file system.
    pub fn space(self, space: abi::fuse_kstatfs) {
        self.value(&abi::fuse_statfs_out { st: space });
    }

    /// A lock that is in the way, or the range of the request with the type `F_UNLCK`.
    pub fn lock(self, lock: abi::fuse_file_lock) {
        self.value(&abi::fuse_lk_out { lk: lock });
    }

    /// The position that lseek(2) returns.
    pub fn offset(self, offset: u64) {
        self.value(&abi::fuse_lseek_out { offset });
    }

    /// What ioctl(2) returns, and the bytes for the program.
    pub fn ioctl(mut self, result: i32, data: &[u8]) {
        let head = abi::fuse_ioctl_out {
            result,
            flags: 0,
            in_iovs: 0,
            out_iovs: 0,
        };
        self.send(0, &[head.as_bytes(), data]);
    }
}

fn open_out(handle: u64, flags: u32) -> abi::fuse_open_out {
    abi::fuse_open_out {
        fh: handle,
        open_flags: flags,
        backing_id: 0,
    }
}

/// The entries of a directory, up to the size that the kernel has asked for.
#[derive(Debug)]
pub struct Entries {
    bytes: Vec<u8>,
    size: usize,
}

impl Entries {
    /// An empty list for a request of `size` bytes.
    pub fn new(size: u32) -> Self {
        Self {
            bytes: Vec::new(),
            size: usize::try_from(size).unwrap_or(usize::MAX),
        }
    }

    /// Adds a name. The kernel uses `next` to ask for the entry after this one. `mode` is that of
    /// the inode.
    ///
    /// Returns false if there is no space left.
    pub fn add(&mut self, name: &[u8], inode: u64, mode: u32, next: u64) -> bool {
        self.push(&[], name, inode, mode, next)
    }

    /// Adds a name, given with its inode and the mode of that. If there is an `entry`, the kernel
    /// counts a lookup of the inode. `.` and `..` have none.
    ///
    /// Returns false if there is no space left.
    pub fn add_with_attributes(
        &mut self,
        name: &[u8],
        inode: u64,
        mode: u32,
        entry: Option<&Entry>,
        next: u64,
    ) -> bool {
        // The kernel ignores an entry without an inode.
        let entry = entry.map_or_else(Default::default, abi::fuse_entry_out::from);
        self.push(entry.as_bytes(), name, inode, mode, next)
    }

    fn push(&mut self, before: &[u8], name: &[u8], inode: u64, mode: u32, next: u64) -> bool {
        let head = abi::fuse_dirent {
            ino: inode,
            off: next,
            namelen: u32::try_from(name.len()).unwrap_or(u32::MAX),
            // The type is the same in `d_type` and in the upper bits of the mode.
            type_: (mode & 0o170_000) >> 12,
            name: abi::__IncompleteArrayField::new(),
        };
        let length = before.len() + size_of_val(&head) + name.len();
        // Each entry begins at a multiple of 8 bytes.
        let end = self.bytes.len() + length.next_multiple_of(8);
        if end > self.size {
            return false;
        }
        for part in [before, head.as_bytes(), name] {
            self.bytes.extend_from_slice(part);
        }
        self.bytes.resize(end, 0);
        true
    }
}
