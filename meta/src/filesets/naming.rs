//! The only way to give an inode a name. So no operation can forget quotas and caches, or that
//! files of data sets cannot change.

pub(crate) mod unlinking;

use kv::Transaction;
use types::{
    dentry::{Dentry, Name},
    id::InodeId,
    inode::{FileKind, Inode, InodeData, InodeFlags},
};

use crate::{
    error::MetaError,
    filesets::{
        limits::counting,
        membership, policies,
        removal::{self, Removed},
    },
    operation::Context,
    rules::{permission, permission::Ownership},
    store::{self, filesets::tasks::Task, garbage::Garbage},
};

/// The most names of an inode, as in ext4. A quota counts inodes, so this bounds the names in it.
/// An inode of release 0.3.0 can have more, and then only gets no further ones.
pub const NLINK_MAX: u32 = 65_000;

/// How an inode gets a name.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Naming<'a> {
    /// It is not stored yet. With an empty name, it only belongs to the directory (O_TMPFILE).
    Create,
    /// Like `Create`, outside of caches. The caller checks the quota.
    Restore,
    /// It keeps the names that it has.
    Link,
    /// It had another name, which the caller removes or uses again.
    Rename {
        from: &'a Inode,
        name: &'a [u8],
        /// Then it must stay in its quota, because the operation would need permits of two.
        is_exchange: bool,
    },
}

/// Gives an inode a name, stores it, and returns it. The caller has checked the permissions of the
/// user, and that the name is free.
///
/// # Errors
/// OfDataSet, NeedsCopy; NotPermitted if the inode is protected; LinkLimit; those of quotas and
/// caches.
pub(crate) async fn give_name(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    mut inode: Inode,
    directory: &Inode,
    name: &[u8],
    naming: Naming<'_>,
) -> Result<Inode, MetaError> {
    if !matches!(naming, Naming::Create) {
        permission::check_copied(&inode)?;
        permission::check_unprotected(&inode)?;
        inode.times.changed(ctx.shown_ns());
    }
    match naming {
        Naming::Create | Naming::Restore => {
            store::server::counters::count(txn, ctx.node, 1);
            if inode.kind() == FileKind::Directory {
                store::subdirectories::count(txn, directory.id, 1);
            }
        }
        Naming::Link if inode.nlink >= NLINK_MAX => {
            return Err(MetaError::LinkLimit { inode: inode.id });
        }
        Naming::Link => {
            inode.nlink += 1;
            // It comes from the trash, or is a full clone.
            if inode.kind() == FileKind::Directory {
                store::subdirectories::count(txn, directory.id, 1);
            }
        }
        Naming::Rename { .. } => move_directory(txn, &mut inode, directory.id),
    }
    store::inode::store(txn, &inode);
    if !name.is_empty() {
        store::dentry::set(txn, directory, name, Some(&dentry_of(&inode))).await?;
        store::directory_times::raise(txn, directory.id, ctx.shown_ns());
    }
    match naming {
        Naming::Restore => counting::adopt(txn, &mut inode, directory).await?,
        Naming::Create | Naming::Link => {
            let name = Some(name).filter(|name| !name.is_empty());
            counting::enter(txn, ctx, &mut inode, directory, name).await?;
        }
        Naming::Rename {
            from,
            name: old,
            is_exchange,
        } => {
            if [&inode, from, directory]
                .into_iter()
                .any(|it| it.is_counted() || it.is_replaceable())
            {
                let way = [(from, old), (directory, name)];
                counting::moved(txn, ctx, &mut inode, is_exchange, way).await?;
            }
        }
    }
    let from = match naming {
        // It has inherited its filesets.
        Naming::Create | Naming::Restore => return Ok(inode),
        Naming::Link => None,
        Naming::Rename { from, .. } => Some(from),
    };
    if inode.flags.contains(InodeFlags::HAS_POLICIES) && from.is_none_or(|it| it.id != directory.id)
    {
        Box::pin(policies::follow(
            txn,
            ctx,
            &inode,
            from.unwrap_or(directory).id,
        ))
        .await?;
    }
    if inode.has_filesets() || directory.has_filesets() {
        Box::pin(membership::follow(txn, ctx, &mut inode, directory, from)).await?;
    }
    Ok(inode)
}

/// Gives a name to a file or directory of a data set, which counts for no quota and no cache.
pub(crate) fn give_imported_name(
    txn: &mut dyn Transaction,
    inode: &Inode,
    parent: InodeId,
    name: &str,
) {
    assert!(inode.data_set.is_some());
    store::inode::store(txn, inode);
    store::dentry::store_unsaved(txn, parent, name.as_bytes(), &dentry_of(inode));
}

/// Removes a name. The caller looks after its inode.
pub(crate) async fn remove_name(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    directory: &Inode,
    name: &[u8],
) -> Result<(), MetaError> {
    store::directory_times::raise(txn, directory.id, ctx.shown_ns());
    store::dentry::set(txn, directory, name, None).await
}

/// Removes the name of a directory, and leaves its content to the collector.
pub(crate) async fn remove_directory(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    parent: &Inode,
    name: &[u8],
    mut directory: Inode,
) -> Result<(), MetaError> {
    remove_name(txn, ctx, parent, name).await?;
    store::subdirectories::count(txn, parent.id, -1);
    directory.nlink = 0;
    removal::keep_name(
        txn,
        ctx,
        &mut directory,
        Name::new(parent.id, name),
        Removed::Plain,
    )
    .await?;
    detach(txn, ctx, directory);
    Ok(())
}

/// Closes a directory that has no name any more, and queues it for the collector.
pub(crate) fn detach(txn: &mut dyn Transaction, ctx: &Context<'_>, mut directory: Inode) {
    directory.nlink = 0;
    store::inode::store(txn, &directory);
    match directory.rare.snapshot {
        Some(_) => ctx.add_task(txn, Task::EndSnapshot(directory.id)),
        None => ctx.queue(txn, directory.id, Garbage::Tree),
    }
}

/// Replaces the name of a directory that a cache is about to remove. The cache itself keeps count.
pub(crate) fn hide(
    txn: &mut dyn Transaction,
    parent: InodeId,
    name: &[u8],
    hidden: &[u8],
    dentry: &Dentry,
) {
    store::dentry::clear_unsaved(txn, parent, name);
    store::dentry::store_unsaved(txn, parent, hidden, dentry);
}

fn move_directory(txn: &mut dyn Transaction, inode: &mut Inode, to: InodeId) {
    if let InodeData::Directory { parent, .. } = &mut inode.data
        && *parent != to
    {
        store::subdirectories::count(txn, std::mem::replace(parent, to), -1);
        store::subdirectories::count(txn, to, 1);
    }
}

fn dentry_of(inode: &Inode) -> Dentry {
    Dentry {
        inode: inode.id,
        kind: inode.kind(),
    }
}

/// An inode that has one name.
pub(crate) fn new_inode(ctx: &Context<'_>, owner: Ownership, data: InodeData) -> Inode {
    owner.into_inode(ctx.fresh, ctx.shown_ns(), data)
}
