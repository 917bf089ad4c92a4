//! Turns the options of `penstock admin access` into the grant of a client (protocol AU8).

use anyhow::bail;
use types::{
    access::Role,
    grant::{Grant, Tree},
    id_set::IdSet,
};

use super::tree;
use crate::{args::GrantArgs, cluster::Cluster, error::Usage};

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
