//! The reports of a server to the managers, whose replies have its settings (protocol OP24, OP29). They are separate from heartbeats, so
//! that no lease waits for them.

use std::{fmt, time::Duration};

use common::{
    config::{self, Config},
    env::Instant,
};
use discovery::MgmtdClient;
use futures::future::BoxFuture;
use types::{
    id::NodeId,
    node::NodeKind,
    report::{Measurements, ServerReport},
    rpc::mgmtd::SendReport,
    setting::SettingValues,
    status::Status,
};

/// How long one manager may take to answer.
const ATTEMPT: Duration = Duration::from_millis(500);

type Reply = BoxFuture<'static, Result<SettingValues, Status>>;

/// What differs between the reports of the roles.
pub struct Reports {
    pub(crate) identity: (NodeId, NodeKind),
    pub(crate) send: Box<dyn Fn(ServerReport, Instant) -> Reply + Send + Sync>,
    pub(crate) measure: Box<dyn Fn() -> Measurements + Send + Sync>,
    pub(crate) apply: Box<dyn Fn(toml::Table) + Send + Sync>,
}

impl fmt::Debug for Reports {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Reports")
    }
}

impl Reports {
    /// Reports that `send` brings to the leader before a deadline.
    pub fn new(
        node: NodeId,
        kind: NodeKind,
        send: impl Fn(ServerReport, Instant) -> Reply + Send + Sync + 'static,
    ) -> Self {
        Self {
            identity: (node, kind),
            send: Box::new(send),
            measure: Box::new(Measurements::default),
            apply: Box::new(drop),
        }
    }

    /// Reports of a server that is no manager.
    pub fn through(node: NodeId, kind: NodeKind, mgmtd: MgmtdClient) -> Self {
        Self::new(node, kind, move |report, deadline| {
            let mgmtd = mgmtd.clone();
            Box::pin(async move {
                mgmtd
                    .call_within::<SendReport>(&report, deadline, ATTEMPT)
                    .await
            })
        })
    }

    /// Adds what the role has measured to each report.
    #[must_use]
    pub fn measuring(mut self, measure: impl Fn() -> Measurements + Send + Sync + 'static) -> Self {
        self.measure = Box::new(measure);
        self
    }

    /// Passes each changed configuration to the role, which applies its `Role::LIVE_KEYS`.
    #[must_use]
    pub fn applying<C: Config>(mut self, apply: impl Fn(C) + Send + Sync + 'static) -> Self {
        self.apply = Box::new(move |table| config::from_table(table).into_iter().for_each(&apply));
        self
    }
}
