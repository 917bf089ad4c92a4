//! Counts what the programs of this client ask for, and tells the managers who causes the most
//! (protocol OP31).
//!
//! Counting only adds to two tables. Everything that needs `/proc` or a server happens in the
//! background.

use std::{collections::BTreeMap, fs, path::PathBuf, sync::Arc, time::Duration};

use common::{
    env::{Env, Instant},
    shutdown::ShutdownSignal,
    sync::{Mutex, SHARDS, Sharded},
};
use discovery::{MgmtdClient, RoutingCache};
use futures::future::join_all;
use rustc_hash::FxHashMap;
use tokio::sync::Notify;
use types::{
    id::{ClientId, InodeId},
    node::NodeKind,
    release::RELEASE,
    rpc::{
        meta::{GetQuota, InodeRequest},
        mgmtd::ReportUsage,
    },
    usage::{ClientReport, Load, SOURCES_MAX, Source, Watched, largest},
    user::Identity,
};

use crate::meta::MetaClient;

/// The most inodes that one shard tells apart between two reports.
const COUNTED_MAX: usize = 2048;
/// The most threads that one shard tells apart between two reports.
const THREADS_MAX: usize = 4096 / SHARDS;
/// New threads are looked up at most this often. Those that have ended by then stay unknown.
const LOOK_UP_PAUSE: Duration = Duration::from_millis(100);
/// The quotas of so many of the busiest inodes are asked for. As many others are a sample of the
/// rest.
const INODES_ASKED: usize = 8;
/// The time limit of each request.
const LIMIT: Duration = Duration::from_secs(1);
/// The name for the kernel's own requests, and for programs that have ended.
const UNKNOWN: &str = "(unknown)";

/// Who asks for something.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Asker {
    /// The id of the user.
    pub user: u32,
    /// The id of the thread or process; 0 if it is not known.
    pub thread: u32,
}

impl Asker {
    /// This process.
    pub fn own() -> Self {
        Self {
            user: rustix::process::geteuid().as_raw(),
            thread: std::process::id(),
        }
    }
}

/// The process of a thread, and its control group.
type Program = [Source; 2];

/// The load that each program of this client has caused, sharded by the thread that has asked.
/// Clones share the counts.
#[derive(Clone, Debug, Default)]
pub struct Usage(Arc<(Sharded<Mutex<Counts>>, Notify)>);

#[derive(Debug, Default)]
struct Counts {
    by_asker: FxHashMap<Asker, Load>,
    /// What does not fit counts for inode 0.
    by_inode: FxHashMap<InodeId, Load>,
    /// `None` until the thread was looked up.
    programs: BTreeMap<u32, Option<Program>>,
}

impl Usage {
    /// Counts operations on an inode.
    pub fn count(&self, mut asker: Asker, inode: InodeId, load: Load) {
        let (counts, news) = &*self.0;
        let counts = &mut *counts.of(asker.thread.into()).lock();
        let is_full = counts.by_inode.len() >= COUNTED_MAX && !counts.by_inode.contains_key(&inode);
        counts
            .by_inode
            .entry(if is_full { InodeId(0) } else { inode })
            .or_default()
            .add(load);
        if let Some(sum) = counts.by_asker.get_mut(&asker) {
            return sum.add(load);
        }
        if counts.by_asker.len() >= THREADS_MAX {
            asker.thread = 0;
        }
        counts.by_asker.entry(asker).or_default().add(load);
        if asker.thread != 0 {
            counts.programs.entry(asker.thread).or_insert_with(|| {
                news.notify_one();
                None
            });
        }
    }

    /// Looks up new threads soon, because they may end before the next report.
    async fn look_up_threads(self, env: Env, mut shutdown: ShutdownSignal) {
        let (counts, news) = &*self.0;
        let looking = async {
            loop {
                news.notified().await;
                let mut new = Vec::new();
                for shard in counts.all() {
                    let programs = &shard.lock().programs;
                    new.extend(programs.iter().filter(|it| it.1.is_none()).map(|it| *it.0));
                }
                let found = env.blocking(move || {
                    Vec::from_iter(new.into_iter().map(|it| (it, program_of(it))))
                });
                for (thread, program) in found.await {
                    let mut shard = counts.of(thread.into()).lock();
                    shard.programs.insert(thread, Some(program));
                }
                env.sleep(LOOK_UP_PAUSE).await;
            }
        };
        tokio::select! {
            () = looking => {}
            () = shutdown.wait() => {}
        }
    }

    /// Returns the sum since the last call, its largest sources except quotas, and its parts by
    /// inode.
    fn take(&self) -> (Load, Vec<(Source, Load)>, BTreeMap<InodeId, Load>) {
        let (mut by_asker, mut by_inode) = (Vec::new(), BTreeMap::<_, Load>::new());
        let mut programs = BTreeMap::new();
        for shard in self.0.0.all() {
            let counts = std::mem::take(&mut *shard.lock());
            by_asker.extend(counts.by_asker);
            programs.extend(counts.programs);
            let add = |(inode, load)| by_inode.entry(inode).or_default().add(load);
            counts.by_inode.into_iter().for_each(add);
        }
        by_asker.sort_unstable_by_key(|(asker, _)| *asker);
        let (mut total, mut sources) = (Load::default(), Vec::new());
        by_asker.iter().for_each(|(_, load)| total.add(*load));
        let unknown = program_of(0);
        for kind in 0..3 {
            let loads = by_asker.iter().map(|(asker, load)| {
                let program = programs
                    .get(&asker.thread)
                    .and_then(Option::as_ref)
                    .unwrap_or(&unknown);
                (
                    program
                        .get(kind)
                        .cloned()
                        .unwrap_or(Source::User(asker.user)),
                    *load,
                )
            });
            sources.extend(largest(loads, SOURCES_MAX));
        }
        (total, sources, by_inode)
    }
}

/// Reads the files of a thread that need no lock of its memory, which a program can hold while it
/// waits for this mount. Blocks.
fn program_of(thread: u32) -> Program {
    let read = |id: u32, name| {
        (id != 0)
            .then(|| fs::read(format!("/proc/{id}/{name}")).ok())
            .flatten()
    };
    let text = |id, name| read(id, name).map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
    let status = text(thread, "status").unwrap_or_default();
    let process = status
        .lines()
        .find_map(|line| line.strip_prefix("Tgid:")?.trim().parse().ok())
        .unwrap_or(0);
    let name = text(process, "comm").map_or(UNKNOWN.to_owned(), |name| name.trim_end().to_owned());
    let groups = text(thread, "cgroup").unwrap_or_default();
    [
        Source::Program(name, process),
        Source::ControlGroup(control_group(&groups).to_owned()),
    ]
}

/// The most specific path in proc_pid_cgroup(5). With version 1 of control groups, each controller
/// has a line.
fn control_group(text: &str) -> &str {
    let paths = text.lines().filter_map(|line| line.splitn(3, ':').nth(2));
    paths.max_by_key(|path| path.len()).unwrap_or(UNKNOWN)
}

/// Sends the reports of a client, and keeps the managers in its cluster file current.
pub(crate) struct Reporter {
    env: Env,
    usage: Usage,
    mgmtd: MgmtdClient,
    meta: MetaClient,
    routing: RoutingCache,
    mount_point: String,
    cluster_file: Option<PathBuf>,
    /// The managers that the file was last compared with.
    group: Vec<String>,
    last: Instant,
    watched: Watched,
}

impl Reporter {
    /// Also starts to look up the threads of programs.
    pub(crate) fn start(
        env: &Env,
        usage: &Usage,
        mgmtd: &MgmtdClient,
        meta: &MetaClient,
        routing: &RoutingCache,
        shutdown: ShutdownSignal,
    ) -> Self {
        drop(env.spawn(
            "programs",
            usage.clone().look_up_threads(env.clone(), shutdown),
        ));
        Self {
            env: env.clone(),
            usage: usage.clone(),
            mgmtd: mgmtd.clone(),
            meta: meta.clone(),
            routing: routing.clone(),
            mount_point: String::new(),
            cluster_file: None,
            group: Vec::new(),
            last: env.now(),
            watched: Watched::No,
        }
    }

    /// Makes this the reporter of a mount, which has a mount point and may have a cluster file.
    pub(crate) fn of(self, mount_point: String, cluster_file: Option<PathBuf>) -> Self {
        Self {
            mount_point,
            cluster_file,
            ..self
        }
    }

    /// Returns whether the next report should follow soon.
    pub(crate) async fn report(&mut self, client: ClientId) -> bool {
        self.follow_group();
        let (now, (total, mut sources, by_inode)) = (self.env.now(), self.usage.take());
        let elapsed = now.saturating_duration_since(std::mem::replace(&mut self.last, now));
        if self.watched == Watched::WithQuotas {
            sources.extend(self.by_quota(by_inode).await);
        }
        let rate = |load: Load| {
            load.scaled(
                1000,
                u64::try_from(elapsed.as_millis())
                    .unwrap_or(u64::MAX)
                    .max(1000),
            )
        };
        let report = ClientReport {
            host: common::text::host_name(),
            mount_point: self.mount_point.clone(),
            release: RELEASE.to_owned(),
            load: rate(total),
            sources: sources
                .into_iter()
                .map(|(source, load)| (source, rate(load)))
                .collect(),
        };
        let sent = self
            .mgmtd
            .call::<ReportUsage>(&(client, report), self.env.now() + LIMIT)
            .await;
        self.watched = sent
            .inspect_err(|status| tracing::debug!(%status, "cannot report the load"))
            .unwrap_or_default();
        self.watched != Watched::No
    }

    async fn by_quota(&self, by_inode: BTreeMap<InodeId, Load>) -> Vec<(Source, Load)> {
        let (own, deadline) = (Identity::of_client(), self.env.now() + LIMIT);
        let asked = sample(by_inode).into_iter().map(async |(inode, load)| {
            let quota = self
                .meta
                .call_until::<GetQuota>(&own, &InodeRequest { inode }, deadline)
                .await;
            Some((Source::Quota(quota.ok()??.id.top), load))
        });
        largest(join_all(asked).await.into_iter().flatten(), SOURCES_MAX)
    }

    fn follow_group(&mut self) {
        let map = self.routing.current();
        let managers = map
            .nodes
            .values()
            .filter(|node| node.kind == NodeKind::Mgmtd);
        let group: Vec<String> = managers
            .filter_map(|node| node.addresses.first().cloned())
            .collect();
        if let Some(file) = self.cluster_file.clone().filter(|_| group != self.group) {
            self.group.clone_from(&group);
            // The file may lie on a file system that hangs, and the session must not wait for that.
            let env = self.env.clone();
            self.env.spawn_detached("cluster-file", async move {
                env.blocking(move || discovery::follow_group(&file, &group))
                    .await;
            });
        }
    }
}

/// The busiest inodes with their loads, and some others, among which the rest of the load is
/// divided.
fn sample(mut by_inode: BTreeMap<InodeId, Load>) -> Vec<(InodeId, Load)> {
    let mut rest = by_inode.remove(&InodeId(0)).unwrap_or_default();
    let mut busiest = largest(by_inode, usize::MAX);
    let others = busiest.split_off(busiest.len().min(INODES_ASKED));
    others.iter().for_each(|(_, load)| rest.add(*load));
    let chosen = others
        .iter()
        .step_by(others.len().div_ceil(INODES_ASKED).max(1));
    let share = rest.scaled(1, chosen.len() as u64);
    busiest.extend(chosen.map(|(inode, _)| (*inode, share)));
    busiest
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_tables_are_bounded_and_lose_no_load() {
        let usage = Usage::default();
        let count = 2 * (COUNTED_MAX * SHARDS) as u32;
        for number in 1..=count {
            usage.count(
                Asker {
                    user: 7,
                    thread: number,
                },
                InodeId(number.into()),
                Load::read(8),
            );
        }
        let askers = |shard: &Mutex<Counts>| shard.lock().by_asker.len();
        assert_eq!(usage.0.0.all().map(askers).max(), Some(THREADS_MAX + 1));
        let (total, sources, by_inode) = usage.take();
        assert_eq!(
            (total.read_bytes, by_inode.len()),
            (8 * u64::from(count), COUNTED_MAX * SHARDS + 1)
        );
        assert!(sources.contains(&(Source::User(7), total)));
        let sampled = sample(by_inode);
        let sum: u64 = sampled.iter().map(|(_, load)| load.read_bytes).sum();
        assert_eq!((sampled.len(), sum), (2 * INODES_ASKED, total.read_bytes));
    }

    #[test]
    fn the_control_group_of_a_job_is_found_in_both_versions() {
        assert_eq!(control_group("0::/kubepods/pod1:a\n"), "/kubepods/pod1:a");
        assert_eq!(
            control_group("3:memory:/slurm/uid_5/job_9\n2:pids:/\n0::/init.scope\n"),
            "/slurm/uid_5/job_9"
        );
    }
}
