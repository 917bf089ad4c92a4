//! Creates a new cluster: the task behind `penstock mgmtd --bootstrap`.
//!
//! 1. Every other manager in `members` must answer, and must not belong to a working cluster.
//! 2. This manager draws the id of the cluster and stores it. Then it sends the id to the others,
//!    which store it too.
//! 3. Only then the log begins, with all managers as members.
//!
//! There is no log before the last step, so no member can have lost one. After a crash,
//! `--bootstrap` can be repeated: it continues with the same id.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use common::{env::Env, shutdown::ShutdownSignal, sync::Mutex};
use types::{
    id::{ClusterId, NodeId},
    rpc::mgmtd::{EnlistManagerRequest, ManagersReply},
};

use crate::raft::{Peer, Peers, RaftMember, membership::Membership};

/// How long another manager may take to answer.
const ANSWER_TIME: Duration = Duration::from_secs(1);
/// The pause between two attempts.
const RETRY_AFTER: Duration = Duration::from_millis(100);

/// The task that creates a new cluster together with the other configured managers.
pub(crate) struct Bootstrap {
    pub(crate) env: Env,
    pub(crate) membership: Arc<Membership>,
    pub(crate) member: Arc<RaftMember>,
    pub(crate) peers: Arc<dyn Peers>,
    /// The addresses of all managers, with this one.
    pub(crate) members: BTreeMap<NodeId, String>,
    /// The id of the new cluster.
    pub(crate) cluster: ClusterId,
    pub(crate) obstacle: Obstacle,
}

/// Why the cluster does not exist yet. Shown by readiness.
pub(crate) type Obstacle = Arc<Mutex<Option<String>>>;

impl Bootstrap {
    /// Retries until the cluster exists or the process ends.
    pub(crate) async fn run(self, mut shutdown: ShutdownSignal) {
        while !shutdown.is_triggered() {
            let Err(reason) = self.attempt().await else {
                *self.obstacle.lock() = None;
                return;
            };
            let before = self.obstacle.lock().replace(reason.clone());
            if before.as_ref() != Some(&reason) {
                tracing::warn!(reason, "the cluster does not exist yet");
            }
            tokio::select! {
                () = self.env.sleep(RETRY_AFTER) => {}
                () = shutdown.wait() => {}
            }
        }
    }

    async fn attempt(&self) -> Result<(), String> {
        let cluster = self.cluster;
        let other = self.membership.cluster().is_some_and(|id| id != cluster);
        let initialized = self.member.is_initialized().await;
        if other || initialized.map_err(|error| error.to_string())? {
            return Ok(());
        }
        let mut others = Vec::new();
        for (id, address) in self
            .members
            .iter()
            .filter(|(id, _)| **id != self.member.id())
        {
            let peer = Peer {
                id: *id,
                address: address.clone(),
            };
            let until = self.env.now() + ANSWER_TIME;
            let reply = self.peers.managers(&peer, until).await;
            let reply = reply.map_err(|status| {
                format!(
                    "manager {id} does not answer at {address}. All managers in `members` must run to create a cluster ({status})"
                )
            })?;
            self.check_free(&peer, &reply)?;
            others.push((peer, reply.boot));
        }
        let joined = self.membership.join(cluster).await;
        joined.map_err(|error| error.to_string())?;
        for (peer, boot) in others {
            let request = EnlistManagerRequest {
                id: peer.id,
                boot,
                cluster,
            };
            let until = self.env.now() + ANSWER_TIME;
            let enlisted = self.peers.enlist(&peer, &request, until).await;
            enlisted.map_err(|status| format!("manager {} does not join: {status}", peer.id))?;
        }
        tracing::info!(%cluster, managers = self.members.len(), "creating a new cluster");
        let begun = self.member.initialize(&self.members).await;
        begun.map_err(|error| error.to_string())
    }

    /// Checks that another manager may become a member of the new cluster.
    fn check_free(&self, peer: &Peer, reply: &ManagersReply) -> Result<(), String> {
        let (id, own) = (peer.id, self.member.id());
        match reply.cluster {
            None if reply.members.is_empty() => Ok(()),
            None => Err(format!(
                "manager {id} at {} has a log but no file CLUSTER: stop it, and empty its data directory if its log is not needed",
                peer.address
            )),
            // An earlier attempt got this far.
            Some(other) if other == self.cluster && reply.members.is_empty() => Ok(()),
            Some(other) if reply.members.is_empty() => Err(format!(
                "manager {id} at {} has begun to create cluster {other}, which has no log. Only one manager may be started with \
                 `--bootstrap`: stop the others, empty their data directories and start them without it",
                peer.address
            )),
            Some(other) => Err(format!(
                "manager {id} at {} already belongs to cluster {other}, so no other cluster is created. If this manager is to belong to that \
                 one, start it without `--bootstrap`, and run `penstock admin manager remove {own}` and `penstock admin manager add {own} {}`",
                peer.address,
                self.members.get(&own).map_or("HOST:PORT", String::as_str)
            )),
        }
    }
}
