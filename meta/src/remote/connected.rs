//! Implements `Chunks` and `Cluster` with the `client` crate.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use async_trait::async_trait;
use client::StorageClient;
use common::env::Instant;
use discovery::{MgmtdClient, RoutingCache};
use types::{
    chunk::ChunkId,
    id::{ChainId, InodeId, NodeId},
    layer::Layer,
    layout::Layout,
    node::{NodeKind, NodeStatus},
    routing::RoutingInfo,
    rpc::{
        mgmtd::{GetSpace, ListClientSessions, SpaceReply, TakeVersion},
        mover::EncodeRequest,
        storage::{
            FoundChunk, LastChunk, ListFilesReply, Marker, MeasureFilesReply, Removal, Removed,
        },
    },
    session::ClientSession,
    status::{Status, StatusCode},
    timeouts::{OPERATION_LIMIT, exceeds},
    version::RoutingVersion,
};

use crate::remote::{chunks::Chunks, cluster::Cluster};

/// How long a request waits for unavailable storage. This is shorter than clients wait for a
/// metadata server.
pub(crate) const CHUNKS_LIMIT: Duration = Duration::from_secs(30);
const _: () = assert!(exceeds(OPERATION_LIMIT, &[CHUNKS_LIMIT]));

#[async_trait]
impl Chunks for StorageClient {
    async fn remove(&self, removals: &[Removal]) -> Vec<Result<Removed, Status>> {
        self.remove_files(removals).await
    }

    async fn behind(
        &self,
        inode: InodeId,
        layout: &Layout,
        length: u64,
    ) -> Result<(Vec<FoundChunk>, bool), Status> {
        self.chunks_behind(inode, layout, length).await
    }

    async fn cut(
        &self,
        inode: InodeId,
        layout: &Layout,
        length: u64,
        found: Vec<FoundChunk>,
    ) -> Result<(), Status> {
        self.cut_chunks(inode, layout, length, found).await
    }

    async fn last_chunk(
        &self,
        inode: InodeId,
        layout: &Layout,
    ) -> Result<Option<LastChunk>, Status> {
        StorageClient::last_chunk(self, inode, layout).await
    }

    async fn held(&self, inode: InodeId, layout: &Layout) -> Result<u64, Status> {
        self.bytes_held(inode, layout).await
    }

    async fn files_on(&self, chain: ChainId, from: ChunkId) -> Result<ListFilesReply, Status> {
        StorageClient::files_on(self, chain, from).await
    }

    async fn measure_on(&self, chain: ChainId, from: ChunkId) -> Result<MeasureFilesReply, Status> {
        StorageClient::measure_on(self, chain, from).await
    }

    async fn remove_from(&self, chain: ChainId, inode: InodeId) -> Result<u64, Status> {
        self.remove_file(chain, inode).await
    }

    async fn seal_on(
        &self,
        chain: ChainId,
        layers: &[InodeId],
        marker: Marker,
    ) -> Result<Vec<Option<LastChunk>>, Status> {
        StorageClient::seal_on(self, chain, layers, marker).await
    }

    async fn lengths(&self, layer: InodeId, layout: &Layout) -> Result<BTreeMap<u32, u32>, Status> {
        self.chunk_lengths(layer, layout).await
    }

    async fn copy(&self, from: &Layer, to: ChunkId, layout: &Layout) -> Result<(), Status> {
        match self.read_chunk(from, to.index).await? {
            Some(data) => self.store_first(layout, to, data).await,
            None => Ok(()),
        }
    }

    async fn encode(&self, request: &EncodeRequest) -> Result<(), Status> {
        self.encode_anywhere(request).await
    }

    async fn incomplete_stripes(&self, layer: &Layer) -> Result<Vec<u32>, Status> {
        let missing = self.missing_shards(layer.id, &layer.layout).await?;
        Ok(missing.into_keys().collect())
    }
}

/// The cluster as the manager reports it.
#[derive(Debug)]
pub(crate) struct RemoteCluster {
    /// The node of this server.
    pub(crate) node: NodeId,
    /// The connection to the manager.
    pub(crate) mgmtd: MgmtdClient,
    /// The cluster's map.
    pub(crate) routing: RoutingCache,
}

#[async_trait]
impl Cluster for RemoteCluster {
    fn node(&self) -> NodeId {
        self.node
    }

    fn routing(&self) -> Arc<RoutingInfo> {
        self.routing.current()
    }

    async fn space(&self, deadline: Instant) -> Result<SpaceReply, Status> {
        let space = self.mgmtd.call::<GetSpace>(&(), deadline).await?;
        let routing = self.routing.current();
        let mut nodes = routing.nodes.values();
        let unheard = nodes.find(|node| {
            let is_storage = node.kind == NodeKind::Storage && node.status == NodeStatus::Alive;
            is_storage && !space.disks.iter().any(|disk| disk.node == node.id)
        });
        match unheard {
            // Only the previous leader knows its disks.
            Some(node) => Err(Status::new(
                StatusCode::NotReady,
                format!(
                    "the manager has not heard from storage node {} yet",
                    node.id
                ),
            )),
            None => Ok(space),
        }
    }

    async fn take_version(&self, deadline: Instant) -> Result<RoutingVersion, Status> {
        self.mgmtd.call::<TakeVersion>(&(), deadline).await
    }

    async fn clients(&self, deadline: Instant) -> Result<Vec<ClientSession>, Status> {
        self.mgmtd.call::<ListClientSessions>(&(), deadline).await
    }
}
