//! lookup: finds the inode of a name. It reads one version of the store and conflicts with nothing.

use async_trait::async_trait;
use kv::{ReadMode, Transaction};
use types::{
    inode::Inode,
    lease::Fact,
    rpc::meta::{Lookup, NameRequest},
};

use crate::{
    error::MetaError,
    ops::{Context, Operation, resolve, seen_name, shown},
    store,
};

#[async_trait]
impl Operation for Lookup {
    const RECORDED: bool = false;

    fn first_reads(request: &NameRequest) -> Vec<Vec<u8>> {
        resolve::keys(request.parent, &request.name)
    }

    fn is_read(_request: &NameRequest) -> bool {
        true
    }

    fn seen(request: &NameRequest, inode: &Inode) -> Vec<Fact> {
        seen_name(request.parent, &request.name, &[inode])
    }

    fn missing(request: &NameRequest, error: &MetaError) -> Option<Fact> {
        let is_missing = matches!(error, MetaError::NotFound { .. });
        is_missing.then(|| Fact::Name(request.parent, request.name.clone()))
    }

    fn files(inode: &Inode) -> Vec<&Inode> {
        vec![inode]
    }

    async fn run(
        txn: &mut dyn Transaction,
        ctx: &Context<'_>,
        request: &NameRequest,
    ) -> Result<Inode, MetaError> {
        let NameRequest { parent, name } = request;
        resolve::check_name(name)?;
        resolve::directory(txn, ctx.identity(), *parent, ReadMode::Snapshot).await?;
        let dentry = store::dentry::load(txn, *parent, name, ReadMode::Snapshot).await?;
        let dentry = dentry.ok_or(MetaError::NotFound { parent: *parent })?;
        let inode = store::inode::require(txn, dentry.inode, ReadMode::Snapshot).await?;
        shown(txn, inode).await
    }
}
