//! `penstock admin table`: lists chain tables, appends versions, and changes the number of replicas.

use serde::Serialize;
use types::{
    id::{ChainId, ChainTableId},
    job::Goal,
    rpc::{mgmtd::AppendTable, operator::AppendTableRequest},
    version::ChainTableVersion,
};

use super::job;
use crate::{
    args::{TableAppendArgs, TableReplicasArgs},
    cluster::Cluster,
    error::Usage,
    out,
};

/// One version of a table. The JSON form is a stable interface.
#[derive(Debug, Serialize)]
struct TableLine {
    id: ChainTableId,
    version: ChainTableVersion,
    chains: Vec<ChainId>,
}

/// Lists all versions of all tables.
pub(super) async fn list(cluster: &Cluster, json: bool) -> anyhow::Result<()> {
    let routing = cluster.routing().await?;
    let lines: Vec<TableLine> = routing
        .tables
        .into_values()
        .map(|table| TableLine {
            id: table.id,
            version: table.version,
            chains: table.chains,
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
            chains.join(" "),
        ]
    });
    out::table(&["ID", "VERSION", "CHAINS"], rows.collect());
    Ok(())
}

/// An appended version. The JSON form is a stable interface.
#[derive(Debug, Serialize)]
struct Appended {
    id: ChainTableId,
    version: ChainTableVersion,
}

/// Appends a version to a table.
pub(super) async fn append(
    cluster: &Cluster,
    args: &TableAppendArgs,
    json: bool,
) -> anyhow::Result<()> {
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
pub(super) async fn replicas(
    cluster: &Cluster,
    args: TableReplicasArgs,
    json: bool,
) -> anyhow::Result<()> {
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
