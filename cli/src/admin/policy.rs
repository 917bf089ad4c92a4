//! The commands of `penstock admin access` that change all connections of a running cluster.

use std::time::Duration;

use anyhow::bail;
use types::{access::Encryption, id::NodeId, rpc::mgmtd::SetEncryption};

use crate::{cluster::Cluster, out};

/// How long a change may take, until all servers have confirmed it.
const CHANGE_LIMIT: Duration = Duration::from_secs(10);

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
    report(&unconfirmed, describe(what), json)
}

/// Prints the result of a change. Fails if servers have not confirmed it.
fn report(unconfirmed: &[NodeId], done: &str, json: bool) -> anyhow::Result<()> {
    if json {
        out::json(&unconfirmed)?;
    }
    if !unconfirmed.is_empty() {
        let nodes: Vec<String> = unconfirmed.iter().map(ToString::to_string).collect();
        bail!(
            "the change was made, but these nodes have not confirmed it, and continue as before until they reach a manager: {}",
            nodes.join(", ")
        );
    }
    if !json {
        out::say(done);
    }
    Ok(())
}
