//! A segment, which is one use of a file of the log, and the locations of blocks in it.
//!
//! Invariant: a segment lists all blocks in it that are still needed, and each of them holds the
//! segment.

use std::{
    fmt,
    sync::{Arc, Weak},
};

use common::{buf::SharedBuf, sync::Mutex};

use super::{LogFiles, entry::LogRef};
use crate::{device::FileId, group::BLOCK_BYTES, stored::ChunkKey};

/// One use of a file of the log.
pub(crate) struct Segment {
    pub(crate) number: u64,
    pub(super) file: u32,
    /// Whether the file has the current segment size. Otherwise it is removed after use.
    pub(super) reusable: bool,
    /// The size of the file in blocks.
    pub(crate) blocks: u32,
    /// The data that was written to this segment. Folding and moving use the list to empty the
    /// segment.
    pub(super) data: Mutex<Vec<Weak<LogData>>>,
    pub(super) log: Weak<LogFiles>,
}

impl fmt::Debug for Segment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Segment({} in file {})", self.number, self.file)
    }
}

impl Segment {
    pub(crate) fn file(&self) -> FileId {
        FileId::Log(self.file)
    }

    /// The number of blocks in this segment that are still needed.
    pub(crate) fn live_blocks(&self) -> u64 {
        let live = self.live_data();
        live.iter().map(|(data, _)| u64::from(data.blocks)).sum()
    }

    /// The data in this segment that is still needed, with its locations.
    pub(crate) fn live_data(&self) -> Vec<(Arc<LogData>, LogRef)> {
        let mut data = self.data.lock();
        let mut live = Vec::new();
        data.retain(|data| {
            let data = data.upgrade();
            // Data in other locations was moved to another segment.
            let here = data.and_then(|data| {
                let location = data.log_ref()?;
                (location.segment == self.number).then_some((data, location))
            });
            let is_here = here.is_some();
            live.extend(here);
            is_here
        });
        live
    }
}

impl Drop for Segment {
    fn drop(&mut self) {
        if let Some(log) = self.log.upgrade() {
            let mut state = log.state.lock();
            state.alive.remove(&self.number);
            if self.reusable {
                state.release_file(self.file);
            } else {
                state.other_size_in_use -= 1;
                state.to_remove.push(self.file);
            }
            drop(state);
            log.freed.notify_waiters();
        }
    }
}

/// The location of consecutive blocks. Shared by all versions that contain these blocks.
#[derive(Debug)]
pub(crate) struct LogData {
    /// The chunk that the blocks belong to.
    pub(crate) key: ChunkKey,
    pub(crate) blocks: u32,
    /// So many bytes at the end are no content, and the log may use them.
    pub(crate) padding: usize,
    location: Mutex<Location>,
}

#[derive(Clone, Debug)]
pub(crate) enum Location {
    /// Not written yet.
    Memory(SharedBuf),
    Log {
        segment: Arc<Segment>,
        at: u32,
    },
}

impl LogData {
    /// Creates data that is about to be written to the log.
    pub(crate) fn new(key: ChunkKey, bytes: SharedBuf, padding: usize) -> Arc<Self> {
        let blocks = bytes.len() / BLOCK_BYTES as usize;
        Arc::new(Self {
            key,
            blocks: u32::try_from(blocks).expect("small updates are small"),
            padding,
            location: Mutex::new(Location::Memory(bytes)),
        })
    }

    /// Creates the data of one block that was found in the log when the disk was opened.
    pub(crate) fn found(key: ChunkKey, segment: &Arc<Segment>, at: u32) -> Arc<Self> {
        let location = Location::Log {
            segment: segment.clone(),
            at,
        };
        let data = Arc::new(Self {
            key,
            blocks: 1,
            padding: 0,
            location: Mutex::new(location),
        });
        segment.data.lock().push(Arc::downgrade(&data));
        data
    }

    pub(crate) fn location(&self) -> Location {
        self.location.lock().clone()
    }

    /// The location in the log; `None` while the blocks are not written yet.
    pub(crate) fn log_ref(&self) -> Option<LogRef> {
        match &*self.location.lock() {
            Location::Memory(_) => None,
            Location::Log { segment, at } => Some(LogRef {
                segment: segment.number,
                at: *at,
            }),
        }
    }

    /// Records that the blocks are durable in the log at this location.
    pub(crate) fn put(self: &Arc<Self>, segment: &Arc<Segment>, at: u32) {
        let location = Location::Log {
            segment: segment.clone(),
            at,
        };
        let before = {
            // Update the list and the location under the lock of the list. `live_data` takes the
            // same locks in the same order, and it removes listed data whose location is elsewhere,
            // because it was moved away.
            let mut listed = segment.data.lock();
            listed.push(Arc::downgrade(self));
            std::mem::replace(&mut *self.location.lock(), location)
        };
        // Without a lock: this may drop the last reference to a segment.
        drop(before);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering};

    use common::{buf::BufPool, env::Env};
    use types::{
        chunk::ChunkId,
        id::{InodeId, TargetId},
    };

    use super::*;

    /// Another thread calls `live_data` all the time.
    #[test]
    fn data_added_to_a_segment_is_always_listed() {
        const COUNT: u32 = 3000;
        let segment = Arc::new(Segment {
            number: 1,
            file: 0,
            reusable: true,
            blocks: COUNT,
            data: Mutex::default(),
            log: Weak::new(),
        });
        let ended = Arc::new(AtomicBool::new(false));
        let watching = {
            let (segment, ended) = (segment.clone(), ended.clone());
            let watch = move || {
                while !ended.load(Ordering::Relaxed) {
                    segment.live_data();
                }
            };
            Env::real().spawn_thread("watch", watch).unwrap()
        };
        let key = ChunkKey {
            target: TargetId(1),
            chunk: ChunkId {
                inode: InodeId(1),
                index: 0,
            },
        };
        let bytes = BufPool::new(0).allocate(BLOCK_BYTES as usize).freeze();
        let come = |at| {
            let data = LogData::new(key, bytes.clone(), 0);
            data.put(&segment, at);
            data
        };
        let held: Vec<Arc<LogData>> = (0..COUNT).map(come).collect();
        ended.store(true, Ordering::Relaxed);
        watching.join().unwrap();
        assert_eq!(segment.live_data().len(), held.len());
    }
}
