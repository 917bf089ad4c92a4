//! `penstock admin manager`: lists, adds and removes members of the manager group.

use std::time::Duration;

use clap::{Args as ClapArgs, Subcommand};
use serde::Serialize;
use types::{
    access::without_key,
    id::NodeId,
    rpc::mgmtd::{
        AddManager, AddManagerRequest, ManagersReply, RemoveManager, RemoveManagerRequest,
    },
};

use super::word;
use crate::{cluster::Cluster, out};

/// A new manager copies the whole log before it can vote.
const CHANGE_LIMIT: Duration = Duration::from_secs(30);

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
`penstock admin access invite mgmtd` is easier: a manager that uses an invitation is added by itself.
This command is for open clusters, and for a member that has lost its data directory.

First start the manager. Its configuration needs an unused `node_id`, a `listen` address that the other
managers can reach, and an empty `data` directory. Then add it with this command. It copies the log
and can vote when it has a complete copy. If it was a member before, remove it first.

Managers decide by majority: 3 managers tolerate the loss of one, 5 the loss of two. 2 and 4 are no
better than 1 and 3. To replace a manager, add the new one before you remove the old one. Before you
extend a single manager to a group of three, make sure that others can reach its `listen` address,
or the address for it in its own `members`.

In a protected cluster, the address ends with the key that the manager logs when it starts:
HOST:PORT#KEY. In an open cluster, add the address to `mgmtd` in the files of all processes.

Example:
  penstock admin manager add 4 'host4:7400#9f2c4e1a7b3d5f6089a1c3e5079b2d4f6a8c0e1f3a5b7c9d0e2f4a6b8c1d3e5f'")]
pub(crate) struct ManagerAddArgs {
    /// The node id of the manager.
    pub(crate) id: u32,
    /// The address on which it listens.
    #[arg(value_name = "HOST:PORT[#KEY]")]
    pub(crate) address: String,
}

#[derive(Debug, Clone, ClapArgs)]
#[command(after_help = "\
The group continues with the remaining managers. Removing the leader causes a pause of one or two
seconds. The command is refused while another manager is away; with --force, a majority is enough. Stop
the removed process afterwards: it does not answer clients any more, and its /healthz reports this.

Example:
  penstock admin manager remove 203")]
pub(crate) struct ManagerRemoveArgs {
    /// The node id of the manager; see `penstock admin manager list`.
    pub(crate) id: u32,
    /// Remove it although another manager is away. An attacker with the key of the removed manager
    /// can take over the cluster through that one, until it has reached the leader or was removed
    /// too.
    #[arg(long)]
    pub(crate) force: bool,
}

/// The role of a member in the group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
enum Part {
    Leader,
    Follower,
    /// Copies the log, but cannot vote yet.
    Learner,
}

/// One manager. The JSON form is a stable interface.
#[derive(Debug, PartialEq, Eq, Serialize)]
struct ManagerLine {
    id: NodeId,
    address: String,
    part: Part,
}

/// Runs one verb.
pub(super) async fn run(cluster: &Cluster, verb: &ManagerVerb, json: bool) -> anyhow::Result<()> {
    match verb {
        ManagerVerb::List => list(cluster, json).await,
        ManagerVerb::Add(args) => add(cluster, args, json).await,
        ManagerVerb::Remove(args) => remove(cluster, args, json).await,
    }
}

/// Lists the members.
async fn list(cluster: &Cluster, json: bool) -> anyhow::Result<()> {
    say(lines(cluster.managers().await?), json)
}

fn lines(group: ManagersReply) -> Vec<ManagerLine> {
    let leader = group.leader;
    let voters = group.members.into_iter().map(|(id, address)| {
        let part = if Some(id) == leader {
            Part::Leader
        } else {
            Part::Follower
        };
        ManagerLine { id, address, part }
    });
    let learners = group.learners.into_iter().map(|(id, address)| ManagerLine {
        id,
        address,
        part: Part::Learner,
    });
    voters.chain(learners).collect()
}

fn say(lines: Vec<ManagerLine>, json: bool) -> anyhow::Result<()> {
    if json {
        return out::json(&lines);
    }
    let rows = lines.into_iter().map(|line| {
        let part = word(&line.part);
        vec![
            line.id.to_string(),
            without_key(&line.address).to_owned(),
            part,
        ]
    });
    out::table(&["ID", "ADDRESS", "PART"], rows.collect());
    Ok(())
}

/// Adds a manager and lists the resulting group.
async fn add(cluster: &Cluster, args: &ManagerAddArgs, json: bool) -> anyhow::Result<()> {
    let request = AddManagerRequest {
        id: NodeId(args.id),
        address: args.address.clone(),
    };
    if !json {
        out::say(&format!(
            "manager {} is copying the log; this may take up to {} s",
            request.id,
            CHANGE_LIMIT.as_secs()
        ));
    }
    cluster.change::<AddManager>(&request, CHANGE_LIMIT).await?;
    list(cluster, json).await
}

/// Removes a manager and lists the resulting group.
async fn remove(cluster: &Cluster, args: &ManagerRemoveArgs, json: bool) -> anyhow::Result<()> {
    let request = RemoveManagerRequest {
        id: NodeId(args.id),
        force: args.force,
    };
    let reply = cluster
        .change::<RemoveManager>(&request, CHANGE_LIMIT)
        .await?;
    if let Some(behind) = reply.unconfirmed.first() {
        let warning = format!(
            "manager {} was removed, but manager {behind} has not confirmed it, and accepts its key until it reaches the leader. \
             If that key was stolen, remove manager {behind} too, and empty its data directory",
            args.id
        );
        anyhow::ensure!(args.force, warning);
        out::warn(&warning);
    }
    list(cluster, json).await
}

#[cfg(test)]
mod tests {
    use types::id::BootId;

    use super::*;

    #[test]
    fn the_json_form_is_stable() {
        let lines = lines(ManagersReply {
            leader: Some(NodeId(202)),
            members: vec![
                (NodeId(201), "a:1".to_owned()),
                (NodeId(202), "b:1".to_owned()),
            ],
            learners: vec![(NodeId(204), "d:1".to_owned())],
            cluster: None,
            boot: BootId(0),
        });
        let json = serde_json::to_string(&lines).unwrap();
        assert_eq!(
            json,
            r#"[{"id":201,"address":"a:1","part":"follower"},{"id":202,"address":"b:1","part":"leader"},{"id":204,"address":"d:1","part":"learner"}]"#
        );
    }
}
