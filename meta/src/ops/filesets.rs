//! The requests about filesets, snapshots, clones and the trash, and the transactions of their
//! background work.

pub(crate) mod clones;
pub(crate) mod conversions;
mod diff;
pub(crate) mod fill;
pub(crate) mod restore;
pub(crate) mod settings;
mod side;
mod trash;
