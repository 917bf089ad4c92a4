//! `INNR` + directory + policy + subdirectory -> nothing: the paths that lead to directories with
//! policies (protocol HI1). A record stays until its subdirectory is moved or removed.

use kv::{KeyRange, ReadMode, Transaction};
use types::{fileset::Policy, id::InodeId};

use crate::{
    error::MetaError,
    store::table::{Empty, Table},
};

pub(super) const INNER: Table<Position, Empty> = Table::new(*b"INNR");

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

/// The key of a record: the directory, the policy and the subdirectory.
pub type Position = ((u64, u64), u64);

/// Reads up to `limit` records of the whole namespace that follow `last`. Returns the
/// subdirectories that may lead to a policy, and the last record unless that is the end. Conflicts
/// with nothing.
pub async fn everywhere(
    txn: &mut dyn Transaction,
    policy: Policy,
    last: Option<Position>,
    limit: usize,
) -> Result<(Vec<InodeId>, Option<Position>), MetaError> {
    let page = INNER
        .list(txn, INNER.after(last), limit, ReadMode::Snapshot)
        .await?;
    let keys = Vec::from_iter(page.into_iter().map(|(key, _)| key));
    let found = keys.iter().filter(|((_, own), _)| *own == policy as u64);
    Ok((
        found.map(|(_, child)| InodeId(*child)).collect(),
        keys.last().copied().filter(|_| keys.len() == limit),
    ))
}
