//! Inodes as a snapshot has them (protocol SN6, HI5). Only the top of a snapshot is stored. The ids
//! below it are computed from those of their sources, so reading a snapshot writes nothing.

use futures::future::BoxFuture;
use kv::{ReadMode, Transaction};
use types::{
    fileset::{Origin, SnapshotId},
    id::InodeId,
    inode::{Inode, InodeData, InodeFlags},
};

use crate::{
    error::MetaError,
    store::{
        directory_times,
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
pub async fn find(
    txn: &mut dyn Transaction,
    snapshot: SnapshotId,
    id: InodeId,
    mode: ReadMode,
) -> Result<Option<Seen>, MetaError> {
    Ok(match past::inode(txn, id, snapshot.number).await? {
        Some(saved) => belongs_to(&saved.inode, snapshot).then_some(Seen::Saved(saved)),
        None => super::load_unsaved(txn, id, mode)
            .await?
            .filter(|it| belongs_to(it, snapshot))
            .map(Seen::Present),
    })
}

/// Whether a record is older than a snapshot, and lies in its fileset.
pub fn belongs_to(inode: &Inode, snapshot: SnapshotId) -> bool {
    inode.rare.membership.stamp < snapshot.number && inode.filesets().contains(&snapshot.fileset)
}

/// The top of the snapshot of an id below one, and the record of its source.
pub async fn source(
    txn: &mut dyn Transaction,
    id: InodeId,
    mode: ReadMode,
) -> Result<Option<(Inode, Seen)>, MetaError> {
    let Some((top, source)) = id.snapshot_top().zip(id.source()) else {
        return Ok(None);
    };
    let Some(top) = super::load_unsaved(txn, top, mode).await? else {
        return Ok(None);
    };
    let Some(origin) = top.origin().filter(|it| it.directory != source) else {
        return Ok(None);
    };
    let seen = find(txn, origin.snapshot, source, mode).await?;
    // A file without a name may still be written.
    let is_named = |it: &Seen| !matches!(it, Seen::Present(Inode { nlink: 0, .. }));
    Ok(seen.filter(is_named).map(|seen| (top, seen)))
}

/// An inode below the top of a snapshot. In a box, because it loads others.
pub(super) fn load(
    txn: &mut dyn Transaction,
    id: InodeId,
) -> BoxFuture<'_, Result<Option<Inode>, MetaError>> {
    Box::pin(async move {
        Ok(match source(txn, id, ReadMode::Snapshot).await? {
            Some((top, Seen::Saved(saved))) => Some(shown(&top, saved.inode)),
            Some((top, Seen::Present(inode))) => {
                Some(shown(&top, directory_times::merge(txn, inode).await?))
            }
            None => None,
        })
    })
}

/// Reads what belongs to an inode, which may lie in a snapshot.
pub async fn with_extras(txn: &mut dyn Transaction, inode: Inode) -> Result<Saved, MetaError> {
    let extras = match source(txn, inode.id, ReadMode::Snapshot).await? {
        Some((_, Seen::Saved(saved))) => saved,
        Some((_, Seen::Present(source))) => Saved::of(txn, source).await?,
        None => return Saved::of(txn, inode).await,
    };
    Ok(Saved { inode, ..extras })
}

/// The id that an inode has in the snapshot of `directory`.
pub fn id_in(directory: InodeId, source: InodeId) -> InodeId {
    InodeId(directory.0 - directory.0 % InodeId::SLOT + source.0 % InodeId::SLOT)
}

/// An inode as programs see it in the snapshot with this top.
pub fn shown(top: &Inode, mut inode: Inode) -> Inode {
    let source = inode.id;
    let mut rare = inode.inherited_without_filesets();
    rare.edit().generation = top.generation();
    rare.edit().number = Some(number([source.0, inode.times.ctime_ns]));
    if let Some(layout) = inode.layout() {
        // The same stack as after `past::share`.
        let mut stack = inode.stack();
        stack.version += u64::from(stack.top.is_some());
        stack.freeze(layout, inode.length());
        stack.lacks_seal = false;
        rare.edit().layers = Some(stack);
    }
    if let (InodeData::Directory { parent, .. }, Some(origin)) = (&mut inode.data, top.origin()) {
        *parent = if *parent == origin.directory {
            top.id
        } else {
            id_in(top.id, *parent)
        };
        // So the directories of a removed snapshot count as removed.
        inode.nlink = top.nlink;
        rare.edit().origin = Some(Box::new(Origin {
            directory: source,
            ..origin.clone()
        }));
        rare.edit().number = Some(number([source.0, top.number()]));
    }
    let mut flags = super::tags::flags_of_copy(&inode);
    flags.set(InodeFlags::IN_SNAPSHOT, true);
    Inode {
        id: id_in(top.id, source),
        flags,
        rare,
        ..inode
    }
}

/// An inode number between 2^62 and 2^63. Backup programs store these, so the function must not
/// change. It applies the finalizer of SplitMix64 (Steele, Lea and Flood, 2014) to each part.
pub fn number(parts: impl IntoIterator<Item = u64>) -> u64 {
    let mix = |sum: u64, part: u64| {
        let it = (sum ^ part).wrapping_add(0x9e37_79b9_7f4a_7c15);
        let it = (it ^ it >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let it = (it ^ it >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
        it ^ it >> 31
    };
    1 << 62 | parts.into_iter().fold(0, mix) >> 2
}
