//! The memory of a client, at its server.
//!
//! The server maps it, but only the kernel accesses the mapped pages: it copies bytes, or lets a
//! disk write to them. So a client that frees pages, or a machine without memory, causes an error
//! and no signal. Reading and writing the file would do the same, but write(2) takes a lock of the
//! file, and a client has one file for all its buffers.

use std::{
    collections::BTreeMap,
    io,
    ops::Range,
    os::fd::{AsFd, OwnedFd},
    sync::{Arc, Weak},
};

use async_trait::async_trait;
use common::{
    buf::{BufPool, ForeignBuf, SharedBuf, SharedMemory},
    env::yield_to_ready_tasks,
    sync::Mutex,
};
use mapping::Mapping;
use rustix::{
    fs::{FileType, OFlags, SealFlags, fcntl_get_seals, fcntl_getfl, fstat},
    process::{Resource, getrlimit},
};

use crate::{
    buf::RemoteBuf,
    transport::{ClientMemory, MemoryError, PushPermit, Sources},
};

/// At most this many bytes are copied before other tasks may run.
const COPIED_AT_ONCE: usize = 1 << 20;

/// How many memories a server maps: together at most a quarter of its addresses.
const MEMORIES_MAX: usize = 512;

/// A file, by device and inode.
type FileKey = (u64, u64);

/// The memories that clients have passed to a server. A client has several connections and passes
/// the same memory on each, which is mapped once.
#[derive(Default)]
pub(crate) struct PeerMemories(Mutex<BTreeMap<FileKey, Weak<Mapping>>>);

/// The mapped memory of a client. Only the kernel accesses its pages.
pub(crate) struct PeerMemory(Arc<Mapping>);

impl PeerMemories {
    /// Checks what a client has passed, and maps it: memory that nothing can shrink, and that the
    /// server may write to.
    pub(crate) fn open(&self, passed: Option<OwnedFd>) -> Result<PeerMemory, MemoryError> {
        let unsuitable = |what| Err(MemoryError::Unsuitable { what });
        let Some(file) = passed else {
            return unsuitable("there is no descriptor");
        };
        // Only files in memory have seals.
        let Ok(seals) = fcntl_get_seals(&file) else {
            return unsuitable("it is no file in memory");
        };
        if !seals.contains(SealFlags::SHRINK | SealFlags::GROW) {
            return unsuitable("its size can change");
        }
        let status = fstat(&file).map_err(io::Error::from)?;
        if FileType::from_raw_mode(status.st_mode) != FileType::RegularFile {
            return unsuitable("it is no file in memory");
        }
        let mode = fcntl_getfl(&file).map_err(io::Error::from)? & OFlags::RWMODE;
        if mode != OFlags::RDWR {
            return unsuitable("it cannot be written");
        }
        let mut known = self.0.lock();
        known.retain(|_, mapping| mapping.strong_count() > 0);
        let key = (status.st_dev, status.st_ino);
        // The mapping holds the file, so another file cannot have the same key.
        if let Some(mapping) = known.get(&key).and_then(Weak::upgrade) {
            return Ok(PeerMemory(mapping));
        }
        let bytes = usize::try_from(status.st_size).unwrap_or(0);
        if bytes > SharedMemory::BYTES || known.len() >= MEMORIES_MAX {
            return unsuitable("the server has no addresses left for it");
        }
        // The server needs the addresses itself.
        if getrlimit(Resource::As).current.is_some() {
            return unsuitable("the address space of the server is limited");
        }
        let mapping = Mapping::new(file.as_fd(), bytes).map_err(io::Error::from)?;
        mapping.leave_out_of_core_dumps();
        // Some systems do not allow these copies.
        mapping.copy_from(0, &mut [0]).map_err(io::Error::from)?;
        let mapping = Arc::new(mapping);
        known.insert(key, Arc::downgrade(&mapping));
        Ok(PeerMemory(mapping))
    }
}

impl PeerMemory {
    fn start(&self, position: u64, length: u32) -> Result<usize, MemoryError> {
        let end = position.checked_add(length.into());
        let bytes = self.0.size() as u64;
        match usize::try_from(position) {
            Ok(start) if end.is_some_and(|end| end <= bytes) => Ok(start),
            _ => Err(MemoryError::Outside {
                position,
                length,
                bytes,
            }),
        }
    }

    /// Copies a buffer of the client. Tells `moved` how many bytes it has copied since the last
    /// time.
    async fn copy(
        &self,
        source: RemoteBuf,
        pool: &BufPool,
        moved: &(dyn Fn(usize) + Send + Sync),
    ) -> Result<SharedBuf, MemoryError> {
        let mut at = self.start(source.key(), source.length())?;
        let mut copy = pool.allocate(source.length() as usize);
        for (index, part) in copy.chunks_mut(COPIED_AT_ONCE).enumerate() {
            if index > 0 {
                yield_to_ready_tasks().await;
            }
            self.0.copy_from(at, part).map_err(io::Error::from)?;
            moved(part.len());
            at += part.len();
        }
        Ok(copy.freeze())
    }
}

#[async_trait]
impl ClientMemory for PeerMemory {
    async fn read(
        &self,
        sources: &[RemoteBuf],
        pool: &BufPool,
        moved: &(dyn Fn(usize) + Send + Sync),
    ) -> Result<Sources, MemoryError> {
        let mut copies = Vec::with_capacity(sources.len());
        for source in sources {
            copies.push(self.copy(*source, pool, moved).await?);
        }
        Ok(Sources::Read(copies))
    }

    fn check(&self, buffer: RemoteBuf) -> Result<(), MemoryError> {
        self.start(buffer.key(), buffer.length()).map(|_| ())
    }

    async fn write(
        &self,
        to: RemoteBuf,
        offset: usize,
        data: SharedBuf,
        _push_permit: PushPermit,
    ) -> Result<(), MemoryError> {
        let start = self.start(to.key(), to.length())? + offset;
        for (index, part) in data.chunks(COPIED_AT_ONCE).enumerate() {
            if index > 0 {
                yield_to_ready_tasks().await;
            }
            let copied = self.0.copy_to(start + index * COPIED_AT_ONCE, part);
            copied.map_err(io::Error::from)?;
        }
        Ok(())
    }

    fn part(&self, buffer: RemoteBuf, range: Range<usize>) -> Option<ForeignBuf> {
        let start = self.start(buffer.key(), buffer.length()).ok()?;
        ForeignBuf::new(self.0.clone(), start + range.start..start + range.end)
    }
}
