//! Tells operators whether this manager is ready, and if not, why.

use std::{sync::Arc, time::Duration};

use common::{env::Env, http::Readiness, shutdown::ShutdownSignal};
use types::id::NodeId;

use crate::{
    manager::Manager,
    metrics,
    raft::{Members, RaftMember, leadership::Leadership},
};

/// How often readiness and metrics are updated when nothing changes.
const UPDATE_INTERVAL: Duration = Duration::from_secs(1);

/// Updates readiness and metrics until shutdown.
pub(crate) async fn update(
    env: Env,
    manager: Arc<Manager>,
    member: Arc<RaftMember>,
    leadership: Leadership,
    readiness: Readiness,
    mut shutdown: ShutdownSignal,
) {
    let mut terms = leadership.subscribe();
    let mut failed = false;
    while !shutdown.is_triggered() {
        let leads = terms.borrow_and_update().is_some();
        metrics::state(leads, manager.cluster().routing.version);
        if let Some(reason) = member.failure().filter(|_| !failed) {
            failed = true;
            tracing::error!(
                reason,
                "this manager is out of service until it is restarted"
            );
        }
        match obstacle(&manager, &member, leads) {
            Some(reason) => readiness.not_ready("raft", reason),
            None => readiness.ready("raft"),
        }
        let changed = member.role_changes();
        tokio::select! {
            () = changed => {}
            () = env.sleep(UPDATE_INTERVAL) => {}
            changed = terms.changed() => if changed.is_err() { return },
            () = shutdown.wait() => {}
        }
    }
}

/// Returns why this manager cannot serve yet.
fn obstacle(manager: &Manager, member: &RaftMember, leads: bool) -> Option<String> {
    if let Some(failure) = member.failure() {
        return Some(format!("stopped: {failure}"));
    }
    let members = member.members();
    if let Some(reason) = why_no_vote(manager, &members, member.id()) {
        return Some(reason);
    }
    let managers = manager.managers().members.len();
    let quorum = managers / 2 + 1;
    match member.leader() {
        None => Some(format!(
            "no leader yet: waiting for {quorum} of {managers} managers"
        )),
        Some(_) if member.believes_to_lead() && !leads => Some(format!(
            "elected, waiting to hear from {quorum} of {managers} managers"
        )),
        Some(_) if !manager.is_named() => {
            Some("the first entry of the managers' log is being written".to_owned())
        }
        Some(_) => None,
    }
}

/// Returns why this manager has no vote, if it has none.
fn why_no_vote(manager: &Manager, members: &Members, own: NodeId) -> Option<String> {
    let address = manager.address_of(own).unwrap_or_default();
    if manager.is_removed() {
        return Some("removed from the manager group; stop this process".to_owned());
    }
    if members.voters.contains_key(&own) {
        return None;
    }
    if members.address(own).is_some() {
        return Some("copying the log; this manager has no vote yet".to_owned());
    }
    if !members.is_empty() {
        return Some(format!(
            "the managers' log does not name this manager: it was removed, or is being added right now. To add it again, give it an \
             empty data directory and run `penstock admin manager add {own} {address}`"
        ));
    }
    if let Some(reason) = manager.bootstrap_obstacle().lock().clone() {
        return Some(reason);
    }
    Some(if manager.is_enlisted() {
        "waiting for the log of the other managers. If the manager that was started with `--bootstrap` has ended, start it again with `--bootstrap`".to_owned()
    } else {
        format!(
            "the data directory is empty, so this manager waits to be added. Is its disk mounted? If the directory is lost, run `penstock admin \
             manager remove {own}` and then `penstock admin manager add {own} {address}`. Only for a new cluster, start one manager with \
             `--bootstrap`"
        )
    })
}
