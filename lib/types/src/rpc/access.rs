//! The messages about who may use the cluster (protocol section 15). The methods are part of the
//! manager's service (`rpc::mgmtd`).

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::{
    access::{Admission, Policy, Principal, PublicKey, Role},
    grant::Grant,
    id::{ClientId, NodeId},
    version::RoutingVersion,
};

/// Asks for the list of those who may connect.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WatchPrincipalsRequest {
    /// The version of the caller's list; 0 for none. A server confirms with it that it uses this
    /// list.
    pub known: RoutingVersion,
    /// How long to wait for a newer list; 0 answers at once.
    pub wait_ms: u64,
}

/// The list of those who may connect.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PrincipalList {
    /// The version of the state in which the list has changed last.
    pub version: RoutingVersion,
    /// The processes and people by their keys.
    pub principals: BTreeMap<PublicKey, Principal>,
    /// The grants of clients by their names.
    pub grants: BTreeMap<String, Grant>,
    /// What applies to all connections.
    pub policy: Policy,
    /// The keys that their servers are to replace. Once a server has named its new key,
    /// `principals` has both.
    pub renewing: BTreeSet<PublicKey>,
    /// The clients that were evicted last (protocol FA4).
    pub evicted: BTreeSet<ClientId>,
}

/// The list keeps so many evicted clients.
pub const EVICTED_MAX: usize = 1024;

/// Adds a process or person to the list.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AddPrincipalRequest {
    /// Its public key, or that of an invitation.
    pub key: PublicKey,
    /// Its name. For a server it may be empty: then the manager chooses one.
    pub name: String,
    /// What it may do.
    pub role: Role,
    /// The node id of a server. `None`: the manager chooses an unused one.
    pub node: Option<NodeId>,
    /// Whether the key is that of an invitation.
    pub invited: bool,
    /// The limits of a client.
    pub grant: Option<Grant>,
}

/// The result of removing an entry, or of changing its grant.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RemovePrincipalReply {
    /// The servers that have not confirmed the change in time. They accept the key as before until
    /// they reach a manager again.
    pub unconfirmed: Vec<NodeId>,
}

/// Adds an admin on the authority of a manager.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecoverAdminRequest {
    /// The public key of the new admin.
    pub key: PublicKey,
    /// The name in the list.
    pub name: String,
}

/// Makes a cluster that has keys protected or open.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SetAdmissionRequest {
    /// Which connections are accepted from now on.
    pub admission: Admission,
    /// Whether clients and failed servers that have no key may be shut out.
    pub force: bool,
}

/// A process that has no key on the list.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Keyless {
    /// What and where it is, for people.
    pub description: String,
    /// Whether it cannot be shut out. Only clients and failed storage nodes can.
    pub is_needed: bool,
}
