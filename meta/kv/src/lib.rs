//! An ordered, strictly serializable, transactional key-value store behind one trait.
//!
//! It stores bytes and knows nothing about inodes. The rules are those of FoundationDB: optimistic
//! transactions with a read version, conflict ranges and versionstamps, commits with an unknown
//! result, and limits of 5 seconds and 10 MB. So FoundationDB itself is one of the implementations.
//! `mem` stores the data in memory, `embedded` on the disk of one machine, and `remote` in a
//! database like FoundationDB, whose client is in the crate `kv_fdb`. `logged` makes one of the
//! first two the cache of a replicated log.

pub mod key;
pub mod limits;
pub mod versionstamp;

pub mod error;
pub mod retry;
pub mod transaction;

mod arena;
mod atomic;
mod batch;
mod metrics;
mod optimistic;
mod resolver;
mod write_buffer;

pub mod embedded;
pub mod faulty;
pub mod logged;
pub mod mem;
pub mod remote;

pub use error::{AsKvError, ErrorClass, KvError};
pub use key::KeyRange;
pub use retry::{transact, transact_urgently};
pub use transaction::{
    CommitVersion, ConflictSets, Frozen, Kv, RangeOptions, RangePage, Read, ReadMode, Reads,
    Transaction, read_all, rehearse,
};
pub use versionstamp::Versionstamp;
