//! Applies one command to the state. This is deterministic: every member of the group applies the
//! same log.
//!
//! Each command is checked against the present state, which may have changed since the leader
//! decided. If the version of a chain has changed, the decision about that chain is ignored, and
//! the leader decides again from the new state.

use types::{
    access::Admission,
    chain::{Chain, ChainTarget},
    claim::{Claim, NodeHolder},
    code::{Code, Group},
    id::{ChainId, ChainTableId, ClusterId, NamespaceId, NodeId, TargetId},
    node::{Node, NodeKind, NodeStatus},
    rare::Rare,
    status::StatusCode,
    target::{PublicState, Target},
    version::{ChainVersion, RoutingVersion},
};

use super::{
    action::{Change, act, begin, enroll, finish_renewal, take_step},
    cluster::{Cluster, NEVER_SERVED, id_conflict, removed_conflict},
    command::{Asked, Command, Location, Observation, Outcome, Registration, Step, refuse},
    transition,
};

/// The number of requests whose results are kept for retries: far more than are in progress at the
/// same time.
const ANSWERED_MAX: usize = 64;

/// Applies `command`. The routing version rises by one if anything changed (protocol M1).
pub(crate) fn apply(cluster: &mut Cluster, command: &Command) -> Outcome {
    let before = cluster.routing.version;
    let outcome = carry_out(cluster, command);
    if cluster.routing.version != before {
        cluster.lineage.note(&cluster.routing);
    }
    outcome
}

fn carry_out(cluster: &mut Cluster, command: &Command) -> Outcome {
    let next = RoutingVersion(cluster.routing.version.0 + 1);
    let changed = match command {
        Command::RegisterNode(registration) => register(cluster, registration),
        Command::Claim {
            claim,
            needs_failure,
        } => Ok(grant(cluster, claim, *needs_failure, next)),
        Command::Observe(observation) => Ok(observe(cluster, observation, next)),
        Command::RecordServed(chains) => Ok(record_served(cluster, chains)),
        Command::ForgetManager(node) => forget_manager(cluster, *node, next),
        Command::TakeVersion => Ok(true),
        Command::Found { id, level } => name_cluster(cluster, *id, *level),
        Command::RecordNamespace(id) => record_namespace(cluster, *id),
        Command::RecordStoredNamespace(request) => record_stored(cluster, request),
        Command::RaiseStoreCount(request) => raise_store_count(cluster, *request),
        Command::FinishRenewal(key) => Ok(finish_renewal(cluster, *key)),
        Command::Enroll(node, key) => Ok(enroll(cluster, *node, *key)),
        Command::Protect(principals) => begin(cluster, principals),
        Command::Schedule { version, steps } => Ok(schedule(cluster, *version, steps)),
        Command::CreateChains {
            table,
            chains,
            asked,
        } => {
            return once(cluster, *asked, |cluster| {
                let created = create_chains(cluster, *table, None, chains)?;
                Ok((Change::Made, created))
            });
        }
        Command::CreateGroups {
            table,
            code,
            groups,
            asked,
        } => {
            return once(cluster, *asked, |cluster| {
                Ok((
                    Change::Made,
                    create_chains(cluster, *table, Some(*code), groups)?,
                ))
            });
        }
        Command::Act { action, asked } => {
            return once(cluster, *asked, |cluster| {
                let (change, acted) = act(cluster, action)?;
                Ok((change, Outcome::Acted(acted)))
            });
        }
    };
    match changed {
        Ok(true) => {
            cluster.routing_mut().version = next;
            Outcome::Done(next)
        }
        Ok(false) => Outcome::Done(cluster.routing.version),
        Err(refused) => refused,
    }
}

fn register(cluster: &mut Cluster, new: &Registration) -> Result<bool, Outcome> {
    if let Some(conflict) = id_conflict(&cluster.routing, new.id, new.kind)
        .or_else(|| removed_conflict(cluster, new.id, new.kind))
    {
        return Err(refuse(conflict.code, conflict.message));
    }
    let old = cluster.routing.nodes.get(&new.id);
    // The key of a server may have been removed after its heartbeat was checked. Clients would use
    // it again.
    if old.is_none()
        && matches!(new.kind, NodeKind::Meta | NodeKind::Mover)
        && cluster.access.removed > RoutingVersion(0)
        && cluster.access.policy.admission == Admission::Listed
        && !cluster
            .access
            .principals
            .values()
            .any(|entry| entry.node == Some(new.id))
    {
        let message = format!(
            "the key of node {} was removed; it needs a new invitation",
            new.id
        );
        return Err(refuse(StatusCode::Unauthorized, message));
    }
    // A known node keeps its status. A heartbeat makes the leader declare it alive again.
    let node = Node {
        id: new.id,
        kind: new.kind,
        addresses: new.addresses.clone(),
        tags: new.tags.clone(),
        status: old.map_or(NodeStatus::Alive, |old| old.status),
        holder: old.and_then(|old| old.holder),
        extensions: old.map(|old| old.extensions.clone()).unwrap_or_default(),
    };
    if old == Some(&node) {
        return Ok(false);
    }
    cluster.routing_mut().nodes.insert(new.id, node);
    Ok(true)
}

fn grant(cluster: &mut Cluster, claim: &Claim, needs_failure: bool, since: RoutingVersion) -> bool {
    let Claim { boot, lock, .. } = *claim;
    let node = cluster.routing_mut().nodes.get_mut(&claim.node);
    node.is_some_and(|node| {
        let is_granted = node.holder.map(|it| it.since) == claim.replaces
            && (!needs_failure || node.status == NodeStatus::Failed);
        if is_granted {
            node.holder = Some(NodeHolder { boot, lock, since });
        }
        is_granted
    })
}

fn observe(cluster: &mut Cluster, seen: &Observation, next: RoutingVersion) -> bool {
    let mut changed = false;
    for (id, status) in &seen.nodes {
        let Some(node) = cluster.routing_mut().nodes.get_mut(id) else {
            continue;
        };
        changed |= node.status != *status;
        node.status = *status;
        // A node that fails again before it was declared alive gets a new fence.
        if *status == NodeStatus::Failed {
            cluster.fences.insert(*id, next);
            changed = true;
        }
    }
    for (id, disk) in &seen.opened {
        let target = cluster.routing.targets.get(id).cloned();
        let is_new = |target: &Target| Cluster::may_open_on(&cluster.routing, target, *disk);
        let Some(mut target) = target.filter(is_new) else {
            continue;
        };
        if target.opened_on.replace(*disk).is_some() {
            // Its data is on the previous disk.
            cluster.left_at.insert(*id, NEVER_SERVED);
        }
        cluster.routing_mut().targets.insert(*id, target);
        changed = true;
    }
    for chain in &seen.chains {
        changed |= replace_chain(cluster, chain);
    }
    changed
}

fn record_served(cluster: &mut Cluster, served: &[(ChainId, ChainVersion)]) -> bool {
    let mut changed = false;
    for (id, version) in served {
        let chain = cluster.routing_mut().chains.get_mut(id);
        if let Some(chain) = chain.filter(|it| it.version == *version && it.head().is_some()) {
            chain.record_served();
            changed = true;
        }
    }
    changed
}

fn schedule(cluster: &mut Cluster, version: RoutingVersion, steps: &[Step]) -> bool {
    if version != cluster.routing.version {
        return false;
    }
    for step in steps {
        if let Err(refusal) = take_step(cluster, *step) {
            tracing::warn!(
                ?step,
                ?refusal,
                "a step of a job does not fit the state and is ignored"
            );
        }
    }
    true
}

fn replace_chain(cluster: &mut Cluster, new: &Chain) -> bool {
    let Some(old) = cluster.routing.chains.get(&new.id) else {
        return false;
    };
    // A decision is only about the targets of the chain.
    let new = Chain {
        rare: old.rare.clone(),
        ..new.clone()
    };
    if let Err(error) = transition::check_transition(old, &new) {
        tracing::info!(chain = %new.id, %error, "the decision about a chain is out of date and is ignored");
        return false;
    }
    cluster.put_chain(new);
    true
}

fn forget_manager(
    cluster: &mut Cluster,
    id: NodeId,
    next: RoutingVersion,
) -> Result<bool, Outcome> {
    let Some(node) = cluster.routing.nodes.get(&id) else {
        let had_key = cluster.access.forget(id, next);
        cluster.jobs.removed.extend(had_key.then_some(id));
        return Ok(had_key);
    };
    if node.kind != NodeKind::Mgmtd {
        let message = format!("node {id} is a {:?} node, not a manager", node.kind);
        return Err(refuse(StatusCode::Conflict, message));
    }
    cluster.routing_mut().nodes.remove(&id);
    cluster.fences.remove(&id);
    cluster.access.forget(id, next);
    cluster.jobs.removed.insert(id);
    Ok(true)
}

fn name_cluster(cluster: &mut Cluster, id: ClusterId, level: u16) -> Result<bool, Outcome> {
    match cluster.routing.cluster {
        None => (cluster.routing_mut().cluster, cluster.level) = (Some(id), level),
        Some(known) if known == id => return Ok(false),
        Some(known) => {
            let message = format!("this is cluster {known}, it cannot become cluster {id}");
            return Err(refuse(StatusCode::Conflict, message));
        }
    }
    Ok(true)
}

fn record_namespace(cluster: &mut Cluster, id: NamespaceId) -> Result<bool, Outcome> {
    match cluster.routing.namespace {
        None => cluster.routing_mut().namespace = Some(id),
        Some(known) if known == id => return Ok(false),
        Some(known) => {
            let message = format!(
                "the cluster already has namespace {known}, so a store with namespace {id} does not belong to it"
            );
            return Err(refuse(StatusCode::Conflict, message));
        }
    }
    Ok(true)
}

/// Protocol NL1. Servers remove each file that is older than the newest one and not in the record,
/// so such a file must not enter it.
fn record_stored(
    cluster: &mut Cluster,
    request: &types::rpc::mgmtd::RecordStoredNamespaceRequest,
) -> Result<bool, Outcome> {
    let (map, new) = (&cluster.routing, &request.files);
    let old = map.stored.as_ref();
    if old == Some(new) {
        return record_namespace(cluster, request.namespace);
    }
    let newest = old.map(|old| old.newest());
    let is_in_order = new.files().all(|file| {
        Some(file.id) > newest || old.is_some_and(|old| old.files().any(|it| it == file))
    });
    let is_elsewhere = old.is_none() && request.store_count != cluster.store_count;
    if newest != request.before || is_elsewhere || Some(new.newest()) <= newest || !is_in_order {
        return Err(refuse(
            StatusCode::Conflict,
            "another metadata server has recorded other files of the namespace".to_owned(),
        ));
    }
    let ids =
        types::stored_namespace::FIRST_ID.0..=types::stored_namespace::image_id(map.version).0;
    if !new.files().all(|file| {
        ids.contains(&file.id.0) && file.layout.is_valid() && file.layout.chain_of(map, 0).is_some()
    }) {
        return Err(refuse(
            StatusCode::InvalidArgument,
            "a file of the namespace has a wrong id or layout".to_owned(),
        ));
    }
    record_namespace(cluster, request.namespace)?;
    cluster.routing_mut().stored = Some(new.clone());
    Ok(true)
}

fn raise_store_count(
    cluster: &mut Cluster,
    request: types::rpc::mgmtd::StoreCount,
) -> Result<bool, Outcome> {
    let stored = cluster.routing.stored.as_ref().map(|it| it.newest());
    if stored.is_some() {
        if stored != request.replaces {
            return Err(refuse(
                StatusCode::Conflict,
                "the namespace is in use on the chains".to_owned(),
            ));
        }
        cluster.routing_mut().stored = None;
    }
    cluster.store_count = cluster.store_count.max(request.count);
    Ok(stored.is_some())
}

/// Carries out a request at most once: a retry gets the result of the first attempt.
fn once(
    cluster: &mut Cluster,
    asked: Asked,
    work: impl FnOnce(&mut Cluster) -> Result<(Change, Outcome), Outcome>,
) -> Outcome {
    let mut answered = cluster.answered.iter();
    if let Some((_, outcome)) = answered.find(|(before, _)| *before == asked) {
        return outcome.clone();
    }
    match work(cluster) {
        Ok((Change::Made, outcome)) => {
            let routing = cluster.routing_mut();
            routing.version = RoutingVersion(routing.version.0 + 1);
            cluster.answered.push_back((asked, outcome.clone()));
            if cluster.answered.len() > ANSWERED_MAX {
                cluster.answered.pop_front();
            }
            outcome
        }
        Ok((Change::NotNeeded, outcome)) => outcome,
        Err(refused) => refused,
    }
}

/// With a code, each list of locations becomes a group.
fn create_chains(
    cluster: &mut Cluster,
    table: ChainTableId,
    code: Option<Code>,
    lists: &[Vec<Location>],
) -> Result<Outcome, Outcome> {
    cluster
        .check_form(table, code)
        .map_err(|status| refuse(status.code, status.message))?;
    for locations in lists {
        check_locations(cluster, locations)?;
        if code.is_some_and(|code| !code.is_valid() || code.width() != locations.len()) {
            return Err(refuse(
                StatusCode::InvalidArgument,
                "a group does not fit its code".to_owned(),
            ));
        }
    }
    let mut made = Vec::with_capacity(lists.len());
    for locations in lists {
        let group = code.map(|code| Group {
            first: ChainId(cluster.next_chain),
            code,
        });
        let length = group.map_or(locations.len(), |_| 1);
        made.extend(
            locations
                .chunks(length)
                .map(|locations| add_chain(cluster, locations, group)),
        );
    }
    let newest = cluster.routing.newest_table(table);
    let mut all = newest.map_or_else(Vec::new, |newest| newest.chains.clone());
    all.extend(&made);
    let version = cluster.append_table(table, all);
    Ok(Outcome::Created {
        chains: made,
        version,
    })
}

fn add_chain(cluster: &mut Cluster, locations: &[Location], group: Option<Group>) -> ChainId {
    let id = ChainId(cluster.next_chain);
    cluster.next_chain += 1;
    let targets = locations.iter().map(|location| {
        let target = location.target(TargetId(cluster.next_target), id);
        cluster.next_target += 1;
        target
    });
    let targets: Vec<Target> = targets.collect();
    let mut chain = new_chain(id, &targets);
    if let Some(group) = group {
        chain.rare.edit().group = Some(group);
    }
    cluster.put_chain(chain);
    cluster
        .replicas
        .insert(id, u32::try_from(targets.len()).unwrap_or(u32::MAX));
    cluster
        .routing_mut()
        .targets
        .extend(targets.into_iter().map(|target| (target.id, target)));
    id
}

/// The first version of a chain. It serves at once: all targets are empty, so each holds
/// everything.
fn new_chain(id: ChainId, targets: &[Target]) -> Chain {
    Chain {
        id,
        version: ChainVersion(1),
        targets: targets
            .iter()
            .map(|target| ChainTarget {
                id: target.id,
                state: PublicState::Serving,
            })
            .collect(),
        preferred: targets.iter().map(|target| target.id).collect(),
        rare: Rare::NONE,
    }
}

fn check_locations(cluster: &Cluster, locations: &[Location]) -> Result<(), Outcome> {
    let mut nodes: Vec<NodeId> = locations.iter().map(|location| location.node).collect();
    nodes.sort_unstable();
    nodes.dedup();
    if locations.is_empty() || nodes.len() != locations.len() {
        let message = "a chain needs its targets on distinct nodes".to_owned();
        return Err(refuse(StatusCode::InvalidArgument, message));
    }
    match nodes
        .iter()
        .find(|id| !cluster.routing.nodes.contains_key(id))
    {
        Some(unknown) => {
            let message = format!("node {unknown} is not registered");
            Err(refuse(StatusCode::UnknownEntity, message))
        }
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use types::{
        id::{ClientId, DiskIndex, RequestId},
        version::ChainTableVersion,
    };

    use super::*;

    fn register_command(id: u32, kind: NodeKind, address: &str) -> Command {
        Command::RegisterNode(Registration {
            id: NodeId(id),
            kind,
            addresses: vec![address.to_owned()],
            tags: Vec::new(),
        })
    }

    fn create(request: u64, nodes: &[&[u32]]) -> Command {
        let location = |node: &u32| Location {
            node: NodeId(*node),
            disk: DiskIndex(0),
        };
        Command::CreateChains {
            table: ChainTableId(1),
            chains: nodes
                .iter()
                .map(|locations| locations.iter().map(location).collect())
                .collect(),
            asked: Asked {
                client: ClientId(5),
                request: RequestId(request),
            },
        }
    }

    fn run(cluster: &mut Cluster, command: &Command) -> Outcome {
        let before = cluster.routing.version;
        let outcome = apply(cluster, command);
        cluster.check().unwrap();
        assert!(cluster.routing.version.0 <= before.0 + 1);
        outcome
    }

    fn three_nodes() -> Cluster {
        let mut cluster = Cluster::default();
        for id in 1..=3 {
            run(
                &mut cluster,
                &register_command(id, NodeKind::Storage, "a:1"),
            );
        }
        cluster
    }

    #[test]
    fn only_a_change_raises_the_version() {
        let mut cluster = three_nodes();
        assert_eq!(cluster.routing.version, RoutingVersion(3));
        let same = register_command(2, NodeKind::Storage, "a:1");
        assert_eq!(run(&mut cluster, &same), Outcome::Done(RoutingVersion(3)));
        let moved = register_command(2, NodeKind::Storage, "b:1");
        assert_eq!(run(&mut cluster, &moved), Outcome::Done(RoutingVersion(4)));
    }

    #[test]
    fn a_cluster_keeps_its_id() {
        let mut cluster = Cluster::default();
        let (own, other) = (ClusterId(5), ClusterId(6));
        for _ in 0..2 {
            let named = run(&mut cluster, &Command::Found { id: own, level: 1 });
            assert_eq!(named, Outcome::Done(RoutingVersion(1)));
        }
        let refused = run(
            &mut cluster,
            &Command::Found {
                id: other,
                level: 1,
            },
        )
        .accepted();
        assert_eq!(refused.unwrap_err().code, StatusCode::Conflict);
        assert_eq!(cluster.routing.cluster, Some(own));
    }

    #[test]
    fn a_cluster_has_one_namespace() {
        let mut cluster = Cluster::default();
        let (first, second) = (NamespaceId(5), NamespaceId(6));
        for _ in 0..2 {
            let recorded = run(&mut cluster, &Command::RecordNamespace(first));
            assert_eq!(recorded, Outcome::Done(RoutingVersion(1)));
        }
        let refused = run(&mut cluster, &Command::RecordNamespace(second)).accepted();
        assert_eq!(refused.unwrap_err().code, StatusCode::Conflict);
        assert_eq!(cluster.routing.namespace, Some(first));
    }

    #[test]
    fn a_node_id_keeps_its_kind() {
        let mut cluster = three_nodes();
        let outcome = run(&mut cluster, &register_command(2, NodeKind::Meta, "c:1"));
        let Err(status) = outcome.accepted() else {
            panic!("accepted");
        };
        assert_eq!(status.code, StatusCode::Conflict);
        assert!(status.message.contains("another `node_id`"), "{status}");
    }

    #[test]
    fn each_table_version_holds_the_chains_of_the_one_before() {
        let mut cluster = three_nodes();
        run(&mut cluster, &create(1, &[&[1, 2], &[2, 3]]));
        let outcome = run(&mut cluster, &create(2, &[&[3, 1]]));
        let created = Outcome::Created {
            chains: vec![ChainId(3)],
            version: ChainTableVersion(2),
        };
        assert_eq!(outcome, created);
        let table = cluster.routing.newest_table(ChainTableId(1)).unwrap();
        assert_eq!(table.chains, [ChainId(1), ChainId(2), ChainId(3)]);
        let first = &cluster.routing.tables[&(ChainTableId(1), ChainTableVersion(1))];
        assert_eq!(first.chains, [ChainId(1), ChainId(2)]);
        assert!(
            cluster
                .routing
                .targets
                .values()
                .all(|target| target.opened_on.is_none())
        );
    }

    #[test]
    fn a_retried_request_gets_the_chains_it_made() {
        let mut cluster = three_nodes();
        let command = create(9, &[&[1, 2]]);
        let first = run(&mut cluster, &command);
        let before = cluster.clone();
        assert_eq!(run(&mut cluster, &command), first);
        assert_eq!(cluster, before);
        for request in 100..200 {
            run(&mut cluster, &create(request, &[&[1, 2]]));
        }
        assert_eq!(cluster.answered.len(), ANSWERED_MAX);
    }

    #[test]
    fn two_targets_of_a_chain_on_one_node_are_refused() {
        let mut cluster = three_nodes();
        let before = cluster.clone();
        assert!(
            run(&mut cluster, &create(3, &[&[1, 2], &[3, 3]]))
                .accepted()
                .is_err()
        );
        assert!(
            run(&mut cluster, &create(4, &[&[1, 9]]))
                .accepted()
                .is_err()
        );
        assert_eq!(cluster, before);
    }

    /// Checks protocol OP30.
    #[test]
    fn chains_and_nodes_keep_tags_that_this_release_does_not_know() {
        let mut cluster = three_nodes();
        run(&mut cluster, &create(5, &[&[1, 2]]));
        let mut tags = types::extension::Extensions::NONE;
        tags.set(&types::extension::Tag::optional(900), &())
            .unwrap();
        let (map, id) = (cluster.routing_mut(), NodeId(1));
        map.chains
            .get_mut(&ChainId(1))
            .unwrap()
            .rare
            .edit()
            .extensions = tags.clone();
        map.nodes.get_mut(&id).unwrap().extensions = tags.clone();
        let dead = |_| types::target::LocalState::Offline;
        let decided = transition::evaluate(&map.chains[&ChainId(1)], &dead, &|_| {
            types::version::ReplicaRank(0)
        });
        let commands = [
            Command::Observe(Observation {
                chains: vec![decided.unwrap()],
                ..Observation::default()
            }),
            Command::RegisterNode(Registration {
                id,
                kind: NodeKind::Storage,
                addresses: vec!["other:1".to_owned()],
                tags: Vec::new(),
            }),
        ];
        for command in commands {
            let logged = types::codec::encode_body(&command);
            run(&mut cluster, &types::codec::decode_body(&logged).unwrap());
        }
        let (chain, node) = (
            &cluster.routing.chains[&ChainId(1)],
            &cluster.routing.nodes[&id],
        );
        assert_eq!(
            (chain.version, &chain.rare.extensions),
            (ChainVersion(2), &tags)
        );
        assert_eq!(
            (node.hosts().as_str(), &node.extensions),
            ("other:1", &tags)
        );
    }

    #[test]
    fn a_decision_about_an_older_chain_is_left_out() {
        let mut cluster = three_nodes();
        run(&mut cluster, &create(5, &[&[1, 2]]));
        let dead = |_| types::target::LocalState::Offline;
        let chain = transition::evaluate(&cluster.routing.chains[&ChainId(1)], &dead, &|_| {
            types::version::ReplicaRank(0)
        })
        .unwrap();
        let decision = Command::Observe(Observation {
            chains: vec![chain],
            ..Observation::default()
        });
        run(&mut cluster, &decision);
        let once = cluster.clone();
        assert_eq!(once.routing.chains[&ChainId(1)].version, ChainVersion(2));
        run(&mut cluster, &decision);
        assert_eq!(cluster, once);
    }

    #[test]
    fn a_failed_node_is_fenced_at_the_version_that_says_so() {
        let mut cluster = three_nodes();
        let failed = Command::Observe(Observation {
            nodes: vec![(NodeId(2), NodeStatus::Failed)],
            ..Observation::default()
        });
        let Outcome::Done(version) = run(&mut cluster, &failed) else {
            panic!("refused");
        };
        assert_eq!(cluster.fences[&NodeId(2)], version);
        assert_eq!(cluster.alive_storage().count(), 2);
    }
}
