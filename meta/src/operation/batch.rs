//! Processes many items in one transaction (protocol FD1, FD2).
//!
//! A count alone does not bound a transaction: one item can save 64 KiB of extended attributes for
//! a snapshot and again for the trash, and each of its reads can be a round trip.

use std::time::Duration;

use futures::future::{BoxFuture, join_all};
use kv::Transaction;

use super::Context;
use crate::error::MetaError;

/// A tenth of what a transaction may write, so the last item always fits.
const BYTES_MAX: usize = kv::limits::TRANSACTION_BYTES_MAX / 10;
/// A fifth of the time that a transaction may take.
pub(crate) const TIME_MAX: Duration = Duration::from_secs(1);

/// Runs `work` for the first items, and returns their results. **It can end after any item,** so
/// the caller continues behind the last result. `Transaction::batch_size` says how many items to
/// pass.
///
/// On a remote store, `work` first runs for all items at once without effect, as in `kv::rehearse`.
pub(crate) async fn each<'env, I: Sync, T: Send>(
    txn: &'env mut dyn Transaction,
    ctx: &Context<'_>,
    items: &'env [I],
    work: impl for<'a> Fn(
        &'a mut (dyn Transaction + 'env),
        &'a Context<'a>,
        &'env I,
    ) -> BoxFuture<'a, Result<T, MetaError>>,
) -> Result<Vec<T>, MetaError> {
    if txn.is_remote() && items.len() > 1 {
        let mut rehearsals = Vec::from_iter(items.iter().map_while(|_| txn.rehearsal()));
        let (fork, mut runs) = (ctx.fork(), Vec::new());
        for (txn, item) in rehearsals.iter_mut().zip(items) {
            runs.push(work(&mut **txn, &fork, item));
        }
        join_all(runs).await;
    }
    let (until, mut results) = (ctx.env.now() + TIME_MAX, Vec::new());
    for item in items {
        results.push(work(txn, ctx, item).await?);
        if is_full(txn) || ctx.env.now() >= until {
            break;
        }
    }
    Ok(results)
}

/// Whether a batch has written so much that it must end.
pub(crate) fn is_full(txn: &dyn Transaction) -> bool {
    txn.bytes() >= BYTES_MAX
}
