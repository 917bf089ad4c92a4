//! The replicated state of the manager group: the routing map, and the counters and fences that
//! belong to it.
//!
//! Only `apply` changes it, one log entry at a time. After each entry it is published in an `Arc`,
//! and a published state never changes. `check` tests its invariants; tests call it after every
//! entry.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Arc,
};

use serde::{Deserialize, Serialize};
use types::{
    chain::{Chain, ChainTable, ChainTarget},
    code::Code,
    codec::Versioned,
    id::{ChainId, ChainTableId, DiskId, NodeId, TargetId},
    node::{Node, NodeKind, NodeStatus},
    routing::RoutingInfo,
    rpc::{mgmtd::StepDown, operator::Loss},
    setting::SettingKey,
    status::{Status, StatusCode},
    target::{PublicState, Target},
    version::{ChainTableVersion, ChainVersion, RoutingVersion},
};

use super::{
    access::Access,
    command::{Asked, Outcome},
    jobs::Jobs,
    lineage::Lineage,
    transition,
};

/// The replicated state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Cluster {
    /// The map that all nodes and clients get. Its version rises by one with each entry that
    /// changes anything.
    pub(crate) routing: Arc<RoutingInfo>,
    /// The id of the next chain. Smaller ids were used and are never used again.
    pub(crate) next_chain: u32,
    /// The id of the next target, in the same way.
    pub(crate) next_target: u64,
    /// The version at which a node was last declared failed. The node gets a lease only when it
    /// uses a map that is at least as new. With an older map, in which it still serves, it would
    /// answer reads with old data.
    pub(crate) fences: BTreeMap<NodeId, RoutingVersion>,
    /// The last requests of operators with their results, oldest first.
    pub(crate) answered: VecDeque<(Asked, Outcome)>,
    /// The number of replicas that each chain should have.
    pub(crate) replicas: BTreeMap<ChainId, u32>,
    /// The version of its chain at which a target stopped holding all acknowledged writes. A target
    /// that holds them has no entry. A target that was forced into the last serving set keeps its
    /// entry until it serves. `NEVER_SERVED` is for a target that has never held all of them on its
    /// present disk.
    pub(crate) left_at: BTreeMap<TargetId, ChainVersion>,
    /// The targets that are to leave service for a rotation, each at one version of its chain.
    pub(crate) rotating: BTreeMap<ChainId, StepDown>,
    /// The losses that operators have accepted, oldest first.
    pub(crate) losses: Vec<Loss>,
    /// Who may connect, if the cluster is protected.
    pub(crate) access: Access,
    /// The jobs that move replicas.
    pub(crate) jobs: Jobs,
    /// What may be written to the log (see `release::level`).
    pub(crate) level: u16,
    /// The settings of servers, as TOML.
    pub(crate) settings: BTreeMap<SettingKey, String>,
    /// The maps from which the present one descends.
    pub(crate) lineage: Lineage,
    /// See `RaiseStoreCount`. It changes often, so it is not in the map.
    pub(crate) store_count: u64,
}

/// See `Cluster::left_at`. The versions of chains begin at 1.
pub(crate) const NEVER_SERVED: ChainVersion = ChainVersion(0);

impl Versioned for Cluster {
    const VERSION: u16 = 12;
}

impl Default for Cluster {
    fn default() -> Self {
        Self {
            routing: Arc::default(),
            next_chain: 1,
            next_target: 1,
            fences: BTreeMap::new(),
            answered: VecDeque::new(),
            replicas: BTreeMap::new(),
            left_at: BTreeMap::new(),
            rotating: BTreeMap::new(),
            losses: Vec::new(),
            access: Access::default(),
            jobs: Jobs::default(),
            level: 0,
            settings: BTreeMap::new(),
            lineage: Lineage::default(),
            store_count: 0,
        }
    }
}

impl Cluster {
    /// Returns whether the map must be told that a target was opened on this disk. It must not
    /// while the chain relies on the target's data on another disk.
    pub(crate) fn may_open_on(routing: &RoutingInfo, target: &Target, disk: DiskId) -> bool {
        let chain = routing.chains.get(&target.chain);
        let state = chain.and_then(|chain| chain.state_of(target.id));
        let unused = matches!(state, Some(PublicState::Offline | PublicState::Waiting));
        target.opened_on != Some(disk) && (target.opened_on.is_none() || unused)
    }

    /// Returns the version of its chain at which a target stopped holding all acknowledged writes,
    /// if it is known.
    pub(crate) fn left_at(&self, target: TargetId) -> Option<ChainVersion> {
        let left = self.left_at.get(&target).copied();
        left.filter(|left| *left != NEVER_SERVED)
    }

    /// Returns the map for a change. Readers keep the map that they have.
    pub(crate) fn routing_mut(&mut self) -> &mut RoutingInfo {
        Arc::make_mut(&mut self.routing)
    }

    /// Replaces a chain or adds a new one, and updates what depends on the states of its targets.
    pub(crate) fn put_chain(&mut self, mut new: Chain) {
        // Any other target returns by a resync, so the age of its disk does not matter.
        let complete = new.targets.iter().filter(|it| it.state.holds_everything());
        let complete: Vec<TargetId> = complete.map(|it| it.id).collect();
        new.retain_served(&|id| complete.contains(&id));
        let old = self.routing.chains.get(&new.id);
        let before = |id| old.and_then(|old| old.state_of(id));
        for target in &new.targets {
            if target.state == PublicState::Serving {
                self.left_at.remove(&target.id);
            } else if !target.state.holds_everything()
                && before(target.id).is_some_and(PublicState::holds_everything)
            {
                // A target that was forced, and has not served since, still lacks what it lacked
                // before: its entry stays.
                self.left_at.entry(target.id).or_insert(new.version);
            }
        }
        // A step of a rotation is for one version of the chain.
        self.rotating.remove(&new.id);
        self.routing_mut().chains.insert(new.id, new);
    }

    /// Appends a version to a table. Creates the table if it does not exist.
    pub(crate) fn append_table(
        &mut self,
        table: ChainTableId,
        chains: Vec<ChainId>,
    ) -> ChainTableVersion {
        let newest = self.routing.newest_table(table);
        let version = ChainTableVersion(newest.map_or(0, |newest| newest.version.0) + 1);
        let entry = ChainTable {
            id: table,
            version,
            chains,
        };
        self.routing_mut().tables.insert((table, version), entry);
        version
    }

    /// Checks that a table can get groups with this code, or chains with replicas.
    pub(crate) fn check_form(&self, table: ChainTableId, code: Option<Code>) -> Result<(), Status> {
        let message = match self.routing.code_of(table) {
            _ if code.is_some() && table == ChainTableId(1) => "new files are written to table 1, so it needs replicas; choose another one, like --table 2".to_owned(),
            present if present == code || self.routing.newest_table(table).is_none() => return Ok(()),
            Some(present) => format!("table {table} has the code {present}; use that code, or another table"),
            None => format!("table {table} has chains with replicas; use another table for a code"),
        };
        Err(Status::new(StatusCode::InvalidArgument, message))
    }

    /// Returns the targets that must be on distinct nodes: those of a chain, or of its whole group.
    pub(crate) fn related<'a>(&'a self, chain: &'a Chain) -> impl Iterator<Item = &'a Target> {
        let members = chain
            .group()
            .into_iter()
            .flat_map(|group| group.members(&self.routing));
        let chains = members.filter(|other| other.id != chain.id).chain([chain]);
        chains
            .flat_map(|it| &it.targets)
            .filter_map(|it| self.routing.targets.get(&it.id))
    }

    /// Returns how many more targets can be lost without a loss of the data of a chain. `None` if
    /// it cannot be copied or rebuilt now.
    pub(crate) fn spare(&self, chain: &Chain) -> Option<usize> {
        match chain.group().filter(|_| chain.head().is_none()) {
            Some(group) => group.spare(&self.routing),
            None => chain.serving().count().checked_sub(1),
        }
    }

    /// Returns the chains in all versions of a table.
    pub(crate) fn chains_of(&self, table: ChainTableId) -> BTreeSet<ChainId> {
        let versions = self
            .routing
            .tables
            .values()
            .filter(|version| version.id == table);
        versions
            .flat_map(|version| &version.chains)
            .copied()
            .collect()
    }

    /// Returns the number of targets that a chain has when its move has ended.
    pub(crate) fn lasting_targets(&self, chain: &Chain) -> u32 {
        let leaves = self
            .jobs
            .moves
            .get(&chain.id)
            .is_some_and(|moving| moving.old.is_some());
        u32::try_from(chain.targets.len() - usize::from(leaves)).unwrap_or(u32::MAX)
    }

    /// Returns the number of replicas that a chain should have.
    pub(crate) fn replicas_of(&self, chain: &Chain) -> u32 {
        self.replicas[&chain.id]
    }

    /// Returns whether as many targets serve as a chain should have.
    pub(crate) fn is_complete(&self, chain: &Chain) -> bool {
        chain.serving().count() >= self.replicas_of(chain) as usize
    }

    /// Returns whether a target has left service for a move, and only waits for its removal. It
    /// must not be resynced: it could serve again before it is removed, and would then be asked to
    /// leave again and again (protocol OP3).
    pub(crate) fn has_handed_over(&self, chain: &Chain, target: &ChainTarget) -> bool {
        let is_old = self
            .jobs
            .moves
            .get(&chain.id)
            .is_some_and(|moving| moving.old == Some(target.id));
        is_old
            && target.state == PublicState::Offline
            && chain.serving().count() + 1 == chain.targets.len()
    }

    /// Returns the public state of a target.
    pub(crate) fn state_of(&self, target: TargetId) -> Option<PublicState> {
        let chain = self.routing.targets.get(&target)?.chain;
        self.routing.chains.get(&chain)?.state_of(target)
    }

    /// Returns the storage nodes that count as alive.
    pub(crate) fn alive_storage(&self) -> impl Iterator<Item = &Node> {
        self.routing
            .nodes
            .values()
            .filter(|node| node.kind == NodeKind::Storage && node.status == NodeStatus::Alive)
    }

    /// Checks the invariants of the state. Returns a description of each violation.
    pub(crate) fn check(&self) -> Result<(), Vec<String>> {
        let mut wrong = Vec::new();
        self.check_chains(&mut wrong);
        self.check_tables(&mut wrong);
        self.check_groups(&mut wrong);
        self.access.check(&mut wrong);
        self.jobs.check(&self.routing, &mut wrong);
        for (id, target) in &self.routing.targets {
            let is_member = self
                .routing
                .chains
                .get(&target.chain)
                .is_some_and(|chain| chain.state_of(*id).is_some());
            if target.id != *id || !is_member {
                wrong.push(format!(
                    "target {id} is not a member of chain {}",
                    target.chain
                ));
            }
            if id.0 >= self.next_target {
                wrong.push(format!("the id of target {id} was not allocated yet"));
            }
            if !self.routing.nodes.contains_key(&target.node) {
                wrong.push(format!(
                    "target {id} is on the unknown node {}",
                    target.node
                ));
            }
        }
        if !self.replicas.keys().eq(self.routing.chains.keys()) {
            wrong.push(
                "the chains with a number of replicas are not the chains of the map".to_owned(),
            );
        }
        for (id, step) in &self.rotating {
            let chain = self.routing.chains.get(id);
            if chain.is_none_or(|chain| chain.version != step.chain_version) {
                wrong.push(format!("chain {id} has a rotation for another version"));
            }
        }
        for id in self.left_at.keys() {
            if !self.routing.targets.contains_key(id) {
                wrong.push(format!("target {id} stopped serving but does not exist"));
            }
        }
        for (id, fence) in &self.fences {
            if *fence > self.routing.version {
                wrong.push(format!("the fence of node {id} is newer than the map"));
            }
        }
        if wrong.is_empty() { Ok(()) } else { Err(wrong) }
    }

    fn check_chains(&self, wrong: &mut Vec<String>) {
        for (id, chain) in &self.routing.chains {
            if let Err(error) = transition::check_chain(chain) {
                wrong.push(format!("chain {id}: {error}"));
            }
            if chain.id != *id || id.0 >= self.next_chain {
                wrong.push(format!(
                    "the id of chain {id} was not allocated yet, or its key is another one"
                ));
            }
            let mut preferred = chain.preferred.clone();
            preferred.sort_unstable();
            if preferred != transition::sorted_ids(chain) {
                wrong.push(format!(
                    "the preferred order of chain {id} has other targets than the chain"
                ));
            }
            let mut nodes = BTreeSet::new();
            for target in &chain.targets {
                match self.routing.targets.get(&target.id) {
                    Some(found) if found.chain != *id => {
                        wrong.push(format!("target {} belongs to another chain", target.id));
                    }
                    Some(found) if !nodes.insert(found.node) => {
                        wrong.push(format!("chain {id} has two targets on node {}", found.node));
                    }
                    Some(_) => {}
                    None => {
                        wrong.push(format!("chain {id} names the unknown target {}", target.id))
                    }
                }
            }
        }
    }

    fn check_groups(&self, wrong: &mut Vec<String>) {
        for group in self.routing.groups() {
            let members = group
                .members(&self.routing)
                .filter(|it| it.group() == Some(group));
            let mut nodes = BTreeSet::new();
            let mut targets = self.related(&self.routing.chains[&group.first]);
            if members.count() != group.code.width() || !targets.all(|it| nodes.insert(it.node)) {
                wrong.push(format!(
                    "group {} lacks a member, or has two targets on one node",
                    group.first
                ));
            }
        }
    }

    fn check_tables(&self, wrong: &mut Vec<String>) {
        for ((id, version), table) in &self.routing.tables {
            if (table.id, table.version) != (*id, *version) {
                wrong.push(format!("table {id} version {version} has another key"));
            }
            let unknown = |chain: &&ChainId| !self.routing.chains.contains_key(chain);
            if let Some(chain) = table.chains.iter().find(unknown) {
                wrong.push(format!("table {id} names the unknown chain {chain}"));
            }
        }
    }
}

/// Returns the error for a node that was removed for good. A manager may return, because it copies
/// all its data when it is added.
pub(crate) fn removed_conflict(cluster: &Cluster, node: NodeId, kind: NodeKind) -> Option<Status> {
    let message = || {
        format!(
            "node {node} was removed from the cluster; to use its machine again, empty its disks and give it another `node_id`"
        )
    };
    let is_removed = kind != NodeKind::Mgmtd && cluster.jobs.removed.contains(&node);
    is_removed.then(|| Status::new(StatusCode::Conflict, message()))
}

/// Returns the error for a node whose id belongs to a node of another kind.
pub(crate) fn id_conflict(routing: &RoutingInfo, new: NodeId, kind: NodeKind) -> Option<Status> {
    let old = routing.nodes.get(&new).filter(|old| old.kind != kind)?;
    let message = format!(
        "node id {new} belongs to a {:?} node at {}; give this {kind:?} node another `node_id`",
        old.kind,
        old.addresses.join(", "),
    );
    Some(Status::new(StatusCode::Conflict, message))
}

#[cfg(test)]
mod tests {
    use types::{
        codec,
        id::{ClientId, DiskIndex, RequestId},
    };

    use super::*;
    use crate::state::{
        apply::apply,
        command::{Command, Location, Observation, Registration},
    };

    #[test]
    fn the_encoding_of_the_state_does_not_change() {
        let mut cluster = Cluster::default();
        let registration = Registration {
            id: NodeId(7),
            kind: NodeKind::Storage,
            addresses: vec!["a:1".to_owned()],
            tags: vec!["r".to_owned()],
        };
        let location = Location {
            node: NodeId(7),
            disk: DiskIndex(2),
        };
        let commands = [
            Command::RegisterNode(registration),
            Command::CreateChains {
                table: ChainTableId(3),
                chains: vec![vec![location]],
                asked: Asked {
                    client: ClientId(4),
                    request: RequestId(5),
                },
            },
            Command::Observe(Observation {
                nodes: vec![(NodeId(7), NodeStatus::Failed)],
                opened: vec![(TargetId(1), DiskId(9))],
                chains: Vec::new(),
            }),
        ];
        for command in &commands {
            apply(&mut cluster, command).accepted().unwrap();
        }
        let bytes = codec::encode(&cluster);
        assert_eq!(codec::decode::<Cluster>(&bytes).unwrap(), cluster);
        let hex: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
        let pinned = "0c00030000010707000103613a3101017201000001010107020101090101010101010001010001030103010101000202010703010405010101010101010000000000000000000000000000000000000000000002010002ae88fabb0a00";
        assert_eq!(hex, pinned);
    }
}
