//! Unmounting, from any process.

use std::{io, path::Path};

use rustix::mount::UnmountFlags;

use crate::mount_error::MountError;

/// Unmounts the directory at `point`, from any process.
///
/// # Errors
/// When files are open in it, or the system refuses.
pub fn unmount(point: &Path) -> Result<(), MountError> {
    fuse_session::unmount(point, false).map_err(|error| refused(point, &error))
}

/// Releases the directory at `point` at once. Open files keep working while the daemon runs. This
/// also removes a mount whose daemon is dead.
///
/// # Errors
/// When the system refuses.
pub fn unmount_lazy(point: &Path) -> Result<(), MountError> {
    fuse_session::unmount(point, true).map_err(|error| refused(point, &error))
}

/// Makes all calls fail that wait for the mount with this `major:minor`, and releases its
/// directory.
///
/// # Errors
/// When the system refuses.
pub fn unmount_by_force(point: &Path, device: &str) -> Result<(), MountError> {
    let flags = UnmountFlags::NOFOLLOW | UnmountFlags::FORCE | UnmountFlags::DETACH;
    if rustix::mount::unmount(point, flags).is_ok() {
        return Ok(());
    }
    // Only root may do that, but this file belongs to the user who has mounted.
    let file = format!(
        "/sys/fs/fuse/connections/{}/abort",
        device.trim_start_matches("0:")
    );
    std::fs::write(&file, "1").map_err(|error| MountError::Unmount {
        point: point.to_owned(),
        reason: format!("cannot write {file}: {error}; run this as root"),
    })?;
    unmount_lazy(point)
}

fn refused(point: &Path, error: &io::Error) -> MountError {
    let point = point.to_owned();
    match error.kind() {
        io::ErrorKind::ResourceBusy => MountError::InUse { point },
        _ => MountError::Unmount {
            point,
            reason: error.to_string(),
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_not_mounted_cannot_be_unmounted() {
        let dir = tempfile::tempdir().unwrap();
        for result in [unmount(dir.path()), unmount_lazy(dir.path())] {
            let error = result.unwrap_err().to_string();
            assert!(error.contains("cannot unmount"), "{error}");
        }
    }
}
