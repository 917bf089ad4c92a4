//! `penstock status`: shows on one screen whether the cluster is healthy, and if not, why.

pub(super) mod lists;

use std::time::Duration;

use clap::Args as ClapArgs;
use common::env::Env;
use serde::Serialize;
use types::{
    access::Encryption,
    data_set::{DataSet, DataSetUse},
    fileset::Transfer,
    health::{ChainCount, Check, Kind, Overview, Severity},
    id::NodeId,
    node::{Node, NodeKind, NodeStatus, TAG_RDMA},
    report::MetaState,
    routing::RoutingInfo,
    rpc::{
        access::PrincipalList,
        meta::{LastBackup, ListDataSets, ListUploads},
        mgmtd::{GetOverview, GetSpace, ManagersReply, SpaceReply},
    },
    status::Status,
    upload::Upload,
};

use super::{policy, word};
use crate::{
    cluster::{self, Cluster, ClusterArgs},
    error::{FAILED, SaidElsewhere},
    out,
};

/// How long a metadata server may take to return the time of the last backup.
const BACKUP_LIMIT: Duration = Duration::from_secs(2);
/// A daily backup is overdue after this many seconds.
const BACKUP_AGE_MAX: u64 = 26 * 3600;

#[derive(Debug, ClapArgs)]
pub(crate) struct StatusArgs {
    #[command(flatten)]
    pub(crate) cluster: ClusterArgs,
    /// Print JSON.
    #[arg(long)]
    pub(crate) json: bool,
}

/// The status. The JSON form is a stable interface.
#[derive(Debug, Serialize)]
struct Report {
    healthy: bool,
    /// The most important problem first. Empty when the cluster is healthy.
    problems: Vec<String>,
    /// The problems with their remedies, and notes.
    checks: Vec<Check>,
    leader: Option<NodeId>,
    managers: usize,
    /// The copies at other sites, each with the label of its fileset.
    transfers: Vec<(String, Transfer)>,
    nodes: Vec<KindCount>,
    /// Storage nodes that can use RDMA. Clients with a card then use it.
    rdma_nodes: usize,
    /// What is encrypted; `None` in an open cluster.
    encryption: Option<Encryption>,
    /// The metadata servers that have reported lately.
    metadata_servers: Vec<MetaView>,
    chains: ChainCount,
    space: Space,
    /// The newest backup of the namespace; `None` when there is none or no metadata server
    /// answered.
    last_backup: Option<LastBackupView>,
    /// The page of the leading manager; `None` in the first seconds of its term.
    page: Option<PageView>,
    /// With it, admin ports show paths and users. `None` in an open cluster, which needs none.
    token: Option<String>,
}

/// Where the page is.
#[derive(Debug, Serialize)]
struct PageView {
    url: String,
    /// The machine, for an address that only it can reach.
    host: String,
}

/// A metadata server.
#[derive(Debug, Serialize)]
struct MetaView {
    node: NodeId,
    /// "foundationdb" or "embedded".
    store: &'static str,
    stands_by: bool,
    /// The clients that have leases with it.
    clients: u32,
}

impl MetaView {
    fn new(node: NodeId, state: &MetaState) -> Self {
        Self {
            node,
            store: if state.is_on_foundationdb {
                FOUNDATIONDB
            } else {
                "embedded"
            },
            stands_by: state.stands_by,
            clients: state.clients,
        }
    }

    fn text(&self) -> String {
        match (self.stands_by, self.clients) {
            (true, _) => format!("node {} stands by", self.node),
            (false, 1) => format!("node {} serves 1 mount", self.node),
            (false, count) => format!("node {} serves {count} mounts", self.node),
        }
    }
}

/// See `MetaView::store`.
const FOUNDATIONDB: &str = "foundationdb";

/// A backup.
#[derive(Debug, Serialize)]
struct LastBackupView {
    taken_ns: u64,
    age_seconds: u64,
}

/// The number of nodes of one kind.
#[derive(Debug, Serialize)]
struct KindCount {
    kind: NodeKind,
    alive: usize,
    /// These nodes have missed heartbeats but are not considered failed yet.
    late: usize,
    total: usize,
}

/// The space that users can use: raw bytes divided by the number of replicas.
#[derive(Debug, Serialize)]
struct Space {
    capacity_bytes: u64,
    used_bytes: u64,
    replicas: u32,
}

/// Runs the command.
pub(crate) async fn run(env: &Env, args: &StatusArgs) -> anyhow::Result<()> {
    let file = cluster::file(&args.cluster)?;
    let cluster = Cluster::open(env, &file)?;
    let managers = cluster.managers().await?;
    let routing = cluster.routing().await?;
    let list = policy::listed(&cluster).await?;
    let space = cluster.ask::<GetSpace>(&()).await?;
    let backup = cluster.ask_meta::<LastBackup>(&routing, &(), BACKUP_LIMIT);
    let backup = backup.await;
    let sets = cluster.ask_meta::<ListDataSets>(&routing, &(), BACKUP_LIMIT);
    let uploads = cluster.ask_meta::<ListUploads>(&routing, &(), BACKUP_LIMIT);
    let (sets, uploads) = tokio::join!(sets, uploads);
    let (sets, uploads) = (sets.unwrap_or_default(), uploads.unwrap_or_default());
    let mut overview = cluster.ask::<GetOverview>(&()).await?;
    let last_backup = backup
        .clone()
        .ok()
        .flatten()
        .map(|taken_ns| LastBackupView {
            taken_ns,
            age_seconds: env.wall().0.saturating_sub(taken_ns) / 1_000_000_000,
        });
    // The managers may know why no metadata server answers.
    let causes = [Kind::MetaStoreFailed, Kind::MetaThrottled].map(Kind::id);
    let is_explained = overview
        .checks
        .iter()
        .any(|check| causes.contains(&&*check.id));
    let failure = backup.as_ref().err().filter(|_| !is_explained);
    overview
        .checks
        .extend(check_namespace(failure, last_backup.as_ref()));
    overview
        .checks
        .extend(check_buckets(&sets, &uploads, env.wall().0 / 1_000_000_000));
    let jobs = std::mem::take(&mut overview.jobs);
    let mut details = cluster.details().await;
    let leader = managers.leader.and_then(|leader| details.remove(&leader));
    let key = cluster::load(&file)?
        .key
        .0
        .filter(|_| !policy::is_open(&list));
    let report = Report {
        last_backup,
        token: key.map(|key| key.token()).transpose()?,
        page: leader.map(|it| PageView {
            url: format!("http://{}/", it.admin_address),
            host: it.name,
        }),
        ..build_report(&managers, &routing, &space, &list, overview)
    };
    if args.json {
        out::json(&report)?;
    } else {
        print(&report);
        print_rest(&report, &sets, &jobs, backup.is_ok());
    }
    if report.healthy {
        Ok(())
    } else {
        Err(SaidElsewhere(FAILED).into())
    }
}

fn check(kind: Kind, subject: &str, text: String, remedy: &str) -> Check {
    let [id, subject, remedy] = [kind.id(), subject, remedy].map(str::to_owned);
    let severity = kind.severity();
    Check {
        id,
        severity,
        subject,
        text,
        remedy,
    }
}

/// Checks the data sets and uploads. The managers do not know them.
fn check_buckets(sets: &[(DataSet, DataSetUse)], uploads: &[Upload], now_s: u64) -> Vec<Check> {
    let mut checks = Vec::new();
    for (set, _) in sets {
        let subject = format!("data set {}", set.path);
        let failing = |problem| {
            check(
                Kind::DatasetFailing,
                &subject,
                format!("{subject}: {problem}"),
                "penstock admin dataset show PATH",
            )
        };
        checks.extend(set.problem(now_s).map(failing));
    }
    for upload in uploads {
        let subject = format!("upload of {}", upload.path);
        let last = match &upload.complete {
            Some((key, at_s)) => format!(
                "the last complete checkpoint in the bucket is {}, which is {} old",
                key.escape_debug(),
                out::duration(now_s.saturating_sub(*at_s))
            ),
            None => "no complete checkpoint is known in the bucket".to_owned(),
        };
        let problem = upload
            .problems
            .first()
            .map(|(key, reason)| format!("{}: {reason}", key.escape_debug()));
        if let Some(problem) = upload.failure.clone().or(problem) {
            checks.push(check(
                Kind::UploadFailing,
                &subject,
                format!("{subject}: {problem}; {last}"),
                "penstock admin dataset list --uploads",
            ));
        } else if upload.is_behind(now_s) {
            let text =
                format!("{subject}: programs write faster than their files are uploaded; {last}");
            checks.push(check(
                Kind::UploadBehind,
                &subject,
                text,
                "save less often, or give the movers a faster line",
            ));
        }
        checks.extend(upload.in_use.first().map(|(key, reason)| {
            check(
                Kind::UploadInUse,
                &subject,
                format!("{subject}: {}: {reason}", key.escape_debug()),
                "penstock admin dataset list --uploads",
            )
        }));
    }
    checks
}

/// Checks the other things that the metadata servers store.
fn check_namespace(failure: Option<&Status>, last_backup: Option<&LastBackupView>) -> Vec<Check> {
    let mut checks = Vec::new();
    if let Some(last) = last_backup.filter(|last| last.age_seconds > BACKUP_AGE_MAX) {
        let text = format!(
            "the last backup of the namespace is {} old",
            out::duration(last.age_seconds)
        );
        checks.push(check(
            Kind::BackupOld,
            "backup",
            text,
            "penstock admin backup create --help",
        ));
    }
    if let Some(status) = failure {
        let text = format!("no metadata server answers: {}", status.message);
        let remedy = "if one runs, its /healthz and its log say why; otherwise start one";
        checks.push(check(Kind::MetaUnreachable, "meta", text, remedy));
    }
    checks
}

/// Combines the data of the managers.
fn build_report(
    managers: &ManagersReply,
    routing: &RoutingInfo,
    space: &SpaceReply,
    list: &PrincipalList,
    overview: Overview,
) -> Report {
    let Overview {
        mut checks,
        chains,
        meta,
        transfers,
        ..
    } = overview;
    checks.sort_by_key(|check| check.severity);
    let problems = checks
        .iter()
        .filter(|check| check.severity != Severity::Note);
    let problems: Vec<String> = problems.map(|check| check.text.clone()).collect();
    let count = |kind| {
        let nodes = routing.nodes.values().filter(move |node| node.kind == kind);
        let alive = nodes
            .clone()
            .filter(|node| node.status == NodeStatus::Alive);
        let is_late = |node: &Node| space.late.iter().any(|late| late.node == node.id);
        let late = alive.clone().filter(|node| is_late(node)).count();
        KindCount {
            kind,
            alive: alive.count() - late,
            late,
            total: nodes.count(),
        }
    };
    let replicas = space.replicas.max(1);
    let has_rdma = |node: &&Node| node.tags.iter().any(|tag| tag == TAG_RDMA);
    Report {
        rdma_nodes: match list.policy.encryption {
            Encryption::Names => routing.nodes.values().filter(has_rdma).count(),
            Encryption::All => 0,
        },
        encryption: (!policy::is_open(list)).then_some(list.policy.encryption),
        healthy: problems.is_empty(),
        transfers,
        problems,
        checks,
        leader: managers.leader,
        managers: managers.members.len(),
        nodes: NodeKind::ALL
            .map(count)
            .into_iter()
            // Most clusters have no movers.
            .filter(|count| count.kind != NodeKind::Mover || count.total > 0)
            .collect(),
        metadata_servers: meta
            .iter()
            .map(|(node, state)| MetaView::new(*node, state))
            .collect(),
        chains,
        space: Space {
            capacity_bytes: space.capacity_bytes / u64::from(replicas),
            used_bytes: space.used_bytes / u64::from(replicas),
            replicas,
        },
        last_backup: None,
        page: None,
        token: None,
    }
}

fn print(report: &Report) {
    out::say(if report.healthy {
        "healthy"
    } else {
        "NOT HEALTHY"
    });
    for check in &report.checks {
        out::say(&format!("{:<9} {}", check.severity.word(), check.text));
        out::say(&format!("          {}", check.remedy));
    }
    out::say("");
    let leader = report
        .leader
        .map_or_else(|| "none".to_owned(), |leader| leader.to_string());
    out::say(&format!(
        "managers  {}, leader is node {leader}",
        report.managers
    ));
    let nodes: Vec<String> = report
        .nodes
        .iter()
        .map(|count| {
            let late = match count.late {
                0 => String::new(),
                late => format!(" and {late} late"),
            };
            let kind = word(&count.kind);
            format!("{kind} {}/{} alive{late}", count.alive, count.total)
        })
        .collect();
    out::say(&format!("nodes     {}", nodes.join(", ")));
    if report.metadata_servers.len() > 1 {
        let servers: Vec<String> = report.metadata_servers.iter().map(MetaView::text).collect();
        out::say(&format!("metadata  {}", servers.join(", ")));
    }
    out::say(&match report.rdma_nodes {
        0 => "network   TCP".to_owned(),
        count => format!("network   RDMA with {count} storage nodes, TCP with others"),
    });
    out::say(&match report.encryption {
        Some(what) => format!("access    only listed keys; {}", policy::describe(what)),
        None => {
            "access    OPEN: everyone who reaches a server can read, change and remove everything"
                .to_owned()
        }
    });
    if let Some(PageView { url, host }) = &report.page {
        out::say(&format!("page      {url} on {host}"));
    }
    if let Some(token) = &report.token {
        out::say(&format!("token     {token}"));
    }
    let chains = &report.chains;
    out::say(&format!(
        "chains    {}: {} complete, {} degraded, {} unavailable",
        chains.total, chains.complete, chains.degraded, chains.unavailable
    ));
    let space = &report.space;
    out::say(&format!(
        "space     {} of {} used ({} replicas of each chunk)",
        out::bytes(space.used_bytes),
        out::bytes(space.capacity_bytes),
        space.replicas
    ));
}

/// Prints the data sets, the jobs and the backup. `has_answered` is about a metadata server.
fn print_rest(
    report: &Report,
    sets: &[(DataSet, DataSetUse)],
    jobs: &[types::job::JobProgress],
    has_answered: bool,
) {
    if !sets.is_empty() {
        let cached = sets.iter().fold(0_u64, |sum, (_, used)| {
            sum.saturating_add(used.stored_bytes)
        });
        out::say(&format!(
            "data sets {}, with {} cached in the free space",
            sets.len(),
            out::bytes(cached)
        ));
    }
    for progress in jobs.iter().filter(|it| it.job.state.is_active()) {
        let (job, line) = (progress.job, common::text::job_progress(progress));
        out::say(&format!("job {:<5} {}: {line}", job.id, job.goal));
    }
    for (label, transfer) in &report.transfers {
        out::say(&format!(
            "send      {label} {}",
            common::text::transfer(transfer)
        ));
    }
    out::say(&match (&report.last_backup, has_answered) {
        (Some(last), _) => format!(
            "backup    {} old (names and attributes only)",
            out::duration(last.age_seconds)
        ),
        (None, _)
            if report
                .metadata_servers
                .iter()
                .any(|it| it.store == FOUNDATIONDB) =>
        {
            "backup    by FoundationDB; see `fdbbackup status`".to_owned()
        }
        (None, true) => "backup    none; see `penstock admin backup create --help`".to_owned(),
        (None, false) => "backup    unknown".to_owned(),
    });
}
