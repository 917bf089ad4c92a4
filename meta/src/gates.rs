//! Lets operations add to a quota or cache that is nearly full (protocol QU2).
//!
//! Transactions read the counters without conflict, because all writers of a directory change them. So they do not see what others are
//! adding at the same time. Near a limit, an operation therefore needs an `Admission` first, which this server remembers until the
//! operation has ended.

use std::{collections::BTreeMap, sync::Arc};

use common::sync::Mutex;
use tokio::sync::watch;
use types::limit::{Amount, LimitId};

/// What an operation wants to add to a directory with limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Growth {
    /// The directory.
    pub id: LimitId,
    /// What the operation needs.
    pub needed: Amount,
    /// How many more bytes it can use, so that its client need not ask again soon.
    pub spare_bytes: u64,
}

/// One request gets no more than this part of the free bytes in addition to what it needs.
const SPARE_SHARE: u64 = 64;

impl Growth {
    /// What the operation gets if this much is free. `None` if that is not enough.
    pub(crate) fn within(&self, free: Amount) -> Option<Amount> {
        let bytes = free.minus(self.needed).bytes / SPARE_SHARE;
        let spare = Amount {
            bytes: bytes.min(self.spare_bytes),
            files: 0,
        };
        free.covers(self.needed).then(|| self.needed.plus(spare))
    }
}

/// The gates of all directories that were near a limit.
#[derive(Debug, Default)]
pub(crate) struct Gates(Mutex<BTreeMap<LimitId, Arc<Gate>>>);

impl Gates {
    pub(crate) fn of(&self, id: LimitId) -> Arc<Gate> {
        self.0.lock().entry(id).or_default().clone()
    }

    /// Forgets the gates that are not in use.
    pub(crate) fn prune(&self) {
        self.0.lock().retain(|_, gate| Arc::strong_count(gate) > 1);
    }
}

/// What this server remembers about one directory.
#[derive(Debug, Default)]
pub(crate) struct Gate {
    /// Locked while an admission is decided, or files are removed. The value is the time from which the search for old files continues,
    /// because a store may be slow to skip the keys that it has just removed.
    pub(crate) turn: tokio::sync::Mutex<u64>,
    /// The sum of all admissions.
    pub(crate) admitted: watch::Sender<Amount>,
}

impl Gate {
    pub(crate) fn admit(self: &Arc<Self>, id: LimitId, amount: Amount) -> Admission {
        self.admitted.send_modify(|sum| *sum = sum.plus(amount));
        let gate = self.clone();
        Admission { id, amount, gate }
    }
}

/// The right of one operation to add to a directory.
#[derive(Debug)]
pub struct Admission {
    pub(crate) id: LimitId,
    pub(crate) amount: Amount,
    gate: Arc<Gate>,
}

impl Drop for Admission {
    fn drop(&mut self) {
        let admitted = &self.gate.admitted;
        admitted.send_modify(|sum| *sum = sum.minus(self.amount));
    }
}
