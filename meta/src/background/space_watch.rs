//! Periodically tells the chain picker how full the disks are, and shortens the trash on full ones.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use common::{
    env::Instant,
    worker::{Next, Worker},
};
use types::id::ChainTableId;

use crate::{
    error::MetaError,
    rules::free_space::TableSpace,
    service::{Namespace, duty},
};

/// How often the manager is asked. Storage nodes report the space of their disks to it every few
/// seconds.
const EVERY: Duration = Duration::from_secs(10);
/// The trash shrinks when a disk has been above this percentage for this long (protocol HI7).
const TRASH_LIMIT: (u64, Duration) = (90, Duration::from_secs(60));

/// The background worker.
#[derive(Debug)]
pub struct SpaceWatch {
    namespace: Arc<Namespace>,
    short_of_space: usize,
    /// Since when each table has had such a disk, and its trash was not shortened.
    full_since: BTreeMap<ChainTableId, Instant>,
}

impl SpaceWatch {
    /// Creates the worker for `namespace`.
    pub fn new(namespace: Arc<Namespace>) -> Self {
        Self {
            namespace,
            short_of_space: 0,
            full_since: BTreeMap::new(),
        }
    }

    async fn look(&mut self) -> Result<(), MetaError> {
        let namespace = &*self.namespace;
        let space = namespace.cluster.space(namespace.env.now() + EVERY).await?;
        let (map, now) = (namespace.cluster.routing(), namespace.env.now());
        self.short_of_space = namespace.picker.note_space(&map, &space);
        for table in BTreeSet::from_iter(map.tables.values().map(|it| it.id)) {
            let disks = TableSpace::of(&map, table, &space);
            let since = self.full_since.remove(&table).unwrap_or(now);
            match disks.excess(TRASH_LIMIT.0) {
                0 => {}
                excess
                    if since + TRASH_LIMIT.1 <= now && namespace.is_in_charge(duty::FILESETS) =>
                {
                    namespace
                        .shorten_trash(table, excess, disks.hundredth())
                        .await?
                }
                _ => _ = self.full_since.insert(table, since),
            }
        }
        Ok(())
    }
}

impl Worker for SpaceWatch {
    fn name(&self) -> &'static str {
        "space-watch"
    }

    async fn step(&mut self) -> Next {
        // The last known values are still better than none.
        if let Err(error) = self.look().await {
            tracing::debug!(%error, "cannot look after the space of the disks now, will retry");
        }
        Next::Wait(EVERY)
    }

    fn status(&self) -> String {
        format!("{} chains have little space", self.short_of_space)
    }
}
