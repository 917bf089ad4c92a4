//! Connects to each address of each server, as a mount would.

use std::path::Path;

use common::env::Env;
use futures::{StreamExt as _, stream};
use net::{Endpoint, NetConfig, Transports, probe};
use types::access::{at_with_key_of, paths};

use super::finding::{Finding, Verdict::Failure};
use crate::cluster::{self, ANSWER_LIMIT, Cluster};

const AT_ONCE: usize = 32;
const REMEDY: &str = "see `penstock status`, and check routes, firewalls and the MTU";

pub(super) async fn reach(env: &Env, file: &Path) -> Vec<Finding> {
    let failed = |error| vec![Failure.unless("cluster", Err(error), REMEDY)];
    reach_all(env, file).await.unwrap_or_else(failed)
}

async fn reach_all(env: &Env, file: &Path) -> anyhow::Result<Vec<Finding>> {
    let map = Cluster::open(env, file)?.routing().await?;
    let transports = Transports::automatic().protected(cluster::load(file)?.protection()?);
    let buffers = transports.buffers(0);
    let endpoint = &Endpoint::new(env, transports, buffers, NetConfig::default());
    let mut checks = Vec::new();
    for (id, node) in &map.nodes {
        for address in &node.addresses {
            checks.extend(paths(address).map(|host| async move {
                let (server, deadline) = (at_with_key_of(host, address), env.now() + ANSWER_LIMIT);
                let reached = async {
                    let transport = endpoint.transport_to(&server, deadline).await?;
                    let took = probe::echo(endpoint, &server, deadline).await?;
                    Ok(format!("{host} over {transport}, round trip {took:.1?}"))
                };
                Failure.unless(
                    &format!("{:?} {id}", node.kind).to_lowercase(),
                    reached.await,
                    REMEDY,
                )
            }));
        }
    }
    Ok(stream::iter(checks).buffered(AT_ONCE).collect().await)
}
