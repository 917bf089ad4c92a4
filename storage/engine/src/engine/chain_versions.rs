//! The last version of its chain in which each target has served (protocol C8).
//!
//! The versions go directly into the record store. So they need no space in the log, and release
//! 0.3.0, which does not read their keys, can still open the disk.
//!
//! Invariant: a stored version never decreases, and `get` returns only what is durable.

use std::{collections::BTreeMap, sync::Arc};

use common::{env::Env, sync::Mutex};
use serde::{Deserialize, Serialize};
use types::{
    codec::{self, Versioned},
    id::TargetId,
    version::ChainVersion,
};

use crate::{
    checkpoint::Checkpointer,
    error::EngineError,
    meta_store::{MetaStore, MetaStoreError, RecordChange},
};

const PREFIX: u8 = b'V';

/// The encoding of a version on disk.
#[derive(Debug, Serialize, Deserialize)]
struct StoredChainVersion(ChainVersion);

impl Versioned for StoredChainVersion {
    const VERSION: u16 = 1;
}

/// The versions of all targets of one disk.
#[derive(Debug)]
pub(crate) struct ChainVersions {
    env: Env,
    checkpointer: Arc<Checkpointer>,
    durable: Mutex<BTreeMap<TargetId, ChainVersion>>,
    /// The changes for the next write. The chains of a disk often change together, and share it.
    waiting: Mutex<BTreeMap<TargetId, Option<ChainVersion>>>,
    writing: tokio::sync::Mutex<()>,
}

impl ChainVersions {
    /// Reads the versions. One that cannot be decoded counts as missing, so its target does not
    /// pass for a current one. Blocks the thread.
    pub(crate) fn load(
        env: Env,
        store: &dyn MetaStore,
        checkpointer: Arc<Checkpointer>,
    ) -> Result<Self, MetaStoreError> {
        let mut durable = BTreeMap::new();
        store.scan(PREFIX, &mut |key, value| durable.extend(decode(key, value)))?;
        Ok(Self {
            env,
            checkpointer,
            durable: Mutex::new(durable),
            waiting: Mutex::default(),
            writing: tokio::sync::Mutex::default(),
        })
    }

    pub(crate) fn get(&self, target: TargetId) -> Option<ChainVersion> {
        self.durable.lock().get(&target).copied()
    }

    /// Raises the version of a target, or removes it. That is durable on return.
    pub(crate) async fn set(
        self: &Arc<Self>,
        target: TargetId,
        version: Option<ChainVersion>,
    ) -> Result<(), EngineError> {
        let stored = self.get(target);
        if version == stored || version.is_some() && version < stored {
            return Ok(());
        }
        self.waiting.lock().insert(target, version);
        // A task of its own, so that no write is still under way when the next one begins.
        let this = self.clone();
        let write = self
            .env
            .spawn("store-chain-versions", async move { this.write().await });
        write.join().await.unwrap_or_else(|| {
            Err(self
                .checkpointer
                .fail("the write of chain versions was interrupted"))
        })
    }

    async fn write(&self) -> Result<(), EngineError> {
        let _writing = self.writing.lock().await;
        let mut waiting = std::mem::take(&mut *self.waiting.lock());
        waiting.retain(|target, version| version.is_none() || *version > self.get(*target));
        let changes = waiting
            .iter()
            .map(|(target, version)| encode(*target, *version));
        // Without changes, this reports whether the write that has taken them has failed.
        self.checkpointer.write_unlogged(changes.collect()).await?;
        let mut durable = self.durable.lock();
        for (target, version) in waiting {
            match version {
                Some(version) => durable.insert(target, version),
                None => durable.remove(&target),
            };
        }
        Ok(())
    }
}

fn encode(target: TargetId, version: Option<ChainVersion>) -> RecordChange {
    let key = [&[PREFIX][..], &target.0.to_be_bytes()].concat();
    (
        key,
        version.map(|it| codec::encode(&StoredChainVersion(it))),
    )
}

fn decode(key: &[u8], value: &[u8]) -> Option<(TargetId, ChainVersion)> {
    let target = u64::from_be_bytes(key.strip_prefix(&[PREFIX])?.try_into().ok()?);
    let StoredChainVersion(version) = codec::decode(value).ok()?;
    Some((TargetId(target), version))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// These bytes are described in docs/internals/format/disk.md.
    #[test]
    fn the_bytes_of_a_chain_version() {
        let (key, value) = ([b'V', 0, 0, 0, 0, 0, 0, 0, 9], [1, 0, 0xac, 0x02]);
        let (target, version) = (TargetId(9), ChainVersion(300));
        assert_eq!(
            encode(target, Some(version)),
            (key.to_vec(), Some(value.to_vec()))
        );
        assert_eq!(decode(&key, &value), Some((target, version)));
        assert_eq!(decode(&key[..8], &value), None);
        assert_eq!(decode(&key, &value[..3]), None);
    }
}
