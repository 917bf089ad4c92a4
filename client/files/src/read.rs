//! Reading from open files.
//!
//! **Bytes that no chunk holds read as zeros only if they can be a hole** (protocol DU10).
//! Otherwise they are lost, and the read fails.

pub(crate) mod prefetch;
pub(crate) mod usage;

use std::sync::Arc;

use client::Found;
use futures::future::BoxFuture;
use types::status::{Status, StatusCode};

use crate::{
    context::Context,
    reports::Reports,
    tables::{
        handles::{FileHandle, HandleId},
        open_file::OpenFile,
        read_ahead::ReadParts,
    },
    write::Writes,
};

/// How often a range with missing bytes is read while other clients keep changing the file.
const READS_MAX: usize = 64;

/// What one attempt has read.
struct Attempt {
    buf: Option<ReadParts>,
    found: Found,
    /// Bytes are missing, and this client knows no reason for it.
    is_suspect: bool,
}

impl Attempt {
    fn complete(buf: Option<ReadParts>) -> Self {
        Self {
            buf,
            found: Found::All,
            is_suspect: false,
        }
    }

    /// Drops the bytes behind the first `length`.
    fn within(mut self, length: usize) -> Self {
        self.buf = self.buf.and_then(|buf| buf.within(length));
        self
    }
}

/// How old the bytes may be that a read returns.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Freshness {
    /// They are on the chains after the read has begun.
    Current,
    /// As `Current`. If the range goes beyond the end that is known here, the metadata server is
    /// asked for the length first, because another client may have appended to the file.
    UpToEnd,
    /// They may have been read ahead, up to a second ago, for a [`PageCache`](crate::PageCache).
    /// What other clients wrote before the file was opened or locked here is always seen.
    Cached,
}

fn bytes_between(offset: u64, end: u64) -> usize {
    usize::try_from(end.saturating_sub(offset)).unwrap_or(usize::MAX)
}

/// How many bytes of the file follow this offset.
fn left(file: &OpenFile, offset: u64) -> usize {
    bytes_between(offset, file.length())
}

/// Reads from open files, and tells holes from lost data. Futures of rare steps are in boxes.
/// Otherwise each read would allocate and move their memory as well.
#[derive(Debug)]
pub(crate) struct Reads {
    ctx: Arc<Context>,
    reports: Arc<Reports>,
    writes: Arc<Writes>,
}

impl Reads {
    pub(crate) fn new(
        ctx: &Arc<Context>,
        reports: &Arc<Reports>,
        writes: &Arc<Writes>,
    ) -> Arc<Self> {
        Arc::new(Self {
            ctx: ctx.clone(),
            reports: reports.clone(),
            writes: writes.clone(),
        })
    }

    pub(crate) fn read_file(
        &self,
        handle: HandleId,
        offset: u64,
        length: u32,
        freshness: Freshness,
    ) -> BoxFuture<'_, Result<(Option<ReadParts>, Found), Status>> {
        Box::pin(async move {
            let handle = self.ctx.handles.file(handle)?;
            let file = &handle.file;
            if freshness == Freshness::UpToEnd
                && offset.saturating_add(length.into()) > file.length()
            {
                self.refresh(&handle).await?;
            }
            let has_appended = file.buffer.lock().appended_end().is_some();
            if has_appended && offset + u64::from(length) > file.length() {
                Box::pin(self.writes.write_back(file)).await?;
            }
            let mut read = self.attempt(&handle, offset, length, freshness).await?;
            if read.is_suspect {
                read = Box::pin(self.read_again(&handle, offset, length, read)).await?;
            }
            Ok((read.buf, read.found))
        })
    }

    /// Asks for the length of a file.
    async fn refresh(&self, handle: &FileHandle) -> Result<(), Status> {
        match Box::pin(self.ctx.fetch(&handle.identity, &handle.file)).await {
            // Otherwise the file was removed, and is kept as it was.
            Err(status) if status.code != StatusCode::Stale => Err(status),
            _ => Ok(()),
        }
    }

    /// Finds out whether the missing bytes of an attempt are lost. They may also have been a hole
    /// that a writer has filled since. So they must be missing between two answers of the metadata
    /// server that show the same file without holes and without other writers.
    async fn read_again(
        &self,
        handle: &FileHandle,
        offset: u64,
        length: u32,
        mut read: Attempt,
    ) -> Result<Attempt, Status> {
        let (file, mut before) = (&handle.file, None);
        for _ in 0..READS_MAX {
            let (inode, is_written) = self.ctx.fetch_writers(&handle.identity, file).await?;
            if is_written || !inode.is_dense() || !file.seems_dense() {
                return Ok(read.within(left(file, offset)));
            }
            let now = Some((
                inode.truncate_version(),
                inode.length(),
                inode.times.ctime_ns,
            ));
            if std::mem::replace(&mut before, now) == now {
                break;
            }
            read = self
                .attempt(handle, offset, length, Freshness::Current)
                .await?;
            if !read.is_suspect {
                return Ok(read);
            }
        }
        let name = self.ctx.describe(file.inode);
        tracing::error!(file = name, offset, length, "a file has lost data");
        let message = format!(
            "{name} has lost data in the {length} bytes at offset {offset}: it has no holes, but its chains do not have these bytes; restore \
             the file, or run `penstock admin file accept-loss` to read zeros there"
        );
        Err(Status::new(StatusCode::DataLost, message))
    }

    /// Bytes that were missing while the file was truncated can be inside it again by now, without
    /// ever having been zeros. And a truncate by another client may have cut writes of this one,
    /// which count for the length here until they are reported (protocol L5).
    async fn attempt(
        &self,
        handle: &FileHandle,
        offset: u64,
        length: u32,
        freshness: Freshness,
    ) -> Result<Attempt, Status> {
        let (file, mut reported) = (&handle.file, None);
        loop {
            let version = file.truncate_version();
            let sure = bytes_between(offset, file.sure_length());
            let read = self.read_once(handle, offset, length, freshness).await?;
            let Some(buf) = read.buf.as_ref().filter(|_| read.found != Found::All) else {
                return Ok(read);
            };
            if version != file.truncate_version() {
                continue;
            }
            // After a report, the sure length includes all writes that had ended before this read.
            if buf.len() <= sure || reported.replace(version) == Some(version) {
                return Ok(read.within(sure));
            }
            Box::pin(self.reports.reported_if_allowed(&handle.identity, file)).await?;
        }
    }

    async fn read_once(
        &self,
        handle: &FileHandle,
        offset: u64,
        length: u32,
        freshness: Freshness,
    ) -> Result<Attempt, Status> {
        let file = &handle.file;
        let length = left(file, offset).min(usize::try_from(length).unwrap_or(usize::MAX));
        if length == 0 {
            return Ok(Attempt::complete(None));
        }
        // Before the chains are read, because bytes leave the buffer only once they are on the
        // chains.
        let is_sent = file.buffer.lock().end() <= offset;
        let buffered = self.writes.buffered(file, offset, length);
        let buffered = match buffered {
            Some((bytes, parts)) if parts.first() == Some(&(0..length)) => {
                return Ok(Attempt::complete(Some(bytes.into())));
            }
            buffered => buffered,
        };
        let began = self.ctx.env().now();
        let read = self.read_chains(handle, offset, length, freshness);
        let (buf, found) = read.await?;
        if found != Found::All {
            // Missing bytes can be a hole only if the file still exists with this length. Otherwise
            // they were cut off, and they were not zeros.
            Box::pin(self.ctx.fetch_writers(&handle.identity, file)).await?;
        } else if file.was_changed(self.ctx.leases(), began) {
            // Another client may have cut the file, and a third one may be writing it again. Bytes
            // behind the end are not in the file before their length was reported.
            self.refresh(handle).await?;
        }
        let mut buf = buf.within(left(file, offset));
        if let Some((bytes, parts)) = buffered
            && let Some(mut whole) = buf.take().map(|it| it.joined(self.ctx.buffers()))
        {
            for part in parts {
                let part = part.start.min(whole.len())..part.end.min(whole.len());
                whole[part.clone()].copy_from_slice(&bytes[part]);
            }
            buf = Some(whole.into());
        }
        let is_suspect = found != Found::All && is_sent && buf.is_some() && file.seems_dense();
        Ok(Attempt {
            buf,
            found,
            is_suspect,
        })
    }

    /// Reads a range of the chunks of a file.
    async fn read_chains(
        &self,
        handle: &FileHandle,
        offset: u64,
        length: usize,
        freshness: Freshness,
    ) -> Result<(ReadParts, Found), Status> {
        let file = &handle.file;
        self.ctx.until_readable(file.inode).await?;
        if freshness == Freshness::Cached {
            let ctx = &self.ctx;
            let range = offset..offset + length as u64;
            let tenant = ctx.cache.tenant(handle.identity.uid, file.inode);
            let may_fetch = !ctx.user_limits.is_short(tenant);
            let fetched = self.ctx.read_ahead.read(file, &range, may_fetch);
            if let Some(fetched) = fetched.await? {
                return Ok((fetched, Found::All));
            }
        }
        let buf = self.ctx.buffers().allocate(length);
        let (buf, found) = self.ctx.read_content(file, offset, buf).await?;
        Ok((buf.into(), found))
    }
}
