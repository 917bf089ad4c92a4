//! What happens to an inode that loses a name: it is counted, kept for the trash or for those who
//! have it open, or removed (protocol N6).

use std::sync::atomic::Ordering;

use kv::Transaction;
use types::{
    dentry::Name,
    id::InodeId,
    inode::{FileKind, Inode},
    rpc::meta::Hold,
    session::FileSession,
};

use crate::filesets::{
    limits::counting,
    removal::{self, Removed, forget, is_special},
};
use crate::{
    error::MetaError,
    operation::Context,
    store::{
        self,
        garbage::{Entry, Garbage},
    },
};

/// Notes that an inode that is not a directory has lost this name. Returns the inode if `hold`
/// keeps it.
pub(crate) async fn drop_link(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    mut inode: Inode,
    name: Name<'_>,
    hold: Option<&Hold>,
    how: Removed,
) -> Result<Option<InodeId>, MetaError> {
    inode.nlink = inode.nlink.saturating_sub(1);
    inode.times.changed(ctx.now_ns);
    counting::unlinked(txn, &mut inode, name).await?;
    if inode.has_filesets() {
        Box::pin(removal::keep_name(txn, ctx, &mut inode, name, how)).await?;
    }
    if inode.nlink > 0 {
        store::inode::store(txn, &inode);
        return Ok(None);
    }
    // The caller may have moved the file elsewhere, without data that a silent client still has.
    // That client must report it (protocol LE12).
    inode.written_by(ctx.caller.client, ctx.now_ns);
    // Only files have sessions, so it is unknown whether another inode is in use.
    let is_file = inode.kind() == FileKind::File;
    let hold = hold.filter(|hold| is_file && hold.inodes.contains(&inode.id));
    if let Some(hold) = hold {
        ctx.store_session(txn, inode.id, hold.session);
    } else if !is_file || !store::session::any(txn, inode.id, None).await? {
        discard(txn, ctx, &inode).await?;
        return Ok(None);
    }
    store::inode::store(txn, &inode);
    Ok(hold.map(|_| inode.id))
}

/// Removes an inode that has no names and no sessions left. The collector removes its chunks.
/// If other clients have the file open, they get sessions that keep it.
pub(crate) async fn discard(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    inode: &Inode,
) -> Result<(), MetaError> {
    let readers = ctx.open_elsewhere.allowed_readers(inode);
    if !readers.is_empty() {
        for (client, id) in readers {
            let session = FileSession {
                id,
                inode: inode.id,
                client,
                opened_ns: ctx.now_ns,
                runs: false,
            };
            store::session::store(txn, &session);
        }
        store::inode::store(txn, inode);
        return Ok(());
    }
    forget(txn, ctx, inode).await?;
    if inode.kind() == FileKind::File && is_special(inode) {
        ctx.open_elsewhere.wants(inode.id);
    } else if let Some(layout) = inode.layout() {
        let entry = Entry {
            queued_ns: ctx.now_ns,
            inode: inode.id,
            garbage: Garbage::Remove,
        };
        store::garbage::store_removed(txn, entry, layout);
        ctx.queued.store(true, Ordering::Relaxed);
    }
    Ok(())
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
    forget(txn, ctx, directory).await?;
    store::directory_times::clear(txn, inode);
    store::subdirectories::clear(txn, inode);
    if directory.data_set == Some(inode) {
        store::data_set::clear(txn, inode);
        store::object::clear_all(txn, inode);
    }
    Ok(())
}
