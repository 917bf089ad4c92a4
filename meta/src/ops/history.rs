//! What other operations do for filesets, snapshots and the trash. Nothing here reads a key for an
//! inode that is in no fileset and has no layers.

pub(crate) mod copies;
pub(crate) mod membership;
pub(crate) mod removal;
pub mod view;
pub(crate) mod writers;
