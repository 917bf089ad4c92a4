//! What a storage node tells operators: in its reports to the managers, and at `/readyz`.

use std::{collections::BTreeMap, path::PathBuf, sync::Arc};

use common::{env::Instant, sync::Mutex, text::some_of};
use discovery::Prober;
use tokio::sync::watch;
use types::{
    report::{Measurements, ServerDetails},
    target::{LocalState, PublicState},
};

use crate::{config::StorageConfig, node::Node};

/// Makes the measurements of each report.
pub(super) struct Meter {
    node: Arc<Node>,
    prober: Prober,
    last: Mutex<Instant>,
    /// The directories that were listed at the start.
    first: Vec<PathBuf>,
    present: watch::Receiver<StorageConfig>,
}

impl Meter {
    pub(super) fn new(
        node: Arc<Node>,
        prober: Prober,
        present: watch::Receiver<StorageConfig>,
    ) -> Self {
        let first = present.borrow().disk_dirs();
        Self {
            last: Mutex::new(node.env.now()),
            node,
            prober,
            first,
            present,
        }
    }

    pub(super) fn measure(&self, details: &mut ServerDetails) -> Measurements {
        let (node, disks, now) = (&self.node, self.node.disks(), self.node.env.now());
        let elapsed = now.saturating_duration_since(std::mem::replace(&mut *self.last.lock(), now));
        let traffic;
        (traffic, details.disks) = disks.iter().map(|disk| disk.take_traffic(elapsed)).unzip();
        if self.has_other_disks() {
            details.awaiting_restart.push("disks".to_owned());
        }
        let refusing = disks.iter().filter(|disk| disk.is_refusing());
        Measurements {
            round_trips: self.prober.round_trips(),
            damaged: node
                .unrepaired
                .lock()
                .iter()
                .map(|damage| damage.chunk)
                .collect(),
            traffic,
            backup_age_seconds: None,
            refusing: refusing.map(|disk| disk.index).collect(),
            map_failure: node.map_file.failure(),
            meta: None,
        }
    }

    /// Whether `disks` has changed in a way that the node has not followed.
    fn has_other_disks(&self) -> bool {
        let (listed, disks) = (self.present.borrow().disk_dirs(), self.node.disks());
        let is_used = |dir: &PathBuf| disks.iter().any(|disk| disk.dir == *dir);
        let works = |dir: &PathBuf| {
            disks
                .iter()
                .any(|disk| disk.dir == *dir && disk.failure().is_none())
        };
        listed
            .iter()
            .any(|dir| !self.first.contains(dir) && !is_used(dir))
            || self
                .first
                .iter()
                .any(|dir| !listed.contains(dir) && works(dir))
    }
}

/// Why the next server must not be stopped yet (protocol OP33). A broken disk is no reason: it
/// would block an upgrade for ever.
pub(super) fn why_not_whole(node: &Node) -> BTreeMap<&'static str, String> {
    let mut reasons = node.readiness.reasons();
    reasons.retain(|part, _| *part == "mgmtd");
    let (map, disks) = (node.routing.current(), node.all_disks());
    let own = map.targets.values().filter(|target| {
        target.node == node.id
            && disks
                .get(&target.disk)
                .is_some_and(|disk| disk.failure().is_none())
    });
    let serves = |id| {
        node.target(id).is_some_and(|target| {
            let view = target.view();
            view.local == LocalState::UpToDate && view.public(id) == PublicState::Serving
        })
    };
    let out: Vec<String> = own
        .filter(|target| !serves(target.id))
        .map(|target| target.id.to_string())
        .collect();
    if !out.is_empty() {
        reasons.insert(
            "targets",
            format!("not serving yet: {}", some_of(out.into_iter())),
        );
    }
    reasons
}
