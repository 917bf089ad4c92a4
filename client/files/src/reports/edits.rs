//! Commits deferred changes of attributes (protocol CL14). They travel with the next report of
//! their file. If another client has changed the attributes first, the server refuses them, and
//! they follow as ordinary requests.

use std::{sync::Arc, time::Duration};

use common::backoff::Backoff;
use types::{
    acl::ACCESS_ATTRIBUTE,
    id::InodeId,
    rpc::meta::{
        AttrChange, Edit, EditChange, SetAttr, SetAttrRequest, SetXattr, SetXattrRequest, XattrMode,
    },
    status::{Status, StatusCode},
    user::Identity,
};

use super::{REPORT_PAUSE_MAX, REPORT_PAUSE_MIN, Reports};
use crate::{
    cache::inode::InodeState,
    context::requests::is_final,
    operation,
    tables::{open_file::OpenFile, under_way::Work},
};

/// For how long an edit waits for the close of its file.
const EDIT_DELAY: Duration = Duration::from_millis(200);

/// An older edit is not sent as an ordinary request. After an outage, a `chmod` could otherwise
/// open a file that another host has protected long ago.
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

    /// Sends the edits that a report has not made. The caller holds the file's exchange lock.
    pub(super) async fn send_refused_edits(&self, file: &OpenFile) -> Result<(), Status> {
        while let Some((author, edit)) = file.state.get(InodeState::first_edit) {
            // Otherwise the next process could take this request for the one of the operation.
            let sending = self.send_while_young(&author, file.inode, edit);
            match operation::without_origin(sending).await {
                Ok(()) => file.state.apply(InodeState::made_first_edit),
                Err(status) if is_final(&status) => self.lose_edits(file, status),
                Err(status) => return Err(status),
            }
        }
        Ok(())
    }

    /// The limit also ends the repetitions of the request, which have none on a hard mount.
    async fn send_while_young(
        &self,
        author: &Identity,
        inode: InodeId,
        edit: Edit,
    ) -> Result<(), Status> {
        let env = self.ctx.env();
        let age = Duration::from_nanos(env.wall().0.saturating_sub(edit.at_ns));
        if age < RESEND_LIMIT
            && let Ok(result) = env
                .timeout(
                    RESEND_LIMIT.saturating_sub(age),
                    self.send_edit(author, inode, edit),
                )
                .await
        {
            return result;
        }
        let message = "another client has changed the file while this one was cut off, or the grant no longer allows it";
        Err(Status::new(StatusCode::DataLost, message))
    }

    async fn send_edit(&self, author: &Identity, inode: InodeId, edit: Edit) -> Result<(), Status> {
        let _change = self.ctx.cache.change(inode);
        let (name, value) = match edit.change {
            EditChange::Attributes(change) if change == AttrChange::default() => return Ok(()),
            EditChange::Attributes(change) => {
                let session = None;
                let request = SetAttrRequest {
                    inode,
                    change,
                    session,
                };
                return self.ctx.ask::<SetAttr>(author, &request).await.map(drop);
            }
            EditChange::Acl(acl) => (ACCESS_ATTRIBUTE.to_vec(), acl.to_attribute()),
            EditChange::Xattr(name, value) => (name, value),
            EditChange::DefaultAcl(_) => {
                unreachable!("only directories have one, and only files have reports")
            }
        };
        let mode = XattrMode::Any;
        let request = SetXattrRequest {
            inode,
            name,
            value,
            mode,
        };
        self.ctx.ask::<SetXattr>(author, &request).await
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
