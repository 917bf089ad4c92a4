//! Who may connect to this manager, if the cluster is protected (protocol section 15).
//!
//! The log has the list. But a manager that was away, or is new, may lack the entry for a manager
//! that was added since, and could never copy the log from it. So while it has no leader, it also
//! accepts the managers of its configuration, and those that one of the managers it knows names as
//! members. Once it has a leader, only the leader remains in addition to the list. The
//! configuration may still have a manager that was removed. Such a manager is neither accepted nor
//! asked.
//!
//! The state of a manager that has just started may be old, and may say that the cluster is open
//! when it is protected by now. So it accepts no process without a key until a leader has shown
//! that its state is current. The exception is a group in which some managers have no key yet: they
//! must reach each other, and the cluster cannot become protected until this manager has confirmed
//! a newer list.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use common::{env::Env, shutdown::ShutdownSignal};
use net::protection::{Principals, Protection};
use role::KeyStore;
use tokio::sync::watch;
use types::{
    access::{Admission, Policy, Principal, PublicKey, Role, has_key, split_address},
    id::NodeId,
    version::RoutingVersion,
};

use crate::{
    raft::{Peer, Peers, RaftMember},
    state::{access::manager_entry, cluster::Cluster},
};

/// How often a manager without a leader asks others for the members of the group.
const ASK_INTERVAL: Duration = Duration::from_millis(500);
/// How long one of them may take to answer.
const ANSWER_LIMIT: Duration = Duration::from_millis(500);

/// Keeps the list of the keys that this manager accepts up to date.
pub(crate) struct AccessList {
    pub(crate) env: Env,
    pub(crate) protection: Protection,
    /// The list according to the configuration. It counts until the log has one.
    pub(crate) first: Principals,
    /// The addresses of managers in the configuration.
    pub(crate) configured: BTreeMap<NodeId, String>,
    pub(crate) member: Arc<RaftMember>,
    pub(crate) peers: Arc<dyn Peers>,
    pub(crate) keys: KeyStore,
    /// See `Heartbeats`.
    pub(crate) current_from: watch::Receiver<Option<RoutingVersion>>,
}

impl AccessList {
    /// Accepts the entries of the log, and these managers.
    pub(crate) fn update(&self, state: &Cluster, managers: &Principals) {
        let mut list = state.access.list();
        if list.principals.is_empty() {
            list.principals = self.first.clone();
        }
        for (key, manager) in managers {
            list.principals
                .entry(*key)
                .or_insert_with(|| manager.clone());
        }
        self.protection.set_policy(self.policy(state));
        self.protection.set_list(list);
    }

    /// The policy of the cluster; `None` if this manager cannot know it.
    fn policy(&self, state: &Cluster) -> Option<Policy> {
        let policy = state.access.policy;
        let has_list = !state.access.principals.is_empty() || !self.first.is_empty();
        let is_current = self
            .current_from
            .borrow()
            .is_some_and(|from| state.routing.version >= from);
        if has_list && (is_current || policy.admission == Admission::Listed) {
            return Some(policy);
        }
        let admission = Admission::Everyone;
        self.is_getting_keys().then_some(Policy {
            admission,
            ..policy
        })
    }

    /// Whether this manager has started in an open cluster, and some members of its group still
    /// have no key.
    fn is_getting_keys(&self) -> bool {
        let mut addresses = self.member.members().voters.into_values();
        self.first.is_empty() && addresses.any(|address| !has_key(&address))
    }

    /// Makes the key of this manager, once its open cluster has a list. The next heartbeat puts it
    /// on the list.
    async fn make_key(&self) -> Result<(), String> {
        if self.protection.own_key().is_some() || self.member.cluster().access.principals.is_empty()
        {
            return Ok(());
        }
        let keys = self.keys.clone();
        let made = self.env.blocking(move || keys.make(None)).await;
        let key = made.map_err(|error| error.to_string())?;
        self.protection
            .set_key(&key)
            .map_err(|error| error.to_string())
    }

    /// Follows the log and the members of the group, until shutdown.
    pub(crate) async fn follow(self, mut shutdown: ShutdownSignal) {
        let managers = watch::Sender::new(Principals::new());
        tokio::select! {
            () = self.apply(managers.subscribe()) => {}
            () = self.ask(&managers) => {}
            () = shutdown.wait() => {}
        }
    }

    async fn apply(&self, mut managers: watch::Receiver<Principals>) {
        let (mut states, mut current_from) = (self.member.subscribe(), self.current_from.clone());
        loop {
            let state = states.borrow_and_update().clone();
            self.update(&state, &managers.borrow_and_update());
            // An error means that this manager is shutting down.
            let changed = tokio::select! {
                changed = states.changed() => changed.is_ok(),
                changed = managers.changed() => changed.is_ok(),
                changed = current_from.changed() => changed.is_ok(),
            };
            if !changed {
                return;
            }
        }
    }

    async fn ask(&self, managers: &watch::Sender<Principals>) {
        let mut was_getting_keys = false;
        loop {
            self.env.sleep(ASK_INTERVAL).await;
            if let Err(error) = self.make_key().await {
                tracing::warn!(error, "this manager has no key yet; trying again");
            }
            // The members can change while the state does not.
            let is_getting_keys = self.is_getting_keys();
            let has_changed =
                std::mem::replace(&mut was_getting_keys, is_getting_keys) != is_getting_keys;
            let known = managers.borrow().clone();
            let found = self.managers(known).await;
            managers.send_if_modified(|known| {
                let is_new = *known != found;
                *known = found;
                is_new || has_changed
            });
        }
    }

    /// The managers to accept in addition to the list.
    async fn managers(&self, mut known: Principals) -> Principals {
        let (members, own) = (self.member.members(), self.member.id());
        // A manager without a vote is joining or leaving, so it keeps asking the others.
        let leader = self.member.leader();
        if let Some(leader) = leader.filter(|_| members.voters.contains_key(&own)) {
            known.retain(|_, manager| manager.node == Some(leader));
            return known;
        }
        if self.protection.own_key().is_none() {
            return known;
        }
        let configured = self.first.clone().into_iter();
        let configured = configured.filter(|(_, entry)| entry.role == Role::Mgmtd);
        // The configuration of a cluster that was open has no keys.
        let logged = members
            .voters
            .clone()
            .into_iter()
            .filter_map(|member| entry(&member));
        let state = self.member.cluster();
        let was_removed = |key: PublicKey| state.access.was_removed(key);
        known.retain(|key, _| !was_removed(*key));
        for (key, manager) in configured.chain(logged) {
            let is_known = known.values().any(|known| known.node == manager.node);
            if !is_known && !was_removed(key) {
                known.insert(key, manager);
            }
        }
        let mut addresses = self.configured.clone();
        addresses.extend(members.voters);
        addresses.extend(members.learners);
        addresses.remove(&own);
        for (id, address) in addresses {
            if matches!(split_address(&address), Ok((_, Some(key))) if was_removed(key)) {
                continue;
            }
            let peer = Peer { id, address };
            let until = self.env.now() + ANSWER_LIMIT;
            let Ok(group) = self.peers.managers(&peer, until).await else {
                continue;
            };
            for (key, manager) in group
                .members
                .iter()
                .filter_map(entry)
                .filter(|(key, _)| !was_removed(*key))
            {
                // A manager that was replaced has a new key.
                known.retain(|_, known| known.node != manager.node);
                known.insert(key, manager);
            }
        }
        known
    }
}

fn entry((id, address): &(NodeId, String)) -> Option<(PublicKey, Principal)> {
    let (_, key) = split_address(address).ok()?;
    Some((key?, manager_entry(*id)))
}
