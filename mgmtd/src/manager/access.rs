//! Serves the list of those who may connect, and changes it for operators (protocol section 15).

use std::time::Duration;

use common::env::{Instant, Mistake};
use net::protection::{Identified, KeyError, new_secret};
use types::{
    access::{Principal, PublicKey, Role, split_address},
    capability::Secret,
    id::{ClientId, NodeId, RequestId},
    node::{NodeKind, NodeStatus},
    release::CLOSED_BY_DEFAULT,
    rpc::{
        Rpc,
        access::{
            AddPrincipalRequest, EVICTED_MAX, PrincipalList, RemovePrincipalReply,
            WatchPrincipalsRequest,
        },
        mgmtd::{AddManagerRequest, Heartbeat, SetGrant},
    },
    status::{Status, StatusCode},
    timeouts::{SECRET_ENDING, exceeds},
    version::RoutingVersion,
};

use super::{Manager, Memory, REPLY_TIME, operate};
use crate::state::{
    access::manager_entry,
    cluster::Cluster,
    command::{Acted, Action, Asked},
};

/// How long an invitation for one process can be used, and a standing one whose age is not known.
const INVITATION_PERIOD: Duration = Duration::from_secs(3600);
/// How long a secret for capabilities is the newest one.
const SECRET_PERIOD: Duration = Duration::from_secs(600);
/// How long a secret stays the newest one after rights were taken away. Each server must get each
/// secret, also while an operator removes many keys.
const WITHDRAWN_SECRET_PERIOD: Duration = Duration::from_secs(5);
const _: () = assert!(exceeds(WITHDRAWN_SECRET_PERIOD, &[SECRET_ENDING]));
const _: () = assert!(exceeds(SECRET_PERIOD, &[WITHDRAWN_SECRET_PERIOD]));
/// How long the servers have to confirm that they do not accept a removed key any more. It is
/// longer than a lease: a storage node that has not confirmed by then does not serve.
const CONFIRM_PERIOD: Duration = Duration::from_secs(5);
/// How often the confirmations are counted.
const CONFIRM_INTERVAL: Duration = Duration::from_millis(20);

impl Manager {
    /// Returns the list, once it is newer than the caller's.
    pub(crate) async fn watch_principals(
        &self,
        request: &WatchPrincipalsRequest,
        server: Option<NodeId>,
        deadline: Instant,
    ) -> Result<Option<PrincipalList>, Status> {
        if let Some(server) = server {
            self.lead(|memory, cluster, _| {
                memory
                    .confirmed
                    .insert(server, believable(cluster, request.known))
            })?;
        }
        self.watch(request.wait_ms, deadline, |state| {
            let access = &state.access;
            (access.version > believable(state, request.known)).then(|| access.list())
        })
        .await
    }

    /// Adds an entry. Chooses a node id if a server has none.
    pub(crate) async fn add_principal(
        &self,
        request: AddPrincipalRequest,
        asked: Asked,
        deadline: Instant,
    ) -> Result<Principal, Status> {
        let AddPrincipalRequest {
            key,
            name,
            role,
            node,
            invited,
            grant,
        } = request;
        self.lead(|memory, _, now| {
            if invited {
                memory
                    .invitations
                    .retain(|_, made| now < *made + INVITATION_PERIOD);
                memory.invitations.insert(key, now);
            }
        })?;
        let name = match (name.is_empty(), node) {
            (true, Some(node)) => format!("{}-{node}", role.word()),
            _ => name,
        };
        let principal = Principal {
            name,
            role,
            node,
            invited,
        };
        let action = match grant {
            Some(grant) => Action::AdmitLimited {
                key,
                principal,
                grant,
            },
            None if node.is_none() && role.node_kind().is_some() => {
                Action::AdmitNumbered { key, principal }
            }
            None => Action::Admit { key, principal },
        };
        match self.act(action, asked, deadline).await? {
            Acted::Admitted => self
                .lead(|_, cluster, _| cluster.access.principals.get(&key).cloned())?
                .ok_or_else(|| {
                    Status::new(StatusCode::Conflict, "the entry was removed meanwhile")
                }),
            other => Err(operate::unexpected(&other)),
        }
    }

    /// Adds an invitation for any number of servers.
    pub(crate) async fn add_standing_invitation(
        &self,
        request: AddPrincipalRequest,
        asked: Asked,
        deadline: Instant,
    ) -> Result<Principal, Status> {
        let principal = Principal {
            name: request.name,
            role: request.role,
            node: request.node,
            invited: true,
        };
        if !principal.is_standing_invitation() || request.grant.is_some() {
            let message = "a standing invitation is for servers, and has no node id and no grant";
            return Err(Status::new(StatusCode::InvalidArgument, message));
        }
        let (key, added) = (request.key, principal.clone());
        self.act(Action::Admit { key, principal }, asked, deadline)
            .await?;
        self.lead(|memory, _, now| memory.standing.insert(key, (now, self.times.invitation)))?;
        Ok(added)
    }

    /// Removes a standing invitation whose time is over, if there is one (protocol AU23).
    pub(super) async fn expire_invitation(&self, deadline: Instant) -> Result<(), Status> {
        let unknown = self.times.invitation.min(INVITATION_PERIOD);
        let expired = self.lead(|memory, cluster, now| {
            // The chart of release 0.3.0 does not renew its invitations.
            if cluster.level < CLOSED_BY_DEFAULT {
                return None;
            }
            let listed = &cluster.access.principals;
            memory.standing.retain(|key, _| listed.contains_key(key));
            let mut standing = listed.iter().filter(|(_, it)| it.is_standing_invitation());
            let (_, entry) = standing.find(|(key, _)| {
                let (since, period) = *memory.standing.entry(**key).or_insert((now, unknown));
                now.saturating_duration_since(since) >= period
            })?;
            Some(entry.name.clone())
        })?;
        let Some(name) = expired else {
            return Ok(());
        };
        tracing::info!(name, "an invitation has expired");
        let asked = Asked {
            client: ClientId(self.env.random_u128()),
            request: RequestId(0),
        };
        self.act(Action::Expel { name }, asked, deadline)
            .await
            .map(drop)
    }

    /// Checks that a manager which asks for a new member asks for itself. It has joined with an
    /// invitation.
    pub(crate) fn check_adder(
        &self,
        client: Option<&Identified>,
        request: &AddManagerRequest,
    ) -> Result<(), Status> {
        let Some(manager) = client.filter(|client| client.principal.role == Role::Mgmtd) else {
            return Ok(());
        };
        if self.lead(|_, cluster, _| listed_key(cluster, request) == Some(manager.key))? {
            return Ok(());
        }
        let message = "a manager can only add itself to the group, with its own id and key";
        Err(Status::new(StatusCode::Unauthorized, message))
    }

    /// Lets a manager connect that is to be added to the group. Returns false if it has joined with
    /// an invitation, or needs no key.
    pub(super) async fn admit_manager(
        &self,
        request: &AddManagerRequest,
        asked: Asked,
        deadline: Instant,
    ) -> Result<bool, Status> {
        let cluster = self.cluster();
        if cluster.access.principals.is_empty() || listed_key(&cluster, request).is_some() {
            return Ok(false);
        }
        let Ok((_, Some(key))) = split_address(&request.address) else {
            let message = "this cluster is protected: give the address of the manager with its key, HOST:PORT#KEY. The \
                           manager logs it when it starts";
            return Err(Status::new(StatusCode::InvalidArgument, message));
        };
        let action = Action::Admit {
            key,
            principal: manager_entry(request.id),
        };
        self.act(action, asked, deadline).await.map(|_| true)
    }

    /// Replaces the key of an invitation by that of the process that uses it.
    pub(crate) async fn join(
        &self,
        key: PublicKey,
        client: Option<&Identified>,
        asked: Asked,
        deadline: Instant,
    ) -> Result<Principal, Status> {
        let Some(Identified {
            key: invitation,
            principal,
            ..
        }) = client
        else {
            let message = "this cluster is open; start the process without --join";
            return Err(Status::new(StatusCode::InvalidArgument, message));
        };
        if principal.is_standing_invitation() {
            let invitation = *invitation;
            self.act(Action::Enter { invitation, key }, asked, deadline)
                .await?;
            let entry = self.cluster().access.principals.get(&key).cloned();
            return entry
                .ok_or_else(|| Status::new(StatusCode::Conflict, "the key was removed at once"));
        }
        let age = self.lead(|memory, _, now| {
            let made = memory.invitations.get(invitation).copied();
            made.map(|made| now.saturating_duration_since(made))
        })?;
        // A repeated request needs no entry in the log.
        let cluster = self.cluster();
        if !cluster.access.principals.contains_key(invitation) {
            let joined = cluster
                .access
                .principals
                .get(&key)
                .filter(|entry| entry.name == principal.name);
            let message = "the invitation was used or removed; ask for a new one";
            return joined
                .cloned()
                .ok_or_else(|| Status::new(StatusCode::UnknownEntity, message));
        }
        // Only the leader that has made an invitation knows its age.
        if age.is_none_or(|age| age >= INVITATION_PERIOD) {
            let message = "the invitation has expired, or the managers have a new leader since; ask for a new one";
            return Err(Status::new(StatusCode::Unauthorized, message));
        }
        let action = Action::Join {
            invitation: *invitation,
            key,
        };
        match self.act(action, asked, deadline).await? {
            Acted::Admitted => Ok(Principal {
                invited: false,
                ..principal.clone()
            }),
            other => Err(operate::unexpected(&other)),
        }
    }

    /// Removes an entry. Returns when no server accepts its key any more, or after
    /// `CONFIRM_PERIOD`.
    pub(crate) async fn remove_principal(
        &self,
        name: String,
        asked: Asked,
        deadline: Instant,
    ) -> Result<RemovePrincipalReply, Status> {
        self.withdraw(Action::Expel { name }, asked, deadline).await
    }

    /// Returns when all servers refuse these clients, or after `CONFIRM_PERIOD`.
    pub(crate) async fn evict_clients(
        &self,
        clients: Vec<ClientId>,
        asked: Asked,
        deadline: Instant,
    ) -> Result<RemovePrincipalReply, Status> {
        if clients.len() > EVICTED_MAX {
            let message = format!("at most {EVICTED_MAX} clients can be evicted at once");
            return Err(Status::new(StatusCode::InvalidArgument, message));
        }
        let reply = self
            .withdraw(Action::Evict(clients.clone()), asked, deadline)
            .await?;
        self.lead(|memory, _, _| {
            clients
                .iter()
                .try_for_each(|it| memory.sessions.end(*it, None))
        })??;
        Ok(reply)
    }

    /// Replaces the grant of a client. Returns when no server uses the old one any more, or after
    /// `CONFIRM_PERIOD`.
    pub(crate) async fn set_grant(
        &self,
        request: <SetGrant as Rpc>::Request,
        asked: Asked,
        deadline: Instant,
    ) -> Result<RemovePrincipalReply, Status> {
        let (name, grant) = request;
        let action = Action::SetGrant { name, grant };
        self.withdraw(action, asked, deadline).await
    }

    /// The secret for capabilities. It is new in each term, after each `SECRET_PERIOD`, and after
    /// rights were taken away (protocol AU13).
    pub(crate) fn secret(&self, server: PublicKey) -> Result<Secret, Status> {
        self.lead(|memory, cluster, now| secret_for(server, &mut memory.secret, cluster, now))?
    }

    /// Carries out an action that takes rights away, and waits until the servers have confirmed it.
    async fn withdraw(
        &self,
        action: Action,
        asked: Asked,
        deadline: Instant,
    ) -> Result<RemovePrincipalReply, Status> {
        let version = match self.act(action, asked, deadline).await? {
            Acted::Expelled(version) => version,
            other => return Err(operate::unexpected(&other)),
        };
        let unconfirmed = self.until_confirmed(version, serving, deadline).await?;
        Ok(RemovePrincipalReply { unconfirmed })
    }

    /// Waits until some servers use this version of the list, at most `CONFIRM_PERIOD`. Returns
    /// those that do not.
    pub(super) async fn until_confirmed(
        &self,
        version: RoutingVersion,
        servers: fn(&Cluster) -> Vec<NodeId>,
        deadline: Instant,
    ) -> Result<Vec<NodeId>, Status> {
        let until = (self.env.now() + CONFIRM_PERIOD).min(deadline - REPLY_TIME);
        let alive = self.lead(|_, cluster, _| servers(cluster))?;
        loop {
            let unconfirmed = self.lead(|memory, cluster, _| {
                let rest = alive.iter().copied();
                rest.filter(|node| may_accept(memory, cluster, *node, version))
                    .collect::<Vec<_>>()
            })?;
            if self.env.makes_mistake(Mistake::SkipConfirmation) {
                return Ok(Vec::new());
            }
            if unconfirmed.is_empty() || self.env.now() >= until {
                return Ok(unconfirmed);
            }
            self.env.sleep(CONFIRM_INTERVAL).await;
        }
    }
}

/// The key in the address of a new member, if the list has it for a manager with that id.
fn listed_key(cluster: &Cluster, request: &AddManagerRequest) -> Option<PublicKey> {
    let key = split_address(&request.address).ok()?.1?;
    let entry = cluster.access.principals.get(&key)?;
    ((entry.role, entry.node, entry.invited) == (Role::Mgmtd, Some(request.id), false))
        .then_some(key)
}

/// The servers that check the keys of their clients. Managers get the list with the log, and only
/// the leader answers.
pub(super) fn serving(cluster: &Cluster) -> Vec<NodeId> {
    let nodes = cluster.routing.nodes.values();
    let serving = nodes.filter(|node| node.kind != NodeKind::Mgmtd);
    serving.map(|node| node.id).collect()
}

/// The managers in the map.
pub(super) fn managers(cluster: &Cluster) -> Vec<NodeId> {
    let nodes = cluster.routing.nodes.values();
    let managers = nodes.filter(|node| node.kind == NodeKind::Mgmtd);
    managers.map(|node| node.id).collect()
}

/// Whether a server may still accept a key that was removed in this version. A storage node that
/// has failed does not, because its lease has ended.
fn may_accept(memory: &Memory, cluster: &Cluster, node: NodeId, version: RoutingVersion) -> bool {
    let entry = cluster.routing.nodes.get(&node);
    let has_stopped = entry
        .is_none_or(|node| node.kind == NodeKind::Storage && node.status == NodeStatus::Failed);
    let confirmed = memory.confirmed.get(&node).copied().unwrap_or_default();
    !has_stopped && confirmed < version
}

/// The version of the list that a server has confirmed. A version that does not exist yet comes
/// from another list, and confirms nothing.
fn believable(cluster: &Cluster, version: RoutingVersion) -> RoutingVersion {
    if version <= cluster.routing.version {
        version
    } else {
        RoutingVersion(0)
    }
}

/// Checks the heartbeat of a server in a protected cluster. A server reports only itself, and its
/// addresses have its key.
pub(crate) fn check_sender(
    client: Option<&Identified>,
    heartbeat: &Heartbeat,
) -> Result<(), Status> {
    check_node(client, heartbeat.node, heartbeat.kind)?;
    let Some(Identified {
        key,
        principal: Principal { name, .. },
        ..
    }) = client
    else {
        return Ok(());
    };
    let ending = format!("#{key}");
    match heartbeat
        .addresses
        .iter()
        .find(|address| !address.ends_with(&ending))
    {
        Some(address) => {
            let message = format!("the address {address} of `{name}` does not have its key");
            Err(Status::new(StatusCode::Unauthorized, message))
        }
        None => Ok(()),
    }
}

/// Checks that a server speaks for itself.
pub(crate) fn check_node(
    client: Option<&Identified>,
    id: NodeId,
    kind: NodeKind,
) -> Result<(), Status> {
    let Some(Principal {
        name, role, node, ..
    }) = client.map(|client| &client.principal)
    else {
        return Ok(());
    };
    if (role.node_kind(), *node) == (Some(kind), Some(id)) {
        return Ok(());
    }
    let message = format!("`{name}` cannot report node {id} ({kind:?}); it is {role:?} {node:?}");
    Err(Status::new(StatusCode::Unauthorized, message))
}

/// See `Manager::secret`. `newest` is the last secret, and when it was made.
fn secret_for(
    server: PublicKey,
    newest: &mut Option<(Secret, Instant)>,
    cluster: &Cluster,
    now: Instant,
) -> Result<Secret, Status> {
    // Its connection is closed only a moment after its removal.
    check_not_removed(cluster, server)?;
    let generation = cluster.access.removed;
    let period = |secret: &Secret| {
        if secret.generation == generation {
            SECRET_PERIOD
        } else {
            WITHDRAWN_SECRET_PERIOD
        }
    };
    match &*newest {
        Some((secret, made)) if now < *made + period(secret) => Ok(secret.clone()),
        _ => {
            let failed = |error: KeyError| Status::new(StatusCode::Internal, error.to_string());
            let secret = new_secret(generation).map_err(failed)?;
            *newest = Some((secret.clone(), now));
            Ok(secret)
        }
    }
}

/// Refuses the key of a server that was removed.
pub(super) fn check_not_removed(cluster: &Cluster, key: PublicKey) -> Result<(), Status> {
    let message = "the key of this server was removed; it needs a new invitation";
    if cluster.access.was_removed(key) {
        Err(Status::new(StatusCode::Unauthorized, message))
    } else {
        Ok(())
    }
}

/// Refuses to renew the lease of a server that may still accept a removed key.
pub(super) fn check_confirmed(
    memory: &mut Memory,
    cluster: &Cluster,
    heartbeat: &Heartbeat,
) -> Result<(), Status> {
    let confirmed = memory.confirmed.entry(heartbeat.node).or_default();
    *confirmed = (*confirmed).max(believable(cluster, heartbeat.principals));
    // Managers get the list with the log.
    if *confirmed >= cluster.access.removed || heartbeat.kind == NodeKind::Mgmtd {
        return Ok(());
    }
    let message = "this server has not confirmed yet that it does not accept removed keys any more";
    Err(Status::new(StatusCode::NotReady, message))
}

#[cfg(test)]
mod tests {
    use common::env::Env;
    use types::access::{Principal, Role};

    use super::*;

    /// The removal can be applied while the heartbeat of that server is handled.
    #[test]
    fn a_server_that_is_being_removed_does_not_get_the_new_secret() {
        let (mut cluster, mut newest, now) = (Cluster::default(), None, Env::real().now());
        let [removed, other] = [1, 2].map(|node| {
            let principal = Principal {
                name: format!("storage-{node}"),
                role: Role::Storage,
                node: Some(NodeId(node.into())),
                invited: false,
            };
            let key = PublicKey([node; 32]);
            cluster.access.principals.insert(key, principal);
            key
        });
        secret_for(removed, &mut newest, &cluster, now).unwrap();
        cluster.access.remove(removed, RoutingVersion(9)).unwrap();
        let later = now + WITHDRAWN_SECRET_PERIOD;
        let mut generation = |key| {
            let secret = secret_for(key, &mut newest, &cluster, later);
            secret
                .map(|secret| secret.generation)
                .map_err(|status| status.code)
        };
        assert_eq!(generation(removed), Err(StatusCode::Unauthorized));
        assert_eq!(generation(other), Ok(RoutingVersion(9)));
    }
}
