//! The size of a simulated cluster and the number of its faults. The seed determines them.

use std::time::Duration;

use common::env::Env;
use mgmtd::JobSettings;
use net::LinkFaults;
use types::code::Code;

/// What the clients use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Load {
    /// Chunks, without a metadata server.
    Chunks,
    /// Files, each with one chunk. They are closed after each operation.
    Files,
    /// Files in a small protected cluster, and only for as long as one attack with a stolen key
    /// takes. These runs are short.
    Access,
    /// Files in a small cluster, whose writers pause for up to 30 s after a close, or with unsent
    /// data.
    Pauses,
    /// Files, also in `races`, and three metadata servers on FoundationDB that hang, die and are
    /// cut off from each other.
    Servers,
    /// Files, and two metadata servers whose namespace is on the chains. They also pause across a
    /// takeover and new images.
    Chains,
    /// Files in a small cluster, of which snapshots and clones are taken all the time.
    Snapshots,
    /// Like `Snapshots`, with groups on which these files and larger ones are coded all the time.
    Coded,
    /// Like `Snapshots`, with further files in nearly full quotas, which are also restored.
    Quotas,
}

impl Load {
    pub(crate) fn has_files(self) -> bool {
        self != Self::Chunks
    }

    pub(crate) fn has_snapshots(self) -> bool {
        matches!(self, Self::Snapshots | Self::Coded | Self::Quotas)
    }
}

/// Whether an operator starts and cancels jobs. Then the manager also heals and rebalances within
/// seconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operator {
    /// There is none.
    Absent,
    /// It works during the faults.
    DuringFaults,
    /// There are no faults. So no chain may lose a replica while it moves one.
    Undisturbed,
    /// There are no faults, and three chains are so large that no disk has space for all.
    ShortOfSpace,
}

/// A cluster, its load, and its faults.
#[derive(Clone, Debug)]
pub struct Scenario {
    /// Members of the manager group.
    pub managers: u32,
    /// Storage nodes.
    pub storage: u32,
    /// The disks of each.
    pub disks: u8,
    /// Replicas per chain.
    pub replicas: u32,
    /// Chains.
    pub chains: u32,
    /// Clients. Each performs one operation after the other.
    pub clients: u32,
    /// Chunks that the clients share.
    pub chunks: u32,
    /// The approximate number of operations per chunk.
    pub operations_per_chunk: u32,
    /// The greatest difference between the speeds of two clocks, in microseconds per second. The
    /// margin of the lease (M4) permits a fifth.
    pub drift_max: u32,
    /// The disk space for chunks.
    pub disk_bytes: u64,
    /// The greatest latency of the disks.
    pub disk_latency_max: Duration,
    /// How long faults are injected.
    pub trouble: Duration,
    /// The mean time between two faults.
    pub trouble_every: Duration,
    /// The faults of single messages on the network during that time.
    pub links: LinkFaults,
    /// What the clients use.
    pub load: Load,
    /// Metadata servers, if clients use files. Several of them share a FoundationDB.
    pub metadata_servers: u32,
    /// There are only short faults, and clients pause in the races.
    pub has_short_faults: bool,
    /// All processes have keys. Clients of files have grants, and there is an attacker.
    pub protected: bool,
    /// Whether an operator takes part.
    pub operator: Operator,
    /// The operator also adds a replica to each chain, and takes it away again.
    pub changes_replicas: bool,
    /// The number of racks; 0 if the nodes name none.
    pub racks: u32,
    /// The code of the second table, and the number of its groups.
    pub groups: Option<(Code, u32)>,
}

impl Scenario {
    /// A scenario for the seed of `env`.
    pub fn draw(env: &Env, load: Load) -> Self {
        let between = |low: u64, high: u64| low + env.random_below(high - low + 1);
        let small = |low: u64, high: u64| u32::try_from(between(low, high)).unwrap_or(u32::MAX);
        // Real clusters have three replicas. The other values test the limits.
        let replicas = [1, 2, 2, 3, 3, 3, 4, 5][small(0, 7) as usize];
        let chunks = small(1, 6);
        // A network that loses many messages is slow, so most faults are faults of hosts.
        let per_thousand = |max: u64| u16::try_from(between(0, max)).unwrap_or(0);
        Self {
            managers: if env.random_below(3) == 0 { 3 } else { 1 },
            storage: small(u64::from(replicas), u64::from(replicas.max(3)) + 2),
            disks: 1,
            replicas,
            chains: small(1, 3),
            clients: small(2, 6),
            chunks,
            operations_per_chunk: small(20, 60),
            // Often so small that the space must be checked before an update is forwarded, but
            // always large enough for all chunks.
            disk_bytes: if env.random_below(2) == 0 {
                8 << 20
            } else {
                1 << 40
            },
            drift_max: small(0, 20_000),
            // Often zero or very short, so that operations end at the same moment.
            disk_latency_max: Duration::from_micros(between(0, 4000) * between(0, 4)),
            trouble: Duration::from_secs(between(20, 60)),
            trouble_every: Duration::from_millis(between(500, 6000)),
            links: LinkFaults {
                delay_max: Duration::from_micros(between(0, 20_000)),
                lost: per_thousand(20),
                doubled: per_thousand(30),
                again_max: Duration::from_millis(between(0, 3000)),
                reset: per_thousand(20),
            },
            load,
            metadata_servers: 1,
            has_short_faults: false,
            protected: env.random_below(2) == 0,
            operator: Operator::Absent,
            changes_replicas: false,
            racks: 0,
            groups: None,
        }
        .with_files(env)
        .with_operator(env)
        .shortened()
        .with_groups(env)
    }

    /// One of each, without faults and clients.
    pub(crate) fn calm(env: &Env, load: Load) -> Self {
        let drawn = Self::draw(env, load);
        Self {
            managers: 1,
            storage: 1,
            replicas: 1,
            chains: 1,
            clients: 0,
            drift_max: 0,
            disk_bytes: 1 << 40,
            protected: false,
            operator: Operator::Absent,
            racks: 0,
            ..drawn
        }
    }

    fn shortened(mut self) -> Self {
        if matches!(self.load, Load::Access | Load::Pauses) {
            (self.protected, self.operator) = (self.load == Load::Access, Operator::Absent);
            self.replicas = self.replicas.min(2);
            self.storage = self.storage.min(self.replicas);
            (self.chains, self.clients, self.chunks) = (1, 1, 1);
            self.operations_per_chunk = 2;
            self.trouble = Duration::from_secs(1);
            self.trouble_every /= 6;
        }
        if self.load == Load::Servers {
            (self.protected, self.operator, self.metadata_servers) = (false, Operator::Absent, 3);
            (self.managers, self.storage, self.replicas, self.chains) = (1, 1, 1, 1);
            (self.clients, self.chunks) = (2, 3);
            self.operations_per_chunk /= 6;
            self.trouble /= 3;
            self.trouble_every = self.trouble_every * 3 / 4;
        }
        if self.load == Load::Chains {
            (self.protected, self.operator, self.metadata_servers) = (false, Operator::Absent, 2);
            (self.managers, self.replicas, self.has_short_faults) =
                (1, self.replicas.min(2), false);
            (self.storage, self.chains, self.clients, self.chunks) =
                (self.replicas, self.chains.min(2), 2, 3);
            self.trouble /= 3;
        }
        if self.load.has_snapshots() {
            // One run in twelve keeps its large cluster, in which an operator moves chains.
            if self.load != Load::Coded && (self.managers == 1 || !self.has_operator()) {
                (self.operator, self.managers, self.replicas) =
                    (Operator::Absent, 1, self.replicas.min(3));
                self.storage = self.replicas;
            }
            (self.clients, self.chunks) = (self.clients.min(3), 3);
            self.operations_per_chunk /= 2;
            self.trouble /= 3;
        }
        if self.load == Load::Pauses {
            (self.clients, self.managers, self.has_short_faults) = (2, 1, true);
        }
        self
    }

    fn with_groups(mut self, env: &Env) -> Self {
        if self.load != Load::Coded {
            return self;
        }
        let one_more = || u8::from(env.random_below(2) == 0);
        let code = Code {
            data: 2 + one_more(),
            parity: 1 + one_more(),
        };
        (self.groups, self.storage) = (
            Some((code, 1 + u32::from(one_more()))),
            u32::from(code.data + code.parity + one_more()),
        );
        (self.replicas, self.changes_replicas) = (self.replicas.min(3), false);
        // Only with an operator, members are rebuilt within seconds.
        if !self.has_short_faults && !self.has_operator() {
            self.operator = Operator::DuringFaults;
        }
        self
    }

    /// The chains that are members of groups.
    pub(crate) fn members(&self) -> usize {
        self.groups
            .map_or(0, |(code, count)| code.width() * count as usize)
    }

    /// The storage nodes that chains and groups need.
    pub(crate) fn nodes_needed(&self) -> u32 {
        self.replicas.max(
            self.groups
                .map_or(0, |(code, _)| (code.data + code.parity).into()),
        )
    }

    fn with_operator(mut self, env: &Env) -> Self {
        if self.has_short_faults || env.random_below(2) != 0 {
            return self;
        }
        self.operator = Operator::DuringFaults;
        self.changes_replicas = self.storage > self.replicas && env.random_below(4) == 0;
        self.racks = [0, 0, 2, 3][usize::try_from(env.random_below(4)).unwrap_or(0)];
        match env.random_below(16) {
            0 | 1 => {
                self.operator = Operator::Undisturbed;
                (self.links, self.disk_bytes) = (LinkFaults::default(), 1 << 40);
            }
            2 if self.load == Load::Chunks => {
                self.operator = Operator::ShortOfSpace;
                (self.links, self.disk_bytes) = (LinkFaults::default(), 8 << 20);
                (self.storage, self.chains, self.replicas) = (3, 3, 1);
                (self.chunks, self.changes_replicas) = (self.chunks.min(3), false);
            }
            _ => {}
        }
        self
    }

    pub(crate) fn has_operator(&self) -> bool {
        self.operator != Operator::Absent
    }

    pub(crate) fn is_calm(&self) -> bool {
        matches!(
            self.operator,
            Operator::Undisturbed | Operator::ShortOfSpace
        )
    }

    /// The settings of the managers.
    pub(crate) fn job_settings(&self) -> JobSettings {
        if self.has_operator() {
            JobSettings {
                node_away_ms: 3000,
                disk_failed_ms: 2000,
                last_replica_ms: 1000,
                rebalance_after_ms: 3000,
                delete_after_ms: 1000,
                moves_max: 2,
                set_aside_ms: 100,
            }
        } else {
            JobSettings {
                set_aside_ms: 300,
                ..JobSettings::default()
            }
        }
    }

    fn with_files(mut self, env: &Env) -> Self {
        if self.load.has_files() {
            self.has_short_faults = env.random_below(2) == 0;
            self.metadata_servers = if env.random_below(3) == 0 { 3 } else { 1 };
            self.disk_bytes = 1 << 40;
            if self.has_short_faults {
                self.links.lost = 0;
                self.links.again_max = self.links.again_max.min(Duration::from_millis(200));
            }
        }
        self
    }
}
