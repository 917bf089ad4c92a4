//! A target that has served last compares itself with the others before it reports (protocol DU4,
//! ADR 0054). If both have versions that the other lacks, their sums do not tell which one has all
//! acknowledged writes. Then this target takes those of the other one.
//!
//! They are stored as pending versions, and count only if the chain continues with this target.

use std::{sync::atomic::Ordering, time::Duration};

use common::{buf::RegisteredBuf, env::Instant};
use engine::{Change, UpdateRequest};
use types::{
    chain::Chain,
    checksum::Checksum,
    chunk::{ChunkId, PendingMeta, Update},
    id::TargetId,
    layout::CHUNK_SIZE_MAX,
    node::NodeStatus,
    rpc::{
        Rpc,
        storage::{
            FinishSyncRequest, GetDigest, ListChannels, ListChunks, ListChunksRequest, ReadDone,
            ReadMode,
        },
    },
    status::{Status, StatusCode},
    target::PublicState,
    version::ChunkVersion,
};

use super::shards;
use crate::{
    node::Node,
    replica::{
        horizon::Horizon,
        role::address_of,
        sync::{FIRST_CHUNK, Page, Surplus, compare, newest, next_page, version_sum},
        version::size_class,
    },
    target::Target,
};

/// A target that lacks more chunks than this has the lower sum anyway, unless a horizon is lost.
const CHUNKS_MAX: usize = if cfg!(test) { 1 << 8 } else { 1 << 14 };
const PAGE: usize = 1024;
/// The time for all other targets together. The managers wait longer for a node that runs (DU5).
const MERGE_LIMIT: Duration = Duration::from_secs(15);
const PAUSE: Duration = Duration::from_millis(200);

/// The comparison with one other target.
struct Merge<'a> {
    node: &'a Node,
    target: &'a Target,
    chain: &'a Chain,
    other: TargetId,
    deadline: Instant,
    /// By how much the sum of versions has risen.
    gain: u64,
    /// The highest sum with which this target loses, if it has to and the sums do not show that.
    sum_max: u64,
    /// Who continues if the merge fails and the sums do not tell.
    fallback: Option<Rank>,
}

/// The result of a comparison, for targets whose sums lack the versions of a lost horizon.
#[derive(Clone, Copy)]
enum Rank {
    Below(u64),
    Above(u64),
}

#[derive(Default)]
struct Comparison {
    mine: Surplus,
    theirs: Surplus,
    /// What can be taken, and by how many versions it is ahead.
    newer: Vec<(ChunkId, PendingMeta, u32)>,
    /// The sum of the versions that the other target has records of.
    their_sum: u64,
    their_horizon: Horizon,
}

/// Merges a target that has served last. Only complete comparisons raise its sum of versions, or it
/// could win with a part of what it has lost.
///
/// # Errors
/// When the chain has changed meanwhile.
pub(super) async fn with_others(node: &Node, target: &Target, chain: &Chain) -> Result<(), Status> {
    if chain.state_of(target.id) != Some(PublicState::LastServing) {
        return Ok(());
    }
    // Of two targets that are opened at the same time, at least one finds the other.
    target.is_offered.store(true, Ordering::SeqCst);

    let others = chain
        .targets
        .iter()
        .filter(|it| it.state == PublicState::LastServing && it.id != target.id);
    let count = u32::try_from(others.clone().count()).unwrap_or(1);
    let mut sum_max = u64::MAX;
    for other in others {
        let deadline = node.env.now() + MERGE_LIMIT / count;
        let mut merge = Merge {
            node,
            target,
            chain,
            other: other.id,
            deadline,
            gain: 0,
            sum_max,
            fallback: None,
        };
        merge.run().await?;
        sum_max = merge.sum_max;
    }
    target.version_sum.fetch_min(sum_max, Ordering::SeqCst);
    Ok(())
}

impl Merge<'_> {
    async fn run(&mut self) -> Result<(), Status> {
        let (env, mut is_open) = (&self.node.env, false);
        loop {
            let Err(status) = self.attempt(&mut is_open).await else {
                return Ok(());
            };
            let map = self.node.routing.current();
            if map
                .chains
                .get(&self.chain.id)
                .is_none_or(|it| it.version != self.chain.version)
            {
                return Err(Status::new(
                    StatusCode::ChainVersionMismatch,
                    "the chain has changed while the target was opened",
                ));
            }
            let may_pass = matches!(
                status.code,
                StatusCode::Unreachable
                    | StatusCode::DeadlineExceeded
                    | StatusCode::Overloaded
                    | StatusCode::ChainVersionMismatch
                    | StatusCode::VersionGone
            );
            let is_alive = map
                .node_of(self.other)
                .is_some_and(|it| it.status == NodeStatus::Alive);
            if !(is_open || may_pass && is_alive) {
                // It compares itself with this target when it is opened.
                return Ok(());
            }
            if !may_pass || env.now() >= self.deadline {
                tracing::warn!(target = self.target.id.0, other = self.other.0, %status,
                    "cannot merge two replicas that have served last; the one with more updates continues");
                if let Some(rank) = self.fallback {
                    self.rank(rank);
                }
                return Ok(());
            }
            env.sleep(PAUSE).await;
        }
    }

    async fn attempt(&mut self, is_open: &mut bool) -> Result<(), Status> {
        let naming = FinishSyncRequest {
            chain: self.chain.id,
            chain_version: self.chain.version,
            target: self.other,
        };
        let digest = self.ask::<GetDigest>(&naming).await?;
        *is_open = true;
        if digest.is_some() && digest == self.target.digest() {
            return Ok(());
        }
        let Comparison {
            mine,
            theirs,
            mut newer,
            their_sum,
            their_horizon,
        } = self.compare().await?;
        newer.retain(|it| it.0 != ChunkId::HORIZON || !their_horizon.is_unknown());
        // A sum lacks the forgotten versions if the horizon is lost, so the comparison decides.
        let is_ranked =
            their_horizon.is_unknown() || self.target.forgotten.lock().horizon.is_unknown();
        let their_sum = their_sum.saturating_add(their_horizon.sum);
        let rank = |is_behind| {
            if is_behind {
                Rank::Below(their_sum)
            } else {
                // The lead orders two targets that are both ahead of a third one.
                Rank::Above(their_sum.saturating_add(mine.lead))
            }
        };
        let has_lost = theirs.lost > 0;
        if is_ranked && self.gain == 0 {
            self.fallback = (has_lost != (mine.lost > 0)).then(|| rank(has_lost));
        }
        let sum = self.target.version_sum.load(Ordering::SeqCst);
        let (sum, is_behind) = match mine.latest.zip(theirs.latest) {
            // If nothing differs, a known horizon is to replace a lost one.
            None if self.gain == 0 => (
                sum,
                theirs.latest.is_some() || mine.latest.is_none() && !their_horizon.is_unknown(),
            ),
            Some(_) if self.gain == 0 && mine.is_undone_before(&theirs) => {
                (sum.saturating_sub(mine.pending), true)
            }
            Some(_) if self.gain == 0 && theirs.is_undone_before(&mine) => {
                (sum + theirs.pending, false)
            }
            _ if newer.len() > CHUNKS_MAX => {
                return Err(Status::new(
                    StatusCode::ReplicaDiverged,
                    "too many chunks differ",
                ));
            }
            _ => {
                // This comes first, because a later attempt sees no loss in what was taken.
                if has_lost && their_horizon.is_unknown() {
                    self.cover_all_files().await?;
                }
                for (chunk, version, lead) in newer {
                    self.take(chunk, version).await?;
                    self.gain += u64::from(lead);
                }
                self.adopt_channels(naming).await?;
                // With equal sums, the target that has seen both is the safer choice.
                (sum + self.gain + 1, false)
            }
        };
        self.target.version_sum.store(sum, Ordering::SeqCst);
        if is_ranked {
            self.rank(rank(is_behind));
        }
        Ok(())
    }

    fn rank(&mut self, rank: Rank) {
        match rank {
            Rank::Below(sum) => self.sum_max = self.sum_max.min(sum.saturating_sub(1)),
            Rank::Above(sum) => {
                self.target
                    .version_sum
                    .fetch_max(sum.saturating_add(1), Ordering::SeqCst);
            }
        }
    }

    /// The horizon of an old disk does not cover what the other target has forgotten since.
    async fn cover_all_files(&self) -> Result<(), Status> {
        let own = self
            .target
            .disk
            .engine()?
            .get(self.target.key(ChunkId::HORIZON))?;
        let version = own.as_ref().map_or(0, |it| newest(it).update_version.0);
        let empty = PendingMeta {
            update_version: ChunkVersion(version.saturating_add(1)),
            exists: true,
            length: 0,
            chain_version: self.chain.version,
            checksum: Checksum::of(&[]),
            tag: None,
        };
        self.take(ChunkId::HORIZON, empty).await
    }

    async fn read_horizon(&self, length: u32) -> Result<Horizon, Status> {
        match self.read(ChunkId::HORIZON, length).await {
            Ok((_, content)) => Ok(Horizon::decode(&content).unwrap_or_else(Horizon::unknown)),
            Err(status) if status.code == StatusCode::ChunkCorrupt => Ok(Horizon::unknown()),
            Err(status) => Err(status),
        }
    }

    /// The newest version of a chunk of the other target.
    async fn read(&self, chunk: ChunkId, length: u32) -> Result<(ReadDone, RegisteredBuf), Status> {
        let (node, length) = (self.node, length.min(CHUNK_SIZE_MAX));
        let read = shards::read(
            node,
            self.chain,
            self.other,
            ReadMode::Stored,
            chunk,
            length,
        );
        node.env
            .timeout_at(self.deadline, read)
            .await
            .map_err(|_| too_slow())?
    }

    async fn compare(&self) -> Result<Comparison, Status> {
        let (engine, mut next, mut found) = (
            self.target.disk.engine()?,
            Some(FIRST_CHUNK),
            Comparison::default(),
        );
        let horizon = self.target.forgotten.lock().horizon.clone();
        while let Some(from) = next {
            let request = ListChunksRequest {
                chain: self.chain.id,
                chain_version: self.chain.version,
                target: self.other,
                from,
                limit: u32::MAX,
            };
            let reply = self.ask::<ListChunks>(&request).await?;
            // It is the first of all chunks.
            if let Some(first) = reply.chunks.first().filter(|it| it.id == ChunkId::HORIZON) {
                found.their_horizon = self.read_horizon(newest(first).length).await?;
            }
            let chunks = engine.list(self.target.id, from, PAGE)?;
            let pages = [
                Page {
                    complete_below: next_page(&chunks, PAGE),
                    chunks,
                },
                Page {
                    complete_below: reply.next,
                    chunks: reply.chunks,
                },
            ];
            let differences = compare(&pages[0], &pages[1]);
            for id in differences.chunks {
                let [own, other] = pages.each_ref().map(|page| {
                    page.chunks
                        .get(page.chunks.binary_search_by_key(&id, |it| it.id).ok()?)
                });
                found.mine.add(own, other, &found.their_horizon);
                if let Some((lead, other)) = found.theirs.add(other, own, &horizon).zip(other)
                    && found.newer.len() <= CHUNKS_MAX
                {
                    found.newer.push((id, newest(other), lead));
                }
            }
            next = differences.next;
            // The next page repeats the others.
            let listed = &pages[1].chunks;
            let listed = &listed[..listed.partition_point(|it| next.is_none_or(|end| it.id < end))];
            found.their_sum = found.their_sum.saturating_add(version_sum(listed));
        }
        Ok(found)
    }

    async fn adopt_channels(&self, naming: FinishSyncRequest) -> Result<(), Status> {
        let (engine, mut request) = (self.target.disk.engine()?, (naming, 0));
        loop {
            let channels = self.ask::<ListChannels>(&request).await?;
            if channels.is_empty() {
                return Ok(());
            }
            engine.adopt_channels(self.target.id, &channels).await?;
            request.1 += channels.len() as u64;
        }
    }

    async fn ask<M: Rpc>(&self, request: &M::Request) -> Result<M::Response, Status> {
        self.check_time()?;
        let address = address_of(&self.node.routing.current(), self.other)?;
        self.node
            .endpoint
            .ask::<M>(&address, &self.node.caller(), request, self.deadline)
            .await
    }

    fn check_time(&self) -> Result<(), Status> {
        (self.node.env.now() < self.deadline)
            .then_some(())
            .ok_or_else(too_slow)
    }

    /// The write is never given up, because it must not land after the target has reported.
    async fn take(&self, chunk: ChunkId, version: PendingMeta) -> Result<(), Status> {
        self.check_time()?;
        let (env, length) = (&self.node.env, version.length);
        // This limits the memory of all targets of the disk.
        let permit = self.target.disk.pace.begin(env, length.into());
        let _permit = env
            .timeout_at(self.deadline, permit)
            .await
            .map_err(|_| too_slow())?;
        let mut request = UpdateRequest {
            key: self.target.key(chunk),
            chunk_size: size_class(length.min(CHUNK_SIZE_MAX)),
            change: Change::Update(Update::Remove),
            update_version: version.update_version,
            chain_version: version.chain_version,
            tag: version.tag,
            payload: None,
            payload_checksum: Checksum::default(),
        };
        if version.exists {
            request.change = Change::Replace { length };
            request.payload_checksum = version.checksum;
        }
        if version.exists && length > 0 {
            let (done, content) = self.read(chunk, length).await?;
            if (done.commit_version, done.checksum) != (version.update_version, version.checksum) {
                return Err(Status::new(
                    StatusCode::VersionGone,
                    format!("chunk {chunk} has changed"),
                ));
            }
            request.payload = Some(content.freeze());
        }
        self.target.set_digest(None);
        self.target.disk.engine()?.update(request).await?;
        Ok(())
    }
}

fn too_slow() -> Status {
    Status::new(
        StatusCode::DeadlineExceeded,
        "the comparison takes too long",
    )
}
