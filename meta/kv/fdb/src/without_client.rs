//! A build without FoundationDB's client, in which no database can be opened.
//!
//! The tests of `kv` and `meta` depend on this crate, and Cargo has no optional dependencies for
//! tests. This way, those that use other stores compile on a machine without libclang.

use std::{io, path::Path, sync::Arc};

use common::env::Env;
use kv::{
    CommitVersion, KvError,
    remote::{Answer, CommitRequest, Database, Priority, ReadVersion},
};

/// A key range of a FoundationDB cluster. It has no values in this build.
#[derive(Debug)]
pub enum Fdb {}

impl Fdb {
    /// Says that this build cannot use FoundationDB.
    ///
    /// # Errors
    /// Always.
    pub fn open(_cluster_file: &Path, _prefix: &[u8]) -> Result<Arc<Self>, KvError> {
        Err(KvError::Io {
            action: "use FoundationDB",
            kind: io::ErrorKind::Unsupported,
            detail: "this build has no client for it; build with --workspace".to_owned(),
        })
    }

    /// Closes the database.
    #[expect(clippy::unused_async, reason = "it is asynchronous with the client")]
    pub async fn close(&self, _env: &Env) {
        match *self {}
    }
}

impl Database for Fdb {
    fn read_version(&self, _: Priority) -> Answer<Arc<dyn ReadVersion>> {
        match *self {}
    }

    fn commit(&self, _: &CommitRequest, _: Priority) -> Answer<CommitVersion> {
        match *self {}
    }
}
