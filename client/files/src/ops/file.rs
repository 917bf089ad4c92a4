//! Open files: open, write, flush, sync, close. `read` is a module of its own.

use std::{
    pin::pin,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use client::{AppendRecord, Origin, Reply};
use common::{
    backoff::Backoff,
    buf::{Payload, ProgramBuf, SharedBuf},
    env::pin_with,
};
use futures::{FutureExt, TryFutureExt as _, future::BoxFuture};
use handover::{HandoverRecord, Kind};
use types::{
    id::{InodeId, LockOwner, SessionId},
    inode::Inode,
    rpc::meta::{CacheUse, Open, OpenRequest, Run, RunRequest},
    status::{Outcome, Retry, Status, StatusCode},
    user::Identity,
};

use crate::{
    FileSystem,
    cache::inode::InodeState,
    context::disconnected,
    delegations::Ordered,
    operation,
    quotas::Extent,
    tables::{
        handles::{Access, FileHandle, FileRecord, HandleId, WriterState},
        under_way::{ANY_FILE, Work},
        write_errors::WriteErrors,
    },
    write::{append::note_unknown, direct::DirectData},
};

/// How long an open waits until another machine no longer uses the file in a way that excludes it.
const ENDING_LIMIT: Duration = Duration::from_millis(500);

/// The pauses between attempts to get a lease on a file that others are changing. Together they are
/// longer than a change waits for a client that does not answer.
const LEASE_PAUSES_MS: [u64; 9] = [1, 3, 10, 30, 100, 200, 400, 700, 1000];
/// The right to read, for `Identity::may`.
const READ: u32 = 4;

/// A file that `open` has opened.
#[derive(Debug)]
pub struct Opened {
    /// Its attributes.
    pub inode: Inode,
    /// The open file. It has to be closed.
    pub handle: HandleId,
}

/// How many closes and removals of this client had ended before a file was opened.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BeforeOpen {
    closes: u64,
    removals: u64,
}

/// How to write.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WriteOptions {
    /// Writes at the end of the file, wherever that is when the chains take the data (O_APPEND).
    pub appends: bool,
    /// Returns only after the length is on stable storage too, as with `sync` after the write
    /// (O_DSYNC).
    pub is_durable: bool,
}

impl FileSystem {
    /// Opens a file. With a lease on it, an open for reading asks no server.
    ///
    /// # Errors
    /// `IsDirectory`, `AccessDenied`, and `Stale` when the file was removed.
    pub fn open<'a>(
        &'a self,
        identity: &'a Identity,
        inode: InodeId,
        access: Access,
    ) -> BoxFuture<'a, Result<Opened, Status>> {
        pin_with(|| async move {
            let known = (access == Access::Read).then(|| self.open_known(identity, inode));
            let opened = match known.flatten() {
                Some(opened) => opened?,
                None => self.open_at_server(identity, inode, access).await?,
            };
            if access == Access::Read {
                self.protect(inode)
                    .await
                    .inspect_err(|_| self.close(opened.handle))?;
            }
            Ok(opened)
        })
    }

    /// Does the same as `open` for reading, if that needs no wait. Otherwise it returns `None`.
    pub fn try_open(
        &self,
        identity: &Identity,
        inode: InodeId,
        origin: Option<Arc<Origin>>,
    ) -> Option<Result<Opened, Status>> {
        let _under_way = self.ctx.user_limits.begin()?;
        let opened = operation::run_at_once(origin, || self.open_known(identity, inode))?;
        // After the open, as in `protect`.
        if let Ok(Opened { handle, .. }) = opened
            && (self.may_be_removed(inode) || !self.is_leased(inode))
        {
            self.close(handle);
            return None;
        }
        Some(opened)
    }

    /// Opens a file for reading without a server. `None` if too little is known of it.
    fn open_known(&self, identity: &Identity, inode: InodeId) -> Option<Result<Opened, Status>> {
        let inode = self.readable(identity, inode)?;
        if !self.is_written(inode.id) {
            return Some(self.opened(identity, inode, Access::Read, None));
        }
        let opened = self.opened(identity, self.as_stored(&inode), Access::Read, None);
        Some(opened.map(|opened| Opened { inode, ..opened }))
    }

    fn is_leased(&self, inode: InodeId) -> bool {
        self.ctx.cache.valid(inode, |_, _| ()).is_some()
    }

    /// Whether `until_removals_end` has to wait.
    fn may_be_removed(&self, inode: InodeId) -> bool {
        let is_removed = |inode| self.ctx.under_way.has(Work::Removal, inode);
        is_removed(inode) || is_removed(ANY_FILE)
    }

    /// The attributes of a file, if they are enough to open it for reading.
    fn readable(&self, identity: &Identity, inode: InodeId) -> Option<Inode> {
        let known = self
            .leases()
            .are_granted()
            .then(|| self.cached(inode))??
            .value;
        // The metadata server knows whether a file with extras has lost chunks.
        let is_plain = known.layout().is_some() && !known.has_extras();
        (is_plain && self.acting(identity).may(&known, READ)).then_some(known)
    }

    /// Makes sure that this client has a lease on a file that counts as open. Otherwise it would
    /// not be asked when another client removes the file, which may have begun before the open.
    ///
    /// # Errors
    /// `Stale` when the file was removed meanwhile.
    pub async fn protect(&self, inode: InodeId) -> Result<(), Status> {
        for pause in LEASE_PAUSES_MS {
            self.until_removals_end(inode).await?;
            if !self.leases().are_granted() || self.is_leased(inode) {
                break;
            }
            self.existing(&Identity::of_client(), inode).await?;
            if !self.is_leased(inode) {
                self.env().sleep(Duration::from_millis(pause)).await;
            }
        }
        Ok(())
    }

    fn open_at_server<'a>(
        &'a self,
        identity: &'a Identity,
        inode: InodeId,
        access: Access,
    ) -> BoxFuture<'a, Result<Opened, Status>> {
        Box::pin(async move {
            let needs_session = access.writes() || access == Access::Execute;
            let session = needs_session.then(|| self.ctx.new_session());
            self.parts.reports.commit_edits(inode).await?;
            let asked = self.before_open();
            let opened = match (access, session) {
                (Access::Execute, Some(session)) => {
                    let request = RunRequest { inode, session };
                    self.ask_unless_busy::<Run>(identity, &request).await
                }
                _ => {
                    let request = OpenRequest {
                        inode,
                        read: access.reads(),
                        session,
                    };
                    self.ask_unless_busy::<Open>(identity, &request).await
                }
            };
            match (opened, session) {
                (Ok(reply), session) => {
                    let opened = self.opened(identity, reply.value, access, session)?;
                    let Opened { inode, handle } = opened;
                    let newer = self.after_open(identity, handle, asked).await?;
                    let inode = newer.unwrap_or(inode);
                    Ok(Opened { inode, handle })
                }
                (Err(status), Some(session))
                    if status.outcome == Outcome::Unknown && status.retry() != Retry::Never
                        || operation::origin().is_some_and(|origin| origin.is_repeated) =>
                {
                    // The server may have stored the session.
                    self.parts
                        .closes
                        .end_session_later(identity, inode, session);
                    Err(status)
                }
                (Err(status), _) => Err(status),
            }
        })
    }

    /// To be called before the request that opens a file. `after_open` takes the result.
    pub(crate) fn before_open(&self) -> BeforeOpen {
        BeforeOpen {
            closes: self.ctx.recently_closed.count(),
            removals: self.ctx.recently_renamed.count(),
        }
    }

    /// Asks for the attributes of a file that was just opened if the answer can be outdated by
    /// another request of this client. After a close in the background, reads would not find what
    /// the program had written. After a removal, they would find nothing.
    ///
    /// # Errors
    /// `Stale` when the file was removed; when the server does not answer. The file is closed then.
    pub(crate) async fn after_open(
        &self,
        identity: &Identity,
        handle: HandleId,
        before: BeforeOpen,
    ) -> Result<Option<Inode>, Status> {
        let open = self.ctx.handles.file(handle)?;
        let (ctx, inode) = (&self.ctx, open.file.inode);
        let newer = async {
            let mut is_outdated = false;
            // A session keeps the file anyway.
            if !open.can_write && open.runs.is_none() {
                self.until_removals_end(inode).await?;
                is_outdated = ctx.recently_renamed.includes(inode, before.removals);
            }
            if is_outdated || ctx.recently_closed.includes(inode, before.closes) {
                Box::pin(self.ctx.fetch(identity, &open.file))
                    .await
                    .map(Some)
            } else {
                Ok(None)
            }
        };
        newer.await.inspect_err(|_| self.close(handle))
    }

    /// The attributes of an inode as the metadata server knows them, given those that programs see.
    pub(crate) fn as_stored(&self, inode: &Inode) -> Inode {
        let written = self.ctx.files.get(inode.id);
        let written = written.filter(|file| file.has_writers());
        let stored = written.map(|file| file.known());
        stored.unwrap_or_else(|| inode.clone())
    }

    /// Opens a file. A program that has just ended on another machine may still count as running,
    /// and one that was just written as open, so this tries for a moment.
    async fn ask_unless_busy<M>(
        &self,
        identity: &Identity,
        request: &M::Request,
    ) -> Result<Reply<Inode>, Status>
    where
        M: Ordered<Response = Inode>,
    {
        let mut until = None;
        let mut backoff = Backoff::new(ENDING_LIMIT / 50, ENDING_LIMIT / 5);
        loop {
            match self.ctx.ask_inode::<M>(identity, request).await {
                // The first answer may have taken long, because the client that has the file open
                // was asked to release it.
                Err(status)
                    if status.code == StatusCode::ProgramRuns
                        && self.env().now()
                            < *until.get_or_insert_with(|| self.env().now() + ENDING_LIMIT) =>
                {
                    backoff.wait(self.env()).await;
                }
                opened => return opened,
            }
        }
    }

    /// Makes a handle for a file that the metadata server has opened. If that fails, ends the
    /// session.
    pub(crate) fn opened(
        &self,
        identity: &Identity,
        inode: Inode,
        access: Access,
        session: Option<SessionId>,
    ) -> Result<Opened, Status> {
        let acquired = inode
            .check_supported()
            .map_err(Status::from)
            .and_then(|()| {
                let file = self.ctx.files.acquire(&inode, self.env().now());
                let message = || format!("inode {} is no file", inode.id);
                file.ok_or_else(|| Status::new(StatusCode::IsDirectory, message()))
            });
        let file = acquired.inspect_err(|_| {
            if let Some(session) = session {
                self.parts
                    .closes
                    .end_session_later(identity, inode.id, session);
            }
        })?;
        if access == Access::Read {
            self.note_use(&inode, CacheUse { hits: 1, misses: 0 });
        }
        let errors = self.ctx.errors.opened(inode.id);
        let handle = FileRecord {
            failures: WriteErrors::opened_after(&errors),
            handle: self.ctx.handles.new_id(),
            origin: operation::origin().map_or(0, |origin| origin.number()),
            inode,
            identity: identity.clone(),
            access,
            session,
        };
        let kept = self.ctx.client.handover.keep(Kind::File, &handle);
        match self
            .ctx
            .add_handle(file, &handle, WriterState::default(), errors, kept)
        {
            Ok(_) => Ok(Opened {
                inode: handle.inode,
                handle: handle.handle,
            }),
            Err(handle) => {
                self.parts.closes.release_later(handle);
                Err(disconnected())
            }
        }
    }

    /// Writes `data` at `offset`, or at the end of the file if the write `appends`. On success the
    /// bytes are durable on every serving replica.
    ///
    /// Returns how many bytes were written. Only an append can write fewer than it was given. Empty
    /// data changes nothing, also when `offset` is behind the end of the file.
    ///
    /// # Errors
    /// `BadSession` when the handle is not open for writing, `NoSpace`, `QuotaExceeded`,
    /// `FileTooLarge`, `Stale` when the file is lost.
    pub fn write<'a>(
        &'a self,
        handle: HandleId,
        offset: u64,
        data: SharedBuf,
        options: WriteOptions,
    ) -> BoxFuture<'a, Result<usize, Status>> {
        let data = DirectData::Whole(Payload::Buffer(data));
        self.write_payload(handle, offset, data, options)
    }

    /// Like `write`, for a range of one chunk, from sealed memory of a program. See
    /// `StorageClient::write_from`.
    ///
    /// # Errors
    /// As `write`.
    pub fn write_from(
        &self,
        handle: HandleId,
        offset: u64,
        from: ProgramBuf,
        is_durable: bool,
    ) -> BoxFuture<'_, Result<usize, Status>> {
        let appends = false;
        self.write_payload(
            handle,
            offset,
            DirectData::Whole(Payload::Program(from)),
            WriteOptions {
                appends,
                is_durable,
            },
        )
    }

    pub(super) fn write_payload(
        &self,
        handle: HandleId,
        offset: u64,
        data: DirectData,
        options: WriteOptions,
    ) -> BoxFuture<'_, Result<usize, Status>> {
        let write = || async move {
            let handle = self.parts.locks.writable(handle)?;
            if data.span() == 0 {
                return handle.check_writable().map(|()| 0);
            }
            // Otherwise older data could overwrite these bytes later.
            self.parts.writes.write_back(&handle.file).await?;
            self.ctx.until_writable(handle.file.inode).await?;
            let written = match data {
                DirectData::Whole(Payload::Buffer(data)) if options.appends => {
                    self.append(&handle, offset, data).await?
                }
                data => self.write_at(&handle, offset, data).await?,
            };
            // `disconnect` may have given up waiting for this write. Then its length is not
            // reported.
            self.ctx.check_connected()?;
            if options.is_durable {
                self.parts.writes.make_durable(&handle).await?;
            }
            Ok(written)
        };
        pin_with(|| write().inspect_err(move |_| self.note_unfinished(handle)))
    }

    async fn write_at(
        &self,
        handle: &FileHandle,
        offset: u64,
        data: DirectData,
    ) -> Result<usize, Status> {
        let (file, length) = (&handle.file, data.span());
        let write = self.parts.writes.begin_write(handle).await?;
        file.check_flags(false)?;
        let extent = Extent::new(offset, length, false);
        let _filling = self.parts.quotas.reserve(handle, &write, extent).await?;
        let began = file.truncate_version();
        let changes_holes = file.changes_holes(offset);
        let (storage, before) = (self.ctx.storage()?, file.length());
        let written = self
            .parts
            .writes
            .write_directly(&storage, file, offset, data)
            .await;
        let range = offset..offset.saturating_add(length as u64);
        self.parts
            .space
            .note_space(file, &range, before, written.as_ref().copied());
        note_unknown(file, &written);
        written?;
        if changes_holes || file.may_fill_new_hole(offset) {
            file.state.apply(InodeState::changed_holes);
        }
        self.parts.writes.note_time(file);
        file.state
            .apply(|it| it.wrote(offset + length as u64, began));
        Ok(length)
    }

    /// `offset` is where the page cache assumes the end of the file.
    async fn append(
        &self,
        handle: &FileHandle,
        offset: u64,
        data: SharedBuf,
    ) -> Result<usize, Status> {
        let (length, expected_end) = (data.len(), offset + data.len() as u64);
        let write = self.parts.writes.begin_write(handle).await?;
        handle.file.check_flags(true)?;
        let before = handle.file.length();
        let (origin, none) = (operation::origin(), HandoverRecord::default());
        let earlier = origin.as_ref().map(|origin| origin.appended());
        // What the previous process has appended for the same request.
        let done = earlier.map_or(0, |earlier| earlier.done());
        let done = usize::try_from(done).unwrap_or(usize::MAX).min(length);
        let extent = Extent::new(offset, if done == 0 { length } else { 0 }, true);
        let _filling = self.parts.quotas.reserve(handle, &write, extent).await?;
        self.parts.writes.note_time(&handle.file);
        if done > 0 {
            handle.file.state.apply(InodeState::doubt_length);
            self.parts.writes.invalidate_later(&handle.file);
        }
        if done == length {
            return Ok(length);
        }
        let record = earlier.map_or(&none, |earlier| earlier.kept());
        let record = AppendRecord::new(record, done as u64);
        let rest = data.slice(done..length);
        let appended =
            self.parts
                .writes
                .append_at_end(&handle.identity, &handle.file, rest, record);
        let appended = self
            .parts
            .writes
            .under_locks(&handle.file, pin!(appended.map(Ok)))
            .await;
        let mut appended =
            appended.inspect_err(|_| handle.file.state.apply(InodeState::doubt_length))?;
        appended.written += done;
        let range = before..appended.end.max(before + 1);
        let result = appended.result.as_ref().copied();
        self.parts
            .space
            .note_space(&handle.file, &range, before, result);
        if appended.written == 0 {
            appended.result?;
        }
        if appended.end != expected_end {
            self.parts.writes.invalidate_later(&handle.file);
        }
        // After a failure in the middle, this is what was written: with an error, the program would
        // write it again.
        Ok(appended.written)
    }

    /// Says that a write through a handle has failed, or before a `flush` that a signal has ended
    /// its writer. The file is then unfinished, and is not uploaded (protocol DS30).
    pub fn note_unfinished(&self, handle: HandleId) {
        if let Ok(handle) = self.ctx.handles.file(handle) {
            let is_unfinished = &handle.completion.is_unfinished;
            is_unfinished.store(true, Ordering::Relaxed);
        }
    }

    /// What close(2) does for one descriptor of an open file: all writes are stored with their
    /// length, and `owner` has no locks on the file any more. The handle stays open.
    ///
    /// # Errors
    /// `BadSession` when the handle is not open; `Stale` when the file is lost.
    pub fn flush<'a>(
        &'a self,
        handle: HandleId,
        owner: LockOwner,
    ) -> BoxFuture<'a, Result<(), Status>> {
        Box::pin(self.parts.closes.flush(handle, owner))
    }

    /// Does the same as `flush` if that needs no server: `owner` has no locks, and the handle only
    /// reads or the file is private (protocol DG7). Otherwise the caller has to call `flush`.
    pub fn try_flush(&self, handle: HandleId, owner: LockOwner) -> Option<Result<(), Status>> {
        self.parts.closes.try_flush(handle, owner)
    }

    /// Waits until everything that was written to a file through this client can be read by other
    /// clients.
    ///
    /// # Errors
    /// `BadSession` when the handle is not open; `Stale` when the file is lost.
    pub fn settle<'a>(&'a self, handle: HandleId) -> BoxFuture<'a, Result<(), Status>> {
        Box::pin(async move {
            let handle = self.ctx.handles.file(handle)?;
            self.parts.writes.report_writes_for(&handle).await
        })
    }

    /// Closes a file, and releases the locks that were taken through this handle only. The metadata
    /// server gets the request in the background, after the writes that are under way; `flush`
    /// beforehand returns errors.
    pub fn close(&self, handle: HandleId) {
        self.parts
            .locks
            .release_locks_later(self.parts.locks.table.end_handle(handle));
        if let Some(handle) = self.ctx.handles.remove(handle) {
            self.parts.closes.release_later(handle);
        }
    }

    /// For what a file was opened. `None` if the handle is not that of an open file.
    pub fn access_of(&self, handle: HandleId) -> Option<Access> {
        let open = self.ctx.handles.file(handle).ok()?;
        Some(match (open.can_read, open.can_write) {
            (true, true) => Access::ReadWrite,
            (false, true) => Access::Write,
            (_, false) => Access::Read,
        })
    }

    /// Makes everything that was written to a file durable, with its length and attributes
    /// (fsync(2)).
    ///
    /// # Errors
    /// `BadSession` when the handle is not open; `Stale` when the file is lost.
    pub fn sync<'a>(&'a self, handle: HandleId) -> BoxFuture<'a, Result<(), Status>> {
        Box::pin(async move {
            let handle = self.ctx.handles.file(handle)?;
            self.parts.writes.make_durable(&handle).await
        })
    }
}
