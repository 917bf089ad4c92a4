//! Layers: the content of a file as a stack of sets of chunks, which files and snapshots can share
//! (protocol LY1).
//!
//! A chunk comes from the first layer that has it. Only the top layer is written. An *ordinary*
//! file has only a top layer, whose id is that of its inode, and stores no stack.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::{
    cluster::layout::{FILE_LENGTH_MAX, LayerUse, Layout},
    id::InodeId,
};

/// The most layers of a file. So many take less than 4 KiB of its inode.
pub const LAYERS_MAX: usize = 96;

/// A layer that never changes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Layer {
    /// It stands where the id of a chunk has an inode.
    pub id: InodeId,
    /// Its bytes from this offset on count as zeros.
    pub limit: u64,
    /// The limit was higher once, so a rewrite may free space.
    pub is_cut: bool,
    /// Where its chunks are. The chunk size is that of the file.
    pub layout: Layout,
}

impl Layer {
    /// How many bytes of a chunk lie below the limit.
    pub fn bytes_of(&self, index: u32) -> u32 {
        let size = self.layout.chunk_size;
        let left = self
            .limit
            .saturating_sub(u64::from(index) * u64::from(size));
        u32::try_from(left).map_or(size, |left| left.min(size))
    }
}

/// The layers of a file.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stack {
    /// It rises with each change. An ordinary file has 0.
    pub version: u64,
    /// The layer that can be written. It has the layout of the file.
    pub top: Option<InodeId>,
    /// The upper one comes first. None has a higher limit than one above it.
    pub frozen: Vec<Layer>,
    /// The first of them was frozen without a seal, which it gets before the stack changes again
    /// (protocol LY5).
    pub lacks_seal: bool,
}

impl Stack {
    /// The stack of an ordinary file.
    pub fn ordinary(inode: InodeId) -> Self {
        let top = Some(inode);
        Self {
            top,
            ..Self::default()
        }
    }

    /// Whether a file with this layout can have the stack. One from the network or the store must
    /// be checked.
    pub fn is_valid(&self, layout: &Layout) -> bool {
        let fits = |it: &Layer| {
            it.layout.is_valid()
                && it.layout.chunk_size == layout.chunk_size
                && (1..=it.layout.coding().map_or(FILE_LENGTH_MAX, |it| it.length))
                    .contains(&it.limit)
        };
        // A coded layer has all chunks, so it would hide those below it.
        let mut upper = self.frozen.iter().rev().skip(1);
        // The version must be able to rise.
        self.version != u64::MAX
            && self.frozen.len() <= LAYERS_MAX
            && self.frozen.iter().all(fits)
            && !layout.is_coded()
            && !upper.any(|it| it.layout.is_coded())
            && self
                .frozen
                .is_sorted_by(|upper, lower| upper.limit >= lower.limit)
    }

    /// Where the bytes of the frozen layers end.
    pub fn limit(&self) -> u64 {
        self.frozen.first().map_or(0, |layer| layer.limit)
    }

    /// The ids of all layers with their layouts, from the top down. `layout` is that of the file.
    pub fn all<'a>(&'a self, layout: &'a Layout) -> impl Iterator<Item = (InodeId, &'a Layout)> {
        let frozen = self.frozen.iter().map(|it| (it.id, &it.layout));
        self.top.map(|top| (top, layout)).into_iter().chain(frozen)
    }

    /// Whether its layers can have bytes that the file does not show.
    pub fn may_hide(&self) -> bool {
        self.frozen.len() + usize::from(self.top.is_some()) > 1
            || self.frozen.iter().any(|it| it.is_cut)
    }

    /// Whether one of the layers has this id.
    pub fn has(&self, layer: InodeId) -> bool {
        self.top == Some(layer) || self.frozen.iter().any(|it| it.id == layer)
    }

    /// The lengths of the chunks that the file shows, by their indices. `lists` has the lengths of
    /// the chunks in each layer of `all`.
    pub fn visible(&self, lists: Vec<BTreeMap<u32, u32>>) -> BTreeMap<u32, u32> {
        let mut lists = lists.into_iter();
        let mut shown = self.top.and_then(|_| lists.next()).unwrap_or_default();
        for (layer, list) in self.frozen.iter().zip(lists) {
            for (index, length) in list
                .into_iter()
                .filter(|(index, _)| layer.bytes_of(*index) > 0)
            {
                shown
                    .entry(index)
                    .or_insert(length.min(layer.bytes_of(index)));
            }
        }
        shown
    }

    /// Freezes the top layer of a file that has this length.
    pub fn freeze(&mut self, layout: &Layout, length: u64) {
        if let Some(id) = self.top.take() {
            let (limit, layout) = (length, layout.clone());
            self.frozen.insert(
                0,
                Layer {
                    id,
                    limit,
                    is_cut: false,
                    layout,
                },
            );
        }
        self.cut(length);
    }

    /// Lowers the limits to this length. Layers without bytes are left out.
    pub fn cut(&mut self, length: u64) {
        for layer in self.frozen.iter_mut().filter(|it| it.limit > length) {
            (layer.limit, layer.is_cut) = (length, true);
        }
        self.frozen.retain(|layer| layer.limit > 0);
    }
}

impl Layout {
    /// The same layout for reads of a frozen layer, which do not fail because it is sealed
    /// (protocol LY9). For a coded layer, its chunks are the data shards.
    #[must_use]
    pub fn for_frozen(&self) -> Self {
        let mut layout = self.clone();
        layout.chunk_size = self.coding().map_or(self.chunk_size, |it| it.shard_size);
        layout.rare.edit().layer = Some(LayerUse::Frozen);
        layout
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        id::ChainTableId,
        layout::{CHUNK_SIZE_MAX, STRIPE_SIZE_MAX},
        rare::Rare,
        version::ChainTableVersion,
    };

    fn widest() -> Layout {
        Layout {
            table: ChainTableId(1000),
            table_version: ChainTableVersion(1000),
            chunk_size: CHUNK_SIZE_MAX,
            stripe_size: STRIPE_SIZE_MAX,
            base: 16_000,
            seed: u64::MAX,
            rare: Rare::NONE,
        }
    }

    #[test]
    fn the_highest_stack_leaves_space_for_other_fields_in_4_kib() {
        let mut stack = Stack::default();
        for number in 0..LAYERS_MAX as u64 {
            stack.top = Some(InodeId(InodeId::CACHED - 1 - number));
            stack.freeze(&widest(), FILE_LENGTH_MAX);
        }
        assert!(stack.is_valid(&widest()));
        let bytes = crate::codec::encode_body(&stack).len();
        assert!(bytes + 256 <= 4096, "{bytes}");
    }

    #[test]
    fn a_cut_lowers_all_limits_and_drops_empty_layers() {
        let mut stack = Stack::ordinary(InodeId(7));
        stack.freeze(&widest(), 100);
        stack.top = Some(InodeId(8));
        stack.freeze(&widest(), 50);
        let limits = stack.frozen.iter().map(|it| (it.id.0, it.limit, it.is_cut));
        assert_eq!(Vec::from_iter(limits), [(8, 50, false), (7, 50, true)]);
        assert_eq!([0, 1].map(|index| stack.frozen[0].bytes_of(index)), [50, 0]);
        stack.cut(0);
        assert_eq!(stack, Stack::default());
    }
}
