//! One side of a comparison: the tree of a fileset in a snapshot or in the present, read by paths.

use kv::{ReadMode, Transaction};
use types::{
    dentry::Dentry,
    fileset::Origin,
    id::InodeId,
    inode::{FileKind, Inode, InodeData},
    user::Identity,
};

use super::{copies, membership, settings};
use crate::resolve::view;
use crate::{
    error::MetaError,
    operation::Context,
    rules::permission::{self, Access},
    store::{self, dentry::Named, filesets::past::Saved, inode::view::Seen},
};

/// Where the entries of a directory are.
#[derive(Clone)]
pub(super) enum Side {
    Missing,
    Present(InodeId),
    Snapshot(Origin),
}

/// What a path leads to.
#[derive(Clone)]
pub(super) struct Location {
    /// The directory of its last name.
    pub(super) side: Side,
    seen: Option<Seen>,
}

impl Side {
    /// Whether this is a directory of a lazy clone that has no inodes of its own yet.
    pub(super) fn is_unfilled(&self) -> bool {
        matches!(self, Self::Snapshot(origin) if origin.whole.is_none() || !origin.keeps_links)
    }

    /// Some names that follow `last`, and the name after which the next page begins.
    pub(super) async fn names(
        &self,
        txn: &mut dyn Transaction,
        last: &[u8],
        limit: usize,
    ) -> Result<(Vec<Named>, Option<Vec<u8>>), MetaError> {
        match self {
            Self::Missing => Ok((Vec::new(), None)),
            Self::Present(directory) => {
                let (names, more) = store::dentry::list(txn, *directory, last, limit).await?;
                let next = more.then(|| names.last().map_or(last, |(name, _)| name).to_vec());
                Ok((names, next))
            }
            Self::Snapshot(origin) => view::entries(txn, origin, last, limit).await,
        }
    }

    /// What one of its entries leads to.
    pub(super) async fn load(
        &self,
        txn: &mut dyn Transaction,
        dentry: Option<Dentry>,
    ) -> Result<Location, MetaError> {
        let mode = ReadMode::Snapshot;
        let seen = match (self, dentry) {
            (Self::Missing, _) | (_, None) => None,
            (Self::Present(_), Some(dentry)) => {
                let inode = store::inode::require(txn, dentry.inode, mode).await?;
                (!membership::is_left_out(txn, &inode).await?).then_some(Seen::Present(inode))
            }
            (Self::Snapshot(origin), Some(dentry)) => {
                store::inode::view::find(txn, origin.snapshot, dentry.inode, mode).await?
            }
        };
        let side = self.clone();
        Ok(Location { side, seen })
    }

    /// Makes an inode look as it will when its clone is filled.
    fn adapt(&self, saved: &mut Saved) {
        if let Self::Snapshot(origin) = self
            && self.is_unfilled()
        {
            copies::adapt_saved(origin, saved);
            saved.inode.nlink = 1;
        }
    }
}

impl Location {
    /// The top of a fileset in the snapshot with this name, or in the present.
    pub(super) async fn top(
        txn: &mut dyn Transaction,
        ctx: &Context<'_>,
        top: &Inode,
        snapshot: Option<&[u8]>,
    ) -> Result<Self, MetaError> {
        let top = match snapshot {
            Some([]) => {
                return Ok(Self {
                    side: Side::Missing,
                    seen: None,
                });
            }
            Some(name) => settings::find_snapshot(txn, ctx, top, name).await?.inode,
            None => top.clone(),
        };
        Ok(Self {
            side: Side::Missing,
            seen: Some(Seen::Present(top)),
        })
    }

    /// Follows a path from here.
    ///
    /// # Errors
    /// AccessDenied if `who` may not search one of its directories.
    pub(super) async fn below(
        &self,
        txn: &mut dyn Transaction,
        who: &Identity,
        path: &[Vec<u8>],
    ) -> Result<Self, MetaError> {
        let mut location = self.clone();
        for name in path {
            let side = location.content(who, &[Access::SEARCH])?;
            let dentry = match &side {
                Side::Missing => None,
                Side::Present(id) => {
                    store::dentry::load(txn, *id, name, ReadMode::Snapshot).await?
                }
                Side::Snapshot(origin) => view::entry(txn, origin, name).await?,
            };
            location = side.load(txn, dentry).await?;
        }
        Ok(location)
    }

    /// The entries, if this is a directory.
    ///
    /// # Errors
    /// AccessDenied if `who` may not list it.
    pub(super) fn enter(&self, who: &Identity) -> Result<Side, MetaError> {
        self.content(who, &[Access::SEARCH, Access::READ])
    }

    fn content(&self, who: &Identity, needed: &[Access]) -> Result<Side, MetaError> {
        let Some(directory) = self.shown().filter(|it| it.kind() == FileKind::Directory) else {
            return Ok(Side::Missing);
        };
        for access in needed {
            permission::check(who, &directory, *access)?;
        }
        Ok(match (&self.side, directory.origin()) {
            (Side::Snapshot(origin), _) => Side::Snapshot(origin.below(&directory)),
            (_, Some(origin)) => Side::Snapshot(origin.clone()),
            (_, None) => Side::Present(directory.id),
        })
    }

    /// The inode. A present directory lacks the times of its content.
    fn shown(&self) -> Option<Inode> {
        let (Seen::Present(inode) | Seen::Saved(Saved { inode, .. })) = self.seen.as_ref()?;
        let mut saved = Saved {
            inode: inode.clone(),
            xattrs: Vec::new(),
            is_lacking: false,
        };
        self.side.adapt(&mut saved);
        Some(saved.inode)
    }

    /// The inode, unless the path leads to nothing.
    pub(super) async fn inode(
        &self,
        txn: &mut dyn Transaction,
    ) -> Result<Option<Inode>, MetaError> {
        match (self.shown(), &self.seen) {
            (Some(inode), Some(Seen::Present(_))) => {
                store::directory_times::merge(txn, inode).await.map(Some)
            }
            (shown, _) => Ok(shown),
        }
    }

    /// The extended attributes, if this is a directory.
    pub(super) async fn directory_xattrs(
        &self,
        txn: &mut dyn Transaction,
    ) -> Result<Vec<(Vec<u8>, Vec<u8>)>, MetaError> {
        if self
            .shown()
            .is_none_or(|it| it.kind() != FileKind::Directory)
        {
            return Ok(Vec::new());
        }
        Ok(self
            .whole(txn)
            .await?
            .map(|it| it.xattrs)
            .unwrap_or_default())
    }

    /// The inode with its extended attributes.
    pub(super) async fn whole(
        &self,
        txn: &mut dyn Transaction,
    ) -> Result<Option<Saved>, MetaError> {
        let mut saved = match self.seen.clone() {
            Some(Seen::Saved(saved)) => saved,
            Some(Seen::Present(inode)) => Saved::of(txn, inode).await?,
            None => return Ok(None),
        };
        self.side.adapt(&mut saved);
        Ok(Some(saved))
    }
}

/// Whether an inode has several names.
pub(super) fn has_links(inode: &Inode) -> bool {
    inode.kind() != FileKind::Directory && inode.nlink > 1
}

/// Whether the kinds, the owners and the permissions are equal.
pub(super) fn same_rights(one: &Inode, other: &Inode) -> bool {
    let rights = |it: &Inode| (it.kind(), it.mode, it.uid, it.gid);
    rights(one) == rights(other) && one.acls == other.acls
}

/// Whether two files without writers are certain to have the same bytes, because they have the same
/// layers. The entries of directories are not compared.
pub(super) fn same_content(one: &Inode, other: &Inode) -> bool {
    let layers = |file: &Inode, layout| {
        let mut stack = file.stack();
        stack.freeze(layout, file.length());
        let used = stack.frozen.into_iter().filter(|it| it.limit > 0);
        (
            file.length(),
            Vec::from_iter(used.map(|it| (it.id, it.limit))),
        )
    };
    match (&one.data, &other.data) {
        (InodeData::File { layout: own, .. }, InodeData::File { layout, .. }) => {
            layers(one, own) == layers(other, layout)
        }
        (InodeData::Directory { .. }, InodeData::Directory { .. }) => true,
        (one, other) => one == other,
    }
}
