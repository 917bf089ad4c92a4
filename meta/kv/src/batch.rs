//! Combines transactions that want to commit into one set of changes to the store.
//!
//! Each transaction is checked and applied on top of the earlier ones in the batch. The result has
//! at most one change per key, because fjall does not order changes of the same key within a batch.

use std::{
    collections::BTreeMap,
    ops::Bound::{Excluded, Included},
};

use bytes::Bytes;

use crate::{
    error::KvError,
    key::KeyRange,
    resolver::Resolver,
    transaction::CommitVersion,
    versionstamp::Versionstamp,
    write_buffer::{Pending, WriteBuffer, apply_all},
};

/// A transaction that wants to commit.
#[derive(Clone, Debug, Default)]
pub struct CommitRequest {
    /// The version that it has read; `None` when it has read nothing for conflict.
    pub(crate) read_version: Option<CommitVersion>,
    pub(crate) reads: Vec<KeyRange>,
    pub(crate) writes: WriteBuffer,
}

/// The store as it is before the batch.
pub(crate) trait Base {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, KvError>;
    fn keys(&self, range: &KeyRange) -> Result<Vec<Bytes>, KvError>;
}

/// The new value of each changed key; `None` removes the key.
pub(crate) type Changes = BTreeMap<Bytes, Option<Bytes>>;

/// The transactions that were accepted so far.
pub(crate) struct Batch<'a, B> {
    base: &'a B,
    changes: Changes,
}

impl<'a, B: Base> Batch<'a, B> {
    pub(crate) fn new(base: &'a B) -> Self {
        Self {
            base,
            changes: Changes::new(),
        }
    }

    /// Adds a transaction as `version`, or returns why it must not commit. After an error other
    /// than `Conflict` and `TooOld` the caller has to drop the whole batch.
    pub(crate) fn admit(
        &mut self,
        resolver: &mut Resolver,
        version: CommitVersion,
        request: &CommitRequest,
    ) -> Result<(), KvError> {
        if let Some(read_version) = request.read_version {
            resolver.check(read_version, &request.reads)?;
        }
        self.apply(resolver, version, &request.writes)
    }

    pub(crate) fn into_changes(self) -> Changes {
        self.changes
    }

    /// Applies the writes, and tells the resolver what they change.
    fn apply(
        &mut self,
        resolver: &mut Resolver,
        version: CommitVersion,
        writes: &WriteBuffer,
    ) -> Result<(), KvError> {
        resolver.record(version, writes.conflicts().iter().cloned());
        for range in writes.cleared() {
            for key in self.base.keys(&range)? {
                self.changes.insert(key, None);
            }
            let bounds = (Included(range.begin.as_ref()), Excluded(range.end.as_ref()));
            for (_key, change) in self.changes.range_mut::<[u8], _>(bounds) {
                *change = None;
            }
            resolver.record(version, [range]);
        }
        for (key, pending) in writes.points() {
            let value = match pending {
                Pending::Set(value) => Some(value.clone()),
                Pending::Clear => None,
                Pending::Atomic(ops) => apply_all(ops, self.current(key)?),
            };
            self.changes.insert(key.clone(), value);
            resolver.record_key(version, key);
        }
        for stamped in writes.stamped() {
            let key = stamped.with(Versionstamp::new(version, 0));
            resolver.record_key(version, &key);
            self.changes.insert(key, Some(stamped.value.clone()));
        }
        Ok(())
    }

    fn current(&self, key: &[u8]) -> Result<Option<Bytes>, KvError> {
        match self.changes.get(key) {
            Some(change) => Ok(change.clone()),
            None => self.base.get(key),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{atomic::AtomicOp, resolver::ENTRIES_MAX};

    struct Stored(BTreeMap<Bytes, Bytes>);

    impl Base for Stored {
        fn get(&self, key: &[u8]) -> Result<Option<Bytes>, KvError> {
            Ok(self.0.get(key).cloned())
        }

        fn keys(&self, range: &KeyRange) -> Result<Vec<Bytes>, KvError> {
            let inside = self.0.keys().filter(|key| range.contains(key));
            Ok(inside.cloned().collect())
        }
    }

    fn blind(write: impl FnOnce(&mut WriteBuffer)) -> CommitRequest {
        let mut writes = WriteBuffer::default();
        write(&mut writes);
        CommitRequest {
            writes,
            ..CommitRequest::default()
        }
    }

    #[test]
    fn later_transactions_see_the_earlier_ones() {
        let one = Bytes::copy_from_slice(&1_u64.to_le_bytes());
        let stored = Stored(BTreeMap::from([
            ("a".into(), one),
            ("b".into(), "x".into()),
        ]));
        let mut resolver = Resolver::new(CommitVersion(0), ENTRIES_MAX);
        let mut batch = Batch::new(&stored);
        let requests = [
            blind(|w| w.atomic(b"a", AtomicOp::Add(2))),
            blind(|w| w.atomic(b"a", AtomicOp::Add(3))),
            blind(|w| w.set(b"c", b"new")),
            blind(|w| w.clear_range(&KeyRange::new("b", "d"))),
        ];
        for (version, request) in (1..).zip(&requests) {
            batch
                .admit(&mut resolver, CommitVersion(version), request)
                .unwrap();
        }
        let late = CommitRequest {
            read_version: Some(CommitVersion(0)),
            reads: vec![KeyRange::single(b"b")],
            ..CommitRequest::default()
        };
        assert_eq!(
            batch.admit(&mut resolver, CommitVersion(5), &late),
            Err(KvError::Conflict)
        );
        let six = Bytes::copy_from_slice(&6_u64.to_le_bytes());
        assert_eq!(
            batch.into_changes(),
            Changes::from([
                ("a".into(), Some(six)),
                ("b".into(), None),
                ("c".into(), None)
            ])
        );
    }
}
