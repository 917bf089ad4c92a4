//! A kind of record with a typed key and a versioned value.

use std::marker::PhantomData;

use bytes::Bytes;
use kv::{KeyRange, RangeOptions, ReadMode, Transaction};
use serde::{Deserialize, Serialize};
use types::{
    codec::{self, Versioned},
    fileset::FilesetId,
    id::InodeId,
    limit::{LimitId, LimitKind},
};

use super::{bad_key, decode, inode_key, split_inode_key};
use crate::error::MetaError;

/// The part of a key that follows its prefix. It has a fixed length.
pub trait Key: Copy + Send + Sync {
    /// Appends it.
    fn write(self, bytes: &mut Vec<u8>);
    /// Takes it from the beginning of `bytes`.
    fn read(bytes: &mut &[u8]) -> Option<Self>;
}

/// Big-endian, so that keys have the order of their numbers.
impl Key for u64 {
    fn write(self, bytes: &mut Vec<u8>) {
        bytes.extend(self.to_be_bytes());
    }

    fn read(bytes: &mut &[u8]) -> Option<Self> {
        Some(Self::from_be_bytes(bytes.split_off(..8)?.try_into().ok()?))
    }
}

impl Key for u128 {
    fn write(self, bytes: &mut Vec<u8>) {
        bytes.extend(self.to_be_bytes());
    }

    fn read(bytes: &mut &[u8]) -> Option<Self> {
        Some(Self::from_be_bytes(bytes.split_off(..16)?.try_into().ok()?))
    }
}

/// As in `inode_key`.
impl Key for InodeId {
    fn write(self, bytes: &mut Vec<u8>) {
        bytes.extend(&inode_key([0; 4], self)[4..]);
    }

    fn read(bytes: &mut &[u8]) -> Option<Self> {
        let key: [u8; 12] = super::joined(&[&[0; 4], bytes.split_off(..8)?]);
        Some(split_inode_key([0; 4], &key)?.0)
    }
}

impl Key for FilesetId {
    fn write(self, bytes: &mut Vec<u8>) {
        self.0.write(bytes);
    }

    fn read(bytes: &mut &[u8]) -> Option<Self> {
        u64::read(bytes).map(Self)
    }
}

impl Key for LimitId {
    fn write(self, bytes: &mut Vec<u8>) {
        self.top.write(bytes);
        bytes.push(self.kind as u8);
    }

    fn read(bytes: &mut &[u8]) -> Option<Self> {
        let top = InodeId::read(bytes)?;
        let kind = *LimitKind::ALL.get(usize::from(*bytes.split_off_first()?))?;
        Some(Self { kind, top })
    }
}

impl<A: Key, B: Key> Key for (A, B) {
    fn write(self, bytes: &mut Vec<u8>) {
        self.0.write(bytes);
        self.1.write(bytes);
    }

    fn read(bytes: &mut &[u8]) -> Option<Self> {
        Some((A::read(bytes)?, B::read(bytes)?))
    }
}

/// The value of a record whose key says everything.
#[derive(Debug, Serialize, Deserialize)]
pub struct Empty;

impl Versioned for Empty {
    const VERSION: u16 = 1;
}

/// All records with one prefix.
#[derive(Debug)]
pub struct Table<K, V> {
    /// The beginning of their keys.
    pub prefix: [u8; 4],
    types: PhantomData<fn(K) -> V>,
}

impl<K: Key, V: Versioned> Table<K, V> {
    pub(super) const fn new(prefix: [u8; 4]) -> Self {
        Self {
            prefix,
            types: PhantomData,
        }
    }

    fn bytes(&self, key: impl Key) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(32);
        bytes.extend(self.prefix);
        key.write(&mut bytes);
        bytes
    }

    /// The whole key of a record.
    pub fn key(&self, key: K) -> Vec<u8> {
        self.bytes(key)
    }

    /// The records whose keys begin with this part.
    pub fn within(&self, first: impl Key) -> KeyRange {
        KeyRange::prefix(&self.bytes(first))
    }

    /// The records that follow this one, or all.
    pub fn after(&self, last: Option<K>) -> KeyRange {
        let mut range = KeyRange::prefix(&self.prefix);
        if let Some(last) = last {
            range.begin = self.within(last).end;
        }
        range
    }

    /// Reads a record.
    pub async fn load(
        &self,
        txn: &mut dyn Transaction,
        key: K,
        mode: ReadMode,
    ) -> Result<Option<V>, MetaError> {
        load(txn, &self.key(key), mode).await
    }

    /// Writes a record.
    pub fn store(&self, txn: &mut dyn Transaction, key: K, value: &V) {
        txn.set(&self.key(key), &codec::encode(value));
    }

    /// Removes a record.
    pub fn clear(&self, txn: &mut dyn Transaction, key: K) {
        txn.clear(&self.key(key));
    }

    /// The first records of a range. There are fewer than `limit` only at its end.
    pub async fn list(
        &self,
        txn: &mut dyn Transaction,
        range: KeyRange,
        limit: usize,
        mode: ReadMode,
    ) -> Result<Vec<(K, V)>, MetaError> {
        let items = first(txn, range, limit, mode).await?;
        items
            .iter()
            .map(|(key, value)| self.read(key, value))
            .collect()
    }

    /// All records of a range.
    pub async fn all(
        &self,
        txn: &mut dyn Transaction,
        range: KeyRange,
        mode: ReadMode,
    ) -> Result<Vec<(K, V)>, MetaError> {
        let items = kv::read_all(txn, range, mode).await?;
        items
            .iter()
            .map(|(key, value)| self.read(key, value))
            .collect()
    }

    /// Decodes a record.
    pub fn read(&self, key: &[u8], value: &[u8]) -> Result<(K, V), MetaError> {
        let typed = key
            .strip_prefix(&self.prefix)
            .and_then(|mut rest| K::read(&mut rest));
        Ok((typed.ok_or_else(|| bad_key(key))?, decode(key, value)?))
    }
}

/// The first items of a range. There are fewer than `limit` only at its end.
pub(super) async fn first(
    txn: &mut dyn Transaction,
    range: KeyRange,
    limit: usize,
    mode: ReadMode,
) -> Result<Vec<(Bytes, Bytes)>, MetaError> {
    let (mut items, mut left) = (Vec::new(), Some(range));
    while let Some(range) = left.filter(|_| items.len() < limit) {
        let options = RangeOptions {
            limit: limit - items.len(),
            reverse: false,
        };
        let page = txn.get_range(range.clone(), options, mode).await?;
        left = page.rest(&range, false);
        items.extend(page.items);
    }
    Ok(items)
}

/// Reads a record of any kind.
pub(crate) async fn load<V: Versioned>(
    txn: &mut dyn Transaction,
    key: &[u8],
    mode: ReadMode,
) -> Result<Option<V>, MetaError> {
    let value = txn.get(key, mode).await?;
    value.map(|value| decode(key, &value)).transpose()
}
