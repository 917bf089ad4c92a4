//! Tells the managers who floods the disks of this node (protocol FA1).

use std::sync::Arc;

use common::shutdown::ShutdownSignal;
use discovery::MgmtdClient;
use types::{report::Flood, rpc::mgmtd::SendFloods, timeouts::REPORT_INTERVAL};

use crate::{disk::Disk, node::Node};

/// Reports floods until `end`.
pub(crate) async fn report(node: Arc<Node>, mgmtd: MgmtdClient, mut end: ShutdownSignal) {
    loop {
        let now = node.env.now();
        let flood_of = |disk: &Arc<Disk>| {
            let ((user, client), disk) = (disk.queue.flood(now)?, disk.index);
            Some(Flood { disk, user, client })
        };
        let floods = Vec::from_iter(node.disks().iter().filter_map(flood_of));
        let round = async {
            let due = now + REPORT_INTERVAL;
            if !floods.is_empty()
                && let Err(status) = mgmtd.call::<SendFloods>(&(node.id, floods), due).await
            {
                tracing::debug!(%status, "the managers were not told of a flood");
            }
            node.env.sleep_until(due).await;
        };
        tokio::select! {
            () = round => {}
            () = end.wait() => return,
        }
    }
}
