//! getattr: an inode by its id. An open file can be found although its last name was removed.

use async_trait::async_trait;
use kv::{ReadMode, Transaction};
use types::{
    inode::Inode,
    lease::Fact,
    rpc::meta::{GetAttr, InodeRequest},
};

use crate::{
    error::MetaError,
    operation::{Context, Operation},
    ops::shown,
    store,
};

#[async_trait]
impl Operation for GetAttr {
    const RECORDED: bool = false;

    fn is_read(_request: &InodeRequest) -> bool {
        true
    }

    fn seen(_request: &InodeRequest, inode: &Inode) -> Vec<Fact> {
        vec![Fact::attributes(inode)]
    }

    fn files(inode: &Inode) -> Vec<&Inode> {
        vec![inode]
    }

    async fn run(
        txn: &mut dyn Transaction,
        _ctx: &Context<'_>,
        request: &InodeRequest,
    ) -> Result<Inode, MetaError> {
        let inode = store::inode::require(txn, request.inode, ReadMode::Snapshot).await?;
        shown(txn, inode).await
    }
}
