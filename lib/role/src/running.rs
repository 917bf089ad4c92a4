//! A server that listens.

use std::{fmt, net::SocketAddr};

use common::{env::Task, http::Readiness, worker::Workers};
use futures::future::BoxFuture;

use crate::{claim::NodeClaim, reports::Reports};

/// A server that listens. It runs until its shutdown is triggered, also when this is dropped.
#[derive(Debug)]
pub struct Running {
    pub(crate) address: String,
    pub(crate) admin_address: SocketAddr,
    pub(crate) readiness: Readiness,
    pub(crate) workers: Workers,
    pub(crate) done: Task<()>,
    pub(crate) leaving: Option<Leaving>,
    pub(crate) reports: Option<Reports>,
    pub(crate) claim: Option<NodeClaim>,
}

/// What a server does before its shutdown, when it is asked to end.
pub(crate) struct Leaving(Box<dyn FnOnce() -> BoxFuture<'static, ()> + Send + Sync>);

impl fmt::Debug for Leaving {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Leaving")
    }
}

impl Running {
    /// The address for requests, with the port that was chosen for port 0.
    pub fn address(&self) -> String {
        self.address.clone()
    }

    /// The address of `/metrics`, `/healthz` and `/workers`.
    pub fn admin_address(&self) -> SocketAddr {
        self.admin_address
    }

    /// The reasons why the server is not ready.
    pub fn readiness(&self) -> &Readiness {
        &self.readiness
    }

    /// The background workers.
    pub fn workers(&self) -> &Workers {
        &self.workers
    }

    /// Sets what `leave` does. It must end within a few seconds.
    #[must_use]
    pub fn on_leave(
        mut self,
        leave: impl FnOnce() -> BoxFuture<'static, ()> + Send + Sync + 'static,
    ) -> Self {
        self.leaving = Some(Leaving(Box::new(leave)));
        self
    }

    /// Hands the work of this server over to others, so that its shutdown causes no long pause
    /// (protocol OP16).
    pub async fn leave(&mut self) {
        if let Some(Leaving(leave)) = self.leaving.take() {
            leave().await;
        }
    }

    /// Waits until the server has ended. Does not trigger its shutdown.
    pub async fn join(self) {
        // A panic ends the server as well. The panic hook has logged it.
        let _ended = self.done.join().await;
    }
}
