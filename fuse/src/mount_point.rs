//! The directory to mount at: whether it can be used, and what is mounted there.
//!
//! Where possible this reads the kernel's list of mounts and not the directory, because access to a
//! mount whose daemon is dead or hangs would block.

use std::{
    io,
    path::{Path, PathBuf},
};

use handover::mount_table::{self, MountEntry};
use rustix::io::Errno;

use crate::{mount_error::MountError, unmount::unmount_lazy};

/// The name of mounts of this program in the kernel's list.
pub(crate) const NAME: &str = "penstock";

/// Checks that `point` can be mounted at. Returns its real path.
pub(crate) fn check(point: &Path, may_overmount: bool) -> Result<PathBuf, MountError> {
    let absolute = std::path::absolute(point).unwrap_or_else(|_| point.to_owned());
    // An existing mount is found before the directory is accessed.
    busy(&absolute, may_overmount)?;
    let real = match std::fs::canonicalize(&absolute) {
        Ok(real) => real,
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            return Err(MountError::Missing {
                point: point.to_owned(),
            });
        }
        Err(source) => {
            return Err(MountError::Unusable {
                point: point.to_owned(),
                source,
            });
        }
    };
    if !real.is_dir() {
        return Err(MountError::NotDirectory {
            point: point.to_owned(),
        });
    }
    busy(&real, may_overmount)?;
    Ok(real)
}

/// Removes mounts of this program that have no process any more. Otherwise a service manager could
/// not restart them. Can wait without a limit if a process does not answer.
pub(crate) fn remove_dead(point: &Path) -> Result<(), MountError> {
    let point = &std::path::absolute(point).unwrap_or_else(|_| point.to_owned());
    while at(point).is_some_and(|entry| entry.is_penstock()) {
        // The kernel asks a live mount for this, and waits for the answer.
        if !matches!(rustix::fs::statfs(point), Err(Errno::NOTCONN)) {
            return Ok(());
        }
        tracing::info!(point = %point.display(), "removing a mount whose process has died");
        unmount_lazy(point)?;
    }
    Ok(())
}

fn busy(point: &Path, may_overmount: bool) -> Result<(), MountError> {
    match at(point).filter(|it| !may_overmount || it.is_penstock()) {
        None => Ok(()),
        Some(entry) => Err(MountError::Busy {
            point: point.to_owned(),
            source_name: format!("{} ({})", entry.source, entry.kind),
        }),
    }
}

/// `major:minor` of what is mounted at `point`.
pub(crate) fn device_at(point: &Path) -> Option<String> {
    at(point).map(|entry| entry.device)
}

/// What is mounted at exactly this path, topmost.
fn at(point: &Path) -> Option<MountEntry> {
    // If the list cannot be read, the attempt to mount shows the error.
    mount_table::mounted_at(point).ok()?
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_existing_directory_without_a_mount_is_accepted() {
        let dir = tempfile::tempdir().unwrap();
        let real = dir.path().canonicalize().unwrap();
        assert_eq!(check(dir.path(), false).unwrap(), real);
    }

    #[test]
    fn a_missing_directory_a_file_and_a_mount_are_refused_with_a_reason() {
        let dir = tempfile::tempdir().unwrap();
        let missing = check(&dir.path().join("no"), false)
            .unwrap_err()
            .to_string();
        assert!(missing.contains("does not exist"), "{missing}");
        let path = dir.path().join("file");
        std::fs::write(&path, "").unwrap();
        let file = check(&path, false).unwrap_err().to_string();
        assert!(file.contains("is not a directory"), "{file}");
        let mounted = check(Path::new("/proc"), false).unwrap_err().to_string();
        assert!(
            mounted.contains("is busy: already a mount of proc"),
            "{mounted}"
        );
    }
}
