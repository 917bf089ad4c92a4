//! Makes a chain continue with a target that may lack acknowledged writes (protocol C4, C8).
//!
//! Invariant: nothing changes unless the operator has accepted the loss, and each loss is recorded.

use types::{
    chain::{Chain, ChainTable},
    id::{ChainId, NodeId, TargetId},
    rpc::operator::{Loss, LossPolicy},
    target::PublicState,
};

use super::{Change, conflict, find_chain, is_beyond_rebuild, replace, unknown};
use crate::state::{
    cluster::{Cluster, NEVER_SERVED},
    command::{Acted, Outcome},
    transition,
};

/// The most losses that are remembered. Each is a catastrophe, so there are few.
const LOSSES_MAX: usize = 1000;

/// Continues with a target that the chain does not wait for, or with what a member of a lost group
/// has now.
pub(super) fn any(
    cluster: &mut Cluster,
    id: ChainId,
    target: TargetId,
    policy: LossPolicy,
) -> Result<(Change, Acted), Outcome> {
    let chain = find_chain(cluster, id)?.clone();
    let state = chain.state_of(target);
    if let Some(serves) = chain.serving().next() {
        return Err(conflict(format!(
            "target {serves} serves chain {id}: there is nothing to force"
        )));
    }
    if state.is_none() {
        return Err(unknown(format!(
            "target {target} does not belong to chain {id}"
        )));
    }
    if state == Some(PublicState::LastServing) && cluster.left_at.contains_key(&target) {
        return Err(conflict(format!(
            "chain {id} was already forced to continue with target {target}, which {}: start the node of that target",
            since(cluster, target)
        )));
    }
    // Its disk may have been replaced.
    let may_be_empty = state == Some(PublicState::LastServing);
    if may_be_empty && !is_beyond_rebuild(cluster, &chain) {
        return Err(conflict(format!(
            "target {target} is one of the last targets that served chain {id}: start its node, and the chain continues with it \
             without loss"
        )));
    }
    let entry = cluster.routing.targets.get(&target);
    if entry.is_none_or(|entry| entry.opened_on.is_none()) {
        return Err(conflict(format!(
            "target {target} was never opened on its node: it holds no data that chain {id} could continue with"
        )));
    }
    let loss = loss(cluster, &chain, target);
    if policy == LossPolicy::Refuse {
        return Err(conflict(what_may_be_lost(cluster, &chain, &loss)));
    }
    let forced = continue_with(cluster, chain, loss)?;
    if may_be_empty && let Some(entry) = cluster.routing_mut().targets.get_mut(&target) {
        // Its node then creates it on the disk that it has now.
        entry.opened_on = None;
    }
    Ok(forced)
}

/// Continues with a target that has served last, although its disk is an old copy.
pub(super) fn stale(
    cluster: &mut Cluster,
    id: ChainId,
    target: TargetId,
    policy: LossPolicy,
) -> Result<(Change, Acted), Outcome> {
    let chain = find_chain(cluster, id)?.clone();
    let served = chain.served_by(target).ok().flatten();
    let Some(served) = served.filter(|_| chain.state_of(target) == Some(PublicState::LastServing))
    else {
        return any(cluster, id, target, policy);
    };
    if policy == LossPolicy::Refuse {
        return Err(conflict(format!(
            "the disk of target {target} is a copy from before version {served} of chain {id}: all writes to the chain since \
             the copy was made would be lost, also on the other targets. `penstock status` says whether one of these lacks \
             less. To continue with target {target} anyway, use --accept-loss"
        )));
    }
    let loss = loss(cluster, &chain, target);
    continue_with(cluster, chain, loss)
}

fn continue_with(
    cluster: &mut Cluster,
    mut chain: Chain,
    loss: Loss,
) -> Result<(Change, Acted), Outcome> {
    let target = loss.target;
    chain.version = loss.version;
    for member in &mut chain.targets {
        if member.id == target {
            member.state = PublicState::LastServing;
        } else if member.state == PublicState::LastServing {
            member.state = PublicState::Offline;
        }
    }
    chain.targets = transition::in_order(&chain.targets);
    // The operator accepts its disk as it is.
    chain.retain_served(&|id| id != target);
    replace(cluster, chain)?;
    // A target that has never served does not hold everything either.
    cluster.left_at.entry(target).or_insert(NEVER_SERVED);
    if cluster.losses.len() >= LOSSES_MAX {
        cluster.losses.remove(0);
    }
    cluster.losses.push(loss.clone());
    Ok((Change::Made, Acted::Forced(loss)))
}

/// The record of a loss for a chain that continues with `target`.
pub(in crate::state) fn loss(cluster: &Cluster, chain: &Chain, target: TargetId) -> Loss {
    // A target that was forced earlier does not hold everything.
    let last = chain.targets.iter().filter(|target| {
        target.state == PublicState::LastServing && !cluster.left_at.contains_key(&target.id)
    });
    let given_up = last.filter_map(|member| {
        let entry = cluster.routing.targets.get(&member.id)?;
        Some((entry.id, entry.node, entry.disk))
    });
    let tables = cluster.routing.tables.values();
    let naming = tables.filter(|table: &&ChainTable| table.chains.contains(&chain.id));
    Loss {
        chain: chain.id,
        version: chain.version.next(),
        target,
        left: cluster.left_at(target),
        given_up: given_up.collect(),
        tables: naming.map(|table| (table.id, table.version)).collect(),
    }
}

/// Says since when a target has lacked data.
fn since(cluster: &Cluster, target: TargetId) -> String {
    match cluster.left_at(target) {
        Some(left) => format!("stopped serving at version {left}"),
        None => "never served on its disk".to_owned(),
    }
}

/// Explains to the operator what may be lost, before the loss is accepted.
fn what_may_be_lost(cluster: &Cluster, chain: &Chain, loss: &Loss) -> String {
    let target = loss.target;
    if let Some(group) = chain.group() {
        return format!(
            "chain {} is a member of group {} with the code {}. It would count as complete with the shards that target {target} \
             has now, which may be none. Stripes with fewer than {} shards on the serving members are then lost for ever, \
             because the other members are rebuilt without them. If a disk of this group can be brought back, do that instead. \
             To continue with target {target} anyway, use --accept-loss",
            chain.id, group.first, group.code, group.code.data
        );
    }
    let place = |(id, node, disk): &(TargetId, NodeId, _)| {
        format!("target {id} (node {node}, disk {disk})")
    };
    let given_up: Vec<String> = loss.given_up.iter().map(place).collect();
    let waits = if given_up.is_empty() {
        format!(
            "chain {} does not wait for any target that is known to hold every acknowledged write",
            chain.id
        )
    } else {
        format!(
            "chain {} waits for {}: each has stored every acknowledged write, so nothing is lost if one of them starts with its newest data",
            chain.id,
            given_up.join(", ")
        )
    };
    let forced = chain.targets.iter().find_map(|member| {
        let lacks = cluster.left_at.contains_key(&member.id);
        (lacks && member.state == PublicState::LastServing).then_some(member.id)
    });
    let forced = match forced {
        Some(id) => format!(
            ". It was forced to continue with target {id}, which {}",
            since(cluster, id)
        ),
        None => String::new(),
    };
    let since = match loss.left {
        Some(left) => format!(
            "target {target} stopped serving at version {left} of chain {}, which is now at version {}: writes that were \
             acknowledged in between may be lost",
            chain.id, chain.version
        ),
        None => format!("it is unknown how much data target {target} lacks: it may be everything"),
    };
    let later = chain.targets.iter().filter(|other| {
        other.state != PublicState::LastServing && cluster.left_at(other.id) > loss.left
    });
    let better = match later.max_by_key(|other| cluster.left_at.get(&other.id)) {
        Some(better) => format!(". Target {} stopped later and lacks less data", better.id),
        None => String::new(),
    };
    format!(
        "{waits}{forced}. {since}{better}. To continue with target {target} anyway, use --accept-loss"
    )
}
