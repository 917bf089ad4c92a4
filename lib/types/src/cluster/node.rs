//! Nodes: the registered processes of a cluster.

use serde::{Deserialize, Serialize};

use crate::{
    claim::NodeHolder,
    extension::{Extensions, TooNew},
    id::NodeId,
    key::without_key,
};

/// The tag of a storage node that can use RDMA.
pub const TAG_RDMA: &str = "rdma";

/// The role of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum NodeKind {
    /// Stores chunks.
    Storage,
    /// Serves the namespace.
    Meta,
    /// A member of the manager group.
    Mgmtd,
    /// Fetches the files of data sets from buckets.
    Mover,
}

/// The status of a node according to mgmtd.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum NodeStatus {
    /// Its lease is valid, or may still be valid.
    Alive,
    /// Its lease and the margin have expired.
    Failed,
}

/// A registered process.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Node {
    /// Its id, from its configuration.
    pub id: NodeId,
    /// Its role.
    pub kind: NodeKind,
    /// Callers use the first one, which has all its paths and its key (`access::paths`).
    pub addresses: Vec<String>,
    /// Failure domains from the largest to the smallest, for example `rack=3`.
    pub tags: Vec<String>,
    /// Its status according to mgmtd.
    pub status: NodeStatus,
    /// The process that holds its id, if one has claimed it (protocol M13).
    pub holder: Option<NodeHolder>,
    /// The fields of later releases.
    pub extensions: Extensions,
}

impl NodeKind {
    /// All roles of servers, in the order in which they are upgraded.
    pub const ALL: [Self; 4] = [Self::Mgmtd, Self::Meta, Self::Storage, Self::Mover];

    /// Its name in JSON and in messages.
    pub fn word(self) -> &'static str {
        match self {
            Self::Storage => "storage",
            Self::Meta => "meta",
            Self::Mgmtd => "mgmtd",
            Self::Mover => "mover",
        }
    }
}

impl Node {
    /// The preferred address, for a request about chunks.
    ///
    /// # Errors
    /// When only a newer release may use the node.
    pub fn address(&self) -> Result<Option<&str>, TooNew> {
        self.extensions.check("node")?;
        Ok(self.addresses.first().map(String::as_str))
    }

    /// The addresses as people read them: without keys.
    pub fn hosts(&self) -> String {
        let hosts: Vec<&str> = self
            .addresses
            .iter()
            .map(|address| without_key(address))
            .collect();
        hosts.join(",")
    }
}
