//! removexattr: removes an extended attribute.

use async_trait::async_trait;
use kv::{ReadMode, Transaction};
use types::rpc::meta::{RemoveXattr, XattrRequest};

use crate::{
    error::MetaError,
    operation::{Context, Operation},
    ops::acl,
    rules::permission::{self, Access},
    store,
};

#[async_trait]
impl Operation for RemoveXattr {
    const RECORDED: bool = true;

    fn first_reads(request: &XattrRequest) -> Vec<Vec<u8>> {
        vec![store::inode::key(request.inode).to_vec()]
    }

    async fn run(
        txn: &mut dyn Transaction,
        ctx: &Context<'_>,
        request: &XattrRequest,
    ) -> Result<(), MetaError> {
        let mut inode = store::inode::require(txn, request.inode, ReadMode::Serializable).await?;
        permission::check_mutable(&inode)?;
        permission::check_unprotected(&inode)?;
        if let Some(kind) = acl::Kind::of(&request.name) {
            // Removing a missing ACL is not an error (posix_acl(5) of Linux).
            acl::set(ctx.identity(), &mut inode, kind, None)?;
        } else {
            permission::check_xattr(ctx.identity(), &inode, &request.name, Access::WRITE)?;
            let found = store::xattr::load(txn, inode.id, &request.name).await?;
            found.ok_or(MetaError::NoAttribute { inode: inode.id })?;
            store::xattr::clear(txn, inode.id, &request.name);
        }
        inode.attributes_changed(ctx.now_ns);
        store::inode::store(txn, &inode);
        Ok(())
    }
}
