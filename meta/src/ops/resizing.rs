//! The only way for a request to store another length of a file. So no operation can forget quotas
//! and caches, or that files of data sets cannot change.

use kv::Transaction;
use types::{
    inode::{Inode, InodeData},
    rpc::meta::LengthReport,
};

use crate::operation::Context;
use crate::{
    error::{MetaError, Need},
    filesets::limits::counting,
    rules::{
        length::{self, Verdict},
        permission,
    },
    store,
};

pub(crate) use crate::filesets::limits::counting::Resize;

/// Raises the length of a file to that of a report.
///
/// # Errors
/// TruncateVersionMismatch if the report is from before a truncate; FileTooLarge; InvalidArgument
/// if the inode is no file.
pub(crate) fn take_report(inode: &mut Inode, report: LengthReport) -> Result<(), MetaError> {
    let InodeData::File {
        length,
        truncate_version,
        truncating,
        ..
    } = &mut inode.data
    else {
        return Err(MetaError::InvalidArgument {
            reason: "only files have a length to report",
        });
    };
    if truncating.is_some() {
        return Err(MetaError::Needs(Need::FinishTruncate(inode.id)));
    }
    *length = match length::judge(*length, *truncate_version, report) {
        Verdict::Length(now) => now,
        Verdict::Stale => {
            return Err(MetaError::TruncateVersionMismatch {
                inode: inode.id,
                reported: report.truncate_version,
                current: *truncate_version,
            });
        }
        Verdict::TooLarge => return Err(MetaError::FileTooLarge { length: report.end }),
    };
    Ok(())
}

/// Counts and stores a file whose length or holes may differ from those `before`.
///
/// # Errors
/// OfDataSet; those of caches.
pub(crate) async fn store(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    before: &Inode,
    inode: &Inode,
    why: Resize,
) -> Result<(), MetaError> {
    // Programs that run from a data set have sessions too.
    if why != Resize::Close || inode != before {
        permission::check_mutable(inode)?;
    }
    counting::resized(txn, ctx, inode, why).await?;
    if inode != before {
        store::inode::store(txn, inode);
    }
    Ok(())
}
