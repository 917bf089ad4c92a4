//! unlink: removes a name. Removing the last name removes the file, unless it is open
//! (protocol N6).

use async_trait::async_trait;
use kv::Transaction;
use types::{
    dentry::Name,
    inode::FileKind,
    lease::Fact,
    rpc::meta::{ChangedNames, Hold, Unlink, UnlinkRequest},
};

use crate::{
    error::MetaError,
    filesets::{
        naming::{self, unlinking},
        removal::Removed,
    },
    operation::{Context, Operation},
    ops::seen_change,
    resolve,
    rules::permission,
};

#[async_trait]
impl Operation for Unlink {
    const RECORDED: bool = true;

    fn hold(request: &UnlinkRequest) -> Option<&Hold> {
        request.hold.as_ref()
    }

    fn first_reads(request: &UnlinkRequest) -> Vec<Vec<u8>> {
        resolve::keys_to_change(request.parent, &request.name)
    }

    fn seen(request: &UnlinkRequest, changed: &ChangedNames) -> Vec<Fact> {
        seen_change(&[Name::new(request.parent, &request.name)], changed)
    }

    async fn run(
        txn: &mut dyn Transaction,
        ctx: &Context<'_>,
        request: &UnlinkRequest,
    ) -> Result<ChangedNames, MetaError> {
        let UnlinkRequest {
            parent,
            name,
            hold,
            is_temporary,
        } = request;
        let how = if *is_temporary {
            Removed::Temporary
        } else {
            Removed::Plain
        };
        let found = resolve::existing_name(txn, ctx.identity(), *parent, name).await?;
        permission::check_remove(ctx.identity(), &found.directory, &found.inode)?;
        let inode = found.inode.id;
        if found.inode.kind() == FileKind::Directory {
            return Err(MetaError::IsDirectory { inode });
        }
        naming::remove_name(txn, ctx, &found.directory, name).await?;
        let held = unlinking::drop_link(
            txn,
            ctx,
            found.inode,
            Name::new(*parent, name),
            hold.as_ref(),
            how,
        )
        .await?;
        Ok(ChangedNames {
            directories: vec![crate::ops::changed_directory(txn, ctx, found.directory).await?],
            inodes: vec![inode],
            held,
        })
    }
}
