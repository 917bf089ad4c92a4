//! Looks how full the disks are, and makes room (protocol DS10 and DS11). One mover does that for
//! all, and needs no bucket for it.
//!
//! The chains say which files of data sets they hold, and the metadata servers say when their
//! directories were used. A large cache is looked at in samples, so the order of the eviction is
//! exact only within each of them.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use common::{
    env::Instant,
    worker::{Next, Worker},
};
use futures::{StreamExt as _, future::join_all, stream};
use types::{
    chunk::ChunkId,
    id::{ChainId, InodeId, NodeId, ROOT_INODE},
    node::{NodeKind, NodeStatus},
    rpc::{
        meta::{DescribeObjects, LISTED_MAX, ListDataSets},
        mgmtd::GetSpace,
        storage::DiskUse,
    },
    status::Status,
    target::PublicState,
};

use crate::{
    duty::Duty,
    space::{Cached, Shortage, Space},
    uses::Uses,
};

const LOOK_EVERY: Duration = Duration::from_secs(1);
/// How often it is looked while programs fill the disks, and for how long after the last urgent
/// eviction.
const HURRY: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(5));
/// The longest pause after a sample in which everything was in use.
const SAMPLE_PAUSE: Duration = Duration::from_secs(10);
/// A sample ends when it has this many files.
const SAMPLE: usize = 8192;
/// Chains that are asked at the same time, and files that are evicted at the same time.
const AT_ONCE: usize = 32;
/// How long a chain may take to answer.
const CHAIN_LIMIT: Duration = Duration::from_secs(3);
/// The first chunk that a data set can have.
const FIRST: ChunkId = ChunkId {
    inode: InodeId(InodeId::CACHED),
    index: 0,
};

/// The worker.
pub(crate) struct Evictor {
    duty: Duty,
    space: Arc<Space>,
    uses: Arc<Uses>,
    /// See `MoverConfig::evict_after_s`.
    after_s: u64,
    /// Where the next sample begins: the chain, and the chunk on each chain.
    next: (ChainId, BTreeMap<ChainId, ChunkId>),
    disks: BTreeMap<NodeId, Vec<DiskUse>>,
    paused_until: Instant,
    hurries_until: Instant,
}

impl Worker for Evictor {
    fn name(&self) -> &'static str {
        "space"
    }

    async fn step(&mut self) -> Next {
        let env = self.duty.client.env.clone();
        if let Err(status) = self.look().await {
            tracing::debug!(%status, "cannot ask how full the disks are");
        }
        let shortage = self.space.shortage();
        if shortage.is_urgent() {
            self.hurries_until = env.now() + HURRY.1;
        }
        if self.duty.has(ROOT_INODE) && (shortage.is_urgent() || env.now() >= self.paused_until) {
            match self.make_space(shortage).await {
                Ok(true) => return Next::Again,
                Ok(false) => {
                    self.paused_until =
                        env.now() + SAMPLE_PAUSE.min(Duration::from_secs(self.after_s) / 4)
                }
                Err(status) => tracing::info!(%status, "cannot make room"),
            }
        }
        Next::Wait(if env.now() < self.hurries_until {
            HURRY.0
        } else {
            LOOK_EVERY
        })
    }

    fn status(&self) -> String {
        format!(
            "the fullest disk has {} % of its space in use",
            self.space.fullest()
        )
    }
}

impl Evictor {
    pub(crate) fn new(duty: &Duty, space: &Arc<Space>, uses: &Arc<Uses>, after_s: u64) -> Self {
        let now = duty.client.env.now();
        Self {
            duty: duty.clone(),
            space: space.clone(),
            uses: uses.clone(),
            after_s,
            next: Default::default(),
            disks: BTreeMap::new(),
            paused_until: now,
            hurries_until: now,
        }
    }

    async fn look(&mut self) -> Result<(), Status> {
        let client = &self.duty.client;
        let (map, deadline) = (client.routing.current(), client.env.now() + LOOK_EVERY);
        let storage = &client.storage.until(deadline);
        let nodes = map
            .nodes
            .values()
            .filter(|node| node.kind == NodeKind::Storage && node.status == NodeStatus::Alive);
        let disks =
            join_all(nodes.map(|node| async move { (node.id, storage.disk_use(node).await) }));
        let resyncs = async {
            let mut targets = map.chains.values().flat_map(|chain| &chain.targets);
            if targets.any(|target| target.state == PublicState::Syncing) {
                client
                    .mgmtd
                    .call::<GetSpace>(&(), deadline)
                    .await
                    .map(|it| it.resyncs)
                    .unwrap_or_default()
            } else {
                Vec::new()
            }
        };
        let (disks, resyncs) = tokio::join!(disks, resyncs);
        // For a node that is late, its last answer counts.
        let mut before = std::mem::take(&mut self.disks);
        self.disks.extend(
            disks
                .into_iter()
                .filter_map(|(node, disks)| Some((node, disks.ok().or(before.remove(&node))?))),
        );
        let disks = self
            .disks
            .iter()
            .flat_map(|(node, disks)| disks.iter().map(|disk| ((*node, disk.disk), *disk)));
        self.space.note_disks(&map, disks.collect(), &resyncs);
        // First, so that the sums have what this mover has stored, and its new chunks do not count
        // as unused.
        self.uses.report(&self.duty).await;
        self.space
            .note_sets(self.duty.ask::<ListDataSets>(&()).await?);
        Ok(())
    }

    /// Evicts a part of a sample. Returns whether there was anything to evict.
    async fn make_space(&mut self, shortage: Shortage) -> Result<bool, Status> {
        let mut files = self.sample(&shortage).await;
        let mut rest = &mut files[..];
        while !rest.is_empty() {
            let inodes = rest
                .iter()
                .take(LISTED_MAX)
                .map(|file| file.inode)
                .collect();
            let described = self.duty.ask::<DescribeObjects>(&inodes).await?;
            let done;
            (done, rest) = rest.split_at_mut(described.len().clamp(1, rest.len()));
            for (file, described) in done.iter_mut().zip(described) {
                (file.set, file.used_s) =
                    described.map_or((None, 0), |it| (Some(it.data_set), it.used_s));
            }
        }
        let chosen = shortage.choose(files, self.duty.now_s().saturating_sub(self.after_s));
        let evictions = Vec::from_iter(
            chosen
                .into_iter()
                .map(|file| evict(&self.duty, &self.uses, file.chain, file.inode, file.set)),
        );
        let evicted = stream::iter(evictions)
            .buffer_unordered(AT_ONCE)
            .collect::<Vec<_>>()
            .await;
        Ok(evicted.contains(&true))
    }

    /// Files on the chains that are short of space. Each sample continues where the last one has
    /// ended.
    async fn sample(&mut self, shortage: &Shortage) -> Vec<Cached> {
        let (client, mut files) = (&self.duty.client, Vec::new());
        let (map, chains) = (client.routing.current(), shortage.chains());
        let chains = chains
            .range(self.next.0..)
            .chain(chains.range(..self.next.0))
            .copied();
        let serves = |id: &ChainId| {
            map.chains
                .get(id)
                .is_some_and(|chain| chain.head().is_some())
        };
        let mut left: Vec<ChainId> = chains.filter(serves).collect();
        while !left.is_empty() && files.len() < SAMPLE {
            let storage = client.storage.until(client.env.now() + CHAIN_LIMIT);
            let asked: Vec<ChainId> = left.drain(..left.len().min(AT_ONCE / 4)).collect();
            let pages = asked.iter().map(|chain| {
                storage.measure_on(*chain, self.next.1.remove(chain).unwrap_or(FIRST))
            });
            let pages = join_all(Vec::from_iter(pages)).await;
            for (chain, page) in asked.into_iter().zip(pages) {
                let Ok(page) = page else { continue };
                let held = page.files.iter().filter(|held| held.inode.is_cached());
                files.extend(held.map(|held| Cached {
                    chain,
                    inode: held.inode,
                    bytes: held.bytes,
                    set: None,
                    used_s: 0,
                }));
                if let Some(next) = page.next.filter(|next| next.inode.is_cached()) {
                    self.next.1.insert(chain, next);
                    left.push(chain);
                }
            }
        }
        self.next.0 = left.first().copied().unwrap_or_default();
        files
    }
}

/// Removes what a chain holds of a file. Returns whether that has succeeded.
pub(crate) async fn evict(
    duty: &Duty,
    uses: &Uses,
    chain: ChainId,
    inode: InodeId,
    set: Option<InodeId>,
) -> bool {
    let storage = duty
        .client
        .storage
        .until(duty.client.env.now() + CHAIN_LIMIT);
    let evicted = async {
        // A page of a sample may have only a part of the file.
        let bytes = storage.bytes_on(chain, inode).await?;
        storage.remove_from(chain, inode).await?;
        Ok::<_, Status>(bytes)
    };
    match (evicted.await, set) {
        (Ok(bytes), Some(set)) => uses.count_stored(set, -bytes.cast_signed()),
        (Ok(_), None) => {}
        (Err(status), _) => {
            tracing::info!(%inode, %chain, %status, "cannot evict the chunks of a file");
            return false;
        }
    }
    true
}
