//! The work on whole data sets that their records ask for: the first listing, refreshes at
//! intervals, evictions that an operator wants, and the removal (protocol DS3, DS12 and DS13).
//! Another mover takes it up when this one dies.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use common::worker::{Next, Worker};
use futures::future::join_all;
use types::{
    data_set::{DataSet, DataSetState, Eviction, ObjectFile},
    id::ChainId,
    rpc::meta::{DataSetChange, InodeRequest, ListDataSets, PruneDataSet},
    status::{Status, StatusCode},
};

use crate::{
    eviction::evict,
    jobs::Jobs,
    refresh::{Mode, Refresher, hash_of},
    uses::Uses,
};

/// How often the data sets are looked at while there is nothing to do.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// The pause after a failure that may pass, and after one that an operator has to end.
const PAUSE: Duration = Duration::from_secs(2);
const LONG_PAUSE: Duration = Duration::from_secs(10);
/// Files whose chunks are removed at the same time.
const EVICTIONS: u32 = 64;
/// How long the metadata server may take to describe a file.
const FILE_LIMIT: Duration = Duration::from_secs(5);

/// What the work needs.
#[derive(Clone)]
pub(crate) struct DataSets {
    pub(crate) lists: Refresher,
    pub(crate) uses: Arc<Uses>,
}

/// The worker.
pub(crate) struct DataSetWorker {
    pub(crate) tools: DataSets,
    pub(crate) jobs: Jobs<Option<Duration>>,
}

impl Worker for DataSetWorker {
    fn name(&self) -> &'static str {
        "data-sets"
    }

    async fn step(&mut self) -> Next {
        let duty = &self.tools.lists.duty;
        let env = &duty.client.env;
        let sets = match duty.ask::<ListDataSets>(&()).await {
            Ok(sets) => sets,
            Err(status) => {
                tracing::debug!(%status, "cannot list the data sets");
                return Next::Wait(LOOK_EVERY);
            }
        };
        let now = env.now();
        for (set, _) in sets {
            let directory = set.directory;
            if duty.has(directory) && self.jobs.is_free(directory, now) {
                let tools = self.tools.clone();
                self.jobs.start(env, directory, async move {
                    let status = tools.advance(&set).await.err()?;
                    Some(tools.failed(&set, status).await)
                });
            }
        }
        while let Some((directory, pause)) = self.jobs.ended(env, now + LOOK_EVERY).await {
            self.jobs
                .pause(directory, env.now(), pause.unwrap_or_default());
        }
        Next::Again
    }

    fn status(&self) -> String {
        let paces = self.tools.lists.files.paces();
        let count = self.jobs.count();
        format!("{count} data sets are being worked on; {paces}")
    }
}

impl DataSets {
    /// Does what the record of a data set asks for.
    async fn advance(&self, set: &DataSet) -> Result<(), Status> {
        let duty = &self.lists.duty;
        match (set.state, &set.eviction) {
            (DataSetState::Removing, _) => {
                let request = InodeRequest {
                    inode: set.directory,
                };
                while duty.ask::<PruneDataSet>(&request).await?.is_some() {}
                Ok(())
            }
            (DataSetState::Ready, Some(eviction)) => self.evict(set, eviction.clone()).await,
            (DataSetState::Ready, None) if !self.is_due(set) => Ok(()),
            (DataSetState::Ready | DataSetState::Listing, _) => {
                self.lists.refresh(set, "", Mode::Apply, |_| ()).await?;
                if !set.is_named {
                    // If a user has taken its name, the whole bucket is listed again.
                    let listed = self.lists.present(set.directory).await?.failure;
                    return listed.map_or(Ok(()), |failure| {
                        Err(Status::new(StatusCode::Conflict, failure))
                    });
                }
                Ok(())
            }
        }
    }

    fn is_due(&self, set: &DataSet) -> bool {
        let now = self.lists.duty.client.env.wall().0;
        let due = set.options.refresh_s.map(|every| {
            let every = every.saturating_mul(1_000_000_000);
            set.listing.ended_ns.saturating_add(every)
        });
        due.is_some_and(|due| due <= now)
    }

    /// Removes the chunks of files whose objects the bucket still has (DS12).
    async fn evict(&self, set: &DataSet, mut from: Eviction) -> Result<(), Status> {
        let (duty, below, mut objects) = (&self.lists.duty, from.below.clone(), Vec::new());
        let mut pages = self.lists.pages(set, &below);
        while let Some(page) = pages.next().await? {
            objects.extend(
                page.iter()
                    .map(|object| hash_of((&object.key, &object.etag, object.length))),
            );
        }
        objects.sort_unstable();
        loop {
            let mut page = duty
                .objects(set.directory, &below, &from.up_to, EVICTIONS)
                .await?;
            page.files.retain(|(key, file)| {
                file.length > 0
                    && objects
                        .binary_search(&hash_of((key, &file.etag, file.length)))
                        .is_ok()
            });
            let evicted = join_all(Vec::from_iter(
                page.files.iter().map(|(_, file)| self.evict_file(file)),
            ))
            .await;
            evicted.into_iter().collect::<Result<(), _>>()?;
            let to = page.next.map(|up_to| Eviction {
                below: below.clone(),
                up_to,
                files: from.files + page.files.len() as u64,
                bytes: page
                    .files
                    .iter()
                    .fold(from.bytes, |sum, (_, file)| sum.saturating_add(file.length)),
            });
            self.uses.report(duty).await;
            let change = DataSetChange::Progress {
                from,
                to: to.clone(),
            };
            // An operator may have begun another one.
            match duty.change(set.directory, change).await?.eviction {
                Some(left) if Some(&left) == to.as_ref() => from = left,
                _ => return Ok(()),
            }
        }
    }

    /// Removes the chunks of a file from the chains that serve.
    async fn evict_file(&self, file: &ObjectFile) -> Result<(), Status> {
        let duty = &self.lists.duty;
        let source = match self
            .lists
            .files
            .get(file.inode, duty.client.env.now() + FILE_LIMIT)
            .await
        {
            Err(status) if status.code == StatusCode::Stale => return Ok(()),
            source => source?,
        };
        let map = duty.client.routing.current();
        let chains = (0..source.layout.stripe_size)
            .filter_map(|column| source.layout.chain_of(&map, column));
        let chains = chains
            .filter(|chain| chain.head().is_some())
            .map(|chain| chain.id);
        for chain in chains.collect::<BTreeSet<ChainId>>() {
            evict(duty, &self.uses, chain, file.inode, Some(source.set)).await;
        }
        Ok(())
    }

    /// Notes why the work on a data set does not continue, so that operators see it. Returns how
    /// long to wait.
    async fn failed(&self, set: &DataSet, status: Status) -> Duration {
        let pause = match status.code {
            StatusCode::BucketRefused | StatusCode::InvalidArgument | StatusCode::Conflict => {
                LONG_PAUSE
            }
            // It is being removed.
            StatusCode::Stale => return Duration::ZERO,
            _ => PAUSE,
        };
        tracing::warn!(path = set.path, %status, "the work on a data set does not continue");
        if set.failure.as_ref() != Some(&status.message) {
            let failed = DataSetChange::Failed(Some(status.message));
            if let Err(status) = self.lists.duty.change(set.directory, failed).await {
                tracing::info!(%status, "cannot note the failure");
            }
        }
        pause
    }
}
