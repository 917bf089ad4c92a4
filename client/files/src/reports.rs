//! Reports of the lengths of open files to the metadata server (protocol L3). Requests about one
//! file are sent one after the other.

use std::sync::Arc;

use types::{
    id::{InodeId, SessionId},
    inode::{Inode, Modified},
    rpc::meta::{LengthReport, Sync, SyncRequest},
    status::{Status, StatusCode},
    user::Identity,
};

use crate::{
    cache::inode::{Draft, InodeState},
    context::Context,
    metrics,
    tables::{handles::FileHandle, open_file::OpenFile},
};

/// How many times a report is sent again at most because another client has truncated the file.
const TRUNCATES_MAX: u32 = 16;

/// Whether a program waits for the report in fsync. The metadata server then counts holes later.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Durable {
    Yes,
    No,
}

/// Reports the lengths of open files to the metadata server, with one request at a time for each
/// file.
#[derive(Debug)]
pub(crate) struct Reports {
    ctx: Arc<Context>,
}

impl Reports {
    pub(crate) fn new(ctx: &Arc<Context>) -> Arc<Self> {
        Arc::new(Self { ctx: ctx.clone() })
    }

    /// Reports the length of what is on the chains.
    pub(crate) async fn report_sent(&self, file: &Arc<OpenFile>) -> Result<(), Status> {
        if file.has_unreported() {
            let _exchange = self.ctx.lock_exchange(file).await?;
            self.report(file, Durable::No).await?;
        }
        Ok(())
    }

    /// Sends the deferred attributes of a file, before a request whose permissions depend on them.
    pub(crate) async fn report_deferred(&self, inode: InodeId) -> Result<(), Status> {
        match self.ctx.files.get(inode).filter(|file| file.has_deferred()) {
            Some(file) => Box::pin(self.report_sent(&file)).await,
            None => Ok(()),
        }
    }

    /// Sends the deferred attributes of the file that has this name.
    pub(crate) async fn report_deferred_of(
        &self,
        identity: &Identity,
        parent: InodeId,
        name: &[u8],
    ) -> Result<(), Status> {
        let inode = match self.ctx.cache.names.find(parent, name) {
            Some(known) => known,
            None if self.ctx.files.matching(OpenFile::has_deferred).is_empty() => None,
            None => Box::pin(self.ctx.find(identity, parent, name)).await,
        };
        match inode {
            Some(inode) => self.report_deferred(inode).await,
            None => Ok(()),
        }
    }

    /// Whether the next report of a file makes the metadata server ask a chain that has no serving
    /// target.
    pub(crate) fn report_needs_absent_chain(&self, file: &OpenFile) -> bool {
        file.state.get(InodeState::is_unsure) && {
            let map = self.ctx.client.routing.current();
            let chains = self.ctx.chains_of(&file.layout, &(0..u64::MAX));
            let mut chains = chains.iter().filter_map(|id| map.chains.get(id));
            chains.any(|chain| chain.head().is_none())
        }
    }

    /// The attributes of an open file, including what was written here and is on the chains.
    pub(crate) async fn reported(
        &self,
        identity: &Identity,
        file: &OpenFile,
    ) -> Result<Inode, Status> {
        let _exchange = self.ctx.lock_exchange(file).await?;
        match self.report(file, Durable::No).await? {
            Some(inode) => Ok(inode),
            None => self.ctx.fetch(identity, file).await,
        }
    }

    /// Like `reported`, but without the writes if their report is refused. That must not hide the
    /// file from other users.
    pub(crate) async fn reported_if_allowed(
        &self,
        identity: &Identity,
        file: &OpenFile,
    ) -> Result<Inode, Status> {
        match self.reported(identity, file).await {
            Err(status) if is_forbidden(&status) => {
                let _exchange = self.ctx.lock_exchange(file).await?;
                self.ctx.fetch(identity, file).await
            }
            reported => reported,
        }
    }

    /// Returns the durable state of a file or directory that has no unreported writes here.
    pub(crate) async fn sync_inode(
        &self,
        identity: &Identity,
        inode: InodeId,
    ) -> Result<Inode, Status> {
        let request = SyncRequest {
            inode,
            session: None,
            length: None,
            durable: true,
        };
        self.ctx
            .change_inode::<Sync>(identity, inode, &request)
            .await
    }

    /// Sends a report if there are unreported writes. The caller holds the file's exchange lock.
    pub(crate) async fn report(
        &self,
        file: &OpenFile,
        durable: Durable,
    ) -> Result<Option<Inode>, Status> {
        for _ in 0..TRUNCATES_MAX {
            let Some(draft) = file.draft() else {
                return Ok(None);
            };
            let request = SyncRequest {
                inode: file.inode,
                session: draft.session,
                length: Some(draft.report),
                durable: durable == Durable::Yes,
            };
            let outdated = file.state.apply(InodeState::begin_refresh);
            let reported = self
                .ctx
                .change_inode::<Sync>(&draft.identity, file.inode, &request);
            match reported.await {
                Ok(inode) => {
                    check_attributes(&self.ctx, &draft, &inode);
                    file.state.apply(|it| it.reported(&draft, &inode));
                    file.state.apply(|it| it.refreshed(outdated));
                    if durable == Durable::Yes && draft.report.count_holes {
                        // They are counted when the last session ends.
                        file.state.apply(InodeState::invalidate_attributes);
                    }
                    return Ok(Some(inode));
                }
                // Another client has truncated the file. After the next report, the metadata server
                // asks the chains for the length.
                Err(status) if status.code == StatusCode::TruncateVersionMismatch => {
                    self.ctx.fetch(&draft.identity, file).await?;
                }
                Err(status) => {
                    metrics::failed_report();
                    note_removed(file, &draft, &status);
                    return Err(status);
                }
            }
        }
        Err(Status::new(
            StatusCode::TransactionConflict,
            format!(
                "other clients truncated inode {} during each of {TRUNCATES_MAX} reports",
                file.inode
            ),
        ))
    }

    /// Makes the metadata server complete a truncate that failed here, so that it cuts nothing that
    /// is written from now on. `tries` is the number that the file returned before: callers that
    /// waited for a failed attempt do not each try again.
    pub(crate) async fn end_truncate(
        &self,
        handle: &FileHandle,
        session: SessionId,
        tries: u32,
    ) -> Result<(), Status> {
        let file = &handle.file;
        let _exchange = self.ctx.lock_exchange(file).await?;
        match file.state.get(InodeState::unended_truncate) {
            None => return Ok(()),
            Some(now) if now != tries => {
                let message = format!("a truncate of inode {} cannot be completed", file.inode);
                return Err(Status::new(StatusCode::Unreachable, message));
            }
            Some(_) => {}
        }
        // The metadata server completes a truncate before it accepts a report. This report changes
        // nothing else.
        let request = SyncRequest {
            inode: file.inode,
            session: Some(session),
            length: Some(LengthReport {
                end: 0,
                truncate_version: file.truncate_version(),
                ask_chains: false,
                count_holes: false,
                modified: Modified::Before,
                attributes: None,
            }),
            durable: false,
        };
        let reported = self
            .ctx
            .change_inode::<Sync>(&handle.identity, file.inode, &request);
        match reported.await {
            Ok(inode) => file.learn(&inode),
            Err(status) if status.code == StatusCode::TruncateVersionMismatch => {
                self.ctx.fetch(&handle.identity, file).await?;
            }
            Err(status) => {
                file.state.apply(InodeState::failed_to_truncate);
                return Err(status);
            }
        }
        file.state.apply(InodeState::truncate_ended);
        Ok(())
    }
}

/// Whether a report was refused because the grant does not allow its writes any more.
pub(crate) fn is_forbidden(status: &Status) -> bool {
    matches!(status.code, StatusCode::AccessDenied | StatusCode::ReadOnly)
}

/// Tells programs if the reply to a report lacks the attributes that they have set (protocol LE15).
pub(crate) fn check_attributes(ctx: &Context, draft: &Draft, inode: &Inode) {
    if draft.lacks_attributes(inode) {
        let reason = "another client has changed or removed the file while this one was cut off";
        lose_attributes(ctx, inode.id, reason);
    }
}

/// `fsync`, `close` and the end of the client then fail, as for lost data (protocol B6).
pub(crate) fn lose_attributes(ctx: &Context, inode: InodeId, reason: &str) {
    let message = format!("the times, mode or owner that a program has set are lost: {reason}");
    tracing::error!(file = ctx.describe(inode), "{message}");
    ctx.errors
        .add(inode, Status::new(StatusCode::DataLost, message));
}

/// A file that was removed needs no report. After any other failure the report is sent again later.
pub(crate) fn note_removed(file: &OpenFile, draft: &Draft, status: &Status) {
    if matches!(status.code, StatusCode::NotFound | StatusCode::Stale) {
        file.state.apply(|it| it.removed(draft));
    }
}
