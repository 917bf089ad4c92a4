//! A target that has served last compares itself with the others before it reports
//! (protocol DU4). If both have versions that the other lacks, their sums do not tell which one has
//! all acknowledged writes. Then this target takes those of the other one.
//!
//! They are stored as pending versions, and count only if the chain continues with this target.
//! `replica::rank` decides; this module does the I/O.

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
        rank::{Comparison, Rank, Relation, Verdict},
        role::address_of,
        sync::{FIRST_CHUNK, Page, compare, newest, next_page},
        version::size_class,
    },
    target::Target,
};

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
    /// The rank of the target before this comparison.
    rank: Rank,
    /// Its rank if the merge fails.
    fallback: Rank,
}

/// Merges a target that has served last. Only complete comparisons raise its rank, or it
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
    let mut rank = *target.rank.lock();
    for other in others {
        let deadline = node.env.now() + MERGE_LIMIT / count;
        let mut merge = Merge {
            node,
            target,
            chain,
            other: other.id,
            deadline,
            gain: 0,
            rank,
            fallback: rank,
        };
        rank = merge.run().await?;
    }
    *target.rank.lock() = rank;
    Ok(())
}

impl Merge<'_> {
    /// Returns the new rank of the target.
    async fn run(&mut self) -> Result<Rank, Status> {
        let (env, mut is_open) = (&self.node.env, false);
        loop {
            let status = match self.attempt(&mut is_open).await {
                Ok(rank) => return Ok(rank),
                Err(status) => status,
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
                return Ok(self.rank);
            }
            if !may_pass || env.now() >= self.deadline {
                tracing::warn!(target = self.target.id.0, other = self.other.0, %status,
                    "cannot merge two replicas that have served last; the one with more updates continues");
                return Ok(self.fallback);
            }
            env.sleep(PAUSE).await;
        }
    }

    async fn attempt(&mut self, is_open: &mut bool) -> Result<Rank, Status> {
        let naming = FinishSyncRequest {
            chain: self.chain.id,
            chain_version: self.chain.version,
            target: self.other,
        };
        let digest = self.ask::<GetDigest>(&naming).await?;
        *is_open = true;
        if digest.is_some() && digest == self.target.digest() {
            return Ok(self.rank);
        }
        let found = self.compare().await?;
        let is_merging = self.gain > 0;
        if !is_merging {
            self.fallback = found
                .fallback()
                .map_or(self.rank, |it| self.rank.after(&found, it));
        }
        let relation = match found.verdict(is_merging) {
            Verdict::Decided(relation) => relation,
            Verdict::TooDifferent => {
                return Err(Status::new(
                    StatusCode::ReplicaDiverged,
                    "too many chunks differ",
                ));
            }
            Verdict::Merge => {
                // This comes first, because a later attempt sees no loss in what was taken.
                if found.must_cover_all_files() {
                    self.cover_all_files().await?;
                }
                for (chunk, version, lead) in &found.newer {
                    self.take(*chunk, version.clone()).await?;
                    self.gain += u64::from(*lead);
                }
                self.adopt_channels(naming).await?;
                Relation::Merged { gain: self.gain }
            }
        };
        Ok(self.rank.after(&found, relation))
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
        let (engine, mut next) = (self.target.disk.engine()?, Some(FIRST_CHUNK));
        let mut found = Comparison::new(self.target.forgotten.lock().horizon.clone());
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
                found.add_difference(own, other);
            }
            next = differences.next;
            // The next page repeats the others.
            let listed = &pages[1].chunks;
            let listed = &listed[..listed.partition_point(|it| next.is_none_or(|end| it.id < end))];
            found.count_theirs(listed);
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
