//! rmdir: removes an empty directory. This conflicts with every transaction that creates a name in
//! the directory: that one reads the directory's inode, which is cleared here, and writes a name in
//! the range that is read here.

use async_trait::async_trait;
use kv::Transaction;
use types::{
    dentry::Name,
    inode::{FileKind, Inode},
    lease::Fact,
    rpc::meta::{ChangedNames, NameRequest, Rmdir},
};

use crate::{
    error::MetaError,
    filesets::{
        removal::{self, Removed},
        snapshots, view,
    },
    ops::{Context, Operation, naming, resolve, seen_change},
    rules::permission,
    store,
};

#[async_trait]
impl Operation for Rmdir {
    const RECORDED: bool = true;

    fn first_reads(request: &NameRequest) -> Vec<Vec<u8>> {
        resolve::keys_to_change(request.parent, &request.name)
    }

    fn seen(request: &NameRequest, changed: &ChangedNames) -> Vec<Fact> {
        seen_change(&[Name::new(request.parent, &request.name)], changed)
    }

    async fn run(
        txn: &mut dyn Transaction,
        ctx: &Context<'_>,
        request: &NameRequest,
    ) -> Result<ChangedNames, MetaError> {
        let NameRequest { parent, name } = request;
        let found = resolve::existing_name(txn, ctx.identity(), *parent, name).await?;
        let inode = found.inode.id;
        permission::check_remove_empty(ctx.identity(), &found.directory, &found.inode)?;
        if found.inode.kind() != FileKind::Directory {
            return Err(MetaError::NotDirectory { inode });
        }
        remove_named(
            txn,
            ctx,
            found.inode,
            Name::new(*parent, name),
            Removed::Plain,
        )
        .await?;
        naming::remove_name(txn, ctx, &found.directory, name).await?;
        Ok(ChangedNames {
            directories: vec![store::merge_content(txn, found.directory).await?],
            inodes: vec![inode],
            held: None,
        })
    }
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
        Box::pin(snapshots::release_top(txn, ctx, &directory)).await?;
        directory.nlink = 0;
        Box::pin(removal::keep_name(txn, ctx, &mut directory, name, how)).await?;
    }
    store::subdirectories::count(txn, name.directory, -1);
    remove_empty(txn, ctx, &directory).await
}

/// Removes a directory's inode if the directory is empty.
pub(crate) async fn remove_empty(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    directory: &Inode,
) -> Result<(), MetaError> {
    let inode = directory.id;
    if !store::dentry::is_empty(txn, inode).await? {
        return Err(MetaError::NotEmpty { inode });
    }
    removal::forget(txn, ctx, directory).await?;
    store::directory_times::clear(txn, inode);
    store::subdirectories::clear(txn, inode);
    if directory.data_set == Some(inode) {
        store::data_set::clear(txn, inode);
        store::object::clear_all(txn, inode);
    }
    Ok(())
}
