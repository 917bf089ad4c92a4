//! Requests to the metadata servers. Every server that serves can process any request, and the client keeps using the same one while it
//! answers.
//!
//! A request has the same id in all its attempts, so that a change runs only once (protocol N2).

use std::{collections::BTreeMap, pin::pin, sync::Arc, time::Duration};

use bytes::Bytes;
use common::{
    env::{Env, Instant},
    sync::Mutex,
    trace,
};
use discovery::{OPERATION_LIMIT, Retries, RoutingCache, is_silence};
use futures::future::BoxFuture;
use handover::Handover;
use net::{Bulk, EncodedRequest, Endpoint};
use types::{
    capability::{Capability, Right},
    extension::{Extensions, Tag},
    id::{ClientId, InodeId},
    node::{NodeKind, NodeStatus},
    routing::RoutingInfo,
    rpc::{
        Caller, Rpc,
        meta::{CapabilityRequest, GetCapability},
    },
    status::{Detail, Status, StatusCode},
    timeouts::META_ATTEMPT_LIMIT,
    user::Identity,
};

use crate::{
    granted::Granted,
    leases::{MetaLeases, Reply},
    origin::{Origin, Origins, What},
};

/// If the owner of an inode did not answer, it is not asked again for this long.
const SILENT_FOR: Duration = Duration::from_secs(30);
/// After that, one request tries the owner again, with this time limit. The same applies to a server that the managers do not hear.
const TRIAL_LIMIT: Duration = Duration::from_secs(1);

/// See the module documentation. Cheap to clone.
#[derive(Clone, Debug)]
pub struct MetaClient {
    shared: Arc<Shared>,
    /// The inode that its requests change.
    about: Option<InodeId>,
    /// The operation that sends them.
    origin: Option<Arc<Origin>>,
}

#[derive(Debug)]
struct Shared {
    env: Env,
    endpoint: Endpoint,
    routing: RoutingCache,
    client: ClientId,
    origins: Origins,
    granted: Granted,
    /// The address of the server that is asked. Another one is chosen when it fails.
    current: Mutex<Option<Arc<str>>>,
    /// Owners that did not answer, by address, and until when they are not asked.
    silent: Mutex<BTreeMap<String, Instant>>,
}

impl MetaClient {
    /// A client of the metadata servers in the map.
    pub fn new(env: &Env, endpoint: Endpoint, routing: RoutingCache, client: ClientId) -> Self {
        Self::continuing(env, endpoint, routing, client, &Handover::default())
    }

    /// The same for a client that continues what a process with the same id has left behind, and that may have the next process
    /// itself.
    pub fn continuing(
        env: &Env,
        endpoint: Endpoint,
        routing: RoutingCache,
        client: ClientId,
        handover: &Handover,
    ) -> Self {
        let origins = Origins::new(client, handover);
        let shared = Shared {
            env: env.clone(),
            endpoint,
            routing,
            client,
            origins,
            granted: Granted::default(),
            current: Mutex::default(),
            silent: Mutex::default(),
        };
        Self {
            shared: Arc::new(shared),
            about: None,
            origin: None,
        }
    }

    /// The operations of this client that the next process may have to repeat.
    pub fn origins(&self) -> &Origins {
        &self.shared.origins
    }

    /// The grant of this client.
    pub fn granted(&self) -> &Granted {
        &self.shared.granted
    }

    /// The capability with which this client has a right to the chunks of a file. `None` if it needs none (protocol AU12).
    ///
    /// # Errors
    /// `AccessDenied` if its grant does not allow this; `Stale` if the file was removed; or why no server has answered in time.
    pub async fn capability(
        &self,
        inode: InodeId,
        right: Right,
        deadline: Instant,
    ) -> Result<Option<Capability>, Status> {
        if !self.granted().needs_capabilities() {
            return Ok(None);
        }
        match self.granted().capability(inode) {
            Some(known) if known.rights.include(right) => Ok(Some(known)),
            _ => self.ask_for_capability(inode, right, deadline).await,
        }
    }

    fn ask_for_capability(
        &self,
        inode: InodeId,
        right: Right,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<Option<Capability>, Status>> {
        Box::pin(async move {
            let (own, writes) = (Identity::of_client(), right == Right::Write);
            let request = CapabilityRequest { inode, writes };
            let asked = self.call_until::<GetCapability>(&own, &request, deadline);
            let Some(issued) = asked.await? else {
                self.granted().set_needs_capabilities(false);
                return Ok(None);
            };
            self.granted().learn([(inode, issued)]);
            if issued.rights.include(right) {
                return Ok(Some(issued));
            }
            let message =
                format!("the grant of this client does not allow this use of inode {inode}");
            Err(Status::new(StatusCode::AccessDenied, message))
        })
    }

    /// A client for the requests of an operation that the next process may have to repeat.
    #[must_use]
    pub fn on_behalf_of(&self, origin: Option<Arc<Origin>>) -> Self {
        Self {
            origin,
            ..self.clone()
        }
    }

    /// A client for changes of one inode. All clients ask the same server first, the owner, which runs the changes in
    /// batches (protocol N3).
    #[must_use]
    pub fn about(&self, inode: InodeId) -> Self {
        Self {
            about: Some(inode),
            ..self.clone()
        }
    }

    /// Sends a request on behalf of `identity`, with the default time limit [60 s].
    ///
    /// # Errors
    /// The server's answer, or why none came in time.
    pub async fn call<M: Rpc>(
        &self,
        identity: &Identity,
        request: &M::Request,
    ) -> Result<M::Response, Status> {
        let deadline = self.shared.env.now() + OPERATION_LIMIT;
        self.call_until::<M>(identity, request, deadline).await
    }

    /// Sends a request on behalf of `identity`, and retries until `deadline`.
    ///
    /// # Errors
    /// The server's answer, or why none came in time.
    pub async fn call_until<M: Rpc>(
        &self,
        identity: &Identity,
        request: &M::Request,
        deadline: Instant,
    ) -> Result<M::Response, Status> {
        let request = EncodedRequest::of::<M>(request);
        let response = self.call_encoded(identity, &request, deadline).await?;
        let (response, extensions) = EncodedRequest::decode_reply::<M>(&response)?;
        self.learn_capabilities(&extensions);
        Ok(response)
    }

    /// Does the same, and says for how long these leases allow to cache the result. That can also be an error, such as `NotFound`.
    pub async fn call_leased<M: Rpc>(
        &self,
        leases: &MetaLeases,
        identity: &Identity,
        request: &M::Request,
        deadline: Instant,
    ) -> Reply<Result<M::Response, Status>> {
        let (request, mut since) = (EncodedRequest::of::<M>(request), leases.asks());
        let response = self.call_encoded(identity, &request, deadline).await;
        if self.shared.env.makes_mistake("keep-overtaken-reply") {
            since = leases.asks();
        }
        let value = match response.and_then(|it| EncodedRequest::decode_reply::<M>(&it)) {
            Ok((response, extensions)) => {
                self.learn_capabilities(&extensions);
                if extensions.has(Tag::CACHEABLE) {
                    since = since.cacheable();
                    since.has_write_lease = extensions.has(Tag::WRITE_LEASE);
                }
                Ok(response)
            }
            Err(status) => {
                if status.detail == Detail::Cacheable {
                    since = since.cacheable();
                }
                Err(status)
            }
        };
        Reply { value, since }
    }

    /// Capabilities that cannot be decoded are asked for when they are needed.
    fn learn_capabilities(&self, reply: &Extensions) {
        if let Ok(Some(issued)) = reply.get::<Vec<(InodeId, Capability)>>(Tag::CAPABILITIES) {
            self.granted().learn(issued);
        }
    }

    /// The future is boxed, so that its code is compiled once here and not for each type of request.
    fn call_encoded<'a>(
        &'a self,
        identity: &'a Identity,
        request: &'a EncodedRequest,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<Bytes, Status>> {
        Box::pin(async move {
            let asked = self.call_until_answered(identity, request, deadline);
            trace::enter(&self.shared.env, request.name, pin!(asked)).await
        })
    }

    async fn call_until_answered(
        &self,
        identity: &Identity,
        request: &EncodedRequest,
        deadline: Instant,
    ) -> Result<Bytes, Status> {
        let shared = &*self.shared;
        let origin = self.origin.as_ref();
        let what = What::new(request.method, &request.body);
        let kept = origin.and_then(|origin| origin.id_of(what, &shared.origins));
        // Its channel is used for no other request meanwhile.
        let (id, _lease) = match kept {
            Some(id) => (id?, None),
            None => {
                let lease = shared.origins.take_id()?;
                (lease.id, Some(lease))
            }
        };
        let caller = Caller {
            client: shared.client,
            request: id,
            identity: identity.clone(),
            grant: None,
            extensions: Extensions::NONE,
        };
        let mut retries = Retries::new(&shared.env, &shared.routing, request.name, deadline);
        let mut about = self.about;
        loop {
            let map = shared.routing.current();
            let current = shared.current.lock().clone();
            let owned = about.take().and_then(|inode| shared.owner(&map, inode));
            let owner = owned.map(|(address, _)| address);
            let asked = owned.or_else(|| pick(&map, current.as_deref()));
            let result = match asked {
                Some((address, limit)) => {
                    let until = retries.attempt_deadline(limit);
                    let bulk = Bulk::default();
                    let asked = shared
                        .endpoint
                        .call_encoded(address, &caller, request, bulk, until);
                    asked.await.result
                }
                None => Err(Status::new(
                    StatusCode::Unreachable,
                    "no metadata server has registered",
                )),
            };
            let is_silent = result.as_ref().is_err_and(|status| {
                is_silence(status.code) || status.code == StatusCode::NotReady
            });
            if let Some(address) = owner {
                shared.note_owner(address, is_silent);
                if result
                    .as_ref()
                    .is_err_and(|status| status.code == StatusCode::NotReady)
                {
                    // It stands by, and another server answers at once.
                    continue;
                }
            }
            let status = match result {
                Ok(response) => return Ok(response),
                // A retry cannot help: the writer has to read the inode again.
                Err(status) if status.code == StatusCode::TruncateVersionMismatch => {
                    return Err(status);
                }
                Err(status) => status,
            };
            // If only the owner of the inode failed, other requests keep using the same server as before.
            let failed = asked.filter(|_| is_silent).map(|(address, _)| address);
            if let Some(failed) = failed.filter(|_| owner.is_none()) {
                let mut now = shared.current.lock();
                // Callers that failed at the same server all continue with the next one.
                if *now == current {
                    *now = next(&map, failed).map(Arc::from);
                }
            }
            retries.wait(status, map.version).await?;
        }
    }
}

impl Shared {
    /// The address of the server that owns an inode, and how long to wait for its answer. `None` if it recently did not
    /// answer.
    fn owner<'a>(&self, map: &'a RoutingInfo, inode: InodeId) -> Option<(&'a str, Duration)> {
        let server = map.metadata_server_for(inode.0)?;
        let address = server.addresses.first()?;
        let now = self.env.now();
        match self.silent.lock().get_mut(address) {
            Some(until) if *until > now => None,
            Some(until) => {
                *until = now + SILENT_FOR;
                Some((address, TRIAL_LIMIT))
            }
            None => Some((address, META_ATTEMPT_LIMIT)),
        }
    }

    fn note_owner(&self, address: &str, is_silent: bool) {
        let mut silent = self.silent.lock();
        if is_silent {
            silent.insert(address.to_owned(), self.env.now() + SILENT_FOR);
        } else {
            silent.remove(address);
        }
    }
}

/// The addresses of the servers, and how long to wait for their answers. Those that are alive come first. The others follow, because a server
/// that only the managers cannot reach may be the one that serves.
fn servers(map: &RoutingInfo) -> Vec<(&str, Duration)> {
    let servers = |is_alive: bool| {
        let servers = map.nodes.values().filter(move |node| {
            node.kind == NodeKind::Meta && (node.status == NodeStatus::Alive) == is_alive
        });
        servers.filter_map(|node| node.addresses.first())
    };
    let has_alive = servers(true).next().is_some();
    let limit = if has_alive {
        TRIAL_LIMIT
    } else {
        META_ATTEMPT_LIMIT
    };
    let alive = servers(true).map(|address| (address.as_str(), META_ATTEMPT_LIMIT));
    let others = servers(false).map(|address| (address.as_str(), limit));
    alive.chain(others).collect()
}

/// The server to ask: the same one as before, if there is one.
fn pick<'a>(map: &'a RoutingInfo, current: Option<&str>) -> Option<(&'a str, Duration)> {
    let servers = servers(map);
    let same = servers
        .iter()
        .find(|(address, _)| Some(*address) == current);
    same.or(servers.first()).copied()
}

/// The server to ask after this one has failed.
fn next<'a>(map: &'a RoutingInfo, failed: &str) -> Option<&'a str> {
    let servers = servers(map);
    let place = servers.iter().position(|(address, _)| *address == failed);
    let next = place.map_or(0, |place| (place + 1) % servers.len());
    servers.get(next).map(|(address, _)| *address)
}

#[cfg(test)]
mod tests {
    use common::{buf::BufPool, shutdown::Shutdown};
    use net::{MemNetwork, NetConfig, Router, Transports};
    use types::{
        id::NodeId,
        node::Node,
        rpc::meta::{StatFs, StatFsReply},
        version::RoutingVersion,
    };

    use super::*;

    fn node(id: u32, kind: NodeKind, status: NodeStatus) -> (NodeId, Node) {
        let node = Node {
            id: NodeId(id),
            kind,
            addresses: vec![format!("node-{id}")],
            tags: Vec::new(),
            status,
            extensions: Extensions::NONE,
        };
        (NodeId(id), node)
    }

    #[test]
    fn metadata_servers_that_are_alive_are_asked_first() {
        let mut map = RoutingInfo::default();
        assert_eq!(pick(&map, None), None);
        map.nodes
            .extend([node(1, NodeKind::Storage, NodeStatus::Alive)]);
        map.nodes
            .extend([node(2, NodeKind::Meta, NodeStatus::Failed)]);
        assert_eq!(pick(&map, None), Some(("node-2", META_ATTEMPT_LIMIT)));
        map.nodes
            .extend([node(3, NodeKind::Meta, NodeStatus::Alive)]);
        map.nodes
            .extend([node(4, NodeKind::Meta, NodeStatus::Alive)]);
        assert_eq!(pick(&map, None), Some(("node-3", META_ATTEMPT_LIMIT)));
        // A server that answers stays the chosen one, also if the managers do not hear it.
        assert_eq!(
            pick(&map, Some("node-4")),
            Some(("node-4", META_ATTEMPT_LIMIT))
        );
        assert_eq!(pick(&map, Some("node-2")), Some(("node-2", TRIAL_LIMIT)));
        let following = ["node-3", "node-4", "node-2", "gone"].map(|failed| next(&map, failed));
        assert_eq!(
            following,
            [
                Some("node-4"),
                Some("node-2"),
                Some("node-3"),
                Some("node-3")
            ]
        );
    }

    #[tokio::test(start_paused = true)]
    async fn a_request_keeps_its_id_over_servers_and_retries() {
        let env = Env::seeded(3);
        let transports = Transports::with_mem(MemNetwork::new());
        let endpoint = Endpoint::new(&env, transports, BufPool::new(0), NetConfig::default());
        let (routing, shutdown) = (RoutingCache::detached(&env), Shutdown::new());
        let callers = Arc::new(Mutex::new(Vec::new()));
        let mut map = RoutingInfo {
            version: RoutingVersion(1),
            ..Default::default()
        };
        // Node 1 is dead; node 2 answers the third time.
        for id in [1, 2] {
            let (id, mut node) = node(id, NodeKind::Meta, NodeStatus::Alive);
            node.addresses = vec![format!("mem://{id}")];
            map.nodes.insert(id, node);
        }
        routing.offer(map);
        let seen = callers.clone();
        let router = Router::new().on::<StatFs, _, _>(move |(), incoming| {
            let mut seen = seen.lock();
            seen.push(incoming.caller.clone());
            let busy = Status::new(StatusCode::TransactionConflict, "conflict");
            std::future::ready(match seen.len() {
                1 | 2 => Err(busy),
                _ => Ok(StatFsReply::default()),
            })
        });
        let served = endpoint.serve("mem://2", Arc::new(router), shutdown.signal());
        drop(served.await.unwrap());
        let client = MetaClient::new(&env, endpoint, routing, ClientId(9));
        let identity = Identity {
            uid: 5,
            ..Identity::default()
        };
        for _ in 0..2 {
            client.call::<StatFs>(&identity, &()).await.unwrap();
        }
        let callers = callers.lock();
        assert_eq!(callers.len(), 4);
        assert!(callers.iter().all(|caller| caller.identity == identity));
        assert!(callers[..3].iter().all(|caller| caller == &callers[0]));
        assert_ne!(callers[3].request, callers[0].request);
    }

    #[tokio::test(start_paused = true)]
    async fn an_owner_that_does_not_answer_is_not_asked_for_a_while() {
        let env = Env::seeded(3);
        let transports = Transports::with_mem(MemNetwork::new());
        let endpoint = Endpoint::new(&env, transports, BufPool::new(0), NetConfig::default());
        let (routing, shutdown) = (RoutingCache::detached(&env), Shutdown::new());
        let mut map = RoutingInfo {
            version: RoutingVersion(1),
            ..Default::default()
        };
        for id in [1, 2] {
            let (id, mut node) = node(id, NodeKind::Meta, NodeStatus::Alive);
            node.addresses = vec![format!("mem://{id}")];
            map.nodes.insert(id, node);
        }
        routing.offer(map.clone());
        let router = Router::new()
            .on::<StatFs, _, _>(|(), _| std::future::ready(Ok(StatFsReply::default())));
        let served = endpoint.serve("mem://2", Arc::new(router), shutdown.signal());
        drop(served.await.unwrap());
        let client = MetaClient::new(&env, endpoint, routing, ClientId(9));
        let owned_by = |id| {
            let is_owner = |inode: &InodeId| {
                let server = map.metadata_server_for(inode.0);
                server.is_some_and(|server| server.id == NodeId(id))
            };
            (1..).map(InodeId).find(is_owner).unwrap()
        };
        let (dead, alive) = (owned_by(1), owned_by(2));
        let asked = |inode| client.shared.owner(&map, inode);
        assert_eq!(asked(dead), Some(("mem://1", META_ATTEMPT_LIMIT)));
        for inode in [dead, alive] {
            let client = client.about(inode);
            client.call::<StatFs>(&Identity::root(), &()).await.unwrap();
        }
        assert_eq!(asked(dead), None);
        assert_eq!(asked(alive), Some(("mem://2", META_ATTEMPT_LIMIT)));
        env.sleep(SILENT_FOR).await;
        // One request tries it again, and the others do so after that succeeded.
        for expected in [Some(("mem://1", TRIAL_LIMIT)), None] {
            assert_eq!(asked(dead), expected);
        }
        client.shared.note_owner("mem://1", false);
        assert_eq!(asked(dead), Some(("mem://1", META_ATTEMPT_LIMIT)));
    }
}
