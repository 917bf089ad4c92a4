//! Copies entries of a snapshot into a directory of a clone (protocol CL2).
//!
//! No client can know the names and inodes that this adds, so none is told. That matters: the one
//! that waits for the fill could not answer a notice about its directory.

use common::env::Mistake;
use kv::{ReadMode, Transaction};
use types::{
    dentry::Dentry,
    fileset::{FilesetId, Origin},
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
        dentry::Named,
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
/// The most directories that share one transaction.
pub(super) const DIRECTORIES_AT_ONCE: usize = 16;

/// The next entries of a directory that is not filled yet.
struct Page {
    directory: Inode,
    origin: Origin,
    entries: Vec<Named>,
    /// The name after which the next page begins.
    next: Option<Vec<u8>>,
    /// The top of the clone, if that keeps the names of one file together (protocol CL6).
    linked_in: Option<InodeId>,
}

/// Fills the next entries of some directories, and returns what they add to quotas.
///
/// # Errors
/// `Need::Inodes`.
pub(crate) async fn step(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    directories: &[InodeId],
) -> Result<Amount, MetaError> {
    let limit = txn.batch_size(FILLED_AT_ONCE);
    if directories.len() > 1 {
        kv::rehearse(txn, directories, |txn, id| {
            Box::pin(Page::load(txn, *id, limit))
        })
        .await;
    }
    let (mut pages, mut count) = (Vec::new(), 0);
    for id in directories {
        if let Some(page) = Page::load(txn, *id, limit).await? {
            if count + page.entries.len() > limit {
                break;
            }
            count += page.entries.len();
            pages.push(page);
        }
    }
    let Some(mut ids) = ctx.more_inodes.get(..count).map(<[_]>::iter) else {
        return Err(MetaError::Needs(Need::Inodes(count)));
    };
    // `None` stands for the end of a page.
    let mut items = Vec::new();
    for page in &pages {
        let entries = page.entries.iter().zip(ids.by_ref().copied());
        items.extend(entries.map(Some).chain([None]).map(|entry| (page, entry)));
    }
    let added = batch::each(txn, ctx, &items, |txn, ctx, (page, entry)| {
        Box::pin(async move {
            match entry {
                Some((named, id)) => page.fill(txn, ctx, named, *id).await,
                None => page.end(txn, ctx).await.map(|()| Amount::default()),
            }
        })
    })
    .await?;
    if let Some((page, Some(((name, _), _)))) = items[..added.len()].last() {
        page.store_position(txn, name);
    }
    Ok(added.into_iter().fold(Amount::default(), Amount::plus))
}

impl Page {
    /// `None` if the directory is filled or removed.
    async fn load(
        txn: &mut dyn Transaction,
        id: InodeId,
        limit: usize,
    ) -> Result<Option<Self>, MetaError> {
        let Some(directory) = store::inode::load(txn, id, ReadMode::Serializable).await? else {
            return Ok(None);
        };
        let Some(origin) = directory.origin().cloned() else {
            return Ok(None);
        };
        let (entries, next) = view::entries(txn, &origin, &origin.filled, limit).await?;
        let linked_in = match origin.whole {
            Some(top) => Some(top),
            None => cloning::unfilled_claim(txn, &directory).await?,
        };
        Ok(Some(Self {
            directory,
            origin,
            entries,
            next,
            linked_in,
        }))
    }

    /// Fills one entry, and returns what it adds to quotas. A new inode gets the id `fresh`.
    async fn fill(
        &self,
        txn: &mut dyn Transaction,
        ctx: &Context<'_>,
        (name, dentry): &Named,
        fresh: InodeId,
    ) -> Result<Amount, MetaError> {
        let Some(saved) = source(txn, ctx, &self.origin, dentry.inode).await? else {
            return Ok(Amount::default());
        };
        let added = Amount {
            bytes: store::limit::data_of(&saved.inode),
            files: 1,
        };
        let inode = copy(txn, ctx, self, saved, fresh).await?;
        ctx.open_elsewhere
            .note_unknown(Fact::Name(self.directory.id, name.clone()));
        let dentry = Dentry { inode, ..*dentry };
        store::dentry::set(txn, &self.directory, name, Some(&dentry)).await?;
        Ok(if inode == fresh {
            added
        } else {
            Amount::default()
        })
    }

    /// Stores that the names up to this one are filled.
    fn store_position(&self, txn: &mut dyn Transaction, name: &[u8]) {
        let mut directory = self.directory.clone();
        directory.rare.edit().origin = Some(Box::new(Origin {
            filled: name.to_vec(),
            ..self.origin
        }));
        store::inode::store(txn, &directory);
    }

    /// Stores that all entries of the page are filled.
    async fn end(&self, txn: &mut dyn Transaction, ctx: &Context<'_>) -> Result<(), MetaError> {
        if let Some(next) = &self.next {
            self.store_position(txn, next);
            return Ok(());
        }
        let (mut directory, id) = (self.directory.clone(), self.directory.id);
        references::release_all(txn, &directory, ReferenceHolder::present(id), ctx.now_ns).await?;
        directory.rare.edit().origin = None;
        store::inode::store(txn, &directory);
        for fileset in directory.filesets() {
            work::clear(txn, *fileset, Work::Fill, id);
        }
        if let Some(top) = self.origin.whole {
            cloning::set_part(txn, top, Part::Unfilled, id, None);
        } else if let Some(claim) = self.linked_in
            && !work::has(txn, FilesetId(claim.0), Work::Fill).await?
        {
            cloning::clear(txn, claim);
        }
        Ok(())
    }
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
    page: &Page,
    mut saved: Saved,
    id: InodeId,
) -> Result<InodeId, MetaError> {
    let (directory, origin) = (&page.directory, &page.origin);
    let (source, names, is_directory) = (
        saved.inode.id,
        saved.inode.nlink,
        saved.inode.kind() == FileKind::Directory,
    );
    let linked_in = page
        .linked_in
        .filter(|_| names > 1 && !is_directory && origin.keeps_links);
    if let Some(top) = linked_in
        && let Some(known) = cloning::copy_of(txn, top, source).await?
        && let Some(mut known) = store::inode::load(txn, known, ReadMode::Serializable).await?
        && known.nlink > 0
    {
        known.nlink += 1;
        store::inode::store(txn, &known);
        return Ok(known.id);
    }
    let below = is_directory.then(|| origin.below(&saved.inode));
    copies::adapt_saved(origin, &mut saved);
    let mut inode = copies::make(txn, saved, id, directory, below.as_ref());
    if let Some(top) = linked_in {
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
