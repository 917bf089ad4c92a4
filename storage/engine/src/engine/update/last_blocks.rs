//! Keeps the partial last blocks of the namespace's log in memory, so that an append reads nothing
//! from the disk (protocol E11).
//!
//! A block is found by the identity of the `Detail` with which it was written, not by its chunk,
//! version number or slot, all of which are used again. A `Detail` never changes, and other content
//! always has another one. So no block can become stale, and nothing has to be invalidated.
//!
//! Only updates use these blocks. Reads and scrubs go to the disk, so they find its damage.

use std::{
    collections::VecDeque,
    sync::{Arc, Weak},
};

use common::sync::Mutex;
use types::checksum::Checksum;

use crate::chunk_meta::Detail;

/// The most blocks of one disk. An append needs the newest one, unless updates have failed since,
/// or have written other logs.
const BLOCKS_MAX: usize = 16;

/// The blocks that were written last, the newest first.
#[derive(Debug, Default)]
pub(in crate::engine) struct LastBlocks(Mutex<VecDeque<LastBlock>>);

#[derive(Debug)]
struct LastBlock {
    /// Keeps the address from being used again, but holds no segment of the disk's log.
    detail: Weak<Detail>,
    /// A copy, because a part of a payload would hold all of its memory.
    bytes: Arc<[u8]>,
}

impl LastBlocks {
    /// Remembers the last block of this content, without its padding.
    pub(super) fn insert(&self, detail: &Arc<Detail>, bytes: &[u8]) {
        let block = LastBlock {
            detail: Arc::downgrade(detail),
            bytes: bytes.into(),
        };
        let mut blocks = self.0.lock();
        blocks.truncate(BLOCKS_MAX - 1);
        blocks.push_front(block);
    }

    /// A block of this content, if it is in memory. It is verified like a block from the disk,
    /// because the caller computes a new checksum from it.
    pub(super) fn get(&self, detail: &Arc<Detail>, block: u32) -> Option<Arc<[u8]>> {
        let &[checksum] = detail.sums.get(block as usize..)? else {
            return None;
        };
        let is_wanted = |it: &&LastBlock| it.detail.as_ptr() == Arc::as_ptr(detail);
        let bytes = self.0.lock().iter().find(is_wanted)?.bytes.clone();
        (Checksum::of(&bytes) == checksum).then_some(bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn detail() -> Arc<Detail> {
        Arc::new(Detail::in_slot([Checksum::of(b"end"); 2]))
    }

    #[test]
    fn an_equal_checksum_is_needed_but_is_not_enough() {
        let (blocks, sound, damaged) = (LastBlocks::default(), detail(), detail());
        blocks.insert(&sound, b"end");
        blocks.insert(&damaged, b"and");
        assert_eq!(blocks.get(&sound, 1).as_deref(), Some(&b"end"[..]));
        assert_eq!(blocks.get(&sound, 0), None);
        assert_eq!(blocks.get(&detail(), 1), None);
        assert_eq!(blocks.get(&damaged, 1), None);
    }

    #[test]
    fn only_the_newest_blocks_stay() {
        let blocks = LastBlocks::default();
        let details: Vec<_> = (0..=BLOCKS_MAX).map(|_| detail()).collect();
        details.iter().for_each(|it| blocks.insert(it, b"end"));
        assert_eq!(blocks.get(&details[0], 1), None);
        assert!(details[1..].iter().all(|it| blocks.get(it, 1).is_some()));
    }
}
