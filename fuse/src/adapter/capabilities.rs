//! What the kernel may do by itself, as negotiated when the file system is mounted.

use fuse_session::{Limits, Offer, abi};

use crate::options::{Checker, LockScope};

/// The largest read or write that the kernel sends: one chunk of the default size.
pub(crate) const REQUEST_BYTES: u32 = 1 << 20;

/// The kernel sends `FUSE_SYNCFS` for sync(2) and syncfs(2). Protocol 7.47 has this flag, and only
/// root gets it.
const FUSE_HAS_SYNCFS: u64 = 1 << 44;

/// Each is optional: the mount works with a kernel that lacks it.
///
/// ATOMIC_O_TRUNC is not among them: with it, the kernel would not stop the write-back of mapped
/// pages while open(2) cuts the file, and old bytes could appear again.
const WANTED: [(&str, u64); 12] = [
    // For NFS servers and open_by_handle_at(2): the kernel looks up `.` and `..` of inodes that it
    // has forgotten.
    ("EXPORT_SUPPORT", abi::FUSE_EXPORT_SUPPORT as u64),
    ("ASYNC_READ", abi::FUSE_ASYNC_READ as u64),
    ("ASYNC_DIO", abi::FUSE_ASYNC_DIO as u64),
    ("PARALLEL_DIROPS", abi::FUSE_PARALLEL_DIROPS as u64),
    ("DO_READDIRPLUS", abi::FUSE_DO_READDIRPLUS as u64),
    ("READDIRPLUS_AUTO", abi::FUSE_READDIRPLUS_AUTO as u64),
    ("AUTO_INVAL_DATA", abi::FUSE_AUTO_INVAL_DATA as u64),
    ("CACHE_SYMLINKS", abi::FUSE_CACHE_SYMLINKS as u64),
    // The metadata server removes setuid, setgid and file capabilities at a report, a truncate and
    // a chown. Without the second flag the kernel would ask for the capabilities before each write.
    ("HANDLE_KILLPRIV", abi::FUSE_HANDLE_KILLPRIV as u64),
    ("HANDLE_KILLPRIV_V2", abi::FUSE_HANDLE_KILLPRIV_V2 as u64),
    ("DIRECT_IO_ALLOW_MMAP", abi::FUSE_DIRECT_IO_ALLOW_MMAP),
    ("HAS_SYNCFS", FUSE_HAS_SYNCFS),
];

/// The second flag leaves the umask to the metadata server, because it has no effect in a directory
/// with a default ACL.
const ACLS: u64 = (abi::FUSE_POSIX_ACL | abi::FUSE_DONT_MASK) as u64;

/// Without these flags the kernel keeps the locks itself, for the processes of this mount only.
const CLUSTER_LOCKS: u64 = (abi::FUSE_POSIX_LOCKS | abi::FUSE_FLOCK_LOCKS) as u64;

/// Those capabilities that this version does not know. With them, the kernel would send requests
/// that mean something else, for example an open that also has to cut the file.
pub(crate) fn unknown(capabilities: u64) -> u64 {
    let known = WANTED
        .iter()
        .fold(ACLS | CLUSTER_LOCKS, |all, (_, flag)| all | flag);
    capabilities & !known
}

/// What checks permissions on a mount with these capabilities. A kernel that knows ACLs always
/// checks.
pub(crate) fn checker(capabilities: u64) -> Checker {
    match capabilities & u64::from(abi::FUSE_POSIX_ACL) {
        0 => Checker::Mount,
        _ => Checker::Kernel,
    }
}

pub(crate) fn negotiate(
    offer: Offer,
    background_max: u16,
    locks: LockScope,
    checker: Checker,
) -> Limits {
    let offers = |flags| offer.capabilities & flags == flags;
    let mut capabilities = 0;
    for (name, flag) in WANTED {
        capabilities |= flag;
        if !offers(flag) {
            tracing::debug!(name, "not offered by this kernel");
        }
    }
    match (checker, offers(ACLS)) {
        (Checker::Mount, _) => capabilities |= u64::from(abi::FUSE_DONT_MASK),
        (Checker::Kernel, true) => capabilities |= ACLS,
        (Checker::Kernel, false) => tracing::warn!(
            "this kernel does not support ACLs here: only the metadata server checks them"
        ),
    }
    match (locks, offers(CLUSTER_LOCKS)) {
        (LockScope::Cluster, true) => capabilities |= CLUSTER_LOCKS,
        (LockScope::Cluster, false) => {
            tracing::warn!("this kernel does not forward locks: they hold on this mount only");
        }
        _ => {}
    }
    Limits {
        capabilities,
        request_bytes: REQUEST_BYTES,
        background: background_max,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_next_process_knows_everything_that_is_negotiated() {
        let offer = Offer {
            capabilities: u64::MAX,
            readahead: REQUEST_BYTES,
        };
        let limits = negotiate(offer, 64, LockScope::Cluster, Checker::Mount);
        assert_eq!(checker(limits.capabilities), Checker::Mount);
        let limits = negotiate(offer, 64, LockScope::Cluster, Checker::Kernel);
        assert_eq!(checker(limits.capabilities), Checker::Kernel);
        assert_eq!(unknown(limits.capabilities), 0);
        assert_ne!(limits.capabilities & FUSE_HAS_SYNCFS, 0);
        let cuts = u64::from(abi::FUSE_ATOMIC_O_TRUNC);
        assert_eq!(unknown(limits.capabilities | cuts), cuts);
    }
}
