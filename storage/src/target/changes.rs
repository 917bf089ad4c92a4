//! Which targets the next heartbeat has to look at, so that its cost does not depend on the others
//! (protocol M10).

use std::collections::BTreeSet;

use common::sync::Mutex;
use types::id::TargetId;

/// The targets of a node that have changed, were added or were removed.
#[derive(Debug, Default)]
pub(crate) struct Changes(Mutex<BTreeSet<TargetId>>);

impl Changes {
    /// Notes a change. It must be visible before.
    pub(crate) fn note(&self, target: TargetId) {
        self.0.lock().insert(target);
    }

    /// The targets that were noted since the previous call.
    pub(crate) fn take(&self) -> BTreeSet<TargetId> {
        std::mem::take(&mut self.0.lock())
    }
}
