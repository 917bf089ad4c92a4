//! How much free space the disks and chains have, as the managers report it.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use common::{collect::CollectTree as _, env::Instant};
use types::{
    chunk::NEW_CHUNK_PERCENT,
    id::{ChainId, ChainTableId, DiskIndex, NodeId},
    routing::RoutingInfo,
    rpc::mgmtd::{DiskSpace, SpaceReply},
};

/// A disk is nearly full if it has less free space than one percent and this. It is what the
/// buffers of four clients hold.
const SPACE_MIN: u64 = 1 << 30;

/// The space of a chain: that of its fullest disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ChainSpace {
    pub(crate) free_bytes: u64,
    is_nearly_full: bool,
}

/// The bytes that new chunks can use on a disk.
pub(crate) fn of_disk(disk: &DiskSpace) -> u64 {
    let limit = disk.capacity_bytes / 100 * NEW_CHUNK_PERCENT;
    limit.saturating_sub(disk.used_bytes)
}

/// The free space of each chain whose disks are known.
pub(crate) fn of_chains(
    routing: &RoutingInfo,
    space: &SpaceReply,
) -> BTreeMap<ChainId, ChainSpace> {
    let disks = space.disks.iter().filter(|disk| disk.failure.is_none());
    let free: BTreeMap<(NodeId, DiskIndex), ChainSpace> = disks
        .map(|disk| {
            let free_bytes = of_disk(disk);
            // A small disk has at least a quarter of its space in use before it counts as nearly
            // full.
            let least = (disk.capacity_bytes / 100 + SPACE_MIN).min(disk.capacity_bytes / 4 * 3);
            let space = ChainSpace {
                free_bytes,
                is_nearly_full: free_bytes < least,
            };
            ((disk.node, disk.disk), space)
        })
        .collect_tree();
    let chains = routing.chains.values().filter_map(|chain| {
        let targets = chain.targets.iter();
        let targets = targets.filter_map(|target| routing.targets.get(&target.id));
        let spaces = targets.filter_map(|target| free.get(&(target.node, target.disk)));
        let fullest = spaces.copied().reduce(|one, other| ChainSpace {
            free_bytes: one.free_bytes.min(other.free_bytes),
            is_nearly_full: one.is_nearly_full || other.is_nearly_full,
        })?;
        Some((chain.id, fullest))
    });
    chains.collect()
}

/// The bytes that files can take which are striped over `stripe` of these chains. Each disk divides
/// its free space equally among them.
pub(crate) fn available(
    routing: &RoutingInfo,
    space: &SpaceReply,
    chains: &[ChainId],
    stripe: u32,
) -> u64 {
    let disks_of = |chain: &ChainId| -> Vec<(NodeId, DiskIndex)> {
        let targets = routing
            .chains
            .get(chain)
            .into_iter()
            .flat_map(|it| &it.targets);
        let targets = targets.filter_map(|target| routing.targets.get(&target.id));
        targets.map(|target| (target.node, target.disk)).collect()
    };
    let chains: Vec<_> = chains.iter().map(disks_of).collect();
    let mut targets = BTreeMap::new();
    for disk in chains.iter().flatten() {
        *targets.entry(*disk).or_insert(0) += 1;
    }
    let working = space.disks.iter().filter(|disk| disk.failure.is_none());
    let shares: BTreeMap<_, u64> = working
        .filter_map(|disk| {
            let id = (disk.node, disk.disk);
            Some((id, of_disk(disk) / targets.get(&id)?))
        })
        .collect_tree();
    let least = |disks: &Vec<_>| disks.iter().filter_map(|it| shares.get(it)).copied().min();
    striped(chains.iter().filter_map(least).collect(), stripe)
}

/// The bytes that files can take which are striped over `stripe` of the chains with these free
/// bytes. No chain takes more than its part of a stripe, so the others must have room for the rest.
fn striped(mut free: Vec<u64>, stripe: u32) -> u64 {
    free.sort_unstable();
    let stripe = free.len().min(stripe as usize) as u128;
    // The numbers come from the network, so the sum must not overflow.
    let mut others: u128 = free.iter().copied().map(u128::from).sum();
    let limits = (1..=stripe)
        .rev()
        .zip(free.iter().rev())
        .map(|(parts, largest)| {
            let limit = others * stripe / parts;
            others -= u128::from(*largest);
            limit
        });
    u64::try_from(limits.min().unwrap_or(0)).unwrap_or(u64::MAX)
}

/// The chains that may soon refuse new chunks, for `StatFsReply::full_chains`.
pub(crate) fn full_chains(routing: &RoutingInfo, space: &SpaceReply) -> Vec<ChainId> {
    let known = of_chains(routing, space).into_iter();
    let full = known.filter(|(_, space)| space.is_nearly_full);
    full.map(|(chain, _)| chain).collect()
}

/// The disks of a chain table.
#[derive(Debug)]
pub(crate) struct TableSpace<'a> {
    disks: Vec<&'a DiskSpace>,
    /// The space for 100 bytes of data.
    percent: u64,
}

impl<'a> TableSpace<'a> {
    pub(crate) fn of(map: &RoutingInfo, table: ChainTableId, space: &'a SpaceReply) -> Self {
        let chains = BTreeSet::from_iter(
            map.newest_table(table)
                .into_iter()
                .flat_map(|it| &it.chains),
        );
        let targets = Vec::from_iter(map.targets.values().filter(|it| chains.contains(&it.chain)));
        let used = BTreeSet::from_iter(targets.iter().map(|it| (it.node, it.disk)));
        let replicas = (targets.len() / chains.len().max(1)).max(1) as u64;
        Self {
            disks: space
                .disks
                .iter()
                .filter(|it| it.failure.is_none() && used.contains(&(it.node, it.disk)))
                .collect(),
            percent: map
                .code_of(table)
                .map_or(100 * replicas, |code| code.percent().max(1)),
        }
    }

    /// The data that puts so many bytes on each disk.
    fn data(&self, on_each: u64) -> u64 {
        on_each.saturating_mul(100 * self.disks.len() as u64) / self.percent
    }

    /// The data that has to go until no disk is above this percentage.
    pub(crate) fn excess(&self, percent: u64) -> u64 {
        let above = self.disks.iter().map(|it| {
            it.used_bytes
                .saturating_sub(it.capacity_bytes / 100 * percent)
        });
        self.data(above.max().unwrap_or(0))
    }

    /// The data that fits until a disk reaches this percentage. Any amount if no disk is known.
    pub(crate) fn room(&self, percent: u64) -> u64 {
        let below = self
            .disks
            .iter()
            .map(|it| (it.capacity_bytes / 100 * percent).saturating_sub(it.used_bytes));
        below.min().map_or(u64::MAX, |it| self.data(it))
    }

    /// The data that fills one percent of the disks.
    pub(crate) fn hundredth(&self) -> u64 {
        self.disks
            .iter()
            .map(|it| it.capacity_bytes / self.percent)
            .fold(0, u64::saturating_add)
    }
}

/// Bytes that were written or removed so lately that the reports of the disks may lack them.
#[derive(Debug, Default)]
pub(crate) struct Unreported(Vec<(Instant, u64)>);

impl Unreported {
    /// The collector and the reports of the storage nodes together need about this long.
    const DELAY: Duration = Duration::from_secs(8);

    pub(crate) fn add(&mut self, now: Instant, bytes: u64) {
        self.0.push((now + Self::DELAY, bytes));
    }

    pub(crate) fn sum(&mut self, now: Instant) -> u64 {
        self.0.retain(|(until, _)| *until > now);
        self.0.iter().map(|(_, bytes)| bytes).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_chain_stops_files_that_need_all_chains() {
        assert_eq!(striped(vec![10, 10, 10], 16), 30);
        assert_eq!(striped(vec![10, 0, 10], 3), 0);
        assert_eq!(striped(vec![10, 0, 10], 2), 20);
        assert_eq!(striped(vec![100, 1, 2], 2), 6);
        assert_eq!(striped(vec![u64::MAX; 3], 1), u64::MAX);
        assert_eq!(striped(Vec::new(), 16), 0);
    }
}
