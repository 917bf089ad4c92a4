//! The commands that decide who may use a cluster.

use std::path::PathBuf;

use clap::{Args as ClapArgs, Subcommand};
use types::access::{Encryption, Role};

use super::grant::{AccessChangeArgs, GrantArgs};

#[derive(Debug, Subcommand)]
pub(crate) enum AccessVerb {
    /// List the processes and people that may connect.
    List,
    /// Print the command with which a new server or mount joins the cluster.
    Invite(AccessInviteArgs),
    /// Make a key for a mount or a person, and write the cluster file that contains it.
    Create(AccessCreateArgs),
    /// Replace the grant of a client. Returns when no server uses the old one any more.
    Change(AccessChangeArgs),
    /// Make a key for an operator who has lost the only one. This needs the files of a manager.
    Recover(AccessRecoverArgs),
    /// Remove a process or person. Returns when no server accepts its key any more.
    Remove {
        /// The name; see `penstock admin access list`.
        name: String,
    },
    /// Let a storage node, metadata server or mover replace its key. It is not restarted.
    Renew {
        /// The name; see `penstock admin access list`.
        name: String,
    },
    /// Choose what is encrypted between the machines. No process has to be restarted.
    Encrypt {
        /// `names`: everything except the content of files. `all`: the content as well; RDMA is not used then.
        what: Encryption,
    },
    /// Let the servers of an open cluster make keys, and write the cluster file of its first admin. The cluster stays
    /// open until `require`.
    Start {
        /// The new cluster file. If the command was interrupted, name the same file again.
        file: PathBuf,
    },
    /// Accept only the keys on the list from now on. This is refused while a process has no key.
    Require {
        /// Shut out the clients and the failed storage nodes that have no key.
        #[arg(long)]
        force: bool,
    },
    /// Let everyone who reaches the servers use the cluster without a key, and do everything. The keys are kept.
    Open,
}

#[derive(Debug, Clone, ClapArgs)]
#[command(after_help = "\
Run the printed command on the new machine. It works once, within an hour. The machine makes a key of
its own, which never leaves it.

Examples:
  penstock admin access invite storage
  penstock admin access invite storage --name rack3-node7
  penstock admin access invite client --name gpu-7 --read-only")]
pub(crate) struct AccessInviteArgs {
    /// What the machine will be: storage, meta, mover, or client for a mount.
    pub(crate) role: Role,
    /// The name in the list. A client needs one [default: the role and the node id].
    #[arg(long)]
    pub(crate) name: Option<String>,
    /// The node id, for a server that returns with its data but has lost its key. First remove its old entry
    /// [default: an unused one].
    #[arg(long, value_name = "ID")]
    pub(crate) node: Option<u32>,
    #[command(flatten)]
    pub(crate) grant: GrantArgs,
}

#[derive(Debug, Clone, ClapArgs)]
#[command(after_help = "\
WARNING: everyone who can read FILE can use the cluster like its owner. Copy it over a channel that you trust,
and remove it from the list when a machine is lost or given away.

Examples:
  penstock admin access create gpu-7 gpu-7.toml        a key for a mount: penstock mount DIR --cluster gpu-7.toml
  penstock admin access create job job.toml --user 1000:1000 --tree /vision
  penstock admin access create ada ada.toml --role admin")]
pub(crate) struct AccessCreateArgs {
    /// The name in the list.
    pub(crate) name: String,
    /// The new cluster file. Only its owner can read it.
    pub(crate) file: PathBuf,
    /// client: use files; viewer: see the state of the cluster; admin: everything.
    #[arg(long, default_value = "client")]
    pub(crate) role: Role,
    #[command(flatten)]
    pub(crate) grant: GrantArgs,
}

#[derive(Debug, Clone, ClapArgs)]
#[command(after_help = "\
Run this on the machine of a manager, as the user of that process. A majority of the managers must be running.

Example:
  penstock admin access recover /var/lib/penstock/mgmtd admin.toml")]
pub(crate) struct AccessRecoverArgs {
    /// The directory of the manager, or its configuration file.
    pub(crate) dir: PathBuf,
    /// The new cluster file. Only its owner can read it.
    pub(crate) file: PathBuf,
    /// The name in the list [default: `admin-` and the beginning of the key].
    #[arg(long)]
    pub(crate) name: Option<String>,
}
