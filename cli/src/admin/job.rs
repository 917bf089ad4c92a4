//! `penstock admin job` and `rebalance`: starts jobs, and shows their progress.

use std::time::Duration;

use anyhow::{Context as _, bail};
use clap::{Args as ClapArgs, Subcommand};
use common::text;
use serde::Serialize;
use types::{
    id::{ChainId, JobId},
    job::{Goal, JobChange, JobProgress, JobState},
    rpc::mgmtd::{ChangeJobs, GetOverview, PlanRebalance, StartJob},
};

use crate::{cluster::Cluster, out};

/// How often the progress of a job is requested.
const POLL: Duration = Duration::from_millis(250);
/// The shortest time between two lines of progress.
const LINE_INTERVAL: Duration = Duration::from_secs(2);
/// How long the managers may be away while a job is followed.
const PATIENCE: Duration = Duration::from_secs(60);

#[derive(Debug, Clone, Copy, ClapArgs)]
pub(crate) struct FollowArgs {
    /// Return at once, instead of showing the progress until the job has ended.
    #[arg(long)]
    pub(crate) no_wait: bool,
}

#[derive(Debug, Clone, Copy, ClapArgs)]
#[command(after_help = "\
A rebalance gives each disk replicas by its size, puts the replicas of a chain into distinct racks, and
restores the preferred order of chains. The manager starts one by itself, 10 minutes after the last
node or disk has joined. `penstock admin job pause` prevents that.

Examples:
  penstock admin rebalance --dry-run
  penstock admin rebalance")]
pub(crate) struct RebalanceArgs {
    /// Only list the moves.
    #[arg(long)]
    pub(crate) dry_run: bool,
    #[command(flatten)]
    pub(crate) follow: FollowArgs,
}

#[derive(Debug, Clone, Copy, Subcommand)]
pub(crate) enum JobVerb {
    /// List the active jobs and the last ones that have ended, with what they wait for.
    List,
    /// Show the progress of a job until it has ended.
    Wait {
        /// The job.
        job: u64,
    },
    /// End a job. Copies that are not complete are given up, and a drained node or disk is used
    /// again.
    Cancel {
        /// The job.
        job: u64,
    },
    /// Begin no more moves. Those that have begun are completed.
    Pause {
        /// The job [default: all present and future jobs, also those that restore lost replicas].
        job: Option<u64>,
    },
    /// End a pause.
    Resume {
        /// The job [default: all jobs].
        job: Option<u64>,
    },
}

/// One job. The JSON form is a stable interface.
#[derive(Debug, Serialize)]
struct JobLine<'a> {
    id: JobId,
    goal: String,
    state: JobState,
    moved: u32,
    left: u32,
    done_bytes: u64,
    total_bytes: u64,
    bytes_per_second: u64,
    waits: Option<&'a str>,
    remedy: Option<&'a str>,
}

impl<'a> JobLine<'a> {
    fn new(progress: &'a JobProgress) -> Self {
        let (job, waits) = (progress.job, progress.waits.as_ref());
        let (done_bytes, total_bytes) = progress.bytes();
        Self {
            id: job.id,
            goal: job.goal.to_string(),
            state: job.state,
            moved: job.moved,
            left: progress.left,
            done_bytes,
            total_bytes,
            bytes_per_second: progress.bytes_per_second,
            waits: waits.map(|wait| wait.reason.as_str()),
            remedy: waits.and_then(|wait| wait.remedy.as_deref()),
        }
    }
}

/// The progress of a job, and what an operator has to do for it.
fn describe(progress: &JobProgress) -> String {
    let line = text::job_progress(progress);
    match progress
        .waits
        .as_ref()
        .and_then(|wait| wait.remedy.as_ref())
    {
        Some(remedy) => format!("{line} ({remedy})"),
        None => line,
    }
}

/// Runs one verb.
pub(super) async fn run(cluster: &Cluster, verb: JobVerb, json: bool) -> anyhow::Result<()> {
    let change = match verb {
        JobVerb::List => return list(cluster, json).await,
        JobVerb::Wait { job } => return follow(cluster, JobId(job), json).await,
        JobVerb::Cancel { job } => JobChange::Cancel(JobId(job)),
        JobVerb::Pause { job } => JobChange::Pause(job.map(JobId)),
        JobVerb::Resume { job } => JobChange::Resume(job.map(JobId)),
    };
    cluster.ask::<ChangeJobs>(&change).await?;
    list(cluster, json).await
}

async fn list(cluster: &Cluster, json: bool) -> anyhow::Result<()> {
    let overview = cluster.ask::<GetOverview>(&()).await?;
    if json {
        return out::json(&overview.jobs.iter().map(JobLine::new).collect::<Vec<_>>());
    }
    let rows = overview.jobs.iter().map(|progress| {
        let job = progress.job;
        vec![
            job.id.to_string(),
            job.goal.to_string(),
            job.state.word().to_owned(),
            describe(progress),
        ]
    });
    out::table(&["ID", "GOAL", "STATE", "PROGRESS"], rows.collect());
    for check in overview
        .checks
        .iter()
        .filter(|check| check.subject == "jobs")
    {
        out::say(&format!("{}: {}", check.text, check.remedy));
    }
    Ok(())
}

/// Makes a change, and confirms it with a sentence.
pub(super) async fn change(
    cluster: &Cluster,
    change: JobChange,
    done: &str,
    json: bool,
) -> anyhow::Result<()> {
    cluster.ask::<ChangeJobs>(&change).await?;
    if json {
        return out::json(&());
    }
    out::say(done);
    Ok(())
}

/// Starts a job, and follows it unless the operator does not want to wait.
pub(super) async fn start(
    cluster: &Cluster,
    goal: Goal,
    args: FollowArgs,
    json: bool,
) -> anyhow::Result<()> {
    let id = cluster.ask::<StartJob>(&goal).await?;
    match (args.no_wait, json) {
        (true, true) => return out::json(&JobLine::new(&progress(cluster, id).await?)),
        (true, false) => {
            out::say(&format!(
                "job {id} ({goal}) has begun; `penstock admin job wait {id}` shows its progress"
            ));
            return Ok(());
        }
        (false, true) => {}
        (false, false) => out::say(&format!(
            "job {id} ({goal}) has begun. Files stay available. Ctrl-C ends the display, not the job"
        )),
    }
    follow(cluster, id, json).await
}

async fn progress(cluster: &Cluster, id: JobId) -> anyhow::Result<JobProgress> {
    let overview = cluster
        .call::<GetOverview>(&(), cluster.now() + PATIENCE)
        .await?;
    let found = overview.jobs.into_iter().find(|it| it.job.id == id);
    found.with_context(|| format!("there is no job {id}; `penstock admin job list` shows all"))
}

/// Shows the progress of a job until it has ended.
async fn follow(cluster: &Cluster, id: JobId, json: bool) -> anyhow::Result<()> {
    let (mut shown, mut due) = (String::new(), cluster.now());
    let ended = loop {
        let progress = progress(cluster, id).await?;
        if !progress.job.state.is_active() {
            break progress;
        }
        let line = describe(&progress);
        if line != shown && cluster.now() >= due {
            out::progress(&format!("job {id}   {line}"));
            (shown, due) = (line, cluster.now() + LINE_INTERVAL);
        }
        cluster.pause(POLL).await;
    };
    let job = ended.job;
    if job.state == JobState::Cancelled {
        bail!(
            "job {id} ({}) was cancelled, or another job has taken its place",
            job.goal
        );
    }
    if json {
        return out::json(&JobLine::new(&ended));
    }
    let result = match job.goal {
        Goal::Drain(scope) => format!(
            "{} {scope} is drained, and may be switched off",
            scope.noun()
        ),
        Goal::Remove(old) | Goal::Replace { old, .. } => {
            format!("node {old} is removed; stop it if it still runs")
        }
        Goal::Heal => "no replica is lost any more".to_owned(),
        Goal::Relieve => "no disk has to give targets away any more".to_owned(),
        Goal::Replicas { table, count } => {
            out::say(&format!(
                "the chains of table {table} have {count} replicas"
            ));
            return Ok(());
        }
        Goal::Rebalance => "no further move would make the cluster more even".to_owned(),
    };
    out::say(&format!(
        "{result}. Moved: {} targets, {}",
        job.moved,
        out::bytes(job.moved_bytes)
    ));
    Ok(())
}

/// One move of a rebalance. The JSON form is a stable interface.
#[derive(Debug, Serialize)]
struct MoveLine {
    chain: ChainId,
    from: String,
    to: String,
    bytes: u64,
}

/// Starts a rebalance, or lists its moves.
pub(super) async fn rebalance(
    cluster: &Cluster,
    args: RebalanceArgs,
    json: bool,
) -> anyhow::Result<()> {
    if !args.dry_run {
        return start(cluster, Goal::Rebalance, args.follow, json).await;
    }
    let planned = cluster.ask::<PlanRebalance>(&()).await?;
    let lines = planned.iter().map(|it| MoveLine {
        chain: it.chain,
        from: it.from.to_string(),
        to: it.to.to_string(),
        bytes: it.bytes,
    });
    if json {
        return out::json(&lines.collect::<Vec<_>>());
    }
    let rows = lines.map(|it| vec![it.chain.to_string(), it.from, it.to, out::bytes(it.bytes)]);
    out::table(&["CHAIN", "FROM", "TO", "SIZE"], rows.collect());
    let bytes = planned
        .iter()
        .fold(0_u64, |sum, it| sum.saturating_add(it.bytes));
    out::say(&format!(
        "a rebalance would begin with {} moves, {}",
        planned.len(),
        out::bytes(bytes)
    ));
    Ok(())
}
