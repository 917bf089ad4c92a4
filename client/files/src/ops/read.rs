//! The operations that read from open files. `read` says how they work.

pub(crate) mod batch;
pub(crate) mod ranges;

use client::Found;
use common::buf::RegisteredBuf;
use futures::future::BoxFuture;
use types::status::{Status, StatusCode};

use crate::{FileSystem, read::Freshness, tables::handles::HandleId};

impl FileSystem {
    /// Reads up to `length` bytes at `offset`. Returns fewer bytes at the end of the file, and
    /// `None` when there are none.
    ///
    /// # Errors
    /// `BadSession` when the handle is not open; `Stale` when the file was removed and its content
    /// is gone; `DataLost` when the file has lost a chunk of the range.
    pub fn read<'a>(
        &'a self,
        handle: HandleId,
        offset: u64,
        length: u32,
    ) -> BoxFuture<'a, Result<Option<RegisteredBuf>, Status>> {
        Box::pin(async move {
            let freshness = Freshness::Current;
            let read = self
                .parts
                .reads
                .read_file(handle, offset, length, freshness)
                .await?;
            Ok(read.0)
        })
    }

    /// Does the same as [`read`](Self::read) for a caller that does not know how long the file is
    /// now. If the range goes beyond the end that is known here, the metadata server is asked for
    /// the length first, because another client may have appended to the file. Also returns whether
    /// a part of the bytes lies in a hole.
    ///
    /// # Errors
    /// As `read`.
    pub fn read_up_to_end<'a>(
        &'a self,
        handle: HandleId,
        offset: u64,
        length: u32,
    ) -> BoxFuture<'a, Result<(Option<RegisteredBuf>, Found), Status>> {
        Box::pin(async move {
            let open = self.ctx.handles.file(handle)?;
            if offset.saturating_add(u64::from(length)) > open.file.length() {
                match Box::pin(self.ctx.fetch(&open.identity, &open.file)).await {
                    Ok(_) => {}
                    // The file was removed. What is known of it does not change any more.
                    Err(status) if status.code == StatusCode::Stale => {}
                    Err(status) => return Err(status),
                }
            }
            let freshness = Freshness::Current;
            self.parts
                .reads
                .read_file(handle, offset, length, freshness)
                .await
        })
    }

    /// Does the same as [`read`](Self::read) for a [`PageCache`](crate::PageCache). This is faster
    /// for files that are read in order, because the bytes may have been read ahead, up to a second
    /// ago. What was written by other clients before the file was opened or locked here is always
    /// seen.
    ///
    /// # Errors
    /// As `read`.
    pub fn read_for_cache<'a>(
        &'a self,
        handle: HandleId,
        offset: u64,
        length: u32,
    ) -> BoxFuture<'a, Result<Option<RegisteredBuf>, Status>> {
        Box::pin(async move {
            let freshness = Freshness::Cached;
            let read = self
                .parts
                .reads
                .read_file(handle, offset, length, freshness)
                .await?;
            Ok(read.0)
        })
    }
}
