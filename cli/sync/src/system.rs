//! System calls on one name of an open directory. None of them follows a symbolic link.

use std::{
    ffi::{CStr, CString, OsStr},
    io,
    mem::MaybeUninit,
    os::{
        fd::{AsFd, AsRawFd as _, BorrowedFd, IntoRawFd, OwnedFd},
        unix::ffi::OsStrExt as _,
    },
    path::{Path, PathBuf},
};

use rustix::{
    fs::{
        self, AtFlags, Dev, FileType, Mode, OFlags, RawDir, StatxAttributes, StatxFlags,
        StatxTimestamp, Timespec,
    },
    io::{Errno, Result},
};

/// A directory is listed in pages of about this many names, so that its size needs no memory.
pub(crate) const PAGE_NAMES: usize = 4096;
const LISTING_BUFFER_BYTES: usize = 32 << 10;
/// The unit of `st_blocks`.
const SECTOR_BYTES: u64 = 512;
/// All rights of the owner.
pub(crate) const OWNER_RIGHTS: u32 = 0o700;

/// Identifies an inode on this machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct FileId {
    pub(crate) device: Dev,
    pub(crate) inode: u64,
}

/// The attributes of an inode.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Stat {
    pub(crate) id: FileId,
    pub(crate) kind: FileType,
    /// The bits that chmod(2) can change.
    pub(crate) mode: u32,
    pub(crate) uid: u32,
    pub(crate) gid: u32,
    pub(crate) link_count: u32,
    pub(crate) length: u64,
    pub(crate) used_bytes: u64,
    /// The device for which a device file stands.
    pub(crate) special_device: Dev,
    pub(crate) accessed: Timespec,
    pub(crate) modified: Timespec,
    pub(crate) changed: Timespec,
    pub(crate) is_mount_point: bool,
}

impl Stat {
    pub(crate) fn of(file: impl AsFd) -> Result<Self> {
        Self::at(file.as_fd(), c"")
    }

    pub(crate) fn at(directory: BorrowedFd<'_>, name: &CStr) -> Result<Self> {
        Self::load(directory, name, StatxFlags::BASIC_STATS)
    }

    /// `None` if the name does not exist.
    pub(crate) fn find(directory: BorrowedFd<'_>, name: &CStr) -> Result<Option<Self>> {
        match Self::at(directory, name) {
            Err(Errno::NOENT) => Ok(None),
            other => other.map(Some),
        }
    }

    fn load(directory: BorrowedFd<'_>, name: &CStr, wanted: StatxFlags) -> Result<Self> {
        let flags = AtFlags::SYMLINK_NOFOLLOW | AtFlags::EMPTY_PATH;
        let found = fs::statx(directory, name, flags, wanted)?;
        let time = |it: StatxTimestamp| Timespec {
            tv_sec: it.tv_sec,
            tv_nsec: it.tv_nsec.into(),
        };
        Ok(Self {
            id: FileId {
                device: fs::makedev(found.stx_dev_major, found.stx_dev_minor),
                inode: found.stx_ino,
            },
            kind: FileType::from_raw_mode(found.stx_mode.into()),
            mode: u32::from(found.stx_mode) & 0o7777,
            uid: found.stx_uid,
            gid: found.stx_gid,
            link_count: found.stx_nlink,
            length: found.stx_size,
            used_bytes: found.stx_blocks.saturating_mul(SECTOR_BYTES),
            special_device: fs::makedev(found.stx_rdev_major, found.stx_rdev_minor),
            accessed: time(found.stx_atime),
            modified: time(found.stx_mtime),
            changed: time(found.stx_ctime),
            is_mount_point: found.stx_attributes.contains(StatxAttributes::MOUNT_ROOT),
        })
    }

    /// Whether two files count as equal without a look at their content.
    pub(crate) fn has_version_of(&self, other: &Self) -> bool {
        (self.kind, self.length, self.modified) == (other.kind, other.length, other.modified)
    }

    /// Whether an open file is still this inode in this version.
    pub(crate) fn is_current(&self, file: BorrowedFd<'_>) -> Result<bool> {
        // After a read, the access time would cost a FUSE mount one more request.
        let wanted = StatxFlags::TYPE | StatxFlags::INO | StatxFlags::SIZE | StatxFlags::MTIME;
        let now = Self::load(file, c"", wanted)?;
        Ok(now.id == self.id && now.has_version_of(self))
    }
}

/// A name in a listing.
#[derive(Debug)]
pub(crate) struct Listed {
    pub(crate) name: CString,
    /// It is `Unknown` on some file systems.
    pub(crate) kind: FileType,
}

/// The next names of an open directory, in byte order. Only the last page has at most `PAGE_NAMES`.
pub(crate) fn list_page(directory: BorrowedFd<'_>) -> Result<Vec<Listed>> {
    let mut buffer = vec![MaybeUninit::uninit(); LISTING_BUFFER_BYTES];
    let mut listing = RawDir::new(directory, &mut buffer);
    let mut page = Vec::new();
    while page.len() <= PAGE_NAMES || !listing.is_buffer_empty() {
        let Some(entry) = listing.next().transpose()? else {
            break;
        };
        if ![c".", c".."].contains(&entry.file_name()) {
            page.push(Listed {
                name: entry.file_name().to_owned(),
                kind: entry.file_type(),
            });
        }
    }
    // A mount fetches attributes ahead for lookups in this order (protocol LE11).
    page.sort_unstable_by(|a, b| a.name.cmp(&b.name));
    Ok(page)
}

/// Calls `visit` for each name of a directory that was just opened, until it returns false.
pub(crate) fn for_each_name(
    directory: BorrowedFd<'_>,
    visit: &mut dyn FnMut(&Listed) -> bool,
) -> Result<()> {
    loop {
        let page = list_page(directory)?;
        if !page.iter().all(&mut *visit) || page.len() <= PAGE_NAMES {
            return Ok(());
        }
    }
}

pub(crate) fn open(directory: BorrowedFd<'_>, name: &CStr, flags: OFlags) -> Result<OwnedFd> {
    let flags = flags | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    fs::openat(directory, name, flags, Mode::empty())
}

/// Opens a file or directory for reading. Its access time stays as it is, if the user may ask that.
pub(crate) fn open_to_read(
    directory: BorrowedFd<'_>,
    name: &CStr,
    kind: FileType,
) -> Result<OwnedFd> {
    let flags = match kind {
        FileType::Directory => OFlags::DIRECTORY,
        // Another program may have replaced the file by a fifo or a terminal.
        _ => OFlags::NONBLOCK | OFlags::NOCTTY,
    };
    match open(directory, name, flags | OFlags::NOATIME) {
        Err(Errno::PERM) => open(directory, name, flags),
        other => other,
    }
}

/// Gives the owner all rights on a file or directory. The descriptor may have `O_PATH`.
pub(crate) fn allow_owner(file: BorrowedFd<'_>) -> Result<()> {
    let mode = Stat::of(file)?.mode | OWNER_RIGHTS;
    fs::chmod(path_of(file), Mode::from_raw_mode(mode))
}

/// A path that leads to an open inode itself, even to a symbolic link. It serves the calls that
/// accept neither a directory nor a descriptor with `O_PATH`.
pub(crate) fn path_of(file: BorrowedFd<'_>) -> PathBuf {
    format!("/proc/self/fd/{}", file.as_raw_fd()).into()
}

pub(crate) fn join(directory: &Path, name: &CStr) -> PathBuf {
    directory.join(OsStr::from_bytes(name.to_bytes()))
}

/// Closes a file that was written. Network file systems report failed writes here, and dropping
/// the file would ignore that.
pub(crate) fn close(file: std::fs::File) -> io::Result<()> {
    // SAFETY: `into_raw_fd` gives up the only owner of the descriptor, so it is closed once.
    match unsafe { libc::close(IntoRawFd::into_raw_fd(file)) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}
