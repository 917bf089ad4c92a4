//! symlink: creates a symbolic link. The target is stored as it is. readlink is a lookup.

use async_trait::async_trait;
use kv::Transaction;
use types::{
    dentry::{TARGET_LENGTH_MAX, flaw_of_target},
    inode::{FileKind, InodeData},
    lease::Fact,
    rpc::meta::{NewName, Symlink, SymlinkRequest},
};

use crate::{
    error::MetaError,
    filesets::naming::{Naming, new_inode},
    operation::{Context, Operation},
    ops::{new_name, seen_name},
    resolve,
    rules::permission,
};

#[async_trait]
impl Operation for Symlink {
    const RECORDED: bool = true;
    const MAKES_INODE: bool = true;

    fn first_reads(request: &SymlinkRequest) -> Vec<Vec<u8>> {
        resolve::keys_to_change(request.parent, &request.name)
    }

    fn seen(request: &SymlinkRequest, made: &NewName) -> Vec<Fact> {
        seen_name(
            request.parent,
            &request.name,
            &[&made.inode, &made.directory],
        )
    }

    async fn run(
        txn: &mut dyn Transaction,
        ctx: &Context<'_>,
        request: &SymlinkRequest,
    ) -> Result<NewName, MetaError> {
        let SymlinkRequest {
            parent,
            name,
            target,
        } = request;
        check_target(target)?;
        let directory = resolve::free_name(txn, ctx.identity(), *parent, name).await?;
        let owner = permission::of_new(ctx.identity(), &directory, FileKind::Symlink, 0o777, 0);
        let data = InodeData::Symlink {
            target: target.clone(),
        };
        let made = new_inode(ctx, owner, data);
        new_name(txn, ctx, made, directory, name, Naming::Create).await
    }
}

fn check_target(target: &[u8]) -> Result<(), MetaError> {
    if target.len() > TARGET_LENGTH_MAX {
        return Err(MetaError::TooLong {
            what: "the target of a symlink",
            length: target.len(),
        });
    }
    flaw_of_target(target).map_or(Ok(()), |reason| Err(MetaError::InvalidArgument { reason }))
}
