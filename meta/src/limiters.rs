//! Lets operations add to a quota or cache that is nearly full (protocol QU2).
//!
//! Transactions read the counters without conflict, because all writers of a directory change them.
//! So they do not see what others are adding at the same time. Near a limit, an operation therefore
//! needs an `GrowthPermit` first, which one server for each directory remembers until the operation
//! has ended.

use std::{collections::BTreeMap, fmt::Debug, sync::Arc};

use common::sync::Mutex;
use tokio::sync::watch;
use types::{
    id::InodeId,
    limit::{Amount, LimitId},
};

/// What an operation wants to add to a directory with limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Growth {
    /// The directory.
    pub id: LimitId,
    /// What the operation needs.
    pub needed: Amount,
    /// How many more bytes it can use, so that its client need not ask again soon.
    pub spare_bytes: u64,
    /// The directory in which it needs this. A cache does not remove it to make space.
    pub directory: Option<InodeId>,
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

/// The limiters of all directories that were near a limit.
#[derive(Debug, Default)]
pub(crate) struct Limiters(Mutex<BTreeMap<LimitId, Arc<Limiter>>>);

impl Limiters {
    pub(crate) fn of(&self, id: LimitId) -> Arc<Limiter> {
        self.0.lock().entry(id).or_default().clone()
    }

    /// Forgets the limiters that are not in use.
    pub(crate) fn prune(&self) {
        self.0
            .lock()
            .retain(|_, limiter| Arc::strong_count(limiter) > 1);
    }
}

/// What this server remembers about one directory.
#[derive(Debug, Default)]
pub(crate) struct Limiter {
    /// Locked while an admission is decided, or files are removed. The value is the time from which
    /// the search for old files continues, because a store may be slow to skip the keys that it has
    /// just removed.
    pub(crate) position: tokio::sync::Mutex<u64>,
    /// The sum of all admissions.
    pub(crate) admitted: watch::Sender<Amount>,
}

impl Limiter {
    pub(crate) fn admit(self: &Arc<Self>, id: LimitId, amount: Amount) -> GrowthPermit {
        self.admitted.send_modify(|sum| *sum = sum.plus(amount));
        let limiter = self.clone();
        GrowthPermit::new(id, amount, Admitted { amount, limiter })
    }
}

/// The right of one operation to add to a directory.
#[derive(Debug)]
pub struct GrowthPermit {
    pub(crate) id: LimitId,
    pub(crate) amount: Amount,
    /// Dropping it tells the server that has decided.
    _guard: Box<dyn Debug + Send + Sync>,
}

impl GrowthPermit {
    pub(crate) fn new(
        id: LimitId,
        amount: Amount,
        guard: impl Debug + Send + Sync + 'static,
    ) -> Self {
        let _guard = Box::new(guard);
        Self { id, amount, _guard }
    }
}

#[derive(Debug)]
struct Admitted {
    amount: Amount,
    limiter: Arc<Limiter>,
}

impl Drop for Admitted {
    fn drop(&mut self) {
        let admitted = &self.limiter.admitted;
        admitted.send_modify(|sum| *sum = sum.minus(self.amount));
    }
}
