//! Limits what the stolen key of a server can do to the managers and to other nodes
//! (protocol AU22).
//!
//! The leader keeps only the reports that concern the sender. It also limits how often one server
//! can cause an entry in the log, because each entry is synced on all managers and wakes every
//! client.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use common::env::Instant;
use net::protection::Identified;
use types::{
    id::{NodeId, TargetId},
    routing::RoutingInfo,
    rpc::mgmtd::{Heartbeat, HeartbeatReply},
    status::{Status, StatusCode},
};

use super::{Manager, is_registered};

/// A request that would have to wait longer is refused. That does not happen to heartbeats that are
/// sent one at a time.
const WAIT_MAX: Duration = Duration::from_millis(100);
/// The largest disk that is believed: 1 PiB. The sums over all disks of a node then cannot
/// overflow.
const DISK_BYTES_MAX: u64 = 1 << 50;
/// The most bytes that are kept of why a disk has failed. One reply has the reasons of all disks.
const FAILURE_BYTES_KEPT: usize = 1024;

/// What a server can ask for only at a limited rate.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Paced {
    /// A server sends two per second, and more while its targets change.
    Heartbeat,
    /// New addresses or tags. A server has them at most once per start.
    Registration,
    /// A claim that is granted, once per start.
    Claim,
    /// `TakeVersion`, and the records of the namespace. A server needs a few for a million files.
    Entry,
}

impl Paced {
    /// How many requests are allowed at once, and the time between the following ones.
    fn limit(self) -> (u32, Duration) {
        match self {
            Self::Heartbeat => (100, Duration::from_millis(50)),
            Self::Registration | Self::Claim | Self::Entry => (16, Duration::from_secs(1)),
        }
    }
}

/// Until when each server has used up its rate.
#[derive(Debug, Default)]
pub(super) struct Paces(BTreeMap<(NodeId, Paced), Instant>);

impl Paces {
    /// Counts a request. Returns how long it has to wait, or `None` if it is refused.
    fn admit(&mut self, now: Instant, node: NodeId, what: Paced) -> Option<Duration> {
        let (burst, interval) = what.limit();
        let used = self.0.entry((node, what)).or_insert(now);
        let ahead = used.saturating_duration_since(now);
        let wait = ahead.saturating_sub(interval * burst);
        (wait <= WAIT_MAX).then(|| {
            *used = now + ahead + interval;
            wait
        })
    }
}

impl Manager {
    /// Delays or refuses the request of a server that asks too often.
    pub(crate) async fn pace(
        &self,
        client: Option<&Identified>,
        what: Paced,
    ) -> Result<(), Status> {
        let Some(node) = client.and_then(|client| client.principal.node) else {
            return Ok(());
        };
        let Some(wait) = self.lead(|memory, _, now| memory.paces.admit(now, node, what))? else {
            let message = format!(
                "node {node} asks more often than a server needs to ({what:?}); check that only one process has its key"
            );
            return Err(Status::new(StatusCode::Overloaded, message).refused());
        };
        if !wait.is_zero() {
            self.env.sleep(wait).await;
        }
        Ok(())
    }

    /// Handles a heartbeat that has come over the network, and whose sender was checked.
    pub(crate) async fn heartbeat_of(
        &self,
        client: Option<&Identified>,
        mut heartbeat: Heartbeat,
        deadline: Instant,
    ) -> Result<HeartbeatReply, Status> {
        if client.is_some() {
            self.pace(client, Paced::Heartbeat).await?;
            let routing = self.lead(|_, cluster, _| cluster.routing.clone())?;
            if !is_registered(&heartbeat, &routing) {
                check_printable(&heartbeat)?;
                self.pace(client, Paced::Registration).await?;
            }
            confine(&mut heartbeat, &routing);
        }
        self.heartbeat(&heartbeat, deadline).await
    }
}

/// Commands print addresses and tags to the terminals of operators.
fn check_printable(heartbeat: &Heartbeat) -> Result<(), Status> {
    let mut texts = heartbeat.addresses.iter().chain(&heartbeat.tags);
    if texts.any(|text| text.contains(char::is_control)) {
        let message =
            "an address or tag of this node has a control character; change its configuration";
        return Err(Status::new(StatusCode::InvalidArgument, message));
    }
    Ok(())
}

/// Keeps one report for each target that the node can know about, and only possible values for its
/// disks.
fn confine(heartbeat: &mut Heartbeat, routing: &RoutingInfo) {
    let node = heartbeat.node;
    let is_own = |id: TargetId| {
        routing
            .targets
            .get(&id)
            .is_some_and(|target| target.node == node)
    };
    let shares_chain = |id: TargetId| {
        let target = routing.targets.get(&id);
        let chain = target.and_then(|target| routing.chains.get(&target.chain));
        chain.is_some_and(|chain| chain.targets.iter().any(|member| is_own(member.id)))
    };
    keep(&mut heartbeat.targets, |report| report.target, is_own);
    keep(&mut heartbeat.resyncs, |report| report.target, shares_chain);
    for disk in &mut heartbeat.disks {
        disk.capacity_bytes = disk.capacity_bytes.min(DISK_BYTES_MAX);
        // Otherwise one node could use up the free space of all others, and clients would refuse to
        // write.
        disk.used_bytes = disk.used_bytes.min(disk.capacity_bytes);
        if let Some(failure) = &mut disk.failure {
            let start = failure.char_indices();
            let start = start.take_while(|(offset, _)| *offset < FAILURE_BYTES_KEPT);
            let printable = |(_, letter): (_, char)| if letter.is_control() { ' ' } else { letter };
            *failure = start.map(printable).collect();
        }
    }
}

fn keep<T>(reports: &mut Vec<T>, id: impl Fn(&T) -> TargetId, allowed: impl Fn(TargetId) -> bool) {
    let mut seen = BTreeSet::new();
    reports.retain(|report| allowed(id(report)) && seen.insert(id(report)));
}

#[cfg(test)]
mod tests {
    use common::env::Env;
    use types::{node::NodeKind, version::RoutingVersion};

    use super::*;
    use crate::state::{
        apply::apply,
        cluster::Cluster,
        command::{Command, Registration},
    };

    #[test]
    fn a_flood_is_refused_and_one_heartbeat_at_a_time_only_waits() {
        let (mut paces, mut now) = (Paces::default(), Env::real().now());
        let flood = (0..1000).filter_map(|_| paces.admit(now, NodeId(1), Paced::Heartbeat));
        assert_eq!(flood.count(), 103);
        let begin = now;
        for _ in 0..301 {
            now += paces.admit(now, NodeId(2), Paced::Heartbeat).unwrap();
        }
        assert_eq!(now - begin, Duration::from_secs(10));
    }

    #[test]
    fn a_heartbeat_that_was_under_way_does_not_register_a_removed_server() {
        let mut cluster = Cluster::default();
        let register = Command::RegisterNode(Registration {
            id: NodeId(101),
            kind: NodeKind::Meta,
            addresses: vec!["thief:1".to_owned()],
            tags: Vec::new(),
        });
        cluster.access.removed = RoutingVersion(1);
        apply(&mut cluster, &register).accepted().unwrap_err();
        assert!(cluster.routing.nodes.is_empty());
    }
}
