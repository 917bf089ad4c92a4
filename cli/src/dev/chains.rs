//! Creates the chains of a new cluster, and waits until each chain of an existing cluster can
//! serve.

use std::path::Path;

use anyhow::{Context as _, bail};
use common::env::{Env, Instant};
use types::{
    id::ChainTableId,
    node::{NodeKind, NodeStatus},
    routing::RoutingInfo,
    rpc::mgmtd::{CreateChains, CreateChainsRequest, GetOverview},
};

use super::{services, state::Shape};
use crate::cluster::Cluster;

/// The only chain table of a development cluster.
const TABLE: ChainTableId = ChainTableId(1);

/// Creates the chains if there are none, and returns their number in this case. Returns when every
/// chain has a head.
pub(crate) async fn ensure(
    env: &Env,
    cluster: &Path,
    shape: &Shape,
    deadline: Instant,
) -> anyhow::Result<Option<usize>> {
    let cluster = Cluster::open(env, cluster)?;
    let mut made = None;
    let mut routing = RoutingInfo::default();
    loop {
        if let Some(newer) = cluster.watch(&routing, deadline).await? {
            routing = newer;
        }
        if let Some(obstacle) = obstacle(&routing, shape) {
            if env.now() >= deadline {
                bail!("the chains are not ready: {obstacle}");
            }
            continue;
        }
        if !routing.chains.is_empty() {
            return Ok(made);
        }
        let request = CreateChainsRequest {
            table: TABLE,
            count: shape.chains,
            replicas: shape.replicas,
        };
        let reply = cluster
            .change::<CreateChains>(&request, deadline.saturating_duration_since(env.now()))
            .await
            .context("create the chains")?;
        made = Some(reply.chains.len());
    }
}

/// Waits until the managers know that a metadata server serves the namespace from the chains.
/// Before that, `penstock status` reports an error, and a mount is refused and waits for a second.
pub(crate) async fn wait_for_namespace(
    env: &Env,
    cluster: &Path,
    deadline: Instant,
) -> anyhow::Result<()> {
    let cluster = Cluster::open(env, cluster)?;
    loop {
        let servers = cluster.ask::<GetOverview>(&()).await?.meta;
        if servers
            .iter()
            .any(|(_, state)| !state.stands_by && state.store_failure.is_none())
        {
            return Ok(());
        }
        if env.now() >= deadline {
            bail!("no metadata server serves yet; `penstock status` shows the reason");
        }
        env.sleep(services::POLL).await;
    }
}

/// Why the chains are not ready; `None` when they are.
fn obstacle(routing: &RoutingInfo, shape: &Shape) -> Option<String> {
    if routing.chains.is_empty() {
        let alive = routing
            .nodes
            .values()
            .filter(|node| node.kind == NodeKind::Storage && node.status == NodeStatus::Alive);
        let alive = alive.count();
        let wanted = usize::try_from(shape.storage).unwrap_or(usize::MAX);
        return (alive < wanted)
            .then(|| format!("{alive} of {wanted} storage nodes have reported to the manager"));
    }
    let headless = routing.chains.values().find(|chain| {
        chain.head().is_none() && chain.group().is_none_or(|it| it.spare(routing).is_none())
    })?;
    Some(format!("no target of chain {} serves yet", headless.id))
}

#[cfg(test)]
mod tests {
    use types::{
        chain::{Chain, ChainTarget},
        extension::Extensions,
        id::{ChainId, NodeId, TargetId},
        node::Node,
        rare::Rare,
        target::PublicState,
        version::ChainVersion,
    };

    use super::*;
    use crate::args::{KvBackend, Transport};

    #[test]
    fn waits_for_all_storage_nodes_and_then_for_all_heads() {
        let shape = Shape {
            storage: 1,
            replicas: 1,
            meta: 1,
            mgmtd: 1,
            chains: 1,
            transport: Transport::Tcp,
            kv: KvBackend::Embedded,
            bucket: false,
            protected: false,
            trusted_network: false,
        };
        let mut routing = RoutingInfo::default();
        assert!(obstacle(&routing, &shape).unwrap().starts_with("0 of 1"));
        let node = Node {
            id: NodeId(1),
            kind: NodeKind::Storage,
            addresses: vec![],
            tags: vec![],
            status: NodeStatus::Alive,
            holder: None,
            extensions: Extensions::NONE,
        };
        routing.nodes.insert(node.id, node);
        assert_eq!(obstacle(&routing, &shape), None);
        let mut chain = Chain {
            id: ChainId(7),
            version: ChainVersion(1),
            targets: vec![ChainTarget {
                id: TargetId(1),
                state: PublicState::LastServing,
            }],
            preferred: vec![],
            rare: Rare::NONE,
        };
        routing.chains.insert(chain.id, chain.clone());
        assert!(obstacle(&routing, &shape).unwrap().contains("chain 7"));
        chain.targets[0].state = PublicState::Serving;
        routing.chains.insert(chain.id, chain);
        assert_eq!(obstacle(&routing, &shape), None);
    }
}
