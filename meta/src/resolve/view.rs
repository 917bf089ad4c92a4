//! Names as a snapshot has them (protocol SN6). Nothing here changes the store.

use std::collections::BTreeMap;

use kv::{ReadMode, Transaction};
use types::{
    dentry::{Dentry, Name},
    fileset::{Origin, SNAPSHOTS},
    id::InodeId,
    inode::Inode,
};

use crate::{
    error::{MetaError, Need},
    store::{self, dentry::Named, filesets::past},
};

/// The entry of a name in the directory of an origin.
pub(crate) async fn entry(
    txn: &mut dyn Transaction,
    origin: &Origin,
    name: &[u8],
) -> Result<Option<Dentry>, MetaError> {
    let (name, number) = (Name::new(origin.directory, name), origin.snapshot.number);
    let found = match past::name(txn, name, number).await? {
        Some(saved) => Some((saved.dentry, saved.membership.stamp)),
        None => store::dentry::load_stamped(txn, name).await?,
    };
    Ok(found
        .filter(|(_, stamp)| *stamp < number)
        .map(|(dentry, _)| dentry))
}

/// Some entries of the directory of an origin that follow this name, and the name after which the
/// next page begins. A page can be empty although there are more.
pub(crate) async fn entries(
    txn: &mut dyn Transaction,
    origin: &Origin,
    last: &[u8],
    limit: usize,
) -> Result<(Vec<Named>, Option<Vec<u8>>), MetaError> {
    let (present, more) = store::dentry::list_stamped(txn, origin.directory, last, limit).await?;
    let (saved, more_saved) = past::names(txn, Name::new(origin.directory, last), limit).await?;
    let ends = [
        more.then(|| present.last().map_or(last, |(name, _)| name)),
        saved.last().map(Vec::as_slice).filter(|_| more_saved),
    ];
    let mut next = ends.into_iter().flatten().min().map(<[u8]>::to_vec);
    let is_inside = |name: &[u8]| next.as_deref().is_none_or(|next| name <= next);
    let present = present
        .into_iter()
        .filter(|(name, (_, stamp))| is_inside(name) && *stamp < origin.snapshot.number);
    let mut found = BTreeMap::from_iter(present.map(|(name, (dentry, _))| (name, dentry)));
    let saved = Vec::from_iter(saved.into_iter().filter(|name| is_inside(name)));
    kv::rehearse(txn, &saved, |txn, name| Box::pin(entry(txn, origin, name))).await;
    for name in saved {
        match entry(txn, origin, &name).await? {
            Some(dentry) => found.insert(name, dentry),
            None => found.remove(&name),
        };
    }
    let mut found = Vec::from_iter(found);
    if found.len() > limit {
        found.truncate(limit);
        next = found.last().map(|(name, _)| name.clone());
    }
    Ok((found, next))
}

/// Makes the operation run again after a directory of a clone is filled (protocol CL2).
pub(crate) fn check_filled(directory: &Inode) -> Result<(), MetaError> {
    if directory.origin().is_some() && !directory.is_in_snapshot() && directory.nlink > 0 {
        Err(MetaError::Needs(Need::Fill(directory.id)))
    } else {
        Ok(())
    }
}

/// What a name leads to in a directory, which may lie in a snapshot. Conflicts with nothing.
pub(crate) async fn lookup(
    txn: &mut dyn Transaction,
    directory: &Inode,
    name: &[u8],
) -> Result<Option<Inode>, MetaError> {
    if let Some(origin) = directory.origin() {
        return match Box::pin(entry(txn, origin, name)).await? {
            Some(dentry) => shown(txn, directory, dentry.inode).await,
            None => Ok(None),
        };
    }
    match store::dentry::load(txn, directory.id, name, ReadMode::Snapshot).await? {
        Some(dentry) => store::inode::require(txn, dentry.inode, ReadMode::Snapshot)
            .await
            .map(Some),
        None => Ok(None),
    }
}

/// An entry of a directory in a snapshot. `None` if that leaves it out.
async fn shown(
    txn: &mut dyn Transaction,
    directory: &Inode,
    source: InodeId,
) -> Result<Option<Inode>, MetaError> {
    // The file of a data set.
    if source.0 >= InodeId::SLOT {
        return Ok(None);
    }
    store::inode::load(
        txn,
        store::inode::view::id_in(directory.id, source),
        ReadMode::Snapshot,
    )
    .await
}

/// The most names of a directory in a snapshot that one request lists.
const LISTED_MAX: usize = 256;

/// A page of a directory as programs see it, and whether there is more.
pub(crate) async fn listing(
    txn: &mut dyn Transaction,
    directory: &Inode,
    last: &[u8],
    limit: usize,
) -> Result<(Vec<Named>, bool), MetaError> {
    check_filled(directory)?;
    if directory.is_in_snapshot() && directory.nlink == 0 {
        // A program would take it for empty (protocol SN8).
        return Err(MetaError::Stale {
            inode: directory.id,
        });
    }
    let Some(origin) = directory.origin().filter(|_| directory.nlink > 0) else {
        let hides = directory.rare.top_of.is_some();
        let (mut named, more) =
            store::dentry::list(txn, directory.id, last, limit + usize::from(hides)).await?;
        if hides && let Some(hidden) = snapshots_of(txn, directory, ReadMode::Snapshot).await? {
            named.retain(|(_, dentry)| dentry.inode != hidden.id);
        }
        let more = more || named.len() > limit;
        named.truncate(limit);
        return Ok((named, more));
    };
    let (mut named, mut next) = (Vec::new(), Some(last.to_vec()));
    while let Some(last) = next.take_if(|_| named.is_empty()) {
        let page;
        (page, next) = entries(txn, origin, &last, limit.min(LISTED_MAX)).await?;
        kv::rehearse(txn, &page, |txn, (_, it)| {
            Box::pin(shown(txn, directory, it.inode))
        })
        .await;
        for (name, dentry) in page {
            let found = shown(txn, directory, dentry.inode).await?;
            named.extend(found.map(|it| {
                (
                    name,
                    Dentry {
                        inode: it.id,
                        ..dentry
                    },
                )
            }));
        }
    }
    Ok((named, next.is_some()))
}

/// The directory `.snapshots` in the top of a fileset, if it has ever had a snapshot.
pub(crate) async fn snapshots_of(
    txn: &mut dyn Transaction,
    top: &Inode,
    mode: ReadMode,
) -> Result<Option<Inode>, MetaError> {
    let Some(dentry) = store::dentry::load(txn, top.id, SNAPSHOTS, mode).await? else {
        return Ok(None);
    };
    let found = store::inode::load(txn, dentry.inode, mode).await?;
    Ok(found.filter(|it| it.rare.snapshots_of.is_some()))
}
