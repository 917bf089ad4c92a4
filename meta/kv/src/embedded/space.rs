//! Keeps some space on the device free, so that the engine does not run out of space during a
//! write.

use std::{
    fs::File,
    io,
    path::{Path, PathBuf},
};

use crate::write_buffer::WriteBuffer;

/// The default reserve is one fiftieth of the device,
const DEVICE_PARTS: u64 = 50;
/// but at most this,
const RESERVE_BYTES_MAX: u64 = 256 << 20;
/// and at least this, because merges of files ran out of space with less,
const RESERVE_BYTES_MIN: u64 = 128 << 20;
/// or a quarter of a small device.
const SMALL_DEVICE_PARTS: u64 = 4;
/// Transactions that remove data can use three quarters of the reserve, because removing data is
/// the only way to free space on a full device.
const REMOVAL_PARTS: u64 = 4;

pub(super) struct Space {
    path: PathBuf,
    /// Open, because looking for the path would take longer than the answer.
    dir: File,
    /// 0 means the default.
    reserve_bytes: u64,
}

/// The free space at one moment.
#[derive(Clone, Copy, Debug)]
pub(super) struct FreeSpace {
    free_bytes: u64,
    reserve_bytes: u64,
}

impl Space {
    /// # Errors
    /// When the directory cannot be opened.
    pub(super) fn new(path: &Path, reserve_bytes: u64) -> io::Result<Self> {
        Ok(Self {
            path: path.to_owned(),
            dir: File::open(path)?,
            reserve_bytes,
        })
    }

    /// Asks the file system, which takes about 1 us.
    pub(super) fn free(&self) -> FreeSpace {
        match rustix::fs::fstatvfs(&self.dir) {
            Ok(status) => FreeSpace {
                free_bytes: status.f_bavail.saturating_mul(status.f_frsize),
                reserve_bytes: self.reserve(status.f_blocks.saturating_mul(status.f_frsize)),
            },
            Err(error) => {
                // This is not a reason to refuse commits. If the device is full, the write itself
                // will fail.
                tracing::warn!(%error, dir = %self.path.display(), "cannot ask for free space");
                FreeSpace {
                    free_bytes: u64::MAX,
                    reserve_bytes: 0,
                }
            }
        }
    }

    fn reserve(&self, device_bytes: u64) -> u64 {
        match self.reserve_bytes {
            0 => (device_bytes / DEVICE_PARTS)
                .max(RESERVE_BYTES_MIN.min(device_bytes / SMALL_DEVICE_PARTS))
                .min(RESERVE_BYTES_MAX),
            bytes => bytes,
        }
    }
}

impl FreeSpace {
    pub(super) fn is_below_reserve(self) -> bool {
        self.free_bytes < self.reserve_bytes
    }

    pub(super) fn admits(self, writes: &WriteBuffer) -> bool {
        !self.is_below_reserve()
            || (self.free_bytes >= self.reserve_bytes / REMOVAL_PARTS && writes.removes())
    }

    pub(super) fn free_bytes(self) -> u64 {
        self.free_bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn below_the_reserve_only_removals_are_admitted() {
        let (mut adds, mut removes) = (WriteBuffer::default(), WriteBuffer::default());
        adds.set(b"k", b"v");
        removes.set(b"k", b"v");
        removes.clear(b"l");
        for (free_bytes, add, remove) in [(100, true, true), (99, false, true), (24, false, false)]
        {
            let free = FreeSpace {
                free_bytes,
                reserve_bytes: 100,
            };
            assert_eq!((free.admits(&adds), free.admits(&removes)), (add, remove));
        }
    }

    #[test]
    fn the_default_reserve_is_a_small_part_of_the_device() {
        let dir = tempfile::tempdir().unwrap();
        let space = Space::new(dir.path(), 0).unwrap();
        assert!(space.free().free_bytes > 0);
        assert_eq!(space.reserve(40 << 20), 10 << 20);
        assert_eq!(space.reserve(2 << 30), RESERVE_BYTES_MIN);
        assert_eq!(space.reserve(10_000 << 20), 200 << 20);
        assert_eq!(space.reserve(u64::MAX), RESERVE_BYTES_MAX);
        assert_eq!(Space::new(dir.path(), 7).unwrap().reserve(50 << 20), 7);
    }
}
