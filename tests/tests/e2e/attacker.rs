//! A process that has a stolen key, and sends requests of its own.

use std::{
    fs,
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

use common::env::Env;
use discovery::ClusterConfig;
use net::{Bulk, EncodedRequest, Endpoint, NetConfig, Transports, protection::SecretKey};
use tests::{cluster::Cluster, wait};
use tokio::runtime::Runtime;
use types::{
    capability::Capability,
    chain::Chain,
    checksum::Checksum,
    chunk::{ChunkId, Update, UpdateTag},
    envelope::RequestFields,
    id::{ChannelId, ChannelSeq, ClientId, InodeId, RequestId, TargetId},
    node::NodeKind,
    routing::RoutingInfo,
    rpc::{BulkIndex, Caller, Rpc, meta, mgmtd, storage},
    status::{Status, StatusCode},
    user::Identity,
    version::RoutingVersion,
};

pub(super) const LIMIT: Duration = Duration::from_secs(20);
pub(super) const CONTENT: &[u8] = b"content";

/// An endpoint with a stolen key, and the address of the first manager.
pub(super) fn endpoint(
    cluster: &Cluster,
    key: SecretKey,
    transports: Transports,
) -> (Endpoint, String) {
    let mut config = ClusterConfig {
        key: Some(key).into(),
        ..ClusterConfig::load(&cluster.dir().join("cluster.toml")).expect("it is complete")
    };
    let buffers = transports.buffers(0);
    let transports = transports.protected(config.protection().expect("a key"));
    let endpoint = Endpoint::new(&Env::real(), transports, buffers, NetConfig::default());
    (endpoint, config.mgmtd.remove(0))
}

/// The secret key of a server.
pub(super) fn key_of(cluster: &Cluster, server: &str) -> SecretKey {
    let text = fs::read_to_string(cluster.dir().join(server).join("key"));
    text.expect("each server has a key")
        .trim()
        .parse()
        .expect("a key")
}

/// A process with a stolen key.
pub(super) struct Attacker {
    pub(super) runtime: Runtime,
    pub(super) endpoint: Endpoint,
    pub(super) client: ClientId,
    pub(super) requests: AtomicU64,
    pub(super) manager: String,
    pub(super) map: RoutingInfo,
}

impl Attacker {
    pub(super) fn new(cluster: &Cluster, key: SecretKey, transports: Transports) -> Self {
        let (endpoint, manager) = endpoint(cluster, key, transports);
        let mut attacker = Self {
            runtime: Runtime::new().expect("a runtime"),
            client: endpoint.new_client_id(),
            endpoint,
            requests: AtomicU64::new(1),
            manager,
            map: RoutingInfo::default(),
        };
        let request = mgmtd::WatchRoutingRequest {
            known: RoutingVersion(0),
            wait_ms: 0,
            cluster: None,
        };
        let news = attacker.ask::<mgmtd::WatchRouting>(&attacker.manager, &request);
        attacker.map = news
            .expect("the key is listed")
            .onto(&attacker.map)
            .expect("a map");
        attacker
    }

    /// Steals a new key that has this grant.
    pub(super) fn of_mount(
        cluster: &Cluster,
        name: &str,
        grant: &[&str],
        transports: Transports,
    ) -> Self {
        let file = cluster.dir().join(name).with_extension("toml");
        let path = file.display().to_string();
        let command = [&["admin", "access", "create", name, &path], grant].concat();
        cluster.command(&command).expect_ok("access create");
        Self::with_file(cluster, name, transports)
    }

    /// Steals the key that `of_mount` has made.
    pub(super) fn with_file(cluster: &Cluster, name: &str, transports: Transports) -> Self {
        let file = cluster.dir().join(name).with_extension("toml");
        let key = ClusterConfig::load(&file).expect("it is complete").key.0;
        Self::new(cluster, key.expect("a key"), transports)
    }

    /// Returns the result, and the bytes that the server has written to the destination.
    pub(super) fn call<M: Rpc>(
        &self,
        to: &str,
        who: &Identity,
        request: &M::Request,
    ) -> (Result<M::Response, Status>, Vec<u8>) {
        let bulk = || Bulk::destination(self.endpoint.buffers().allocate_zeroed(CONTENT.len()));
        self.call_with::<M>(to, who, &bulk, request)
    }

    pub(super) fn call_with<M: Rpc>(
        &self,
        to: &str,
        who: &Identity,
        bulk: &dyn Fn() -> Bulk,
        request: &M::Request,
    ) -> (Result<M::Response, Status>, Vec<u8>) {
        let number = self.requests.fetch_add(1, Ordering::Relaxed);
        let caller = Caller {
            client: self.client,
            request: RequestId::new(ChannelId(0), number),
            identity: who.clone(),
            grant: None,
            fields: RequestFields::default(),
        };
        wait::until("the server to know the key", LIMIT, || {
            let bulk = bulk();
            let request = EncodedRequest::of::<M>(request);
            let called =
                self.endpoint
                    .call_encoded(to, &caller, &request, bulk, wait::now() + LIMIT);
            let reply = self.runtime.block_on(called);
            match reply.result {
                Err(status) if status.code == StatusCode::NotListed => Err(status.message),
                // Capabilities can follow a response.
                result => Ok((
                    result.and_then(|bytes| EncodedRequest::decode_response::<M>(&bytes)),
                    reply
                        .destinations
                        .iter()
                        .flat_map(|buf| buf.to_vec())
                        .collect(),
                )),
            }
        })
    }

    pub(super) fn ask<M: Rpc>(
        &self,
        to: &str,
        request: &M::Request,
    ) -> Result<M::Response, Status> {
        self.call::<M>(to, &Identity::root(), request).0
    }

    pub(super) fn meta<M: Rpc>(
        &self,
        who: &Identity,
        request: &M::Request,
    ) -> Result<M::Response, Status> {
        let mut servers = self.map.nodes.values();
        let server = servers
            .find(|node| node.kind == NodeKind::Meta)
            .expect("a server");
        self.call::<M>(&server.addresses[0], who, request).0
    }

    pub(super) fn capability(&self, inode: InodeId) -> Option<Capability> {
        let request = meta::CapabilityRequest {
            inode,
            writes: true,
        };
        self.meta::<meta::GetCapability>(&Identity::of_client(), &request)
            .ok()?
    }

    pub(super) fn address(&self, target: TargetId) -> &str {
        &self
            .map
            .node_of(target)
            .expect("it is in the map")
            .addresses[0]
    }

    pub(super) fn read_at(
        &self,
        chain: &Chain,
        target: TargetId,
        inode: InodeId,
        capability: Option<Capability>,
    ) -> Result<Vec<u8>, StatusCode> {
        let item = storage::ReadItem {
            chain: chain.id,
            chain_version: chain.version,
            target,
            chunk: ChunkId { inode, index: 0 },
            offset: 0,
            length: 7,
            destination: BulkIndex(0),
            destination_offset: 0,
            capability,
        };
        let request = storage::ReadRequest {
            reads: vec![item],
            mode: storage::ReadMode::Linearizable,
        };
        let (reply, bytes) =
            self.call::<storage::ReadChunks>(self.address(target), &Identity::root(), &request);
        let result = reply.expect("the node answers").results.remove(0);
        assert!(
            result.is_ok() || bytes != CONTENT,
            "a refused read has sent the bytes"
        );
        result.map(|_| bytes).map_err(|status| status.code)
    }

    pub(super) fn heads(&self) -> impl Iterator<Item = (&Chain, TargetId)> {
        self.map
            .chains
            .values()
            .map(|chain| (chain, chain.head().expect("it serves")))
    }

    /// Whether some head sends the content of a file.
    pub(super) fn reads(&self, inode: InodeId, capability: Option<Capability>) -> bool {
        let mut read = self
            .heads()
            .map(|(chain, target)| self.read_at(chain, target, inode, capability));
        read.any(|read| read.as_deref() == Ok(CONTENT))
    }

    /// Whether some head answers a question about the chunks of a file.
    pub(super) fn queries(&self, inode: InodeId, capability: Option<Capability>) -> bool {
        self.heads().any(|(chain, target)| {
            let (chain, chain_version, head) = (chain.id, chain.version, self.address(target));
            let last = storage::QueryLastChunkRequest {
                chain,
                chain_version,
                target,
                inode,
                capability,
            };
            let all = storage::QueryChunksRequest {
                chain,
                chain_version,
                inode,
                from_index: 0,
                limit: 1,
                capability,
            };
            self.ask::<storage::QueryLastChunk>(head, &last).is_ok()
                || self.ask::<storage::QueryChunks>(head, &all).is_ok()
        })
    }

    /// Whether some head runs an update of a file, on behalf of this client. The update changes no
    /// byte.
    pub(super) fn writes(
        &self,
        inode: InodeId,
        capability: Option<Capability>,
        client: ClientId,
    ) -> bool {
        let chunk = ChunkId { inode, index: 0 };
        self.heads()
            .any(|(chain, head)| self.extends(chain, head, chunk, capability, client))
    }

    /// Whether a head makes a chunk at least one byte long.
    pub(super) fn extends(
        &self,
        chain: &Chain,
        head: TargetId,
        chunk: ChunkId,
        capability: Option<Capability>,
        client: ClientId,
    ) -> bool {
        self.updates(
            chain,
            head,
            chunk,
            Update::Extend { length: 1 },
            capability,
            client,
        )
    }

    /// Whether a head runs an update without a payload.
    pub(super) fn updates(
        &self,
        chain: &Chain,
        head: TargetId,
        chunk: ChunkId,
        update: Update,
        capability: Option<Capability>,
        client: ClientId,
    ) -> bool {
        let item = storage::UpdateItem {
            chain: chain.id,
            chain_version: chain.version,
            chunk,
            chunk_size: 1 << 20,
            update,
            payload: None,
            checksum: Checksum::default(),
            tag: UpdateTag {
                client,
                channel: ChannelId(0),
                seq: ChannelSeq(self.requests.load(Ordering::Relaxed)),
            },
            guard: storage::Guard::None,
            capability,
        };
        let request = storage::UpdateRequest {
            updates: vec![item],
        };
        let reply = self.ask::<storage::UpdateChunks>(self.address(head), &request);
        let done = reply.expect("the node answers").results.remove(0);
        if let (Ok(done), Some(_)) = (&done, capability) {
            let why = "a checksum tells a writer the content";
            assert_eq!(done.checksum, Checksum::default(), "{why}");
        }
        done.is_ok()
    }

    /// Whether the file can be read and written with the best capability that this key gets.
    pub(super) fn rights(&self, inode: InodeId) -> [bool; 2] {
        let shown = self.capability(inode);
        [
            self.reads(inode, shown),
            self.writes(inode, shown, self.client),
        ]
    }
}
