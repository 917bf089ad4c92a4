//! `INNR` + directory + policy + subdirectory -> nothing: the paths that lead to directories with
//! policies (protocol HI1). A record stays until its subdirectory is moved or removed.

use kv::{KeyRange, ReadMode, Transaction};
use types::{fileset::Policy, id::InodeId};

use crate::{
    error::MetaError,
    store::table::{Empty, Table},
};

pub(super) const INNER: Table<((u64, u64), u64), Empty> = Table::new(*b"INNR");

/// Notes that a policy lies at or below `child`. Returns whether that is new.
pub async fn add(
    txn: &mut dyn Transaction,
    parent: InodeId,
    policy: Policy,
    child: InodeId,
) -> Result<bool, MetaError> {
    let key = ((parent.0, policy as u64), child.0);
    let is_new = INNER
        .load(txn, key, ReadMode::Serializable)
        .await?
        .is_none();
    if is_new {
        INNER.store(txn, key, &Empty);
    }
    Ok(is_new)
}

/// Removes the records of a subdirectory.
pub fn clear(txn: &mut dyn Transaction, parent: InodeId, child: InodeId) {
    for policy in Policy::ALL {
        INNER.clear(txn, ((parent.0, policy as u64), child.0));
    }
}

/// The first subdirectory after `last` that may lead to a policy.
pub async fn next(
    txn: &mut dyn Transaction,
    parent: InodeId,
    policy: Policy,
    last: InodeId,
) -> Result<Option<InodeId>, MetaError> {
    let start = (parent.0, policy as u64);
    let range = KeyRange::new(INNER.within((start, last.0)).end, INNER.within(start).end);
    let found = INNER.list(txn, range, 1, ReadMode::Serializable).await?;
    Ok(found.first().map(|((_, child), _)| InodeId(*child)))
}

/// All subdirectories that may lead to a policy. Conflicts with nothing.
pub async fn all(
    txn: &mut dyn Transaction,
    parent: InodeId,
    policy: Policy,
) -> Result<Vec<InodeId>, MetaError> {
    let found = INNER
        .all(
            txn,
            INNER.within((parent.0, policy as u64)),
            ReadMode::Snapshot,
        )
        .await?;
    Ok(found
        .iter()
        .map(|((_, child), _)| InodeId(*child))
        .collect())
}
