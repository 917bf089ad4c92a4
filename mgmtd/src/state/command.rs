//! The entries of the manager group's log, and the results of applying them.
//!
//! A command contains everything that is needed to apply it. Applying it reads no clock, no random
//! numbers and no memory of the leader, so every member gets the same state. Commands are encoded
//! as postcard: new variants and fields are only added at the end.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use types::{
    access::{Admission, Encryption, Principal, PublicKey},
    chain::Chain,
    claim::Claim,
    code::Code,
    grant::Grant,
    id::{
        ChainId, ChainTableId, ClientId, ClusterId, DiskId, DiskIndex, JobId, NamespaceId, NodeId,
        RequestId, TargetId,
    },
    job::{Goal, JobChange},
    node::{NodeKind, NodeStatus},
    rpc::operator::{AddTargetReply, Loss, LossPolicy, ReplicasPolicy, RotateChainReply},
    setting::SettingKey,
    status::{Status, StatusCode},
    target::Target,
    version::{ChainTableVersion, ChainVersion, RoutingVersion},
};

/// A change of the cluster's state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Command {
    /// A node registered, or changed its addresses or tags.
    RegisterNode(Registration),
    /// The changes that the leader derived from heartbeats since the last entry.
    Observe(Observation),
    /// Creates chains.
    CreateChains {
        /// The table that gets a new version.
        table: ChainTableId,
        /// The locations of the targets of each chain, head first.
        chains: Vec<Vec<Location>>,
        /// The request. A retry of it gets the same chains.
        asked: Asked,
    },
    /// Carries out an operator's action.
    Act {
        /// The action.
        action: Action,
        /// The request. A retry of it gets the same result.
        asked: Asked,
    },
    /// Removes a manager that has left the group from the map.
    ForgetManager(NodeId),
    /// Raises the version of the state. The caller uses it as a unique number.
    TakeVersion,
    /// Records the namespace that a metadata server has created.
    RecordNamespace(NamespaceId),
    /// Sets the first list of those who may connect.
    Protect(BTreeMap<PublicKey, Principal>),
    /// Puts the key that a server of an open cluster has made on the list.
    Enroll(NodeId, PublicKey),
    /// A server uses this new key, so its old one is removed.
    FinishRenewal(PublicKey),
    /// Steps of the scheduler.
    Schedule {
        /// The state that they were planned for. In any other state they are ignored.
        version: RoutingVersion,
        /// At most one for each chain.
        steps: Vec<Step>,
    },
    /// Sets the id and the level of a new cluster.
    Found { id: ClusterId, level: u16 },
    /// Records the files of the namespace.
    RecordStoredNamespace(types::rpc::mgmtd::RecordStoredNamespaceRequest),
    /// Creates groups, like `CreateChains`. Each list has the locations of the members of one.
    CreateGroups {
        table: ChainTableId,
        code: Code,
        groups: Vec<Vec<Location>>,
        asked: Asked,
    },
    /// Makes a process the holder of a node id, if the claim names the present one (protocol M13).
    Claim {
        claim: Claim,
        /// The previous process may still run, so the node must have no lease.
        needs_failure: bool,
    },
    /// See the request with this name.
    RaiseStoreCount(types::rpc::mgmtd::StoreCount),
    /// All serving targets of these chains have stored these versions (protocol C8). It needs
    /// level 2.
    RecordServed(Vec<(ChainId, ChainVersion)>),
}

/// A step of the scheduler (see `schedule`).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Step {
    /// Starts a job of the manager itself.
    Start(Goal),
    /// Begins a move: adds the target that is to replace `old`.
    Begin {
        job: JobId,
        old: TargetId,
        to: Location,
    },
    /// Asks the node of a serving target to take it out of service.
    HandOver(TargetId),
    /// Ends the move of a chain.
    Finish {
        chain: ChainId,
        /// The target that is removed: the old one, the new one if the move is undone, or another
        /// one that is lost.
        leaves: Option<TargetId>,
        /// The size of the copy.
        bytes: u64,
    },
    /// Begins one step towards the preferred order.
    Rotate(ChainId),
    /// A job has reached its goal.
    End(JobId),
    /// The data of a removed target is gone.
    Deleted(TargetId),
    EndMaintenance(NodeId),
    /// Removes a target that does not serve, from a chain that has all its replicas.
    Remove(TargetId),
    /// Begins a move that only adds a target.
    Grow {
        job: JobId,
        chain: ChainId,
        to: Location,
    },
    /// Begins a move that only takes a serving target away. Another target of the chain counts as
    /// the new one.
    Shrink {
        job: JobId,
        old: TargetId,
    },
    /// A member of a group no longer waits for this target, which has served last (protocol EC8).
    GiveUp(TargetId),
    /// It continues with this target, which has rebuilt its shards.
    TakeOver(TargetId),
}

/// An operator's action (see `action`).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Action {
    AppendTable {
        table: ChainTableId,
        chains: Vec<ChainId>,
    },
    /// Like `AddReplica`, but the chain keeps its number of replicas. Only existing logs have it,
    /// and they must give the same state as before.
    AddTarget {
        chain: ChainId,
        location: Location,
    },
    RemoveTarget {
        target: TargetId,
        replicas: ReplicasPolicy,
    },
    SetPreferred {
        chain: ChainId,
        order: Vec<TargetId>,
    },
    Rotate {
        chain: ChainId,
    },
    ForceLastServing {
        chain: ChainId,
        target: TargetId,
        loss: LossPolicy,
    },
    /// Lets a process or person connect.
    Admit {
        key: PublicKey,
        principal: Principal,
    },
    /// Replaces the key of an invitation.
    Join {
        invitation: PublicKey,
        key: PublicKey,
    },
    /// Removes the entry with this name.
    Expel {
        name: String,
    },
    /// Lets a client connect that has a grant.
    AdmitLimited {
        key: PublicKey,
        principal: Principal,
        grant: Grant,
    },
    /// Replaces the grant of the client with this name.
    SetGrant {
        name: String,
        grant: Option<Grant>,
    },
    /// Chooses what is encrypted.
    Encrypt(Encryption),
    /// Begins the list of an open cluster, with the key of its first admin.
    StartList(PublicKey),
    /// Makes the cluster protected or open.
    SetAdmission {
        admission: Admission,
        force: bool,
    },
    /// Asks the server with this name to replace its key.
    Renew {
        name: String,
    },
    /// Lists the next key of a server beside its present one.
    Announce {
        old: PublicKey,
        new: PublicKey,
    },
    StartJob(Goal),
    ChangeJobs(JobChange),
    /// Sets or removes a setting of servers.
    Configure(SettingKey, Option<String>),
    /// Ends an upgrade. All managers must know this level.
    RaiseLevel(u16),
    /// Adds a target, and raises the number of replicas that its chain should have.
    AddReplica {
        chain: ChainId,
        location: Location,
    },
    /// Adds a server that has used a standing invitation.
    Enter {
        invitation: PublicKey,
        key: PublicKey,
    },
    /// Makes the servers refuse clients.
    Evict(Vec<ClientId>),
    /// Like `Admit` for a server, which gets an unused node id, and a name if it has none.
    AdmitNumbered {
        key: PublicKey,
        principal: Principal,
    },
    /// Like `ForceLastServing`, for a target that has served last and whose disk is an old copy
    /// (protocol C8). It needs level 2.
    ForceStale {
        chain: ChainId,
        target: TargetId,
        loss: LossPolicy,
    },
}

/// The result of an action that was carried out.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Acted {
    Appended(ChainTableVersion),
    Added(AddTargetReply),
    Removed,
    Preferred,
    Rotating(RotateChainReply),
    Forced(Loss),
    Admitted,
    /// The version of the list without the entry, or without its old grant.
    Expelled(RoutingVersion),
    /// The version of the list with the new policy or key.
    Decided(RoutingVersion),
    /// The key that is to be replaced.
    Renewing(PublicKey),
    Started(JobId),
    Changed,
}

/// What a node reports about itself when it registers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Registration {
    pub(crate) id: NodeId,
    pub(crate) kind: NodeKind,
    pub(crate) addresses: Vec<String>,
    pub(crate) tags: Vec<String>,
}

/// Changes that follow from heartbeats, or from missing ones.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Observation {
    /// Nodes that failed or came back.
    pub(crate) nodes: Vec<(NodeId, NodeStatus)>,
    /// Targets that their nodes have opened for the first time, or on another disk than before.
    pub(crate) opened: Vec<(TargetId, DiskId)>,
    /// The new chains. Each is one version ahead of the chain that it replaces, whose rare fields
    /// it gets.
    pub(crate) chains: Vec<Chain>,
}

impl Observation {
    pub(crate) fn is_empty(&self) -> bool {
        self.nodes.is_empty() && self.opened.is_empty() && self.chains.is_empty()
    }
}

/// Identifies a request of a client. Retries of a request have the same value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Asked {
    pub(crate) client: ClientId,
    pub(crate) request: RequestId,
}

/// The disk on which a target lies.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Location {
    pub(crate) node: NodeId,
    pub(crate) disk: DiskIndex,
}

impl Location {
    pub(crate) fn of(target: &Target) -> Self {
        let (node, disk) = (target.node, target.disk);
        Self { node, disk }
    }

    /// A new target on this disk.
    pub(crate) fn target(self, id: TargetId, chain: ChainId) -> Target {
        Target {
            id,
            node: self.node,
            disk: self.disk,
            chain,
            opened_on: None,
        }
    }
}

/// The result of applying a command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Outcome {
    /// The state has changed, or was already as requested. This is its version.
    Done(RoutingVersion),
    /// `CreateChains` was carried out.
    Created {
        chains: Vec<ChainId>,
        version: ChainTableVersion,
    },
    /// The command cannot be applied to this state. Nothing changed.
    Refused { code: StatusCode, message: String },
    /// `Act` was carried out.
    Acted(Acted),
}

impl Outcome {
    /// Turns a refusal into an error for the caller.
    pub(crate) fn accepted(self) -> Result<Self, Status> {
        match self {
            Self::Refused { code, message } => Err(Status::new(code, message)),
            Self::Done(_) | Self::Created { .. } | Self::Acted(_) => Ok(self),
        }
    }
}

pub(crate) fn refuse(code: StatusCode, message: String) -> Outcome {
    Outcome::Refused { code, message }
}
