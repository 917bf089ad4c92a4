//! Ranges of a file (fallocate(2)): extending the file, punching holes, writing zeros. Space is not
//! reserved, but a range that is longer than the free space is refused.

use std::ops::{Range, RangeInclusive};

use client::Layers;
use common::buf::Payload;
use futures::future::BoxFuture;
use types::{
    layout::FILE_LENGTH_MAX,
    status::{Status, StatusCode},
    user::Identity,
};

use crate::{
    FileSystem,
    cache::inode::InodeState,
    context::layers::Outdated,
    quotas::Extent,
    tables::{handles::HandleId, open_file::OpenFile},
};

/// Zeros written at a time, at the borders of a hole.
const ZEROS_BYTES: u64 = 1 << 20;

/// What happens to a range.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Allocation {
    /// The range reads as zeros afterwards. Whole chunks in it are removed.
    pub zeroes: bool,
    /// The file reaches at least to the end of the range afterwards.
    pub extends: bool,
}

/// The steps that make a range read as zeros. Missing chunks read as zeros, so whole chunks are
/// removed.
#[derive(Debug, PartialEq, Eq)]
struct Hole {
    /// Chunks to remove.
    chunks: Option<RangeInclusive<u32>>,
    /// Ranges to overwrite with zeros.
    zeros: Vec<Range<u64>>,
}

impl Hole {
    /// Removes nothing outside of the range, because other clients may have written data behind
    /// `file_length`. Writes no zeros behind `file_length`, because they would count as content
    /// there.
    fn new(range: &Range<u64>, file_length: u64, chunk_size: u32) -> Self {
        let size = u64::from(chunk_size);
        let end = range.end.min(file_length);
        let first = range.start.div_ceil(size);
        let after = range.end.min(file_length.next_multiple_of(size)) / size;
        let index = |index| u32::try_from(index).ok();
        let chunks = match (index(first), index(after.saturating_sub(1))) {
            (Some(first), Some(last)) if u64::from(first) < after => Some(first..=last),
            _ => None,
        };
        let inner = match chunks {
            Some(_) => first * size..after * size,
            None => end..end,
        };
        let mut zeros = vec![range.start..inner.start, inner.end..end];
        zeros.retain(|part| !part.is_empty());
        Self { chunks, zeros }
    }
}

impl FileSystem {
    /// Zeroes a range of a file, or extends the file to the end of the range, or both.
    ///
    /// # Errors
    /// `BadSession` when the handle is not open for writing; `FileTooLarge`; `NoSpace` when the
    /// file would get more new bytes than are free; `QuotaExceeded`.
    pub fn allocate<'a>(
        &'a self,
        identity: &'a Identity,
        handle: HandleId,
        range: Range<u64>,
        allocation: Allocation,
    ) -> BoxFuture<'a, Result<(), Status>> {
        Box::pin(async move {
            let handle = self.parts.locks.writable(handle)?;
            if range.end > FILE_LENGTH_MAX {
                let message = format!("no file can be {} bytes long", range.end);
                return Err(Status::new(StatusCode::FileTooLarge, message));
            }
            let file = &handle.file;
            let write = self.parts.writes.begin_write(&handle).await?;
            file.check_flags(!allocation.zeroes)?;
            // Space is not reserved, and the write that follows checks that there is some.
            if !allocation.zeroes
                && !allocation.extends
                && self.parts.deferring.stays_private(file, range.end)
            {
                return Ok(());
            }
            self.ctx.until_writable(file.inode).await?;
            let file_length = self.parts.writes.settled(identity, file).await?.length();
            let new = range.end.saturating_sub(range.start.max(file_length));
            let reserves = !allocation.zeroes || allocation.extends;
            if reserves && new > 0 {
                let free = self.space(identity).await?.free_bytes;
                if new > free {
                    let message = format!("{new} bytes are needed, and {free} are free");
                    return Err(Status::new(StatusCode::NoSpace, message).refused());
                }
            }
            if allocation.extends {
                let added = Extent::of(range.end - new..range.end);
                // The range stays a hole, so it may be given back at once.
                drop(self.parts.quotas.reserve(&handle, &write, added).await?);
            }
            // Read after that: a report with a version from before a truncate by another client
            // would not extend the file.
            let began = file.truncate_version();
            if allocation.zeroes {
                let end = self.end_of_data(file, file_length, range.end).await?;
                let hole = Hole::new(&range, end, file.layout.chunk_size);
                // The zeros become data where they fall into a hole.
                let mut fillings = Vec::new();
                for zeros in hole.zeros.iter().cloned().map(Extent::of) {
                    fillings.push(self.parts.quotas.reserve(&handle, &write, zeros).await?);
                }
                // Also before, so that reads here do not take the removed chunks for lost ones.
                file.state.apply(InodeState::changed_holes);
                let punching = Box::pin(self.punch(file, hole));
                let punched = self.parts.writes.under_locks(file, punching).await;
                file.state.apply(InodeState::changed_holes);
                // The times change as after any write.
                self.parts.writes.note_time(file);
                file.state.apply(|it| it.wrote(0, began));
                punched?;
                if file.counted().is_some() {
                    // Otherwise the next write would take the range for data, whose space the count
                    // is about to release.
                    self.parts.writes.settled(identity, file).await?;
                }
            }
            if allocation.extends && file_length < range.end {
                // A report only raises the length. Setting the length would cut what other clients
                // have written meanwhile.
                self.parts.writes.note_time(file);
                file.state.apply(InodeState::changed_holes);
                file.state.apply(|it| it.wrote(range.end, began));
                // After a durable report, the holes are counted only at the last close. A program
                // that fills the range until then does not cause a count with each report.
                let _exchange = self.ctx.lock_exchange(file).await?;
                self.parts.reports.report_for_fsync(file).await?;
            }
            Ok(())
        })
    }

    /// Where the data of a file ends, if that matters for a range up to `wanted`. Other clients may
    /// have written behind the known `length`.
    async fn end_of_data(&self, file: &OpenFile, length: u64, wanted: u64) -> Result<u64, Status> {
        if wanted <= length {
            return Ok(length);
        }
        Ok(length.max(self.ctx.held_end(file).await?))
    }

    async fn punch(&self, file: &OpenFile, hole: Hole) -> Result<(), Status> {
        let storage = self.ctx.storage()?;
        for zeros in hole.zeros {
            let mut at = zeros.start;
            while at < zeros.end {
                let length = usize::try_from((zeros.end - at).min(ZEROS_BYTES));
                let length = length.expect("at most ZEROS_BYTES fit into memory");
                let data = self.buffers().allocate_zeroed(length);
                let written = self.ctx.write_content(
                    &storage,
                    file,
                    at,
                    Payload::Buffer(data.freeze()),
                    None,
                );
                written.await?;
                at += length as u64;
            }
        }
        let Some(chunks) = hole.chunks else {
            return Ok(());
        };
        let mut failed = None;
        loop {
            let top = self.ctx.top_of(file, failed.as_ref()).await?;
            let removed = match &top.layers {
                Some(layers) => self.punch_layers(file, layers, &chunks).await.map(|()| 0),
                None => {
                    storage
                        .remove_chunks(top.id, top.layout(), chunks.clone())
                        .await
                }
            };
            // No update is sent for a chunk that is missing. If the layer is sealed, the next one
            // may have it.
            let removed = match removed {
                Ok(count) if count <= u64::from(chunks.end() - chunks.start()) => {
                    storage
                        .check_top(top.id, top.layout(), chunks.clone())
                        .await
                }
                removed => removed.map(drop),
            };
            if !Outdated::note(&mut failed, &top, &removed) {
                return removed;
            }
        }
    }

    /// Punches whole chunks of a file with layers.
    ///
    /// # Errors
    /// `LayerGone` if the file has lost one of the frozen layers meanwhile. The collector may then
    /// have removed chunks before they were listed, which the layer of a merge still shows.
    async fn punch_layers(
        &self,
        file: &OpenFile,
        layers: &Layers,
        chunks: &RangeInclusive<u32>,
    ) -> Result<(), Status> {
        let storage = self.ctx.storage()?;
        storage.punch_layers(layers, chunks.clone()).await?;
        let now = self.ctx.fetch(&Identity::of_client(), file).await?.stack();
        if layers.stack().frozen.iter().all(|it| now.has(it.id)) {
            return Ok(());
        }
        let message = "the layers of the file were merged while a hole was punched";
        Err(Status::new(StatusCode::LayerGone, message))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SIZE: u32 = 100;

    type Flat = (Option<RangeInclusive<u32>>, Vec<(u64, u64)>);

    fn hole(range: Range<u64>, file_length: u64) -> Flat {
        let hole = Hole::new(&range, file_length, SIZE);
        let zeros = hole.zeros.iter().map(|part| (part.start, part.end));
        (hole.chunks, zeros.collect())
    }

    #[test]
    fn whole_chunks_are_removed_and_the_rest_is_zeroed() {
        assert_eq!(hole(100..300, 1000), (Some(1..=2), vec![]));
        assert_eq!(
            hole(150..370, 1000),
            (Some(2..=2), vec![(150, 200), (300, 370)])
        );
        assert_eq!(hole(110..190, 1000), (None, vec![(110, 190)]));
        assert_eq!(hole(150..250, 1000), (None, vec![(150, 250)]));
    }

    #[test]
    fn nothing_is_written_behind_the_end_of_the_file() {
        assert_eq!(hole(100..u64::MAX, 250), (Some(1..=2), vec![]));
        assert_eq!(hole(210..300, 250), (None, vec![(210, 250)]));
        assert_eq!(hole(0..250, 250), (Some(0..=1), vec![(200, 250)]));
        assert_eq!(hole(0..300, 250), (Some(0..=2), vec![]));
        assert_eq!(hole(250..900, 250), (None, vec![]));
        assert_eq!(hole(0..100, 0), (None, vec![]));
    }
}
