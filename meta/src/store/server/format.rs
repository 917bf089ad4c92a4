//! `FORM` -> the format of all other keys and values, and the cluster and namespace that they
//! belong to. It is written together with the root directory and never changes.
//!
//! The value is the format (u32), the id of the cluster (u128) and the id of the namespace (u128),
//! all little-endian.

use kv::{KeyRange, RangeOptions, ReadMode, Transaction};
use types::id::{ClusterId, NamespaceId};

use crate::error::MetaError;

pub(crate) const KEY: [u8; 4] = *b"FORM";

/// The format that this release reads and writes.
pub const FORMAT: u32 = 14;

/// The cluster and namespace that a store belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Owner {
    /// The cluster that holds the data of the files.
    pub cluster: ClusterId,
    /// The namespace. It is created once for each cluster.
    pub namespace: NamespaceId,
}

impl Owner {
    fn encode(self) -> [u8; 36] {
        let mut bytes = [0; 36];
        bytes[..4].copy_from_slice(&FORMAT.to_le_bytes());
        bytes[4..20].copy_from_slice(&self.cluster.0.to_le_bytes());
        bytes[20..].copy_from_slice(&self.namespace.0.to_le_bytes());
        bytes
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let (format, rest) = bytes.split_first_chunk::<4>()?;
        let (cluster, rest) = rest.split_first_chunk::<16>()?;
        let namespace = rest.try_into().ok()?;
        (u32::from_le_bytes(*format) == FORMAT).then_some(Self {
            cluster: ClusterId(u128::from_le_bytes(*cluster)),
            namespace: NamespaceId(u128::from_le_bytes(namespace)),
        })
    }
}

/// The cluster and namespace that the store belongs to; `None` for an empty store.
///
/// # Errors
/// When the store holds other data, or fails.
pub async fn load(txn: &mut dyn Transaction) -> Result<Option<Owner>, MetaError> {
    let found = txn.get(&KEY, ReadMode::Serializable).await?;
    if let Some(found) = found {
        let owner = Owner::decode(&found).ok_or(MetaError::OtherFormat)?;
        return Ok(Some(owner));
    }
    let any = RangeOptions {
        limit: 1,
        reverse: false,
    };
    let page = txn.get_range(KeyRange::all(), any, ReadMode::Serializable);
    if !page.await?.items.is_empty() {
        return Err(MetaError::OtherFormat);
    }
    Ok(None)
}

/// Records the owner of an empty store.
pub fn store(txn: &mut dyn Transaction, owner: Owner) {
    txn.set(&KEY, &owner.encode());
}

#[cfg(test)]
mod tests {
    use kv::{Kv, mem::MemKv};

    use super::*;

    #[tokio::test]
    async fn a_store_is_empty_or_says_whose_it_is() {
        let kv = MemKv::new();
        let mut txn = kv.begin();
        assert_eq!(load(&mut *txn).await, Ok(None));
        let owner = Owner {
            cluster: ClusterId(0x0102),
            namespace: NamespaceId(3),
        };
        store(&mut *txn, owner);
        assert_eq!(load(&mut *txn).await, Ok(Some(owner)));
        let mut pinned = [0; 36];
        (pinned[0], pinned[4], pinned[5], pinned[20]) = (14, 2, 1, 3);
        assert_eq!(owner.encode(), pinned);
        txn.set(&KEY, &4_u32.to_le_bytes());
        assert_eq!(load(&mut *txn).await, Err(MetaError::OtherFormat));
        txn.clear(&KEY);
        txn.set(b"INOD", b"of format 1");
        assert_eq!(load(&mut *txn).await, Err(MetaError::OtherFormat));
    }
}
