//! What a write needs before it begins: the session of its handle (protocol L1), and no truncate of
//! its file under way.

use std::sync::atomic::Ordering;

use tokio::sync::RwLockReadGuard;
use types::{
    id::SessionId,
    status::{Status, StatusCode},
};

use super::Writes;
use crate::{cache::inode::InodeState, operation, tables::handles::FileHandle};

/// A write under way. See `Writes::begin_write`.
#[derive(Debug)]
pub(crate) struct WriteGuard<'a> {
    pub(crate) session: SessionId,
    _is_open: RwLockReadGuard<'a, Option<SessionId>>,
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

    fn note_write(&self) {
        let unflushed = &self.completion.has_unflushed_writes;
        unflushed.store(true, Ordering::Relaxed);
    }

    /// Does the same as `Writes::begin_write` if that needs no waiting. Returns `None` if it
    /// does, or if it would fail.
    pub(crate) fn try_begin_write(&self) -> Option<WriteGuard<'_>> {
        self.check_writable().ok()?;
        self.note_write();
        let is_open = self.session.try_read().ok()?;
        let no_truncate = self.file.truncation.try_read().ok()?;
        let session = (*is_open)?;
        let is_ready = self.file.state.get(InodeState::unended_truncate).is_none();
        is_ready.then_some(WriteGuard {
            session,
            _is_open: is_open,
            _no_truncate: no_truncate,
        })
    }
}

impl Writes {
    /// Checks that a handle may write. Truncates of the file and the close of the handle wait while
    /// the guard lives.
    pub(crate) async fn begin_write<'a>(
        &self,
        handle: &'a FileHandle,
    ) -> Result<WriteGuard<'a>, Status> {
        handle.check_writable()?;
        handle.note_write();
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
        &self,
        handle: &'a FileHandle,
    ) -> Result<(RwLockReadGuard<'a, Option<SessionId>>, SessionId), Status> {
        let is_open = operation::wait(self.ctx.env(), handle.session.read()).await?;
        let Some(session) = *is_open else {
            let message = "the file was closed before the write began";
            return Err(Status::new(StatusCode::BadSession, message));
        };
        Ok((is_open, session))
    }
}
