//! Chooses the disks for targets (protocol OP12 to OP14): for new chains, for a target that has to
//! leave its disk, and to even out a cluster. It is pure, and the same input gives the same result.
//!
//! The goals, in their order:
//! 1. The targets of a chain are on distinct nodes, and in distinct racks if there are as many
//!    racks as replicas.
//! 2. Each disk has targets by its size, and then each node.
//! 3. Each two nodes share equally many chains, so that all nodes take over the readers of a dead
//!    one.
//! 4. For new chains: heads and the sources of resyncs are even (`order`).
//!
//! A group counts as one chain, with the id of its first member. A rack may have as many of its
//! members as it has parity shards. Groups and chains are spread separately, because their targets
//! differ in size (protocol EC1).
//!
//! For 2 and 3, "even" means that the sum of the squares is smallest. A rebalance makes only moves
//! that lower this sum, so it ends.

mod order;
#[cfg(test)]
mod tests;

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
};

use rand::{RngExt as _, SeedableRng as _, rngs::SmallRng};
use types::{
    chain::{CREATED_MAX, Chain},
    code::{CREATED_MEMBERS_MAX, Code},
    id::{ChainId, DiskIndex, NodeId, TargetId},
    node::Node,
    routing::RoutingInfo,
    status::{Status, StatusCode},
};

use super::command::Location;

/// The most replicas of a chain. A larger number is certainly a typing error.
pub(crate) const REPLICAS_MAX: u32 = 16;
/// The weight of the largest disk. Sizes are rounded to these steps, so that small differences move
/// nothing.
const WEIGHT_MAX: u64 = 16;
/// Costs are multiplied by this before they are divided by a weight.
const SCALE: u64 = 1 << 32;
/// The search for even pairs ends after this many attempts per chain without an improvement.
const IDLE_PER_CHAIN: usize = 400;
/// It also ends after this many attempts, which take about a second.
const ATTEMPTS_MAX: usize = 1_000_000;

/// The space of a disk, in bytes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Space {
    pub(crate) capacity: u64,
    /// Copies that are under way count in full.
    pub(crate) used: u64,
}

/// What a target needs of its new disk.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Need {
    pub(crate) bytes: u64,
    /// The disk must stay below this fill level.
    pub(crate) percent: u64,
}

/// Why a target cannot move.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Obstacle {
    /// The chain uses every possible node already.
    NoNode,
    /// No possible disk has room.
    NoRoom,
}

/// A target that is to move.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Shift {
    pub(crate) chain: ChainId,
    pub(crate) from: Location,
    pub(crate) to: Location,
}

/// The targets of a disk or of a node.
#[derive(Clone, Copy, Debug, Default)]
struct Load {
    targets: u64,
    weight: u64,
}

impl Load {
    /// By how much the weighted sum of squares grows from `targets` to one more.
    fn step(self, targets: u64) -> u64 {
        (2 * targets + 1) * SCALE / self.weight.max(1)
    }
}

/// What a placement is about.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Form {
    /// The chains with replicas.
    Chains,
    Groups,
}

impl Form {
    /// The form of a chain, and the id under which a placement knows it.
    pub(crate) fn of(chain: &Chain) -> (Self, ChainId) {
        chain.group().map_or((Self::Chains, chain.id), |group| {
            (Self::Groups, group.first)
        })
    }
}

/// Where the targets of all chains or groups are, or will be.
#[derive(Debug)]
pub(crate) struct Placement {
    /// How many members of each group a rack may have.
    per_rack: BTreeMap<ChainId, usize>,
    /// The members of each chain, in the preferred order.
    chains: BTreeMap<ChainId, Vec<Location>>,
    /// The disks that can get targets.
    disks: BTreeMap<Location, (Load, Space)>,
    nodes: BTreeMap<NodeId, Load>,
    /// The number of chains that two nodes share. The smaller id is first.
    pairs: BTreeMap<(NodeId, NodeId), u64>,
    /// A number for the rack of each node. A node without a rack has one of its own.
    racks: BTreeMap<NodeId, usize>,
    /// The racks that have a disk that can get targets.
    rack_count: usize,
}

/// The rack of a node, from its tag `rack=`.
pub(crate) fn rack_of(node: &Node) -> Option<&str> {
    node.tags.iter().find_map(|tag| tag.strip_prefix("rack="))
}

impl Placement {
    /// The layout of a map without the targets in `leaving`. Only the disks in `usable` get or give
    /// targets.
    pub(crate) fn new(
        form: Form,
        routing: &RoutingInfo,
        usable: &BTreeMap<Location, Space>,
        leaving: &BTreeSet<TargetId>,
    ) -> Self {
        let (mut names, mut racks) = (BTreeMap::new(), BTreeMap::new());
        for (number, node) in routing.nodes.values().enumerate() {
            let rack = rack_of(node).map_or(number, |name| *names.entry(name).or_insert(number));
            racks.insert(node.id, rack);
        }
        let used: BTreeSet<_> = usable.keys().map(|at| racks.get(&at.node)).collect();
        let mut layout = Self {
            per_rack: routing
                .groups()
                .map(|it| (it.first, it.code.parity.into()))
                .collect(),
            chains: BTreeMap::new(),
            disks: BTreeMap::new(),
            nodes: BTreeMap::new(),
            pairs: BTreeMap::new(),
            rack_count: used.len(),
            racks,
        };
        let largest = usable.values().map(|space| space.capacity).max();
        let step = (largest.unwrap_or(0) / WEIGHT_MAX).max(1);
        for (at, space) in usable {
            let weight = (space.capacity.saturating_add(step / 2) / step).max(1);
            layout
                .disks
                .insert(*at, (Load { targets: 0, weight }, *space));
            layout.nodes.entry(at.node).or_default().weight += weight;
        }
        for chain in routing.chains.values().filter(|it| Form::of(it).0 == form) {
            let staying = chain.preferred.iter().filter(|id| !leaving.contains(id));
            for target in staying.filter_map(|id| routing.targets.get(id)) {
                layout.enter(Form::of(chain).1, Location::of(target));
            }
        }
        layout
    }

    fn members(&self, chain: ChainId) -> &[Location] {
        self.chains.get(&chain).map_or(&[], Vec::as_slice)
    }

    fn enter(&mut self, chain: ChainId, at: Location) {
        self.count(chain, at, 1);
        self.chains.entry(chain).or_default().push(at);
    }

    fn leave(&mut self, chain: ChainId, at: Location) {
        self.chains
            .entry(chain)
            .or_default()
            .retain(|member| *member != at);
        self.count(chain, at, -1);
    }

    /// Counts a target that is not in the list of its chain.
    fn count(&mut self, chain: ChainId, at: Location, by: i64) {
        let add = |count: &mut u64| *count = count.saturating_add_signed(by);
        for other in self.chains.get(&chain).into_iter().flatten() {
            add(self.pairs.entry(pair(at.node, other.node)).or_default());
        }
        if let Some((load, _)) = self.disks.get_mut(&at) {
            add(&mut load.targets);
            add(&mut self.nodes.entry(at.node).or_default().targets);
        }
    }

    /// Notes that a target will move, and reserves its room.
    pub(crate) fn apply(&mut self, shift: Shift, bytes: u64) {
        self.leave(shift.chain, shift.from);
        self.add(shift.chain, shift.to, bytes);
    }

    /// Notes that a chain will get a target, and reserves its room.
    pub(crate) fn add(&mut self, chain: ChainId, to: Location, bytes: u64) {
        self.enter(chain, to);
        self.reserve(to, bytes);
    }

    /// Notes that a disk will have less room.
    pub(crate) fn reserve(&mut self, to: Location, bytes: u64) {
        if let Some((_, space)) = self.disks.get_mut(&to) {
            space.used = space.used.saturating_add(bytes);
        }
    }

    /// What one more target on a disk costs; with `less` 1, what its last one has cost. The disk
    /// counts before its node.
    fn cost(&self, at: Location, less: u64) -> Option<(u64, u64)> {
        let (disk, node) = (self.disks.get(&at)?.0, self.nodes.get(&at.node)?);
        let step = |load: Load| load.step(load.targets.saturating_sub(less));
        Some((step(disk), step(*node)))
    }

    fn has_room(&self, at: Location, need: Need) -> bool {
        self.disks.get(&at).is_some_and(|(_, space)| {
            let used = u128::from(space.used) + u128::from(need.bytes);
            used * 100 < u128::from(space.capacity) * u128::from(need.percent)
        })
    }

    /// The nodes of a chain, without that of `but`.
    fn others(&self, chain: ChainId, but: Option<Location>) -> impl Iterator<Item = NodeId> {
        let members = self.members(chain).iter();
        members
            .filter(move |at| Some(**at) != but)
            .map(|at| at.node)
    }

    /// How many members too many the rack of `node` would have with it. With too few racks for
    /// `replicas`, racks do not count.
    fn crowding(
        &self,
        chain: ChainId,
        but: Option<Location>,
        node: NodeId,
        replicas: usize,
    ) -> usize {
        let allowed = self.per_rack.get(&chain).copied().unwrap_or(1);
        if self.rack_count * allowed < replicas {
            return 0;
        }
        let rack = self.racks.get(&node);
        self.others(chain, but)
            .filter(|other| self.racks.get(other) == rack)
            .count()
            .saturating_sub(allowed - 1)
    }

    /// The `crowding` of a chain if `node` replaced one of its members.
    fn crowding_for(&self, chain: ChainId, member: Location, node: NodeId) -> usize {
        self.crowding(chain, Some(member), node, self.members(chain).len())
    }

    /// How many chains a node shares with the other members.
    fn shared(&self, chain: ChainId, but: Option<Location>, node: NodeId) -> i64 {
        let counts = self
            .others(chain, but)
            .filter_map(|other| self.pairs.get(&pair(node, other)));
        i64::try_from(counts.sum::<u64>()).unwrap_or(i64::MAX)
    }

    /// The chains that have two targets in one rack, although there are enough racks.
    pub(crate) fn crowded(&self) -> impl Iterator<Item = (ChainId, Location)> {
        self.chains.iter().filter_map(|(chain, members)| {
            let crowded = members
                .iter()
                .filter(|at| self.crowding_for(*chain, **at, at.node) > 0);
            Some((*chain, *crowded.max_by_key(|at| self.cost(**at, 1))?))
        })
    }

    /// Whether a chain has a target on this node.
    pub(crate) fn uses(&self, chain: ChainId, node: NodeId) -> bool {
        self.others(chain, None).any(|other| other == node)
    }

    /// The best disk for a target that leaves `from`, on one of the nodes that `is_allowed`.
    ///
    /// # Errors
    /// Why there is none.
    pub(crate) fn destination(
        &self,
        chain: ChainId,
        from: Location,
        need: Need,
        is_allowed: impl Fn(NodeId) -> bool,
    ) -> Result<Shift, Obstacle> {
        let to = self.best_disk(chain, Some(from), need, is_allowed)?;
        Ok(Shift { chain, from, to })
    }

    /// The best disk for a target in place of `from`, or for an additional one.
    ///
    /// # Errors
    /// Why there is none.
    pub(crate) fn best_disk(
        &self,
        chain: ChainId,
        from: Option<Location>,
        need: Need,
        is_allowed: impl Fn(NodeId) -> bool,
    ) -> Result<Location, Obstacle> {
        let is_free = |node| self.others(chain, from).all(|other| other != node);
        let disks = self.disks.keys().copied();
        let possible =
            disks.filter(|at| Some(*at) != from && is_allowed(at.node) && is_free(at.node));
        let mut possible = possible.peekable();
        possible.peek().ok_or(Obstacle::NoNode)?;
        let replicas = self.others(chain, from).count() + 1;
        let best = possible
            .filter(|at| self.has_room(*at, need))
            .min_by_key(|at| {
                let crowding = self.crowding(chain, from, at.node, replicas);
                (
                    crowding,
                    self.cost(*at, 0),
                    self.shared(chain, from, at.node),
                )
            });
        best.ok_or(Obstacle::NoRoom)
    }

    /// Takes the member out of a chain that it needs least: one on a drained disk, in a shared
    /// rack, or on the fullest disk.
    pub(crate) fn take_spare(&mut self, chain: ChainId) -> Option<Location> {
        let members = self.members(chain);
        let spare = *members.iter().max_by_key(|at| {
            let crowding = self.crowding(chain, Some(**at), at.node, members.len() - 1);
            (!self.disks.contains_key(at), crowding, self.cost(**at, 1))
        })?;
        self.leave(chain, spare);
        Some(spare)
    }

    /// The move that improves the layout most. `need` is `None` for a chain that must not move.
    pub(crate) fn improvement(&self, need: &dyn Fn(ChainId) -> Option<Need>) -> Option<Shift> {
        let spread = self.crowded().find_map(|(chain, from)| {
            let present = self.crowding_for(chain, from, from.node);
            let is_better = |node| self.crowding_for(chain, from, node) < present;
            self.destination(chain, from, need(chain)?, is_better).ok()
        });
        spread.or_else(|| {
            let highest = self.disks.keys().filter_map(|at| self.cost(*at, 1)).max();
            let mut lowest: Vec<_> = self
                .disks
                .keys()
                .map(|at| (self.cost(*at, 0), *at))
                .collect();
            lowest.sort_unstable();
            let mut useful = lowest.into_iter().take_while(|(cost, _)| *cost < highest);
            useful.find_map(|(_, to)| self.fill(to, need))
        })
    }

    /// The best target to move to this disk.
    fn fill(&self, to: Location, need: &dyn Fn(ChainId) -> Option<Need>) -> Option<Shift> {
        let cost = self.cost(to, 0);
        let chains = self.chains.keys().copied().filter(|chain| {
            !self.uses(*chain, to.node) && need(*chain).is_some_and(|need| self.has_room(to, need))
        });
        let shifts = chains.flat_map(|chain| {
            let members = self.members(chain).iter();
            members.map(move |&from| Shift { chain, from, to })
        });
        let useful = shifts.filter(|Shift { chain, from, .. }| {
            let crowding = |node| self.crowding_for(*chain, *from, node);
            self.cost(*from, 1) > cost && crowding(to.node) <= crowding(from.node)
        });
        useful.min_by_key(|Shift { chain, from, .. }| {
            let shared = |node| self.shared(*chain, Some(*from), node);
            (
                Reverse(self.cost(*from, 1)),
                shared(to.node) - shared(from.node),
            )
        })
    }

    /// Returns the locations for `count` new chains of `replicas` targets each, head first.
    ///
    /// # Errors
    /// InvalidArgument for numbers out of range; Conflict when there are too few nodes.
    pub(crate) fn place(self, count: u32, replicas: u32) -> Result<Vec<Vec<Location>>, Status> {
        self.check_request(count, replicas)?;
        Ok(self.choose(count, replicas, 1))
    }

    /// Returns the locations for the members of `count` new groups with this code.
    ///
    /// # Errors
    /// As `place`.
    pub(crate) fn place_groups(self, count: u32, code: Code) -> Result<Vec<Vec<Location>>, Status> {
        let (width, nodes) = (
            u32::from(code.data) + u32::from(code.parity),
            self.nodes.len(),
        );
        if !code.is_valid() || !(1..=CREATED_MEMBERS_MAX / width).contains(&count) {
            let message = format!(
                "{count} groups with the code {code}: a code has 2 to 12 data shards and 1 to 4 parity shards, and a request creates 1 to {CREATED_MEMBERS_MAX} members"
            );
            return Err(Status::new(StatusCode::InvalidArgument, message));
        }
        if nodes < code.width() {
            let codes = [
                (2, 1),
                (2, 2),
                (3, 2),
                (4, 2),
                (6, 2),
                (6, 3),
                (8, 3),
                (10, 4),
            ]
            .map(|(data, parity)| Code { data, parity });
            let fitting = Vec::from_iter(
                codes
                    .iter()
                    .filter(|it| it.width() <= nodes)
                    .map(Code::to_string),
            );
            let message = format!(
                "the code {code} needs {width} alive storage nodes with a working disk that is not drained, there are {nodes}; {}",
                if fitting.is_empty() {
                    "the smallest code is 2+1".to_owned()
                } else {
                    format!("these codes fit: {}", fitting.join(", "))
                }
            );
            return Err(Status::new(StatusCode::Conflict, message));
        }
        Ok(self.choose(count, width, code.parity.into()))
    }

    fn choose(mut self, count: u32, replicas: u32, per_rack: usize) -> Vec<Vec<Location>> {
        let first = self.chains.keys().next_back().map_or(0, |last| last.0 + 1);
        let new: Vec<ChainId> = (first..first + count).map(ChainId).collect();
        self.per_rack
            .extend(new.iter().map(|chain| (*chain, per_rack)));
        let mut random = SmallRng::seed_from_u64(first.into());
        for chain in &new {
            for _ in 0..replicas {
                self.deal(*chain, replicas as usize, &mut random);
            }
        }
        // New chains are empty, so they fit on every disk that is not full.
        let empty = Need {
            bytes: 0,
            percent: 100,
        };
        while let Some(shift) = self.improvement(&|chain| (chain.0 >= first).then_some(empty)) {
            self.apply(shift, 0);
        }
        let mut idle = 0;
        for _ in 0..ATTEMPTS_MAX {
            let chains = [(); 2].map(|()| new[random.random_range(0..new.len())]);
            let members =
                chains.map(|chain| self.members(chain)[random.random_range(0..replicas as usize)]);
            idle = if self.exchange(chains, members) {
                0
            } else {
                idle + 1
            };
            if idle >= IDLE_PER_CHAIN * new.len() {
                break;
            }
        }
        let made = self
            .chains
            .split_off(&ChainId(first))
            .into_values()
            .collect();
        order::order(self.chains.values(), made, &mut random)
    }

    fn check_request(&self, count: u32, replicas: u32) -> Result<(), Status> {
        if !(1..=CREATED_MAX).contains(&count) || !(1..=REPLICAS_MAX).contains(&replicas) {
            let message = format!(
                "{count} chains of {replicas} targets: a request creates 1 to {CREATED_MAX} chains of 1 to {REPLICAS_MAX} targets"
            );
            return Err(Status::new(StatusCode::InvalidArgument, message));
        }
        if self.nodes.len() >= replicas as usize {
            return Ok(());
        }
        let nodes: Vec<String> = self.nodes.keys().map(NodeId::to_string).collect();
        let named = if nodes.is_empty() {
            "none".to_owned()
        } else {
            format!("node {}", nodes.join(", "))
        };
        let message = format!(
            "{replicas} replicas need {replicas} alive storage nodes with a working disk that is not drained, there are {} ({named}); \
             start more storage nodes or ask for fewer replicas",
            nodes.len(),
        );
        Err(Status::new(StatusCode::Conflict, message))
    }

    /// Adds a member to a new chain, on the node that has the fewest targets for its size.
    fn deal(&mut self, chain: ChainId, replicas: usize, random: &mut SmallRng) {
        let free = self
            .nodes
            .iter()
            .filter(|(node, _)| !self.uses(chain, **node));
        let best = free.min_by_key(|(node, load)| {
            let crowding = self.crowding(chain, None, **node, replicas);
            let shared = self.shared(chain, None, **node);
            (
                crowding,
                load.step(load.targets),
                shared,
                random.random::<u32>(),
            )
        });
        let disks = best.into_iter().flat_map(|(&node, _)| {
            let at = |disk| Location {
                node,
                disk: DiskIndex(disk),
            };
            self.disks.range(at(0)..=at(u8::MAX)).map(|(at, _)| at)
        });
        if let Some(at) = disks.min_by_key(|at| self.cost(**at, 0)).copied() {
            self.enter(chain, at);
        }
    }

    /// Exchanges members of two chains, unless that makes racks or pairs worse. Returns whether
    /// pairs became better.
    fn exchange(&mut self, [one, two]: [ChainId; 2], [a, b]: [Location; 2]) -> bool {
        let is_worse = |chain, old: Location, new: Location| {
            self.uses(chain, new.node)
                || self.crowding_for(chain, old, new.node) > self.crowding_for(chain, old, old.node)
        };
        if is_worse(one, a, b) || is_worse(two, b, a) {
            return false;
        }
        let count = |x, y| self.pairs.get(&pair(x, y)).copied().unwrap_or(0);
        let (mut grows, mut shrinks) = (0, 0);
        for (chain, other, old, new) in [(one, two, a, b), (two, one, b, a)] {
            // A node that is in both chains keeps its pairs.
            for node in self
                .others(chain, Some(old))
                .filter(|node| !self.uses(other, *node))
            {
                grows += count(new.node, node) + 1;
                shrinks += count(old.node, node);
            }
        }
        if grows <= shrinks {
            for (chain, from, to) in [(one, a, b), (two, b, a)] {
                self.apply(Shift { chain, from, to }, 0);
            }
        }
        grows < shrinks
    }
}

fn pair(one: NodeId, other: NodeId) -> (NodeId, NodeId) {
    (one.min(other), one.max(other))
}
