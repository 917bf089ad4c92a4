//! Data that programs have written before this client was cut off from the cluster, or suspended
//! (protocol LE12).
//!
//! **Other hosts may have written the same bytes meanwhile, so the old data would replace newer
//! data.** The leases say whether this client was away, and the inode of a file says whether others
//! have written it since.

use std::{
    future,
    pin::pin,
    sync::{Arc, atomic::Ordering},
    task::Poll,
    time::Duration,
};

use client::MaySend;
use common::env::{Instant, Mistake};
use types::{
    rpc::meta::{GetAttr, InodeRequest},
    status::{Status, StatusCode},
};

use crate::{locks::lock_has_ended, tables::open_file::OpenFile, write::Writes};

/// The pause between two questions to the leases.
const PAUSE: Duration = Duration::from_millis(50);

impl Writes {
    /// Sends data that programs have written at `written`. Gives up if the data is older than what
    /// others have written. Their changes up to `seen_ns` are older than the data.
    pub(crate) async fn while_current<T>(
        &self,
        file: &OpenFile,
        written: Instant,
        seen_ns: u64,
        sending: impl Future<Output = Result<T, Status>>,
    ) -> Result<T, Status> {
        let mut sending = pin!(sending);
        // The answer of the leases after which no other client had written the file.
        let mut allowed = MaySend::Now;
        loop {
            // Before each step, because the process can be suspended at any time.
            let step = future::poll_fn(|context| match self.ctx.leases().may_send(written) {
                answer if answer == allowed => sending.as_mut().poll(context).map(Ok),
                answer => Poll::Ready(Err(answer)),
            });
            match step.await {
                Ok(sent) => return sent,
                Err(answer @ MaySend::IfUnchanged { since_ns, .. }) => {
                    // The start of the cut is inexact, and can lie before such a change.
                    let since_ns = since_ns.max(seen_ns);
                    Box::pin(self.check_unchanged(file, since_ns)).await?;
                    allowed = answer;
                }
                Err(MaySend::Now) => allowed = MaySend::Now,
                Err(MaySend::Later) => {
                    // Without a key, no term will come.
                    let is_unlisted = self.ctx.client.meta.is_unlisted();
                    if file.is_unlisted.swap(is_unlisted, Ordering::Relaxed) != is_unlisted {
                        file.progress.notify_waiters();
                    }
                    self.ctx.env().sleep(PAUSE).await;
                }
            }
            self.ctx.check_connected()?;
        }
    }

    /// # Errors
    /// `DataLost` if another client has changed the content of a file since this time, or has
    /// removed the file.
    pub(crate) async fn check_unchanged(
        &self,
        file: &OpenFile,
        since_ns: u64,
    ) -> Result<(), Status> {
        let inode = file.inode;
        let is_unchanged = if self.ctx.env().makes_mistake(Mistake::SendOldData) {
            Ok(true)
        } else {
            let request = InodeRequest { inode };
            let found = self.ctx.until_answered::<GetAttr>(&request).await;
            found.map(|found| !found.was_written_by_others(self.ctx.client.id, since_ns))
        };
        let is_removed = matches!(&is_unchanged, Err(status) if status.code == StatusCode::Stale);
        if is_removed || !is_unchanged? {
            let message = format!(
                "data of inode {inode} had to wait, because this client was suspended or could not reach the cluster; another one has written or removed it meanwhile, so the older data is discarded"
            );
            return Err(Status::new(StatusCode::DataLost, message));
        }
        Ok(())
    }

    /// Both times for `while_current` of bytes that the page cache writes back from a mapping now.
    pub(crate) fn mapped_at(&self, file: &OpenFile) -> (Instant, u64) {
        let written = self.ctx.leases().mapped_at(*file.pages_clean.lock());
        (written, file.pages_seen_ns.load(Ordering::Relaxed))
    }

    /// Makes the page cache write back what programs may have changed through mappings before a
    /// cut. Later changes count as new again.
    pub(crate) async fn write_old_pages(&self, file: &Arc<OpenFile>) {
        let clean = *file.pages_clean.lock();
        if self.ctx.leases().was_cut_since(clean) {
            let begun = self.ctx.env().now();
            self.ctx.write_mapped_of(file.user(), file.inode).await;
            *file.pages_clean.lock() = begun;
        }
    }

    /// Sends buffered data of a file. Gives up if the file was locked when the data was written,
    /// and the locks end before the chains have the data: another client may have taken the locks
    /// and written the same bytes.
    pub(crate) async fn while_locked(
        &self,
        file: &OpenFile,
        sending: impl Future<Output = Result<(), Status>>,
    ) -> Result<(), Status> {
        let was_locked = file.was_locked.load(Ordering::Relaxed);
        if !was_locked && !self.lock_requests.table.has(file.inode) {
            return sending.await;
        }
        let check = || {
            (file.buffered_at.load(Ordering::Relaxed) == self.ctx.losses())
                .then_some(())
                .ok_or_else(|| lock_has_ended(file))
        };
        self.ctx.while_certain(check, pin!(sending)).await
    }

    /// Changes the content of a file for a program that waits. Like `while_locked`, this pauses
    /// while its locks are in doubt, and fails when they are gone.
    pub(crate) async fn under_locks<T>(
        &self,
        file: &OpenFile,
        writing: impl Future<Output = Result<T, Status>> + Unpin,
    ) -> Result<T, Status> {
        let Some(losses) = self.lock_requests.table.losses(file.inode) else {
            return writing.await;
        };
        if self
            .lock_requests
            .table
            .has_lost(file.inode, || self.ctx.losses())
        {
            return Err(lock_has_ended(file));
        }
        let check = || {
            (losses == self.ctx.losses())
                .then_some(())
                .ok_or_else(|| lock_has_ended(file).unknown())
        };
        self.ctx.while_certain(check, writing).await
    }
}
