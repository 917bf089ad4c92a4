//! What a mount of 0.3.0 can leave to this program at `mount --replace` (protocol CL17): write
//! leases of files that it has closed without storing them, and handles without a session.

use std::sync::Arc;

use types::{
    id::{InodeId, SessionId},
    rpc::meta::{GiveBack, GiveBackRequest, Open, OpenRequest},
};

use super::Closes;
use crate::tables::handles::FileHandle;

impl Closes {
    /// Answers the recall of a write lease, in the background. **The lease is given back only when
    /// other clients can see everything that was written.**
    pub(crate) fn give_back_later(self: &Arc<Self>, inode: InodeId, session: SessionId) {
        let this = self.clone();
        let background = &self.ctx.background;
        background.start(self.ctx.env(), "give-back", async move {
            if let Some(file) = this.ctx.files.get(inode) {
                this.writes.until_all_visible(&file).await;
            }
            // The server does not ask again in this term.
            let request = GiveBackRequest { inode, session };
            if let Err(status) = this.ctx.until_answered::<GiveBack>(&request).await {
                tracing::debug!(%inode, %status, "a write lease was not given back");
            }
        });
    }

    /// Stores the session of a handle again, if the previous process has ended it at a close(2).
    pub(crate) async fn restore_session(&self, handle: &FileHandle) {
        let session = handle.session.read().await;
        if session.is_none() || !handle.note().lacks_session() {
            return;
        }
        let request = OpenRequest {
            inode: handle.file.inode,
            read: false,
            session: *session,
        };
        match self.ctx.until_answered::<Open>(&request).await {
            Ok(_) => handle.change_note(|note| note.with_session()),
            Err(status) => {
                let file = self.ctx.describe(handle.file.inode);
                tracing::warn!(file, %status, "an open file cannot be opened for writing again");
            }
        }
    }
}
