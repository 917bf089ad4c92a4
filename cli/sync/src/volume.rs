//! The file systems of the destination, and what makes a file durable on each of them.

use std::{
    collections::HashMap,
    os::fd::{BorrowedFd, OwnedFd},
    sync::Arc,
};

use parking_lot::{Condvar, Mutex};
use rustix::{
    fs::{self, Dev},
    io::{Errno, Result, fcntl_dupfd_cloexec},
};

/// How many small files are written at once on Penstock. With more, they stay open for so long that
/// the mount stops deferring their closes and renames (protocol DG8 and DG9).
const SMALL_FILES_MAX: usize = 4;

/// What must happen between the last write to a file and its rename, so that no crash leaves a
/// part of the file under the new name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Durability {
    /// Only `close`. Penstock stores a closed file before any later change of names (protocol CL11
    /// and DG6).
    Ordered,
    /// One `syncfs` for a batch of files.
    Batched,
    /// An `fsync` of each file, because Linux does not pass `syncfs` to other FUSE mounts.
    EachFile,
}

impl Durability {
    /// Decides by the type in the table of mounts. Without an entry there, the device is a part of
    /// a local file system, such as a subvolume of Btrfs.
    pub(crate) fn of(device: Dev, mount_table: &str) -> Self {
        let number = format!("{}:{}", fs::major(device), fs::minor(device));
        let mut lines = mount_table.lines();
        let line = lines.find(|line| line.split(' ').nth(2) == Some(&number));
        let kind = line.and_then(|line| line.split_once(" - ")?.1.split(' ').next());
        match kind {
            Some("fuse.penstock") => Self::Ordered,
            Some(kind) if kind.starts_with("fuse") => Self::EachFile,
            _ => Self::Batched,
        }
    }
}

pub(crate) const MOUNT_TABLE: &str = "/proc/self/mountinfo";

pub(crate) fn load_mount_table() -> std::io::Result<String> {
    Ok(String::from_utf8_lossy(&std::fs::read(MOUNT_TABLE)?).into_owned())
}

/// One file system of the destination.
#[derive(Debug)]
pub(crate) struct Volume {
    pub(crate) durability: Durability,
    /// It was opened before the first write, so `syncfs` reports each failed one.
    directory: OwnedFd,
    failure: Mutex<Option<Errno>>,
    small_file_count: Mutex<usize>,
    small_file_closed: Condvar,
}

/// The right to write a small new file.
#[derive(Debug)]
pub(crate) struct Permit<'a>(&'a Volume);

impl Volume {
    /// Makes all closed files and all changes of names durable.
    ///
    /// After one failure it always fails, because the kernel reports a lost write only once, and
    /// does not say to which file it belongs.
    pub(crate) fn sync(&self) -> Result<()> {
        let mut failure = self.failure.lock();
        if failure.is_none() {
            *failure = match self.durability {
                Durability::Batched => fs::syncfs(&self.directory).err(),
                // On Penstock, this waits for all changes of the mount (protocol DG10).
                Durability::Ordered | Durability::EachFile => fs::fsync(&self.directory).err(),
            };
        }
        failure.map_or(Ok(()), Err)
    }

    /// Waits until one more small file may be created.
    pub(crate) fn admit_small_file(&self) -> Option<Permit<'_>> {
        if self.durability != Durability::Ordered {
            return None;
        }
        let mut count = self.small_file_count.lock();
        while *count >= SMALL_FILES_MAX {
            self.small_file_closed.wait(&mut count);
        }
        *count += 1;
        Some(Permit(self))
    }
}

impl Drop for Permit<'_> {
    fn drop(&mut self) {
        *self.0.small_file_count.lock() -= 1;
        self.0.small_file_closed.notify_one();
    }
}

/// The file systems that a run has met in the destination.
#[derive(Debug, Default)]
pub(crate) struct Volumes(Mutex<HashMap<Dev, Arc<Volume>>>);

impl Volumes {
    /// The file system of an open directory on this device.
    pub(crate) fn of(
        &self,
        device: Dev,
        directory: BorrowedFd<'_>,
    ) -> std::io::Result<Arc<Volume>> {
        let mut known = self.0.lock();
        if let Some(volume) = known.get(&device) {
            return Ok(volume.clone());
        }
        let volume = Arc::new(Volume {
            durability: Durability::of(device, &load_mount_table()?),
            directory: fcntl_dupfd_cloexec(directory, 0)?,
            failure: Mutex::new(None),
            small_file_count: Mutex::new(0),
            small_file_closed: Condvar::new(),
        });
        known.insert(device, volume.clone());
        Ok(volume)
    }

    /// Makes the changes on all file systems durable.
    pub(crate) fn sync(&self) -> Result<()> {
        let results = self
            .0
            .lock()
            .values()
            .map(|it| it.sync())
            .collect::<Vec<_>>();
        results.into_iter().collect()
    }
}
