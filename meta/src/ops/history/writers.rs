//! Keeps the files in `WORK` whose top layer may still be written (protocol SN2).
//!
//! Invariant: a file that has a name and `is_busy` has an entry in each of its filesets. So a
//! snapshot that finds none can freeze top layers later, without asking a chain.

use kv::{ReadMode, Transaction};
use types::{
    id::InodeId,
    inode::{FileKind, Inode, InodeData, InodeFlags},
};

use crate::{
    error::{MetaError, Need},
    ops::Context,
    store::{
        self,
        filesets::{
            fileset,
            work::{self, Work},
        },
    },
};

/// Whether the chunks or the length of a file may change without a request that stores an entry.
pub(crate) async fn is_busy(txn: &mut dyn Transaction, file: &Inode) -> Result<bool, MetaError> {
    if matches!(
        file.data,
        InodeData::File {
            truncating: Some(_),
            ..
        }
    ) {
        return Ok(true);
    }
    Ok(file.stack().top.is_some()
        && (file.flags.contains(InodeFlags::MAY_BE_WRITTEN) || has_writer(txn, file.id).await?))
}

/// Whether a client has the file open for writing. Conflicts when a session begins or ends.
pub(crate) async fn has_writer(
    txn: &mut dyn Transaction,
    file: InodeId,
) -> Result<bool, MetaError> {
    let sessions = store::session::list(txn, file, ReadMode::Serializable).await?;
    Ok(sessions.iter().any(|session| !session.runs))
}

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
        if fileset.is_paused(ctx.now_ns) {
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
    if file.nlink > 0 && is_busy(txn, file).await? {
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
