//! `PROC` + process (big-endian) -> `Process`: a metadata server that may have granted leases, on a
//! store that several of them share (protocol MS7 and MS8).

use kv::{KeyRange, ReadMode, Transaction};
use serde::{Deserialize, Serialize};
use types::{
    codec::{self, Versioned},
    id::{NodeId, ProcessId},
};

use crate::{
    error::MetaError,
    store::{bad_key, decode},
};

pub(crate) const PREFIX: [u8; 4] = *b"PROC";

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

fn key(process: ProcessId) -> Vec<u8> {
    [&PREFIX[..], &process.0.to_be_bytes()].concat()
}

/// The record of a server. Conflicts when it changes.
pub async fn load(
    txn: &mut dyn Transaction,
    process: ProcessId,
) -> Result<Option<Process>, MetaError> {
    let key = key(process);
    let value = txn.get(&key, ReadMode::Serializable).await?;
    value.map(|value| decode(&key, &value)).transpose()
}

/// Writes or removes it.
pub fn store(txn: &mut dyn Transaction, process: ProcessId, record: Option<&Process>) {
    match record {
        Some(record) => txn.set(&key(process), &codec::encode(record)),
        None => txn.clear(&key(process)),
    }
}

/// All records. Conflicts with nothing.
pub async fn all(txn: &mut dyn Transaction) -> Result<Vec<(ProcessId, Process)>, MetaError> {
    let items = kv::read_all(txn, KeyRange::prefix(&PREFIX), ReadMode::Snapshot).await?;
    let records = items.iter().map(|(key, value)| {
        let id = key.strip_prefix(&PREFIX).and_then(|id| id.try_into().ok());
        let id = u128::from_be_bytes(id.ok_or_else(|| bad_key(key))?);
        Ok((ProcessId(id), decode(key, value)?))
    });
    records.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_bytes_are_those_of_the_format() {
        assert_eq!(
            key(ProcessId(0x0102)),
            b"PROC\0\0\0\0\0\0\0\0\0\0\0\0\0\0\x01\x02"
        );
        let record = Process {
            node: NodeId(3),
            address: "a:1".to_owned(),
            renewals: 300,
            state: State::Retired,
        };
        assert_eq!(codec::encode(&record), b"\x01\0\x03\x03a:1\xac\x02\x01");
    }
}
