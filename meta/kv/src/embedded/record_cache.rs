//! A cache of recently used records. A lookup in the tree reads its memtables, the filters of
//! several files and a block. A lookup here reads one entry of an index and the record.
//!
//! Records are stored one after the other in a ring buffer, where new records overwrite the oldest
//! ones, even if those are read often. A record that is read again after that is added again. The
//! index consists of buckets. A bucket has the version of the store that last changed one of its
//! keys, and the positions of its records. Its content is valid for all versions since that one,
//! because the committer updates the cache before the new version can be read. So a reader at an
//! earlier version finds nothing here, and a record that such a reader has found in the tree is not
//! added. The cache also knows keys that a reader has not found, because most operations check that
//! some records do not exist.

use std::hash::{BuildHasher, RandomState};

use bytes::Bytes;
use common::sync::Mutex;

use crate::transaction::CommitVersion;

/// Enough that threads rarely wait for each other.
const SHARDS: usize = 64;
/// With this number, a bucket is as large as a cache line.
const BUCKET_RECORDS: usize = 7;
/// The index is sized for records of this many bytes. With shorter records the index is full before
/// the ring buffer; with longer ones half of the index is unused.
const RECORD_BYTES: usize = 64;
/// Longer records are not cached.
const RECORD_BYTES_MAX: usize = 1000;
/// The lengths of key and value, each as u16, precede them.
const HEADER: usize = 4;
/// The length of the value of a key that does not exist.
const MISSING: u16 = u16::MAX;
/// A slot of a bucket has the position of a record in the ring buffer, and from this bit on a part
/// of the hash of its key.
const TAG_SHIFT: u32 = 56;

pub(super) struct RecordCache {
    shards: Vec<Mutex<Shard>>,
    hasher: RandomState,
}

struct Shard {
    buckets: Vec<Bucket>,
    ring: Vec<u8>,
    /// The position of the next record. Positions only increase, and start at the length of the
    /// ring buffer, so that 0 means none. At 1 GB/s, a shard needs some years for 2^56 bytes.
    end: u64,
}

/// The version of the last change, followed by the slots. A plain array, so that the operating
/// system allocates memory only when it is used.
type Bucket = [u64; 1 + BUCKET_RECORDS];

impl RecordCache {
    /// Uses about this much memory when it is full.
    pub(super) fn new(bytes: u64) -> Self {
        let bytes = usize::try_from(bytes).expect("memory is counted in a usize");
        Self::with_shards(SHARDS, bytes)
    }

    fn with_shards(shards: usize, bytes: usize) -> Self {
        let shard = || Mutex::new(Shard::new(bytes / shards));
        Self {
            shards: (0..shards).map(|_| shard()).collect(),
            hasher: RandomState::new(),
        }
    }

    /// What a read of `key` at `version` finds, if that is cached.
    pub(super) fn get(&self, key: &[u8], version: CommitVersion) -> Option<Option<Bytes>> {
        let hash = self.hash(key);
        let shard = self.shard(hash).lock();
        let bucket = shard.bucket(hash);
        if version.0 < shard.buckets[bucket][0] {
            return None;
        }
        let (_slot, value) = shard.find(bucket, hash, key)?;
        Some(value.map(|value| crate::arena::brief(value, &[])))
    }

    /// Adds what a read of the tree has found at `version`.
    pub(super) fn offer(&self, key: &[u8], value: Option<&[u8]>, version: CommitVersion) {
        let hash = self.hash(key);
        let mut shard = self.shard(hash).lock();
        let bucket = shard.bucket(hash);
        if version.0 >= shard.buckets[bucket][0] {
            shard.put(bucket, hash, key, value);
        }
    }

    /// Records a change of `key` in `version`, which no transaction can read yet.
    pub(super) fn change(&self, key: &[u8], value: Option<&[u8]>, version: CommitVersion) {
        let hash = self.hash(key);
        let mut shard = self.shard(hash).lock();
        let bucket = shard.bucket(hash);
        shard.buckets[bucket][0] = version.0;
        match value {
            Some(_) => shard.put(bucket, hash, key, value),
            None => shard.remove(bucket, hash, key),
        }
    }

    fn hash(&self, key: &[u8]) -> u64 {
        self.hasher.hash_one(key)
    }

    fn shard(&self, hash: u64) -> &Mutex<Shard> {
        &self.shards[hash as usize % self.shards.len()]
    }
}

impl Shard {
    fn new(bytes: usize) -> Self {
        let buckets = bytes / (size_of::<Bucket>() + BUCKET_RECORDS * RECORD_BYTES) + 1;
        let ring = bytes.saturating_sub(buckets * size_of::<Bucket>());
        Self {
            buckets: vec![Bucket::default(); buckets],
            ring: vec![0; ring],
            end: ring as u64,
        }
    }

    /// Uses other bits of the hash than the choice of the shard.
    fn bucket(&self, hash: u64) -> usize {
        (hash >> 8) as usize % self.buckets.len()
    }

    /// The slot of `key` in the bucket, and the value.
    fn find(&self, bucket: usize, hash: u64, key: &[u8]) -> Option<(usize, Option<&[u8]>)> {
        let mut slots = self.buckets[bucket].iter().enumerate().skip(1);
        slots.find_map(|(slot, entry)| {
            if entry >> TAG_SHIFT != hash >> TAG_SHIFT {
                return None;
            }
            let (found, value) = self.record(position(*entry))?;
            (found == key).then_some((slot, value))
        })
    }

    /// The key and value at a position, unless they were overwritten.
    fn record(&self, position: u64) -> Option<(&[u8], Option<&[u8]>)> {
        if position == 0 || position + (self.ring.len() as u64) < self.end {
            return None;
        }
        let at = &self.ring[self.offset(position)..];
        let length = |at: &[u8]| usize::from(u16::from_le_bytes([at[0], at[1]]));
        let ((key, rest), value) = (at[HEADER..].split_at(length(at)), length(&at[2..]));
        Some((key, (value != usize::from(MISSING)).then(|| &rest[..value])))
    }

    fn offset(&self, position: u64) -> usize {
        (position % self.ring.len() as u64) as usize
    }

    fn put(&mut self, bucket: usize, hash: u64, key: &[u8], value: Option<&[u8]>) {
        let length = value.map_or(MISSING, |value| value.len() as u16);
        let value = value.unwrap_or_default();
        let size = HEADER + key.len() + value.len();
        if size > RECORD_BYTES_MAX.min(self.ring.len()) {
            return self.remove(bucket, hash, key);
        }
        let known = self.find(bucket, hash, key);
        let known = known.map(|(slot, old)| (slot, old.map_or(0, <[u8]>::len)));
        let (slot, position) = match known {
            // The value is replaced in its position, so that frequently changing records, like the
            // times of a directory, do not fill the ring buffer.
            Some((slot, length)) if length == value.len() => {
                (slot, position(self.buckets[bucket][slot]))
            }
            Some((slot, _length)) => (slot, self.append(size)),
            None => (self.oldest(bucket), self.append(size)),
        };
        self.buckets[bucket][slot] = hash >> TAG_SHIFT << TAG_SHIFT | position;
        let offset = self.offset(position);
        let at = &mut self.ring[offset..offset + size];
        at[..2].copy_from_slice(&(key.len() as u16).to_le_bytes());
        at[2..HEADER].copy_from_slice(&length.to_le_bytes());
        at[HEADER..HEADER + key.len()].copy_from_slice(key);
        at[HEADER + key.len()..].copy_from_slice(value);
    }

    /// The slot for a new record: a free one, or the one with the oldest record.
    fn oldest(&self, bucket: usize) -> usize {
        let slots = 1..=BUCKET_RECORDS;
        let oldest = slots.min_by_key(|slot| position(self.buckets[bucket][*slot]));
        oldest.expect("a bucket has slots")
    }

    /// Reserves space for a record, which must not wrap around the end of the ring buffer.
    fn append(&mut self, size: usize) -> u64 {
        let left = self.ring.len() - self.offset(self.end);
        if left < size {
            self.end += left as u64;
        }
        let position = self.end;
        self.end += size as u64;
        position
    }

    fn remove(&mut self, bucket: usize, hash: u64, key: &[u8]) {
        if let Some((slot, _value)) = self.find(bucket, hash, key) {
            self.buckets[bucket][slot] = 0;
        }
    }
}

fn position(entry: u64) -> u64 {
    entry & ((1 << TAG_SHIFT) - 1)
}

#[cfg(test)]
mod tests {
    use common::env::Env;

    use super::*;

    /// A small cache, in which keys share buckets and records are soon overwritten.
    fn crowded() -> RecordCache {
        RecordCache::with_shards(1, 2000)
    }

    #[test]
    fn a_read_returns_the_value_at_its_version() {
        const KEYS: u64 = 40;
        let (cache, env) = (crowded(), Env::seeded(1));
        // The values of all keys at each version.
        let mut history = vec![vec![None; KEYS as usize]];
        let (mut hits, mut misses) = (0, 0);
        for _ in 0..200_000 {
            let newest = history.len() - 1;
            let key = env.random_below(KEYS) as usize;
            if env.random_below(8) == 0 {
                let version = history.len() as u64;
                // The new value has the same length as before, is longer, is too long for the
                // cache, or is removed.
                let value = match env.random_below(8) {
                    0 => None,
                    1 => Some(vec![version as u8; 1001]),
                    length => Some(vec![version as u8; 10 * length as usize]),
                };
                cache.change(&[key as u8], value.as_deref(), CommitVersion(version));
                let mut next = history[newest].clone();
                next[key] = value;
                history.push(next);
                continue;
            }
            let at = newest.saturating_sub(env.random_below(3) as usize);
            let (version, value) = (CommitVersion(at as u64), &history[at][key]);
            match cache.get(&[key as u8], version) {
                Some(found) => {
                    assert_eq!(found.as_deref(), value.as_deref());
                    hits += 1;
                }
                None => {
                    misses += 1;
                    cache.offer(&[key as u8], value.as_deref(), version);
                }
            }
        }
        assert!(
            hits > 10_000 && misses > 10_000,
            "{hits} hits, {misses} misses"
        );
    }

    #[test]
    fn the_newest_records_are_kept_within_the_memory() {
        let cache = RecordCache::new(4 << 20);
        let version = CommitVersion(1);
        let value = [7; RECORD_BYTES - 8 - HEADER];
        let fits = (4 << 20) / (RECORD_BYTES + 10);
        for key in 0..3 * fits as u64 {
            cache.change(&key.to_le_bytes(), Some(&value), version);
        }
        let found = |keys: std::ops::Range<usize>| {
            let all = keys.len();
            let keys = keys.map(|key| (key as u64).to_le_bytes());
            let found = keys.filter(|key| cache.get(key, version).is_some());
            found.count() as f64 / all as f64
        };
        assert!(found(0..fits) < 0.01);
        let newest = found(3 * fits - fits / 2..3 * fits);
        assert!(newest > 0.9, "{newest}");
    }

    #[test]
    fn a_cache_without_memory_finds_nothing() {
        let cache = RecordCache::new(0);
        cache.change(b"key", Some(b"value"), CommitVersion(1));
        cache.offer(b"key", Some(b"value"), CommitVersion(1));
        assert_eq!(cache.get(b"key", CommitVersion(1)), None);
    }
}
