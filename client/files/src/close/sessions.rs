//! The end of a session at the metadata server, with the last report of its file (protocol L1).

use std::sync::Arc;

use discovery::OPERATION_LIMIT;
use types::{
    id::{InodeId, SessionId},
    rpc::meta::{Close, CloseRequest, Open, OpenRequest},
    status::Retry,
    user::Identity,
};

use super::Closes;
use crate::{
    cache::inode::Draft,
    reports::note_removed,
    tables::open_file::{HeldSession, OpenFile},
};

/// The maximum number of attempts to close a file. Each attempt lasts for the whole time limit of a
/// request. After that the session stays until the client ends.
pub(super) const CLOSES_MAX: u32 = 10;

impl Closes {
    /// Ends a session that is no longer needed, in the background.
    pub(crate) fn end_session_later(
        self: &Arc<Self>,
        identity: &Identity,
        inode: InodeId,
        session: SessionId,
    ) {
        self.end_kept_later(identity, inode, self.ctx.keep_session(inode, session));
    }

    /// Does the same as `end_session_later`.
    pub(crate) fn end_kept_later(
        self: &Arc<Self>,
        identity: &Identity,
        inode: InodeId,
        session: HeldSession,
    ) {
        let (this, identity) = (self.clone(), identity.clone());
        self.ctx.start_release(inode, async move {
            let HeldSession { id, kept } = session;
            this.end_session(&identity, inode, id, None).await;
            drop(kept);
        });
    }

    /// Ends a session once more when every removal is over that may have stored it. If this client
    /// has turned to another server, these do not learn of the first end (protocol DU9).
    pub(crate) fn end_again_later(
        self: &Arc<Self>,
        identity: &Identity,
        inode: InodeId,
        session: SessionId,
    ) {
        let (this, identity, env) = (
            Arc::downgrade(self),
            identity.clone(),
            self.ctx.env().clone(),
        );
        self.ctx.env().spawn_detached("close-again", async move {
            env.sleep(2 * OPERATION_LIMIT).await;
            if let Some(this) = this.upgrade().filter(|it| it.ctx.check_connected().is_ok()) {
                this.end_session_later(&identity, inode, session);
            }
        });
    }

    /// Ends a session, with the last report of its file if there is one. If a file is given, the
    /// caller holds its exchange lock.
    ///
    /// Repeated until it succeeds: while a session exists, the data of a removed file is kept and
    /// the length is only a lower bound (protocol N6 and L2). A report that a truncate by another
    /// client has invalidated is not repeated: the metadata server then asks the chains.
    pub(crate) async fn end_session(
        self: &Arc<Self>,
        identity: &Identity,
        inode: InodeId,
        session: SessionId,
        file: Option<&OpenFile>,
    ) {
        for _ in 0..CLOSES_MAX {
            // This cannot fail, because the semaphore is never closed.
            let _turn = self.ending.acquire().await;
            let end = self.try_end_session(identity, inode, session, file);
            // In a box, so that those who wait for their turn do not have its memory.
            if Box::pin(end).await {
                return;
            }
        }
        tracing::error!(
            inode = inode.0,
            "gave up closing a file; its session stays until this client ends"
        );
    }

    /// Returns false if the session may still exist.
    async fn try_end_session(
        self: &Arc<Self>,
        identity: &Identity,
        inode: InodeId,
        session: SessionId,
        file: Option<&OpenFile>,
    ) -> bool {
        let draft = file.and_then(OpenFile::draft);
        let request = CloseRequest {
            inode,
            session,
            length: draft.as_ref().map(|draft| draft.report),
            keeps_removed: false,
            edits: Vec::new(),
        };
        let ended = self
            .ctx
            .change_inode::<Close>(identity, inode, &request)
            .await;
        let status = match ended {
            Ok(inode) => {
                if let (Some(file), Some(draft)) = (file, draft) {
                    if draft.is_missing_in(&inode) {
                        // The session had ended before, because this client was cut off, and the
                        // user may have no right to write.
                        return self.report_again(file, &draft).await;
                    }
                    file.state.apply(|it| it.closed(&draft, &inode));
                }
                return true;
            }
            Err(status) => status,
        };
        if status.retry() != Retry::Never {
            tracing::warn!(inode = inode.0, %status, "cannot close a file yet");
            return false;
        }
        // Usually the file or the session no longer exists, so there is nothing to end.
        tracing::debug!(inode = inode.0, %status, "close");
        if let (Some(file), Some(draft)) = (file, draft) {
            note_removed(file, &draft, &status);
        }
        true
    }

    /// Reports the length of a file with another session, whatever the rights of the user are.
    /// Returns false if that fails.
    async fn report_again(self: &Arc<Self>, file: &OpenFile, draft: &Draft) -> bool {
        let (own, session) = (Identity::of_client(), self.ctx.new_session());
        let open = OpenRequest {
            inode: file.inode,
            read: false,
            session: Some(session),
        };
        if let Err(status) = self.ctx.ask::<Open>(&own, &open).await {
            tracing::warn!(inode = file.inode.0, %status, "the length of a closed file cannot be reported yet");
            // The server may have opened the file.
            self.end_session_later(&own, file.inode, session);
            let is_final = status.retry() == Retry::Never;
            if is_final {
                self.ctx.errors.add(file.inode, status);
            }
            return is_final;
        }
        let close = CloseRequest {
            inode: file.inode,
            session,
            length: Some(draft.report),
            keeps_removed: false,
            edits: Vec::new(),
        };
        let closed = self
            .ctx
            .change_inode::<Close>(&own, file.inode, &close)
            .await;
        match &closed {
            Ok(inode) => file.state.apply(|it| it.closed(draft, inode)),
            Err(_) => self.end_session_later(&own, file.inode, session),
        }
        closed.is_ok()
    }
}
