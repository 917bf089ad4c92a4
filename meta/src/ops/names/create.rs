//! create: creates a file, or opens an existing one.
//!
//! Two creates of different names in one directory do not conflict: each reads the directory's
//! inode, which neither writes, and its own name.

use async_trait::async_trait;
use kv::{ReadMode, Transaction};
use types::{
    dentry::Dentry,
    inode::{FileKind, Inode, InodeData},
    layout::Layout,
    lease::Fact,
    rpc::meta::{Create, CreateReply, CreateRequest, NewName},
};

use crate::{
    error::MetaError,
    filesets::{
        limits::reserve,
        naming::{Naming, new_inode},
        writers,
    },
    operation::{Context, Operation, Reading},
    ops::{files::open, new_name, seen_name, shown},
    resolve,
    rules::{
        chain_picker,
        permission::{self, Access, Ownership},
    },
    store,
};

#[async_trait]
impl Operation for Create {
    const RECORDED: bool = true;
    const MAKES_INODE: bool = true;
    const READING: Reading = Reading::Content;

    fn first_reads(request: &CreateRequest) -> Vec<Vec<u8>> {
        resolve::keys_to_change(request.parent, &request.name)
    }

    fn seen(request: &CreateRequest, reply: &CreateReply) -> Vec<Fact> {
        let mut seen = seen_name(request.parent, &request.name, &[&reply.inode]);
        seen.extend(reply.directory.iter().map(Fact::attributes));
        seen
    }

    fn opens_for_writing(request: &CreateRequest) -> bool {
        request.session.is_some()
    }

    fn files(reply: &CreateReply) -> Vec<&Inode> {
        vec![&reply.inode]
    }

    async fn run(
        txn: &mut dyn Transaction,
        ctx: &Context<'_>,
        request: &CreateRequest,
    ) -> Result<CreateReply, MetaError> {
        let CreateRequest { parent, name, .. } = request;
        if name.is_empty() {
            return without_name(txn, ctx, request).await;
        }
        resolve::check_name(name)?;
        let mode = ReadMode::Serializable;
        let directory = resolve::directory(txn, ctx.identity(), *parent, mode).await?;
        if let Some(dentry) = store::dentry::load(txn, *parent, name, mode).await? {
            return existing(txn, ctx, request, &dentry).await;
        }
        permission::check(ctx.identity(), &directory, Access::WRITE)?;
        let owner = owner_of(ctx, request, &directory);
        let data = new_data(ctx, request, &directory)?;
        let inode = new_inode(ctx, owner, data);
        if let Some(session) = request.session {
            ctx.store_session(txn, inode.id, session);
            writers::enter(txn, ctx, &inode).await?;
        }
        let NewName { inode, directory } =
            new_name(txn, ctx, inode, directory, name, Naming::Create).await?;
        let reserved = match request.session.filter(|_| inode.is_counted()) {
            Some(_) => Box::pin(reserve::first_bytes(txn, ctx, &inode, 0)).await?,
            None => 0,
        };
        Ok(CreateReply {
            reserved,
            inode,
            directory: Some(directory),
        })
    }
}

/// Creates a file that has no name (O_TMPFILE). It belongs to the session of the request.
async fn without_name(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    request: &CreateRequest,
) -> Result<CreateReply, MetaError> {
    let session = request.session.ok_or(MetaError::InvalidArgument {
        reason: "a file without a name has to be open for writing",
    })?;
    let mode = ReadMode::Serializable;
    let directory = resolve::directory(txn, ctx.identity(), request.parent, mode).await?;
    permission::check(ctx.identity(), &directory, Access::WRITE)?;
    let data = new_data(ctx, request, &directory)?;
    let inode = Inode {
        nlink: 0,
        ..new_inode(ctx, owner_of(ctx, request, &directory), data)
    };
    let NewName { inode, directory } =
        new_name(txn, ctx, inode, directory, b"", Naming::Create).await?;
    ctx.store_session(txn, inode.id, session);
    Ok(CreateReply {
        reserved: 0,
        inode,
        directory: Some(directory),
    })
}

fn owner_of(ctx: &Context<'_>, request: &CreateRequest, directory: &Inode) -> Ownership {
    permission::of_new(
        ctx.identity(),
        directory,
        FileKind::File,
        request.mode,
        request.umask,
    )
}

fn new_data(
    ctx: &Context<'_>,
    request: &CreateRequest,
    directory: &Inode,
) -> Result<InodeData, MetaError> {
    pick_layout(ctx, request, directory).map(InodeData::empty_file)
}

/// Opens the existing file with this name.
async fn existing(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    request: &CreateRequest,
    dentry: &Dentry,
) -> Result<CreateReply, MetaError> {
    if request.exclusive {
        let parent = request.parent;
        return Err(MetaError::Exists { parent });
    }
    let mut inode = store::inode::require(txn, dentry.inode, ReadMode::Serializable).await?;
    match inode.kind() {
        FileKind::File => {}
        FileKind::Directory => return Err(MetaError::IsDirectory { inode: inode.id }),
        // The client found no name here, or it would have followed the symlink. With `Stale` it
        // resolves the path again.
        FileKind::Symlink | FileKind::Special(_) => {
            return Err(MetaError::Stale { inode: inode.id });
        }
    }
    if ctx.identity().has_unknown_groups() {
        // The kernel treats the file as a new one, so it has checked the directory only. With
        // `Stale` it resolves the path again, finds the file and checks that.
        return Err(MetaError::Stale { inode: inode.id });
    }
    // The request does not say whether the client will read, so the check is always made.
    open::check_whole(txn, &inode).await?;
    match request.session {
        Some(session) => open::begin_writing(txn, ctx, &mut inode, session).await?,
        None => permission::check(ctx.identity(), &inode, Access::READ)?,
    }
    Ok(CreateReply {
        reserved: 0,
        inode: shown(txn, inode).await?,
        directory: None,
    })
}

fn pick_layout(
    ctx: &Context<'_>,
    request: &CreateRequest,
    directory: &Inode,
) -> Result<Layout, MetaError> {
    if let Some(layout) = &request.layout {
        if chain_picker::is_usable(&ctx.routing, layout) {
            return Ok(layout.clone());
        }
        return Err(MetaError::InvalidArgument {
            reason: "the layout does not fit a chain table",
        });
    }
    let picked = ctx
        .picker
        .pick(&ctx.routing, directory.layout_below(), ctx.seed);
    picked.ok_or(MetaError::NoChains)
}
