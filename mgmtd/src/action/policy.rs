//! Changes of what applies to all connections of a cluster (protocol section 15).

use types::access::{Encryption, Policy};

use super::{Change, access::next, conflict};
use crate::{
    cluster::Cluster,
    command::{Acted, Outcome},
};

/// Chooses what is encrypted.
pub(crate) fn encrypt(
    cluster: &mut Cluster,
    encryption: Encryption,
) -> Result<(Change, Acted), Outcome> {
    let mut policy = cluster.access.policy;
    policy.encryption = encryption;
    decide(cluster, policy, encryption == Encryption::All)
}

/// Replaces the policy. If the new one is stricter, a server gets no new lease until it has confirmed it.
fn decide(
    cluster: &mut Cluster,
    policy: Policy,
    is_stricter: bool,
) -> Result<(Change, Acted), Outcome> {
    let next = next(cluster);
    let access = &mut cluster.access;
    if access.principals.is_empty() {
        let message = "this cluster is open, and its processes have no keys";
        return Err(conflict(message.to_owned()));
    }
    if access.policy == policy {
        return Ok((Change::NotNeeded, Acted::Decided(access.version)));
    }
    (access.policy, access.version) = (policy, next);
    if is_stricter {
        access.removed = next;
    }
    Ok((Change::Made, Acted::Decided(next)))
}
