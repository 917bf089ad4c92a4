//! Checks what crosses the network in plain text (protocol AU16).

use std::{
    net::SocketAddr,
    path::{Path, PathBuf},
};

use anyhow::{Context as _, anyhow, ensure};
use common::{config, env::Env};
use meta::{KvKind, MetaConfig};
use types::access::Encryption;

use super::{
    finding::{
        Finding,
        Verdict::{Failure, Warning},
    },
    host,
};
use crate::{
    admin::policy,
    cluster::{Cluster, SERVERS_DIR},
    join,
};

/// Returns nothing if the key may not read the policy of the cluster, or no manager answers.
pub(super) async fn of_cluster(env: &Env, file: &Path) -> Option<Finding> {
    let list = policy::listed(&Cluster::open(env, file).ok()?).await.ok()?;
    let found = match list.policy.encryption {
        _ if policy::is_open(&list) => Ok("the cluster is open, and needs no keys"),
        Encryption::Names => Ok("names; the cluster trusts its network with the content of files"),
        Encryption::All if host::has_cards() => Err(anyhow!(
            "everything is encrypted, so the RDMA cards of this machine are not used"
        )),
        Encryption::All => Ok("everything"),
    };
    let remedy = "if the content of files may cross your network in plain text: penstock admin access encrypt names";
    Some(Warning.unless("encryption", found.map(str::to_owned), remedy))
}

/// Checks the given cluster file of FoundationDB, or that of the metadata server of this machine.
pub(super) fn of_foundationdb(given: Option<PathBuf>) -> Option<Finding> {
    let file = given.or_else(|| {
        let path = Path::new(SERVERS_DIR).join("meta").join(join::CONFIG);
        let server = config::load::<MetaConfig>(&path).ok()?;
        (server.kv == KvKind::Fdb).then_some(server.fdb_cluster_file)
    })?;
    let text = config::read(&file).map_err(anyhow::Error::from);
    let found = text.and_then(|text| check_coordinators(&text));
    let remedy = "set up its TLS; see docs/operate/foundationdb.md";
    Some(Failure.unless("FoundationDB", found, remedy))
}

/// The text is `description:id@address,address`. An address that uses TLS ends with `:tls`.
fn check_coordinators(text: &str) -> anyhow::Result<String> {
    let mut lines = text.lines().filter(|it| !it.trim_start().starts_with('#'));
    let found = lines.find_map(|line| line.split_once('@'));
    let (_, addresses) = found.context("the file is no cluster file of FoundationDB")?;
    for address in addresses.split(',').map(str::trim) {
        let is_local = address
            .parse::<SocketAddr>()
            .is_ok_and(|it| it.ip().is_loopback());
        ensure!(
            is_local || address.ends_with(":tls"),
            "the coordinator {} has no TLS, so all names cross the network in plain text",
            address.escape_debug()
        );
    }
    Ok("each coordinator uses TLS, or the loopback address".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_coordinator_on_a_network_needs_tls() {
        for (text, is_right) in [
            ("# a@b\nd:i@10.0.0.1:4500:tls,db:4500:tls\n", true),
            ("d:i@127.0.0.1:4500", true),
            ("d:i@10.0.0.1:4500:tls,10.0.0.2:4500", false),
            ("d:i@", false),
            ("something else", false),
        ] {
            assert_eq!(check_coordinators(text).is_ok(), is_right, "{text}");
        }
    }
}
