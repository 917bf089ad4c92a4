//! The only way to give an inode a name. So no operation can forget quotas and caches, or that files of data sets cannot change.

use kv::Transaction;
use types::{
    dentry::Dentry,
    id::InodeId,
    inode::{FileKind, Inode, InodeData},
};

use super::{Context, counting};
use crate::{error::MetaError, rules::permission, store};

/// The most names of an inode: the largest number that every stat(2) can show as a signed value.
pub const NLINK_MAX: u32 = i32::MAX as u32;

/// How an inode gets a name.
#[derive(Clone, Copy, Debug)]
pub(super) enum Naming<'a> {
    /// It is not stored yet. With an empty name, it only belongs to the directory (O_TMPFILE).
    Create,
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

/// Gives an inode a name, stores it, and returns it. The caller has checked the permissions of the user, and that the name is free.
///
/// # Errors
/// OfDataSet, NeedsCopy; NotPermitted if the inode is protected; LinkLimit; those of quotas and caches.
pub(super) async fn give_name(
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
        inode.times.changed(ctx.now_ns);
    }
    match naming {
        Naming::Create => {
            store::server::counters::count(txn, ctx.node, 1);
            if inode.kind() == FileKind::Directory {
                store::subdirectories::count(txn, directory.id, 1);
            }
        }
        Naming::Link if inode.nlink >= NLINK_MAX => {
            return Err(MetaError::LinkLimit { inode: inode.id });
        }
        Naming::Link => inode.nlink += 1,
        Naming::Rename { .. } => move_directory(txn, &mut inode, directory.id),
    }
    match name.is_empty() {
        true => store::inode::store(txn, &inode),
        false => write(txn, ctx, &inode, directory.id, name),
    }
    match naming {
        Naming::Create | Naming::Link => {
            let name = Some(name).filter(|name| !name.is_empty());
            counting::enter(txn, ctx, &mut inode, directory, name).await?;
        }
        Naming::Rename {
            from,
            name: old,
            is_exchange,
        } => {
            if [&inode, from, directory].into_iter().any(Inode::is_counted) {
                let way = [(from, old), (directory, name)];
                counting::moved(txn, ctx, &mut inode, is_exchange, way).await?;
            }
        }
    }
    Ok(inode)
}

/// The same for a file or directory of a data set, which counts for no quota and no cache.
pub(super) fn give_imported_name(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    inode: &Inode,
    parent: InodeId,
    name: &str,
) {
    debug_assert!(inode.data_set.is_some());
    write(txn, ctx, inode, parent, name.as_bytes());
}

/// Replaces the name of a directory that a cache is about to remove. The cache itself keeps count.
pub(super) fn hide(
    txn: &mut dyn Transaction,
    parent: InodeId,
    name: &[u8],
    hidden: &[u8],
    dentry: &Dentry,
) {
    store::dentry::clear(txn, parent, name);
    store::dentry::store(txn, parent, hidden, dentry);
}

fn move_directory(txn: &mut dyn Transaction, inode: &mut Inode, to: InodeId) {
    if let InodeData::Directory { parent, .. } = &mut inode.data
        && *parent != to
    {
        store::subdirectories::count(txn, std::mem::replace(parent, to), -1);
        store::subdirectories::count(txn, to, 1);
    }
}

fn write(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    inode: &Inode,
    parent: InodeId,
    name: &[u8],
) {
    let dentry = Dentry {
        inode: inode.id,
        kind: inode.kind(),
    };
    store::inode::store(txn, inode);
    store::dentry::store(txn, parent, name, &dentry);
    store::directory_times::raise(txn, parent, ctx.now_ns);
}
