//! get_writers: whether the content of a file may differ from what its inode says. Movers ask before they upload a file, and readers when
//! they miss a chunk (protocol DU10).

use async_trait::async_trait;
use kv::{ReadMode, Transaction};
use types::{
    inode::{Inode, InodeData},
    rpc::meta::{GetWriters, InodeRequest},
};

use super::{Context, Operation, open::check_whole, shown};
use crate::{error::MetaError, store};

#[async_trait]
impl Operation for GetWriters {
    const RECORDED: bool = false;

    async fn run(
        txn: &mut dyn Transaction,
        ctx: &Context<'_>,
        request: &InodeRequest,
    ) -> Result<(Inode, bool), MetaError> {
        let inode = store::inode::require(txn, request.inode, ReadMode::Snapshot).await?;
        check_whole(txn, &inode).await?;
        let (writers, mode) = ((ctx.caller.client, false), ReadMode::Snapshot);
        let writers = store::session::elsewhere(txn, inode.id, writers, mode).await?;
        // While a file is cut, it has its old length, but not all of its content.
        let is_cut = matches!(
            inode.data,
            InodeData::File {
                truncating: Some(_),
                ..
            }
        );
        Ok((shown(txn, inode).await?, is_cut || !writers.is_empty()))
    }
}
