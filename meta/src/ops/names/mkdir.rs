//! mkdir: creates a directory. It inherits the layout of its parent.

use async_trait::async_trait;
use kv::Transaction;
use types::{
    inode::{FileKind, InodeData},
    lease::Fact,
    rpc::meta::{Mkdir, MkdirRequest, NewName},
};

use crate::{
    error::MetaError,
    filesets::naming::{Naming, new_inode},
    operation::{Context, Operation},
    ops::{new_name, seen_name},
    resolve,
    rules::permission,
    store,
};

#[async_trait]
impl Operation for Mkdir {
    const RECORDED: bool = true;
    const MAKES_INODE: bool = true;

    fn first_reads(request: &MkdirRequest) -> Vec<Vec<u8>> {
        resolve::keys_to_change(request.parent, &request.name)
    }

    fn seen(request: &MkdirRequest, made: &NewName) -> Vec<Fact> {
        let inodes = [&made.inode, &made.directory];
        let mut seen = seen_name(request.parent, &request.name, &inodes);
        // The new directory has no names.
        seen.push(Fact::Names(made.inode.id));
        seen
    }

    async fn run(
        txn: &mut dyn Transaction,
        ctx: &Context<'_>,
        request: &MkdirRequest,
    ) -> Result<NewName, MetaError> {
        let MkdirRequest {
            parent,
            name,
            mode,
            umask,
        } = request;
        let directory = resolve::free_name(txn, ctx.identity(), *parent, name).await?;
        let (who, kind) = (ctx.identity(), FileKind::Directory);
        let owner = permission::of_new(who, &directory, kind, *mode, *umask);
        let made = new_inode(ctx, owner, InodeData::directory_in(&directory));
        let mut made = new_name(txn, ctx, made, directory, name, Naming::Create).await?;
        made.inode.nlink = store::subdirectories::LINKS_MIN;
        Ok(made)
    }
}
