//! Removes files from cache directories in the background: those that are too old, and the oldest
//! ones if a cache is nearly full or its disks are (protocol TR6). So programs seldom have to wait
//! for a removal.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use common::{
    env::Instant,
    worker::{Next, Worker},
};
use kv::{Kv as _, ReadMode, transact};
use types::{
    id::ChainTableId,
    inode::InodeData,
    limit::{LimitId, LimitKind, Limits},
    routing::RoutingInfo,
    rpc::mgmtd::SpaceReply,
};

use crate::{
    error::MetaError,
    limiters::Limiter,
    ops::quotas::{caches::SECOND_NS, eviction::Search},
    rules::chain_picker::DEFAULT_TABLE,
    service::{Namespace, duty},
    store,
    store::{limit, limit::AT_ONCE_NS},
};

/// The pause between two rounds, with and without caches.
const EVERY: Duration = Duration::from_secs(1);
const EVERY_IDLE: Duration = Duration::from_secs(3);
/// How often the disks are checked, and the search for old files starts from the beginning. Space
/// that was freed shows after this time.
const THOROUGH_EVERY: Duration = Duration::from_secs(20);
/// How long one cache is trimmed before it is the turn of the next one.
const TRIM_TIME: Duration = Duration::from_secs(2);
/// The time limit of a transaction.
const TRANSACTION_TIME: Duration = Duration::from_secs(10);
/// How many directories, or notes of emptied ones, are read in one transaction.
const PAGE: usize = 1000;
/// How long the names of emptied directories are kept at least (protocol TR15).
const EMPTIED_KEPT_NS: u64 = 24 * 3600 * SECOND_NS;
/// This part of the limit is kept free.
const FREE_SHARE: u64 = 50;
/// If a disk is fuller than this percentage, the caches on it lose a part of their bytes at each
/// check.
const DISK_PERCENT: u64 = 90;
const DISK_SHARE: u64 = 10;

/// The background worker.
#[derive(Debug)]
pub struct CacheTrimmer {
    namespace: Arc<Namespace>,
    /// The limiters of all caches, which remember where their searches continue.
    caches: BTreeMap<LimitId, Arc<Limiter>>,
    /// The searches that the last round has not finished. One round may be too short for a large
    /// directory.
    unfinished: BTreeMap<LimitId, Search>,
    last_thorough: Option<Instant>,
    /// The last note of an emptied directory whose age was checked.
    last_emptied: Vec<u8>,
}

impl CacheTrimmer {
    /// Creates the worker for `namespace`.
    pub fn new(namespace: Arc<Namespace>) -> Self {
        Self {
            namespace,
            caches: BTreeMap::new(),
            unfinished: BTreeMap::new(),
            last_thorough: None,
            last_emptied: Vec::new(),
        }
    }

    /// Trims each cache once.
    ///
    /// # Errors
    /// When the store fails.
    pub async fn trim(&mut self) -> Result<(), MetaError> {
        let namespace = self.namespace.clone();
        let caches = if namespace.is_in_charge(duty::CACHES) {
            self.list().await?
        } else {
            Vec::new()
        };
        let limiters = caches
            .iter()
            .map(|(id, _)| (*id, namespace.limiters.of(*id)));
        self.caches = limiters.collect();
        namespace.limiters.prune();
        let now = namespace.env.now();
        let is_due = |last| now.saturating_duration_since(last) >= THOROUGH_EVERY;
        let mut space = None;
        if !caches.is_empty() && self.last_thorough.is_none_or(is_due) {
            self.last_thorough = Some(now);
            // Without an answer, no disk counts as full.
            let asked = namespace.cluster.space(now + EVERY).await;
            space = Some(asked.unwrap_or_default());
        }
        let (mut result, mut unfinished) = (Ok(()), std::mem::take(&mut self.unfinished));
        for (id, limits) in caches {
            let search = unfinished.remove(&id).unwrap_or_default();
            match self.trim_one(id, &limits, space.as_ref(), search).await {
                Ok(search) => self.unfinished.extend(search.map(|search| (id, search))),
                Err(error) => result = result.and(Err(error)),
            }
        }
        if self.caches.is_empty() {
            result
        } else {
            result.and(self.expire_emptied().await)
        }
    }

    /// Checks the age of some notes of emptied directories.
    async fn expire_emptied(&mut self) -> Result<(), MetaError> {
        let (env, after) = (&self.namespace.env, &self.last_emptied);
        let before_ns = env.wall().0.saturating_sub(EMPTIED_KEPT_NS);
        let deadline = env.now() + TRANSACTION_TIME;
        let expired = transact(env, &self.namespace.kv, deadline, |txn| {
            Box::pin(limit::expire_emptied(txn, before_ns, after, PAGE))
        });
        self.last_emptied = expired.await?;
        Ok(())
    }

    async fn list(&self) -> Result<Vec<(LimitId, Limits)>, MetaError> {
        let (mut caches, mut after) = (Vec::new(), None);
        loop {
            let page = limit::list(&mut *self.namespace.kv.begin(), after, PAGE).await?;
            let Some((last, _)) = page.last() else {
                return Ok(caches);
            };
            after = Some(*last);
            let page = page.into_iter();
            caches.extend(page.filter(|(id, _)| id.kind == LimitKind::Cache));
        }
    }

    /// `space` is given in the thorough rounds. Returns the search if the time was too short for
    /// it.
    async fn trim_one(
        &self,
        id: LimitId,
        limits: &Limits,
        space: Option<&SpaceReply>,
        mut search: Search,
    ) -> Result<Option<Search>, MetaError> {
        let namespace = &*self.namespace;
        let (env, limiter) = (&namespace.env, namespace.limiters.of(id));
        let mut kept = limits.bytes.map_or(u64::MAX, |it| it - it / FREE_SHARE);
        if let Some(space) = space {
            let mut txn = namespace.kv.begin();
            let top = store::inode::require(&mut *txn, id.top, ReadMode::Snapshot).await?;
            let table = match top.data {
                InodeData::Directory { layout, .. } => layout.map(|layout| layout.table),
                _ => None,
            };
            let table = table.unwrap_or(DEFAULT_TABLE);
            if has_full_disk(&namespace.cluster.routing(), table, space) {
                let used = limit::used(&mut *txn, id).await?.bytes;
                kept = kept.min(used - used / DISK_SHARE);
            }
            *limiter.position.lock().await = 0;
        }
        let end = env.now() + TRIM_TIME;
        while env.now() < end {
            let mut from_ns = limiter.position.lock().await;
            let mut txn = namespace.kv.begin();
            let used = limit::used(&mut *txn, id).await?;
            let due = limit::oldest(&mut *txn, id.top, AT_ONCE_NS..AT_ONCE_NS + 1, 1).await?;
            drop(txn);
            if used.bytes <= kept && limits.age_seconds.is_none() && due.is_empty() {
                return Ok(None);
            }
            let deadline = env.now() + TRANSACTION_TIME;
            let evicted = namespace.evict(id, kept, &mut from_ns, &mut search, deadline);
            if !evicted.await?.has_progress {
                return Ok(None);
            }
        }
        Ok(Some(search))
    }
}

/// Whether a chain of the table has a replica on a disk that is nearly full.
fn has_full_disk(map: &RoutingInfo, table: ChainTableId, space: &SpaceReply) -> bool {
    let mut tables = map.tables.values().filter(|it| it.id == table);
    let newest = tables.next_back().map_or(&[][..], |table| &table.chains);
    let disks = space.disks.iter().filter(|disk| disk.failure.is_none());
    let mut full = disks.filter(|disk| disk.used_bytes > disk.capacity_bytes / 100 * DISK_PERCENT);
    full.any(|disk| {
        let mut targets = map.targets.values();
        targets.any(|it| (it.node, it.disk) == (disk.node, disk.disk) && newest.contains(&it.chain))
    })
}

impl Worker for CacheTrimmer {
    fn name(&self) -> &'static str {
        "cache-trimmer"
    }

    async fn step(&mut self) -> Next {
        if let Err(error) = self.trim().await {
            tracing::warn!(%error, "cannot remove old files from a cache directory now, will retry");
        }
        Next::Wait(if self.caches.is_empty() {
            EVERY_IDLE
        } else {
            EVERY
        })
    }

    fn status(&self) -> String {
        format!("{} cache directories", self.caches.len())
    }
}
