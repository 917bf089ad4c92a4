//! Makes the state of new managers from the maps that storage nodes have stored
//! (protocol RM3 to RM5). Pure.
//!
//! A target uses a version of its chain only when its node has stored that map (RM1). So if a map
//! is at least as new as those of all nodes that serve a chain in it, no write was acknowledged
//! under a later version of that chain.

use std::{collections::BTreeSet, sync::Arc};

use common::collect::CollectTree as _;
use role::StoredMap;
use types::{
    access::{Principal, PublicKey, Role},
    chain::Chain,
    id::{NodeId, TargetId},
    node::{NodeKind, NodeStatus},
    release,
    routing::RoutingInfo,
    rpc::access::PrincipalList,
    target::PublicState,
};

use super::{
    access::{Access, manager_entry},
    action,
    cluster::Cluster,
    transition,
};

/// The lost managers may have given out this many later versions, from which inode ids are made
/// (protocol K2).
const VERSIONS_SKIPPED: u64 = 1_000_000;
/// The lost managers may have given out this many later versions and ids of chains.
const CHAINS_SKIPPED: u32 = 64;
/// The lost managers may have given out this many later ids of targets. Disks may still have
/// targets that were removed from the map.
const TARGETS_SKIPPED: u64 = 4096;

/// The new state.
#[derive(Debug)]
pub(crate) struct Rebuilt {
    pub(crate) cluster: Cluster,
    /// The id of the new manager.
    pub(crate) manager: NodeId,
    /// The nodes without a file whose targets may have newer data.
    pub(crate) missing: BTreeSet<NodeId>,
    /// The number of chains with such a target.
    pub(crate) uncertain: usize,
    /// Whether the state of a manager was new enough to keep its jobs.
    pub(crate) has_jobs: bool,
}

/// `keys` are those of the new manager and of its operator. An open cluster does not use them.
///
/// # Errors
/// Why the sources cannot be used together.
pub(crate) fn rebuild(
    files: &[StoredMap],
    managers: &[Cluster],
    keys: [PublicKey; 2],
) -> Result<Rebuilt, String> {
    let maps = || {
        files
            .iter()
            .map(|it| &it.map)
            .chain(managers.iter().map(|it| &*it.routing))
    };
    let newest = maps()
        .max_by_key(|map| map.version)
        .filter(|map| map.cluster.is_some());
    let newest = newest.ok_or("no file has a map that can be read")?;
    maps().try_for_each(|map| check_descends(newest, map))?;
    let old = managers.iter().max_by_key(|it| it.routing.version);
    let current = old.filter(|old| old.routing.version == newest.version);
    let mut cluster = current.cloned().unwrap_or_else(|| from_map(newest, old));
    let lists = files.iter().map(|it| &it.keys);
    if let Some(list) = lists
        .max_by_key(|it| it.version)
        .filter(|it| it.version > cluster.access.version)
    {
        take_list(&mut cluster.access, list);
    }
    let manager = action::unused_node(&cluster);
    cluster.routing_mut().version.0 += VERSIONS_SKIPPED;
    cluster.next_chain += CHAINS_SKIPPED;
    cluster.next_target += TARGETS_SKIPPED;
    cluster.answered.clear();
    replace_managers(&mut cluster, manager, keys);
    let present: BTreeSet<NodeId> = files.iter().map(|it| it.node).collect_tree();
    let (mut missing, mut uncertain) = (BTreeSet::new(), 0);
    for chain in newest.chains.values() {
        let lacking = stop_chain(&mut cluster, chain.clone(), &present);
        uncertain += usize::from(!lacking.is_empty());
        missing.extend(lacking);
    }
    let routing = cluster.routing.clone();
    cluster.lineage.note(&routing);
    cluster
        .check()
        .map_err(|wrong| format!("the map is not consistent: {}", wrong.join("; ")))?;
    Ok(Rebuilt {
        cluster,
        manager,
        missing,
        uncertain,
        has_jobs: current.is_some(),
    })
}

/// Refuses a map of another cluster, and one that managers from an old copy have changed in another
/// way (RM2).
fn check_descends(newest: &RoutingInfo, map: &RoutingInfo) -> Result<(), String> {
    if let Some((one, other)) = newest
        .cluster
        .zip(map.cluster)
        .filter(|(one, other)| one != other)
    {
        return Err(format!(
            "the files are of two clusters, {one} and {other}; name only those of one"
        ));
    }
    let contradicts = |chain: &&Chain| {
        let later = newest.chains.get(&chain.id);
        later.is_none_or(|it| {
            it.version < chain.version || it.version == chain.version && it.targets != chain.targets
        })
    };
    match map.chains.values().find(contradicts) {
        None => Ok(()),
        Some(chain) => Err(format!(
            "the maps with the versions {} and {} contradict each other in chain {}: managers have run from an old copy of their data; leave \
             out their directories, and the files of the nodes that have followed them",
            map.version, newest.version, chain.id
        )),
    }
}

/// The state for a map. Of an `old` manager, it has what does not depend on the map.
fn from_map(map: &RoutingInfo, old: Option<&Cluster>) -> Cluster {
    let count = |chain: &Chain| u32::try_from(chain.targets.len()).unwrap_or(u32::MAX);
    let mut cluster = Cluster {
        routing: Arc::new(map.clone()),
        next_chain: map.chains.keys().last().map_or(1, |id| id.0 + 1),
        next_target: map.targets.keys().last().map_or(1, |id| id.0 + 1),
        replicas: map
            .chains
            .values()
            .map(|chain| (chain.id, count(chain)))
            .collect(),
        level: release::level(),
        ..Cluster::default()
    };
    if let Some(old) = old {
        cluster.next_target = cluster.next_target.max(old.next_target);
        (cluster.settings, cluster.losses) = (old.settings.clone(), old.losses.clone());
        (cluster.access, cluster.jobs.removed) = (old.access.clone(), old.jobs.removed.clone());
    }
    cluster
}

/// Takes a list as servers have it. In that, a server that is replacing its key has two.
fn take_list(access: &mut Access, list: &PrincipalList) {
    (access.principals, access.grants, access.policy) =
        (list.principals.clone(), list.grants.clone(), list.policy);
    access.renewing.clear();
    for (old, entry) in list
        .renewing
        .iter()
        .filter_map(|old| list.principals.get_key_value(old))
    {
        let new = list
            .principals
            .iter()
            .find(|(key, it)| *key != old && it.name == entry.name);
        let new = new.map(|(key, _)| *key);
        access.principals.retain(|key, _| Some(*key) != new);
        access.renewing.insert(*old, new);
    }
}

/// Removes the old managers and all invitations, and declares all other servers failed.
fn replace_managers(cluster: &mut Cluster, manager: NodeId, [own, operator]: [PublicKey; 2]) {
    let version = cluster.routing.version;
    let old = cluster.routing.nodes.values();
    let old = old.filter(|node| node.kind == NodeKind::Mgmtd);
    cluster.jobs.removed.extend(old.map(|node| node.id));
    let nodes = &mut cluster.routing_mut().nodes;
    nodes.retain(|_, node| node.kind != NodeKind::Mgmtd);
    nodes
        .values_mut()
        .for_each(|node| node.status = NodeStatus::Failed);
    cluster.fences = cluster
        .routing
        .nodes
        .keys()
        .map(|id| (*id, version))
        .collect();
    let access = &mut cluster.access;
    if access.principals.is_empty() {
        return;
    }
    for (key, entry) in access.principals.clone() {
        if entry.role == Role::Mgmtd || entry.invited {
            access.remove(key, version);
        }
    }
    (access.version, access.removed) = (version, version);
    let admin = Principal {
        name: "admin".to_owned(),
        role: Role::Admin,
        node: None,
        invited: false,
    };
    for (key, mut entry) in [(own, manager_entry(manager)), (operator, admin)] {
        if access.key_of(&entry.name).is_some() {
            entry.name = format!("{}-{:.8}", entry.name, key.to_string());
        }
        access.principals.insert(key, entry);
    }
}

/// Lets a chain wait for the targets that have all its writes (RM4). Returns those of their nodes
/// that are not `present`.
fn stop_chain(cluster: &mut Cluster, mut chain: Chain, present: &BTreeSet<NodeId>) -> Vec<NodeId> {
    let routing = cluster.routing.clone();
    let absent = |id: &TargetId| {
        routing
            .targets
            .get(id)
            .map(|it| it.node)
            .filter(|node| !present.contains(node))
    };
    let holders: Vec<TargetId> = chain
        .targets
        .iter()
        .filter(|it| it.state.holds_everything())
        .map(|it| it.id)
        .collect();
    let missing: Vec<NodeId> = holders.iter().filter_map(absent).collect();
    // Without any of them, the chain waits until one returns, or an operator forces it.
    let is_kept = |id: &TargetId| {
        holders.contains(id) && (absent(id).is_none() || missing.len() == holders.len())
    };
    chain.version.0 += CHAINS_SKIPPED;
    for member in &mut chain.targets {
        member.state = if is_kept(&member.id) {
            PublicState::LastServing
        } else {
            PublicState::Offline
        };
    }
    chain.targets = transition::in_order(&chain.targets);
    if let Some(first) = chain.targets.first().filter(|_| !missing.is_empty()) {
        let mut loss = action::loss(cluster, &chain, first.id);
        let given_up = holders
            .iter()
            .filter(|id| !is_kept(id))
            .filter_map(|id| routing.targets.get(id));
        loss.given_up = given_up.map(|it| (it.id, it.node, it.disk)).collect();
        (loss.version, loss.left) = (
            chain.version,
            routing.chains.get(&chain.id).map(|old| old.version),
        );
        cluster.losses.push(loss);
    }
    cluster.put_chain(chain);
    missing
}

#[cfg(test)]
mod tests {
    use types::id::ClusterId;

    use super::*;
    use crate::leader::schedule::tests::Model;

    const KEYS: [PublicKey; 2] = [PublicKey([1; 32]), PublicKey([2; 32])];

    /// The files of three nodes with one chain. Node 1 was away when its target left.
    fn files() -> [StoredMap; 3] {
        let mut old = RoutingInfo::clone(&Model::new(3, 1, 0).with_chains(1, 3).cluster.routing);
        old.cluster = Some(ClusterId(1));
        let mut new = old.clone();
        new.version.0 += 1;
        let chain = new.chains.values_mut().next().unwrap();
        let away = chain
            .targets
            .iter_mut()
            .find(|it| old.targets[&it.id].node == NodeId(1));
        away.unwrap().state = PublicState::Offline;
        (chain.version, chain.targets) =
            (chain.version.next(), transition::in_order(&chain.targets));
        [(1, old), (2, new.clone()), (3, new)].map(|(node, map)| StoredMap {
            map,
            node: NodeId(node),
            ..StoredMap::default()
        })
    }

    /// RM4: whichever files are left, the chain is certain only without the target that has missed
    /// writes.
    #[test]
    fn a_chain_is_certain_only_with_the_files_of_all_that_served_last() {
        for subset in 1..8 {
            let some = files()
                .into_iter()
                .enumerate()
                .filter(|(index, _)| subset >> index & 1 == 1);
            let some: Vec<_> = some.map(|(_, file)| file).collect();
            let Rebuilt {
                cluster, uncertain, ..
            } = rebuild(&some, &[], KEYS).unwrap();
            let waited = cluster
                .routing
                .targets
                .values()
                .filter(|it| cluster.state_of(it.id) == Some(PublicState::LastServing));
            let waited: BTreeSet<u32> = waited.map(|it| it.node.0).collect();
            assert_eq!(
                (uncertain == 0, cluster.losses.is_empty()),
                (subset >= 6, subset >= 6)
            );
            assert_eq!(waited.contains(&1), subset == 1);
            assert!(cluster.routing.version.0 > VERSIONS_SKIPPED);
            assert!(some.iter().all(|it| {
                !cluster
                    .lineage
                    .lacks(cluster.routing.version, it.map.digest())
            }));
        }
    }

    /// Checks protocol RM7.
    #[test]
    fn files_of_two_clusters_or_two_histories_are_refused() {
        let mut two = files();
        two[0].map.cluster = Some(ClusterId(2));
        assert!(
            rebuild(&two, &[], KEYS)
                .unwrap_err()
                .contains("two clusters")
        );
        let mut overtaken = files();
        overtaken[0].map.version.0 += 9;
        assert!(
            rebuild(&overtaken, &[], KEYS)
                .unwrap_err()
                .contains("old copy")
        );
    }
}
