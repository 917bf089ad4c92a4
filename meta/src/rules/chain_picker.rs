//! Chooses the chains of new files.
//!
//! Files start at all positions of the chain table in turn, so that small files spread evenly. A
//! random seed orders the stripe of each file, so that files which are written at the same time do
//! not load the same chains one after the other. Chains that accept no writes or have little space
//! are avoided where possible (protocol P2).

use std::{
    collections::BTreeSet,
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
};

use common::{collect::CollectTree as _, sync::Mutex};
use types::{
    chain::ChainTable,
    id::{ChainId, ChainTableId},
    layout::{Layout, RareLayout, STRIPE_SIZE_MAX, permutation},
    rare::Rare,
    routing::RoutingInfo,
    rpc::{meta::LayoutWish, mgmtd::SpaceReply},
};

use super::free_space;

/// How many other positions are considered when the next one is flawed.
const CANDIDATES: usize = 16;
/// Each is from another part of the table. `permutation` shuffles up to so many.
const PARTS_MAX: u32 = 64;
/// How many chains of a file are judged. Wider files are rare, and include good and bad chains
/// anyway.
const JUDGED_CHAINS: usize = 16;

/// The table of new files whose directory has no layout.
pub const DEFAULT_TABLE: ChainTableId = ChainTableId(1);

type ShortOfSpace = BTreeSet<(ChainTableId, ChainId)>;

/// Creates the layouts of new files.
#[derive(Debug)]
pub struct ChainPicker {
    chunk_size: u32,
    stripe_size: u32,
    next_base: AtomicU32,
    /// Chains with less than half of the free space that the chains of a table have on average.
    short_of_space: Mutex<Arc<ShortOfSpace>>,
}

impl ChainPicker {
    /// New files get chunks of this size and a stripe of this many chains, or of all chains if
    /// there are fewer.
    pub fn new(chunk_size: u32, stripe_size: u32, first_base: u32) -> Self {
        Self {
            chunk_size,
            stripe_size,
            next_base: AtomicU32::new(first_base),
            short_of_space: Mutex::default(),
        }
    }

    /// The bytes that new files can take if their directory has no layout.
    pub(crate) fn available(&self, routing: &RoutingInfo, space: &SpaceReply) -> u64 {
        let newest = routing
            .tables
            .values()
            .rfind(|table| table.id == DEFAULT_TABLE);
        let chains = newest.map_or(&[][..], |table| &table.chains);
        free_space::available(routing, space, chains, self.stripe_size)
    }

    /// Stores how full the disks are. Returns how many chains have little space.
    pub fn note_space(&self, routing: &RoutingInfo, space: &SpaceReply) -> usize {
        let short_of_space = short_of_space(routing, space);
        let count = short_of_space.len();
        *self.short_of_space.lock() = Arc::new(short_of_space);
        count
    }

    /// The next of `count` positions. The step is at least the stripe, so that files which are made
    /// in a row share no chain. It is coprime to `count`, so all are reached (protocol GW10).
    fn next_base(&self, stripe_size: u32, count: u32) -> Option<u32> {
        fn common_divisor(a: u32, b: u32) -> u32 {
            a.checked_rem(b).map_or(a, |rest| common_divisor(b, rest))
        }
        let step = (stripe_size..=count + 1).find(|step| common_divisor(count, *step) == 1)?;
        let number = u64::from(self.next_base.fetch_add(1, Ordering::Relaxed));
        (number * u64::from(step))
            .checked_rem(count.into())?
            .try_into()
            .ok()
    }

    /// A layout for a new file on the newest version of its table. Values of `inherited` take
    /// precedence over the configured ones. `None` when the table is missing, empty or coded.
    pub fn pick(
        &self,
        routing: &RoutingInfo,
        inherited: Option<&Layout>,
        seed: u64,
    ) -> Option<Layout> {
        let table = inherited.map_or(DEFAULT_TABLE, |layout| layout.table);
        let table = routing
            .newest_table(table)
            .filter(|it| routing.code_of(it.id).is_none())?;
        let count = u32::try_from(table.chains.len()).ok().filter(|n| *n > 0)?;
        let wanted = inherited.map_or(self.stripe_size, |layout| layout.stripe_size);
        let stripe_size = wanted.clamp(1, count.min(STRIPE_SIZE_MAX));
        let next = self.next_base(stripe_size, count)?;
        let judge = Judge {
            routing,
            short_of_space: self.short_of_space.lock().clone(),
            table,
            shifts: permutation(seed, stripe_size),
        };
        Some(Layout {
            table: table.id,
            table_version: table.version,
            chunk_size: inherited.map_or(self.chunk_size, |layout| layout.chunk_size),
            stripe_size,
            base: judge.best_base(next, count, seed),
            seed,
            rare: Rare::NONE,
        })
    }

    /// The layout of a coded layer with this length, on neighbouring groups that are complete
    /// (protocol EC7). Those with little space are avoided. `None` if there is no such group.
    pub fn pick_coded(
        &self,
        routing: &RoutingInfo,
        table: ChainTableId,
        chunk_size: u32,
        length: u64,
        seed: u64,
    ) -> Option<Layout> {
        let (code, table) = (routing.code_of(table)?, routing.newest_table(table)?);
        let (coding, short_of_space) = (
            code.coding(length, chunk_size),
            self.short_of_space.lock().clone(),
        );
        let judge = Judge {
            routing,
            short_of_space,
            table,
            shifts: Vec::new(),
        };
        let count = u32::try_from(table.chains.len() / code.width()).ok()?;
        let flaw = |group: u32| {
            let first = (group % count) as usize * code.width();
            (first..first + code.width())
                .map(|it| judge.flaw_of(it))
                .max()
                .unwrap_or(0)
        };
        let wanted = self.stripe_size.min(coding.stripes()).min(count);
        let first = self.next_base(wanted, count)?;
        let (base, stripe_size) = [0, 1].into_iter().find_map(|allowed| {
            let base = (first..first + count).find(|it| flaw(*it) <= allowed)?;
            let end = (base..base + wanted)
                .take_while(|it| flaw(*it) <= allowed)
                .last()?;
            Some((base % count, end + 1 - base))
        })?;
        let mut rare = Rare::<RareLayout>::NONE;
        rare.edit().coding = Some(coding);
        Some(Layout {
            table: table.id,
            table_version: table.version,
            chunk_size,
            stripe_size,
            base,
            seed,
            rare,
        })
    }

    /// The layout that a directory passes on to new files: the values of `wish`, else those of
    /// `before`, else the configured ones. `None` when there is no such table, or it is coded.
    pub fn of_directory(
        &self,
        routing: &RoutingInfo,
        before: Option<&Layout>,
        wish: &LayoutWish,
    ) -> Option<Layout> {
        let table = wish.table.or(before.map(|before| before.table));
        let table = routing
            .newest_table(table.unwrap_or(DEFAULT_TABLE))
            .filter(|it| routing.code_of(it.id).is_none())?;
        let chunk_size = wish.chunk_size.or(before.map(|before| before.chunk_size));
        let stripe_size = wish.stripe_size.or(before.map(|before| before.stripe_size));
        Some(Layout {
            table: table.id,
            table_version: table.version,
            chunk_size: chunk_size.unwrap_or(self.chunk_size),
            stripe_size: stripe_size.unwrap_or(self.stripe_size),
            // Each file gets its own values.
            base: 0,
            seed: 0,
            rare: Rare::NONE,
        })
    }
}

/// Compares positions for a new file.
struct Judge<'a> {
    routing: &'a RoutingInfo,
    short_of_space: Arc<ShortOfSpace>,
    table: &'a ChainTable,
    /// The positions of the file's chunks relative to its base.
    shifts: Vec<u32>,
}

impl Judge<'_> {
    /// Returns `next`, or another position with fewer flaws. The candidates are drawn at random,
    /// because the neighbours of a bad position are often bad as well.
    fn best_base(&self, next: u32, count: u32, seed: u64) -> u32 {
        let mut best = (self.flaws(next), next);
        if best.0 > 0 {
            let parts = count.min(PARTS_MAX);
            for part in permutation(!seed, parts).into_iter().take(CANDIDATES) {
                let (first, end) = (part * count / parts, (part + 1) * count / parts);
                let base = first + u32::try_from(seed % u64::from(end - first)).unwrap_or(0);
                let flaws = self.flaws(base);
                if flaws < best.0 {
                    best = (flaws, base);
                }
            }
        }
        best.1
    }

    /// Rates the chains of a file that starts at `base`; 0 is the best. The first chain counts
    /// most, because most files are small.
    fn flaws(&self, base: u32) -> usize {
        let judged = self.shifts.iter().take(JUDGED_CHAINS);
        let mut flaws = judged.map(|shift| self.flaw_of(base as usize + *shift as usize));
        let first = flaws.next().unwrap_or(0);
        first * 2 * JUDGED_CHAINS + flaws.sum::<usize>()
    }

    fn flaw_of(&self, position: usize) -> usize {
        let chains = &self.table.chains;
        let id = chains.get(position % chains.len().max(1));
        match id.and_then(|id| self.routing.chains.get(id)) {
            // A chain without a head accepts no writes.
            Some(chain) if chain.head().is_some() => {
                usize::from(self.short_of_space.contains(&(self.table.id, chain.id)))
            }
            _ => 2,
        }
    }
}

fn short_of_space(routing: &RoutingInfo, space: &SpaceReply) -> ShortOfSpace {
    let free = free_space::of_chains(routing, space);
    // Chains whose disks are unknown are left out.
    let free_of = |id: &ChainId| Some((*id, u128::from(free.get(id)?.free_bytes)));
    let mut short_of_space = ShortOfSpace::new();
    let tables: BTreeSet<_> = routing
        .tables
        .keys()
        .map(|(table, _version)| *table)
        .collect_tree();
    for table in tables
        .into_iter()
        .filter_map(|table| routing.newest_table(table))
    {
        let free: Vec<_> = table.chains.iter().filter_map(free_of).collect();
        let all: u128 = free.iter().map(|(_chain, bytes)| bytes).sum();
        let average = all / free.len().max(1) as u128;
        let short = free
            .into_iter()
            .filter(|(_chain, bytes)| *bytes < average / 2);
        short_of_space.extend(short.map(|(chain, _bytes)| (table.id, chain)));
    }
    short_of_space
}

/// Whether a layout from a client can be used: its numbers are valid and its table exists and has
/// replicas.
pub fn is_usable(routing: &RoutingInfo, layout: &Layout) -> bool {
    let table = routing.tables.get(&(layout.table, layout.table_version));
    layout.is_valid()
        && !layout.is_coded()
        && routing.code_of(layout.table).is_none()
        && table.is_some_and(|table| {
            let count = table.chains.len();
            layout.stripe_size as usize <= count && (layout.base as usize) < count
        })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use types::{
        chain::{Chain, ChainTarget},
        id::{DiskIndex, NodeId, TargetId},
        rpc::mgmtd::DiskSpace,
        target::{PublicState, Target},
        version::{ChainTableVersion, ChainVersion},
    };

    use super::*;

    /// A chain table. `chains` has the number of chains of each version. Chain `i` has target `i`
    /// on node `i`.
    fn routing(chains: &[u32]) -> RoutingInfo {
        let mut tables = BTreeMap::new();
        for version in 1..=chains.len() {
            let version = u32::try_from(version).unwrap();
            let table = ChainTable {
                id: DEFAULT_TABLE,
                version: ChainTableVersion(version),
                chains: (1..=chains[version as usize - 1]).map(ChainId).collect(),
            };
            tables.insert((table.id, table.version), table);
        }
        let mut routing = RoutingInfo {
            tables,
            ..RoutingInfo::default()
        };
        for id in 1..=chains.iter().copied().max().unwrap_or(0) {
            let target = Target {
                id: TargetId(id.into()),
                node: NodeId(id),
                disk: DiskIndex(0),
                chain: ChainId(id),
                opened_on: None,
            };
            let chain = Chain {
                id: target.chain,
                version: ChainVersion(1),
                targets: vec![ChainTarget {
                    id: target.id,
                    state: PublicState::Serving,
                }],
                preferred: vec![target.id],
                rare: Rare::NONE,
            };
            routing.targets.insert(target.id, target);
            routing.chains.insert(chain.id, chain);
        }
        routing
    }

    /// Nodes with disks of 100 bytes; `free` has the free bytes of each.
    fn space(free: &[u64]) -> SpaceReply {
        let disks = (1..).zip(free).map(|(node, free)| DiskSpace {
            times: types::rpc::mgmtd::DiskTimes::default(),
            node: NodeId(node),
            disk: DiskIndex(0),
            capacity_bytes: 100,
            used_bytes: 100 - free,
            failure: None,
        });
        SpaceReply {
            disks: disks.collect(),
            ..SpaceReply::default()
        }
    }

    /// The first chains of the next files.
    fn first_chains(picker: &ChainPicker, routing: &RoutingInfo, files: u64) -> Vec<u32> {
        let layouts = (0..files).map(|seed| picker.pick(routing, None, seed).unwrap());
        let chains = layouts.map(|layout| layout.chain_of(routing, 0).unwrap().id.0);
        chains.collect()
    }

    #[test]
    fn new_files_avoid_chains_without_space_or_head() {
        let picker = ChainPicker::new(1 << 20, 1, 0);
        let mut routing = routing(&[4]);
        assert_eq!(first_chains(&picker, &routing, 5), [1, 2, 3, 4, 1]);
        assert_eq!(picker.note_space(&routing, &space(&[50, 10, 50, 50])), 1);
        assert!(!first_chains(&picker, &routing, 40).contains(&2));
        // A wide file includes all chains, but starts on a good one.
        let wide = ChainPicker::new(1 << 20, 16, 0);
        wide.note_space(&routing, &space(&[50, 10, 50, 50]));
        assert!(!first_chains(&wide, &routing, 40).contains(&2));
        // A chain with little space is better than one that accepts no writes.
        let chain = routing.chains.get_mut(&ChainId(1)).unwrap();
        chain.targets[0].state = PublicState::LastServing;
        for id in [3, 4] {
            routing.chains.remove(&ChainId(id));
        }
        assert_eq!(first_chains(&picker, &routing, 3), [2, 2, 2]);
    }

    #[test]
    fn files_start_in_turn_when_all_chains_are_equal() {
        let picker = ChainPicker::new(1 << 20, 1, 0);
        let mut routing = routing(&[4]);
        assert_eq!(picker.note_space(&routing, &space(&[3, 3, 3, 3])), 0);
        assert_eq!(picker.note_space(&routing, &SpaceReply::default()), 0);
        for chain in routing.chains.values_mut() {
            chain.targets[0].state = PublicState::Offline;
        }
        assert_eq!(first_chains(&picker, &routing, 5), [1, 2, 3, 4, 1]);
    }

    #[test]
    fn files_spread_evenly_over_chains_added_by_an_expansion() {
        const OLD: u32 = 100;
        let routing = routing(&[2 * OLD]);
        let free: Vec<_> = (0..2 * OLD)
            .map(|i| if i < OLD { 1 } else { 100 })
            .collect();
        let picker = ChainPicker::new(1 << 20, 1, 0);
        assert_eq!(picker.note_space(&routing, &space(&free)), OLD as usize);
        let mut files = BTreeMap::new();
        for chain in first_chains(&picker, &routing, 10_000) {
            *files.entry(chain).or_insert(0) += 1;
        }
        let on_old: u32 = files.range(..=OLD).map(|(_chain, count)| count).sum();
        assert!(on_old < 10, "{on_old}");
        let on_new = files.range(OLD + 1..);
        assert!(
            on_new
                .clone()
                .all(|(_chain, count)| (50..200).contains(count)),
            "{files:?}"
        );
        assert_eq!(on_new.count(), OLD as usize);
    }

    #[test]
    fn the_chains_of_a_table_are_compared_with_each_other() {
        let mut routing = routing(&[4]);
        let small = ChainTable {
            id: ChainTableId(2),
            version: ChainTableVersion(1),
            chains: vec![ChainId(1), ChainId(2)],
        };
        routing.tables.insert((small.id, small.version), small);
        let table = routing.tables.values_mut().next().unwrap();
        table.chains = vec![ChainId(3), ChainId(4)];
        let picker = ChainPicker::new(1 << 20, 1, 0);
        assert_eq!(picker.note_space(&routing, &space(&[5, 5, 90, 90])), 0);
    }

    #[test]
    fn files_start_in_turn_on_the_newest_table() {
        let picker = ChainPicker::new(1 << 20, 16, 2);
        let routing = routing(&[1, 3]);
        let layouts: Vec<_> = (0..4)
            .map(|seed| picker.pick(&routing, None, seed).unwrap())
            .collect();
        let bases: Vec<_> = layouts.iter().map(|layout| layout.base).collect();
        assert_eq!(bases, [2, 0, 1, 2]);
        for layout in &layouts {
            assert_eq!(layout.table_version, ChainTableVersion(2));
            assert_eq!((layout.stripe_size, layout.chunk_size), (3, 1 << 20));
            assert!(is_usable(&routing, layout));
        }
    }

    #[test]
    fn a_directory_keeps_values_that_are_not_changed() {
        let (picker, routing) = (ChainPicker::new(1 << 20, 16, 0), routing(&[3]));
        let mut wish = LayoutWish {
            stripe_size: Some(2),
            ..LayoutWish::default()
        };
        let first = picker.of_directory(&routing, None, &wish).unwrap();
        assert_eq!((first.chunk_size, first.stripe_size), (1 << 20, 2));
        wish = LayoutWish {
            chunk_size: Some(64 << 10),
            ..LayoutWish::default()
        };
        let second = picker.of_directory(&routing, Some(&first), &wish).unwrap();
        assert_eq!((second.chunk_size, second.stripe_size), (64 << 10, 2));
        wish.table = Some(ChainTableId(9));
        assert_eq!(picker.of_directory(&routing, Some(&first), &wish), None);
    }

    #[test]
    fn without_chains_there_is_no_layout() {
        let picker = ChainPicker::new(1 << 20, 16, 0);
        assert_eq!(picker.pick(&routing(&[]), None, 0), None);
        assert_eq!(picker.pick(&routing(&[0]), None, 0), None);
    }

    #[test]
    fn a_layout_from_outside_must_fit_its_table() {
        let routing = routing(&[3]);
        let picker = ChainPicker::new(1 << 20, 2, 0);
        let good = picker.pick(&routing, None, 9).unwrap();
        let inherited = picker.pick(&routing, Some(&good), 10).unwrap();
        assert_eq!(inherited.stripe_size, 2);
        let mut bad = good.clone();
        bad.stripe_size = 4;
        assert!(!is_usable(&routing, &bad));
        bad = good.clone();
        bad.table_version = ChainTableVersion(9);
        assert!(!is_usable(&routing, &bad));
        bad = good;
        bad.chunk_size = 3;
        assert!(!is_usable(&routing, &bad));
    }

    #[test]
    fn files_in_a_row_share_no_chain_and_begin_at_each_one() {
        for count in [960, 9600] {
            let picker = ChainPicker::new(1 << 20, 16, 7);
            let bases = Vec::from_iter((0..count).map(|_| picker.next_base(16, count).unwrap()));
            let chains = bases[..20]
                .iter()
                .flat_map(|base| (*base..base + 16).map(|it| it % count));
            assert_eq!(BTreeSet::from_iter(chains).len(), 20 * 16);
            assert_eq!(BTreeSet::from_iter(bases).len(), count as usize);
        }
    }
}
