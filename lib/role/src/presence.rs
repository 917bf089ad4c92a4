//! The heartbeats of a server that needs no lease: a metadata server, for which the store decides
//! what several servers may do at the same time, or a mover. They put it on the map, where clients
//! find it.

use std::time::Duration;

use common::{
    env::{Env, Instant},
    http::Readiness,
};
use discovery::{MgmtdClient, RoutingCache};
use types::{
    rpc::mgmtd::{Heartbeat, SendHeartbeat},
    status::{Status, StatusCode},
    version::HeartbeatNumber,
};

use crate::{data_disk::DataDisk, heartbeat::Reporter};

/// The timeout of one heartbeat. When it is over, the next one is due anyway.
const LIMIT: Duration = Duration::from_secs(2);
/// How long one manager may take to answer.
const ATTEMPT: Duration = Duration::from_millis(500);

/// Reports that a server is alive.
#[derive(Debug)]
pub struct Presence {
    /// The clock.
    pub env: Env,
    /// Requests to the managers.
    pub mgmtd: MgmtdClient,
    /// The cluster's map.
    pub routing: RoutingCache,
    /// Says whether the managers answer.
    pub readiness: Readiness,
    /// The disk of the server's own data, if it has any.
    pub disk: DataDisk,
    /// The last heartbeat that was answered; `None` at first.
    pub answered: Option<HeartbeatNumber>,
}

impl Reporter for Presence {
    fn report(&mut self, heartbeat: &mut Heartbeat) {
        let map = self.routing.current();
        (heartbeat.routing_version, heartbeat.cluster) = (map.version, map.cluster);
        heartbeat.disks = self.disk.report();
        // While the map names no holder, a leader needs this to tell a replaced process from a new
        // one (protocol M13).
        let is_unclaimed = map
            .nodes
            .get(&heartbeat.node)
            .is_some_and(|it| it.holder.is_none());
        heartbeat.changes_since = self.answered.filter(|_| is_unclaimed);
    }

    async fn send(&mut self, heartbeat: &Heartbeat, sent: Instant) -> Result<(), Status> {
        let limit = sent + LIMIT;
        let call = self
            .mgmtd
            .call_within::<SendHeartbeat>(heartbeat, limit, ATTEMPT);
        let answer = call.await.map(|reply| self.mgmtd.learn_from(&reply));
        self.answered = match answer.as_ref().map_err(|status| status.code) {
            Ok(()) => Some(heartbeat.number),
            // This leader does not know that heartbeat.
            Err(StatusCode::Conflict) if self.answered.is_some() => {
                self.answered = None;
                return answer;
            }
            Err(_) => self.answered,
        };
        match &answer {
            Ok(()) if self.routing.current().version.0 == 0 => {
                let reason = "there is no routing map yet";
                self.readiness.not_ready("mgmtd", reason);
            }
            Ok(()) => self.readiness.ready("mgmtd"),
            Err(status) => {
                let reason = format!("the manager does not answer: {}", status.message);
                self.readiness.not_ready("mgmtd", reason);
            }
        }
        answer
    }

    async fn pause(&mut self, due: Instant) {
        self.env.sleep_until(due).await;
    }
}
