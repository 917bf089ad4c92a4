//! What the metadata servers do when a request meets a delegation: they recall it, wait for a
//! silent holder, store the expiry of its epoch, and revoke units (DG3, DG16, DG18, DG19).

use super::{
    Delegations, Mistake::*, Out, Step, invariants, log::*, namespace::*, state::*, store::*,
};
use crate::step;

impl Delegations {
    /// The steps of the servers that concern one mount.
    pub(super) fn server_steps(&self, s: &State, out: &mut Out, m: usize) {
        self.expiry(s, out, m);
        match (self.call(s, m), s.mounts[m].request) {
            (Some(Call::Do(change)), Request::Sent { .. }) => self.begin_change(s, out, m, change),
            (Some(call @ Call::Do(change)), Request::Committing(_)) => {
                step!(out, s, Step::Call(m, call, "commits"), true, {
                    self.commit_change(&mut s, m, change)
                })
            }
            (Some(Call::Snapshot), Request::Sent { .. }) => self.snapshot(s, out, m),
            (Some(call), Request::Sent { silent_epoch }) => {
                self.read(s, out, m, call, silent_epoch)
            }
            _ => {}
        }
    }

    /// An ordinary change recalls its units from any holder, also from its own mount (DG3).
    fn begin_change(&self, s: &State, out: &mut Out, m: usize, change: Change) {
        let name = |what| Step::Call(m, Call::Do(change), what);
        let units = s.store.namespace.units_of_change(change);
        let mut must_wait = false;
        for holder in MOUNTS {
            let is_revocable = holder != m
                && (s.store.epochs[holder].state == EpochState::Expired
                    || self.has(RevokesBeforeExpiry) && self.is_silent(s, holder));
            let is_exempt = holder == m && self.has(HolderSkipsRecall);
            if !is_revocable && !is_exempt {
                must_wait |= self.recall(s, out, holder, units & s.store.delegated[holder]);
            }
        }
        // A file without its data can neither be opened nor replace another one (DG15).
        let used_file = match change {
            Change::Open(_, file) => Some(file),
            Change::Rename(from, to) if !self.has(ServerRenamesMarkedFile) => {
                s.store.namespace.get(to).and(s.store.namespace.get(from))
            }
            _ => None,
        };
        let is_marked = used_file.is_some_and(|it| s.store.inodes[it].is_marked);
        let succeeds = s.store.namespace.allows(change) && !is_marked;
        step!(out, s, name("fails"), !must_wait && !succeeds, {
            s.mounts[m].end_program()
        });
        step!(out, s, name("reads"), !must_wait && succeeds, {
            let checked = self.unless(ChangeReadsWithoutConflict, units);
            s.mounts[m].request =
                Request::Committing(content_keys(units) | delegation_keys(checked));
        });
    }

    fn commit_change(&self, s: &mut State, m: usize, change: Change) {
        let (before, units) = (s.store, s.store.namespace.units_of_change(change));
        invariants::on_ordinary_commit(s, m, change);
        self.revoke(&mut s.store, other(m), units);
        apply_change(&mut s.store, change, Content::Stored(0));
        if let Change::Create(_, file) = change {
            // A real server takes a new id, which no collector has retired.
            s.chunks[file] = Chunk::default();
        }
        s.mounts[other(m)].leases &= !units;
        s.mounts[m].finish_call();
        abort_conflicts(s, &before, content_keys(units));
    }

    /// A read recalls too. A lookup that finds its name waits only for the holder's term (DG18).
    fn read(&self, s: &State, out: &mut Out, m: usize, call: Call, silent_epoch: Option<u8>) {
        let (namespace, holder) = (&s.store.namespace, other(m));
        let (units, is_found) = match call {
            Call::Lookup(name) => (namespace.units_of_name(name), namespace.get(name).is_some()),
            Call::List(directory) => (directory, false),
            _ => unreachable!("only reads are left"),
        };
        let epoch = s.store.epochs[holder];
        let may_pass =
            (is_found || self.has(MissingNameSkipsHolder)) && !self.has(LookupWaitsForExpiry);
        let is_known_silent =
            silent_epoch.is_some_and(|id| id == epoch.id || self.has(SilenceOutlivesEpoch));
        let passes = epoch.state == EpochState::Expired
            || may_pass && is_known_silent
            || self.has(ReadSkipsRecall);
        let must_wait = !passes && self.recall(s, out, holder, units & s.store.delegated[holder]);
        let name = |what| Step::Call(m, call, what);
        let learns = must_wait && may_pass && self.is_silent(s, holder);
        step!(out, s, name("learns that the term is over"), learns, {
            s.mounts[m].request = Request::Sent {
                silent_epoch: Some(epoch.id),
            }
        });
        step!(out, s, name("returns"), !must_wait, {
            invariants::on_read(&mut s, m, call);
            s.mounts[m].leases |= units;
            s.mounts[m].finish_call();
        });
    }

    /// A snapshot recalls the directories in the work of its fileset (DG16).
    fn snapshot(&self, s: &State, out: &mut Out, m: usize) {
        let must_wait = MOUNTS.map(|holder| self.recall(s, out, holder, s.store.work[holder]));
        let name = Step::Call(m, Call::Snapshot, "commits");
        step!(out, s, name, must_wait == [false; 2], {
            invariants::on_read(&mut s, m, Call::Snapshot);
            s.mounts[m].finish_call();
        });
    }

    /// Sends a recall, again if the last one had no effect. Returns whether the request must wait.
    fn recall(&self, s: &State, out: &mut Out, holder: usize, units: Units) -> bool {
        let mut new = units & !s.recalls[holder];
        if !self.scenario.has_needless_recalls {
            new &= s.mounts[holder].claimed;
        }
        let is_sent = new != 0 && !s.mounts[holder].is_dead;
        let name = Step::Mount(holder, "a server sends a recall");
        step!(out, s, name, is_sent, { s.recalls[holder] |= units });
        units != 0
    }

    /// Whether a server can declare the term of a mount as over. That is the server in the client's
    /// record, or the other one when all terms of a dead server are over (DG18).
    fn is_silent(&self, s: &State, m: usize) -> bool {
        let home = s.store.homes[m];
        let has_term_at = |it: usize| s.mounts[it].has_term && s.store.homes[it] == home;
        if s.dead_server == Some(home) {
            return !MOUNTS.into_iter().any(has_term_at) || self.has(TakesOverBeforeTermsEnd);
        }
        // The server that a mount has left does not hear it any more.
        let has_moved = home != m && s.dead_server.is_none();
        !has_term_at(m) || has_moved && self.has(IgnoresClientRecord)
    }

    fn expiry(&self, s: &State, out: &mut Out, m: usize) {
        let name = |what| Step::Mount(m, what);
        let is_due = self.scenario.has_expiry
            && s.expiring[m].is_none()
            && s.store.epochs[m].state == EpochState::Live
            && self.is_silent(s, m);
        step!(out, s, name("the expiry reads"), is_due, {
            s.expiring[m] = Some(self.unless(ExpiryReadsWithoutConflict, epoch_key(m)));
        });
        let has_read = s.expiring[m].is_some();
        step!(out, s, name("the epoch expires"), has_read, {
            let before = s.store;
            (s.store.epochs[m].state, s.store.work[m]) = (EpochState::Expired, 0);
            s.expiring[m] = None;
            abort_conflicts(&mut s, &before, 0);
        });
    }
}
