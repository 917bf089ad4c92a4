//! `penstock admin chain`: lists, creates and changes replication chains.

pub(super) mod show;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use anyhow::bail;
use clap::{Args as ClapArgs, Subcommand};
use common::collect::CollectTree as _;
use serde::Serialize;
use types::{
    chain::default_count,
    code::{CREATED_MEMBERS_MAX, Code},
    id::{ChainId, ChainTableId, DiskIndex, NodeId, TargetId},
    routing::RoutingInfo,
    rpc::{
        mgmtd::{
            CreateChains, CreateChainsRequest, CreateGroups, CreateGroupsRequest, ForceLastServing,
            GetSpace, ListLosses, RotateChain, SetPreferred,
        },
        operator::{
            ForceLastServingRequest, Loss, LossPolicy, RotateChainRequest, SetPreferredRequest,
        },
    },
    target::PublicState,
    version::{ChainTableVersion, ChainVersion},
};

use super::word;
use crate::{cluster::Cluster, out};

/// A node is notified with its next heartbeat and reports the change with the following one. More
/// time than this means a fault.
const STEP_LIMIT: Duration = Duration::from_secs(10);
/// The search for the places of many new chains takes some seconds.
const CREATE_LIMIT: Duration = Duration::from_secs(30);

#[derive(Debug, Subcommand)]
pub(crate) enum ChainVerb {
    /// List all chains.
    List,
    /// Show the targets of one chain or of all chains, with the progress of resyncs.
    Show {
        /// The chain [default: all chains].
        id: Option<u32>,
    },
    /// Create chains on the running storage nodes, and append them to a chain table.
    Create(ChainCreateArgs),
    /// Set the preferred order of a chain's targets, head first.
    Order(ChainOrderArgs),
    /// Change the order of a chain by one step towards the preferred order.
    Rotate(ChainRotateArgs),
    /// DATA LOSS: make an unavailable chain continue with a target that may lack acknowledged
    /// writes.
    ForceLastServing(ForceArgs),
    /// List what forced changes of chains have given up.
    Losses,
}

#[derive(Debug, Clone, ClapArgs)]
#[command(after_help = "\
The targets of each chain are on different nodes, and in different racks if there are enough (tag
`rack=NAME` of a storage node). Each disk gets targets by its size.
New files use the new version of the table. Existing files keep their chains.

With --code, groups for erasure coding are created instead. With 8+3, each has 11 members on 11 nodes,
needs 1.38 times the space of its data, and survives the loss of any 3 members. Files get there with
`penstock fileset set DIRECTORY --table ID`.

Examples:
  penstock admin chain create --replicas 3
  penstock admin chain create --code 8+3 --table 2")]
pub(crate) struct ChainCreateArgs {
    /// The number of chains or groups [default: 12 targets for each disk, so that the cluster can
    /// double].
    #[arg(long, value_name = "N")]
    pub(crate) count: Option<u32>,
    /// The number of replicas in each chain.
    #[arg(long, value_name = "N", required_unless_present = "code")]
    pub(crate) replicas: Option<u32>,
    /// The numbers of data and parity shards, like 8+3. The table must be another one than 1.
    #[arg(long, value_name = "K+M", conflicts_with = "replicas")]
    pub(crate) code: Option<Code>,
    /// The table to append the chains to. It is created if it is missing.
    #[arg(long, value_name = "ID", default_value_t = 1)]
    pub(crate) table: u32,
}

#[derive(Debug, Clone, ClapArgs)]
#[command(after_help = "\
This command only stores the order. The next rebalance changes the chain, and so does
`penstock admin chain rotate`, one step at a time.

Example:
  penstock admin chain order 4 12 10 11     target 12 should be the head, followed by 10 and 11")]
pub(crate) struct ChainOrderArgs {
    /// The chain.
    pub(crate) chain: u32,
    /// All targets of the chain, head first.
    #[arg(required = true)]
    pub(crate) targets: Vec<u64>,
}

#[derive(Debug, Clone, ClapArgs)]
#[command(after_help = "\
Each step takes one target out of service: the first one that is too early in the chain. The chain
continues without it, resyncs it, and the target serves again at the end of the chain. When all
targets serve again, repeat the command until it reports that the order is right. The command is
refused while fewer targets serve than the chain should have.

Example:
  penstock admin chain rotate 4")]
pub(crate) struct ChainRotateArgs {
    /// The chain.
    pub(crate) chain: u32,
}

#[derive(Debug, Clone, ClapArgs)]
#[command(after_help = "\
WARNING: with --accept-loss, acknowledged writes can be LOST. When all targets of a chain have
failed, those that served last have every acknowledged write, and the chain waits for them.
Start their nodes first: then nothing is lost. Only if they will never return, choose the target
that lacks the least. If `penstock status` shows `replica-stale`, that can also be the stale target.

Without --accept-loss, the command changes nothing and reports what may be lost. Afterwards,
`penstock admin chain losses` lists what was given up. The record of the last updates can be lost as
well: if a client still retries one of them, it may be executed twice.

A group with a code is unavailable when it has lost more members than it has parity shards. If
their data is gone for ever, force absent members until the group is available: the coded files
with stripes there are LOST, and the other members are rebuilt. If the node of a member runs with a
new disk, force its present target. If the node is gone, use `penstock admin target add` first, and
force the new target.

Examples:
  penstock admin chain force-last-serving 4 12                  report what would be lost
  penstock admin chain force-last-serving 4 12 --accept-loss    continue with target 12")]
pub(crate) struct ForceArgs {
    /// The chain.
    pub(crate) chain: u32,
    /// The target that the chain should continue with.
    pub(crate) target: u64,
    /// Accept that acknowledged writes may be lost.
    #[arg(long)]
    pub(crate) accept_loss: bool,
}

/// One chain. The JSON form is a stable interface.
#[derive(Debug, Serialize)]
struct ChainLine {
    id: ChainId,
    version: ChainVersion,
    /// Head first.
    targets: Vec<ChainTargetLine>,
}

/// One target of a chain.
#[derive(Debug, Serialize)]
struct ChainTargetLine {
    id: TargetId,
    node: Option<NodeId>,
    state: PublicState,
}

/// Runs one verb.
pub(super) async fn run(cluster: &Cluster, verb: &ChainVerb, json: bool) -> anyhow::Result<()> {
    match verb {
        ChainVerb::List => list(cluster, json).await,
        ChainVerb::Create(args) => create(cluster, args, json).await,
        ChainVerb::Order(args) => order(cluster, args, json).await,
        ChainVerb::Rotate(args) => rotate(cluster, args, json).await,
        ChainVerb::Losses => losses(cluster, json).await,
        ChainVerb::Show { id } => show::run(cluster, id.map(ChainId), json).await,
        ChainVerb::ForceLastServing(args) => force(cluster, args, json).await,
    }
}

/// Lists chains.
async fn list(cluster: &Cluster, json: bool) -> anyhow::Result<()> {
    let chains = lines(&cluster.routing().await?);
    if json {
        return out::json(&chains);
    }
    let rows = chains.iter().map(|chain| {
        let targets = chain.targets.iter().map(|target| {
            let node = target
                .node
                .map_or_else(|| "?".to_owned(), |node| node.to_string());
            format!("{}@{node}:{}", target.id, word(&target.state))
        });
        vec![
            chain.id.to_string(),
            chain.version.to_string(),
            targets.collect::<Vec<_>>().join("  "),
        ]
    });
    out::table(
        &["ID", "VERSION", "TARGETS (id@node:state, head first)"],
        rows.collect(),
    );
    Ok(())
}

fn lines(routing: &RoutingInfo) -> Vec<ChainLine> {
    let chains = routing.chains.values().map(|chain| ChainLine {
        id: chain.id,
        version: chain.version,
        targets: chain
            .targets
            .iter()
            .map(|target| ChainTargetLine {
                id: target.id,
                node: routing.targets.get(&target.id).map(|found| found.node),
                state: target.state,
            })
            .collect(),
    });
    chains.collect()
}

/// The chains that were created. The JSON form is a stable interface.
#[derive(Debug, Serialize)]
struct Created {
    chains: Vec<ChainId>,
    table: ChainTableId,
    table_version: ChainTableVersion,
}

/// Creates chains or groups.
async fn create(cluster: &Cluster, args: &ChainCreateArgs, json: bool) -> anyhow::Result<()> {
    let mut disks = cluster.ask::<GetSpace>(&()).await?.disks;
    disks.retain(|disk| disk.failure.is_none());
    let (table, replicas) = (ChainTableId(args.table), args.replicas.unwrap_or(1));
    let reply = match args.code {
        Some(code) => {
            let width = u32::from(code.data + code.parity);
            let usual = default_count(disks.len(), width).min(CREATED_MEMBERS_MAX / width);
            let request = CreateGroupsRequest {
                table,
                count: args.count.unwrap_or(usual),
                code,
            };
            cluster
                .change::<CreateGroups>(&request, CREATE_LIMIT)
                .await?
        }
        None => {
            let count = args
                .count
                .unwrap_or_else(|| default_count(disks.len(), replicas));
            cluster
                .change::<CreateChains>(
                    &CreateChainsRequest {
                        table,
                        count,
                        replicas,
                    },
                    CREATE_LIMIT,
                )
                .await?
        }
    };
    let (count, version) = (reply.chains.len(), reply.version);
    if json {
        return out::json(&Created {
            chains: reply.chains,
            table,
            table_version: version,
        });
    }
    let Some(code) = args.code else {
        out::say(&format!(
            "created {count} chains with {replicas} replicas each; table {table} now has version {version}"
        ));
        out::say(&evenness(&cluster.routing().await?));
        return Ok(());
    };
    out::say(&format!(
        "created {} groups with the code {code}; table {table} now has version {version}",
        count / code.width()
    ));
    out::say(&format!(
        "to code the files of a directory: penstock fileset set DIRECTORY --table {table}"
    ));
    if disks
        .iter()
        .map(|disk| disk.node)
        .collect_tree::<BTreeSet<_>>()
        .len()
        == code.width()
    {
        out::warn(
            "each group needs all storage nodes, so a lost node is rebuilt only after another one has been added",
        );
    }
    Ok(())
}

/// Says how even the placement of all chains is (protocol OP15).
fn evenness(routing: &RoutingInfo) -> String {
    let (mut disks, mut heads, mut pairs) = (BTreeMap::new(), BTreeMap::new(), BTreeMap::new());
    for chain in routing.chains.values().filter(|it| it.group().is_none()) {
        let members: Vec<_> = chain
            .preferred
            .iter()
            .filter_map(|id| routing.targets.get(id))
            .collect();
        for (position, member) in members.iter().enumerate() {
            *disks.entry((member.node, member.disk)).or_insert(0) += 1;
            *heads.entry(member.node).or_insert(0) += usize::from(position == 0);
            for other in members.iter().filter(|other| other.node > member.node) {
                *pairs.entry((member.node, other.node)).or_insert(0) += 1;
            }
        }
    }
    let range = |counts: Vec<usize>| {
        let (least, most) = (
            counts.iter().min().unwrap_or(&0),
            counts.iter().max().unwrap_or(&0),
        );
        if least == most {
            least.to_string()
        } else {
            format!("{least} to {most}")
        }
    };
    let possible = (heads.len() * heads.len().saturating_sub(1) / 2).max(1);
    let best = pairs.values().sum::<usize>().div_ceil(possible);
    format!(
        "targets of a disk: {}; heads of a node: {}; chains that two nodes share: at most {} (less than {best} is impossible)",
        range(disks.into_values().collect()),
        range(heads.into_values().collect()),
        pairs.values().max().unwrap_or(&0),
    )
}

/// A chain and its preferred order. The JSON form is a stable interface.
#[derive(Debug, Serialize)]
struct Ordered {
    chain: ChainId,
    preferred: Vec<TargetId>,
}

/// Sets the preferred order of a chain.
async fn order(cluster: &Cluster, args: &ChainOrderArgs, json: bool) -> anyhow::Result<()> {
    let request = SetPreferredRequest {
        chain: ChainId(args.chain),
        order: args.targets.iter().copied().map(TargetId).collect(),
    };
    cluster.ask::<SetPreferred>(&request).await?;
    if json {
        return out::json(&Ordered {
            chain: request.chain,
            preferred: request.order,
        });
    }
    out::say(&format!(
        "set the preferred order; `penstock admin chain rotate {}` changes the chain towards it, one step at a time",
        request.chain
    ));
    Ok(())
}

/// A step of a rotation. The JSON form is a stable interface.
#[derive(Debug, Serialize)]
struct Step {
    chain: ChainId,
    /// The target that was moved to the end; `None` when the order is already right.
    target: Option<TargetId>,
}

/// Performs one step towards the preferred order. Returns when the target has been taken out of
/// service.
async fn rotate(cluster: &Cluster, args: &ChainRotateArgs, json: bool) -> anyhow::Result<()> {
    let chain = ChainId(args.chain);
    let reply = cluster
        .ask::<RotateChain>(&RotateChainRequest { chain })
        .await?;
    if let Some(target) = reply.target {
        wait_for_step(cluster, chain, target, reply.version).await?;
    }
    if json {
        let target = reply.target;
        return out::json(&Step { chain, target });
    }
    out::say(&match reply.target {
        None => format!("the serving targets of chain {chain} are in the preferred order"),
        Some(target) => format!(
            "target {target} of chain {chain} is out of service; it is resynced in the background and then serves again at the end of \
             the chain. Once it serves, run this command again, until the order is right"
        ),
    });
    Ok(())
}

async fn wait_for_step(
    cluster: &Cluster,
    chain: ChainId,
    target: TargetId,
    from: ChainVersion,
) -> anyhow::Result<()> {
    let deadline = cluster.now() + STEP_LIMIT;
    let mut map = RoutingInfo::default();
    while cluster.now() < deadline {
        let Some(newer) = cluster.watch(&map, deadline).await? else {
            continue;
        };
        map = newer;
        let Some(now) = map.chains.get(&chain).filter(|now| now.version > from) else {
            continue;
        };
        if now.state_of(target) != Some(PublicState::Serving) {
            return Ok(());
        }
        bail!(
            "chain {chain} changed before target {target} was taken out of service: check `penstock admin chain list` and try again"
        );
    }
    bail!(
        "the node of target {target} did not take it out of service within {} s; see its log",
        STEP_LIMIT.as_secs()
    )
}

/// What a forced change gave up. The JSON form is a stable interface.
#[derive(Debug, Serialize)]
struct LossLine {
    chain: ChainId,
    version: ChainVersion,
    target: TargetId,
    left_at_version: Option<ChainVersion>,
    given_up: Vec<GivenUp>,
    tables: Vec<TableName>,
}

#[derive(Debug, Serialize)]
struct GivenUp {
    target: TargetId,
    node: NodeId,
    disk: DiskIndex,
}

#[derive(Debug, Serialize)]
struct TableName {
    table: ChainTableId,
    version: ChainTableVersion,
}

impl From<Loss> for LossLine {
    fn from(loss: Loss) -> Self {
        let given_up = loss.given_up.into_iter();
        let tables = loss.tables.into_iter();
        Self {
            chain: loss.chain,
            version: loss.version,
            target: loss.target,
            left_at_version: loss.left,
            given_up: given_up
                .map(|(target, node, disk)| GivenUp { target, node, disk })
                .collect(),
            tables: tables
                .map(|(table, version)| TableName { table, version })
                .collect(),
        }
    }
}

/// Makes a chain continue with a target that may lack acknowledged writes.
async fn force(cluster: &Cluster, args: &ForceArgs, json: bool) -> anyhow::Result<()> {
    let request = ForceLastServingRequest {
        chain: ChainId(args.chain),
        target: TargetId(args.target),
        loss: if args.accept_loss {
            LossPolicy::Accept
        } else {
            LossPolicy::Refuse
        },
    };
    let loss = LossLine::from(cluster.ask::<ForceLastServing>(&request).await?);
    if json {
        return out::json(&loss);
    }
    out::say(&format!(
        "chain {} continues with target {} as soon as its node is alive. What only the earlier disks of these targets had is given up:",
        loss.chain, loss.target
    ));
    say_losses(&[loss]);
    out::say(
        "When it serves, `penstock admin check --repair` finds the files that have lost chunks.",
    );
    Ok(())
}

/// Lists what forced changes have given up.
async fn losses(cluster: &Cluster, json: bool) -> anyhow::Result<()> {
    let losses = cluster.ask::<ListLosses>(&()).await?;
    let lines: Vec<LossLine> = losses.into_iter().map(LossLine::from).collect();
    if json {
        return out::json(&lines);
    }
    say_losses(&lines);
    Ok(())
}

fn say_losses(losses: &[LossLine]) {
    let rows = losses.iter().map(|loss| {
        let given_up = loss.given_up.iter();
        let given_up = given_up.map(|gone| format!("{}@{}", gone.target, gone.node));
        let tables = loss.tables.iter();
        let tables = tables.map(|table| format!("{}.{}", table.table, table.version));
        let since = loss.left_at_version;
        vec![
            loss.chain.to_string(),
            loss.target.to_string(),
            format!(
                "{} to {}",
                since.map_or_else(|| "?".to_owned(), |since| since.to_string()),
                loss.version
            ),
            given_up.collect::<Vec<_>>().join(" "),
            tables.collect::<Vec<_>>().join(" "),
        ]
    });
    out::table(
        &[
            "CHAIN",
            "CONTINUED WITH",
            "WRITES OF VERSIONS",
            "GIVEN UP (target@node)",
            "FILES OF TABLES",
        ],
        rows.collect(),
    );
}

#[cfg(test)]
mod tests {
    use types::{
        chain::{Chain, ChainTarget},
        id::DiskIndex,
        rare::Rare,
        target::Target,
    };

    use super::*;

    #[test]
    fn the_json_form_is_stable() {
        let mut routing = RoutingInfo::default();
        let id = TargetId(11);
        let chain = Chain {
            id: ChainId(1),
            version: ChainVersion(4),
            targets: vec![ChainTarget {
                id,
                state: PublicState::LastServing,
            }],
            preferred: vec![id],
            rare: Rare::NONE,
        };
        let target = Target {
            id,
            node: NodeId(2),
            disk: DiskIndex(0),
            chain: chain.id,
            opened_on: None,
        };
        routing.chains.insert(chain.id, chain);
        routing.targets.insert(id, target);
        let json = serde_json::to_string(&lines(&routing)).unwrap();
        assert_eq!(
            json,
            r#"[{"id":1,"version":4,"targets":[{"id":11,"node":2,"state":"last_serving"}]}]"#
        );
    }
}
