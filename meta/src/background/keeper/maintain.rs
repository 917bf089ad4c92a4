//! The trash, the schedule and the space of one fileset (protocol TS2, SN9, SN10).

use std::{
    collections::BTreeMap,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use kv::Kv as _;
use kv::{ReadMode, Transaction};
use types::{fileset::FilesetId, id::InodeId, layout::Layout, limit::LimitKind};

use super::{Again, BATCH, Keeper};
use crate::{
    error::{MetaError, Need},
    ops::{
        Context,
        history::{removal, view},
        resolve, snapshots,
    },
    rules::schedule::{self, Period},
    store::{
        self,
        filesets::{
            fileset::{self, Fileset},
            past, snapshot, tasks, trash, work,
        },
    },
};

/// Above this percentage of a disk, the trash loses a tenth of its data each time that it is looked
/// at.
const DISK_PERCENT_MAX: u64 = 90;

const MINUTE: Duration = Duration::from_secs(60);
const HOUR: Duration = Duration::from_secs(3600);

impl Keeper {
    pub(super) async fn maintain(&self, id: FilesetId) -> Again {
        let Some(record) = fileset::load(&mut *self.namespace.kv.begin(), id).await? else {
            return Ok(None);
        };
        let scheduled = match record.top {
            Some(top) => self.follow_schedule(id, top, &record).await?,
            None => None,
        };
        let trashed = self.expire_trash(id, &record).await?;
        let measured = self.measure(id, &record).await?;
        if record.top.is_none() && trashed.is_none() {
            self.namespace
                .run_own(self.deadline(), move |txn, _| {
                    Box::pin(remove_if_unused(txn, id))
                })
                .await?;
        }
        Ok([scheduled, trashed, measured].into_iter().flatten().min())
    }

    /// Whether a disk is fuller than this.
    pub(super) async fn is_short_of_space(&self, percent: u64) -> bool {
        let space = self.namespace.cluster.space(self.deadline()).await;
        let is_full = |it: &types::rpc::mgmtd::DiskSpace| {
            it.failure.is_none()
                && u128::from(it.used_bytes) * 100
                    > u128::from(it.capacity_bytes) * u128::from(percent)
        };
        space.is_ok_and(|space| space.disks.iter().any(is_full))
    }

    async fn expire_trash(&self, id: FilesetId, record: &Fileset) -> Again {
        let (bytes, quota) = {
            let txn = &mut *self.namespace.kv.begin();
            if trash::oldest(txn, id, 1).await?.is_empty() {
                return Ok(None);
            }
            let quota = match store::limit::load_member(txn, record.top.unwrap_or_default())
                .await?
                .tops
                .get(LimitKind::Quota)
            {
                Some(quota) => store::limit::load(txn, quota)
                    .await?
                    .and_then(|it| it.bytes),
                None => None,
            };
            (trash::bytes(txn, id).await?, quota)
        };
        let by_space = if self.is_short_of_space(DISK_PERCENT_MAX).await {
            bytes - bytes.div_ceil(10)
        } else {
            u64::MAX
        };
        let (namespace, bytes_max) = (&*self.namespace, by_space.min(quota.unwrap_or(u64::MAX)));
        let again = self.repeat(|| {
            Box::pin(namespace.run_own(self.deadline(), move |txn, ctx| {
                Box::pin(expire(txn, ctx, id, bytes_max))
            }))
        });
        Ok(again.await?.or(Some(tasks::next(
            self.now_ns(),
            removal::trash_period(record),
        ))))
    }

    async fn follow_schedule(&self, id: FilesetId, top: InodeId, record: &Fileset) -> Again {
        let (periods, user) = (
            schedule::periods(record.schedule, self.now_ns()),
            record.scheduled_by,
        );
        let (is_scheduled, mut missed, mut has_more) = (!periods.is_empty(), None, false);
        for period in periods.into_iter().map(Arc::new) {
            let kept = self.namespace.run_own(self.deadline(), move |txn, ctx| {
                let period = period.clone();
                Box::pin(async move { keep_period(txn, ctx, top, &period, user).await })
            });
            match kept.await {
                Ok(more) => has_more |= more,
                Err(error) => missed = Some(error.to_string()),
            }
        }
        let is_missed = missed.is_some();
        let noted = self.namespace.run_own(self.deadline(), move |txn, _| {
            let missed = missed.clone();
            Box::pin(fileset::change_state(txn, id, |state| {
                state.missed = missed
            }))
        });
        noted.await?;
        Ok(is_scheduled.then(|| {
            tasks::next(
                self.now_ns(),
                if is_missed || has_more { MINUTE } else { HOUR },
            )
        }))
    }

    /// Measures the data that only snapshots keep, unless that was done lately.
    async fn measure(&self, id: FilesetId, record: &Fileset) -> Again {
        let (namespace, delay) = (&*self.namespace, self.timing.delay);
        if record.newest == 0 {
            return Ok(None);
        }
        let measured_ns = fileset::state(&mut *namespace.kv.begin(), id)
            .await?
            .measured_ns;
        if tasks::next(measured_ns, delay) != tasks::next(self.now_ns(), delay) {
            let (mut changed, mut number) = (BTreeMap::<InodeId, Vec<u64>>::new(), record.newest);
            while number > 0 {
                let mut last = Some(InodeId(0));
                while let Some(after) = last {
                    let inodes =
                        past::inodes_of(&mut *namespace.kv.begin(), number, after, 8 * BATCH)
                            .await?;
                    last = inodes.last().copied();
                    inodes
                        .into_iter()
                        .for_each(|inode| changed.entry(inode).or_default().push(number));
                }
                number = snapshot::before(&mut *namespace.kv.begin(), id, number).await?;
            }
            let mut bytes = 0;
            for (inode, numbers) in changed {
                bytes += self.kept_of(inode, &numbers).await?;
                tokio::task::yield_now().await;
            }
            let noted = namespace.run_own(self.deadline(), move |txn, ctx| {
                Box::pin(fileset::change_state(txn, id, move |state| {
                    (state.snapshot_bytes, state.measured_ns) = (bytes, ctx.now_ns)
                }))
            });
            noted.await?;
        }
        Ok(Some(tasks::next(self.now_ns(), delay)))
    }

    /// All layers of a file that is saved under these snapshots, less what the file uses now.
    async fn kept_of(&self, inode: InodeId, numbers: &[u64]) -> Result<u64, MetaError> {
        let (txn, mut versions) = (&mut *self.namespace.kv.begin(), Vec::new());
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
                None => self.namespace.chunks.held(layer, &layout).await?,
            };
        }
        Ok(bytes.saturating_sub(present.map_or(0, |it| it.used())))
    }
}

/// Removes entries whose time is over, and older ones while the trash has more than `bytes_max`.
/// Returns whether there may be more.
async fn expire(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    id: FilesetId,
    bytes_max: u64,
) -> Result<bool, MetaError> {
    let seconds = fileset::load(txn, id)
        .await?
        .map_or(0, |it| it.trash_seconds);
    let (limit, mut bytes) = (txn.batch_size(BATCH), trash::bytes(txn, id).await?);
    let mut entries = trash::oldest(txn, id, limit).await?;
    let is_over = |removed_ns| ctx.now_ns.saturating_sub(removed_ns) / 1_000_000_000 >= seconds;
    entries.retain(|entry| {
        let goes = is_over(entry.shown.removed_ns) || bytes > bytes_max;
        bytes = bytes.saturating_sub(entry.bytes);
        goes
    });
    let count = removal::purge_some(txn, ctx, &entries).await?;
    if let Some(last) = entries[..count].last() {
        fileset::change_state(txn, id, |state| {
            state.dropped_ns = state.dropped_ns.max(last.shown.removed_ns);
            if !is_over(last.shown.removed_ns) {
                state.shortened_ns = ctx.now_ns;
            }
        })
        .await?;
    }
    Ok(count == limit || count < entries.len())
}

/// Takes the snapshot of the present period if it is missing, and removes at most one old one.
/// Returns whether there are more to remove.
async fn keep_period(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    top: InodeId,
    period: &Period,
    user: u32,
) -> Result<bool, MetaError> {
    let top = match store::inode::load(txn, top, ReadMode::Serializable).await? {
        Some(top) if top.nlink > 0 => top,
        // It is in the trash.
        _ => return Ok(false),
    };
    let directory = view::snapshots_of(txn, &top, ReadMode::Serializable).await?;
    let mut all = Vec::new();
    if let Some(directory) = &directory {
        for (name, mut shown) in snapshots::all(txn, directory.id).await? {
            // The owner's schedule may have taken it before root has set its own (protocol SN9).
            if user == 0
                && name == period.name.as_bytes()
                && snapshots::top_of(&shown)?.creator != 0
            {
                shown = store::inode::require(txn, shown.id, ReadMode::Serializable).await?;
                shown
                    .rare
                    .edit()
                    .snapshot
                    .iter_mut()
                    .for_each(|it| it.creator = 0);
                store::inode::store(txn, &shown);
            }
            all.push(snapshots::describe(&name, &shown)?);
        }
    }
    if all.iter().all(|it| it.name != period.name.as_bytes()) {
        let fresh = *ctx
            .more_inodes
            .get(1)
            .ok_or(MetaError::Needs(Need::Inodes(2)))?;
        let made = snapshots::create(
            txn,
            &Context {
                fresh,
                ..ctx.fork()
            },
            &top,
            period.name.as_bytes(),
            Some(user),
        )
        .await?;
        ctx.has_tasks.store(true, Ordering::Relaxed);
        all.push(made);
    }
    // This runs as root, but a schedule may remove only what its user could.
    all.retain(|it| user == 0 || it.creator == user);
    let Some((oldest, directory)) = period.oldest_extra(&all).cloned().zip(directory) else {
        return Ok(false);
    };
    let found = resolve::existing_name(txn, ctx.identity(), directory.id, &oldest.name).await?;
    snapshots::remove(txn, ctx, &found.directory, &oldest.name, found.inode).await?;
    all.retain(|it| *it != oldest);
    Ok(period.oldest_extra(&all).is_some())
}

/// Removes the records of a fileset that has no top, no snapshots and no trash.
async fn remove_if_unused(txn: &mut dyn Transaction, id: FilesetId) -> Result<(), MetaError> {
    let is_unused = fileset::load(txn, id)
        .await?
        .is_some_and(|it| it.top.is_none() && it.newest == 0);
    if is_unused && trash::oldest(txn, id, 1).await?.is_empty() {
        fileset::clear(txn, id);
        work::clear_all(txn, id);
        trash::clear_bytes(txn, id);
    }
    Ok(())
}
