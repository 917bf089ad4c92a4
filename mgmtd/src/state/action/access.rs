//! Changes of the list of those who may connect.

use std::collections::{BTreeMap, BTreeSet};

use common::collect::CollectTree as _;
use types::{
    access::{Principal, PublicKey, Role},
    grant::Grant,
    id::{ClientId, NodeId, ROOT_INODE},
    rpc::access::EVICTED_MAX,
    status::StatusCode,
    version::RoutingVersion,
};

use super::Change;
use crate::state::{
    access::Access,
    cluster::{Cluster, id_conflict, removed_conflict},
    command::{Acted, Outcome, refuse},
};

/// The most entries: each is in the memory of every server.
const PRINCIPALS_MAX: usize = 100_000;
/// The longest name.
const NAME_BYTES_MAX: usize = 64;

/// The version of the state after this change.
pub(super) fn next(cluster: &Cluster) -> RoutingVersion {
    RoutingVersion(cluster.routing.version.0 + 1)
}

/// Sets the first list. Later lists come from operators.
pub(crate) fn begin(
    cluster: &mut Cluster,
    first: &BTreeMap<PublicKey, Principal>,
) -> Result<bool, Outcome> {
    if !cluster.access.principals.is_empty() || first.is_empty() {
        return Ok(false);
    }
    if cluster.routing.cluster.is_some() {
        let message = "this cluster is open; `penstock admin access start` gives it a list";
        return Err(refuse(StatusCode::Conflict, message.to_owned()));
    }
    if !first.values().any(|entry| entry.role == Role::Admin) {
        let message = "the first list has no admin, so nothing could be changed later";
        return Err(refuse(StatusCode::InvalidArgument, message.to_owned()));
    }
    let access = Access {
        version: next(cluster),
        principals: first.clone(),
        ..Access::default()
    };
    let mut wrong = Vec::new();
    access.check(&mut wrong);
    if !wrong.is_empty() {
        return Err(refuse(StatusCode::InvalidArgument, wrong.join("; ")));
    }
    cluster.access = access;
    Ok(true)
}

/// Adds an entry.
pub(crate) fn admit(
    cluster: &mut Cluster,
    key: PublicKey,
    principal: &Principal,
    grant: Option<&Grant>,
) -> Result<(Change, Acted), Outcome> {
    let conflict = |message: String| Err(refuse(StatusCode::Conflict, message));
    let Principal {
        name, role, node, ..
    } = principal;
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    if name.is_empty() || name.len() > NAME_BYTES_MAX || !name.bytes().all(is_plain) {
        let message = format!(
            "a name has 1 to {NAME_BYTES_MAX} letters, digits and characters of `-_.`; this one is `{}`",
            name.escape_debug()
        );
        return Err(refuse(StatusCode::InvalidArgument, message));
    }
    let known = &cluster.access.principals;
    if known.is_empty() {
        return conflict(
            "this cluster is open; run `penstock admin access start` first".to_owned(),
        );
    }
    match known.get(&key) {
        Some(there) if there == principal && cluster.access.grants.get(name) == grant => {
            return Ok((Change::NotNeeded, Acted::Admitted));
        }
        Some(there) => {
            let there = &there.name;
            return conflict(format!(
                "this key belongs to `{there}`; remove that entry first"
            ));
        }
        None => {}
    }
    if cluster.access.replaced_by(key).is_some() {
        return conflict("this is the new key of a server".to_owned());
    }
    if cluster.access.key_of(name).is_some() {
        return conflict(format!(
            "the name `{name}` is taken; choose another one, or run `penstock admin access remove {name}` first"
        ));
    }
    if known.len() >= PRINCIPALS_MAX {
        return conflict(format!(
            "the list has {PRINCIPALS_MAX} entries, which is the maximum"
        ));
    }
    if !principal.is_standing_invitation() {
        check_node(cluster, *role, *node)?;
    }
    if let Some(grant) = grant {
        check_grant(principal, grant)?;
        cluster.access.grants.insert(name.clone(), grant.clone());
    }
    cluster.access.version = next(cluster);
    cluster.access.principals.insert(key, principal.clone());
    Ok((Change::Made, Acted::Admitted))
}

fn check_grant(principal: &Principal, grant: &Grant) -> Result<(), Outcome> {
    let Principal { name, role, .. } = principal;
    let message = match (role, grant.is_valid()) {
        (Role::Client, true) => return Ok(()),
        (Role::Client, false) => {
            "the grant has too many ranges, or its path is too long".to_owned()
        }
        _ => format!(
            "only clients have grants, and `{name}` has the role {}",
            role.word()
        ),
    };
    Err(refuse(StatusCode::InvalidArgument, message))
}

/// Replaces the grant of a client. Servers have to confirm this like a removal.
pub(crate) fn set_grant(
    cluster: &mut Cluster,
    name: &str,
    grant: Option<&Grant>,
) -> Result<(Change, Acted), Outcome> {
    let (key, next) = (key_of(cluster, name)?, next(cluster));
    let access = &mut cluster.access;
    check_grant(&access.principals[&key], grant.unwrap_or(&Grant::default()))?;
    let top = |grant: Option<&Grant>| grant.map_or(ROOT_INODE, Grant::top);
    if top(access.grants.get(name)) != top(grant) {
        // Its locks, open files and leases in the old tree would stay.
        let message =
            format!("the tree of a key cannot change; remove `{name}`, and make a new key");
        return Err(refuse(StatusCode::Conflict, message));
    }
    if access.grants.get(name) == grant {
        return Ok((Change::NotNeeded, Acted::Expelled(access.removed)));
    }
    match grant {
        Some(grant) => access.grants.insert(name.to_owned(), grant.clone()),
        None => access.grants.remove(name),
    };
    (access.version, access.removed) = (next, next);
    Ok((Change::Made, Acted::Expelled(next)))
}

fn key_of(cluster: &Cluster, name: &str) -> Result<PublicKey, Outcome> {
    cluster.access.key_of(name).ok_or_else(|| {
        let name = name.escape_debug();
        let message = format!("there is no `{name}`; `penstock admin access list` shows all");
        refuse(StatusCode::UnknownEntity, message)
    })
}

fn check_node(cluster: &Cluster, role: Role, node: Option<NodeId>) -> Result<(), Outcome> {
    let (kind, node) = match (role.node_kind(), node) {
        (None, None) => return Ok(()),
        (Some(kind), Some(node)) => (kind, node),
        _ => {
            let message = "a server has a node id, and others have none".to_owned();
            return Err(refuse(StatusCode::InvalidArgument, message));
        }
    };
    let mut others = cluster.access.principals.values();
    if let Some(other) = others.find(|other| other.node == Some(node)) {
        let message = format!(
            "node {node} belongs to `{}`; remove that entry first",
            other.name
        );
        return Err(refuse(StatusCode::Conflict, message));
    }
    match id_conflict(&cluster.routing, node, kind)
        .or_else(|| removed_conflict(cluster, node, kind))
    {
        Some(conflict) => Err(refuse(conflict.code, conflict.message)),
        None => Ok(()),
    }
}

/// Replaces the key of an invitation by the key of the process that has used it.
pub(crate) fn join(
    cluster: &mut Cluster,
    invitation: PublicKey,
    key: PublicKey,
) -> Result<(Change, Acted), Outcome> {
    let principals = &cluster.access.principals;
    let Some(principal) = principals
        .get(&invitation)
        .filter(|entry| entry.invited && !entry.is_standing_invitation())
    else {
        let message = "the invitation was used or removed; ask for a new one".to_owned();
        return Err(refuse(StatusCode::UnknownEntity, message));
    };
    // Others can see the new key of a server before it has replaced the old one.
    if principals.contains_key(&key) || cluster.access.replaced_by(key).is_some() {
        let message = "the key of this process is on the list already; start it without --join";
        return Err(refuse(StatusCode::Conflict, message.to_owned()));
    }
    let joined = Principal {
        invited: false,
        ..principal.clone()
    };
    cluster.access.version = next(cluster);
    cluster.access.principals.remove(&invitation);
    cluster.access.principals.insert(key, joined);
    Ok((Change::Made, Acted::Admitted))
}

/// Adds a server that has used a standing invitation, with an id of its own (protocol AU23).
pub(crate) fn enter(
    cluster: &mut Cluster,
    invitation: PublicKey,
    key: PublicKey,
) -> Result<(Change, Acted), Outcome> {
    let principals = &cluster.access.principals;
    let Some(&Principal { role, .. }) = principals
        .get(&invitation)
        .filter(|it| it.is_standing_invitation())
    else {
        let message = "the invitation was removed; ask for a new one".to_owned();
        return Err(refuse(StatusCode::UnknownEntity, message));
    };
    if principals
        .get(&key)
        .is_some_and(|it| it.role == role && !it.invited)
    {
        return Ok((Change::NotNeeded, Acted::Admitted));
    }
    if cluster.access.was_removed(key) {
        let message =
            "the key of this server was removed; start it with an empty directory".to_owned();
        return Err(refuse(StatusCode::Conflict, message));
    }
    let (name, node, invited) = (String::new(), None, false);
    admit_numbered(
        cluster,
        key,
        Principal {
            name,
            role,
            node,
            invited,
        },
    )
}

/// Adds a server with an unused node id. If it has no name, it gets one.
pub(crate) fn admit_numbered(
    cluster: &mut Cluster,
    key: PublicKey,
    mut principal: Principal,
) -> Result<(Change, Acted), Outcome> {
    // A repeated request finds its entry.
    let known = cluster.access.principals.get(&key).and_then(|it| it.node);
    let node = *principal
        .node
        .insert(known.unwrap_or_else(|| unused_node(cluster)));
    if principal.name.is_empty() {
        let usual = format!("{}-{node}", principal.role.word());
        principal.name = match cluster.access.key_of(&usual).filter(|it| *it != key) {
            Some(_) => format!("{usual}-{:.8}", key.to_string()),
            None => usual,
        };
    }
    admit(cluster, key, &principal, None)
}

/// An id that no node has, and none that is about to join.
pub(crate) fn unused_node(cluster: &Cluster) -> NodeId {
    let invited = cluster
        .access
        .principals
        .values()
        .filter_map(|entry| entry.node);
    let used: BTreeSet<NodeId> = cluster
        .routing
        .nodes
        .keys()
        .copied()
        .chain(invited)
        .chain(cluster.jobs.removed.iter().copied())
        .collect_tree();
    let free = (1..=u32::MAX).map(NodeId).find(|id| !used.contains(id));
    free.unwrap_or_default()
}

/// Removes an entry.
pub(crate) fn expel(cluster: &mut Cluster, name: &str) -> Result<(Change, Acted), Outcome> {
    let key = key_of(cluster, name)?;
    let principals = &cluster.access.principals;
    let removed = &principals[&key];
    let is_admin = |entry: &&Principal| entry.role == Role::Admin && !entry.invited;
    if is_admin(&removed) && principals.values().filter(is_admin).count() == 1 {
        let message = format!("`{name}` is the only admin; add another one first");
        return Err(refuse(StatusCode::Conflict, message));
    }
    if let (Role::Mgmtd, Some(node)) = (removed.role, removed.node)
        && cluster.routing.nodes.contains_key(&node)
    {
        let message = format!("`{name}` is a manager; run `penstock admin manager remove {node}`");
        return Err(refuse(StatusCode::Conflict, message));
    }
    let next = next(cluster);
    let removed = cluster.access.remove(key, next);
    // Clients must not ask it any more. A storage node stays in the map with its targets, but gets
    // no lease.
    if let Some(Principal {
        role: Role::Meta | Role::Mover,
        node: Some(node),
        ..
    }) = removed
    {
        cluster.routing_mut().nodes.remove(&node);
        cluster.fences.remove(&node);
    }
    Ok((Change::Made, Acted::Expelled(next)))
}

/// Makes the servers refuse clients (protocol FA4).
pub(crate) fn evict(cluster: &mut Cluster, clients: &[ClientId]) -> (Change, Acted) {
    let (next, access) = (next(cluster), &mut cluster.access);
    access.evicted.retain(|it| !clients.contains(it));
    access.evicted.extend(clients);
    access
        .evicted
        .drain(..access.evicted.len().saturating_sub(EVICTED_MAX));
    (access.version, access.removed) = (next, next);
    (Change::Made, Acted::Expelled(next))
}

#[cfg(test)]
mod tests {
    use types::{
        id::{ClientId, RequestId},
        node::NodeKind,
        status::Status,
    };

    use super::*;
    use crate::state::{
        apply::apply,
        command::{Action, Asked, Command, Registration},
    };

    fn key(number: u8) -> PublicKey {
        PublicKey([number; 32])
    }

    fn entry(name: &str, role: Role, node: Option<u32>) -> Principal {
        Principal {
            name: name.to_owned(),
            role,
            node: node.map(NodeId),
            invited: false,
        }
    }

    fn act(cluster: &mut Cluster, action: Action) -> Result<Outcome, Status> {
        let request = RequestId(cluster.routing.version.0 * 1000 + cluster.answered.len() as u64);
        let asked = Asked {
            client: ClientId(1),
            request,
        };
        let (before, command) = (cluster.clone(), Command::Act { action, asked });
        let outcome = apply(cluster, &command).accepted();
        cluster.check().unwrap();
        if outcome.is_err() {
            assert_eq!(*cluster, before, "a refused action changes nothing");
        }
        outcome
    }

    fn admit(cluster: &mut Cluster, number: u8, principal: Principal) -> Result<Outcome, Status> {
        let key = key(number);
        act(cluster, Action::Admit { key, principal })
    }

    fn expel(cluster: &mut Cluster, name: &str) -> Result<Outcome, Status> {
        let name = name.to_owned();
        act(cluster, Action::Expel { name })
    }

    /// A cluster with an admin (key 1), a manager (2) and a metadata server (3).
    fn protected() -> Cluster {
        let mut cluster = Cluster::default();
        let first = [
            (key(1), entry("ada", Role::Admin, None)),
            (key(2), entry("mgmtd-201", Role::Mgmtd, Some(201))),
            (key(3), entry("meta-1", Role::Meta, Some(101))),
        ];
        let protect = Command::Protect(first.into());
        apply(&mut cluster, &protect).accepted().unwrap();
        for (id, kind) in [(201, NodeKind::Mgmtd), (101, NodeKind::Meta)] {
            let registration = Registration {
                id: NodeId(id),
                kind,
                addresses: Vec::new(),
                tags: Vec::new(),
            };
            let register = Command::RegisterNode(registration);
            apply(&mut cluster, &register).accepted().unwrap();
        }
        cluster
    }

    #[test]
    fn the_first_list_is_set_once_and_checked() {
        let mut cluster = protected();
        let other = Command::Protect([(key(9), entry("eve", Role::Admin, None))].into());
        apply(&mut cluster, &other).accepted().unwrap();
        assert_eq!(cluster.access.principals.len(), 3);
        let mut open = Cluster::default();
        let name = Command::Found {
            id: types::id::ClusterId(1),
            level: 1,
        };
        apply(&mut open, &name).accepted().unwrap();
        assert!(apply(&mut open, &other).accepted().is_err());
        for wrong in [
            [
                (key(1), entry("a", Role::Admin, None)),
                (key(2), entry("a", Role::Admin, None)),
            ],
            [
                (key(1), entry("a", Role::Admin, None)),
                (key(2), entry("b", Role::Storage, None)),
            ],
        ] {
            let mut cluster = Cluster::default();
            let refused = apply(&mut cluster, &Command::Protect(wrong.into()));
            assert!(refused.accepted().is_err());
            assert_eq!(cluster, Cluster::default());
        }
    }

    #[test]
    fn names_keys_and_nodes_are_unique() {
        let mut cluster = protected();
        let storage = entry("storage-1", Role::Storage, Some(1));
        admit(&mut cluster, 4, storage.clone()).unwrap();
        // A repeated request.
        admit(&mut cluster, 4, storage.clone()).unwrap();
        for (number, refused) in [
            (4, entry("other", Role::Client, None)),
            (5, storage.clone()),
            (5, entry("other", Role::Storage, Some(1))),
            (5, entry("other", Role::Storage, Some(101))),
            (5, entry("other", Role::Storage, None)),
            (5, entry("other", Role::Client, Some(7))),
            (5, entry("", Role::Client, None)),
            (5, entry("a b", Role::Client, None)),
        ] {
            assert!(
                admit(&mut cluster, number, refused.clone()).is_err(),
                "{refused:?}"
            );
        }
        let mut open = Cluster::default();
        assert!(
            admit(&mut open, 4, storage).is_err(),
            "an open cluster has no list"
        );
    }

    #[test]
    fn an_invitation_is_used_once() {
        let mut cluster = protected();
        let invited = Principal {
            invited: true,
            ..entry("storage-1", Role::Storage, Some(1))
        };
        admit(&mut cluster, 4, invited).unwrap();
        let join = |number| Action::Join {
            invitation: key(4),
            key: key(number),
        };
        act(&mut cluster, join(1)).unwrap_err();
        act(&mut cluster, join(5)).unwrap();
        act(&mut cluster, join(6)).unwrap_err();
        assert!(!cluster.access.principals.contains_key(&key(4)));
        let joined = &cluster.access.principals[&key(5)];
        assert_eq!(*joined, entry("storage-1", Role::Storage, Some(1)));
    }

    #[test]
    fn the_new_key_of_a_server_cannot_get_another_entry() {
        let mut cluster = protected();
        let invited = Principal {
            invited: true,
            ..entry("gpu-1", Role::Client, None)
        };
        admit(&mut cluster, 4, invited).unwrap();
        let (name, old, new) = ("meta-1".to_owned(), key(3), key(5));
        act(&mut cluster, Action::Renew { name }).unwrap();
        act(&mut cluster, Action::Announce { old, new }).unwrap();
        let join = Action::Join {
            invitation: key(4),
            key: new,
        };
        act(&mut cluster, join).unwrap_err();
        admit(&mut cluster, 5, entry("eve", Role::Viewer, None)).unwrap_err();
        apply(&mut cluster, &Command::FinishRenewal(new))
            .accepted()
            .unwrap();
        assert_eq!(cluster.access.key_of("meta-1"), Some(new));
    }

    /// `members` of other managers may still have the id, with the old address.
    #[test]
    fn the_id_of_a_removed_manager_is_never_chosen_again() {
        let (mut cluster, mut given) = (protected(), BTreeSet::new());
        for number in 4..10 {
            let id = unused_node(&cluster);
            assert!(given.insert(id));
            admit(&mut cluster, number, entry("new", Role::Mgmtd, Some(id.0))).unwrap();
            let forget = Command::ForgetManager(id);
            apply(&mut cluster, &forget).accepted().unwrap();
        }
        // An operator may name it, but only for a manager.
        admit(&mut cluster, 10, entry("new", Role::Storage, Some(1))).unwrap_err();
        admit(&mut cluster, 10, entry("new", Role::Mgmtd, Some(1))).unwrap();
    }

    #[test]
    fn the_last_admin_and_managers_in_use_cannot_be_removed() {
        let mut cluster = protected();
        expel(&mut cluster, "ada").unwrap_err();
        expel(&mut cluster, "mgmtd-201").unwrap_err();
        expel(&mut cluster, "eve").unwrap_err();
        admit(&mut cluster, 4, entry("grace", Role::Admin, None)).unwrap();
        expel(&mut cluster, "ada").unwrap();
        assert_eq!(cluster.access.removed, cluster.routing.version);
        // Clients must not use a removed metadata server.
        expel(&mut cluster, "meta-1").unwrap();
        assert!(!cluster.routing.nodes.contains_key(&NodeId(101)));
        let forget = Command::ForgetManager(NodeId(201));
        apply(&mut cluster, &forget).accepted().unwrap();
        let left: Vec<&str> = cluster
            .access
            .principals
            .values()
            .map(|entry| entry.name.as_str())
            .collect();
        assert_eq!(left, ["grace"]);
    }
}
