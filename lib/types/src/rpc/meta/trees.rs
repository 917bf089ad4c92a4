//! The messages about trees inside of a tree, such as the claims of Kubernetes
//! (protocol KU2 to KU5).

use serde::{Deserialize, Serialize};

use crate::id::InodeId;

/// The limits of an inner tree. `None` means that there is no such limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TreeLimits {
    /// The bytes of its quota.
    pub bytes: Option<u64>,
    /// The inodes of its quota.
    pub files: Option<u64>,
    /// For a cache directory: the bytes above which files are removed.
    pub cache_bytes: Option<u64>,
}

/// Makes an inner tree.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProvideTreeRequest {
    /// A directory of the outer tree.
    pub parent: InodeId,
    /// The name in it.
    pub name: Vec<u8>,
    /// The permission bits of the top. It inherits no ACL.
    pub mode: u32,
    /// Its limits.
    pub limits: TreeLimits,
    /// What operators see instead of a path in the list of quotas.
    pub label: String,
    /// Up to 1 KiB that are stored for the caller. No request changes them later.
    pub note: String,
}

/// Raises the limits of an inner tree.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RaiseLimitsRequest {
    /// A directory of the outer tree.
    pub parent: InodeId,
    /// The name in it.
    pub name: Vec<u8>,
    /// The least that the tree is to have. A limit that the tree lacks is not added, and `None`
    /// leaves one as it is.
    pub limits: TreeLimits,
}

/// A tree inside of a tree.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct InnerTree {
    /// Its top directory.
    pub top: InodeId,
    /// Its limits.
    pub limits: TreeLimits,
    /// The note of the request that has made it. Empty if an operator has made it.
    pub note: String,
}
