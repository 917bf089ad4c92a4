//! The requests that a manager answers, from other nodes and clients and from the other managers.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use async_trait::async_trait;
use bytes::Bytes;
use common::env::Instant;
use futures::future::join_all;
use net::{Endpoint, Incoming, Router};
use serde::{Deserialize, Serialize};
use types::{
    access::{PublicKey, Roles},
    envelope::RequestFields,
    id::{ClientId, NodeId, RequestId},
    node::NodeKind,
    rpc::{
        Caller, Rpc, Service, callers,
        mgmtd::{
            AddManager, AddPrincipal, AddStandingInvitation, AddTarget, AnnounceKey, AppendTable,
            ChangeJobs, ChangeSetting, ClaimNode, CreateChains, CreateGroups, EndClientSession,
            EnlistManager, EnlistManagerRequest, EvictClients, ExtendClientSession, FinishUpgrade,
            FollowRouting, ForceLastServing, GetLevel, GetManagers, GetOverview, GetSpace, GetTop,
            Heartbeat, HeartbeatReply, Join, ListClientSessions, ListClients, ListDetails,
            ListEvents, ListKeyless, ListLeftovers, ListLosses, ListSettings, ManagersReply,
            PlanRebalance, RaiseStoreCount, RecordNamespace, RecordStoredNamespace, RecoverAdmin,
            RemoveManager, RemovePrincipal, RemoveTarget, RenewKey, ReportUsage, ReportWaits,
            ReportWriteBack, RotateChain, SendDetails, SendFilesets, SendFloods, SendHeartbeat,
            SendReport, SetAdmission, SetEncryption, SetGrant, SetPreferred, StartJob, StartList,
            TakeVersion, WatchPrincipals, WatchRouting,
        },
    },
    status::Status,
    user::Identity,
};

use super::audit;
use crate::{
    manager::{Manager, Paced, SURVEYED_MAX, check_node, check_sender},
    raft::{Peer, Peers, RaftMember, RaftMethod, membership::Membership, merge_addresses},
    state::command::Asked,
};

/// A request, and what the follower knows about its sender.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct PassedRequest {
    pub(super) key: Option<PublicKey>,
    pub(super) peer: String,
    pub(super) method: u16,
    pub(super) body: Vec<u8>,
}

/// Declares a method that managers call on each other.
macro_rules! between_managers {
    ($(#[$doc:meta])* $name:ident = $number:literal, $label:literal,
     $request:ty => $response:ty) => {
        $(#[$doc])*
        pub(super) enum $name {}

        impl Rpc for $name {
            const SERVICE: Service = Service::Raft;
            const METHOD: u16 = $number;
            const NAME: &'static str = $label;
            const CALLERS: Roles = callers::MANAGERS;
            type Request = $request;
            type Response = $response;
        }
    };
}

macro_rules! raft_methods {
    ($($name:ident = $number:literal, $label:literal, $method:ident;)*) => {
        $(between_managers!($name = $number, $label, Bytes => Bytes);)*

        fn raft_routes(member: &Arc<RaftMember>, membership: &Arc<Membership>) -> Router<RaftState> {
            Router::with_state(&(member.clone(), membership.clone()))
                $(.on::<$name, _>(|state, message, _| raft(state, RaftMethod::$method, message)))*
        }
    };
}

raft_methods! {
    RaftAppend = 1, "raft.append", Append;
    RaftVote = 2, "raft.vote", Vote;
    RaftInstallSnapshot = 3, "raft.install_snapshot", InstallSnapshot;
    RaftPreVote = 4, "raft.pre_vote", PreVote;
    RaftTransfer = 5, "raft.transfer", Transfer;
}
between_managers! {
    /// Returns those of the nodes that the receiver reaches (protocol GR8).
    Survey = 7, "raft.survey", Vec<NodeId> => BTreeSet<NodeId>
}
between_managers! {
    /// Answers a request that a follower has got. The inner error is meant for the client.
    Passed = 8, "raft.passed", PassedRequest => Result<Vec<u8>, Status>
}

type RaftState = (Arc<RaftMember>, Arc<Membership>);

async fn raft(state: RaftState, method: RaftMethod, message: Bytes) -> Result<Bytes, Status> {
    let (member, membership) = state;
    let body = membership.unseal(&message)?;
    member.handle(method, body).await.map(Bytes::from)
}

/// Routes all requests to this manager.
pub(crate) fn routes(
    manager: &Arc<Manager>,
    member: &Arc<RaftMember>,
    membership: &Arc<Membership>,
) -> Router<Arc<Manager>> {
    state_routes(manager)
        .merge(operator_routes(manager))
        .merge(report_routes(manager))
        .merge(observer_routes(manager))
        .merge(session_routes(manager))
        .merge(access_routes(manager))
        .merge(policy_routes(manager))
        .merge(raft_routes(member, membership))
        .merge(namespace_routes(manager))
        .merge(membership_routes(membership))
}

/// Routes the questions of the leader about the nodes that this manager reaches.
pub(super) fn survey_routes(
    member: &Arc<RaftMember>,
    peers: &Arc<NetPeers>,
) -> Router<(Arc<RaftMember>, Arc<NetPeers>)> {
    Router::with_state(&(member.clone(), peers.clone())).on::<Survey, _>(
        async |(member, peers), mut nodes, incoming| {
            // The rest of the time is for the reply.
            let deadline = incoming.started + (incoming.deadline - incoming.started) * 3 / 4;
            nodes.truncate(SURVEYED_MAX);
            let tests = nodes
                .into_iter()
                .map(|id| peers.reach(&member, id, deadline));
            Ok(join_all(tests).await.into_iter().flatten().collect())
        },
    )
}

fn state_routes(manager: &Arc<Manager>) -> Router<Arc<Manager>> {
    Router::with_state(manager)
        .on::<PlanRebalance, _>(async |manager, (), _| manager.plan_rebalance())
        .on::<GetOverview, _>(async |manager, (), _| manager.overview())
        .on::<TakeVersion, _>(async |manager, (), incoming| {
            let client = incoming.identified.as_deref();
            manager.pace(client, Paced::Entry).await?;
            manager.take_version(incoming.deadline).await
        })
        .on::<SendHeartbeat, _>(async |manager, heartbeat, incoming| {
            check_sender(incoming.identified.as_deref(), &heartbeat)?;
            let (client, kind) = (incoming.identified.as_deref(), heartbeat.kind);
            let answer = manager.heartbeat_of(client, heartbeat, incoming.deadline);
            let mut reply = answer.await?;
            if let Some(server) = client.filter(|_| kind != NodeKind::Mgmtd) {
                reply.secret = Some(manager.secret(server.key)?);
            }
            Ok(reply)
        })
        .on::<WatchRouting, _>(async |manager, request, incoming| {
            manager.watch_routing(&request, incoming.deadline).await
        })
        .on::<FollowRouting, _>(async |manager, request, incoming| {
            check_node(
                incoming.identified.as_deref(),
                request.node,
                NodeKind::Storage,
            )?;
            manager.follow_routing(&request, incoming.deadline).await
        })
        .on::<CreateGroups, _>(async |manager, request, incoming| {
            let result = manager
                .create_groups(&request, asked(&incoming), incoming.deadline)
                .await;
            audit::record::<CreateGroups>(&incoming, &audit::describe(&request), result)
        })
        .on::<CreateChains, _>(async |manager, request, incoming| {
            let asked = asked(&incoming);
            let deadline = incoming.deadline;
            let result = manager.create_chains(&request, asked, deadline).await;
            audit::record::<CreateChains>(&incoming, &audit::describe(&request), result)
        })
        .on::<GetSpace, _>(async |manager, (), _| manager.space())
        .on::<ListLosses, _>(async |manager, (), _| manager.losses())
        .on::<GetManagers, _>(async |manager, (), incoming| {
            manager.managers_for(incoming.identified.as_deref())
        })
}

fn report_routes(manager: &Arc<Manager>) -> Router<Arc<Manager>> {
    Router::with_state(manager)
        .on::<ClaimNode, _>(async |manager, claim, incoming| {
            manager
                .claim(incoming.identified.as_deref(), claim, incoming.deadline)
                .await
        })
        .on::<SendReport, _>(async |manager, report, incoming| {
            check_node(incoming.identified.as_deref(), report.node, report.kind)?;
            manager.report(report)
        })
        .on::<ReportWaits, _>(async |manager, (client, waits), incoming| {
            incoming.check_client(client)?;
            manager.report_waits(client, owner(&incoming), waits)
        })
        .on::<ReportWriteBack, _>(async |manager, (client, report), incoming| {
            incoming.check_client(client)?;
            manager.report_write_back(client, owner(&incoming), report)
        })
        .on::<ListSettings, _>(async |manager, (), _| manager.list_settings())
        .on::<GetLevel, _>(async |manager, (), _| manager.lead(|_, cluster, _| cluster.level))
}

fn observer_routes(manager: &Arc<Manager>) -> Router<Arc<Manager>> {
    Router::with_state(manager)
        .on::<SendDetails, _>(async |manager, (node, kind, details), incoming| {
            check_node(incoming.identified.as_deref(), node, kind)?;
            manager.take_details(node, kind, details)
        })
        .on::<SendFilesets, _>(async |manager, (node, list), incoming| {
            check_node(incoming.identified.as_deref(), node, NodeKind::Meta)?;
            manager.take_filesets(node, list)
        })
        .on::<SendFloods, _>(async |manager, (node, floods), incoming| {
            check_node(incoming.identified.as_deref(), node, NodeKind::Storage)?;
            manager.take_floods(node, floods)
        })
        .on::<ListDetails, _>(async |manager, (), _| manager.list_details())
        .on::<ReportUsage, _>(async |manager, (client, report), incoming| {
            incoming.check_client(client)?;
            manager.take_usage(client, owner(&incoming), report)
        })
        .on::<ListClients, _>(async |manager, after, _| manager.list_clients(after))
        .on::<GetTop, _>(async |manager, (), _| manager.watch_top())
        .on::<ListEvents, _>(async |manager, after, _| manager.list_events(after))
        .on::<ListLeftovers, _>(async |manager, (), _| {
            manager.lead(|_, cluster, _| cluster.jobs.leftovers.keys().copied().collect())
        })
}

fn namespace_routes(manager: &Arc<Manager>) -> Router<Arc<Manager>> {
    Router::with_state(manager)
        .on::<RecordNamespace, _>(async |manager, namespace, incoming| {
            let client = incoming.identified.as_deref();
            manager.pace(client, Paced::Entry).await?;
            manager.record_namespace(namespace, incoming.deadline).await
        })
        .on::<RaiseStoreCount, _>(async |manager, request, incoming| {
            manager
                .pace(incoming.identified.as_deref(), Paced::Entry)
                .await?;
            manager.raise_store_count(request, incoming.deadline).await
        })
        .on::<RecordStoredNamespace, _>(async |manager, request, incoming| {
            manager
                .pace(incoming.identified.as_deref(), Paced::Entry)
                .await?;
            manager.record_stored(request, incoming.deadline).await
        })
}

fn membership_routes(membership: &Arc<Membership>) -> Router<Arc<Membership>> {
    Router::with_state(membership).on::<EnlistManager, _>(|membership, request, _| async move {
        membership.enlist(request).await
    })
}

macro_rules! operator_methods {
    ($($rpc:ident = $method:ident;)*) => {
        fn operator_routes(manager: &Arc<Manager>) -> Router<Arc<Manager>> {
            Router::with_state(manager)
                $(.on::<$rpc, _>(async |manager, request, incoming| {
                    let described = audit::describe(&request);
                    let result = manager.$method(request, asked(&incoming), incoming.deadline);
                    audit::record::<$rpc>(&incoming, &described, result.await)
                }))*
        }
    };
}

operator_methods! {
    AppendTable = append_table;
    AddTarget = add_target;
    RemoveTarget = remove_target;
    SetPreferred = set_preferred;
    RotateChain = rotate_chain;
    ForceLastServing = force_last_serving;
    AddStandingInvitation = add_standing_invitation;
    RemoveManager = remove_manager;
    AddPrincipal = add_principal;
    RemovePrincipal = remove_principal;
        EvictClients = evict_clients;
    SetGrant = set_grant;
    SetEncryption = set_encryption;
    StartList = start_list;
    RenewKey = renew_key;
    StartJob = start_job;
    ChangeJobs = change_jobs;
    ChangeSetting = change_setting;
    FinishUpgrade = finish_upgrade;
}

fn asked(incoming: &Incoming) -> Asked {
    Asked {
        client: incoming.caller.client,
        request: incoming.caller.request,
    }
}

fn access_routes(manager: &Arc<Manager>) -> Router<Arc<Manager>> {
    Router::with_state(manager)
        .on::<AddManager, _>(async |manager, request, incoming| {
            let described = audit::describe(&request);
            manager.check_adder(incoming.identified.as_deref(), &request)?;
            let result = manager
                .add_manager(request, asked(&incoming), incoming.deadline)
                .await;
            audit::record::<AddManager>(&incoming, &described, result)
        })
        .on::<WatchPrincipals, _>(async |manager, request, incoming| {
            let client = incoming.identified.as_ref();
            let server = client.and_then(|client| client.principal.node);
            let deadline = incoming.deadline;
            manager.watch_principals(&request, server, deadline).await
        })
        .on::<Join, _>(async |manager, key, incoming| {
            let client = incoming.identified.as_deref();
            let result = manager
                .join(key, client, asked(&incoming), incoming.deadline)
                .await;
            audit::record::<Join>(&incoming, &key.to_string(), result)
        })
        .on::<RecoverAdmin, _>(async |manager, request, incoming| {
            let described = audit::describe(&request);
            let client = incoming.identified.as_deref();
            let result = manager
                .recover_admin(request, client, asked(&incoming), incoming.deadline)
                .await;
            audit::record::<RecoverAdmin>(&incoming, &described, result)
        })
}

fn policy_routes(manager: &Arc<Manager>) -> Router<Arc<Manager>> {
    Router::with_state(manager)
        .on::<SetAdmission, _>(async |manager, request, incoming| {
            let has_key = incoming.identified.is_some();
            let asked = asked(&incoming);
            let result = manager
                .set_admission(request, has_key, asked, incoming.deadline)
                .await;
            audit::record::<SetAdmission>(&incoming, &audit::describe(&request), result)
        })
        .on::<AnnounceKey, _>(async |manager, new, incoming| {
            let old = incoming.identified.as_ref().map(|server| server.key);
            manager
                .pace(incoming.identified.as_deref(), Paced::Entry)
                .await?;
            let result = manager
                .announce_key(old, new, asked(&incoming), incoming.deadline)
                .await;
            audit::record::<AnnounceKey>(&incoming, &new.to_string(), result)
        })
        .on::<ListKeyless, _>(async |manager, (), _| manager.keyless())
}

fn session_routes(manager: &Arc<Manager>) -> Router<Arc<Manager>> {
    Router::with_state(manager)
        .on::<ExtendClientSession, _>(async |manager, session, incoming| {
            incoming.check_client(session.client)?;
            manager.extend_client_session(session, owner(&incoming), incoming.peer.clone())?;
            Ok(incoming.caller.grant.as_deref().cloned())
        })
        .on::<ListClientSessions, _>(async |manager, (), _| manager.list_client_sessions())
        .on::<EndClientSession, _>(async |manager, client, incoming| {
            incoming.check_client(client)?;
            manager.end_client_session(client, owner(&incoming))
        })
}

/// The name of the client that a session belongs to. It stays the same when a mover replaces its
/// key.
fn owner(incoming: &Incoming) -> Option<&str> {
    incoming
        .identified
        .as_ref()
        .map(|client| client.principal.name.as_str())
}

/// Sends requests to the other members over the network.
#[derive(Debug)]
pub(crate) struct NetPeers {
    endpoint: Endpoint,
    caller: Caller,
    /// The addresses in the configuration, to which members may have moved.
    configured: BTreeMap<NodeId, String>,
    membership: Arc<Membership>,
}

impl NetPeers {
    pub(crate) fn new(
        endpoint: Endpoint,
        process: ClientId,
        configured: BTreeMap<NodeId, String>,
        membership: Arc<Membership>,
    ) -> Self {
        Self {
            endpoint,
            // Members are not clients: no results are stored under this id.
            caller: Caller {
                client: process,
                request: RequestId(0),
                identity: Identity::root(),
                grant: None,
                fields: RequestFields::default(),
            },
            configured,
            membership,
        }
    }

    fn address(&self, peer: &Peer) -> String {
        let configured = self.configured.get(&peer.id).unwrap_or(&peer.address);
        merge_addresses(&peer.address, configured)
    }

    /// Returns the id of a node if this manager reaches it.
    async fn reach(&self, member: &RaftMember, id: NodeId, deadline: Instant) -> Option<NodeId> {
        if let Some(address) = member.members().address(id).cloned() {
            return self
                .connects(&Peer { id, address }, deadline)
                .await
                .then_some(id);
        }
        let cluster = member.cluster();
        let address = cluster.routing.nodes.get(&id)?.address().ok()??;
        let answer = net::probe::release(&self.endpoint, address, deadline).await;
        answer.is_ok().then_some(id)
    }

    async fn ask<M: Rpc>(
        &self,
        peer: &Peer,
        request: &M::Request,
        deadline: Instant,
    ) -> Result<M::Response, Status> {
        self.endpoint
            .ask::<M>(&self.address(peer), &self.caller, request, deadline)
            .await
    }
}

#[async_trait]
impl Peers for NetPeers {
    async fn call(
        &self,
        peer: &Peer,
        method: RaftMethod,
        body: Bytes,
        deadline: Instant,
    ) -> Result<Bytes, Status> {
        let message = Bytes::from(self.membership.seal(peer.id, &body)?);
        match method {
            RaftMethod::Append => self.ask::<RaftAppend>(peer, &message, deadline).await,
            RaftMethod::Vote => self.ask::<RaftVote>(peer, &message, deadline).await,
            RaftMethod::PreVote => self.ask::<RaftPreVote>(peer, &message, deadline).await,
            RaftMethod::Transfer => self.ask::<RaftTransfer>(peer, &message, deadline).await,
            RaftMethod::InstallSnapshot => {
                self.ask::<RaftInstallSnapshot>(peer, &message, deadline)
                    .await
            }
        }
    }

    async fn connects(&self, peer: &Peer, deadline: Instant) -> bool {
        net::probe::echo(&self.endpoint, &self.address(peer), deadline)
            .await
            .is_ok()
    }

    async fn survey(
        &self,
        peer: &Peer,
        nodes: &[NodeId],
        deadline: Instant,
    ) -> Option<BTreeSet<NodeId>> {
        self.ask::<Survey>(peer, &nodes.to_vec(), deadline)
            .await
            .ok()
    }

    async fn heartbeat(
        &self,
        peer: &Peer,
        heartbeat: &Heartbeat,
        deadline: Instant,
    ) -> Result<HeartbeatReply, Status> {
        self.ask::<SendHeartbeat>(peer, heartbeat, deadline).await
    }

    async fn managers(&self, peer: &Peer, deadline: Instant) -> Result<ManagersReply, Status> {
        self.ask::<GetManagers>(peer, &(), deadline).await
    }

    async fn enlist(
        &self,
        peer: &Peer,
        request: &EnlistManagerRequest,
        deadline: Instant,
    ) -> Result<(), Status> {
        self.ask::<EnlistManager>(peer, request, deadline).await
    }
}
