//! mark_lacking and correct_counter: what `penstock admin check --repair` changes (protocol CK5).
//! Neither removes data.

use async_trait::async_trait;
use kv::{ReadMode, Transaction};
use types::{
    id::NodeId,
    inode::FileKind,
    rpc::meta::{CorrectCounter, Correction, MarkLacking, MarkLackingRequest},
};

use crate::{
    error::MetaError,
    operation::{Context, Operation},
    store::{self, limit::Counter},
};

fn check_caller(ctx: &Context<'_>) -> Result<(), MetaError> {
    let reason = "only the superuser can repair the namespace";
    ctx.identity()
        .is_root()
        .then_some(())
        .ok_or(MetaError::NotPermitted { reason })
}

#[async_trait]
impl Operation for MarkLacking {
    const RECORDED: bool = true;

    async fn run(
        txn: &mut dyn Transaction,
        ctx: &Context<'_>,
        request: &MarkLackingRequest,
    ) -> Result<bool, MetaError> {
        check_caller(ctx)?;
        let found = store::inode::load(txn, request.inode, ReadMode::Serializable).await?;
        let Some(mut inode) =
            found.filter(|it| it.kind() == FileKind::File && it.times.ctime_ns == request.ctime_ns)
        else {
            return Ok(false);
        };
        store::lacking::set(txn, &mut inode, &request.path);
        inode.times.changed(ctx.now_ns);
        store::inode::store(txn, &inode);
        Ok(true)
    }
}

#[async_trait]
impl Operation for CorrectCounter {
    const RECORDED: bool = true;

    async fn run(
        txn: &mut dyn Transaction,
        ctx: &Context<'_>,
        correction: &Correction,
    ) -> Result<(), MetaError> {
        check_caller(ctx)?;
        match *correction {
            Correction::Limit(id, change) => {
                store::limit::add(txn, id, Counter::Bytes, change.bytes);
                store::limit::add(txn, id, Counter::Files, change.files);
            }
            Correction::Subdirectories(directory, change) => {
                if store::inode::load(txn, directory, ReadMode::Serializable)
                    .await?
                    .is_some()
                {
                    store::subdirectories::count(txn, directory, change);
                }
            }
            // Only the sum of the shards counts.
            Correction::Inodes(change) => store::server::counters::count(txn, NodeId(0), change),
        }
        Ok(())
    }
}
