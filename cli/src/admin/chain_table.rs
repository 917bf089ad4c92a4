//! `penstock admin table`: lists chain tables, appends versions, and changes the number of
//! replicas.

use clap::{Args as ClapArgs, Subcommand};
use serde::Serialize;
use types::{
    id::{ChainId, ChainTableId},
    job::Goal,
    rpc::{mgmtd::AppendTable, operator::AppendTableRequest},
    version::ChainTableVersion,
};

use super::job;
use crate::{cluster::Cluster, error::Usage, out};

#[derive(Debug, Subcommand)]
pub(crate) enum TableVerb {
    /// List all versions of all tables.
    List,
    /// Append a version with these chains. New files use only them from now on.
    Append(TableAppendArgs),
    /// Give all chains of a table more or fewer replicas.
    Replicas(TableReplicasArgs),
}

#[derive(Debug, Clone, Copy, ClapArgs)]
#[command(after_help = "\
Files stay available. The chains of all versions of the table are changed, so this applies to existing
files too. Until a chain has all its new replicas, `penstock status` calls it incomplete. If the job is
cancelled, each chain keeps the replicas that it has then.

Examples:
  penstock admin table replicas 1 3
  penstock admin table replicas 1 2 --fewer-replicas")]
pub(crate) struct TableReplicasArgs {
    /// The table; see `penstock admin table list`.
    pub(crate) table: u32,
    /// The number of replicas of each chain.
    pub(crate) replicas: u32,
    /// Confirm that replicas are deleted, so that files survive fewer failures.
    #[arg(long)]
    pub(crate) fewer_replicas: bool,
    #[command(flatten)]
    pub(crate) follow: super::job::FollowArgs,
}

#[derive(Debug, Clone, ClapArgs)]
#[command(after_help = "\
A file keeps the version of the table with which it was created. So a chain that is not in the new
version keeps its data, but gets no new files. The order matters: the chunks of a file are striped
over adjacent chains in the table.

Example:
  penstock admin table append 1 2 3 5       table 1 consists of the chains 2, 3 and 5 from now on")]
pub(crate) struct TableAppendArgs {
    /// The table.
    pub(crate) table: u32,
    /// The chains of the new version, in order.
    #[arg(required = true)]
    pub(crate) chains: Vec<u32>,
}

/// One version of a table. The JSON form is a stable interface.
#[derive(Debug, Serialize)]
struct TableLine {
    /// Like `8+3`. Its chains are then the members of its groups.
    #[serde(skip_serializing_if = "Option::is_none")]
    code: Option<String>,
    id: ChainTableId,
    version: ChainTableVersion,
    chains: Vec<ChainId>,
}

/// Runs one verb.
pub(super) async fn run(cluster: &Cluster, verb: &TableVerb, json: bool) -> anyhow::Result<()> {
    match verb {
        TableVerb::List => list(cluster, json).await,
        TableVerb::Append(args) => append(cluster, args, json).await,
        TableVerb::Replicas(args) => replicas(cluster, *args, json).await,
    }
}

/// Lists all versions of all tables.
async fn list(cluster: &Cluster, json: bool) -> anyhow::Result<()> {
    let routing = cluster.routing().await?;
    let lines: Vec<TableLine> = routing
        .tables
        .values()
        .map(|table| TableLine {
            code: routing.code_of(table.id).map(|code| code.to_string()),
            id: table.id,
            version: table.version,
            chains: table.chains.clone(),
        })
        .collect();
    if json {
        return out::json(&lines);
    }
    let rows = lines.iter().map(|line| {
        let chains: Vec<String> = line.chains.iter().map(ChainId::to_string).collect();
        vec![
            line.id.to_string(),
            line.version.to_string(),
            line.code.clone().unwrap_or_else(|| "-".to_owned()),
            chains.join(" "),
        ]
    });
    out::table(&["ID", "VERSION", "CODE", "CHAINS"], rows.collect());
    Ok(())
}

/// An appended version. The JSON form is a stable interface.
#[derive(Debug, Serialize)]
struct Appended {
    id: ChainTableId,
    version: ChainTableVersion,
}

/// Appends a version to a table.
async fn append(cluster: &Cluster, args: &TableAppendArgs, json: bool) -> anyhow::Result<()> {
    let request = AppendTableRequest {
        table: ChainTableId(args.table),
        chains: args.chains.iter().copied().map(ChainId).collect(),
    };
    let version = cluster.ask::<AppendTable>(&request).await?;
    if json {
        let id = request.table;
        return out::json(&Appended { id, version });
    }
    out::say(&format!(
        "table {} now has version {version}; new files use it",
        request.table
    ));
    Ok(())
}

/// Starts the job that changes the number of replicas.
async fn replicas(cluster: &Cluster, args: TableReplicasArgs, json: bool) -> anyhow::Result<()> {
    let (routing, table, count) = (
        cluster.routing().await?,
        ChainTableId(args.table),
        args.replicas,
    );
    let versions = routing
        .tables
        .values()
        .filter(|version| version.id == table);
    let mut chains = versions
        .flat_map(|version| &version.chains)
        .filter_map(|id| routing.chains.get(id));
    if let Some(chain) =
        chains.find(|chain| chain.targets.len() > count as usize && !args.fewer_replicas)
    {
        let (id, now) = (chain.id, chain.targets.len());
        return Err(Usage(format!("chain {id} has {now} replicas, and its files would survive fewer failures with {count}; add --fewer-replicas if you want that")).into());
    }
    job::start(cluster, Goal::Replicas { table, count }, args.follow, json).await
}
