//! The content of `ChunkId::HORIZON`, by which the replicas of a chain forget removed files
//! together (protocol GW1).

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use types::{
    codec::{self, Versioned},
    id::InodeId,
    stored_namespace,
};

/// Each metadata server uses one block of ids at a time, so this is more than there are servers.
const BLOCKS_MAX: usize = 64;

/// The order of fields is the format.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Horizon {
    /// Any id of an earlier block may have been forgotten.
    first_block: u64,
    /// For later blocks, the highest index that may have been forgotten.
    highest: BTreeMap<u64, u64>,
    /// The sum of the versions of all records that were dropped, including `dropped` (DU4).
    pub(crate) sum: u64,
    /// The files that the next version may drop.
    pub(crate) announced: Vec<InodeId>,
    /// The files whose records a replica drops when it has committed this version.
    pub(crate) dropped: Vec<InodeId>,
}

impl Versioned for Horizon {
    const VERSION: u16 = 1;
}

impl Horizon {
    /// Stands for content that cannot be read.
    pub(crate) fn unknown() -> Self {
        Self {
            first_block: u64::MAX,
            ..Self::default()
        }
    }

    /// `None` for invalid content. The repair of a disk leaves the chunk empty if it cannot read
    /// its record.
    pub(crate) fn decode(content: &[u8]) -> Option<Self> {
        match content {
            [] => Some(Self::unknown()),
            _ => codec::decode(content).ok(),
        }
    }

    /// Whether this is or follows from `unknown`, so that its sum lacks forgotten versions.
    pub(crate) fn is_unknown(&self) -> bool {
        self.first_block == u64::MAX
    }

    /// Whether the chain may have forgotten this file. The log of the namespace has a fence of its
    /// own (NL5).
    pub(crate) fn covers(&self, id: InodeId) -> bool {
        let (block, index) = id.in_block();
        !stored_namespace::owns(id)
            && (block < self.first_block || self.highest.get(&block).is_some_and(|it| index <= *it))
    }

    /// Becomes the version that announces these files.
    pub(crate) fn announce(&mut self, ids: Vec<InodeId>) {
        for &id in &ids {
            if !stored_namespace::owns(id) && !self.covers(id) {
                self.highest.extend([id.in_block()]);
            }
        }
        while self.highest.len() > BLOCKS_MAX
            && let Some((block, _)) = self.highest.pop_first()
        {
            self.first_block = block.saturating_add(1);
        }
        (self.announced, self.dropped) = (ids, Vec::new());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_covers_all_that_was_announced_but_not_the_next_ids_of_any_server() {
        let (mut horizon, id) = (Horizon::default(), |block, index| {
            InodeId(block * InodeId::BLOCK + index)
        });
        for block in 1..1000 {
            horizon.announce(vec![
                InodeId(id(block, 9).0 | InodeId::CACHED),
                id(block, 3),
                id(block / 2, 1),
            ]);
            assert!((1..=block).all(|it| horizon.covers(id(it, 9))));
            assert!(!(block.saturating_sub(60)..block + 9).any(|it| horizon.covers(id(it, 10))));
            assert!(codec::encode(&horizon).len() < 1100);
        }
        assert!(!Horizon::unknown().covers(stored_namespace::FIRST_ID));
    }
}
