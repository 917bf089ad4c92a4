//! Writes that the kernel has put into its pages, and that the file layer does not have yet.
//!
//! The kernel may drop such a page and read it again. That read must not overtake the write, or the
//! page would lack it afterwards.

use std::{ops::Range, sync::Arc};

use types::id::InodeId;

use super::KernelCache;

/// Reads of these bytes wait while this exists.
#[derive(Debug)]
pub(crate) struct PendingWrite {
    cache: Arc<KernelCache>,
    inode: InodeId,
    bytes: Range<u64>,
}

impl Drop for PendingWrite {
    fn drop(&mut self) {
        self.cache.open.with_file(self.inode, |file| {
            if let Some(index) = file.pending.iter().position(|it| *it == self.bytes) {
                file.pending.swap_remove(index);
            }
        });
    }
}

impl KernelCache {
    /// To be called when a write through the cache cannot be carried out at once.
    pub(crate) fn postpone_write(
        self: &Arc<Self>,
        inode: InodeId,
        offset: u64,
        length: usize,
    ) -> PendingWrite {
        let bytes = offset..offset.saturating_add(length as u64);
        self.open
            .with_file(inode, |file| file.pending.push(bytes.clone()));
        let cache = self.clone();
        PendingWrite {
            cache,
            inode,
            bytes,
        }
    }

    pub(crate) fn has_pending_write(&self, inode: InodeId, bytes: &Range<u64>) -> bool {
        let overlaps = |it: &Range<u64>| it.start < bytes.end && bytes.start < it.end;
        self.open
            .with_file(inode, |file| file.pending.iter().any(overlaps))
            == Some(true)
    }
}
