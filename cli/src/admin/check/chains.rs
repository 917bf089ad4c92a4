//! Reads the lists of chunks of all serving replicas, and compares them with each other and with
//! the files (protocol CK2).

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Bound,
    time::Duration,
};

use client::Client;
use common::sync::Mutex;
use futures::{StreamExt as _, future::try_join_all, stream};
use meta::backup::large_map::LargeMap;
use types::{
    checksum::Checksum,
    chunk::{ChunkId, ChunkMeta},
    id::{ChainId, InodeId, NodeId},
    routing::RoutingInfo,
    rpc::storage::{CheckChunks, CheckChunksReply, ListChunksRequest},
    status::{Status, StatusCode},
    version::ChunkVersion,
};

use super::namespace::File;
use crate::{cluster::Cluster, out};

/// The chains that are read at the same time.
const CONCURRENCY: usize = 8;
/// The records in one reply.
const PAGE: u32 = 1024;
/// How long a node may take for one page.
const PAGE_LIMIT: Duration = Duration::from_secs(20);
/// A chain counts as unchecked when it has failed for this long. That is longer than it takes to
/// replace a dead replica.
const PATIENCE: Duration = Duration::from_secs(8);
/// The time between two lines about the progress.
const PROGRESS_EVERY: Duration = Duration::from_secs(5);

/// What a replica has of a chunk.
pub(super) type Content = Option<(ChunkVersion, u32, Checksum)>;

/// What the first look has found.
#[derive(Debug, Default)]
pub(super) struct Found {
    pub(super) chunks: u64,
    pub(super) unchecked: BTreeSet<ChainId>,
    /// For each file: the bytes of its chunks, and where the last one ends.
    pub(super) held: LargeMap<InodeId, (u64, u64)>,
    /// The number of shards of each coded layer.
    pub(super) shards: LargeMap<InodeId, u64>,
    /// Inodes that the namespace has no file for, with their chains.
    pub(super) unknown: BTreeMap<InodeId, BTreeSet<ChainId>>,
    pub(super) outside: BTreeMap<InodeId, Vec<(ChainId, u32)>>,
    pub(super) differing: Vec<(ChainId, ChunkId)>,
    pub(super) damaged: BTreeSet<(ChunkId, NodeId)>,
}

impl Found {
    /// Whether all chains of a file have answered.
    pub(super) fn has_all_of(&self, map: &RoutingInfo, file: &File) -> bool {
        !file
            .layout
            .chains(map)
            .iter()
            .any(|it| self.unchecked.contains(it))
    }

    /// Counts a chunk that a chain has, unless it is its horizon or belongs to the namespace.
    fn count(
        &mut self,
        map: &RoutingInfo,
        file: Option<&File>,
        chain: ChainId,
        id: ChunkId,
        length: u32,
    ) {
        if types::stored_namespace::owns(id.inode) || id == ChunkId::HORIZON {
            return;
        }
        self.chunks += 1;
        match file {
            None => drop(self.unknown.entry(id.inode).or_default().insert(chain)),
            Some(file) if file.layout.is_coded() => self.shards.change(id.inode, |it| *it += 1),
            Some(file)
                if file
                    .layout
                    .chain_of(map, id.index)
                    .is_some_and(|it| it.id != chain) =>
            {
                self.outside
                    .entry(id.inode)
                    .or_default()
                    .push((chain, id.index));
            }
            Some(file) => {
                self.held.change(id.inode, |(bytes, end)| {
                    *bytes += u64::from(length);
                    *end = (*end).max(
                        u64::from(id.index) * u64::from(file.layout.chunk_size) + u64::from(length),
                    );
                });
            }
        }
    }
}

/// Asks chains.
#[derive(Clone, Copy)]
pub(super) struct Chains<'a> {
    pub(super) cluster: &'a Cluster,
    pub(super) client: &'a Client,
    /// The files are those of one tree, and other chunks need not be read.
    pub(super) skips_others: bool,
}

impl Chains<'_> {
    /// The first look at all chains.
    pub(super) async fn read_all(self, files: &LargeMap<InodeId, File>, verifies: bool) -> Found {
        let (map, found) = (self.client.routing.current(), Mutex::new(Found::default()));
        let read = async |chain: &ChainId| {
            if let Err(status) = self.read(*chain, files, verifies, &found).await {
                out::warn(&format!(
                    "chain {chain} does not answer: {}",
                    status.message
                ));
                found.lock().unchecked.insert(*chain);
            }
        };
        let progress = async {
            loop {
                self.cluster.pause(PROGRESS_EVERY).await;
                out::progress(&format!("{} chunks compared", found.lock().chunks));
            }
        };
        tokio::select! {
            () = stream::iter(map.chains.keys()).for_each_concurrent(CONCURRENCY, read) => {}
            () = progress => {}
        }
        std::mem::take(&mut *found.lock())
    }

    async fn read(
        self,
        chain: ChainId,
        files: &LargeMap<InodeId, File>,
        verifies: bool,
        found: &Mutex<Found>,
    ) -> Result<(), Status> {
        let mut from = Some(ChunkId {
            inode: InodeId(0),
            index: 0,
        });
        while let Some(mut start) = from {
            if self.skips_others {
                let Some((inode, _)) = files.first(Bound::Included(start.inode)) else {
                    break;
                };
                start = start.max(ChunkId { inode, index: 0 });
            }
            let replicas = self.pages(chain, start, PAGE, verifies).await?;
            // Only so far all replicas have answered.
            from = replicas
                .iter()
                .filter_map(|(_, reply)| reply.page.next)
                .min();
            if from.is_some_and(|next| next <= start) {
                return Err(Status::new(
                    StatusCode::Malformed,
                    "its list of chunks does not continue",
                ));
            }
            let (found, mut chunks) = (
                &mut *found.lock(),
                BTreeMap::<ChunkId, Vec<Option<&ChunkMeta>>>::new(),
            );
            for (position, (node, reply)) in replicas.iter().enumerate() {
                found
                    .damaged
                    .extend(reply.damaged.iter().map(|chunk| (*chunk, *node)));
                for meta in reply
                    .page
                    .chunks
                    .iter()
                    .filter(|it| from.is_none_or(|end| it.id < end))
                {
                    chunks
                        .entry(meta.id)
                        .or_insert_with(|| vec![None; replicas.len()])[position] = Some(meta);
                }
            }
            let map = self.client.routing.current();
            for (id, records) in chunks {
                if records.iter().any(|it| content(*it) != content(records[0])) {
                    found.differing.push((chain, id));
                }
                if let Some((_, length, _)) = content(records[0]) {
                    let file = files.get(id.inode);
                    if file.is_some() || !self.skips_others {
                        found.count(&map, file.as_ref(), chain, id, length);
                    }
                }
            }
        }
        Ok(())
    }

    /// A page of each serving replica, the head first.
    async fn pages(
        self,
        chain: ChainId,
        from: ChunkId,
        limit: u32,
        verifies: bool,
    ) -> Result<Vec<(NodeId, CheckChunksReply)>, Status> {
        let until = self.cluster.now() + PATIENCE;
        loop {
            let map = self.client.routing.current();
            let serving = map
                .chains
                .get(&chain)
                .into_iter()
                .flat_map(|it| it.serving().map(|target| (it.version, target)));
            let asked = serving.filter_map(|(chain_version, target)| {
                let (node, request) = (
                    map.node_of(target)?,
                    ListChunksRequest {
                        chain,
                        chain_version,
                        target,
                        from,
                        limit,
                    },
                );
                Some(async move {
                    Ok((
                        node.id,
                        self.cluster
                            .ask_node::<CheckChunks>(node, &(request, verifies), PAGE_LIMIT)
                            .await?,
                    ))
                })
            });
            let failure = match try_join_all(asked).await {
                Ok(pages) if !pages.is_empty() => return Ok(pages),
                Ok(_) => Status::new(StatusCode::Unreachable, "none of its targets serves"),
                Err(status) => status,
            };
            if self.cluster.now() >= until {
                return Err(failure);
            }
            self.cluster.pause(Duration::from_millis(200)).await;
        }
    }

    /// What each serving replica has of a chunk; `None` while it is being written.
    pub(super) async fn contents(
        self,
        chain: ChainId,
        chunk: ChunkId,
    ) -> Result<Option<Vec<(NodeId, Content)>>, Status> {
        let replicas = self.pages(chain, chunk, 1, false).await?;
        let contents = replicas.iter().map(|(node, reply)| {
            let record = reply.page.chunks.first().filter(|it| it.id == chunk);
            record
                .is_none_or(|it| it.pending.is_none())
                .then(|| (*node, content(record)))
        });
        Ok(contents.collect())
    }
}

fn content(record: Option<&ChunkMeta>) -> Content {
    record
        .filter(|it| it.exists)
        .map(|it| (it.commit_version, it.length, it.checksum))
}
