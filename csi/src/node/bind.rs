//! Bind mounts (protocol KU8, KU9). A mount gets its flags before it is attached, so a read-only
//! one is never writable.
//!
//! The mount table grows with the number of pods, so only volumes for a single pod read it.

use std::{
    io,
    os::fd::{AsRawFd as _, OwnedFd},
    path::Path,
};

use rustix::{
    fs::{
        AtFlags, CWD, Mode, StatVfsMountFlags, Statx, StatxAttributes, StatxFlags, fstatvfs, mkdir,
        rmdir, statvfs, statx,
    },
    io::Errno,
    mount::{
        MountAttrFlags, MoveMountFlags, OpenTreeFlags, UnmountFlags, move_mount, open_tree, unmount,
    },
};
use tonic::Status;

/// Identifies a directory among all file systems.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct DirectoryId {
    device: (u32, u32),
    inode: u64,
}

impl DirectoryId {
    fn of(found: &Statx) -> Self {
        Self {
            device: (found.stx_dev_major, found.stx_dev_minor),
            inode: found.stx_ino,
        }
    }
}

/// When a target has got its volume.
pub(super) enum Bound {
    Now,
    Before,
}

fn failed(action: &str, target: &Path, errno: Errno) -> Status {
    Status::internal(format!("cannot {action} {}: {errno}", target.display()))
}

/// A copy of the mount that shows only this directory, and is attached nowhere.
pub(super) fn detach(directory: &OwnedFd, flags: MountAttrFlags) -> io::Result<OwnedFd> {
    let how = OpenTreeFlags::OPEN_TREE_CLONE
        | OpenTreeFlags::OPEN_TREE_CLOEXEC
        | OpenTreeFlags::AT_EMPTY_PATH;
    let mount = open_tree(directory, "", how)?;
    let cleared = if flags.contains(MountAttrFlags::MOUNT_ATTR_NOATIME) {
        MountAttrFlags::MOUNT_ATTR__ATIME
    } else {
        MountAttrFlags::empty()
    };
    // `struct mount_attr` of mount_setattr(2). Private, so that what is mounted in one pod appears
    // in no other.
    let attributes: [u64; 4] = [
        flags.bits().into(),
        cleared.bits().into(),
        libc::MS_PRIVATE,
        0,
    ];
    // SAFETY: the path is an empty C string, and the kernel reads only as many bytes as the array
    // has.
    let result = unsafe {
        libc::syscall(
            libc::SYS_mount_setattr,
            mount.as_raw_fd(),
            c"".as_ptr(),
            libc::AT_EMPTY_PATH,
            attributes.as_ptr(),
            size_of_val(&attributes),
        )
    };
    match result {
        0 => Ok(mount),
        _ => Err(io::Error::last_os_error()),
    }
}

/// The directory that is mounted at a path. This sends no request to its file system.
pub(super) fn mounted_at(path: &Path) -> Result<Option<DirectoryId>, Errno> {
    match statx(
        CWD,
        path,
        AtFlags::STATX_DONT_SYNC | AtFlags::SYMLINK_NOFOLLOW,
        StatxFlags::INO,
    ) {
        Ok(found) => Ok(found
            .stx_attributes
            .contains(StatxAttributes::MOUNT_ROOT)
            .then(|| DirectoryId::of(&found))),
        Err(Errno::NOENT | Errno::NOTDIR) => Ok(None),
        Err(errno) => Err(errno),
    }
}

/// Makes the target, and attaches the mount there unless its directory is there already. Replaces
/// any other mount. `exclusive` is the path of a volume that may have only one target.
pub(super) fn attach(
    mount: &OwnedFd,
    target: &Path,
    exclusive: Option<&Path>,
) -> Result<Bound, Status> {
    let source = statx(
        mount,
        "",
        AtFlags::STATX_DONT_SYNC | AtFlags::EMPTY_PATH,
        StatxFlags::INO,
    );
    let source = source.map_err(|errno| failed("look at the volume for", target, errno))?;
    if mounted_at(target) == Ok(Some(DirectoryId::of(&source))) {
        return Ok(Bound::Before);
    }
    if let Some(root) = exclusive {
        let device = format!("{}:{}", source.stx_dev_major, source.stx_dev_minor);
        let table = handover::mount_table::all()?;
        let mut same = table
            .iter()
            .filter(|it| it.device == device && it.root == root);
        // The first mount of the top is that of the node.
        if let Some(other) = same.nth(usize::from(root == Path::new("/"))) {
            return Err(Status::failed_precondition(format!(
                "the volume is for a single pod, and is published at {}",
                other.point.display()
            )));
        }
    }
    unmount_all(target)?;
    match mkdir(target, Mode::from_raw_mode(0o750)) {
        Ok(()) | Err(Errno::EXIST) => {}
        Err(errno) => return Err(failed("create", target, errno)),
    }
    let moved = move_mount(
        mount,
        "",
        CWD,
        target,
        MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH,
    );
    moved
        .map(|()| Bound::Now)
        .map_err(|errno| failed("mount at", target, errno))
}

/// Checks that the target has the flags of this mount. This can wait for the file system.
pub(super) fn compare_flags(mount: &OwnedFd, target: &Path) -> Result<(), Status> {
    let flags = || -> Result<[StatVfsMountFlags; 2], Errno> {
        Ok([fstatvfs(mount)?.f_flag, statvfs(target)?.f_flag])
    };
    match flags().map_err(|errno| failed("look at", target, errno))? {
        [wanted, present] if wanted == present => Ok(()),
        _ => Err(Status::already_exists(format!(
            "the volume is published at {} with other mount options, or another value of readonly",
            target.display()
        ))),
    }
}

fn unmount_all(target: &Path) -> Result<(), Status> {
    loop {
        match unmount(target, UnmountFlags::DETACH | UnmountFlags::NOFOLLOW) {
            // Another mount may lie below it.
            Ok(()) => {}
            Err(Errno::INVAL | Errno::NOENT) => return Ok(()),
            Err(errno) => return Err(failed("unmount", target, errno)),
        }
    }
}

/// Removes a target. It removes no file, so it cannot harm a volume.
pub(super) fn remove(target: &Path) -> Result<(), Status> {
    unmount_all(target)?;
    match rmdir(target) {
        Ok(()) | Err(Errno::NOENT) => Ok(()),
        Err(errno) => Err(failed("remove the directory", target, errno)),
    }
}
