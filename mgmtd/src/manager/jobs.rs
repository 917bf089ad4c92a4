//! Answers the requests about jobs and health, and runs the scheduler for the leader (protocol
//! section 16).

use std::{sync::Arc, time::Duration};

use common::{env::Instant, shutdown::ShutdownSignal, text::some_of};
use types::{
    health::Overview,
    id::{JobId, NodeId},
    job::{Goal, JobChange, PlannedMove},
    node::{NodeKind, NodeStatus},
    status::{Status, StatusCode},
    stopping::check_stop,
    version::RoutingVersion,
};

use super::{Manager, operate::unexpected};
use crate::{
    leader::{
        facts::{Deletions, Facts},
        health, schedule,
        view::View,
    },
    state::{
        cluster::Cluster,
        command::{Acted, Action, Asked, Command, Step},
    },
};

/// The scheduler runs after each change of the state, and at this interval for timers and reports.
const INTERVAL: Duration = Duration::from_secs(1);
/// It pauses at least this long, so that many changes in a row do not keep a processor busy.
const PAUSE: Duration = Duration::from_millis(10);
/// In a large cluster, it pauses so many times as long as it has worked.
const PAUSE_FACTOR: u32 = 4;
/// How long its entry may take. Then it plans again.
const PROPOSAL_MAX: Duration = Duration::from_secs(2);

impl Manager {
    /// The state, and what this leader knows besides.
    pub(super) fn facts(&self) -> Result<(Arc<Cluster>, Facts), Status> {
        let settings = *self.job_settings.lock();
        let (heard, timers, behind, cluster, now) = self.lead(|memory, cluster, now| {
            let heard = memory.leases.heard().clone();
            (
                heard,
                memory.timers.clone(),
                memory.behind,
                cluster.clone(),
                now,
            )
        })?;
        // Heartbeats do not wait for this (protocol M10).
        let mut facts = timers.lock().facts(now, &heard, &cluster, settings);
        facts.behind = behind;
        facts.mistake = self.env.mistake();
        Ok((cluster, facts))
    }

    /// Like `facts`, but fails until all storage nodes have reported. This is for decisions that
    /// need all disks.
    pub(super) fn complete_facts(&self) -> Result<(Arc<Cluster>, Facts), Status> {
        self.lead_if_current(|_, _, _| ())?;
        let message = "this manager has not heard from all storage nodes yet";
        let known = Some(self.facts()?).filter(|(_, facts)| facts.is_complete);
        known.ok_or_else(|| Status::new(StatusCode::NotReady, message))
    }

    /// Starts a job, or returns the active one with this goal.
    pub(crate) async fn start_job(
        &self,
        goal: Goal,
        asked: Asked,
        deadline: Instant,
    ) -> Result<JobId, Status> {
        if let Goal::Drain(scope) = goal {
            let (cluster, facts) = self.complete_facts()?;
            let reported = facts.disks.keys().map(|at| (at.node, at.disk));
            let used = cluster
                .routing
                .targets
                .values()
                .map(|it| (it.node, it.disk));
            if scope.disk.is_some()
                && !reported
                    .chain(used)
                    .any(|(node, disk)| scope.has(node, disk))
            {
                let message =
                    format!("there is no disk {scope}; `penstock admin disk list` shows all");
                return Err(Status::new(StatusCode::UnknownEntity, message));
            }
        }
        if let Goal::Remove(node) = goal {
            self.lead(|_, cluster, _| check_not_last_meta(cluster, node))??;
        }
        match self.act(Action::StartJob(goal), asked, deadline).await? {
            Acted::Started(job) => {
                if let Some(scope) = goal.empties() {
                    self.lead(|memory, cluster, _| memory.leases.give_up(cluster, scope))?;
                }
                Ok(job)
            }
            other => Err(unexpected(&other)),
        }
    }

    /// Cancels, pauses or resumes jobs, or changes what applies to a node.
    pub(crate) async fn change_jobs(
        &self,
        change: JobChange,
        asked: Asked,
        deadline: Instant,
    ) -> Result<(), Status> {
        self.act(Action::ChangeJobs(change), asked, deadline)
            .await?;
        let JobChange::Maintain { node, seconds: 1.. } = change else {
            return Ok(());
        };
        // An extension is always made, but success tells the operator to stop the node.
        let cluster = self.cluster();
        let away: Vec<NodeId> = cluster.jobs.maintenance.keys().copied().collect();
        let checked = check_stop(&cluster.routing, &[node], &away, false);
        checked.map(drop).map_err(|why| {
            let message = format!(
                "the maintenance of node {node} has its new time, but do not stop the node now: {why}; `penstock status` shows what has failed"
            );
            Status::new(StatusCode::Conflict, message)
        })
    }

    /// The moves that a rebalance would make now.
    pub(crate) fn plan_rebalance(&self) -> Result<Vec<PlannedMove>, Status> {
        let (cluster, facts) = self.complete_facts()?;
        Ok(schedule::plan_rebalance(&cluster, &facts))
    }

    /// The health and the jobs, as they are now.
    pub(crate) fn overview(&self) -> Result<Overview, Status> {
        let (cluster, mut facts) = self.facts()?;
        // Only the scheduler considers a rebalance.
        facts.is_quiet = false;
        let jobs = schedule::schedule(&cluster, &facts).jobs;
        Ok(health::overview(&cluster, &facts, jobs))
    }

    /// What the scheduler has seen last.
    ///
    /// # Errors
    /// NotLeader.
    pub(crate) fn view(&self) -> Result<Arc<View>, Status> {
        self.lead(|memory, _, _| memory.view.clone())
    }

    /// Runs the scheduler while this member leads, until shutdown.
    pub(crate) async fn schedule(self: Arc<Self>, mut shutdown: ShutdownSignal) {
        let mut states = self.member.subscribe();
        let rounds = async {
            loop {
                states.mark_unchanged();
                let (began, manager) = (self.env.now(), self.clone());
                let planned = self.env.blocking(move || manager.plan_steps()).await;
                let pause = PAUSE.max((self.env.now() - began) * PAUSE_FACTOR);
                let taken = async {
                    let (version, steps) = planned?;
                    self.take_steps(version, steps).await?;
                    self.expire_invitation(self.env.now() + PROPOSAL_MAX).await
                };
                if let Err(status) = taken.await {
                    tracing::trace!(%status, "nothing is scheduled");
                }
                self.env.sleep(pause.min(INTERVAL)).await;
                tokio::select! {
                    Ok(()) = states.changed() => {}
                    () = self.env.sleep(INTERVAL) => {}
                }
            }
        };
        tokio::select! {
            () = rounds => {}
            () = shutdown.wait() => {}
        }
    }

    /// Runs the scheduler, and updates the view. Returns the steps to take, and the version that
    /// they are for. Blocks.
    fn plan_steps(&self) -> Result<(RoutingVersion, Vec<Step>), Status> {
        let (cluster, facts) = self.facts()?;
        let schedule::Schedule {
            steps,
            jobs,
            lacks_space,
        } = schedule::schedule(&cluster, &facts);
        let (version, is_quiet) = (cluster.routing.version, facts.is_quiet);
        let is_current = facts.behind.is_none();
        let overview = health::overview(&cluster, &facts, jobs);
        let deletions = Deletions::new(&cluster, &facts.expired, lacks_space);
        let view = self.next_view(cluster.routing.clone(), facts, overview)?;
        let timers = self.lead(|memory, _, _| {
            (memory.view, memory.deletions) = (Arc::new(view), deletions);
            memory.timers.clone()
        })?;
        if is_quiet {
            timers.lock().restart_quiet();
        }
        Ok((version, if is_current { steps } else { Vec::new() }))
    }

    async fn take_steps(&self, version: RoutingVersion, steps: Vec<Step>) -> Result<(), Status> {
        if !steps.is_empty() {
            let named = some_of(steps.iter().map(|step| format!("{step:?}")));
            tracing::info!(steps = named, "steps of jobs");
            let command = Command::Schedule { version, steps };
            self.propose(command, self.env.now() + PROPOSAL_MAX).await?;
            self.news.notify_one();
        }
        Ok(())
    }
}

/// Refuses to remove the last metadata server: it would lose its key, and with the embedded store
/// it has the only copy of the namespace. This is not checked when the entry is applied, because
/// existing logs may have such a removal.
fn check_not_last_meta(cluster: &Cluster, id: NodeId) -> Result<(), Status> {
    let servers = cluster
        .routing
        .nodes
        .values()
        .filter(|node| node.kind == NodeKind::Meta)
        // A dead predecessor may still be listed.
        .filter(|node| node.id == id || node.status == NodeStatus::Alive);
    let staying = servers
        .map(|node| node.id)
        .filter(|id| cluster.jobs.with_goal(Goal::Remove(*id)).is_none());
    if !staying.eq([id]) {
        return Ok(());
    }
    let message = format!(
        "node {id} is the last metadata server, and no file can be used without one; start it again, or start its replacement first \
         (see \"Restoring\" in docs/operate/backups.md)"
    );
    Err(Status::new(StatusCode::Conflict, message))
}
