//! The limits of the keys of clients, and the trees to which they can be limited.

use clap::{Args as ClapArgs, Subcommand};
use types::{grant::Account, id_set::IdSet};

/// What the key of a client allows. Without any option: all files, as any user except root.
#[derive(Debug, Clone, Default, PartialEq, Eq, ClapArgs)]
#[command(next_help_heading = "The grant of a client")]
pub(crate) struct GrantArgs {
    /// Let root on the client act as root. Without this, root has the rights of --others.
    #[arg(long, conflicts_with = "user")]
    pub(crate) keep_root: bool,
    /// Allow no changes.
    #[arg(long)]
    pub(crate) read_only: bool,
    /// Show only this tree, as the root of the file system. See `penstock admin tree create`.
    #[arg(long, value_name = "PATH")]
    pub(crate) tree: Option<String>,
    /// The users that the client can act as, for example 1000-1999,2500 [default: all except root].
    #[arg(long, value_name = "IDS", conflicts_with_all = ["user", "keep_root"])]
    pub(crate) users: Option<IdSet>,
    /// The groups that the client can act as [default: all except 0]. Required with --users, because groups give rights too.
    #[arg(long, value_name = "IDS", conflicts_with = "keep_root")]
    pub(crate) groups: Option<IdSet>,
    /// The user and group that replace all others [default: 65534:65534].
    #[arg(long, value_name = "UID:GID", conflicts_with_all = ["user", "keep_root"])]
    pub(crate) others: Option<Account>,
    /// Always act as this user and group. For programs that use the library without a mount.
    #[arg(long, value_name = "UID:GID")]
    pub(crate) user: Option<Account>,
}

#[derive(Debug, Clone, ClapArgs)]
#[command(after_help = "\
WARNING: what the client has written and not synced is lost if the new grant does not allow it.

The options replace the whole grant, except its tree: that never changes. The new grant applies at once.
The client keeps its locks.

Examples:
  penstock admin access change gpu-7 --read-only
  penstock admin access change gpu-7 --keep-root       root acts as root")]
pub(crate) struct AccessChangeArgs {
    /// The name of the client; see `penstock admin access list`.
    pub(crate) name: String,
    #[command(flatten)]
    pub(crate) grant: GrantArgs,
}

#[derive(Debug, Subcommand)]
pub(crate) enum TreeVerb {
    /// Make a new or empty directory the top of a tree.
    Create(TreeCreateArgs),
}

#[derive(Debug, Clone, ClapArgs)]
#[command(after_help = "\
A key that is limited to a tree sees it as the root, and can reach nothing else. Files cannot be renamed or
linked into another tree; `mv` copies them.

Example:
  penstock admin tree create /vision --owner 1000:1000
  penstock admin access invite client --name gpu-7 --tree /vision")]
pub(crate) struct TreeCreateArgs {
    /// The directory, from the root of the file system.
    pub(crate) path: String,
    /// The user and group that the directory will belong to [default: unchanged, or root for a new one].
    #[arg(long, value_name = "UID:GID")]
    pub(crate) owner: Option<Account>,
}
