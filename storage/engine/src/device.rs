//! The files of one disk, for slots and for the log, behind one trait.
//!
//! `uring` and `direct` are the real implementations, `mem` models the effects of a power failure,
//! and `faulty` makes any of them fail. All of them pass `conformance`.
//!
//! Contract: offsets, lengths and memory addresses are multiples of `DEVICE_BLOCK_BYTES`. A write
//! is durable once a `sync` of its file, which was started after the write ended, has succeeded. A
//! file exists durably once `create` has returned. An operation owns its buffer until it ends, even
//! if its future is dropped.

pub mod direct;
pub mod faulty;
pub(crate) mod files;
pub mod mem;
pub mod uring;
pub mod watched;

#[cfg(test)]
mod conformance;

use std::{fmt, fmt::Debug, fs::File, io, path::Path, sync::Arc, time::Duration};

use async_trait::async_trait;
use common::{
    buf::{ForeignBuf, RegisteredBuf, SharedBuf},
    env::Env,
};
use futures::future::join_all;
use rustix::{
    fs::{FlockOperation, flock},
    io::Errno,
};

use crate::{
    config::{DeviceKind, EngineConfig},
    device::{direct::DirectDevice, files::Files, uring::UringDevice},
    group::{DEVICE_BLOCK_BYTES, GroupId},
};

/// The interval of checks whether the writes of a killed process have ended.
const LOCK_PAUSE: Duration = Duration::from_millis(5);

/// One file of a disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum FileId {
    /// A group of slots.
    Group(GroupId),
    /// A segment of the log.
    Log(u32),
}

impl From<GroupId> for FileId {
    fn from(group: GroupId) -> Self {
        Self::Group(group)
    }
}

impl fmt::Display for FileId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Group(group) => write!(f, "group {group}"),
            Self::Log(number) => write!(f, "log {number:08}"),
        }
    }
}

/// One of the reads of `Device::read_all`.
#[derive(Debug)]
pub struct DeviceRead {
    /// What is read.
    pub file: FileId,
    /// The first byte.
    pub offset: u64,
    /// It is filled completely.
    pub into: ReadTarget,
}

/// Where a device puts bytes.
#[derive(Debug)]
pub enum ReadTarget {
    /// Into memory of this process.
    Own(RegisteredBuf),
    /// Into memory of a client.
    Foreign(ForeignBuf),
}

impl ReadTarget {
    /// Its address, for the kernel, and its length.
    fn memory(&mut self) -> (*mut u8, usize) {
        match self {
            Self::Own(buf) => (buf.as_mut_ptr(), buf.len()),
            Self::Foreign(buf) => (buf.address().as_ptr(), buf.len()),
        }
    }
}

/// See `Device::read_all`.
pub type ReadResult = io::Result<Option<RegisteredBuf>>;

/// The files of one disk.
#[async_trait]
pub trait Device: Debug + Send + Sync + 'static {
    /// All files in order, with their sizes.
    async fn list(&self) -> io::Result<Vec<(FileId, u64)>>;

    /// Creates an empty file, durably.
    async fn create(&self, id: FileId) -> io::Result<()>;

    /// Extends a file to at least `bytes` and allocates space for them on the disk. The content of
    /// new bytes is undefined. Durable after the next `sync`.
    async fn reserve(&self, id: FileId, bytes: u64) -> io::Result<()>;

    /// Shortens a file to `bytes`, and gives the rest back to the file system. No write may reach
    /// beyond that length. Durable after the next `sync` at the latest.
    async fn truncate(&self, id: FileId, bytes: u64) -> io::Result<()>;

    /// Deletes a file.
    async fn remove(&self, id: FileId) -> io::Result<()>;

    /// Reads from `offset` until `buf` is full.
    async fn read(&self, id: FileId, offset: u64, buf: RegisteredBuf) -> io::Result<RegisteredBuf>;

    /// Performs reads at the same time. Returns for each its own buffer, if it had one. Not every
    /// device can read into memory of another process (`Unsupported`).
    ///
    /// # Errors
    /// When the result of none of them is known.
    async fn read_all(&self, reads: Vec<DeviceRead>) -> io::Result<Vec<ReadResult>> {
        let read = async |read: DeviceRead| match read.into {
            ReadTarget::Own(buf) => self.read(read.file, read.offset, buf).await.map(Some),
            ReadTarget::Foreign(_) => Err(io::ErrorKind::Unsupported.into()),
        };
        let reads: Vec<_> = reads.into_iter().map(read).collect();
        Ok(join_all(reads).await)
    }

    /// Writes all of `data` at `offset`. This range must have been reserved.
    async fn write(&self, id: FileId, offset: u64, data: SharedBuf) -> io::Result<()>;

    /// Overwrites existing bytes at `offset` with all of `data`. The write is durable on return.
    async fn write_durably(&self, id: FileId, offset: u64, data: SharedBuf) -> io::Result<()> {
        self.write(id, offset, data).await?;
        self.sync(id).await
    }

    /// Makes all completed writes durable.
    async fn sync(&self, id: FileId) -> io::Result<()>;

    /// Announces several operations. They may be delayed until the matching `release`, so that they
    /// are submitted together.
    fn hold(&self) {}

    /// See `hold`.
    fn release(&self) {}

    /// Whether a pool of threads does the I/O.
    fn uses_threads(&self) -> bool {
        false
    }

    /// The free space of the file system in bytes.
    async fn available_bytes(&self) -> io::Result<u64>;

    /// Waits for running operations and shuts the device down. Later operations fail.
    async fn close(&self);
}

/// Opens the device for the files of the disk in `dir`.
///
/// # Errors
/// When the directory cannot be used.
pub async fn open(env: &Env, dir: &Path, config: &EngineConfig) -> io::Result<Arc<dyn Device>> {
    let depth = config.queue_depth.clamp(1, uring::DEPTH_MAX);
    let files = {
        let dir = dir.to_owned();
        env.blocking(move || Files::open(&dir)).await?
    };
    let files = Arc::new(files);
    let lock = last_writes(env, files.lock_dir(), config.hang_limit()).await?;
    if config.device == DeviceKind::Uring {
        // The writes of threads end with their process, so they need no such lock (protocol HS6).
        let device = UringDevice::new(env, files.clone(), depth);
        match device.and_then(|it| it.hold_until_written(&lock).map(|()| it)) {
            Ok(device) => return Ok(Arc::new(device)),
            Err(error) => {
                tracing::warn!(%error, dir = %dir.display(), "io_uring is not available; using threads for I/O");
            }
        }
    }
    Ok(Arc::new(DirectDevice::new(env, files, depth)))
}

/// Waits until the writes of a killed process have ended. The kernel ends a process without waiting
/// for operations that its ring has submitted, and these could overwrite data that is written from
/// now on. Such a ring holds the lock on `dir` until its last operation has ended.
pub(crate) async fn last_writes(env: &Env, dir: &Path, limit: Duration) -> io::Result<File> {
    let lock = File::open(dir)?;
    let deadline = env.now() + limit;
    loop {
        match flock(&lock, FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => return Ok(lock),
            Err(Errno::WOULDBLOCK) if env.now() < deadline => env.sleep(LOCK_PAUSE).await,
            Err(Errno::WOULDBLOCK) => {
                let why = format!(
                    "writes of a killed process did not end within {limit:?}: the disk hangs"
                );
                return Err(io::Error::new(io::ErrorKind::TimedOut, why));
            }
            Err(error) => return Err(error.into()),
        }
    }
}

/// Rejects operations that violate the contract, so that all devices behave the same.
fn check_alignment(offset: u64, memory: &[u8]) -> io::Result<()> {
    check_range(offset, memory.as_ptr().addr(), memory.len())
}

/// Rejects an operation on `length` bytes of memory at `address` unless it is aligned.
fn check_range(offset: u64, address: usize, length: usize) -> io::Result<()> {
    let unit = DEVICE_BLOCK_BYTES as usize;
    let aligned = offset.is_multiple_of(u64::from(DEVICE_BLOCK_BYTES))
        && length.is_multiple_of(unit)
        && address.is_multiple_of(unit)
        && length > 0;
    if aligned {
        Ok(())
    } else {
        Err(io::Error::new(
            io::ErrorKind::InvalidInput,
            format!("I/O at {offset} of {length} bytes is not aligned"),
        ))
    }
}

fn closed() -> io::Error {
    io::Error::other("the device is closed")
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use super::*;

    #[tokio::test]
    async fn a_disk_opens_only_after_the_previous_ring_has_released_it() {
        let (env, dir) = (Env::real(), tempfile::tempdir().unwrap());
        let config = EngineConfig::default();
        let before = open(&env, dir.path(), &config).await.unwrap();
        let mut next = pin!(open(&env, dir.path(), &config));
        let early = env.timeout(20 * LOCK_PAUSE, &mut next).await;
        assert!(early.is_err(), "two rings write to one disk");
        before.close().await;
        next.await.unwrap().close().await;
        // A device that is dropped without `close` releases the lock as well, once the kernel has
        // cleaned up its ring.
        let left = open(&env, dir.path(), &config).await.unwrap();
        drop(left);
        open(&env, dir.path(), &config).await.unwrap().close().await;
    }

    #[tokio::test]
    async fn a_disk_whose_writes_never_end_is_not_opened() {
        let (env, dir) = (Env::real(), tempfile::tempdir().unwrap());
        let _held = last_writes(&env, dir.path(), Duration::ZERO).await.unwrap();
        let refused = last_writes(&env, dir.path(), 3 * LOCK_PAUSE).await;
        assert_eq!(refused.unwrap_err().kind(), io::ErrorKind::TimedOut);
    }
}
