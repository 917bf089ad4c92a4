//! accept_loss: allows reading a file that has lost chunks. They count as holes from now on, and
//! read as zeros (protocol DU10).

use async_trait::async_trait;
use kv::{ReadMode, Transaction};
use types::{
    inode::{FileKind, Inode, InodeFlags},
    rpc::meta::{AcceptLoss, InodeRequest},
};

use crate::{
    error::MetaError,
    operation::{Context, Operation},
    ops::{
        files::close::{Count, content_of, take_asked},
        resizing::{self, Resize},
        shown,
    },
    store,
};

#[async_trait]
impl Operation for AcceptLoss {
    const RECORDED: bool = false;

    async fn run(
        txn: &mut dyn Transaction,
        ctx: &Context<'_>,
        request: &InodeRequest,
    ) -> Result<Inode, MetaError> {
        if !ctx.identity().is_root() {
            return Err(MetaError::NotPermitted {
                reason: "only the superuser can accept that a file has lost data",
            });
        }
        let mut inode = store::inode::require(txn, request.inode, ReadMode::Serializable).await?;
        if inode.kind() != FileKind::File {
            return Err(MetaError::InvalidArgument {
                reason: "only files can lose data",
            });
        }
        store::lacking::clear(txn, inode.id).await?;
        // Missing chunks of a data set are fetched.
        if inode.data_set.is_none() {
            let is_written = store::session::any(txn, inode.id, None).await?;
            let count = if is_written {
                Count::Estimate
            } else {
                Count::Final(content_of(&inode))
            };
            let before = inode.clone();
            inode.flags.set(InodeFlags::HOLES_KNOWN, false);
            take_asked(ctx, &mut inode, count)?;
            inode.times.changed(ctx.now_ns);
            resizing::store(txn, ctx, &before, &inode, Resize::Report).await?;
        }
        shown(txn, inode).await
    }
}
