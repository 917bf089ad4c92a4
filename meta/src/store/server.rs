//! The records that belong to the namespace or its servers, and to no inode.

pub mod counters;
pub mod delegation;
pub mod format;
pub mod id_block;
pub mod last_backup;
pub mod leased;
pub mod mark;
pub(crate) mod orphan_search;
pub mod process;
pub(crate) mod standing;
