//! Lists, restores and empties the trash of a directory (protocol TS3, TS6, HI2).

use async_trait::async_trait;
use kv::{ReadMode, Transaction};
use types::{
    dentry::Name,
    fileset::SNAPSHOTS,
    id::InodeId,
    inode::{FileKind, Inode, InodeData, InodeFlags},
    rpc::meta::{
        At, EmptyTrash, ListTrash, PageAt, RestoreTrash, TrashPage, TrashRestored, TrashSelection,
        TrashWanted,
    },
    user::Identity,
};

use super::{limits::setting, removal, settings};
use crate::{
    error::{Border, MetaError},
    filesets::naming::{self, Naming},
    operation::{Context, Operation, batch},
    resolve,
    rules::permission::{self, Access},
    store::{
        self,
        filesets::{
            fileset,
            past::Saved,
            references,
            trash::{self, TrashEntry},
            work,
        },
        garbage::Garbage,
        limit::LimitMember,
    },
};

/// The entries of the trash that one request reads. A reply has them and as many directories.
const ENTRIES_MAX: usize = 26;

/// The present names that it reads to find these directories.
const LISTED_MAX: usize = 1024;

/// The entries that are read at once, and how often, to get past those of other users.
const SCANNED: (usize, usize) = (128, 128);

/// Whether a user may know of an entry. The present rights alone would give a file that was removed
/// from a private directory to all who get access later.
fn is_visible(who: &Identity, directory: &Inode, entry: &TrashEntry) -> bool {
    let is_own = entry.shown.removed_by == who.uid || entry.owners.contains(&who.uid);
    entry.tree == directory.tree && (is_own || who.is_root())
}

/// The last removal of a name that a user may know of.
async fn last_removal(
    txn: &mut dyn Transaction,
    who: &Identity,
    directory: &Inode,
    name: &[u8],
) -> Result<TrashEntry, MetaError> {
    let all = trash::of_name(txn, Name::new(directory.id, name), SCANNED.0).await?;
    all.into_iter()
        .find(|it| is_visible(who, directory, it))
        .ok_or(MetaError::NotInTrash)
}

/// The next entries that a user may know of, and the name after which more follow. That is always
/// one of their names, because another one would reveal a hidden entry.
async fn visible(
    txn: &mut dyn Transaction,
    who: &Identity,
    directory: &Inode,
    last: &[u8],
) -> Result<(Vec<TrashEntry>, Option<Vec<u8>>), MetaError> {
    let mut last = last.to_vec();
    for _ in 0..SCANNED.1 {
        let mut entries = trash::list(txn, Name::new(directory.id, &last), SCANNED.0).await?;
        let end = entries.get(SCANNED.0 - 1).map(|it| it.shown.name.clone());
        entries.retain(|it| is_visible(who, directory, it));
        let more = end.is_some() || entries.len() > ENTRIES_MAX;
        entries.truncate(ENTRIES_MAX);
        match (entries.last().map(|it| it.shown.name.clone()), end) {
            (None, Some(end)) => last = end,
            (next, _) => return Ok((entries, next.filter(|_| more))),
        }
    }
    Err(MetaError::NotPermitted {
        reason: "other users have removed too many files from one directory to find yours; give the path of your file or directory, or ask root",
    })
}

/// An inode that an entry refers to. `None` if it was another name, and the file is gone by now.
async fn inode_of(
    txn: &mut dyn Transaction,
    entry: &TrashEntry,
) -> Result<Option<Inode>, MetaError> {
    match store::inode::load(txn, entry.inode, ReadMode::Snapshot).await? {
        Some(inode) => Ok(Some(inode)),
        None => Ok(trash::load_inode(txn, entry.inode)
            .await?
            .map(|saved| saved.inode)),
    }
}

/// The directory of a request, if the caller may list it.
async fn find(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    start: InodeId,
    request: &PageAt,
) -> Result<Inode, MetaError> {
    resolve::check_path(&request.path, &request.after)?;
    let mut directory = settings::directory(txn, ctx, start, ReadMode::Snapshot).await?;
    for name in &request.path {
        let found = match store::dentry::load(txn, directory.id, name, ReadMode::Snapshot).await? {
            Some(dentry) => store::inode::load(txn, dentry.inode, ReadMode::Snapshot).await?,
            None => {
                let entry = last_removal(txn, ctx.identity(), &directory, name).await?;
                inode_of(txn, &entry).await?
            }
        };
        directory = found
            .filter(|it| it.kind() == FileKind::Directory)
            .ok_or(MetaError::NotInTrash)?;
        permission::check(ctx.identity(), &directory, Access::SEARCH)?;
    }
    permission::check(ctx.identity(), &directory, Access::READ)?;
    Ok(directory)
}

/// The entries of a page with all removals of each name, and a page that has no entries yet.
async fn read(
    txn: &mut dyn Transaction,
    who: &Identity,
    directory: &Inode,
    last: &[u8],
) -> Result<(Vec<TrashEntry>, TrashPage), MetaError> {
    let (mut entries, end) = visible(txn, who, directory, last).await?;
    let (names, more) = store::dentry::list(txn, directory.id, last, LISTED_MAX).await?;
    let is_hidden = |name: &[u8]| name == SNAPSHOTS && directory.rare.top_of.is_some();
    let directories = names
        .iter()
        .filter(|(name, it)| it.kind == FileKind::Directory && !is_hidden(name));
    let mut directories =
        Vec::from_iter(directories.map(|(name, _)| name.clone()).take(ENTRIES_MAX));
    let ends = [
        end.as_deref(),
        directories.get(ENTRIES_MAX - 1).map(Vec::as_slice),
        more.then(|| names.last().map_or(last, |(name, _)| name)),
    ];
    let next = ends.into_iter().flatten().min().map(<[u8]>::to_vec);
    let is_inside = |name: &Vec<u8>| next.as_ref().is_none_or(|next| name <= next);
    entries.retain(|it| is_inside(&it.shown.name));
    directories.retain(is_inside);
    Ok((
        entries,
        TrashPage {
            entries: Vec::new(),
            directories,
            next,
        },
    ))
}

/// Ends a page after the entries that a batch has processed.
fn end_after(page: &mut TrashPage, entries: &[TrashEntry], count: usize) {
    if let Some(last) = entries[..count].last().filter(|_| count < entries.len()) {
        page.directories.retain(|name| *name <= last.shown.name);
        page.next = Some(last.shown.name.clone());
    }
}

#[async_trait]
impl Operation for ListTrash {
    const RECORDED: bool = false;

    async fn run(
        txn: &mut dyn Transaction,
        ctx: &Context<'_>,
        request: &At<PageAt>,
    ) -> Result<TrashPage, MetaError> {
        let directory = find(txn, ctx, request.directory, &request.what).await?;
        let (mut entries, mut page) =
            read(txn, ctx.identity(), &directory, &request.what.after).await?;
        entries.dedup_by(|older, newer| older.shown.name == newer.shown.name);
        let shown = batch::each(txn, ctx, &entries, |txn, _, entry| {
            Box::pin(async move {
                let exists = entry.is_last || inode_of(txn, entry).await?.is_some();
                Ok(exists.then(|| entry.shown.clone()))
            })
        })
        .await?;
        end_after(&mut page, &entries, shown.len());
        page.entries.extend(shown.into_iter().flatten());
        Ok(page)
    }
}

#[async_trait]
impl Operation for EmptyTrash {
    const RECORDED: bool = true;

    async fn run(
        txn: &mut dyn Transaction,
        ctx: &Context<'_>,
        request: &At<PageAt>,
    ) -> Result<TrashPage, MetaError> {
        let directory = &find(txn, ctx, request.directory, &request.what).await?;
        let (entries, mut page) = read(txn, ctx.identity(), directory, &request.what.after).await?;
        let purged = batch::each(txn, ctx, &entries, |txn, ctx, entry| {
            Box::pin(async move {
                let inode = inode_of(txn, entry).await?;
                let victim = inode.as_ref().unwrap_or(directory);
                if permission::check_remove(ctx.identity(), directory, victim).is_err() {
                    return Ok(None);
                }
                removal::purge(txn, ctx, entry).await?;
                Ok(Some(entry.shown.clone()))
            })
        })
        .await?;
        end_after(&mut page, &entries, purged.len());
        page.entries.extend(purged.into_iter().flatten());
        if page.next.is_some() && !page.entries.is_empty() {
            // The last name may have more removals.
            (page.directories, page.next) = (Vec::new(), Some(request.what.after.clone()));
        }
        Ok(page)
    }
}

#[async_trait]
impl Operation for RestoreTrash {
    const RECORDED: bool = true;
    const TELLS_CALLER: bool = true;

    async fn run(
        txn: &mut dyn Transaction,
        ctx: &Context<'_>,
        request: &At<(PageAt, TrashWanted)>,
    ) -> Result<(TrashPage, TrashRestored), MetaError> {
        let ((at, wanted), who) = (&request.what, ctx.identity());
        let directory = find(txn, ctx, request.directory, at).await?;
        let (mut page, mut done) = (TrashPage::default(), TrashRestored::default());
        let selection = match wanted {
            TrashWanted::Selected(selection) => selection,
            TrashWanted::Name(name) => {
                let directory = resolve::free_name(txn, who, directory.id, name).await?;
                let entry = last_removal(txn, who, &directory, name).await?;
                let inode = restorable(txn, ctx, &directory, &entry).await?;
                restore(txn, ctx, &directory, &entry, inode).await?;
                (page.entries, done.restored) = (vec![entry.shown], 1);
                return Ok((page, done));
            }
        };
        for &id in directory.filesets() {
            let dropped_ns = fileset::state(txn, id).await?.dropped_ns;
            done.may_be_incomplete |= dropped_ns > 0 && dropped_ns >= selection.since_ns;
        }
        let (mut entries, mut page) = read(txn, who, &directory, &at.after).await?;
        entries.dedup_by(|older, newer| older.shown.name == newer.shown.name);
        let results = batch::each(txn, ctx, &entries, |txn, ctx, entry| {
            Box::pin(restore_selected(txn, ctx, entry, selection))
        })
        .await?;
        end_after(&mut page, &entries, results.len());
        for (TrashEntry { shown, .. }, result) in entries.into_iter().zip(results) {
            done.merge(result);
            if result.restored > 0 && shown.kind == FileKind::Directory {
                page.directories.push(shown.name);
            }
        }
        Ok((page, done))
    }
}

/// Restores the last removal of a name if it is selected.
async fn restore_selected(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    entry: &TrashEntry,
    selection: &TrashSelection,
) -> Result<TrashRestored, MetaError> {
    let (shown, none) = (&entry.shown, TrashRestored::default());
    let taken =
        store::dentry::load(txn, entry.directory, &shown.name, ReadMode::Serializable).await?;
    // Earlier versions of a present file are not worth a mention.
    let left = u64::from(taken.is_none());
    if shown.is_temporary && (!selection.with_temporary || taken.is_some()) {
        return Ok(TrashRestored {
            temporary: left,
            ..none
        });
    }
    if shown.removed_ns < selection.since_ns
        || selection.user.is_some_and(|user| user != shown.removed_by)
    {
        return Ok(TrashRestored {
            unselected: left,
            ..none
        });
    }
    let directory =
        resolve::directory(txn, ctx.identity(), entry.directory, ReadMode::Serializable).await?;
    match restorable(txn, ctx, &directory, entry).await {
        Ok(inode) if taken.is_none() => {
            restore(txn, ctx, &directory, entry, inode).await?;
            Ok(TrashRestored {
                restored: 1,
                ..none
            })
        }
        Ok(_)
        | Err(
            MetaError::AccessDenied { .. }
            | MetaError::NotPermitted { .. }
            | MetaError::NotInTrash
            | MetaError::LinkLimit { .. }
            | MetaError::CrossesBorder(Border::Limits),
        ) => Ok(TrashRestored { refused: 1, ..none }),
        Err(error) => Err(error),
    }
}

/// The inode of an entry, if the caller may give it its name back.
async fn restorable(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    directory: &Inode,
    entry: &TrashEntry,
) -> Result<InodeId, MetaError> {
    let inode = inode_of(txn, entry).await?.ok_or(MetaError::NotInTrash)?;
    permission::check_remove(ctx.identity(), directory, &inode)?;
    // The file has lived on under another name, and may have got content that the caller never saw.
    if !entry.is_last || inode.rare.trashed_ns != Some(entry.shown.removed_ns) {
        permission::check_owner(ctx.identity(), &inode)?;
    }
    let (own, other) = (
        store::limit::load_member(txn, inode.id).await?,
        store::limit::member(txn, directory).await?,
    );
    if other.cache.is_some() {
        return Err(MetaError::NotPermitted {
            reason: "its directory has become a cache, which could remove it for good; end the cache first",
        });
    }
    let lacks =
        |one: &LimitMember, all: &LimitMember| all.quotas.iter().any(|it| !one.has_quota(it.top));
    if inode.nlink > 0 && lacks(&own, &other) && lacks(&other, &own) {
        return Err(MetaError::CrossesBorder(Border::Limits));
    }
    if inode.nlink >= naming::NLINK_MAX {
        return Err(MetaError::LinkLimit { inode: inode.id });
    }
    Ok(inode.id)
}

async fn restore(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    directory: &Inode,
    entry: &TrashEntry,
    id: InodeId,
) -> Result<(), MetaError> {
    if let Some(saved) = trash::load_inode(txn, id).await? {
        revive(txn, ctx, saved)?;
    } else if entry.shown.kind == FileKind::Directory {
        return Err(MetaError::InProgress {
            what: "the content of the directory is still being moved to the trash",
        });
    }
    let mut inode = store::inode::require(txn, id, ReadMode::Serializable).await?;
    inode.rare.edit().trashed_ns = None;
    let quota = store::inode::tags::take_quota(&mut inode)?;
    entry.clear(txn);
    removal::note_restore(txn, ctx, entry);
    work::note_unfilled(txn, &inode);
    let inode =
        naming::give_name(txn, ctx, inode, directory, &entry.shown.name, Naming::Link).await?;
    match quota {
        Some(limits) => Box::pin(setting::resume_quota(txn, ctx, inode, limits)).await,
        None => Ok(()),
    }
}

/// Stores an inode of the trash as one that has no name.
fn revive(txn: &mut dyn Transaction, ctx: &Context<'_>, saved: Saved) -> Result<(), MetaError> {
    trash::clear_inode(txn, &saved);
    let mut inode = saved.unpack(txn);
    inode.set_counted(false);
    inode.flags.set(InodeFlags::HAS_LOCKS, false);
    references::simplify(txn, &mut inode);
    if inode.stack().may_hide() {
        references::queue_merge(txn, inode.id, ctx.now_ns);
    }
    match inode.data {
        InodeData::File {
            truncating: Some(_),
            ..
        } => ctx.queue(txn, inode.id, Garbage::Truncate),
        InodeData::Directory { .. } => inode.rare.edit().generation += 1,
        _ => {}
    }
    store::inode::store(txn, &inode);
    store::server::counters::count(txn, ctx.node, 1);
    Ok(())
}
