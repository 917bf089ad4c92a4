//! Inodes and names as a snapshot has them (protocol SN6). Nothing here changes the store.

use std::collections::BTreeMap;

use kv::{ReadMode, Transaction};
use types::{
    dentry::{Dentry, Name},
    fileset::{Origin, SNAPSHOTS, SnapshotId},
    id::InodeId,
    inode::Inode,
};

use crate::{
    error::{MetaError, Need, Unfilled},
    store::{
        self,
        dentry::Named,
        filesets::past::{self, Saved},
    },
};

/// An inode in a snapshot.
#[derive(Clone, Debug)]
pub enum Seen {
    /// It has changed since.
    Saved(Saved),
    /// It has not.
    Present(Inode),
}

impl Seen {
    /// The inode. A present directory lacks the times of its content.
    pub fn into_inode(self) -> Inode {
        match self {
            Self::Saved(saved) => saved.inode,
            Self::Present(inode) => inode,
        }
    }
}

/// `None` if the snapshot does not have the inode, for example because it belongs to a cache.
/// `mode` is for the present record.
pub async fn inode(
    txn: &mut dyn Transaction,
    snapshot: SnapshotId,
    id: InodeId,
    mode: ReadMode,
) -> Result<Option<Seen>, MetaError> {
    let (seen, membership) = match past::inode(txn, id, snapshot.number).await? {
        Some(saved) => {
            let membership = saved.inode.rare.membership.clone();
            (Seen::Saved(saved), membership)
        }
        None => {
            let Some(inode) = store::inode::load_unsaved(txn, id, mode).await? else {
                return Ok(None);
            };
            let membership = inode.rare.membership.clone();
            (Seen::Present(inode), membership)
        }
    };
    Ok(
        (membership.stamp < snapshot.number && membership.filesets.contains(&snapshot.fileset))
            .then_some(seen),
    )
}

/// The entry of a name in the directory of an origin.
pub async fn entry(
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

/// The inode of such a name. Conflicts with nothing.
pub async fn find(
    txn: &mut dyn Transaction,
    origin: &Origin,
    name: &[u8],
) -> Result<Option<Inode>, MetaError> {
    let Some(dentry) = entry(txn, origin, name).await? else {
        return Ok(None);
    };
    Ok(
        inode(txn, origin.snapshot, dentry.inode, ReadMode::Snapshot)
            .await?
            .map(Seen::into_inode),
    )
}

/// Some entries of the directory of an origin that follow this name, and the name after which the
/// next page begins. A page can be empty although there are more.
pub async fn entries(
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
pub fn check_filled(directory: &Inode) -> Result<(), MetaError> {
    if directory.origin().is_some() && !directory.is_in_snapshot() && directory.nlink > 0 {
        Err(MetaError::Needs(Need::Fill(directory.id, Unfilled::All)))
    } else {
        Ok(())
    }
}

/// To be called with the names that a directory lacks. In `.snapshots`, they may just not be filled
/// yet.
pub async fn check_missing(
    txn: &mut dyn Transaction,
    directory: &Inode,
    names: &[&[u8]],
) -> Result<(), MetaError> {
    let Some(origin) = directory.origin() else {
        return Ok(());
    };
    kv::rehearse(txn, names, |txn, name| Box::pin(find(txn, origin, name))).await;
    let mut unfilled = Vec::new();
    for name in names {
        unfilled.extend(find(txn, origin, name).await?.map(|_| name.to_vec()));
    }
    if unfilled.is_empty() {
        Ok(())
    } else {
        Err(MetaError::Needs(Need::Fill(
            directory.id,
            Unfilled::Names(unfilled),
        )))
    }
}

/// The most names of a directory in `.snapshots` that one request lists, and that one transaction
/// fills.
pub const FILLED_AT_ONCE: usize = 256;

/// A page of a directory as programs see it, and whether there is more.
pub async fn listing(
    txn: &mut dyn Transaction,
    directory: &Inode,
    last: &[u8],
    limit: usize,
) -> Result<(Vec<Named>, bool), MetaError> {
    check_filled(directory)?;
    if directory.is_in_snapshot() && directory.nlink == 0 {
        // The collector is emptying it, and a program would take the rest for all (protocol SN8).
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
        let (page, mut missing);
        ((page, next), missing) = (
            entries(txn, origin, &last, limit.min(FILLED_AT_ONCE)).await?,
            Vec::new(),
        );
        txn.prefetch(
            Vec::from_iter(
                page.iter()
                    .map(|(name, _)| store::dentry::key(directory.id, name)),
            )
            .into(),
        )
        .await?;
        for (name, _) in &page {
            match store::dentry::load(txn, directory.id, name, ReadMode::Snapshot).await? {
                Some(dentry) => named.push((name.clone(), dentry)),
                None => missing.push(name.as_slice()),
            }
        }
        check_missing(txn, directory, &missing).await?;
    }
    Ok((named, next.is_some()))
}

/// The directory `.snapshots` in the top of a fileset, if it has ever had a snapshot.
pub async fn snapshots_of(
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
