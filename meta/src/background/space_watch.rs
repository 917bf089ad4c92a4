//! Periodically tells the chain picker how full the disks are.

use std::{sync::Arc, time::Duration};

use common::worker::{Next, Worker};

use crate::service::Namespace;

/// How often the manager is asked. Storage nodes report the space of their disks to it every few
/// seconds.
const EVERY: Duration = Duration::from_secs(10);

/// The background worker.
#[derive(Debug)]
pub struct SpaceWatch {
    namespace: Arc<Namespace>,
    short_of_space: usize,
}

impl SpaceWatch {
    /// Creates the worker for `namespace`.
    pub fn new(namespace: Arc<Namespace>) -> Self {
        Self {
            namespace,
            short_of_space: 0,
        }
    }
}

impl Worker for SpaceWatch {
    fn name(&self) -> &'static str {
        "space-watch"
    }

    async fn step(&mut self) -> Next {
        let deadline = self.namespace.env.now() + EVERY;
        match self.namespace.look_at_space(deadline).await {
            Ok(count) => self.short_of_space = count,
            // The last known values are still better than none.
            Err(error) => {
                tracing::debug!(%error, "cannot ask the manager for the space of the disks now, will retry")
            }
        }
        Next::Wait(EVERY)
    }

    fn status(&self) -> String {
        format!("{} chains have little space", self.short_of_space)
    }
}
