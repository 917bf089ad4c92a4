//! Decides whether all files stay available if some nodes stop.

use super::{
    chain::Chain,
    node::{NodeKind, NodeStatus},
    routing::RoutingInfo,
    target::PublicState,
};
use crate::id::{NodeId, TargetId};

/// Says what remains if these nodes stop (protocol OP19). Only their chains and groups count. The
/// nodes in `away` count as stopped there. With `needs_all`, all other targets have to serve.
///
/// # Errors
/// Names what would not work then.
pub fn check_stop(
    routing: &RoutingInfo,
    nodes: &[NodeId],
    away: &[NodeId],
    needs_all: bool,
) -> Result<String, String> {
    if let Some(unknown) = nodes.iter().find(|node| !routing.nodes.contains_key(node)) {
        return Err(format!(
            "there is no node {unknown}; `penstock admin node list` shows all"
        ));
    }
    let of_kind = |kind| routing.nodes.values().filter(move |node| node.kind == kind);
    let stops = |kind| of_kind(kind).any(|node| nodes.contains(&node.id));
    let left = |kind| {
        of_kind(kind)
            .filter(|node| node.status == NodeStatus::Alive && !nodes.contains(&node.id))
            .count()
    };
    if stops(NodeKind::Mgmtd) && 2 * left(NodeKind::Mgmtd) <= of_kind(NodeKind::Mgmtd).count() {
        return Err(
            "the managers would have no majority, and the whole cluster would stop".to_owned(),
        );
    }
    if stops(NodeKind::Meta) && left(NodeKind::Meta) == 0 {
        return Err(
            "no metadata server would be left, and programs would wait until one is back"
                .to_owned(),
        );
    }
    let is_own = |target| is_on(routing, target, nodes);
    let is_stopped = |target| is_own(target) || is_on(routing, target, away);
    let own = || {
        routing
            .chains
            .values()
            .filter(|chain| chain.group().is_none() && chain.targets.iter().any(|it| is_own(it.id)))
    };
    let remaining = |chain: &Chain| chain.serving().filter(|id| !is_stopped(*id)).count();
    let named = |is_meant: &dyn Fn(&Chain) -> bool| {
        let ids: Vec<String> = own()
            .filter(|chain| is_meant(chain))
            .map(|chain| chain.id.to_string())
            .collect();
        (!ids.is_empty()).then(|| ids.join(", "))
    };
    if let Some(chains) = named(&|chain| remaining(chain) == 0) {
        return Err(format!(
            "these chains would have no serving target: {chains}"
        ));
    }
    let lacks = |chain: &Chain| {
        chain
            .targets
            .iter()
            .any(|it| it.state != PublicState::Serving && !is_stopped(it.id))
    };
    if let Some(chains) = named(&lacks).filter(|_| needs_all) {
        return Err(format!(
            "another target of these chains does not serve: {chains}"
        ));
    }
    let chains = own()
        .map(remaining)
        .min()
        .map(|fewest| format!("each of their chains keeps at least {fewest} serving targets"));
    let groups = check_groups(routing, nodes, away, needs_all)?
        .map(|fewest| format!("each of their groups can then lose {fewest} more members"));
    Ok(
        match Vec::from_iter(chains.into_iter().chain(groups))
            .join(", and ")
            .as_str()
        {
            "" => "no chain has a target there".to_owned(),
            reasons => reasons.to_owned(),
        },
    )
}

fn is_on(routing: &RoutingInfo, target: TargetId, nodes: &[NodeId]) -> bool {
    let node = routing.node_of(target);
    node.is_some_and(|node| nodes.contains(&node.id))
}

/// How many more members the weakest group of these nodes can lose without them and without those
/// in `away` (protocol EC10). `None` if they have no member of a group.
///
/// # Errors
/// If a group would be unavailable, or with `needs_all` if it lacks another member.
pub fn check_groups(
    routing: &RoutingInfo,
    nodes: &[NodeId],
    away: &[NodeId],
    needs_all: bool,
) -> Result<Option<usize>, String> {
    let is_stopped = |target| is_on(routing, target, nodes) || is_on(routing, target, away);
    let mut fewest = None::<usize>;
    for group in routing.groups() {
        let (name, targets) = (group.first, || {
            group.members(routing).flat_map(|chain| &chain.targets)
        });
        if !targets().any(|it| is_on(routing, it.id, nodes)) {
            continue;
        }
        let left = group
            .members(routing)
            .filter(|chain| chain.serving().any(|id| !is_stopped(id)));
        let Some(spare) = left.count().checked_sub(group.code.data.into()) else {
            return Err(format!(
                "group {name} would have fewer than {} serving members",
                group.code.data
            ));
        };
        if needs_all && targets().any(|it| it.state != PublicState::Serving && !is_stopped(it.id)) {
            return Err(format!("another member of group {name} does not serve"));
        }
        fewest = Some(fewest.map_or(spare, |it| it.min(spare)));
    }
    Ok(fewest)
}
