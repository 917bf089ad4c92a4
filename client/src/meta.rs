//! Requests to the metadata servers. Every server that serves can process any request, and the
//! client keeps using the same one while it answers (`servers`).
//!
//! A request has the same id in all its attempts, so that a change runs only once (protocol N2).

mod servers;

use std::{
    borrow::Cow,
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use common::{
    env::{Env, Instant, Mistake},
    trace,
};
use discovery::{OPERATION_LIMIT, Retries, RoutingCache, is_outage, is_silence};
use futures::future::BoxFuture;
use handover::Handover;
use net::{Bulk, EncodedRequest, Endpoint};
use types::{
    capability::{Capability, Right},
    envelope::RequestFields,
    id::{ClientId, InodeId, LockOwner, RequestId},
    rpc::{
        Caller, Rpc,
        meta::{
            CapabilityRequest, EPOCH, Follow, FollowReply, FollowRequest, GetCapability,
            GetLayerCapability, LayerCapabilityRequest, LockChange, SetLock, SetLockRequest,
            ShareLayers, WriteBack,
        },
    },
    status::{Detail, Status, StatusCode},
    user::Identity,
};

use self::servers::{Chosen, Following, Servers};
use crate::{
    granted::Granted,
    leases::{MetaLeases, Reply},
    origin::{CHANGES, Origin, Origins, What},
    requester::Requester,
};

/// What a request sends.
#[derive(Clone, Copy)]
enum Body<'a> {
    Encoded(&'a EncodedRequest),
    /// It says in each attempt how often the client has turned to another server.
    Follow(&'a FollowRequest),
}

impl<'a> Body<'a> {
    fn encoded(self, moves: u64) -> Cow<'a, EncodedRequest> {
        match self {
            Self::Encoded(request) => Cow::Borrowed(request),
            Self::Follow(request) => Cow::Owned(EncodedRequest::of::<Follow>(&FollowRequest {
                moves,
                ..request.clone()
            })),
        }
    }
}

/// Sends requests to the metadata servers, and retries them so that each change runs once. Cheap to
/// clone.
#[derive(Clone, Debug)]
pub struct MetaClient {
    shared: Arc<Shared>,
    /// The inode that its requests change.
    about: Option<InodeId>,
    /// The operation that sends them.
    origin: Option<Arc<Origin>>,
    /// See `in_epoch`.
    epoch: Option<u64>,
}

#[derive(Debug)]
struct Shared {
    env: Env,
    endpoint: Endpoint,
    /// Terms and recalls must not wait behind the requests that wait for them (protocol FA3).
    for_terms: Endpoint,
    routing: RoutingCache,
    client: ClientId,
    origins: Origins,
    granted: Granted,
    servers: Servers,
    is_evicted: AtomicBool,
    is_unlisted: AtomicBool,
}

impl MetaClient {
    /// A client of the metadata servers in the map.
    pub fn new(env: &Env, endpoint: Endpoint, routing: RoutingCache, client: ClientId) -> Self {
        Self::continuing(env, endpoint, routing, client, &Handover::default())
    }

    /// A client that continues what a process with the same id has left behind, and keeps handover
    /// records for the next process.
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
            for_terms: endpoint.for_urgent_calls(),
            endpoint,
            routing,
            client,
            origins,
            granted: Granted::default(),
            is_evicted: AtomicBool::new(false),
            is_unlisted: AtomicBool::new(false),
            servers: Servers::new(env, client, handover),
        };
        Self {
            shared: Arc::new(shared),
            about: None,
            origin: None,
            epoch: None,
        }
    }

    /// The operations of this client that the next process may have to repeat.
    pub fn origins(&self) -> &Origins {
        &self.shared.origins
    }

    pub(crate) fn client(&self) -> ClientId {
        self.shared.client
    }

    pub(crate) fn note_failure(&self, status: &Status) {
        if status.code == StatusCode::Evicted {
            self.shared.is_evicted.store(true, Ordering::Relaxed);
        }
    }

    pub(crate) fn note_renewal(&self, failure: Option<&Status>) {
        failure.inspect(|it| self.note_failure(it));
        self.shared.is_unlisted.store(
            failure.is_some_and(|it| it.code == StatusCode::NotListed),
            Ordering::Relaxed,
        );
    }

    /// Whether the managers have refused the key of this client at the last renewal of its session.
    pub fn is_unlisted(&self) -> bool {
        self.shared.is_unlisted.load(Ordering::Relaxed)
    }

    /// Checks that no server has said that this client is evicted (protocol FA4).
    ///
    /// # Errors
    /// `Evicted`
    pub fn check_admitted(&self) -> Result<(), Status> {
        if self.shared.is_evicted.load(Ordering::Relaxed) {
            return Err(Status::evicted());
        }
        Ok(())
    }

    /// The grant of this client.
    pub fn granted(&self) -> &Granted {
        &self.shared.granted
    }

    /// The address of the server that this client asks now.
    pub fn server(&self) -> Option<Arc<str>> {
        Some(
            self.shared
                .servers
                .choose(&self.shared.routing.current(), None)?
                .address,
        )
    }

    /// The capability with which this client has a right to the chunks of a file. `None` if it
    /// needs none (protocol AU12).
    ///
    /// # Errors
    /// `AccessDenied` if its grant does not allow this; `Stale` if the file was removed; or why no
    /// server has answered in time.
    pub async fn capability(
        &self,
        inode: InodeId,
        right: Right,
        deadline: Instant,
    ) -> Result<Option<Capability>, Status> {
        match self.granted().shown_for(inode, right) {
            Some(known) => Ok(known),
            None => self.ask_for_capability(inode, right, deadline).await,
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
            let file = self.granted().file_of(inode).unwrap_or(inode);
            let request = CapabilityRequest {
                inode: file,
                writes,
            };
            let asked = if file == inode {
                self.call_until::<GetCapability>(&own, &request, deadline)
                    .await
            } else {
                let request = LayerCapabilityRequest {
                    file: request,
                    layer: inode,
                };
                self.call_until::<GetLayerCapability>(&own, &request, deadline)
                    .await
            };
            let Some(issued) = asked? else {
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

    /// The same client for requests that may pass the delegations of this epoch (protocol DG3).
    #[must_use]
    pub fn in_epoch(self, epoch: Option<u64>) -> Self {
        Self { epoch, ..self }
    }

    /// A client for the locks of a file, and for reports about one that several clients write. All
    /// clients ask the same server first, the owner, which runs the changes in batches
    /// (protocol N3).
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
        let response = self
            .call_encoded(identity, Body::Encoded(&request), None, deadline)
            .await?;
        let (response, fields) = EncodedRequest::decode_reply::<M>(&response)?;
        self.learn_capabilities(fields.capabilities);
        Ok(response)
    }

    /// Like `call_until`, and says for how long these leases allow to cache the result. That can
    /// also be an error, such as `NotFound`.
    pub async fn call_leased<M: Rpc>(
        &self,
        leases: &MetaLeases,
        identity: &Identity,
        request: &M::Request,
        deadline: Instant,
    ) -> Reply<Result<M::Response, Status>> {
        let (request, (mut since, term)) =
            (EncodedRequest::of::<M>(request), leases.asks_in_term());
        let response = self
            .call_encoded(identity, Body::Encoded(&request), term, deadline)
            .await;
        if self.shared.env.makes_mistake(Mistake::KeepOvertakenReply) {
            since = leases.asks();
        }
        let value = match response.and_then(|it| EncodedRequest::decode_reply::<M>(&it)) {
            Ok((response, fields)) => {
                self.learn_capabilities(fields.capabilities);
                if fields.lease.is_some() {
                    if !fields.except.is_empty() {
                        leases.except(&fields.except);
                    }
                    since = since.cacheable();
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

    /// While the result lives, only `follow` makes this client turn to another server.
    pub(crate) fn following(&self) -> Following<'_> {
        self.shared.servers.following()
    }

    /// Renews the term of this client with its server, or gets one from the next server that
    /// answers. Also returns when the server has heard the request, on its own clock.
    pub(crate) async fn follow(
        &self,
        request: FollowRequest,
        deadline: Instant,
    ) -> Result<(FollowReply, Option<u64>), Status> {
        let own = Identity::of_client();
        let response = self.call_encoded(&own, Body::Follow(&request), None, deadline);
        let (reply, fields) = EncodedRequest::decode_reply::<Follow>(&response.await?)?;
        Ok((reply, fields.heard_ns))
    }

    fn learn_capabilities(&self, issued: Vec<(InodeId, Capability)>) {
        if !issued.is_empty() {
            self.granted().learn(issued);
        }
    }

    /// The future is boxed, so that its code is compiled once here and not for each type of
    /// request.
    fn call_encoded<'a>(
        &'a self,
        identity: &'a Identity,
        body: Body<'a>,
        term: Option<u64>,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<Bytes, Status>> {
        Box::pin(async move {
            let asked = self.call_until_answered(identity, body, term, deadline);
            trace::enter(&self.shared.env, body.encoded(0).name, pin!(asked)).await
        })
    }

    async fn call_until_answered(
        &self,
        identity: &Identity,
        body: Body<'_>,
        term: Option<u64>,
        deadline: Instant,
    ) -> Result<Bytes, Status> {
        let (shared, request) = (&*self.shared, body.encoded(0));
        let origin = self.origin.as_ref();
        let what = What::new(request.method, &request.body);
        while !matches!(body, Body::Follow(_))
            && let Some(id) = shared.origins.orphan()
        {
            Box::pin(self.cancel_orphan(id, deadline)).await?;
        }
        let age = origin.and_then(|origin| origin.age_of(what));
        let kept = origin.and_then(|origin| origin.id_of(what, &shared.origins));
        // Its channel is used for no other request meanwhile.
        let (id, _lease) = match kept {
            Some(id) => (id?, None),
            None => {
                let lease = shared.origins.take_id()?;
                (lease.id, Some(lease))
            }
        };
        let mut caller = Caller {
            client: shared.client,
            request: id,
            identity: identity.clone(),
            grant: None,
            fields: RequestFields {
                term,
                declines_write_lease: true,
                ..RequestFields::default()
            },
        };
        if let Some(epoch) = &self.epoch {
            let added = caller.fields.extensions.set(&EPOCH, epoch);
            added.expect("one number fits");
        }
        self.repeat(caller, body, age, deadline).await
    }

    /// Any change will do for this, because the server looks only at the id.
    async fn cancel_orphan(&self, id: RequestId, deadline: Instant) -> Result<(), Status> {
        let request = EncodedRequest::of::<SetLock>(&SetLockRequest {
            inode: self.granted().top(),
            owner: LockOwner(0),
            change: LockChange::Unlock(0, 0),
            is_last_attempt: false,
        });
        let mut caller = Caller {
            client: self.client(),
            request: id,
            ..self.shared.endpoint.own_caller()
        };
        caller.fields.is_cancelled = true;
        match self
            .repeat(
                caller,
                Body::Encoded(&request),
                Some(Duration::ZERO),
                deadline,
            )
            .await
        {
            Err(status) if is_outage(status.code) => return Err(status),
            _ => self.shared.origins.end_orphan(id),
        }
        Ok(())
    }

    /// Sends a request until it is answered. `age` is that of an attempt of the previous process.
    async fn repeat(
        &self,
        mut caller: Caller,
        body: Body<'_>,
        age: Option<Duration>,
        deadline: Instant,
    ) -> Result<Bytes, Status> {
        let (shared, request) = (&*self.shared, body.encoded(0));
        let mut retries = Retries::new(&shared.env, &shared.routing, request.name, deadline);
        let (mut about, follows) = (self.about, matches!(body, Body::Follow(_)));
        let is_change = CHANGES.contains(&request.method) || request.method == ShareLayers::METHOD;
        // The first attempt that may have run, on a clock that counts suspends.
        let mut first = age.map(|_| shared.env.wall().0);
        caller.fields.is_repeated = age.is_some();
        loop {
            if Requester::has_left() {
                if first.is_none() || !is_change {
                    return Err(Status::new(
                        StatusCode::DeadlineExceeded,
                        Status::abandoned().message,
                    ));
                }
                caller.fields.is_cancelled = true;
            }
            let (map, now) = (shared.routing.current(), shared.env.wall().0);
            let age = age.unwrap_or_default()
                + Duration::from_nanos(now.saturating_sub(first.unwrap_or(now)));
            caller.fields.age_s = u32::try_from(age.as_secs()).unwrap_or(u32::MAX);
            let chosen = shared.servers.choose(&map, about.take());
            let result = match &chosen {
                Some(chosen) => {
                    let until = retries.attempt_deadline(chosen.limit);
                    shared
                        .attempt(chosen, &caller, &body.encoded(chosen.moves), until)
                        .await
                }
                None => Err(Status::new(
                    StatusCode::Unreachable,
                    "no metadata server has registered",
                )
                .with_detail(Detail::NotSent)),
            };
            caller.fields.is_repeated = true;
            if let Err(status) = &result {
                self.note_failure(status);
                first = first.or((status.detail != Detail::NotSent).then_some(now));
            }
            let failure = result.as_ref().err().map(|status| status.code);
            let failure = failure.filter(|code| is_silence(*code) || *code == StatusCode::NotReady);
            if let Some(chosen) = &chosen {
                shared.servers.note(&map, chosen, failure, follows);
                if chosen.is_owner && failure == Some(StatusCode::NotReady) {
                    // It stands by, and another server answers at once.
                    continue;
                }
            }
            match result {
                Ok(response) => return Ok(response),
                // A retry cannot help: the writer has to read the inode again.
                Err(status) if status.code == StatusCode::TruncateVersionMismatch => {
                    return Err(status);
                }
                Err(status) => retries.wait(status, map.version).await?,
            }
            self.check_admitted().map_err(Status::unknown)?;
        }
    }
}

impl Shared {
    async fn attempt(
        &self,
        chosen: &Chosen,
        caller: &Caller,
        request: &EncodedRequest,
        until: Instant,
    ) -> Result<Bytes, Status> {
        let endpoint = if [Follow::METHOD, WriteBack::METHOD].contains(&request.method) {
            &self.for_terms
        } else {
            &self.endpoint
        };
        let asked = endpoint.call_encoded(&chosen.address, caller, request, Bulk::default(), until);
        if !chosen.has_others {
            return asked.await.result;
        }
        tokio::select! {
            biased;
            reply = asked => reply.result,
            () = Box::pin(self.servers.until_silent(chosen, &self.routing)) => {
                let message = format!("the metadata server at {} is silent", chosen.address);
                Err(Status::new(StatusCode::DeadlineExceeded, message).unknown())
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use common::{buf::BufPool, shutdown::Shutdown, sync::Mutex};
    use net::{MemNetwork, NetConfig, Router, Transports};
    use types::{
        id::NodeId,
        node::{Node, NodeKind, NodeStatus},
        routing::RoutingInfo,
        rpc::meta::{StatFs, StatFsReply},
        version::RoutingVersion,
    };

    use super::*;

    pub(super) fn node(id: u32, kind: NodeKind, status: NodeStatus) -> (NodeId, Node) {
        let node = Node {
            id: NodeId(id),
            kind,
            addresses: vec![format!("node-{id}")],
            tags: Vec::new(),
            status,
            holder: None,
            extensions: types::extension::Extensions::NONE,
        };
        (NodeId(id), node)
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
        let router = Router::new().on::<StatFs, _>(move |(), (), incoming| {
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
        assert!(
            callers[..3]
                .iter()
                .all(|caller| caller.request == callers[0].request)
        );
        let repeated = Vec::from_iter(callers[1..].iter().map(|it| it.fields.is_repeated));
        assert_eq!(repeated, [true, true, false]);
        assert_ne!(callers[3].request, callers[0].request);
    }
}
