//! Builds B-trees with little machine code.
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
