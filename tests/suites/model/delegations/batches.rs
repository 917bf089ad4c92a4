//! How a server commits a batch of a write-back log. It runs each entry once and in order, and
//! waits for nothing. The first change that fails ends the epoch (DG6, DG19).

use super::{
    Delegations, Mistake::*, Out, Step, invariants, log::*, namespace::*, state::*, store::*,
};
use crate::step;

impl Delegations {
    pub(super) fn batch_steps(&self, s: &State, out: &mut Out, m: usize) {
        self.batch(s, out, m, false);
        self.batch(s, out, m, true);
    }

    fn batch(&self, s: &State, out: &mut Out, m: usize, is_late: bool) {
        let name = |on_time, late| Step::Mount(m, if is_late { late } else { on_time });
        let advance = |s: &mut State, next| match (is_late, next) {
            (false, _) => s.mounts[m].attempt = next,
            (true, Attempt::Answered(..)) => s.late[m] = Attempt::None,
            (true, _) => s.late[m] = next,
        };
        let reply = |s: &State| Attempt::Answered(s.store.epochs[m], s.store.delegated[m]);
        let attempts = [&s.mounts[m].attempt, &s.late[m]];
        match attempts[usize::from(is_late)] {
            Attempt::Sent(batch) => {
                let name = name("the batch reads", "a late batch reads");
                let Some(plan) = self.plan(s, m, batch) else {
                    return;
                };
                step!(out, s, name, true, {
                    let writes = plan.from < plan.to || plan.fails;
                    let next = if writes {
                        Attempt::Committing(*batch, plan)
                    } else {
                        reply(&s)
                    };
                    advance(&mut s, next);
                });
            }
            Attempt::Committing(batch, plan) => {
                let name = match plan.fails {
                    true => name("the batch fails", "a late batch fails"),
                    false => name("the batch commits", "a late batch commits"),
                };
                step!(out, s, name, true, {
                    self.commit_batch(&mut s, m, batch, plan);
                    let next = reply(&s);
                    advance(&mut s, next);
                });
            }
            Attempt::None | Attempt::Answered(..) => {}
        }
    }

    /// Decides which entries of a batch run (DG6). Only planted mistakes wait, and return `None`.
    fn plan(&self, s: &State, m: usize, batch: &Log) -> Option<Plan> {
        let mut store = s.store;
        begin_epoch(&mut store, m, batch);
        let epoch = store.epochs[m];
        let skipped = epoch.committed.saturating_sub(batch.first);
        let from = self.unless(RepeatsCommittedEntries, skipped);
        let (conflicts, to) = (epoch_key(m), from);
        let mut plan = Plan {
            conflicts,
            from,
            to,
            grants: 0,
            fails: false,
        };
        if epoch.id != batch.epoch || epoch.state == EpochState::Ended {
            return Some(plan);
        }
        let is_paused = MOUNTS.iter().any(|it| {
            s.mounts[*it].request != Request::None
                && matches!(self.call(s, *it), Some(Call::Snapshot))
        });
        if is_paused && self.has(BatchWaitsForPause) {
            return None;
        }
        for entry in batch.entries().iter().skip(from.into()) {
            match *entry {
                Entry::Acquire(units) => {
                    let taken = units & store.delegated[other(m)];
                    if taken != 0 && self.has(BatchWaitsForOtherHolder) {
                        return None;
                    }
                    if !is_paused {
                        plan.grants |= units & !self.unless(GrantsTwice, taken);
                    }
                    plan.conflicts |= delegation_keys(units);
                }
                Entry::Change(Deferred {
                    change, content, ..
                }) => {
                    let units = store.namespace.units_of_change(change);
                    if !self.has(BatchReadsWithoutConflict) {
                        plan.conflicts |= content_keys(units) | delegation_keys(units);
                    }
                    let is_revoked =
                        units & !store.delegated[m] != 0 && !self.has(FreeNameIsEnough);
                    plan.fails = is_revoked
                        || !store.namespace.allows(change)
                        || matches!(content, Content::Marked(_)) && self.has(RefusedDataFails);
                }
                Entry::Return(_) | Entry::End => {}
            }
            if plan.fails {
                break;
            }
            self.apply(&mut store, m, *entry, plan.grants);
            plan.to += 1;
        }
        Some(plan)
    }

    fn commit_batch(&self, s: &mut State, m: usize, batch: &Log, plan: &Plan) {
        let (before, mut changed) = (s.store, 0);
        if begin_epoch(&mut s.store, m, batch) {
            s.history.overtaken[m] = 0;
        }
        s.store.epochs[m].committed = batch.first + plan.to;
        for entry in &batch.entries()[plan.from.into()..plan.to.into()] {
            if let Entry::Change(deferred) = entry {
                changed |= s.store.namespace.units_of_change(deferred.change);
                invariants::on_deferred_commit(s, m, deferred);
            }
            self.apply(&mut s.store, m, *entry, plan.grants);
        }
        if plan.fails && self.has(SkipsFailedChange) {
            s.store.epochs[m].committed += 1;
        } else if plan.fails {
            self.abort_epoch(&mut s.store, m);
        }
        let granted = self.unless(GrantKeepsLeases, plan.grants);
        s.mounts[other(m)].leases &= !(changed | granted);
        abort_conflicts(s, &before, content_keys(changed));
    }

    fn apply(&self, store: &mut Store, m: usize, entry: Entry, grants: Units) {
        match entry {
            Entry::Acquire(units) => self.grant(store, m, units & grants),
            Entry::Return(units) => release(store, m, units, IdState::Unused),
            Entry::End => {
                release(store, m, Units::MAX, IdState::Unused);
                store.epochs[m].state = EpochState::Ended;
                if self.has(ForgetsEndedEpoch) {
                    store.epochs[m] = Epoch::default();
                }
            }
            Entry::Change(deferred) => {
                apply_change(store, deferred.change, deferred.content);
                if deferred.change == Change::Mkdir {
                    self.grant(store, m, DIR_E);
                }
            }
        }
    }

    fn grant(&self, store: &mut Store, m: usize, units: Units) {
        store.delegated[m] |= units;
        // Nothing would remove an entry that is added after the expiry (DG16).
        if store.epochs[m].state == EpochState::Live || self.has(ExpiredEpochAddsWork) {
            store.work[m] |= units & (DIR_D | self.unless(SnapshotIgnoresNewDirectory, DIR_E));
        }
        for file in FILES {
            if file.group() & units != 0 && store.inodes[file].id == IdState::Unused {
                store.inodes[file].id = IdState::Reserved;
            }
        }
    }
}

/// The first batch of an epoch with a higher id than the stored one begins it (DG1).
fn begin_epoch(store: &mut Store, m: usize, batch: &Log) -> bool {
    let begins = batch.first == 0 && batch.epoch > store.epochs[m].id;
    if begins {
        store.epochs[m] = Epoch {
            id: batch.epoch,
            state: EpochState::Live,
            committed: 0,
        };
    }
    begins
}
