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

use super::{copies, fill, limits::counting, membership, settings, snapshots, space};
use crate::{
    error::{MetaError, Need},
    filesets::naming::{self, Naming},
    operation::{Context, Operation, Reading},
    resolve,
    rules::permission::{self, Access},
    store::{
        self,
        filesets::{
            cloning::{self, CLONINGS, Cloning, Part},
            fileset,
            past::Saved,
            references::{self, ReferenceHolder},
            tasks::{self, Task},
            work,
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
        let source = copies::file(txn, request.source)
            .await?
            .ok_or(MetaError::Stale {
                inode: request.source,
            })?;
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
        // Each part of a user's clone is charged to its quotas (protocol HI6).
        let is_charged = !who.is_root()
            && !store::limit::member(txn, &directory)
                .await?
                .quotas
                .is_empty();
        let is_lazy = !request.is_full && !is_charged && !is_filling(txn, ctx, &directory).await?;
        // The top of a snapshot was read for conflict above.
        let mode = source
            .id
            .source()
            .map_or(ReadMode::Serializable, |_| ReadMode::Snapshot);
        let source = settings::directory(txn, ctx, source.id, mode).await?;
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
    // The entries of a lazy clone will not be refused (protocol CL5).
    counting::check_quota(txn, ctx, &directory, Amount { bytes: 1, files: 1 }).await?;
    Ok(directory)
}

/// Whether a snapshot above a directory is waiting for its lazy clones (protocol HI5), or its claim
/// is being filled. A lazy clone would share the hard links of that claim.
async fn is_filling(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    directory: &Inode,
) -> Result<bool, MetaError> {
    for id in directory.filesets() {
        if fileset::state(txn, *id).await?.filling_until_ns > ctx.now_ns {
            return Ok(true);
        }
    }
    Ok(cloning::unfilled_claim(txn, directory).await?.is_some())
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
            space::admit_snapshot(txn, &source, b"", ctx.identity().author()).await?;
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
        store::inode::view::with_extras(txn, source).await?,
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
    CLONINGS.store(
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
    if membership::is_left_out(txn, directory).await? {
        return Err(MetaError::InvalidArgument {
            reason: "a clone cannot be in a cache directory or a data set",
        });
    }
    store::inode::check_not_truncating(&source)?;
    if source.stack().top.is_some()
        && (source.length() > 0 || store::session::is_busy(txn, &source).await?)
    {
        return Err(MetaError::Needs(Need::Freeze(source.id)));
    }
    let new = permission::of_new(who, directory, FileKind::File, 0, 0);
    let owner = request
        .owner
        .or((!who.is_root() && who.uid != source.uid).then_some((new.uid, new.gid)));
    if !copies::may_share(
        ctx,
        &source,
        source.length(),
        owner.map_or(source.uid, |it| it.0),
        directory.tree,
    )? {
        return Err(MetaError::NotPermitted {
            reason: "the clone would give bytes that were overwritten or cut off to another user or tree; copy the file with `cp`",
        });
    }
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
        request: &At<(InodeId, bool)>,
    ) -> Result<CloneProgress, MetaError> {
        let (id, gives_up) = request.what;
        let found = CLONINGS.load(txn, id, ReadMode::Serializable).await?;
        let found = found
            .filter(|it| it.parent == request.directory && it.creator == ctx.identity().author());
        let mut state = found.ok_or(MetaError::Stale { inode: id })?;
        let unfilled = cloning::list_unfilled(txn, id, fill::DIRECTORIES_AT_ONCE).await?;
        let mut is_done = gives_up;
        if gives_up {
            let top = store::inode::require(txn, id, ReadMode::Serializable).await?;
            naming::detach(txn, ctx, top);
        } else if !unfilled.is_empty() {
            let added = fill::step(txn, ctx, &unfilled).await?;
            let top = store::inode::require(txn, id, ReadMode::Snapshot).await?;
            counting::check_quota(txn, ctx, &top, added).await?;
            state.names += added.files;
        } else {
            let directory =
                resolve::free_name(txn, ctx.identity(), state.parent, &state.name).await?;
            let top = store::inode::require(txn, id, ReadMode::Serializable).await?;
            // A count cannot reach a clone without a name.
            if store::limit::member(txn, &top).await?.quotas
                != store::limit::member(txn, &directory).await?.quotas
            {
                return Err(MetaError::InvalidArgument {
                    reason: "a quota above the clone was set or removed meanwhile; try again",
                });
            }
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
            CLONINGS.store(txn, id, &state)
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
    let Some(state) = CLONINGS.load(txn, id, ReadMode::Serializable).await? else {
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
        if resolve::inner_tree(txn, ctx, tree.parent, &tree.name)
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
        if is_filling(txn, ctx, &top).await? {
            return Err(MetaError::InProgress {
                what: "a snapshot of a directory above is being taken",
            });
        }
        work::note_unfilled(txn, &top);
        cloning::set_part(txn, top.id, Part::Claim, top.id, Some(b""));
        references::add_all(txn, &top, ReferenceHolder::present(top.id));
        store::inode::store(txn, &top);
        Ok(made)
    }
}
