//! The commands that say what is to happen to nodes and disks, and those that follow the resulting jobs.

use clap::{Args as ClapArgs, Subcommand};
use types::job::Scope;

use super::units::parse_time;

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
        /// Also require that all targets of their chains serve, so that no chain loses a second replica.
        #[arg(long)]
        complete: bool,
    },
    /// Announce that a storage node will be away, so that its replicas are not made elsewhere.
    #[command(after_help = "\
The command is refused if `penstock admin node ok-to-stop` says no. Stop the node afterwards.

Examples:
  penstock admin node maintenance 3 --for 2h
  penstock admin node maintenance 3 --end")]
    Maintenance {
        /// The node.
        node: u32,
        /// For how long, for example 30min or 2h.
        #[arg(long = "for", value_name = "TIME", value_parser = parse_time, required_unless_present = "end")]
        seconds: Option<u64>,
        /// End the maintenance now.
        #[arg(long, conflicts_with = "seconds")]
        end: bool,
    },
}

#[derive(Debug, Clone, Copy, ClapArgs)]
pub(crate) struct FollowArgs {
    /// Return at once, instead of showing the progress until the job has ended.
    #[arg(long)]
    pub(crate) no_wait: bool,
}

#[derive(Debug, Clone, Copy, ClapArgs)]
#[command(after_help = "\
The replicas move to other nodes, because a node has at most one replica of a chain. Only those of a
broken disk can be made on another disk of the same node.

Example:
  penstock admin disk drain 3/0")]
pub(crate) struct DiskDrainArgs {
    /// The node and its disk; see `penstock admin disk list`.
    #[arg(value_name = "NODE/DISK")]
    pub(crate) disk: Scope,
    #[command(flatten)]
    pub(crate) follow: FollowArgs,
}

#[derive(Debug, Clone, Copy, ClapArgs)]
#[command(after_help = "\
A rebalance gives each disk replicas by its size, puts the replicas of a chain into distinct racks, and
restores the preferred order of chains. The manager starts one by itself, 10 minutes after the last
node or disk has joined. `penstock admin job pause` prevents that.

Examples:
  penstock admin rebalance --dry-run
  penstock admin rebalance")]
pub(crate) struct RebalanceArgs {
    /// Only list the moves.
    #[arg(long)]
    pub(crate) dry_run: bool,
    #[command(flatten)]
    pub(crate) follow: FollowArgs,
}

#[derive(Debug, Clone, Copy, Subcommand)]
pub(crate) enum JobVerb {
    /// List the active jobs and the last ones that have ended, with what they wait for.
    List,
    /// Show the progress of a job until it has ended.
    Wait {
        /// The job.
        job: u64,
    },
    /// End a job. Copies that are not complete are given up, and a drained node or disk is used again.
    Cancel {
        /// The job.
        job: u64,
    },
    /// Begin no more moves. Those that have begun are completed.
    Pause {
        /// The job [default: all present and future jobs, also those that restore lost replicas].
        job: Option<u64>,
    },
    /// End a pause.
    Resume {
        /// The job [default: all jobs].
        job: Option<u64>,
    },
}
