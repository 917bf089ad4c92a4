//! The sets of roles that may call methods in a protected cluster.

use crate::access::{Role, Roles};

/// Everyone on the list.
pub const ALL: Roles = Roles::ALL;
/// Processes that join with an invitation.
pub const INVITED: Roles = Roles::INVITED;
/// All servers.
pub const SERVERS: Roles = Roles::of(&[Role::Storage, Role::Meta, Role::Mgmtd, Role::Mover]);
/// Storage nodes.
pub const STORAGE: Roles = Roles::of(&[Role::Storage]);
/// Metadata servers.
pub const META: Roles = Roles::of(&[Role::Meta]);
/// Managers.
pub const MANAGERS: Roles = Roles::of(&[Role::Mgmtd]);
/// Movers.
pub const MOVERS: Roles = Roles::of(&[Role::Mover]);
/// Everyone who uses files. Movers do so like a mount.
pub const CLIENTS: Roles = Roles::of(&[Role::Client, Role::Mover, Role::Admin]);
/// Everyone who may look at the state of the cluster.
pub const VIEWERS: Roles = Roles::of(&[Role::Viewer, Role::Admin]);
/// Those who act on the level of the cluster, or look at it.
pub const LEVEL_READERS: Roles = CLIENTS.and(META).and(VIEWERS);
/// Operators.
pub const ADMINS: Roles = Roles::of(&[Role::Admin]);
