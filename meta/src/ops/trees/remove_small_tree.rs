//! Removes a directory with everything in it for any user (protocol TR4). The transaction checks
//! each name in the tree as `unlink` and `rmdir` would, so it removes either all of them or none.
//!
//! It closes all directories of the tree, and not only the top. Otherwise another user could still
//! move something into one of them, and the collector would remove that without a check.

use async_trait::async_trait;
use kv::{ReadMode, Transaction};
use types::{
    dentry::Name,
    inode::{FileKind, Inode},
    rpc::meta::{NameRequest, RemoveSmallTree},
};

use super::remove_tree::{self, DIRECTORIES_MAX, NAMES_MAX, list};
use crate::{
    error::MetaError,
    ops::{
        Context, Operation,
        history::view,
        naming,
        resolve::{self, Found},
        snapshots,
    },
    rules::permission::{self, Access, STICKY},
    store::{self, dentry::Named},
};

#[async_trait]
impl Operation for RemoveSmallTree {
    const RECORDED: bool = true;

    fn first_reads(request: &NameRequest) -> Vec<Vec<u8>> {
        resolve::keys(request.parent, &request.name)
    }

    async fn run(
        txn: &mut dyn Transaction,
        ctx: &Context<'_>,
        request: &NameRequest,
    ) -> Result<bool, MetaError> {
        let Found {
            directory: above,
            inode: top,
            ..
        } = remove_tree::find(txn, ctx, request).await?;
        let Some(below) = check_tree(txn, ctx, &top).await? else {
            return Ok(false);
        };
        for (NameRequest { parent, name }, directory) in below {
            let parent = store::inode::require(txn, parent, ReadMode::Serializable).await?;
            store::dentry::set(txn, &parent, &name, None).await?;
            remove_tree::close(txn, ctx, directory, Name::new(parent.id, &name)).await?;
        }
        naming::remove_directory(txn, ctx, &above, &request.name, top).await?;
        Ok(true)
    }
}

/// Directories with their names.
type Directories = Vec<(NameRequest, Inode)>;

/// Checks that the caller may remove everything below `top`, and returns the directories there.
/// `None` if the tree is too large.
async fn check_tree(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    top: &Inode,
) -> Result<Option<Directories>, MetaError> {
    let (mut below, mut unchecked, mut names_left) = (Vec::new(), vec![top.clone()], NAMES_MAX);
    while let Some(directory) = unchecked.pop() {
        snapshots::release_top(txn, ctx, &directory).await?;
        // Its owner could remove whatever it will get, so a clone is not filled for this
        // (protocol CL3).
        if permission::check_owner(ctx.identity(), &directory).is_err() {
            view::check_filled(&directory)?;
        }
        let Some(names) = list(txn, &directory, names_left).await? else {
            return Ok(None);
        };
        names_left -= names.len();
        let found = check_names(txn, ctx, &directory, names).await?;
        unchecked.extend(found.iter().map(|(_, inode)| inode.clone()));
        below.extend(found);
        if below.len() > DIRECTORIES_MAX {
            return Ok(None);
        }
    }
    Ok(Some(below))
}

/// Checks that the caller may list a directory and remove these names from it. Returns the
/// directories among them.
async fn check_names(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    directory: &Inode,
    names: Vec<Named>,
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
        permission::check_remove(ctx.identity(), directory, &inode)?;
        if is_directory {
            let parent = directory.id;
            directories.push((NameRequest { parent, name }, inode));
        }
    }
    Ok(directories)
}
