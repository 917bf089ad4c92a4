//! get_writers: whether the content of a file may differ from what its inode says. Movers ask
//! before they upload a file, and readers when they miss a chunk (protocol DU10).
//!
//! While a file is cut, it has its old length, but not all of its content. So this first finishes a
//! truncate (protocol L5).

use async_trait::async_trait;
use kv::{ReadMode, Transaction};
use types::{
    inode::Inode,
    lease::Fact,
    rpc::meta::{GetWriters, InodeRequest},
};

use super::open::check_whole;
use crate::{
    error::MetaError,
    operation::{Context, Operation},
    ops::shown,
    store,
};

#[async_trait]
impl Operation for GetWriters {
    const RECORDED: bool = false;

    fn is_read(_request: &InodeRequest) -> bool {
        true
    }

    fn seen(_request: &InodeRequest, (inode, _): &(Inode, bool)) -> Vec<Fact> {
        vec![Fact::attributes(inode)]
    }

    async fn run(
        txn: &mut dyn Transaction,
        ctx: &Context<'_>,
        request: &InodeRequest,
    ) -> Result<(Inode, bool), MetaError> {
        let inode = store::inode::require(txn, request.inode, ReadMode::Snapshot).await?;
        store::inode::check_not_truncating(&inode)?;
        check_whole(txn, &inode).await?;
        let (client, mode) = (ctx.caller.client, ReadMode::Snapshot);
        let writers = store::session::elsewhere(txn, inode.id, client, false, mode).await?;
        Ok((shown(txn, inode).await?, !writers.is_empty()))
    }
}
