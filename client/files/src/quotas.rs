//! Reserves space in a quota before a file gets more data, so that write(2) itself returns EDQUOT,
//! and gives back what is not needed (protocol QU3, QU5).

use std::{collections::BTreeMap, ops::Range, sync::Arc, time::Duration};

use common::{env::Instant, sync::Mutex};
use futures::{StreamExt as _, stream};
use types::{
    id::{InodeId, SessionId},
    limit::LimitedDirectory,
    rpc::meta::{GetQuota, InodeRequest, Reserve, ReserveRequest, Reserved, Unreserve},
    status::{Status, StatusCode},
    user::Identity,
    version::TruncateVersion,
};

use crate::{
    context::Context,
    operation,
    tables::{
        handles::FileHandle,
        open_file::{Filling, OpenFile},
        under_way::Work,
    },
    write::{Writes, begin::WriteGuard},
};

/// How many files give back spare bytes at a time.
const PARALLEL: usize = 16;
/// How long a refused write waits for what this client can give back by itself.
const OWN_LIMIT: Duration = Duration::from_secs(5);
/// An answer that a file or directory has no quota is used for this long. That about a directory
/// applies to the files that are created in it, so that a new file in a cache directory needs no
/// request of its own.
const FRESH: Duration = Duration::from_secs(5);
/// The most answers that are remembered.
const ANSWERS_MAX: usize = 1024;

/// For some inodes that are counted: the top of the quota that limits their bytes, and until when
/// this answer is used.
#[derive(Debug, Default)]
pub(crate) struct KnownQuotas(Mutex<BTreeMap<InodeId, (Option<InodeId>, Instant)>>);

/// Where a write puts its bytes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Extent {
    offset: u64,
    length: u64,
    appends: bool,
}

impl Extent {
    pub(crate) fn new(offset: u64, length: usize, appends: bool) -> Self {
        Self {
            offset,
            length: length as u64,
            appends,
        }
    }

    pub(crate) fn of(range: Range<u64>) -> Self {
        Self {
            offset: range.start,
            length: range.end.saturating_sub(range.start),
            appends: false,
        }
    }

    /// The bytes that are data afterwards.
    fn filled(self, file: &OpenFile) -> Range<u64> {
        let appended = file.buffer.lock().appended_end().unwrap_or_default();
        let offset = if self.appends {
            file.length().max(appended).max(self.offset)
        } else {
            self.offset
        };
        let chunk_size = u64::from(file.layout.chunk_size.max(1));
        offset - offset % chunk_size..offset.saturating_add(self.length)
    }
}

/// Reserves space in quotas before files grow, and gives back what they do not need.
#[derive(Debug)]
pub(crate) struct Quotas {
    ctx: Arc<Context>,
    writes: Arc<Writes>,
    quotas: KnownQuotas,
}

impl Quotas {
    pub(crate) fn new(ctx: &Arc<Context>, writes: &Arc<Writes>) -> Arc<Self> {
        Arc::new(Self {
            ctx: ctx.clone(),
            writes: writes.clone(),
            quotas: KnownQuotas::default(),
        })
    }

    /// Returns when the metadata server knows of all closes of a file, and the file has no spare
    /// bytes.
    pub(crate) async fn give_up_unused(&self, inode: InodeId) {
        self.ctx.until_released(inode).await;
        self.ctx.under_way.until_none(Work::Release, inode).await;
        if let Some(file) = self.ctx.files.get(inode) {
            self.give_back_spare(&file).await;
        }
    }

    /// Notes the directory of a create, and the bytes that it has reserved (protocol CC5).
    pub(crate) fn created(
        &self,
        handle: &FileHandle,
        directory: InodeId,
        session: Option<SessionId>,
        bytes: u64,
    ) {
        handle.allowance.lock().directory = Some(directory);
        if let Some(session) = session.filter(|_| bytes > 0) {
            let mut state = handle.file.reservation.state.lock();
            state.reserved.get_or_insert((
                session,
                Reserved {
                    bytes,
                    truncate_version: TruncateVersion(0),
                },
            ));
            state.grown = Some(self.ctx.env().now());
        }
    }

    /// Takes the space for a write from what the file has reserved.
    ///
    /// # Errors
    /// Returns how many bytes the file needs if that is not enough.
    pub(crate) fn take_reserved<'a>(
        &self,
        handle: &'a FileHandle,
        extent: Extent,
    ) -> Result<Filling<'a>, u64> {
        let file = &handle.file;
        let Some(stored) = file.counted().filter(|_| extent.length > 0) else {
            return Ok(Filling::default());
        };
        let (range, now) = (extent.filled(file), self.ctx.env().now());
        let unlimited_until = handle.allowance.lock().unlimited_until;
        let is_limited = unlimited_until.is_none_or(|until| until <= now);
        let mut state = file.reservation.state.lock();
        state.filled.learn(stored);
        let is_dense = stored.data == stored.length;
        if is_limited && !is_dense && state.reserved.is_none() {
            // Their space has ended with its session. They may be holes: from fallocate(2), or
            // punched by another client.
            state.filled.forget_ranges();
        }
        let missing = state.filled.missing(&range);
        let bytes = state.filled.bytes().saturating_add(missing);
        let is_reserved = state.reserved.is_some_and(|(_, reserved)| {
            bytes <= reserved.bytes && reserved.truncate_version >= stored.truncate_version
        });
        let is_counted = is_dense && range.end <= stored.length;
        if is_limited && !is_counted && !is_reserved {
            return Err(bytes);
        }
        if missing > 0 {
            state.filled.fill(range.clone());
            state.grown = Some(now);
        }
        Ok(file.reservation.begin(&mut state, &range))
    }

    /// Makes sure that the quota of a file, if it has one, allows a write.
    ///
    /// # Errors
    /// `QuotaExceeded`. Nothing was written then.
    pub(crate) async fn reserve<'a>(
        &self,
        handle: &'a FileHandle,
        write: &WriteGuard<'_>,
        extent: Extent,
    ) -> Result<Filling<'a>, Status> {
        if let Ok(filling) = self.take_reserved(handle, extent) {
            return Ok(filling);
        }
        // In a box, because ordinary writes should not carry its memory.
        let reserved = Box::pin(self.reserve_more(handle, write.session, extent));
        reserved.await.map_err(Status::refused)
    }

    async fn reserve_more<'a>(
        &self,
        handle: &'a FileHandle,
        session: SessionId,
        extent: Extent,
    ) -> Result<Filling<'a>, Status> {
        let (file, mut has_given_back) = (&handle.file, false);
        let _asking = operation::wait(self.ctx.env(), file.reservation.asking.lock()).await?;
        loop {
            let bytes = match self.take_reserved(handle, extent) {
                Ok(filling) => return Ok(filling),
                Err(bytes) => bytes,
            };
            let request = ReserveRequest {
                inode: file.inode,
                session,
                bytes,
            };
            match self.ask_for_quota(handle, request).await {
                Err(status) if status.code == StatusCode::QuotaExceeded && !has_given_back => {
                    has_given_back = true;
                    // The server has asked the other clients.
                    let given = self.ctx.env().timeout(OWN_LIMIT, self.give_back_own(file));
                    if !given.await.unwrap_or(true) {
                        return Err(status);
                    }
                }
                asked => asked?,
            }
        }
    }

    async fn ask_for_quota(
        &self,
        handle: &FileHandle,
        request: ReserveRequest,
    ) -> Result<(), Status> {
        let directory = handle.allowance.lock().directory;
        // Later, the file may be in another directory.
        let until = handle.opened + FRESH;
        if let Some(directory) = directory.filter(|_| self.ctx.env().now() < until)
            && self.byte_quota(directory).await == Ok(None)
        {
            handle.allowance.lock().unlimited_until = Some(until);
            return Ok(());
        }
        // Not on behalf of the operation, because the reply says nothing about leases and the next
        // process may ask again.
        let own = Identity::of_client();
        let reserved = operation::without_origin(self.ctx.ask::<Reserve>(&own, &request)).await?;
        let now = self.ctx.env().now();
        handle.allowance.lock().unlimited_until = reserved.is_none().then_some(now + FRESH);
        let mut state = handle.file.reservation.state.lock();
        state.reserved = reserved.map(|reserved| (request.session, reserved));
        state.grown = Some(now);
        Ok(())
    }

    /// Gives back what the server has not asked for before it refused a write to this file. Returns
    /// whether there may have been something.
    async fn give_back_own(&self, file: &Arc<OpenFile>) -> bool {
        let has_holes = self.count_data(file).await;
        if self.ctx.leases().are_granted() {
            return has_holes;
        }
        let written = self.ctx.files.matching(|it| it.counted().is_some());
        let mut inodes = self.ctx.under_way.inodes(Work::Release);
        inodes.extend(written.iter().map(|it| it.inode));
        stream::iter(inodes)
            .for_each_concurrent(PARALLEL, |inode| self.give_up_unused(inode))
            .await;
        true
    }

    /// Finds out how much data a file has if this client may have taken some of it for holes.
    /// Returns whether it did.
    async fn count_data(&self, file: &Arc<OpenFile>) -> bool {
        let has_holes = file.counted().is_some_and(|it| it.data < it.length);
        if !has_holes && !file.has_new_holes() {
            return false;
        }
        let state = &file.reservation.state;
        let counted = state.lock().ended;
        let settled = self.writes.settled(&Identity::of_client(), file).await;
        let Some(stored) = settled.ok().and_then(|_| file.counted()) else {
            return false;
        };
        let mut state = state.lock();
        let uncounted = state.begun.wrapping_sub(counted);
        state.filled.recount(stored, uncounted);
        true
    }

    /// Gives back what a file has reserved and not used.
    pub(crate) async fn give_back_spare(&self, file: &Arc<OpenFile>) {
        // A file that is asking for more has nothing to spare, and its request may be waiting for
        // this one.
        let (Ok(_asking), Some(session)) = (file.reservation.asking.try_lock(), file.session())
        else {
            return;
        };
        self.count_data(file).await;
        let Some(stored) = file.counted() else {
            return;
        };
        let bytes = {
            let state = &mut *file.reservation.state.lock();
            state.filled.learn(stored);
            let bytes = state.filled.bytes();
            match &mut state.reserved {
                Some((_, reserved)) if reserved.bytes <= bytes => return,
                Some((_, reserved)) => reserved.bytes = bytes,
                // The previous process, or a session that has ended, may have reserved space.
                None => {}
            }
            bytes
        };
        let (own, inode) = (Identity::of_client(), file.inode);
        let request = ReserveRequest {
            inode,
            session,
            bytes,
        };
        if let Err(status) =
            operation::without_origin(self.ctx.ask::<Unreserve>(&own, &request)).await
        {
            tracing::debug!(%inode, %status, "spare bytes stay reserved");
            file.reservation.state.lock().reserved = None;
        }
    }

    /// Like `give_back_spare`, for the files that have not needed their spare bytes for a while.
    /// The server cannot ask a client without leases.
    pub(crate) async fn give_back_idle(&self) {
        let (files, now) = (&self.ctx.files, self.ctx.env().now());
        let idle = files.matching(|file| file.reservation.is_idle(now) && !file.is_dirty());
        stream::iter(idle)
            .for_each_concurrent(
                PARALLEL,
                |file| async move { self.give_back_spare(&file).await },
            )
            .await;
    }

    /// The top of the quota that limits the bytes of an inode.
    async fn byte_quota(&self, inode: InodeId) -> Result<Option<InodeId>, Status> {
        let (now, known) = (self.ctx.env().now(), &self.quotas.0);
        let answer = known.lock().get(&inode).copied();
        if let Some((top, _)) = answer.filter(|(_, until)| now < *until) {
            return Ok(top);
        }
        let quota = self.quota(inode).await?;
        let top = quota.and_then(|quota| quota.limits.bytes.and(Some(quota.id.top)));
        let mut known = known.lock();
        if known.len() >= ANSWERS_MAX {
            known.clear();
        }
        known.insert(inode, (top, now + FRESH));
        Ok(top)
    }

    /// See `FileSystem::quota`.
    pub(crate) async fn quota(&self, inode: InodeId) -> Result<Option<LimitedDirectory>, Status> {
        let (own, request) = (Identity::of_client(), InodeRequest { inode });
        self.ctx.ask::<GetQuota>(&own, &request).await
    }
}
