//! The keys of a protected cluster. Each is derived from the name of its owner, so that a run can
//! be repeated.

use std::collections::BTreeMap;

use mgmtd::FirstPrincipal;
use net::protection::SecretKey;
use types::access::{PublicKey, Role};

use crate::scenario::{Load, Scenario};

/// The name of the operator.
pub(crate) const OPERATOR: &str = "operator";

/// The node id of the first metadata server. Those of the storage nodes begin at 1.
pub(crate) fn first_meta_id(scenario: &Scenario) -> u32 {
    scenario.storage.max(100) + 1
}

/// The secret key of a process.
pub(crate) fn secret(owner: &str) -> SecretKey {
    let mut bytes = [0; 32];
    bytes[..owner.len()].copy_from_slice(owner.as_bytes());
    let text = PublicKey(bytes).to_string();
    text.parse().expect("all bytes are a key")
}

/// Its public key.
pub(crate) fn public(owner: &str) -> PublicKey {
    secret(owner).public().expect("all bytes are a key")
}

/// Who may connect from the beginning, besides the managers. Clients of files get their grants
/// later. Clients of chunks have no limits.
pub(crate) fn first_list(scenario: &Scenario) -> BTreeMap<String, FirstPrincipal> {
    let mut entries = vec![(OPERATOR.to_owned(), Role::Admin, None)];
    let storage = 1..=scenario.storage;
    entries.extend(storage.map(|id| (format!("storage-{id}"), Role::Storage, Some(id))));
    match scenario.load {
        Load::Files
        | Load::Access
        | Load::Pauses
        | Load::Servers
        | Load::Chains
        | Load::Snapshots
        | Load::Coded
        | Load::Quotas => entries.extend((0..scenario.metadata_servers).map(|number| {
            (
                format!("meta-{number}"),
                Role::Meta,
                Some(first_meta_id(scenario) + number),
            )
        })),
        Load::Chunks => entries.extend(
            (1..=scenario.clients).map(|number| (format!("client-{number}"), Role::Client, None)),
        ),
    }
    let entries = entries.into_iter();
    entries
        .map(|(name, role, node)| {
            (
                public(&name).to_string(),
                FirstPrincipal { name, role, node },
            )
        })
        .collect()
}
