//! list_lacking: the files that have lost chunks in a restore.

use async_trait::async_trait;
use kv::Transaction;
use types::rpc::meta::{LackingReply, ListLacking, ListLackingRequest};

use crate::{
    error::MetaError,
    operation::{Context, Operation},
    store,
};

/// The most files in one reply, because paths can be long.
const LIMIT: usize = 500;

#[async_trait]
impl Operation for ListLacking {
    const RECORDED: bool = false;

    async fn run(
        txn: &mut dyn Transaction,
        ctx: &Context<'_>,
        request: &ListLackingRequest,
    ) -> Result<LackingReply, MetaError> {
        if !ctx.identity().is_root() {
            return Err(MetaError::NotPermitted {
                reason: "only the superuser can see the paths of all users' files",
            });
        }
        store::lacking::list(txn, request.after, LIMIT).await
    }
}
