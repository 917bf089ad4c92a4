//! Makes an empty directory the top of a tree (protocol AU21, KU3). This conflicts with every
//! transaction that creates a name in the directory, so all inodes below the top belong to the
//! tree.

use async_trait::async_trait;
use kv::{ReadMode, Transaction};
use types::{
    fileset::Policy,
    id::ROOT_INODE,
    inode::Inode,
    rpc::meta::{CreateTree, InodeRequest},
};

use crate::{
    error::MetaError,
    filesets::policies,
    operation::{Context, Operation},
    ops::shown,
    resolve,
    rules::permission,
    store,
};

#[async_trait]
impl Operation for CreateTree {
    const RECORDED: bool = false;

    async fn run(
        txn: &mut dyn Transaction,
        ctx: &Context<'_>,
        request: &InodeRequest,
    ) -> Result<Inode, MetaError> {
        let refused = |reason| Err(MetaError::InvalidArgument { reason });
        if !ctx.identity().is_root() {
            return Err(MetaError::NotPermitted {
                reason: "only the superuser can create a tree",
            });
        }
        let (inode, mode) = (request.inode, ReadMode::Serializable);
        let mut top = resolve::directory(txn, ctx.identity(), inode, mode).await?;
        permission::check_mutable(&top)?;
        if top.is_top_of_tree() {
            return shown(txn, top).await;
        }
        if inode == ROOT_INODE {
            return refused("the root directory cannot be a tree");
        }
        policies::begin(txn, ctx, &mut top, Policy::Tree).await?;
        if top.data_set.is_some() {
            return refused("the directory belongs to a data set");
        }
        top.begin_tree()
            .map_err(|reason| MetaError::InvalidArgument { reason })?;
        let sets = store::data_set::all(txn).await?;
        // A data set gets its name when it is listed.
        let is_coming = sets.iter().any(|set| !set.is_named && set.parent == inode);
        if is_coming || !store::dentry::is_empty(txn, inode).await? {
            return Err(MetaError::NotEmpty { inode });
        }
        top.times.changed(ctx.now_ns);
        store::inode::store(txn, &top);
        shown(txn, top).await
    }
}
