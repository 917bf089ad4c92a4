//! unlink: removes a name. Removing the last name removes the file, unless it is open
//! (protocol N6).

use async_trait::async_trait;
use kv::Transaction;
use types::{
    dentry::Name,
    id::InodeId,
    inode::{FileKind, Inode},
    lease::Fact,
    rpc::meta::{ChangedNames, Hold, Unlink, UnlinkRequest},
};

use crate::{
    error::MetaError,
    filesets::{
        limits::counting,
        removal::{self, Removed},
    },
    ops::{Context, Operation, files::open, naming, resolve, seen_change},
    rules::permission,
    store,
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
        let held = drop_link(
            txn,
            ctx,
            found.inode,
            Name::new(*parent, name),
            hold.as_ref(),
            how,
        )
        .await?;
        Ok(ChangedNames {
            directories: vec![store::merge_content(txn, found.directory).await?],
            inodes: vec![inode],
            held,
        })
    }
}

/// Notes that an inode that is not a directory has lost this name. Returns the inode if `hold`
/// keeps it.
pub(crate) async fn drop_link(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    mut inode: Inode,
    name: Name<'_>,
    hold: Option<&Hold>,
    how: Removed,
) -> Result<Option<InodeId>, MetaError> {
    inode.nlink = inode.nlink.saturating_sub(1);
    inode.times.changed(ctx.now_ns);
    counting::unlinked(txn, &mut inode, name).await?;
    if inode.has_filesets() {
        Box::pin(removal::keep_name(txn, ctx, &mut inode, name, how)).await?;
    }
    if inode.nlink > 0 {
        store::inode::store(txn, &inode);
        return Ok(None);
    }
    // The caller may have moved the file elsewhere, without data that a silent client still has.
    // That client must report it (protocol DU3).
    inode.written_by(ctx.caller.client, ctx.now_ns);
    // Only files have sessions, so it is unknown whether another inode is in use.
    let is_file = inode.kind() == FileKind::File;
    let hold = hold.filter(|hold| is_file && hold.inodes.contains(&inode.id));
    if let Some(hold) = hold {
        open::store_session(txn, ctx, inode.id, hold.session);
    } else if !is_file || !store::session::any(txn, inode.id, None).await? {
        ctx.discard(txn, &inode).await?;
        return Ok(None);
    }
    store::inode::store(txn, &inode);
    Ok(hold.map(|_| inode.id))
}
