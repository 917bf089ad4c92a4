//! Where there is room for chunks of data sets (protocol DS10 and DS11). Ordinary files need the rest.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use common::{
    env::Instant,
    sync::Mutex,
    worker::{Next, Worker},
};
use types::{
    data_set::{DataSet, DataSetState, DataSetUse},
    id::{ChainId, DiskIndex, InodeId, NodeId},
    routing::RoutingInfo,
    rpc::{
        meta::ListDataSets,
        mgmtd::{GetSpace, SpaceReply},
    },
    status::Status,
};

use crate::duty::Duty;

const LOOK_EVERY: Duration = Duration::from_secs(1);
/// Chunks are stored while the disks of their chain are less full than this, in percent.
const FULL: u64 = 85;
/// Above `FULL`, chunks are removed until the disks are less full than this.
const ENOUGH: u64 = 80;
/// From here on, ordinary files need the space of all data sets.
const URGENT: u64 = 92;
/// A data set that was used within this time is spared, unless it is urgent.
const IN_USE_S: u64 = 3600;
/// After this time, the nodes have reported what was stored and removed.
const REPORTED_AFTER: Duration = Duration::from_secs(5);
/// How long another data set is tried after one that made no room.
const TRY_AGAIN: Duration = Duration::from_secs(600);

/// See the module documentation.
#[derive(Debug, Default)]
pub(crate) struct Space(Mutex<State>);

type DiskKey = (NodeId, DiskIndex);

#[derive(Debug, Default)]
struct State {
    /// Used bytes and capacity, as the nodes have reported them.
    disks: BTreeMap<DiskKey, (u64, u64)>,
    /// The disks of the replicas that serve.
    chains: BTreeMap<ChainId, Vec<DiskKey>>,
    /// What this mover has stored and removed, which the nodes may not have reported yet.
    recent: Vec<(Instant, ChainId, i64)>,
    /// The sums of what was stored and of what was removed, for each disk.
    unreported: BTreeMap<DiskKey, (u64, u64)>,
    /// The data sets that have reached their own limit.
    full_sets: BTreeSet<InodeId>,
    /// When a data set was chosen to make room, and what it had stored then.
    chosen: BTreeMap<InodeId, (Instant, u64)>,
}

impl State {
    /// How full the fullest disk of a chain is at least and at most, in percent. `None`: nothing is known of it.
    fn full(&self, chain: ChainId) -> Option<(u64, u64)> {
        let disks = self.chains.get(&chain)?.iter();
        let full = disks.filter_map(|key| {
            let (used, capacity) = self.disks.get(key)?;
            let (stored, removed) = self.unreported.get(key).copied().unwrap_or_default();
            let percent = |used: u64| used.saturating_mul(100) / (*capacity).max(1);
            Some((
                percent(used.saturating_sub(removed)),
                percent(used.saturating_add(stored)),
            ))
        });
        full.reduce(|one, other| (one.0.max(other.0), one.1.max(other.1)))
    }

    /// How full the fullest disk is at least.
    fn fullest(&self) -> u64 {
        let full = self.chains.keys().filter_map(|chain| self.full(*chain));
        full.map(|(least, _)| least).max().unwrap_or_default()
    }

    fn add(&mut self, chain: ChainId, bytes: i64) {
        for disk in self.chains.get(&chain).into_iter().flatten() {
            let (stored, removed) = self.unreported.entry(*disk).or_default();
            match bytes < 0 {
                true => *removed += bytes.unsigned_abs(),
                false => *stored += bytes.unsigned_abs(),
            }
        }
    }
}

impl Space {
    /// Whether a chunk of this data set may be stored on this chain.
    pub(crate) fn has(&self, chain: ChainId, set: InodeId) -> bool {
        let state = self.0.lock();
        let full = state.full(chain);
        full.is_some_and(|(_, most)| most < FULL) && !state.full_sets.contains(&set)
    }

    fn note_space(&self, map: &RoutingInfo, space: &SpaceReply, now: Instant) {
        let disks = space.disks.iter().map(|disk| {
            let size = (disk.used_bytes, disk.capacity_bytes);
            ((disk.node, disk.disk), size)
        });
        let chains = map.chains.values().map(|chain| {
            let targets = chain
                .serving()
                .filter_map(|target| map.targets.get(&target));
            let disks = targets.map(|target| (target.node, target.disk));
            (chain.id, disks.collect())
        });
        let mut state = self.0.lock();
        state.disks = disks.collect();
        state.chains = chains.collect();
        state.unreported.clear();
        let mut recent = std::mem::take(&mut state.recent);
        recent.retain(|(at, ..)| now.saturating_duration_since(*at) < REPORTED_AFTER);
        for (_, chain, bytes) in &recent {
            state.add(*chain, *bytes);
        }
        state.recent = recent;
    }

    /// This mover has stored bytes on a chain, or has removed them if the number is negative.
    pub(crate) fn note_change(&self, chain: ChainId, bytes: i64, now: Instant) {
        let mut state = self.0.lock();
        state.recent.push((now, chain, bytes));
        state.add(chain, bytes);
    }

    fn note_sets(&self, sets: &[(DataSet, DataSetUse)]) {
        let full = sets.iter().filter(|(set, used)| {
            let limit = set.options.limit_bytes;
            limit.is_some_and(|limit| used.stored_bytes >= limit)
        });
        self.0.lock().full_sets = full.map(|(set, _)| set.directory).collect();
    }

    /// Whether chunks should be removed from this chain.
    pub(crate) fn is_short(&self, chain: ChainId) -> bool {
        let full = self.0.lock().full(chain);
        full.is_some_and(|(least, _)| least >= ENOUGH)
    }

    /// Whether the removal of chunks can end.
    pub(crate) fn is_enough(&self) -> bool {
        self.0.lock().fullest() < ENOUGH
    }

    /// The data set that loses chunks now, if there is too little space: the one that was not used for the longest time.
    pub(crate) fn choose<'a>(
        &self,
        sets: &'a [(DataSet, DataSetUse)],
        now: Instant,
        now_s: u64,
    ) -> Option<&'a DataSet> {
        let mut state = self.0.lock();
        // One that has made room can be chosen again, also when it has grown since.
        state.chosen.retain(|directory, (_, stored)| {
            let mut sets = sets.iter();
            sets.any(|(set, used)| set.directory == *directory && used.stored_bytes >= *stored)
        });
        let full = state.fullest();
        if full < FULL {
            return None;
        }
        let is_spared =
            |set: &DataSet, used: &DataSetUse| set.options.keep || used.used_s + IN_USE_S > now_s;
        // Its bucket may not answer, or its chunks are on other disks.
        let made_no_room = |(set, _): &&(DataSet, DataSetUse)| {
            let chosen = state.chosen.get(&set.directory);
            chosen.is_some_and(|(at, _)| now.saturating_duration_since(*at) < TRY_AGAIN)
        };
        let with_chunks = sets
            .iter()
            .filter(|(set, used)| used.stored_bytes > 0 && set.state == DataSetState::Ready)
            .filter(|found| !made_no_room(found));
        let candidates = with_chunks.filter(|(set, used)| full >= URGENT || !is_spared(set, used));
        let first = candidates.min_by_key(|(set, used)| (set.options.keep, used.used_s));
        let (set, used) = first?;
        state.chosen.insert(set.directory, (now, used.stored_bytes));
        Some(set)
    }
}

/// Looks how full the disks and the data sets are.
pub(crate) struct SpaceLooks {
    pub(crate) duty: Duty,
    pub(crate) space: Arc<Space>,
}

impl SpaceLooks {
    async fn look(&self) -> Result<(), Status> {
        let client = &self.duty.client;
        let deadline = client.env.now() + LOOK_EVERY;
        let found = client.mgmtd.call::<GetSpace>(&(), deadline).await?;
        let map = client.routing.current();
        self.space.note_space(&map, &found, client.env.now());
        let sets = self.duty.ask::<ListDataSets>(&()).await?;
        self.space.note_sets(&sets);
        Ok(())
    }
}

impl Worker for SpaceLooks {
    fn name(&self) -> &'static str {
        "space"
    }

    async fn step(&mut self) -> Next {
        if let Err(status) = self.look().await {
            tracing::debug!(%status, "cannot ask how full the disks are");
        }
        Next::Wait(LOOK_EVERY)
    }

    fn status(&self) -> String {
        let full = self.space.0.lock().fullest();
        format!("the fullest disk has {full} % of its space in use")
    }
}

#[cfg(test)]
mod tests {
    use common::env::Env;
    use types::{
        chain::{Chain, ChainTarget},
        data_set::{DataSetOptions, Listing},
        extension::Extensions,
        id::TargetId,
        rpc::mgmtd::DiskSpace,
        target::{PublicState, Target},
        version::ChainVersion,
    };

    use super::*;

    /// Chain `i` has one replica, on node `i`, whose disk is full to this percentage.
    fn space(full: &[u64]) -> Space {
        let (mut map, mut reply) = (RoutingInfo::default(), SpaceReply::default());
        for (id, full) in (1..).zip(full) {
            let target = Target {
                id: TargetId(id.into()),
                node: NodeId(id),
                disk: DiskIndex(0),
                chain: ChainId(id),
                opened_on: None,
            };
            let chain = Chain {
                id: ChainId(id),
                version: ChainVersion(1),
                targets: vec![ChainTarget {
                    id: target.id,
                    state: PublicState::Serving,
                }],
                preferred: vec![target.id],
                extensions: Extensions::NONE,
            };
            map.targets.insert(target.id, target);
            map.chains.insert(chain.id, chain);
            reply.disks.push(DiskSpace {
                times: types::rpc::mgmtd::DiskTimes::default(),
                node: NodeId(id),
                disk: DiskIndex(0),
                capacity_bytes: 1000,
                used_bytes: full * 10,
                failure: None,
            });
        }
        let space = Space::default();
        space.note_space(&map, &reply, Env::real().now());
        space
    }

    fn set(id: u64, keep: bool, used_s: u64) -> (DataSet, DataSetUse) {
        let set = DataSet {
            directory: InodeId(id),
            parent: InodeId(1),
            path: format!("/{id}"),
            source: "s3://lake/".to_owned(),
            options: DataSetOptions {
                uid: 0,
                gid: 0,
                mode: 0o444,
                chunk_size: 4 << 20,
                table: None,
                limit_bytes: Some(100),
                refresh_s: None,
                keep,
            },
            state: DataSetState::Ready,
            is_named: true,
            files: 1,
            bytes: 1,
            listing: Listing::default(),
            work: None,
            failure: None,
        };
        let used = DataSetUse {
            stored_bytes: 99,
            used_s,
            ..DataSetUse::default()
        };
        (set, used)
    }

    #[test]
    fn chunks_are_stored_where_disks_and_the_data_set_have_room() {
        let space = space(&[50, 85]);
        let mut sets = [set(7, false, 0), set(8, false, 0)];
        sets[1].1.stored_bytes = 100;
        space.note_sets(&sets);
        let has = |chain, set| space.has(ChainId(chain), InodeId(set));
        assert_eq!([has(1, 7), has(2, 7), has(1, 8)], [true, false, false]);
        // Nothing is known of it.
        assert!(!has(3, 7));
        // What this mover has done counts before the nodes report it.
        let now = Env::real().now();
        space.note_change(ChainId(1), 350, now);
        space.note_change(ChainId(2), -60, now);
        assert!(!space.has(ChainId(1), InodeId(7)));
        assert!(!space.is_short(ChainId(2)));
    }

    #[test]
    fn the_data_set_that_was_not_used_for_the_longest_time_makes_room() {
        let (now, now_s) = (Env::real().now(), 100_000);
        let sets = [
            set(1, true, 1),
            set(2, false, 9),
            set(3, false, 5),
            set(4, false, now_s),
        ];
        let chosen = |space: &Space, sets, now| {
            let chosen = space.choose(sets, now, now_s);
            chosen.map(|set: &DataSet| set.directory.0)
        };
        assert_eq!(chosen(&space(&[84]), &sets, now), None);
        let full = space(&[70, 85]);
        // Each of them makes no room, so the next one is tried.
        let tried = [(); 3].map(|()| chosen(&full, &sets, now));
        assert_eq!(tried, [Some(3), Some(2), None]);
        assert_eq!(chosen(&full, &sets, now + TRY_AGAIN), Some(3));
        let mut smaller = sets.clone();
        smaller[2].1.stored_bytes = 9;
        assert_eq!(chosen(&full, &smaller, now + TRY_AGAIN), Some(3));
        let spared = [sets[0].clone(), sets[3].clone()];
        assert_eq!(chosen(&space(&[91]), &spared, now), None);
        assert_eq!(chosen(&space(&[92]), &spared, now), Some(4));
        assert!(!full.is_enough() && space(&[79]).is_enough());
        let short = [1, 2].map(|chain| full.is_short(ChainId(chain)));
        assert_eq!(short, [false, true]);
    }
}
