//! Drops entries of the trash: when their time is over, when they exceed a quota, and when disks
//! are full (protocol TS2, HI6, HI7).

use std::collections::{BTreeMap, BinaryHeap};

use kv::{Kv as _, ReadMode, Transaction};
use types::{
    fileset::{FilesetId, Policy},
    id::{ChainTableId, InodeId},
    limit::{Amount, LimitId, Limits},
};

use crate::{
    error::MetaError,
    filesets::{freezer::TRANSACTION_TIME, removal},
    operation::{Context, batch},
    service::Namespace,
    store::{
        filesets::{
            fileset, inner, references,
            trash::{self, Account, TrashEntry},
        },
        limit,
    },
};

/// The most entries that one transaction drops.
const BATCH: usize = 128;

/// Drops the first of these entries, and notes that in their filesets. Returns their number.
async fn drop_entries(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    entries: &[TrashEntry],
    is_early: bool,
) -> Result<usize, MetaError> {
    let count = removal::purge_some(txn, ctx, entries).await?;
    let newest = BTreeMap::from_iter(
        entries[..count]
            .iter()
            .map(|it| (it.fileset, it.shown.removed_ns)),
    );
    for (id, removed_ns) in newest {
        fileset::change_state(txn, id, |state| {
            state.dropped_ns = state.dropped_ns.max(removed_ns);
            if is_early {
                state.shortened_ns = ctx.now_ns;
            }
        })
        .await?;
    }
    Ok(count)
}

/// Drops entries of a fileset whose time is over. Returns whether there may be more.
pub(super) async fn expire(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    id: FilesetId,
) -> Result<bool, MetaError> {
    let seconds = fileset::load(txn, id)
        .await?
        .map_or(0, |it| it.trash_seconds);
    let limit = txn.batch_size(BATCH);
    let mut entries = trash::oldest(txn, Account::Fileset(id), None, limit).await?;
    entries.retain(|it| ctx.now_ns.saturating_sub(it.shown.removed_ns) / 1_000_000_000 >= seconds);
    Ok(drop_entries(txn, ctx, &entries, false).await? > 0)
}

/// The limits of a quota and its trash, if that exceeds them.
async fn excess(
    txn: &mut dyn Transaction,
    top: InodeId,
) -> Result<Option<(Limits, Amount)>, MetaError> {
    let kept = trash::amount(txn, Account::Quota(top)).await?;
    let limits = limit::load(txn, LimitId::quota(top)).await?;
    Ok(limits
        .filter(|it| it.free(kept).is_none())
        .map(|it| (it, kept)))
}

/// The deepest quota below `top` that its trash exceeds, or else `top`.
async fn deepest_excess(txn: &mut dyn Transaction, top: InodeId) -> Result<InodeId, MetaError> {
    let (mut found, mut level) = (top, vec![top]);
    while !level.is_empty() {
        kv::rehearse(txn, &level, |txn, it| Box::pin(excess(txn, *it))).await;
        kv::rehearse(txn, &level, |txn, it| {
            Box::pin(inner::all(txn, *it, Policy::Quota))
        })
        .await;
        for directory in std::mem::take(&mut level) {
            if excess(txn, directory).await?.is_some() {
                found = directory;
            }
            level.extend(inner::all(txn, directory, Policy::Quota).await?);
        }
    }
    Ok(found)
}

/// Drops the oldest entries of a quota while they exceed it. Returns whether there may be more.
pub(super) async fn trim(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    mut top: InodeId,
) -> Result<bool, MetaError> {
    if excess(txn, top).await?.is_some() {
        // Inner quotas go first, so that the excess of one user does not cost others their trash.
        top = deepest_excess(txn, top).await?;
    }
    let account = Account::Quota(top);
    let Some((limits, mut kept)) = excess(txn, top).await? else {
        if trash::oldest(txn, account, None, 1).await?.is_empty() {
            trash::clear_sums(txn, account);
        }
        return Ok(false);
    };
    let limit = txn.batch_size(BATCH);
    let mut entries = trash::oldest(txn, account, None, limit).await?;
    entries.retain(|entry| {
        let goes = limits.free(kept).is_none();
        kept = kept.minus(entry.amount(account));
        goes
    });
    Ok(drop_entries(txn, ctx, &entries, true).await? > 0)
}

/// Whether dropping an entry frees its lowest layer.
async fn frees_space(txn: &mut dyn Transaction, entry: &TrashEntry) -> Result<bool, MetaError> {
    let stack = trash::load_inode(txn, entry.inode)
        .await?
        .map(|it| it.inode.stack())
        .unwrap_or_default();
    match stack.frozen.last().map(|it| it.id).or(stack.top) {
        Some(layer) => Ok(references::holders(txn, layer, ReadMode::Snapshot)
            .await?
            .len()
            < 2),
        None => Ok(false),
    }
}

/// Drops entries after `last` until `wanted` bytes are free. Returns the bytes, and the last entry
/// that it has looked at.
async fn free(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    account: Account,
    last: Option<TrashEntry>,
    wanted: u64,
) -> Result<(u64, Option<TrashEntry>), MetaError> {
    let limit = txn.batch_size(BATCH);
    let entries = trash::oldest(txn, account, last.as_ref(), limit).await?;
    let frees = batch::each(txn, ctx, &entries, |txn, _, it| {
        Box::pin(frees_space(txn, it))
    })
    .await?;
    let mut last = entries[..frees.len()].last().cloned();
    let (mut chosen, mut bytes) = (Vec::new(), 0);
    for (entry, frees) in entries.into_iter().zip(frees) {
        if frees && bytes < wanted {
            bytes += entry.bytes;
            chosen.push(entry);
        }
    }
    let count = drop_entries(txn, ctx, &chosen, true).await?;
    if count < chosen.len() {
        last = chosen[..count].last().cloned();
    }
    Ok((chosen[..count].iter().map(|it| it.bytes).sum(), last))
}

impl Namespace {
    /// Frees up to `wanted` bytes on a table, and leaves at least about `floor` in its trash. The
    /// largest trash goes first.
    pub(crate) async fn shorten_trash(
        &self,
        table: ChainTableId,
        wanted: u64,
        floor: u64,
    ) -> Result<(), MetaError> {
        let mut all = BinaryHeap::from(trash::on_table(&mut *self.kv.begin(), table).await?);
        let mut wanted = wanted.min(
            all.iter()
                .map(|(bytes, _)| bytes)
                .sum::<u64>()
                .saturating_sub(floor),
        );
        let mut positions = BTreeMap::new();
        while let Some((bytes, id)) = all.pop().filter(|_| wanted > 0) {
            let last = positions.remove(&id);
            let step = self.run_own(self.env.now() + TRANSACTION_TIME, move |txn, ctx| {
                Box::pin(free(
                    txn,
                    ctx,
                    Account::Table(id, table),
                    last.clone(),
                    wanted,
                ))
            });
            match step.await? {
                (freed, Some(last)) => {
                    wanted = wanted.saturating_sub(freed);
                    positions.insert(id, last);
                    all.push((bytes.saturating_sub(freed), id));
                }
                // The rest frees nothing, so it must not make other trashes shorter either.
                (_, None) => {
                    wanted = wanted.min(
                        all.iter()
                            .map(|(bytes, _)| bytes)
                            .sum::<u64>()
                            .saturating_sub(floor),
                    )
                }
            }
        }
        Ok(())
    }
}
