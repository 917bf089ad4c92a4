//! A file that was committed without its data, while its mount still tries to store it
//! (protocol DG15). The file has the mark for lost chunks, and a session of that mount which keeps
//! others from writing it.

use async_trait::async_trait;
use kv::{ReadMode, Transaction};
use types::{
    inode::{InodeData, InodeFlags},
    rpc::meta::{RefusedData, RefusedDataRequest},
    version::TruncateVersion,
};

use crate::{
    error::MetaError,
    filesets::limits::counting::{self, Resize},
    operation::{Context, Operation},
    ops::files::close::{self, Ending},
    store::{self, lacking::REFUSED_DATA},
};

#[async_trait]
impl Operation for RefusedData {
    /// A repetition finds no mark, and says that nothing is needed.
    const RECORDED: bool = false;

    async fn run(
        txn: &mut dyn Transaction,
        ctx: &Context<'_>,
        request: &RefusedDataRequest,
    ) -> Result<bool, MetaError> {
        let Some(mut file) = store::inode::load(txn, request.inode, ReadMode::Serializable).await?
        else {
            return Ok(false);
        };
        // The session ends when the mount is silent for long. Others may use the file from then on.
        let is_needed = file.nlink > 0
            && file.kind() == types::inode::FileKind::File
            && store::lacking::is_set(txn, file.id).await?
            && file.truncate_version() == TruncateVersion(0)
            && !file.was_written_by_others(ctx.caller.client, 0);
        if is_needed && !request.is_stored {
            if ctx.session(txn, file.id, REFUSED_DATA).await?.is_none() {
                ctx.store_session(txn, file.id, REFUSED_DATA);
            }
            return Ok(true);
        }
        if is_needed {
            store::lacking::clear(txn, file.id).await?;
            // The end of a lost session has counted the missing data as a hole.
            if let InodeData::File { holes, .. } = &mut file.data
                && file.flags.contains(InodeFlags::UNFINISHED)
            {
                *holes = 0;
                file.flags.set(InodeFlags::UNFINISHED, false);
                counting::resized(txn, ctx, &file, Resize::Report).await?;
            }
            store::inode::store(txn, &file);
        }
        if ctx
            .session(txn, file.id, REFUSED_DATA)
            .await?
            .is_some_and(|it| it.client == ctx.caller.client)
        {
            close::end(txn, ctx, file, REFUSED_DATA, Ending::NothingWritten).await?;
        }
        Ok(false)
    }
}
