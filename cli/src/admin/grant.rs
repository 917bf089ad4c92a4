//! Turns the options of `penstock admin access` into the grant of a client (protocol AU8).

use anyhow::bail;
use clap::Args as ClapArgs;
use types::{
    access::Role,
    grant::{Account, Grant, Tree},
    id_set::IdSet,
};

use super::tree;
use crate::{cluster::Cluster, error::Usage};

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
    /// The groups that the client can act as [default: all except 0]. Required with --users,
    /// because groups give rights too.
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

/// The grant of a key with this role. `None` if it has no limits. A key that has a tree keeps it.
pub(super) async fn of(
    cluster: &Cluster,
    role: Role,
    args: &GrantArgs,
    tree_before: Option<Tree>,
) -> anyhow::Result<Option<Grant>> {
    if role != Role::Client {
        if *args != GrantArgs::default() {
            bail!(Usage(format!(
                "only clients have grants; remove these options for the role {}",
                role.word()
            )));
        }
        return Ok(None);
    }
    if args.users.is_some() && args.groups.is_none() {
        let text =
            "with --users, also give --groups: otherwise the client gets the rights of every group";
        bail!(Usage(text.to_owned()));
    }
    let tree = match &args.tree {
        Some(path) => Some(tree::named(cluster, path).await?),
        None => tree_before,
    };
    let usual = Grant::default();
    let (users, groups) = match (args.keep_root, args.user) {
        (true, _) => (IdSet::all(), IdSet::all()),
        (false, Some(_)) => (IdSet::default(), IdSet::default()),
        (false, None) => (usual.users, usual.groups),
    };
    let grant = Grant {
        users: args.users.clone().unwrap_or(users),
        groups: args.groups.clone().unwrap_or(groups),
        others: args.user.or(args.others).unwrap_or(usual.others),
        read_only: args.read_only,
        tree,
    };
    let is_limited = !args.keep_root || grant.read_only || grant.tree.is_some();
    Ok(is_limited.then_some(grant))
}

/// What a client may do, for people.
pub(super) fn describe(grant: Option<&Grant>) -> String {
    grant.map_or_else(|| "no limits".to_owned(), Grant::to_string)
}
