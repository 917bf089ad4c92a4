//! A leader that others cannot reach names a successor (protocol GR8).
//!
//! Raft needs only the connections that the leader makes, but the cluster needs those to it. A
//! leader cannot tell whether it or the others are at fault, so it asks its followers what they
//! reach. It yields only to one that does better.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use common::shutdown::ShutdownSignal;
use futures::future::join_all;
use types::{id::NodeId, node::NodeKind};

use super::Manager;
use crate::raft::{CONNECT_LIMIT, Peer};

/// The most nodes about which a follower is asked.
pub(crate) const SURVEYED_MAX: usize = 16;
/// The pause between two tests whether the followers can connect to the leader.
const TEST_PAUSE: Duration = Duration::from_secs(2);
/// How long a question about storage nodes may take. Decisions wait for it.
const NODES_LIMIT: Duration = Duration::from_millis(500);
/// It is repeated after this long, or when more nodes are silent.
const NODES_PAUSE: Duration = Duration::from_secs(5);
/// A manager yields at most once in this time.
const YIELD_PAUSE: Duration = Duration::from_secs(60);

/// The followers that have answered, with the nodes that each of them reaches.
type Reached = BTreeMap<NodeId, BTreeSet<NodeId>>;

impl Manager {
    /// Yields whenever a majority cannot connect to this leader, until shutdown.
    pub(crate) async fn yield_when_deaf(self: Arc<Self>, mut shutdown: ShutdownSignal) {
        let testing = async {
            loop {
                self.env.sleep(TEST_PAUSE).await;
                if let Some(successor) = self.successor_if_deaf().await {
                    self.yield_to(successor, "most managers cannot connect to it")
                        .await;
                }
            }
        };
        tokio::select! {
            () = testing => {}
            () = shutdown.wait() => {}
        }
    }

    async fn successor_if_deaf(&self) -> Option<NodeId> {
        let (own, voters) = (
            self.member.id(),
            Vec::from_iter(self.member.members().voters.into_keys()),
        );
        let is_majority = |count: usize| 2 * count > voters.len();
        let is_deaf = |reached: &Reached| {
            is_majority(reached.values().filter(|it| !it.contains(&own)).count())
        };
        if !is_deaf(&self.survey(&[own], CONNECT_LIMIT).await) {
            return None;
        }
        let reached = Some(self.survey(&voters, CONNECT_LIMIT).await).filter(is_deaf)?;
        reached.keys().copied().find(|one| {
            let connected = reached.iter().filter(|(other, theirs)| {
                *other == one || (theirs.contains(one) && reached[one].contains(other))
            });
            is_majority(connected.count())
        })
    }

    /// Yields if this leader hears at most half of the storage nodes, and a follower reaches most.
    pub(super) async fn yield_if_cut_off(&self) {
        let Some((mut sample, silent)) = self.mostly_silent() else {
            return;
        };
        let count = silent.len();
        let is_due = self.lead(|memory, _, now| {
            let is_due = memory
                .surveyed
                .is_none_or(|(at, before)| count > before || now >= at + NODES_PAUSE);
            if is_due {
                memory.surveyed = Some((now, count));
            }
            is_due
        });
        if is_due != Ok(true) {
            return;
        }
        // At random, because neighbouring or evenly spaced ids can share a rack.
        sample.sort_by_cached_key(|_| self.env.random_u64());
        sample.truncate(SURVEYED_MAX);
        let reached = self.survey(&sample, NODES_LIMIT).await;
        if let Some((best, theirs)) = reached.iter().max_by_key(|(_, theirs)| theirs.len())
            && 2 * theirs.len() > sample.len()
            && theirs.len() > sample.iter().filter(|id| !silent.contains(id)).count()
            && self.mostly_silent().is_some()
        {
            self.yield_to(*best, "it does not hear most storage nodes")
                .await;
        }
    }

    /// Returns all storage nodes and the silent ones, if at least half are. Shorter silences are
    /// usual after an election, and after longer ones the first nodes would be declared failed.
    fn mostly_silent(&self) -> Option<(Vec<NodeId>, BTreeSet<NodeId>)> {
        let silence = self.times.leases.lease * 3 / 4;
        self.lead_if_current(|memory, cluster, now| {
            let storage = cluster
                .routing
                .nodes
                .values()
                .filter(|it| it.kind == NodeKind::Storage);
            let (nodes, heard) = (
                Vec::from_iter(storage.map(|it| it.id)),
                memory.leases.heard(),
            );
            let silent = nodes
                .iter()
                .filter(|id| now > heard.last_heard(**id) + silence)
                .copied()
                .collect::<BTreeSet<_>>();
            let are_many = 2 * silent.len() >= nodes.len().max(1);
            memory.surveyed.take_if(|_| !are_many);
            are_many.then_some((nodes, silent))
        })
        .ok()?
    }

    /// Asks the followers which of these nodes they reach, unless this manager cannot yield anyway.
    async fn survey(&self, nodes: &[NodeId], limit: Duration) -> Reached {
        let now = self.env.now();
        let has_yielded = self.yielded.lock().is_some_and(|at| now < at + YIELD_PAUSE);
        if has_yielded || self.leadership.at(now).is_none() {
            return Reached::new();
        }
        let mut followers = self.member.members().voters;
        followers.remove(&self.member.id());
        let answers = followers.into_iter().map(|(id, address)| async move {
            let peer = Peer { id, address };
            Some((id, self.peers.survey(&peer, nodes, now + limit).await?))
        });
        join_all(answers).await.into_iter().flatten().collect()
    }

    async fn yield_to(&self, successor: NodeId, reason: &str) {
        if self.leadership.resign() {
            tracing::warn!(%successor, reason, "this manager yields its leadership");
            *self.yielded.lock() = Some(self.env.now());
            self.member.transfer(successor).await;
        }
    }
}
