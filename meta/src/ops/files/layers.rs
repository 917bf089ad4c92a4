//! The requests of clients that change the stack of a file: a new top layer, and copy_file_range(2)
//! (protocol LY6, LY11).

use async_trait::async_trait;
use common::env::Mistake;
use kv::{ReadMode, Transaction};
use types::{
    fileset::Destination,
    inode::{FileKind, Inode, InodeData, InodeFlags},
    layer::{LAYERS_MAX, Stack},
    lease::Fact,
    limit::Amount,
    rpc::meta::{ShareLayers, ShareRequest, Thaw, ThawRequest},
    version::TruncateVersion,
};

use super::open;
use crate::{
    error::{MetaError, Need},
    filesets::{copies, limits::counting, membership, writers},
    operation::{Context, Operation, Reading},
    ops::{
        resizing::{self, Resize},
        shown,
    },
    rules::{
        merging::LAYERS_WANTED,
        permission::{self, Access},
    },
    store::{
        self,
        filesets::{references, tasks::Task},
    },
};

#[async_trait]
impl Operation for Thaw {
    const RECORDED: bool = false;
    const MAKES_INODE: bool = true;
    const READING: Reading = Reading::Content;

    fn seen(_request: &ThawRequest, inode: &Inode) -> Vec<Fact> {
        vec![Fact::attributes(inode)]
    }

    async fn run(
        txn: &mut dyn Transaction,
        ctx: &Context<'_>,
        request: &ThawRequest,
    ) -> Result<Inode, MetaError> {
        let mut file = store::inode::require(txn, request.inode, ReadMode::Serializable).await?;
        let before = file.clone();
        if file.kind() != FileKind::File {
            return Err(MetaError::InvalidArgument {
                reason: "only files have layers",
            });
        }
        permission::check_write(ctx.identity(), &file)?;
        store::inode::check_not_truncating(&file)?;
        let mut stack = file.stack();
        stack.lacks_seal &= !ctx.env.makes_mistake(Mistake::NoLateSeal);
        if stack.lacks_seal || stack.top.is_some() && stack.top == request.sealed {
            return Err(MetaError::Needs(Need::Freeze(file.id)));
        }
        if stack.top.is_none() {
            if stack.frozen.len() >= LAYERS_MAX {
                return Err(MetaError::InProgress {
                    what: "the file has too many layers, which are being merged",
                });
            }
            if stack.frozen.len() > LAYERS_WANTED {
                ctx.add_task(txn, Task::Merge(file.id));
            }
            stack.top = Some(ctx.fresh);
            references::restack(txn, &mut file, stack, ctx.now_ns).await?;
        }
        // With a conflict, because the last session of this client may just be ended as a lost one.
        let sessions = store::session::list(txn, file.id, ReadMode::Serializable).await?;
        if !sessions
            .iter()
            .any(|it| it.client == ctx.caller.client && !it.runs)
        {
            file.flags.set(InodeFlags::MAY_BE_WRITTEN, true);
        }
        writers::enter(txn, ctx, &file).await?;
        if file != before {
            store::inode::store(txn, &file);
        }
        shown(txn, file).await
    }
}

#[async_trait]
impl Operation for ShareLayers {
    const RECORDED: bool = true;
    const READING: Reading = Reading::Content;

    async fn run(
        txn: &mut dyn Transaction,
        ctx: &Context<'_>,
        request: &ShareRequest,
    ) -> Result<Option<Inode>, MetaError> {
        let source = copies::file(txn, request.source).await?;
        let mut file =
            store::inode::require(txn, request.destination, ReadMode::Serializable).await?;
        let session = ctx.session(txn, file.id, request.session).await?;
        let Some(source) = source.filter(|_| session.is_some_and(|it| !it.runs)) else {
            return Ok(None);
        };
        let end = request
            .offset
            .saturating_add(request.length)
            .min(source.length());
        if end <= request.offset || !can_share(txn, ctx, &source, &file, request.offset).await? {
            return Ok(None);
        }
        if !copies::may_share(ctx, &source, end, file.uid, file.tree)? {
            return Ok(None);
        }
        // The holes of a part are not known.
        let holes = u128::from(source.length() - source.used()) * u128::from(end)
            / u128::from(source.length());
        let new_holes = u64::try_from(holes).unwrap_or(end);
        let added = Amount {
            bytes: (end - new_holes).saturating_sub(file.used()),
            files: 0,
        };
        counting::check_quota(txn, ctx, &file, added).await?;
        let mut stack = source.stack();
        for (id, is_frozen) in [
            (source.id, stack.top.is_none()),
            (
                file.id,
                file.stack().top.is_none() && !file.stack().lacks_seal,
            ),
        ] {
            if !is_frozen {
                return Err(MetaError::Needs(Need::Freeze(id)));
            }
        }
        let before = file.clone();
        stack.cut(end);
        references::restack(
            txn,
            &mut file,
            Stack {
                lacks_seal: false,
                ..stack
            },
            ctx.now_ns,
        )
        .await?;
        if let InodeData::File {
            length,
            truncate_version,
            holes,
            ..
        } = &mut file.data
        {
            (*length, *holes, *truncate_version) =
                (end, new_holes, TruncateVersion(truncate_version.0 + 1));
        }
        let are_known = source.is_dense()
            || end == source.length() && source.flags.contains(InodeFlags::HOLES_KNOWN);
        file.flags.set(InodeFlags::HOLES_KNOWN, are_known);
        file.mode = permission::mode_after_write(ctx.identity(), &file);
        file.times.written(ctx.now_ns);
        file.written_by(ctx.caller.client, ctx.now_ns);
        store::xattr::drop_capability(txn, &file).await?;
        resizing::store(txn, ctx, &before, &file, Resize::Truncate).await?;
        Ok(Some(file))
    }
}

/// Whether a file that ends at `offset` can take the layers of another one.
async fn can_share(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    source: &Inode,
    file: &Inode,
    offset: u64,
) -> Result<bool, MetaError> {
    let Some((from, to)) = source.layout().zip(file.layout()) else {
        return Ok(false);
    };
    let (mut beginning, own) = (source.stack(), file.stack());
    let is_suitable = source.id != file.id
        && (from.table, from.chunk_size) == (to.table, to.chunk_size)
        && source.length() >= ShareRequest::SOURCE_BYTES_MIN
        && beginning.frozen.len() < LAYERS_MAX / 2
        && source.data_set.is_none()
        && file.length() == offset
        && !file.is_protected()
        && permission::check(ctx.identity(), source, Access::READ).is_ok();
    beginning.cut(offset);
    let continues =
        offset == 0 || (beginning.top, own.top) == (None, None) && beginning.frozen == own.frozen;
    if !is_suitable || !continues {
        return Ok(false);
    }
    // A layer that both have could be converted for neither.
    let table = |it: Option<Destination>| it.map(|it| it.table);
    if table(membership::destination(txn, source).await?)
        != table(membership::destination(txn, file).await?)
    {
        return Ok(false);
    }
    open::check_whole(txn, source).await?;
    for inode in [source, file] {
        store::inode::check_not_truncating(inode)?;
        let writers = store::session::elsewhere(
            txn,
            inode.id,
            ctx.caller.client,
            false,
            ReadMode::Serializable,
        )
        .await?;
        // A cache counts on the space that it frees.
        if !writers.is_empty() || store::limit::member(txn, inode).await?.cache.is_some() {
            return Ok(false);
        }
    }
    Ok(true)
}
