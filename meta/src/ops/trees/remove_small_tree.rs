//! Removes a directory with everything in it for any user (protocol TR4). The transaction checks
//! each name in the tree as `unlink` and `rmdir` would, so it removes either all of them or none.
//!
//! It closes all directories of the tree, and not only the top. Otherwise another user could still
//! move something into one of them, and the collector would remove that without a check.

use async_trait::async_trait;
use kv::{ReadMode, Transaction};
use types::{
    dentry::Name,
    inode::Inode,
    rpc::meta::{NameRequest, RemoveSmallTree},
};

use super::remove_tree;
use crate::{
    error::MetaError,
    filesets::naming,
    operation::{Context, Operation},
    resolve::{self, Found},
    store,
};

#[async_trait]
impl Operation for RemoveSmallTree {
    const RECORDED: bool = true;

    fn first_reads(request: &NameRequest) -> Vec<Vec<u8>> {
        resolve::keys(request.parent, &request.name)
    }

    async fn run(
        txn: &mut dyn Transaction,
        ctx: &Context<'_>,
        request: &NameRequest,
    ) -> Result<bool, MetaError> {
        let Found {
            directory: above,
            inode: top,
            ..
        } = remove_tree::find(txn, ctx, request).await?;
        let Some(below) =
            remove_tree::check_tree(txn, ctx, &top, remove_tree::Checks::Rights).await?
        else {
            return Ok(false);
        };
        let fork = &ctx.fork();
        kv::rehearse(txn, &below, |txn, (name, it)| {
            Box::pin(close(txn, fork, name, it.clone()))
        })
        .await;
        for (name, directory) in below {
            close(txn, ctx, &name, directory).await?;
        }
        naming::remove_directory(txn, ctx, &above, &request.name, top).await?;
        Ok(true)
    }
}

async fn close(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    NameRequest { parent, name }: &NameRequest,
    directory: Inode,
) -> Result<(), MetaError> {
    let parent = store::inode::require(txn, *parent, ReadMode::Serializable).await?;
    store::dentry::set(txn, &parent, name, None).await?;
    remove_tree::close(txn, ctx, directory, Name::new(parent.id, name)).await
}
