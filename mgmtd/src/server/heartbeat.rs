//! The heartbeat of a manager. Each manager reports to the leader that it is alive, so that the map
//! contains the managers like every other node.

use std::{sync::Arc, time::Duration};

use common::env::{Env, Instant};
use role::{DataDisk, Reporter};
use tokio::sync::watch;
use types::{
    id::NodeId,
    rpc::mgmtd::{Heartbeat, HeartbeatReply},
    status::{Status, StatusCode},
    version::RoutingVersion,
};

use crate::{
    manager::Manager,
    raft::{Peer, Peers, RaftMember, Term},
};

/// The timeout of one heartbeat. When it is over, the next one is due.
const LIMIT: Duration = Duration::from_millis(500);

/// Reports that a manager is alive.
pub(crate) struct Heartbeats {
    pub(crate) env: Env,
    pub(crate) manager: Arc<Manager>,
    pub(crate) member: Arc<RaftMember>,
    pub(crate) peers: Arc<dyn Peers>,
    /// The term in which this manager leads.
    pub(crate) terms: watch::Receiver<Option<Term>>,
    pub(crate) disk: DataDisk,
    /// The heartbeats in a row that no leader has answered.
    pub(crate) failures: usize,
    /// The member that is asked while no leader reaches this one, for example after a move.
    pub(crate) guess: Option<NodeId>,
    /// Gets the version of the state that a leader has named first. From that version on, the state
    /// here is current.
    pub(crate) current_from: watch::Sender<Option<RoutingVersion>>,
}

impl Heartbeats {
    async fn ask(
        &self,
        heartbeat: &Heartbeat,
        deadline: Instant,
    ) -> Result<HeartbeatReply, Status> {
        match self
            .guess
            .filter(|_| !self.member.believes_to_lead())
            .or(self.member.last_leader())
        {
            Some(leader) if leader != self.member.id() => {
                let leader = self.peer(leader);
                self.peers.heartbeat(&leader, heartbeat, deadline).await
            }
            _ => self.manager.heartbeat(heartbeat, deadline).await,
        }
    }

    fn peer(&self, id: NodeId) -> Peer {
        let address = self.manager.address_of(id).unwrap_or_default();
        Peer { id, address }
    }
}

impl Reporter for Heartbeats {
    fn report(&mut self, heartbeat: &mut Heartbeat) {
        let map = self.manager.cluster().routing.clone();
        (heartbeat.routing_version, heartbeat.cluster) = (map.version, map.cluster);
        heartbeat.disks = self.disk.report();
        self.terms.mark_unchanged();
    }

    async fn send(&mut self, heartbeat: &Heartbeat, sent: Instant) -> Result<(), Status> {
        let answer = self.ask(heartbeat, sent + LIMIT).await;
        self.manager.note_heartbeat(answer.as_ref().map(|_| ()));
        if answer.as_ref().is_err_and(|status| {
            matches!(
                status.code,
                StatusCode::NotLeader | StatusCode::Unreachable | StatusCode::DeadlineExceeded
            )
        }) {
            self.failures += 1;
            let members = self.member.members().voters;
            let next = members.keys().nth(self.failures / 2 % members.len().max(1));
            self.guess = next
                .copied()
                .filter(|_| self.failures > 2 && self.failures.is_multiple_of(2));
        } else {
            self.failures = 0;
        }
        if let Ok(reply) = &answer
            && self.current_from.borrow().is_none()
        {
            self.current_from.send_replace(Some(reply.routing_version));
        }
        if let Err(status) = &answer {
            tracing::debug!(%status, "the leader has not accepted the heartbeat of this manager");
        }
        answer.map(drop)
    }

    async fn pause(&mut self, due: Instant) {
        tokio::select! {
            () = self.env.sleep_until(due) => {}
            // A manager that becomes the leader reports at once.
            Ok(()) = self.terms.changed() => {}
            // Until then every heartbeat is refused.
            () = self.manager.becomes_named() => {}
        }
    }
}
