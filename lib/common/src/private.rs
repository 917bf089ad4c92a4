//! Directories and files that other users of this machine can neither read nor lock, nor create in
//! advance.
//!
//! The checks use the open descriptor, so the file cannot be replaced between a check and its use.

use std::{
    fs::{self, DirBuilder, File, OpenOptions, Permissions},
    io,
    os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt},
    path::Path,
};

use rustix::{
    fs::{Mode, OFlags},
    process::geteuid,
};

/// Permissions of a directory that only its owner can use.
pub const OWNER_ONLY: u32 = 0o700;
/// Permissions of a directory whose content others can access only if they know the names. They
/// cannot list it.
pub const PASS_THROUGH: u32 = 0o711;
/// Permissions of a file that only its owner can use.
const FILE: u32 = 0o600;

/// Opens a directory of this user. Creates it and its parents if they are missing. An existing
/// directory loses all permissions that `mode` does not have.
///
/// # Errors
/// When the path is a symbolic link or belongs to another user, or the operating system returns an
/// error.
pub fn make_directory(path: &Path, mode: u32) -> io::Result<File> {
    if let Some(parent) = path.parent().filter(|path| !path.as_os_str().is_empty()) {
        fs::create_dir_all(parent)?;
    }
    let made = match DirBuilder::new().mode(mode).create(path) {
        Ok(()) => true,
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => false,
        Err(error) => return Err(error),
    };
    let dir = open_directory(path, mode)?;
    if made {
        // The umask of the process may have removed some permissions.
        dir.set_permissions(Permissions::from_mode(mode))?;
    }
    Ok(dir)
}

/// Opens an existing directory of this user. It loses all permissions that `mode` does not have.
///
/// # Errors
/// See `make_directory`.
pub fn open_directory(path: &Path, mode: u32) -> io::Result<File> {
    let flags = OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    // Opened without access rights first, so that the owner can be reported even for a directory
    // that this process cannot read.
    let handle = rustix::fs::open(path, flags | OFlags::PATH, Mode::empty())
        .map_err(|errno| explain(path, errno.into()))?;
    check_owner(rustix::fs::fstat(&handle)?.st_uid)?;
    let dir = File::from(rustix::fs::openat(&handle, ".", flags, Mode::empty())?);
    restrict(&dir, mode)?;
    Ok(dir)
}

/// Opens a file of this user, and creates it if `options` say so. Only the owner can access it
/// afterwards, also if it existed before.
///
/// # Errors
/// When the path is a symbolic link, is not a regular file or belongs to another user, or the
/// operating system returns an error.
pub fn open_file(path: &Path, options: &mut OpenOptions) -> io::Result<File> {
    // Without NONBLOCK, opening a named pipe would wait for its other end.
    let flags = libc::O_NOFOLLOW | libc::O_NONBLOCK;
    let file = options
        .mode(FILE)
        .custom_flags(flags)
        .open(path)
        .map_err(|error| explain(path, error))?;
    let metadata = file.metadata()?;
    check_owner(metadata.uid())?;
    if !metadata.is_file() {
        return Err(refused("it is not a regular file".to_owned()));
    }
    restrict(&file, FILE)?;
    Ok(file)
}

/// Creates an empty file of this user. An existing file loses its content.
///
/// # Errors
/// See `open_file`.
pub fn create_file(path: &Path) -> io::Result<File> {
    // The file is truncated only after the check, because it may belong to another user.
    let file = open_file(
        path,
        OpenOptions::new().write(true).create(true).truncate(false),
    )?;
    file.set_len(0)?;
    Ok(file)
}

/// From now on, only the owner can access new files and directories of this process, also those
/// that a library creates. This includes the parents of data directories.
pub fn restrict_new_files() {
    rustix::process::umask(Mode::RWXG | Mode::RWXO);
}

fn restrict(file: &File, mode: u32) -> io::Result<()> {
    let found = file.metadata()?.mode() & 0o7777;
    if found & !mode & 0o777 == 0 {
        return Ok(());
    }
    file.set_permissions(Permissions::from_mode(found & (mode | 0o7000)))
}

fn check_owner(owner: u32) -> io::Result<()> {
    let us = geteuid().as_raw();
    if owner == us {
        return Ok(());
    }
    Err(refused(format!(
        "it belongs to user {owner} and this process runs as user {us}; run it as that user, or choose another path"
    )))
}

fn refused(why: String) -> io::Error {
    io::Error::new(io::ErrorKind::PermissionDenied, why)
}

/// The error of the operating system for a link ("too many levels", "not a directory") would be
/// misleading.
fn explain(path: &Path, error: io::Error) -> io::Error {
    match fs::symlink_metadata(path) {
        Ok(metadata) if metadata.is_symlink() => refused(format!(
            "it is a symbolic link, made by user {}; use the path that it points to",
            metadata.uid()
        )),
        _ => error,
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{chown, symlink};

    use super::*;

    fn mode(path: &Path) -> u32 {
        fs::metadata(path).unwrap().mode() & 0o777
    }

    fn set_mode(path: &Path, mode: u32) {
        fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
    }

    #[test]
    fn permissions_of_other_users_are_removed() {
        let dir = tempfile::tempdir().unwrap();
        let (made, file) = (dir.path().join("a/b"), dir.path().join("file"));
        make_directory(&made, PASS_THROUGH).unwrap();
        assert_eq!(mode(&made), 0o711);
        set_mode(&made, 0o777);
        make_directory(&made, OWNER_ONLY).unwrap();
        assert_eq!(mode(&made), 0o700);
        open_directory(&made, PASS_THROUGH).unwrap();
        assert_eq!(mode(&made), 0o700, "nothing is granted again");
        create_file(&file).unwrap();
        assert_eq!(mode(&file), 0o600);
        set_mode(&file, 0o644);
        open_file(&file, OpenOptions::new().read(true)).unwrap();
        assert_eq!(mode(&file), 0o600);
    }

    #[test]
    fn links_are_not_followed() {
        let dir = tempfile::tempdir().unwrap();
        let (target, link) = (dir.path().join("target"), dir.path().join("link"));
        fs::write(&target, "precious").unwrap();
        symlink(&target, &link).unwrap();
        for refused in [create_file(&link), make_directory(&link, OWNER_ONLY)] {
            let refused = refused.unwrap_err().to_string();
            assert!(refused.contains("symbolic link"), "{refused}");
        }
        assert_eq!(fs::read_to_string(&target).unwrap(), "precious");
        let missing = open_directory(&dir.path().join("missing"), OWNER_ONLY).unwrap_err();
        assert_eq!(missing.kind(), io::ErrorKind::NotFound);
    }

    #[test]
    fn paths_of_another_user_are_refused_and_not_changed() {
        if !geteuid().is_root() {
            return;
        }
        let dir = tempfile::tempdir().unwrap();
        let (theirs, file) = (dir.path().join("theirs"), dir.path().join("file"));
        fs::create_dir(&theirs).unwrap();
        fs::write(&file, "theirs").unwrap();
        for path in [&theirs, &file] {
            set_mode(path, 0o755);
            chown(path, Some(65_534), None).unwrap();
        }
        for refused in [create_file(&file), make_directory(&theirs, OWNER_ONLY)] {
            let refused = refused.unwrap_err().to_string();
            assert!(refused.contains("belongs to user 65534"), "{refused}");
        }
        assert_eq!(fs::read_to_string(&file).unwrap(), "theirs");
        assert_eq!((mode(&theirs), mode(&file)), (0o755, 0o755));
    }
}
