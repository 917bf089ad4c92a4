//! `penstock admin net`: finds out whether this machine uses RDMA with a server, and if not, why.

use std::time::Duration;

use anyhow::{Context as _, bail};
use clap::{Args as ClapArgs, Subcommand};
use common::{env::Env, logging::LogFormat};
use net::{Endpoint, NetConfig, Transports, probe};
use serde::Serialize;
use types::{
    access::{at_with_key_of, host_of, paths, without_key},
    node::NodeKind,
    routing::RoutingInfo,
};

use crate::{
    cluster::{self, Cluster, ClusterArgs},
    out, serve,
};

/// How long the bandwidth is measured in each direction.
const DURATION: Duration = Duration::from_secs(2);
/// Unused buffers that are kept between requests.
const BUFFER_BYTES: usize = 64 << 20;

#[derive(Debug, Subcommand)]
pub(crate) enum NetVerb {
    /// Connect to each address of a server, say which transport is used and why, and measure it.
    Check(NetCheckArgs),
}

#[derive(Debug, Clone, ClapArgs)]
#[command(after_help = "\
The check uses RDMA if both machines have a card. If it does not work, the reason is printed, or it is in
the log of the server. PENSTOCK_RDMA=DEVICE:PORT:GID selects an address of a card, as `rdma link` and
`ibv_devinfo -v` list them.

Examples:
  penstock admin net check 10.0.0.7             the storage node on this machine
  penstock admin net check 10.0.0.7:7101        any server

Exit codes: 0 the server was reached, with RDMA if this machine has a card; 1 otherwise.")]
pub(crate) struct NetCheckArgs {
    /// The address of a server, or of a machine with a storage node.
    pub(crate) host: String,
}

/// The result. The JSON form is a stable interface.
#[derive(Debug, Serialize)]
struct Report {
    server: String,
    /// The addresses of the RDMA cards of this machine.
    cards: Vec<String>,
    /// Why this machine cannot use RDMA.
    no_card: Option<String>,
    transport: &'static str,
    round_trip_us: f64,
    read_bytes_per_second: f64,
    write_bytes_per_second: f64,
}

/// Runs one verb.
pub(super) async fn run(
    env: &Env,
    cluster: &ClusterArgs,
    verb: &NetVerb,
    json: bool,
) -> anyhow::Result<()> {
    match verb {
        NetVerb::Check(args) => check(env, cluster, args, json).await,
    }
}

/// Runs `penstock admin net check`.
async fn check(
    env: &Env,
    cluster: &ClusterArgs,
    args: &NetCheckArgs,
    json: bool,
) -> anyhow::Result<()> {
    // The reasons why a connection does not use RDMA are log lines.
    serve::start_logging(
        "warn,common::trace=off,net::transport::rdma=info",
        LogFormat::Text,
    )?;
    let server = address(env, cluster, &args.host).await?;
    let mut failures = Vec::new();
    for host in paths(&server) {
        let checked = check_path(env, cluster, at_with_key_of(host, &server), json).await;
        failures.extend(checked.err());
    }
    let last = failures.pop();
    for error in failures {
        out::warn(&format!("{error:#}"));
    }
    last.map_or(Ok(()), Err)
}

async fn check_path(
    env: &Env,
    cluster: &ClusterArgs,
    server: String,
    json: bool,
) -> anyhow::Result<()> {
    let protection = match cluster::file(cluster) {
        Ok(file) => cluster::load(&file)?.protection()?,
        Err(_) => None,
    };
    let transports = Transports::rdma().protected(protection);
    let (mut cards, mut no_card) = (Vec::new(), None);
    if let Some(rdma) = &transports.rdma {
        match rdma.addresses(env).await {
            Ok(found) => cards = found.iter().map(ToString::to_string).collect(),
            Err(reason) => no_card = Some(reason),
        }
    }
    let buffers = transports.buffers(BUFFER_BYTES);
    let endpoint = Endpoint::new(env, transports, buffers, NetConfig::default());
    let measured = probe::measure(env, &endpoint, &server, DURATION).await;
    let measured = measured.with_context(|| format!("measure the network to {server}"))?;
    let report = Report {
        server,
        cards,
        no_card,
        transport: measured.transport,
        round_trip_us: measured.round_trip.as_secs_f64() * 1e6,
        read_bytes_per_second: measured.read,
        write_bytes_per_second: measured.write,
    };
    if json {
        return out::json(&report);
    }
    print(&report);
    if report.transport != "rdma" && !report.cards.is_empty() {
        bail!(
            "this machine has an RDMA card, but the connection uses {}; RDMA needs a trusted network (see `penstock status`), and other reasons are above or in the log of the server",
            report.transport
        );
    }
    Ok(())
}

fn print(report: &Report) {
    for card in &report.cards {
        out::say(&format!("card        {card}"));
    }
    if let Some(reason) = &report.no_card {
        out::say(&format!("card        none: {reason}"));
    }
    let megabytes = |bytes: f64| format!("{:.0} MB/s", bytes / 1e6);
    out::say(&format!("server      {}", report.server));
    out::say(&format!("transport   {}", report.transport));
    out::say(&format!("round trip  {:.0} us", report.round_trip_us));
    out::say(&format!(
        "read        {}",
        megabytes(report.read_bytes_per_second)
    ));
    out::say(&format!(
        "write       {}",
        megabytes(report.write_bytes_per_second)
    ));
}

/// The address of a server. A host without a port means the storage node there.
async fn address(env: &Env, cluster: &ClusterArgs, host: &str) -> anyhow::Result<String> {
    if host
        .rsplit_once(':')
        .is_some_and(|(_, port)| port.parse::<u16>().is_ok())
    {
        return Ok(with_key(env, cluster, host).await);
    }
    let routing = Cluster::open(env, &cluster::file(cluster)?)?
        .routing()
        .await?;
    let nodes = routing.nodes.into_values();
    let mut addresses = nodes
        .filter(|node| node.kind == NodeKind::Storage)
        .flat_map(|node| node.addresses);
    let is_there = |address: &String| {
        paths(address).any(|it| host_of(it.trim_start_matches("tcp://")) == host)
    };
    addresses.find(is_there).with_context(|| {
        format!("no storage node has the address {host}; give HOST:PORT, or see `penstock admin node list`")
    })
}

/// The address with the key of the server, if the cluster is protected and knows it.
async fn with_key(env: &Env, cluster: &ClusterArgs, host: &str) -> String {
    let file = cluster::file(cluster).ok();
    let opened = file.and_then(|file| Cluster::open(env, &file).ok());
    let map = match opened {
        Some(cluster) => cluster.routing().await.unwrap_or_default(),
        None => RoutingInfo::default(),
    };
    let mut addresses = map.nodes.into_values().flat_map(|node| node.addresses);
    let found = addresses
        .find(|address| without_key(address) == host || paths(address).any(|it| it == host));
    found.unwrap_or_else(|| host.to_owned())
}
