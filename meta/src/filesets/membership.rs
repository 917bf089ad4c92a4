//! Which filesets an inode is in (protocol VO1 to VO3, VO5, TS5).

mod former_data_sets;

use async_trait::async_trait;
use common::env::Mistake;
use kv::{ReadMode, Transaction};
use types::{
    dentry::Name,
    fileset::{Destination, FilesetId, Membership, Policy, Schedule},
    id::InodeId,
    inode::{FileKind, Inode, InodeData},
    lease::Unit,
    limit::LimitId,
};

use super::{
    policies,
    walk::{self, Visitor},
    writers,
};
use crate::{
    error::{Border, MetaError, Need},
    operation::Context,
    store::{
        self,
        filesets::{
            conversion::CONVERSIONS,
            fileset::{self, Fileset},
            tasks::Task,
            work::{self, Work},
        },
        server::delegation,
    },
};

/// The most filesets of one inode.
pub(crate) const FILESETS_MAX: usize = 16;

/// So many of them are kept for root, so that no user can prevent the snapshots of an operator.
const KEPT_FOR_ROOT: usize = 4;

/// The longest label. It is part of replies that have to be short.
const LABEL_CHARACTERS_MAX: usize = 1024;

fn most_for(ctx: &Context<'_>) -> usize {
    FILESETS_MAX
        - if ctx.identity().is_root() {
            0
        } else {
            KEPT_FOR_ROOT
        }
}

/// How many filesets the walk of this fileset may give an inode: fewer if a user has made it.
/// Otherwise a user could exceed the limit by making filesets from the inside out.
async fn most_in(txn: &mut dyn Transaction, id: FilesetId) -> Result<usize, MetaError> {
    let top = match fileset::load(txn, id).await?.and_then(|it| it.top) {
        Some(top) => store::inode::load(txn, top, ReadMode::Snapshot).await?,
        None => None,
    };
    let is_of_user = top.is_some_and(|it| it.rare.is_made_by_user);
    Ok(FILESETS_MAX - if is_of_user { KEPT_FOR_ROOT } else { 0 })
}

/// Whether filesets leave an inode out: it is a directory of a cache, belongs to a data set, or
/// lies in `.snapshots`. A file of a cache can have another name in a fileset, and then belongs to
/// it.
pub(crate) async fn is_left_out(
    txn: &mut dyn Transaction,
    inode: &Inode,
) -> Result<bool, MetaError> {
    if inode.kind() == FileKind::Directory
        && let Some(top) = store::limit::member(txn, inode).await?.cache
    {
        // A cache that has ended may not have released the directory yet.
        return Ok(store::limit::load(txn, LimitId::cache(top))
            .await?
            .is_some());
    }
    Ok(inode.data_set.is_some() || inode.is_in_snapshot())
}

/// Gives an inode this list, and stores it if that changes it. The caller has read it for conflict.
/// Returns the filesets that it has joined. A directory gets an entry in `WORK` for each of them,
/// which the caller has to follow up.
///
/// # Errors
/// TooManyFilesets.
pub(crate) async fn set(
    txn: &mut dyn Transaction,
    inode: &mut Inode,
    mut wanted: Vec<FilesetId>,
    most: usize,
) -> Result<Vec<FilesetId>, MetaError> {
    let old = inode.rare.membership.clone();
    wanted.sort_unstable();
    wanted.dedup();
    if wanted == old.filesets {
        return Ok(Vec::new());
    }
    let existing = fileset::load_all(txn, &wanted).await?;
    let new = Membership {
        filesets: existing.iter().map(|(id, _)| *id).collect(),
        stamp: existing
            .iter()
            .map(|(_, it)| it.stamp())
            .fold(old.stamp, u64::max),
    };
    let joined = Vec::from_iter(
        new.filesets
            .iter()
            .copied()
            .filter(|id| !old.filesets.contains(id)),
    );
    if !joined.is_empty() && new.filesets.len() > most {
        return Err(MetaError::TooManyFilesets {
            inode: inode.id,
            most,
        });
    }
    for id in old.filesets.iter().filter(|id| !new.filesets.contains(id)) {
        work::clear(txn, *id, Work::Freeze, inode.id);
    }
    inode.rare.edit().membership = new;
    store::inode::store(txn, inode);
    work::note_unfilled(txn, inode);
    if inode.kind() == FileKind::Directory && !joined.is_empty() {
        note_joined(txn, inode.id, &joined).await?;
    }
    // It has no entries in its new filesets that would have to be removed.
    if store::session::is_busy(txn, inode).await? {
        writers::update(txn, inode).await?;
    }
    Ok(joined)
}

/// Enters a directory into the work of the filesets that it has joined.
async fn note_joined(
    txn: &mut dyn Transaction,
    directory: InodeId,
    joined: &[FilesetId],
) -> Result<(), MetaError> {
    // Its holder can rename it without a recall (protocol DG3). The commit reads this for conflict.
    let unit = Unit::Directory(directory);
    let holdings = delegation::load(txn, unit.group(), ReadMode::Snapshot).await?;
    for id in joined {
        work::store(txn, *id, Work::Walk, directory, b"");
        if holdings.holder_of(unit).is_some() {
            work::store(txn, *id, Work::Delegated, directory, b"");
        }
    }
    Ok(())
}

/// To be called when an inode has got another name in `directory`, or has moved there from the
/// directory `from`.
///
/// # Errors
/// CrossesBorder, TooManyFilesets.
pub(crate) async fn follow(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    inode: &mut Inode,
    directory: &Inode,
    from: Option<&Inode>,
) -> Result<(), MetaError> {
    if is_left_out(txn, inode).await? && inode.filesets().is_empty() {
        return Ok(());
    }
    let (mut wanted, is_directory) = (
        directory.filesets().to_vec(),
        inode.kind() == FileKind::Directory,
    );
    if let Some(from) =
        from.filter(|_| is_directory && !ctx.env.makes_mistake(Mistake::DirectoryLeaves))
    {
        check_stays(txn, from, directory).await?;
    }
    if is_directory || inode.nlink > 1 && !ctx.env.makes_mistake(Mistake::LinkForgetsFilesets) {
        wanted.extend(inode.filesets());
    }
    for id in set(txn, inode, wanted, most_for(ctx))
        .await?
        .into_iter()
        .filter(|_| is_directory)
    {
        ctx.add_task(txn, Task::Walk(id));
        if ctx.env.makes_mistake(Mistake::RenameWithoutWalk) {
            work::clear(txn, id, Work::Walk, inode.id);
        }
    }
    // It may have had no name so far.
    if from.is_none() && store::session::is_busy(txn, inode).await? {
        writers::enter(txn, ctx, inode).await?;
    }
    Ok(())
}

/// Gives a directory the filesets of its parent, if it lacks one and is not left out any more.
/// Walks then add all that lies below it.
///
/// # Errors
/// TooManyFilesets.
pub(crate) async fn rejoin(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    id: InodeId,
) -> Result<(), MetaError> {
    let mode = ReadMode::Serializable;
    let found = store::inode::load_unsaved(txn, id, mode).await?;
    let Some(directory) = found.filter(|it| it.nlink > 0) else {
        return Ok(());
    };
    let Some(parent) = directory.parent() else {
        return Ok(());
    };
    let Some(parent) = store::inode::load_unsaved(txn, parent, mode).await? else {
        return Ok(());
    };
    let above = fileset::load_all(txn, parent.filesets()).await?;
    let lacks_one = above
        .iter()
        .any(|(id, it)| it.top.is_some() && !directory.filesets().contains(id));
    if !lacks_one {
        return Ok(());
    }
    let mut directory = store::inode::require(txn, id, mode).await?;
    follow(txn, ctx, &mut directory, &parent, None).await
}

/// What has to happen before `moved` may get a name in the directory `to`. A trash has to cover all
/// files below it by then, because other clients can remove them at once (protocol TS5).
pub(crate) async fn uncovered(
    txn: &mut dyn Transaction,
    moved: &Inode,
    to: &Inode,
) -> Result<Option<Need>, MetaError> {
    if moved.kind() != FileKind::Directory || is_left_out(txn, moved).await? {
        return Ok(None);
    }
    let own = moved.filesets();
    let filesets = fileset::load_all(txn, to.filesets()).await?;
    for (id, fileset) in filesets.iter().filter(|(_, it)| it.trash_seconds > 0) {
        if !own.contains(id) {
            if !store::dentry::is_empty(txn, moved.id).await? {
                return Ok(Some(Need::Join(moved.id, *id)));
            }
        } else if work::has(txn, *id, Work::Walk).await?
            && !is_below(txn, moved, fileset.top).await?
        {
            return Ok(Some(Need::Walk(*id)));
        }
    }
    Ok(None)
}

/// Whether a path leads from `top` to a directory.
pub(crate) async fn is_below(
    txn: &mut dyn Transaction,
    directory: &Inode,
    top: Option<InodeId>,
) -> Result<bool, MetaError> {
    let mut at = directory.clone();
    while Some(at.id) != top {
        match at.data {
            InodeData::Directory { parent, .. } if parent != at.id && at.nlink > 0 => {
                at = store::inode::require(txn, parent, ReadMode::Snapshot).await?;
            }
            _ => return Ok(false),
        }
    }
    Ok(true)
}

/// Adds a directory to a fileset into which it is about to move, and begins the walk.
///
/// # Errors
/// TooManyFilesets.
pub(crate) async fn join(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    directory: InodeId,
    id: FilesetId,
) -> Result<(), MetaError> {
    let most = most_in(txn, id).await?;
    if add(txn, directory, id, most).await? {
        ctx.add_task(txn, Task::Walk(id));
    }
    Ok(())
}

/// Adds an inode to a fileset, unless it is gone or left out. Returns whether it has joined.
async fn add(
    txn: &mut dyn Transaction,
    inode: InodeId,
    id: FilesetId,
    most: usize,
) -> Result<bool, MetaError> {
    let Some(mut inode) = store::inode::load(txn, inode, ReadMode::Serializable).await? else {
        return Ok(false);
    };
    if is_left_out(txn, &inode).await? {
        return Ok(false);
    }
    let wanted = [inode.filesets(), &[id]].concat();
    Ok(!set(txn, &mut inode, wanted, most).await?.is_empty())
}

/// Refuses to move a directory out of a fileset. All inodes below it would have to leave it too.
async fn check_stays(txn: &mut dyn Transaction, from: &Inode, to: &Inode) -> Result<(), MetaError> {
    for (id, fileset) in fileset::load_all(txn, from.filesets()).await? {
        let Some(top) = fileset.top.filter(|_| !to.filesets().contains(&id)) else {
            continue;
        };
        // A walk may not have reached the new directory yet.
        let mut above = to.clone();
        while !above.filesets().contains(&id) {
            match above.parent() {
                Some(parent) if !is_left_out(txn, &above).await? => {
                    above = store::inode::require(txn, parent, ReadMode::Snapshot).await?
                }
                _ => {
                    return end_if_unused(txn, top)
                        .await
                        .and(Err(MetaError::CrossesBorder(Border::Fileset)));
                }
            }
        }
    }
    Ok(())
}

async fn end_if_unused(txn: &mut dyn Transaction, top: InodeId) -> Result<(), MetaError> {
    match store::inode::load(txn, top, ReadMode::Snapshot).await? {
        Some(top) => policies::end_if_unused(txn, &top).await,
        None => Ok(()),
    }
}

/// Makes a directory the top of a new fileset, and stores it.
///
/// # Errors
/// TooManyFilesets.
pub(crate) async fn begin(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    top: &mut Inode,
    id: FilesetId,
    label: &str,
) -> Result<(), MetaError> {
    policies::begin(txn, ctx, top, Policy::History).await?;
    let label = label.chars().take(LABEL_CHARACTERS_MAX).collect();
    fileset::store(
        txn,
        id,
        &Fileset {
            top: Some(top.id),
            label,
            ..Fileset::default()
        },
    );
    top.rare.edit().top_of = Some(id);
    top.rare.edit().is_made_by_user = !ctx.identity().is_root();
    let wanted = [top.filesets(), &[id]].concat();
    set(txn, top, wanted, most_for(ctx)).await?;
    if store::dentry::is_empty(txn, top.id).await? {
        work::clear(txn, id, Work::Walk, top.id)
    } else {
        ctx.add_task(txn, Task::Walk(id))
    }
    Ok(())
}

/// Notes that a fileset has no top any more. Its record goes after its last snapshot.
pub(crate) async fn end(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    id: FilesetId,
) -> Result<(), MetaError> {
    if let Some(old) = fileset::load(txn, id).await? {
        fileset::store(
            txn,
            id,
            &Fileset {
                top: None,
                schedule: Schedule::default(),
                trash_seconds: 0,
                ..old
            },
        );
        ctx.add_task(txn, Task::Maintain(id));
    }
    Ok(())
}

/// Takes a directory out of its filesets, because it becomes a cache. Its removals would free
/// nothing otherwise.
///
/// # Errors
/// InvalidArgument if it has content.
pub(crate) async fn leave_for_cache(
    txn: &mut dyn Transaction,
    top: &mut Inode,
) -> Result<(), MetaError> {
    let mut filesets = fileset::load_all(txn, top.filesets()).await?;
    filesets.retain(|(_, it)| it.is_active());
    if !filesets.is_empty() && !store::dentry::is_empty(txn, top.id).await? {
        if let Some(outer) = filesets.iter().find_map(|(_, it)| it.top) {
            end_if_unused(txn, outer).await?;
            return Err(MetaError::InvalidArgument {
                reason: "snapshots and the trash would keep what the cache removes; below them, only an empty directory can become a cache",
            });
        }
        return Err(MetaError::InProgress {
            what: "the clones of the directory are still being filled",
        });
    }
    set(txn, top, Vec::new(), FILESETS_MAX).await.map(drop)
}

/// Adds a fileset to some entries of its directories in `WORK`. Returns whether there were any.
///
/// # Errors
/// TooManyFilesets.
pub(crate) async fn walk(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    id: FilesetId,
) -> Result<bool, MetaError> {
    let most = most_in(txn, id).await?;
    Ok(walk::step(txn, ctx, id, Work::Walk, &Joining { id, most })
        .await?
        .is_some())
}

/// Adds a fileset to inodes that may have `most` of them.
struct Joining {
    id: FilesetId,
    most: usize,
}

#[async_trait]
impl Visitor for Joining {
    type Found = bool;

    async fn visit(
        &self,
        txn: &mut dyn Transaction,
        _ctx: &Context<'_>,
        _name: Name<'_>,
        inode: InodeId,
    ) -> Result<bool, MetaError> {
        add(txn, inode, self.id, self.most).await
    }
}

/// The table of the innermost fileset of a file that has one (protocol EC11). Its top is the one
/// that lies in the most filesets.
pub(crate) async fn destination(
    txn: &mut dyn Transaction,
    file: &Inode,
) -> Result<Option<Destination>, MetaError> {
    let mut found = Vec::new();
    for &id in file.filesets() {
        if let Some(record) = CONVERSIONS.load(txn, id, ReadMode::Snapshot).await?
            && let Some(top) = fileset::load(txn, id).await?.and_then(|it| it.top)
            && let Some(top) = store::inode::load(txn, top, ReadMode::Snapshot).await?
        {
            found.push((top.filesets().len(), record.destination));
        }
    }
    Ok(found
        .into_iter()
        .max_by_key(|(depth, _)| *depth)
        .map(|(_, it)| it))
}
