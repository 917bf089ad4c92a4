//! Reads and writes the directory of a member that does not run (protocol RM3).

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    path::Path,
};

use common::env::Env;
use openraft::{
    BasicNode, Membership, RaftLogReader as _, StoredMembership,
    storage::{RaftLogStorage as _, RaftStateMachine as _},
};
use types::{codec, id::NodeId};

use super::{
    Vote, entry_id,
    log_store::LogStore,
    snapshot_store::{Meta, Saved, SnapshotStore},
    state_machine::StateMachine,
};
use crate::state::cluster::Cluster;

/// The state after the entries that this member knows to be committed.
pub(crate) async fn read(env: &Env, dir: &Path) -> io::Result<Cluster> {
    let mut machine = StateMachine::open(SnapshotStore::open(env, dir).await?).await?;
    let mut log = LogStore::open(env, dir).await?;
    let (applied, _) = machine.applied_state().await?;
    let committed = log.read_committed().await?;
    let [first, end] = [applied, committed].map(|id| id.map_or(0, |id| id.index + 1));
    let entries = log.try_get_log_entries(first..end.max(first)).await?;
    if entries
        .first()
        .is_some_and(|entry| entry.log_id.index != first)
    {
        return Err(io::Error::other(
            "its snapshot is missing, or older than its log",
        ));
    }
    let entries = entries.into_iter().map(|entry| Ok((entry, None)));
    machine.apply(futures::stream::iter(entries)).await?;
    Ok(Cluster::clone(&machine.subscribe().borrow()))
}

/// Writes the snapshot and the log of a group that has this state, and only this member.
pub(crate) async fn write(
    env: &Env,
    dir: &Path,
    member: NodeId,
    address: &str,
    state: &Cluster,
) -> io::Result<()> {
    let id = u64::from(member.0);
    let last = entry_id(1, id, 1);
    let members = Membership::new(
        vec![BTreeSet::from([id])],
        BTreeMap::from([(id, BasicNode::new(address))]),
    )
    .map_err(io::Error::other)?;
    let meta = Meta {
        last_log_id: Some(last),
        last_membership: StoredMembership::new(Some(last), members),
    };
    let state = codec::encode(state);
    SnapshotStore::open(env, dir)
        .await?
        .save(Saved { meta, state })
        .await?;
    let mut log = LogStore::open(env, dir).await?;
    log.save_vote(&Vote::new(1, id)).await?;
    log.purge(last).await
}
