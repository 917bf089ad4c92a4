//! Tells the managers about servers that are alive, but that this client cannot reach
//! (protocol OP24). No other process notices that.

use std::{collections::BTreeSet, time::Duration};

use common::{collect::CollectTree as _, env::Env};
use discovery::{MgmtdClient, RoutingCache};
use futures::future::join_all;
use net::{Endpoint, probe};
use types::{
    id::{ClientId, NodeId},
    node::NodeStatus,
    rpc::mgmtd::ReportUnreachable,
    status::StatusCode,
};

/// How long a server may take to answer.
const LIMIT: Duration = Duration::from_secs(2);

/// Finds the servers that are alive in the map, but do not answer this client.
pub(crate) struct Unreachable {
    env: Env,
    endpoint: Endpoint,
    routing: RoutingCache,
    /// The servers that did not answer at the last check.
    silent: BTreeSet<NodeId>,
    /// The last report has named a server.
    note_reported: bool,
}

impl Unreachable {
    pub(crate) fn new(env: &Env, endpoint: &Endpoint, routing: &RoutingCache) -> Self {
        Self {
            env: env.clone(),
            endpoint: endpoint.clone(),
            routing: routing.clone(),
            silent: BTreeSet::new(),
            note_reported: false,
        }
    }

    /// Asks the servers again that have left a call unanswered. Reports those that are silent for
    /// the second time in a row: a server that has just died still counts as alive at the first.
    pub(crate) async fn check(&mut self, mgmtd: &MgmtdClient, client: ClientId) {
        let (unanswered, map) = (self.endpoint.take_unanswered(), self.routing.current());
        let (endpoint, deadline) = (&self.endpoint, self.env.now() + LIMIT);
        let mut asked = Vec::new();
        for node in map
            .nodes
            .values()
            .filter(|node| node.status == NodeStatus::Alive)
        {
            if let Some(address) = node
                .addresses
                .iter()
                .find(|address| unanswered.contains(*address))
            {
                asked.push(async move {
                    let code = probe::release(endpoint, address, deadline)
                        .await
                        .err()?
                        .code;
                    matches!(code, StatusCode::Unreachable | StatusCode::DeadlineExceeded)
                        .then_some(node.id)
                });
            }
        }
        let silent: BTreeSet<NodeId> = join_all(asked).await.into_iter().flatten().collect_tree();
        let lasting: Vec<NodeId> = silent.intersection(&self.silent).copied().collect();
        self.silent = silent;
        if std::mem::replace(&mut self.note_reported, !lasting.is_empty()) || self.note_reported {
            let (report, deadline) = ((client, lasting), self.env.now() + LIMIT);
            if let Err(status) = mgmtd.call::<ReportUnreachable>(&report, deadline).await {
                tracing::debug!(%status, "cannot report servers that are out of reach");
            }
        }
    }
}
