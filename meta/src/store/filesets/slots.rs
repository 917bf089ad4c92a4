//! The slots that the ids in snapshots begin with (protocol HI5).
//!
//! - `SLOT` + 0 -> `Usage`.
//! - `SFRE` + number of the release + slot -> nothing. The slot that has been free longest is
//!   first.

use kv::{ReadMode, Transaction};
use serde::{Deserialize, Serialize};
use types::{codec::Versioned, id::InodeId};

use crate::{
    error::MetaError,
    store::table::{Empty, Table},
};

pub(super) const USAGE: Table<u64, Usage> = Table::new(*b"SLOT");
pub(in crate::store) const FREE: Table<(u64, u64), Empty> = Table::new(*b"SFRE");

/// How many slots were taken and released so far.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Usage {
    taken: u64,
    released: u64,
}

impl Versioned for Usage {
    const VERSION: u16 = 1;
}

/// The id for the top of a new snapshot. `None` if `most` slots are in use.
pub async fn take(txn: &mut dyn Transaction, most: u64) -> Result<Option<InodeId>, MetaError> {
    let mut usage = USAGE
        .load(txn, 0, ReadMode::Serializable)
        .await?
        .unwrap_or_default();
    if usage.taken.saturating_sub(usage.released) >= most {
        return Ok(None);
    }
    let mut slot = InodeId::SLOTS.start.saturating_add(usage.taken);
    if slot >= InodeId::SLOTS.end {
        let Some((key, _)) = FREE
            .list(txn, FREE.after(None), 1, ReadMode::Snapshot)
            .await?
            .pop()
        else {
            return Ok(None);
        };
        FREE.clear(txn, key);
        slot = key.1;
    }
    usage.taken += 1;
    USAGE.store(txn, 0, &usage);
    Ok(InodeId(slot.saturating_mul(InodeId::SLOT)).snapshot_top())
}

/// Frees the slot of a snapshot whose top is removed.
pub async fn release(txn: &mut dyn Transaction, top: InodeId) -> Result<(), MetaError> {
    let mut usage = USAGE
        .load(txn, 0, ReadMode::Serializable)
        .await?
        .unwrap_or_default();
    usage.released += 1;
    FREE.store(txn, (usage.released, top.0 / InodeId::SLOT), &Empty);
    USAGE.store(txn, 0, &usage);
    Ok(())
}

#[cfg(test)]
mod tests {
    use kv::{Kv as _, mem::MemKv};

    use super::*;

    #[tokio::test]
    async fn the_slot_that_has_been_free_longest_is_used_after_all_new_ones() {
        let txn = &mut *MemKv::new().begin();
        let taken = InodeId::SLOTS.end - InodeId::SLOTS.start - 3;
        USAGE.store(
            txn,
            0,
            &Usage {
                taken,
                released: taken,
            },
        );
        let first = take(txn, 2).await.unwrap().unwrap();
        let second = take(txn, 2).await.unwrap().unwrap();
        assert_eq!(take(txn, 2).await, Ok(None));
        release(txn, second).await.unwrap();
        release(txn, first).await.unwrap();
        for expected in [InodeId(second.0 + InodeId::SLOT), second, first] {
            assert_eq!(take(txn, 3).await, Ok(Some(expected)));
        }
    }
}
