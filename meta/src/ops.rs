//! The operations on names, attributes and files: one file and one serializable transaction for
//! each (protocol N1). `operation` has what they share with those of `filesets`.

pub mod acl;
pub mod attributes;
pub mod backups;
pub mod data_sets;
pub mod files;
pub mod locks;
pub mod names;
mod resizing;
pub mod stat_fs;
pub mod trees;

use kv::Transaction;
use types::{
    dentry::Name,
    id::InodeId,
    inode::{Inode, InodeData},
    lease::Fact,
    rpc::meta::{ChangedNames, NewName},
};

use crate::{
    error::MetaError,
    filesets::naming::{self, Naming},
    operation::Context,
    store,
};

/// Refuses the requests of operators and movers if they come from others.
fn check_superuser(ctx: &Context<'_>) -> Result<(), MetaError> {
    if ctx.identity().is_root() {
        return Ok(());
    }
    Err(MetaError::NotPermitted {
        reason: "only the superuser can manage data sets",
    })
}

/// What a response says that consists of an inode under a name, and of its directory.
fn seen_name(parent: InodeId, name: &[u8], inodes: &[&Inode]) -> Vec<Fact> {
    let mut seen = Vec::with_capacity(4);
    seen.push(Fact::Name(parent, name.to_vec()));
    seen.extend(inodes.iter().map(|inode| Fact::attributes(inode)));
    seen
}

/// What the response to a change of names says: what these names lead to now, and the attributes of
/// their directories.
fn seen_change(names: &[Name<'_>], changed: &ChangedNames) -> Vec<Fact> {
    let names = names.iter().map(
        |Name {
             directory: parent,
             name,
         }| Fact::Name(*parent, name.to_vec()),
    );
    let directories = changed.directories.iter();
    names.chain(directories.map(Fact::attributes)).collect()
}

/// Gives an inode a name in `directory`, and returns both. The operation has read
/// `resolve::keys_to_change`.
async fn new_name(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    inode: Inode,
    directory: Inode,
    name: &[u8],
    naming: Naming<'_>,
) -> Result<NewName, MetaError> {
    let inode = naming::give_name(txn, ctx, inode, &directory, name, naming).await?;
    let directory = changed_directory(txn, ctx, directory).await?;
    Ok(NewName { inode, directory })
}

/// The directory for the reply to a change of its names. A deferred change has no reply.
async fn changed_directory(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    directory: Inode,
) -> Result<Inode, MetaError> {
    match ctx.deferred_ns {
        Some(_) => Ok(directory),
        None => store::merge_content(txn, directory).await,
    }
}

/// The inode as clients see it: a directory gets the times and the link count that its content
/// determines. A truncate that has not finished is hidden.
pub(crate) async fn shown(txn: &mut dyn Transaction, inode: Inode) -> Result<Inode, MetaError> {
    let mut inode = store::with_content(txn, inode).await?;

    if let InodeData::File { truncating, .. } = &mut inode.data {
        *truncating = None;
    }
    Ok(inode)
}
