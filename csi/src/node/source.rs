//! Finds the directory that a pod gets (protocol KU8, KU12). All of this can wait for the mount.

use std::{io, os::fd::OwnedFd, path::Path};

use rustix::{
    fs::{FsWord, Mode, OFlags, ResolveFlags, StatVfsMountFlags, fstatfs, open, openat2},
    io::Errno,
    mount::MountAttrFlags,
};
use tonic::Status;

use super::{bind, group};
use crate::volume::{Capability, Volume, wrong_key};

/// The mount point, in the directory of the driver.
pub(super) const MOUNT: &str = "mount";
/// The directory with the socket for rings.
pub(super) const RINGS: &str = "rings";
/// The type of a FUSE file system (statfs(2)).
pub(super) const FUSE: FsWord = 0x6573_5546;
/// `openat2` asks for another attempt if anything on the machine was renamed or mounted meanwhile.
const ATTEMPTS_MAX: usize = 16;

/// What a pod gets.
pub(super) enum Source {
    Volume(Volume),
    Rings,
}

pub(super) fn not_mounted() -> Status {
    Status::unavailable(
        "the file system is not mounted on this node; see the log of the pod of the mount",
    )
}

impl Source {
    /// Prepares a mount of it. `directory` is that of the driver.
    pub(super) fn detach(
        &self,
        directory: &Path,
        capability: Capability,
    ) -> Result<OwnedFd, Status> {
        let Self::Volume(volume) = self else {
            // Read-only, so that no pod can replace the socket.
            let flags = capability.flags | MountAttrFlags::MOUNT_ATTR_RDONLY;
            let detached =
                open_path(&directory.join(RINGS)).and_then(|rings| bind::detach(&rings, flags));
            return detached.map_err(|error| {
                Status::internal(format!(
                    "cannot bind the directory of the socket for rings: {error}"
                ))
            });
        };
        let explain = |error: io::Error| explain(volume, &error);
        let top = open_path(&directory.join(MOUNT)).map_err(|_| not_mounted())?;
        // Only a living mount answers this.
        let kind = fstatfs(&top).map_err(io::Error::from).map_err(explain)?;
        if kind.f_type != FUSE {
            return Err(not_mounted());
        }
        if StatVfsMountFlags::from_bits_retain(kind.f_flags.cast_unsigned())
            .contains(StatVfsMountFlags::RDONLY)
            && !capability.is_read_only()
        {
            return Err(wrong_key("it is read-only"));
        }
        let source = resolve(&top, &volume.path()).map_err(explain)?;
        if let (Volume::Claim(_), Some(id), false) =
            (volume, capability.group, capability.is_read_only())
        {
            group::admit(&top, &source, id).map_err(explain)?;
        }
        bind::detach(&source, capability.flags).map_err(explain)
    }
}

fn open_path(path: &Path) -> io::Result<OwnedFd> {
    Ok(open(
        path,
        OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC,
        Mode::empty(),
    )?)
}

/// A pod may have put a link into the path, so the kernel must follow none.
fn resolve(top: &OwnedFd, path: &str) -> io::Result<OwnedFd> {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let how = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS | ResolveFlags::NO_XDEV;
    let mut attempts = (0..ATTEMPTS_MAX).map(|_| openat2(top, path, flags, Mode::empty(), how));
    Ok(attempts
        .find(|opened| !matches!(opened, Err(Errno::AGAIN)))
        .unwrap_or(Err(Errno::AGAIN))?)
}

fn explain(volume: &Volume, error: &io::Error) -> Status {
    match Errno::from_io_error(error) {
        Some(Errno::NOENT | Errno::STALE) => volume.not_found(),
        Some(Errno::LOOP | Errno::NOTDIR | Errno::XDEV) => volume.not_directory(),
        Some(Errno::NOTCONN | Errno::CONNABORTED) => not_mounted(),
        Some(Errno::ACCESS | Errno::PERM | Errno::ROFS) => {
            wrong_key(&format!("{}: {error}", volume.path()))
        }
        Some(Errno::NOSYS) => Status::failed_precondition("the driver needs Linux 5.12 or newer"),
        _ => Status::unavailable(format!(
            "cannot use {}: {error}; see `penstock status`",
            volume.path()
        )),
    }
}
