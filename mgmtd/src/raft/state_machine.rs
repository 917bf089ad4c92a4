//! Applies committed entries to the state of the cluster, and publishes each new state.
//!
//! The state is in memory. A snapshot of it is on stable storage before the log entries that it
//! covers are purged.

use std::{io, sync::Arc};

use common::sync::Mutex;
use futures::{Stream, TryStreamExt as _};
use openraft::{
    EntryPayload, OptionalSend, RaftSnapshotBuilder, StoredMembership,
    storage::{EntryResponder, RaftStateMachine},
    type_config::alias::StoredMembershipOf,
};
use tokio::sync::watch;
use types::codec;

use super::{
    Entry, LogId, Snapshot, TypeConfig,
    snapshot_store::{Meta, Saved, SnapshotStore},
};
use crate::{
    leader::history::{History, Step},
    state::{apply, cluster::Cluster, command::Outcome},
};

#[derive(Clone, Debug, Default)]
struct Applied {
    last: Option<LogId>,
    membership: StoredMembershipOf<TypeConfig>,
    cluster: Cluster,
}

/// The state of the cluster as openraft sees it, to which it applies the committed entries. Clones
/// share the same state; openraft uses them to build snapshots.
#[derive(Clone, Debug)]
pub(crate) struct StateMachine {
    applied: Arc<Mutex<Applied>>,
    snapshots: SnapshotStore,
    published: watch::Sender<Arc<Cluster>>,
    history: Arc<Mutex<History>>,
}

impl StateMachine {
    /// Loads the state from the newest snapshot.
    pub(crate) async fn open(snapshots: SnapshotStore) -> io::Result<Self> {
        let applied = match snapshots.load().await? {
            Some(saved) => restore(&saved.meta, &saved.state)?,
            None => Applied::default(),
        };
        let published = watch::Sender::new(Arc::new(applied.cluster.clone()));
        Ok(Self {
            applied: Arc::new(Mutex::new(applied)),
            snapshots,
            published,
            history: Arc::default(),
        })
    }

    /// Subscribes to the state.
    pub(crate) fn subscribe(&self) -> watch::Receiver<Arc<Cluster>> {
        self.published.subscribe()
    }

    /// Returns the history of the maps that were published here.
    pub(crate) fn history(&self) -> Arc<Mutex<History>> {
        self.history.clone()
    }

    fn publish(&self, cluster: &Cluster) {
        let old = self.published.borrow().routing.clone();
        if cluster.routing.version > old.version {
            // Added first, so that the history is there for every reader of the new map.
            let step = Step::between(&old, &cluster.routing);
            self.history.lock().add(step);
            self.published.send_replace(Arc::new(cluster.clone()));
        }
    }
}

fn restore(meta: &Meta, state: &[u8]) -> io::Result<Applied> {
    let damage =
        |what: String| io::Error::new(io::ErrorKind::InvalidData, format!("snapshot: {what}"));
    let cluster = codec::decode::<Cluster>(state).map_err(|error| damage(error.to_string()))?;
    cluster.check().map_err(|wrong| damage(wrong.join("; ")))?;
    Ok(Applied {
        last: meta.last_log_id,
        membership: meta.last_membership.clone(),
        cluster,
    })
}

/// Checks that a snapshot can be installed.
///
/// # Errors
/// Why it cannot be installed.
pub(super) fn check_snapshot(meta: &Meta, state: &[u8]) -> io::Result<()> {
    restore(meta, state).map(drop)
}

fn apply_entry(applied: &mut Applied, entry: Entry) -> Outcome {
    applied.last = Some(entry.log_id);
    match entry.payload {
        EntryPayload::Blank => {}
        EntryPayload::Membership(membership) => {
            applied.membership = StoredMembership::new(Some(entry.log_id), membership);
        }
        EntryPayload::Normal(command) => return apply::apply(&mut applied.cluster, &command),
    }
    Outcome::Done(applied.cluster.routing.version)
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotData = Vec<u8>;
    type SnapshotBuilder = Self;

    async fn applied_state(
        &mut self,
    ) -> io::Result<(Option<LogId>, StoredMembershipOf<TypeConfig>)> {
        let applied = self.applied.lock();
        Ok((applied.last, applied.membership.clone()))
    }

    async fn apply<S>(&mut self, entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<TypeConfig>>> + Unpin + OptionalSend,
    {
        let entries: Vec<_> = entries.try_collect().await?;
        let mut applied = self.applied.lock();
        let mut answers = Vec::new();
        for (entry, responder) in entries {
            let outcome = apply_entry(&mut applied, entry);
            answers.extend(responder.map(|responder| (responder, outcome)));
        }
        // A caller that gets an outcome must find its effect in the state.
        self.publish(&applied.cluster);
        for (responder, outcome) in answers {
            responder.send(outcome);
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Self::SnapshotBuilder {
        // The builder gets a copy of the state, so that entries which are applied later do not get
        // into the snapshot.
        let frozen = self.applied.lock().clone();
        Self {
            applied: Arc::new(Mutex::new(frozen)),
            ..self.clone()
        }
    }

    async fn install_snapshot(&mut self, meta: &Meta, state: Vec<u8>) -> io::Result<()> {
        let restored = restore(meta, &state)?;
        let saved = Saved {
            meta: meta.clone(),
            state,
        };
        self.snapshots.save(saved).await?;
        let mut applied = self.applied.lock();
        *applied = restored;
        self.publish(&applied.cluster);
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        let saved = self.snapshots.load().await?;
        Ok(saved.map(|saved| Snapshot {
            meta: saved.meta,
            snapshot: saved.state,
        }))
    }
}

impl RaftSnapshotBuilder<TypeConfig> for StateMachine {
    type SnapshotData = Vec<u8>;

    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        let (meta, state) = {
            let applied = self.applied.lock();
            let meta = Meta {
                last_log_id: applied.last,
                last_membership: applied.membership.clone(),
            };
            (meta, codec::encode(&applied.cluster))
        };
        let saved = Saved {
            meta: meta.clone(),
            state: state.clone(),
        };
        self.snapshots.save(saved).await?;
        Ok(Snapshot {
            meta,
            snapshot: state,
        })
    }
}
