//! getxattr: the value of an extended attribute.

use async_trait::async_trait;
use kv::{ReadMode, Transaction};
use types::rpc::meta::{GetXattr, XattrRequest};

use crate::{
    error::MetaError,
    operation::{Context, Operation},
    ops::acl,
    rules::permission::{self, Access},
    store,
};

#[async_trait]
impl Operation for GetXattr {
    const RECORDED: bool = false;

    async fn run(
        txn: &mut dyn Transaction,
        ctx: &Context<'_>,
        request: &XattrRequest,
    ) -> Result<Vec<u8>, MetaError> {
        let inode = store::inode::require(txn, request.inode, ReadMode::Snapshot).await?;
        let value = match acl::Kind::of(&request.name) {
            Some(kind) => inode.acl(kind.attribute()),
            None => {
                permission::check_xattr(ctx.identity(), &inode, &request.name, Access::READ)?;
                if inode.is_in_snapshot() {
                    let all = store::inode::view::with_extras(txn, inode.clone())
                        .await?
                        .xattrs;
                    all.into_iter()
                        .find(|(name, _)| *name == request.name)
                        .map(|(_, value)| value)
                } else {
                    store::xattr::load(txn, inode.id, &request.name).await?
                }
            }
        };
        value.ok_or(MetaError::NoAttribute { inode: inode.id })
    }
}
