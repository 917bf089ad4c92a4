//! The node's lease (protocol M4): its permission to answer. It depends on the monotonic clock
//! only.
//!
//! The node counts the lease from when it *sent* the heartbeat, the manager from when the heartbeat
//! arrived. That is later, so the node always stops first.

use std::time::Duration;

use common::{
    env::{Env, Instant},
    sync::Mutex,
};
use tokio::sync::Notify;

/// The longest lease that a node accepts. With an unlimited one, a node that is cut off would
/// answer forever.
const LENGTH_MAX: Duration = Duration::from_secs(60);

/// Until when this node may answer.
#[derive(Debug, Default)]
pub(crate) struct NodeLease {
    until: Mutex<Option<Instant>>,
    renewed: Notify,
}

impl NodeLease {
    /// Records the answer to a heartbeat that was sent at `sent`. It never shortens the lease,
    /// because answers may arrive out of order.
    pub(crate) fn renew(&self, sent: Instant, length: Duration) {
        let mut until = self.until.lock();
        let renewed = sent + length.min(LENGTH_MAX);
        *until = Some(until.map_or(renewed, |until| until.max(renewed)));
        drop(until);
        self.renewed.notify_waiters();
    }

    /// Waits until the node may answer. Work that can wait does so, because it may be what keeps
    /// the managers from answering (protocol S8).
    pub(crate) async fn wait(&self, env: &Env) {
        loop {
            let renewed = self.renewed.notified();
            if self.is_valid(env.now()) {
                return;
            }
            renewed.await;
        }
    }

    /// Whether the node may answer at `now`.
    pub(crate) fn is_valid(&self, now: Instant) -> bool {
        self.until.lock().is_some_and(|until| now < until)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_lease_counts_from_sending_and_runs_out() {
        let sent = common::env::Env::seeded(1).now();
        let lease = NodeLease::default();
        assert!(!lease.is_valid(sent));
        lease.renew(sent, Duration::from_secs(2));
        assert!(lease.is_valid(sent + Duration::from_millis(1999)));
        assert!(!lease.is_valid(sent + Duration::from_secs(2)));
        lease.renew(sent - Duration::from_secs(1), Duration::from_secs(2));
        assert!(lease.is_valid(sent + Duration::from_millis(1999)));
    }

    #[tokio::test(start_paused = true)]
    async fn a_lease_of_ages_is_cut() {
        let sent = common::env::Env::seeded(1).now();
        let lease = NodeLease::default();
        lease.renew(sent, Duration::from_millis(u64::MAX));
        assert!(lease.is_valid(sent + Duration::from_secs(59)));
        assert!(!lease.is_valid(sent + LENGTH_MAX));
    }
}
