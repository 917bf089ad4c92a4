//! Shows the manager group to operators, and adds and removes members, one at a time.
//!
//! The address of a member is the one in the configuration of this process, or else the one in the
//! group's log. Whenever a member is added, the present addresses of all members are written to the
//! log, so that the new one finds them.

use std::{collections::BTreeMap, sync::atomic::Ordering, time::Duration};

use common::{
    backoff::Backoff,
    collect::CollectTree as _,
    env::{Env, Instant},
};
use net::protection::Identified;
use types::{
    access::{Role, at_with_key_of, has_key, paths, without_key},
    id::NodeId,
    node::NodeKind,
    rpc::{
        access::RemovePrincipalReply,
        mgmtd::{AddManagerRequest, EnlistManagerRequest, ManagersReply, RemoveManagerRequest},
    },
    status::{Status, StatusCode},
};

use super::{Manager, REPLY_TIME, STRING_BYTES_MAX, access::managers, bootstrap::Obstacle};
use crate::{
    raft::{Members, Peer, Peers, merge_addresses, not_leader},
    state::{
        cluster::{Cluster, id_conflict},
        command::{Asked, Command},
    },
};

/// How long a new manager may take to answer whether it belongs to a cluster.
const REACH_TIME: Duration = Duration::from_secs(5);
/// How long the other members may take to answer before one is removed.
const ALIVE_TIME: Duration = Duration::from_secs(1);
/// The pauses between attempts to reach a manager.
const REACH_PAUSE_MIN: Duration = Duration::from_millis(20);
const REACH_PAUSE_MAX: Duration = Duration::from_millis(500);
/// The most members: a group of five, and one more while a member is replaced.
const MEMBERS_MAX: usize = 6;

impl Manager {
    /// Sets the addresses in the configuration, once the address of this manager is known.
    pub(crate) fn set_configured(&self, addresses: BTreeMap<NodeId, String>) {
        *self.configured.lock() = addresses;
    }

    /// Returns why the new cluster does not exist yet, if this member was started to create it.
    pub(crate) fn bootstrap_obstacle(&self) -> Obstacle {
        self.obstacle.clone()
    }

    /// Returns whether this member belongs to a cluster.
    pub(crate) fn is_enlisted(&self) -> bool {
        self.membership.cluster().is_some()
    }

    /// Returns the address of a member.
    pub(crate) fn address_of(&self, member: NodeId) -> Option<String> {
        let configured = self.configured.lock().get(&member).cloned();
        let logged = self.member.members().address(member).cloned();
        match (configured, logged) {
            (Some(configured), Some(logged)) => Some(merge_addresses(&logged, &configured)),
            (configured, logged) => configured.or(logged),
        }
    }

    /// Returns the leader and the members of the group. Any member answers this.
    pub(crate) fn managers(&self) -> ManagersReply {
        let members = self.member.members();
        let configured = self.configured.lock();
        let reached = |listed: &BTreeMap<NodeId, String>| -> Vec<(NodeId, String)> {
            let reached = listed.iter().map(|(id, address)| {
                let configured = configured
                    .get(id)
                    .filter(|_| *id == self.member.id() || !has_key(address))
                    .unwrap_or(address);
                (*id, at_with_key_of(configured, address))
            });
            reached.collect()
        };
        ManagersReply {
            leader: self.member.leader(),
            members: reached(&members.voters),
            learners: reached(&members.learners),
            cluster: self.membership.cluster(),
            boot: self.membership.boot(),
        }
    }

    /// Returns the leader and the members of the group to a caller. A removed manager learns of no
    /// changes, so it answers only other managers, which may add it again. In an open cluster, it
    /// cannot tell them from clients.
    pub(crate) fn managers_for(
        &self,
        caller: Option<&Identified>,
    ) -> Result<ManagersReply, Status> {
        let is_client = caller.is_some_and(|caller| caller.principal.role != Role::Mgmtd);
        // A leader that has removed itself may know no other leader that could tell it.
        let has_left = self.is_removed() || self.check_manager(self.member.id()).is_err();
        if is_client && has_left {
            Err(not_leader(None))
        } else {
            Ok(self.managers())
        }
    }

    /// Adds a manager. Returns once it has a vote. Succeeds if an earlier attempt has added it with
    /// the same address.
    pub(crate) async fn add_manager(
        &self,
        request: AddManagerRequest,
        asked: Asked,
        deadline: Instant,
    ) -> Result<(), Status> {
        let members = self.member.members();
        let (id, address) = (request.id, &request.address);
        let is_done = !members.changing && members.voters.get(&id) == Some(address);
        if self.lead(|_, _, _| is_done)? {
            return self.check_member(&request, deadline - REPLY_TIME).await;
        }
        self.lead(|_, cluster, _| check_addition(&members, cluster, &request))??;
        // The result must reach the caller before its deadline.
        let deadline = deadline - REPLY_TIME;
        let is_admitted_here = self.admit_manager(&request, asked, deadline).await?;
        if let Err(status) = self.check_its_cluster(&request, deadline).await {
            // Its key would have all rights of a manager.
            if is_admitted_here && self.member.members().address(id).is_none() {
                self.propose(Command::ForgetManager(id), deadline).await?;
            }
            return Err(status);
        }
        tracing::info!(manager = %id, address, "adding a manager");
        self.update_addresses(&members, deadline).await?;
        if members.learners.get(&id).is_some_and(|old| old != address) {
            // It was added with another address, which was wrong.
            self.member.remove_learner(id, deadline).await?;
        }
        let copying = async {
            let added = self.member.add_learner(id, address, deadline).await?;
            self.enlist(&request, deadline).await?;
            self.member.until_copied(id, added, deadline).await
        };
        copying
            .await
            .map_err(|status| not_copied(&request, status))?;
        self.member.add_voter(id, deadline).await
    }

    /// Removes a manager. Returns once the group continues without it, and the other managers have
    /// confirmed that they do not accept its key any more.
    pub(crate) async fn remove_manager(
        &self,
        request: RemoveManagerRequest,
        _asked: Asked,
        deadline: Instant,
    ) -> Result<RemovePrincipalReply, Status> {
        let (id, members) = (request.id, self.member.members());
        let has_keys = !self.cluster().access.principals.is_empty();
        self.lead(|_, cluster, _| check_known(&members, cluster, id))??;
        if members.voters.contains_key(&id) {
            let away = self.check_rest(&members, id, deadline - REPLY_TIME).await?;
            if let Some(away) = away.first().filter(|_| has_keys && !request.force) {
                return Err(would_miss_removal(*away, id));
            }
        }
        tracing::info!(manager = %id, "removing a manager");
        // Also finishes a change that was interrupted.
        let votes = members.voters.contains_key(&id) || members.changing;
        if votes {
            self.member.remove_voter(id, deadline).await?;
        }
        // A member first learns that it has no vote any more, and is removed from the group
        // afterwards. Otherwise it would start elections.
        if id == self.member.id() {
            // The caller asks the next leader, which can wait for the confirmations.
            return Err(not_leader(None));
        }
        if votes || members.learners.contains_key(&id) {
            self.member.remove_learner(id, deadline).await?;
        }
        self.propose(Command::ForgetManager(id), deadline).await?;
        let version = self.cluster().access.removed;
        let unconfirmed = self.until_confirmed(version, managers, deadline).await?;
        Ok(RemovePrincipalReply { unconfirmed })
    }

    /// Handles the leader's answer to the heartbeat of this member.
    pub(crate) fn note_heartbeat(&self, answer: Result<(), &Status>) {
        let removed = match answer {
            Ok(()) => false,
            Err(status) if status.code == StatusCode::UnknownEntity => true,
            // Its key was removed together with it.
            Err(status) if status.code == StatusCode::NotListed => true,
            // No leader has answered.
            Err(_) => return,
        };
        self.removed.store(removed, Ordering::Relaxed);
    }

    /// Returns whether the leader has answered that this member was removed.
    pub(crate) fn is_removed(&self) -> bool {
        self.removed.load(Ordering::Relaxed)
    }

    /// Checks that a new member does not belong to another cluster. Its log would contradict ours,
    /// and the changes of its entries would stay in its state.
    async fn check_its_cluster(
        &self,
        request: &AddManagerRequest,
        deadline: Instant,
    ) -> Result<(), Status> {
        let theirs = self.ask_new(request, deadline).await?;
        match theirs
            .cluster
            .filter(|id| Some(*id) != self.membership.cluster())
        {
            None => Ok(()),
            Some(other) => {
                let message = format!(
                    "the manager at {} belongs to cluster {other}: stop it, empty its data directory and start it again",
                    request.address
                );
                Err(Status::new(StatusCode::Conflict, message))
            }
        }
    }

    /// Makes a manager without a log a member of this cluster. The group has agreed before to treat
    /// it as a new one, so no member relies on promises that it may have made under this id and
    /// lost.
    async fn enlist(&self, request: &AddManagerRequest, deadline: Instant) -> Result<(), Status> {
        let theirs = self.ask_new(request, deadline).await?;
        if theirs.cluster.is_some() {
            return Ok(());
        }
        if !theirs.members.is_empty() {
            let message = format!(
                "manager {} has a log but no file CLUSTER: stop it, empty its data directory and start it again",
                request.id
            );
            return Err(Status::new(StatusCode::Conflict, message));
        }
        // Checked after its answer: if another attempt has given it a vote since then, this start
        // of the manager had no vote that it could have lost.
        let (id, address) = (request.id, request.address.clone());
        let learns = self.member.members().learners.contains_key(&id);
        let cluster = self.lead(|_, cluster, _| cluster.routing.cluster.filter(|_| learns))?;
        let Some(cluster) = cluster else {
            let message = format!("the group has changed in the meantime; add manager {id} again");
            return Err(Status::new(StatusCode::Conflict, message));
        };
        let enlisting = EnlistManagerRequest {
            id,
            boot: theirs.boot,
            cluster,
        };
        let until = deadline.min(self.env.now() + REACH_TIME);
        let peer = Peer { id, address };
        let enlisted = self.peers.enlist(&peer, &enlisting, until);
        enlisted
            .await
            .map_err(|status| not_reached(request, &status))
    }

    /// Checks whether a member has lost its data directory since it was added. If it does not
    /// answer, the group's view of it is taken as right.
    async fn check_member(
        &self,
        request: &AddManagerRequest,
        deadline: Instant,
    ) -> Result<(), Status> {
        let (id, address) = (request.id, request.address.clone());
        let until = deadline.min(self.env.now() + ALIVE_TIME);
        let theirs = self.peers.managers(&Peer { id, address }, until).await;
        if theirs.is_ok_and(|theirs| theirs.cluster.is_none()) {
            Err(belongs_already(id))
        } else {
            Ok(())
        }
    }

    /// Asks a manager that is to be added which cluster it belongs to. It may still be starting.
    async fn ask_new(
        &self,
        request: &AddManagerRequest,
        deadline: Instant,
    ) -> Result<ManagersReply, Status> {
        let peer = Peer {
            id: request.id,
            address: request.address.clone(),
        };
        let until = deadline.min(self.env.now() + REACH_TIME);
        let theirs = reach(&self.env, &*self.peers, &peer, until).await;
        // Its own status is not returned: the caller would take it for a status of this manager,
        // and ask another one.
        theirs.map_err(|status| not_reached(request, &status))
    }

    /// Checks that the remaining members would have a majority. They are asked, because the map
    /// shows a dead member as alive for some seconds. Returns those that do not answer.
    async fn check_rest(
        &self,
        members: &Members,
        removed: NodeId,
        deadline: Instant,
    ) -> Result<Vec<NodeId>, Status> {
        let until = deadline.min(self.env.now() + ALIVE_TIME);
        let rest = members.voters.iter().filter(|(id, _)| **id != removed);
        let own = self.membership.cluster();
        let (mut count, mut alive, mut asked) = (0, 0, Vec::new());
        for (id, logged) in rest {
            count += 1;
            if *id == self.member.id() {
                alive += 1;
                continue;
            }
            let address = self.address_of(*id).unwrap_or_else(|| logged.clone());
            let peer = Peer { id: *id, address };
            let (env, peers) = (self.env.clone(), self.peers.clone());
            let asking = async move { reach(&env, &*peers, &peer, until).await.ok() };
            asked.push((*id, self.env.spawn("manager-alive", asking)));
        }
        let mut away = Vec::new();
        for (id, answer) in asked {
            match answer.join().await.flatten() {
                // A member that has lost its log answers, but has no vote.
                Some(theirs) => alive += usize::from(theirs.cluster == own),
                None => away.push(id),
            }
        }
        check_majority(count, alive).map(|()| away)
    }

    /// Checks that a process may register as a manager.
    pub(super) fn check_manager(&self, id: NodeId) -> Result<(), Status> {
        let members = self.member.members();
        if members.is_empty() || members.address(id).is_some() {
            return Ok(());
        }
        let message = format!("manager {id} does not belong to this group; stop it, or add it");
        Err(Status::new(StatusCode::UnknownEntity, message))
    }

    /// Writes the new address of a member to the log if its key is there (protocol GR10). A copy of
    /// a manager must not take the place of one that still answers.
    pub(super) async fn follow_move(
        &self,
        id: NodeId,
        logged: &str,
        new: &str,
        deadline: Instant,
    ) -> Result<(), Status> {
        if without_key(new) == without_key(logged) || !paths(new).all(role::is_connectable) {
            return Ok(());
        }
        let (new, now) = (at_with_key_of(new, logged), self.env.now());
        let until = now + deadline.saturating_duration_since(now) * 3 / 4;
        // No configuration has another address for this id.
        let [here, there] = [&new, logged].map(|it| Peer {
            id: NodeId(0),
            address: it.to_owned(),
        });
        let (is_here, is_there) = tokio::join!(
            self.peers.connects(&here, until),
            self.peers.connects(&there, until)
        );
        if !is_here || is_there && !paths(&new).any(|new| paths(logged).any(|it| it == new)) {
            return Ok(());
        }
        tracing::info!(manager = %id, address = without_key(&new), "a manager has moved");
        self.member
            .set_addresses(&BTreeMap::from([(id, new)]), deadline)
            .await
    }

    /// Writes the new addresses of members without keys to the log.
    async fn update_addresses(&self, members: &Members, deadline: Instant) -> Result<(), Status> {
        let moved: BTreeMap<NodeId, String> = members
            .voters
            .iter()
            .filter_map(|(id, logged)| {
                let now = self.address_of(*id)?;
                (now != *logged && !has_key(logged)).then_some((*id, now))
            })
            .collect_tree();
        if moved.is_empty() {
            return Ok(());
        }
        self.member.set_addresses(&moved, deadline).await
    }
}

/// Asks a manager until it answers or the time limit has passed.
async fn reach(
    env: &Env,
    peers: &dyn Peers,
    peer: &Peer,
    until: Instant,
) -> Result<ManagersReply, Status> {
    let mut backoff = Backoff::new(REACH_PAUSE_MIN, REACH_PAUSE_MAX);
    loop {
        let theirs = peers.managers(peer, until).await;
        let pause = backoff.next_delay(env);
        if theirs.is_ok() || env.now() + pause >= until {
            return theirs;
        }
        env.sleep(pause).await;
    }
}

fn not_reached(request: &AddManagerRequest, status: &Status) -> Status {
    let message = format!(
        "cannot reach manager {} at {}: is it running there, and can the other managers reach it? ({status})",
        request.id, request.address
    );
    Status::new(StatusCode::Conflict, message)
}

fn not_copied(request: &AddManagerRequest, status: Status) -> Status {
    if status.code != StatusCode::DeadlineExceeded {
        return status;
    }
    let message = format!(
        "manager {} at {} has not copied the log yet and has no vote. Run the command again, or `penstock admin manager \
         remove {}`",
        request.id, request.address, request.id
    );
    Status::new(StatusCode::Conflict, message)
}

fn would_miss_removal(away: NodeId, removed: NodeId) -> Status {
    let message = format!(
        "manager {away} does not answer, and would still accept the key of manager {removed} when it returns. Start it first. \
         If you are going to remove it too, or if that key is in safe hands, add --force"
    );
    Status::new(StatusCode::Conflict, message)
}

fn belongs_already(id: NodeId) -> Status {
    let message = format!(
        "manager {id} already belongs to the group. If it has lost its data directory, run `penstock admin manager remove {id}` first"
    );
    Status::new(StatusCode::Conflict, message)
}

fn check_addition(
    members: &Members,
    cluster: &Cluster,
    request: &AddManagerRequest,
) -> Result<(), Status> {
    let (id, address) = (request.id, &request.address);
    if address.is_empty() || address.len() > STRING_BYTES_MAX {
        let message = "the address of the new manager is empty or too long; give host:port";
        return Err(Status::new(StatusCode::InvalidArgument, message));
    }
    if let Some(conflict) = id_conflict(&cluster.routing, id, NodeKind::Mgmtd) {
        return Err(conflict);
    }
    if members.voters.contains_key(&id) && !members.changing {
        return Err(belongs_already(id));
    }
    let mut others = members.voters.iter().chain(&members.learners);
    if let Some((other, _)) = others.find(|(other, at)| **other != id && *at == address) {
        let message = format!("manager {other} is at {address}; a new one needs its own address");
        return Err(Status::new(StatusCode::Conflict, message));
    }
    if members.voters.len() >= MEMBERS_MAX && !members.changing {
        let message = format!(
            "the group has {} managers, which is the maximum; remove one first",
            members.voters.len()
        );
        return Err(Status::new(StatusCode::Conflict, message));
    }
    Ok(())
}

fn check_known(members: &Members, cluster: &Cluster, id: NodeId) -> Result<(), Status> {
    let node = cluster.routing.nodes.get(&id);
    let listed = node.is_some_and(|node| node.kind == NodeKind::Mgmtd);
    let mut entries = cluster.access.principals.values();
    let has_key = entries.any(|entry| (entry.role, entry.node) == (Role::Mgmtd, Some(id)));
    if listed || has_key || members.address(id).is_some() {
        return Ok(());
    }
    let message = format!("node {id} is not a manager; `penstock admin manager list` shows all");
    Err(Status::new(StatusCode::UnknownEntity, message))
}

fn check_majority(count: usize, alive: usize) -> Result<(), Status> {
    let quorum = count / 2 + 1;
    if alive >= quorum {
        return Ok(());
    }
    let message = format!(
        "{alive} of the {count} remaining managers would be alive, and {quorum} are needed: start or add others first"
    );
    Err(Status::new(StatusCode::Conflict, message))
}
