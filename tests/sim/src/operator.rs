//! An operator who starts, pauses and cancels jobs at random while the faults last (protocol
//! section 16). Afterwards, one node is emptied or lost for good, and that must come to an end.

use std::{collections::BTreeSet, time::Duration};

use common::env::Task;
use net::Gone;
use types::{
    id::{DiskIndex, JobId, NodeId, TargetId},
    job::{Goal, JobChange, Scope},
    routing::RoutingInfo,
    rpc::{
        Rpc,
        mgmtd::{ChangeJobs, GetOverview, StartJob},
    },
    target::PublicState,
};

use crate::{
    host::{End, UNLISTED},
    load::TABLE,
    scenario::{Operator, Scenario},
    world::World,
};

/// The longest pause between two commands.
const PAUSE_MAX: Duration = Duration::from_secs(4);
/// How long a command may take.
const COMMAND_LIMIT: Duration = Duration::from_secs(20);
/// How long a job may take when there are no faults.
const JOB_LIMIT: Duration = Duration::from_secs(120);
/// The pause between two looks at a job.
const LOOK_EVERY: Duration = Duration::from_millis(500);

/// The chunks that each chain has with `Operator::ShortOfSpace`. Two such chains stay below 85 % of
/// a disk, and three do not.
const BALLAST_CHUNKS: usize = 20;

/// Fills the chains, if the scenario asks for that.
///
/// # Errors
/// Why they cannot be filled.
pub(crate) async fn prepare(world: &World) -> Result<(), String> {
    if world.scenario.operator == Operator::ShortOfSpace {
        let filled = world.clients[0].fill_chains(BALLAST_CHUNKS).await;
        filled.map_err(|status| format!("the chains cannot be filled: {status}"))?;
        // Until heartbeats have reported it.
        world.context.env.sleep(2 * LOOK_EVERY).await;
    }
    Ok(())
}

/// Starts the commands. Many of them make no sense at their time, and are refused.
pub(crate) fn start(world: &World) -> Task<()> {
    let (context, mgmtd, scenario) = (
        world.context.clone(),
        world.mgmtd.clone(),
        world.scenario.clone(),
    );
    world.context.env.spawn("sim-operator", async move {
        let (env, mut last) = (&context.env, JobId(0));
        if !scenario.has_operator() {
            return;
        }
        loop {
            env.sleep(Duration::from_millis(
                env.random_below(PAUSE_MAX.as_millis() as u64),
            ))
            .await;
            let node =
                NodeId(1 + u32::try_from(env.random_below(scenario.storage.into())).unwrap_or(0));
            let scope = [Scope::node(node), Scope::disk(node, DiskIndex(0))]
                [usize::from(env.random_below(4) == 0)];
            let command = match env.random_below(if scenario.changes_replicas { 18 } else { 14 }) {
                more @ 14.. => Ok(with_replicas(scenario.replicas + u32::from(more % 2 == 0))),
                0..4 => Ok(Goal::Drain(scope)),
                4 => Ok(Goal::Rebalance),
                5..9 => Err(JobChange::Undrain(scope)),
                9 => Err(JobChange::Cancel(last)),
                10 => Err(JobChange::Pause((env.random_below(2) == 0).then_some(last))),
                11 | 12 => Err(JobChange::Resume(None)),
                _ => Err(JobChange::Maintain { node, seconds: 5 }),
            };
            let deadline = env.now() + COMMAND_LIMIT;
            let result = match command {
                Ok(goal) => mgmtd
                    .call::<StartJob>(&goal, deadline)
                    .await
                    .map(|job| last = job),
                Err(change) => mgmtd.call::<ChangeJobs>(&change, deadline).await,
            };
            context
                .log
                .add(format_args!("operator: {command:?}: {result:?}"));
        }
    })
}

fn with_replicas(count: u32) -> Goal {
    Goal::Replicas {
        table: TABLE,
        count,
    }
}

pub(crate) async fn ask<M: Rpc>(
    world: &World,
    request: &M::Request,
) -> Result<M::Response, String> {
    let answer = world
        .mgmtd
        .call::<M>(request, world.context.env.now() + COMMAND_LIMIT)
        .await;
    answer.map_err(|status| format!("{} failed after the faults: {status}", M::NAME))
}

/// Waits until no job is active, every target serves, and the disks have no other targets than the
/// map.
pub(crate) async fn until_idle(world: &World) -> Result<(), String> {
    let env = &world.context.env;
    let end = env.now() + JOB_LIMIT;
    loop {
        let mut jobs = ask::<GetOverview>(world, &()).await?.jobs;
        jobs.retain(|it| it.job.state.is_active() || it.left > 0);
        let map = world.fresh_map(COMMAND_LIMIT).await.unwrap_or_default();
        let listed = world
            .hosts
            .iter()
            .filter(|host| map.nodes.contains_key(&NodeId(host.id())));
        let stored = listed.filter_map(|host| Some(host.engine()?.targets()));
        if let Some(others) = stored.clone().find(|targets| !targets.contains(&UNLISTED)) {
            return Err(format!(
                "the disk with {others:?} has deleted a target because the map lacks it"
            ));
        }
        let stored: BTreeSet<TargetId> = stored.flatten().filter(|id| *id != UNLISTED).collect();
        let serving: BTreeSet<TargetId> = map
            .chains
            .values()
            .flat_map(|chain| chain.serving())
            .collect();
        let wanted =
            (world.scenario.chains * world.scenario.replicas) as usize + world.scenario.members();
        if jobs.is_empty()
            && stored == serving
            && (serving.len(), map.targets.len()) == (wanted, wanted)
        {
            return Ok(());
        }
        if env.now() > end {
            return Err(format!(
                "not idle after {JOB_LIMIT:?}: {jobs:?}; on the disks: {stored:?}; {:?}",
                map.chains
            ));
        }
        env.sleep(LOOK_EVERY).await;
    }
}

/// Ends a pause of the jobs if there are groups, because a member on a replaced disk is rebuilt by
/// a job.
///
/// # Errors
/// If the managers do not answer.
pub(crate) async fn allow_rebuilds(world: &World) -> Result<(), String> {
    let scenario = &world.scenario;
    if !scenario.has_operator() || scenario.groups.is_none() {
        return Ok(());
    }
    // The last command may still be on its way.
    world
        .context
        .env
        .sleep(scenario.links.again_max + LOOK_EVERY)
        .await;
    ask::<ChangeJobs>(world, &JobChange::Resume(None)).await
}

/// Ends what the operator has begun. Then takes a node away, if the others are enough.
///
/// # Errors
/// What has not come to an end.
pub(crate) async fn finish(world: &mut World) -> Result<(), String> {
    let (scenario, env) = (world.scenario.clone(), world.context.env.clone());
    if !scenario.has_operator() {
        return Ok(());
    }
    // The last command may still be on its way.
    env.sleep(scenario.links.again_max + LOOK_EVERY).await;
    for node in (1..=scenario.storage).map(NodeId) {
        for scope in [Scope::node(node), Scope::disk(node, DiskIndex(0))] {
            ask::<ChangeJobs>(world, &JobChange::Undrain(scope)).await?;
        }
    }
    ask::<ChangeJobs>(world, &JobChange::Resume(None)).await?;
    if scenario.changes_replicas {
        ask::<StartJob>(world, &with_replicas(scenario.replicas)).await?;
    }
    until_idle(world).await?;
    if scenario.operator == Operator::Undisturbed {
        leave_last(world).await?;
    }
    if scenario.storage > scenario.nodes_needed() {
        let index = usize::try_from(env.random_below(scenario.storage.into())).unwrap_or(0);
        let node = NodeId(world.hosts[index].id());
        // With two replicas, the other one may just be rotating.
        if scenario.replicas > 2 && !scenario.is_calm() && env.random_below(2) == 0 {
            world
                .context
                .log
                .add(format_args!("storage {node} ends for good"));
            world.hosts[index].end(End::DiskLost, Gone::Silent);
            until_idle(world).await?;
        }
        ask::<StartJob>(world, &Goal::Remove(node)).await?;
        until_idle(world).await?;
        world.hosts[index].end(End::DiskLost, Gone::Silent);
        world.hosts[index].is_gone = true;
    }
    Ok(())
}

/// Checks OP16: a node that leaves just after all others have died still counts as one that has all
/// data.
async fn leave_last(world: &mut World) -> Result<(), String> {
    let env = world.context.env.clone();
    // Without jobs, no target steps down for another reason.
    ask::<ChangeJobs>(world, &JobChange::Pause(None)).await?;
    env.sleep(2 * LOOK_EVERY).await;
    world.wait_until_recovered().await?;
    let before = world.routing.current();
    world
        .context
        .log
        .add(format_args!("storage 1 leaves, and all others have died"));
    for host in &mut world.hosts[1..] {
        host.end(End::Killed, Gone::Silent);
    }
    // Until their last heartbeats have arrived.
    env.sleep(LOOK_EVERY).await;
    world.hosts[0].leave().await;
    let after = world.fresh_map(COMMAND_LIMIT).await.unwrap_or_default();
    for own in before
        .targets
        .values()
        .filter(|target| target.node == NodeId(1))
    {
        let holds_all = |map: &RoutingInfo| {
            let state = map
                .chains
                .get(&own.chain)
                .and_then(|chain| chain.state_of(own.id));
            state.is_some_and(PublicState::holds_everything)
        };
        if holds_all(&before) && after.targets.contains_key(&own.id) && !holds_all(&after) {
            return Err(format!(
                "a chain was handed over to dead nodes: {:?}",
                after.chains.get(&own.chain)
            ));
        }
    }
    world.hosts[0].end(End::Killed, Gone::Reset);
    for host in &mut world.hosts {
        host.start().await?;
    }
    world.wait_until_recovered().await?;
    ask::<ChangeJobs>(world, &JobChange::Resume(None)).await?;
    until_idle(world).await
}

/// Checks OP9: no disk gets more targets than it has space for.
pub(crate) fn check_space(scenario: &Scenario, map: &RoutingInfo) -> Option<String> {
    let has_all = |node: &&NodeId| {
        map.targets
            .values()
            .filter(|target| target.node == **node)
            .count()
            > 2
    };
    let node = map
        .nodes
        .keys()
        .find(has_all)
        .filter(|_| scenario.operator == Operator::ShortOfSpace)?;
    Some(format!(
        "node {node} has got more targets than fit on its disk"
    ))
}

/// Checks OP1 and OP3: a chain has at most one target more than it should, never fewer, and loses
/// no replica for a move.
pub(crate) fn check_replicas(
    scenario: &Scenario,
    before: &RoutingInfo,
    after: &RoutingInfo,
) -> Vec<String> {
    let broken = after.chains.values().filter_map(|chain| {
        let wanted = chain.group().map_or(scenario.replicas as usize, |_| 1);
        let (count, serving) = (chain.targets.len(), chain.serving().count());
        let served = before
            .chains
            .get(&chain.id)
            .map_or(0, |old| old.serving().count());
        if !(wanted..=wanted + 1 + usize::from(scenario.changes_replicas)).contains(&count) {
            return Some(format!(
                "a chain of {wanted} replicas has {count} targets: {chain:?}"
            ));
        }
        // The map between a rotation (OP17) and the beginning of a move may not have been seen.
        let was_rotated = before.chains.get(&chain.id).is_some_and(|old| {
            let is_in_order = old.targets.iter().map(|it| &it.id).eq(&old.preferred);
            old.targets.len() == wanted && !is_in_order && chain.version > old.version.next()
        });
        let has_lost =
            scenario.is_calm() && !was_rotated && count > wanted && serving < served.min(wanted);
        has_lost.then(|| format!("a move has taken a replica away: {chain:?}"))
    });
    broken.collect()
}
