//! `penstock admin target`: lists, adds and removes targets.

use std::collections::BTreeMap;

use clap::{Args as ClapArgs, Subcommand};
use common::collect::CollectTree as _;
use serde::Serialize;
use types::{
    id::{ChainId, DiskIndex, NodeId, TargetId},
    rpc::{
        mgmtd::{AddTarget, GetSpace, RemoveTarget},
        operator::{AddTargetRequest, RemoveTargetRequest, ReplicasPolicy},
    },
    target::{LocalState, PublicState},
};

use super::word;
use crate::{cluster::Cluster, out};

#[derive(Debug, Subcommand)]
pub(crate) enum TargetVerb {
    /// List all targets.
    List,
    /// Add a target to a chain. This creates another replica, on a disk of a node that the chain
    /// does not use yet.
    Add(TargetAddArgs),
    /// Remove an offline target from its chain permanently.
    Remove(TargetRemoveArgs),
}

#[derive(Debug, Clone, ClapArgs)]
#[command(after_help = "\
The new target is offline at first, at the end of the chain. Its chunks are copied in the background
(resync), and then it serves. `penstock admin chain list` shows the state `syncing`, then `serving`.
Reads and writes continue in the meantime.

This is rarely needed: `penstock admin node drain`, `disk drain` and `rebalance` move replicas.

Example:
  penstock admin target add --chain 4 --node 7 --disk 0")]
pub(crate) struct TargetAddArgs {
    /// The chain; see `penstock admin chain list`.
    #[arg(long, value_name = "ID")]
    pub(crate) chain: u32,
    /// The storage node; see `penstock admin node list`.
    #[arg(long, value_name = "ID")]
    pub(crate) node: u32,
    /// The number of the node's disk. The file `DISK` in the disk's directory contains it.
    #[arg(long, value_name = "INDEX")]
    pub(crate) disk: u8,
}

#[derive(Debug, Clone, ClapArgs)]
#[command(after_help = "\
Only an offline target can be removed: its node must be stopped, or its disk out of service. The
node DELETES the data of the target after 10 minutes, if the chain has all its replicas then.

A chain remembers the number of replicas that it was created with. While fewer targets serve,
removing a target is refused, because the chain could remain incomplete. With --fewer-replicas, the
target is removed, and the chain needs fewer replicas from then on.

Examples:
  penstock admin target remove 12
  penstock admin target remove 12 --fewer-replicas")]
pub(crate) struct TargetRemoveArgs {
    /// The target; see `penstock admin target list`.
    pub(crate) target: u64,
    /// Permanently reduce the number of replicas that the chain should have.
    #[arg(long)]
    pub(crate) fewer_replicas: bool,
}

/// One target. The JSON form is a stable interface.
#[derive(Debug, Serialize)]
struct TargetLine {
    id: TargetId,
    node: NodeId,
    disk: DiskIndex,
    chain: ChainId,
    /// The state that the manager has decided.
    state: Option<PublicState>,
    /// The last state that the node reported; `None` when it has not reported to this manager.
    local_state: Option<LocalState>,
}

/// Runs one verb.
pub(super) async fn run(cluster: &Cluster, verb: &TargetVerb, json: bool) -> anyhow::Result<()> {
    match verb {
        TargetVerb::List => list(cluster, json).await,
        TargetVerb::Add(args) => add(cluster, args, json).await,
        TargetVerb::Remove(args) => remove(cluster, args, json).await,
    }
}

/// Lists the targets.
async fn list(cluster: &Cluster, json: bool) -> anyhow::Result<()> {
    let routing = cluster.routing().await?;
    let space = cluster.ask::<GetSpace>(&()).await?;
    let local: BTreeMap<TargetId, LocalState> = space.targets.into_iter().collect_tree();
    let targets: Vec<TargetLine> = routing
        .targets
        .values()
        .map(|target| TargetLine {
            id: target.id,
            node: target.node,
            disk: target.disk,
            chain: target.chain,
            state: routing
                .chains
                .get(&target.chain)
                .and_then(|chain| chain.state_of(target.id)),
            local_state: local.get(&target.id).copied(),
        })
        .collect();
    if json {
        return out::json(&targets);
    }
    let rows = targets.iter().map(|target| {
        vec![
            target.id.to_string(),
            target.node.to_string(),
            target.disk.to_string(),
            target.chain.to_string(),
            target
                .state
                .map_or_else(|| "-".to_owned(), |state| word(&state)),
            target
                .local_state
                .map_or_else(|| "-".to_owned(), |state| word(&state)),
        ]
    });
    out::table(
        &["ID", "NODE", "DISK", "CHAIN", "STATE", "REPORTED"],
        rows.collect(),
    );
    Ok(())
}

/// An added or removed target. The JSON form is a stable interface.
#[derive(Debug, Serialize)]
struct TargetChange {
    target: TargetId,
    chain: Option<ChainId>,
}

/// Adds a target to a chain.
async fn add(cluster: &Cluster, args: &TargetAddArgs, json: bool) -> anyhow::Result<()> {
    let request = AddTargetRequest {
        chain: ChainId(args.chain),
        node: NodeId(args.node),
        disk: DiskIndex(args.disk),
    };
    let reply = cluster.ask::<AddTarget>(&request).await?;
    if json {
        return out::json(&TargetChange {
            target: reply.target,
            chain: Some(request.chain),
        });
    }
    out::say(&format!(
        "added target {} to chain {}; it is filled in the background as soon as other targets have the data, and `penstock admin chain list` shows when it serves",
        reply.target, request.chain
    ));
    Ok(())
}

/// Removes a target from its chain.
async fn remove(cluster: &Cluster, args: &TargetRemoveArgs, json: bool) -> anyhow::Result<()> {
    let request = RemoveTargetRequest {
        target: TargetId(args.target),
        replicas: if args.fewer_replicas {
            ReplicasPolicy::AllowFewer
        } else {
            ReplicasPolicy::Keep
        },
    };
    let routing = cluster.routing().await?;
    let entry = routing.targets.get(&request.target);
    let place = entry.map(|entry| (entry.node, entry.disk));
    cluster.ask::<RemoveTarget>(&request).await?;
    if json {
        return out::json(&TargetChange {
            target: request.target,
            chain: entry.map(|entry| entry.chain),
        });
    }
    let stays = match place {
        Some((node, disk)) => {
            format!(
                "; node {node} deletes its data from disk {disk} later, when the chain has all its replicas"
            )
        }
        None => String::new(),
    };
    out::say(&format!("removed target {}{stays}", request.target));
    Ok(())
}
