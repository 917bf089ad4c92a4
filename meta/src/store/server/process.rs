//! `PROC` + process (big-endian) -> `Process`: a metadata server that may have granted leases, on a
//! store that several of them share (protocol MS7 and MS8).

use kv::{ReadMode, Transaction};
use serde::{Deserialize, Serialize};
use types::{
    codec::Versioned,
    id::{NodeId, ProcessId},
};

use crate::{error::MetaError, store::table::Table};

pub(crate) const PREFIX: [u8; 4] = *b"PROC";
const TABLE: Table<u128, Process> = Table::new(PREFIX);

/// The record of a server.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Process {
    /// Its node.
    pub node: NodeId,
    /// Where other servers reach it.
    pub address: String,
    /// How often it has renewed the record. While this stands still, the server is silent.
    pub renewals: u64,
    /// Whether it may renew.
    pub state: State,
}

/// Whether a server may renew its record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum State {
    /// It may.
    Live,
    /// It may not. Its clients use their leases until their terms are over.
    Retired,
    /// It has ended in order, and its clients have given up their leases. They may still have files
    /// open.
    Ended,
}

impl Versioned for Process {
    const VERSION: u16 = 1;
}

/// The record of a server. Conflicts when it changes.
pub async fn load(
    txn: &mut dyn Transaction,
    process: ProcessId,
) -> Result<Option<Process>, MetaError> {
    TABLE.load(txn, process.0, ReadMode::Serializable).await
}

/// Writes or removes it.
pub fn store(txn: &mut dyn Transaction, process: ProcessId, record: Option<&Process>) {
    match record {
        Some(record) => TABLE.store(txn, process.0, record),
        None => TABLE.clear(txn, process.0),
    }
}

/// All records. Conflicts with nothing.
pub async fn all(txn: &mut dyn Transaction) -> Result<Vec<(ProcessId, Process)>, MetaError> {
    let all = TABLE
        .all(txn, TABLE.after(None), ReadMode::Snapshot)
        .await?;
    Ok(all
        .into_iter()
        .map(|(id, it)| (ProcessId(id), it))
        .collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_bytes_are_those_of_the_format() {
        assert_eq!(
            TABLE.key(0x0102),
            b"PROC\0\0\0\0\0\0\0\0\0\0\0\0\0\0\x01\x02"
        );
        let record = Process {
            node: NodeId(3),
            address: "a:1".to_owned(),
            renewals: 300,
            state: State::Retired,
        };
        assert_eq!(
            types::codec::encode(&record),
            b"\x01\0\x03\x03a:1\xac\x02\x01"
        );
    }
}
