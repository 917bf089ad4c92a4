//! Commits deferred changes of attributes (protocol CL14). They travel with the next report of
//! their file. If another client has changed the attributes first, the server refuses them, and
//! they go with a further report, without what that client has changed.

use std::{sync::Arc, time::Duration};

use common::backoff::Backoff;
use types::{
    id::InodeId,
    inode::Inode,
    rpc::meta::{Edit, InodeRequest, ListXattrs},
    status::{Status, StatusCode},
    user::Identity,
};

use super::{REPORT_PAUSE_MAX, REPORT_PAUSE_MIN, Reports};
use crate::{
    cache::inode::InodeState,
    context::requests::is_final,
    tables::{open_file::OpenFile, under_way::Work},
};

/// For how long an edit waits for the close of its file.
const EDIT_DELAY: Duration = Duration::from_millis(200);

/// An older edit does not follow the change of another client. After an outage, a `chmod` could
/// otherwise open a file that another host has protected long ago.
const RESEND_LIMIT: Duration = Duration::from_secs(10);

impl Reports {
    /// To be called after the first edit of a file. Reports it soon, unless a close does so before.
    pub(crate) fn commit_edits_soon(self: &Arc<Self>, file: &Arc<OpenFile>) {
        let (this, file) = (self.clone(), file.clone());
        let deferred = self.ctx.under_way.begin(Work::Edits, file.inode);
        let _task = self.ctx.env().spawn("edits", async move {
            this.ctx.env().sleep(EDIT_DELAY).await;
            Box::pin(this.until_edits_end(&file)).await;
            drop(deferred);
        });
    }

    /// Waits without a time limit until the edits of a file are committed or have failed.
    pub(crate) async fn until_edits_end(&self, file: &OpenFile) {
        let mut backoff = Backoff::new(REPORT_PAUSE_MIN, REPORT_PAUSE_MAX);
        while file.has_edits()
            && let Err(status) = self.report_sent(file).await
        {
            if is_final(&status) || self.ctx.check_connected().is_err() {
                return self.lose_edits(file, status);
            }
            backoff.wait(self.ctx.env()).await;
        }
    }

    /// To be called before a request whose result can depend on the attributes of an inode.
    pub(crate) async fn commit_edits(&self, inode: InodeId) -> Result<(), Status> {
        match self.ctx.files.get(inode) {
            Some(file) if file.has_edits() => Box::pin(self.report_sent(&file)).await,
            _ => Ok(()),
        }
    }

    /// To be called before `user` removes a name. In a sticky directory, that needs to own the
    /// file, which another user may just have given away.
    pub(crate) async fn commit_owners(&self, user: &Identity) {
        for inode in self.ctx.under_way.inodes(Work::Edits) {
            let is_given = |it: &InodeState| it.edits().is_some_and(|it| it.gives_to(user.uid));
            if self
                .ctx
                .files
                .get(inode)
                .is_some_and(|it| it.state.get(is_given))
                && let Err(status) = self.commit_edits(inode).await
            {
                tracing::debug!(%inode, %status, "the new owner of a file is not committed");
            }
        }
    }

    /// Prepares the edits that a report has left for the next one, or gives them up. `inode` is its
    /// reply, and `refused` the edit that the previous report has left. The caller holds the file's
    /// exchange lock.
    pub(super) async fn retry_edits(
        &self,
        file: &OpenFile,
        inode: &Inode,
        refused: &mut Option<Edit>,
    ) -> Result<(), Status> {
        let Some((author, edit)) = file.state.get(InodeState::first_edit) else {
            return Ok(());
        };
        let age = Duration::from_nanos(self.ctx.env().wall().0.saturating_sub(edit.at_ns));
        if edit.is_next(inode) {
            // It may be newer than the report, so only a second refusal counts.
            if refused.replace(edit.clone()) != Some(edit) {
                return Ok(());
            }
        } else if age < RESEND_LIMIT {
            let (mut names, request) = (Vec::new(), InodeRequest { inode: file.inode });
            if inode.has_extras() {
                names = self.ctx.ask::<ListXattrs>(&author, &request).await?;
            }
            file.state.apply(|it| it.rebase_edits(inode, &names));
            return Ok(());
        }
        let message = "another client has changed the file while this one was cut off, or the grant no longer allows it";
        self.lose_edits(file, Status::new(StatusCode::DataLost, message));
        Ok(())
    }

    /// `fsync`, `close` and the end of the client then fail, as for lost data (protocol B6).
    fn lose_edits(&self, file: &OpenFile, cause: Status) {
        if file.state.apply(|it| it.replace_edits(None)).is_some() {
            let message = format!(
                "attributes that a program has set are lost: {}",
                cause.message
            );
            tracing::error!(file = self.ctx.describe(file.inode), "{message}");
            let status = Status { message, ..cause };
            self.ctx.errors.add_lost_edits(file.inode, status);
        }
    }
}
