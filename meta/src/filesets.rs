//! Filesets: directories with policies for all that lies below them. These are quotas, caches,
//! snapshots, clones, the trash and the table for erasure coding.
//!
//! | modules | contents |
//! | --- | --- |
//! | `settings`, `membership` | makes filesets, and decides which ones an inode is in |
//! | `policies`, `walk` | which policies combine, and the walk that applies one to existing files |
//! | `naming` | applies all policies when an inode gets or loses a name |
//! | `space` | bounds snapshots by quotas |
//! | `limits` | quotas and caches |
//! | `snapshots`, `settling`, `writers`, `freezer` | takes snapshots |
//! | `side`, `diff`, `restore` | reads, compares and restores them |
//! | `clones`, `fill`, `copies` | clones |
//! | `removal`, `trash` | the trash |
//! | `keeper` | work in the background, also the eviction from caches |
//!
//! Their records are in `store::filesets` and `store::limit`.

pub(crate) mod clones;
pub(crate) mod copies;
pub(crate) mod diff;
pub(crate) mod fill;
pub(crate) mod freezer;
pub mod keeper;
pub mod limits;
pub(crate) mod membership;
pub mod naming;
pub(crate) mod policies;
pub(crate) mod removal;
pub(crate) mod restore;
pub(crate) mod settings;
pub(crate) mod settling;
pub(crate) mod side;
pub(crate) mod snapshots;
pub(crate) mod space;
pub(crate) mod trash;
mod walk;
pub(crate) mod writers;
