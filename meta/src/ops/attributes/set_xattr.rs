//! setxattr: sets an extended attribute.

use async_trait::async_trait;
use kv::{ReadMode, Transaction};
use types::rpc::meta::{SetXattr, SetXattrRequest};

use crate::{
    error::MetaError,
    operation::{Context, Operation},
    ops::acl,
    rules::permission::{self, Access},
    store,
};

#[async_trait]
impl Operation for SetXattr {
    const RECORDED: bool = true;

    fn first_reads(request: &SetXattrRequest) -> Vec<Vec<u8>> {
        vec![store::inode::key(request.inode).to_vec()]
    }

    async fn run(
        txn: &mut dyn Transaction,
        ctx: &Context<'_>,
        request: &SetXattrRequest,
    ) -> Result<(), MetaError> {
        let SetXattrRequest {
            inode,
            name,
            value,
            mode,
        } = request;
        let mut inode = store::inode::require(txn, *inode, ReadMode::Serializable).await?;
        permission::check_mutable(&inode)?;
        permission::check_unprotected(&inode)?;
        if let Some(kind) = acl::Kind::of(name) {
            store::xattr::check_mode(*mode, inode.id, inode.acl(kind.attribute()).is_some())?;
            acl::set(ctx.identity(), &mut inode, kind, Some(value))?;
        } else {
            permission::check_xattr(ctx.identity(), &inode, name, Access::WRITE)?;
            store::xattr::set(txn, inode.id, name, value, *mode).await?;
            inode.note_extras();
        }
        inode.attributes_changed(ctx.now_ns);
        store::inode::store(txn, &inode);
        Ok(())
    }
}
