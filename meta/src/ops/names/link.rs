//! link: adds a name to a file or symlink.

use async_trait::async_trait;
use kv::{ReadMode, Transaction};
use types::{
    inode::FileKind,
    lease::Fact,
    rpc::meta::{Link, LinkRequest, NewName},
};

use crate::{
    error::{Border, MetaError},
    filesets::naming::Naming,
    operation::{Context, Operation},
    ops::{new_name, seen_name, shown},
    resolve, store,
};

#[async_trait]
impl Operation for Link {
    const RECORDED: bool = true;

    fn first_reads(request: &LinkRequest) -> Vec<Vec<u8>> {
        let mut keys = resolve::keys_to_change(request.parent, &request.name);
        keys.push(store::inode::key(request.inode).to_vec());
        keys
    }

    fn seen(request: &LinkRequest, made: &NewName) -> Vec<Fact> {
        seen_name(
            request.parent,
            &request.name,
            &[&made.inode, &made.directory],
        )
    }

    async fn run(
        txn: &mut dyn Transaction,
        ctx: &Context<'_>,
        request: &LinkRequest,
    ) -> Result<NewName, MetaError> {
        let LinkRequest {
            inode,
            session,
            parent,
            name,
        } = request;
        if inode.snapshot_top().is_some() {
            return Err(MetaError::CrossesBorder(Border::Tree));
        }
        let inode = store::inode::require(txn, *inode, ReadMode::Serializable).await?;
        if inode.kind() == FileKind::Directory {
            return Err(MetaError::NotPermitted {
                reason: "a directory can have only one name",
            });
        }
        let directory = resolve::free_name(txn, ctx.identity(), *parent, name).await?;
        if inode.tree != directory.tree {
            return Err(MetaError::CrossesBorder(Border::Tree));
        }
        if inode.nlink == 0 {
            // A file that was opened with O_TMPFILE can get a name, and a removed one cannot. The
            // client's kernel knows which it is.
            let session = session.ok_or(MetaError::NotFound { parent: *parent })?;
            let known = ctx.session(txn, inode.id, session).await?;
            known.ok_or(MetaError::NotFound { parent: *parent })?;
        }
        let NewName { inode, directory } =
            new_name(txn, ctx, inode, directory, name, Naming::Link).await?;
        let inode = shown(txn, inode).await?;
        Ok(NewName { inode, directory })
    }
}
