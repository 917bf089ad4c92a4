//! - `FSET` + fileset -> `Fileset`. Each change of one of its inodes reads this for conflict
//!   (protocol VO4).
//! - `FSTA` + fileset -> `State`: what background work has found out. No other operation conflicts
//!   with it.

use std::{collections::BTreeMap, ops::Range, time::Duration};

use kv::{ReadMode, Transaction};
use serde::{Deserialize, Serialize};
use types::{
    codec::Versioned,
    fileset::{FilesetId, Schedule, Transfer},
    id::InodeId,
};

use crate::{error::MetaError, store::table::Table};

/// The settings of all filesets.
pub const FILESETS: Table<FilesetId, Fileset> = Table::new(*b"FSET");
/// Their states. Many have none.
pub const STATES: Table<FilesetId, State> = Table::new(*b"FSTA");

/// A pause that would end later than this comes from a wrong clock, and does not count.
const PAUSE_NS_MAX: u64 = 30_000_000_000;

/// The settings of a fileset.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fileset {
    /// `None` after it was removed. The record stays as long as clones need its snapshots.
    pub top: Option<InodeId>,
    /// The path of the top when it became one, for people.
    pub label: String,
    /// The number of its newest snapshot; 0 if it has none.
    pub newest: u64,
    /// The number of the last snapshot that had a name, also if it is gone (protocol HI5).
    pub last_shown: u64,
    /// Which snapshots are taken by themselves.
    pub schedule: Schedule,
    /// The user who has set the schedule. Its snapshots count as theirs.
    pub scheduled_by: u32,
    /// For how many seconds removed files are kept.
    pub trash_seconds: u64,
    /// The last pause, in nanoseconds since 1970 (protocol SN3).
    pub pause: Range<u64>,
}

impl Versioned for Fileset {
    const VERSION: u16 = 1;
}

impl Fileset {
    /// Whether it still matters to its inodes. Otherwise the record is about to be removed.
    pub fn is_active(&self) -> bool {
        self.top.is_some() || self.newest > 0
    }

    /// The stamp that an inode gets when it changes.
    pub fn stamp(&self) -> u64 {
        self.newest.max(self.last_shown)
    }

    /// Whether writers have to wait.
    pub fn is_paused(&self, now_ns: u64) -> bool {
        (1..=PAUSE_NS_MAX).contains(&self.pause.end.saturating_sub(now_ns))
    }

    /// How long it takes until another pause may begin, so that pauses take at most a tenth of the
    /// time.
    pub fn until_next_pause(&self, now_ns: u64) -> Duration {
        let length = self
            .pause
            .end
            .saturating_sub(self.pause.start)
            .min(PAUSE_NS_MAX);
        let passed = now_ns.checked_sub(self.pause.end);
        Duration::from_nanos(passed.map_or(0, |passed| (9 * length).saturating_sub(passed)))
    }
}

/// What background work has found out about a fileset.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct State {
    /// See `FilesetInfo`.
    pub snapshot_bytes: u64,
    /// See `FilesetInfo`.
    pub measured_ns: u64,
    /// Why the last snapshot of the schedule was not taken.
    pub missed: Option<String>,
    /// When entries of the trash were last removed before their time. 0: never
    pub shortened_ns: u64,
    /// The time of the newest removal that the trash has dropped. 0: none
    pub dropped_ns: u64,
    /// The quotas that count its snapshots (`kept`).
    pub quotas: Vec<InodeId>,
    /// How often a snapshot was taken or dropped in a quota. That spoils a measurement.
    pub changes: u64,
    /// At the last measurement, its snapshots kept more than one of these quotas allows.
    pub is_above_quota: bool,
    /// Until then, a snapshot waits for lazy clones, so new clones are full ones.
    pub filling_until_ns: u64,
    /// Removed snapshots by their numbers, and when a program last had one of their files open.
    pub open_snapshots: BTreeMap<u64, u64>,
    /// See `FilesetInfo`.
    pub transfers: Vec<Transfer>,
}

impl Versioned for State {
    const VERSION: u16 = 1;
}

/// The record of a fileset. Conflicts when it changes.
pub async fn load(txn: &mut dyn Transaction, id: FilesetId) -> Result<Option<Fileset>, MetaError> {
    FILESETS.load(txn, id, ReadMode::Serializable).await
}

/// The records of those of these filesets that exist.
pub async fn load_all(
    txn: &mut dyn Transaction,
    ids: &[FilesetId],
) -> Result<Vec<(FilesetId, Fileset)>, MetaError> {
    if txn.is_remote() && ids.len() > 1 {
        let all = ids.iter().map(|id| FILESETS.key(*id));
        txn.prefetch(Vec::from_iter(all).into()).await?;
    }
    let mut found = Vec::new();
    for id in ids {
        found.extend(load(txn, *id).await?.map(|fileset| (*id, fileset)));
    }
    Ok(found)
}

/// The number of the newest snapshot of these filesets, or 0.
pub async fn newest(txn: &mut dyn Transaction, ids: &[FilesetId]) -> Result<u64, MetaError> {
    Ok(load_all(txn, ids)
        .await?
        .iter()
        .map(|(_, it)| it.newest)
        .max()
        .unwrap_or(0))
}

/// Writes a record.
pub fn store(txn: &mut dyn Transaction, id: FilesetId, fileset: &Fileset) {
    FILESETS.store(txn, id, fileset);
}

/// Removes all records of a fileset.
pub fn clear(txn: &mut dyn Transaction, id: FilesetId) {
    FILESETS.clear(txn, id);
    STATES.clear(txn, id);
    super::conversion::CONVERSIONS.clear(txn, id);
}

/// Up to `limit` filesets that follow this one. Conflicts with nothing.
pub async fn list(
    txn: &mut dyn Transaction,
    last: FilesetId,
    limit: usize,
) -> Result<Vec<(FilesetId, Fileset)>, MetaError> {
    FILESETS
        .list(txn, FILESETS.after(Some(last)), limit, ReadMode::Snapshot)
        .await
}

/// The states of up to `limit` filesets that follow this one. Many have none.
pub async fn list_states(
    txn: &mut dyn Transaction,
    last: FilesetId,
    limit: usize,
) -> Result<Vec<(FilesetId, State)>, MetaError> {
    STATES
        .list(txn, STATES.after(Some(last)), limit, ReadMode::Snapshot)
        .await
}

/// The state of a fileset. Conflicts with nothing.
pub async fn state(txn: &mut dyn Transaction, id: FilesetId) -> Result<State, MetaError> {
    Ok(STATES
        .load(txn, id, ReadMode::Snapshot)
        .await?
        .unwrap_or_default())
}

/// Changes the state of a fileset that exists.
pub async fn change_state(
    txn: &mut dyn Transaction,
    id: FilesetId,
    change: impl FnOnce(&mut State) + Send,
) -> Result<(), MetaError> {
    let old = STATES
        .load(txn, id, ReadMode::Serializable)
        .await?
        .unwrap_or_default();
    let mut new = old.clone();
    change(&mut new);
    if new != old && load(txn, id).await?.is_some() {
        STATES.store(txn, id, &new);
    }
    Ok(())
}
