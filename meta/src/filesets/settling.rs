//! What snapshots and clones need besides their own transactions: fills, walks, and the pause in
//! which files are frozen (protocol SN3).
//!
//! No guarantee depends on the pause. It only keeps writers from adding entries to `WORK` faster
//! than they are removed.

use std::{
    sync::atomic::{AtomicU32, Ordering},
    time::Duration,
};

use common::env::Instant;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use kv::{ReadMode, Transaction};
use types::{
    fileset::FilesetId,
    id::{ChainId, ClientId, InodeId, ROOT_INODE},
    inode::Inode,
};

use super::{fill, freezer::needed_seal, membership, policies, settings};
use crate::{
    error::MetaError,
    leases::Author,
    operation::Context,
    resolve::view,
    service::Namespace,
    store::{
        self,
        filesets::{
            fileset,
            tasks::{self, Task},
            work::{self, Work},
        },
    },
};

/// A pause lasts this long, and is renewed while files are being frozen. So it soon ends after the
/// death of its server.
const PAUSE: Duration = Duration::from_secs(3);

/// The longest that one attempt keeps writers waiting.
const PAUSE_MAX: Duration = Duration::from_secs(10);

/// How often a writer looks whether a pause of another server has ended.
const PAUSE_POLL: Duration = Duration::from_millis(50);

/// After every so many attempts of one step of a walk, which take about a second, changes wait for
/// this long. That is enough for two more attempts.
const WALK_GOES_FIRST: (u32, Duration) = (20, Duration::from_millis(250));

/// The files that one transaction freezes, and how many of these run at the same time.
const FROZEN_AT_ONCE: (usize, usize) = (64, 4);

/// A request is answered this long before its deadline, so that the client learns why it has to ask
/// again.
const ANSWER_TIME: Duration = Duration::from_secs(1);

const WALKING: MetaError = MetaError::InProgress {
    what: "the files below the directory are still being added to its fileset",
};

impl Namespace {
    /// One transaction of the fill of a lazy clone.
    pub(crate) async fn fill(
        &self,
        directory: InodeId,
        deadline: Instant,
    ) -> Result<(), MetaError> {
        self.run_own(deadline, move |txn, ctx| {
            Box::pin(async move {
                // Only its own requests fill a full clone, because they charge its quotas.
                let found = store::inode::load(txn, directory, ReadMode::Snapshot).await?;
                if found
                    .as_ref()
                    .and_then(Inode::origin)
                    .is_some_and(|it| it.whole.is_some())
                {
                    return Err(MetaError::Stale { inode: directory });
                }
                fill::step(txn, ctx, &[directory]).await.map(drop)
            })
        })
        .await
    }

    /// Fills all lazy clones in a fileset.
    pub(crate) async fn fill_clones(
        &self,
        id: FilesetId,
        deadline: Instant,
    ) -> Result<(), MetaError> {
        let steps = async {
            while self
                .run_own(deadline, move |txn, ctx| Box::pin(fill_next(txn, ctx, id)))
                .await?
            {
                tokio::task::yield_now().await;
            }
            Ok(())
        };
        let what = "the clones below the directory are still being filled";
        self.in_time(deadline, steps)
            .await
            .unwrap_or(Err(MetaError::InProgress { what }))
    }

    /// Measures the snapshots of a fileset. If that takes long, a background task does it.
    pub(crate) async fn await_measurement(
        &self,
        id: FilesetId,
        deadline: Instant,
    ) -> Result<(), MetaError> {
        if let Some(done) = self.in_time(deadline, self.measure(id)).await {
            return done;
        }
        self.run_own(deadline, move |txn, _| {
            // With one time for all, a task that is running is not queued again.
            tasks::add(txn, Task::Measure(id), 0);
            Box::pin(async { Ok(()) })
        })
        .await?;
        Err(MetaError::InProgress {
            what: "the space of the other snapshots in the quota is still being measured",
        })
    }

    /// The path of a directory, for operators.
    pub(crate) async fn path_of(&self, directory: InodeId) -> Option<String> {
        let found = self.run_own(self.env.now() + ANSWER_TIME, move |txn, ctx| {
            Box::pin(async move {
                let directory = store::inode::require(txn, directory, ReadMode::Snapshot).await?;
                policies::path(txn, ctx, &directory, ROOT_INODE).await
            })
        });
        Some(format!(
            "/{}",
            String::from_utf8_lossy(&found.await.ok()??).escape_debug()
        ))
    }

    /// Cancels work so early that its request can still be answered (protocol FD4).
    async fn in_time<T>(&self, deadline: Instant, work: impl Future<Output = T>) -> Option<T> {
        let left = deadline.saturating_duration_since(self.env.now());
        self.env
            .timeout(left - ANSWER_TIME.min(left / 2), work)
            .await
            .ok()
    }

    pub(crate) async fn end_unused(
        &self,
        top: InodeId,
        deadline: Instant,
    ) -> Result<(), MetaError> {
        self.run_own(deadline, move |txn, ctx| {
            Box::pin(async move {
                let mut top = store::inode::require(txn, top, ReadMode::Serializable).await?;
                if policies::is_unused(txn, &top).await? {
                    settings::end(txn, ctx, &mut top).await?;
                }
                Ok(())
            })
        })
        .await
    }

    /// One transaction of a walk. Returns whether there may be more to do.
    pub(crate) async fn walk(&self, id: FilesetId, deadline: Instant) -> Result<bool, MetaError> {
        // Otherwise a snapshot and the background task would do the same steps, and conflict.
        let limit = deadline.saturating_duration_since(self.env.now());
        let walking = self.env.timeout(limit, self.walking.lock()).await;
        let _walking = walking.map_err(|_| WALKING)?;
        let (attempts, (most, pause)) = (AtomicU32::new(1), WALK_GOES_FIRST);
        let step = self.run_own(deadline, |txn, ctx| {
            if attempts
                .fetch_add(1, Ordering::Relaxed)
                .is_multiple_of(most)
            {
                *self.walk_goes_first.lock() = Some(self.env.now() + pause);
            }
            Box::pin(membership::walk(txn, ctx, id))
        });
        let result = step.await;
        *self.walk_goes_first.lock() = None;
        result
    }

    pub(crate) async fn finish_walk(
        &self,
        id: FilesetId,
        deadline: Instant,
    ) -> Result<(), MetaError> {
        let steps = async {
            while self.walk(id, deadline).await? {
                if self.env.now() + ANSWER_TIME >= deadline {
                    return Err(WALKING);
                }
            }
            Ok(())
        };
        // The background task repeats a step that this cancels.
        self.in_time(deadline, steps).await.unwrap_or(Err(WALKING))
    }

    pub(crate) async fn begin_fileset(
        &self,
        top: InodeId,
        label: String,
        deadline: Instant,
    ) -> Result<(), MetaError> {
        let id = FilesetId(self.ids.next(None, deadline).await?.0);
        let begun = self.run_own(deadline, move |txn, ctx| {
            let label = label.clone();
            Box::pin(async move {
                let mut top = settings::directory(txn, ctx, top, ReadMode::Serializable).await?;
                settings::begin(txn, ctx, &mut top, id, &label).await
            })
        });
        begun.await
    }

    pub(crate) async fn join(
        &self,
        directory: InodeId,
        id: FilesetId,
        deadline: Instant,
    ) -> Result<(), MetaError> {
        self.run_own(deadline, move |txn, ctx| {
            Box::pin(membership::join(txn, ctx, directory, id))
        })
        .await
    }

    pub(crate) async fn until_pause_may_end(&self) {
        let _has_ended = self
            .env
            .timeout(PAUSE_POLL, self.pause_ended.notified())
            .await
            .is_ok();
    }

    /// Empties `WORK` of a fileset. The pause goes on, until the caller takes its snapshot.
    pub(crate) async fn settle(&self, id: FilesetId, deadline: Instant) -> Result<(), MetaError> {
        let has_time = |needed: Duration| self.env.now() + needed + ANSWER_TIME < deadline;
        self.finish_walk(id, deadline).await?;
        // Before the pause, because a silent mount keeps its directories for long.
        let was_delegated = self.recall_directories(id, deadline).await?;
        let has_entries = self.run_own(deadline, move |txn, _| {
            Box::pin(work::has(txn, id, Work::Freeze))
        });
        if !has_entries.await? && !was_delegated {
            return Ok(());
        }
        let files = self.busy_files(id, false, deadline).await?;
        // Before the pause, because a silent client keeps its lease for long, and a chain can be
        // away for longer.
        let author = Some(Author::new(ClientId(0), deadline));
        for files in files.chunks(FROZEN_AT_ONCE.0) {
            self.freezer
                .load(files, author)
                .await?
                .iter()
                .try_for_each(|file| self.check_chains(file))?;
        }
        while let Some(wait) = self.pause(id, deadline).await? {
            if !has_time(wait) {
                return Err(MetaError::InProgress {
                    what: "the last snapshot has just kept the writers of the fileset waiting",
                });
            }
            self.env.sleep(wait).await;
        }
        let until = deadline.min(self.env.now() + PAUSE_MAX);
        let renewing = async {
            while self.env.now() + PAUSE < until {
                self.env.sleep(PAUSE / 3).await;
                let _is_renewed = self.pause(id, until).await.is_ok();
            }
            std::future::pending().await
        };
        let frozen = tokio::select! {
            frozen = self.freeze_all(id, until) => frozen,
            () = renewing => Ok(()),
        };
        if frozen.is_err() {
            self.run_own(self.env.now() + PAUSE, move |txn, ctx| {
                Box::pin(end_pause(txn, ctx, id))
            })
            .await?;
        }
        frozen
    }

    async fn freeze_all(&self, id: FilesetId, deadline: Instant) -> Result<(), MetaError> {
        // First, because their logs can add files that are being written.
        while self.recall_directories(id, deadline).await? {}
        let (files, author) = (
            self.busy_files(id, true, deadline).await?,
            Some(Author::new(ClientId(0), deadline)),
        );
        let batches = files
            .chunks(FROZEN_AT_ONCE.0)
            .map(|files| self.freezer.freeze(files, author));
        stream::iter(Vec::from_iter(batches))
            .buffer_unordered(FROZEN_AT_ONCE.1)
            .try_collect()
            .await
    }

    /// Begins or renews the pause. Returns how long to wait if the last one was too recent.
    async fn pause(&self, id: FilesetId, deadline: Instant) -> Result<Option<Duration>, MetaError> {
        let paused = self.run_own(deadline, move |txn, ctx| {
            Box::pin(async move {
                let Some(mut record) = fileset::load(txn, id).await? else {
                    return Ok(None);
                };
                let (now_ns, wait) = (ctx.now_ns, record.until_next_pause(ctx.now_ns));
                let start = if record.is_paused(now_ns) {
                    record.pause.start
                } else {
                    now_ns
                };
                if !wait.is_zero() {
                    return Ok(Some(wait));
                }
                // Otherwise a request that is repeated could keep writers waiting for ever.
                if Duration::from_nanos(now_ns.saturating_sub(start)) > 2 * PAUSE_MAX {
                    return Ok(Some(PAUSE));
                }
                record.pause = start..now_ns + PAUSE.as_secs() * 1_000_000_000;
                fileset::store(txn, id, &record);
                Ok(None)
            })
        });
        paused.await
    }

    /// The busy files in `WORK`. The entries of the others are removed only in a pause, because
    /// that could otherwise conflict with writers for ever.
    async fn busy_files(
        &self,
        id: FilesetId,
        is_paused: bool,
        deadline: Instant,
    ) -> Result<Vec<InodeId>, MetaError> {
        let (mut busy, mut next) = (Vec::new(), Some(InodeId(0)));
        while let Some(last) = next {
            let page;
            (page, next) = self
                .run_own(deadline, move |txn, _| {
                    Box::pin(busy_after(txn, id, last, is_paused))
                })
                .await?;
            busy.extend(page);
        }
        Ok(busy)
    }

    fn check_chains(&self, file: &Inode) -> Result<(), MetaError> {
        let map = self.cluster.routing();
        let is_away = |chain: &ChainId| map.chains.get(chain).is_none_or(|it| it.head().is_none());
        match needed_seal(&self.env, &map, file)?
            .and_then(|(_, chains)| chains.into_iter().find(is_away))
        {
            Some(chain) => Err(MetaError::ChainAway {
                chain,
                inode: file.id,
            }),
            None => Ok(()),
        }
    }
}

/// Fills a part of a lazy clone in a fileset. Returns whether there may be more.
async fn fill_next(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    id: FilesetId,
) -> Result<bool, MetaError> {
    let Some((directory, _)) = work::list(txn, id, Work::Fill, InodeId(0), 1).await?.pop() else {
        return Ok(false);
    };
    let until_ns = tasks::next(ctx.now_ns + PAUSE_MAX.as_secs() * 1_000_000_000, PAUSE);
    fileset::change_state(txn, id, |it| it.filling_until_ns = until_ns).await?;
    match store::inode::load_unsaved(txn, directory, ReadMode::Serializable).await? {
        Some(it) if view::check_filled(&it).is_err() => {
            _ = fill::step(txn, ctx, &[directory]).await?
        }
        _ => work::clear(txn, id, Work::Fill, directory),
    }
    Ok(true)
}

async fn end_pause(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    id: FilesetId,
) -> Result<(), MetaError> {
    if let Some(mut record) = fileset::load(txn, id)
        .await?
        .filter(|it| it.is_paused(ctx.now_ns))
    {
        record.pause.end = ctx.now_ns;
        fileset::store(txn, id, &record);
        ctx.has_tasks.store(true, Ordering::Relaxed);
    }
    Ok(())
}

/// A page of the busy files, and the last entry unless that is the end.
async fn busy_after(
    txn: &mut dyn Transaction,
    id: FilesetId,
    last: InodeId,
    is_paused: bool,
) -> Result<(Vec<InodeId>, Option<InodeId>), MetaError> {
    let (limit, mut busy) = (txn.batch_size(256), Vec::new());
    let entries = work::list(txn, id, Work::Freeze, last, limit).await?;
    kv::rehearse(txn, &entries, |txn, (file, _)| {
        Box::pin(is_busy(txn, *file))
    })
    .await;
    for (file, _) in &entries {
        if is_busy(txn, *file).await? {
            busy.push(*file)
        } else if is_paused {
            work::clear_unless_renewed(txn, id, Work::Freeze, *file)
        }
    }
    Ok((
        busy,
        entries
            .last()
            .filter(|_| entries.len() == limit)
            .map(|(file, _)| *file),
    ))
}

/// Does not conflict with the reports of writers. Whatever makes a file busy writes its entry.
async fn is_busy(txn: &mut dyn Transaction, file: InodeId) -> Result<bool, MetaError> {
    match store::inode::load_unsaved(txn, file, ReadMode::Snapshot).await? {
        Some(file) if file.nlink > 0 => store::session::is_busy(txn, &file).await,
        _ => Ok(false),
    }
}
