//! Changes of what applies to all connections of a cluster (protocol section 15).

use types::{
    access::{
        Admission, Encryption, Policy, Principal, PublicKey, Role, split_address, without_key,
    },
    id::NodeId,
    node::{Node, NodeKind, NodeStatus},
    release::CLOSED_BY_DEFAULT,
    rpc::access::Keyless,
};

use super::{Change, access::next, conflict};
use crate::state::{
    cluster::Cluster,
    command::{Acted, Outcome},
};

/// The most processes that a refusal names.
const NAMED_MAX: usize = 10;

/// Chooses what is encrypted.
pub(crate) fn encrypt(
    cluster: &mut Cluster,
    encryption: Encryption,
) -> Result<(Change, Acted), Outcome> {
    let mut policy = cluster.access.policy;
    policy.encryption = encryption;
    // A cluster that is being created has no server that could confirm it.
    let is_stricter = encryption == Encryption::All && cluster.routing.cluster.is_some();
    decide(cluster, policy, is_stricter)
}

/// Begins the list of an open cluster. The cluster stays open.
pub(crate) fn start_list(
    cluster: &mut Cluster,
    admin: PublicKey,
) -> Result<(Change, Acted), Outcome> {
    let next = next(cluster);
    let access = &mut cluster.access;
    if access.principals.contains_key(&admin) {
        return Ok((Change::NotNeeded, Acted::Admitted));
    }
    if !access.principals.is_empty() {
        let message =
            "this cluster has a list of keys already; `penstock admin access list` shows it";
        return Err(conflict(message.to_owned()));
    }
    let entry = Principal {
        name: "admin".to_owned(),
        role: Role::Admin,
        node: None,
        invited: false,
    };
    access.principals.insert(admin, entry);
    (access.policy.admission, access.version) = (Admission::Everyone, next);
    if cluster.level >= CLOSED_BY_DEFAULT {
        access.policy.encryption = Encryption::All;
    }
    Ok((Change::Made, Acted::Admitted))
}

fn role_of(kind: NodeKind) -> Option<Role> {
    Role::ALL
        .into_iter()
        .find(|role| role.node_kind() == Some(kind))
}

/// The entry that a server gets with this key. `None` if it has one, if the key was removed, or if
/// the cluster is not open.
pub(crate) fn entry_to_enroll(
    cluster: &Cluster,
    node: NodeId,
    key: PublicKey,
) -> Option<Principal> {
    let access = &cluster.access;
    let is_known = access.principals.contains_key(&key) || access.was_removed(key);
    if access.policy.admission != Admission::Everyone || is_known {
        return None;
    }
    let role = role_of(cluster.routing.nodes.get(&node)?.kind)?;
    let name = format!("{}-{node}", role.word());
    let mut entries = access.principals.values();
    let is_taken = entries.any(|entry| entry.node == Some(node) || entry.name == name);
    (!is_taken).then_some(Principal {
        name,
        role,
        node: Some(node),
        invited: false,
    })
}

/// Puts the key of a server on the list. Returns whether it was new.
pub(crate) fn enroll(cluster: &mut Cluster, node: NodeId, key: PublicKey) -> bool {
    let Some(entry) = entry_to_enroll(cluster, node, key) else {
        return false;
    };
    cluster.access.version = next(cluster);
    cluster.access.principals.insert(key, entry);
    true
}

/// The servers in the map whose addresses do not have the key that is listed for them.
pub(crate) fn keyless_servers(cluster: &Cluster) -> Vec<Keyless> {
    let has_key = |node: &Node, address: &str| {
        let key = split_address(address).ok().and_then(|(_, key)| key);
        let entry = key.and_then(|key| cluster.access.principals.get(&key));
        entry.is_some_and(|entry| entry.node == Some(node.id))
    };
    let keyless = |node: &Node| {
        let address = node
            .addresses
            .iter()
            .find(|address| !has_key(node, address))?;
        let (role, address) = (role_of(node.kind)?.word(), without_key(address));
        let has_failed = node.status == NodeStatus::Failed;
        let state = if has_failed { " (failed)" } else { "" };
        Some(Keyless {
            description: format!("{role} {} at {address}{state}", node.id),
            // Other servers need no lease. They would never learn that the cluster is protected,
            // and serve everyone.
            is_needed: !has_failed || node.kind != NodeKind::Storage,
        })
    };
    cluster.routing.nodes.values().filter_map(keyless).collect()
}

/// Why the cluster cannot become protected while these processes have no keys; `None` if it can.
pub(crate) fn refusal(mut keyless: Vec<Keyless>, force: bool) -> Option<String> {
    keyless.retain(|process| process.is_needed || !force);
    let named = keyless.iter().take(NAMED_MAX);
    let named: Vec<&str> = named.map(|process| process.description.as_str()).collect();
    let advice = if keyless.iter().any(|process| process.is_needed) {
        "start such a server, or read in its log why it has none"
    } else {
        "give them keys, or shut them out with --force"
    };
    (!named.is_empty()).then(|| {
        format!(
            "the cluster stays open, because these processes have no key on the list: {}. `penstock admin access list` shows all; {advice}",
            named.join("; ")
        )
    })
}

/// Makes the cluster protected or open.
pub(crate) fn set_admission(
    cluster: &mut Cluster,
    admission: Admission,
    force: bool,
) -> Result<(Change, Acted), Outcome> {
    let mut policy = cluster.access.policy;
    let is_stricter = (policy.admission, admission) == (Admission::Everyone, Admission::Listed);
    if is_stricter && let Some(message) = refusal(keyless_servers(cluster), force) {
        return Err(conflict(message));
    }
    policy.admission = admission;
    decide(cluster, policy, is_stricter)
}

/// Replaces the policy. If the new one is stricter, a server gets no new lease until it has
/// confirmed it.
fn decide(
    cluster: &mut Cluster,
    policy: Policy,
    is_stricter: bool,
) -> Result<(Change, Acted), Outcome> {
    let next = next(cluster);
    let access = &mut cluster.access;
    if access.principals.is_empty() {
        let message = "this cluster is open, and its processes have no keys; run `penstock admin access start` first";
        return Err(conflict(message.to_owned()));
    }
    if access.policy == policy {
        return Ok((Change::NotNeeded, Acted::Decided(access.version)));
    }
    (access.policy, access.version) = (policy, next);
    if is_stricter {
        access.removed = next;
    }
    Ok((Change::Made, Acted::Decided(next)))
}

#[cfg(test)]
mod tests {
    use types::extension::Extensions;

    use super::*;

    fn server(kind: NodeKind, status: NodeStatus) -> Node {
        Node {
            id: NodeId(1),
            kind,
            addresses: vec!["a:1".to_owned()],
            tags: Vec::new(),
            status,
            holder: None,
            extensions: Extensions::NONE,
        }
    }

    #[test]
    fn of_the_servers_without_a_key_only_a_failed_storage_node_can_be_shut_out() {
        for kind in [
            NodeKind::Mgmtd,
            NodeKind::Meta,
            NodeKind::Mover,
            NodeKind::Storage,
        ] {
            for status in [NodeStatus::Alive, NodeStatus::Failed] {
                let mut cluster = Cluster::default();
                let node = server(kind, status);
                cluster.routing_mut().nodes.insert(node.id, node);
                start_list(&mut cluster, PublicKey([1; 32])).unwrap();
                set_admission(&mut cluster, Admission::Listed, false).unwrap_err();
                let forced = set_admission(&mut cluster, Admission::Listed, true);
                assert_eq!(
                    forced.is_ok(),
                    (kind, status) == (NodeKind::Storage, NodeStatus::Failed)
                );
            }
        }
    }

    #[test]
    fn a_list_begins_with_encryption_unless_older_managers_apply_the_same_entry() {
        for (level, expected) in [(1, Encryption::Names), (2, Encryption::All)] {
            let mut cluster = Cluster {
                level,
                ..Cluster::default()
            };
            start_list(&mut cluster, PublicKey([1; 32])).unwrap();
            assert_eq!(cluster.access.policy.encryption, expected);
        }
    }

    #[test]
    fn a_removed_key_does_not_return_when_the_cluster_is_open() {
        let (mut cluster, key) = (Cluster::default(), PublicKey([2; 32]));
        let node = server(NodeKind::Storage, NodeStatus::Alive);
        cluster.routing_mut().nodes.insert(node.id, node);
        start_list(&mut cluster, PublicKey([1; 32])).unwrap();
        assert!(enroll(&mut cluster, NodeId(1), key));
        crate::state::action::access::expel(&mut cluster, "storage-1").unwrap();
        assert!(!enroll(&mut cluster, NodeId(1), key));
        assert!(enroll(&mut cluster, NodeId(1), PublicKey([3; 32])));
    }
}
