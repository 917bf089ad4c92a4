//! Decides whether an operation may add to a quota or cache that is nearly full, and makes space in
//! it (protocol QU2, QU5, TR6).

use std::collections::BTreeSet;

use common::env::Instant;
use kv::{ReadMode, Transaction, transact};
use types::{
    id::{ClientId, InodeId},
    limit::{Amount, LimitId, LimitKind},
};

use crate::filesets::keeper::eviction::{self, Evicted, Search};
use crate::limiters::{Growth, GrowthPermit};
use crate::{
    error::{MetaError, Need},
    service::Namespace,
    store::{self, limit},
};

/// A cache that is full frees this part of its limit more than is needed, so that not every store
/// has to wait for a removal.
const SLACK_SHARE: u64 = 100;
/// If the operations under way add more than this part of the limit, the next one waits for them
/// instead of removing files. Otherwise a burst could empty a small cache, including the files that
/// are in use.
const UNDER_WAY_SHARE: u64 = 32;
/// The clients of this many files are asked at once to give back what they hold in a quota.
const ASKED_MAX: usize = 256;

impl Namespace {
    /// Waits until an operation can add to a directory. This server decides that.
    ///
    /// # Errors
    /// `QuotaExceeded`. A cache never refuses.
    pub(crate) async fn admit(
        &self,
        growth: Growth,
        deadline: Instant,
    ) -> Result<GrowthPermit, MetaError> {
        let (id, limiter) = (growth.id, self.limiters.of(growth.id));
        let late = |_| MetaError::Needs(Need::Permit(growth));
        let locked = self.env.timeout_at(deadline, limiter.position.lock());
        let mut from_ns = locked.await.map_err(late)?;
        let mut admitted = limiter.admitted.subscribe();
        let mut search = Search::new(growth.directory);
        // The last file whose clients were asked. `None` after all of them.
        let mut asked = Some(InodeId(0));
        loop {
            // Before the counters, so that an operation that ends in between is counted twice
            // rather than not at all.
            let under_way = *admitted.borrow_and_update();
            let read = transact(&self.env, &self.kv, deadline, |txn| {
                Box::pin(async move {
                    let limits = limit::load(txn, id).await?.unwrap_or_default();
                    Ok::<_, MetaError>((limits, limit::used(txn, id).await?))
                })
            });
            let (limits, used) = read.await?;
            let free = limits.free(used.plus(under_way));
            if let Some(amount) = free.and_then(|free| growth.within(free)) {
                return Ok(limiter.admit(id, amount));
            }
            let most = limits.bytes.unwrap_or(u64::MAX);
            if id.kind == LimitKind::Cache && under_way.bytes <= most / UNDER_WAY_SHARE {
                let coming = under_way.plus(growth.needed).bytes;
                let kept = (most - most / SLACK_SHARE).saturating_sub(coming);
                let evicted = self.evict(id, kept, &mut from_ns, &mut search, deadline);
                let evicted = evicted.await?;
                // Files may also have gone through an attempt whose result was unknown, or through
                // other requests.
                let has_changed = evicted.has_progress || evicted.found_bytes < used.bytes;
                if has_changed && self.env.now() < deadline {
                    continue;
                }
            }
            if under_way == Amount::default() {
                let can_fit = id.kind == LimitKind::Quota && growth.needed.bytes <= most;
                if let Some(after) = asked.filter(|_| can_fit) {
                    asked = self.take_back_unused(id.top, after, deadline).await?;
                    continue;
                }
                return match id.kind {
                    LimitKind::Quota => Err(MetaError::QuotaExceeded { top: id.top }),
                    // All files that are left are in use.
                    LimitKind::Cache => Ok(limiter.admit(id, growth.needed)),
                };
            }
            let changed = self.env.timeout_at(deadline, admitted.changed());
            // The sender belongs to the limiter, so it still exists.
            let _changed = changed.await.map_err(late)?;
        }
    }

    /// Asks the clients of some files of a quota, from the one after `after` on, to give back their
    /// spare bytes, and to end the sessions of removed files that they have closed. Returns the
    /// last of these files, if there was one.
    async fn take_back_unused(
        &self,
        top: InodeId,
        after: InodeId,
        deadline: Instant,
    ) -> Result<Option<InodeId>, MetaError> {
        let found = transact(&self.env, &self.kv, deadline, |txn| {
            Box::pin(async move {
                let files = limit::held(txn, top, after, ASKED_MAX).await?;
                let mut holders = BTreeSet::new();
                kv::rehearse(txn, &files, |txn, it| Box::pin(clients_of(txn, *it))).await;
                for inode in &files {
                    holders.extend(clients_of(txn, *inode).await?);
                }
                Ok::<_, MetaError>((files.last().copied(), holders))
            })
        });
        let (last, holders) = found.await?;
        self.ask_for_unused(holders.into_iter().collect(), deadline)
            .await?;
        Ok(last)
    }

    /// Removes files from a cache in one transaction (`eviction::evict`). `from_ns` is the value of
    /// the locked `Limiter::position`.
    pub(crate) async fn evict(
        &self,
        id: LimitId,
        kept_bytes: u64,
        from_ns: &mut u64,
        search: &mut Search,
        deadline: Instant,
    ) -> Result<Evicted, MetaError> {
        let (oldest_ns, before) = (*from_ns, search.clone());
        let evicted = self.run_own(deadline, |txn, ctx| {
            Box::pin(eviction::evict(
                txn,
                ctx,
                id,
                kept_bytes,
                oldest_ns,
                before.clone(),
            ))
        });
        let (evicted, after) = evicted.await?;
        *search = after;
        *from_ns = evicted.next_ns;
        Ok(evicted)
    }
}

/// The clients that have a session of a file, each with that file.
async fn clients_of(
    txn: &mut dyn Transaction,
    file: InodeId,
) -> Result<Vec<(ClientId, InodeId)>, MetaError> {
    let sessions =
        store::session::elsewhere(txn, file, ClientId(0), false, ReadMode::Snapshot).await?;
    Ok(sessions.iter().map(|it| (it.client, file)).collect())
}
