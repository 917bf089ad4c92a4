//! Requests to the manager group: finds the leader and keeps using it.
//!
//! The client knows the members from its configuration and from the routing maps. So a process
//! keeps working after all managers of its configuration have been replaced. A member that is not
//! the leader returns the address of the leader if it knows it. If a member does not answer, the
//! client asks the next one. It retries only after failures that another member may not have.
//!
//! If a member names a leader that has just not answered, requests take a detour through that
//! member, until the leader answers a probe (protocol GR13).

use std::{
    collections::BTreeSet,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use common::{
    backoff::Backoff,
    buf::BufPool,
    env::{Env, Instant},
    sync::Mutex,
};
use futures::future::BoxFuture;
use net::{Bulk, EncodedRequest, Endpoint, NetConfig, Transports};
use tokio::sync::watch;
use types::{
    access::{PublicKey, has_key, split_address},
    envelope::RequestFields,
    id::{ClientId, ClusterId, RequestId},
    node::{Node, NodeStatus},
    routing::RoutingInfo,
    rpc::{
        Caller, Rpc,
        access::PrincipalList,
        mgmtd::{HeartbeatReply, PASSED_ON, PassOn, PassOnRequest},
    },
    status::{Detail, Status, StatusCode},
    user::Identity,
};

use crate::{cluster_config::ClusterConfig, metrics, session_clock::SessionClock};

/// How long a server that does not accept the key of this process may take to get the newest list
/// of keys.
pub(crate) const LISTED_LIMIT: Duration = Duration::from_secs(3);
/// Another member is asked after this long without an answer.
const ATTEMPT_LIMIT: Duration = Duration::from_secs(3);
/// During a detour, the leader is probed at most once in this time, and for this long.
const PROBE_TIME: Duration = Duration::from_secs(1);

/// Sends requests to the leader of the managers, and finds the next leader when it changes. Cheap
/// to clone.
#[derive(Clone, Debug)]
pub struct MgmtdClient(Arc<ManagerChoice>, Endpoint);

#[derive(Debug)]
struct ManagerChoice {
    env: Env,
    client: ClientId,
    next_request: AtomicU64,
    takes_detours: AtomicBool,
    choice: Mutex<Choice>,
    session: SessionClock,
    /// See `HeartbeatReply::is_set_aside`.
    is_set_aside: watch::Sender<bool>,
    /// The last list that `follow_principals` has received.
    list: watch::Sender<Arc<PrincipalList>>,
}

/// Which member to ask.
#[derive(Debug, Default)]
struct Choice {
    /// Addresses from the configuration.
    configured: Vec<String>,
    /// Addresses of all members.
    members: Vec<String>,
    /// The keys of all managers that have been in a map.
    seen: BTreeSet<PublicKey>,
    /// The address of the leader, if it is known.
    leader: Option<String>,
    /// The index of the member to ask when the leader is not known.
    next: usize,
    /// The members that have not answered since the last direct success.
    silent: BTreeSet<String>,
    /// The member that has named the leader.
    named_by: Option<String>,
    /// When a silent leader was last probed.
    probed: Option<Instant>,
}

impl MgmtdClient {
    /// A client with an endpoint of its own, for a process that only talks to the managers of a
    /// cluster file.
    ///
    /// # Errors
    /// When the key of the file cannot be used.
    pub fn of_file(env: &Env, config: ClusterConfig) -> Result<Self, Status> {
        let transports = Transports::default().protected(config.protection()?);
        let endpoint = Endpoint::new(env, transports, BufPool::new(0), NetConfig::default());
        let id = endpoint.new_client_id();
        Ok(Self::new(env, endpoint, config.mgmtd, id))
    }

    /// A client of the managers at `addresses`.
    pub fn new(env: &Env, endpoint: Endpoint, addresses: Vec<String>, client: ClientId) -> Self {
        let choice = ManagerChoice {
            env: env.clone(),
            choice: Mutex::new(Choice {
                members: addresses.clone(),
                configured: addresses,
                ..Choice::default()
            }),
            client,
            next_request: AtomicU64::new(1),
            takes_detours: AtomicBool::new(true),
            session: SessionClock::default(),
            is_set_aside: watch::Sender::default(),
            list: watch::Sender::default(),
        };
        Self(Arc::new(choice), endpoint)
    }

    /// The same client with connections of its own, whose tasks run on the thread that makes the
    /// calls (protocol M10).
    #[must_use]
    pub fn for_heartbeats(&self) -> Self {
        Self(self.0.clone(), self.1.for_heartbeats())
    }

    pub(crate) fn forbid_detours(&self) {
        self.0.takes_detours.store(false, Ordering::Relaxed);
    }

    /// The session of this client with the managers.
    pub fn session(&self) -> &SessionClock {
        &self.0.session
    }

    /// A receiver of each list of those who may connect that this server gets. The first one is
    /// empty.
    pub fn principal_lists(&self) -> watch::Receiver<Arc<PrincipalList>> {
        self.0.list.subscribe()
    }

    pub(crate) fn learn_principals(&self, list: PrincipalList) {
        self.0.list.send_replace(Arc::new(list));
    }

    /// Notes which cluster this process belongs to. It does not connect to servers of other
    /// clusters from now on.
    pub fn join_cluster(&self, cluster: ClusterId) {
        self.1.join_cluster(cluster);
    }

    /// Closes the connections to servers that have failed or left between two maps. With RDMA or
    /// shared memory, a server reaches the buffers of its clients for as long as it is connected,
    /// and its key may have been removed (protocol AU4).
    pub(crate) fn disconnect_lost(&self, before: &RoutingInfo, after: &RoutingInfo) {
        let is_alive = |node: &&Node| node.status == NodeStatus::Alive;
        for node in before.nodes.values().filter(is_alive) {
            let now = after.nodes.get(&node.id).filter(is_alive);
            let is_kept =
                |address: &&String| now.is_some_and(|now| now.addresses.contains(address));
            for address in node.addresses.iter().filter(|address| !is_kept(address)) {
                self.1.disconnect(address);
            }
        }
    }

    /// Takes what the reply to a heartbeat tells all servers.
    pub fn learn_from(&self, reply: &HeartbeatReply) {
        if let (Some(protection), Some(secret)) = (self.1.protection(), &reply.secret) {
            protection.learn_secret(secret.clone(), self.0.env.now());
        }
        self.0
            .is_set_aside
            .send_if_modified(|it| std::mem::replace(it, reply.is_set_aside) != *it);
    }

    /// Whether the managers want another server to serve in place of this one.
    pub fn watch_set_aside(&self) -> watch::Receiver<bool> {
        self.0.is_set_aside.subscribe()
    }

    /// Sets the current managers. The managers of the configuration are asked after these, because
    /// they may be available when the current ones are not. A manager that was removed is not asked
    /// any more, because its key may be stolen.
    pub fn learn_managers(&self, mut addresses: Vec<String>) {
        let mut choice = self.0.choice.lock();
        addresses.retain(|address| choice.is_usable(address));
        let key_of = |address: &String| split_address(address).ok()?.1;
        let present: BTreeSet<PublicKey> = addresses.iter().filter_map(key_of).collect();
        choice.seen.extend(&present);
        let was_removed = |address: &String| {
            key_of(address).is_some_and(|key| choice.seen.contains(&key) && !present.contains(&key))
        };
        let configured = choice.configured.iter();
        let others: Vec<String> = configured
            .filter(|address| !addresses.contains(address) && !was_removed(address))
            .cloned()
            .collect();
        if choice.leader.as_ref().is_some_and(was_removed) {
            choice.leader = None;
        }
        addresses.extend(others);
        choice.members = addresses;
    }

    /// The managers of the configuration.
    pub fn configured(&self) -> Vec<String> {
        self.0.choice.lock().configured.clone()
    }

    /// Replaces the managers of the configuration, when this process gets a key (protocol AU19).
    pub fn configure(&self, addresses: Vec<String>) {
        *self.0.choice.lock() = Choice {
            members: addresses.clone(),
            configured: addresses,
            ..Choice::default()
        };
    }

    /// Sends a request to the leader, and searches for the leader until `deadline`.
    ///
    /// # Errors
    /// The leader's answer, or why no leader was found in time.
    pub async fn call<M: Rpc>(
        &self,
        request: &M::Request,
        deadline: Instant,
    ) -> Result<M::Response, Status> {
        self.call_within::<M>(request, deadline, ATTEMPT_LIMIT)
            .await
    }

    /// Like `call`, but a member may take up to `attempt` to answer. For long polls.
    ///
    /// # Errors
    /// See `call`.
    pub async fn call_within<M: Rpc>(
        &self,
        request: &M::Request,
        deadline: Instant,
        attempt: Duration,
    ) -> Result<M::Response, Status> {
        let request = EncodedRequest::of::<M>(request);
        let response = self.call_encoded(&request, deadline, attempt).await?;
        EncodedRequest::decode_response::<M>(&response)
    }

    /// The future is boxed, so that its code is compiled once here and not for each type of
    /// request.
    fn call_encoded<'a>(
        &'a self,
        request: &'a EncodedRequest,
        deadline: Instant,
        attempt: Duration,
    ) -> BoxFuture<'a, Result<Bytes, Status>> {
        Box::pin(self.find_leader(request, deadline, attempt))
    }

    async fn find_leader(
        &self,
        request: &EncodedRequest,
        deadline: Instant,
        attempt: Duration,
    ) -> Result<Bytes, Status> {
        let shared = &*self.0;
        let caller = Caller {
            client: shared.client,
            request: RequestId(shared.next_request.fetch_add(1, Ordering::Relaxed)),
            identity: Identity::root(),
            grant: None,
            fields: RequestFields::default(),
        };
        let mut backoff = Backoff::new(Duration::from_millis(10), Duration::from_millis(200));
        let (started, mut refusal) = (shared.env.now(), None);
        loop {
            let address = shared.address()?;
            let until = (shared.env.now() + attempt).min(deadline);
            let status = match self.ask(&address, &caller, request, until).await {
                Ok(response) => {
                    let mut choice = shared.choice.lock();
                    if choice.is_usable(&address) {
                        choice.leader = Some(address);
                    }
                    return Ok(response);
                }
                Err(status) if !is_for_another_member(status.code) => return Err(status),
                Err(status) => status,
            };
            let pause = backoff.next_delay(&shared.env);
            let deadline = match status.code {
                StatusCode::NotListed => deadline.min(started + LISTED_LIMIT),
                _ => deadline,
            };
            let named = shared.learn(&address, &status);
            match status.code {
                StatusCode::NotListed => refusal = Some(status.clone()),
                // This manager accepts the key, so the other one may have an old list.
                StatusCode::NotLeader | StatusCode::NotReady => refusal = None,
                _ => {}
            }
            if shared.env.now() + pause >= deadline {
                // A manager that does not answer must not hide that the others refuse the key.
                let status = refusal.unwrap_or(status);
                if status.code == StatusCode::NotReady {
                    return Err(status);
                }
                let message = format!("no manager answered in time: {}", status.message);
                return Err(Status { message, ..status });
            }
            metrics::retried(request.name, status.code);
            tracing::debug!(method = request.name, address, %status, "asking another manager");
            // A leader that was just named is asked at once, unless members keep naming each other.
            if !named || pause > Duration::from_millis(50) {
                shared.env.sleep(pause).await;
            }
        }
    }

    /// Makes one attempt at a member, directly or through another one.
    async fn ask(
        &self,
        address: &str,
        caller: &Caller,
        request: &EncodedRequest,
        until: Instant,
    ) -> Result<Bytes, Status> {
        if let Some(follower) = self.detour(address, request.method) {
            let request = PassOnRequest {
                leader: address.to_owned(),
                method: request.method,
                body: request.body.clone(),
            };
            let answer = self
                .1
                .ask::<PassOn>(&follower, caller, &request, until)
                .await;
            return answer.map(Bytes::from);
        }
        let asked = self
            .1
            .call_encoded(address, caller, request, Bulk::default(), until);
        let answer = asked.await.result;
        let silent = &mut self.0.choice.lock().silent;
        match answer.as_ref().map_err(|status| status.code) {
            Ok(_) => silent.clear(),
            Err(StatusCode::Unreachable | StatusCode::DeadlineExceeded) => {
                silent.insert(address.to_owned());
            }
            Err(_) => {
                silent.remove(address);
            }
        }
        answer
    }

    /// Returns the member through which a silent leader is asked, and probes that leader meanwhile.
    fn detour(&self, address: &str, method: u16) -> Option<String> {
        let (mut choice, now) = (self.0.choice.lock(), self.0.env.now());
        let is_needed =
            choice.leader.as_deref() == Some(address) && choice.silent.contains(address);
        if !is_needed
            || !PASSED_ON.contains(&method)
            || !self.0.takes_detours.load(Ordering::Relaxed)
        {
            return None;
        }
        if choice.probed.is_none_or(|at| now >= at + PROBE_TIME) {
            choice.probed = Some(now);
            let (client, leader) = (self.clone(), address.to_owned());
            drop(self.0.env.spawn("leader-probe", async move {
                let probe = net::probe::release(&client.1, &leader, now + PROBE_TIME);
                if probe.await.is_ok() {
                    client.0.choice.lock().silent.remove(&leader);
                }
            }));
        }
        choice.named_by.clone().filter(|it| !choice.has_left(it))
    }
}

impl Choice {
    /// Whether this is a manager that was in an earlier map, and is not in the present one.
    fn has_left(&self, address: &str) -> bool {
        let key_of = |address: &str| split_address(address).ok()?.1;
        let is_present = |key| {
            self.members
                .iter()
                .any(|member| key_of(member) == Some(key))
        };
        key_of(address).is_some_and(|key| self.seen.contains(&key) && !is_present(key))
    }

    /// A process that knows the keys of the managers ignores addresses without one. They are from
    /// the time before the managers had keys.
    fn is_usable(&self, address: &str) -> bool {
        has_key(address) || !self.configured.iter().any(|known| has_key(known))
    }
}

impl ManagerChoice {
    fn address(&self) -> Result<String, Status> {
        let choice = self.choice.lock();
        if let Some(leader) = &choice.leader {
            return Ok(leader.clone());
        }
        let member = choice
            .members
            .get(choice.next % choice.members.len().max(1));
        member.cloned().ok_or_else(|| {
            Status::new(
                StatusCode::InvalidArgument,
                "no manager address is configured (`mgmtd`)",
            )
        })
    }

    /// Decides from a failure of `address` which member to ask next. Returns true if the member has
    /// named another leader.
    fn learn(&self, address: &str, status: &Status) -> bool {
        let mut choice = self.choice.lock();
        let count = choice.members.len().max(1);
        let asked = choice.members.get(choice.next % count);
        if asked.is_some_and(|member| member == address) {
            // Always the next one, so that a member that names a dead leader is not asked forever.
            choice.next = choice.next.wrapping_add(1);
        }
        if let Detail::Leader(leader) = &status.detail
            && leader != address
            && choice.is_usable(leader)
            && !choice.has_left(leader)
        {
            choice.leader = Some(leader.clone());
            // On a detour, the answer is that of the member that has named the last leader.
            if !choice.silent.contains(address) {
                choice.named_by = Some(address.to_owned());
            }
            return true;
        }
        // Another caller may have found the leader meanwhile, so only this address is dropped.
        if choice.leader.as_deref() == Some(address) {
            choice.leader = None;
        }
        false
    }
}

/// Whether a failure concerns the member that was asked, and not the request.
pub fn is_for_another_member(code: StatusCode) -> bool {
    matches!(
        code,
        StatusCode::NotLeader
            | StatusCode::Unreachable
            | StatusCode::DeadlineExceeded
            | StatusCode::Overloaded
            | StatusCode::NotReady
            | StatusCode::NoQuorum
            | StatusCode::NotListed
    )
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use common::{buf::BufPool, shutdown::Shutdown};
    use net::{MemNetwork, NetConfig, Router, Transports};
    use types::rpc::mgmtd::{GetSpace, SpaceReply};

    use super::*;

    /// What each manager answers, and how often it was asked.
    type Group = Arc<Mutex<BTreeMap<u32, (Result<u64, Status>, u32)>>>;

    struct Fixture {
        env: Env,
        group: Group,
        client: MgmtdClient,
        _shutdown: Shutdown,
    }

    async fn fixture(listening: &[u32]) -> Fixture {
        let env = Env::seeded(2);
        let transports = Transports::with_mem(MemNetwork::new());
        let endpoint = Endpoint::new(&env, transports, BufPool::new(0), NetConfig::default());
        let (group, shutdown) = (Group::default(), Shutdown::new());
        for &id in listening {
            let member = group.clone();
            let router = Router::new().on::<GetSpace, _>(move |(), (), _| {
                let mut group = member.lock();
                let (answer, asked) = group.get_mut(&id).unwrap();
                *asked += 1;
                std::future::ready(answer.clone().map(|capacity_bytes| SpaceReply {
                    capacity_bytes,
                    ..SpaceReply::default()
                }))
            });
            let name = format!("mem://m{id}");
            let served = endpoint.serve(&name, Arc::new(router), shutdown.signal());
            drop(served.await.unwrap());
        }
        let addresses = (1..=3).map(|id| format!("mem://m{id}")).collect();
        let client = MgmtdClient::new(&env, endpoint, addresses, ClientId(1));
        Fixture {
            env,
            group,
            client,
            _shutdown: shutdown,
        }
    }

    impl Fixture {
        fn answer(&self, id: u32, answer: Result<u64, Status>) {
            self.group.lock().insert(id, (answer, 0));
        }

        fn not_leader(&self, id: u32, leader: Option<u32>) {
            let status = Status::new(StatusCode::NotLeader, "not the leader");
            let status = match leader {
                Some(leader) => status.with_detail(Detail::Leader(format!("mem://m{leader}"))),
                None => status,
            };
            self.answer(id, Err(status));
        }

        async fn ask(&self) -> Result<u64, Status> {
            let deadline = self.env.now() + Duration::from_secs(20);
            let reply = self.client.call::<GetSpace>(&(), deadline).await;
            reply.map(|space| space.capacity_bytes)
        }

        fn asked(&self) -> Vec<u32> {
            self.group
                .lock()
                .values()
                .map(|(_, asked)| *asked)
                .collect()
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_leader_that_is_named_is_asked_and_kept() {
        let fixture = fixture(&[1, 2, 3]).await;
        fixture.not_leader(1, Some(3));
        fixture.not_leader(2, Some(3));
        fixture.answer(3, Ok(7));
        for _ in 0..4 {
            assert_eq!(fixture.ask().await, Ok(7));
        }
        assert_eq!(fixture.asked(), [1, 0, 4]);
        fixture.not_leader(3, None);
        fixture.answer(2, Ok(8));
        assert_eq!(fixture.ask().await, Ok(8));
    }

    #[tokio::test(start_paused = true)]
    async fn a_dead_member_is_passed_over() {
        let fixture = fixture(&[3]).await;
        fixture.answer(3, Ok(1));
        assert_eq!(fixture.ask().await, Ok(1));
    }

    #[tokio::test(start_paused = true)]
    async fn managers_that_a_map_named_are_asked_when_the_configured_ones_are_gone() {
        let fixture = fixture(&[7]).await;
        fixture.answer(7, Ok(1));
        fixture.client.learn_managers(vec!["mem://m7".to_owned()]);
        assert_eq!(fixture.ask().await, Ok(1));
        // And the other way round.
        let fixture = self::fixture(&[2]).await;
        fixture.answer(2, Ok(1));
        fixture.client.learn_managers(vec!["mem://m7".to_owned()]);
        assert_eq!(fixture.ask().await, Ok(1));
    }

    #[tokio::test(start_paused = true)]
    async fn the_leaders_refusal_is_the_answer() {
        let fixture = fixture(&[1, 2, 3]).await;
        let refusal = Status::new(StatusCode::Conflict, "too few nodes");
        for id in 1..=3 {
            fixture.answer(id, Err(refusal.clone()));
        }
        assert_eq!(fixture.ask().await, Err(refusal));
        assert_eq!(fixture.asked().iter().sum::<u32>(), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn a_group_that_does_not_answer_fails_at_the_deadline() {
        let fixture = fixture(&[]).await;
        let started = fixture.env.now();
        let status = fixture.ask().await.unwrap_err();
        assert_eq!(status.code, StatusCode::Unreachable);
        assert!(fixture.env.now() - started <= Duration::from_secs(20));
    }

    #[tokio::test]
    async fn a_manager_that_was_removed_is_not_asked_although_it_is_configured() {
        let client = fixture(&[]).await.client;
        let [a, b, c] = [1, 2, 3].map(|id| format!("mem://m{id}#{}", PublicKey([id; 32])));
        client.configure(vec![a.clone(), b.clone(), c.clone()]);
        // The third one may just not have registered yet.
        client.learn_managers(vec![a.clone(), b.clone()]);
        client.0.choice.lock().leader = Some(b.clone());
        client.learn_managers(vec![a.clone()]);
        assert_eq!(client.0.choice.lock().members, [a.clone(), c.clone()]);
        assert_eq!(client.0.address().unwrap(), a);
        client.learn_managers(vec![a.clone(), b.clone()]);
        assert_eq!(client.0.choice.lock().members, [a, b, c]);
    }
}
