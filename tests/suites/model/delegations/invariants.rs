//! The guarantees. `broken` checks each state, and `unfinished` says what must eventually happen.
//!
//! The functions `on_*` check an event just before it takes effect. They write only the history, so
//! they cannot change what the rules do.

use super::{log::*, namespace::*, state::*};

pub fn broken(s: &State) -> Option<&'static str> {
    for file in FILES {
        let (inode, chunk) = (s.store.inodes[file], s.chunks[file]);
        let closed = s.history.closed[0][file].max(s.history.closed[1][file]);
        if inode.id == IdState::Linked && !inode.is_marked {
            if inode.length < closed {
                return Some("a closed file is short");
            }
            if chunk.version < inode.length {
                return Some("the chains lack the data of a committed file");
            }
        }
        if inode.id == IdState::Linked && chunk.is_retired {
            return Some("the id of a committed file is retired");
        }
        if inode.id == IdState::Unused && chunk.version > 0 {
            return Some("a chunk is an orphan");
        }
    }
    if s.store.delegated[0] & s.store.delegated[1] != 0 {
        return Some("a unit has two holders");
    }
    s.history.violation
}

/// The logs become empty, and a host that lives loses nothing that was closed (DG20).
pub fn unfinished(s: &State) -> Option<&'static str> {
    let mut living = MOUNTS.into_iter().filter(|m| !s.mounts[*m].is_dead);
    living.find_map(|m| {
        if !s.mounts[m].log.entries().is_empty() {
            return Some("a log never becomes empty");
        }
        let is_lost = FILES.iter().any(|file| !is_preserved(s, m, *file));
        is_lost.then_some("a host that lives has lost a closed file")
    })
}

fn is_preserved(s: &State, m: usize, file: File) -> bool {
    let (inode, buffer) = (s.store.inodes[file], s.mounts[m].buffers[file]);
    let closed = s.history.closed[m][file];
    s.store.recovered[file] >= closed
        || inode.id == IdState::Linked && !inode.is_marked
        || inode.id == IdState::Removed && !s.history.is_removed_by_old_name[file]
        || s.is_full && (buffer.is_refused || buffer.unsaved >= closed)
}

fn require(s: &mut State, holds: bool, violation: &'static str) {
    if !holds {
        s.history.violation.get_or_insert(violation);
    }
}

/// The changes that have returned on a mount, and that the store does not have.
fn uncommitted(s: &State, m: usize) -> impl Iterator<Item = &Deferred> {
    let changes = s.mounts[m].log.changes();
    changes.filter(move |it| s.history.uncommitted[m] & 1 << it.position != 0)
}

/// A change returns before its commit only if no other host can contradict it (DG4, DG10).
pub fn on_defer(s: &mut State, m: usize, change: Change) {
    let view = s.mounts[m].view;
    let unborn = if s.store.namespace.has_e { 0 } else { DIR_E };
    let units = view.units_of_change(change) & !unborn;
    let is_held = units & !s.store.delegated[m] == 0 && s.store.epochs[m].state == EpochState::Live;
    require(s, is_held, "a change is deferred without a live delegation");
    let is_cached = s.mounts[other(m)].leases & units != 0;
    require(
        s,
        !is_cached,
        "another host caches what a deferred change has replaced",
    );
    if let Change::Unlink(name) | Change::Rename(name, _) = change {
        let is_synced = view.get(name).is_some_and(|it| s.history.is_synced[it]);
        require(
            s,
            !is_synced,
            "the removal or rename of a synced file is not durable",
        );
    }
    s.history.uncommitted[m] |= 1 << s.mounts[m].position;
}

/// Changes commit once and in order (DG6), and not after they have lost to another host (DG19).
pub fn on_deferred_commit(s: &mut State, m: usize, deferred: &Deferred) {
    let (uncommitted, bit) = (s.history.uncommitted[m], 1 << deferred.position);
    require(s, uncommitted & bit != 0, "a change commits twice");
    require(
        s,
        uncommitted & (bit - 1) == 0,
        "a change commits without an earlier one",
    );
    let units = s.store.namespace.units_of_change(deferred.change);
    let has_lost = units & s.history.overtaken[m] != 0;
    require(
        s,
        !has_lost,
        "a change commits although another host came between",
    );
    s.history.uncommitted[m] &= !bit;
}

/// Only batches change a delegated unit until its epoch expires (DG3).
pub fn on_ordinary_commit(s: &mut State, m: usize, change: Change) {
    on_effect(s, m);
    let (namespace, holder) = (s.store.namespace, other(m));
    let units = namespace.units_of_change(change);
    let is_free = MOUNTS.iter().all(|it| {
        units & s.store.delegated[*it] == 0 || s.store.epochs[*it].state == EpochState::Expired
    });
    require(s, is_free, "an ordinary request changes a delegated unit");
    s.history.overtaken[holder] |= units & s.store.delegated[holder];
    if let Change::Rename(from, to) = change {
        let is_marked = namespace
            .get(from)
            .is_some_and(|it| s.store.inodes[it].is_marked);
        let destroys = is_marked && namespace.get(to).is_some();
        require(s, !destroys, "a file without data replaces another one");
    }
    if let Change::Unlink(name) | Change::Rename(_, name) = change {
        let renames = |it: &Deferred| matches!(it.change, Change::Rename(from, _) if from == name);
        let is_old_name = uncommitted(s, holder).any(renames);
        if let Some(file) = namespace.get(name) {
            s.history.is_removed_by_old_name[file] = is_old_name;
        }
    }
}

/// A write or an ordinary change reaches the cluster only after all earlier changes. So the loser
/// of a name has no effect outside of its new files (DG9, DG21).
pub fn on_effect(s: &mut State, m: usize) {
    let is_in_order = s.history.uncommitted[m] == 0;
    require(
        s,
        is_in_order,
        "a program has an effect after a change that is not committed",
    );
}

/// After an `fsync`, the death of the host loses nothing that returned before it (DG10).
pub fn on_fsync(s: &mut State, m: usize, call: Call) {
    let is_durable = |it: &File| s.history.closed[m][*it] == 0 || !s.store.inodes[*it].is_marked;
    let has_all = s.history.uncommitted[m] == 0 && FILES.iter().all(is_durable);
    require(
        s,
        has_all,
        "fsync returns, but a crash would lose an earlier change",
    );
    if let Call::Fsync(file) = call {
        s.history.is_synced[file] = true;
    }
}

/// A read or snapshot misses a change of another host only as DG18 and DG19 allow.
pub fn on_read(s: &mut State, m: usize, call: Call) {
    let holder = other(m);
    let is_live = s.store.epochs[holder].state == EpochState::Live;
    let names = |change| match change {
        Change::Create(name, _) => (None, Some(name)),
        Change::Unlink(name) => (Some(name), None),
        Change::Rename(from, to) => (Some(from), Some(to)),
        Change::Mkdir | Change::Open(..) => (None, None),
    };
    let is_missed = uncommitted(s, holder).any(|deferred| {
        let (removed, given) = names(deferred.change);
        match call {
            Call::Lookup(name) if s.store.namespace.get(name).is_some() => {
                let is_deferring = s.mounts[holder].phase == Phase::Deferring;
                given == Some(name) && s.history.closed[holder] != [0; 4]
                    || removed == Some(name) && is_deferring
            }
            Call::Lookup(name) => is_live && given == Some(name),
            Call::List(directory) => {
                let mut directories = removed.into_iter().chain(given).map(Name::directory);
                let makes_e = deferred.change == Change::Mkdir && directory == DIR_D;
                is_live && (makes_e || directories.any(|it| it == directory))
            }
            _ => is_live,
        }
    });
    require(
        s,
        !is_missed,
        "a read or snapshot misses a change that has returned",
    );
}

/// Only a conflict with another host or an eviction fences a mount (DG15, DG19).
pub fn on_fence(s: &mut State, m: usize) {
    require(
        s,
        s.history.overtaken[m] != 0,
        "a mount is fenced without a conflict",
    );
}
