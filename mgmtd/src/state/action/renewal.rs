//! The three steps in which a server replaces its key (protocol AU5): an operator asks for it, the
//! server names its new key, and the server uses it.

use types::access::{PublicKey, Role};

use super::{Change, access::next, conflict, unknown};
use crate::state::{
    cluster::Cluster,
    command::{Acted, Outcome},
};

/// Asks a server to replace its key.
pub(crate) fn begin(cluster: &mut Cluster, name: &str) -> Result<(Change, Acted), Outcome> {
    let next = next(cluster);
    let access = &mut cluster.access;
    let Some(key) = access.key_of(name) else {
        let name = name.escape_debug();
        return Err(unknown(format!(
            "there is no `{name}`; `penstock admin access list` shows all"
        )));
    };
    let entry = &access.principals[&key];
    if entry.invited || !matches!(entry.role, Role::Storage | Role::Meta | Role::Mover) {
        return Err(conflict(format!(
            "only storage nodes, metadata servers and movers that have joined can replace their keys; add a new entry for `{name}`, and remove this one"
        )));
    }
    if access.renewing.contains_key(&key) {
        return Ok((Change::NotNeeded, Acted::Renewing(key)));
    }
    access.renewing.insert(key, None);
    access.version = next;
    Ok((Change::Made, Acted::Renewing(key)))
}

/// Lists the next key of a server beside its present one.
pub(crate) fn announce(
    cluster: &mut Cluster,
    old: PublicKey,
    new: PublicKey,
) -> Result<(Change, Acted), Outcome> {
    let next = next(cluster);
    let access = &mut cluster.access;
    let Some(named) = access.renewing.get(&old) else {
        return Err(conflict(
            "no operator has asked for a new key of this server".to_owned(),
        ));
    };
    if *named == Some(new) {
        return Ok((Change::NotNeeded, Acted::Decided(access.version)));
    }
    if access.principals.contains_key(&new) || access.replaced_by(new).is_some() {
        return Err(conflict("the new key is on the list already".to_owned()));
    }
    access.renewing.insert(old, Some(new));
    access.version = next;
    Ok((Change::Made, Acted::Decided(next)))
}

/// Removes the old key of a server that uses its new one. Returns whether there was one.
pub(crate) fn finish_renewal(cluster: &mut Cluster, new: PublicKey) -> bool {
    let next = next(cluster);
    let access = &mut cluster.access;
    let Some(old) = access.replaced_by(new) else {
        return false;
    };
    access.renewing.remove(&old);
    if let Some(entry) = access.principals.remove(&old) {
        access.principals.entry(new).or_insert(entry);
    }
    (access.version, access.removed) = (next, next);
    true
}
