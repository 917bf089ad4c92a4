//! Who may use a cluster (protocol section 15). The managers' log lists every process and person
//! that may connect, each with its public key and a role. The role decides which methods it may
//! call (`rpc::Rpc::CALLERS`).

use std::str::FromStr;

use serde::{Deserialize, Serialize};

pub use crate::key::{
    PATH_SEPARATOR, PATHS_MAX, ParseKeyError, PublicKey, at_with_key_of, has_key, host_of,
    parse_key, paths, split_address, without_key,
};
use crate::{cluster::node::NodeKind, id::NodeId};

/// What a process or person is for the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Role {
    /// A storage node.
    Storage,
    /// A metadata server.
    Meta,
    /// A manager.
    Mgmtd,
    /// A mover.
    Mover,
    /// A mount, or a program that uses the library.
    Client,
    /// A person who may look at the state of the cluster, but neither use files nor change
    /// anything.
    Viewer,
    /// An operator, who may do everything.
    Admin,
}

impl Role {
    /// All roles.
    pub const ALL: [Self; 7] = [
        Self::Storage,
        Self::Meta,
        Self::Mgmtd,
        Self::Mover,
        Self::Client,
        Self::Viewer,
        Self::Admin,
    ];

    /// The name that users type.
    pub fn word(self) -> &'static str {
        match self {
            Self::Storage => "storage",
            Self::Meta => "meta",
            Self::Mgmtd => "mgmtd",
            Self::Mover => "mover",
            Self::Client => "client",
            Self::Viewer => "viewer",
            Self::Admin => "admin",
        }
    }

    /// The kind of node that a server with this role registers as; `None` for clients and people.
    pub fn node_kind(self) -> Option<NodeKind> {
        match self {
            Self::Storage => Some(NodeKind::Storage),
            Self::Meta => Some(NodeKind::Meta),
            Self::Mgmtd => Some(NodeKind::Mgmtd),
            Self::Mover => Some(NodeKind::Mover),
            Self::Client | Self::Viewer | Self::Admin => None,
        }
    }
}

impl FromStr for Role {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let found = Self::ALL.into_iter().find(|role| role.word() == text);
        found.ok_or_else(|| {
            let words = Self::ALL.map(Self::word).join(", ");
            format!("`{text}` is no role; there are {words}")
        })
    }
}

/// The bit for keys of invitations.
const INVITED: u8 = 1 << 7;

/// A set of roles.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Roles(u8);

impl Roles {
    /// No role.
    pub const NONE: Self = Self(0);
    /// All roles.
    pub const ALL: Self = Self::of(&Role::ALL);
    /// Only processes that join with an invitation.
    pub const INVITED: Self = Self(INVITED);

    /// The set of these roles.
    pub const fn of(roles: &[Role]) -> Self {
        let (mut bits, mut index) = (0, 0);
        while index < roles.len() {
            bits |= 1 << roles[index] as u8;
            index += 1;
        }
        Self(bits)
    }

    /// The roles of both sets.
    pub const fn and(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }

    /// Whether a role belongs to the set.
    pub const fn contains(self, role: Role) -> bool {
        self.0 & (1 << role as u8) != 0
    }

    /// Whether the set allows this principal to call a method.
    pub fn allow(self, principal: &Principal) -> bool {
        if principal.invited {
            self.0 & INVITED != 0
        } else {
            self.contains(principal.role)
        }
    }
}

/// A process or person that may connect to the servers of a cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Principal {
    /// The name that operators have given it. Each name exists once.
    pub name: String,
    /// What it may do.
    pub role: Role,
    /// The node that it is; only for servers. It can register no other node.
    pub node: Option<NodeId>,
    /// The key is that of an invitation. With it, a process can only join, which replaces the key
    /// by its own.
    pub invited: bool,
}

impl Principal {
    /// Whether this is an invitation for any number of servers (protocol AU23). Each gets its node
    /// id when it joins.
    pub fn is_standing_invitation(&self) -> bool {
        self.invited && self.role.node_kind().is_some() && self.node.is_none()
    }
}

/// What is encrypted between the processes of a protected cluster (AU16).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Encryption {
    /// Everything except the content of files, for a trusted network. The managers' state begins
    /// with this value, because the logs of release 0.3.0 rely on that.
    #[default]
    Names,
    /// Everything that is sent over a network. RDMA is not used. New clusters have this.
    All,
}

impl FromStr for Encryption {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text {
            "names" => Ok(Self::Names),
            "all" => Ok(Self::All),
            _ => Err(format!("`{text}` is neither `all` nor `names`")),
        }
    }
}

/// Which connections the servers of a cluster with keys accept (AU19).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Admission {
    /// Only those of the keys on the list. The cluster is protected.
    #[default]
    Listed,
    /// All. The cluster is open: a process without a listed key can do everything.
    Everyone,
}

/// What the operators have decided for all connections. Servers get it with the list.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Policy {
    /// What is encrypted.
    pub encryption: Encryption,
    /// Which connections are accepted.
    pub admission: Admission,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_set_contains_its_roles_only() {
        let set = Roles::of(&[Role::Storage, Role::Admin]);
        let found: Vec<Role> = Role::ALL
            .into_iter()
            .filter(|role| set.contains(*role))
            .collect();
        assert_eq!(found, [Role::Storage, Role::Admin]);
        assert!(
            Role::ALL
                .into_iter()
                .all(|role| Roles::ALL.contains(role) && !Roles::NONE.contains(role))
        );
        assert!(
            Role::ALL
                .into_iter()
                .all(|role| role.word().parse() == Ok(role))
        );
    }
}
