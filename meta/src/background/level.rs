//! What a server does once the cluster has level 2: it ends the recalls of write leases
//! (protocol CL17), and adds former data sets to their filesets (protocol VO5).

use std::{sync::Arc, time::Duration};

use common::worker::{Next, Worker};
use discovery::MgmtdClient;
use types::{lease::SILENCE_LIMIT, rpc::mgmtd::GetLevel};

use crate::service::Namespace;

/// The first level at which no server grants write leases.
const WITHOUT_WRITE_LEASES: u16 = 2;
/// How often the managers are asked.
const EVERY: Duration = Duration::from_secs(5);

/// The worker that waits for the end of the upgrade from 0.3.0.
#[derive(Debug)]
pub struct LevelWatch {
    namespace: Arc<Namespace>,
    mgmtd: MgmtdClient,
    /// A server of 0.3.0 may have run a moment ago.
    was_lower: bool,
}

impl LevelWatch {
    /// Creates the worker for `namespace`.
    pub fn new(namespace: &Arc<Namespace>, mgmtd: &MgmtdClient) -> Self {
        Self {
            namespace: namespace.clone(),
            mgmtd: mgmtd.clone(),
            was_lower: false,
        }
    }
}

impl Worker for LevelWatch {
    fn name(&self) -> &'static str {
        "level-watch"
    }

    async fn step(&mut self) -> Next {
        let deadline = self.namespace.env.now() + EVERY;
        // A manager of 0.3.0 does not know the request.
        let level = self.mgmtd.call::<GetLevel>(&(), deadline).await;
        if !level.is_ok_and(|level| level >= WITHOUT_WRITE_LEASES) {
            self.was_lower = true;
            return Next::Wait(EVERY);
        }
        if std::mem::take(&mut self.was_lower) {
            return Next::Wait(SILENCE_LIMIT);
        }
        self.namespace.leases.end_recalls();
        match Box::pin(self.namespace.rejoin_former_data_sets()).await {
            Ok(()) => Next::Done,
            Err(error) => {
                tracing::info!(%error, "cannot look for former data sets now, will retry");
                Next::Wait(EVERY)
            }
        }
    }

    fn status(&self) -> String {
        String::from("write leases of 0.3.0 are recalled until the upgrade is finished")
    }
}
