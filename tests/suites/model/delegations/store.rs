//! The changes of the store that several kinds of transactions share, and their conflicts.
//!
//! A transaction that writes has two steps, so that those of two servers can interleave. It reads
//! and decides in the first, and commits in the second. A commit that writes one of the keys that
//! it has read for conflict sends it back to the first step.

use super::{Delegations, Mistake::*, log::*, namespace::*, state::*};

pub fn content_keys(units: Units) -> Keys {
    Keys::from(units)
}

pub fn delegation_keys(units: Units) -> Keys {
    Keys::from(units) << 5
}

pub fn epoch_key(m: usize) -> Keys {
    1 << (10 + m)
}

impl Delegations {
    /// Ends an epoch that may have uncommitted changes.
    pub(super) fn abort_epoch(&self, store: &mut Store, m: usize) {
        self.revoke(store, m, Units::MAX);
        store.epochs[m].state = EpochState::Ended;
    }

    pub(super) fn revoke(&self, store: &mut Store, m: usize, units: Units) {
        release(
            store,
            m,
            units,
            self.unless(AbandonsIdsWithoutCollector, IdState::Abandoned),
        );
    }
}

/// Removes the delegations of a mount, and gives their reserved ids this state.
pub fn release(store: &mut Store, m: usize, units: Units, id: IdState) {
    let units = units & store.delegated[m];
    store.delegated[m] &= !units;
    store.work[m] &= !units;
    for file in FILES {
        if file.group() & units != 0 && store.inodes[file].id == IdState::Reserved {
            store.inodes[file].id = id;
        }
    }
}

pub fn apply_change(store: &mut Store, change: Change, content: Content) {
    if let Some(file) = store.namespace.apply(change) {
        store.inodes[file] = Inode {
            id: IdState::Removed,
            ..Inode::default()
        };
    }
    if let (Change::Create(_, file), Content::Stored(length) | Content::Marked(length)) =
        (change, content)
    {
        let is_marked = matches!(content, Content::Marked(_));
        store.inodes[file] = Inode {
            id: IdState::Linked,
            length,
            is_marked,
        };
    }
}

/// Restarts the transactions that conflict with a commit. It has written the keys `written`, and
/// the epochs and delegations that differ from `before`.
pub fn abort_conflicts(s: &mut State, before: &Store, mut written: Keys) {
    for m in MOUNTS {
        written |= delegation_keys(before.delegated[m] ^ s.store.delegated[m]);
        if before.epochs[m] != s.store.epochs[m] {
            written |= epoch_key(m);
        }
    }
    for m in MOUNTS {
        let mount = &mut s.mounts[m];
        for attempt in [&mut mount.attempt, &mut s.late[m]] {
            match *attempt {
                Attempt::Committing(batch, plan) if plan.conflicts & written != 0 => {
                    *attempt = Attempt::Sent(batch)
                }
                _ => {}
            }
        }
        if matches!(mount.request, Request::Committing(keys) if keys & written != 0) {
            mount.request = Request::Sent { silent_epoch: None };
        }
        s.expiring[m] = s.expiring[m].filter(|keys| keys & written == 0);
    }
}
