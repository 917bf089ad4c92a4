//! listxattr: the names of the extended attributes that the caller can see.

use async_trait::async_trait;
use kv::{ReadMode, Transaction};
use types::rpc::meta::{InodeRequest, ListXattrs};

use crate::{
    error::MetaError,
    operation::{Context, Operation},
    ops::acl,
    rules::permission,
    store,
};

#[async_trait]
impl Operation for ListXattrs {
    const RECORDED: bool = false;

    async fn run(
        txn: &mut dyn Transaction,
        ctx: &Context<'_>,
        request: &InodeRequest,
    ) -> Result<Vec<Vec<u8>>, MetaError> {
        let inode = store::inode::require(txn, request.inode, ReadMode::Snapshot).await?;
        let acls = [acl::Kind::Access, acl::Kind::Default].into_iter();
        let acls = acls.filter(|kind| inode.acl(kind.attribute()).is_some());
        let acls = acls.map(|kind| kind.attribute().to_vec());
        let found = store::inode::view::with_extras(txn, inode.clone())
            .await?
            .xattrs
            .into_iter();
        let names = found.map(|(name, _)| name);
        let shown = names.filter(|name| permission::may_list_xattr(ctx.identity(), name));
        Ok(acls.chain(shown).collect())
    }
}
