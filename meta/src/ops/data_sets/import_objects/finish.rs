//! The end of a listing: the directory of a new data set appears, or files whose objects have vanished are removed.

use kv::{ReadMode, Transaction};
use types::{
    data_set::{DataSet, DataSetState},
    inode::FileKind,
};

use crate::{
    error::MetaError,
    ops::{Context, naming},
    store,
};

/// If more than this part of the objects has vanished, no file is removed: the bucket may be damaged or the wrong one.
const VANISHED_PART: u64 = 10;

/// Decides what follows after the last page.
pub(super) async fn finish(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    set: &mut DataSet,
) -> Result<(), MetaError> {
    set.state = match set.state {
        DataSetState::Listing => match publish(txn, ctx, set).await? {
            Ok(()) => {
                set.is_named = true;
                DataSetState::Ready
            }
            Err(reason) => {
                set.failure = Some(reason);
                return Ok(());
            }
        },
        DataSetState::Refreshing { applies, force } if applies && set.listing.vanished > 0 => {
            let (vanished, files) = (set.listing.vanished, set.files);
            match force || vanished * VANISHED_PART <= files {
                true => DataSetState::Pruning,
                false => {
                    store::object::clear_gone(txn, set.directory);
                    set.failure = Some(format!(
                        "{vanished} of {files} objects have vanished from the bucket, so no file was removed; if this is \
                         right, run `penstock admin dataset refresh --force`"
                    ));
                    DataSetState::Ready
                }
            }
        }
        _ => DataSetState::Ready,
    };
    set.listing.ended_ns = ctx.now_ns;
    Ok(())
}

/// Gives the directory its name, so that programs see it. Returns why this is impossible.
async fn publish(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    set: &DataSet,
) -> Result<Result<(), String>, MetaError> {
    let mode = ReadMode::Serializable;
    let above = store::inode::load(txn, set.parent, mode).await?;
    let is_there =
        above.is_some_and(|above| above.kind() == FileKind::Directory && above.nlink > 0);
    if !is_there {
        return Ok(Err(format!(
            "the directory above {} was removed meanwhile; remove the data set and add it again",
            set.path
        )));
    }
    let name = set.name().as_bytes();
    if store::dentry::load(txn, set.parent, name, mode)
        .await?
        .is_some()
    {
        return Ok(Err(format!(
            "something else has been created at {} meanwhile; rename that, and the data set will appear",
            set.path
        )));
    }
    let mut directory = store::inode::require(txn, set.directory, mode).await?;
    directory.nlink = 1;
    directory.times.changed(ctx.now_ns);
    naming::give_imported_name(txn, ctx, &directory, set.parent, set.name());
    store::subdirectories::count(txn, set.parent, 1);
    Ok(Ok(()))
}
