//! `penstock admin node`: lists the registered processes and their disks, and says what is to
//! happen to them.

use anyhow::anyhow;
use clap::Subcommand;
use serde::Serialize;
use types::{
    access::paths,
    id::{DiskIndex, NodeId},
    job::{Goal, JobChange, Scope},
    node::{NodeKind, NodeStatus},
    rpc::mgmtd::GetSpace,
    stopping::check_stop,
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
Only the chains of these nodes count, so a broken disk elsewhere blocks nothing. The answer reserves
nothing, and nodes in maintenance count as running until they stop. If several storage nodes ask at
the same time, let all of them use `penstock admin node maintenance` instead.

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
The command is refused unless all files stay available without this node and all others that are in
maintenance. So it is safe to run it on many machines at once. Stop the node afterwards, and end the
maintenance when it is back. A maintenance that has begun can always be extended, but the command
exits with 1 if the node must not be stopped any more.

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
            let answer = check_stop(&cluster.routing().await?, &nodes, &[], complete);
            let answer = format!("yes: {}", answer.map_err(|why| anyhow!("no: {why}"))?);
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
