//! fcntl(F_GETLK): finds a lock that conflicts with a requested one.

use async_trait::async_trait;
use kv::{ReadMode, Transaction};
use types::{
    lock::FileLock,
    rpc::meta::{GetLock, GetLockRequest},
};

use super::set_lock::in_the_way;
use crate::{
    error::MetaError,
    operation::{Context, Operation},
    store::lock::LockHolder,
};

#[async_trait]
impl Operation for GetLock {
    const RECORDED: bool = false;

    async fn run(
        txn: &mut dyn Transaction,
        ctx: &Context<'_>,
        request: &GetLockRequest,
    ) -> Result<Option<FileLock>, MetaError> {
        let holder = LockHolder {
            inode: request.inode,
            client: ctx.caller.client,
            owner: request.owner,
        };
        let mode = ReadMode::Snapshot;
        let found = in_the_way(txn, ctx, holder, &request.lock, mode).await?;
        Ok(found.map(|(other, lock)| {
            if other.client == holder.client {
                lock
            } else {
                // The pid is meaningless on another client.
                FileLock { pid: 0, ..lock }
            }
        }))
    }
}
