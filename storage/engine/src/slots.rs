//! Slots in use. A slot is in use while an `Arc<Slot>` of it exists. When the last one is dropped,
//! the slot is free, unless a record at rest has taken it over (`Slot::rest`).
//!
//! This implements rule E5: a record in memory holds its slots, a reader holds the slot that it
//! reads, and the committer holds a replaced record until its replacement is durable.
//!
//! Invariant: while a slot is in use, none of its bytes is written twice (`high_water`). The only
//! exception are blocks that every version in the slot has in the log (`fold`). So bytes that can
//! be read are never overwritten.

mod shrinking;

use std::{
    collections::BTreeSet,
    fmt, io,
    sync::{
        Arc,
        atomic::{AtomicU32, AtomicU64, Ordering},
    },
    time::Duration,
};

use common::{buf::SharedBuf, env::Instant, sync::Mutex};
use futures::future::join_all;
use tokio::sync::Notify;
use types::chunk::NEW_CHUNK_PERCENT;

use crate::{
    allocator::{Allocator, Released},
    device::Device,
    error::EngineError,
    group::{GroupId, Position, SizeClass},
    health::Health,
};

/// A slot in use.
pub(crate) struct Slot {
    position: Position,
    /// The number of bytes from the start that have been written or are being written.
    high_water: AtomicU32,
    /// It stays in use when this is dropped.
    rests: bool,
    pool: SlotPool,
}

impl fmt::Debug for SlotPool {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SlotPool").finish_non_exhaustive()
    }
}

impl fmt::Debug for Slot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Slot({})", self.position)
    }
}

impl Slot {
    pub(crate) fn position(&self) -> Position {
        self.position
    }

    pub(crate) fn bytes(&self) -> u32 {
        self.position.group.class.slot_bytes()
    }

    /// Leaves the slot to a record at rest. `SlotPool::slot` takes it back.
    pub(crate) fn rest(&mut self) {
        self.rests = true;
    }

    /// Whether the group's file may end before the end of this slot after a crash. In this case the
    /// file must be synced before a record refers to the slot, even when nothing was written to it.
    pub(crate) fn is_beyond_durable(&self) -> bool {
        let allocation = self.pool.0.allocation.lock();
        let durable = allocation.allocator.durable_bytes(self.position.group);
        durable < Some(self.position.end())
    }

    /// Claims the bytes from `from` to `to` for writing. Returns false when some of them have been
    /// claimed before. A gap between the bytes claimed earlier and `from` can never be claimed
    /// later; its blocks lie in the log.
    pub(crate) fn claim(&self, from: u32, to: u32) -> bool {
        assert!(from <= to && to <= self.bytes(), "claim {from}..{to}");
        let claim = |claimed| (claimed <= from).then_some(to);
        self.high_water
            .try_update(Ordering::Relaxed, Ordering::Relaxed, claim)
            .is_ok()
    }

    /// Marks the bytes up to `to` as claimed, because blocks of the log are about to be folded
    /// there.
    pub(crate) fn claim_up_to(&self, to: u32) {
        self.high_water.fetch_max(to, Ordering::Relaxed);
    }

    /// Writes consecutive pieces, starting at `from`. The caller must have claimed these bytes.
    pub(crate) async fn write(&self, from: u32, pieces: Vec<SharedBuf>) -> io::Result<()> {
        let mut offset = self.position.offset() + u64::from(from);
        let writes = pieces.into_iter().map(|piece| {
            let start = offset;
            offset += piece.len() as u64;
            self.pool
                .0
                .device
                .write(self.position.group.into(), start, piece)
        });
        // Wait for all writes, even when one fails: the slot must not become free while a write is
        // in flight.
        let results = join_all(writes.collect::<Vec<_>>()).await;
        results.into_iter().collect()
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        if self.rests {
            return;
        }
        let released = self
            .pool
            .0
            .allocation
            .lock()
            .allocator
            .release(self.position);
        if released != Released::InUse {
            self.pool.0.group_emptied.notify_one();
        }
    }
}

/// The space usage of a disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Space {
    /// Bytes that chunks may take: those in use, and those that could still be written at the last
    /// `measure_space`.
    pub capacity_bytes: u64,
    /// Bytes of all slots in use.
    pub used_bytes: u64,
    /// Whether an update has failed for lack of space, and there is still none for it.
    pub is_refusing: bool,
    /// How much of the memory for records is in use, in percent.
    pub memory_percent: u64,
}

/// Space is low when this percentage of the capacity is in use (E8).
const LOW_SPACE_PERCENT: u64 = 95;

impl Space {
    /// Whether the operator should add space. This is reported before new chunks are refused.
    pub fn is_low(self) -> bool {
        self.used_bytes >= self.capacity_bytes / 100 * LOW_SPACE_PERCENT
    }
}

/// Limits on the space that chunks may use.
#[derive(Clone, Debug)]
pub(crate) struct Limits {
    /// The most bytes, however large the file system is.
    pub(crate) capacity_bytes: u64,
    /// Bytes of the file system that are reserved for records.
    pub(crate) records_reserve: u64,
    /// `records_reserve` plus the bytes that the log may still allocate. Changes while the disk is
    /// in use.
    pub(crate) reserve_bytes: Arc<AtomicU64>,
    pub(crate) preallocate_bytes: u64,
    pub(crate) group_bytes: u64,
    /// How long empty groups are kept (protocol SP1).
    pub(crate) keep_empty: Duration,
}

/// The maximum number of bytes by which a group grows at a time.
const GROWTH_BYTES_MAX: u64 = 256 << 20;

/// A group grows ahead by at most this part of the free space, because other size classes, and
/// other nodes on the same file system, may be growing too.
const GROWTH_PARTS: u64 = 8;

/// A refusal is reported at least this long, because a file system can refuse data although it
/// shows free space.
const REFUSAL_MIN: Duration = Duration::from_secs(5);

/// The purpose of an allocation, which decides the limit that applies to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// For a chunk that has no slot yet.
    NewChunk,
    /// For a new version of a chunk. Its old slot will be free afterwards.
    NewVersion,
    /// For the log of the namespace, without which no file can be removed (protocol NL7).
    NamespaceLog,
    /// For an image of the namespace. The old image and log will be free afterwards.
    NamespaceImage,
}

/// All slots of one disk. Clones are the same pool.
#[derive(Clone)]
pub(crate) struct SlotPool(Arc<SlotFiles>);

struct SlotFiles {
    device: Arc<dyn Device>,
    health: Arc<Health>,
    limits: Limits,
    allocation: Mutex<Allocation>,
    /// Locked while groups are created or grown.
    growth: tokio::sync::Mutex<()>,
    /// Notified when a group has become empty, or empty enough to be compacted.
    group_emptied: Arc<Notify>,
}

struct Allocation {
    allocator: Allocator,
    /// The bytes that slots may take, according to the last measurement.
    capacity_bytes: u64,
    /// When an update last found no slot, and its class, until there is space for it.
    refused: Option<(Instant, SizeClass)>,
    /// The class of the namespace's log, while it grows into the reserve of the records.
    overdrawn: Option<SizeClass>,
    /// The bytes that the file system had left at the last measurement, if they were too few for
    /// one of these two classes. Free slots of other sizes are then not reported.
    last_bytes: Option<u64>,
    /// Less than a quarter of the file system was free then. Other programs may need its space.
    is_short: bool,
    /// How often a file was cut.
    cuts: u64,
    /// Set after a failure and at shutdown. From then on, slots that are free in memory may still
    /// be in use on disk.
    frozen: bool,
}

impl Allocation {
    /// Whether one more slot is within the limit for this purpose.
    fn allows(&self, limits: &Limits, class: SizeClass, purpose: Purpose) -> bool {
        let limit = match purpose {
            Purpose::NewChunk | Purpose::NamespaceImage => {
                self.capacity_bytes / 100 * NEW_CHUNK_PERCENT
            }
            Purpose::NewVersion => self.capacity_bytes,
            Purpose::NamespaceLog => limits.capacity_bytes,
        };
        self.allocator.used_bytes() + u64::from(class.slot_bytes()) <= limit
    }

    /// By how many of the file system's `available` bytes the groups may grow for this purpose.
    /// The reserves stay outside of the groups, because a free slot serves only its own size class.
    fn room(&self, limits: &Limits, available: u64, purpose: Purpose) -> u64 {
        let reserve = limits.reserve_bytes.load(Ordering::Relaxed);
        available.saturating_sub(match purpose {
            Purpose::NewChunk => reserve + self.capacity_bytes / 100 * (100 - NEW_CHUNK_PERCENT),
            Purpose::NewVersion | Purpose::NamespaceImage => reserve,
            Purpose::NamespaceLog => limits.records_reserve / 2,
        })
    }
}

impl SlotPool {
    pub(crate) fn new(
        device: Arc<dyn Device>,
        health: Arc<Health>,
        limits: Limits,
        groups: &[(GroupId, u64)],
        group_emptied: Arc<Notify>,
    ) -> Self {
        let allocator = Allocator::new(limits.group_bytes, groups);
        Self(Arc::new(SlotFiles {
            device,
            health,
            allocation: Mutex::new(Allocation {
                allocator,
                capacity_bytes: limits.capacity_bytes,
                refused: None,
                overdrawn: None,
                last_bytes: None,
                is_short: false,
                cuts: 0,
                frozen: false,
            }),
            limits,
            growth: tokio::sync::Mutex::default(),
            group_emptied,
        }))
    }

    pub(crate) fn device(&self) -> &Arc<dyn Device> {
        &self.0.device
    }

    pub(crate) fn space(&self) -> Space {
        let allocation = self.0.allocation.lock();
        let used_bytes = allocation.allocator.used_bytes();
        Space {
            capacity_bytes: match allocation.last_bytes {
                Some(left) => allocation.capacity_bytes.min(used_bytes + left),
                None => allocation.capacity_bytes,
            },
            used_bytes,
            is_refusing: allocation.refused.is_some(),
            memory_percent: 0,
        }
    }

    /// Determines the capacity: the group files, and what the file system has left for them. Other
    /// programs may use it too.
    pub(crate) async fn measure(&self, now: Instant) -> io::Result<()> {
        // A file that grows meanwhile would count twice or not at all.
        let _growth = self.0.growth.lock().await;
        let (limits, available) = (&self.0.limits, self.0.device.available_bytes().await?);
        let mut allocation = self.0.allocation.lock();
        let spare = allocation.room(limits, available, Purpose::NewVersion);
        let usable = allocation.allocator.all_file_bytes().saturating_add(spare);
        allocation.capacity_bytes = usable.min(limits.capacity_bytes);
        let was_short = std::mem::replace(&mut allocation.is_short, spare < usable / 4);
        if allocation.is_short && !was_short {
            self.0.group_emptied.notify_one();
        }
        let refused = allocation.refused;
        let lacks_room = |class, purpose| {
            allocation.allocator.growth_for(class) > allocation.room(limits, available, purpose)
        };
        let is_exhausted = refused.is_some_and(|(_, class)| lacks_room(class, Purpose::NewChunk));
        let overdrawn = allocation
            .overdrawn
            .filter(|class| lacks_room(*class, Purpose::NewVersion));
        allocation.overdrawn = overdrawn;
        allocation.last_bytes = (is_exhausted || overdrawn.is_some()).then_some(spare);
        if let Some((at, class)) = refused
            && now >= at + REFUSAL_MIN
            && allocation.allows(&self.0.limits, class, Purpose::NewChunk)
            && !is_exhausted
        {
            allocation.refused = None;
        }
        Ok(())
    }

    /// Notes that an update has failed because there was no slot of this size.
    pub(crate) fn note_refusal(&self, now: Instant, slot_bytes: u64) {
        let class = slot_bytes.try_into().ok().and_then(SizeClass::holding);
        self.0.allocation.lock().refused = class.map(|class| (now, class));
    }

    /// Sets how many bytes of the file system are not available for chunks.
    pub(crate) fn set_reserve(&self, bytes: u64) {
        self.0.limits.reserve_bytes.store(bytes, Ordering::Relaxed);
    }

    /// Marks the slot as in use that a record refers to; for opening a disk. `high_water` bytes of
    /// it are in use. The group was synced before the record was written, so its file durably
    /// reaches the end of the slot. The file's part behind that may not be durable: a process may
    /// have been killed before it could sync it.
    pub(crate) fn adopt(&self, position: Position, high_water: u32) -> Result<Arc<Slot>, String> {
        let mut allocation = self.0.allocation.lock();
        let allocator = &mut allocation.allocator;
        let Some(file_bytes) = allocator.file_bytes(position.group) else {
            return Err(format!("group {} is missing", position.group));
        };
        if file_bytes < position.end() {
            return Err(format!("group {} ends at {file_bytes}", position.group));
        }
        if !allocator.take_at(position) {
            return Err(format!("slot {position} is in use twice"));
        }
        allocator.set_durable_bytes(position.group, position.end());
        drop(allocation);
        Ok(self.slot(position, high_water))
    }

    /// The owner of a slot that is marked as used and has none.
    pub(crate) fn slot(&self, position: Position, high_water: u32) -> Arc<Slot> {
        Arc::new(Slot {
            position,
            high_water: AtomicU32::new(high_water),
            rests: false,
            pool: self.clone(),
        })
    }

    /// Allocates a free slot. Creates or grows groups as needed.
    pub(crate) async fn allocate(
        &self,
        class: SizeClass,
        purpose: Purpose,
    ) -> Result<Arc<Slot>, EngineError> {
        match self.try_allocate(class, purpose).await {
            Err(EngineError::NoSpace { .. }) if Box::pin(self.remove_empty_groups(None)).await => {
                Box::pin(self.try_allocate(class, purpose)).await
            }
            result => result,
        }
    }

    async fn try_allocate(
        &self,
        class: SizeClass,
        purpose: Purpose,
    ) -> Result<Arc<Slot>, EngineError> {
        let take = |allocator: &mut Allocator| allocator.take(class);
        loop {
            if let Some(slot) = self.try_take(class, purpose, take)? {
                self.grow(slot.position, purpose).await?;
                return Ok(slot);
            }
            let growth = self.0.growth.lock().await;
            // Another task may have created a group in the meantime.
            if let Some(slot) = self.try_take(class, purpose, take)? {
                drop(growth);
                self.grow(slot.position, purpose).await?;
                return Ok(slot);
            }
            let group = self.0.allocation.lock().allocator.new_group(class);
            let group = group.ok_or_else(|| {
                let reason = format!("all numbers for groups of {class} are used up");
                self.0.health.fail(reason)
            })?;
            let created = self.0.device.create(group.into()).await;
            created.map_err(|error| self.failed(class, "create a group", &error))?;
            self.0.allocation.lock().allocator.add_group(group, 0);
        }
    }

    /// The groups that are worth compacting (`compact`), emptiest first.
    pub(crate) fn compaction_candidates(&self) -> Vec<GroupId> {
        let allocation = self.0.allocation.lock();
        if allocation.frozen {
            return Vec::new();
        }
        allocation.allocator.compaction_candidates()
    }

    /// Allocates a free slot in a group that is in use and not one of `groups`; fails with
    /// `NoSpace` when there is none. The chunk will use two slots for a moment. This must not take
    /// space that updates of existing chunks need, so the limit for new chunks applies.
    pub(crate) async fn take_outside(
        &self,
        class: SizeClass,
        groups: &BTreeSet<GroupId>,
    ) -> Result<Arc<Slot>, EngineError> {
        let take = |allocator: &mut Allocator| allocator.take_outside(class, groups);
        let slot = self.try_take(class, Purpose::NewChunk, take)?;
        let slot = slot.ok_or_else(|| self.no_space(class))?;
        self.grow(slot.position, Purpose::NewVersion).await?;
        Ok(slot)
    }

    /// Allocates the slot that `take` chooses, within the limit for this purpose.
    fn try_take(
        &self,
        class: SizeClass,
        purpose: Purpose,
        take: impl FnOnce(&mut Allocator) -> Option<Position>,
    ) -> Result<Option<Arc<Slot>>, EngineError> {
        let mut allocation = self.0.allocation.lock();
        if !allocation.allows(&self.0.limits, class, purpose) {
            drop(allocation);
            return Err(self.no_space(class));
        }
        let position = take(&mut allocation.allocator);
        drop(allocation);
        Ok(position.map(|position| self.slot(position, 0)))
    }

    /// Grows the group's file, if needed, so that it contains the slot.
    async fn grow(&self, position: Position, purpose: Purpose) -> Result<(), EngineError> {
        let Position { group, .. } = position;
        let reaches = |allocation: &Allocation| allocation.allocator.file_bytes(group);
        if reaches(&self.0.allocation.lock()) >= Some(position.end()) {
            return Ok(());
        }
        let _growth = self.0.growth.lock().await;
        let file_bytes = reaches(&self.0.allocation.lock()).unwrap_or(0);
        if file_bytes >= position.end() {
            return Ok(());
        }
        let (group_bytes, capacity) = {
            let allocation = self.0.allocation.lock();
            (
                allocation.allocator.group_bytes(group.class),
                allocation.capacity_bytes,
            )
        };
        let limits = &self.0.limits;
        // The larger a group already is, the larger the steps in which it grows.
        let step = file_bytes.clamp(
            limits.preallocate_bytes,
            limits.preallocate_bytes.max(GROWTH_BYTES_MAX),
        );
        let step = (file_bytes + step).min(group_bytes).max(position.end());
        let available = self.0.device.available_bytes().await;
        let available =
            available.map_err(|error| self.failed(group.class, "query free space", &error))?;
        let room = |purpose| self.0.allocation.lock().room(limits, available, purpose);
        let needed = position.end() - file_bytes;
        if needed > room(purpose) {
            return Err(self.no_space(group.class));
        }
        if needed > room(Purpose::NewVersion) {
            self.0.allocation.lock().overdrawn = Some(group.class);
        }
        // All classes together take at most 1 % of the disk in advance.
        let ahead = (room(Purpose::NewChunk) / GROWTH_PARTS)
            .min(capacity / 100 / u64::from(SizeClass::COUNT));
        let bytes = step.min(position.end() + ahead - ahead % u64::from(group.class.slot_bytes()));
        let reserved = self.0.device.reserve(group.into(), bytes).await;
        reserved.map_err(|error| self.failed(group.class, "grow a group", &error))?;
        self.0
            .allocation
            .lock()
            .allocator
            .set_file_bytes(group, bytes);
        Ok(())
    }

    /// Makes the data of a group and the size of its file durable.
    pub(crate) async fn sync(&self, group: GroupId) -> Result<(), EngineError> {
        let (file_bytes, cuts) = {
            let allocation = self.0.allocation.lock();
            (allocation.allocator.file_bytes(group), allocation.cuts)
        };
        let synced = self.0.device.sync(group.into()).await;
        synced.map_err(|error| self.0.health.fail(format!("cannot sync a group: {error}")))?;
        let mut allocation = self.0.allocation.lock();
        // The file may have been cut meanwhile, and have grown again after the sync.
        if allocation.cuts == cuts {
            allocation
                .allocator
                .set_durable_bytes(group, file_bytes.unwrap_or(0));
        }
        Ok(())
    }

    fn no_space(&self, class: SizeClass) -> EngineError {
        let space = self.space();
        EngineError::NoSpace {
            slot_bytes: u64::from(class.slot_bytes()),
            used_bytes: space.used_bytes,
            capacity_bytes: space.capacity_bytes,
            is_evicting: false,
        }
    }

    /// Converts an I/O error. A full disk fails only this operation; any other error takes the disk
    /// out of service.
    pub(crate) fn failed(&self, class: SizeClass, action: &str, error: &io::Error) -> EngineError {
        if matches!(
            error.kind(),
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded
        ) {
            return self.no_space(class);
        }
        self.0.health.fail(format!("cannot {action}: {error}"))
    }

    /// Deletes the files of empty groups, and returns whether there were any. With the time `now`,
    /// and while there is space, those stay that were just in use, and a small one of each class.
    pub(crate) async fn remove_empty_groups(&self, now: Option<Instant>) -> bool {
        let retired = {
            let mut allocation = self.0.allocation.lock();
            if allocation.frozen {
                return false;
            }
            let time = if allocation.is_short {
                Duration::ZERO
            } else {
                self.0.limits.keep_empty
            };
            let keeps = now
                .filter(|_| allocation.last_bytes.is_none())
                .zip(Some(time));
            allocation.allocator.take_empty_groups(keeps)
        };
        for &group in &retired {
            match self.0.device.remove(group.into()).await {
                Ok(()) => tracing::debug!(%group, "removed an empty group"),
                // The file remains until the disk is opened again.
                Err(error) => tracing::warn!(%group, %error, "cannot remove an empty group"),
            }
        }
        !retired.is_empty()
    }

    /// From now on no group is deleted: slots now become free because the engine shuts down,
    /// although records still refer to them.
    pub(crate) fn freeze(&self) {
        self.0.allocation.lock().frozen = true;
    }

    /// Checks that exactly this many slots are in use.
    pub(crate) fn check_taken(&self, expected: u64, problems: &mut Vec<String>) {
        let allocation = self.0.allocation.lock();
        allocation.allocator.check(problems);
        let (taken, _) = allocation.allocator.counts();
        if taken != expected {
            problems.push(format!(
                "{taken} slots are marked as used, but records refer to {expected}"
            ));
        }
    }

    /// Checks that all slots that records refer to are marked as used. Returns how many more slots
    /// are in use, by readers and running updates, and the number of groups.
    pub(crate) fn check(
        &self,
        referenced: &BTreeSet<Position>,
        problems: &mut Vec<String>,
    ) -> (u64, u64) {
        let allocation = self.0.allocation.lock();
        allocation.allocator.check(problems);
        for &position in referenced {
            if !allocation.allocator.is_taken(position) {
                problems.push(format!("slot {position} is in use but not marked as used"));
            }
        }
        let (taken, groups) = allocation.allocator.counts();
        (taken.saturating_sub(referenced.len() as u64), groups)
    }
}

#[cfg(test)]
mod tests {
    use common::env::Env;

    use super::*;
    use crate::device::mem::{MemDevice, PowerSwitch};

    /// When the engine shuts down, its slots become free. Their groups must not be deleted, because
    /// records refer to them.
    #[tokio::test]
    async fn a_frozen_pool_deletes_no_group() {
        let limits = Limits {
            capacity_bytes: 1 << 30,
            records_reserve: 0,
            reserve_bytes: Arc::default(),
            preallocate_bytes: 1 << 20,
            group_bytes: 0,
            keep_empty: Duration::ZERO,
        };
        let class = SizeClass::holding(1).unwrap();
        for (freeze, groups_left) in [(true, 2), (false, 1)] {
            let device = Arc::new(MemDevice::new(&Env::seeded(1), PowerSwitch::lasting()));
            let pool = SlotPool::new(device, Arc::default(), limits.clone(), &[], Arc::default());
            let mut slots = Vec::new();
            for _ in 0..=crate::group::GROUP_SLOTS_MIN {
                slots.push(pool.allocate(class, Purpose::NewChunk).await.unwrap());
            }
            if freeze {
                pool.freeze();
            }
            drop(slots);
            pool.remove_empty_groups(Some(Env::real().now())).await;
            assert_eq!(pool.device().list().await.unwrap().len(), groups_left);
        }
    }
}
