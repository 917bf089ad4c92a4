//! `FTAB` + fileset -> `Record`: the table to which its files are converted, and how far they are
//! (protocol EC11).
//!
//! It is apart from the record of the fileset, so that no operation of a program conflicts with the
//! counting.

use kv::{ReadMode, Transaction};
use serde::{Deserialize, Serialize};
use types::{
    codec::{self, Versioned},
    fileset::{Converted, Destination, FilesetId},
};

use super::{
    fileset,
    keys::{self, key_of},
};
use crate::error::MetaError;

/// The table to which the files of a fileset are converted, and the progress.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    /// The settings.
    pub destination: Destination,
    /// The result of the last sweep.
    pub counted: Converted,
    /// When that has ended, in nanoseconds since 1970. 0: never
    pub counted_ns: u64,
    /// What the present sweep has found so far.
    pub counting: Converted,
    /// When it has begun.
    pub began_ns: u64,
}

impl Versioned for Record {
    const VERSION: u16 = 1;
}

/// The record of a fileset.
pub async fn load(
    txn: &mut dyn Transaction,
    id: FilesetId,
    mode: ReadMode,
) -> Result<Option<Record>, MetaError> {
    keys::load(txn, &key_of(fileset::CONVERSION, &[id.0]), mode).await
}

/// Writes or removes it.
pub fn store(txn: &mut dyn Transaction, id: FilesetId, record: Option<&Record>) {
    let key = key_of(fileset::CONVERSION, &[id.0]);
    match record {
        Some(record) => txn.set(&key, &codec::encode(record)),
        None => txn.clear(&key),
    }
}
