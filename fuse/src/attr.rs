//! Translates inodes, locks and times between the types of the cluster and those of the kernel.

use files::WHOLE_FILE;
use fuse_session::abi;
use types::{
    inode::{FileKind, Inode, InodeData, SpecialKind, signed},
    lock::{FileLock, LockMode},
    rpc::meta::{AttrChange, SetTime},
};

/// The preferred size of an I/O that stat(2) returns. C programs allocate a buffer of this size per
/// open file, so it is smaller than a chunk.
const BLOCK_SIZE: u32 = 128 << 10;

/// Nanoseconds in a second.
const NANOSECONDS: i64 = 1_000_000_000;

/// The unit of `st_blocks`.
const SECTOR: u64 = 512;

/// The bits of a mode that chmod(2) can change.
const PERMISSIONS: u32 = 0o7777;

/// The kernel's attributes of an inode.
pub(crate) fn of(inode: &Inode) -> abi::fuse_attr {
    let length = inode.length();
    // Never zero for a file with content: some programs would assume that the whole file is a hole,
    // and holes are counted late.
    let used = inode.used().max(length.min(SECTOR));
    let (atime, atimensec) = time(inode.times.atime_ns);
    let (mtime, mtimensec) = time(inode.times.mtime_ns);
    let (ctime, ctimensec) = time(signed(inode.times.ctime_ns));
    abi::fuse_attr {
        ino: inode.number(),
        size: length,
        blocks: used.div_ceil(SECTOR),
        atime,
        mtime,
        ctime,
        atimensec,
        mtimensec,
        ctimensec,
        mode: file_type(inode.kind()) | inode.mode & PERMISSIONS,
        nlink: inode.nlink,
        uid: inode.uid,
        gid: inode.gid,
        rdev: match inode.data {
            InodeData::Special { device, .. } => device,
            _ => 0,
        },
        blksize: BLOCK_SIZE,
        flags: 0,
    }
}

/// The attributes of an inode as statx(2) returns them.
pub(crate) fn statx(inode: &Inode) -> abi::fuse_statx {
    let attributes = of(inode);
    let sx_time = |(seconds, nanoseconds): (u64, u32)| abi::fuse_sx_time {
        tv_sec: seconds.cast_signed(),
        tv_nsec: nanoseconds,
        __reserved: 0,
    };
    // The kernel packs both parts of a device number into 32 bits (`new_encode_dev`).
    let device = attributes.rdev;
    abi::fuse_statx {
        mask: libc::STATX_BASIC_STATS | libc::STATX_BTIME,
        blksize: attributes.blksize,
        nlink: attributes.nlink,
        uid: attributes.uid,
        gid: attributes.gid,
        mode: u16::try_from(attributes.mode).unwrap_or_default(),
        ino: attributes.ino,
        size: attributes.size,
        blocks: attributes.blocks,
        atime: sx_time((attributes.atime, attributes.atimensec)),
        btime: sx_time(time(signed(inode.times.birth_ns))),
        ctime: sx_time((attributes.ctime, attributes.ctimensec)),
        mtime: sx_time((attributes.mtime, attributes.mtimensec)),
        rdev_major: (device & 0xf_ff00) >> 8,
        rdev_minor: device & 0xff | (device >> 12) & 0xf_ff00,
        ..abi::fuse_statx::default()
    }
}

/// The type that means "no lock".
pub(crate) const UNLOCKED: u32 = libc::F_UNLCK.cast_unsigned();

/// The range of a request to lock or unlock a file.
///
/// Locks of flock(2) and of fcntl(2) do not concern each other in Linux. So those of flock(2) lie
/// behind all bytes that programs can lock with fcntl(2).
pub(crate) fn lock_range(arguments: &abi::fuse_lk_in) -> abi::fuse_file_lock {
    match arguments.lk_flags & abi::FUSE_LK_FLOCK {
        0 => arguments.lk,
        _ => abi::fuse_file_lock {
            start: WHOLE_FILE,
            end: WHOLE_FILE,
            ..arguments.lk
        },
    }
}

/// A lock as fcntl(2) describes it. `None` when the range is to be unlocked.
pub(crate) fn lock(range: abi::fuse_file_lock) -> Option<FileLock> {
    let mode = match range.type_.cast_signed() {
        libc::F_UNLCK => return None,
        libc::F_RDLCK => LockMode::Shared,
        _ => LockMode::Exclusive,
    };
    Some(FileLock {
        first: range.start,
        last: range.end,
        mode,
        pid: range.pid,
    })
}

/// The kernel's type of a lock.
pub(crate) fn lock_type(mode: LockMode) -> u32 {
    let kind = match mode {
        LockMode::Shared => libc::F_RDLCK,
        LockMode::Exclusive => libc::F_WRLCK,
    };
    kind.cast_unsigned()
}

/// The type of an inode, as the upper bits of a mode contain it.
pub(crate) fn file_type(kind: FileKind) -> u32 {
    match kind {
        FileKind::File => libc::S_IFREG,
        FileKind::Directory => libc::S_IFDIR,
        FileKind::Symlink => libc::S_IFLNK,
        FileKind::Special(SpecialKind::Fifo) => libc::S_IFIFO,
        FileKind::Special(SpecialKind::Socket) => libc::S_IFSOCK,
        FileKind::Special(SpecialKind::CharacterDevice) => libc::S_IFCHR,
        FileKind::Special(SpecialKind::BlockDevice) => libc::S_IFBLK,
    }
}

/// What a program changes of the attributes of an inode.
pub(crate) fn change(asked: &abi::fuse_setattr_in) -> AttrChange {
    let has = |flag| asked.valid & flag != 0;
    let set_time = |flag, now, seconds: u64, nanoseconds: u32| {
        has(flag).then(|| {
            if has(now) {
                SetTime::Now
            } else {
                SetTime::At(joined(seconds, nanoseconds))
            }
        })
    };
    AttrChange {
        mode: has(abi::FATTR_MODE).then_some(asked.mode & PERMISSIONS),
        uid: has(abi::FATTR_UID).then_some(asked.uid),
        gid: has(abi::FATTR_GID).then_some(asked.gid),
        length: has(abi::FATTR_SIZE).then_some(asked.size),
        atime: set_time(
            abi::FATTR_ATIME,
            abi::FATTR_ATIME_NOW,
            asked.atime,
            asked.atimensec,
        ),
        mtime: set_time(
            abi::FATTR_MTIME,
            abi::FATTR_MTIME_NOW,
            asked.mtime,
            asked.mtimensec,
        ),
        flags: None,
    }
}

/// The opposite of `time`. Times before 1677 and after 2262 become the nearest that the metadata
/// server can store.
fn joined(seconds: u64, nanoseconds: u32) -> i64 {
    let exact =
        i128::from(seconds.cast_signed()) * i128::from(NANOSECONDS) + i128::from(nanoseconds);
    let nearest = exact.clamp(i64::MIN.into(), i64::MAX.into());
    i64::try_from(nearest).unwrap_or_default()
}

/// Whole seconds, rounded down, and nanoseconds to add, as the kernel represents a time.
fn time(nanoseconds: i64) -> (u64, u32) {
    let seconds = nanoseconds.div_euclid(NANOSECONDS).cast_unsigned();
    let rest = nanoseconds.rem_euclid(NANOSECONDS);
    (seconds, u32::try_from(rest).unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use types::{
        acl::Acls,
        inode::{InodeData, InodeFlags, Times},
        rare::Rare,
    };

    use super::*;

    #[test]
    fn attributes_are_those_of_the_inode() {
        let inode = Inode {
            id: types::id::InodeId(9),
            uid: 3,
            gid: 4,
            mode: 0o4755,
            nlink: 2,
            times: Times {
                mtime_ns: 1_500_000_000_123_456_789,
                atime_ns: -1,
                birth_ns: 2_000_000_003,
                ..Times::default()
            },
            acls: Acls::default(),
            flags: InodeFlags::NONE,
            data_set: None,
            data: InodeData::Symlink {
                target: vec![b'x'; 513],
            },
            tree: None,
            rare: Rare::NONE,
        };
        let attr = of(&inode);
        assert_eq!((attr.ino, attr.size, attr.blocks), (9, 513, 2));
        assert_eq!((attr.mode, attr.nlink), (libc::S_IFLNK | 0o4755, 2));
        assert_eq!((attr.uid, attr.gid), (3, 4));
        assert_eq!((attr.mtime, attr.mtimensec), (1_500_000_000, 123_456_789));
        assert_eq!((attr.atime, attr.atimensec), (u64::MAX, 999_999_999));
        let statx = statx(&inode);
        assert_eq!((statx.atime.tv_sec, statx.atime.tv_nsec), (-1, 999_999_999));
        assert_eq!((statx.btime.tv_sec, statx.btime.tv_nsec), (2, 3));
        assert_eq!(u32::from(statx.mode), attr.mode);
    }

    #[test]
    fn only_what_the_kernel_marks_is_changed() {
        let mut asked = abi::fuse_setattr_in {
            mode: libc::S_IFREG | 0o600,
            uid: 7,
            size: 8,
            ..abi::fuse_setattr_in::default()
        };
        assert_eq!(change(&asked), AttrChange::default());
        asked.valid = abi::FATTR_MODE | abi::FATTR_SIZE | abi::FATTR_ATIME | abi::FATTR_ATIME_NOW;
        let expected = AttrChange {
            mode: Some(0o600),
            length: Some(8),
            atime: Some(SetTime::Now),
            ..AttrChange::default()
        };
        assert_eq!(change(&asked), expected);
    }

    #[test]
    fn times_before_1970_are_translated_too() {
        for nanoseconds in [
            77,
            0,
            -1,
            -5_000_000_000,
            -4_999_999_997,
            i64::MIN,
            i64::MAX,
        ] {
            let (mtime, mtimensec) = time(nanoseconds);
            let asked = abi::fuse_setattr_in {
                valid: abi::FATTR_MTIME,
                mtime,
                mtimensec,
                ..abi::fuse_setattr_in::default()
            };
            assert_eq!(change(&asked).mtime, Some(SetTime::At(nanoseconds)));
        }
    }
}
