//! describe_objects: which objects the inodes of data sets stand for, and when their directories
//! were last used (protocol DS11).

use async_trait::async_trait;
use kv::Transaction;
use types::{
    data_set::directory_of,
    id::InodeId,
    rpc::meta::{DescribeObjects, Described, LISTED_MAX},
};

use crate::{
    error::MetaError,
    operation::{Context, Operation, batch},
    ops::check_superuser,
    store,
};

#[async_trait]
impl Operation for DescribeObjects {
    const RECORDED: bool = false;

    async fn run(
        txn: &mut dyn Transaction,
        ctx: &Context<'_>,
        request: &Vec<InodeId>,
    ) -> Result<Vec<Option<Described>>, MetaError> {
        check_superuser(ctx)?;
        let inodes = &request[..txn.batch_size(LISTED_MAX).min(request.len())];
        batch::each(txn, ctx, inodes, |txn, _, inode| {
            Box::pin(describe(txn, *inode))
        })
        .await
    }
}

async fn describe(
    txn: &mut dyn Transaction,
    inode: InodeId,
) -> Result<Option<Described>, MetaError> {
    let Some((data_set, url)) = store::object::locate(txn, inode).await? else {
        return Ok(None);
    };
    let used_s = store::object::last_use(txn, data_set, directory_of(&url)).await?;
    Ok(Some(Described {
        data_set,
        url,
        used_s,
    }))
}
