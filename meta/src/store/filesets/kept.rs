//! `QKPT` + top of a quota + fileset -> `Kept` (protocol HI6).

use serde::{Deserialize, Serialize};
use types::{codec::Versioned, fileset::FilesetId, id::InodeId, limit::Amount};

use crate::store::table::Table;

/// What the snapshots of each fileset in a quota keep.
pub const KEPT: Table<(InodeId, FilesetId), Kept> = Table::new(*b"QKPT");

/// What only the snapshots of one fileset keep.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Kept {
    /// The data, and the saved inodes and snapshots.
    pub amount: Amount,
    /// What present files used at the measurement. Their removal adds up to this much.
    pub shared: Amount,
    /// Snapshots were taken or dropped since the measurement, so the amount may be too high.
    pub is_estimate: bool,
}

impl Kept {
    /// The most that the snapshots can come to keep, with `more` added.
    pub(crate) fn estimated(&self, more: Amount) -> Self {
        Self {
            amount: self.amount.plus(self.shared).plus(more),
            shared: Amount::default(),
            is_estimate: true,
        }
    }
}

impl Versioned for Kept {
    const VERSION: u16 = 1;
}
