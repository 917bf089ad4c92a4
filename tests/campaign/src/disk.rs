//! The disk of a storage node: a file system in an image file, small enough to be filled.

use std::{
    fs::{self, File, OpenOptions},
    path::{Path, PathBuf},
    process::Command,
};

use rustix::fs::{FallocateFlags, fallocate, statvfs};

use crate::{host::Host, network::run};

/// The size of an image. The file uses only the space of written data.
const IMAGE_BYTES: u64 = 1 << 30;
/// The smallest piece that is tried: a block.
const PIECE_MIN: u64 = 4096;

/// A mounted image.
#[derive(Debug)]
pub(crate) struct Disk {
    dir: PathBuf,
}

impl Disk {
    /// Creates and mounts the disk of a host, below `work`.
    ///
    /// # Errors
    /// For example, if there is no loop device.
    pub(crate) fn make(work: &Path, host: Host) -> Result<Self, String> {
        let failed = |what: &str| format!("the disk of {host}: {what}");
        let (image, dir) = (
            work.join(format!("{host}.img")),
            work.join("disks").join(host.to_string()),
        );
        fs::create_dir_all(&dir).map_err(|error| failed(&error.to_string()))?;
        let file = File::create(&image).map_err(|error| failed(&error.to_string()))?;
        file.set_len(IMAGE_BYTES)
            .map_err(|error| failed(&error.to_string()))?;
        drop(file);
        // No space is reserved for root, so that a full disk is full for all processes.
        run(Command::new("mkfs.ext4")
            .args(["-q", "-F", "-m", "0"])
            .arg(&image))?;
        run(Command::new("mount")
            .args(["-o", "loop"])
            .args([&image, &dir]))?;
        Ok(Self { dir })
    }

    /// The directory of the node.
    pub(crate) fn data(&self) -> PathBuf {
        self.dir.join("data")
    }

    fn ballast(&self) -> PathBuf {
        self.dir.join("ballast")
    }

    /// Uses all remaining space. Returns how much it was.
    pub(crate) fn fill(&self) -> Result<u64, String> {
        let failed =
            |error: std::io::Error| format!("the ballast in {}: {error}", self.dir.display());
        let ballast = OpenOptions::new()
            .create(true)
            .append(true)
            .open(self.ballast())
            .map_err(failed)?;
        let before = self.available()?;
        let (mut length, mut piece) = (0, before);
        // Other processes write at the same time, and the file system itself needs blocks. So the
        // pieces become smaller until none fits. A piece that does not fit keeps the blocks that it
        // has got.
        while piece >= PIECE_MIN {
            match fallocate(&ballast, FallocateFlags::empty(), length, piece) {
                Ok(()) => length += piece,
                Err(rustix::io::Errno::NOSPC) => piece /= 2,
                Err(error) => return Err(failed(error.into())),
            }
        }
        Ok(before.saturating_sub(self.available()?))
    }

    /// The number of bytes that can be written.
    fn available(&self) -> Result<u64, String> {
        let space = statvfs(&self.dir);
        let space = space.map_err(|error| format!("{}: {error}", self.dir.display()))?;
        Ok(space.f_bavail * space.f_frsize)
    }

    /// Frees the space again.
    pub(crate) fn free(&self) -> Result<(), String> {
        match fs::remove_file(self.ballast()) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                Err(format!("the ballast in {}: {error}", self.dir.display()))
            }
            _ => Ok(()),
        }
    }
}
