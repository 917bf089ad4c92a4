//! rmdir: removes an empty directory. This conflicts with every transaction that creates a name in
//! the directory: that one reads the directory's inode, which is cleared here, and writes a name in
//! the range that is read here.

use async_trait::async_trait;
use kv::Transaction;
use types::{
    dentry::Name,
    inode::FileKind,
    lease::Fact,
    rpc::meta::{ChangedNames, NameRequest, Rmdir},
};

use crate::{
    error::MetaError,
    filesets::{naming, removal::Removed, snapshots},
    operation::{Context, Operation},
    ops::seen_change,
    resolve,
    rules::permission,
};

#[async_trait]
impl Operation for Rmdir {
    const RECORDED: bool = true;

    fn first_reads(request: &NameRequest) -> Vec<Vec<u8>> {
        resolve::keys_to_change(request.parent, &request.name)
    }

    fn seen(request: &NameRequest, changed: &ChangedNames) -> Vec<Fact> {
        seen_change(&[Name::new(request.parent, &request.name)], changed)
    }

    async fn run(
        txn: &mut dyn Transaction,
        ctx: &Context<'_>,
        request: &NameRequest,
    ) -> Result<ChangedNames, MetaError> {
        let NameRequest { parent, name } = request;
        let found = resolve::existing_name(txn, ctx.identity(), *parent, name).await?;
        let inode = found.inode.id;
        permission::check_remove_empty(ctx.identity(), &found.directory, &found.inode)?;
        if found.inode.kind() != FileKind::Directory {
            return Err(MetaError::NotDirectory { inode });
        }
        snapshots::remove_named(
            txn,
            ctx,
            found.inode,
            Name::new(*parent, name),
            Removed::Plain,
        )
        .await?;
        naming::remove_name(txn, ctx, &found.directory, name).await?;
        Ok(ChangedNames {
            directories: vec![crate::ops::changed_directory(txn, ctx, found.directory).await?],
            inodes: vec![inode],
            held: None,
        })
    }
}
