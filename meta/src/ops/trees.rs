//! Operations on whole trees.

pub mod create_tree;
pub mod inner_trees;
pub mod remove_small_tree;
pub mod remove_tree;
