//! The program `penstock-csi`: the driver for Kubernetes (protocol KU1 to KU25), after the
//! Container Storage Interface.
//!
//! `controller` makes a directory for each claim, `node` binds it into pods, and `setup` prepares a
//! cluster that the chart has started.
//!
//! Invariant: the driver keeps no state of a volume. Each call can be repeated, also by another
//! process.

mod controller;
mod grpc;
mod identity;
mod node;
mod proto;
mod setup;
mod volume;

use std::{path::PathBuf, process::ExitCode};

use anyhow::Context as _;
use clap::{Args, Parser};
use common::{
    descriptors,
    env::Env,
    logging::{self, LogFormat},
};

/// The CSI driver of Penstock. The chart in deploy/helm starts it; see docs/operate/kubernetes.md.
#[derive(Debug, Parser)]
#[command(name = "penstock-csi", version)]
enum Command {
    /// Create, expand and delete the directories of claims.
    Controller {
        #[command(flatten)]
        plugin: PluginArgs,
        /// The cluster file, with a key that was made with `--tree PATH --keep-root`.
        #[arg(long, value_name = "FILE", env = "PENSTOCK_CLUSTER")]
        cluster: PathBuf,
    },
    /// Bind volumes into the pods of this node, and keep the mount alive while its own pod is away.
    Node {
        #[command(flatten)]
        plugin: PluginArgs,
        #[command(flatten)]
        node: node::NodeArgs,
    },
    /// Beside a manager: make the keys, invitations and chains that are missing, again and again.
    Setup(setup::SetupArgs),
}

#[derive(Debug, Args)]
struct PluginArgs {
    /// The socket for gRPC, as unix:///PATH.
    #[arg(long, value_name = "URL", env = "CSI_ENDPOINT", value_parser = grpc::parse_endpoint)]
    endpoint: PathBuf,
    /// The name by which storage classes and volumes select this installation.
    #[arg(long, value_name = "NAME", default_value = "csi.penstock.io", value_parser = identity::parse_name)]
    driver_name: String,
}

fn main() -> ExitCode {
    match run(Command::parse()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("penstock-csi: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn run(command: Command) -> anyhow::Result<()> {
    logging::init("info", LogFormat::Text).context("PENSTOCK_LOG is not a log filter")?;
    descriptors::raise_limit();
    // Little work runs on these threads, and a node may have hundreds of processors.
    let runtime = common::env::start_runtime(2)?;
    let ended = runtime.block_on(async {
        let env = Env::real();
        match command {
            Command::Controller { plugin, cluster } => {
                controller::run(&env, &plugin.endpoint, plugin.driver_name, cluster).await
            }
            Command::Node { plugin, node } => {
                node::run(&env, &plugin.endpoint, plugin.driver_name, node).await
            }
            Command::Setup(args) => setup::run(&env, &args).await,
        }
    });
    // Threads may still wait for the mount.
    runtime.shutdown_background();
    ended
}
