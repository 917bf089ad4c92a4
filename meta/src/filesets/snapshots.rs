//! Takes and removes snapshots (protocol SN1, SN8). A snapshot has a name as long as its directory
//! is in `.snapshots`.

use std::{sync::atomic::Ordering, time::Duration};

use common::env::Mistake;
use kv::{ReadMode, Transaction};
use types::{
    acl::Acls,
    dentry::{Dentry, Name},
    fileset::{Origin, SNAPSHOTS, SnapshotId, SnapshotInfo, SnapshotTop},
    id::InodeId,
    inode::{FileKind, Inode, InodeData, InodeFlags},
};

use super::{copies, membership, space};
use crate::{
    error::{MetaError, Need},
    filesets::{
        naming::{self, Naming, new_inode, unlinking},
        removal::{self, Removed},
    },
    operation::Context,
    resolve,
    resolve::view,
    rules::{
        permission::{self, Ownership},
        schedule,
    },
    store::{
        self,
        filesets::{
            fileset::{self, Fileset},
            past::Saved,
            slots, snapshot,
            tasks::{self, Task},
            work::{self, Work},
        },
    },
};

/// The most snapshots with names of one fileset. Those of root count separately, so that no user
/// can prevent them.
pub(crate) const SNAPSHOTS_MAX: usize = 1024;
/// The most snapshots with names in a cluster. The last tenth is for root.
const IN_CLUSTER_MAX: usize = 100_000;
/// With each version of the map, a block of ids is used up. Beyond this one, they do not fit into
/// a slot. The margin is for the blocks of servers that know a newer map.
pub(crate) const VERSIONS_MAX: u64 = InodeId::SLOT / InodeId::BLOCK - 100_000;
/// A removed snapshot whose files were open stays for this long after the last answer of a mount.
const OPEN_PATIENCE: Duration = Duration::from_secs(30);

/// Takes a snapshot without a name. The caller has to give it a reference, and must read again what
/// it is about to change.
///
/// # Errors
/// `Need::Settle` unless `WORK` of the fileset is empty.
pub(crate) async fn take(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    top: &Inode,
) -> Result<SnapshotId, MetaError> {
    let id = top.rare.top_of.ok_or(NO_FILESET)?;
    let mut record = fileset::load(txn, id).await?.ok_or(NO_FILESET)?;
    for (work, mistake) in [
        (Work::Walk, Mistake::SnapshotDuringWalk),
        (Work::Freeze, Mistake::SnapshotWithWriters),
        (Work::Delegated, Mistake::SnapshotWithWriters),
    ] {
        if work::has(txn, id, work).await? && !ctx.env.makes_mistake(mistake) {
            return Err(MetaError::Needs(Need::Settle(id)));
        }
    }
    let snapshot = snapshot::add(txn, id).await?;
    record.newest = snapshot.number;
    record.pause.end = record.pause.end.min(ctx.now_ns);
    fileset::store(txn, id, &record);
    ctx.has_tasks.store(true, Ordering::Relaxed);
    tasks::add(
        txn,
        Task::Maintain(id),
        tasks::next(ctx.now_ns, Duration::from_secs(10)),
    );
    Ok(snapshot)
}

pub(crate) const NO_FILESET: MetaError = MetaError::InvalidArgument {
    reason: "the directory is not the top of a fileset",
};

/// Takes a snapshot with a name. `scheduled_by` is the user whose schedule does that.
pub(crate) async fn create(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    top: &Inode,
    name: &[u8],
    scheduled_by: Option<u32>,
) -> Result<SnapshotInfo, MetaError> {
    resolve::check_name(name)?;
    permission::check_owner(ctx.identity(), top)?;
    if scheduled_by.is_none() && schedule::is_reserved(name) {
        return Err(MetaError::InvalidArgument {
            reason: "names like `daily-2027-01-31` are reserved for schedules; choose another one",
        });
    }
    let creator = scheduled_by.unwrap_or(ctx.identity().author());
    view::check_filled(top)?;
    let directory = provide_directory(txn, ctx, top).await?;
    if store::dentry::load(txn, directory.id, name, ReadMode::Serializable)
        .await?
        .is_some()
    {
        return Err(MetaError::Exists {
            parent: directory.id,
        });
    }
    let directory = store::merge_content(txn, directory).await?;
    if directory.nlink as usize >= SNAPSHOTS_MAX + store::subdirectories::LINKS_MIN as usize {
        let mut same = all(txn, directory.id).await?;
        same.retain(|(_, it)| top_of(it).is_ok_and(|it| (it.creator == 0) == (creator == 0)));
        if same.len() >= SNAPSHOTS_MAX {
            return Err(MetaError::TooManySnapshots {
                of: "fileset",
                most: SNAPSHOTS_MAX,
            });
        }
    }
    space::admit_snapshot(txn, top, name, creator).await?;
    let saved = Saved::of(txn, top.clone()).await?;
    let (id, slot) = take_shown(txn, ctx, top, creator).await?;
    let origin = Origin {
        whole: Some(slot),
        ..Origin::new(id, top.id)
    };
    let mut shown = copies::make(txn, saved, slot, &directory, Some(&origin));
    shown.rare.edit().generation = id.number;
    shown.rare.edit().number = Some(store::inode::view::number(
        [top.id.0]
            .into_iter()
            .chain(name.iter().copied().map(u64::from)),
    ));
    shown.rare.edit().snapshot = Some(Box::new(SnapshotTop {
        id,
        created_ns: ctx.now_ns,
        creator,
        is_scheduled: scheduled_by.is_some(),
    }));
    let inode = naming::give_name(txn, ctx, shown, &directory, name, Naming::Create).await?;
    describe(name, &inode)
}

/// Takes a snapshot that programs can read. Also returns the id of its top (protocol HI5).
async fn take_shown(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    top: &Inode,
    creator: u32,
) -> Result<(SnapshotId, InodeId), MetaError> {
    let fileset = top.rare.top_of.ok_or(NO_FILESET)?;
    // Two lazy clones of one source would have the same ids.
    if work::has(txn, fileset, Work::Fill).await? {
        return Err(MetaError::Needs(Need::FillClones(fileset)));
    }
    if ctx.routing.version.0 >= VERSIONS_MAX {
        return Err(MetaError::NotSupported {
            what: "snapshots in a cluster whose map has changed so often",
        });
    }
    let most = if creator == 0 {
        IN_CLUSTER_MAX
    } else {
        IN_CLUSTER_MAX / 10 * 9
    };
    let slot = slots::take(txn, most as u64)
        .await?
        .ok_or(MetaError::TooManySnapshots {
            of: "cluster",
            most,
        })?;
    let id = take(txn, ctx, top).await?;
    let record = fileset::load(txn, fileset).await?.ok_or(NO_FILESET)?;
    fileset::store(
        txn,
        fileset,
        &Fileset {
            last_shown: id.number,
            ..record
        },
    );
    fileset::change_state(txn, fileset, |it| it.filling_until_ns = 0).await?;
    Ok((id, slot))
}

/// Removes the top of a snapshot that has lost its name, unless programs have its files open.
/// Returns when to ask them again.
pub(crate) async fn end(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    id: InodeId,
) -> Result<Option<u64>, MetaError> {
    let Some(top) = store::inode::load(txn, id, ReadMode::Serializable)
        .await?
        .filter(|it| it.nlink == 0)
    else {
        return Ok(None);
    };
    let SnapshotId { fileset, number } = top_of(&top)?.id;
    // A program need not be allowed to list the top.
    let is_open = ctx.open_elsewhere.is_open(&Inode {
        mode: 0o555,
        ..top.clone()
    });
    let last_ns = fileset::state(txn, fileset)
        .await?
        .open_snapshots
        .get(&number)
        .copied();
    if is_open {
        fileset::change_state(txn, fileset, |it| {
            _ = it.open_snapshots.insert(number, ctx.now_ns)
        })
        .await?;
    } else if last_ns.is_none_or(|it| Duration::from_nanos(it.abs_diff(ctx.now_ns)) > OPEN_PATIENCE)
    {
        fileset::change_state(txn, fileset, |it| _ = it.open_snapshots.remove(&number)).await?;
        return unlinking::remove_empty(txn, ctx, &top).await.map(|()| None);
    }
    // Other servers ask their clients only for a transaction that writes.
    let due_ns = tasks::next(ctx.now_ns, OPEN_PATIENCE / 6);
    tasks::add(txn, Task::EndSnapshot(id), due_ns);
    Ok(Some(due_ns))
}

/// The directories in `.snapshots`, with their names. Conflicts with nothing.
pub(crate) async fn all(
    txn: &mut dyn Transaction,
    directory: InodeId,
) -> Result<Vec<(Vec<u8>, Inode)>, MetaError> {
    let mut all = Vec::<(Vec<u8>, Inode)>::new();
    loop {
        let last = all.last().map_or(&[][..], |(name, _)| name);
        let (names, more) = store::dentry::list(txn, directory, last, SNAPSHOTS_MAX).await?;
        store::inode::prefetch(txn, names.iter().map(|(_, it)| it.inode)).await?;
        for (name, dentry) in names {
            all.push((
                name,
                store::inode::require(txn, dentry.inode, ReadMode::Snapshot).await?,
            ));
        }
        if !more {
            return Ok(all);
        }
    }
}

/// The directory `.snapshots`, which the first snapshot makes.
async fn provide_directory(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    top: &Inode,
) -> Result<Inode, MetaError> {
    if let Some(directory) = view::snapshots_of(txn, top, ReadMode::Serializable).await? {
        return Ok(directory);
    }
    check_name_is_free(txn, top).await?;
    let id = *ctx
        .more_inodes
        .first()
        .ok_or(MetaError::Needs(Need::Inodes(1)))?;
    // With this mode, mkdir(2) and rmdir(2) reach the server, and all users get the same error.
    let owner = Ownership {
        uid: 0,
        gid: 0,
        mode: 0o777,
        acls: Acls::default(),
        tree: top.tree,
        rare: top.inherited_without_filesets(),
    };
    let data = InodeData::Directory {
        parent: top.id,
        layout: None,
    };
    let mut directory = Inode {
        id,
        flags: InodeFlags::IN_SNAPSHOT,
        ..new_inode(ctx, owner, data)
    };
    directory.rare.edit().snapshots_of = Some(top.rare.top_of.ok_or(NO_FILESET)?);
    store::inode::store(txn, &directory);
    store::dentry::store_unsaved(
        txn,
        top.id,
        SNAPSHOTS,
        &Dentry {
            inode: id,
            kind: FileKind::Directory,
        },
    );
    store::subdirectories::count(txn, top.id, 1);
    store::server::counters::count(txn, ctx.node, 1);
    Ok(directory)
}

/// Refuses a directory in which a user has something with the name `.snapshots`.
pub(crate) async fn check_name_is_free(
    txn: &mut dyn Transaction,
    top: &Inode,
) -> Result<(), MetaError> {
    match store::dentry::load(txn, top.id, SNAPSHOTS, ReadMode::Serializable).await? {
        Some(_) => Err(MetaError::OwnSnapshotsDirectory),
        None => Ok(()),
    }
}

/// What users see of a directory in `.snapshots`.
pub(crate) fn describe(name: &[u8], shown: &Inode) -> Result<SnapshotInfo, MetaError> {
    let SnapshotTop {
        id,
        created_ns,
        creator,
        is_scheduled,
    } = top_of(shown)?;
    Ok(SnapshotInfo {
        name: name.to_vec(),
        number: id.number,
        created_ns,
        creator,
        is_scheduled,
    })
}

pub(crate) fn top_of(shown: &Inode) -> Result<SnapshotTop, MetaError> {
    shown
        .rare
        .snapshot
        .as_deref()
        .copied()
        .ok_or(MetaError::InSnapshot)
}

/// Takes the name of a snapshot away. `end` removes its directory, and with that its
/// references.
pub(crate) async fn remove(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    directory: &Inode,
    name: &[u8],
    shown: Inode,
) -> Result<(), MetaError> {
    if ![0, top_of(&shown)?.creator].contains(&ctx.identity().author()) {
        return Err(MetaError::NotPermitted {
            reason: "only root and the user who has taken a snapshot can remove it",
        });
    }
    naming::remove_directory(txn, ctx, directory, name, shown).await
}

/// To be called before a user removes a directory. If it is the top of a fileset, no path would
/// lead to its snapshots and its trash any more, unless an outer trash keeps it for at least as
/// long (protocol TS4).
///
/// # Errors
/// HasSnapshots, KeepsTrash.
pub(crate) async fn release_top(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    directory: &Inode,
) -> Result<(), MetaError> {
    let Some(own) = directory.rare.top_of else {
        return Ok(());
    };
    let filesets = fileset::load_all(txn, directory.filesets()).await?;
    let (mut kept, mut outer) = (0, 0);
    for (id, fileset) in filesets {
        if id == own {
            kept = fileset.trash_seconds;
        } else if fileset.trash_seconds > outer
            // After a rename that has failed, a directory can have a fileset that is not above it
            // (protocol TS5).
            && membership::is_below(txn, directory, fileset.top).await?
        {
            outer = fileset.trash_seconds;
        }
    }
    if kept > outer {
        return Err(MetaError::KeepsTrash {
            inode: directory.id,
        });
    }
    remove_directory(txn, ctx, directory).await
}

/// Removes `.snapshots` from a directory that is about to go, or to be no fileset any more.
///
/// # Errors
/// HasSnapshots.
pub(crate) async fn remove_directory(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    top: &Inode,
) -> Result<(), MetaError> {
    let Some(directory) = view::snapshots_of(txn, top, ReadMode::Serializable).await? else {
        return Ok(());
    };
    if !store::dentry::is_empty(txn, directory.id).await? {
        return Err(MetaError::HasSnapshots { inode: top.id });
    }
    store::dentry::clear_unsaved(txn, top.id, SNAPSHOTS);
    store::subdirectories::count(txn, top.id, -1);
    store::directory_times::clear(txn, directory.id);
    store::subdirectories::clear(txn, directory.id);
    store::forget(txn, ctx.node, &directory).await
}

/// Removes an empty directory that is about to lose this name.
pub(crate) async fn remove_named(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    mut directory: Inode,
    name: Name<'_>,
    how: Removed,
) -> Result<(), MetaError> {
    view::check_filled(&directory)?;
    if directory.has_filesets() {
        Box::pin(release_top(txn, ctx, &directory)).await?;
        directory.nlink = 0;
        Box::pin(removal::keep_name(txn, ctx, &mut directory, name, how)).await?;
    }
    store::subdirectories::count(txn, name.directory, -1);
    unlinking::remove_empty(txn, ctx, &directory).await
}
