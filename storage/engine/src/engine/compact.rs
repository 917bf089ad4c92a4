//! Compaction moves the chunks out of groups that are mostly empty, so that their files can be
//! deleted.
//!
//! The committed content of a chunk is verified and copied to a slot in a fuller group. Then, under
//! the lock, the chunk gets the new slot, provided that the version is still the committed one and
//! no other is pending. Otherwise the new slot is freed. As for any other change, the new group is
//! synced before the change is written to the log, and the old slot is held until the change is
//! durable (E5). So after a crash, records always refer to existing bytes. An update that began
//! with the old slot detects the change when it wants to become pending, and starts again.
//!
//! One pass over all records empties all such groups. It proceeds in steps, and more urgent
//! background work runs in between. Chunks that cannot be moved are skipped. After a pass its
//! groups are not tried again for a while, so that a group that cannot be emptied is not tried all
//! the time.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use common::{env::Instant, sync::Mutex};

use super::{Inner, NewRecord};
use crate::{
    chunk_meta::{Content, Detail, Record, Version},
    committer::Urgency,
    error::EngineError,
    group::{BLOCK_BYTES, GroupId, Position, block_count},
    log::entry::LogEntry,
    slots::{Purpose, Slot},
    stored::{ChunkKey, StoredPosition},
};

/// The maximum number of slot bytes that are copied in one step. Until the copies are durable, they
/// use twice the space.
pub(super) const SLOT_BYTES_MAX: u64 = 64 << 20;
/// The maximum number of records that are examined before the lock is released.
const RECORDS_MAX: usize = 4096;

/// How long the groups of a pass are not tried again.
const RETRY_DELAY: Duration = Duration::from_secs(60);

/// The state that is kept between steps. Only the background task uses it.
#[derive(Debug, Default)]
pub(crate) struct Compaction(Mutex<Progress>);

#[derive(Debug, Default)]
struct Progress {
    pass: Option<Pass>,
    /// Groups that are not tried again before the given time.
    paused: BTreeMap<GroupId, Instant>,
    /// Groups with data that could not be read. No chunk is moved into them.
    unreadable: BTreeSet<GroupId>,
}

/// A pass over all records.
#[derive(Debug)]
struct Pass {
    /// The groups that the pass started with.
    groups: Vec<GroupId>,
    /// The groups among them that are still to be emptied.
    to_empty: BTreeSet<GroupId>,
    /// The last chunk that was examined.
    after: Option<ChunkKey>,
}

/// The result of examining some records.
pub(super) enum Next {
    Movable(ChunkKey, Arc<Version>),
    /// No movable chunk was found yet.
    Continue,
    End,
}

impl Pass {
    /// Keeps one of the groups that were to be emptied, the fullest other one of this class, so
    /// that chunks can be moved into it. Needed when the file system is full and only these groups
    /// have space. Returns false when there is no other.
    fn keep_another(&mut self, group: GroupId) -> bool {
        let is_another = |other: &&GroupId| other.class == group.class && **other != group;
        let mut others = self.groups.iter().rev().filter(is_another);
        others.any(|other| self.to_empty.remove(other))
    }
}

impl Inner {
    /// Performs one step of compaction, or less if `interrupted` returns true. Returns whether to
    /// call it again after more urgent work.
    pub(crate) async fn compact(
        &self,
        interrupted: impl Fn() -> bool,
    ) -> Result<bool, EngineError> {
        let Some(mut pass) = self.current_pass() else {
            return Ok(false);
        };
        let mut copied_bytes = 0;
        let mut ended = false;
        while copied_bytes < SLOT_BYTES_MAX && !ended && !interrupted() {
            match self.next_in(&mut pass) {
                Next::Movable(key, version) => {
                    copied_bytes += self.move_out(key, version, &mut pass).await?;
                }
                Next::Continue => tokio::task::yield_now().await,
                Next::End => ended = true,
            }
        }
        if copied_bytes > 0 {
            // The old slots become free when the moves are durable.
            self.committer.flush().wait(&self.health).await?;
        }
        let mut progress = self.compaction.0.lock();
        if ended {
            tracing::debug!(groups = ?pass.groups, "compacted");
            let until = self.env.now() + RETRY_DELAY;
            let groups = pass.groups.into_iter().map(|group| (group, until));
            progress.paused.extend(groups);
        } else {
            progress.pass = Some(pass);
        }
        Ok(ended || copied_bytes > 0)
    }

    /// The current pass, or a new one if there are groups to compact.
    fn current_pass(&self) -> Option<Pass> {
        let worth = self.slots.compaction_candidates();
        let now = self.env.now();
        let mut progress = self.compaction.0.lock();
        if let Some(mut pass) = progress.pass.take() {
            let worth = BTreeSet::from_iter(worth);
            pass.to_empty.retain(|group| worth.contains(group));
            return Some(pass);
        }
        progress.paused.retain(|_, until| *until > now);
        let groups = worth.into_iter();
        let groups: Vec<GroupId> = groups
            .filter(|group| !progress.paused.contains_key(group))
            .collect();
        (!groups.is_empty()).then(|| Pass {
            to_empty: groups.iter().copied().collect(),
            groups,
            after: None,
        })
    }

    /// Searches a limited number of records for the next chunk that can be moved.
    fn next_in(&self, pass: &mut Pass) -> Next {
        if pass.to_empty.is_empty() {
            return Next::End;
        }
        self.next_movable(&mut pass.after, &|it| pass.to_empty.contains(&it.group))
    }

    /// Searches a limited number of the records behind `after` for a chunk in a slot that it
    /// `is_to_leave`.
    pub(super) fn next_movable(
        &self,
        after: &mut Option<ChunkKey>,
        is_to_leave: &dyn Fn(Position) -> bool,
    ) -> Next {
        let (mut state, mut examined) = (self.state.lock(), 0);
        let found = state
            .all_after(*after)
            .take(RECORDS_MAX)
            .find_map(|(key, entry)| {
                examined += 1;
                *after = Some(key);
                state.positions(key, entry).any(is_to_leave).then_some(key)
            });
        if let Some(key) = found {
            let version = state
                .record(key)
                .filter(|it| it.pending.is_none())
                .and_then(|it| it.committed.clone());
            version.map_or(Next::Continue, |version| Next::Movable(key, version))
        } else if examined < RECORDS_MAX {
            Next::End
        } else {
            Next::Continue
        }
    }

    /// Moves a chunk out of the groups of a pass, or skips it. Returns the number of bytes of its
    /// new slot.
    async fn move_out(
        &self,
        key: ChunkKey,
        version: Arc<Version>,
        pass: &mut Pass,
    ) -> Result<u64, EngineError> {
        let Some(group) = version.slot().map(|slot| slot.position().group) else {
            return Ok(0);
        };
        let taken = loop {
            let mut closed = self.compaction.0.lock().unreadable.clone();
            closed.extend(&pass.to_empty);
            let taken = self.slots.take_outside(group.class, &closed).await;
            let no_space = matches!(taken, Err(EngineError::NoSpace { .. }));
            if !no_space || !pass.keep_another(group) {
                break taken;
            }
        };
        let moved = match taken {
            Ok(slot) => self.copy_to(key, &version, slot).await,
            Err(error) => Err(error),
        };
        match moved {
            // Counts even if the chunk was changed during the copy, because the work was done.
            Ok(_) => Ok(u64::from(group.class.slot_bytes())),
            Err(EngineError::NoSpace { .. }) => {
                pass.to_empty.retain(|other| other.class != group.class);
                Ok(0)
            }
            Err(error @ EngineError::ChunkCorrupt { .. }) => {
                // Readers get the same error, and scrub reports it.
                tracing::warn!(%error, %group, "cannot compact a group completely, because a chunk is damaged");
                Ok(0)
            }
            Err(error @ EngineError::ReadFailed { .. }) => {
                tracing::warn!(%error, %group, "cannot compact a group, because it cannot be read");
                // Further reads from this group could each take a long time.
                pass.to_empty.remove(&group);
                self.compaction.0.lock().unreadable.insert(group);
                Ok(0)
            }
            Err(error) => Err(error),
        }
    }

    /// Moves one chunk to another slot, independent of its group.
    pub(crate) async fn relocate(&self, key: ChunkKey) -> Result<bool, EngineError> {
        let version = {
            let mut state = self.state.lock();
            let record = state.find(key)?;
            record.and_then(|record| record.committed.clone())
        };
        let Some(version) = version else {
            return Ok(false);
        };
        let Some(class) = version.slot().map(|slot| slot.position().group.class) else {
            return Ok(false);
        };
        match self.slots.allocate(class, Purpose::NewVersion).await {
            Ok(slot) => self.copy_to(key, &version, slot).await,
            Err(EngineError::NoSpace { .. }) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Copies a version to a slot. The chunk then uses this slot, if the version is still the
    /// committed one and none is pending.
    pub(super) async fn copy_to(
        &self,
        key: ChunkKey,
        version: &Arc<Version>,
        slot: Arc<Slot>,
    ) -> Result<bool, EngineError> {
        let Some(source) = self.source(key, version).await? else {
            return Ok(false);
        };
        let blocks = block_count(source.length());
        let mut buf = self.buffers.allocate((blocks * BLOCK_BYTES) as usize);
        buf = self.read_blocks(&source, 0..blocks, buf).await?;
        // Bytes behind the end of the content may be old data. Replace them with zeros.
        buf[source.length() as usize..].fill(0);
        let claimed = slot.claim(0, blocks * BLOCK_BYTES);
        assert!(claimed, "a new slot has not been written");
        self.write_image(&slot, 0, vec![buf.freeze()]).await?;
        let position = slot.position();
        let entry = LogEntry::Relocated {
            key: key.into(),
            version: version.head.version,
            position: StoredPosition::of(position),
        };
        let detail = Arc::new(Detail::in_slot(source.detail.sums.clone()));
        let moved = Version {
            head: version.head,
            content: Some(Content::new(slot, Some(detail))),
        };
        let mut state = self.state.lock();
        let unchanged = state.record(key).is_some_and(|record| {
            let committed = record.committed.as_ref();
            record.pending.is_none()
                && committed.is_some_and(|committed| Arc::ptr_eq(committed, version))
        });
        if !unchanged {
            return Ok(false);
        }
        let record = Record {
            committed: Some(Arc::new(moved)),
            pending: None,
        };
        let change = NewRecord {
            dirty: Some(position.group),
            ..NewRecord::plain(Some(record), &entry)
        };
        drop(self.install(&mut state, key, change, Urgency::Later));
        Ok(true)
    }
}
