//! Clones of directories and files (protocol CL1, CL5, CL6, KU26).

use std::time::Duration;

use async_trait::async_trait;
use kv::{ReadMode, Transaction};
use types::{
    dentry::Name,
    fileset::{FilesetId, Origin, SnapshotId},
    id::InodeId,
    inode::{FileKind, Inode},
    limit::Amount,
    rpc::meta::{
        At, BeginClone, CloneKind, CloneProgress, CloneRequest, ContinueClone, InnerTree,
        ProvideClone, ProvideCloneRequest, ProvideTree,
    },
};

use super::{fill, restore, settings};
use crate::{
    error::{MetaError, Need, Unfilled},
    ops::{
        Context, Operation, Reading, counting,
        files::open,
        history::{copies, membership, writers},
        naming::{self, Naming},
        resolve::{self, NameLookup},
        snapshots,
        trees::inner_trees,
    },
    rules::permission::{self, Access},
    store::{
        self,
        filesets::{
            cloning::{self, Cloning, Part},
            past::Saved,
            references::{self, ReferenceHolder},
            tasks::{self, Task},
        },
    },
};

/// A full clone whose client has sent no request for this long is given up.
pub(crate) const ABANDONED_AFTER: Duration = Duration::from_secs(600);

#[async_trait]
impl Operation for BeginClone {
    const RECORDED: bool = true;
    const TELLS_CALLER: bool = true;
    const MAKES_INODE: bool = true;
    const READING: Reading = Reading::Content;

    async fn run(
        txn: &mut dyn Transaction,
        ctx: &Context<'_>,
        request: &At<CloneRequest>,
    ) -> Result<CloneProgress, MetaError> {
        let (parent, request, who) = (request.directory, &request.what, ctx.identity());
        if request.owner.is_some() && who.uid != 0 {
            return Err(MetaError::NotPermitted {
                reason: "only root can give a clone to another user",
            });
        }
        let source = find_source(txn, ctx, request).await?;
        check_destination(txn, ctx, parent, request, &source).await?;
        let (id, names) = (ctx.fresh, 0);
        if source.kind() != FileKind::Directory {
            return clone_file(txn, ctx, parent, request, source)
                .await
                .map(|()| CloneProgress {
                    id,
                    names,
                    is_done: true,
                });
        }
        let is_lazy = request.kind == CloneKind::Lazy;
        let (mut saved, origin) = origin_of(txn, ctx, source).await?;
        let origin = Origin {
            owner: request.owner.or(origin.owner),
            whole: (!is_lazy).then_some(id),
            ..origin
        };
        copies::adapt_saved(&origin, &mut saved);
        // Only now, because the new snapshot may have it.
        let directory = resolve::directory(txn, who, parent, ReadMode::Serializable).await?;
        let mut top = copies::make(txn, saved, id, &directory, Some(&origin));
        if request.kind != CloneKind::Restore {
            membership::begin(
                txn,
                ctx,
                &mut top,
                FilesetId(id.0),
                &String::from_utf8_lossy(&request.name),
            )
            .await?;
        }
        if is_lazy {
            drop(naming::give_name(txn, ctx, top, &directory, &request.name, Naming::Create).await?)
        } else {
            begin_full(txn, ctx, top, &directory, &request.name).await?
        }
        Ok(CloneProgress {
            id,
            names,
            is_done: is_lazy,
        })
    }
}

async fn find_source(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    request: &CloneRequest,
) -> Result<Inode, MetaError> {
    if request.source_name.is_empty() {
        return settings::directory(txn, ctx, request.source, ReadMode::Serializable).await;
    }
    Ok(
        resolve::existing_name(txn, ctx.identity(), request.source, &request.source_name)
            .await?
            .inode,
    )
}

/// Refuses what is certain to fail, before a snapshot is taken for it.
async fn check_destination(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    parent: InodeId,
    request: &CloneRequest,
    source: &Inode,
) -> Result<(), MetaError> {
    let (who, is_directory) = (ctx.identity(), source.kind() == FileKind::Directory);
    let directory = match request.kind {
        CloneKind::Restore if request.name.is_empty() && !is_directory => {
            return Err(MetaError::NotDirectory { inode: source.id });
        }
        CloneKind::Restore if request.name.is_empty() || !is_directory => {
            let directory = resolve::directory(txn, who, parent, ReadMode::Serializable).await?;
            permission::check(who, &directory, Access::WRITE)?;
            directory
        }
        _ => {
            let directory = resolve::free_name(txn, who, parent, &request.name).await?;
            // Its entries will not be refused (protocol CL5).
            counting::check_quota(txn, ctx, &directory, Amount { bytes: 1, files: 1 }).await?;
            directory
        }
    };
    if request.name.is_empty() {
        permission::check_owner(who, &directory)?;
    }
    if membership::is_left_out(txn, &directory).await? {
        Err(MetaError::InvalidArgument {
            reason: "a clone cannot be in a cache directory or a data set",
        })
    } else {
        Ok(())
    }
}

/// The attributes and the origin for a clone of a directory. One that is not in a snapshot gets a
/// snapshot without a name.
async fn origin_of(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    source: Inode,
) -> Result<(Saved, Origin), MetaError> {
    if ctx.identity().uid != 0 && ctx.identity().uid != source.uid {
        return Err(MetaError::NotPermitted {
            reason: "only root and the owner of a directory can clone it",
        });
    }
    let origin = match source.origin().cloned() {
        // A clone that was never used is the same as its origin (protocol CL3).
        Some(origin) => Origin {
            filled: Vec::new(),
            keeps_links: origin.keeps_links && source.is_in_snapshot(),
            ..origin
        },
        None if source.is_in_snapshot() => {
            return Err(MetaError::InvalidArgument {
                reason: "name one snapshot in `.snapshots`",
            });
        }
        None => {
            let id = snapshots::take(txn, ctx, &source).await?;
            ctx.add_task(txn, Task::FillClones(id, ctx.now_ns));
            Origin::new(id, source.id)
        }
    };
    let creator = if ctx.identity().uid == 0 {
        origin.creator
    } else {
        ctx.identity().uid
    };
    Ok((
        Saved::of(txn, source).await?,
        Origin {
            creator,
            whole: None,
            ..origin
        },
    ))
}

/// Stores the top of a clone without its name.
async fn begin_full(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    mut top: Inode,
    directory: &Inode,
    name: &[u8],
) -> Result<(), MetaError> {
    top.nlink = 0;
    counting::adopt(txn, ctx, &mut top, directory).await?;
    let (parent, creator) = (directory.id, ctx.identity().uid);
    cloning::store(
        txn,
        top.id,
        &Cloning {
            parent,
            name: name.to_vec(),
            creator,
            names: 0,
            alive_ns: ctx.now_ns,
            replaced: None,
        },
    );
    cloning::set_part(txn, top.id, Part::Unfilled, top.id, Some(b""));
    if name.is_empty() {
        cloning::set_part(txn, top.id, Part::Unchecked, parent, Some(b""));
    }
    tasks::add(
        txn,
        Task::WatchClone(top.id),
        tasks::next(ctx.now_ns, Duration::from_secs(60)),
    );
    Ok(())
}

/// Clones anything but a directory. The clone belongs to the caller, unless that is root or
/// restores a file of their own.
async fn clone_file(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    parent: InodeId,
    request: &CloneRequest,
    source: Inode,
) -> Result<(), MetaError> {
    let who = ctx.identity();
    permission::check(who, &source, Access::READ)?;
    if source.data_set.is_some() || matches!(source.kind(), FileKind::Special(_)) && who.uid != 0 {
        return Err(MetaError::InvalidArgument {
            reason: "a file of a data set cannot be cloned, and a special file only by root; copy it",
        });
    }
    open::check_not_truncating(&source)?;
    if source.stack().top.is_some()
        && source.kind() == FileKind::File
        && !source.is_in_snapshot()
        && (source.length() > 0 || writers::is_busy(txn, &source).await?)
    {
        return Err(MetaError::Needs(Need::Freeze(source.id)));
    }
    let directory = match resolve::lookup_name(txn, who, parent, &request.name).await? {
        NameLookup::Free(directory) => directory,
        NameLookup::Taken(old) if old.inode.kind() == FileKind::Directory => {
            return Err(MetaError::IsDirectory {
                inode: old.inode.id,
            });
        }
        NameLookup::Taken(old) => {
            permission::check_remove(who, &old.directory, &old.inode)?;
            restore::remove_entry(txn, ctx, &old.directory, &request.name, old.inode).await?;
            old.directory
        }
    };
    let new = permission::of_new(who, &directory, FileKind::File, 0, 0);
    let owner = request
        .owner
        .or((who.uid != 0 && who.uid != source.uid).then_some((new.uid, new.gid)));
    let mut saved = copies::source(txn, source).await?;
    let unused = SnapshotId {
        fileset: FilesetId(0),
        number: 0,
    };
    copies::adapt_saved(
        &Origin {
            owner,
            ..Origin::new(unused, parent)
        },
        &mut saved,
    );
    let inode = copies::make(txn, saved, ctx.fresh, &directory, None);
    naming::give_name(txn, ctx, inode, &directory, &request.name, Naming::Create)
        .await
        .map(drop)
}

#[async_trait]
impl Operation for ContinueClone {
    const RECORDED: bool = true;
    const TELLS_CALLER: bool = true;

    async fn run(
        txn: &mut dyn Transaction,
        ctx: &Context<'_>,
        request: &At<InodeId>,
    ) -> Result<CloneProgress, MetaError> {
        let id = request.what;
        let found = cloning::load(txn, id).await?;
        let found =
            found.filter(|it| it.parent == request.directory && it.creator == ctx.identity().uid);
        let mut state = found.ok_or(MetaError::Stale { inode: id })?;
        let mut is_done = false;
        if let Some((directory, last)) = cloning::next_part(txn, id, Part::Unchecked).await? {
            restore::check(txn, ctx, id, Name::new(directory, &last)).await?;
        } else if let Some((directory, _)) = cloning::next_part(txn, id, Part::Unfilled).await? {
            state.names += fill::step(txn, ctx, directory, &Unfilled::All).await? as u64;
        } else if state.name.is_empty() {
            is_done = restore::replace(txn, ctx, id, &mut state).await?;
        } else {
            let directory =
                resolve::free_name(txn, ctx.identity(), state.parent, &state.name).await?;
            let top = store::inode::require(txn, id, ReadMode::Serializable).await?;
            if let Some(need) = membership::uncovered(txn, &top, &directory).await? {
                return Err(MetaError::Needs(need));
            }
            naming::give_name(txn, ctx, top, &directory, &state.name, Naming::Link).await?;
            is_done = true;
        }
        state.alive_ns = ctx.now_ns;
        if is_done {
            cloning::clear(txn, id)
        } else {
            cloning::store(txn, id, &state)
        }
        Ok(CloneProgress {
            id,
            names: state.names,
            is_done,
        })
    }
}

/// Looks after a full clone. If its client has stopped, this removes it, or goes on with a restore
/// that has begun to replace entries. Returns when to look again.
pub(crate) async fn watch(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    id: InodeId,
) -> Result<Option<u64>, MetaError> {
    let Some(mut state) = cloning::load(txn, id).await? else {
        return Ok(None);
    };
    let patience = if state.replaced.is_some() {
        Duration::from_secs(30)
    } else {
        ABANDONED_AFTER
    };
    if Duration::from_nanos(ctx.now_ns.saturating_sub(state.alive_ns)) < patience {
        return Ok(Some(tasks::next(ctx.now_ns, Duration::from_secs(60))));
    }
    let has_parent = store::inode::load(txn, state.parent, ReadMode::Serializable)
        .await?
        .is_some_and(|it| it.nlink > 0);
    if state.replaced.is_none() || !has_parent {
        let top = store::inode::require(txn, id, ReadMode::Serializable).await?;
        naming::detach(txn, ctx, top);
    } else if !restore::replace(txn, ctx, id, &mut state).await? {
        cloning::store(txn, id, &state);
        return Ok(Some(ctx.now_ns));
    }
    cloning::clear(txn, id);
    Ok(None)
}

#[async_trait]
impl Operation for ProvideClone {
    const RECORDED: bool = true;
    const MAKES_INODE: bool = true;

    async fn run(
        txn: &mut dyn Transaction,
        ctx: &Context<'_>,
        request: &ProvideCloneRequest,
    ) -> Result<InnerTree, MetaError> {
        let ProvideCloneRequest { tree, source } = request;
        if inner_trees::find(txn, ctx, tree.parent, &tree.name)
            .await?
            .is_some()
        {
            return ProvideTree::run(txn, ctx, tree).await;
        }
        if tree.limits.cache_bytes.is_some() {
            return Err(MetaError::InvalidArgument {
                reason: "a cache cannot be a clone",
            });
        }
        let source = settings::directory(txn, ctx, *source, ReadMode::Serializable).await?;
        let (Saved { inode: source, .. }, origin) = origin_of(txn, ctx, source).await?;
        let made = ProvideTree::run(txn, ctx, tree).await?;
        let mut top = store::inode::require(txn, made.top, ReadMode::Serializable).await?;
        (top.uid, top.gid, top.mode, top.acls) = (source.uid, source.gid, source.mode, source.acls);
        top.rare.edit().origin = Some(Box::new(origin));
        references::add_all(txn, &top, ReferenceHolder::present(top.id));
        store::inode::store(txn, &top);
        Ok(made)
    }
}
