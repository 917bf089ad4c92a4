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
};

use crate::filesets::{keeper::eviction::Search, limits::caches::SECOND_NS};
use crate::limiters::Limiter;
use crate::{
    error::MetaError,
    rules::{
        chain_picker::DEFAULT_TABLE,
        free_space::{TableSpace, Unreported},
    },
    service::{Namespace, duty},
    store::{
        self,
        limit::{self, AT_ONCE_NS},
    },
};

/// The pause between two rounds, with and without caches.
const EVERY: Duration = Duration::from_secs(1);
const EVERY_IDLE: Duration = Duration::from_secs(3);
/// How often the search for old files starts from the beginning.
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
/// Caches lose what brings their disks back to this percentage (protocol HI7).
const DISK_PERCENT: u64 = 85;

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
    /// What was removed from each table because its disks were full.
    freed: BTreeMap<ChainTableId, Unreported>,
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
            freed: BTreeMap::new(),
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
        if self.last_thorough.is_none_or(is_due) {
            self.last_thorough = Some(now);
            for limiter in self.caches.values() {
                *limiter.position.lock().await = 0;
            }
        }
        let by_disks = self.allowed_by_disks().await?;
        let (mut result, mut unfinished) = (Ok(()), std::mem::take(&mut self.unfinished));
        for (id, limits) in caches {
            let search = unfinished.remove(&id).unwrap_or_default();
            match self
                .trim_one(id, &limits, by_disks.get(&id).copied(), search)
                .await
            {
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

    /// The bytes that each cache on nearly full disks may keep. All lose the same share.
    async fn allowed_by_disks(&mut self) -> Result<BTreeMap<LimitId, u64>, MetaError> {
        let (namespace, mut allowed) = (&*self.namespace, BTreeMap::new());
        if self.caches.is_empty() {
            return Ok(allowed);
        }
        // Without an answer, no disk counts as full.
        let space = namespace
            .cluster
            .space(namespace.env.now() + EVERY)
            .await
            .unwrap_or_default();
        if space
            .disks
            .iter()
            .all(|it| it.used_bytes <= it.capacity_bytes / 100 * DISK_PERCENT)
        {
            return Ok(allowed);
        }
        let mut by_table = BTreeMap::<_, Vec<_>>::new();
        for id in self.caches.keys() {
            let txn = &mut *namespace.kv.begin();
            let table = match store::inode::load(txn, id.top, ReadMode::Snapshot)
                .await?
                .map(|it| it.data)
            {
                Some(InodeData::Directory {
                    layout: Some(layout),
                    ..
                }) => layout.table,
                _ => DEFAULT_TABLE,
            };
            by_table
                .entry(table)
                .or_default()
                .push((*id, limit::used(txn, *id).await?.bytes));
        }
        for (table, caches) in by_table {
            let (freed, now) = (self.freed.entry(table).or_default(), namespace.env.now());
            let total: u64 = caches.iter().map(|(_, used)| used).sum();
            let excess =
                TableSpace::of(&namespace.cluster.routing(), table, &space).excess(DISK_PERCENT);
            let excess = excess.saturating_sub(freed.sum(now)).min(total);
            freed.add(now, excess);
            for (id, used) in caches.into_iter().filter(|_| excess > 0) {
                let kept = u128::from(used) * u128::from(total - excess) / u128::from(total);
                allowed.insert(id, u64::try_from(kept).unwrap_or(used));
            }
        }
        Ok(allowed)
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

    /// The disks leave the cache `allowed` bytes. Returns the search if the time was too short for
    /// it.
    async fn trim_one(
        &self,
        id: LimitId,
        limits: &Limits,
        allowed: Option<u64>,
        mut search: Search,
    ) -> Result<Option<Search>, MetaError> {
        let namespace = &*self.namespace;
        let (env, limiter) = (&namespace.env, namespace.limiters.of(id));
        let kept = limits
            .bytes
            .map_or(u64::MAX, |it| it - it / FREE_SHARE)
            .min(allowed.unwrap_or(u64::MAX));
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
