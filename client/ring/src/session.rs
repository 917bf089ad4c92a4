//! The use of a mount by this process.

use std::{
    ffi::OsString,
    os::{fd::BorrowedFd, unix::ffi::OsStringExt as _},
    path::{Path, PathBuf},
    ptr::NonNull,
    sync::Arc,
};

use rustix::{
    fs::{AtFlags, CWD, FileType, StatxFlags, readlink, statx},
    io::Errno,
};

use crate::{
    connection::Connection,
    file::File,
    memory::Memory,
    options::RingOptions,
    protocol::control,
    registry::{self, Device},
    ring::Ring,
};

/// The symbolic link in a mount that leads to the socket of its daemon.
const SOCKET_LINK: &str = "3fs-virt/socket";

/// The use of a mount by this process. Cheap to clone, and cheap to ask for again: each process has
/// one connection to each mount.
#[derive(Clone, Debug)]
pub struct Session(Arc<Connection>);

/// The device and the type of a file. This sends no request to the daemon.
fn kind(
    directory: BorrowedFd<'_>,
    path: &Path,
    flags: AtFlags,
) -> Result<(Device, FileType), Errno> {
    let flags = flags | AtFlags::STATX_DONT_SYNC;
    let found = statx(directory, path, flags, StatxFlags::TYPE)?;
    let device = (found.stx_dev_major, found.stx_dev_minor);
    Ok((device, FileType::from_raw_mode(found.stx_mode.into())))
}

impl Session {
    /// The session with the mount at this directory.
    ///
    /// # Errors
    /// [`Errno::NOENT`] when no Penstock file system is mounted there, [`Errno::NOTCONN`] when its
    /// process has ended, and errors of connect(2).
    pub fn at(mount: &Path) -> Result<Self, Errno> {
        let (device, _) = kind(CWD, mount, AtFlags::empty())?;
        let find_socket = || {
            let target = readlink(mount.join(SOCKET_LINK), Vec::new())?;
            Ok(PathBuf::from(OsString::from_vec(target.into_bytes())))
        };
        registry::connection(device, find_socket).map(Self)
    }

    /// The session with the mount to which an open file or directory belongs.
    ///
    /// # Errors
    /// [`Errno::NOTTY`] when it does not belong to a Penstock mount, and errors of connect(2).
    pub fn of(descriptor: BorrowedFd<'_>) -> Result<Self, Errno> {
        let (device, _) = kind(descriptor, Path::new(""), AtFlags::EMPTY_PATH)?;
        registry::connection(device, || socket_of(descriptor)).map(Self)
    }

    /// Whether an open file or directory belongs to a Penstock mount.
    pub fn is_on_mount(descriptor: BorrowedFd<'_>) -> bool {
        socket_of(descriptor).is_ok()
    }

    /// Allocates memory, if possible on the NUMA node `node`.
    ///
    /// # Errors
    /// [`Errno::INVAL`] for an empty memory, [`Errno::NOMEM`], and [`Errno::NOTCONN`].
    pub fn allocate(&self, size: usize, node: Option<u32>) -> Result<Memory, Errno> {
        Memory::allocate(&self.0, size, node)
    }

    /// Opens memory that a process of the same user has allocated, or has registered with a
    /// symbolic link in `3fs-virt/iovs`.
    ///
    /// # Errors
    /// [`Errno::NOENT`] when no memory has this id, [`Errno::INVAL`] when it is smaller than
    /// `size`, and [`Errno::NOTCONN`].
    pub fn open(&self, id: [u8; 16], size: usize) -> Result<Memory, Errno> {
        Memory::open(&self.0, id, size)
    }

    /// Uses memory that the program has registered as for [`open`](Self::open), and that it has
    /// already mapped at `base`. The program has to keep the mapping. The daemon is asked for the
    /// memory when it is first used, and errors are returned then.
    pub fn wrap(&self, base: NonNull<u8>, id: [u8; 16], size: usize) -> Memory {
        Memory::wrap(base, id, size)
    }

    /// Registers an open file for the rings of this session. They use it with the rights of the
    /// descriptor, also after the program has closed the descriptor.
    ///
    /// # Errors
    /// [`Errno::NOTTY`] when the file does not belong to a Penstock mount, [`Errno::BADF`] when it
    /// is a directory, [`Errno::MFILE`] when the user has registered too many files, and
    /// [`Errno::NOTCONN`].
    pub fn register(&self, descriptor: BorrowedFd<'_>) -> Result<File, Errno> {
        File::register(self.0.clone(), descriptor)
    }

    /// Makes a ring.
    ///
    /// # Errors
    /// [`Errno::INVAL`] when no ring can have so many entries, [`Errno::MFILE`] when the user has
    /// too many rings, and [`Errno::NOTCONN`].
    pub fn ring(&self, options: &RingOptions) -> Result<Ring, Errno> {
        Ring::new(&self.0, options)
    }
}

/// The path of the daemon's socket. Other files than these are not asked, because the same request
/// can mean something to a device.
fn socket_of(descriptor: BorrowedFd<'_>) -> Result<PathBuf, Errno> {
    match kind(descriptor, Path::new(""), AtFlags::EMPTY_PATH)?.1 {
        FileType::RegularFile | FileType::Directory => control::socket_of(descriptor),
        _ => Err(Errno::NOTTY),
    }
}
