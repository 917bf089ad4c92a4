//! The faults, and how a mount gets a new term after one. A scenario limits their kinds and number.
//!
//! A process that is paused needs no fault of its own, because each step can take any time.

use super::{Delegations, Mistake::*, Out, Step, log::*, namespace::*, state::*, store};
use crate::step;

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Fault {
    /// A batch or its reply is lost or late, so the sender repeats the batch.
    Timeout,
    /// The mount cannot renew its term.
    TermLapses,
    /// The mount takes its next term at the other server.
    ServerChanges,
    /// The server of the mount's term dies.
    ServerDies,
    /// The serving process dies, and the next process takes over (HD3).
    Handover,
    HostDies,
    /// The epoch of a silent mount is ended for it.
    Eviction,
    /// The chains refuse all data.
    ChainsFill,
    /// The chains take data again. It is listed here because the log must not depend on it.
    ChainsRecover,
}

impl Delegations {
    pub(super) fn fault_steps(&self, s: &State, out: &mut Out, m: usize) {
        let (mount, home) = (&s.mounts[m], s.store.homes[m]);
        let is_orphaned = s.dead_server == Some(home);
        let lapses = mount.has_term && is_orphaned;
        step!(out, s, Step::Mount(m, "the term ends"), lapses, {
            self.end_term(&mut s.mounts[m])
        });
        let name = Step::Mount(m, "gets a new term");
        step!(out, s, name, !mount.has_term, {
            begin_term(&mut s, m, if is_orphaned { other(home) } else { home })
        });
        let name = Step::Fault(m, Fault::ChainsRecover);
        step!(out, s, name, s.is_full && m == 0, { s.is_full = false });
        // Other rules cover the faults of a mount without an epoch.
        let is_concerned = mount.phase != Phase::NoEpoch || mount.is_fenced;
        if s.fault_count == self.scenario.fault_limit || !is_concerned {
            return;
        }
        for &fault in self.scenario.faults {
            let is_possible = match fault {
                Fault::Timeout => !matches!(mount.attempt, Attempt::None),
                Fault::TermLapses => mount.has_term,
                Fault::ServerChanges | Fault::ServerDies => s.dead_server.is_none(),
                Fault::Handover | Fault::HostDies => true,
                Fault::Eviction => !mount.has_term && s.store.epochs[m].state != EpochState::Ended,
                Fault::ChainsFill => !s.is_full,
                Fault::ChainsRecover => false,
            };
            step!(out, s, Step::Fault(m, fault), is_possible, {
                s.fault_count += 1;
                self.inject(&mut s, m, fault);
            });
        }
    }

    fn inject(&self, s: &mut State, m: usize, fault: Fault) {
        match fault {
            Fault::Timeout => abandon_attempt(s, m),
            Fault::TermLapses => self.end_term(&mut s.mounts[m]),
            Fault::ServerChanges => {
                self.end_term(&mut s.mounts[m]);
                begin_term(s, m, other(s.store.homes[m]));
            }
            Fault::ServerDies => s.dead_server = Some(s.store.homes[m]),
            Fault::Handover => self.hand_over(s, m),
            Fault::HostDies => {
                abandon_attempt(s, m);
                (s.mounts[m], s.recalls[m]) = (Mount::default(), 0);
                s.mounts[m].is_dead = true;
                s.mounts[m].end_program();
            }
            Fault::Eviction => {
                let before = s.store;
                self.abort_epoch(&mut s.store, m);
                s.history.overtaken[m] = Units::MAX;
                store::abort_conflicts(s, &before, 0);
            }
            Fault::ChainsFill => s.is_full = true,
            Fault::ChainsRecover => unreachable!("it does not count as a fault"),
        }
    }

    /// An epoch defers changes in only one term (DG17).
    fn end_term(&self, mount: &mut Mount) {
        (mount.has_term, mount.leases) = (false, 0);
        if !self.has(EpochOutlivesTerm) && !self.has(DefersWithoutTerm) {
            mount.drain();
        }
    }

    /// The log, the buffers and the fence survive. The next process drains the log, and serves
    /// calls meanwhile (DG12).
    fn hand_over(&self, s: &mut State, m: usize) {
        abandon_attempt(s, m);
        let mount = &mut s.mounts[m];
        mount.drain();
        mount.is_fenced &= !self.has(HandoverLiftsFence);
        for create in mount.log.changes_mut() {
            if let (Change::Create(_, file), Content::Stored(version)) =
                (create.change, create.content)
            {
                if self.has(HandoverResendsData) {
                    s.chunks[file].version = version;
                }
                if self.has(HandoverRetakesCreate) {
                    create.content = Content::Private;
                }
            }
        }
    }
}

fn begin_term(s: &mut State, m: usize, home: usize) {
    (s.mounts[m].has_term, s.store.homes[m]) = (true, home);
}

/// The sender stops waiting for its batch. An earlier late batch is lost.
fn abandon_attempt(s: &mut State, m: usize) {
    let attempt = std::mem::take(&mut s.mounts[m].attempt);
    if matches!(attempt, Attempt::Sent(_) | Attempt::Committing(..)) {
        s.late[m] = attempt;
    }
}
