//! Sets and shows the limits of directories, and counts what was in a directory before
//! (protocol QU1, QU4, TR6).

use async_trait::async_trait;
use kv::{ReadMode, Transaction};
use types::{
    dentry::Name,
    id::InodeId,
    id::ROOT_INODE,
    inode::{FileKind, Inode, InodeData},
    limit::{LimitId, LimitKind, LimitedDirectory, Limits},
    rpc::meta::{
        GetLimits, GetQuota, InodeRequest, ListLimits, Recount, RecountReply, RecountRequest,
        SetCache, SetLimitsRequest, SetQuota,
    },
};

use crate::{
    error::MetaError,
    ops::{Context, Operation, batch, counting, history::membership, resolve},
    rules::permission::{self, Access},
    store::{
        self,
        filesets::fileset,
        limit::{self, AT_ONCE_NS, Counter, LimitMember},
    },
};

/// How many names one transaction counts, and how many directories it lists.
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
        _ if top.data_set.is_some() => "the directory belongs to a data set",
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
    let mode = ReadMode::Serializable;
    let mut top = resolve::directory(txn, ctx.identity(), request.top, mode).await?;
    permission::check_mutable(&top)?;
    let id = LimitId { kind, top: top.id };
    let (before, old) = (limit::load(txn, id).await?, limit::member(txn, &top).await?);
    let mut new = old.clone();
    let Some(wanted) = &request.limits else {
        permission::check_owner(ctx.identity(), &top)?;
        limit::store(txn, id, None);
        let above = match top.data {
            InodeData::Directory { parent, .. } if parent != top.id && before.is_some() => {
                *limit::load_member(txn, parent).await?.tops.top_mut(kind)
            }
            _ => new.tops.top_mut(kind).filter(|it| *it != top.id),
        };
        counting::set_top(&mut new, &top, kind, above);
        let is_taken_over = kind == LimitKind::Cache && above.is_some();
        if is_taken_over && !request.includes_content {
            return Err(MetaError::NotEmpty { inode: top.id });
        }
        counting::save(txn, &mut top, &old, &new).await?;
        if let InodeData::Directory { parent, .. } = top.data
            && kind == LimitKind::Cache
        {
            let parent = store::inode::require(txn, parent, mode).await?;
            membership::follow(txn, ctx, &mut top, &parent, None).await?;
        }
        return Ok(false);
    };
    check(kind, &top, wanted)?;
    if kind == LimitKind::Cache {
        let reason = "the directory is in a data set with --upload, so a cache would remove objects from the bucket";
        crate::ops::data_sets::removals::check_outside(txn, &top, reason).await?;
    }
    let is_complete = match &before {
        Some(before) => before.is_complete || wanted.is_complete,
        None => store::dentry::is_empty(txn, top.id).await?,
    };
    let limits = Limits {
        is_complete,
        ..wanted.clone()
    };
    if before.as_ref() == Some(&limits) {
        // All users of a cache may state its limits when they start.
        return Ok(is_complete);
    }
    permission::check_owner(ctx.identity(), &top)?;
    if before.is_none() && !is_complete && !request.includes_content {
        return Err(MetaError::NotEmpty { inode: top.id });
    }
    if kind == LimitKind::Cache {
        membership::leave_for_cache(txn, &mut top).await?;
    }
    limit::store(txn, id, Some(&limits));
    counting::set_top(&mut new, &top, kind, Some(top.id));
    counting::save(txn, &mut top, &old, &new).await?;
    Ok(is_complete)
}

#[async_trait]
impl Operation for Recount {
    /// Otherwise a retry would count the names of a file twice.
    const RECORDED: bool = true;

    async fn run(
        txn: &mut dyn Transaction,
        ctx: &Context<'_>,
        request: &RecountRequest,
    ) -> Result<RecountReply, MetaError> {
        let (who, mode) = (ctx.identity(), ReadMode::Serializable);
        let directory = resolve::directory(txn, who, request.directory, mode).await?;
        permission::check(who, &directory, Access::READ)?;
        let kind = request.kind;
        let above = limit::member(txn, &directory).await?.tops.get(kind);
        let count = txn.batch_size(PAGE);
        let (names, more) = store::dentry::list(txn, directory.id, &request.after, count).await?;
        let directory = &directory;
        let counted = batch::each(txn, ctx, &names, |txn, ctx, named| {
            Box::pin(recount_name(txn, ctx, directory, named, kind, above))
        })
        .await?;
        let last = names[..counted.len()]
            .last()
            .filter(|_| more || counted.len() < names.len());
        Ok(RecountReply {
            names: counted.len() as u64,
            last: last.map(|(name, _)| name.clone()),
            directories: counted.into_iter().flatten().collect(),
        })
    }
}

/// Counts one entry of a directory. Returns it if its own entries have to be counted too.
async fn recount_name(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    directory: &Inode,
    (name, dentry): &store::dentry::Named,
    kind: LimitKind,
    above: Option<LimitId>,
) -> Result<Option<InodeId>, MetaError> {
    // Every change of the name writes the inode, so this read conflicts with it.
    let found = store::inode::load(txn, dentry.inode, ReadMode::Serializable).await?;
    let Some(mut inode) = found.filter(|inode| inode.data_set.is_none() && !inode.is_in_snapshot())
    else {
        return Ok(None);
    };
    let owns = |inode: &Inode| permission::check_owner(ctx.identity(), inode).is_ok();
    let old = limit::member(txn, &inode).await?;
    let (mut tops, is_directory) = (old.tops, inode.kind() == FileKind::Directory);
    // A user must not let a cache remove files that this user could not remove.
    let is_foreign = !owns(directory) || is_directory && !owns(&inode);
    let is_top = *tops.top_mut(kind) == Some(inode.id);
    // The content of a fileset must not be removed behind the back of its snapshots.
    let is_foreign = is_foreign
        || inode.has_filesets() && !fileset::load_all(txn, inode.filesets()).await?.is_empty();
    if is_top || is_foreign && kind == LimitKind::Cache && above.is_some() {
        return Ok(None);
    }
    recount(
        txn,
        ctx,
        &mut inode,
        &old,
        kind,
        above,
        Name::new(directory.id, name),
    )
    .await?;
    Ok(is_directory.then_some(inode.id))
}

/// Makes an inode count for the limits of one kind that the directory of this name has.
async fn recount(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    inode: &mut Inode,
    old: &LimitMember,
    kind: LimitKind,
    above: Option<LimitId>,
    name: Name<'_>,
) -> Result<(), MetaError> {
    let own = old.tops.get(kind);
    if let Some(own) = own.filter(|_| above.is_none() && inode.nlink > 1)
        && limit::load(txn, own).await?.is_some()
    {
        // It counts for the directory of another name.
        return Ok(());
    }
    let mut new = old.clone();
    counting::set_top(&mut new, inode, kind, above.map(|id| id.top));
    match kind {
        LimitKind::Quota if own == above => new.names_outside = old.names_outside.saturating_sub(1),
        LimitKind::Quota => {}
        LimitKind::Cache => {
            counting::add_cached_name(txn, ctx, inode, &mut new, name).await?;
            // It may have been part of a whole directory before an interrupted count.
            limit::restore_use(txn, inode.id, old);
        }
    }
    counting::save(txn, inode, old, &new).await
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
        let tops = limit::load_member(txn, request.inode).await?.tops;
        let Some(id) = tops.get(LimitKind::Quota) else {
            return Ok(None);
        };
        let Some(mut limits) = limit::load(txn, id).await? else {
            return Ok(None);
        };
        // The caller may not be allowed to see the directories above.
        limits.path.clear();
        shown(txn, ctx, id, limits).await.map(Some)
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
        let mut all = Vec::new();
        for (id, limits) in limit::list(txn, *after, PAGE).await? {
            all.push(shown(txn, ctx, id, limits).await?);
        }
        Ok(all)
    }
}
