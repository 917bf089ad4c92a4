//! `penstock admin manager`: lists, adds and removes members of the manager group.

use std::time::Duration;

use serde::Serialize;
use types::{
    access::without_key,
    id::NodeId,
    rpc::mgmtd::{
        AddManager, AddManagerRequest, GetManagers, ManagersReply, RemoveManager,
        RemoveManagerRequest,
    },
};

use super::word;
use crate::{
    args::{ManagerAddArgs, ManagerRemoveArgs},
    cluster::Cluster,
    out,
};

/// A new manager copies the whole log before it can vote.
const CHANGE_LIMIT: Duration = Duration::from_secs(30);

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

/// Lists the members.
pub(super) async fn list(cluster: &Cluster, json: bool) -> anyhow::Result<()> {
    say(lines(cluster.ask::<GetManagers>(&()).await?), json)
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
pub(super) async fn add(
    cluster: &Cluster,
    args: &ManagerAddArgs,
    json: bool,
) -> anyhow::Result<()> {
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
pub(super) async fn remove(
    cluster: &Cluster,
    args: &ManagerRemoveArgs,
    json: bool,
) -> anyhow::Result<()> {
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
