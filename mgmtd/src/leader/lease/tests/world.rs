//! The cluster in which the tests of leases run.

use types::extension::Extensions;

use super::*;

/// A cluster whose state, leader's memory and time are controlled by the test.
pub(super) struct World {
    pub(super) cluster: Cluster,
    pub(super) table: LeaseTable,
    pub(super) start: Instant,
    pub(super) now: Instant,
    pub(super) numbers: BTreeMap<(u32, u64), u64>,
    /// The sum of versions that each node reports.
    pub(super) sums: BTreeMap<u32, u64>,
    /// The test has skipped time with `at`. That stands for heartbeats that it does not care about,
    /// so none counts as late.
    has_skipped: bool,
}

impl World {
    /// Three storage nodes, and one chain with targets 1, 2, 3 on nodes 1, 2, 3. The leader has
    /// heard from all nodes.
    pub(super) fn settled() -> Self {
        Self::of_size(3, 1)
    }

    /// Like `settled`, with more nodes, and more chains on nodes 1, 2, 3.
    pub(super) fn of_size(nodes: u32, chains: usize) -> Self {
        let mut cluster = Cluster::default();
        for id in 1..=nodes {
            let registration = Registration {
                id: NodeId(id),
                kind: NodeKind::Storage,
                addresses: Vec::new(),
                tags: Vec::new(),
            };
            apply(&mut cluster, &Command::RegisterNode(registration));
        }
        let location = |node| Location {
            node: NodeId(node),
            disk: DiskIndex(0),
        };
        let chains = vec![(1..=3).map(location).collect(); chains];
        let table = ChainTableId(1);
        let asked = Asked {
            client: ClientId(1),
            request: RequestId(1),
        };
        apply(
            &mut cluster,
            &Command::CreateChains {
                table,
                chains,
                asked,
            },
        );
        let start = common::env::Env::seeded(1).now();
        let mut world = Self {
            cluster,
            table: LeaseTable::new(TIMES, start, None),
            start,
            now: start,
            numbers: BTreeMap::new(),
            sums: BTreeMap::new(),
            has_skipped: false,
        };
        for node in 1..=nodes {
            world.report_all(node, 1, LocalState::UpToDate).unwrap();
        }
        world.decide();
        assert!(
            world
                .cluster
                .routing
                .targets
                .values()
                .all(|target| target.opened_on.is_some())
        );
        world
    }

    pub(super) fn at(&mut self, ms: u64) -> &mut Self {
        (self.now, self.has_skipped) = (self.start + Duration::from_millis(ms), true);
        self
    }

    pub(super) fn heartbeat(&mut self, node: u32, boot: u64) -> Heartbeat {
        let number = self.numbers.entry((node, boot)).or_default();
        *number += 1;
        Heartbeat {
            node: NodeId(node),
            kind: NodeKind::Storage,
            boot: BootId(boot),
            number: HeartbeatNumber(*number),
            addresses: Vec::new(),
            tags: Vec::new(),
            disks: vec![DiskReport {
                times: types::rpc::mgmtd::DiskTimes::default(),
                disk: DiskIndex(0),
                id: Some(DiskId(u128::from(node))),
                capacity_bytes: 0,
                used_bytes: 0,
                failure: None,
            }],
            targets: Vec::new(),
            routing_version: self.cluster.routing.version,
            resyncs: Vec::new(),
            probes: Vec::new(),
            cluster: None,
            principals: types::version::RoutingVersion(0),
            deleted: Vec::new(),
            changes_since: None,
            digests: Vec::new(),
            extensions: Extensions::NONE,
        }
    }

    pub(super) fn send(&mut self, heartbeat: &Heartbeat) -> Result<Accepted, Status> {
        let accepted = self.table.heartbeat(self.now, heartbeat, &self.cluster);
        if let Some(lease) = self
            .table
            .heard
            .nodes
            .get_mut(&heartbeat.node)
            .filter(|_| self.has_skipped)
        {
            lease.was_late = None;
        }
        accepted
    }

    /// Node n reports its target n, with the present map.
    pub(super) fn report(&mut self, node: u32, state: LocalState) -> Result<Accepted, Status> {
        let version = self.chain().version;
        self.report_at(node, 1, state, version)
    }

    pub(super) fn report_at(
        &mut self,
        node: u32,
        boot: u64,
        state: LocalState,
        chain_version: ChainVersion,
    ) -> Result<Accepted, Status> {
        let mut heartbeat = self.heartbeat(node, boot);
        heartbeat.targets = vec![TargetReport {
            target: TargetId(u64::from(node)),
            chain_version,
            state,
            used_bytes: 0,
            rank: types::version::ReplicaRank(self.sums.get(&node).copied().unwrap_or(0)),
        }];
        self.send(&heartbeat)
    }

    /// A node reports all of its targets, with the present map.
    pub(super) fn report_all(
        &mut self,
        node: u32,
        boot: u64,
        state: LocalState,
    ) -> Result<Accepted, Status> {
        let heartbeat = self.heartbeat_with_all(node, boot, state);
        self.send(&heartbeat)
    }

    pub(super) fn heartbeat_with_all(
        &mut self,
        node: u32,
        boot: u64,
        state: LocalState,
    ) -> Heartbeat {
        let (mut heartbeat, routing) = (self.heartbeat(node, boot), &self.cluster.routing);
        let own = routing
            .targets
            .values()
            .filter(|it| it.node == NodeId(node));
        heartbeat.targets.extend(own.map(|target| TargetReport {
            target: target.id,
            chain_version: routing.chains[&target.chain].version,
            state,
            used_bytes: 0,
            rank: types::version::ReplicaRank(0),
        }));
        heartbeat
    }

    /// Node 1 sends a heartbeat a moment later, as it does when another node has closed a target
    /// (OP16).
    pub(super) fn confirm(&mut self) -> &mut Self {
        self.now += Duration::from_millis(1);
        self.report(1, LocalState::UpToDate).unwrap();
        self
    }

    pub(super) fn chain(&self) -> &Chain {
        &self.cluster.routing.chains[&CHAIN]
    }

    pub(super) fn states(&self) -> [PublicState; 3] {
        [1, 2, 3].map(|id| self.chain().state_of(TargetId(id)).unwrap())
    }

    pub(super) fn status(&self, node: u32) -> NodeStatus {
        self.cluster.routing.nodes[&NodeId(node)].status
    }

    pub(super) fn plan(&mut self) -> Plan {
        let mut round = self.table.begin(self.now, &self.cluster);
        round.plan_chains(&self.cluster);
        self.table.finish(round)
    }

    /// Plans and applies, like the keeper, until nothing changes. Returns the number of entries.
    pub(super) fn decide(&mut self) -> usize {
        for entries in 0..10 {
            let plan = self.plan();
            if plan.is_empty() {
                return entries;
            }
            apply(&mut self.cluster, &Command::Observe(plan.observation));
            apply(&mut self.cluster, &Command::RecordServed(plan.served));
            self.cluster.check().unwrap();
            self.table.decided();
        }
        panic!("planning does not end");
    }
}
