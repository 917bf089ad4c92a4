//! `penstock admin NOUN VERB`, with one file per noun. Lists are printed as tables for people and,
//! with `--json`, as arrays of objects for programs. The JSON forms are a stable interface
//! (docs/reference/json.md).

mod access;
mod backup;
mod chain;
mod chain_table;
mod check;
mod config;
pub(crate) mod dataset;
mod disk;
pub(crate) mod file;
mod grant;
mod job;
mod manager;
mod net;
mod node;
pub(crate) mod policy;
pub(crate) mod status;
mod target;
mod trace;
mod tree;
mod upgrade;

use clap::{Args as ClapArgs, Subcommand};
use common::env::Env;

use crate::{
    admin::{
        access::AccessVerb,
        backup::BackupVerb,
        chain::ChainVerb,
        chain_table::TableVerb,
        check::CheckArgs,
        config::ConfigVerb,
        dataset::args::DatasetVerb,
        disk::DiskVerb,
        file::FileVerb,
        job::{JobVerb, RebalanceArgs},
        manager::ManagerVerb,
        net::NetVerb,
        node::NodeVerb,
        status::lists::{self, ClientVerb, EventsArgs},
        target::TargetVerb,
        trace::TraceArgs,
        tree::TreeVerb,
        upgrade::UpgradeVerb,
    },
    cluster::{self, Cluster, ClusterArgs},
};

#[derive(Debug, ClapArgs)]
#[command(after_help = "\
Terms:
  node      a server process with an id: a manager, a metadata server or a storage node
  chain     an ordered group of targets with replicas of the same chunks; the first is the head
  target    the replica of one chain on one disk of a storage node
  table     a list of chains over which new files are distributed

Examples:
  penstock admin chain list                 show the targets of each chain and their states
  penstock admin node list --json           print JSON for programs
  penstock admin node drain 3               move all replicas off node 3
  penstock admin job list                   show what moves, and what it waits for
  penstock admin --cluster /etc/penstock/cluster.toml target list")]
pub(crate) struct AdminArgs {
    #[command(flatten)]
    pub(crate) cluster: ClusterArgs,
    /// Print JSON.
    #[arg(long, global = true)]
    pub(crate) json: bool,
    #[command(subcommand)]
    pub(crate) noun: Noun,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Noun {
    /// Server processes: list, drain, remove, replace, check before a stop.
    #[command(subcommand)]
    Node(NodeVerb),
    /// Mounts and other clients: list, evict.
    #[command(subcommand)]
    Client(ClientVerb),
    /// Show what has happened in the cluster, with dates.
    Events(EventsArgs),
    /// Check the namespace, the files and their replicas while the cluster is used.
    Check(CheckArgs),
    /// What moves replicas: list, wait, cancel, pause, resume.
    #[command(subcommand)]
    Job(JobVerb),
    /// Spread the replicas evenly over all disks.
    Rebalance(RebalanceArgs),
    /// The replicas of chains on disks: list, add, remove.
    #[command(subcommand)]
    Target(TargetVerb),
    /// Replication chains: list, show, create, reorder, force into service.
    #[command(subcommand)]
    Chain(ChainVerb),
    /// Chain tables, over which new files are distributed: list, append, change the number of
    /// replicas.
    #[command(subcommand)]
    Table(TableVerb),
    /// The members of the manager group: list, add, remove.
    #[command(subcommand)]
    Manager(ManagerVerb),
    /// Settings for all servers of a role, or for one: set, unset, list.
    #[command(subcommand)]
    Config(ConfigVerb),
    /// Upgrade the servers one after the other, while the cluster runs.
    #[command(subcommand)]
    Upgrade(UpgradeVerb),
    /// Who may use the cluster: list, invite a server, make a key for a mount or a person, remove.
    #[command(subcommand)]
    Access(AccessVerb),
    /// Directories for teams, to which keys can be limited.
    #[command(subcommand)]
    Tree(TreeVerb),

    /// The disks of storage nodes: list, drain, prepare a new disk, check and repair a disk.
    #[command(subcommand)]
    Disk(DiskVerb),
    /// Files and directories: show and set the layout, see what fills a directory, remove a tree,
    /// find lost and orphaned files.
    #[command(subcommand)]
    File(FileVerb),
    /// Data sets: directories whose files are in a bucket. Add, list, load, refresh, evict, remove.
    #[command(subcommand)]
    Dataset(DatasetVerb),
    /// Backups of the namespace: create, verify, restore.
    #[command(subcommand)]
    Backup(BackupVerb),
    /// The store of the namespace: move it to FoundationDB or back.
    #[command(subcommand)]
    Namespace(backup::namespace::NamespaceVerb),
    /// The network between this machine and a server: check whether RDMA works, and measure the
    /// speed.
    #[command(subcommand)]
    Net(NetVerb),
    /// Find out what a slow request waited for, from the logs of all processes.
    Trace(TraceArgs),
}

/// Runs one command.
pub(crate) async fn run(env: &Env, args: &AdminArgs) -> anyhow::Result<()> {
    let cluster = || Cluster::open(env, &cluster::file(&args.cluster)?);
    let (file, json) = (&args.cluster, args.json);
    match &args.noun {
        Noun::Node(verb) => node::run(&cluster()?, verb, json).await,
        Noun::Client(ClientVerb::Evict { id, accept_loss }) => {
            lists::evict(&cluster()?, *id, *accept_loss, json).await
        }
        Noun::Client(ClientVerb::List) => lists::clients(&cluster()?, json).await,
        Noun::Events(events) => lists::events(env, &cluster()?, *events, json).await,
        Noun::Check(check) => check::run(&cluster()?, check, json).await,
        Noun::Job(verb) => job::run(&cluster()?, *verb, json).await,
        Noun::Rebalance(rebalance) => job::rebalance(&cluster()?, *rebalance, json).await,
        Noun::Target(verb) => target::run(&cluster()?, verb, json).await,
        Noun::Chain(verb) => chain::run(&cluster()?, verb, json).await,
        Noun::Table(verb) => chain_table::run(&cluster()?, verb, json).await,
        Noun::Manager(verb) => manager::run(&cluster()?, verb, json).await,
        Noun::Config(verb) => config::run(cluster, verb, json).await,
        Noun::Upgrade(verb) => upgrade::run(&cluster()?, *verb, json).await,
        Noun::Access(verb) => access::run(env, cluster, verb, json).await,
        Noun::Tree(verb) => tree::run(&cluster()?, verb, json).await,

        Noun::Disk(verb) => disk::run(env, cluster, verb, json).await,
        Noun::File(FileVerb::Orphans {
            remove: true,
            unknown,
            ..
        }) => {
            let cluster = cluster()?;
            cluster
                .with_client(async |client| {
                    check::remove_orphans(&cluster, client, *unknown, json).await
                })
                .await
        }
        Noun::File(verb) => file::run(env, file, verb, json).await,
        Noun::Dataset(verb) => dataset::run(env, file, verb, json).await,
        Noun::Backup(verb) => backup::run(env, file, verb, json).await,
        Noun::Namespace(verb) => backup::namespace::run(verb, json),
        Noun::Net(verb) => net::run(env, file, verb, json).await,
        Noun::Trace(trace) => trace::run(env, file, trace, json).await,
    }
}

/// The name of a state as in its JSON form, for tables.
fn word<T: serde::Serialize>(value: &T) -> String {
    match serde_json::to_value(value) {
        Ok(serde_json::Value::String(word)) => word,
        other => format!("{other:?}"),
    }
}
