//! Replies to the kernel that need more than one line of code.

use files::Listing;
use fuse_session::{Entries, Entry, Reply, abi};
use rustix::io::Errno;
use types::{
    dentry::NAME_LENGTH_MAX, id::InodeId, limit::LimitedDirectory, lock::FileLock,
    rpc::meta::StatFsReply, status::Status,
};

use crate::{attr, core::Core, errno, kernel::length::Caller};

/// Answers only whether an operation has succeeded.
pub(super) fn empty(operation: &'static str, result: Result<(), Status>, reply: Reply) {
    match result {
        Ok(()) => reply.ok(),
        Err(status) => reply.error(errno::of(operation, &status)),
    }
}

/// The unit of the space that statfs(2) returns. It is larger if a 32-bit program could not count
/// that many.
const FRAGMENT: u32 = 4096;
/// Inodes that can still be created, for statfs(2): ids never run out. Together with those that
/// exist, 32-bit programs can usually count them.
const INODES_FREE: u64 = 1 << 31;

/// A program that asks with size 0 wants to know the size of the value.
pub(super) fn xattr(
    operation: &'static str,
    found: Result<Vec<u8>, Status>,
    size: u32,
    reply: Reply,
) {
    match found {
        Ok(found) if size == 0 => reply.size(u32::try_from(found.len()).unwrap_or(u32::MAX)),
        Ok(found) if found.len() > size as usize => reply.error(Errno::RANGE.raw_os_error()),
        Ok(found) => reply.data(&found),
        Err(status) => reply.error(errno::of(operation, &status)),
    }
}

/// The names of extended attributes, each followed by a zero, as listxattr(2) returns them.
pub(super) fn name_list(names: Vec<Vec<u8>>) -> Vec<u8> {
    let mut list = Vec::new();
    for name in names {
        list.extend(name);
        list.push(0);
    }
    list
}

/// `asked` is the range that the program asked about.
pub(super) fn lock(
    found: Result<Option<FileLock>, Status>,
    asked: abi::fuse_file_lock,
    reply: Reply,
) {
    match found {
        Ok(Some(lock)) => reply.lock(abi::fuse_file_lock {
            start: lock.first,
            // The lock of a dead host that has managed the file is longer than the kernel accepts.
            end: lock.last.min(i64::MAX.unsigned_abs()),
            type_: attr::lock_type(lock.mode),
            pid: lock.pid,
        }),
        Ok(None) => reply.lock(abi::fuse_file_lock {
            type_: attr::UNLOCKED,
            pid: 0,
            ..asked
        }),
        Err(status) => reply.error(errno::of("getlk", &status)),
    }
}

pub(super) fn offset(found: Result<Option<u64>, Status>, reply: Reply) {
    match found {
        Ok(Some(found)) if i64::try_from(found).is_ok() => reply.offset(found),
        Ok(_) => reply.error(Errno::NXIO.raw_os_error()),
        Err(status) => reply.error(errno::of("lseek", &status)),
    }
}

/// The kernel gets as many entries as fit into `size` bytes.
pub(super) fn names(listed: Result<Listing, Status>, size: u32, reply: Reply) {
    let listing = match listed {
        Ok(listing) => listing,
        Err(status) => return reply.error(errno::of("readdir", &status)),
    };
    let mut entries = Entries::new(size);
    for entry in listing.entries {
        let mode = attr::file_type(entry.kind);
        if !entries.add(&entry.name, entry.number, mode, entry.next) {
            break;
        }
    }
    reply.entries(&entries);
}

/// Answers a listing with as many names as fit into `size` bytes, each with its attributes.
pub(super) fn attributes(
    core: &Core,
    directory: InodeId,
    listed: Result<Listing, Status>,
    caller: Caller,
    size: u32,
    reply: Reply,
) {
    let listing = match listed {
        Ok(listing) => listing,
        Err(status) => return reply.error(errno::of("readdirplus", &status)),
    };
    let (mut entries, mut remembered, mut growing) = (Entries::new(size), Vec::new(), Vec::new());
    let (inodes, since) = (&core.cache.inodes, listing.since);
    for entry in listing.entries {
        let about = entry.attributes.as_ref().map(|inode| {
            let valid = core.validity(inode.id, since);
            Entry {
                node: inode.id.0,
                attributes: attr::of(inode),
                generation: inode.generation(),
                valid,
                // A program may read a page of the listing long after it was fetched.
                named: std::time::Duration::ZERO,
            }
        });
        let mode = attr::file_type(entry.kind);
        if !entries.add_with_attributes(&entry.name, entry.number, mode, about.as_ref(), entry.next)
        {
            break;
        }
        // The kernel counts every entry except `.` and `..` as a lookup.
        if let Some(inode) = &entry.attributes {
            inodes.remember(inode, since);
            inodes.named(inode.id, directory, &entry.name);
            remembered.push(inode.id);
            growing.extend(core.cache.sends(inode, caller));
        }
    }
    let cache = core.cache.clone();
    core.cache.send_after_growth(growing, move || {
        if !reply.entries(&entries) {
            for inode in remembered {
                cache.forget(inode, 1);
            }
        }
    });
}

/// Space and inodes in the units of statfs(2).
#[derive(Debug, PartialEq, Eq)]
struct Space {
    fragment: u32,
    blocks: u64,
    free: u64,
    /// Less than `free` if a quota promises more than the disks have.
    available: u64,
    inodes: u64,
    inodes_free: u64,
}

impl Space {
    /// A quota takes the place of the whole file system, in what it limits.
    fn of(space: &StatFsReply, quota: Option<&LimitedDirectory>) -> Self {
        let (capacity, free) = match quota.and_then(|it| Some((it.limits.bytes?, it.used.bytes))) {
            Some((most, used)) => (most, most.saturating_sub(used)),
            None => (space.capacity_bytes, space.free_bytes),
        };
        let (inodes, inodes_free) =
            match quota.and_then(|it| Some((it.limits.files?, it.used.files))) {
                Some((most, used)) => (most, most.saturating_sub(used)),
                None => (space.inode_count.saturating_add(INODES_FREE), INODES_FREE),
            };
        let mut fragment = FRAGMENT;
        while capacity / u64::from(fragment) > u64::from(u32::MAX) && fragment < 1 << 30 {
            fragment *= 2;
        }
        Self {
            fragment,
            blocks: capacity / u64::from(fragment),
            free: free / u64::from(fragment),
            available: free.min(space.available_bytes) / u64::from(fragment),
            inodes,
            inodes_free,
        }
    }
}

pub(super) fn space(
    found: Result<StatFsReply, Status>,
    quota: Option<&LimitedDirectory>,
    reply: Reply,
) {
    let space = match found {
        Ok(found) => Space::of(&found, quota),
        Err(status) => return reply.error(errno::of("statfs", &status)),
    };
    reply.space(abi::fuse_kstatfs {
        blocks: space.blocks,
        bfree: space.free,
        bavail: space.available,
        files: space.inodes,
        ffree: space.inodes_free,
        bsize: space.fragment,
        namelen: u32::try_from(NAME_LENGTH_MAX).unwrap_or(u32::MAX),
        frsize: space.fragment,
        ..abi::fuse_kstatfs::default()
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn space_is_counted_in_fragments() {
        let space = Space::of(
            &StatFsReply {
                capacity_bytes: 1 << 30,
                free_bytes: (1 << 20) + 5,
                available_bytes: 1 << 19,
                inode_count: 3,
                full_chains: Vec::new(),
                filling_chains: Vec::new(),
            },
            None,
        );
        assert_eq!(
            (space.blocks, space.free, space.available),
            (1 << 18, 256, 128)
        );
        assert_eq!(space.inodes - space.inodes_free, 3);
    }

    #[test]
    fn programs_of_32_bits_can_count_the_space_of_a_large_cluster() {
        let space = Space::of(
            &StatFsReply {
                capacity_bytes: 100 << 50,
                free_bytes: 1 << 50,
                available_bytes: 1 << 50,
                inode_count: 1 << 30,
                full_chains: Vec::new(),
                filling_chains: Vec::new(),
            },
            None,
        );
        assert_eq!(space.blocks * u64::from(space.fragment), 100 << 50);
        assert!(space.blocks.max(space.inodes) <= u64::from(u32::MAX));
    }
}
