//! `BKUP` -> when the newest complete backup was taken: nanoseconds since 1970, a little-endian
//! number of 8 bytes. `BKST` -> when the last backup began, in the same form.

use kv::{ReadMode, Transaction};

use super::counters::number;
use crate::error::MetaError;

pub(crate) const KEY: [u8; 4] = *b"BKUP";
pub(crate) const START: [u8; 4] = *b"BKST";

/// Stores the time of a backup, unless a newer one is stored.
pub fn note(txn: &mut dyn Transaction, taken_ns: u64) {
    txn.atomic_max(&KEY, taken_ns);
}

/// When the newest backup was taken.
pub async fn load(txn: &mut dyn Transaction) -> Result<Option<u64>, MetaError> {
    let found = txn.get(&KEY, ReadMode::Snapshot).await?;
    found.map(|value| number(&KEY, &value)).transpose()
}

/// Stores that a backup is about to read the records.
pub fn note_start(txn: &mut dyn Transaction, now_ns: u64) {
    txn.set(&START, &now_ns.to_le_bytes());
}

/// When the last backup began. Conflicts when another one does.
pub async fn start(txn: &mut dyn Transaction) -> Result<Option<u64>, MetaError> {
    let found = txn.get(&START, ReadMode::Serializable).await?;
    found.map(|value| number(&START, &value)).transpose()
}

#[cfg(test)]
mod tests {
    use kv::{Kv, mem::MemKv};

    use super::*;

    #[tokio::test]
    async fn the_newest_backup_counts() {
        let kv = MemKv::new();
        let mut txn = kv.begin();
        assert_eq!(load(&mut *txn).await, Ok(None));
        for taken in [5, 9, 7] {
            note(&mut *txn, taken);
        }
        assert_eq!(load(&mut *txn).await, Ok(Some(9)));
    }
}
