//! Bounds what snapshots keep, for each quota (protocol HI6).
//!
//! A measurement is slow. So each new snapshot adds the most that it could come to keep, and only a
//! sum above a limit makes the next one wait for a measurement.

use std::collections::BTreeMap;

use kv::{Kv as _, ReadMode, Transaction};
use types::{
    fileset::{BEFORE_RESTORE, FilesetId},
    id::InodeId,
    inode::Inode,
    layout::Layout,
    limit::{Amount, LimitId},
};

use super::freezer::TRANSACTION_TIME;
use crate::{
    error::{MetaError, Need},
    operation::Context,
    service::Namespace,
    store::{
        self,
        filesets::{
            fileset,
            kept::{KEPT, Kept},
            past, snapshot,
        },
        limit,
    },
};

/// The saved inodes that are listed at once.
const PAGE: usize = 1024;

/// What the snapshots in a quota keep, and a fileset whose part of that is only an estimate.
async fn in_quota(
    txn: &mut dyn Transaction,
    top: InodeId,
    mode: ReadMode,
) -> Result<(Amount, Option<FilesetId>), MetaError> {
    let all = KEPT.all(txn, KEPT.within(top), mode).await?;
    let estimated = all
        .iter()
        .find(|(_, it)| it.is_estimate)
        .map(|((_, id), _)| *id);
    Ok((
        all.iter()
            .fold(Amount::default(), |sum, (_, it)| sum.plus(it.amount)),
        estimated,
    ))
}

async fn exceeds(
    txn: &mut dyn Transaction,
    top: InodeId,
    amount: Amount,
) -> Result<bool, MetaError> {
    Ok(limit::load(txn, LimitId::quota(top))
        .await?
        .is_some_and(|it| it.free(amount).is_none()))
}

/// Counts a new snapshot of this user. Those of root are never refused. A restore is how users get
/// rid of bad data, so its snapshot has twice the limit.
///
/// # Errors
/// SnapshotsTooLarge, `Need::Measure`.
pub(crate) async fn admit_snapshot(
    txn: &mut dyn Transaction,
    top: &Inode,
    name: &[u8],
    user: u32,
) -> Result<(), MetaError> {
    let quotas = limit::member(txn, top).await?.quota_tops();
    let Some((id, &innermost)) = top.rare.top_of.zip(quotas.last()) else {
        return Ok(());
    };
    let factor = if name.starts_with(BEFORE_RESTORE.as_bytes()) {
        2
    } else {
        1
    };
    for &quota in quotas.iter().filter(|_| user != 0) {
        let (kept, estimated) = in_quota(txn, quota, ReadMode::Serializable).await?;
        if exceeds(
            txn,
            quota,
            Amount {
                bytes: kept.bytes / factor,
                files: kept.files / factor,
            },
        )
        .await?
        {
            return Err(
                estimated.map_or(MetaError::SnapshotsTooLarge { kept }, |id| {
                    MetaError::Needs(Need::Measure(id))
                }),
            );
        }
    }
    // A measurement admits one snapshot only, because removals make it too low without notice.
    for &quota in quotas.iter().filter(|_| user != 0) {
        for (key, kept) in KEPT
            .all(txn, KEPT.within(quota), ReadMode::Serializable)
            .await?
        {
            if !kept.is_estimate {
                KEPT.store(txn, key, &kept.estimated(Amount::default()));
            }
        }
    }
    let mut most = limit::used(txn, LimitId::quota(innermost))
        .await?
        .plus(Amount { bytes: 0, files: 1 });
    // The usage lacks what a truncate has just hidden, so at least every fifth one is measured.
    let mut lowest = None;
    for &quota in &quotas {
        let limits = limit::load(txn, LimitId::quota(quota)).await?;
        lowest = lowest
            .into_iter()
            .chain(limits.and_then(|it| it.bytes))
            .min();
    }
    most.bytes = most.bytes.max(lowest.unwrap_or(0) / 4);
    estimate(txn, id, Some(quotas), most).await
}

/// Notes that the snapshots of a fileset have changed, and may keep this much more.
pub(crate) async fn estimate(
    txn: &mut dyn Transaction,
    id: FilesetId,
    quotas: Option<Vec<InodeId>>,
    more: Amount,
) -> Result<(), MetaError> {
    let old = fileset::state(txn, id).await?.quotas;
    let kept = match old.first() {
        Some(top) => KEPT
            .load(txn, (*top, id), ReadMode::Serializable)
            .await?
            .unwrap_or_default(),
        None if quotas.is_none() => return Ok(()),
        None => Kept::default(),
    };
    record(txn, id, quotas.unwrap_or(old), &kept.estimated(more)).await
}

/// Makes the snapshots of a fileset count for these quotas, and for no others.
pub(crate) async fn record(
    txn: &mut dyn Transaction,
    id: FilesetId,
    quotas: Vec<InodeId>,
    kept: &Kept,
) -> Result<(), MetaError> {
    for top in fileset::state(txn, id).await?.quotas {
        KEPT.clear(txn, (top, id));
    }
    for top in &quotas {
        KEPT.store(txn, (*top, id), kept);
    }
    fileset::change_state(txn, id, |it| {
        it.quotas = quotas;
        it.changes += u64::from(kept.is_estimate);
    })
    .await
}

/// Stores the result of a measurement that began at this value of `State::changes`.
async fn store_measured(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    id: FilesetId,
    changes: u64,
    amount: Amount,
) -> Result<(), MetaError> {
    let Some(fileset) = fileset::load(txn, id).await? else {
        return Ok(());
    };
    let state = fileset::state(txn, id).await?;
    let quotas = match fileset.top {
        Some(top) => limit::load_member(txn, top).await?.quota_tops(),
        None => state.quotas,
    };
    let mut is_above = false;
    for &top in &quotas {
        is_above |= exceeds(txn, top, amount).await?;
    }
    if state.changes == changes {
        let shared = match quotas.last() {
            Some(&top) => limit::used(txn, LimitId::quota(top)).await?,
            None => Amount::default(),
        };
        record(
            txn,
            id,
            quotas,
            &Kept {
                amount,
                shared,
                is_estimate: false,
            },
        )
        .await?;
    }
    fileset::change_state(txn, id, |it| {
        (it.snapshot_bytes, it.measured_ns, it.is_above_quota) =
            (amount.bytes, ctx.now_ns, is_above)
    })
    .await
}

impl Namespace {
    /// Measures what only the snapshots of a fileset keep. Each of them counts as one file.
    pub(crate) async fn measure(&self, id: FilesetId) -> Result<(), MetaError> {
        let changes = fileset::state(&mut *self.kv.begin(), id).await?.changes;
        let (mut changed, mut amount) = (BTreeMap::<InodeId, Vec<u64>>::new(), Amount::default());
        let mut number = snapshot::before(&mut *self.kv.begin(), id, u64::MAX).await?;
        while number > 0 {
            let mut last = Some(InodeId(0));
            while let Some(after) = last {
                let inodes = past::inodes_of(&mut *self.kv.begin(), number, after, PAGE).await?;
                last = inodes.last().copied();
                inodes
                    .into_iter()
                    .for_each(|inode| changed.entry(inode).or_default().push(number));
            }
            amount.files += 1;
            number = snapshot::before(&mut *self.kv.begin(), id, number).await?;
        }
        for (inode, numbers) in changed {
            amount = amount.plus(Amount {
                bytes: self.kept_of(inode, &numbers).await?,
                files: numbers.len() as u64,
            });
            tokio::task::yield_now().await;
        }
        self.run_own(self.env.now() + TRANSACTION_TIME, move |txn, ctx| {
            Box::pin(store_measured(txn, ctx, id, changes, amount))
        })
        .await
    }

    /// All layers of a file that is saved under these snapshots, less what the file uses now.
    async fn kept_of(&self, inode: InodeId, numbers: &[u64]) -> Result<u64, MetaError> {
        let (txn, mut versions) = (&mut *self.kv.begin(), Vec::new());
        let present = store::inode::load(txn, inode, ReadMode::Snapshot).await?;
        for number in numbers {
            versions.extend(
                past::inode(txn, inode, *number)
                    .await?
                    .map(|saved| saved.inode),
            );
        }
        // The size of the only layer of a file is known without the chains.
        let mut layers = BTreeMap::<InodeId, (Layout, Option<u64>)>::new();
        for (file, layout) in versions
            .iter()
            .chain(&present)
            .filter_map(|it| Some((it, it.layout()?)))
        {
            let stack = file.stack();
            let is_only =
                stack.all(layout).count() == 1 && stack.frozen.iter().all(|it| !it.is_cut);
            for (layer, layout) in stack.all(layout) {
                let size = &mut layers
                    .entry(layer)
                    .or_insert_with(|| (layout.clone(), None))
                    .1;
                *size = size.or(is_only.then(|| file.used()));
            }
        }
        let mut bytes = 0;
        for (layer, (layout, size)) in layers {
            bytes += match size {
                Some(size) => size,
                None => self.chunks.held(layer, &layout).await?,
            };
        }
        Ok(bytes.saturating_sub(present.map_or(0, |it| it.used())))
    }
}
