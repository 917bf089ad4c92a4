//! The arguments of the commands other than `admin` and `status`.

mod bench;

use std::path::PathBuf;

use clap::{Args as ClapArgs, Subcommand, ValueEnum};
use common::env::Env;
use net::Transports;
use serde::{Deserialize, Serialize};

use crate::{cluster::ClusterArgs, error::Usage, invitation::Invitation};

pub(crate) use self::bench::{
    AccessBenchArgs, BenchArgs, BenchCommand, CompareArgs, Load, MetaArgs, MountBenchArgs, RingArgs,
};

#[derive(Clone, Copy, Debug, ValueEnum)]
pub(crate) enum Shell {
    Bash,
    Zsh,
    Fish,
}

/// Options of a server process.
#[derive(Debug, ClapArgs)]
#[command(after_help = "\
`penstock admin access invite ROLE` prints the command for the first start. Options apply at every
start, and are stored in DIR/config.toml, so later `--data DIR` is enough. --print-config shows all
keys of that file with their meaning.

The process logs to standard error and serves /healthz, /readyz and /metrics on its admin port.
It shuts down cleanly on SIGTERM or Ctrl-C. PENSTOCK_LOG=debug increases the detail of the log.")]
pub(crate) struct ServeArgs {
    /// A configuration file (TOML) that you have written. It needs `key`, or `open = true` for
    /// a cluster that everyone can use.
    #[arg(long, value_name = "FILE", required_unless_present_any = ["print_config", "data"])]
    pub(crate) config: Option<PathBuf>,
    /// The directory of the server. Its configuration is DIR/config.toml, and its data is below
    /// DIR.
    #[arg(long, value_name = "DIR", conflicts_with = "config")]
    pub(crate) data: Option<PathBuf>,
    /// At the first start: join the cluster with an invitation, and create DIR.
    /// `penstock admin access invite` prints the whole command. Has no effect later. Other users of
    /// this machine can see options, but not PENSTOCK_JOIN.
    #[arg(
        long,
        value_name = "TOKEN",
        env = "PENSTOCK_JOIN",
        hide_env_values = true
    )]
    pub(crate) join: Option<Invitation>,
    /// The address for requests [default: all interfaces, with the port 7400 for a manager, 7401
    /// for a metadata server, 7402 for a storage node and 7403 for a mover, or a free one if that
    /// is taken].
    #[arg(long, value_name = "HOST:PORT", requires = "data")]
    pub(crate) listen: Option<String>,
    /// An address that other machines use, or a network like 10.1.0.0/16 in which to find it.
    /// Repeat it for each network card, up to 8 times: data is spread over all of them, and any may
    /// fail [default: --listen, or the address of this machine towards the managers].
    #[arg(long, value_name = "HOST:PORT|NETWORK", requires = "data")]
    pub(crate) advertise: Vec<String>,
    /// The address of the page, /metrics, /healthz and /readyz. Paths and users need the token of
    /// `penstock status` [default: 127.0.0.1, with the usual port of the role plus 10].
    #[arg(long, value_name = "IP:PORT", requires = "data")]
    pub(crate) admin_listen: Option<std::net::SocketAddr>,
    /// The name under which operators see this server, and to which its admin port answers
    /// [default: that of the machine].
    #[arg(long, requires = "data")]
    pub(crate) name: Option<String>,
    /// Only create DIR and store the options in it, for a service that starts the server later.
    #[arg(long, requires = "data", conflicts_with = "print_config")]
    pub(crate) no_start: bool,
    /// Print all configuration keys with comments, with the values of FILE or the defaults, and
    /// exit.
    #[arg(long)]
    pub(crate) print_config: bool,
}

/// Options of a storage node.
#[derive(Debug, ClapArgs)]
pub(crate) struct StorageArgs {
    #[command(flatten)]
    pub(crate) serve: ServeArgs,
    /// A directory on a disk; repeat this for all disks. A node without data prepares them itself,
    /// and later ones need `penstock admin disk init` [default: a directory below DIR].
    #[arg(long, value_name = "DIRECTORY", requires = "data")]
    pub(crate) disk: Vec<PathBuf>,
    /// A failure domain such as rack=3; repeat this from the largest to the smallest.
    #[arg(long, requires = "data")]
    pub(crate) tag: Vec<String>,
}

/// Options of a manager process.
#[derive(Debug, ClapArgs)]
#[expect(clippy::struct_excessive_bools, reason = "flags of a command")]
pub(crate) struct MgmtdArgs {
    #[command(flatten)]
    pub(crate) serve: ServeArgs,
    /// Create a new cluster that consists of this manager and the others in `members`. Use this
    /// only for the first start of one manager of a new cluster, and never in a service file. All
    /// other managers wait until they are added. Has no effect if the data directory already
    /// belongs to a working cluster.
    #[arg(long)]
    pub(crate) bootstrap: bool,
    /// With --bootstrap: send the content of files in plain text, which is faster and allows RDMA.
    /// Names stay encrypted. WARNING: everyone who controls the network can then read and change
    /// files.
    #[arg(long, requires = "bootstrap")]
    pub(crate) trusted_network: bool,
    /// After the loss of all managers: make a new one in the empty DIR from what the storage nodes
    /// have stored, and exit. See "Recovering lost managers" in docs/operate/managers.md.
    #[arg(long, requires_all = ["data", "listen", "from"], conflicts_with_all = ["bootstrap", "print_config"])]
    pub(crate) recover: bool,
    /// For --recover: a copy of the file DIR/data/MAP of each storage node, and the directories of
    /// stopped managers if there are any.
    #[arg(long, value_name = "PATH", num_args = 1.., requires = "recover")]
    pub(crate) from: Vec<PathBuf>,
    /// DATA LOSS: recover although the files of nodes are missing that may have newer writes than
    /// the others.
    #[arg(long, requires = "recover")]
    pub(crate) accept_loss: bool,
}

#[derive(Debug, ClapArgs)]
#[command(after_help = "\
Examples:
  penstock mount /mnt/data --cluster /etc/penstock/cluster.toml
  penstock mount /mnt/data --cluster cluster.toml -o ro --foreground
  penstock mount /mnt/data --replace          after an upgrade, while programs use it
In /etc/fstab (with this binary linked as /sbin/mount.penstock):
  /etc/penstock/cluster.toml  /mnt/data  penstock  _netdev,wait=forever  0 0")]
#[expect(clippy::struct_excessive_bools, reason = "flags of a command")]
pub(crate) struct MountArgs {
    /// The mount point: an existing, empty directory.
    pub(crate) dir: PathBuf,
    #[command(flatten)]
    pub(crate) cluster: ClusterArgs,
    /// At the first mount: join the cluster with an invitation, and write the cluster file.
    /// `penstock admin access invite client` prints the whole command. Has no effect if the file
    /// exists.
    #[arg(
        long,
        value_name = "TOKEN",
        env = "PENSTOCK_JOIN",
        hide_env_values = true
    )]
    pub(crate) join: Option<Invitation>,
    /// Mount options, separated by commas. `-o help` lists them.
    #[arg(short, value_name = "OPTIONS", default_value = "")]
    pub(crate) options: String,
    /// Let this version of the program serve the mount at DIR from now on. Programs that use it
    /// wait for a moment, and notice nothing else. All other options stay as they were.
    #[arg(long)]
    pub(crate) replace: bool,
    /// Change `ro`, `suid` or `exec` of the mount at DIR, as `mount -o remount` does.
    #[arg(long, conflicts_with = "replace")]
    pub(crate) remount: bool,
    /// Only check the options and the cluster file, as `mount --fake` does.
    #[arg(long, conflicts_with_all = ["replace", "remount"])]
    pub(crate) dry_run: bool,
    /// With --holders: replace a dead mount of a version with another format. DATA LOSS: this gives
    /// up the data that it has not written.
    #[arg(long, requires = "holders")]
    pub(crate) discard_unwritten: bool,
    /// Stay in the foreground. Ctrl-C unmounts.
    #[arg(long)]
    pub(crate) foreground: bool,
    /// With --foreground, for containers: share the mount with the other processes that use this
    /// directory, so that it outlives each of them. The newest one serves it. SIGTERM unmounts only
    /// if there is no other one.
    #[arg(long, value_name = "DIR", conflicts_with = "replace")]
    pub(crate) holders: Option<PathBuf>,
    /// With --foreground: create this file when the mount answers, for a readiness probe.
    #[arg(long, value_name = "FILE", requires = "foreground")]
    pub(crate) ready_file: Option<PathBuf>,
    /// Serve the mount for the process that has started this one.
    #[arg(long, hide = true)]
    pub(crate) serve: bool,
    /// The address for /healthz and /metrics.
    #[arg(long, value_name = "ADDRESS", default_value = "127.0.0.1:0")]
    pub(crate) admin_listen: std::net::SocketAddr,
    /// How to transfer data to and from the storage nodes.
    #[arg(long, value_enum, default_value_t)]
    pub(crate) transport: Transport,
    /// The log file. At 16 MiB its content moves to FILE.old [default:
    /// /var/log/penstock/mount-DIR.log; for users other than root
    /// ~/.local/state/penstock/mount-DIR.log; with --foreground standard error].
    #[arg(long, value_name = "FILE")]
    pub(crate) log_file: Option<PathBuf>,
}

#[derive(Debug, ClapArgs)]
pub(crate) struct UmountArgs {
    /// The mount point.
    pub(crate) dir: PathBuf,
    /// Detach the mount point immediately, even if it is in use or the mount process is dead. DATA
    /// LOSS: this does not wait for data, and reports no errors.
    #[arg(long)]
    pub(crate) lazy: bool,
    /// End the mount within 10 s, also in an outage. All calls that wait fail. DATA LOSS: what
    /// cannot be sent within 5 s is given up, and these files are listed.
    #[arg(long, short, conflicts_with = "lazy")]
    pub(crate) force: bool,
}

#[derive(Debug, ClapArgs)]
pub(crate) struct DevArgs {
    #[command(subcommand)]
    pub(crate) command: DevCommand,
}

/// The directory of a development cluster.
#[derive(Debug, Clone, ClapArgs)]
pub(crate) struct DataArgs {
    /// The directory that contains all data of the cluster.
    #[arg(
        long,
        value_name = "DIR",
        env = "PENSTOCK_DATA",
        default_value = "penstock-data"
    )]
    pub(crate) data: PathBuf,
}

#[derive(Debug, Subcommand)]
pub(crate) enum DevCommand {
    /// Start the cluster, mount it, and check that it works. Creates a new cluster if there is
    /// none.
    Up(DevUpArgs),
    /// Show the name, process id, address and state of each service.
    Status {
        #[command(flatten)]
        data: DataArgs,
        /// Print JSON: an array of {name, kind, node, pid, address, admin_address, state, reason}.
        #[arg(long)]
        json: bool,
    },
    /// Send a signal to a service. The default is SIGKILL, which simulates a crash.
    Kill {
        /// For example storage-2, meta-1, mgmtd-1 or mount.
        name: String,
        /// The number or name of the signal: 9, KILL, TERM, STOP, CONT.
        #[arg(long, default_value = "9")]
        signal: String,
        #[command(flatten)]
        data: DataArgs,
    },
    /// Start a stopped service and wait until it is ready.
    Start {
        /// For example storage-2, meta-1, mgmtd-1 or mount.
        name: String,
        #[command(flatten)]
        data: DataArgs,
    },
    /// Unmount the file system and stop all services. The data remains.
    Down {
        #[command(flatten)]
        data: DataArgs,
    },
}

#[derive(Debug, Clone, ClapArgs)]
#[command(after_help = "\
To start an existing cluster again after `dev down`, a reboot or a crash, run the command with the
same DIR. The options --storage, --replicas, --meta, --mgmtd, --chains, --bucket, --open and
--trusted-network apply only when the cluster is created. You may edit DIR/<service>/config.toml. The
log of a service is DIR/logs/<service>.log.")]
pub(crate) struct DevUpArgs {
    #[command(flatten)]
    pub(crate) data: DataArgs,
    /// The mount point [default: DIR/mnt].
    #[arg(long, value_name = "DIR")]
    pub(crate) mount: Option<PathBuf>,
    /// The number of storage nodes [default: 3].
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=99))]
    pub(crate) storage: Option<u32>,
    /// The number of replicas of every chunk [default: 3, or --storage if that is smaller].
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=16))]
    pub(crate) replicas: Option<u32>,
    /// The number of metadata servers [default: 1].
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=99))]
    pub(crate) meta: Option<u32>,
    /// The number of cluster managers: 1, 3 or 5 [default: 1].
    #[arg(long, value_name = "N", value_parser = parse_mgmtd_count)]
    pub(crate) mgmtd: Option<u32>,
    /// The number of chains in a new cluster [default: two per storage node].
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=10_000))]
    pub(crate) chains: Option<u32>,
    /// Also start a mover, and a bucket to play with: the files in DIR/bucket appear at /bucket in
    /// the mount. Needs the program penstock-mover, which `scripts/up --bucket` builds.
    #[arg(long)]
    pub(crate) bucket: bool,
    /// Let every user of this machine who reaches the services use the cluster. Otherwise each
    /// process has a key, and only these processes can connect.
    #[arg(long)]
    pub(crate) open: bool,
    /// Send the content of files in plain text, which is faster and allows RDMA. Names stay
    /// encrypted.
    #[arg(long, conflicts_with = "open")]
    pub(crate) trusted_network: bool,
    /// How the mount transfers data to and from the storage nodes. An existing cluster keeps its
    /// choice unless this is given [default: tcp].
    #[arg(long, value_enum)]
    pub(crate) transport: Option<Transport>,
    /// The store for the namespace [default: chains].
    #[arg(long, value_enum)]
    pub(crate) kv: Option<KvBackend>,
    /// The cluster file of FoundationDB, for --kv fdb.
    #[arg(
        long,
        value_name = "FILE",
        env = "FDB_CLUSTER_FILE",
        default_value = "/etc/foundationdb/fdb.cluster"
    )]
    pub(crate) fdb_cluster_file: PathBuf,
    /// How many seconds to wait for the services.
    #[arg(long, value_name = "SECONDS", default_value_t = 30, value_parser = clap::value_parser!(u64).range(1..=3600))]
    pub(crate) timeout: u64,
}

/// How a client transfers data to and from servers.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Transport {
    /// Shared memory with servers on the same machine, RDMA with others if both
    /// sides have a card, or else TCP.
    #[default]
    Auto,
    /// RDMA with all servers that have a card, also on the same machine, TCP with others. Requires
    /// a card.
    Rdma,
    /// Shared memory with servers on the same machine, TCP with others.
    Shm,
    /// TCP with all servers.
    Tcp,
}

impl Transport {
    /// The value of `--transport`.
    pub(crate) fn word(self) -> &'static str {
        match self {
            Self::Auto => "auto",
            Self::Rdma => "rdma",
            Self::Shm => "shm",
            Self::Tcp => "tcp",
        }
    }

    /// The transports of the client's endpoint.
    ///
    /// # Errors
    /// Why this machine has no RDMA, if that was chosen.
    pub(crate) async fn transports(self, env: &Env) -> anyhow::Result<Transports> {
        Ok(match self {
            Self::Auto => Transports::automatic(),
            Self::Rdma => {
                let transports = Transports::rdma();
                if let Some(rdma) = &transports.rdma {
                    let found = rdma.addresses(env).await;
                    found.map_err(|reason| anyhow::anyhow!("--transport rdma: {reason}"))?;
                }
                transports
            }
            Self::Shm => Transports::shm(),
            Self::Tcp => Transports::tcp(),
        })
    }
}

/// The store for the namespace.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum KvBackend {
    /// The metadata server's own data directory, synced before each answer.
    Embedded,
    /// The chains, as in production. One metadata server serves, and others stand by.
    Chains,
    /// FoundationDB.
    Fdb,
}

/// The store of a benchmark.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum BenchStore {
    /// The embedded store, synced before each answer.
    Always,
    /// Chains with three replicas. Also measures a start of the server with an empty directory.
    Chains,
    /// FoundationDB.
    Fdb,
}

impl ServeArgs {
    /// The address for other machines of a server that listens at `listen`.
    pub(crate) fn advertised(&self, listen: &str) -> Result<String, Usage> {
        match &self.advertise[..] {
            [] => Ok(listen.to_owned()),
            entries => role::advertised_address(entries, listen).map_err(Usage),
        }
    }
}

fn parse_mgmtd_count(text: &str) -> Result<u32, String> {
    match text.parse() {
        Ok(count @ (1 | 3 | 5)) => Ok(count),
        _ => Err("managers decide by majority: use 1, 3 or 5".to_owned()),
    }
}
