//! `ORPH` -> `Position`: how far the search for orphaned chunks has come (protocol GW7). There is
//! no such record between two searches.

use serde::{Deserialize, Serialize};
use types::{chunk::ChunkId, codec::Versioned, id::ChainId};

pub(crate) const KEY: [u8; 4] = *b"ORPH";

/// The search goes through the chains in the order of their ids.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Position {
    pub(crate) chain: ChainId,
    pub(crate) from: ChunkId,
}

impl Versioned for Position {
    const VERSION: u16 = 1;
}
