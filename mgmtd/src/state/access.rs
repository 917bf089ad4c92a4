//! The list of those who may connect to the servers of a protected cluster (protocol section 15).
//! It is part of the replicated state.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use types::{
    access::{Policy, Principal, PublicKey, Role},
    grant::Grant,
    id::{ClientId, NodeId},
    rpc::access::PrincipalList,
    version::RoutingVersion,
};

/// The replicated list of the keys that may connect to the servers. It is empty in a cluster that
/// everyone can use who reaches it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Access {
    /// The version of the state in which the list has changed last.
    pub(crate) version: RoutingVersion,
    /// The version in which an entry was removed last, its grant was changed, or the policy became
    /// stricter.
    pub(crate) removed: RoutingVersion,
    pub(crate) principals: BTreeMap<PublicKey, Principal>,
    /// The grants of clients, by their names.
    pub(crate) grants: BTreeMap<String, Grant>,
    pub(crate) policy: Policy,
    /// The keys that their servers are to replace, each with the new key once its server has named
    /// it (AU5).
    pub(crate) renewing: BTreeMap<PublicKey, Option<PublicKey>>,
    /// The keys of servers that were removed. Only an operator can put one on the list again, and
    /// configuration files cannot.
    pub(crate) former: BTreeSet<PublicKey>,
    /// The clients that were evicted last, the oldest first.
    pub(crate) evicted: Vec<ClientId>,
}

impl Access {
    /// Removes the entry of a manager that does not belong to the group any more. Returns whether
    /// there was one.
    pub(crate) fn forget(&mut self, node: NodeId, next: RoutingVersion) -> bool {
        let is_it = |entry: &Principal| entry.role == Role::Mgmtd && entry.node == Some(node);
        let found = self.principals.iter().find(|(_, entry)| is_it(entry));
        let key = found.map(|(key, _)| *key);
        key.and_then(|key| self.remove(key, next)).is_some()
    }

    /// Removes an entry in the version `next`, and returns it.
    pub(crate) fn remove(&mut self, key: PublicKey, next: RoutingVersion) -> Option<Principal> {
        let removed = self.principals.remove(&key)?;
        (self.version, self.removed) = (next, next);
        self.grants.remove(&removed.name);
        let new = self.renewing.remove(&key).flatten();
        if removed.node.is_some() && !removed.invited {
            self.former.extend([key].into_iter().chain(new));
        }
        Some(removed)
    }

    /// Whether this is the key of a server that was removed, and was not added again.
    pub(crate) fn was_removed(&self, key: PublicKey) -> bool {
        self.former.contains(&key) && !self.principals.contains_key(&key)
    }

    /// The list as servers use it. A server that is replacing its key has both keys in it.
    pub(crate) fn list(&self) -> PrincipalList {
        let mut principals = self.principals.clone();
        for (old, new) in &self.renewing {
            principals.extend(new.zip(self.principals.get(old).cloned()));
        }
        PrincipalList {
            version: self.version,
            principals,
            grants: self.grants.clone(),
            policy: self.policy,
            renewing: self.renewing.keys().copied().collect(),
            evicted: self.evicted.iter().copied().collect(),
        }
    }

    /// The key that this new key is to replace.
    pub(crate) fn replaced_by(&self, new: PublicKey) -> Option<PublicKey> {
        let mut renewing = self.renewing.iter();
        renewing
            .find(|(_, next)| **next == Some(new))
            .map(|(old, _)| *old)
    }

    /// The key with this name.
    pub(crate) fn key_of(&self, name: &str) -> Option<PublicKey> {
        let mut found = self.principals.iter();
        found
            .find(|(_, principal)| principal.name == name)
            .map(|(key, _)| *key)
    }

    /// Returns a description of each violated invariant.
    pub(crate) fn check(&self, wrong: &mut Vec<String>) {
        let mut names: Vec<&str> = self
            .principals
            .values()
            .map(|entry| entry.name.as_str())
            .collect();
        names.sort_unstable();
        if let Some(twice) = names.windows(2).find(|pair| pair[0] == pair[1]) {
            wrong.push(format!("two keys have the name `{}`", twice[0]));
        }
        let is_client = |entry: &&Principal| entry.role == Role::Client;
        let clients = self.principals.values().filter(is_client);
        let limited = clients.filter(|entry| self.grants.contains_key(&entry.name));
        if limited.count() != self.grants.len() {
            wrong.push("a grant belongs to no client".to_owned());
        }
        if !self
            .renewing
            .keys()
            .all(|key| self.principals.contains_key(key))
        {
            wrong.push("a key that is to be replaced is not on the list".to_owned());
        }
        for principal in self.principals.values() {
            if principal.role.node_kind().is_some() != principal.node.is_some()
                && !principal.is_standing_invitation()
            {
                let Principal {
                    name, role, node, ..
                } = principal;
                wrong.push(format!(
                    "`{name}` has the role {role:?} and the node {node:?}"
                ));
            }
        }
    }
}

/// The entry of a manager.
pub(crate) fn manager_entry(id: NodeId) -> Principal {
    Principal {
        name: format!("mgmtd-{id}"),
        role: Role::Mgmtd,
        node: Some(id),
        invited: false,
    }
}
