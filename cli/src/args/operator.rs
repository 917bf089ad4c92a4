//! The commands that change a cluster: targets, chains, tables and managers.

use clap::{Args as ClapArgs, Subcommand};

#[derive(Debug, Subcommand)]
pub(crate) enum TargetVerb {
    /// List all targets.
    List,
    /// Add a target to a chain. This creates another replica, on a disk of a node that the chain does not use yet.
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
    /// DATA LOSS: make an unavailable chain continue with a target that may lack acknowledged writes.
    ForceLastServing(ForceArgs),
    /// List what forced changes of chains have given up.
    Losses,
}

#[derive(Debug, Clone, ClapArgs)]
#[command(after_help = "\
The targets of each chain are on different nodes, and in different racks if there are enough (tag
`rack=NAME` of a storage node). Each disk gets targets by its size.
New files use the new version of the table. Existing files keep their chains.

Example:
  penstock admin chain create --replicas 3")]
pub(crate) struct ChainCreateArgs {
    /// The number of chains [default: 12 targets for each disk, so that the cluster can double].
    #[arg(long, value_name = "N")]
    pub(crate) count: Option<u32>,
    /// The number of replicas in each chain.
    #[arg(long, value_name = "N")]
    pub(crate) replicas: u32,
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
failed, those that served last have every acknowledged write, and the chain waits for one of them.
Start their nodes first: then nothing is lost. Only if they will never return, choose the target
that lacks the least.

Without --accept-loss, the command changes nothing and reports what may be lost. Afterwards,
`penstock admin chain losses` lists what was given up. The record of the last updates can be lost as
well: if a client still retries one of them, it may be executed twice.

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

#[derive(Debug, Subcommand)]
pub(crate) enum ManagerVerb {
    /// List the members of the manager group.
    List,
    /// Add a running manager that waits to join the group.
    Add(ManagerAddArgs),
    /// Remove a manager from the group permanently.
    Remove(ManagerRemoveArgs),
}

#[derive(Debug, Clone, ClapArgs)]
#[command(after_help = "\
First start the new manager with `penstock mgmtd --config FILE`. Its configuration needs an unused
`node_id`, a `listen` address that the other managers can reach, and an empty `data` directory. Then
add it with this command. It copies the log and can vote when it has a complete copy. If a member
has lost its data directory, remove it first and then add it again.

Managers decide by majority: 3 managers tolerate the loss of one, 5 the loss of two. 2 and 4 are no
better than 1 and 3. To replace a manager, add the new one before you remove the old one. Before you
extend a single manager to a group of three, make sure that others can reach its `listen` address,
or the address for it in its own `members`.

Running processes learn about the new manager automatically. Add its address to `mgmtd` in the
configuration and cluster files, for processes that are started later.

Example:
  penstock admin manager add 204 host4:7400")]
pub(crate) struct ManagerAddArgs {
    /// The node id of the manager.
    pub(crate) id: u32,
    /// The address on which it listens.
    #[arg(value_name = "HOST:PORT")]
    pub(crate) address: String,
}

#[derive(Debug, Clone, ClapArgs)]
#[command(after_help = "\
The group continues with the remaining managers. Removing the leader causes a pause of one or two
seconds. The command is refused while another manager is away; with --force, a majority is enough. Stop
the removed process afterwards: it does not answer clients any more, and its /healthz reports this.
Remove its address from `mgmtd` in the configuration and cluster files.

Example:
  penstock admin manager remove 203")]
pub(crate) struct ManagerRemoveArgs {
    /// The node id of the manager; see `penstock admin manager list`.
    pub(crate) id: u32,
    /// Remove it although another manager is away. An attacker with the key of the removed manager can take over the cluster
    /// through that one, until it has reached the leader or was removed too.
    #[arg(long)]
    pub(crate) force: bool,
}
