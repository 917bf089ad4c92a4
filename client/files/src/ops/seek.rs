//! Holes in files (lseek(2) with SEEK_DATA and SEEK_HOLE). A hole is a missing chunk. Zeros inside
//! a chunk count as data.

use client::Layers;
use futures::future::BoxFuture;
use types::{
    id::InodeId,
    layout::Layout,
    status::{Status, StatusCode},
    user::Identity,
};

use crate::{FileSystem, Route, operation, tables::user_limits::Needs};

/// What to look for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SeekTarget {
    /// Bytes that were written.
    Data,
    /// A hole. The end of the file counts as one.
    Hole,
}

impl FileSystem {
    /// The first offset of data or of a hole, from `offset` on. `None` when there is none before
    /// the end of the file.
    ///
    /// This call takes a permit of the user by itself: the caller must not hold one.
    ///
    /// # Errors
    /// `InvalidArgument` when the inode is no file; `Stale` when it was removed.
    pub fn seek<'a>(
        &'a self,
        identity: &'a Identity,
        inode: InodeId,
        offset: u64,
        target: SeekTarget,
    ) -> BoxFuture<'a, Result<Option<u64>, Status>> {
        Box::pin(async move {
            let file = self.ctx.files.get(inode);
            if let Some(file) = file.filter(|file| file.has_writers()) {
                // What a program has changed through a mapping may be in the page cache only.
                // Invalidating writes it back.
                let written_back = self.ctx.invalidate_pages(identity.uid, inode);
                operation::wait(self.env(), written_back).await?;
                self.parts.writes.write_back(&file).await?;
            }
            // After that, because the write-back must not wait for an operation that waits for it.
            let _permit = self
                .admit(
                    self.cache().tenant(identity.uid, inode),
                    Needs::Storage(Route::Any),
                )
                .await?;
            let file = self.stat(identity, inode).await?.value;
            let length = file.length();
            if offset >= length {
                return Ok(None);
            }
            let Some(layout) = file.layout() else {
                let message = format!("inode {inode} is no file");
                return Err(Status::new(StatusCode::InvalidArgument, message));
            };
            if file.data_set.is_some() || file.is_dense() {
                // A missing chunk is fetched when a program reads it, or it is lost. Then a program
                // that copies the file must get the error.
                return Ok(Some(match target {
                    SeekTarget::Data => offset,
                    SeekTarget::Hole => length,
                }));
            }
            self.ctx.until_readable(inode).await?;
            let storage = self.ctx.storage()?;
            let (first, last) = (index(layout, offset)?, index(layout, length - 1)?);
            let start = |index: u32| (u64::from(index) * u64::from(layout.chunk_size)).max(offset);
            if let Some(layers) = Layers::of(&file).filter(|_| file.has_layers()) {
                let found = match target {
                    SeekTarget::Data => storage.next_data_in(&layers, first..=last).await?,
                    SeekTarget::Hole => storage.next_hole_in(&layers, first..=last).await?,
                };
                // The chunks of a layer that the file has lost meanwhile are missing. Data is
                // always a right answer.
                let is_same = layers.is_of(&self.existing(identity, inode).await?);
                return Ok(match target {
                    SeekTarget::Data if is_same => found.map(start),
                    SeekTarget::Data => Some(offset),
                    SeekTarget::Hole => Some(found.filter(|_| is_same).map_or(length, start)),
                });
            }
            // Chunks are also missing when the file was removed. Then the call fails, as a read
            // does.
            match target {
                SeekTarget::Data => {
                    let found = storage.next_chunk(inode, layout, first).await?;
                    // If the file has got layers meanwhile, they may have the chunks.
                    if found != Some(first) && self.existing(identity, inode).await?.has_layers() {
                        return Ok(Some(offset));
                    }
                    Ok(found.filter(|index| *index <= last).map(start))
                }
                SeekTarget::Hole => {
                    let found = storage.next_hole(inode, layout, first..=last).await?;
                    if found.is_some() && self.existing(identity, inode).await?.has_layers() {
                        return Ok(Some(length));
                    }
                    Ok(Some(found.map_or(length, start)))
                }
            }
        })
    }
}

/// The chunk of a byte.
fn index(layout: &Layout, offset: u64) -> Result<u32, Status> {
    let index = offset / u64::from(layout.chunk_size.max(1));
    u32::try_from(index).map_err(|_| {
        let message = format!("no chunk reaches to byte {offset}");
        Status::new(StatusCode::FileTooLarge, message)
    })
}
