//! - `FSET` + fileset -> `Fileset`. Each change of one of its inodes reads this for conflict
//!   (protocol VO4).
//! - `FSTA` + fileset -> `State`: what background work has found out. No other operation conflicts
//!   with it.

use std::{ops::Range, time::Duration};

use kv::{ReadMode, Transaction};
use serde::{Deserialize, Serialize};
use types::{
    codec::{self, Versioned},
    fileset::{FilesetId, Schedule},
    id::InodeId,
};

use super::keys::{self, after, first, key_of, range_of, split};
use crate::{error::MetaError, store::decode};

pub(in crate::store) const PREFIX: [u8; 4] = *b"FSET";
pub(in crate::store) const STATE: [u8; 4] = *b"FSTA";
/// See `conversion`.
pub(in crate::store) const CONVERSION: [u8; 4] = *b"FTAB";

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
}

impl Versioned for State {
    const VERSION: u16 = 1;
}

/// The record of a fileset. Conflicts when it changes.
pub async fn load(txn: &mut dyn Transaction, id: FilesetId) -> Result<Option<Fileset>, MetaError> {
    keys::load(txn, &key_of(PREFIX, &[id.0]), ReadMode::Serializable).await
}

/// The records of those of these filesets that exist.
pub async fn load_all(
    txn: &mut dyn Transaction,
    ids: &[FilesetId],
) -> Result<Vec<(FilesetId, Fileset)>, MetaError> {
    if txn.is_remote() && ids.len() > 1 {
        let all = ids.iter().map(|id| key_of(PREFIX, &[id.0]));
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
    txn.set(&key_of(PREFIX, &[id.0]), &codec::encode(fileset));
}

/// Removes all records of a fileset.
pub fn clear(txn: &mut dyn Transaction, id: FilesetId) {
    txn.clear(&key_of(PREFIX, &[id.0]));
    txn.clear(&key_of(STATE, &[id.0]));
    txn.clear(&key_of(CONVERSION, &[id.0]));
}

/// Up to `limit` filesets that follow this one. Conflicts with nothing.
pub async fn list(
    txn: &mut dyn Transaction,
    last: FilesetId,
    limit: usize,
) -> Result<Vec<(FilesetId, Fileset)>, MetaError> {
    list_of(txn, PREFIX, last, limit).await
}

/// The states of up to `limit` filesets that follow this one. Many have none.
pub async fn list_states(
    txn: &mut dyn Transaction,
    last: FilesetId,
    limit: usize,
) -> Result<Vec<(FilesetId, State)>, MetaError> {
    list_of(txn, STATE, last, limit).await
}

async fn list_of<T: Versioned>(
    txn: &mut dyn Transaction,
    prefix: [u8; 4],
    last: FilesetId,
    limit: usize,
) -> Result<Vec<(FilesetId, T)>, MetaError> {
    let range = after(range_of(prefix, &[]), &key_of(prefix, &[last.0]));
    let items = first(txn, range, limit, ReadMode::Snapshot).await?;
    items
        .iter()
        .map(|(key, value)| Ok((FilesetId(split::<1>(key)?.0[0]), decode(key, value)?)))
        .collect()
}

/// The state of a fileset. Conflicts with nothing.
pub async fn state(txn: &mut dyn Transaction, id: FilesetId) -> Result<State, MetaError> {
    Ok(keys::load(txn, &key_of(STATE, &[id.0]), ReadMode::Snapshot)
        .await?
        .unwrap_or_default())
}

/// Changes the state of a fileset that exists.
pub async fn change_state(
    txn: &mut dyn Transaction,
    id: FilesetId,
    change: impl FnOnce(&mut State) + Send,
) -> Result<(), MetaError> {
    let key = key_of(STATE, &[id.0]);
    let old: State = keys::load(txn, &key, ReadMode::Serializable)
        .await?
        .unwrap_or_default();
    let mut new = old.clone();
    change(&mut new);
    if new != old && load(txn, id).await?.is_some() {
        txn.set(&key, &codec::encode(&new));
    }
    Ok(())
}
