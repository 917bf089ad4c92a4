//! `penstock admin node`: lists the registered processes and their disks, and says what is to
//! happen to them.

use anyhow::bail;
use clap::Subcommand;
use serde::Serialize;
use types::{
    access::paths,
    chain::Chain,
    id::{DiskIndex, NodeId, TargetId},
    job::{Goal, JobChange, Scope},
    node::{NodeKind, NodeStatus},
    routing::RoutingInfo,
    rpc::mgmtd::GetSpace,
    target::PublicState,
};

use super::{job, word};
use crate::{admin::job::FollowArgs, cluster::Cluster, out, units::parse_time};

#[derive(Debug, Subcommand)]
pub(crate) enum NodeVerb {
    /// List all server processes.
    List,
    /// Move all replicas off a storage node, and give it no new ones.
    #[command(after_help = "\
Each replica is copied before the old one leaves its chain, so files stay available and have at least
as many replicas as before. The node may also be dead. Afterwards it can be switched off. It stays
drained until `penstock admin node undrain`.

Example:
  penstock admin node drain 3")]
    Drain {
        /// The node; see `penstock admin node list`.
        node: u32,
        #[command(flatten)]
        follow: FollowArgs,
    },
    /// Let a drained node get replicas again. A rebalance then fills it.
    Undrain {
        /// The node.
        node: u32,
    },
    /// Drain a node, and then forget it and its key. Also for a node that is dead.
    #[command(after_help = "\
The id of a removed storage node cannot be used again. Its disks are not erased. A metadata server or
mover must be stopped first. For a manager, use `penstock admin manager remove`.

Example:
  penstock admin node remove 3")]
    Remove {
        /// The node; see `penstock admin node list`.
        node: u32,
        #[command(flatten)]
        follow: FollowArgs,
    },
    /// Move the replicas of a storage node to another one, and then forget the old node.
    #[command(after_help = "\
Start the new node first. The old one may be dead.

Example:
  penstock admin node replace 3 7")]
    Replace {
        /// The node that is removed.
        old: u32,
        /// The node that gets its replicas.
        new: u32,
        #[command(flatten)]
        follow: FollowArgs,
    },
    /// Say whether all files stay available if these nodes are stopped now. Exits with 1 if not.
    #[command(after_help = "\
Only the chains of these nodes count, so a broken disk elsewhere blocks nothing.

Example:
  until penstock admin node ok-to-stop 3 --complete; do sleep 1; done; ssh host3 reboot")]
    OkToStop {
        /// The nodes.
        #[arg(required = true)]
        nodes: Vec<u32>,
        /// Also require that all targets of their chains serve, so that no chain loses a second
        /// replica.
        #[arg(long)]
        complete: bool,
    },
    /// Announce that a storage node will be away, so that its replicas are not made elsewhere.
    #[command(after_help = "\
The command is refused if `penstock admin node ok-to-stop` says no. Stop the node afterwards.

Examples:
  penstock admin node maintenance 3 --for 2h
  penstock admin node maintenance 3 --off")]
    Maintenance {
        /// The node.
        node: u32,
        /// For how long, for example 30min or 2h.
        #[arg(long = "for", value_name = "TIME", value_parser = parse_time, required_unless_present = "end")]
        seconds: Option<u64>,
        /// End the maintenance now.
        #[arg(long = "off", conflicts_with = "seconds")]
        end: bool,
    },
}

/// One node. The JSON form is a stable interface.
#[derive(Debug, Serialize)]
struct NodeLine {
    id: NodeId,
    kind: NodeKind,
    status: NodeStatus,
    addresses: Vec<String>,
    tags: Vec<String>,
    /// Its name and its admin port; `None` until it has reported them.
    name: Option<String>,
    admin_address: Option<String>,
}

/// Runs one verb.
pub(super) async fn run(cluster: &Cluster, verb: &NodeVerb, json: bool) -> anyhow::Result<()> {
    let (goal, follow) = match *verb {
        NodeVerb::List => return list(cluster, json).await,
        NodeVerb::Undrain { node } => {
            return undrain(cluster, Scope::node(NodeId(node)), json).await;
        }
        NodeVerb::OkToStop {
            ref nodes,
            complete,
        } => {
            let nodes: Vec<NodeId> = nodes.iter().copied().map(NodeId).collect();
            let answer = check_stop(&cluster.routing().await?, &nodes, complete)?;
            if json {
                return out::json(&answer);
            }
            out::say(&answer);
            return Ok(());
        }
        NodeVerb::Maintenance { node, seconds, .. } => {
            return maintain(cluster, NodeId(node), seconds, json).await;
        }
        NodeVerb::Drain { node, follow } => (Goal::Drain(Scope::node(NodeId(node))), follow),
        NodeVerb::Remove { node, follow } => (Goal::Remove(NodeId(node)), follow),
        NodeVerb::Replace { old, new, follow } => {
            let (old, new) = (NodeId(old), NodeId(new));
            (Goal::Replace { old, new }, follow)
        }
    };
    job::start(cluster, goal, follow, json).await
}

/// Lets a node or disk get targets again.
pub(super) async fn undrain(cluster: &Cluster, scope: Scope, json: bool) -> anyhow::Result<()> {
    let done = format!(
        "{} {scope} gets replicas again, with the next rebalance",
        scope.noun()
    );
    job::change(cluster, JobChange::Undrain(scope), &done, json).await
}

async fn maintain(
    cluster: &Cluster,
    node: NodeId,
    seconds: Option<u64>,
    json: bool,
) -> anyhow::Result<()> {
    let done = match seconds {
        Some(seconds) => {
            check_stop(&cluster.routing().await?, &[node], false)?;
            format!(
                "node {node} may be stopped now. Its replicas are not made elsewhere for {}",
                out::duration(seconds)
            )
        }
        None => format!("node {node} is not in maintenance any more"),
    };
    let seconds = seconds.unwrap_or(0);
    job::change(cluster, JobChange::Maintain { node, seconds }, &done, json).await
}

/// Says what remains if these nodes stop (protocol OP19).
///
/// # Errors
/// If something that works now would not work then.
fn check_stop(routing: &RoutingInfo, nodes: &[NodeId], needs_all: bool) -> anyhow::Result<String> {
    if let Some(unknown) = nodes.iter().find(|node| !routing.nodes.contains_key(node)) {
        bail!("there is no node {unknown}; `penstock admin node list` shows all");
    }
    let of_kind = |kind| routing.nodes.values().filter(move |node| node.kind == kind);
    let stops = |kind| of_kind(kind).any(|node| nodes.contains(&node.id));
    let left = |kind| {
        of_kind(kind)
            .filter(|node| node.status == NodeStatus::Alive && !nodes.contains(&node.id))
            .count()
    };
    if stops(NodeKind::Mgmtd) && 2 * left(NodeKind::Mgmtd) <= of_kind(NodeKind::Mgmtd).count() {
        bail!("no: the managers would have no majority, and the whole cluster would stop");
    }
    if stops(NodeKind::Meta) && left(NodeKind::Meta) == 0 {
        bail!("no: no metadata server would be left, and programs would wait until one is back");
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
        bail!("no: these chains would have no serving target: {chains}");
    }
    let lacks = |chain: &Chain| {
        chain
            .targets
            .iter()
            .any(|it| it.state != PublicState::Serving && !is_stopped(it.id))
    };
    if let Some(chains) = named(&lacks).filter(|_| needs_all) {
        bail!("no: another target of these chains does not serve: {chains}");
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
            "" => "yes: no chain has a target there".to_owned(),
            reasons => format!("yes: {reasons}"),
        },
    )
}

/// How many more members the weakest group can lose without these targets (protocol EC10). `None`
/// if no group has one of them.
///
/// # Errors
/// If a group would be unavailable, or with `needs_all` if it lacks another member.
pub(super) fn check_groups(
    routing: &RoutingInfo,
    is_stopped: &dyn Fn(TargetId) -> bool,
    needs_all: bool,
) -> anyhow::Result<Option<usize>> {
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
            bail!(
                "no: group {name} would have fewer than {} serving members",
                group.code.data
            );
        };
        if needs_all && targets().any(|it| it.state != PublicState::Serving && !is_stopped(it.id)) {
            bail!("no: another member of group {name} does not serve");
        }
        fewest = Some(fewest.map_or(spare, |it| it.min(spare)));
    }
    Ok(fewest)
}

/// One disk. The JSON form is a stable interface.
#[derive(Debug, Serialize)]
struct DiskLine {
    node: NodeId,
    disk: DiskIndex,
    targets: usize,
    used_bytes: u64,
    capacity_bytes: u64,
    failure: Option<String>,
    /// The name of the machine and the directory; `None` until the node has reported them.
    host: Option<String>,
    path: Option<String>,
}

/// Lists the disks of the storage nodes that are alive.
pub(super) async fn list_disks(cluster: &Cluster, json: bool) -> anyhow::Result<()> {
    let (routing, space) = (
        cluster.routing().await?,
        cluster.ask::<GetSpace>(&()).await?,
    );
    let details = cluster.details().await;
    let path_of = |node, disk| {
        Some(
            details
                .get(&node)?
                .disks
                .iter()
                .find(|it| it.disk == disk)?
                .path
                .clone(),
        )
    };
    let lines = space.disks.into_iter().map(|it| DiskLine {
        node: it.node,
        disk: it.disk,
        targets: routing
            .targets
            .values()
            .filter(|target| (target.node, target.disk) == (it.node, it.disk))
            .count(),
        used_bytes: it.used_bytes,
        capacity_bytes: it.capacity_bytes,
        failure: it.failure,
        host: details.get(&it.node).map(|it| it.name.clone()),
        path: path_of(it.node, it.disk),
    });
    if json {
        return out::json(&lines.collect::<Vec<_>>());
    }
    let rows = lines.map(|it| {
        vec![
            Scope::disk(it.node, it.disk).to_string(),
            it.targets.to_string(),
            out::bytes(it.used_bytes),
            out::bytes(it.capacity_bytes),
            it.host.unwrap_or_else(|| "-".to_owned()),
            it.path.unwrap_or_else(|| "-".to_owned()),
            it.failure.unwrap_or_else(|| "works".to_owned()),
        ]
    });
    out::table(
        &["DISK", "TARGETS", "USED", "SIZE", "HOST", "PATH", "STATE"],
        rows.collect(),
    );
    Ok(())
}

/// Lists the registered processes.
async fn list(cluster: &Cluster, json: bool) -> anyhow::Result<()> {
    let routing = cluster.routing().await?;
    let details = cluster.details().await;
    let nodes: Vec<NodeLine> = routing
        .nodes
        .into_values()
        .map(|node| NodeLine {
            id: node.id,
            kind: node.kind,
            status: node.status,
            addresses: node
                .addresses
                .iter()
                .flat_map(|address| paths(address).map(str::to_owned))
                .collect(),
            tags: node.tags,
            name: details.get(&node.id).map(|it| it.name.clone()),
            admin_address: details.get(&node.id).map(|it| it.admin_address.clone()),
        })
        .collect();
    if json {
        return out::json(&nodes);
    }
    let meta = cluster
        .ask::<types::rpc::mgmtd::GetOverview>(&())
        .await?
        .meta;
    let rows = nodes.iter().map(|node| {
        let stands_by = meta
            .iter()
            .any(|(id, state)| *id == node.id && state.stands_by);
        vec![
            node.id.to_string(),
            word(&node.kind),
            word(&node.status) + if stands_by { ", stands by" } else { "" },
            node.addresses.join(","),
            node.name.clone().unwrap_or_else(|| "-".to_owned()),
            node.tags.join(","),
        ]
    });
    out::table(
        &["ID", "KIND", "STATUS", "ADDRESSES", "NAME", "TAGS"],
        rows.collect(),
    );
    Ok(())
}
