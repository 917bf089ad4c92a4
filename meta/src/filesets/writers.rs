//! Keeps the files in `WORK` whose top layer may still be written (protocol SN2).
//!
//! Invariant: a file that has a name and `is_busy` has an entry in each of its filesets. So a
//! snapshot that finds none can freeze top layers later, without asking a chain.

use kv::Transaction;
use types::inode::{FileKind, Inode};

use crate::{
    error::{MetaError, Need},
    operation::Context,
    store::{
        self,
        filesets::{
            fileset,
            work::{self, Work},
        },
    },
};

/// Enters a file that the operation makes busy.
///
/// # Errors
/// `Need::PauseEnd` while a snapshot of one of its filesets is being taken.
pub(crate) async fn enter(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    file: &Inode,
) -> Result<(), MetaError> {
    if !file.has_filesets() || file.nlink == 0 {
        return Ok(());
    }
    for (id, fileset) in fileset::load_all(txn, file.filesets()).await? {
        if fileset.is_paused(ctx.now_ns) && ctx.deferred_ns.is_none() {
            return Err(MetaError::Needs(Need::PauseEnd));
        }
        work::store(txn, id, Work::Freeze, file.id, b"");
    }
    Ok(())
}

/// Adds or removes the entries of a file, as it is now. This never waits for a pause.
pub(crate) async fn update(txn: &mut dyn Transaction, file: &Inode) -> Result<(), MetaError> {
    if !file.has_filesets() || file.kind() != FileKind::File {
        return Ok(());
    }
    let filesets = file.filesets();
    if file.nlink > 0 && store::session::is_busy(txn, file).await? {
        for (id, _) in fileset::load_all(txn, filesets).await? {
            work::store(txn, id, Work::Freeze, file.id, b"");
        }
    } else {
        filesets
            .iter()
            .for_each(|&id| work::clear(txn, id, Work::Freeze, file.id));
    }
    Ok(())
}
