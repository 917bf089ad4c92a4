//! Who may connect to this manager, if the cluster is protected (protocol section 15).
//!
//! The log has the list. But a manager that was away, or is new, may lack the entry for a manager that was added since, and could never
//! copy the log from it. So while it has no leader, it also accepts the managers of its configuration, and those that one of
//! the managers it knows names as members. Once it has a leader, only the leader remains in addition to the list.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use common::{env::Env, shutdown::ShutdownSignal};
use net::protection::{Principals, Protection};
use tokio::sync::watch;
use types::{
    access::{Principal, PublicKey, Role, split_address},
    id::NodeId,
};

use crate::{
    access::manager_entry,
    cluster::Cluster,
    raft::{Member, Peer, Peers},
};

/// How often a manager without a leader asks others for the members of the group.
const ASK_INTERVAL: Duration = Duration::from_millis(500);
/// How long one of them may take to answer.
const ANSWER_LIMIT: Duration = Duration::from_millis(500);

/// See the module documentation.
pub(crate) struct AccessList {
    pub(crate) env: Env,
    pub(crate) protection: Protection,
    /// The list according to the configuration. It counts until the log has one.
    pub(crate) first: Principals,
    /// The addresses of managers in the configuration.
    pub(crate) configured: BTreeMap<NodeId, String>,
    pub(crate) member: Arc<Member>,
    pub(crate) peers: Arc<dyn Peers>,
}

impl AccessList {
    /// Accepts the entries of the log, and these managers.
    pub(crate) fn update(&self, state: &Cluster, managers: &Principals) {
        let logged = &state.access.principals;
        let mut current = if logged.is_empty() {
            self.first.clone()
        } else {
            logged.clone()
        };
        for (key, manager) in managers {
            current.entry(*key).or_insert_with(|| manager.clone());
        }
        let grants = state.access.grants.clone();
        self.protection.set_principals(current, grants);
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
        let mut states = self.member.subscribe();
        loop {
            let state = states.borrow_and_update().clone();
            self.update(&state, &managers.borrow_and_update());
            // An error means that this manager is shutting down.
            let changed = tokio::select! {
                changed = states.changed() => changed.is_ok(),
                changed = managers.changed() => changed.is_ok(),
            };
            if !changed {
                return;
            }
        }
    }

    async fn ask(&self, managers: &watch::Sender<Principals>) {
        loop {
            self.env.sleep(ASK_INTERVAL).await;
            let known = managers.borrow().clone();
            let found = self.managers(known).await;
            managers.send_if_modified(|known| {
                let is_new = *known != found;
                *known = found;
                is_new
            });
        }
    }

    /// The managers to accept in addition to the list.
    async fn managers(&self, mut known: Principals) -> Principals {
        let (members, own) = (self.member.members(), self.member.id());
        // A manager without a vote never notices that its leader is gone.
        let leader = self.member.leader();
        if let Some(leader) = leader.filter(|_| members.voters.contains_key(&own)) {
            known.retain(|_, manager| manager.node == Some(leader));
            return known;
        }
        let configured = self.first.iter();
        let configured = configured.filter(|(_, entry)| entry.role == Role::Mgmtd);
        for (key, manager) in configured {
            let is_known = known.values().any(|known| known.node == manager.node);
            if !is_known {
                known.insert(*key, manager.clone());
            }
        }
        let mut addresses = self.configured.clone();
        addresses.extend(members.voters);
        addresses.extend(members.learners);
        addresses.remove(&own);
        for (id, address) in addresses {
            let peer = Peer { id, address };
            let until = self.env.now() + ANSWER_LIMIT;
            let Ok(group) = self.peers.managers(&peer, until).await else {
                continue;
            };
            for (key, manager) in group.members.iter().filter_map(entry) {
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
