//! Sets and shows the limits of directories (protocol QU1, TR6).

use async_trait::async_trait;
use kv::{ReadMode, Transaction};
use types::{
    id::ROOT_INODE,
    inode::Inode,
    limit::{LimitId, LimitKind, LimitedDirectory, Limits},
    rpc::meta::{
        At, GetLimits, GetOwnLimits, GetQuota, InodeRequest, ListLimits, SetCache,
        SetLimitsRequest, SetQuota,
    },
};

use super::{count, counting};
use crate::{
    error::MetaError,
    filesets::{membership, policies},
    operation::{Context, Operation, batch},
    resolve,
    rules::permission,
    store::{
        self,
        filesets::{tasks::Task, trash},
        limit::{self, AT_ONCE_NS, COUNTS, Counter},
    },
};

/// How many directories one request lists.
const PAGE: usize = 128;
/// The longest path that is stored with limits (PATH_MAX).
const PATH_BYTES_MAX: usize = 4096;

#[async_trait]
impl Operation for SetQuota {
    const RECORDED: bool = true;

    async fn run(
        txn: &mut dyn Transaction,
        ctx: &Context<'_>,
        request: &SetLimitsRequest,
    ) -> Result<bool, MetaError> {
        if !ctx.identity().is_root() {
            return Err(MetaError::NotPermitted {
                reason: "only the superuser can set a quota",
            });
        }
        set(txn, ctx, LimitKind::Quota, request).await
    }
}

#[async_trait]
impl Operation for SetCache {
    const RECORDED: bool = true;

    async fn run(
        txn: &mut dyn Transaction,
        ctx: &Context<'_>,
        request: &SetLimitsRequest,
    ) -> Result<bool, MetaError> {
        set(txn, ctx, LimitKind::Cache, request).await
    }
}

fn check(kind: LimitKind, top: &Inode, limits: &Limits) -> Result<(), MetaError> {
    let reason = match kind {
        _ if limits.path.len() > PATH_BYTES_MAX => "the path is too long",

        LimitKind::Quota if limits.age_seconds.is_some() => "a quota has no limit of age",
        LimitKind::Cache if limits.files.is_some() => "a cache has no limit of files",
        LimitKind::Cache if top.id == ROOT_INODE => "the root directory cannot be a cache",
        LimitKind::Cache if [limits.bytes, limits.age_seconds].contains(&Some(0)) => {
            "a cache with a limit of zero would remove all files"
        }
        LimitKind::Quota | LimitKind::Cache => return Ok(()),
    };
    Err(MetaError::InvalidArgument { reason })
}

/// Returns whether everything below the directory is counted rightly now.
pub(crate) async fn set(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    kind: LimitKind,
    request: &SetLimitsRequest,
) -> Result<bool, MetaError> {
    let mut top =
        resolve::directory(txn, ctx.identity(), request.top, ReadMode::Serializable).await?;
    permission::check_mutable(&top)?;
    let id = LimitId { kind, top: top.id };
    let before = limit::load(txn, id).await?;
    let Some(wanted) = &request.limits else {
        permission::check_owner(ctx.identity(), &top)?;
        return match before {
            Some(it) if it.is_set_by_root && !ctx.identity().is_root() => {
                Err(MetaError::NotPermitted {
                    reason: "root has set these limits, so only root can remove them",
                })
            }
            Some(_) => remove(txn, ctx, top, id, request.includes_content).await,
            None => Ok(COUNTS.load(txn, id, ReadMode::Snapshot).await?.is_none()),
        };
    };
    check(kind, &top, wanted)?;
    if let Some(before) = before {
        return change(txn, ctx, id, &top, &before, wanted)
            .await
            .map(|()| before.is_complete);
    }
    permission::check_owner(ctx.identity(), &top)?;
    policies::begin(txn, ctx, &mut top, kind.into()).await?;
    let is_complete = count::begin(txn, ctx, id).await?;
    if !is_complete && !request.includes_content {
        return Err(MetaError::NotEmpty { inode: top.id });
    }
    let old = limit::member(txn, &top).await?;
    let mut new = old.clone();
    match kind {
        LimitKind::Quota => counting::add_quota(&mut new, &top, top.id),
        LimitKind::Cache => {
            membership::leave_for_cache(txn, &mut top).await?;
            counting::set_cache(&mut new, &top, Some(top.id));
        }
    }
    limit::store(
        txn,
        id,
        Some(&Limits {
            is_complete,
            is_set_by_root: ctx.identity().is_root(),
            ..wanted.clone()
        }),
    );
    counting::save(txn, &mut top, &old, &new).await?;
    Ok(is_complete)
}

/// Gives a directory that has come back from the trash or a snapshot its quota again (protocol
/// TS6). It is still empty, so nothing has to be counted.
pub(crate) async fn resume_quota(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    mut top: Inode,
    mut limits: Limits,
) -> Result<(), MetaError> {
    policies::begin(txn, ctx, &mut top, LimitKind::Quota.into()).await?;
    limits.is_complete = true;
    limit::store(txn, LimitId::quota(top.id), Some(&limits));
    let old = limit::member(txn, &top).await?;
    let mut new = old.clone();
    counting::add_quota(&mut new, &top, top.id);
    counting::save(txn, &mut top, &old, &new).await
}

async fn change(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    id: LimitId,
    top: &Inode,
    before: &Limits,
    wanted: &Limits,
) -> Result<(), MetaError> {
    let limits = Limits {
        is_complete: before.is_complete,
        is_set_by_root: before.is_set_by_root,
        ..wanted.clone()
    };
    // All users of a cache may state its limits when they start.
    if limits == *before {
        return Ok(());
    }
    permission::check_owner(ctx.identity(), top)?;
    if before.is_set_by_root && !ctx.identity().is_root() {
        return Err(MetaError::NotPermitted {
            reason: "root has set these limits, so only root can change them",
        });
    }
    limit::store(txn, id, Some(&limits));
    let kept = trash::amount(txn, trash::Account::Quota(id.top)).await?;
    if limits.free(kept).is_none() {
        ctx.add_task(txn, Task::TrimTrash(id.top));
    }
    Ok(())
}

/// Removes limits. An outer cache gets the content of an inner one, if `includes_content` allows
/// it.
async fn remove(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    mut top: Inode,
    id: LimitId,
    includes_content: bool,
) -> Result<bool, MetaError> {
    limit::store(txn, id, None);
    let old = limit::member(txn, &top).await?;
    let mut new = old.clone();
    if let Some(parent) = top.parent().filter(|_| id.kind == LimitKind::Cache) {
        let parent = store::inode::require(txn, parent, ReadMode::Serializable).await?;
        let above = limit::member(txn, &parent).await?.cache;
        if above.is_some() && !includes_content {
            return Err(MetaError::NotEmpty { inode: top.id });
        }
        counting::set_cache(&mut new, &top, above);
        membership::follow(txn, ctx, &mut top, &parent, None).await?;
    } else {
        new.quotas.retain(|it| it.top != top.id);
    }
    counting::save(txn, &mut top, &old, &new).await?;
    count::begin(txn, ctx, id).await
}

async fn shown(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    id: LimitId,
    limits: Limits,
) -> Result<LimitedDirectory, MetaError> {
    let oldest = match id.kind {
        LimitKind::Cache => limit::oldest(txn, id.top, AT_ONCE_NS + 1..u64::MAX, 1)
            .await?
            .pop(),
        LimitKind::Quota => None,
    };
    Ok(LimitedDirectory {
        id,
        limits,
        used: limit::used(txn, id).await?,
        hits: limit::counter(txn, id, Counter::Hits).await?,
        misses: limit::counter(txn, id, Counter::Misses).await?,
        removals: limit::counter(txn, id, Counter::Removals).await?,
        oldest_seconds: oldest.map(|(ns, _)| ctx.now_ns.saturating_sub(ns) / 1_000_000_000),
    })
}

#[async_trait]
impl Operation for GetQuota {
    const RECORDED: bool = false;

    async fn run(
        txn: &mut dyn Transaction,
        ctx: &Context<'_>,
        request: &InodeRequest,
    ) -> Result<Option<LimitedDirectory>, MetaError> {
        let Some(inode) = store::inode::load(txn, request.inode, ReadMode::Snapshot).await? else {
            return Ok(None);
        };
        let member = limit::for_entries(txn, &inode).await?;
        let mut found = None::<LimitedDirectory>;
        for id in member.quota_tops().into_iter().rev().map(LimitId::quota) {
            let Some(limits) = limit::load(txn, id).await? else {
                continue;
            };
            let Some(inner) = &mut found else {
                // The caller may not be allowed to see the directories above.
                found = Some(
                    shown(
                        txn,
                        ctx,
                        id,
                        Limits {
                            path: String::new(),
                            ..limits
                        },
                    )
                    .await?,
                );
                continue;
            };
            let others = limit::used(txn, id).await?.minus(inner.used);
            let lowered = |own: Option<u64>, outer: Option<u64>, others| {
                own.into_iter()
                    .chain(outer.map(|it| it.saturating_sub(others)))
                    .min()
            };
            inner.limits.bytes = lowered(inner.limits.bytes, limits.bytes, others.bytes);
            inner.limits.files = lowered(inner.limits.files, limits.files, others.files);
        }
        Ok(found)
    }
}

#[async_trait]
impl Operation for GetLimits {
    const RECORDED: bool = false;

    async fn run(
        txn: &mut dyn Transaction,
        ctx: &Context<'_>,
        id: &LimitId,
    ) -> Result<Option<LimitedDirectory>, MetaError> {
        match limit::load(txn, *id).await? {
            Some(limits) => shown(txn, ctx, *id, limits).await.map(Some),
            None => Ok(None),
        }
    }
}

#[async_trait]
impl Operation for ListLimits {
    const RECORDED: bool = false;

    async fn run(
        txn: &mut dyn Transaction,
        ctx: &Context<'_>,
        after: &Option<LimitId>,
    ) -> Result<Vec<LimitedDirectory>, MetaError> {
        let page = limit::list(txn, *after, PAGE).await?;
        batch::each(txn, ctx, &page, |txn, ctx, (id, limits)| {
            Box::pin(shown(txn, ctx, *id, limits.clone()))
        })
        .await
    }
}

#[async_trait]
impl Operation for GetOwnLimits {
    const RECORDED: bool = false;

    async fn run(
        txn: &mut dyn Transaction,
        ctx: &Context<'_>,
        request: &At<()>,
    ) -> Result<Vec<LimitedDirectory>, MetaError> {
        let top =
            resolve::unfilled_directory(txn, ctx.identity(), request.directory, ReadMode::Snapshot)
                .await?
                .id;
        let mut found = Vec::new();
        for kind in LimitKind::ALL {
            found.extend(GetLimits::run(txn, ctx, &LimitId { kind, top }).await?);
        }
        found.iter_mut().for_each(|it| it.limits.path.clear());
        Ok(found)
    }
}
