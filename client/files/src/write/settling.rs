//! Makes written data visible or durable: first the buffer goes to the chains, and then the length
//! is reported.
//!
//! The kernel must never see a length from before a write that it knows to be acknowledged: it
//! would cut its cache. So the attributes of a file that is written here are returned only after
//! the writes have been reported (`settled`, `shown`), or with these writes added to
//! the attributes under a lease (`cache::inode`).

use std::{sync::Arc, time::Duration};

use common::{backoff::Backoff, env::Mistake};
use futures::future::BoxFuture;
use types::{
    id::InodeId,
    inode::Inode,
    rpc::meta::{GetAttr, InodeRequest},
    status::Status,
    user::Identity,
};

use crate::{
    operation,
    reports::{REPORT_PAUSE_MAX, REPORT_PAUSE_MIN, is_forbidden},
    tables::{handles::FileHandle, open_file::OpenFile},
    write::Writes,
};

/// How long `stat` waits until buffered data is on the chains.
const SHOWN_WAIT: Duration = Duration::from_millis(500);

impl Writes {
    /// Waits without a time limit until other clients can see everything that was written to a
    /// file.
    pub(crate) async fn until_visible(self: &Arc<Self>, file: &Arc<OpenFile>) {
        if self.ctx.env().makes_mistake(Mistake::ReturnEarly) {
            return;
        }
        let mut backoff = Backoff::new(REPORT_PAUSE_MIN, REPORT_PAUSE_MAX);
        loop {
            self.written_back(file).await;
            // If the file was removed, there is nothing to report.
            if self.reports.report_sent(file).await.is_ok() || !file.has_unreported() {
                return;
            }
            if self.ctx.check_connected().is_err() {
                return;
            }
            backoff.wait(self.ctx.env()).await;
        }
    }

    /// Like `until_visible`, also for what the previous process has left.
    pub(crate) async fn until_all_visible(self: &Arc<Self>, file: &Arc<OpenFile>) {
        drop(file.resuming.read().await);
        if file.is_dirty() {
            // In a box, because there can be many files.
            Box::pin(self.until_visible(file)).await;
        }
    }

    /// Makes what was written to a file visible to other clients before it gets another name.
    /// Programs replace a file by renaming a new one. Returns why data of the file is lost, if no
    /// program has been told by an fsync.
    ///
    /// # Errors
    /// As `write_back`.
    pub(crate) async fn settle_name(
        self: &Arc<Self>,
        identity: &Identity,
        parent: InodeId,
        name: &[u8],
    ) -> Result<Option<Status>, Status> {
        let is_quiet = !self.ctx.files.are_dirty() && self.ctx.errors.is_empty();
        if is_quiet && !self.ctx.resuming.is_active() {
            return Ok(None);
        }
        // If the lookup fails, the operation itself returns the error.
        let Some(inode) = self.ctx.find(identity, parent, name).await else {
            return Ok(None);
        };
        if let Some(file) = self.ctx.files.get(inode) {
            drop(operation::wait(self.ctx.env(), file.resuming.read()).await?);
            self.report_writes(&file).await?;
        }
        Ok(self.ctx.errors.unseen(inode))
    }

    /// The attributes of an open file, including everything that was written here.
    pub(crate) async fn settled(
        self: &Arc<Self>,
        identity: &Identity,
        file: &Arc<OpenFile>,
    ) -> Result<Inode, Status> {
        self.write_back(file).await?;
        self.reports.reported(identity, file).await
    }

    /// The attributes of an open file for programs. If the chains of its data are away, this does
    /// not wait for them. Otherwise a directory that contains such a file could not be listed.
    pub(crate) async fn shown(
        self: &Arc<Self>,
        identity: &Identity,
        file: &Arc<OpenFile>,
    ) -> Result<Inode, Status> {
        if let Some((inode, _)) = file.own_attributes(self.ctx.leases()) {
            return Ok(inode);
        }
        let now = self.ctx.env().now();
        let since = file.buffer.lock().waits_since();
        let limit = match since {
            Some(since) if now.saturating_duration_since(since) >= SHOWN_WAIT => Duration::ZERO,
            _ => SHOWN_WAIT,
        };
        let written = self.ctx.env().timeout(limit, self.write_back(file)).await;
        if self.reports.report_needs_absent_chain(file) {
            let inode = self.ctx.fetch(identity, file).await?;
            return Ok(file.with_buffered(inode, self.ctx.env().wall().0));
        }
        let inode = self.reports.reported_if_allowed(identity, file).await?;
        match written {
            Ok(Ok(())) => Ok(inode),
            // The time will change once more when the data is written.
            _ => Ok(file.with_buffered(inode, self.ctx.env().wall().0)),
        }
    }

    /// Corrects attributes that the metadata server has just returned, if the file is written here,
    /// or was when the request was sent. `asked` is what `RecentInodes::count` returned then.
    pub(crate) async fn freshen(
        self: &Arc<Self>,
        identity: &Identity,
        inode: Inode,
        asked: u64,
    ) -> Result<Inode, Status> {
        let file = self.ctx.files.get(inode.id);
        if let Some(file) = &file {
            drop(operation::wait(self.ctx.env(), file.resuming.read()).await?);
        }
        match file {
            Some(file) if file.has_writers() => self.shown(identity, &file).await,
            Some(file) => {
                // A listing may be older than the last open.
                file.learn(&inode);
                Ok(file.known())
            }
            // The answer may be from before the close.
            None if self.ctx.recently_closed.includes(inode.id, asked) => {
                let request = InodeRequest { inode: inode.id };
                Ok(self
                    .ctx
                    .ask_inode::<GetAttr>(identity, &request)
                    .await?
                    .value)
            }
            None => Ok(inode),
        }
    }

    /// Waits until everything that was written is on the chains, and reports the length.
    pub(crate) async fn report_writes(
        self: &Arc<Self>,
        file: &Arc<OpenFile>,
    ) -> Result<(), Status> {
        self.write_back(file).await?;
        self.reports.report_sent(file).await?;
        // Checked last: this call may have waited for a report in the background, and that report
        // found the file lost.
        file.check_kept()
    }

    /// Like `report_writes`, but a refused report is an error only for a handle that can write.
    pub(crate) async fn report_writes_for(
        self: &Arc<Self>,
        handle: &FileHandle,
    ) -> Result<(), Status> {
        match self.report_writes(&handle.file).await {
            Err(status) if concerns_others(handle, &status) => handle.file.check_kept(),
            reported => reported,
        }
    }

    /// Makes everything that was written to the file durable, with its length and attributes.
    pub(crate) async fn make_durable(self: &Arc<Self>, handle: &FileHandle) -> Result<(), Status> {
        let file = &handle.file;
        self.ctx.until_durable(file.inode).await?;
        self.write_back(file).await?;
        self.ctx.errors.synced(file.inode, &handle.errors)?;
        self.report_durably(handle).await?;
        // A report may have found that edits are lost.
        self.ctx.errors.synced(file.inode, &handle.errors)
    }

    async fn report_durably(&self, handle: &FileHandle) -> Result<(), Status> {
        let file = &handle.file;
        let _exchange = self.ctx.lock_exchange(file).await?;
        let reported = match self.reports.report_for_fsync(file).await {
            Err(status) if concerns_others(handle, &status) => Ok(None),
            reported => reported,
        };
        if reported?.is_some() {
            return Ok(());
        }
        file.check_kept()?;
        self.reports.sync_inode(&handle.identity, file.inode).await
    }
}

impl crate::locks::BufferedData for Arc<Writes> {
    fn write_back<'a>(&'a self, file: &'a Arc<OpenFile>) -> BoxFuture<'a, Result<(), Status>> {
        Box::pin(Writes::write_back(self, file))
    }

    fn until_visible<'a>(&'a self, file: &'a Arc<OpenFile>) -> BoxFuture<'a, ()> {
        Box::pin(Writes::until_visible(self, file))
    }
}

/// Whether the failure of a report is such a refusal, and the writes were made through another
/// handle.
fn concerns_others(handle: &FileHandle, status: &Status) -> bool {
    !handle.can_write && is_forbidden(status)
}
