//! Decides whether all files stay available if some nodes stop.

use super::{
    chain::Chain,
    node::{NodeKind, NodeStatus},
    routing::RoutingInfo,
    target::PublicState,
};
use crate::id::{NodeId, TargetId};

/// Says what remains if these nodes stop (protocol OP19). With `needs_all`, all other targets of
/// their chains and groups have to serve.
///
/// # Errors
/// Names what would not work then.
pub fn check_stop(
    routing: &RoutingInfo,
    nodes: &[NodeId],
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
    let is_stopped = |target| {
        routing
            .node_of(target)
            .is_some_and(|node| nodes.contains(&node.id))
    };
    let own = || {
        routing.chains.values().filter(|chain| {
            chain.group().is_none() && chain.targets.iter().any(|it| is_stopped(it.id))
        })
    };
    let remaining = |chain: &Chain| chain.serving().filter(|id| !is_stopped(*id)).count();
    let named = |is_meant: &dyn Fn(&Chain) -> bool| {
        let ids: Vec<String> = own()
            .filter(|chain| is_meant(chain))
            .map(|chain| chain.id.to_string())
            .collect();
        Some(ids.join(", ")).filter(|_| !ids.is_empty())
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
    let groups = check_groups(routing, &is_stopped, needs_all)?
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

/// How many more members the weakest group can lose without these targets (protocol EC10). `None`
/// if no group has one of them.
///
/// # Errors
/// If a group would be unavailable, or with `needs_all` if it lacks another member.
pub fn check_groups(
    routing: &RoutingInfo,
    is_stopped: &dyn Fn(TargetId) -> bool,
    needs_all: bool,
) -> Result<Option<usize>, String> {
    let mut fewest = None::<usize>;
    for group in routing.groups() {
        let (name, targets) = (group.first, || {
            group.members(routing).flat_map(|chain| &chain.targets)
        });
        if !targets().any(|it| is_stopped(it.id)) {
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
