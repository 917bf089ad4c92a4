//! The decision loop of the leader. When there is news, or when a lease expires, it computes what
//! follows from all that is known, and puts the result into the log as one entry.
//!
//! There is one decision at a time. A node that is declared failed gets no lease until the entry is
//! applied, and the next decision sees the state after that entry. If it is unknown whether an
//! entry has reached the log, the decision is made again. The entries of one term are applied in
//! order: once a later entry is applied, the earlier one is applied too or never will be.

use std::{sync::Arc, time::Duration};

use common::{env::Env, shutdown::ShutdownSignal, text::some_of};
use types::{
    id::ChainId, node::NodeStatus, status::Status, target::PublicState, version::ChainVersion,
};

use super::Manager;
use crate::{
    leader::lease::{Plan, ROUND_INTERVAL},
    metrics,
    raft::leadership::Leadership,
    state::command::{Command, Observation},
};

/// How long an entry may take. Then the decision is proposed again.
const PROPOSAL_MAX: Duration = Duration::from_secs(2);
/// The pause after a proposal that failed.
const RETRY_AFTER: Duration = Duration::from_millis(100);
/// Every node copies and stores each new map. So the leader pauses after a decision, for this long
/// for each node,
const PAUSE_PER_NODE: Duration = Duration::from_millis(2);
/// and for this long at most. What happens meanwhile shares the next entry.
const PAUSE_MAX: Duration = ROUND_INTERVAL;
/// If more chains change at once, the log has only their number.
const LOGGED_MAX: usize = 16;

/// Makes decisions while this member leads, until shutdown.
pub(crate) async fn keep(
    env: Env,
    manager: Arc<Manager>,
    leadership: Leadership,
    mut shutdown: ShutdownSignal,
) {
    let mut terms = leadership.subscribe();
    while !shutdown.is_triggered() {
        let leads = terms.borrow_and_update().is_some();
        if leads && !manager.is_named() && !manager.found_cluster(env.now() + PROPOSAL_MAX).await {
            env.sleep(RETRY_AFTER).await;
            continue;
        }
        manager.yield_if_cut_off().await;
        let began = env.now();
        let (pause, wake) = match plan(&env, &manager).await {
            // A stream of news must not keep a processor busy.
            Ok(plan) if plan.is_empty() => (env.now() - began, plan.next),
            Ok(plan) => {
                if decide(&env, &manager, plan.observation).await
                    && record_served(&env, &manager, plan.served).await
                {
                    let nodes = manager.cluster().routing.nodes.len();
                    (
                        PAUSE_PER_NODE * u32::try_from(nodes).unwrap_or(0),
                        Some(began),
                    )
                } else {
                    (RETRY_AFTER, Some(began))
                }
            }
            Err(_may_not_decide) => (Duration::ZERO, None),
        };
        let (now, latest) = (env.now(), env.now() + ROUND_INTERVAL);
        let due = async {
            if pause >= Duration::from_millis(1) {
                env.sleep_until(now + pause.min(PAUSE_MAX)).await;
            }
            tokio::select! {
                () = manager.wait_for_news() => {}
                () = env.sleep_until(wake.map_or(latest, |wake| wake.min(latest))), if leads => {}
            }
        };
        tokio::select! {
            () = due => {}
            changed = terms.changed() => if changed.is_err() { return },
            () = shutdown.wait() => {}
        }
    }
}

/// The chains are looked at without the leader's lock, and on a thread for blocking work
/// (protocol M10).
async fn plan(env: &Env, manager: &Manager) -> Result<Plan, Status> {
    let (term, cluster, mut round) = manager.lead_if_current(|memory, cluster, now| {
        memory.leases.note_round(now);
        let probation = Duration::from_millis(manager.job_settings.lock().set_aside_ms.into());
        memory.leases.judge(now, &cluster.routing, probation);
        (
            memory.term,
            cluster.clone(),
            memory.leases.begin(now, cluster),
        )
    })?;
    if round.has_work() {
        let planning = move || {
            round.plan_chains(&cluster);
            round
        };
        round = env.blocking(planning).await;
    }
    let finished = manager
        .lead_if_current(|memory, _, _| (memory.term == term).then(|| memory.leases.finish(round)));
    finished?.ok_or_else(|| manager.not_leader())
}

/// Puts a decision into the log. Returns whether it was applied.
async fn decide(env: &Env, manager: &Manager, observation: Observation) -> bool {
    if observation.is_empty() {
        return true;
    }
    log(&observation);
    let chains = observation.chains.len();
    let deadline = env.now() + PROPOSAL_MAX;
    let proposed = manager
        .propose(Command::Observe(observation), deadline)
        .await;
    match proposed {
        Ok(_) => {
            metrics::chains_changed(chains);
            // If this member does not lead any more, its memory of the decision is gone already.
            manager.lead(|memory, _, _| memory.leases.decided()).is_ok()
        }
        Err(error) => {
            tracing::warn!(%error, "a decision may not be in the log yet; trying again");
            false
        }
    }
}

/// Puts the versions that targets have stored into the log. Returns whether that was applied.
async fn record_served(env: &Env, manager: &Manager, served: Vec<(ChainId, ChainVersion)>) -> bool {
    if served.is_empty() {
        return true;
    }
    let proposed = manager
        .propose(Command::RecordServed(served), env.now() + PROPOSAL_MAX)
        .await;
    proposed.inspect_err(|error| tracing::warn!(%error, "the versions of chains may not be recorded yet; trying again")).is_ok()
}

fn log(observation: &Observation) {
    for status in [NodeStatus::Failed, NodeStatus::Alive] {
        let nodes = observation.nodes.iter().filter(|(_, new)| *new == status);
        let nodes: Vec<String> = nodes.map(|(node, _)| node.to_string()).collect();
        if !nodes.is_empty() {
            tracing::info!(
                nodes = some_of(nodes.into_iter()),
                ?status,
                "the status of nodes changes"
            );
        }
    }
    let (chains, members) = (
        observation.chains.len(),
        observation.chains.iter().flat_map(|it| &it.targets),
    );
    if chains > LOGGED_MAX {
        let targets = PublicState::ALL.map(|state| {
            let count = members.clone().filter(|it| it.state == state).count();
            format!("{count} {}", state.word())
        });
        return tracing::info!(chains, targets = targets.join(", "), "many chains change");
    }
    for chain in &observation.chains {
        let targets: Vec<String> = chain
            .targets
            .iter()
            .map(|target| format!("{} {:?}", target.id, target.state))
            .collect();
        tracing::info!(chain = %chain.id, version = %chain.version, targets = targets.join(", "), "a chain changes");
    }
}
