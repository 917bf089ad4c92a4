//! The faults that are active, and which clients the cluster must serve nevertheless.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    sync::Arc,
    time::Duration,
};

use common::{
    env::{Env, Instant},
    sync::Mutex,
};
use types::{chain::Chain, routing::RoutingInfo, target::PublicState};

use crate::{
    host::{CLIENTS, Host, MANAGERS},
    stalls::{Gaps, Moment, Stall, stalls},
};

/// The active faults, from which follows which clients the cluster must serve. Clones refer to the
/// same state.
#[derive(Clone, Debug)]
pub(crate) struct Ground {
    env: Env,
    start: Instant,
    inner: Arc<Mutex<Inner>>,
}

#[derive(Debug, Default)]
struct Inner {
    /// The active faults by number, with the hosts on which the cluster cannot rely.
    faults: BTreeMap<u32, (String, BTreeSet<Host>)>,
    map: Arc<RoutingInfo>,
    what: String,
    moments: Vec<Moment>,
    gaps: Gaps,
    found: Vec<Stall>,
}

impl Ground {
    pub(crate) fn new(env: &Env) -> Self {
        Self {
            env: env.clone(),
            start: env.now(),
            inner: Arc::default(),
        }
    }

    /// Prints a line with the time.
    #[allow(clippy::print_stdout, reason = "what happens is this program's output")]
    pub(crate) fn say(&self, text: fmt::Arguments<'_>) {
        println!("{:8.1} {text}", self.elapsed().as_secs_f64());
    }

    /// The time since the beginning.
    pub(crate) fn elapsed(&self) -> Duration {
        self.env.now() - self.start
    }

    /// A fault begins. The cluster cannot rely on these hosts.
    pub(crate) fn broke(&self, number: u32, what: &str, hosts: impl IntoIterator<Item = Host>) {
        let at = self.elapsed();
        let mut inner = self.inner.lock();
        let hosts = hosts.into_iter().collect();
        inner.faults.insert(number, (what.to_owned(), hosts));
        inner.what = what.to_owned();
        inner.note(at, true);
    }

    /// A fault has ended.
    pub(crate) fn repaired(&self, number: u32, what: &str) {
        let at = self.elapsed();
        let mut inner = self.inner.lock();
        inner.faults.remove(&number);
        inner.what = what.to_owned();
        inner.note(at, false);
    }

    /// There is a new map.
    pub(crate) fn map(&self, map: Arc<RoutingInfo>) {
        let at = self.elapsed();
        let mut inner = self.inner.lock();
        inner.map = map;
        inner.note(at, false);
    }

    pub(crate) fn user_begins(&self, user: Host) {
        let at = self.elapsed();
        self.inner.lock().gaps.begin(user, at);
    }

    /// An operation of a client succeeded.
    pub(crate) fn success(&self, user: Host, asked: fmt::Arguments<'_>) {
        let at = self.elapsed();
        self.inner.lock().gaps.success(user, asked, at);
    }

    pub(crate) fn user_ends(&self, user: Host) {
        let at = self.elapsed();
        self.inner.lock().gaps.end(user, at);
    }

    /// All stalls until now.
    pub(crate) fn stalls(&self) -> Vec<Stall> {
        let inner = &mut *self.inner.lock();
        for gap in inner.gaps.take() {
            inner.found.extend(stalls(&gap, &inner.moments));
        }
        inner.found.clone()
    }

    /// A client received the error that a disk is full.
    pub(crate) fn refused(&self, user: Host, asked: fmt::Arguments<'_>) {
        let at = self.elapsed();
        self.inner.lock().gaps.refused(user, asked, at);
    }

    /// The number of successful operations, and of errors because of full disks.
    pub(crate) fn counts(&self) -> (u64, u64) {
        let inner = self.inner.lock();
        (inner.gaps.successes, inner.gaps.refusals)
    }
}

impl Inner {
    /// Records the present state.
    fn note(&mut self, at: Duration, broke: bool) {
        let gone: BTreeSet<Host> = self
            .faults
            .values()
            .flat_map(|(_, hosts)| hosts.iter().copied())
            .collect();
        let names: Vec<&str> = self
            .faults
            .values()
            .map(|(what, _)| what.as_str())
            .collect();
        let what = if names.is_empty() || names == [self.what.as_str()] {
            self.what.clone()
        } else {
            format!("{} (broken: {})", self.what, names.join(", "))
        };
        self.moments.push(Moment {
            at,
            broke,
            what,
            served: served(&gone, &self.map),
        });
    }
}

/// The clients that the cluster must serve if it cannot rely on the hosts in `gone`.
fn served(gone: &BTreeSet<Host>, map: &RoutingInfo) -> BTreeSet<Host> {
    let managers = Host::managers().filter(|host| !gone.contains(host)).count();
    let node_there = |target: &types::id::TargetId| {
        let node = map.targets.get(target).map(|target| target.node.0);
        Host::storage().any(|host| Some(host.node()) == node && !gone.contains(&host))
    };
    let chain_there = |chain: &Chain| {
        // If no target serves, only those that served last have all data when they return.
        let state = if chain.serving().next().is_some() {
            PublicState::Serving
        } else {
            PublicState::LastServing
        };
        let mut holders = chain.targets.iter().filter(|target| target.state == state);
        holders.any(|target| node_there(&target.id))
    };
    if managers * 2 <= usize::from(MANAGERS) || !map.chains.values().all(chain_there) {
        return BTreeSet::new();
    }
    let clients = (1..=CLIENTS).map(Host::Client);
    let users = clients.chain((!gone.contains(&Host::Meta)).then_some(Host::Mount));
    users.filter(|user| !gone.contains(user)).collect()
}

#[cfg(test)]
mod tests {
    use types::{
        chain::ChainTarget,
        id::{ChainId, DiskIndex, NodeId, TargetId},
        rare::Rare,
        target::Target,
        version::ChainVersion,
    };

    use super::*;

    fn map(states: &[PublicState]) -> RoutingInfo {
        let mut map = RoutingInfo::default();
        let targets = states.iter().zip(1..).map(|(state, id)| ChainTarget {
            id: TargetId(id),
            state: *state,
        });
        let chain = Chain {
            id: ChainId(1),
            version: ChainVersion(1),
            targets: targets.collect(),
            preferred: vec![],
            rare: Rare::NONE,
        };
        for target in &chain.targets {
            let entry = Target {
                id: target.id,
                node: NodeId(u32::try_from(target.id.0).unwrap()),
                disk: DiskIndex(0),
                chain: chain.id,
                opened_on: None,
            };
            map.targets.insert(target.id, entry);
        }
        map.chains.insert(chain.id, chain);
        map
    }

    fn due(gone: &[Host], states: &[PublicState]) -> bool {
        let gone = gone.iter().copied().collect();
        served(&gone, &map(states)).contains(&Host::Client(1))
    }

    #[test]
    fn clients_must_be_served_while_a_majority_and_a_complete_replica_are_reachable() {
        use PublicState::{LastServing, Offline, Serving, Syncing};
        let (one, two) = (Host::Storage(1), Host::Storage(2));
        assert!(due(&[], &[Serving, Serving]));
        assert!(due(&[one, Host::Manager(1)], &[Serving, Serving]));
        assert!(!due(&[one, two], &[Serving, Serving]));
        assert!(!due(&[Host::Manager(1), Host::Manager(2)], &[Serving]));
        assert!(!due(&[one], &[Serving, Syncing]));
        assert!(due(&[], &[LastServing, Offline]));
        assert!(!due(&[one], &[LastServing, Offline]));
    }
}
