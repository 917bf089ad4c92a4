//! Reserves space in a quota before a file grows, so that write(2) itself returns EDQUOT (protocol QU3).

use std::{collections::BTreeMap, time::Duration};

use common::{env::Instant, sync::Mutex};
use types::{
    id::InodeId,
    limit::{LimitKind, LimitedDirectory},
    rpc::meta::{GetQuota, InodeRequest, Reserve, ReserveRequest, SetLimitsRequest},
    status::Status,
    user::Identity,
};

use crate::{FileSystem, handles::FileHandle, sessions::WriteGuard};

/// An answer that a file or directory has no quota is used for this long. That about a directory applies to the files that are created in
/// it, so that a new file in a cache directory needs no request of its own.
const FRESH: Duration = Duration::from_secs(5);
/// The most answers that are remembered.
const ANSWERS_MAX: usize = 1024;

/// For some directories that are counted: whether their bytes are limited, and until when this answer is used.
#[derive(Debug, Default)]
pub(crate) struct KnownQuotas(Mutex<BTreeMap<InodeId, (bool, Instant)>>);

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
        let is_unlimited = allowance
            .unlimited_until
            .is_some_and(|until| self.env().now() < until);
        (end > length && !is_reserved && !is_unlimited).then_some(end)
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
        let directory = handle.allowance.lock().directory;
        // Later, the file may be in another directory.
        let until = handle.opened + FRESH;
        if let Some(directory) = directory.filter(|_| asked < until)
            && !self.limits_bytes(directory).await
        {
            handle.allowance.lock().unlimited_until = Some(until);
            return Ok(());
        }
        // Not on behalf of the operation, because the reply says nothing about leases and a successor may ask again.
        let meta = &self.shared.client.meta;
        let reply = meta.call_until::<Reserve>(&own, &request, self.deadline()?);
        let reserved = reply.await.map_err(Status::refused)?;
        let mut allowance = handle.allowance.lock();
        allowance.reserved = reserved.map(|reserved| (request.session, reserved));
        allowance.unlimited_until = reserved.is_none().then_some(asked + FRESH);
        Ok(())
    }

    /// Whether a quota may limit the bytes of a directory.
    async fn limits_bytes(&self, directory: InodeId) -> bool {
        let (now, known) = (self.env().now(), &self.shared.quotas.0);
        let answer = known.lock().get(&directory).copied();
        if let Some((is_limited, _)) = answer.filter(|(_, until)| now < *until) {
            return is_limited;
        }
        let Ok(quota) = self.quota(directory).await else {
            return true;
        };
        let is_limited = quota.is_some_and(|quota| quota.limits.bytes.is_some());
        let mut known = known.lock();
        if known.len() >= ANSWERS_MAX {
            known.clear();
        }
        known.insert(directory, (is_limited, now + FRESH));
        is_limited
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
        let meta = &self.shared.client.meta;
        meta.call_until::<GetQuota>(&own, &request, self.deadline()?)
            .await
    }
}
