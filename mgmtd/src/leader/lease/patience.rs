//! When a silent node is declared failed, and when one that returns is taken back
//! (protocol M11, M12).
//!
//! A wrong decision causes work: chains change, and targets are resynced. In an overloaded cluster
//! that makes more heartbeats late. Waiting is always safe, because a node without a lease answers
//! no request. It only makes programs wait.

use std::{collections::BTreeMap, time::Duration};

use common::env::Instant;
use types::{id::NodeId, timeouts::SILENCE_TOLERATED};

use super::heard::{Heard, LeaseTimes};
use crate::state::cluster::Cluster;

/// The leader's loop runs at least this often.
pub(crate) const ROUND_INTERVAL: Duration = Duration::from_millis(250);
/// If it has not run for this long, the manager itself was late.
const ROUND_LATE: Duration = Duration::from_secs(1);
/// For this long, a late heartbeat is a sign of an overload.
const LATE_REMEMBERED: Duration = Duration::from_secs(5);
/// Fewer silent nodes may well have died together, also if they are most of a small cluster.
const MANY_MIN: usize = 5;
/// The failures of a node are forgotten when it has not had one for this long.
const FAILURES_REMEMBERED: Duration = Duration::from_secs(60);
/// A node is taken back at once so many times.
const FREE_RETURNS: u32 = 2;
/// Then it waits for 1 s, and twice as long each time, up to this.
const PAUSE_MAX: Duration = Duration::from_secs(16);

#[derive(Debug)]
pub(super) struct Patience {
    times: LeaseTimes,
    last_round: Option<Instant>,
    /// Until when the manager suspects itself, or an overload.
    doubt_until: Option<Instant>,
    returns: BTreeMap<NodeId, Returns>,
}

/// How often a storage node has returned after a failure, lately.
#[derive(Clone, Copy, Debug)]
struct Returns {
    all: u32,
    /// Without a restart, so it was only late.
    running: u32,
    forgotten_at: Instant,
}

impl Patience {
    pub(super) fn new(times: LeaseTimes) -> Self {
        Self {
            times,
            last_round: None,
            doubt_until: None,
            returns: BTreeMap::new(),
        }
    }

    pub(super) fn note_round(&mut self, now: Instant) {
        if self
            .last_round
            .replace(now)
            .is_some_and(|last| now > last + ROUND_LATE)
        {
            self.doubt(now, "this manager was late itself");
        }
    }

    pub(super) fn suspect_self(&mut self, now: Instant) {
        self.doubt(now, "this manager was not certain to lead for a moment");
    }

    /// Suspects an overload or the network if more than a third of the storage nodes are late. One
    /// rack of three is not enough.
    pub(super) fn look_at_all(&mut self, now: Instant, heard: &Heard, cluster: &Cluster) {
        let (mut all, mut affected, mut answering) = (0, 0, 0);
        for node in cluster.alive_storage() {
            let lease = heard.nodes.get(&node.id);
            let was_late = lease.and_then(|it| it.was_late);
            let was_late = was_late.is_some_and(|at| now < at + LATE_REMEMBERED);
            all += 1;
            affected += usize::from(was_late || heard.is_silent(now, node.id));
            answering += usize::from(was_late);
        }
        if (affected >= MANY_MIN && 3 * affected > all) || (answering > 1 && 2 * answering > all) {
            self.doubt(now, "the heartbeats of many nodes are late");
        }
    }

    pub(super) fn doubts(&self, now: Instant) -> bool {
        self.doubt_until.is_some_and(|until| now < until)
    }

    fn doubt(&mut self, now: Instant, reason: &str) {
        let before = self.doubt_until.replace(now + self.times.timeout());
        if before.is_none_or(|until| now > until + FAILURES_REMEMBERED) {
            let limit_s = SILENCE_TOLERATED.as_secs();
            tracing::warn!(
                reason,
                limit_s,
                "silent nodes get more time before they are declared failed"
            );
        }
    }

    /// When a node is declared failed if it stays silent.
    pub(super) fn deadline(&self, now: Instant, node: NodeId, last_heard: Instant) -> Instant {
        let (timeout, returns) = (self.times.timeout(), self.returns_of(now, node));
        let own =
            last_heard + timeout.saturating_mul(returns.map_or(0, |it| it.running).clamp(1, 16));
        let latest = last_heard + SILENCE_TOLERATED.max(timeout);
        own.max(self.doubt_until.unwrap_or(own)).min(latest)
    }

    /// Notes the first heartbeat of a node after its failure. Returns when it is taken back.
    pub(super) fn note_return(
        &mut self,
        now: Instant,
        node: NodeId,
        has_run: bool,
        is_storage: bool,
    ) -> Instant {
        if !is_storage {
            return now;
        }
        let (all, running) = self
            .returns_of(now, node)
            .map_or((0, 0), |it| (it.all, it.running));
        let pause = all
            .checked_sub(FREE_RETURNS)
            .map_or(Duration::ZERO, |doublings| {
                Duration::from_secs(1 << doublings.min(16)).min(PAUSE_MAX)
            });
        let returns = Returns {
            all: all.saturating_add(1),
            running: running.saturating_add(has_run.into()),
            forgotten_at: now + pause + FAILURES_REMEMBERED,
        };
        self.returns.insert(node, returns);
        if !pause.is_zero() {
            let (returns, pause_s) = (returns.all, pause.as_secs());
            tracing::warn!(%node, returns, pause_s, "a node keeps failing and returning, and is taken back after a pause");
        }
        now + pause
    }

    fn returns_of(&self, now: Instant, node: NodeId) -> Option<&Returns> {
        self.returns.get(&node).filter(|it| now < it.forgotten_at)
    }
}
