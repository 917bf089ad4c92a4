//! Replaces the entries of a directory by those of a full clone (protocol CL7). The directory
//! itself stays, with its quota and snapshots.

use kv::{ReadMode, Transaction};
use types::{
    dentry::{NAME_LENGTH_MAX, Name},
    id::InodeId,
    inode::{FileKind, Inode},
};

use crate::{
    error::MetaError,
    ops::{
        Context,
        names::unlink,
        naming::{self, Naming},
        resolve,
    },
    rules::permission,
    store::{
        self,
        filesets::cloning::{self, Cloning, Part},
    },
};

/// How many names one transaction checks, removes or moves.
const NAMES: usize = 128;

/// Checks a page of what a restore is going to replace. `last` is the name after which the page
/// begins.
///
/// # Errors
/// NotRestorable; those of the permissions to remove each name.
pub(super) async fn check(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    top: InodeId,
    last: Name<'_>,
) -> Result<(), MetaError> {
    cloning::set_part(txn, top, Part::Unchecked, last.directory, None);
    let Some(directory) = store::inode::load(txn, last.directory, ReadMode::Snapshot).await? else {
        return Ok(());
    };
    let (names, more) = store::dentry::list(txn, directory.id, last.name, NAMES).await?;
    store::inode::prefetch(txn, names.iter().map(|(_, it)| it.inode)).await?;
    for (name, dentry) in &names {
        let inode = store::inode::require(txn, dentry.inode, ReadMode::Snapshot).await?;
        if inode.is_in_snapshot() {
            continue;
        }
        if let Some(what) = obstacle(txn, &inode).await? {
            let name = String::from_utf8_lossy(name).into_owned();
            return Err(MetaError::NotRestorable {
                name,
                inode: inode.id,
                what,
            });
        }
        // Programs make read-only directories, whose owner could remove them after a chmod.
        let mut writable = directory.clone();
        writable.mode |= 0o700;
        permission::check_remove(ctx.identity(), &writable, &inode)?;
        if inode.kind() == FileKind::Directory {
            cloning::set_part(txn, top, Part::Unchecked, inode.id, Some(b""));
        }
    }
    if more {
        let last = names.last().map_or(last.name, |(name, _)| name);
        cloning::set_part(txn, top, Part::Unchecked, directory.id, Some(last));
    }
    Ok(())
}

/// What a directory is that a snapshot cannot bring back.
async fn obstacle(
    txn: &mut dyn Transaction,
    inode: &Inode,
) -> Result<Option<&'static str>, MetaError> {
    if inode.kind() != FileKind::Directory {
        return Ok(None);
    }
    let tops = store::limit::member(txn, inode).await?.tops;
    let all = [
        (inode.rare.top_of.is_some(), "is a fileset or a clone"),
        (inode.is_top_of_tree(), "is a tree"),
        (inode.data_set.is_some(), "is a data set"),
        (tops.cache == Some(inode.id), "is a cache"),
        (tops.quota == Some(inode.id), "has a quota"),
    ];
    Ok(all
        .into_iter()
        .find(|(holds, _)| *holds)
        .map(|(_, what)| what))
}

/// Removes a name with all below it.
pub(super) async fn remove_entry(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    directory: &Inode,
    name: &[u8],
    inode: Inode,
) -> Result<(), MetaError> {
    if inode.kind() == FileKind::Directory {
        return naming::remove_directory(txn, ctx, directory, name, inode).await;
    }
    naming::remove_name(txn, ctx, directory, name).await?;
    unlink::drop_link(txn, ctx, inode, Name::new(directory.id, name), None)
        .await
        .map(drop)
}

/// One step: first the names go that the clone lacks, and then each of its entries replaces the old
/// one. Returns whether that is done.
pub(super) async fn replace(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    id: InodeId,
    state: &mut Cloning,
) -> Result<bool, MetaError> {
    let mode = ReadMode::Serializable;
    let mut directory = resolve::directory(txn, ctx.identity(), state.parent, mode).await?;
    let clone = store::inode::require(txn, id, mode).await?;
    let last = state.replaced.get_or_insert_default();
    // No name is as high as this one.
    let end = vec![u8::MAX; NAME_LENGTH_MAX + 1];
    if *last != end {
        let (names, more) = store::dentry::list(txn, directory.id, last, NAMES).await?;
        for (name, _) in &names {
            if store::dentry::load(txn, id, name, mode).await?.is_none() {
                make_way(txn, ctx, &directory, name).await?;
            }
        }
        if more {
            names.last().inspect(|(name, _)| last.clone_from(name));
            return Ok(false);
        }
        *last = end;
    }
    let (names, more) = store::dentry::list(txn, id, b"", NAMES).await?;
    for (name, dentry) in &names {
        if make_way(txn, ctx, &directory, name).await? {
            let inode = store::inode::require(txn, dentry.inode, mode).await?;
            naming::remove_name(txn, ctx, &clone, name).await?;
            let naming = Naming::Rename {
                from: &clone,
                name,
                is_exchange: false,
            };
            naming::give_name(txn, ctx, inode, &directory, name, naming).await?;
        } else {
            let inode = store::inode::require(txn, dentry.inode, mode).await?;
            remove_entry(txn, ctx, &clone, name, inode).await?;
        }
    }
    if !more {
        (directory.mode, directory.acls) = (clone.mode, clone.acls.clone());
        directory.times.changed(ctx.now_ns);
        store::inode::store(txn, &directory);
        naming::detach(txn, ctx, clone);
    }
    Ok(!more)
}

/// Removes what has a name. Returns false if it has to stay: it is `.snapshots`, or a cache or the
/// like that was made after the check.
async fn make_way(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    directory: &Inode,
    name: &[u8],
) -> Result<bool, MetaError> {
    let Some(dentry) = store::dentry::load(txn, directory.id, name, ReadMode::Serializable).await?
    else {
        return Ok(true);
    };
    let inode = store::inode::require(txn, dentry.inode, ReadMode::Serializable).await?;
    if inode.is_in_snapshot() || inode.is_protected() || obstacle(txn, &inode).await?.is_some() {
        return Ok(false);
    }
    remove_entry(txn, ctx, directory, name, inode)
        .await
        .map(|()| true)
}
