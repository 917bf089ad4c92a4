//! Builds B-trees with little machine code, and shrinks hash tables.
//!
//! `Iterator::collect` sorts the items of a B-tree first. That sort has about 8 KiB of code, and is
//! compiled again for each type of set and for each call that makes a map.

/// Adds `collect_tree` to iterators.
pub trait CollectTree: Iterator + Sized {
    /// Inserts the items into a new `BTreeMap` or `BTreeSet`, one by one. The last value of a key
    /// counts, as with `collect`. Prefer `collect` for a large tree that is built often.
    fn collect_tree<T: Default + Extend<Self::Item>>(self) -> T {
        let mut tree = T::default();
        tree.extend(self);
        tree
    }
}

impl<I: Iterator> CollectTree for I {}

/// Gives back the memory of a table that has lost most of its entries. Calling this after each
/// removal takes constant time on average.
pub fn shrink_sparse<K: Eq + std::hash::Hash, V>(table: &mut std::collections::HashMap<K, V>) {
    if table.capacity() > 4 * table.len() + 64 {
        table.shrink_to(2 * table.len());
    }
}
