//! Changes the members of the group, one at a time, by entries of the log.
//!
//! A new member first copies the log without a vote (openraft calls it a learner), so that the
//! group never depends on a member whose log is incomplete. Then the votes change. If that takes
//! two entries, the first needs a majority of the old group and of the new one. A change continues
//! if its caller gives up: an unfinished change would need both majorities permanently. If the
//! leader dies during a change, a repeated request finishes it.

use std::collections::{BTreeMap, BTreeSet};

use common::env::Instant;
use openraft::{
    BasicNode, ChangeMembers, RaftMetrics,
    async_runtime::WatchReceiver as _,
    errors::{ChangeMembershipError, ClientWriteError, RaftError},
    raft::ClientWriteResponse,
};
use types::{
    id::NodeId,
    status::{Status, StatusCode},
};

use super::{LogId, RaftMember, TypeConfig, network::stopped, not_leader};

type Changed =
    Result<ClientWriteResponse<TypeConfig>, RaftError<TypeConfig, ClientWriteError<TypeConfig>>>;

/// The log entry that has added a member without a vote.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Added(LogId);

/// The members of the group according to the newest entry about them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Members {
    /// The members with a vote, with their addresses.
    pub(crate) voters: BTreeMap<NodeId, String>,
    /// The members that only copy the log.
    pub(crate) learners: BTreeMap<NodeId, String>,
    /// Whether a change is unfinished.
    pub(crate) changing: bool,
}

impl Members {
    /// Returns the address of a member according to the log.
    pub(crate) fn address(&self, member: NodeId) -> Option<&String> {
        let learner = || self.learners.get(&member);
        self.voters.get(&member).or_else(learner)
    }

    /// Returns whether no member is known yet.
    pub(crate) fn is_empty(&self) -> bool {
        self.voters.is_empty()
    }
}

fn node_id(raw: u64) -> Option<NodeId> {
    u32::try_from(raw).ok().map(NodeId)
}

impl RaftMember {
    /// Returns the members that this member knows.
    pub(crate) fn members(&self) -> Members {
        let metrics = self.raft.metrics();
        let stored = metrics.borrow_watched().membership_config.clone();
        let voters: BTreeSet<u64> = stored.voter_ids().collect();
        let mut members = Members {
            changing: stored.membership().get_joint_config().len() > 1,
            ..Members::default()
        };
        for (raw, node) in stored.nodes() {
            let Some(id) = node_id(*raw) else {
                continue;
            };
            let part = if voters.contains(raw) {
                &mut members.voters
            } else {
                &mut members.learners
            };
            part.insert(id, node.addr.clone());
        }
        members
    }

    /// Writes down where members are now.
    ///
    /// # Errors
    /// As `propose`; Conflict while there is another change.
    pub(crate) async fn set_addresses(
        &self,
        addresses: &BTreeMap<NodeId, String>,
        deadline: Instant,
    ) -> Result<(), Status> {
        let nodes = addresses
            .iter()
            .map(|(id, address)| (u64::from(id.0), BasicNode::new(address)))
            .collect();
        self.change(ChangeMembers::SetNodes(nodes), deadline).await
    }

    /// Makes a member copy the log, without a vote. Returns once that is agreed on, as are all
    /// changes of the group before it.
    ///
    /// # Errors
    /// As `propose`; Conflict while there is another change.
    pub(crate) async fn add_learner(
        &self,
        id: NodeId,
        address: &str,
        deadline: Instant,
    ) -> Result<Added, Status> {
        let (raft, raw, node) = (self.raft.clone(), u64::from(id.0), BasicNode::new(address));
        let adding = async move { raft.add_learner(raw, node, false).await };
        let added = self.finish("raft-learner", adding, deadline).await?;
        Ok(Added(added.log_id))
    }

    /// Waits until a member that was added without a vote has copied all earlier entries.
    ///
    /// # Errors
    /// DeadlineExceeded when it has not copied them in time. It continues to copy.
    pub(crate) async fn until_copied(
        &self,
        id: NodeId,
        Added(wanted): Added,
        deadline: Instant,
    ) -> Result<(), Status> {
        let raw = u64::from(id.0);
        // openraft's own wait treats a member without any entries as nearly complete if the log is
        // short.
        let has_copied = |metrics: &RaftMetrics<TypeConfig>| {
            let copied = metrics.replication.as_ref().map(|all| all.get(&raw));
            // This member does not lead any more. The next step returns that error.
            copied.is_none_or(|copied| copied.is_some_and(|log| *log >= Some(wanted)))
        };
        let wait = self.raft.wait(None);
        let copied = wait.metrics(has_copied, "a copied log");
        match self.env.timeout_at(deadline, copied).await {
            // An error means that openraft has stopped. The next step returns that error.
            Ok(_) => Ok(()),
            Err(_elapsed) => Err(unfinished()),
        }
    }

    /// Gives a vote to a member that copies the log.
    ///
    /// # Errors
    /// As `propose`; Conflict while there is another change.
    pub(crate) async fn add_voter(&self, id: NodeId, deadline: Instant) -> Result<(), Status> {
        let ids = BTreeSet::from([u64::from(id.0)]);
        self.change(ChangeMembers::AddVoterIds(ids), deadline).await
    }

    /// Takes the vote of a member. Another member continues to copy the log until `remove_learner`.
    /// If it is this member, it leaves the group.
    ///
    /// # Errors
    /// As `propose`; Conflict while there is another change.
    pub(crate) async fn remove_voter(&self, id: NodeId, deadline: Instant) -> Result<(), Status> {
        let ids = BTreeSet::from([u64::from(id.0)]);
        let change = ChangeMembers::RemoveVoters(ids);
        let (raft, retain) = (self.raft.clone(), id != self.id);
        let changing = async move { raft.change_membership(change, retain).await };
        self.finish("raft-members", changing, deadline)
            .await
            .map(drop)
    }

    /// Removes a member that only copies the log.
    ///
    /// # Errors
    /// As `propose`; Conflict while there is another change.
    pub(crate) async fn remove_learner(&self, id: NodeId, deadline: Instant) -> Result<(), Status> {
        let ids = BTreeSet::from([u64::from(id.0)]);
        self.change(ChangeMembers::RemoveNodes(ids), deadline).await
    }

    async fn change(
        &self,
        change: ChangeMembers<u64, BasicNode>,
        deadline: Instant,
    ) -> Result<(), Status> {
        let raft = self.raft.clone();
        let changing = async move { raft.change_membership(change, false).await };
        self.finish("raft-members", changing, deadline)
            .await
            .map(drop)
    }

    /// Runs a change to its end in the background, and waits for it until `deadline`.
    async fn finish(
        &self,
        name: &'static str,
        change: impl Future<Output = Changed> + Send + 'static,
        deadline: Instant,
    ) -> Result<ClientWriteResponse<TypeConfig>, Status> {
        let running = self.env.spawn(name, change);
        match self.env.timeout_at(deadline, running.join()).await {
            Ok(Some(Ok(response))) => Ok(response),
            Ok(Some(Err(RaftError::APIError(error)))) => Err(refusal(error)),
            Ok(Some(Err(RaftError::Fatal(error)))) => Err(stopped(error)),
            Ok(None) => Err(Status::new(
                StatusCode::Internal,
                "the change of the manager group ended with a panic",
            )),
            Err(_elapsed) => Err(unfinished()),
        }
    }
}

fn unfinished() -> Status {
    let message = "the change of the manager group is not finished yet; it continues";
    Status::new(StatusCode::DeadlineExceeded, message)
}

pub(super) fn refusal(error: ClientWriteError<TypeConfig>) -> Status {
    match error {
        ClientWriteError::ForwardToLeader(forward)
        | ClientWriteError::LogEntryDiscarded(forward) => {
            not_leader(forward.leader_node.map(|node| node.addr))
        }
        ClientWriteError::ChangeMembershipError(ChangeMembershipError::InProgress(_)) => {
            let message = "another change of the manager group is in progress; try again later";
            Status::new(StatusCode::Conflict, message)
        }
        error => Status::new(
            StatusCode::Conflict,
            format!("the manager group cannot be changed now: {error}"),
        ),
    }
}
