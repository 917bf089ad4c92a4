//! mknod: creates fifos, sockets and devices. Only the kernels of the clients give them a meaning;
//! a metadata server never opens them.

use async_trait::async_trait;
use kv::Transaction;
use types::{
    inode::{FileKind, InodeData, SpecialKind},
    lease::Fact,
    rpc::meta::{MakeNode, MakeNodeRequest, NewName},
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
impl Operation for MakeNode {
    const RECORDED: bool = true;
    const MAKES_INODE: bool = true;

    fn first_reads(request: &MakeNodeRequest) -> Vec<Vec<u8>> {
        resolve::keys_to_change(request.parent, &request.name)
    }

    fn seen(request: &MakeNodeRequest, made: &NewName) -> Vec<Fact> {
        seen_name(
            request.parent,
            &request.name,
            &[&made.inode, &made.directory],
        )
    }

    async fn run(
        txn: &mut dyn Transaction,
        ctx: &Context<'_>,
        request: &MakeNodeRequest,
    ) -> Result<NewName, MetaError> {
        let MakeNodeRequest {
            parent,
            name,
            mode,
            umask,
            kind,
            device,
        } = request;
        let device = match kind {
            SpecialKind::Fifo | SpecialKind::Socket => 0,
            // Overlay file systems use this device to mark removed files (whiteouts). Linux allows
            // every user to create it.
            SpecialKind::CharacterDevice if *device == 0 => 0,
            SpecialKind::CharacterDevice | SpecialKind::BlockDevice => {
                if !ctx.identity().is_root() {
                    return Err(MetaError::NotPermitted {
                        reason: "only the superuser can create devices",
                    });
                }
                *device
            }
        };
        let directory = resolve::free_name(txn, ctx.identity(), *parent, name).await?;
        let (who, kind) = (ctx.identity(), *kind);
        let owner = permission::of_new(who, &directory, FileKind::Special(kind), *mode, *umask);
        let data = InodeData::Special { kind, device };
        let made = new_inode(ctx, owner, data);
        new_name(txn, ctx, made, directory, name, Naming::Create).await
    }
}
