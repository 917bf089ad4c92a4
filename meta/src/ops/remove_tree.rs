//! Removes a directory with everything in it (protocol N6). One transaction detaches the directory. The collector
//! removes the content afterwards with `empty`, some names at a time.
//!
//! A directory without a name is closed: names in it can be neither found, created nor moved (`resolve::directory`). So
//! its content can only get less.

use async_trait::async_trait;
use kv::{ReadMode, Transaction};
use types::{
    id::InodeId,
    inode::{FileKind, Inode},
    rpc::meta::{NameRequest, RemoveTree},
};

use super::{Context, Operation, rmdir, unlink};
use crate::{
    error::MetaError,
    permission, resolve,
    store::{self, garbage::Garbage},
};

/// How many names one transaction removes.
const NAMES: usize = 128;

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
        if ctx.identity().uid != 0 {
            return Err(MetaError::NotPermitted {
                reason: "only the superuser can remove a whole tree, because permissions inside it are not checked",
            });
        }
        let top = find(txn, ctx, request).await?;
        remove(txn, ctx, request, top);
        Ok(())
    }
}

/// The directory with this name, if the caller may remove the name.
pub(super) async fn find(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    NameRequest { parent, name }: &NameRequest,
) -> Result<Inode, MetaError> {
    let found = resolve::existing_name(txn, ctx.identity(), *parent, name).await?;
    if found.inode.kind() != FileKind::Directory {
        let inode = found.inode.id;
        return Err(MetaError::NotDirectory { inode });
    }
    permission::check_remove(ctx.identity(), &found.directory, &found.inode)?;
    Ok(found.inode)
}

/// Removes the name of a directory, and leaves its content to the collector.
pub(super) fn remove(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    NameRequest { parent, name }: &NameRequest,
    directory: Inode,
) {
    store::dentry::clear(txn, *parent, name);
    store::directory_times::raise(txn, *parent, ctx.now_ns);
    store::subdirectories::count(txn, *parent, -1);
    detach(txn, ctx, directory);
}

/// Closes a directory that has no name any more, and queues it for the collector.
pub(super) fn detach(txn: &mut dyn Transaction, ctx: &Context<'_>, mut directory: Inode) {
    directory.nlink = 0;
    store::inode::store(txn, &directory);
    ctx.queue(txn, directory.id, Garbage::Tree);
}

/// Removes some names from a closed directory, and the directory itself when it is empty. Returns whether it is gone.
pub async fn empty(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    directory: InodeId,
) -> Result<bool, MetaError> {
    let mode = ReadMode::Serializable;
    let Some(closed) = store::inode::load(txn, directory, mode).await? else {
        return Ok(true);
    };
    if closed.nlink > 0 {
        return Err(MetaError::InvalidArgument {
            reason: "a directory was queued for removal, but still has a name",
        });
    }
    let (names, _more) = store::dentry::list(txn, directory, b"", NAMES).await?;
    if names.is_empty() {
        rmdir::remove_empty(txn, &closed).await?;
        return Ok(true);
    }
    let inodes = names.iter().map(|(_, dentry)| dentry.inode);
    store::inode::prefetch(txn, inodes).await?;
    for (name, dentry) in names {
        store::dentry::clear(txn, directory, &name);
        match store::inode::load(txn, dentry.inode, mode).await? {
            Some(inode) if inode.kind() == FileKind::Directory => detach(txn, ctx, inode),
            Some(inode) => {
                let _held = unlink::drop_link(txn, ctx, inode, None).await?;
            }
            None => {}
        }
    }
    Ok(false)
}
