//! `STND` -> `Standing`: whether a store in FoundationDB may be used (protocol FD6, FD9).

use kv::{ReadMode, Transaction};
use serde::{Deserialize, Serialize};
use types::{
    codec::{self, Versioned},
    id::InodeId,
};

use crate::{error::MetaError, store::table};

pub(crate) const KEY: [u8; 4] = *b"STND";

/// A store without this record has the default.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Standing {
    /// It rises here before it does at the managers.
    pub(crate) count: u64,
    /// The namespace is moving away or has moved, or a command adapts it.
    pub(crate) is_closed: bool,
    /// The random number of the command that fills the store. No other one may write.
    pub(crate) filler: Option<u64>,
    /// `StoredNamespace::newest` of the namespace on the chains from which it was moved.
    pub(crate) source: Option<InodeId>,
}

impl Versioned for Standing {
    const VERSION: u16 = 1;
}

/// Conflicts when it changes.
pub(crate) async fn load(txn: &mut dyn Transaction) -> Result<Standing, MetaError> {
    Ok(table::load(txn, &KEY, ReadMode::Serializable)
        .await?
        .unwrap_or_default())
}

pub(crate) fn store(txn: &mut dyn Transaction, standing: Standing) {
    txn.set(&KEY, &codec::encode(&standing));
}
