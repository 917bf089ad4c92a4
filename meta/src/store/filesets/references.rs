//! Which records need a layer or a snapshot (protocol LY8, CL1).
//!
//! - `REFS` + layer + holder -> nothing, or `Merging` for a layer that is being built.
//! - `RPLC` + layer + a layer that it has replaced -> the layout of the latter (protocol HI8).
//! - `SREF` + number of the snapshot + holder -> nothing.
//!
//! Invariant: each record of an inode has a reference to each of its layers, unless it is an
//! ordinary file, and to its origin. The transaction that removes the last one queues the removal.

use std::time::Duration;

use kv::{ReadMode, Transaction};
use serde::{Deserialize, Serialize};
use types::{
    codec::{self, Versioned},
    id::InodeId,
    inode::Inode,
    layer::{Layer, Stack},
    layout::Layout,
};

use super::{
    keys::{after, key_of, range_of, split},
    tasks::{self, Task},
};
use crate::{
    error::MetaError,
    store::{
        garbage::{self, Entry, Garbage},
        table::{self, Table, first},
    },
};

pub(in crate::store) const LAYERS: [u8; 4] = *b"REFS";
pub(in crate::store) const SNAPSHOTS: [u8; 4] = *b"SREF";
pub(super) const REPLACED: Table<(u64, u64), Layout> = Table::new(*b"RPLC");

/// One record of an inode.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, serde::Serialize, serde::Deserialize,
)]
pub struct ReferenceHolder {
    /// The inode.
    pub inode: InodeId,
    /// 0 for the present record, also in the trash. For a saved one, its stamp + 1.
    pub copy: u64,
}

impl ReferenceHolder {
    /// The present record of an inode.
    pub fn present(inode: InodeId) -> Self {
        Self { inode, copy: 0 }
    }

    /// The merge of a file.
    pub fn merge(inode: InodeId) -> Self {
        Self {
            inode,
            copy: u64::MAX,
        }
    }

    /// The layer that has replaced the held one.
    pub fn successor(layer: InodeId) -> Self {
        Self {
            inode: layer,
            copy: u64::MAX - 1,
        }
    }

    /// Whether it is a record of an inode, and neither a merge nor a successor.
    pub fn is_record(self) -> bool {
        self < Self::successor(self.inode)
    }

    fn key(self, prefix: [u8; 4], held: u64) -> Vec<u8> {
        key_of(prefix, &[held, self.inode.0, self.copy])
    }
}

/// A layer that is being built.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Merging {
    /// Where its chunks are.
    pub layout: Layout,
    /// When the merge has last made progress, in nanoseconds since 1970.
    pub alive_ns: u64,
}

impl Versioned for Merging {
    const VERSION: u16 = 1;
}

/// Adds all references of a record.
pub fn add_all(txn: &mut dyn Transaction, inode: &Inode, holder: ReferenceHolder) {
    if let Some(layout) = inode.layout().filter(|_| inode.has_layers()) {
        inode
            .stack()
            .all(layout)
            .for_each(|(layer, _)| txn.set(&holder.key(LAYERS, layer.0), b""));
    }
    if let Some(origin) = inode.origin() {
        txn.set(&holder.key(SNAPSHOTS, origin.snapshot.number), b"");
    }
}

/// Removes all references of a record. An ordinary file counts as the only holder of its layer.
pub async fn release_all(
    txn: &mut dyn Transaction,
    inode: &Inode,
    holder: ReferenceHolder,
    now_ns: u64,
) -> Result<(), MetaError> {
    if let Some(layout) = inode.layout() {
        let stack = inode.stack();
        for (layer, layout) in Vec::from_iter(stack.all(layout)) {
            release(txn, layer, layout, holder, now_ns).await?;
        }
    }
    if let Some(origin) = inode.origin() {
        let number = origin.snapshot.number;
        txn.clear(&holder.key(SNAPSHOTS, number));
        if first(
            txn,
            range_of(SNAPSHOTS, &[number]),
            1,
            ReadMode::Serializable,
        )
        .await?
        .is_empty()
        {
            tasks::add(txn, Task::Drop(origin.snapshot), now_ns);
        }
    }
    Ok(())
}

/// Removes one reference to a layer.
pub async fn release(
    txn: &mut dyn Transaction,
    layer: InodeId,
    layout: &Layout,
    holder: ReferenceHolder,
    now_ns: u64,
) -> Result<(), MetaError> {
    txn.clear(&holder.key(LAYERS, layer.0));
    match holders(txn, layer, ReadMode::Serializable).await?[..] {
        [] => {
            let entry = Entry {
                queued_ns: now_ns,
                inode: layer,
                garbage: Garbage::Layer,
            };
            garbage::store_removed(txn, entry, layout);
        }
        // Several files may also show only a small part of it (protocol RW2).
        [ReferenceHolder { inode, copy: 0 }]
        | [
            ReferenceHolder { inode, copy: 0 },
            ReferenceHolder { copy: 0, .. },
        ] => queue_merge(txn, inode, now_ns),
        _ => {}
    }
    Ok(())
}

/// Has the layers of a file looked at soon.
pub fn queue_merge(txn: &mut dyn Transaction, file: InodeId, now_ns: u64) {
    tasks::add(
        txn,
        Task::Merge(file),
        tasks::next(now_ns, Duration::from_secs(1)),
    );
}

/// Gives the present record of a file another stack. The caller stores it.
pub async fn restack(
    txn: &mut dyn Transaction,
    file: &mut Inode,
    stack: Stack,
    now_ns: u64,
) -> Result<(), MetaError> {
    restack_as(txn, ReferenceHolder::present(file.id), file, stack, now_ns).await
}

/// Gives a present or saved record of a file another stack. The caller stores it.
pub async fn restack_as(
    txn: &mut dyn Transaction,
    holder: ReferenceHolder,
    file: &mut Inode,
    mut stack: Stack,
    now_ns: u64,
) -> Result<(), MetaError> {
    let Some(layout) = file.layout().cloned() else {
        return Ok(());
    };
    let old = file.stack();
    for (layer, _) in stack
        .all(&layout)
        .filter(|(layer, _)| !file.has_layers() || !old.has(*layer))
    {
        txn.set(&holder.key(LAYERS, layer.0), b"");
    }
    for (layer, layout) in Vec::from_iter(old.all(&layout).filter(|(layer, _)| !stack.has(*layer)))
    {
        release(txn, layer, layout, holder, now_ns).await?;
    }
    stack.version = old.version + 1;
    file.rare.edit().layers = Some(stack);
    Ok(())
}

/// Makes a file ordinary again if it has only its own layer, as its top. The caller stores it.
pub fn simplify(txn: &mut dyn Transaction, file: &mut Inode) {
    let stack = file.stack();
    if stack.top == Some(file.id) && stack.frozen.is_empty() {
        txn.clear(&ReferenceHolder::present(file.id).key(LAYERS, file.id.0));
        file.rare.edit().layers = None;
    }
}

/// Up to two holders of a layer.
pub async fn holders(
    txn: &mut dyn Transaction,
    layer: InodeId,
    mode: ReadMode,
) -> Result<Vec<ReferenceHolder>, MetaError> {
    holders_up_to(txn, layer, 2, mode).await
}

/// Up to `limit` holders of a layer.
pub async fn holders_up_to(
    txn: &mut dyn Transaction,
    layer: InodeId,
    limit: usize,
    mode: ReadMode,
) -> Result<Vec<ReferenceHolder>, MetaError> {
    let items = first(txn, range_of(LAYERS, &[layer.0]), limit, mode).await?;
    items.iter().map(|(key, _)| Ok(read(key)?.1)).collect()
}

/// Up to `limit` holders of a snapshot that follow this one.
pub async fn of_snapshot(
    txn: &mut dyn Transaction,
    number: u64,
    last: ReferenceHolder,
    limit: usize,
) -> Result<Vec<ReferenceHolder>, MetaError> {
    let range = after(range_of(SNAPSHOTS, &[number]), &last.key(SNAPSHOTS, number));
    let items = first(txn, range, limit, ReadMode::Snapshot).await?;
    items.iter().map(|(key, _)| Ok(read(key)?.1)).collect()
}

/// The reference of a merge, unless it has lost it.
pub async fn merging(
    txn: &mut dyn Transaction,
    file: InodeId,
    layer: InodeId,
) -> Result<Option<Merging>, MetaError> {
    table::load(
        txn,
        &ReferenceHolder::merge(file).key(LAYERS, layer.0),
        ReadMode::Serializable,
    )
    .await
}

/// Writes the reference of a merge.
pub fn store_merging(txn: &mut dyn Transaction, file: InodeId, layer: InodeId, merging: &Merging) {
    txn.set(
        &ReferenceHolder::merge(file).key(LAYERS, layer.0),
        &codec::encode(merging),
    );
}

/// Decodes a key: the layer or the number of the snapshot, and its holder.
pub fn read(key: &[u8]) -> Result<(u64, ReferenceHolder), MetaError> {
    let ([held, inode, copy], _) = split(key)?;
    Ok((
        held,
        ReferenceHolder {
            inode: InodeId(inode),
            copy,
        },
    ))
}

/// Keeps a replaced layer for a backup, until this time or the end of its successor.
pub fn keep_replaced(txn: &mut dyn Transaction, old: &Layer, successor: InodeId, until_ns: u64) {
    txn.set(
        &ReferenceHolder::successor(successor).key(LAYERS, old.id.0),
        b"",
    );
    REPLACED.store(txn, (successor.0, old.id.0), &old.layout);
    tasks::add(txn, Task::ReleaseReplaced(successor), until_ns);
}

/// Releases the layers that were kept for this successor.
pub async fn release_replaced(
    txn: &mut dyn Transaction,
    successor: InodeId,
    now_ns: u64,
) -> Result<(), MetaError> {
    for (key, layout) in REPLACED
        .all(txn, REPLACED.within(successor.0), ReadMode::Serializable)
        .await?
    {
        REPLACED.clear(txn, key);
        release(
            txn,
            InodeId(key.1),
            &layout,
            ReferenceHolder::successor(successor),
            now_ns,
        )
        .await?;
    }
    Ok(())
}
