//! Where there is room for chunks of data sets, and where room has to be made
//! (protocol DS10 and DS11). This module does no I/O; `eviction` does.

use std::collections::{BTreeMap, BTreeSet};

use common::sync::Mutex;
use types::{
    data_set::{DataSet, DataSetUse},
    id::{ChainId, DiskIndex, InodeId, NodeId},
    routing::RoutingInfo,
    rpc::{mgmtd::ResyncReport, storage::DiskUse},
};

/// Chunks are stored while the disks of their chain are less full than this, in percent.
const FULL: u64 = 85;
/// Above this, the chunks of directories that are not in use are evicted.
const ENOUGH: u64 = 80;
/// From here on, ordinary files need the space, so any chunks are evicted until the disk is `FULL`.
const URGENT: u64 = 90;

/// The space that chunks of data sets may still take on each disk.
#[derive(Debug, Default)]
pub(crate) struct Space(Mutex<State>);

type DiskKey = (NodeId, DiskIndex);

#[derive(Clone, Debug, Default)]
struct State {
    /// With what this mover has stored since it has asked, and what resyncs are going to bring.
    disks: BTreeMap<DiskKey, DiskUse>,
    chains: BTreeMap<ChainId, Vec<DiskKey>>,
    sets: BTreeMap<InodeId, (DataSet, DataSetUse)>,
}

/// The bytes that a disk has above this percentage.
fn above(disk: &DiskUse, percent: u64) -> u64 {
    disk.used_bytes
        .saturating_sub(disk.capacity_bytes / 100 * percent)
}

/// The bytes that a data set at its own limit has above nine tenths of that.
fn above_limit((set, used): &(DataSet, DataSetUse)) -> u64 {
    let limit = set
        .options
        .limit_bytes
        .filter(|limit| used.stored_bytes >= *limit);
    limit.map_or(0, |limit| (used.stored_bytes - limit / 10 * 9).max(1))
}

impl State {
    fn has(&self, chain: ChainId, set: InodeId) -> bool {
        let disks = self.chains.get(&chain).into_iter().flatten();
        let fullest = disks
            .filter_map(|key| self.disks.get(key))
            .map(|disk| above(disk, FULL))
            .max();
        fullest == Some(0) && self.sets.get(&set).is_none_or(|set| above_limit(set) == 0)
    }
}

impl Space {
    /// Whether a chunk of this data set may be stored on this chain.
    pub(crate) fn has(&self, chain: ChainId, set: InodeId) -> bool {
        self.0.lock().has(chain, set)
    }

    /// Counts these bytes if a chunk of this data set may be stored on this chain. Returns whether
    /// it may.
    pub(crate) fn take(&self, chain: ChainId, set: InodeId, bytes: u64) -> bool {
        let state = &mut *self.0.lock();
        if !state.has(chain, set) {
            return false;
        }
        for key in &state.chains[&chain] {
            if let Some(disk) = state.disks.get_mut(key) {
                disk.used_bytes = disk.used_bytes.saturating_add(bytes);
            }
        }
        if let Some((_, used)) = state.sets.get_mut(&set) {
            used.stored_bytes = used.stored_bytes.saturating_add(bytes);
        }
        true
    }

    /// Takes what the storage nodes have said.
    pub(crate) fn note_disks(
        &self,
        map: &RoutingInfo,
        mut disks: BTreeMap<DiskKey, DiskUse>,
        resyncs: &[ResyncReport],
    ) {
        let disk_of = |target| {
            map.targets
                .get(&target)
                .map(|target| (target.node, target.disk))
        };
        for resync in resyncs {
            if let Some(disk) = disk_of(resync.target).and_then(|key| disks.get_mut(&key)) {
                let coming = resync.total_bytes.saturating_sub(resync.done_bytes);
                disk.used_bytes = disk.used_bytes.saturating_add(coming);
                // Some of them may be cached.
                disk.cached_bytes = disk.cached_bytes.saturating_add(coming);
            }
        }
        let chains = map.chains.values().map(|chain| {
            (
                chain.id,
                chain
                    .targets
                    .iter()
                    .filter_map(|target| disk_of(target.id))
                    .collect(),
            )
        });
        let mut state = self.0.lock();
        (state.disks, state.chains) = (disks, chains.collect());
    }

    pub(crate) fn note_sets(&self, sets: Vec<(DataSet, DataSetUse)>) {
        self.0.lock().sets = sets.into_iter().map(|set| (set.0.directory, set)).collect();
    }

    /// A data set as it was a moment ago.
    pub(crate) fn set(&self, id: InodeId) -> Option<DataSet> {
        self.0.lock().sets.get(&id).map(|(set, _)| set.clone())
    }

    /// How full the fullest disk is, in percent.
    pub(crate) fn fullest(&self) -> u64 {
        let percent =
            |disk: &DiskUse| disk.used_bytes.saturating_mul(100) / disk.capacity_bytes.max(1);
        self.0.lock().disks.values().map(percent).max().unwrap_or(0)
    }

    /// What should be evicted now.
    pub(crate) fn shortage(&self) -> Shortage {
        let state = self.0.lock();
        let short = state
            .disks
            .iter()
            .filter(|(_, disk)| disk.cached_bytes > 0 && above(disk, ENOUGH) > 0);
        let disks = short.map(|(key, disk)| {
            let urgent = if above(disk, URGENT) > 0 {
                above(disk, FULL)
            } else {
                0
            };
            (
                *key,
                Need {
                    unused: above(disk, ENOUGH),
                    urgent,
                },
            )
        });
        let sets = state
            .sets
            .iter()
            .map(|(id, set)| (*id, (set.0.options.keep, above_limit(set))));
        Shortage {
            disks: disks.collect(),
            chains: state.chains.clone(),
            sets: sets.collect(),
        }
    }
}

/// The bytes that a disk should lose: if they are not in use, and in any case.
#[derive(Clone, Copy, Debug)]
struct Need {
    unused: u64,
    urgent: u64,
}

/// What a chain holds of a file of a data set.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Cached {
    pub(crate) chain: ChainId,
    pub(crate) inode: InodeId,
    pub(crate) bytes: u64,
    /// `None` if the file does not exist any more.
    pub(crate) set: Option<InodeId>,
    /// When its directory was used last, in seconds since 1970.
    pub(crate) used_s: u64,
}

/// See `Space::shortage`.
#[derive(Debug)]
pub(crate) struct Shortage {
    disks: BTreeMap<DiskKey, Need>,
    chains: BTreeMap<ChainId, Vec<DiskKey>>,
    /// Whether a data set has `--keep`, and the bytes that it should lose because of its own limit.
    sets: BTreeMap<InodeId, (bool, u64)>,
}

impl Shortage {
    /// Whether ordinary files need space.
    pub(crate) fn is_urgent(&self) -> bool {
        self.disks.values().any(|need| need.urgent > 0)
    }

    /// The chains from which chunks should go first.
    pub(crate) fn chains(&self) -> BTreeSet<ChainId> {
        let is_urgent = self.is_urgent();
        let is_limited = !is_urgent && self.sets.values().any(|(_, bytes)| *bytes > 0);
        let is_short = |key| {
            self.disks
                .get(key)
                .is_some_and(|need| need.urgent > 0 || !is_urgent)
        };
        let chains = self
            .chains
            .iter()
            .filter(|(_, disks)| is_limited || disks.iter().any(is_short));
        chains.map(|(chain, _)| *chain).collect()
    }

    /// The files that go. A directory that was used after `unused_s` stays unless it is urgent: an
    /// epoch reads everything once, so eviction by last use alone would leave no hit for the next
    /// one.
    pub(crate) fn choose(mut self, mut files: Vec<Cached>, unused_s: u64) -> Vec<Cached> {
        let of_set = |sets: &BTreeMap<_, _>, file: &Cached| {
            file.set
                .and_then(|set| sets.get(&set).copied())
                .unwrap_or((false, 0))
        };
        files.sort_by_key(|file| (of_set(&self.sets, file).0, file.used_s, file.inode));
        files.retain(|file| {
            let ((keep, above_limit), is_unused) =
                (of_set(&self.sets, file), file.used_s <= unused_s);
            let disks = self.chains.get(&file.chain).into_iter().flatten();
            let mut needs = disks.clone().filter_map(|key| self.disks.get(key));
            let goes = needs.any(|need| need.urgent > 0 || need.unused > 0 && is_unused && !keep)
                || above_limit > 0 && is_unused;
            if goes {
                for key in disks {
                    if let Some(need) = self.disks.get_mut(key) {
                        need.unused = need.unused.saturating_sub(file.bytes);
                        need.urgent = need.urgent.saturating_sub(file.bytes);
                    }
                }
                if let Some((_, bytes)) = file.set.and_then(|set| self.sets.get_mut(&set)) {
                    *bytes = bytes.saturating_sub(file.bytes);
                }
            }
            goes
        });
        files
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Chain `i` has one replica, on node `i`, whose disk of 1000 bytes is full to this percentage.
    fn space(full: &[u64]) -> Space {
        let mut state = State::default();
        for (id, full) in (1..).zip(full) {
            let disk = DiskUse {
                disk: DiskIndex(0),
                capacity_bytes: 1000,
                used_bytes: full * 10,
                cached_bytes: 500,
            };
            state.disks.insert((NodeId(id), disk.disk), disk);
            state
                .chains
                .insert(ChainId(id), vec![(NodeId(id), disk.disk)]);
        }
        Space(Mutex::new(state))
    }

    #[test]
    fn chunks_are_stored_where_disks_have_space() {
        let (space, set) = (space(&[50, 86]), InodeId(7));
        // Nothing is known of the third one.
        assert_eq!(
            [1, 2, 3].map(|chain| space.has(ChainId(chain), set)),
            [true, false, false]
        );
        assert!(space.take(ChainId(1), set, 360) && !space.take(ChainId(1), set, 1));
    }

    #[test]
    fn the_directories_that_were_not_used_for_the_longest_time_make_space() {
        // Data set 1 has `--keep`. All that was used after second 100 is in use.
        let files = [(1, 1), (2, 200), (2, 9), (3, 5), (2, 150)];
        let files = Vec::from_iter((0..).zip(files).map(|(inode, (set, used_s))| Cached {
            chain: ChainId(1),
            inode: InodeId(inode),
            bytes: 20,
            set: Some(InodeId(set)),
            used_s,
        }));
        let chosen = |full: &[u64], above_limit| {
            let mut shortage = space(full).shortage();
            shortage.sets = [(InodeId(1), (true, 0)), (InodeId(2), (false, above_limit))].into();
            Vec::from_iter(
                shortage
                    .choose(files.clone(), 100)
                    .iter()
                    .map(|file| file.inode.0),
            )
        };
        assert!(chosen(&[80, 99], 0).is_empty());
        assert_eq!(chosen(&[82], 0), [3]);
        assert_eq!(chosen(&[90], 0), [3, 2]);
        assert_eq!(chosen(&[91], 0), [3, 2, 4]);
        assert_eq!(chosen(&[97], 0), [3, 2, 4, 1, 0]);
        assert_eq!(chosen(&[50], 100), [2]);
        assert_eq!(
            space(&[50, 85, 91]).shortage().chains(),
            [ChainId(3)].into()
        );
    }
}
