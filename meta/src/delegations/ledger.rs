//! An epoch and its delegations, as one transaction reads and changes them. Each record is read
//! for conflict once, and written once at the end.

use std::collections::{BTreeMap, BTreeSet, btree_map::Entry};

use kv::{ReadMode, Transaction};
use types::{
    id::{ClientId, InodeId},
    inode::{FileKind, Inode},
    layout::Layout,
    lease::{NEIGHBOURS, Unit},
    rpc::meta::{ReservedIds, UNITS_MAX},
};

use crate::{
    error::MetaError,
    store::{
        self,
        filesets::work::{self, Work},
        garbage::{self, Garbage},
        server::delegation::{self, EPOCHS, Epoch, EpochState, Holder, Holdings},
    },
};

/// The most groups in which an epoch has reserved ids. They are part of one record.
const RESERVED_MAX: usize = 256;

/// The most groups whose unused ids one transaction queues for the collector. The search for
/// orphans finds the chunks of the others.
const COLLECTED_MAX: usize = 32;

const NOT_HELD: MetaError = MetaError::NotPermitted {
    reason: "the mount does not have the delegation that the change needs; another host has taken it while this one was silent",
};

/// The records of one epoch in a transaction.
#[derive(Debug)]
pub(crate) struct Ledger {
    pub(crate) holder: Holder,
    pub(crate) epoch: Epoch,
    groups: BTreeMap<u64, Holdings>,
    changed: BTreeSet<u64>,
}

impl Ledger {
    pub(crate) fn new(client: ClientId, epoch: Epoch) -> Self {
        Self {
            holder: Holder {
                client,
                epoch: epoch.id,
            },
            epoch,
            groups: BTreeMap::new(),
            changed: BTreeSet::new(),
        }
    }

    pub(crate) async fn holdings(
        &mut self,
        txn: &mut dyn Transaction,
        group: u64,
    ) -> Result<&mut Holdings, MetaError> {
        Ok(match self.groups.entry(group) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(new) => {
                new.insert(delegation::load(txn, group, ReadMode::Serializable).await?)
            }
        })
    }

    async fn change(
        &mut self,
        txn: &mut dyn Transaction,
        group: u64,
    ) -> Result<&mut Holdings, MetaError> {
        self.changed.insert(group);
        self.holdings(txn, group).await
    }

    pub(crate) async fn holds(
        &mut self,
        txn: &mut dyn Transaction,
        unit: Unit,
    ) -> Result<bool, MetaError> {
        let holder = self.holdings(txn, unit.group()).await?.holder_of(unit);
        Ok(holder == Some(self.holder))
    }

    /// Refuses a change of a unit that the epoch does not have.
    pub(crate) async fn check(
        &mut self,
        txn: &mut dyn Transaction,
        unit: Unit,
    ) -> Result<(), MetaError> {
        self.holds(txn, unit).await?.then_some(()).ok_or(NOT_HELD)
    }

    /// Whether the epoch may get another unit. The log of a mount can have as many again that are
    /// about to be returned.
    pub(crate) fn has_space(&self) -> bool {
        self.epoch.unit_count < 2 * UNITS_MAX
    }

    /// Gives the epoch the unit of an inode. Returns false if another epoch has it.
    pub(crate) async fn add(
        &mut self,
        txn: &mut dyn Transaction,
        inode: &Inode,
    ) -> Result<bool, MetaError> {
        let (unit, own) = (Unit::of(inode), self.holder);
        match self.holdings(txn, unit.group()).await?.holder_of(unit) {
            Some(holder) if holder == own => return Ok(true),
            Some(other) if delegation::state_of(txn, other).await? != EpochState::Ended => {
                return Ok(false);
            }
            _ => {}
        }
        let holdings = self.change(txn, unit.group()).await?;
        holdings.remove(unit);
        holdings.add(own, unit);
        self.epoch.unit_count += 1;
        if inode.kind() == FileKind::Directory {
            for id in inode.filesets() {
                work::store(txn, *id, Work::Delegated, inode.id, b"");
            }
        }
        Ok(true)
    }

    /// Ends a delegation of the epoch. Returns the unused ids that were reserved with it, also if
    /// it was revoked.
    pub(crate) async fn remove(
        &mut self,
        txn: &mut dyn Transaction,
        unit: Unit,
    ) -> Result<Option<ReservedIds>, MetaError> {
        let (own, group) = (self.holder, unit.group());
        if self.holds(txn, unit).await? {
            if let Unit::Directory(id) = unit {
                let directory = store::inode::load_unsaved(txn, id, ReadMode::Snapshot).await?;
                for fileset in directory.iter().flat_map(Inode::filesets) {
                    work::clear(txn, *fileset, Work::Delegated, id);
                }
            }
            self.epoch.unit_count = self.epoch.unit_count.saturating_sub(1);
            self.change(txn, group).await?.remove(unit);
        }
        if matches!(unit, Unit::Directory(_)) {
            return Ok(None);
        }
        self.epoch.reserved.retain(|it| it.1 != group);
        Ok(self.change(txn, group).await?.release(own))
    }

    /// Whether the epoch may get further ids.
    pub(crate) fn may_reserve(&self) -> bool {
        self.has_space() && self.epoch.reserved.len() < RESERVED_MAX && !self.epoch.has_exceeded
    }

    /// Gives the epoch a group that was never used, for the entry with this number.
    pub(crate) async fn reserve(
        &mut self,
        txn: &mut dyn Transaction,
        number: u64,
        ids: ReservedIds,
    ) -> Result<(), MetaError> {
        let (own, group) = (self.holder, ids.group);
        let holdings = self.change(txn, group).await?;
        holdings.add(own, Unit::Group(group));
        holdings.of(own).reserved = Some(ids);
        self.epoch.unit_count += 1;
        self.epoch.reserved.push((number, group));
        Ok(())
    }

    /// Uses a reserved id. Returns the layout for a file with it.
    pub(crate) async fn use_id(
        &mut self,
        txn: &mut dyn Transaction,
        id: InodeId,
    ) -> Result<Layout, MetaError> {
        let (own, group) = (self.holder, id.0 / NEIGHBOURS);
        self.check(txn, Unit::Group(group)).await?;
        let reserved = self.change(txn, group).await?.of(own).reserved.as_mut();
        let used = reserved.and_then(|ids| {
            let layout = ids.layout_of(id)?.clone();
            ids.skip_over(id);
            Some(layout)
        });
        used.ok_or(MetaError::InvalidArgument {
            reason: "the id of the new inode is not reserved",
        })
    }

    /// Ends the epoch. Its other delegations do not count from now on, and the sweeper removes
    /// them. With `collected_ns`, the mount may have stored data for ids that it has not used.
    pub(crate) async fn end(
        &mut self,
        txn: &mut dyn Transaction,
        collected_ns: Option<u64>,
    ) -> Result<(), MetaError> {
        let groups = std::mem::take(&mut self.epoch.reserved);
        txn.prefetch(Vec::from_iter(groups.iter().map(|it| delegation::key(it.1))).into())
            .await?;
        for (index, (_, group)) in groups.iter().rev().enumerate() {
            let unused = self.remove(txn, Unit::Group(*group)).await?;
            if let Some((unused, now_ns)) =
                unused.zip(collected_ns).filter(|_| index < COLLECTED_MAX)
            {
                collect(txn, &unused, now_ns);
            }
        }
        self.epoch.state = EpochState::Ended;
        Ok(())
    }

    /// Writes what has changed.
    pub(crate) fn store(&self, txn: &mut dyn Transaction) {
        for group in &self.changed {
            delegation::store(txn, *group, &self.groups[group]);
        }
        EPOCHS.store(txn, self.holder.client.0, &self.epoch);
    }
}

/// Queues the removal of the chunks that a mount may have stored for unused ids.
fn collect(txn: &mut dyn Transaction, reserved: &ReservedIds, now_ns: u64) {
    for inode in reserved.ids() {
        let entry = garbage::Entry {
            queued_ns: now_ns,
            inode,
            garbage: Garbage::Remove,
        };
        if let Some(layout) = reserved.layout_of(inode) {
            garbage::store_removed(txn, entry, layout);
        }
    }
}
