//! Tells the metadata server that a writer has died or a write has failed, so that the file is not
//! uploaded (protocol DS30).
//!
//! A flush sends this, so that it precedes the open of a program that starts after the death. The
//! flush of a killed program can be cancelled, so the release sends what is still missing. A file
//! that is closed normally needs no request.

use std::sync::atomic::Ordering;

use types::{
    id::SessionId,
    rpc::meta::{SetUnfinished, SetUnfinishedRequest},
    status::Retry,
};

use super::{Closes, sessions::CLOSES_MAX};
use crate::tables::handles::FileHandle;

impl Closes {
    /// Makes one attempt to report whether the file is unfinished.
    pub(super) async fn flush_completion(&self, handle: &FileHandle) {
        // Only a release locks the session for writing, and then the release reports.
        let session = handle.session.try_read().ok().and_then(|it| *it);
        if let Some(session) = session {
            self.report_completion(handle, session).await;
        }
    }

    /// Reports whether the file is unfinished, with as many attempts as the end of the session has.
    pub(super) async fn release_completion(&self, handle: &FileHandle, session: SessionId) {
        for _ in 0..CLOSES_MAX {
            if self.report_completion(handle, session).await {
                return;
            }
        }
    }

    /// Returns false if the request should be repeated.
    async fn report_completion(&self, handle: &FileHandle, session: SessionId) -> bool {
        let completion = &handle.completion;
        if !completion.is_unfinished.load(Ordering::Relaxed)
            || completion.is_reported.load(Ordering::Relaxed)
        {
            return true;
        }
        let request = SetUnfinishedRequest {
            inode: handle.file.inode,
            session,
        };
        match Box::pin(self.ctx.ask::<SetUnfinished>(&handle.identity, &request)).await {
            Ok(()) => {
                completion.is_reported.store(true, Ordering::Relaxed);
                true
            }
            // A server of 0.3.0 does not know the method.
            Err(status) => {
                tracing::debug!(inode = request.inode.0, %status, "cannot report an unfinished file");
                status.retry() == Retry::Never
            }
        }
    }
}
