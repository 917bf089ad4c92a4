//! The trash, the schedule and the space of one fileset (protocol TS2, SN9, SN10).

use std::{sync::Arc, time::Duration};

use kv::{Kv as _, ReadMode, Transaction};
use types::{fileset::FilesetId, id::InodeId};

use super::{Again, Keeper, reclaiming};
use crate::{
    error::MetaError,
    filesets::{removal, snapshots, space},
    operation::Context,
    resolve::{self, view},
    rules::schedule::{self, Period},
    store::{
        self,
        filesets::{
            fileset::{self, Fileset},
            kept::Kept,
            tasks,
            trash::{self, Account},
            work,
        },
    },
};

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
        if trash::oldest(
            &mut *self.namespace.kv.begin(),
            Account::Fileset(id),
            None,
            1,
        )
        .await?
        .is_empty()
        {
            return Ok(None);
        }
        let again = self
            .repeat_own(move |txn, ctx| Box::pin(reclaiming::expire(txn, ctx, id)))
            .await?;
        Ok(again.or(Some(tasks::next(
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
            namespace.measure(id).await?;
        }
        Ok(Some(tasks::next(self.now_ns(), delay)))
    }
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
        all.push(snapshots::create(txn, ctx, &top, period.name.as_bytes(), Some(user)).await?);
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
    if is_unused
        && trash::oldest(txn, Account::Fileset(id), None, 1)
            .await?
            .is_empty()
    {
        space::record(txn, id, Vec::new(), &Kept::default()).await?;
        fileset::clear(txn, id);
        work::clear_all(txn, id);
        trash::clear_sums(txn, Account::Fileset(id));
    }
    Ok(())
}
