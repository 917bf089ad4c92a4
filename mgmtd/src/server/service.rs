//! The requests that a manager answers, from other nodes and clients and from the other managers.

use std::{collections::BTreeMap, sync::Arc};

use async_trait::async_trait;
use bytes::Bytes;
use common::env::Instant;
use net::{Endpoint, Incoming, Router};
use types::{
    access::{Roles, at_with_key_of},
    envelope::RequestFields,
    id::{ClientId, NodeId, RequestId},
    node::NodeKind,
    rpc::{
        Caller, Rpc, Service, callers,
        mgmtd::{
            AddManager, AddPrincipal, AddStandingInvitation, AddTarget, AnnounceKey, AppendTable,
            ChangeJobs, ChangeSetting, ClaimNode, CreateChains, CreateGroups, EndClientSession,
            EnlistManager, EnlistManagerRequest, ExtendClientSession, FinishUpgrade, FollowRouting,
            ForceLastServing, GetManagers, GetOverview, GetSpace, GetTop, Heartbeat,
            HeartbeatReply, Join, ListClientSessions, ListClients, ListDetails, ListEvents,
            ListKeyless, ListLeftovers, ListLosses, ListSettings, ManagersReply, PlanRebalance,
            RecordNamespace, RecordStoredNamespace, RecoverAdmin, RemoveManager, RemovePrincipal,
            RemoveTarget, RenewKey, ReportUnreachable, ReportUsage, RotateChain, SendDetails,
            SendFilesets, SendHeartbeat, SendReport, SetAdmission, SetEncryption, SetGrant,
            SetPreferred, StartJob, StartList, TakeVersion, WatchPrincipals, WatchRouting,
        },
    },
    status::Status,
    user::Identity,
};

use super::audit;
use crate::{
    manager::{Manager, Paced, check_node, check_sender},
    raft::{Peer, Peers, RaftMember, RaftMethod, membership::Membership},
    state::command::Asked,
};

macro_rules! raft_methods {
    ($($name:ident = $number:literal, $label:literal, $method:ident;)*) => {$(
        /// A message of openraft. The network does not interpret it.
        enum $name {}

        impl Rpc for $name {
            const SERVICE: Service = Service::Raft;
            const METHOD: u16 = $number;
            const NAME: &'static str = $label;
            const CALLERS: Roles = callers::MANAGERS;
            type Request = Bytes;
            type Response = Bytes;
        }
    )*

        fn raft_routes(member: &Arc<RaftMember>, membership: &Arc<Membership>) -> Router {
            let router = Router::new();
            $(
                let answering = (member.clone(), membership.clone());
                let router = router.on::<$name, _, _>(move |message: Bytes, _| {
                    let (member, membership) = answering.clone();
                    async move {
                        let body = membership.unseal(&message)?;
                        member.handle(RaftMethod::$method, body).await.map(Bytes::from)
                    }
                });
            )*
            router
        }
    };
}

raft_methods! {
    RaftAppend = 1, "raft.append", Append;
    RaftVote = 2, "raft.vote", Vote;
    RaftInstallSnapshot = 3, "raft.install_snapshot", InstallSnapshot;
}

/// Routes all requests to this manager.
pub(crate) fn routes(
    manager: &Arc<Manager>,
    member: &Arc<RaftMember>,
    membership: &Arc<Membership>,
) -> Router {
    state_routes(manager)
        .merge(operator_routes(manager))
        .merge(report_routes(manager))
        .merge(observer_routes(manager))
        .merge(session_routes(manager))
        .merge(access_routes(manager))
        .merge(recovery_route(manager))
        .merge(policy_routes(manager))
        .merge(raft_routes(member, membership))
        .merge(identity_routes(manager, membership))
}

fn state_routes(manager: &Arc<Manager>) -> Router {
    let (beats, watches, creates) = (manager.clone(), manager.clone(), manager.clone());
    let (spaces, members, losses) = (manager.clone(), manager.clone(), manager.clone());
    let (versions, plans, overviews) = (manager.clone(), manager.clone(), manager.clone());
    let follows = manager.clone();
    Router::new()
        .on::<PlanRebalance, _, _>(move |(), _| std::future::ready(plans.plan_rebalance()))
        .on::<GetOverview, _, _>(move |(), _| std::future::ready(overviews.overview()))
        .on::<TakeVersion, _, _>(move |(), incoming| {
            let manager = versions.clone();
            async move {
                let client = incoming.identified.as_deref();
                manager.pace(client, Paced::Entry).await?;
                manager.take_version(incoming.deadline).await
            }
        })
        .on::<SendHeartbeat, _, _>(move |heartbeat, incoming| {
            let manager = beats.clone();
            async move {
                check_sender(incoming.identified.as_deref(), &heartbeat)?;
                let (client, kind) = (incoming.identified.as_deref(), heartbeat.kind);
                let answer = manager.heartbeat_of(client, heartbeat, incoming.deadline);
                let mut reply = answer.await?;
                if let Some(server) = client.filter(|_| kind != NodeKind::Mgmtd) {
                    reply.secret = Some(manager.secret(server.key)?);
                }
                Ok(reply)
            }
        })
        .on::<WatchRouting, _, _>(move |request, incoming| {
            let manager = watches.clone();
            async move { manager.watch_routing(&request, incoming.deadline).await }
        })
        .on::<FollowRouting, _, _>(move |request, incoming| {
            let manager = follows.clone();
            async move {
                check_node(
                    incoming.identified.as_deref(),
                    request.node,
                    NodeKind::Storage,
                )?;
                manager.follow_routing(&request, incoming.deadline).await
            }
        })
        .on::<CreateGroups, _, _>({
            let manager = creates.clone();
            move |request, incoming| {
                let (manager, asked) = (manager.clone(), asked(&incoming));
                async move {
                    let result = manager
                        .create_groups(&request, asked, incoming.deadline)
                        .await;
                    audit::record::<CreateGroups>(&incoming, &audit::describe(&request), result)
                }
            }
        })
        .on::<CreateChains, _, _>(move |request, incoming| {
            let manager = creates.clone();
            let asked = asked(&incoming);
            async move {
                let deadline = incoming.deadline;
                let result = manager.create_chains(&request, asked, deadline).await;
                audit::record::<CreateChains>(&incoming, &audit::describe(&request), result)
            }
        })
        .on::<GetSpace, _, _>(move |(), _| std::future::ready(spaces.space()))
        .on::<ListLosses, _, _>(move |(), _| std::future::ready(losses.losses()))
        .on::<GetManagers, _, _>(move |(), incoming| {
            std::future::ready(members.managers_for(incoming.identified.as_deref()))
        })
}

fn report_routes(manager: &Arc<Manager>) -> Router {
    let (servers, clients, lists) = (manager.clone(), manager.clone(), manager.clone());
    let claims = manager.clone();
    Router::new()
        .on::<ClaimNode, _, _>(move |claim, incoming| {
            let manager = claims.clone();
            async move {
                manager
                    .claim(incoming.identified.as_deref(), claim, incoming.deadline)
                    .await
            }
        })
        .on::<SendReport, _, _>(move |report, incoming| {
            let allowed = check_node(incoming.identified.as_deref(), report.node, report.kind);
            std::future::ready(allowed.and_then(|()| servers.report(report)))
        })
        .on::<ReportUnreachable, _, _>(move |(client, nodes), incoming| {
            let allowed = incoming.check_client(client);
            std::future::ready(
                allowed.and_then(|()| clients.report_unreachable(client, owner(&incoming), nodes)),
            )
        })
        .on::<ListSettings, _, _>(move |(), _| std::future::ready(lists.list_settings()))
}

fn observer_routes(manager: &Arc<Manager>) -> Router {
    let with = || manager.clone();
    let (servers, details, usages, clients) = (with(), with(), with(), with());
    let (tops, events, leftovers, filesets) = (with(), with(), with(), with());
    Router::new()
        .on::<SendDetails, _, _>(move |(node, kind, details), incoming| {
            let allowed = check_node(incoming.identified.as_deref(), node, kind);
            std::future::ready(allowed.and_then(|()| servers.take_details(node, kind, details)))
        })
        .on::<SendFilesets, _, _>(move |(node, list), incoming| {
            let allowed = check_node(incoming.identified.as_deref(), node, NodeKind::Meta);
            std::future::ready(allowed.and_then(|()| filesets.take_filesets(node, list)))
        })
        .on::<ListDetails, _, _>(move |(), _| std::future::ready(details.list_details()))
        .on::<ReportUsage, _, _>(move |(client, report), incoming| {
            let allowed = incoming.check_client(client);
            std::future::ready(
                allowed.and_then(|()| usages.take_usage(client, owner(&incoming), report)),
            )
        })
        .on::<ListClients, _, _>(move |after, _| std::future::ready(clients.list_clients(after)))
        .on::<GetTop, _, _>(move |(), _| std::future::ready(tops.watch_top()))
        .on::<ListEvents, _, _>(move |after, _| std::future::ready(events.list_events(after)))
        .on::<ListLeftovers, _, _>(move |(), _| {
            std::future::ready(
                leftovers.lead(|_, cluster, _| cluster.jobs.leftovers.keys().copied().collect()),
            )
        })
}

fn identity_routes(manager: &Arc<Manager>, membership: &Arc<Membership>) -> Router {
    let (records, stores, enlists) = (manager.clone(), manager.clone(), membership.clone());
    Router::new()
        .on::<RecordNamespace, _, _>(move |namespace, incoming| {
            let manager = records.clone();
            async move {
                let client = incoming.identified.as_deref();
                manager.pace(client, Paced::Entry).await?;
                manager.record_namespace(namespace, incoming.deadline).await
            }
        })
        .on::<RecordStoredNamespace, _, _>(move |request, incoming| {
            let manager = stores.clone();
            async move {
                manager
                    .pace(incoming.identified.as_deref(), Paced::Entry)
                    .await?;
                manager.record_stored(request, incoming.deadline).await
            }
        })
        .on::<EnlistManager, _, _>(move |request, _| {
            let membership = enlists.clone();
            async move { membership.enlist(request).await }
        })
}

macro_rules! operator_methods {
    ($($rpc:ident = $method:ident;)*) => {
        fn operator_routes(manager: &Arc<Manager>) -> Router {
            let router = Router::new();
            $(
                let answering = manager.clone();
                let router = router.on::<$rpc, _, _>(move |request, incoming| {
                    let manager = answering.clone();
                    let asked = asked(&incoming);
                    async move {
                        let described = audit::describe(&request);
                        let result = manager.$method(request, asked, incoming.deadline).await;
                        audit::record::<$rpc>(&incoming, &described, result)
                    }
                });
            )*
            router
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

fn access_routes(manager: &Arc<Manager>) -> Router {
    let (watches, joins, adds) = (manager.clone(), manager.clone(), manager.clone());
    Router::new()
        .on::<AddManager, _, _>(move |request, incoming| {
            let (manager, described) = (adds.clone(), audit::describe(&request));
            async move {
                manager.check_adder(incoming.identified.as_deref(), &request)?;
                let result = manager
                    .add_manager(request, asked(&incoming), incoming.deadline)
                    .await;
                audit::record::<AddManager>(&incoming, &described, result)
            }
        })
        .on::<WatchPrincipals, _, _>(move |request, incoming| {
            let manager = watches.clone();
            let client = incoming.identified.as_ref();
            let server = client.and_then(|client| client.principal.node);
            async move {
                let deadline = incoming.deadline;
                manager.watch_principals(&request, server, deadline).await
            }
        })
        .on::<Join, _, _>(move |key, incoming| {
            let manager = joins.clone();
            let (asked, deadline) = (asked(&incoming), incoming.deadline);
            async move {
                let client = incoming.identified.as_deref();
                let result = manager.join(key, client, asked, deadline).await;
                audit::record::<Join>(&incoming, &key.to_string(), result)
            }
        })
}

fn recovery_route(manager: &Arc<Manager>) -> Router {
    let manager = manager.clone();
    Router::new().on::<RecoverAdmin, _, _>(move |request, incoming| {
        let (manager, described) = (manager.clone(), audit::describe(&request));
        async move {
            let client = incoming.identified.as_deref();
            let result = manager
                .recover_admin(request, client, asked(&incoming), incoming.deadline)
                .await;
            audit::record::<RecoverAdmin>(&incoming, &described, result)
        }
    })
}

fn policy_routes(manager: &Arc<Manager>) -> Router {
    let (admissions, lists, keys) = (manager.clone(), manager.clone(), manager.clone());
    Router::new()
        .on::<SetAdmission, _, _>(move |request, incoming| {
            let (manager, has_key) = (admissions.clone(), incoming.identified.is_some());
            let asked = asked(&incoming);
            async move {
                let result = manager
                    .set_admission(request, has_key, asked, incoming.deadline)
                    .await;
                audit::record::<SetAdmission>(&incoming, &audit::describe(&request), result)
            }
        })
        .on::<AnnounceKey, _, _>(move |new, incoming| {
            let old = incoming.identified.as_ref().map(|server| server.key);
            let (manager, (asked, deadline)) =
                (keys.clone(), (asked(&incoming), incoming.deadline));
            async move {
                manager
                    .pace(incoming.identified.as_deref(), Paced::Entry)
                    .await?;
                let result = manager.announce_key(old, new, asked, deadline).await;
                audit::record::<AnnounceKey>(&incoming, &new.to_string(), result)
            }
        })
        .on::<ListKeyless, _, _>(move |(), _| std::future::ready(lists.keyless()))
}

fn session_routes(manager: &Arc<Manager>) -> Router {
    let (extends, lists, ends) = (manager.clone(), manager.clone(), manager.clone());
    Router::new()
        .on::<ExtendClientSession, _, _>(move |session, incoming| {
            let allowed = incoming.check_client(session.client);
            let extended = allowed.and_then(|()| {
                extends.extend_client_session(session, owner(&incoming), incoming.peer.clone())
            });
            std::future::ready(extended.map(|()| incoming.caller.grant.as_deref().cloned()))
        })
        .on::<ListClientSessions, _, _>(move |(), _| {
            std::future::ready(lists.list_client_sessions())
        })
        .on::<EndClientSession, _, _>(move |client, incoming| {
            let allowed = incoming.check_client(client);
            std::future::ready(
                allowed.and_then(|()| ends.end_client_session(client, owner(&incoming))),
            )
        })
}

/// The name of the client that a session belongs to. It stays the same when a mover replaces its key.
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
    /// The addresses in the configuration. They take precedence over those in the log, because members may have moved.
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

    async fn ask<M: Rpc>(
        &self,
        peer: &Peer,
        request: &M::Request,
        deadline: Instant,
    ) -> Result<M::Response, Status> {
        let configured = self.configured.get(&peer.id).unwrap_or(&peer.address);
        let address = at_with_key_of(configured, &peer.address);
        self.endpoint
            .ask::<M>(&address, &self.caller, request, deadline)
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
            RaftMethod::InstallSnapshot => {
                self.ask::<RaftInstallSnapshot>(peer, &message, deadline)
                    .await
            }
        }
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
