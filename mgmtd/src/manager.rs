//! Answers the requests to a manager, and holds the memory of the leader.
//!
//! Every answer except that of `managers` requires that this manager certainly leads now
//! (`leadership`). The leader's memory belongs to one term: in a new term it starts empty.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    sync::{Arc, atomic::AtomicBool},
    time::Duration,
};

use common::{
    env::{Env, Instant},
    sync::Mutex,
};
use net::protection::Principals;
use tokio::sync::Notify;
use types::{
    access::{Encryption, PublicKey, split_address},
    capability::Secret,
    id::{ClientId, NodeId, RequestId},
    node::NodeKind,
    release,
    routing::RoutingInfo,
    rpc::mgmtd::{
        CreateChainsReply, CreateChainsRequest, CreateGroupsRequest, Heartbeat, HeartbeatReply,
        RoutingNews, SpaceReply, StepDown, WatchRoutingRequest,
    },
    session::ClientSession,
    status::{Status, StatusCode},
    version::RoutingVersion,
};

use self::bootstrap::Obstacle;
use crate::{
    leader::{
        client_sessions::ClientSessions,
        events::Events,
        facts::{Deletions, JobSettings, Timers},
        lease::{LeaseTable, LeaseTimes},
        view::View,
    },
    raft::{Peers, RaftMember, Term, leadership::Leadership, membership::Membership, not_leader},
    state::{
        cluster::{Cluster, id_conflict, removed_conflict},
        command::{Action, Asked, Command, Outcome, Registration},
        lineage::Behind,
        placement::{Form, Placement},
    },
};

mod access;
pub(crate) mod bootstrap;
mod claims;
mod distrust;
mod follow;
mod group;
mod jobs;
pub(crate) mod keeper;
mod namespace;
mod observe;
mod operate;
mod policy;
mod recover;
mod renewal;
mod settings;
mod yielding;

pub(crate) use access::{check_node, check_sender};
pub(crate) use distrust::Paced;
pub(crate) use yielding::SURVEYED_MAX;

/// The longest time that a watch waits. Then the caller asks again.
const WATCH_WAIT_MAX: Duration = Duration::from_secs(30);
/// The part of a caller's deadline that is reserved for sending the reply.
const REPLY_TIME: Duration = Duration::from_millis(100);
/// The most addresses, and the most tags, in a heartbeat.
const STRINGS_MAX: usize = 64;
/// The longest address or tag.
const STRING_BYTES_MAX: usize = 512;
/// The most disks of one node: the index of a disk is a byte.
const DISKS_MAX: usize = 256;
/// The longest description of why a disk failed. No node sends a longer one.
const FAILURE_BYTES_MAX: usize = 64 << 10;
/// The most targets that one node reports to have or to resync: far more than disks can hold.
const TARGETS_MAX: usize = 64 << 10;
/// The most nodes: each has an entry in the log and in every map.
const NODES_MAX: usize = 16 << 10;

/// The times that a manager uses.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ManagerTimes {
    pub(crate) leases: LeaseTimes,
    pub(crate) client_session: Duration,
    /// How long a standing invitation works.
    pub(crate) invitation: Duration,
    pub(crate) jobs: JobSettings,
}

/// How a new cluster is protected.
#[derive(Debug)]
pub(crate) struct FirstAccess {
    /// Who may connect; empty in an open cluster.
    pub(crate) principals: Principals,
    pub(crate) encryption: Encryption,
}

/// Answers the requests to one manager.
pub(crate) struct Manager {
    env: Env,
    times: ManagerTimes,
    /// They begin as those in `times`, and can change.
    job_settings: Mutex<JobSettings>,
    member: Arc<RaftMember>,
    leadership: Leadership,
    peers: Arc<dyn Peers>,
    membership: Arc<Membership>,
    /// The addresses of the members according to the configuration.
    configured: Mutex<BTreeMap<NodeId, String>>,
    first: FirstAccess,
    /// Why the new cluster does not exist yet, if this member was started to create it.
    obstacle: Obstacle,
    memory: Mutex<Option<Memory>>,
    /// The leader has answered that this member was removed.
    removed: AtomicBool,
    /// When this manager last named a successor.
    yielded: Mutex<Option<Instant>>,
    /// Signals the leader's loop that there is news.
    news: Notify,
    /// Replies with maps are made one at a time, so that a thousand of them do not get ahead of all
    /// other tasks.
    making_reply: tokio::sync::Mutex<()>,
    /// Locked while chains are created.
    creating: tokio::sync::Mutex<()>,
    /// They outlast terms.
    pub(crate) events: Mutex<Events>,
}

impl fmt::Debug for Manager {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Manager").finish_non_exhaustive()
    }
}

/// The leader's memory in one term. It is not replicated.
#[derive(Debug)]
pub(crate) struct Memory {
    term: Term,
    pub(crate) leases: LeaseTable,
    sessions: ClientSessions,
    paces: distrust::Paces,
    /// The list of those who may connect that each server uses.
    confirmed: BTreeMap<NodeId, RoutingVersion>,
    /// When invitations were made.
    invitations: BTreeMap<PublicKey, Instant>,
    /// From when on the age of each standing invitation is counted, and how old it may get.
    standing: BTreeMap<PublicKey, (Instant, Duration)>,
    /// The secret for capabilities, and when it was made.
    secret: Option<(Secret, Instant)>,
    /// The storage nodes from whose maps the present one is known to descend.
    compared: BTreeSet<NodeId>,
    /// Set for the rest of the term if a node has a map from which it does not.
    behind: Option<Behind>,
    /// When the followers were asked about silent storage nodes, and how many were silent.
    surveyed: Option<(Instant, usize)>,
    /// It has a lock of its own, because it is used while all targets are looked at.
    timers: Arc<Mutex<Timers>>,
    deletions: Deletions,
    view: Arc<View>,
    /// Until when an operator counts as watching the load.
    watched_until: Option<Instant>,
}

impl Manager {
    pub(crate) fn new(
        env: &Env,
        times: ManagerTimes,
        member: Arc<RaftMember>,
        leadership: Leadership,
        peers: Arc<dyn Peers>,
        membership: Arc<Membership>,
        first: FirstAccess,
    ) -> Self {
        Self {
            env: env.clone(),
            times,
            job_settings: Mutex::new(times.jobs),
            member,
            leadership,
            peers,
            membership,
            configured: Mutex::default(),
            first,
            obstacle: Obstacle::default(),
            memory: Mutex::default(),
            removed: AtomicBool::new(false),
            yielded: Mutex::default(),
            news: Notify::new(),
            making_reply: tokio::sync::Mutex::default(),
            creating: tokio::sync::Mutex::default(),
            events: Mutex::default(),
        }
    }

    /// Returns the state after the last entry that was applied here.
    pub(crate) fn cluster(&self) -> Arc<Cluster> {
        self.member.cluster()
    }

    /// Returns whether the log contains the id of the cluster. Until then no request is answered.
    pub(crate) fn is_named(&self) -> bool {
        self.cluster().routing.cluster.is_some()
    }

    /// Waits for the first entry of the log, which contains the id of the cluster. Never returns if
    /// the entry is there already.
    pub(crate) async fn becomes_named(&self) {
        let mut states = self.member.subscribe();
        let named = states.wait_for(|state| state.routing.cluster.is_some());
        if self.is_named() || named.await.is_err() {
            std::future::pending::<()>().await;
        }
    }

    /// Puts the id of the cluster into the log, and who may connect. Returns whether that has
    /// succeeded.
    pub(crate) async fn found_cluster(&self, deadline: Instant) -> bool {
        let Some(id) = self.membership.cluster() else {
            return false;
        };
        // In this order, a cluster that has a name is protected as it should be, and will never get
        // a first list.
        let mut commands = Vec::new();
        if !self.first.principals.is_empty() {
            commands.push(Command::Protect(self.first.principals.clone()));
            commands.push(Command::Act {
                action: Action::Encrypt(self.first.encryption),
                asked: Asked {
                    client: ClientId(id.0),
                    request: RequestId(0),
                },
            });
        }
        let level = release::level();
        commands.push(Command::Found { id, level });
        for command in commands {
            if let Err(error) = self.propose(command, deadline).await {
                tracing::warn!(%error, "cannot put the id of the cluster into the log yet");
                return false;
            }
        }
        true
    }

    /// Waits for news that may lead to a decision.
    pub(crate) async fn wait_for_news(&self) {
        self.news.notified().await;
    }

    /// Calls `work` with the leader's memory, which is empty at the beginning of a term.
    ///
    /// # Errors
    /// NotLeader.
    pub(crate) fn lead<T>(
        &self,
        work: impl FnOnce(&mut Memory, &Arc<Cluster>, Instant) -> T,
    ) -> Result<T, Status> {
        let mut locked = self.memory.lock();
        let (memory, now) = self.memory_of_term(&mut locked)?;
        // Read while the memory is locked: a node that was declared failed gets a lease again only
        // after `LeaseTable::decided`, and then its fence is in this state.
        let cluster = self.member.cluster();
        Ok(work(memory, &cluster, now))
    }

    /// Checks that this manager leads. Returns the memory of its term, and the time of the check.
    fn memory_of_term<'a>(
        &self,
        memory: &'a mut Option<Memory>,
    ) -> Result<(&'a mut Memory, Instant), Status> {
        let now = self.env.now();
        let Some(term) = self.leadership.at(now) else {
            if let Some(memory) = memory.as_mut().filter(|_| self.member.believes_to_lead()) {
                memory.leases.suspect_self(now);
            }
            return Err(self.not_leader());
        };
        if !self.is_named() {
            let message = "the first entry of the managers' log is being written";
            return Err(Status::new(StatusCode::NotReady, message));
        }
        let current = memory.take().filter(|memory| memory.term == term);
        let memory = memory.insert(current.unwrap_or_else(|| Memory {
            term,
            leases: LeaseTable::new(self.times.leases, now, self.env.mistake()),
            sessions: ClientSessions::new(self.times.client_session, now),
            paces: distrust::Paces::default(),
            confirmed: BTreeMap::new(),
            invitations: BTreeMap::new(),
            standing: BTreeMap::new(),
            secret: None,
            compared: BTreeSet::new(),
            behind: None,
            surveyed: None,
            timers: Arc::default(),
            deletions: Deletions::default(),
            view: Arc::default(),
            watched_until: None,
        }));
        Ok((memory, now))
    }

    /// Puts a command into the log.
    ///
    /// # Errors
    /// As `RaftMember::propose`, and Conflict if this leader is behind (RM2).
    pub(crate) async fn propose(
        &self,
        command: Command,
        deadline: Instant,
    ) -> Result<Outcome, Status> {
        // A stolen key may have claimed that this leader is behind, so keys can still be removed.
        let expels = matches!(
            command,
            Command::Act {
                action: Action::Expel { .. },
                ..
            }
        );
        if let (Ok(Some(behind)), false) = (self.lead(|memory, _, _| memory.behind), expels) {
            return Err(behind.refusal());
        }
        self.member.propose(command, deadline).await
    }

    pub(crate) fn not_leader(&self) -> Status {
        if self.member.believes_to_lead() {
            let message = "this manager was elected, but a majority has not confirmed that lately";
            return Status::new(StatusCode::NotLeader, message);
        }
        // A member that was removed while it led still believes that it leads. Its address must not
        // be returned.
        let others = self.member.leader().filter(|id| *id != self.member.id());
        not_leader(others.and_then(|leader| self.address_of(leader)))
    }

    /// Handles a heartbeat: it renews the lease of the node and reports the states of its targets.
    pub(crate) async fn heartbeat(
        &self,
        heartbeat: &Heartbeat,
        deadline: Instant,
    ) -> Result<HeartbeatReply, Status> {
        check_size(heartbeat)?;
        heartbeat.extensions.check("heartbeat")?;
        self.membership.check(heartbeat.cluster)?;
        let known = self.lead(|memory, cluster, now| {
            if heartbeat.kind == NodeKind::Mgmtd {
                self.check_manager(heartbeat.node)?;
            }
            // In an open cluster it could connect, and would serve without the secrets for
            // capabilities.
            if let Some(Ok((_, Some(key)))) =
                heartbeat.addresses.first().map(|it| split_address(it))
            {
                access::check_not_removed(cluster, key)?;
            }
            // Refused before the proposal, so that a wrong configuration does not fill the log.
            let conflict = id_conflict(&cluster.routing, heartbeat.node, heartbeat.kind);
            let conflict =
                conflict.or_else(|| removed_conflict(cluster, heartbeat.node, heartbeat.kind));
            conflict.map_or(Ok(()), Err)?;
            check_node_limit(&cluster.routing, heartbeat.node)?;
            memory.compare_first(cluster, heartbeat);
            let checked = memory.leases.check_order(now, heartbeat, &cluster.routing);
            // A leader that is behind does not know who holds the id.
            checked.map_err(|status| memory.behind.map_or(status, Behind::refusal))?;
            Ok::<_, Status>(is_registered(heartbeat, &cluster.routing))
        })??;
        if !known {
            let registration = Registration {
                id: heartbeat.node,
                kind: heartbeat.kind,
                addresses: heartbeat.addresses.clone(),
                tags: heartbeat.tags.clone(),
            };
            self.propose(Command::RegisterNode(registration), deadline)
                .await?;
        }
        self.note_key(heartbeat, deadline).await;
        self.lead(|memory, cluster, now| {
            let (node, routing) = (heartbeat.node, &cluster.routing);
            memory.check_current(heartbeat.kind)?;
            access::check_confirmed(memory, cluster, heartbeat)?;
            let accepted = memory.leases.heartbeat(now, heartbeat, cluster)?;
            if accepted.news {
                self.news.notify_one();
            }
            let mut step_down = stepping_down(node, cluster);
            step_down.extend(memory.leases.stepping_down(node, routing));
            Ok(HeartbeatReply {
                lease_ms: u64::try_from(accepted.lease.as_millis()).unwrap_or(u64::MAX),
                routing_version: routing.version,
                step_down,
                secret: None,
                delete: memory.deletions.of(cluster, node),
                is_set_aside: memory
                    .leases
                    .heard()
                    .verdicts
                    .has_to_stand_by(routing, node),
            })
        })?
    }

    /// Returns the changes since the caller's map. Waits for them if there are none yet.
    pub(crate) async fn watch_routing(
        &self,
        request: &WatchRoutingRequest,
        deadline: Instant,
    ) -> Result<RoutingNews, Status> {
        self.membership.check(request.cluster)?;
        let Some(map) = self.newer_map(request, deadline).await? else {
            return Ok(RoutingNews::Nothing);
        };
        // A caller that has given up asks again. If its old request stayed in the queue, the queue
        // would grow faster than it is served.
        let making = self.env.timeout_at(deadline, self.making_reply.lock());
        let _making = making.await.map_err(|_| {
            let message = "the manager is busy sending the map to others";
            Status::new(StatusCode::DeadlineExceeded, message)
        })?;
        tokio::task::yield_now().await;
        // The caller would have to ask again for the changes that were made during the wait.
        let newest = self.member.subscribe().borrow().routing.clone();
        let map = std::cmp::max_by_key(map, newest, |map| map.version);
        Ok(match self.member.changes_since(request.known, &map) {
            Some(delta) => RoutingNews::Delta(delta),
            None => RoutingNews::Whole(RoutingInfo::clone(&map)),
        })
    }

    async fn newer_map(
        &self,
        request: &WatchRoutingRequest,
        deadline: Instant,
    ) -> Result<Option<Arc<RoutingInfo>>, Status> {
        self.watch(request.wait_ms, deadline, |state| {
            let is_newer = state.routing.version > request.known;
            is_newer.then(|| state.routing.clone())
        })
        .await
    }

    /// Waits until `look` finds something in the state. Returns `None` if there is nothing after
    /// `wait_ms`.
    async fn watch<T>(
        &self,
        wait_ms: u64,
        deadline: Instant,
        look: impl Fn(&Cluster) -> Option<T>,
    ) -> Result<Option<T>, Status> {
        let wait = Duration::from_millis(wait_ms).min(WATCH_WAIT_MAX);
        // The reply must arrive before the caller's deadline.
        let until = (self.env.now() + wait).min(deadline - REPLY_TIME);
        let mut terms = self.leadership.subscribe();
        let mut states = self.member.subscribe();
        loop {
            if self.leadership.at(self.env.now()).is_none() {
                return Err(self.not_leader());
            }
            let found = look(&states.borrow_and_update());
            if found.is_some() {
                return Ok(found);
            }
            tokio::select! {
                // An error means that this manager is shutting down.
                changed = states.changed() => if changed.is_err() { return Err(self.not_leader()) },
                changed = terms.changed() => if changed.is_err() { return Err(self.not_leader()) },
                () = self.env.sleep_until(until) => return Ok(None),
            }
        }
    }

    /// Opens or renews the session of a client.
    pub(crate) fn extend_client_session(
        &self,
        session: ClientSession,
        owner: Option<&str>,
        peer: Arc<str>,
    ) -> Result<(), Status> {
        self.lead(|memory, cluster, now| {
            let client = session.client;
            if cluster.access.evicted.contains(&client) {
                return Err(Status::evicted());
            }
            memory.sessions.extend(now, session, owner)?;
            memory.sessions.note_peer(client, peer);
            Ok(())
        })?
    }

    /// Ends the session of a client.
    pub(crate) fn end_client_session(
        &self,
        client: ClientId,
        owner: Option<&str>,
    ) -> Result<(), Status> {
        self.lead(|memory, _, _| memory.sessions.end(client, owner))?
    }

    /// Lists the sessions of clients.
    pub(crate) fn list_client_sessions(&self) -> Result<Vec<ClientSession>, Status> {
        self.lead(|memory, _, now| memory.sessions.list(now))?
    }

    /// Creates chains over the alive storage nodes.
    pub(crate) async fn create_chains(
        &self,
        request: &CreateChainsRequest,
        asked: Asked,
        deadline: Instant,
    ) -> Result<CreateChainsReply, Status> {
        let &CreateChainsRequest {
            table,
            count,
            replicas,
        } = request;
        let command = move |cluster: &Cluster, layout: Placement| {
            cluster.check_form(table, None)?;
            let chains = layout.place(count, replicas)?;
            Ok(Command::CreateChains {
                table,
                chains,
                asked,
            })
        };
        self.create(Form::Chains, command, asked, deadline).await
    }

    /// Creates the groups of a coded table over the alive storage nodes.
    pub(crate) async fn create_groups(
        &self,
        request: &CreateGroupsRequest,
        asked: Asked,
        deadline: Instant,
    ) -> Result<CreateChainsReply, Status> {
        let &CreateGroupsRequest { table, count, code } = request;
        let command = move |cluster: &Cluster, layout: Placement| {
            cluster.check_form(table, Some(code))?;
            let groups = layout.place_groups(count, code)?;
            Ok(Command::CreateGroups {
                table,
                code,
                groups,
                asked,
            })
        };
        self.create(Form::Groups, command, asked, deadline).await
    }

    async fn create(
        &self,
        form: Form,
        command: impl FnOnce(&Cluster, Placement) -> Result<Command, Status> + Send + 'static,
        asked: Asked,
        deadline: Instant,
    ) -> Result<CreateChainsReply, Status> {
        // Choosing disks takes seconds in a large cluster. The repetitions of a request must not do
        // that again, beside it.
        let _turn = self.creating.lock().await;
        let (cluster, facts) = self.complete_facts()?;
        if let Some((_, Outcome::Created { chains, version })) =
            cluster.answered.iter().find(|it| it.0 == asked)
        {
            let (chains, version) = (chains.clone(), *version);
            return Ok(CreateChainsReply { chains, version });
        }
        let leaving = cluster.jobs.leaving();
        let layout = Placement::new(form, &cluster.routing, &facts.usable(&cluster), &leaving);
        let command = self.env.blocking(move || command(&cluster, layout)).await?;
        match self.propose(command, deadline).await? {
            Outcome::Created { chains, version } => {
                self.news.notify_one();
                Ok(CreateChainsReply { chains, version })
            }
            other => Err(operate::unexpected(&other)),
        }
    }

    /// Returns a version of the map as a unique number.
    pub(crate) async fn take_version(&self, deadline: Instant) -> Result<RoutingVersion, Status> {
        self.lead(|_, _, _| ())?;
        match self.propose(Command::TakeVersion, deadline).await? {
            Outcome::Done(version) => Ok(version),
            other => Err(operate::unexpected(&other)),
        }
    }

    /// Reports the space of all alive storage nodes.
    pub(crate) fn space(&self) -> Result<SpaceReply, Status> {
        let (heard, cluster, now) = self
            .lead(|memory, cluster, now| (memory.leases.heard().clone(), cluster.clone(), now))?;
        Ok(SpaceReply {
            targets: heard.local_states(now, &cluster.routing),
            ..heard.space(now, &cluster)
        })
    }
}

/// Checks the size of a heartbeat: the leader keeps its content in memory until the next one.
fn check_size(heartbeat: &Heartbeat) -> Result<(), Status> {
    let invalid = |message: String| Err(Status::new(StatusCode::InvalidArgument, message));
    let strings = [&heartbeat.addresses, &heartbeat.tags];
    let fits = strings.iter().all(|list| {
        list.len() <= STRINGS_MAX && list.iter().all(|text| text.len() <= STRING_BYTES_MAX)
    });
    if !fits {
        return invalid(format!(
            "a node has at most {STRINGS_MAX} addresses and tags of at most {STRING_BYTES_MAX} bytes each"
        ));
    }
    let failures = heartbeat.disks.iter().flat_map(|disk| &disk.failure);
    let longest = failures.map(String::len).max().unwrap_or(0);
    let disks = heartbeat.disks.len();
    if disks > DISKS_MAX || longest > FAILURE_BYTES_MAX {
        return invalid(format!(
            "a heartbeat has at most {DISKS_MAX} disks, and at most {FAILURE_BYTES_MAX} bytes about a failure; \
             this one has {disks} disks and {longest} bytes"
        ));
    }
    let told = [
        heartbeat.targets.len(),
        heartbeat.resyncs.len(),
        heartbeat.deleted.len(),
        heartbeat.digests.len(),
    ];
    if let Some(targets) = told.into_iter().find(|count| *count > TARGETS_MAX) {
        return invalid(format!(
            "a heartbeat has at most {TARGETS_MAX} targets; this one has {targets}"
        ));
    }
    Ok(())
}

/// Checks that the node is registered, or that there is room for another one.
fn check_node_limit(routing: &RoutingInfo, node: NodeId) -> Result<(), Status> {
    if routing.nodes.contains_key(&node) || routing.nodes.len() < NODES_MAX {
        return Ok(());
    }
    let message = format!("{NODES_MAX} nodes are registered, which is the maximum");
    Err(Status::new(StatusCode::Conflict, message))
}

fn is_registered(heartbeat: &Heartbeat, routing: &RoutingInfo) -> bool {
    routing.nodes.get(&heartbeat.node).is_some_and(|node| {
        node.kind == heartbeat.kind
            && node.addresses == heartbeat.addresses
            && node.tags == heartbeat.tags
    })
}

/// Returns the targets of a node that are to leave service for a rotation.
fn stepping_down(node: NodeId, cluster: &Cluster) -> Vec<StepDown> {
    let on_node = |step: &&StepDown| {
        let holder = cluster.routing.node_of(step.target);
        holder.is_some_and(|holder| holder.id == node)
    };
    let steps = cluster.rotating.values().filter(on_node);
    steps.copied().collect()
}
