//! Reports of the lengths of open files to the metadata server (protocol L3). Requests about one
//! file are sent one after the other.

mod journal;

use std::sync::Arc;

use common::sync::Mutex;
use types::{
    id::{InodeId, SessionId},
    inode::{Inode, Modified},
    rpc::meta::{JournalEntry, LengthReport, Sync, SyncRequest},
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

/// Who waits for a report.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Urgency {
    /// A program in fsync. The metadata server then counts holes later.
    Fsync,
    Awaited,
    /// No program, so it can share a commit with others.
    Background,
}

/// Reports the lengths of open files to the metadata server, with one request at a time for each
/// file.
#[derive(Debug)]
pub(crate) struct Reports {
    ctx: Arc<Context>,
    queue: Arc<Mutex<Vec<journal::Queued>>>,
}

impl Reports {
    pub(crate) fn new(ctx: &Arc<Context>) -> Arc<Self> {
        Arc::new(Self {
            ctx: ctx.clone(),
            queue: Arc::default(),
        })
    }

    /// Reports the length of what is on the chains.
    pub(crate) async fn report_sent(
        &self,
        file: &OpenFile,
        urgency: Urgency,
    ) -> Result<(), Status> {
        if file.has_unreported() {
            let _exchange = self.ctx.lock_exchange(file).await?;
            self.report(file, urgency).await?;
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
        match self.report(file, Urgency::Awaited).await? {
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
    pub(crate) async fn report(
        &self,
        file: &OpenFile,
        urgency: Urgency,
    ) -> Result<Option<Inode>, Status> {
        for _ in 0..TRUNCATES_MAX {
            let Some(draft) = file.draft() else {
                return Ok(None);
            };
            let request = SyncRequest {
                inode: file.inode,
                session: draft.session,
                length: Some(draft.report),
                durable: urgency == Urgency::Fsync,
                edits: draft.edits.clone(),
            };
            let outdated = file.state.apply(InodeState::begin_refresh);
            let reported = async {
                if urgency == Urgency::Background
                    && file.has_write_lease(self.ctx.leases())
                    && let Some(inode) = self
                        .send_in_batch(&draft.identity, JournalEntry::Report(request.clone()))
                        .await
                {
                    return Ok(inode);
                }
                self.ctx
                    .change_inode::<Sync>(&draft.identity, file.inode, &request)
                    .await
            };
            match reported.await {
                Ok(inode) => {
                    check_edits(&self.ctx, file, &draft, &inode);
                    file.state.apply(|it| it.reported(&draft, &inode));
                    file.state.apply(|it| it.refreshed(outdated));
                    if request.durable && draft.report.count_holes {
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

/// Tells programs if the reply to a report lacks the attributes that they have set (protocol JN8).
pub(crate) fn check_edits(ctx: &Context, file: &OpenFile, draft: &Draft, inode: &Inode) {
    if draft.lacks_edits(inode, ctx.env().wall().0) {
        let reason = "another client has changed the file while this one was cut off, or the grant no longer allows it";
        lose_edits(ctx, file, reason);
    }
}

/// `fsync`, `close` and the end of the client then fail, as for lost data (protocol B6).
pub(crate) fn lose_edits(ctx: &Context, file: &OpenFile, reason: &str) {
    if file.has_edits() {
        let message = format!("attributes that a program has set are lost: {reason}");
        tracing::error!(file = ctx.describe(file.inode), "{message}");
        ctx.errors
            .add_lost_edits(file.inode, Status::new(StatusCode::DataLost, message));
        file.state.apply(|it| it.replace_edits(None));
    }
}

/// A file that was removed needs no report. After any other failure the report is sent again later.
pub(crate) fn note_removed(file: &OpenFile, draft: &Draft, status: &Status) {
    if matches!(status.code, StatusCode::NotFound | StatusCode::Stale) {
        file.state.apply(|it| it.removed(draft));
    }
}
