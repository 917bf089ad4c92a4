//! The reports of a server to the managers, whose replies have its settings (protocol OP24, OP29).
//! They are separate from heartbeats, so that no lease waits for them.

use std::{fmt, sync::Arc, time::Duration};

use common::{
    config::{self, Config},
    env::Instant,
};
use discovery::{MgmtdClient, Prober};
use futures::future::BoxFuture;
use tokio::sync::Notify;
use types::{
    id::NodeId,
    node::NodeKind,
    report::{Measurements, ServerDetails, ServerReport},
    rpc::{
        Rpc,
        mgmtd::{SendDetails, SendReport},
    },
    setting::SettingValues,
    status::Status,
};

/// How long one manager may take to answer.
const ATTEMPT: Duration = Duration::from_millis(500);

/// How the reports of a server reach the leading manager.
pub trait Recipient: Send + Sync + 'static {
    /// See `SendReport`.
    fn report(
        &self,
        report: ServerReport,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<SettingValues, Status>>;

    /// See `SendDetails`.
    fn details(
        &self,
        details: <SendDetails as Rpc>::Request,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<Vec<String>, Status>>;
}

impl Recipient for MgmtdClient {
    fn report(
        &self,
        report: ServerReport,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<SettingValues, Status>> {
        Box::pin(async move {
            self.call_within::<SendReport>(&report, deadline, ATTEMPT)
                .await
        })
    }

    fn details(
        &self,
        details: <SendDetails as Rpc>::Request,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<Vec<String>, Status>> {
        Box::pin(async move {
            self.call_within::<SendDetails>(&details, deadline, ATTEMPT)
                .await
        })
    }
}

/// What differs between the reports of the roles.
pub struct Reports {
    pub(crate) identity: (NodeId, NodeKind),
    pub(crate) recipient: Box<dyn Recipient>,
    /// The details that never change.
    pub(crate) details: ServerDetails,
    pub(crate) measure: Box<Measure>,
    pub(crate) urgent: Arc<Notify>,
    pub(crate) prober: Option<Prober>,
    pub(crate) apply: Box<dyn Fn(toml::Table) + Send + Sync>,
}

type Measure = dyn Fn(&mut ServerDetails) -> Measurements + Send + Sync;

impl fmt::Debug for Reports {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Reports")
    }
}

impl Reports {
    /// Reports without measurements.
    pub fn new(node: NodeId, kind: NodeKind, recipient: impl Recipient) -> Self {
        Self {
            identity: (node, kind),
            recipient: Box::new(recipient),
            details: ServerDetails::default(),
            measure: Box::new(|_| Measurements::default()),
            urgent: Arc::default(),
            prober: None,
            apply: Box::new(drop),
        }
    }

    /// Adds what the role has measured to each report, and to its details.
    #[must_use]
    pub fn measuring(
        mut self,
        measure: impl Fn(&mut ServerDetails) -> Measurements + Send + Sync + 'static,
    ) -> Self {
        self.measure = Box::new(measure);
        self
    }

    /// Sends the next report at once whenever `urgent` is notified.
    #[must_use]
    pub fn hurried_by(mut self, urgent: Arc<Notify>) -> Self {
        self.urgent = urgent;
        self
    }

    /// Passes each changed configuration to the role, which applies its `Role::LIVE_KEYS`.
    #[must_use]
    pub fn applying<C: Config>(mut self, apply: impl Fn(C) + Send + Sync + 'static) -> Self {
        self.apply = Box::new(move |table| config::from_table(table).into_iter().for_each(&apply));
        self
    }
}
