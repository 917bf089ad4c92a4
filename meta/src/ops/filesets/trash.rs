//! Lists, restores and empties the trash of a directory (protocol TS3).

use async_trait::async_trait;
use kv::{ReadMode, Transaction};
use types::rpc::meta::Restored;
use types::{
    dentry::Name,
    fileset::SNAPSHOTS,
    id::InodeId,
    inode::{FileKind, Inode, InodeData, InodeFlags},
    rpc::meta::{
        At, EmptyTrash, ListTrash, RestoreTrash, RestoreTrashRequest, TrashPage, TrashRequest,
    },
};

use super::settings;
use crate::{
    error::MetaError,
    ops::{
        Context, Operation,
        history::removal,
        naming::{self, Naming},
        resolve,
    },
    rules::permission::{self, Access},
    store::{
        self,
        filesets::{
            past::Saved,
            references,
            trash::{self, TrashEntry},
        },
        garbage::Garbage,
    },
};

/// The entries of the trash that one request reads. A reply has them and as many directories.
const ENTRIES_MAX: usize = 26;

/// The present names that it reads to find these directories.
const LISTED_MAX: usize = 1024;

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
    request: &TrashRequest,
) -> Result<Inode, MetaError> {
    resolve::check_path(&request.path, &request.after)?;
    let mut directory = settings::directory(txn, ctx, start, ReadMode::Snapshot).await?;
    for name in &request.path {
        let found = match store::dentry::load(txn, directory.id, name, ReadMode::Snapshot).await? {
            Some(dentry) => store::inode::load(txn, dentry.inode, ReadMode::Snapshot).await?,
            None => match trash::last(txn, Name::new(directory.id, name)).await? {
                Some(entry) => inode_of(txn, &entry).await?,
                None => None,
            },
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
    directory: &Inode,
    last: &[u8],
) -> Result<(Vec<TrashEntry>, TrashPage), MetaError> {
    let mut entries = trash::list(txn, Name::new(directory.id, last), ENTRIES_MAX).await?;
    let (names, more) = store::dentry::list(txn, directory.id, last, LISTED_MAX).await?;
    let is_hidden = |name: &[u8]| name == SNAPSHOTS && directory.rare.top_of.is_some();
    let directories = names
        .iter()
        .filter(|(name, it)| it.kind == FileKind::Directory && !is_hidden(name));
    let mut directories =
        Vec::from_iter(directories.map(|(name, _)| name.clone()).take(ENTRIES_MAX));
    let ends = [
        entries
            .get(ENTRIES_MAX - 1)
            .map(|it| it.shown.name.as_slice()),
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

#[async_trait]
impl Operation for ListTrash {
    const RECORDED: bool = false;

    async fn run(
        txn: &mut dyn Transaction,
        ctx: &Context<'_>,
        request: &At<TrashRequest>,
    ) -> Result<TrashPage, MetaError> {
        let directory = find(txn, ctx, request.directory, &request.what).await?;
        let (mut entries, mut page) = read(txn, &directory, &request.what.after).await?;
        entries.dedup_by(|older, newer| older.shown.name == newer.shown.name);
        for entry in entries {
            if entry.is_last || inode_of(txn, &entry).await?.is_some() {
                page.entries.push(entry.shown);
            }
        }
        Ok(page)
    }
}

#[async_trait]
impl Operation for EmptyTrash {
    const RECORDED: bool = true;

    async fn run(
        txn: &mut dyn Transaction,
        ctx: &Context<'_>,
        request: &At<TrashRequest>,
    ) -> Result<TrashPage, MetaError> {
        let directory = find(txn, ctx, request.directory, &request.what).await?;
        let (entries, mut page) = read(txn, &directory, &request.what.after).await?;
        let is_full = entries.len() == ENTRIES_MAX;
        for entry in entries {
            let inode = inode_of(txn, &entry).await?;
            if permission::check_remove(
                ctx.identity(),
                &directory,
                inode.as_ref().unwrap_or(&directory),
            )
            .is_ok()
            {
                removal::purge(txn, ctx, &entry).await?;
                page.entries.push(entry.shown);
            }
        }
        if is_full && !page.entries.is_empty() {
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
        request: &At<RestoreTrashRequest>,
    ) -> Result<Restored, MetaError> {
        let RestoreTrashRequest {
            page,
            name,
            since_ns,
        } = &request.what;
        let directory = find(txn, ctx, request.directory, page).await?;
        let mut restored = Restored::default();
        if let Some(name) = name {
            resolve::check_name(name)?;
            let directory = resolve::free_name(txn, ctx.identity(), directory.id, name).await?;
            let entry = trash::last(txn, Name::new(directory.id, name))
                .await?
                .ok_or(MetaError::NotInTrash)?;
            let inode = restorable(txn, ctx, &directory, &entry).await?;
            restore(txn, ctx, &directory, &entry, inode).await?;
            restored.page.entries.push(entry.shown);
            return Ok(restored);
        }
        let mut entries;
        (entries, restored.page) = read(txn, &directory, &page.after).await?;
        entries.dedup_by(|older, newer| older.shown.name == newer.shown.name);
        for entry in entries
            .into_iter()
            .filter(|it| it.shown.removed_ns >= *since_ns)
        {
            let directory =
                resolve::directory(txn, ctx.identity(), directory.id, ReadMode::Serializable)
                    .await?;
            let is_taken =
                store::dentry::load(txn, directory.id, &entry.shown.name, ReadMode::Serializable)
                    .await?
                    .is_some();
            match restorable(txn, ctx, &directory, &entry).await {
                Ok(inode) if !is_taken => restore(txn, ctx, &directory, &entry, inode).await?,
                Ok(_)
                | Err(
                    MetaError::AccessDenied { .. }
                    | MetaError::NotPermitted { .. }
                    | MetaError::NotInTrash
                    | MetaError::OtherLimits,
                ) => {
                    restored.skipped += 1;
                    continue;
                }
                Err(error) => return Err(error),
            }
            restored.page.directories.extend(
                (entry.shown.kind == FileKind::Directory).then(|| entry.shown.name.clone()),
            );
            restored.page.entries.push(entry.shown);
        }
        Ok(restored)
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
    let (own, other) = (
        store::limit::load_member(txn, inode.id).await?.tops,
        store::limit::member(txn, directory).await?.tops,
    );
    if inode.nlink > 0 && (own != other || other.cache.is_some()) {
        return Err(MetaError::OtherLimits);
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
    entry.clear(txn);
    naming::give_name(txn, ctx, inode, directory, &entry.shown.name, Naming::Link)
        .await
        .map(drop)
}

/// Stores an inode of the trash as one that has no name.
fn revive(txn: &mut dyn Transaction, ctx: &Context<'_>, saved: Saved) -> Result<(), MetaError> {
    trash::clear_inode(txn, saved.inode.id);
    let mut inode = saved.unpack(txn);
    inode.set_counted(false);
    inode.flags.set(InodeFlags::HAS_LOCKS, false);
    references::simplify(txn, &mut inode);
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
