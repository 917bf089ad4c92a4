//! Removes a directory with everything in it (protocol N6). One transaction detaches the directory.
//! The collector removes the content afterwards with `empty`, some names at a time.
//!
//! A directory without a name is closed: names in it can be neither found, created nor moved
//! (`resolve::directory`). So its content can only get less.

use async_trait::async_trait;
use kv::{ReadMode, Transaction};
use types::{
    dentry::Name,
    id::InodeId,
    inode::{FileKind, Inode},
    rpc::meta::{NameRequest, RemoveTree},
};

use crate::{
    error::MetaError,
    filesets::{
        naming::{self, unlinking},
        removal::{self, Removed},
        snapshots,
    },
    operation::{Context, Operation, batch},
    resolve::{self, Found, view},
    rules::permission::{self, Access, STICKY},
    store::{self, dentry::Named},
};

/// How many names one transaction removes.
const NAMES: usize = 128;
/// The most names that one transaction checks. A checkpoint of a thousand ranks with four files
/// each has fewer.
pub const NAMES_MAX: usize = 4096;
/// The most directories below the top.
pub const DIRECTORIES_MAX: usize = 256;

#[async_trait]
impl Operation for RemoveTree {
    const RECORDED: bool = true;

    fn first_reads(request: &NameRequest) -> Vec<Vec<u8>> {
        resolve::keys(request.parent, &request.name)
    }

    async fn run(
        txn: &mut dyn Transaction,
        ctx: &Context<'_>,
        request: &NameRequest,
    ) -> Result<(), MetaError> {
        if !ctx.identity().is_root() {
            return Err(MetaError::NotPermitted {
                reason: "only the superuser can remove a whole tree, because permissions inside it are not checked",
            });
        }
        let Found {
            directory,
            inode: top,
            ..
        } = find(txn, ctx, request).await?;
        // Nothing below may be immutable or append-only (protocol N10).
        if store::protected::any(txn).await?
            && check_tree(txn, ctx, &top, Checks::Flags).await?.is_none()
        {
            return Err(MetaError::NotPermitted {
                reason: "the file system has immutable or append-only files, and this tree is too large to be searched for them; remove it with `rm -r`",
            });
        }
        naming::remove_directory(txn, ctx, &directory, &request.name, top).await
    }
}

/// The directory with this name, if the caller may remove the name.
pub(crate) async fn find(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    NameRequest { parent, name }: &NameRequest,
) -> Result<Found, MetaError> {
    let found = resolve::existing_name(txn, ctx.identity(), *parent, name).await?;
    if found.inode.kind() != FileKind::Directory {
        let inode = found.inode.id;
        return Err(MetaError::NotDirectory { inode });
    }
    permission::check_remove(ctx.identity(), &found.directory, &found.inode)?;
    Ok(found)
}

/// What has to allow the removal of each name of a tree.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Checks {
    /// Only the flags of its inode.
    Flags,
    /// All that `unlink` and `rmdir` check.
    Rights,
}

/// Directories with their names.
type Directories = Vec<(NameRequest, Inode)>;

/// Checks that the caller may remove everything below `top`, and returns the directories there.
/// `None` if the tree is too large.
pub(super) async fn check_tree(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    top: &Inode,
    checks: Checks,
) -> Result<Option<Directories>, MetaError> {
    let (mut below, mut level, mut names_left) = (Vec::new(), vec![top.clone()], NAMES_MAX);
    while !level.is_empty() {
        if txn.is_remote() {
            let (fork, limit) = (&ctx.fork(), NAMES.max(names_left / level.len()));
            kv::rehearse(txn, &level, |txn, it| {
                Box::pin(check_directory(txn, fork, it, checks, limit))
            })
            .await;
        }
        for directory in std::mem::take(&mut level) {
            let Some((names, found)) =
                check_directory(txn, ctx, &directory, checks, names_left).await?
            else {
                return Ok(None);
            };
            names_left -= names;
            level.extend(found.iter().map(|(_, inode)| inode.clone()));
            below.extend(found);
            if below.len() > DIRECTORIES_MAX {
                return Ok(None);
            }
        }
    }
    Ok(Some(below))
}

/// Returns the number of its names, and the directories among them. `None` above `limit` names.
async fn check_directory(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    directory: &Inode,
    checks: Checks,
    limit: usize,
) -> Result<Option<(usize, Directories)>, MetaError> {
    if checks == Checks::Rights {
        snapshots::release_top(txn, ctx, directory).await?;
    }
    // Its owner could remove whatever it will get, so a clone is not filled for this
    // (protocol CL3).
    if permission::check_owner(ctx.identity(), directory).is_err() {
        view::check_filled(directory)?;
    }
    let Some(names) = list(txn, directory, limit).await? else {
        return Ok(None);
    };
    Ok(Some((
        names.len(),
        check_names(txn, ctx, directory, names, checks).await?,
    )))
}

/// Checks that the caller may list a directory and remove these names from it. Returns the
/// directories among them.
async fn check_names(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    directory: &Inode,
    names: Vec<Named>,
    checks: Checks,
) -> Result<Directories, MetaError> {
    let mut directories = Vec::new();
    if !names.is_empty() {
        permission::check(ctx.identity(), directory, Access::READ)?;
        permission::check(ctx.identity(), directory, Access::SEARCH)?;
        store::inode::prefetch(txn, names.iter().map(|(_, dentry)| dentry.inode)).await?;
    }
    for (name, dentry) in names {
        let is_directory = dentry.kind == FileKind::Directory;
        // The owner of a file matters only with the sticky bit. Otherwise a file that is being
        // written causes no conflict.
        let mode = if is_directory || directory.mode & STICKY != 0 {
            ReadMode::Serializable
        } else {
            ReadMode::Snapshot
        };
        let inode = store::inode::require(txn, dentry.inode, mode).await?;
        match checks {
            Checks::Flags => permission::check_unprotected(&inode)?,
            Checks::Rights => permission::check_remove(ctx.identity(), directory, &inode)?,
        }
        if is_directory {
            let parent = directory.id;
            directories.push((NameRequest { parent, name }, inode));
        }
    }
    Ok(directories)
}

/// All names of a directory, or `None` if there are more than `limit`. Conflicts when a name
/// changes meanwhile.
async fn list(
    txn: &mut dyn Transaction,
    directory: &Inode,
    limit: usize,
) -> Result<Option<Vec<Named>>, MetaError> {
    let mut names: Vec<Named> = Vec::new();
    loop {
        let after = names.last().map_or(&[][..], |(name, _)| name);
        // A rehearsal helps only if it has asked for the same first page.
        let wanted = if names.is_empty() {
            NAMES
        } else {
            limit + 1 - names.len()
        };
        let (page, more) = store::dentry::list(txn, directory.id, after, wanted).await?;
        names.extend(page);
        if names.len() > limit {
            return Ok(None);
        }
        if !more {
            txn.add_read_conflict(store::dentry::range(directory.id));
            return Ok(Some(names));
        }
    }
}

/// Removes some names from a closed directory, and the directory itself when it is empty. Returns
/// the name `after` which the next call continues, or `None` when the directory is gone.
pub async fn empty(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    directory: InodeId,
    after: Vec<u8>,
) -> Result<Option<Vec<u8>>, MetaError> {
    let mode = ReadMode::Serializable;
    let Some(closed) = store::inode::load(txn, directory, mode).await? else {
        return Ok(None);
    };
    if closed.nlink > 0 {
        // It has come back from the trash.
        return Ok(None);
    }
    let count = txn.batch_size(NAMES);
    let (names, _more) = store::dentry::list(txn, directory, &after, count).await?;
    // It may have been open in between, so the last look is at all of it.
    if names.is_empty() && after.is_empty() {
        unlinking::remove_empty(txn, ctx, &closed).await?;
        return Ok(None);
    }
    let closed = &closed;
    let removed = batch::each(txn, ctx, &names, |txn, ctx, named| {
        Box::pin(remove_name(txn, ctx, closed, named))
    })
    .await?;
    Ok(Some(
        names[..removed.len()]
            .last()
            .map(|(name, _)| name.clone())
            .unwrap_or_default(),
    ))
}

async fn remove_name(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    directory: &Inode,
    (name, dentry): &Named,
) -> Result<(), MetaError> {
    store::dentry::set(txn, directory, name, None).await?;
    let name = Name::new(directory.id, name);
    match store::inode::load(txn, dentry.inode, ReadMode::Serializable).await? {
        Some(inode) if inode.kind() == FileKind::Directory => close(txn, ctx, inode, name).await,
        Some(inode) => unlinking::drop_link(txn, ctx, inode, name, None, Removed::Plain)
            .await
            .map(drop),
        None => Ok(()),
    }
}

/// Closes a directory that has lost its name in a closed one.
pub(super) async fn close(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    mut directory: Inode,
    name: Name<'_>,
) -> Result<(), MetaError> {
    directory.nlink = 0;
    removal::keep_name(txn, ctx, &mut directory, name, Removed::Plain).await?;
    naming::detach(txn, ctx, directory);
    Ok(())
}
