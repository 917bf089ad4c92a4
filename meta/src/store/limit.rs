//! The records of quotas and cache directories:
//!
//! - `LIMS` + top directory + kind -> `Limits`.
//! - `LNUM` + top directory + kind + counter -> a number. Changes of counters conflict with no
//!   other change.
//! - `LCNT` + top directory + kind -> `Count`, while existing content is being counted.
//! - `MEMB` + inode id -> `LimitMember`, for each inode that `is_counted`.
//! - `LRUS` + top directory + time of the last use + inode id -> nothing, for the files and whole
//!   directories that a cache may remove.
//! - `LHLD` + top directory + inode id -> nothing, for each file of a quota for which its clients
//!   may hold more than they need.
//! - `LEMP` + top directory + checksum of the path below it + name -> time and perhaps a whole
//!   directory, for each directory that a cache has removed lately.
//!
//! Invariant: the bytes and files of a directory are the sums over its members, also after its
//! limits were removed. `replace` keeps it.

use std::ops::Range;

use kv::{KeyRange, RangeOptions, ReadMode, Transaction, key};
use serde::{Deserialize, Serialize};
use types::{
    codec::{self, Versioned},
    dentry::Name,
    id::InodeId,
    inode::{Inode, InodeData},
    lease,
    limit::{Amount, LimitId, LimitKind, Limits},
};

use super::{
    NEIGHBOURS, bad_key, decode, inode_key,
    server::{counters, delegation},
    split_inode_key,
    table::{Key as _, Table, first},
};
use crate::error::MetaError;

pub(super) const LIMITS: [u8; 4] = *b"LIMS";
pub(super) const TABLE: Table<LimitId, Limits> = Table::new(LIMITS);
/// The counts that are under way.
pub const COUNTS: Table<LimitId, Count> = Table::new(*b"LCNT");
/// It sorts before `MEMBER`, so a restore has written the counters when it corrects a member.
pub(super) const COUNTER: [u8; 4] = *b"LNUM";
pub(crate) const MEMBER: [u8; 4] = *b"MEMB";
pub(super) const LAST_USE: [u8; 4] = *b"LRUS";
pub(super) const HELD: [u8; 4] = *b"LHLD";
pub(super) const EMPTIED: [u8; 4] = *b"LEMP";

/// How many bytes of a path tell the notes of emptied directories apart (PATH_MAX).
const EMPTIED_PATH_MAX: usize = 4096;

/// The time in the order of uses of what has `Removal::Now`. It is before that of any use.
pub const AT_ONCE_NS: u64 = 0;

/// The counters of a directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Counter {
    /// See `Amount`.
    Bytes = 0,
    /// See `Amount`.
    Files = 1,
    /// The bytes of all files that were stored in a cache, or whose use was noted. It only rises.
    Turnover = 2,
    /// See `LimitedDirectory`.
    Hits = 3,
    /// See `LimitedDirectory`.
    Misses = 4,
    /// See `LimitedDirectory`.
    Removals = 5,
}

/// The state of the walk that follows when limits begin or end (protocol QU4).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Count {
    /// The user who has begun it. A cache gets only the directories of this user.
    pub user: u32,
    /// The names that it has visited.
    pub names: u64,
    /// When a client has last made a step, in nanoseconds since 1970.
    pub alive_ns: u64,
}

impl Versioned for Count {
    const VERSION: u16 = 1;
}

/// A quota for which an inode counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Share {
    /// The top of the quota.
    pub top: InodeId,
    /// How many names of the inode are not below that.
    pub names_outside: u32,
}

/// When a cache removes an inode.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Removal {
    /// Only with a whole directory above it.
    #[default]
    Never,
    /// A directory goes when the cache has removed the last name in it.
    WhenEmptied,
    /// A file, or a directory that got its name by a rename, goes when it was not used for the
    /// longest time.
    InTurn,
    /// A file is larger than the cache, or a whole directory has lost its name. It goes as soon as
    /// it is not in use.
    Now,
}

/// A directory and a name in it.
pub type OwnedName = (InodeId, Vec<u8>);

/// How an inode is counted. An inode that counts for nothing has the default value, which is not
/// stored.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LimitMember {
    /// Its quotas. A directory has the outermost one first.
    pub quotas: Vec<Share>,
    /// The nearest cache at or above it.
    pub cache: Option<InodeId>,
    /// What `data_of` returns for the inode.
    pub data: u64,
    /// The bytes of data that writers may give the file.
    pub reserved: u64,
    /// Only sessions keep the file.
    pub is_unnamed: bool,

    /// The part of `data` that counts for its cache. A file that is being written counts as it was
    /// before, because it may turn out to be larger than the cache.
    pub cached: u64,
    /// Its names in its cache. It has several only if it had them before its directories became a
    /// cache.
    pub names: Vec<OwnedName>,
    /// When the cache removes them.
    pub removal: Removal,
    /// The cache has removed something in this directory or below it.
    pub is_incomplete: bool,
    /// When the last use was noted, in nanoseconds since 1970.
    pub used_ns: u64,
    /// `Counter::Turnover` at that time.
    pub turnover: u64,
}

impl Versioned for LimitMember {
    const VERSION: u16 = 2;
}

impl LimitMember {
    /// What the inode adds to the counters of this kind.
    pub fn amount(&self, kind: LimitKind) -> Amount {
        let bytes = match kind {
            LimitKind::Quota => self.data.max(self.reserved),
            LimitKind::Cache => self.cached,
        };
        Amount { bytes, files: 1 }
    }

    /// Whether the inode counts for anything.
    pub fn is_counted(&self) -> bool {
        !self.quotas.is_empty() || self.cache.is_some()
    }

    /// The tops of its quotas.
    pub fn quota_tops(&self) -> Vec<InodeId> {
        self.quotas.iter().map(|it| it.top).collect()
    }

    /// Whether it counts for the quota of this directory.
    pub fn has_quota(&self, top: InodeId) -> bool {
        self.quotas.iter().any(|it| it.top == top)
    }

    /// All that it counts for, in the order in which operations wait for their permits.
    pub fn ids(&self) -> Vec<LimitId> {
        let quotas = self.quotas.iter().map(|it| LimitId::quota(it.top));
        let mut ids = Vec::from_iter(quotas.chain(self.cache.map(LimitId::cache)));
        ids.sort_unstable();
        ids
    }

    /// Changes the bytes of data. The cache counts no more than before.
    pub fn set_data(&mut self, data: u64) {
        (self.data, self.cached) = (data, self.cached.min(data));
    }

    /// Its time in the order in which its cache removes things. `None` if it is not in this order.
    pub fn turn_ns(&self) -> Option<u64> {
        match self.removal {
            _ if self.names.is_empty() => None,
            Removal::Never | Removal::WhenEmptied => None,
            Removal::InTurn => Some(self.used_ns.max(AT_ONCE_NS + 1)),
            Removal::Now => Some(AT_ONCE_NS),
        }
    }

    fn use_key(&self, inode: InodeId) -> Option<Vec<u8>> {
        Some(use_key(self.cache?, self.turn_ns()?, inode))
    }

    fn held_keys(&self, inode: InodeId) -> impl Iterator<Item = Vec<u8>> {
        let is_held = self.is_unnamed || self.reserved > self.data;
        self.quotas
            .iter()
            .filter(move |_| is_held)
            .map(move |it| held_key(it.top, inode))
    }
}

/// The bytes of an inode without its holes. While a truncate is under way, this is the most that
/// can be left.
pub fn data_of(inode: &Inode) -> u64 {
    match inode.data {
        InodeData::File { length, holes, .. } => length.saturating_sub(holes).min(inode.length()),
        _ => inode.length(),
    }
}

fn limit_key(prefix: [u8; 4], id: LimitId) -> Vec<u8> {
    [&inode_key(prefix, id.top)[..], &[id.kind as u8]].concat()
}

fn counter_key(id: LimitId, counter: Counter) -> Vec<u8> {
    let mut key = limit_key(COUNTER, id);
    key.push(counter as u8);
    key
}

fn use_key(top: InodeId, used_ns: u64, inode: InodeId) -> Vec<u8> {
    let mut bytes = inode_key(LAST_USE, top).to_vec();
    key::push_u64(&mut bytes, used_ns);
    key::push_u64(&mut bytes, inode.0);
    bytes
}

fn held_key(top: InodeId, inode: InodeId) -> Vec<u8> {
    let mut bytes = inode_key(HELD, top).to_vec();
    key::push_u64(&mut bytes, inode.0);
    bytes
}

/// The limits of a directory, if it has some. Conflicts when they change.
pub async fn load(txn: &mut dyn Transaction, id: LimitId) -> Result<Option<Limits>, MetaError> {
    TABLE.load(txn, id, ReadMode::Serializable).await
}

/// Writes or removes limits.
pub fn store(txn: &mut dyn Transaction, id: LimitId, limits: Option<&Limits>) {
    match limits {
        Some(limits) => txn.set(&limit_key(LIMITS, id), &codec::encode(limits)),
        None => txn.clear(&limit_key(LIMITS, id)),
    }
    if limits.is_none() && id.kind == LimitKind::Cache {
        txn.clear_range(KeyRange::prefix(&inode_key(EMPTIED, id.top)));
    }
}

/// Up to `limit` directories with limits, in the order of their keys, from the one after `after`
/// on. Conflicts with nothing.
pub async fn list(
    txn: &mut dyn Transaction,
    after: Option<LimitId>,
    limit: usize,
) -> Result<Vec<(LimitId, Limits)>, MetaError> {
    TABLE
        .list(txn, TABLE.after(after), limit, ReadMode::Snapshot)
        .await
}

/// The value of a counter. Conflicts with nothing.
pub async fn counter(
    txn: &mut dyn Transaction,
    id: LimitId,
    counter: Counter,
) -> Result<u64, MetaError> {
    let key = counter_key(id, counter);
    let value = txn.get(&key, ReadMode::Snapshot).await?;
    value.map_or(Ok(0), |value| counters::number(&key, &value))
}

/// What a directory contains. Conflicts with nothing.
pub async fn used(txn: &mut dyn Transaction, id: LimitId) -> Result<Amount, MetaError> {
    Ok(Amount {
        bytes: counter(txn, id, Counter::Bytes).await?,
        files: counter(txn, id, Counter::Files).await?,
    })
}

/// Adds to a counter. The sum wraps around, so a subtraction is an addition too.
pub fn add(txn: &mut dyn Transaction, id: LimitId, counter: Counter, change: u64) {
    if change != 0 {
        txn.atomic_add(&counter_key(id, counter), change.cast_signed());
    }
}

/// Decodes a counter: its directory, and its value if it is a part of the directory's `Amount`.
pub(super) fn read_counter(key: &[u8], value: &[u8]) -> Result<(LimitId, Amount), MetaError> {
    let mut rest = key.strip_prefix(&COUNTER).unwrap_or_default();
    let id = LimitId::read(&mut rest).ok_or_else(|| bad_key(key))?;
    let number = counters::number(key, value)?;
    let part = |counter: Counter| if rest == [counter as u8] { number } else { 0 };
    let (bytes, files) = (part(Counter::Bytes), part(Counter::Files));
    Ok((id, Amount { bytes, files }))
}

/// The key of the record of an inode.
pub fn member_key(inode: InodeId) -> Vec<u8> {
    inode_key(MEMBER, inode).to_vec()
}

/// The keys that an operation reads to add to these directories, or to take from them.
pub fn keys_of(member: &LimitMember) -> Vec<Vec<u8>> {
    let keys = member.ids().into_iter().flat_map(|id| {
        let counters = [Counter::Bytes, Counter::Files, Counter::Turnover];
        let counters = counters.map(|counter| counter_key(id, counter));
        counters.into_iter().chain([limit_key(LIMITS, id)])
    });
    keys.collect()
}

/// The record of an inode, by its id.
pub async fn load_member(
    txn: &mut dyn Transaction,
    inode: InodeId,
) -> Result<LimitMember, MetaError> {
    let key = inode_key(MEMBER, inode);
    let value = txn.get(&key, ReadMode::Serializable).await?;
    value.map_or(Ok(LimitMember::default()), |value| decode(&key, &value))
}

/// The record of an inode. Reads nothing for an inode that is not counted.
pub async fn member(txn: &mut dyn Transaction, inode: &Inode) -> Result<LimitMember, MetaError> {
    if inode.is_counted() {
        load_member(txn, inode.id).await
    } else {
        Ok(LimitMember::default())
    }
}

/// The records of the inodes in a group (protocol UN1).
pub async fn members_of_group(
    txn: &mut dyn Transaction,
    group: u64,
) -> Result<Vec<(InodeId, LimitMember)>, MetaError> {
    let (first, mut items) = (delegation::first_id(group), Vec::new());
    for part in 0..lease::NEIGHBOURS / NEIGHBOURS {
        let [shared @ .., _] = inode_key(MEMBER, InodeId(first.0 + part * NEIGHBOURS));
        let range = KeyRange::prefix(&shared);
        items.extend(kv::read_all(txn, range, ReadMode::Serializable).await?);
    }
    let read = |key: &[u8], value: &[u8]| {
        let (id, _) = split_inode_key(MEMBER, key).ok_or_else(|| bad_key(key))?;
        Ok((id, decode(key, value)?))
    };
    items.iter().map(|(key, value)| read(key, value)).collect()
}

/// The record that decides what new entries of a directory count for. The directories that a data
/// set has imported have none, so that of its top applies.
pub async fn for_entries(
    txn: &mut dyn Transaction,
    directory: &Inode,
) -> Result<LimitMember, MetaError> {
    match directory.data_set {
        Some(top) => load_member(txn, top).await,
        None => member(txn, directory).await,
    }
}

/// Changes the record of an inode from `old` to `new`, together with the counters and the order of
/// uses.
pub fn replace(txn: &mut dyn Transaction, inode: InodeId, old: &LimitMember, new: &LimitMember) {
    if old == new {
        return;
    }
    let parts =
        |it: &LimitMember| Vec::from_iter(it.ids().into_iter().map(|id| (id, it.amount(id.kind))));
    let [before, after] = [old, new].map(parts);
    for (id, amount) in before.iter().filter(|it| !after.contains(it)) {
        add(txn, *id, Counter::Bytes, amount.bytes.wrapping_neg());
        add(txn, *id, Counter::Files, amount.files.wrapping_neg());
    }
    for (id, amount) in after.iter().filter(|it| !before.contains(it)) {
        add(txn, *id, Counter::Bytes, amount.bytes);
        add(txn, *id, Counter::Files, amount.files);
    }
    if let Some(key) = old.use_key(inode) {
        txn.clear(&key);
    }
    if let Some(key) = new.use_key(inode) {
        txn.set(&key, b"");
    }
    old.held_keys(inode).for_each(|key| txn.clear(&key));
    new.held_keys(inode).for_each(|key| txn.set(&key, b""));
    if new.is_counted() {
        txn.set(&inode_key(MEMBER, inode), &codec::encode(new))
    } else {
        txn.clear(&inode_key(MEMBER, inode))
    }
}

/// Removes the counters of those directories that have neither limits nor members any more.
pub async fn clear_unused(txn: &mut dyn Transaction, old: &LimitMember) -> Result<(), MetaError> {
    for id in old.ids() {
        if load(txn, id).await?.is_none() && counter(txn, id, Counter::Files).await? == 0 {
            let counters = KeyRange::prefix(&limit_key(COUNTER, id));
            txn.add_read_conflict(counters.clone());
            txn.clear_range(counters);
        }
    }
    Ok(())
}

/// Stops counting an inode that is removed. If it is a top directory, its limits end.
pub(super) async fn forget(txn: &mut dyn Transaction, inode: &Inode) -> Result<(), MetaError> {
    let old = member(txn, inode).await?;
    for id in old.ids().into_iter().filter(|id| id.top == inode.id) {
        store(txn, id, None);
    }
    replace(txn, inode.id, &old, &LimitMember::default());
    clear_unused(txn, &old).await
}

/// Counts the data that a truncate has left of a file.
pub(crate) async fn cut(txn: &mut dyn Transaction, inode: &Inode) -> Result<(), MetaError> {
    let old = member(txn, inode).await?;
    if old.is_counted() {
        let mut new = old.clone();
        new.set_data(data_of(inode));
        replace(txn, inode.id, &old, &new);
    }
    Ok(())
}

/// Up to `limit` files of a quota, from the one after `after` on, that have spare bytes or no name.
/// Conflicts with nothing.
pub async fn held(
    txn: &mut dyn Transaction,
    top: InodeId,
    after: InodeId,
    limit: usize,
) -> Result<Vec<InodeId>, MetaError> {
    let mut range = KeyRange::prefix(&inode_key(HELD, top));
    range.begin = KeyRange::single(&held_key(top, after)).end;
    let items = first(txn, range, limit, ReadMode::Snapshot).await?;
    let split = |bytes: &[u8]| Some(InodeId(key::split_u64(split_inode_key(HELD, bytes)?.1)?.0));
    items
        .iter()
        .map(|(key, _)| split(key).ok_or_else(|| bad_key(key)))
        .collect()
}

/// Up to `limit` inodes of a cache whose `LimitMember::turn_ns` lies in a range, with these times.
/// The oldest one comes first. Conflicts with nothing.
pub async fn oldest(
    txn: &mut dyn Transaction,
    top: InodeId,
    times_ns: Range<u64>,
    limit: usize,
) -> Result<Vec<(u64, InodeId)>, MetaError> {
    let mut range = KeyRange::prefix(&inode_key(LAST_USE, top));
    range.begin = use_key(top, times_ns.start, InodeId(0)).into();
    range.end = use_key(top, times_ns.end, InodeId(0)).into();
    let items = first(txn, range, limit, ReadMode::Snapshot).await?;
    let split = |bytes: &[u8]| {
        let (used_ns, rest) = key::split_u64(split_inode_key(LAST_USE, bytes)?.1)?;
        Some((used_ns, InodeId(key::split_u64(rest)?.0)))
    };
    items
        .iter()
        .map(|(key, _)| split(key).ok_or_else(|| bad_key(key)))
        .collect()
}

/// Removes a file from the order of uses, whatever its record says.
pub fn clear_use(txn: &mut dyn Transaction, top: InodeId, used_ns: u64, inode: InodeId) {
    txn.clear(&use_key(top, used_ns, inode));
}

/// Puts an inode back into the order of uses after `clear_use`.
pub fn restore_use(txn: &mut dyn Transaction, inode: InodeId, member: &LimitMember) {
    if let Some(key) = member.use_key(inode) {
        txn.set(&key, b"");
    }
}

/// The place of a name in a cache.
#[derive(Debug)]
pub struct CachedPath {
    /// The key of its note. It has the path instead of the directory above, because that can be
    /// removed and made again too. If two paths have one checksum, a rename fails once that could
    /// have succeeded.
    key: Vec<u8>,
    /// The outermost whole directory above it (protocol TR15).
    pub whole: Option<(InodeId, LimitMember)>,
}

impl CachedPath {
    /// Reads the records of all directories between a name and the top of its cache.
    pub async fn load(
        txn: &mut dyn Transaction,
        top: InodeId,
        Name {
            mut directory,
            name,
        }: Name<'_>,
    ) -> Result<Self, MetaError> {
        let (mut path, mut whole) = (Vec::new(), None);
        while directory != top && path.len() < EMPTIED_PATH_MAX {
            let member = load_member(txn, directory).await?;
            let Some((parent, name)) = member.names.last().cloned() else {
                break;
            };
            if member.turn_ns().is_some() {
                whole = Some((directory, member));
            }
            path.extend(name);
            path.push(b'/');
            directory = parent;
        }
        let checksum = crc32c::crc32c(&path).to_be_bytes();
        let key = [&inode_key(EMPTIED, top)[..], &checksum, name].concat();
        Ok(Self { key, whole })
    }

    /// Notes that the cache has removed the directory with this path, or will if it removes the
    /// whole directory above it.
    pub fn note_emptied(&self, txn: &mut dyn Transaction, now_ns: u64) {
        let whole = self.whole.as_ref().map(|(whole, _)| whole.0);
        let value = [now_ns].into_iter().chain(whole).flat_map(u64::to_le_bytes);
        txn.set(&self.key, &value.collect::<Vec<u8>>());
    }

    /// Removes that note, and returns whether the cache has removed the directory.
    pub async fn take_emptied(&self, txn: &mut dyn Transaction) -> Result<bool, MetaError> {
        let Some(value) = txn.get(&self.key, ReadMode::Serializable).await? else {
            return Ok(false);
        };
        txn.clear(&self.key);
        match split_emptied(&self.key, &value)?.1 {
            Some(whole) => Ok(load_member(txn, whole).await?.removal != Removal::InTurn),
            None => Ok(true),
        }
    }
}

/// The time of a note, and its whole directory.
fn split_emptied(key: &[u8], value: &[u8]) -> Result<(u64, Option<InodeId>), MetaError> {
    let (time, whole) = value.split_at_checked(8).ok_or_else(|| bad_key(key))?;
    let whole = (!whole.is_empty()).then(|| counters::number(key, whole));
    Ok((
        counters::number(key, time)?,
        whole.transpose()?.map(InodeId),
    ))
}

/// Removes the notes from before `before_ns` among the next `limit` ones behind the key `after`.
/// Returns the key behind which the next call continues, which is empty after the last note.
pub async fn expire_emptied(
    txn: &mut dyn Transaction,
    before_ns: u64,
    after: &[u8],
    limit: usize,
) -> Result<Vec<u8>, MetaError> {
    let mut range = KeyRange::prefix(&EMPTIED);
    if !after.is_empty() {
        range.begin = KeyRange::single(after).end;
    }
    let options = RangeOptions {
        limit,
        reverse: false,
    };
    let page = txn.get_range(range, options, ReadMode::Snapshot).await?;
    for (key, value) in &page.items {
        if split_emptied(key, value)?.0 < before_ns {
            txn.add_read_conflict(KeyRange::single(key));
            txn.clear(key);
        }
    }
    let last = page.items.last().filter(|_| page.more);
    Ok(last.map(|(key, _)| key.to_vec()).unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_encoding_of_a_member_does_not_change() {
        // Quota 5, cache 6, length 300, 400 bytes reserved, the name `a` in directory 7, used at 8,
        // turnover 9.
        let pinned = b"\x02\x00\x01\x05\x00\x01\x06\xac\x02\x90\x03\x00\xac\x02\x01\x07\x01a\x02\x00\x08\x09";
        let member: LimitMember = codec::decode(pinned).unwrap();
        assert_eq!(LimitKind::ALL.map(|it| member.amount(it).bytes), [400, 300]);
        assert_eq!(member.names, [(InodeId(7), b"a".to_vec())]);
        assert_eq!((member.turn_ns(), member.turnover), (Some(8), 9));
        assert_eq!(codec::encode(&member), pinned);
    }
}
