//! Reserves space in a quota before a file grows, so that write(2) itself returns EDQUOT (protocol QU3).

use std::{collections::BTreeMap, time::Duration};

use common::{env::Instant, sync::Mutex};
use types::{
    id::InodeId,
    limit::{LimitKind, LimitedDirectory},
    rpc::meta::{GetQuota, InodeRequest, Reserve, ReserveRequest, SetLimitsRequest},
    status::{Status, StatusCode},
    user::Identity,
};

use crate::{FileSystem, handles::FileHandle, sessions::WriteGuard};

/// An answer that a file has no quota is used for this long. It also applies to the other files that are created in the same directory, so
/// that a new file in a cache directory needs no request of its own.
const FRESH: Duration = Duration::from_secs(5);
/// The most answers that are remembered.
const ANSWERS_MAX: usize = 1024;

/// Files and directories that are counted but have no limit of bytes, and since when that is known.
#[derive(Debug, Default)]
pub(crate) struct Unlimited(Mutex<BTreeMap<InodeId, Instant>>);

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
}

impl FileSystem {
    /// The length that a file needs for a write. `None` if it is known that the write is allowed.
    pub(crate) fn unreserved(
        &self,
        (handle, write): (&FileHandle, &WriteGuard<'_>),
        extent: Extent,
    ) -> Option<u64> {
        let file = &handle.file;
        if !file.is_counted() {
            return None;
        }
        let appended = file.buffer.lock().appended_end().unwrap_or_default();
        let length = file.length().max(appended);
        let offset = match extent.appends {
            true => length.max(extent.offset),
            false => extent.offset,
        };
        let end = offset.saturating_add(extent.length);
        let allowance = *handle.allowance.lock();
        let is_reserved = allowance.reserved.is_some_and(|(session, reserved)| {
            session == write.session
                && end <= reserved.end
                && reserved.truncate_version >= file.truncate_version()
        });
        let is_unlimited = || {
            let known = self.shared.unlimited.0.lock();
            let since = known.get(&allowance.directory.unwrap_or(file.inode));
            since.is_some_and(|since| self.env().now() < *since + FRESH)
        };
        (end > length && !is_reserved && !is_unlimited()).then_some(end)
    }

    /// Makes sure that the quota of a file, if it has one, allows a write.
    ///
    /// # Errors
    /// `QuotaExceeded`. Nothing was written then.
    pub(crate) async fn reserve(
        &self,
        (handle, write): (&FileHandle, &WriteGuard<'_>),
        extent: Extent,
    ) -> Result<(), Status> {
        let Some(end) = self.unreserved((handle, write), extent) else {
            return Ok(());
        };
        let request = ReserveRequest {
            inode: handle.file.inode,
            session: write.session,
            end,
        };
        // In a box, because ordinary writes should not carry its memory.
        Box::pin(self.ask_for_quota(handle, request)).await
    }

    async fn ask_for_quota(
        &self,
        handle: &FileHandle,
        request: ReserveRequest,
    ) -> Result<(), Status> {
        let (own, asked) = (Identity::of_client(), self.env().now());
        // Not on behalf of the operation, because the reply says nothing about leases and a successor may ask again.
        let meta = &self.shared.client.meta;
        let reply = meta.call_until::<Reserve>(&own, &request, self.deadline()?);
        let reserved = or_none(reply.await).map_err(Status::refused)?;
        let directory = {
            let mut allowance = handle.allowance.lock();
            allowance.reserved = reserved.map(|reserved| (request.session, reserved));
            allowance.directory
        };
        if reserved.is_none() {
            let mut known = self.shared.unlimited.0.lock();
            if known.len() >= ANSWERS_MAX {
                known.clear();
            }
            known.insert(directory.unwrap_or(request.inode), asked);
        }
        Ok(())
    }

    /// Sets or removes the limits of a cache directory. **The cluster removes files from it.** See [`client::set_limits`].
    ///
    /// # Errors
    /// `NotEmpty`, `NotPermitted`.
    pub async fn set_cache(
        &self,
        identity: &Identity,
        request: SetLimitsRequest,
    ) -> Result<(), Status> {
        let meta = &self.shared.client.meta;
        client::set_limits(meta, identity, (LimitKind::Cache, request), drop).await
    }

    /// The quota for which an inode counts, if there is one.
    ///
    /// # Errors
    /// None of its own.
    pub async fn quota(&self, inode: InodeId) -> Result<Option<LimitedDirectory>, Status> {
        let (own, request) = (Identity::of_client(), InodeRequest { inode });
        or_none(self.ask::<GetQuota>(&own, &request).await)
    }
}

/// An older metadata server has no quotas.
fn or_none<T>(reply: Result<Option<T>, Status>) -> Result<Option<T>, Status> {
    match reply {
        Err(status) if status.code == StatusCode::Unsupported => Ok(None),
        reply => reply,
    }
}
