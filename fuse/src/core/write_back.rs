//! What programs have changed through mappings of files (mmap(2)), when the kernel writes it back.

use common::buf::RegisteredBuf;
use futures::{StreamExt as _, stream};
use types::status::Status;

use super::Core;
use crate::core::Descriptor;

/// More changed parts of one request bypass the buffer, in which each would take a page.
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
                let (data, at) = (data.freeze(), |start| offset + start as u64);
                let runs = many.iter().map(|it| (at(it.start), data.slice(it.clone())));
                let written = self.files.write_pages_now(handle, runs.collect()).await;
                written.map(|_| {
                    for part in many {
                        images.written(inode, at(part.start), &data[part.clone()]);
                    }
                })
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
}
