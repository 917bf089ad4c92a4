//! Sets the layout that new files below a directory get (protocol K4). Existing files keep theirs.

use async_trait::async_trait;
use kv::{ReadMode, Transaction};
use types::{
    inode::{Inode, InodeData},
    layout::Layout,
    rpc::meta::{LayoutWish, SetLayout, SetLayoutRequest},
};

use crate::{
    error::MetaError,
    operation::{Context, Operation},
    ops::shown,
    rules::permission,
    store,
};

#[async_trait]
impl Operation for SetLayout {
    const RECORDED: bool = true;

    fn first_reads(request: &SetLayoutRequest) -> Vec<Vec<u8>> {
        vec![store::inode::key(request.inode).to_vec()]
    }

    async fn run(
        txn: &mut dyn Transaction,
        ctx: &Context<'_>,
        request: &SetLayoutRequest,
    ) -> Result<Inode, MetaError> {
        if !ctx.identity().is_root() {
            return Err(MetaError::NotPermitted {
                reason: "only the superuser can set the layout of a directory",
            });
        }
        let mut inode = store::inode::require(txn, request.inode, ReadMode::Serializable).await?;
        permission::check_mutable(&inode)?;
        let InodeData::Directory { layout, .. } = &mut inode.data else {
            return Err(MetaError::NotDirectory { inode: inode.id });
        };
        *layout = match &request.layout {
            Some(wish) => Some(wanted(ctx, layout.as_ref(), wish)?),
            None => None,
        };
        inode.times.changed(ctx.now_ns);
        store::inode::store(txn, &inode);
        shown(txn, inode).await
    }
}

fn wanted(
    ctx: &Context<'_>,
    before: Option<&Layout>,
    wish: &LayoutWish,
) -> Result<Layout, MetaError> {
    let refused = |reason| MetaError::InvalidArgument { reason };
    if wish
        .table
        .is_some_and(|table| ctx.routing.code_of(table).is_some())
    {
        return Err(refused(
            "files are not written to a coded table, but converted later; run `penstock fileset set DIRECTORY --table ID`",
        ));
    }
    let layout = ctx.picker.of_directory(&ctx.routing, before, wish);
    let layout = layout.ok_or_else(|| refused("there is no such chain table"))?;
    if layout.is_valid() {
        return Ok(layout);
    }
    Err(refused(
        "the chunk size must be a power of two from 64 KiB to 64 MiB, and the stripe size from 1 to 4096 chains",
    ))
}
