//! The operations, as methods of `FileSystem`, one file per family.

pub(crate) mod allocate;
pub(crate) mod attributes;
pub(crate) mod create;
pub(crate) mod directory;
pub(crate) mod duplicate;
pub(crate) mod file;
mod filesets;
pub(crate) mod names;
pub(crate) mod notices;
pub(crate) mod paths;
pub(crate) mod publish;
pub(crate) mod read;
mod remove_tree;
pub(crate) mod seek;
mod share;
pub(crate) mod takeover;
pub(crate) mod unwritten;
pub(crate) mod write;
pub(crate) mod xattr;
