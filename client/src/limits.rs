//! Sets the limits of a directory, and counts what it contains (protocol QU4).

use types::{
    id::InodeId,
    limit::{LimitKind, Limits},
    rpc::meta::{Recount, RecountRequest, SetCache, SetLimitsRequest, SetQuota},
    status::{Status, StatusCode},
    user::Identity,
};

use crate::meta::MetaClient;

/// Sets or removes a quota, or the limits of a cache directory. If the directory has content, this
/// visits all of it, and calls `progress` with the number of names so far. If that is interrupted,
/// the next call visits it again.
///
/// # Errors
/// `NotEmpty` if the directory has content that would get into a quota or cache, and the request
/// does not include it; `NotPermitted`.
pub async fn set_limits(
    meta: &MetaClient,
    who: &Identity,
    kind: LimitKind,
    mut request: SetLimitsRequest,
    progress: impl FnMut(u64) + Send,
) -> Result<(), Status> {
    if set(meta, who, kind, &request).await? {
        return Ok(());
    }
    recount(meta, who, kind, request.top, progress).await?;
    if let Some(Limits { is_complete, .. }) = &mut request.limits {
        *is_complete = true;
        set(meta, who, kind, &request).await?;
    }
    Ok(())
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

async fn recount(
    meta: &MetaClient,
    who: &Identity,
    kind: LimitKind,
    top: InodeId,
    mut progress: impl FnMut(u64) + Send,
) -> Result<(), Status> {
    let (mut names, mut left) = (0, vec![(top, Vec::new())]);
    while let Some((directory, after)) = left.pop() {
        let request = RecountRequest {
            kind,
            directory,
            after,
        };
        let page = match meta.call::<Recount>(who, &request).await {
            Ok(page) => page,
            // The directory was removed, or it belongs to another user.
            Err(status) if [StatusCode::Stale, StatusCode::AccessDenied].contains(&status.code) => {
                continue;
            }
            Err(status) => return Err(status),
        };
        left.extend(page.last.map(|last| (directory, last)));
        left.extend(page.directories.into_iter().map(|it| (it, Vec::new())));
        names += page.names;
        progress(names);
    }
    Ok(())
}
