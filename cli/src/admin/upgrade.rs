//! `penstock admin upgrade`: says which server to upgrade next, and ends an upgrade
//! (protocol OP20 to OP22).
//!
//! Each server is asked for its release directly, because the managers may still have the old one.

use std::{collections::BTreeMap, time::Duration};

use anyhow::bail;
use clap::{Args as ClapArgs, Subcommand};
use futures::{StreamExt as _, stream};
use serde::Serialize;
use types::{
    access::{Encryption, host_of},
    id::NodeId,
    node::{Node, NodeKind, NodeStatus},
    release::{CLOSED_BY_DEFAULT, RELEASE},
    routing::RoutingInfo,
    rpc::{
        access::PrincipalList,
        mgmtd::{FinishUpgrade, GetLevel},
    },
    target::PublicState,
};

use super::policy;
use crate::{cluster::Cluster, error::Usage, out};

/// How many servers are asked at a time.
const PARALLEL: usize = 64;
/// The pause between two looks at the cluster.
const POLL: Duration = Duration::from_millis(250);

#[derive(Debug, Clone, Copy, Subcommand)]
#[command(after_help = "\
Install the new release on this machine first: these commands upgrade to the release of this program.
Until `upgrade finish`, each server can go back to the previous release.

Example, in bash:
  while read -r node role host < <(penstock admin upgrade next --wait); do
    ssh $host \"apt install -y /tmp/penstock.deb && systemctl restart penstock@$role\" || break
  done
  penstock admin upgrade finish

Mounts come last: `penstock mount --replace DIR` upgrades one while programs use it.")]
pub(crate) enum UpgradeVerb {
    /// List the release of each server.
    List,
    /// Print the id, role and host of a server that can be restarted with the new release now.
    /// Prints nothing if none is left.
    Next {
        /// Wait until there is one, instead of failing.
        #[arg(long)]
        wait: bool,
    },
    /// Let the cluster use what the new release has added. Servers cannot go back afterwards.
    Finish(FinishArgs),
}

#[derive(Debug, Clone, Copy, Default, ClapArgs)]
#[command(after_help = "\
A cluster of release 0.3.0 needs --encrypt or --trusted-network, unless it encrypts everything already.
An open one needs --open, and only that if it has no keys.")]
pub(crate) struct FinishArgs {
    /// Encrypt everything from now on, like a new cluster. RDMA is not used then.
    #[arg(long, conflicts_with = "trusted_network")]
    encrypt: bool,
    /// Continue to send the content of files in plain text, and to use RDMA.
    #[arg(long)]
    trusted_network: bool,
    /// Confirm that the cluster stays open: everyone who reaches a server can read, change and
    /// remove everything.
    #[arg(long)]
    open: bool,
}

impl FinishArgs {
    /// What the cluster is to encrypt from now on; `None` if that stays as it is.
    ///
    /// # Errors
    /// When a cluster with this level still has a default of release 0.3.0, and no flag confirms
    /// or replaces it (protocol AU25).
    fn choice(self, list: &PrincipalList, level: u16) -> Result<Option<Encryption>, Usage> {
        let (is_old, has_keys) = (level < CLOSED_BY_DEFAULT, !list.principals.is_empty());
        let refuse = |text: &str| Err(Usage(text.to_owned()));
        match (self.encrypt, self.trusted_network) {
            _ if is_old && !self.open && policy::is_open(list) => refuse(
                "this cluster is open: everyone who reaches a server can do everything; confirm that with --open, or protect it first \
                 (`penstock admin access start --help`)",
            ),
            _ if self.open && !policy::is_open(list) => {
                refuse("this cluster is protected, and stays so; omit --open")
            }
            (true, _) => Ok(Some(Encryption::All)),
            (_, true) => Ok(has_keys.then_some(Encryption::Names)),
            _ if is_old && has_keys && list.policy.encryption == Encryption::Names => refuse(
                "this cluster sends the content of files in plain text; add --encrypt, which ends the use of RDMA, or \
                 --trusted-network to continue as before",
            ),
            _ => Ok(None),
        }
    }
}

/// The release of each server that has answered.
type Releases = BTreeMap<NodeId, String>;

/// One server. The JSON form is a stable interface.
#[derive(Debug, Serialize)]
struct ServerLine<'a> {
    id: NodeId,
    kind: NodeKind,
    host: &'a str,
    release: Option<&'a str>,
}

impl<'a> ServerLine<'a> {
    fn new(node: &'a Node, releases: &'a Releases) -> Self {
        let host = node
            .addresses
            .first()
            .map_or("", |address| host_of(address));
        Self {
            id: node.id,
            kind: node.kind,
            host: host.trim_matches(['[', ']']),
            release: releases.get(&node.id).map(String::as_str),
        }
    }
}

/// Runs one verb.
pub(super) async fn run(cluster: &Cluster, verb: UpgradeVerb, json: bool) -> anyhow::Result<()> {
    match verb {
        UpgradeVerb::List => list(cluster, json).await,
        UpgradeVerb::Next { wait } => next(cluster, wait, json).await,
        UpgradeVerb::Finish(args) => finish(cluster, args, json).await,
    }
}

async fn survey(cluster: &Cluster) -> anyhow::Result<(RoutingInfo, Releases)> {
    let nodes = cluster.routing().await?.nodes.into_values();
    let asked = stream::iter(nodes)
        .map(|node| async move { Some((node.id, cluster.release_of(&node).await.ok()?)) });
    let answers: Vec<_> = asked.buffer_unordered(PARALLEL).collect().await;
    // A map from before the answers may not show yet that a server was restarted.
    Ok((
        cluster.routing().await?,
        answers.into_iter().flatten().collect(),
    ))
}

async fn list(cluster: &Cluster, json: bool) -> anyhow::Result<()> {
    let (routing, releases) = survey(cluster).await?;
    let lines = routing
        .nodes
        .values()
        .map(|node| ServerLine::new(node, &releases));
    if json {
        return out::json(&lines.collect::<Vec<_>>());
    }
    let rows = lines.map(|it| {
        let release = it.release.unwrap_or("does not answer").escape_debug();
        vec![
            it.id.to_string(),
            it.kind.word().to_owned(),
            it.host.to_owned(),
            release.to_string(),
        ]
    });
    out::table(&["ID", "KIND", "HOST", "RELEASE"], rows.collect());
    Ok(())
}

async fn next(cluster: &Cluster, waits: bool, json: bool) -> anyhow::Result<()> {
    let mut shown = String::new();
    loop {
        let reason = match survey(cluster).await {
            Ok((routing, releases)) => match choose(&routing, &releases) {
                Ok(node) => {
                    return print_next(node.map(|node| ServerLine::new(node, &releases)), json);
                }
                Err(reason) => reason,
            },
            // The only manager may just be starting.
            Err(error) => format!("{error:#}"),
        };
        if !waits {
            bail!("no server can be upgraded now: {reason}");
        }
        if reason != shown {
            out::progress(&format!("waiting: {reason}"));
            shown = reason;
        }
        cluster.pause(POLL).await;
    }
}

fn print_next(next: Option<ServerLine<'_>>, json: bool) -> anyhow::Result<()> {
    match next {
        _ if json => return out::json(&next),
        // A script passes the host to ssh, and a stolen server can announce any text as its
        // address.
        Some(it)
            if it.host.starts_with('-')
                || !it
                    .host
                    .chars()
                    .all(|c| c.is_ascii_alphanumeric() || ".:-_".contains(c)) =>
        {
            bail!("node {} announces {:?}, which is no host", it.id, it.host)
        }
        Some(it) => out::say(&format!("{} {} {}", it.id, it.kind.word(), it.host)),
        None => out::progress(&format!(
            "all servers have release {RELEASE}; `penstock admin upgrade finish` ends the upgrade"
        )),
    }
    Ok(())
}

/// The server to upgrade next; `None` if all have this release.
///
/// # Errors
/// Why none can be restarted now.
fn choose<'a>(routing: &'a RoutingInfo, releases: &Releases) -> Result<Option<&'a Node>, String> {
    let is_away =
        |node: &&Node| node.status != NodeStatus::Alive || !releases.contains_key(&node.id);
    let away = |node: &Node| {
        format!(
            "{} node {} is away; start it, or remove it",
            node.kind.word(),
            node.id
        )
    };
    // A storage node that has failed holds up only the nodes with which it shares a chain.
    let mut blocking = routing.nodes.values().filter(is_away);
    if let Some(node) =
        blocking.find(|node| (node.kind, node.status) != (NodeKind::Storage, NodeStatus::Failed))
    {
        return Err(away(node));
    }
    let mut obstacle = None;
    for kind in NodeKind::ALL {
        let is_old = |node: &&Node| {
            node.kind == kind
                && releases
                    .get(&node.id)
                    .is_some_and(|release| release != RELEASE)
        };
        for node in routing.nodes.values().filter(is_old) {
            match check_chains(routing, node.id) {
                Ok(()) => return Ok(Some(node)),
                Err(reason) => obstacle = obstacle.or(Some(reason)),
            }
        }
    }
    obstacle
        .or_else(|| routing.nodes.values().find(is_away).map(away))
        .map_or(Ok(None), Err)
}

/// Checks that all other targets in the chains and groups of a node serve.
fn check_chains(routing: &RoutingInfo, node: NodeId) -> Result<(), String> {
    for own in routing
        .targets
        .values()
        .filter(|target| target.node == node)
    {
        let mut members = routing
            .chains
            .get(&own.chain)
            .into_iter()
            .flat_map(|chain| &chain.targets);
        if let Some(other) = members.find(|it| it.id != own.id && it.state != PublicState::Serving)
        {
            return Err(format!(
                "target {} of chain {} does not serve",
                other.id, own.chain
            ));
        }
    }
    types::stopping::check_groups(routing, &[node], &[], true).map(drop)
}

async fn finish(cluster: &Cluster, args: FinishArgs, json: bool) -> anyhow::Result<()> {
    let (_, releases) = survey(cluster).await?;
    if let Some((id, release)) = releases.iter().find(|(_, release)| *release != RELEASE) {
        bail!(
            "node {id} has release {}, and this program has {RELEASE}; see `penstock admin upgrade --help`",
            release.escape_debug()
        );
    }
    let level = cluster.ask::<GetLevel>(&()).await?;
    if let Some(what) = args.choice(&policy::listed(cluster).await?, level)? {
        policy::set_encryption(cluster, what, json).await?;
    }
    cluster.ask::<FinishUpgrade>(&()).await?;
    if json {
        return out::json(&());
    }
    out::say(&format!(
        "the upgrade to {RELEASE} is finished. Servers cannot go back to an older release any more"
    ));
    Ok(())
}

#[cfg(test)]
mod tests {
    use types::{
        chain::{Chain, ChainTarget},
        extension::Extensions,
        id::{ChainId, DiskIndex, TargetId},
        rare::Rare,
        target::Target,
        version::ChainVersion,
    };

    use super::*;

    /// Storage nodes 1 to 4, a metadata server and a manager, all with an old release. Nodes 1 and
    /// 2 share a chain.
    fn old_cluster() -> (RoutingInfo, Releases) {
        let (mut routing, chain) = (RoutingInfo::default(), ChainId(1));
        for (id, kind) in (1..).map(NodeId).zip(
            [
                [NodeKind::Storage; 4].as_slice(),
                &[NodeKind::Meta, NodeKind::Mgmtd],
            ]
            .concat(),
        ) {
            let (addresses, tags, status) = (Vec::new(), Vec::new(), NodeStatus::Alive);
            routing.nodes.insert(
                id,
                Node {
                    id,
                    kind,
                    addresses,
                    tags,
                    status,
                    holder: None,
                    extensions: Extensions::NONE,
                },
            );
        }
        let targets = [1, 2].map(|node| {
            let id = TargetId(node.into());
            routing.targets.insert(
                id,
                Target {
                    id,
                    node: NodeId(node),
                    disk: DiskIndex(0),
                    chain,
                    opened_on: None,
                },
            );
            ChainTarget {
                id,
                state: PublicState::Serving,
            }
        });
        let (version, targets, preferred) = (ChainVersion(1), targets.into(), Vec::new());
        routing.chains.insert(
            chain,
            Chain {
                id: chain,
                version,
                targets,
                preferred,
                rare: Rare::NONE,
            },
        );
        let releases = routing
            .nodes
            .keys()
            .map(|id| (*id, "old".to_owned()))
            .collect();
        (routing, releases)
    }

    fn upgrade_all(routing: &RoutingInfo, releases: &mut Releases) -> Vec<u32> {
        let next = || {
            let id = choose(routing, releases).ok()??.id;
            releases.insert(id, RELEASE.to_owned());
            Some(id.0)
        };
        std::iter::from_fn(next).collect()
    }

    fn list_with(encryption: Encryption) -> PrincipalList {
        let admin = types::access::Principal {
            name: "admin".to_owned(),
            role: types::access::Role::Admin,
            node: None,
            invited: false,
        };
        let mut list = PrincipalList::default();
        list.principals
            .insert(types::access::PublicKey([1; 32]), admin);
        list.policy.encryption = encryption;
        list
    }

    /// Checks protocol AU25.
    #[test]
    fn only_an_old_cluster_with_plain_content_needs_a_choice() {
        let (plain, none) = (list_with(Encryption::Names), FinishArgs::default());
        assert!(none.choice(&plain, 1).unwrap_err().0.contains("--encrypt"));
        assert_eq!(none.choice(&plain, 2).unwrap(), None);
        assert_eq!(none.choice(&list_with(Encryption::All), 1).unwrap(), None);
        let encrypt = FinishArgs {
            encrypt: true,
            ..none
        };
        assert_eq!(encrypt.choice(&plain, 1).unwrap(), Some(Encryption::All));
        let trust = FinishArgs {
            trusted_network: true,
            ..none
        };
        assert_eq!(trust.choice(&plain, 1).unwrap(), Some(Encryption::Names));
    }

    /// Checks protocol AU26.
    #[test]
    fn an_old_open_cluster_needs_a_confirmation() {
        let none = FinishArgs::default();
        let open = FinishArgs { open: true, ..none };
        let mut with_keys = list_with(Encryption::All);
        assert!(open.choice(&with_keys, 1).unwrap_err().0.contains("omit"));
        with_keys.policy.admission = types::access::Admission::Everyone;
        for list in [PrincipalList::default(), with_keys] {
            assert!(none.choice(&list, 1).unwrap_err().0.contains("--open"));
            assert_eq!(open.choice(&list, 1).unwrap(), None);
            assert_eq!(none.choice(&list, 2).unwrap(), None);
        }
    }

    /// Checks protocol OP20 and OP22.
    #[test]
    fn managers_come_first_and_a_dead_node_holds_up_only_its_neighbours() {
        let (mut routing, mut releases) = old_cluster();
        assert_eq!(
            upgrade_all(&routing, &mut releases.clone()),
            [6, 5, 1, 2, 3, 4]
        );
        releases.remove(&NodeId(2));
        assert!(
            choose(&routing, &releases)
                .unwrap_err()
                .contains("node 2 is away")
        );
        routing.nodes.get_mut(&NodeId(2)).unwrap().status = NodeStatus::Failed;
        routing.chains.get_mut(&ChainId(1)).unwrap().targets[1].state = PublicState::Offline;
        assert_eq!(upgrade_all(&routing, &mut releases), [6, 5, 3, 4]);
        assert!(
            choose(&routing, &releases)
                .unwrap_err()
                .contains("does not serve")
        );
    }
}
