//! An ordered store of records with atomic, durable batches, behind one trait.
//!
//! `fjall` is the real implementation; `mem` models the effects of a power failure. The store
//! handles only bytes; `chunk_meta` defines their meaning.

pub mod fjall;
pub mod mem;

use std::{fmt::Debug, path::PathBuf};

use async_trait::async_trait;

/// One change of a batch: a key, and its new value or `None` to remove it.
pub type RecordChange = (Vec<u8>, Option<Vec<u8>>);

/// The record store failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("cannot {action} the records in {}: {reason}", path.display())]
pub struct MetaStoreError {
    /// The action that failed.
    pub action: &'static str,
    /// The path of the store.
    pub path: PathBuf,
    /// The error of the store.
    pub reason: String,
}

/// The records of one disk.
#[async_trait]
pub trait MetaStore: Debug + Send + Sync + 'static {
    /// Calls `visit` for every record whose key starts with `prefix`, in the order of keys. Blocks:
    /// not for async threads.
    ///
    /// # Errors
    /// When records cannot be read.
    fn scan(&self, prefix: u8, visit: &mut dyn FnMut(&[u8], &[u8])) -> Result<(), MetaStoreError>;

    /// Returns one record. Blocks: not for async threads.
    ///
    /// # Errors
    /// When it cannot be read.
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, MetaStoreError>;

    /// Applies either all changes or none. Their keys must differ. They are durable on return. Must
    /// not be called concurrently. After an error the store rejects all writes until it is opened
    /// again.
    async fn write(&self, changes: Vec<RecordChange>) -> Result<(), MetaStoreError>;

    /// Waits for running operations and closes the store.
    async fn close(&self);
}
