//! Takes targets out of their chains with a short pause for writers (protocol OP16).
//!
//! The manager continues a chain without a target that has left only when it has heard from another
//! serving target since. So the node of the target asks the others for a heartbeat, as soon as its
//! own report has arrived.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use common::collect::CollectTree as _;
use futures::future::join_all;
use types::{
    id::TargetId,
    rpc::{mgmtd::Heartbeat, storage::ReportNow},
    target::{LocalState, PublicState},
};

use crate::{node::Node, target::Target};

/// After this time, the other nodes have sent a heartbeat anyway.
const REPORT_LIMIT: Duration = Duration::from_millis(500);
/// The longest time for an orderly stop. By then, the manager would also have noticed a node that
/// was killed.
const LEAVE_LIMIT: Duration = Duration::from_millis(2500);

/// The targets that a heartbeat reports as closed, and on which their chains still rely.
pub(crate) fn closed(node: &Node, heartbeat: &Heartbeat) -> Vec<TargetId> {
    let closed = heartbeat.targets.iter().filter(|report| {
        let serves = |target: Arc<Target>| target.view().public(target.id) == PublicState::Serving;
        report.state == LocalState::Offline && node.target(report.target).is_some_and(serves)
    });
    closed.map(|report| report.target).collect()
}

/// Asks the nodes that continue the chains of these targets for a heartbeat.
pub(crate) async fn ask_for_reports(node: Arc<Node>, closed: Vec<TargetId>) {
    let map = node.routing.current();
    let chains = closed
        .iter()
        .filter_map(|id| map.chains.get(&map.targets.get(id)?.chain));
    let others = chains
        .flat_map(|chain| chain.serving())
        .filter_map(|id| map.node_of(id));
    let others = others.filter(|other| other.id != node.id);
    let addresses: BTreeSet<&String> = others
        .filter_map(|other| other.addresses.first())
        .collect_tree();
    let (caller, deadline) = (node.caller(), node.env.now() + REPORT_LIMIT);
    let ask = |address: &'_ str| {
        let (address, node, caller) = (address.to_owned(), &node, &caller);
        async move {
            if let Err(status) = node
                .endpoint
                .ask::<ReportNow>(&address, caller, &(), deadline)
                .await
            {
                tracing::debug!(%status, "a neighbour was not asked for a heartbeat");
            }
        }
    };
    join_all(
        addresses
            .into_iter()
            .map(|address| ask(address))
            .collect::<Vec<_>>(),
    )
    .await;
}

/// Closes the targets whose chains can continue without them. Returns when the map says that they
/// do, or after a limit.
pub(crate) async fn leave(node: Arc<Node>) {
    let (mut closed, mut alone) = (Vec::new(), Vec::new());
    for target in node.targets() {
        let chain = target.view().chain.clone();
        if chain.serving().any(|other| other != target.id) {
            target.close();
            closed.push((chain.id, target.id));
        } else {
            alone.push(chain.id.0);
        }
    }
    node.report_soon();
    if !alone.is_empty() {
        tracing::warn!(chains = ?alone, "no other target serves these chains, so they are unavailable until this node returns");
    }
    let mut maps = node.routing.subscribe();
    let has_left = maps.wait_for(|map| {
        closed.iter().all(|(chain, target)| {
            let state = map
                .chains
                .get(chain)
                .and_then(|chain| chain.state_of(*target));
            !matches!(state, Some(PublicState::Serving | PublicState::Syncing))
        })
    });
    let has_lease = node.lease.is_valid(node.env.now());
    let limit = if has_lease {
        LEAVE_LIMIT
    } else {
        Duration::ZERO
    };
    match node
        .env
        .timeout(limit, async { has_left.await.is_ok() })
        .await
    {
        Ok(_) => tracing::info!(
            targets = closed.len(),
            "the chains continue without this node"
        ),
        Err(_) => {
            tracing::warn!("no manager has confirmed that the chains continue without this node")
        }
    }
}
