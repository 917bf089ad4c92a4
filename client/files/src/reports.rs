//! Reports of the lengths of open files to the metadata server (protocol L3). Requests about one
//! file are sent one after the other.

mod edits;

use std::{sync::Arc, time::Duration};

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

/// The pauses between the attempts of a report that has no time limit.
pub(crate) const REPORT_PAUSE_MIN: Duration = Duration::from_millis(100);
pub(crate) const REPORT_PAUSE_MAX: Duration = Duration::from_secs(5);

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
    pub(crate) async fn report_sent(&self, file: &OpenFile) -> Result<(), Status> {
        if file.has_unreported() {
            let _exchange = self.ctx.lock_exchange(file).await?;
            self.report(file).await?;
        }
        Ok(())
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
        match self.report(file).await? {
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

    /// Does the rest of an fsync when there is nothing to report. Each commit is durable, so this
    /// only checks that the inode exists, which a lease says too (protocol CC7).
    pub(crate) async fn sync_inode(
        &self,
        identity: &Identity,
        inode: InodeId,
    ) -> Result<(), Status> {
        self.ctx.check_connected()?;
        if !self.ctx.leases().are_granted() || self.ctx.cached(inode).is_none() {
            let request = SyncRequest {
                inode,
                session: None,
                length: None,
                durable: true,
                edits: Vec::new(),
            };
            self.ctx
                .change_inode::<Sync>(identity, inode, &request)
                .await?;
        }
        Ok(())
    }

    /// Sends a report if there are unreported writes. The caller holds the file's exchange lock.
    pub(crate) async fn report(&self, file: &OpenFile) -> Result<Option<Inode>, Status> {
        self.send(file, false).await
    }

    /// Like `report`, for a program that waits in fsync. The metadata server counts holes later.
    pub(crate) async fn report_for_fsync(&self, file: &OpenFile) -> Result<Option<Inode>, Status> {
        self.send(file, true).await
    }

    async fn send(&self, file: &OpenFile, durable: bool) -> Result<Option<Inode>, Status> {
        let (mut tries, mut refused) = (0, None);
        while tries < TRUNCATES_MAX {
            let Some(draft) = file.draft() else {
                return Ok(None);
            };
            let request = SyncRequest {
                inode: file.inode,
                session: draft.session,
                length: Some(draft.report),
                durable,
                edits: draft.edits.clone(),
            };
            let reported = self
                .ctx
                .change_inode::<Sync>(&draft.identity, file.inode, &request);
            match reported.await {
                // This is the stored result of a report that the previous process has sent for the
                // same request of the kernel. Other threads have written more since.
                Ok(inode) if draft.is_missing_in(&inode) => tries += 1,
                Ok(inode) => {
                    file.state.apply(|it| it.reported(&draft, &inode));
                    if durable {
                        file.state.apply(|it| it.synced(&draft));
                    }
                    if file.has_edits() {
                        Box::pin(self.retry_edits(file, &inode, &mut refused)).await?;
                    }
                    if !file.has_edits() {
                        return Ok(Some(inode));
                    }
                }
                // Another client has truncated the file. After the next report, the metadata server
                // asks the chains for the length.
                Err(status) if status.code == StatusCode::TruncateVersionMismatch => {
                    tries += 1;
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
            }),
            durable: false,
            edits: Vec::new(),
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

/// A file that was removed needs no report. After any other failure the report is sent again later.
pub(crate) fn note_removed(file: &OpenFile, draft: &Draft, status: &Status) {
    if matches!(status.code, StatusCode::NotFound | StatusCode::Stale) {
        file.state.apply(|it| it.removed(draft));
    }
}
