//! Sets the limits of a directory, and counts what it contains (protocol QU4).

use types::{
    limit::{LimitId, LimitKind},
    rpc::meta::{ContinueCount, SetCache, SetLimitsRequest, SetQuota},
    status::Status,
    user::Identity,
};

use crate::meta::MetaClient;

/// Sets or removes a quota, or the limits of a cache directory. If the directory has content, this
/// visits all of it, and calls `progress` with the number of names so far. If that is interrupted,
/// a server goes on.
///
/// # Errors
/// `NotEmpty` if the directory has content that would get into a quota or cache, and the request
/// does not include it; `NotPermitted`.
pub async fn set_limits(
    meta: &MetaClient,
    who: &Identity,
    kind: LimitKind,
    request: SetLimitsRequest,
    mut progress: impl FnMut(u64) + Send,
) -> Result<(), Status> {
    let id = LimitId {
        kind,
        top: request.top,
    };
    finish(meta, who, id, &mut progress).await?;
    if set(meta, who, kind, &request).await? {
        return Ok(());
    }
    finish(meta, who, id, &mut progress).await
}

async fn set(
    meta: &MetaClient,
    who: &Identity,
    kind: LimitKind,
    request: &SetLimitsRequest,
) -> Result<bool, Status> {
    match kind {
        LimitKind::Quota => meta.call::<SetQuota>(who, request).await,
        LimitKind::Cache => meta.call::<SetCache>(who, request).await,
    }
}

/// Makes the steps of a count until it has ended.
async fn finish(
    meta: &MetaClient,
    who: &Identity,
    id: LimitId,
    progress: &mut (impl FnMut(u64) + Send),
) -> Result<(), Status> {
    while let Some(names) = meta.call::<ContinueCount>(who, &id).await? {
        progress(names);
    }
    Ok(())
}
