//! The commands of `penstock admin access` that change how the running processes of a cluster
//! connect to each other.

use std::{path::Path, time::Duration};

use anyhow::{Context as _, bail};
use discovery::ClusterConfig;
use net::protection::SecretKey;
use types::{
    access::{Admission, Encryption, Policy},
    id::NodeId,
    rpc::{
        access::{Keyless, PrincipalList, SetAdmissionRequest, WatchPrincipalsRequest},
        mgmtd::{
            GetManagers, ListKeyless, RenewKey, SetAdmission, SetEncryption, StartList,
            WatchPrincipals,
        },
    },
    version::RoutingVersion,
};

use crate::{cluster::Cluster, out};

/// How long a change may take. A new leader first waits for the clients, and then all servers
/// confirm the change.
const CHANGE_LIMIT: Duration = Duration::from_secs(30);
/// How often the managers are asked whether the servers have made their keys.
const ASK_INTERVAL: Duration = Duration::from_millis(100);

pub(super) const OPEN: &str = "this cluster is open: everyone who reaches its servers can use it, until `penstock admin access require`";

/// The list of keys, with the policy.
pub(crate) async fn listed(cluster: &Cluster) -> anyhow::Result<PrincipalList> {
    let request = WatchPrincipalsRequest {
        known: RoutingVersion(0),
        wait_ms: 0,
    };
    let listed = cluster.ask::<WatchPrincipals>(&request).await?;
    Ok(listed.unwrap_or_default())
}

/// Whether everyone who reaches the servers can use the cluster.
pub(crate) fn is_open(list: &PrincipalList) -> bool {
    list.principals.is_empty() || list.policy.admission == Admission::Everyone
}

/// Prints the policy, and in an open cluster the processes that have no key.
pub(super) async fn show(cluster: &Cluster, policy: Policy) -> anyhow::Result<()> {
    out::say(describe(policy.encryption));
    if policy.admission == Admission::Everyone {
        out::say(OPEN);
        show_keyless(&cluster.ask::<ListKeyless>(&()).await?);
    }
    Ok(())
}

fn show_keyless(keyless: &[Keyless]) {
    for process in keyless {
        out::say(&format!("without a key: {}", process.description));
    }
}

/// `access start`.
pub(super) async fn start(cluster: &Cluster, file: &Path, json: bool) -> anyhow::Result<()> {
    let name = file.display();
    let save = |config: &ClusterConfig| {
        config
            .save(file)
            .with_context(|| format!("cannot write {name}"))
    };
    let is_repeated = file.exists();
    let mut config = if is_repeated {
        ClusterConfig::load(file)?
    } else {
        ClusterConfig {
            mgmtd: Vec::new(),
            key: Some(SecretKey::generate()?).into(),
        }
    };
    let Some(key) = &config.key.0 else {
        bail!("{name} exists already; choose another file");
    };
    // Written first, and kept after a failure: without the file, the key of the only admin may be
    // lost.
    save(&config)?;
    cluster.ask::<StartList>(&key.public()?).await?;
    let deadline = cluster.now() + CHANGE_LIMIT;
    let keyless = loop {
        let keyless = cluster.ask::<ListKeyless>(&()).await?;
        let Some(server) = keyless.iter().find(|process| process.is_needed) else {
            break keyless;
        };
        if cluster.now() >= deadline {
            bail!(
                "{} has made no key; start it or read its log, and repeat this command with the same file",
                server.description
            );
        }
        cluster.pause(ASK_INTERVAL).await;
    };
    let members = cluster.ask::<GetManagers>(&()).await?.members;
    config.mgmtd = members.into_iter().map(|(_, address)| address).collect();
    save(&config)?;
    if json {
        let names = keyless.iter().map(|process| &process.description);
        return out::json(&names.collect::<Vec<_>>());
    }
    out::say(&format!(
        "the servers have keys, and {name} has that of `admin`; use this file from now on"
    ));
    out::say(describe(listed(cluster).await?.policy.encryption));
    show_keyless(&keyless);
    out::say(
        "give each mount a key with `penstock admin access create --keep-root`, and then run `penstock admin access require`",
    );
    Ok(())
}

/// `access require`.
pub(super) async fn require(cluster: &Cluster, force: bool, json: bool) -> anyhow::Result<()> {
    let admission = Admission::Listed;
    let request = SetAdmissionRequest { admission, force };
    let unconfirmed = cluster
        .change::<SetAdmission>(&request, CHANGE_LIMIT)
        .await?;
    let done = "only the keys on the list are accepted now. Everyone could change the list until now, so check `penstock admin access list`";
    report(&unconfirmed, done, json)
}

/// `access open`.
pub(super) async fn open(cluster: &Cluster, json: bool) -> anyhow::Result<()> {
    let request = SetAdmissionRequest {
        admission: Admission::Everyone,
        force: false,
    };
    let unconfirmed = cluster
        .change::<SetAdmission>(&request, CHANGE_LIMIT)
        .await?;
    report(&unconfirmed, OPEN, json)
}

/// `access renew`.
pub(super) async fn renew(cluster: &Cluster, name: &String, json: bool) -> anyhow::Result<()> {
    let old = cluster.ask::<RenewKey>(name).await?;
    let deadline = cluster.now() + CHANGE_LIMIT;
    let mut request = WatchPrincipalsRequest {
        known: RoutingVersion(0),
        wait_ms: 1000,
    };
    while cluster.now() < deadline {
        let Some(list) = cluster.ask::<WatchPrincipals>(&request).await? else {
            continue;
        };
        request.known = list.version;
        if list.principals.contains_key(&old) {
            continue;
        }
        let new = list
            .principals
            .iter()
            .find(|(_, entry)| entry.name == *name);
        let (new, _) = new.with_context(|| format!("`{name}` was removed meanwhile"))?;
        if json {
            return out::json(&new.to_string());
        }
        out::say(&format!(
            "`{name}` has the key {new} now; its old key is removed"
        ));
        return Ok(());
    }
    bail!(
        "`{name}` still has its old key, and replaces it as soon as it can; start it, or read its log"
    )
}

/// Says what is encrypted.
pub(super) fn describe(encryption: Encryption) -> &'static str {
    match encryption {
        Encryption::Names => "encrypted: names; the content of files is sent in plain text",
        Encryption::All => "encrypted: all; RDMA is not used",
    }
}

/// `access encrypt`.
pub(super) async fn encrypt(cluster: &Cluster, what: Encryption, json: bool) -> anyhow::Result<()> {
    let unconfirmed = cluster.change::<SetEncryption>(&what, CHANGE_LIMIT).await?;
    report(&unconfirmed, describe(what), json)?;
    if !json && listed(cluster).await?.policy.admission == Admission::Everyone {
        out::say(&format!(
            "processes without a key encrypt nothing, and {OPEN}"
        ));
    }
    Ok(())
}

/// Chooses what is encrypted, as a step of another command. That one prints the JSON.
pub(super) async fn set_encryption(
    cluster: &Cluster,
    what: Encryption,
    json: bool,
) -> anyhow::Result<()> {
    check_confirmed(&cluster.change::<SetEncryption>(&what, CHANGE_LIMIT).await?)?;
    if !json {
        out::say(describe(what));
    }
    Ok(())
}

/// Prints the result of a change. Fails if servers have not confirmed it.
fn report(unconfirmed: &[NodeId], done: &str, json: bool) -> anyhow::Result<()> {
    if json {
        out::json(&unconfirmed)?;
    }
    check_confirmed(unconfirmed)?;
    if !json {
        out::say(done);
    }
    Ok(())
}

fn check_confirmed(unconfirmed: &[NodeId]) -> anyhow::Result<()> {
    if !unconfirmed.is_empty() {
        let nodes: Vec<String> = unconfirmed.iter().map(ToString::to_string).collect();
        bail!(
            "the change was made, but these nodes have not confirmed it, and continue as before until they reach a manager: {}",
            nodes.join(", ")
        );
    }
    Ok(())
}
