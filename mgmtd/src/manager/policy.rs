//! Changes what applies to all connections of a cluster, for operators, and lists the keys that the
//! servers of an open cluster make (protocol AU16, AU19).

use std::collections::BTreeMap;

use common::env::Instant;
use types::{
    access::{Admission, Encryption, PublicKey, at_with_key_of, has_key, split_address},
    id::NodeId,
    node::NodeKind,
    rpc::{
        access::{Keyless, SetAdmissionRequest},
        mgmtd::Heartbeat,
    },
    status::{Status, StatusCode},
};

use super::{
    Manager,
    access::{managers, serving},
    operate,
};
use crate::state::{
    action::{entry_to_enroll, keyless_servers, refusal},
    cluster::Cluster,
    command::{Acted, Action, Asked, Command},
};

/// All servers, also the managers.
fn all_servers(cluster: &Cluster) -> Vec<NodeId> {
    cluster.routing.nodes.keys().copied().collect()
}

impl Manager {
    /// Chooses what is encrypted. Returns the servers that have not confirmed it in time.
    pub(crate) async fn set_encryption(
        &self,
        encryption: Encryption,
        asked: Asked,
        deadline: Instant,
    ) -> Result<Vec<NodeId>, Status> {
        self.decide(Action::Encrypt(encryption), serving, asked, deadline)
            .await
    }

    /// Begins the list of an open cluster.
    pub(crate) async fn start_list(
        &self,
        admin: PublicKey,
        asked: Asked,
        deadline: Instant,
    ) -> Result<(), Status> {
        self.act(Action::StartList(admin), asked, deadline)
            .await
            .map(drop)
    }

    /// Makes the cluster protected or open. `has_key` says whether the caller has shown a listed
    /// key. Returns the servers that have not confirmed the change in time.
    pub(crate) async fn set_admission(
        &self,
        SetAdmissionRequest { admission, force }: SetAdmissionRequest,
        has_key: bool,
        asked: Asked,
        deadline: Instant,
    ) -> Result<Vec<NodeId>, Status> {
        let (present, has_heard_all) = self.lead(|memory, cluster, now| {
            (
                cluster.access.policy.admission,
                memory.sessions.has_heard_all(now),
            )
        })?;
        if (present, admission) == (Admission::Everyone, Admission::Listed) {
            if !has_key {
                let message = "this command has no key on the list, and would shut itself out; use the cluster file of an admin";
                return Err(Status::new(StatusCode::Unauthorized, message));
            }
            if let Some(message) = refusal(self.keyless()?, force) {
                return Err(Status::new(StatusCode::Conflict, message));
            }
            if !has_heard_all && !force {
                let message = "this manager has just become the leader, and has not heard from all clients yet";
                return Err(Status::new(StatusCode::NotReady, message));
            }
            self.check_managers(deadline).await?;
        }
        let action = Action::SetAdmission { admission, force };
        self.decide(action, all_servers, asked, deadline).await
    }

    /// Refuses to protect the cluster while a manager may not know that all managers have keys.
    /// That manager would accept strangers at its next start, and they could use its vote.
    async fn check_managers(&self, deadline: Instant) -> Result<(), Status> {
        let version = self.cluster().access.version;
        let behind = self.until_confirmed(version, managers, deadline).await?;
        let Some(manager) = behind.first() else {
            return Ok(());
        };
        let message = format!(
            "the cluster stays open, because manager {manager} has not confirmed the list of keys; start it, or remove it from the group"
        );
        Err(Status::new(StatusCode::Conflict, message))
    }

    pub(super) async fn decide(
        &self,
        action: Action,
        servers: fn(&Cluster) -> Vec<NodeId>,
        asked: Asked,
        deadline: Instant,
    ) -> Result<Vec<NodeId>, Status> {
        match self.act(action, asked, deadline).await? {
            Acted::Decided(version) => self.until_confirmed(version, servers, deadline).await,
            other => Err(operate::unexpected(&other)),
        }
    }

    /// The servers and clients that have no key on the list.
    pub(crate) fn keyless(&self) -> Result<Vec<Keyless>, Status> {
        let (mut keyless, clients) = self.lead(|memory, cluster, now| {
            (keyless_servers(cluster), memory.sessions.keyless(now))
        })?;
        // The group learns the key of a manager after the map.
        if !keyless.iter().any(|server| server.is_needed) {
            let members = self.member.members();
            let members = members.voters.iter().chain(&members.learners);
            for (id, address) in members.filter(|(_, address)| !has_key(address)) {
                keyless.push(Keyless {
                    description: format!("mgmtd {id} at {address}"),
                    is_needed: true,
                });
            }
        }
        keyless.extend(clients);
        Ok(keyless)
    }

    /// Handles the key in the address of a heartbeat. After a failure, the next heartbeat tries
    /// again.
    pub(super) async fn note_key(&self, heartbeat: &Heartbeat, deadline: Instant) {
        if let Err(status) = self.list_key(heartbeat, deadline).await {
            tracing::debug!(node = %heartbeat.node, %status, "the key of a server is not noted yet");
        }
    }

    /// Removes the key that this one replaces. In an open cluster, puts the key of a server on the
    /// list, and that of a manager also into its address in the group.
    async fn list_key(&self, heartbeat: &Heartbeat, deadline: Instant) -> Result<(), Status> {
        let (cluster, node) = (self.cluster(), heartbeat.node);
        let address = heartbeat.addresses.first().map_or("", String::as_str);
        let Ok((_, Some(key))) = split_address(address) else {
            return Ok(());
        };
        if cluster.access.replaced_by(key).is_some() {
            return self
                .propose(Command::FinishRenewal(key), deadline)
                .await
                .map(drop);
        }
        if cluster.access.policy.admission != Admission::Everyone {
            let members = (heartbeat.kind == NodeKind::Mgmtd)
                .then(|| self.member.members())
                .filter(|it| !it.changing);
            return match members.as_ref().and_then(|it| it.voters.get(&node)) {
                Some(logged) => self.follow_move(node, logged, address, deadline).await,
                None => Ok(()),
            };
        }
        if entry_to_enroll(&cluster, node, key).is_some() {
            self.propose(Command::Enroll(node, key), deadline).await?;
        }
        let members = self.member.members();
        // A change of the addresses would also finish a change of the members that is under way.
        match members.address(node).filter(|_| !members.changing) {
            Some(logged) if !has_key(logged) => {
                let keyed = BTreeMap::from([(node, at_with_key_of(logged, address))]);
                self.member.set_addresses(&keyed, deadline).await
            }
            _ => Ok(()),
        }
    }
}
