//! copy_file_range(2): a file gets the layers of another one, so that no data is copied
//! (protocol LY11).

use std::ops::Range;

use futures::future::BoxFuture;
use types::{
    id::InodeId,
    rpc::meta::{ShareLayers, ShareRequest},
    status::Status,
};

use crate::{
    FileSystem, operation,
    tables::handles::{FileHandle, HandleId},
};

impl FileSystem {
    /// Gives a range of `destination` the content of the same range of `source`. Returns how many
    /// bytes that are: fewer only at the end of the source. `None` if the caller has to copy them,
    /// for example because the destination has other data, or the source is short.
    ///
    /// # Errors
    /// `BadSession` when a handle is not open in the right way; `QuotaExceeded`; `Stale`.
    pub fn share_range<'a>(
        &'a self,
        source: HandleId,
        destination: HandleId,
        range: Range<u64>,
    ) -> BoxFuture<'a, Result<Option<u64>, Status>> {
        Box::pin(async move {
            let (from, to) = (
                self.ctx.handles.file(source)?,
                self.parts.locks.writable(destination)?,
            );
            to.check_writable()?;
            let is_possible = from.can_read
                && from.file.inode != to.file.inode
                && from.file.data_set.is_none()
                && from.file.length() >= ShareRequest::SOURCE_BYTES_MIN
                && to.file.length() == range.start;
            if !is_possible {
                return Ok(None);
            }
            self.parts.writes.report_writes_for(&from).await?;
            // Like a truncate, it must not be overtaken by later writes if the caller drops this
            // call.
            let files = self.clone();
            let work = async move { files.share_open(from.file.inode, &to, range).await };
            self.ctx.run_to_end("share", work).await
        })
    }

    async fn share_open(
        &self,
        source: InodeId,
        to: &FileHandle,
        range: Range<u64>,
    ) -> Result<Option<u64>, Status> {
        let file = &to.file;
        let (_is_open, session) = self.parts.writes.writing(to).await?;
        let _truncation = operation::wait(self.env(), file.truncation.write()).await?;
        self.parts.writes.report_writes(file).await?;
        let _exchange = self.ctx.lock_exchange(file).await?;
        let (offset, length) = (range.start, range.end.saturating_sub(range.start));
        let request = ShareRequest {
            source,
            destination: file.inode,
            session,
            offset,
            length,
        };
        let sharing = Box::pin(self.ctx.ask::<ShareLayers>(&to.identity, &request));
        let shared = self.parts.writes.under_locks(file, sharing).await;
        // A client is not told of its own changes, and both files may have other stacks now.
        for inode in [source, file.inode] {
            self.ctx.cache.invalidate(inode);
            self.ctx
                .files
                .get(inode)
                .inspect(|it| it.layer_state.doubt());
        }
        let Some(inode) = shared? else {
            return Ok(None);
        };
        file.state.apply(|it| it.truncated(&inode));
        Ok(Some(inode.length().saturating_sub(offset)))
    }
}
