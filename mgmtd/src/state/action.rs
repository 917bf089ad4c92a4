//! What operators can change in chains, tables and targets (protocol C4). Pure functions: an action
//! is checked against the state at the time when its log entry is applied. An action that is
//! refused changes nothing.
//!
//! | action | allowed if | result |
//! | --- | --- | --- |
//! | append a table version | its chains exist, and each is named once | new files use it |
//! | add a target | the chain has no target on that node | the target is Offline, at the end of the chain; heartbeats bring it into service. The chain should have one more replica, unless it lacks one |
//! | remove a target | it is Offline, another target serves, and enough replicas serve or fewer are allowed | the target is removed |
//! | set the preferred order | the order names each target once | nothing else changes until the chain is rotated |
//! | rotate | as many targets serve as the chain should have, and at least two | a node is asked to take one target out of service |
//! | force the last serving set | no target serves, and a loss is accepted | the chain continues with a target that may lack data, which is recorded |
//!
//! A rotation does not change the state of a serving target directly. The target's node may still
//! use an older map, and would answer reads with data that the other targets have changed since. So
//! the node takes the target out of service first and reports it as Offline. Then the usual rules
//! apply: the others continue, the target is resynced, and it returns as the last one.

use std::collections::BTreeSet;

use types::{
    chain::{Chain, ChainTarget},
    id::{ChainId, ChainTableId, TargetId},
    node::NodeKind,
    rpc::{
        mgmtd::StepDown,
        operator::{AddTargetReply, ReplicasPolicy, RotateChainReply},
    },
    status::StatusCode,
    target::PublicState,
};

use super::{
    cluster::Cluster,
    command::{Acted, Action, Location, Outcome, refuse},
    jobs::Leftover,
    placement::REPLICAS_MAX,
    transition,
};

mod access;
mod force;
mod jobs;
mod policy;
mod renewal;
mod settings;
#[cfg(test)]
pub(crate) mod tests;

pub(crate) use self::{
    access::{begin, unused_node},
    jobs::take_step,
    policy::{enroll, entry_to_enroll, keyless_servers, refusal},
    renewal::finish_renewal,
};

pub(super) use self::force::loss;

/// The most chains in one version of a table: the log entry stays below 100 KiB.
const TABLE_CHAINS_MAX: usize = 32_768;

/// Whether an action changed the state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Change {
    Made,
    NotNeeded,
}

/// Carries out `action`.
///
/// # Errors
/// The refusal; nothing changed.
pub(crate) fn act(cluster: &mut Cluster, action: &Action) -> Result<(Change, Acted), Outcome> {
    match action {
        Action::AppendTable { table, chains } => append(cluster, *table, chains),
        Action::AddTarget { chain, location } => Ok((
            Change::Made,
            Acted::Added(add_target(cluster, *chain, *location)?),
        )),
        Action::AddReplica { chain, location } => add_replica(cluster, *chain, *location),
        Action::RemoveTarget { target, replicas } => remove_target(cluster, *target, *replicas),
        Action::SetPreferred { chain, order } => set_preferred(cluster, *chain, order),
        Action::Rotate { chain } => rotate(cluster, *chain),
        Action::ForceLastServing {
            chain,
            target,
            loss,
        } => force::any(cluster, *chain, *target, *loss),
        Action::ForceStale {
            chain,
            target,
            loss,
        } => force::stale(cluster, *chain, *target, *loss),
        Action::Admit { key, principal } => access::admit(cluster, *key, principal, None),
        Action::AdmitLimited {
            key,
            principal,
            grant,
        } => access::admit(cluster, *key, principal, Some(grant)),
        Action::SetGrant { name, grant } => access::set_grant(cluster, name, grant.as_ref()),
        Action::Join { invitation, key } => access::join(cluster, *invitation, *key),
        Action::Enter { invitation, key } => access::enter(cluster, *invitation, *key),
        Action::AdmitNumbered { key, principal } => {
            access::admit_numbered(cluster, *key, principal.clone())
        }
        Action::Evict(clients) => Ok(access::evict(cluster, clients)),
        Action::Expel { name } => access::expel(cluster, name),
        Action::Encrypt(encryption) => policy::encrypt(cluster, *encryption),
        Action::Renew { name } => renewal::begin(cluster, name),
        Action::Announce { old, new } => renewal::announce(cluster, *old, *new),
        Action::StartJob(goal) => jobs::start(cluster, *goal),
        Action::ChangeJobs(change) => jobs::change(cluster, *change),
        Action::Configure(key, value) => settings::configure(cluster, key, value.as_ref()),
        Action::RaiseLevel(level) => Ok(settings::raise_level(cluster, *level)),
        Action::StartList(admin) => policy::start_list(cluster, *admin),
        Action::SetAdmission { admission, force } => {
            policy::set_admission(cluster, *admission, *force)
        }
    }
}

fn invalid(message: String) -> Outcome {
    refuse(StatusCode::InvalidArgument, message)
}

fn conflict(message: String) -> Outcome {
    refuse(StatusCode::Conflict, message)
}

fn unknown(message: String) -> Outcome {
    refuse(StatusCode::UnknownEntity, message)
}

fn find_chain(cluster: &Cluster, id: ChainId) -> Result<&Chain, Outcome> {
    let found = cluster.routing.chains.get(&id);
    found.ok_or_else(|| {
        unknown(format!(
            "there is no chain {id}; `penstock admin chain list` shows all"
        ))
    })
}

fn check_has_replicas(chain: &Chain) -> Result<(), Outcome> {
    chain.group().map_or(Ok(()), |group| {
        Err(invalid(format!(
            "chain {} is a member of group {} with the code {}, so it has one target and one table",
            chain.id, group.first, group.code
        )))
    })
}

/// Whether a chain is an absent member of a group of which too few members serve (protocol EC12).
fn is_beyond_rebuild(cluster: &Cluster, chain: &Chain) -> bool {
    chain.group().is_some() && cluster.spare(chain).is_none()
}

/// Replaces the chain with the same id.
fn replace(cluster: &mut Cluster, new: Chain) -> Result<(), Outcome> {
    if let Err(error) = transition::check_chain(&new) {
        let message = format!("the change of chain {} breaks a rule: {error}", new.id);
        return Err(refuse(StatusCode::Internal, message));
    }
    cluster.put_chain(new);
    Ok(())
}

/// Lists targets in messages.
fn names(targets: impl IntoIterator<Item = TargetId>) -> String {
    let names: Vec<String> = targets.into_iter().map(|id| id.to_string()).collect();
    names.join(", ")
}

fn append(
    cluster: &mut Cluster,
    table: ChainTableId,
    chains: &[ChainId],
) -> Result<(Change, Acted), Outcome> {
    if chains.is_empty() || chains.len() > TABLE_CHAINS_MAX {
        let count = chains.len();
        let message = format!("a table has 1 to {TABLE_CHAINS_MAX} chains; {count} were given");
        return Err(invalid(message));
    }
    cluster
        .check_form(table, None)
        .map_err(|status| invalid(status.message))?;
    let mut named = BTreeSet::new();
    for id in chains {
        check_has_replicas(find_chain(cluster, *id)?)?;
        if !named.insert(*id) {
            return Err(invalid(format!(
                "chain {id} is given twice; a table has each chain once"
            )));
        }
    }
    let newest = cluster.routing.newest_table(table);
    if let Some(same) = newest.filter(|newest| newest.chains == chains) {
        return Ok((Change::NotNeeded, Acted::Appended(same.version)));
    }
    let version = cluster.append_table(table, chains.to_vec());
    Ok((Change::Made, Acted::Appended(version)))
}

/// Adds the target of an operator. If the chain has lost a target, the new one replaces it, and the
/// number of replicas stays.
fn add_replica(
    cluster: &mut Cluster,
    id: ChainId,
    location: Location,
) -> Result<(Change, Acted), Outcome> {
    let chain = find_chain(cluster, id)?;
    if is_beyond_rebuild(cluster, chain) {
        // So that there is a target to force if the node is gone.
        return Ok((
            Change::Made,
            Acted::Added(add_target(cluster, id, location)?),
        ));
    }
    check_has_replicas(chain)?;
    let reply = add_target(cluster, id, location)?;
    let chain = find_chain(cluster, id)?;
    let leaving = cluster.jobs.moves.get(&id).and_then(|moving| moving.old);
    let counts = |member: &&ChainTarget| {
        let target = cluster.routing.targets.get(&member.id);
        let is_new = target.is_some_and(|target| target.opened_on.is_none());
        (is_new || member.state != PublicState::Offline) && Some(member.id) != leaving
    };
    let count = u32::try_from(chain.targets.iter().filter(counts).count()).unwrap_or(u32::MAX);
    let wanted = cluster.replicas_of(chain).max(count);
    cluster.replicas.insert(id, wanted);
    Ok((Change::Made, Acted::Added(reply)))
}

fn add_target(
    cluster: &mut Cluster,
    id: ChainId,
    location: Location,
) -> Result<AddTargetReply, Outcome> {
    let mut chain = find_chain(cluster, id)?.clone();
    let node = cluster.routing.nodes.get(&location.node);
    if node.is_none_or(|node| node.kind != NodeKind::Storage) {
        return Err(unknown(format!(
            "node {} is not a registered storage node; `penstock admin node list` shows all",
            location.node
        )));
    }
    if let Some(there) = cluster.related(&chain).find(|it| it.node == location.node) {
        return Err(conflict(format!(
            "chain {} already has target {} on node {}; a node holds at most one target of a chain",
            there.chain, there.id, location.node
        )));
    }
    if chain.targets.len() >= REPLICAS_MAX as usize {
        return Err(conflict(format!(
            "chain {id} has {} targets, which is the maximum; remove one first",
            chain.targets.len()
        )));
    }
    let target = location.target(TargetId(cluster.next_target), id);
    chain.version = chain.version.next();
    chain.preferred.push(target.id);
    chain.targets.push(ChainTarget {
        id: target.id,
        state: PublicState::Offline,
    });
    let reply = AddTargetReply {
        target: target.id,
        version: chain.version,
    };
    replace(cluster, chain)?;
    cluster.next_target += 1;
    cluster.routing_mut().targets.insert(target.id, target);
    Ok(reply)
}

fn remove_target(
    cluster: &mut Cluster,
    id: TargetId,
    policy: ReplicasPolicy,
) -> Result<(Change, Acted), Outcome> {
    let Some(target) = cluster.routing.targets.get(&id) else {
        return Err(unknown(format!(
            "there is no target {id}; `penstock admin target list` shows all"
        )));
    };
    let chain = find_chain(cluster, target.chain)?.clone();
    let state = chain.state_of(id).unwrap_or(PublicState::Offline);
    if state != PublicState::Offline {
        return Err(conflict(format!(
            "target {id} is {state:?}, and only an Offline target can be removed: stop its node or remove its disk, and try \
             again"
        )));
    }
    let serving = chain.serving().count();
    if serving == 0 {
        return Err(conflict(format!(
            "no target of chain {} serves: target {id} may be the last one that holds its data",
            chain.id
        )));
    }
    let wanted = cluster.replicas_of(&chain);
    if (serving as u32) < wanted && policy == ReplicasPolicy::Keep {
        return Err(conflict(format!(
            "{serving} targets serve chain {}, which should have {wanted} replicas. Without target {id} it may not get more. \
             Add a target and wait until it serves, or use --fewer-replicas",
            chain.id
        )));
    }
    drop_target(cluster, id)?;
    let left = u32::try_from(chain.targets.len() - 1).unwrap_or(u32::MAX);
    cluster.replicas.insert(chain.id, wanted.min(left));
    Ok((Change::Made, Acted::Removed))
}

/// Removes a target on which its chain does not rely. Its node deletes its data later (OP4).
fn drop_target(cluster: &mut Cluster, id: TargetId) -> Result<(), Outcome> {
    let is_needed = cluster
        .state_of(id)
        .is_some_and(PublicState::holds_everything);
    let Some(target) = cluster.routing.targets.get(&id).filter(|_| !is_needed) else {
        return Err(conflict(format!(
            "target {id} does not exist, or its chain relies on it"
        )));
    };
    let left = Leftover {
        chain: target.chain,
        location: Location::of(target),
    };
    let mut chain = find_chain(cluster, left.chain)?.clone();
    chain.version = chain.version.next();
    chain.targets.retain(|target| target.id != id);
    chain.preferred.retain(|target| *target != id);
    replace(cluster, chain)?;
    cluster.left_at.remove(&id);
    cluster.routing_mut().targets.remove(&id);
    cluster.jobs.leftovers.insert(id, left);
    cluster
        .jobs
        .moves
        .retain(|_, moving| moving.new != id && moving.old != Some(id));
    Ok(())
}

/// Makes a member of a group that does not serve wait for `new` only, or for no target. That one
/// has to rebuild its shards first (protocol EC8).
fn rely_on(cluster: &mut Cluster, id: ChainId, new: Option<TargetId>) -> Result<(), Outcome> {
    let mut chain = find_chain(cluster, id)?.clone();
    let is_waiting = |new| chain.state_of(new) == Some(PublicState::Waiting);
    if chain.group().is_none() || chain.head().is_some() || !new.is_none_or(is_waiting) {
        return Err(conflict(format!("chain {id} is not being rebuilt")));
    }
    for member in &mut chain.targets {
        if Some(member.id) == new {
            member.state = PublicState::LastServing;
            cluster.left_at.remove(&member.id);
        } else if member.state == PublicState::LastServing {
            member.state = PublicState::Offline;
        }
    }
    (chain.version, chain.targets) = (chain.version.next(), transition::in_order(&chain.targets));
    replace(cluster, chain)
}

fn set_preferred(
    cluster: &mut Cluster,
    id: ChainId,
    order: &[TargetId],
) -> Result<(Change, Acted), Outcome> {
    let mut chain = find_chain(cluster, id)?.clone();
    let mut wanted = order.to_vec();
    wanted.sort_unstable();
    let there = transition::sorted_ids(&chain);
    if wanted != there {
        return Err(invalid(format!(
            "the order must name each target of chain {id} once: {}",
            names(there)
        )));
    }
    if chain.preferred == order {
        return Ok((Change::NotNeeded, Acted::Preferred));
    }
    chain.version = chain.version.next();
    chain.preferred = order.to_vec();
    replace(cluster, chain)?;
    Ok((Change::Made, Acted::Preferred))
}

/// Returns the target that moves to the end of the chain next, so that the preferred order is
/// reached in the fewest steps. The longest beginning of the preferred order that is already in the
/// right relative order stays. All others have to move, in their preferred order.
fn next_to_move(serving: &[TargetId], preferred: &[TargetId]) -> Option<TargetId> {
    let wanted: Vec<TargetId> = preferred
        .iter()
        .filter(|target| serving.contains(target))
        .copied()
        .collect();
    let mut in_order = 0;
    for target in serving {
        in_order += usize::from(wanted.get(in_order) == Some(target));
    }
    wanted.get(in_order).copied()
}

/// The target that the next rotation of a chain moves; `None` if the chain has its preferred order.
pub(crate) fn next_rotation(chain: &Chain) -> Option<TargetId> {
    next_to_move(&chain.serving().collect::<Vec<_>>(), &chain.preferred)
}

fn rotate(cluster: &mut Cluster, id: ChainId) -> Result<(Change, Acted), Outcome> {
    let chain = find_chain(cluster, id)?;
    let serving: Vec<TargetId> = chain.serving().collect();
    let version = chain.version;
    let target = next_rotation(chain);
    let acted = Acted::Rotating(RotateChainReply { target, version });
    let Some(target) = target else {
        return Ok((Change::NotNeeded, acted));
    };
    let wanted = cluster.replicas_of(chain);
    // At least two targets serve: otherwise no target would have to move.
    if (serving.len() as u32) < wanted {
        return Err(conflict(format!(
            "{} targets serve chain {id}, which should have {wanted} replicas. During a rotation there would be one \
             fewer. Wait until all targets serve again",
            serving.len()
        )));
    }
    let step = StepDown {
        target,
        chain_version: version,
    };
    if cluster.rotating.insert(id, step) == Some(step) {
        return Ok((Change::NotNeeded, acted));
    }
    Ok((Change::Made, acted))
}
