//! The write session of each handle (protocol L1): a write needs one, and it ends early when a
//! descriptor is closed.
//!
//! Most files are written and closed at once. Then the request that reports the length also ends
//! the session, so the close needs a single request. The kernel does not say whether this was the
//! last descriptor of the handle. If a program writes through another one afterwards, the handle
//! opens a new session.
//!
//! A session keeps the data of a file that another client removes. So only a handle that was opened
//! a moment ago gives it up early, and not a log that a server keeps open while its child processes
//! close their copies of the descriptor. If the handle stays open, it soon gets another session
//! (`reopening`).
//!
//! A program that relies on a lock cannot write any more when the lock has ended, because this
//! client was cut off from the cluster (`discovery::SessionClock`). The same applies to buffered
//! data from that time.

pub(crate) mod ending;
pub(crate) mod reopening;

use std::sync::{Arc, atomic::Ordering};

use tokio::sync::{RwLockReadGuard, Semaphore};
use types::{
    id::SessionId,
    rpc::meta::{Open, OpenRequest},
    status::{Status, StatusCode},
    user::Identity,
};

use crate::{
    cache::inode::InodeState,
    context::Context,
    operation,
    reports::Reports,
    sessions::reopening::Resting,
    tables::handles::{FileHandle, Writer, session_of},
};

/// The most sessions that a client ends at a time. A program that ends may close 100,000 files at
/// once, and each request needs several kilobytes of memory.
const ENDING_MAX: usize = 1024;

/// A write under way. See `Sessions::begin_write`.
#[derive(Debug)]
pub(crate) struct WriteGuard<'a> {
    pub(crate) session: SessionId,
    _is_open: RwLockReadGuard<'a, Writer>,
    _no_truncate: RwLockReadGuard<'a, ()>,
}

impl FileHandle {
    /// # Errors
    /// `BadSession` when the handle was not opened for writing; `Stale` when its file is lost.
    pub(crate) fn check_writable(&self) -> Result<(), Status> {
        if !self.can_write {
            let message = "the file is not open for writing";
            return Err(Status::new(StatusCode::BadSession, message));
        }
        self.file.check_kept()
    }

    /// Does the same as `Sessions::begin_write` if that needs no waiting. Returns `None` if it
    /// does, or if it would fail.
    pub(crate) fn try_begin_write(&self) -> Option<WriteGuard<'_>> {
        self.check_writable().ok()?;
        let is_open = self.writer.try_read().ok()?;
        let no_truncate = self.file.truncation.try_read().ok()?;
        let Writer::Open(session) = *is_open else {
            return None;
        };
        let is_ready = self.file.state.get(InodeState::unended_truncate).is_none();
        is_ready.then_some(WriteGuard {
            session,
            _is_open: is_open,
            _no_truncate: no_truncate,
        })
    }
}

/// Begins and ends the write sessions of handles.
#[derive(Debug)]
pub(crate) struct Sessions {
    ctx: Arc<Context>,
    reports: Arc<Reports>,
    resting: Resting,
    /// The right to end a session.
    pub(crate) ending: Semaphore,
}

impl Sessions {
    pub(crate) fn new(ctx: &Arc<Context>, reports: &Arc<Reports>) -> Arc<Self> {
        Arc::new(Self {
            ctx: ctx.clone(),
            reports: reports.clone(),
            resting: Resting::default(),
            ending: Semaphore::new(ENDING_MAX),
        })
    }

    /// Checks that a handle may write. Truncates of the file and the close of the handle wait while
    /// the guard lives.
    pub(crate) async fn begin_write<'a>(
        self: &Arc<Self>,
        handle: &'a FileHandle,
    ) -> Result<WriteGuard<'a>, Status> {
        handle.check_writable()?;
        let (is_open, session) = self.writing(handle).await?;
        let no_truncate = operation::wait(self.ctx.env(), handle.file.truncation.read()).await?;
        if let Some(tries) = handle.file.state.get(InodeState::unended_truncate) {
            self.reports.end_truncate(handle, session, tries).await?;
        }
        Ok(WriteGuard {
            session,
            _is_open: is_open,
            _no_truncate: no_truncate,
        })
    }

    /// The session of a handle that was opened for writing. It does not end while the guard lives.
    pub(crate) async fn writing<'a>(
        self: &Arc<Self>,
        handle: &'a FileHandle,
    ) -> Result<(RwLockReadGuard<'a, Writer>, SessionId), Status> {
        loop {
            let writer = operation::wait(self.ctx.env(), handle.writer.read()).await?;
            match *writer {
                Writer::Open(session) => return Ok((writer, session)),
                Writer::Closed => {
                    let message = "the file was closed before the write began";
                    return Err(Status::new(StatusCode::BadSession, message));
                }
                Writer::Ending(_) | Writer::Resting => {}
            }
            drop(writer);
            self.reopen(handle).await?;
        }
    }

    /// Opens another session for a handle whose session has ended early.
    pub(crate) async fn reopen(self: &Arc<Self>, handle: &FileHandle) -> Result<(), Status> {
        let mut writer = operation::wait(self.ctx.env(), handle.writer.write()).await?;
        let before = match *writer {
            Writer::Open(_) | Writer::Closed => return Ok(()),
            Writer::Ending(session) => Some(session),
            Writer::Resting => None,
        };
        let (file, client) = (&handle.file, self.ctx.client.id);
        let seed = 1 + (self.ctx.env().random_u64() >> 5);
        let session = session_of(client, seed);
        let earlier_seed = handle.seed.swap(seed, Ordering::Relaxed);
        // Before the request, so that the next process knows of the session. It does not know
        // whether the server has it.
        handle.note_writer(Writer::Ending(session));
        // The rights were checked when the file was opened.
        let own = Identity::of_client();
        let request = OpenRequest {
            inode: file.inode,
            read: false,
            session: Some(session),
        };
        match self.ctx.ask_inode::<Open>(&own, &request).await {
            Ok(opened) => file.learn(&opened.value),
            Err(status) => {
                self.end_session_later(&own, file.inode, session);
                handle.seed.store(earlier_seed, Ordering::Relaxed);
                handle.note_writer(*writer);
                return Err(status);
            }
        }
        file.state
            .apply(|it| it.add_session(session, &handle.identity));
        // Before the note of the new session replaces that of the old one.
        let before = before.map(|before| self.ctx.keep_session(file.inode, before));
        handle.set_writer(&mut writer, Writer::Open(session));
        if let Some(before) = before {
            file.state.apply(|it| it.remove_session(before.id));
            self.end_kept_later(&own, file.inode, before);
        }
        Ok(())
    }
}
