//! Writes that return when the bytes are in a buffer of this process (`write`).

use std::pin::pin;

use client::Origin;
use common::{
    buf::{RegisteredBuf, SharedBuf},
    trace,
};
use futures::future::BoxFuture;
use types::status::Status;

use crate::{
    FileSystem, operation,
    ops::file::WriteOptions,
    quotas::Extent,
    tables::{handles::HandleId, write_buffer::Source},
    write::{Taken, direct::DirectData, free_space::Space, of},
};

impl FileSystem {
    /// Does the same as [`write_behind`](Self::write_behind) if that needs no waiting. Returns
    /// `None` if it does, or if the write would fail. Must be called on the runtime. `origin` is
    /// the operation that writes.
    pub fn try_write_behind(
        &self,
        handle: HandleId,
        offset: u64,
        data: &[u8],
        appends: bool,
        origin: Option<&Origin>,
    ) -> Option<usize> {
        let has_begun = |origin: &Origin| origin.appended().done() > 0;
        if data.is_empty() || appends && origin.is_some_and(has_begun) {
            return None;
        }
        // Before the check, so that what is buffered after the end of a lock counts as written
        // under it.
        let losses = self.ctx.losses();
        let handle = self.parts.locks.writable(handle).ok()?;
        let range = offset..offset.saturating_add(data.len() as u64);
        if self.parts.space.known_space(&handle.file, &range) != Space::Enough {
            return None;
        }
        let _write = handle.try_begin_write()?;
        handle.file.check_flags(appends).ok()?;
        let extent = Extent::new(offset, data.len(), appends);
        let _filling = self.parts.quotas.take_reserved(&handle, extent).ok()?;
        let how = Taken {
            offset,
            losses,
            appends,
            origin,
            is_mapped: false,
        };
        let taken = self
            .parts
            .writes
            .buffer(&handle.file, how, Source::Borrowed(data));
        taken.ok().map(|()| data.len())
    }

    /// Writes `data` at `offset`, or at the end of the file if the write `appends`. Returns when
    /// the bytes are in a buffer of this process. They are on the chains within about 50 ms, unless
    /// storage nodes are away.
    ///
    /// **If the process dies before that and none follows, the bytes are lost.**
    /// [`sync`](Self::sync) waits for the chains, and returns the error if the bytes could not be
    /// written. So does [`flush`](Self::flush).
    ///
    /// If the buffer is full, this waits until there is space in it. If the disks are nearly full,
    /// this works like [`write`](Self::write).
    ///
    /// # Errors
    /// As `write`.
    pub async fn write_behind(
        &self,
        handle: HandleId,
        offset: u64,
        data: RegisteredBuf,
        appends: bool,
    ) -> Result<usize, Status> {
        self.buffer_or_write(handle, offset, data, appends, false)
            .await
            .inspect_err(|_| self.note_unfinished(handle))
    }

    /// Like `write_behind`, for bytes that a program has changed through a mapping.
    ///
    /// # Errors
    /// As `write`.
    pub async fn write_pages(
        &self,
        handle: HandleId,
        offset: u64,
        data: RegisteredBuf,
    ) -> Result<(), Status> {
        let written = self
            .buffer_or_write(handle, offset, data, false, true)
            .await;
        written
            .map(|_| ())
            .inspect_err(|_| self.note_unfinished(handle))
    }

    async fn buffer_or_write(
        &self,
        handle: HandleId,
        offset: u64,
        data: RegisteredBuf,
        appends: bool,
        is_mapped: bool,
    ) -> Result<usize, Status> {
        let open = self.parts.locks.writable(handle)?;
        let (file, length) = (&open.file, data.len());
        let range = offset..offset.saturating_add(length as u64);
        let mut source = Source::Owned(data);
        let origin = operation::origin();
        let done = origin.as_ref().filter(|_| appends);
        let done = done.map_or(0, |origin| origin.appended().done());
        if done >= length as u64 && done > 0 {
            // The previous process has taken everything.
            return Ok(length);
        }
        while length > 0 && done == 0 && self.parts.space.has_space(file, &range).await {
            self.ctx.check_connected()?;
            // As in `try_write_behind`. A lock can end while this waits for space in the buffer.
            let losses = self.ctx.losses();
            self.parts.locks.writable(handle)?;
            let write = self.parts.writes.begin_write(&open).await?;
            file.check_flags(appends)?;
            self.ctx.top_of(file, None).await?;
            let extent = Extent::new(offset, length, appends);
            let filling = self.parts.quotas.reserve(&open, &write, extent).await?;
            let mut progress = pin!(file.progress.notified());
            progress.as_mut().enable();
            let how = Taken {
                offset,
                losses,
                appends,
                origin: origin.as_deref(),
                is_mapped,
            };
            source = match self.parts.writes.buffer(file, how, source) {
                Ok(()) => return Ok(length),
                Err(source) => source,
            };
            drop(filling);
            if file.buffer.lock().is_empty() {
                break;
            }
            file.buffer.lock().rush();
            self.parts.writes.send_ready(file);
            let _step = trace::step("full buffer", of(file));
            self.parts.writes.wait_for_data(file, progress).await?;
        }
        let data = match source {
            Source::Owned(data) => data,
            Source::Borrowed(bytes) => self.buffers().copy_from(bytes),
        };
        if is_mapped {
            return self
                .write_pages_now(handle, vec![(offset, data.freeze())])
                .await;
        }
        let options = WriteOptions {
            appends,
            is_durable: false,
        };
        self.write(handle, offset, data.freeze(), options).await
    }

    /// Does the same as [`write`](Self::write) for bytes that a program has changed through a
    /// mapping. These are runs with their offsets, in order. The bytes between them stay.
    ///
    /// # Errors
    /// As `write`; `DataLost` if the changes may be older than what another client has written.
    pub fn write_pages_now(
        &self,
        handle: HandleId,
        runs: Vec<(u64, SharedBuf)>,
    ) -> BoxFuture<'_, Result<usize, Status>> {
        Box::pin(async move {
            let file = &self.parts.locks.writable(handle)?.file;
            let (written, seen_ns) = self.parts.writes.mapped_at(file);
            let (offset, data) = (runs.first().map_or(0, |it| it.0), DirectData::Runs(runs));
            let writing = self.write_payload(handle, offset, data, WriteOptions::default());
            self.parts
                .writes
                .while_current(file, written, seen_ns, writing)
                .await
        })
    }

    /// Notes that something is lost that a program has changed through a mapping: the next `sync`
    /// and `flush` return the error. Write such changes in an operation of
    /// [`begin_write_back`](Self::begin_write_back).
    pub fn lose_pages(&self, handle: HandleId, offset: u64, status: &Status) {
        if let Ok(open) = self.ctx.handles.file(handle) {
            let file = self.ctx.describe(open.file.inode);
            tracing::error!(file, offset, %status, "changes through a mapping are lost");
            self.ctx.errors.add(open.file.inode, status.clone());
            // Otherwise programs of this host would go on reading the changes.
            self.parts.writes.invalidate_later(&open.file);
        }
    }
}
