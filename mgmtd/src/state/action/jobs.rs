//! Changes of jobs: those that operators make, and the steps of the scheduler
//! (protocol OP1 to OP5).

use types::{
    access::Role,
    id::{ChainId, ChainTableId, JobId, NodeId, TargetId},
    job::{Goal, Job, JobChange, JobState, Scope},
    node::{NodeKind, NodeStatus},
    rpc::mgmtd::StepDown,
    stopping::check_stop,
};

use super::{
    Change, access::next, add_target, conflict, drop_target, invalid, rely_on, rotate, unknown,
};
use crate::state::{
    cluster::Cluster,
    command::{Acted, Location, Outcome, Step},
    jobs::{Maintenance, Move},
    placement::REPLICAS_MAX,
};

/// How many jobs that have ended are remembered.
const ENDED_MAX: usize = 20;

/// Starts a job, unless an active one has the same goal.
pub(crate) fn start(cluster: &mut Cluster, goal: Goal) -> Result<(Change, Acted), Outcome> {
    if let Some(same) = cluster.jobs.with_goal(goal) {
        return Ok((Change::NotNeeded, Acted::Started(same.id)));
    }
    check_goal(cluster, goal)?;
    // The last wish of the operator counts.
    if let Some(scope) = goal.empties() {
        end_jobs_of(cluster, scope);
        cluster.jobs.drained.insert(scope);
    }
    if let Goal::Replicas { table, count } = goal {
        let others = cluster
            .jobs
            .all
            .values_mut()
            .filter(|job| job.state.is_active());
        others
            .filter(|job| matches!(job.goal, Goal::Replicas { .. }))
            .for_each(|job| job.state = JobState::Cancelled);
        for chain in cluster.chains_of(table) {
            cluster.replicas.insert(chain, count);
        }
    }
    let jobs = &mut cluster.jobs;
    jobs.last.0 += 1;
    let job = Job {
        id: jobs.last,
        goal,
        state: JobState::Running,
        moved: 0,
        moved_bytes: 0,
    };
    jobs.all.insert(job.id, job);
    let has_ended = |job: &&Job| {
        !job.state.is_active() && jobs.moves.values().all(|moving| moving.job != job.id)
    };
    let ended: Vec<JobId> = jobs
        .all
        .values()
        .filter(has_ended)
        .map(|job| job.id)
        .collect();
    for id in ended.iter().rev().skip(ENDED_MAX) {
        jobs.all.remove(id);
    }
    Ok((Change::Made, Acted::Started(job.id)))
}

fn check_goal(cluster: &Cluster, goal: Goal) -> Result<(), Outcome> {
    match goal {
        Goal::Heal | Goal::Rebalance | Goal::Relieve => Ok(()),
        Goal::Replicas { table, count } => check_replicas(cluster, table, count),
        Goal::Drain(scope) => check_storage(cluster, scope.node),
        Goal::Remove(id) => match cluster
            .routing
            .nodes
            .get(&id)
            .map(|it| (it.kind, it.status))
        {
            Some((NodeKind::Mgmtd, _)) => Err(invalid(format!(
                "node {id} is a manager; run `penstock admin manager remove {id}`"
            ))),
            Some((NodeKind::Meta | NodeKind::Mover, NodeStatus::Alive)) => {
                Err(conflict(format!("node {id} is running; stop it first")))
            }
            Some(_) => Ok(()),
            None => check_storage(cluster, id),
        },
        Goal::Replace { old, new } => {
            check_storage(cluster, old)?;
            check_storage(cluster, new)?;
            if old == new {
                return Err(invalid(format!("node {old} cannot replace itself")));
            }
            if cluster.jobs.drained.contains(&Scope::node(new)) {
                Err(conflict(format!(
                    "node {new} is drained; run `penstock admin node undrain {new}` first"
                )))
            } else {
                Ok(())
            }
        }
    }
}

fn check_replicas(cluster: &Cluster, table: ChainTableId, count: u32) -> Result<(), Outcome> {
    if cluster.routing.newest_table(table).is_none() {
        return Err(unknown(format!(
            "there is no table {table}; `penstock admin table list` shows all"
        )));
    }
    cluster
        .check_form(table, None)
        .map_err(|status| invalid(status.message))?;
    let nodes = cluster.routing.nodes.values();
    let nodes = nodes.filter(|node| node.kind == NodeKind::Storage).count();
    // A move needs one target more.
    let most = nodes.min(REPLICAS_MAX as usize - 1);
    if !(1..=most).contains(&(count as usize)) {
        return Err(invalid(format!(
            "with {nodes} storage nodes, a chain can have 1 to {most} replicas"
        )));
    }
    // Tables can share chains.
    let is_other =
        |job: &&Job| matches!(job.goal, Goal::Replicas { table: other, .. } if other != table);
    match cluster.jobs.active().find(is_other) {
        Some(job) => Err(conflict(format!(
            "job {} ({}) has to end first",
            job.id, job.goal
        ))),
        None => Ok(()),
    }
}

fn check_storage(cluster: &Cluster, id: NodeId) -> Result<(), Outcome> {
    match cluster.routing.nodes.get(&id) {
        Some(node) if node.kind == NodeKind::Storage => Ok(()),
        None if cluster.jobs.removed.contains(&id) => {
            Err(unknown(format!("node {id} was removed already")))
        }
        _ => Err(unknown(format!(
            "node {id} is not a storage node of this cluster; `penstock admin node list` shows all"
        ))),
    }
}

/// Cancels the jobs that empty this node or disk.
fn end_jobs_of(cluster: &mut Cluster, scope: Scope) {
    for job in cluster.jobs.all.values_mut() {
        if job.state.is_active() && job.goal.empties() == Some(scope) {
            job.state = JobState::Cancelled;
        }
    }
}

/// Carries out a change by an operator.
pub(crate) fn change(cluster: &mut Cluster, change: JobChange) -> Result<(Change, Acted), Outcome> {
    let before = cluster.jobs.clone();
    match change {
        JobChange::Cancel(id) => cancel(cluster, id)?,
        JobChange::Pause(None) => cluster.jobs.is_paused = true,
        JobChange::Pause(Some(id)) => active(cluster, id)?.state = JobState::Paused,
        JobChange::Resume(None) => {
            cluster.jobs.is_paused = false;
            let all = cluster.jobs.all.values_mut();
            let paused = all.filter(|job| job.state == JobState::Paused);
            paused.for_each(|job| job.state = JobState::Running);
        }
        JobChange::Resume(Some(_)) if cluster.jobs.is_paused => {
            let message = "all jobs are paused; run `penstock admin job resume` without an id";
            return Err(conflict(message.to_owned()));
        }
        JobChange::Resume(Some(id)) => active(cluster, id)?.state = JobState::Running,
        JobChange::Undrain(scope) => undrain(cluster, scope)?,
        JobChange::Maintain { node, seconds } => {
            check_storage(cluster, node)?;
            match seconds {
                0 => drop(cluster.jobs.maintenance.remove(&node)),
                _ => begin_maintenance(cluster, node, seconds)?,
            }
        }
    }
    if cluster.jobs == before {
        Ok((Change::NotNeeded, Acted::Changed))
    } else {
        Ok((Change::Made, Acted::Changed))
    }
}

/// The nodes that are in maintenance may stop at any moment, so they count as stopped
/// (protocol OP19).
fn begin_maintenance(cluster: &mut Cluster, node: NodeId, seconds: u64) -> Result<(), Outcome> {
    let periods = &mut cluster.jobs.maintenance;
    let away: Vec<NodeId> = periods.keys().copied().collect();
    // An extension is needed most when other nodes have failed meanwhile.
    if !away.contains(&node)
        && let Err(why) = check_stop(&cluster.routing, &[node], &away, false)
    {
        let others = Vec::from_iter(away.iter().map(NodeId::to_string)).join(", ");
        return Err(conflict(match others.as_str() {
            "" => format!("node {node} cannot be stopped now: {why}"),
            _ => format!(
                "node {node} cannot be stopped together with the nodes in maintenance ({others}): {why}; when one is back, run `penstock admin node maintenance NODE --off`"
            ),
        }));
    }
    let after = cluster.routing.version;
    periods.insert(node, Maintenance { after, seconds });
    Ok(())
}

fn active(cluster: &mut Cluster, id: JobId) -> Result<&mut Job, Outcome> {
    match cluster.jobs.all.get_mut(&id) {
        Some(job) if job.state.is_active() => Ok(job),
        Some(_) => Err(conflict(format!("job {id} has ended"))),
        None => Err(unknown(format!(
            "there is no job {id}; `penstock admin job list` shows all"
        ))),
    }
}

fn cancel(cluster: &mut Cluster, id: JobId) -> Result<(), Outcome> {
    if cluster
        .jobs
        .all
        .get(&id)
        .is_some_and(|job| job.state == JobState::Cancelled)
    {
        return Ok(());
    }
    let job = active(cluster, id)?;
    if matches!(job.goal, Goal::Heal | Goal::Relieve) {
        return Err(conflict(format!(
            "the manager would start this job again at once; run `penstock admin job pause {id}` instead"
        )));
    }
    job.state = JobState::Cancelled;
    let goal = job.goal;
    if let Some(scope) = goal.empties() {
        cluster.jobs.drained.remove(&scope);
    }
    // Each chain keeps the replicas that it has now, or is just getting.
    if let Goal::Replicas { table, .. } = goal {
        for id in cluster.chains_of(table) {
            let count = cluster.lasting_targets(&cluster.routing.chains[&id]);
            cluster.replicas.insert(id, count);
        }
    }
    Ok(())
}

fn undrain(cluster: &mut Cluster, scope: Scope) -> Result<(), Outcome> {
    let node = scope.node;
    check_storage(cluster, node)?;
    if scope.disk.is_some() && cluster.jobs.drained.contains(&Scope::node(node)) {
        return Err(conflict(format!(
            "the whole node is drained; run `penstock admin node undrain {node}`"
        )));
    }
    end_jobs_of(cluster, scope);
    cluster.jobs.drained.remove(&scope);
    Ok(())
}

/// Takes a step of the scheduler. A step that does not fit the state changes nothing.
///
/// # Errors
/// Why it does not fit.
pub(crate) fn take_step(cluster: &mut Cluster, step: Step) -> Result<(), Outcome> {
    match step {
        Step::Start(goal) => drop(start(cluster, goal)?),
        Step::Begin { job, old, to } => begin(cluster, job, old, to)?,
        Step::Grow { job, chain, to } => {
            check_free(cluster, job, chain)?;
            let new = add_target(cluster, chain, to)?.target;
            cluster.jobs.moves.insert(
                chain,
                Move {
                    job,
                    old: None,
                    new,
                },
            );
        }
        Step::Shrink { job, old } => {
            let chain = chain_of(cluster, old)?;
            check_free(cluster, job, chain)?;
            let new = cluster.routing.chains[&chain]
                .serving()
                .find(|id| *id != old);
            let new =
                new.ok_or_else(|| conflict(format!("no other target of chain {chain} serves")))?;
            let old = Some(old);
            cluster.jobs.moves.insert(chain, Move { job, old, new });
        }
        Step::HandOver(target) => {
            let chain = &cluster.routing.chains[&chain_of(cluster, target)?];
            let (id, chain_version) = (chain.id, chain.version);
            let step = StepDown {
                target,
                chain_version,
            };
            cluster.rotating.insert(id, step);
        }
        Step::Finish {
            chain,
            leaves,
            bytes,
        } => finish(cluster, chain, leaves, bytes)?,
        Step::Rotate(chain) => drop(rotate(cluster, chain)?),
        Step::End(id) => end(cluster, id)?,
        Step::Remove(target) => drop_target(cluster, target)?,
        Step::GiveUp(target) => rely_on(cluster, chain_of(cluster, target)?, None)?,
        Step::TakeOver(target) => rely_on(cluster, chain_of(cluster, target)?, Some(target))?,
        Step::Deleted(target) => drop(cluster.jobs.leftovers.remove(&target)),
        Step::EndMaintenance(node) => drop(cluster.jobs.maintenance.remove(&node)),
    }
    Ok(())
}

fn chain_of(cluster: &Cluster, target: TargetId) -> Result<ChainId, Outcome> {
    let found = cluster.routing.targets.get(&target).map(|it| it.chain);
    found.ok_or_else(|| unknown(format!("there is no target {target}")))
}

/// Checks that a job may begin a move in a chain.
fn check_free(cluster: &mut Cluster, job: JobId, chain: ChainId) -> Result<(), Outcome> {
    active(cluster, job)?;
    if cluster.jobs.moves.contains_key(&chain) {
        Err(conflict(format!("chain {chain} has a move already")))
    } else {
        Ok(())
    }
}

fn begin(cluster: &mut Cluster, job: JobId, old: TargetId, to: Location) -> Result<(), Outcome> {
    let chain = chain_of(cluster, old)?;
    check_free(cluster, job, chain)?;
    let preferred = cluster.routing.chains[&chain].preferred.clone();
    let stays_on_node = cluster.routing.targets[&old].node == to.node;
    if stays_on_node {
        drop_target(cluster, old)?;
    }
    let new = add_target(cluster, chain, to)?.target;
    let old_one = (!stays_on_node).then_some(old);
    if let Some(changed) = cluster.routing_mut().chains.get_mut(&chain) {
        // The new target gets the place of the old one, so that heads and sources stay even. The
        // version has just risen.
        let with_new = |id| {
            if id == old {
                vec![Some(new), old_one]
            } else {
                vec![Some(id)]
            }
        };
        changed.preferred = preferred.into_iter().flat_map(with_new).flatten().collect();
    }
    let old = old_one;
    cluster.jobs.moves.insert(chain, Move { job, old, new });
    Ok(())
}

fn finish(
    cluster: &mut Cluster,
    chain: ChainId,
    leaves: Option<TargetId>,
    bytes: u64,
) -> Result<(), Outcome> {
    let Some(moving) = cluster.jobs.moves.get(&chain).copied() else {
        return Err(unknown(format!("chain {chain} has no move")));
    };
    if let Some(target) = leaves {
        drop_target(cluster, target)?;
    }
    cluster.jobs.moves.remove(&chain);
    let has_arrived = cluster.routing.chains[&chain]
        .serving()
        .any(|id| id == moving.new);
    let job = cluster.jobs.all.get_mut(&moving.job);
    if let Some(job) = job.filter(|_| has_arrived && leaves == moving.old) {
        job.moved += 1;
        job.moved_bytes = job.moved_bytes.saturating_add(bytes);
    }
    Ok(())
}

fn end(cluster: &mut Cluster, id: JobId) -> Result<(), Outcome> {
    let goal = active(cluster, id)?.goal;
    if let Goal::Remove(node) | Goal::Replace { old: node, .. } = goal {
        if cluster.routing.targets.values().any(|it| it.node == node) {
            return Err(conflict(format!("node {node} still has targets")));
        }
        forget(cluster, node);
    }
    active(cluster, id)?.state = JobState::Done;
    Ok(())
}

/// Removes a node that has no targets, and its key.
fn forget(cluster: &mut Cluster, node: NodeId) {
    let next = next(cluster);
    let entry = cluster.routing_mut().nodes.remove(&node);
    if entry.is_some_and(|entry| entry.kind == NodeKind::Storage) {
        cluster.jobs.removed.insert(node);
    }
    cluster.fences.remove(&node);
    cluster.settings.retain(|key, _| key.node != Some(node));
    let mut listed = cluster.access.principals.iter();
    let listed = listed.find(|(_, entry)| entry.node == Some(node) && entry.role != Role::Mgmtd);
    if let Some(key) = listed.map(|(key, _)| *key) {
        cluster.access.remove(key, next);
    }
    let jobs = &mut cluster.jobs;
    jobs.drained.retain(|scope| scope.node != node);
    jobs.maintenance.remove(&node);
    jobs.leftovers.retain(|_, left| left.location.node != node);
}
