//! set_unfinished: notes that the writer of a file has died on a client that lives (protocol DS30).
//!
//! The session of a killed program ends like any other, so only its client knows the difference.
//! The client sends this request before the session ends, so no mover finds the file closed and
//! without the flag.

use async_trait::async_trait;
use kv::{ReadMode, Transaction};
use types::{
    inode::InodeFlags,
    rpc::meta::{SetUnfinished, SetUnfinishedRequest},
};

use crate::{
    error::MetaError,
    operation::{Context, Operation},
    store,
};

#[async_trait]
impl Operation for SetUnfinished {
    /// A delayed copy would undo a later open.
    const RECORDED: bool = true;

    async fn run(
        txn: &mut dyn Transaction,
        ctx: &Context<'_>,
        request: &SetUnfinishedRequest,
    ) -> Result<(), MetaError> {
        let session = ctx.session(txn, request.inode, request.session).await?;
        if session.is_none_or(|it| it.runs) {
            return Ok(());
        }
        let mut inode = store::inode::require(txn, request.inode, ReadMode::Serializable).await?;
        if !inode.is_unfinished() {
            inode.flags.set(InodeFlags::UNFINISHED, true);
            store::inode::store(txn, &inode);
        }
        Ok(())
    }
}
