//! Runs entries of a write-back log in one transaction (protocol DG6).
//!
//! **Entries are committed in their order, and each one once.** The record of the epoch has the
//! number of the last one, so any server can run a copy of a batch at any time. A batch never waits
//! for a recall, a chain, a quota or a pause.

use std::{
    collections::BTreeSet,
    sync::{Arc, atomic::Ordering::Relaxed},
};

use common::sync::Mutex;
use futures::future::BoxFuture;
use kv::{AsKvError, KeyRange, ReadMode, Reads, Transaction};
use types::{
    id::{InodeId, ROOT_INODE},
    inode::{CLOCKS_DIFFER_NS, FileKind, Inode},
    lease::{NEIGHBOURS, Unit},
    limit::LimitId,
    rpc::{
        Caller,
        meta::{
            Deferred, LogEntry, RUN_LENGTH, ReservedIds, UnitQuotas, WriteBackReply,
            WriteBackRequest,
        },
    },
};

use super::{changes, ledger::Ledger};
use crate::{
    error::MetaError,
    filesets::limits::counting,
    operation::{
        self, Context,
        executor::{Attempt, keep_result},
    },
    rules::grant::{self, Use},
    store::{
        self, dentry, directory_times,
        filesets::fileset,
        inode_key, limit,
        server::delegation::{self, EPOCHS, Epoch, EpochState},
    },
};

/// A request, and what the server has found out for it outside of the transaction.
#[derive(Debug)]
pub(crate) struct Batch<'a> {
    pub(crate) request: &'a WriteBackRequest,
    /// One unused group for each `Reserve`.
    pub(crate) groups: Vec<u64>,
    /// Whether the mount has leases on the units that it returns. Otherwise the batch ends before
    /// the first `Return`.
    pub(crate) may_return: bool,
    /// Whether the cluster allows new epochs.
    pub(crate) may_begin: bool,
    /// The number of an entry that has failed in an earlier run, and why. That run may have written
    /// a part of the entry, so the next one ends before it.
    pub(crate) failed: Mutex<Option<(u64, String)>>,
    /// The result of the last run.
    pub(crate) reply: Mutex<Option<WriteBackReply>>,
}

impl Attempt for Batch<'_> {
    fn run<'a>(
        &'a self,
        txn: &'a mut dyn Transaction,
        ctx: &'a Context<'_>,
    ) -> BoxFuture<'a, Result<(), MetaError>> {
        keep_result(self.run_in_epoch(txn, ctx), &self.reply)
    }
}

impl Batch<'_> {
    fn numbered(&self) -> impl Iterator<Item = (u64, &LogEntry)> {
        (self.request.first..).zip(&self.request.entries)
    }

    /// Whether further changes of the mount could fail although it expects them to succeed.
    fn must_pause(&self, ctx: &Context<'_>) -> bool {
        ctx.is_short || self.request.grant.as_ref() != ctx.caller.grant.as_deref()
    }

    async fn run_in_epoch(
        &self,
        txn: &mut dyn Transaction,
        ctx: &Context<'_>,
    ) -> Result<WriteBackReply, MetaError> {
        if txn.is_remote() {
            txn.prefetch(self.reads(ctx)).await?;
        }
        let mut reply = WriteBackReply {
            must_pause: self.must_pause(ctx),
            now_ns: ctx.now_ns,
            ..WriteBackReply::default()
        };
        let Some(mut ledger) = self.open(txn, ctx).await? else {
            reply.ended = Some("the metadata servers do not have the epoch of this mount; the namespace was restored, the mount was silent for days, or the upgrade of the cluster is not finished".to_owned());
            return Ok(reply);
        };
        let is_open = ledger.epoch.state != EpochState::Ended;
        if is_open {
            reply.ended = self.run_entries(txn, ctx, &mut ledger).await?;
            if reply.ended.is_some() {
                ledger.end(txn, Some(ctx.now_ns)).await?;
            }
        }
        reply.committed = ledger.epoch.committed;
        match ledger.epoch.state {
            EpochState::Ended => {
                _ = reply
                    .ended
                    .get_or_insert_with(|| "the epoch of this mount has ended".to_owned())
            }
            EpochState::Live | EpochState::Expired => {
                self.describe(txn, &mut ledger, &mut reply).await?
            }
        }
        if is_open {
            ledger.epoch.heard_ns = ctx.now_ns;
            ledger.store(txn);
            if ctx.is_short {
                delegation::use_reserve(txn);
            }
        }
        Ok(reply)
    }

    fn reads(&self, ctx: &Context<'_>) -> Reads {
        let mut reads = Reads::from(vec![EPOCHS.key(ctx.caller.client.0)]);
        reads
            .keys
            .extend(self.groups.iter().copied().map(delegation::key));
        for entry in &self.request.entries {
            match entry {
                LogEntry::Acquire(_, id)
                | LogEntry::Reserve(id)
                | LogEntry::Return(Unit::Directory(id)) => {
                    reads
                        .keys
                        .extend([store::inode::key(*id).to_vec(), limit::member_key(*id)]);
                }
                LogEntry::Return(Unit::Group(group)) => reads.keys.push(delegation::key(*group)),
                LogEntry::Change(deferred) => changes::add_reads(deferred, &mut reads),
                LogEntry::End => {}
            }
        }
        reads.keys.sort_unstable();
        reads.keys.dedup();
        reads
    }

    /// The epoch of the request, which its first entry begins. `None` if it is unknown.
    async fn open(
        &self,
        txn: &mut dyn Transaction,
        ctx: &Context<'_>,
    ) -> Result<Option<Ledger>, MetaError> {
        let (client, id) = (ctx.caller.client, self.request.epoch);
        let last = EPOCHS.load(txn, client.0, ReadMode::Serializable).await?;
        match last.map(|it| Ledger::new(client, it)) {
            Some(last) if last.epoch.id == id => return Ok(Some(last)),
            Some(last) if last.epoch.id > id => return Ok(None),
            _ if self.request.first != id || !self.may_begin => return Ok(None),
            Some(mut last) => {
                last.end(txn, Some(ctx.now_ns)).await?;
                last.store(txn);
            }
            None => {}
        }
        let epoch = Epoch {
            id,
            committed: id - 1,
            state: EpochState::Live,
            unit_count: 0,
            reserved: Vec::new(),
            has_exceeded: false,
            heard_ns: ctx.now_ns,
        };
        Ok(Some(Ledger::new(client, epoch)))
    }

    /// Runs the entries that are not committed, or the first of them. Returns why the epoch has to
    /// end, if one cannot run.
    async fn run_entries(
        &self,
        txn: &mut dyn Transaction,
        ctx: &Context<'_>,
        ledger: &mut Ledger,
    ) -> Result<Option<String>, MetaError> {
        let committed = ledger.epoch.committed;
        if self.request.first > committed + 1 {
            return Ok(Some(
                "the metadata servers lack earlier entries of the log".to_owned(),
            ));
        }
        let (failed, mut groups) = (self.failed.lock().clone(), self.groups.iter());
        let until = ctx.env.now() + operation::batch::TIME_MAX;
        for (number, entry) in self.numbered().filter(|it| it.0 > committed) {
            if let Some((_, reason)) = failed.as_ref().filter(|it| it.0 == number) {
                return Ok(Some(reason.clone()));
            }
            let may_get = ledger.epoch.state == EpochState::Live && !self.must_pause(ctx);
            let result = match entry {
                LogEntry::Change(deferred) => {
                    change(txn, ctx, ledger, deferred, number - self.request.first).await
                }
                LogEntry::End => ledger.end(txn, None).await,
                _ if self.request.is_ending => Ok(()),
                LogEntry::Return(_) if !self.may_return => break,
                LogEntry::Return(unit) => ledger.remove(txn, *unit).await.map(drop),
                _ if !may_get => Ok(()),
                LogEntry::Acquire(unit, id) => acquire(txn, ctx, ledger, *unit, *id).await,
                LogEntry::Reserve(directory) => {
                    let group = *groups.next().expect("each entry has a group");
                    reserve(txn, ctx, ledger, *directory, number, group).await
                }
            };
            if let Err(error) = result {
                if error.as_kv_error().is_none() {
                    *self.failed.lock() = Some((number, error.to_string()));
                }
                return Err(error);
            }
            ledger.epoch.committed = number;
            if ledger.epoch.state == EpochState::Ended
                || operation::batch::is_full(txn)
                || ctx.env.now() >= until
            {
                break;
            }
        }
        Ok(None)
    }

    /// Adds what the committed entries have got, also in an earlier attempt of the request.
    async fn describe(
        &self,
        txn: &mut dyn Transaction,
        ledger: &mut Ledger,
        reply: &mut WriteBackReply,
    ) -> Result<(), MetaError> {
        let (mut directories, committed) = (BTreeSet::new(), reply.committed);
        for (number, entry) in self.numbered().take_while(|it| it.0 <= committed) {
            match entry {
                LogEntry::Acquire(unit, inode) if ledger.holds(txn, *unit).await? => {
                    let quotas = match unit {
                        Unit::Directory(id) => {
                            directories.insert(*id);
                            UnitQuotas {
                                tops: quotas_of(txn, *id).await?,
                                members: BTreeSet::new(),
                            }
                        }
                        Unit::Group(_) => quotas_beside(txn, *inode).await?,
                    };
                    reply.acquired.push((*unit, quotas));
                }
                LogEntry::Reserve(_) => {
                    let group = ledger
                        .epoch
                        .reserved
                        .iter()
                        .find(|it| it.0 == number)
                        .map(|it| it.1);
                    if let Some(group) = group {
                        let ids = ledger.holdings(txn, group).await?.reserved();
                        reply.reserved.extend(ids.map(|it| (number, it.1.clone())));
                    }
                }
                LogEntry::Change(deferred) => directories.extend(deferred.change.directories()),
                _ => {}
            }
        }
        let mut tops = BTreeSet::new();
        for directory in directories {
            tops.extend(quotas_of(txn, directory).await?);
        }
        for top in tops {
            let id = LimitId::quota(top);
            let limits = limit::load(txn, id).await?.unwrap_or_default();
            let free = limits.free(limit::used(txn, id).await?);
            ledger.epoch.has_exceeded |= free.is_none();
            reply
                .credits
                .push((top, counting::unchecked(free.unwrap_or_default())));
        }
        Ok(())
    }
}

/// The tops of the quotas for which new inodes in a directory count.
async fn quotas_of(txn: &mut dyn Transaction, id: InodeId) -> Result<Vec<InodeId>, MetaError> {
    Ok(
        match store::inode::load_unsaved(txn, id, ReadMode::Snapshot).await? {
            Some(directory) => limit::for_entries(txn, &directory).await?.quota_tops(),
            None => Vec::new(),
        },
    )
}

/// The quotas of an inode, and the inodes of its group whose names all lie in just these.
async fn quotas_beside(txn: &mut dyn Transaction, id: InodeId) -> Result<UnitQuotas, MetaError> {
    let tops = limit::load_member(txn, id).await?.quota_tops();
    let mut members = BTreeSet::new();
    if !tops.is_empty() {
        for (id, member) in limit::members_of_group(txn, id.0 / NEIGHBOURS).await? {
            let is_inside = member.quotas.iter().all(|it| it.names_outside == 0);
            if is_inside && member.cache.is_none() && member.quota_tops() == tops {
                members.insert(id);
            }
        }
    }
    Ok(UnitQuotas { tops, members })
}

/// Runs the change with this position in the batch on behalf of its user.
async fn change(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    ledger: &mut Ledger,
    deferred: &Deferred,
    index: u64,
) -> Result<(), MetaError> {
    let identity = deferred.identity.clone();
    let caller = Caller {
        identity: match &ctx.caller.grant {
            Some(grant) => grant.apply(identity),
            None => identity,
        },
        ..ctx.caller.clone()
    };
    let own = Context {
        caller: &caller,
        // The trash tells the names of a file apart by the times of their removals.
        now_ns: ctx.now_ns + index,
        fresh: deferred.inode,
        deferred_ns: Some(
            deferred
                .at_ns
                .min(ctx.now_ns.saturating_add(CLOCKS_DIFFER_NS)),
        ),
        is_short: false,
        open_elsewhere: Arc::clone(&ctx.open_elsewhere),
        ..ctx.fork()
    };
    changes::run(txn, &own, ledger, deferred).await?;
    ctx.queued.fetch_or(own.queued.into_inner(), Relaxed);
    ctx.has_tasks.fetch_or(own.has_tasks.into_inner(), Relaxed);
    Ok(())
}

/// Grants a unit if that is allowed. A refusal is no error.
async fn acquire(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    ledger: &mut Ledger,
    unit: Unit,
    id: InodeId,
) -> Result<(), MetaError> {
    if id.snapshot_top().is_some() || !ledger.has_space() {
        return Ok(());
    }
    if let Some(inode) = store::inode::load_unsaved(txn, id, ReadMode::Serializable).await?
        && Unit::of(&inode) == unit
        && may_delegate(txn, ctx, &inode).await?
        && ledger.add(txn, &inode).await?
    {
        end_leases(txn, unit);
    }
    Ok(())
}

/// Whether a mount can decide by itself that a change of this inode succeeds, and may make one
/// (protocol DG2).
async fn may_delegate(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    inode: &Inode,
) -> Result<bool, MetaError> {
    let is_directory = inode.kind() == FileKind::Directory;
    let uses: &[Use] = if is_directory {
        &[Use::Write, Use::Read]
    } else {
        &[Use::Change]
    };
    let is_granted = |it: &Arc<_>| {
        uses.iter()
            .all(|used| grant::check(it, inode, *used).is_ok())
    };
    let is_plain = inode.id != ROOT_INODE && inode.is_ordinary() && !inode.is_protected();
    if !is_plain
        || !ctx.caller.grant.as_ref().is_none_or(is_granted)
        || limit::member(txn, inode).await?.cache.is_some()
    {
        return Ok(false);
    }
    let filesets = fileset::load_all(txn, inode.filesets()).await?;
    Ok(!filesets.iter().any(|(_, it)| it.is_paused(ctx.now_ns)))
}

/// Reserves the ids of a group if that is allowed. A refusal is no error.
async fn reserve(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    ledger: &mut Ledger,
    directory: InodeId,
    number: u64,
    group: u64,
) -> Result<(), MetaError> {
    if !ledger.may_reserve() || !ledger.holds(txn, Unit::Directory(directory)).await? {
        return Ok(());
    }
    let directory = store::inode::load_unsaved(txn, directory, ReadMode::Snapshot).await?;
    let inherited = directory.as_ref().and_then(Inode::layout_below);
    let pick = |run| {
        ctx.picker.pick(
            &ctx.routing,
            inherited,
            ctx.seed ^ (group * NEIGHBOURS + run),
        )
    };
    match (0..NEIGHBOURS / RUN_LENGTH).map(pick).collect() {
        Some(layouts) => {
            ledger
                .reserve(
                    txn,
                    number,
                    ReservedIds {
                        group,
                        next: 0,
                        layouts,
                    },
                )
                .await
        }
        None => Ok(()),
    }
}

/// Makes the transaction count as a change of all that lies in a unit, so that other clients give
/// up their leases.
fn end_leases(txn: &mut dyn Transaction, unit: Unit) {
    match unit {
        Unit::Directory(id) => {
            txn.add_write_conflict(dentry::range(id));
            txn.add_write_conflict(KeyRange::single(&directory_times::key(id)));
        }
        Unit::Group(group) => txn.add_write_conflict(KeyRange::single(&inode_key(
            delegation::ALL_FILES,
            delegation::first_id(group),
        ))),
    }
}
