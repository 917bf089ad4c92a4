//! What happens when a program closes a file: its data is sent, its length is reported, and its
//! sessions and locks end.
//!
//! Most files are written and closed at once. Then the request that reports the length also ends
//! the session (`sessions`). Files under a write lease are closed in the background, many with one
//! request.

use std::{
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use common::{env::Instant, sync::Mutex};
use futures::{
    StreamExt as _,
    future::{join_all, pending, select},
    stream,
};
use types::{
    id::InodeId,
    rpc::meta::{Close, CloseRequest},
    status::{Status, StatusCode},
};

use crate::{
    cache::inode::{ContentStamp, InodeState},
    context::Context,
    locks::Locks,
    reports::{Reports, Urgency, check_edits},
    sessions::Sessions,
    tables::{
        closings::Closing,
        handles::{FileHandle, Writer},
        open_file::{HeldSession, OpenFile},
    },
    write::{Writes, free_space::SpaceCheck},
};

/// The files whose sessions end with the next requests.
#[derive(Debug, Default)]
struct Closed(Mutex<Vec<ClosedHandle>>);

/// A handle, and when a program has closed it.
type ClosedHandle = (Arc<FileHandle>, Instant, Closing);

/// For how long closed files are gathered. A program writes several small files in this time.
const GATHER: Duration = Duration::from_millis(20);

/// For how long they keep their write leases after that, while their data is sent. Many programs
/// set the attributes of a file just after they have closed it (protocol JN1).
const LINGER: Duration = Duration::from_millis(50);

/// A handle that was opened longer ago keeps its session until it is closed.
const SHORT_USE: Duration = Duration::from_secs(1);

/// Closes files: sends their data, reports their lengths, and ends their sessions and locks.
#[derive(Debug)]
pub(crate) struct Closes {
    ctx: Arc<Context>,
    space: Arc<SpaceCheck>,
    reports: Arc<Reports>,
    sessions: Arc<Sessions>,
    writes: Arc<Writes>,
    locks: Arc<Locks>,
    closed: Closed,
    /// Whether a close may return before the chains have the data.
    pub(crate) may_be_early: AtomicBool,
    /// Whether changes of attributes may return before they are committed.
    pub(crate) may_edit: AtomicBool,
}

impl Closes {
    pub(crate) fn new(
        ctx: &Arc<Context>,
        space: &Arc<SpaceCheck>,
        reports: &Arc<Reports>,
        sessions: &Arc<Sessions>,
        writes: &Arc<Writes>,
        locks: &Arc<Locks>,
    ) -> Arc<Self> {
        Arc::new(Self {
            ctx: ctx.clone(),
            space: space.clone(),
            reports: reports.clone(),
            sessions: sessions.clone(),
            writes: writes.clone(),
            locks: locks.clone(),
            closed: Closed::default(),
            may_be_early: AtomicBool::new(true),
            may_edit: AtomicBool::new(true),
        })
    }

    /// Ends a handle in the background, with others that are closed at about the same time.
    pub(crate) fn close_soon(self: &Arc<Self>, handle: Arc<FileHandle>) {
        let now = self.ctx.env().now();
        // Programs that close the file through another handle wait from now on.
        handle.file.state.apply(|it| it.return_lease(now));
        let mut closed = self.closed.0.lock();
        // Before the close is counted, so that no call of `hurry` for it is missed.
        let hurried = closed.is_empty().then(|| self.ctx.closings.until_hurried());
        let closing = self.ctx.closing(handle.file.inode);
        closed.push((handle, now, closing));
        drop(closed);
        if let Some(hurried) = hurried {
            let this = self.clone();
            let _task = self.ctx.env().spawn("close", async move {
                let closed = this.gather(hurried).await;
                this.close_together(closed).await;
            });
        }
    }

    /// Waits for more closes, and sends the data of all, so that one commit ends their sessions.
    /// It holds no lock meanwhile, so other operations on these files do not wait.
    async fn gather(&self, hurried: impl Future<Output = ()>) -> Vec<ClosedHandle> {
        let (env, mut hurried) = (self.ctx.env(), pin!(hurried));
        let mut is_hurried = env.timeout(GATHER, &mut hurried).await.is_ok();
        let closed = std::mem::take(&mut *self.closed.0.lock());
        if !is_hurried {
            let written = closed
                .iter()
                .map(|(handle, ..)| self.writes.written_back(&handle.file));
            let sending = async {
                join_all(written).await;
                pending::<()>().await;
            };
            is_hurried = env
                .timeout(LINGER, select(hurried, pin!(sending)))
                .await
                .is_ok();
        }
        if is_hurried {
            self.ctx.journal.hurry.notify_one();
        }
        closed
    }

    async fn close_together(&self, closed: Vec<ClosedHandle>) {
        stream::iter(closed)
            .for_each_concurrent(None, |(handle, at, closing)| async move {
                // In a box, because there can be many.
                Box::pin(self.close_handle(handle, at, Urgency::Background)).await;
                drop(closing);
            })
            .await;
    }

    /// Whether a close need not wait for the chains: if another client wants to use the file, the
    /// metadata server first asks this one for everything that it has written.
    pub(crate) fn closes_early(&self, file: &OpenFile) -> bool {
        let is_busy = self.sessions.ending.available_permits() == 0;
        let is_allowed = self.may_be_early.load(Ordering::Relaxed);
        is_allowed && !is_busy && file.may_defer(self.ctx.leases()) && self.space.has_room(file)
    }

    /// Ends a handle that a program has closed at `closed`: waits for its writes, reports them,
    /// ends its session, and releases the file.
    pub(crate) async fn close_handle(
        &self,
        handle: Arc<FileHandle>,
        closed: Instant,
        urgency: Urgency,
    ) {
        let (file, identity) = (&handle.file, &handle.identity);
        // A write that ended after the last report would be acknowledged although its length is
        // lost.
        let writer = std::mem::replace(&mut *handle.writer.write().await, Writer::Closed);
        if let Writer::Open(session) | Writer::Ending(session) = writer {
            // First, so that programs that close the file through another handle wait from now on.
            // The file may have been opened again since then, and have another lease.
            file.state.apply(|it| it.return_lease(closed));
            file.reservation.ends(session);
            self.writes.written_back(file).await;
            let _exchange = file.exchange.lock().await;
            let unsure = file.draft().is_some_and(|draft| draft.report.ask_chains);
            // If other clients still write, the end of this session does not make the metadata
            // server ask the chains.
            if unsure
                && let Err(status) = Box::pin(self.reports.report(file, Urgency::Awaited)).await
            {
                tracing::debug!(inode = file.inode.0, %status, "the close reports the length");
            }

            let ended =
                self.sessions
                    .end_session(identity, file.inode, session, Some(file), urgency);
            ended.await;
            file.state.apply(|it| it.remove_session(session));
            let content = file.state.get(InodeState::leased_content);
            if let Some((before, content)) =
                file.take_returned_lease(self.ctx.leases()).zip(content)
            {
                let now = ContentStamp::of(&file.known());
                self.ctx.just_written.closed(file.inode, content, now);
                if let Some(cache) = &self.ctx.page_cache {
                    cache.written_here(file.inode, before, now);
                }
            }
        }
        if let Some(session) = handle.runs {
            self.sessions
                .end_session(identity, file.inode, session, None, urgency)
                .await;
        }
        if handle.can_write {
            self.ctx.recently_closed.add(file.inode);
        }
        for HeldSession { id, kept } in self.ctx.files.release(file.inode) {
            self.sessions
                .end_session(identity, file.inode, id, None, urgency)
                .await;
            drop(kept);
            if file.has_offered_hold.load(Ordering::Relaxed) {
                self.sessions.end_again_later(identity, file.inode, id);
            }
        }
        self.release_unused_locks(file.inode);
    }

    /// Gives back the right to manage the locks of a file after its last use.
    pub(crate) fn release_unused_locks(&self, inode: InodeId) {
        if self.ctx.files.get(inode).is_none() {
            let unused = self.ctx.lock_table.end_unused(inode);
            self.locks.release_locks_later(unused.into_iter().collect());
        }
    }

    /// Runs `close_handle` in the background.
    pub(crate) fn close_later(self: &Arc<Self>, handle: Arc<FileHandle>) {
        let (this, now) = (self.clone(), self.ctx.env().now());
        self.ctx.start_closing(handle.file.inode, async move {
            this.close_handle(handle, now, Urgency::Awaited).await;
        });
    }

    /// Reports what was written, and ends the session of the handle with the same request if that
    /// is possible.
    pub(crate) async fn end_writing(&self, handle: &Arc<FileHandle>) -> Result<(), Status> {
        let file = &handle.file;
        self.writes.write_back_at_close(file).await?;
        let is_short = self
            .ctx
            .env()
            .now()
            .saturating_duration_since(handle.opened)
            < SHORT_USE
// Without the session, a restore would replace a file that is still open (protocol HI3).
 && !handle.file.state.get(|it| it.attributes().inode.has_filesets());
        // A cache removes files that have no session.
        if is_short && file.has_unreported() && file.counted().is_none() {
            self.end_early(handle).await?;
        }
        // If the session was not ended, or other handles have written meanwhile.
        self.writes.report_writes(file).await
    }

    async fn end_early(&self, handle: &Arc<FileHandle>) -> Result<(), Status> {
        let file = &handle.file;
        // A program that writes now needs the session.
        let Ok(mut writer) = handle.writer.try_write() else {
            return Ok(());
        };
        let Writer::Open(session) = *writer else {
            return Ok(());
        };
        // Written through another handle, or just before this lock was taken. It needs a session
        // when it is on the chains.
        if !file.buffer.lock().is_empty() {
            return Ok(());
        }
        let _exchange = self.ctx.lock_exchange(file).await?;
        let draft = file.draft().filter(|draft| !draft.report.ask_chains);
        let Some(draft) = draft else {
            return Ok(());
        };
        let request = CloseRequest {
            inode: file.inode,
            session,
            length: Some(draft.report),
            keeps_removed: true,
            edits: draft.edits.clone(),
        };
        handle.set_writer(&mut writer, Writer::Ending(session));
        file.state.apply(|it| it.return_lease(self.ctx.env().now()));
        let closing =
            self.ctx
                .change_inode::<Close>(draft.sender(&handle.identity), file.inode, &request);
        let inode = match closing.await {
            Ok(inode) => inode,
            // Another client has truncated the file. The next report finds out what is left.
            Err(status) if status.code == StatusCode::TruncateVersionMismatch => {
                handle.set_writer(&mut writer, Writer::Open(session));
                return Ok(());
            }
            Err(status) => {
                // The server may have ended the session.
                file.state.apply(InodeState::lease_returned);
                return Err(status);
            }
        };
        file.state.apply(InodeState::lease_returned);
        if inode.nlink == 0 {
            // The server keeps the session.
            handle.set_writer(&mut writer, Writer::Open(session));
        }
        check_edits(&self.ctx, file, &draft, &inode);
        file.state.apply(|it| it.reported(&draft, &inode));
        if inode.nlink > 0 {
            handle.set_writer(&mut writer, Writer::Resting);
            file.state.apply(|it| it.remove_session(session));
            self.sessions.rest(handle);
        }
        Ok(())
    }
}
