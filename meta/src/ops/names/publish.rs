//! Files that get their name when they are complete (protocol TR7).
//!
//! Both operations only run others in one transaction, so the rules of these apply. `CreateUnnamed`
//! runs several creates without a name. `Publish` runs an unlink if it replaces a file, then a link
//! and a close.

use async_trait::async_trait;
use kv::{ReadMode, Transaction};
use types::{
    id::InodeId,
    inode::Inode,
    limit::Amount,
    rpc::meta::{
        ChangedNames, Close, CloseRequest, Create, CreateRequest, CreateUnnamed,
        CreateUnnamedRequest, Hold, Link, LinkRequest, Publish, PublishRequest, UNNAMED_MAX,
        Unlink, UnlinkRequest,
    },
};

use crate::{
    error::{MetaError, Need},
    filesets::limits::counting,
    operation::{Context, Operation},
    resolve, store,
};

#[async_trait]
impl Operation for CreateUnnamed {
    const RECORDED: bool = true;

    fn first_reads(request: &CreateUnnamedRequest) -> Vec<Vec<u8>> {
        resolve::keys_to_change(request.parent, b"")
    }

    fn files(created: &Vec<Inode>) -> Vec<&Inode> {
        created.iter().collect()
    }

    async fn run(
        txn: &mut dyn Transaction,
        ctx: &Context<'_>,
        request: &CreateUnnamedRequest,
    ) -> Result<Vec<Inode>, MetaError> {
        if !(1..=UNNAMED_MAX).contains(&request.count) {
            return Err(MetaError::InvalidArgument {
                reason: "the request asks for no file, or for more than one request can create",
            });
        }
        let count = request.count as usize;
        let Some(ids) = ctx.more_inodes.get(..count) else {
            return Err(MetaError::Needs(Need::Inodes(count)));
        };
        let create = CreateRequest {
            parent: request.parent,
            name: Vec::new(),
            mode: request.mode,
            umask: request.umask,
            exclusive: true,
            session: Some(request.session),
            layout: None,
        };
        let directory =
            resolve::directory(txn, ctx.identity(), request.parent, ReadMode::Serializable).await?;
        let (bytes, files) = (0, request.count.into());
        counting::check_quota(txn, ctx, &directory, Amount { bytes, files }).await?;
        counting::keep_directory(txn, &directory).await?;
        let mut created = Vec::with_capacity(count);
        for id in ids {
            created.push(Create::run(txn, &creating(ctx, *id), &create).await?.inode);
        }
        Ok(created)
    }
}

/// The context in which a create makes the inode `fresh`, with a layout of its own.
pub(crate) fn creating<'a>(ctx: &Context<'a>, fresh: InodeId) -> Context<'a> {
    Context {
        fresh,
        seed: ctx.seed.wrapping_add(fresh.0),
        more_inodes: Vec::new(),
        open_elsewhere: ctx.open_elsewhere.clone(),
        ..ctx.fork()
    }
}

#[async_trait]
impl Operation for Publish {
    const RECORDED: bool = true;

    fn hold(request: &PublishRequest) -> Option<&Hold> {
        request.hold.as_ref()
    }

    fn first_reads(request: &PublishRequest) -> Vec<Vec<u8>> {
        let mut keys = resolve::keys_to_change(request.parent, &request.name);
        keys.extend(Close::first_reads(&close_of(request)));
        keys
    }

    async fn run(
        txn: &mut dyn Transaction,
        ctx: &Context<'_>,
        request: &PublishRequest,
    ) -> Result<ChangedNames, MetaError> {
        let (inode, parent) = (request.inode, request.parent);
        let file = store::inode::require(txn, inode, ReadMode::Serializable).await?;
        if file.nlink > 0 {
            return Err(MetaError::InvalidArgument {
                reason: "the file has a name already",
            });
        }
        let session = ctx.session(txn, inode, request.session).await?;
        session.ok_or(MetaError::Stale { inode })?;
        let replaced = remove_replaced(txn, ctx, request).await?;
        let link = LinkRequest {
            inode,
            session: Some(request.session),
            parent,
            name: request.name.clone(),
        };
        let directory = Link::run(txn, ctx, &link).await?.directory;
        // The client has reserved nothing, because no program can see the data of a file that is
        // refused here.
        let (bytes, files) = (request.length.end, 0);
        counting::check_quota(txn, ctx, &directory, Amount { bytes, files }).await?;
        Close::run(txn, ctx, &close_of(request)).await?;
        let (inodes, held) = replaced.map(|it| (it.inodes, it.held)).unwrap_or_default();
        Ok(ChangedNames {
            directories: vec![directory],
            inodes,
            held,
        })
    }
}

/// Removes the name if it exists and the request replaces it.
async fn remove_replaced(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    request: &PublishRequest,
) -> Result<Option<ChangedNames>, MetaError> {
    if !request.replaces {
        return Ok(None);
    }
    let unlink = UnlinkRequest {
        parent: request.parent,
        name: request.name.clone(),
        hold: request.hold.clone(),
        is_temporary: true,
    };
    match Unlink::run(txn, ctx, &unlink).await {
        Err(MetaError::NotFound { .. }) => Ok(None),
        removed => removed.map(Some),
    }
}

fn close_of(request: &PublishRequest) -> CloseRequest {
    CloseRequest {
        inode: request.inode,
        session: request.session,
        length: Some(request.length),
        keeps_removed: false,
        edits: Vec::new(),
    }
}
