//! Copies entries of a snapshot into a directory of a clone (protocol CL2).
//!
//! No client can know the names and inodes that this adds, so none is told. That matters: the one
//! that waits for the fill could not answer a notice about its directory.

use common::env::Mistake;
use kv::{ReadMode, Transaction};
use types::{
    dentry::Dentry,
    fileset::Origin,
    id::InodeId,
    inode::{FileKind, Inode},
    lease::Fact,
    limit::Amount,
};

use super::{copies, limits::counting};
use crate::resolve::view;
use crate::{
    error::{MetaError, Need},
    operation::{Context, batch},
    store::{
        self,
        filesets::{
            cloning::{self, Part},
            past::Saved,
            references::{self, ReferenceHolder},
            work::{self, Work},
        },
        inode::view::Seen,
    },
};

/// The most entries that one transaction fills.
const FILLED_AT_ONCE: usize = 256;

/// Fills some entries, and returns what they add to quotas.
///
/// # Errors
/// `Need::Inodes`.
pub(crate) async fn step(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    id: InodeId,
) -> Result<Amount, MetaError> {
    let Some(mut directory) = store::inode::load(txn, id, ReadMode::Serializable).await? else {
        return Ok(Amount::default());
    };
    let Some(mut origin) = directory.origin().cloned() else {
        return Ok(Amount::default());
    };
    let limit = txn.batch_size(FILLED_AT_ONCE);
    let (entries, mut next) = view::entries(txn, &origin, &origin.filled, limit).await?;
    let Some(ids) = ctx.more_inodes.get(..entries.len()) else {
        return Err(MetaError::Needs(Need::Inodes(entries.len())));
    };
    let (entries, parent, from) = (
        Vec::from_iter(entries.into_iter().zip(ids.to_vec())),
        &directory,
        &origin,
    );
    let filled = batch::each(txn, ctx, &entries, |txn, ctx, ((name, dentry), id)| {
        Box::pin(async move {
            let Some(saved) = source(txn, ctx, from, dentry.inode).await? else {
                return Ok(Amount::default());
            };
            let added = Amount {
                bytes: store::limit::data_of(&saved.inode),
                files: 1,
            };
            let inode = copy(txn, ctx, parent, from, saved, *id).await?;
            ctx.open_elsewhere
                .note_unknown(Fact::Name(parent.id, name.clone()));
            store::dentry::set(txn, parent, name, Some(&Dentry { inode, ..*dentry })).await?;
            Ok(if inode == *id {
                added
            } else {
                Amount::default()
            })
        })
    })
    .await?;
    if filled.len() < entries.len() {
        next = entries[..filled.len()]
            .last()
            .map(|((name, _), _)| name.clone());
    }

    if let Some(next) = next {
        origin.filled = next;
        directory.rare.edit().origin = Some(Box::new(origin));
    } else {
        references::release_all(txn, &directory, ReferenceHolder::present(id), ctx.now_ns).await?;
        directory.rare.edit().origin = None;
        for fileset in directory.filesets() {
            work::clear(txn, *fileset, Work::Fill, id);
        }
        origin
            .whole
            .inspect(|top| cloning::set_part(txn, *top, Part::Unfilled, id, None));
    }
    store::inode::store(txn, &directory);
    Ok(filled.into_iter().fold(Amount::default(), Amount::plus))
}

/// An inode of the snapshot, as its copy will have it.
pub(super) async fn source(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    origin: &Origin,
    id: InodeId,
) -> Result<Option<Saved>, MetaError> {
    match store::inode::view::find(txn, origin.snapshot, id, ReadMode::Serializable).await? {
        Some(Seen::Saved(saved)) => Ok(Some(saved)),
        Some(Seen::Present(inode)) => {
            let unfrozen = ctx
                .env
                .makes_mistake(Mistake::FillLeavesSource)
                .then(|| inode.clone());
            let saved = copies::source(txn, inode).await?;
            unfrozen.inspect(|it| store::inode::store(txn, it));
            Ok(Some(saved))
        }
        None => Ok(None),
    }
}

/// Stores the inode for a new name, and returns its id.
async fn copy(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    directory: &Inode,
    origin: &Origin,
    mut saved: Saved,
    id: InodeId,
) -> Result<InodeId, MetaError> {
    let (source, names, is_directory) = (
        saved.inode.id,
        saved.inode.nlink,
        saved.inode.kind() == FileKind::Directory,
    );
    let whole = origin
        .whole
        .filter(|_| names > 1 && !is_directory && origin.keeps_links);
    if let Some(top) = whole
        && let Some(known) = cloning::copy_of(txn, top, source).await?
        && let Some(mut known) = store::inode::load(txn, known, ReadMode::Serializable).await?
    {
        known.nlink += 1;
        store::inode::store(txn, &known);
        return Ok(known.id);
    }
    let below = is_directory.then(|| origin.below(&saved.inode));
    copies::adapt_saved(origin, &mut saved);
    let mut inode = copies::make(txn, saved, id, directory, below.as_ref());
    if let Some(top) = whole {
        cloning::set_part(txn, top, Part::Linked, source, Some(&id.0.to_le_bytes()));
    }
    if is_directory {
        store::subdirectories::count(txn, directory.id, 1);
    }
    if let Some(top) = origin.whole.filter(|_| is_directory) {
        cloning::set_part(txn, top, Part::Unfilled, id, Some(b""));
    }
    ctx.open_elsewhere.note_unknown(Fact::Inode(id));
    store::server::counters::count(txn, ctx.node, 1);
    counting::adopt(txn, &mut inode, directory)
        .await
        .map(|()| id)
}
