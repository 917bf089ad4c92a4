//! What programs have changed through mappings of files (mmap(2)), when the kernel writes it back.

use std::ops::Range;

use common::buf::RegisteredBuf;
use futures::{StreamExt as _, stream};
use types::status::Status;

use super::Core;
use crate::core::Descriptor;

/// With more changed parts in one request, the bytes between them are sent too. They are read again
/// immediately before, so that they are as new as those of other clients. **What another client
/// writes there at the same moment can be lost.**
const PARTS_MAX: usize = 256;
/// The parts that are written at the same time if they do not fit into the buffer.
const PARALLEL: usize = 16;

impl Core {
    /// Writes the changed parts of pages that start at `offset`. Returns when the file layer has
    /// taken them.
    ///
    /// # Errors
    /// When some of the data is lost. The kernel tells the program with the next msync(2), fsync(2)
    /// or close(2), and so does the file layer.
    pub(crate) async fn write_back(
        &self,
        Descriptor { handle, inode }: Descriptor,
        offset: u64,
        data: RegisteredBuf,
    ) -> Result<(), Status> {
        let (images, length) = (&self.cache.images, data.len());
        let parts = images.changes(inode, offset, &data);
        let written = match parts.as_slice() {
            // Without a copy.
            [part] if *part == (0..length) => {
                images.written(inode, offset, &data);
                let written = self.files.write_pages(handle, offset, data).await;
                if written.is_err() {
                    images.lost(inode, offset..offset + length as u64);
                }
                written
            }
            many if many.len() > PARTS_MAX => {
                self.fill_gaps(Descriptor { handle, inode }, offset, &data, many)
                    .await
            }
            _ => {
                let data = &data;
                let written = stream::iter(parts).map(|part| async move {
                    let changed = self.files.buffers().copy_from(&data[part.clone()]);
                    let at = offset + part.start as u64;
                    self.files.write_pages(handle, at, changed).await?;
                    images.written(inode, at, &data[part]);
                    Ok(())
                });
                let written = written.buffer_unordered(PARALLEL);
                written.fold(Ok(()), async |all, one| all.and(one)).await
            }
        };
        if let Err(status) = &written {
            self.files.lose_pages(handle, offset, status);
        }
        written
    }

    /// Writes everything from the first changed byte to the last, with the present content between
    /// the parts. Does not use the buffer, from which the old content would be sent later.
    async fn fill_gaps(
        &self,
        Descriptor { handle, inode }: Descriptor,
        offset: u64,
        data: &[u8],
        parts: &[Range<usize>],
    ) -> Result<(), Status> {
        let first = parts.first().map_or(0, |part| part.start);
        let last = parts.last().map_or(0, |part| part.end);
        let (start, length) = (offset + first as u64, last - first);
        let read = u32::try_from(length).unwrap_or(u32::MAX);
        let present = self.files.read(handle, start, read).await?.bytes;
        let mut all = self.files.buffers().allocate_zeroed(length);
        let present = present.as_deref().unwrap_or_default();
        all[..present.len()].copy_from_slice(present);
        for part in parts {
            all[part.start - first..part.end - first].copy_from_slice(&data[part.clone()]);
        }
        self.files
            .write_pages_now(handle, start, all.freeze())
            .await?;
        for part in parts {
            let at = offset + part.start as u64;
            self.cache.images.written(inode, at, &data[part.clone()]);
        }
        Ok(())
    }
}
