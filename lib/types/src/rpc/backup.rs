//! The messages for backups of the namespace.
//!
//! The methods are part of the metadata service (`rpc::meta`).

use serde::{Deserialize, Serialize};

/// The server keeps the current records of its store for the calling client. If the client calls
/// `BeginBackup` again, the new version replaces the old one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BeginBackupReply {
    /// The server's clock, in nanoseconds since 1970.
    pub taken_ns: u64,
    /// The format of all records (`FORM` in docs/internals/format/kv.md).
    pub format: u32,
}

/// Requests a page of the kept records.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadBackupRequest {
    /// The last key of the previous page; empty for the first page.
    pub after: Vec<u8>,
}

/// A page of records.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadBackupReply {
    /// Keys and values, in the order of the keys.
    pub records: Vec<(Vec<u8>, Vec<u8>)>,
    /// Whether there are more records.
    pub more: bool,
}
