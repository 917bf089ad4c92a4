//! The end of names and inodes: the trash, and the references to layers and snapshots
//! (protocol TS1, LY8).

use std::{sync::atomic::Ordering, time::Duration};

use kv::{KvError, ReadMode, Transaction};
use types::{
    dentry::Name,
    fileset::Trashed,
    id::ChainTableId,
    inode::{FileKind, Inode, InodeFlags},
    limit::LimitId,
};

use super::membership;
use crate::{
    error::MetaError,
    operation::{Context, batch},
    store::{
        self,
        filesets::{
            fileset::{self, Fileset},
            past::Saved,
            references::{self, ReferenceHolder},
            slots,
            tasks::{self, Task},
            trash::{self, TrashEntry},
            work::{self, Work},
        },
    },
};

/// In a full cluster, only files of this size can go to the trash. Smaller ones would use up the
/// reserve of the namespace before the trash frees anything (protocol HI7).
const WORTH_RESERVE_BYTES: u64 = 1 << 20;

/// A restore has at least this long before it makes a quota shorten its trash (protocol TS6).
const RESTORE_TIME: Duration = Duration::from_secs(3600);

/// How often the trash of a fileset is looked at while it has entries.
pub(crate) fn trash_period(fileset: &Fileset) -> Duration {
    Duration::from_secs(fileset.trash_seconds.clamp(1, 60))
}

/// How a name was removed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Removed {
    /// It comes back with its directory.
    Plain,
    /// See `Trashed::is_temporary`.
    Temporary,
}

/// Puts a name into the trash, if a fileset of its inode has one. The number of names is the new
/// one. The caller stores the inode.
pub(crate) async fn keep_name(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    inode: &mut Inode,
    name: Name<'_>,
    how: Removed,
) -> Result<(), MetaError> {
    if !inode.has_filesets() {
        return Ok(());
    }
    let filesets = fileset::load_all(txn, inode.filesets()).await?;
    let longest = filesets.into_iter().max_by_key(|(_, it)| it.trash_seconds);
    let Some((id, fileset)) = longest.filter(|(_, it)| it.trash_seconds > 0) else {
        return Ok(());
    };
    let directory = store::inode::require(txn, name.directory, ReadMode::Snapshot).await?;
    // The collector empties a tree on behalf of the request that has removed it (protocol HI2).
    let (removed_ns, removed_by) = match entry_of(txn, &directory).await? {
        Some(above) => (above.shown.removed_ns, above.shown.removed_by),
        None => (ctx.now_ns, ctx.identity().uid),
    };
    let is_last = inode.nlink == 0;
    let entry = TrashEntry {
        fileset: id,
        directory: name.directory,
        inode: inode.id,
        is_last,
        owners: [inode.uid, directory.uid],
        tree: directory.tree,
        table: table_of(inode).filter(|_| is_last),
        quotas: store::limit::member(txn, &directory).await?.quota_tops(),
        bytes: if is_last {
            store::limit::data_of(inode)
        } else {
            0
        },
        shown: Trashed {
            name: name.name.to_vec(),
            removed_ns,
            removed_by,
            kind: inode.kind(),
            length: inode.length(),
            modified_ns: inode.times.mtime_ns.try_into().unwrap_or(0),
            is_temporary: how == Removed::Temporary,
        },
    };
    // A quota counts only the last name, so the others need a bound of their own (protocol TS7).
    if !is_last
        && !entry.quotas.is_empty()
        && !store::inode::tags::admit_further_name(inode, ctx.now_ns, fileset.trash_seconds)?
    {
        return Ok(());
    }
    if ctx.is_short && entry.bytes < WORTH_RESERVE_BYTES {
        return Err(KvError::Full.into());
    }
    entry.store(txn);
    note_change(txn, ctx, &entry);
    tasks::add(
        txn,
        Task::Maintain(id),
        tasks::next(ctx.now_ns, trash_period(&fileset)),
    );
    if is_last {
        inode.rare.edit().trashed_ns = Some(removed_ns);
    }
    Ok(())
}

/// The table that has most of the data of a file.
fn table_of(file: &Inode) -> Option<ChainTableId> {
    let layout = file.layout().filter(|_| file.length() > 0)?;
    file.stack().all(layout).last().map(|(_, it)| it.table)
}

/// Has the trash of each quota of an entry looked at, after the entry was stored or removed.
pub(crate) fn note_change(txn: &mut dyn Transaction, ctx: &Context<'_>, entry: &TrashEntry) {
    for top in &entry.quotas {
        tasks::add(
            txn,
            Task::TrimTrash(*top),
            tasks::next(ctx.now_ns, Duration::from_secs(5)),
        );
    }
}

/// Like `note_change`, for an entry that was restored. The look comes late, so that a quota that
/// has just returned does not drop the entries that the restore has not reached yet.
pub(crate) fn note_restore(txn: &mut dyn Transaction, ctx: &Context<'_>, entry: &TrashEntry) {
    let due_ns = tasks::next(tasks::next(ctx.now_ns, RESTORE_TIME), RESTORE_TIME);
    for top in &entry.quotas {
        tasks::add(txn, Task::TrimTrash(*top), due_ns);
    }
}

/// Whether the end of an inode needs more than `store::forget`, and than the removal of the chunks
/// with its id.
pub(crate) fn is_special(inode: &Inode) -> bool {
    inode.has_layers() || inode.rare.trashed_ns.is_some()
}

/// Removes an inode that has no names and no sessions. It moves into the trash if its last name is
/// there.
pub(crate) async fn forget(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    inode: &Inode,
) -> Result<(), MetaError> {
    if !inode.rare.is_empty() {
        Box::pin(forget_history(txn, ctx, inode)).await?;
    }
    store::forget(txn, ctx.node, inode).await
}

async fn forget_history(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    inode: &Inode,
) -> Result<(), MetaError> {
    let work = if inode.kind() == FileKind::Directory {
        Work::Walk
    } else {
        Work::Freeze
    };
    for &id in inode.filesets() {
        work::clear(txn, id, work, inode.id);
        if inode.origin().is_some() {
            work::clear(txn, id, Work::Fill, inode.id);
        }
    }
    let mut quota = None;
    if inode.flags.contains(InodeFlags::HAS_POLICIES) {
        quota = store::limit::load(txn, LimitId::quota(inode.id)).await?;
    }
    if quota.is_some() {
        store::filesets::past::edit_all(txn, inode.id, |it| {
            store::inode::tags::keep_quota(it, quota.clone())
        })
        .await?;
    }
    let Some(removed_ns) = inode.rare.trashed_ns else {
        return release(txn, ctx, inode).await;
    };
    if removed_ns != ctx.now_ns && inode.kind() == FileKind::File {
        measure_again(txn, ctx, inode).await?;
    }
    let mut saved = Saved::of(txn, inode.clone()).await?;
    if inode.flags.contains(InodeFlags::HAS_POLICIES) {
        store::inode::tags::keep_quota(&mut saved.inode, quota)?;
    }
    if !inode.has_layers() {
        // Without a reference, its chunks would count as orphans.
        references::restack(txn, &mut saved.inode, inode.stack(), ctx.now_ns).await?;
    }
    if inode.stack().may_hide() {
        references::queue_merge(txn, inode.id, ctx.now_ns);
    }
    trash::store_inode(txn, &saved);
    Ok(())
}

/// The entry of the trash that has the last name of an inode.
async fn entry_of(
    txn: &mut dyn Transaction,
    inode: &Inode,
) -> Result<Option<TrashEntry>, MetaError> {
    let Some(removed_ns) = inode.rare.trashed_ns else {
        return Ok(None);
    };
    for &id in inode.filesets() {
        if let Some(entry) = trash::of_removal(txn, id, removed_ns, inode.id).await? {
            return Ok(Some(entry));
        }
    }
    Ok(None)
}

/// Corrects the entry of a file that was still open when it was removed.
async fn measure_again(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    file: &Inode,
) -> Result<(), MetaError> {
    let size = (store::limit::data_of(file), file.length());
    if let Some(mut entry) = entry_of(txn, file).await?
        && (entry.bytes, entry.shown.length) != size
    {
        entry.clear(txn);
        (entry.bytes, entry.shown.length) = size;
        entry.table = table_of(file);
        entry.store(txn);
        note_change(txn, ctx, &entry);
    }
    Ok(())
}

/// Ends what an inode keeps alive.
async fn release(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    inode: &Inode,
) -> Result<(), MetaError> {
    if inode.has_layers() || inode.origin().is_some() {
        references::release_all(txn, inode, ReferenceHolder::present(inode.id), ctx.now_ns).await?;
        ctx.queued.store(true, Ordering::Relaxed);
    }
    if let Some(id) = inode.rare.top_of {
        membership::end(txn, ctx, id).await?;
        if inode.is_top_of_tree() {
            // It may be a claim that was never filled completely.
            store::filesets::cloning::clear(txn, inode.id);
        }
    }
    if let Some(top) = &inode.rare.snapshot {
        slots::release(txn, inode.id).await?;
        ctx.add_task(txn, Task::FillClones(top.id, ctx.now_ns));
    }
    Ok(())
}

/// Removes the first of these entries for good, and returns their number.
pub(crate) async fn purge_some(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    entries: &[TrashEntry],
) -> Result<usize, MetaError> {
    let purged = batch::each(txn, ctx, entries, |txn, ctx, it| {
        Box::pin(purge(txn, ctx, it))
    });
    Ok(purged.await?.len())
}

/// Removes an entry of the trash for good, and its inode if it is the one that keeps it.
pub(crate) async fn purge(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    entry: &TrashEntry,
) -> Result<(), MetaError> {
    entry.clear(txn);
    note_change(txn, ctx, entry);
    let is_kept =
        |inode: &Inode| entry.is_last && inode.rare.trashed_ns == Some(entry.shown.removed_ns);
    if let Some(saved) = trash::load_inode(txn, entry.inode).await? {
        if is_kept(&saved.inode) {
            trash::clear_inode(txn, &saved);
            release(txn, ctx, &saved.inode).await?;
            if entry.shown.kind == FileKind::Directory
                && !trash::list(txn, Name::new(entry.inode, b""), 1)
                    .await?
                    .is_empty()
            {
                ctx.add_task(txn, Task::EmptyTrash(entry.inode));
            }
        }
    } else if let Some(mut inode) =
        store::inode::load_unsaved(txn, entry.inode, ReadMode::Serializable).await?
        && is_kept(&inode)
    {
        // A session or the collector has it, and will remove it.
        inode.rare.edit().trashed_ns = None;
        store::inode::store(txn, &inode);
    }
    Ok(())
}
