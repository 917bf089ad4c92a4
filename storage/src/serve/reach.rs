//! Finds out whether the successor can be reached (protocol S1, W8, W9).
//!
//! Every write of the chain waits for the successor. When the successor reaches the manager but not
//! its predecessor, only the predecessor knows that. So the predecessor sends small requests to the
//! successor. If it gets no answer for a while, because requests are lost or connections are
//! refused, it reports this in its heartbeats. While it does, the manager counts a syncing target
//! as Offline, because no acknowledged write depends on this target. The manager asks a serving
//! target to step down instead, because clients may read from it until then. After that, it is
//! resynced like any other target.
//!
//! | the successor | what the predecessor does |
//! | --- | --- |
//! | is syncing | asks it regularly |
//! | serves | asks it when an update has waited for it for `DOUBT_AFTER` |
//! | has not answered for `ANSWER_LIMIT`, or is syncing and did not finish an update within one attempt | reports it as cut off |
//! | is cut off and still serves | asks it again soon, and withdraws the report when it answers |
//! | is cut off and does not serve any more | the same after a pause, which grows each time |
//! | was resynced to the end | starts with the shortest pause again |

use std::{convert::Infallible, sync::Arc, time::Duration};

use common::shutdown::ShutdownSignal;
use futures::future::join_all;
use types::{
    chain::ChainTarget,
    id::TargetId,
    rpc::storage::{ListChunks, ListChunksRequest},
    status::{Status, StatusCode},
    target::{LocalState, PublicState},
    version::ChainVersion,
};

use crate::{
    node::Node,
    replica::{role::address_of, sync::FIRST_CHUNK},
    target::{Target, View},
};

/// A target that does not answer for this long is cut off. As long as a lease with its margin, so
/// that this is as fast as finding a dead node.
const ANSWER_LIMIT: Duration = Duration::from_millis(2500);
/// How long one such request may take. It may be lost.
const ATTEMPT_LIMIT: Duration = Duration::from_secs(1);
/// If a request took this much longer than its limit, this process was not running for a while.
/// Such a request says nothing about the successor.
const LATE: Duration = Duration::from_secs(2);
/// How long an update waits for the successor before the successor is asked.
const DOUBT_AFTER: Duration = Duration::from_millis(300);
/// The pause between two such requests.
const ASK_EVERY: Duration = Duration::from_millis(500);
/// The pause after a refused connection.
const REFUSED_PAUSE: Duration = Duration::from_millis(100);

/// Whether `target` resyncs others in its chain.
pub(crate) fn fills(target: &Target, view: &View) -> bool {
    view.local == LocalState::UpToDate
        && view.public(target.id) == PublicState::Serving
        && view.chain.last_serving() == Some(target.id)
}

/// The target that the writes of `target` wait for.
fn successor(target: &Target, view: &View) -> Option<ChainTarget> {
    let serves =
        view.local == LocalState::UpToDate && view.public(target.id) == PublicState::Serving;
    let successor = view.chain.successor(target.id);
    successor.filter(|_| serves)
}

/// Whether it still matters that `target` cannot reach `lost`.
fn matters(target: &Target, view: &View, lost: TargetId) -> bool {
    fills(target, view) || successor(target, view).is_some_and(|next| next.id == lost)
}

/// The successors that `target` cannot reach, for the heartbeat.
pub(crate) fn cut_off(target: &Target) -> Vec<TargetId> {
    let (view, mut lost) = (target.view(), target.reach.lock().lost());
    lost.retain(|lost| matters(target, &view, *lost));
    lost
}

/// Runs while an update waits for the successor of `target`, and has that successor asked
/// regularly.
pub(crate) async fn doubt(node: &Node, target: &Target) -> Infallible {
    loop {
        node.env.sleep(DOUBT_AFTER).await;
        target.doubted.notify_one();
    }
}

/// Asks the successor of `target` while it is syncing or an update waits for it, until shutdown.
pub(crate) async fn watch(node: Arc<Node>, target: Arc<Target>, mut end: ShutdownSignal) {
    let mut views = target.subscribe();
    let mut doubted = false;
    loop {
        let looked = async {
            node.lease.wait(&node.env).await;
            let view = views.borrow_and_update().clone();
            look(&node, &target, &view, doubted).await
        };
        let again = tokio::select! {
            again = looked => again,
            () = end.wait() => return,
        };
        doubted = tokio::select! {
            changed = views.changed() => match changed {
                Ok(()) => false,
                Err(_) => return,
            },
            () = node.env.sleep(ASK_EVERY), if again => false,
            () = target.doubted.notified() => true,
            () = end.wait() => return,
        };
    }
}

/// Asks once. Returns true when it has to be asked again soon.
async fn look(node: &Node, target: &Target, view: &View, doubted: bool) -> bool {
    let next = successor(target, view);
    let serving = next.filter(|next| next.state == PublicState::Serving);
    let (lost, mut due) = {
        let reach = target.reach.lock();
        (reach.lost(), reach.due(node.env.now()))
    };
    // A serving successor blocks the chain until it has left, so it is asked without a pause.
    due.extend(
        serving
            .map(|next| next.id)
            .filter(|next| lost.contains(next) && !due.contains(next)),
    );
    let returning = due.into_iter().map(|lost| async move {
        let back = answers(node, target, lost).await.is_ok();
        back.then_some(lost)
    });
    let asked = next.filter(|next| !lost.contains(&next.id));
    let asked = asked.filter(|_| doubted || serving.is_none());
    let ask = async {
        if let Some(next) = asked
            && let Err(status) = answers(node, target, next.id).await
        {
            give_up(node, target, next.id, &status);
        }
    };
    let (back, ()) = futures::join!(join_all(returning.collect::<Vec<_>>()), ask);
    for found in back.into_iter().flatten() {
        tracing::info!(target = target.id.0, successor = found.0, "cut off no more");
        target.reach.lock().found(found);
        node.report_soon();
    }
    let view = target.view();
    let mut reach = target.reach.lock();
    for lost in reach.lost() {
        if !matters(target, &view, lost) {
            reach.forget(lost);
        }
    }
    !reach.lost().is_empty() || asked.is_some_and(|next| next.state == PublicState::Syncing)
}

/// Reports that the successor cannot be reached, unless the chain has changed meanwhile.
pub(crate) fn give_up(node: &Node, target: &Target, lost: TargetId, why: &Status) {
    if successor(target, &target.view()).is_none_or(|next| next.id != lost) {
        return;
    }
    if target.reach.lock().lose(lost, node.env.now()) {
        tracing::error!(
            target = target.id.0,
            successor = lost.0,
            status = %why,
            "the successor does not answer: it has to leave the chain, whose writes wait for it"
        );
        target.note_change();
        node.report_soon();
    }
}

/// Whether the node of `successor` answers at all. A refusal is an answer, too.
async fn answers(node: &Node, target: &Target, successor: TargetId) -> Result<(), Status> {
    let request = ListChunksRequest {
        chain: target.chain,
        // No chain has this version, so the request is refused at once.
        chain_version: ChainVersion(0),
        target: successor,
        from: FIRST_CHUNK,
        limit: 1,
    };
    let mut deadline = node.env.now() + ANSWER_LIMIT;
    loop {
        let begun = node.env.now();
        let until = deadline.min(begun + ATTEMPT_LIMIT);
        let asked = match address_of(&node.routing.current(), successor) {
            Ok(address) => {
                let (endpoint, caller) = (&node.endpoint, node.caller());
                let asked = endpoint.ask::<ListChunks>(&address, &caller, &request, until);
                asked.await.map(drop)
            }
            // The target is not in the map any more, so the manager knows.
            Err(_) => return Ok(()),
        };
        match asked {
            Err(status) if !is_answer(status.code) => {
                let now = node.env.now();
                if now > begun + LATE {
                    deadline = now + ANSWER_LIMIT;
                } else if now >= deadline {
                    return Err(status);
                }
            }
            _ => return Ok(()),
        }
        node.env.sleep(REFUSED_PAUSE).await;
    }
}

/// Whether the failure came from the other node.
fn is_answer(code: StatusCode) -> bool {
    !matches!(
        code,
        StatusCode::Unreachable | StatusCode::DeadlineExceeded | StatusCode::Cancelled
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_is_an_answer() {
        for code in [StatusCode::Unreachable, StatusCode::DeadlineExceeded] {
            assert!(!is_answer(code));
        }
        for code in [
            StatusCode::ChainVersionMismatch,
            StatusCode::UnknownTarget,
            StatusCode::LeaseExpired,
            StatusCode::Overloaded,
        ] {
            assert!(is_answer(code));
        }
    }
}
