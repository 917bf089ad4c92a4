//! Clones of directories and files (protocol CL1, CL5, CL6, KU26).

use std::time::Duration;

use async_trait::async_trait;
use kv::{ReadMode, Transaction};
use types::{
    fileset::{FilesetId, Origin, SnapshotId},
    id::InodeId,
    inode::{FileKind, Inode},
    limit::Amount,
    rpc::meta::{
        At, BeginClone, CloneProgress, CloneRequest, ContinueClone, InnerTree, ProvideClone,
        ProvideCloneRequest, ProvideTree,
    },
};

use super::{fill, settings};
use crate::{
    error::{MetaError, Need, Unfilled},
    ops::{
        Context, Operation, Reading, counting,
        files::open,
        history::{copies, membership, writers},
        naming::{self, Naming},
        resolve, snapshots,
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
        if request.owner.is_some() && !who.is_root() {
            return Err(MetaError::NotPermitted {
                reason: "only root can give a clone to another user",
            });
        }
        let source = store::inode::require(txn, request.source, ReadMode::Serializable).await?;
        let directory = destination(txn, ctx, parent, &request.name).await?;
        let (id, names) = (ctx.fresh, 0);
        if source.kind() != FileKind::Directory {
            return clone_file(txn, ctx, &directory, request, source)
                .await
                .map(|()| CloneProgress {
                    id,
                    names,
                    is_done: true,
                });
        }
        let is_lazy = !request.is_full;
        let source = settings::directory(txn, ctx, source.id, ReadMode::Serializable).await?;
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
        let label = String::from_utf8_lossy(&request.name);
        membership::begin(txn, ctx, &mut top, FilesetId(id.0), &label).await?;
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

/// The directory that gets the clone. This refuses what is certain to fail, before a snapshot is
/// taken for it.
async fn destination(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    parent: InodeId,
    name: &[u8],
) -> Result<Inode, MetaError> {
    let directory = resolve::free_name(txn, ctx.identity(), parent, name).await?;
    // Its entries will not be refused (protocol CL5).
    counting::check_quota(txn, ctx, &directory, Amount { bytes: 1, files: 1 }).await?;
    if membership::is_left_out(txn, &directory).await? {
        return Err(MetaError::InvalidArgument {
            reason: "a clone cannot be in a cache directory or a data set",
        });
    }
    Ok(directory)
}

/// The attributes and the origin for a clone of a directory. One that is not in a snapshot gets a
/// snapshot without a name.
async fn origin_of(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    source: Inode,
) -> Result<(Saved, Origin), MetaError> {
    if !ctx.identity().is_root() && ctx.identity().uid != source.uid {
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
            snapshots::check_space(txn, &source, b"", ctx.identity().author()).await?;
            let id = snapshots::take(txn, ctx, &source).await?;
            ctx.add_task(txn, Task::FillClones(id, ctx.now_ns));
            Origin::new(id, source.id)
        }
    };
    let creator = if ctx.identity().is_root() {
        origin.creator
    } else {
        ctx.identity().author()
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
    store::server::counters::count(txn, ctx.node, 1);
    counting::adopt(txn, &mut top, directory).await?;
    let (parent, creator) = (directory.id, ctx.identity().author());
    cloning::store(
        txn,
        top.id,
        &Cloning {
            parent,
            name: name.to_vec(),
            creator,
            names: 0,
            alive_ns: ctx.now_ns,
        },
    );
    cloning::set_part(txn, top.id, Part::Unfilled, top.id, Some(b""));

    tasks::add(
        txn,
        Task::WatchClone(top.id),
        tasks::next(ctx.now_ns, Duration::from_secs(60)),
    );
    Ok(())
}

/// Clones a file. The clone belongs to the caller, unless that is root.
async fn clone_file(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    directory: &Inode,
    request: &CloneRequest,
    source: Inode,
) -> Result<(), MetaError> {
    let who = ctx.identity();
    permission::check(who, &source, Access::READ)?;
    if source.data_set.is_some() || source.kind() != FileKind::File {
        return Err(MetaError::InvalidArgument {
            reason: "special files and the files of data sets cannot be cloned; copy them",
        });
    }
    open::check_not_truncating(&source)?;
    if source.stack().top.is_some()
        && !source.is_in_snapshot()
        && (source.length() > 0 || writers::is_busy(txn, &source).await?)
    {
        return Err(MetaError::Needs(Need::Freeze(source.id)));
    }
    let new = permission::of_new(who, directory, FileKind::File, 0, 0);
    let owner = request
        .owner
        .or((!who.is_root() && who.uid != source.uid).then_some((new.uid, new.gid)));
    let mut saved = copies::source(txn, source).await?;
    let unused = SnapshotId {
        fileset: FilesetId(0),
        number: 0,
    };
    copies::adapt_saved(
        &Origin {
            owner,
            creator: who.author(),
            ..Origin::new(unused, directory.id)
        },
        &mut saved,
    );
    let inode = copies::make(txn, saved, ctx.fresh, directory, None);
    naming::give_name(txn, ctx, inode, directory, &request.name, Naming::Create)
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
        let found = found
            .filter(|it| it.parent == request.directory && it.creator == ctx.identity().author());
        let mut state = found.ok_or(MetaError::Stale { inode: id })?;
        let mut is_done = false;
        if let Some(directory) = cloning::next_unfilled(txn, id).await? {
            state.names += fill::step(txn, ctx, directory, &Unfilled::All).await? as u64;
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

/// Removes a full clone if its client has stopped. Returns when to look again.
pub(crate) async fn watch(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    id: InodeId,
) -> Result<Option<u64>, MetaError> {
    let Some(state) = cloning::load(txn, id).await? else {
        return Ok(None);
    };
    if Duration::from_nanos(ctx.now_ns.saturating_sub(state.alive_ns)) < ABANDONED_AFTER {
        return Ok(Some(tasks::next(ctx.now_ns, Duration::from_secs(60))));
    }
    let top = store::inode::require(txn, id, ReadMode::Serializable).await?;
    naming::detach(txn, ctx, top);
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
