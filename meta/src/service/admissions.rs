//! Decides whether an operation may add to a quota or cache that is nearly full, and makes space in a cache (protocol QU2, TR6).

use common::env::Instant;
use kv::transact;
use types::{
    id::{ClientId, InodeId, RequestId},
    limit::{Amount, LimitId, LimitKind},
    rpc::Caller,
    user::Identity,
};

use super::Namespace;
use crate::{
    error::{MetaError, Need},
    limiters::{Admission, Growth},
    ops::caches::{self, Evicted},
    store::limit,
};

/// A cache that is full frees this part of its limit more than is needed, so that not every store has to wait for a removal.
const SLACK_SHARE: u64 = 100;
/// If the operations under way add more than this part of the limit, the next one waits for them instead of removing files. Otherwise a
/// burst could empty a small cache, including the files that are in use.
const UNDER_WAY_SHARE: u64 = 32;

impl Namespace {
    /// Waits until an operation can add to a directory.
    ///
    /// # Errors
    /// `QuotaExceeded`. A cache never refuses.
    pub(super) async fn admit(
        &self,
        growth: Growth,
        deadline: Instant,
    ) -> Result<Admission, MetaError> {
        let (id, limiter) = (growth.id, self.limiters.of(growth.id));
        let late = |_| MetaError::Needs(Need::Admission(growth));
        let locked = self.env.timeout_at(deadline, limiter.position.lock());
        let mut from_ns = locked.await.map_err(late)?;
        let mut admitted = limiter.admitted.subscribe();
        loop {
            // Before the counters, so that an operation that ends in between is counted twice rather than not at all.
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
                let evicted = self.evict(id, (kept, &mut from_ns), deadline).await?;
                // Files may also have gone through an attempt whose result was unknown, or through other requests.
                let has_changed = evicted.has_progress || evicted.found_bytes < used.bytes;
                if has_changed && self.env.now() < deadline {
                    continue;
                }
            }
            if under_way == Amount::default() {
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

    /// Removes files from a cache in one transaction (`caches::evict`). `from_ns` is the value of the locked `Limiter::position`.
    pub(crate) async fn evict(
        &self,
        id: LimitId,
        (kept_bytes, from_ns): (u64, &mut u64),
        deadline: Instant,
    ) -> Result<Evicted, MetaError> {
        let caller = Caller {
            client: ClientId(0),
            request: RequestId(0),
            identity: Identity::root(),
            grant: None,
        };
        let (ctx, wanted) = (&self.context(&caller, InodeId(0)), (kept_bytes, *from_ns));
        let kv = self.kv.on_behalf_of(None, &ctx.open_elsewhere);
        let evicted = transact(&self.env, &kv, deadline, |txn| {
            Box::pin(caches::evict(txn, ctx, id, wanted))
        });
        let evicted = evicted.await?;
        *from_ns = evicted.next_ns;
        self.wake_collector(ctx);
        self.end_closed(ctx, deadline).await;
        Ok(evicted)
    }
}
