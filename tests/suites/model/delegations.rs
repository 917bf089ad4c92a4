//! Directory delegations (docs/internals/protocol/35-delegations.md): two mounts run short
//! programs, while two metadata servers run their transactions and a few faults happen.
//!
//! Read `namespace`, `log` and `state` first. The steps of a mount are in `mount` and `sender`,
//! and those of the servers in `batches`, `server` and `collector`, which share `store`. `faults`
//! disturbs them, `invariants` judges them, and `scenarios` lists what is searched. Each call of
//! `has` or `unless` plants one of the `mistakes`. With the right rules, `has` is always false.
//!
//! The model leaves out the following, so it proves nothing about it:
//!
//! - **Time.** A timer can fire at any moment, but a mount sees the end of its term before a server
//!   does. Liveness means that all calls can return, not that they do so in time.
//! - **Threads.** A mount runs one call at a time, beside its sender and its background writes.
//! - **Rules that exist without delegations.** An ordinary request runs exactly once (N2). A commit
//!   ends the leases of other clients in the same step (`marks` checks that). Data is stored and
//!   reported in one step. The store and the chains lose nothing, and a snapshot is one step.
//!   Other hosts read only the store, so a change that they have seen cannot be lost.
//! - **Partial steps.** The sender takes a create and stores its data in one step. A batch commits
//!   in one transaction, up to its first failure.
//! - **The memory of servers.** A server has only its terms. Any server runs any transaction, so
//!   the transactions of a server that dies are the same as lost or late messages.
//! - **Most of the file system.** There are two directories, three names and four files with fixed
//!   ids. The content of a file is a version number. There are no sessions, locks, links, edits,
//!   `rmdir`, permissions, quotas or trash, no kernel, and no reads from the holder's cache.

mod batches;
mod collector;
mod faults;
mod invariants;
mod log;
mod mistakes;
mod mount;
mod namespace;
mod scenarios;
mod sender;
mod server;
mod state;
mod store;

use std::fmt;

use crate::search::{Model, Steps, check};
use mistakes::Mistake;
use namespace::Call;
use scenarios::Scenario;
use state::{MOUNTS, State};

struct Delegations {
    scenario: &'static Scenario,
    mistake: Option<Mistake>,
}

/// The name of a step in a trace. The number is the index of the mount that it concerns.
enum Step {
    Call(usize, Call, &'static str),
    Mount(usize, &'static str),
    Fault(usize, faults::Fault),
    Cluster(&'static str),
}

type Out = Steps<State, Step>;

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter) -> fmt::Result {
        let name = |mount: &usize| ["A", "B"][*mount];
        match self {
            Self::Call(mount, call, what) => write!(f, "{}: {call} {what}", name(mount)),
            Self::Mount(mount, what) => write!(f, "{}: {what}", name(mount)),
            Self::Fault(mount, fault) => write!(f, "{}: FAULT {fault:?}", name(mount)),
            Self::Cluster(what) => f.write_str(what),
        }
    }
}

impl Delegations {
    fn has(&self, mistake: Mistake) -> bool {
        self.mistake == Some(mistake)
    }

    /// The value that the right rule uses, or zero if this mistake is planted.
    fn unless<T: Default>(&self, mistake: Mistake, value: T) -> T {
        if self.has(mistake) {
            T::default()
        } else {
            value
        }
    }

    /// The call that the program of a mount is making, or makes next.
    fn call(&self, s: &State, m: usize) -> Option<Call> {
        let position = usize::from(s.mounts[m].position);
        self.scenario.programs[m].get(position).copied()
    }
}

impl Model for Delegations {
    type State = State;
    type Step = Step;

    fn start(&self) -> State {
        State::new(self.scenario.has_e)
    }

    fn steps(&self, s: &State, out: &mut Out) {
        for m in MOUNTS {
            if !s.mounts[m].is_dead {
                self.mount_steps(s, out, m);
                self.sender_steps(s, out, m);
                self.fault_steps(s, out, m);
            }
            self.batch_steps(s, out, m);
            self.server_steps(s, out, m);
        }
        self.collector_steps(s, out);
    }

    fn broken(&self, s: &State) -> Option<&'static str> {
        invariants::broken(s)
    }

    fn unfinished(&self, s: &State) -> Option<&'static str> {
        let has_call = MOUNTS.iter().any(|m| self.call(s, *m).is_some());
        invariants::unfinished(s).or(has_call.then_some("a call never returns"))
    }

    fn is_fault(step: &Step) -> bool {
        matches!(step, Step::Fault(..))
    }
}

/// Searches each scenario with the right rules, and with each of its planted mistakes.
pub fn check_all() -> bool {
    let mut is_right = true;
    for scenario in scenarios::ALL {
        let name = format!("delegations ({})", scenario.name);
        for mistake in scenario.mistakes.iter().copied().map(Some).chain([None]) {
            let label = mistake.map_or(String::new(), |it| format!("{it:?}"));
            is_right &= check(&name, &label, Delegations { scenario, mistake });
        }
    }
    is_right
}
