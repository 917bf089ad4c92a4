//! Runs the same random calls in two trees, and compares all results (protocol DG4).
//!
//! A mount that defers nothing goes first, and its results become the expected ones. The calls are
//! repeated afterwards, so that no wait for that mount gives the write-back log time to empty.

use std::{path::Path, time::Duration};

use files::errno;
use types::{
    limit::Amount,
    rpc::meta::{FilesetChange, RenameMode},
    status::StatusCode,
    user::Identity,
};

use super::{
    Cluster, PUBLIC, SECOND, Setup, Verdict, below, ensure,
    program::{Call, Content, InodeCall, NameCall, Program},
    random::Generator,
    run_in_cluster,
    trees::{self, LARGE_QUOTA},
};
use crate::run::Report;

/// Each round begins in a new directory, and ends with a comparison of the trees.
const ROUNDS: usize = 3;
const CALLS_PER_ROUND: usize = 100;
/// The first burst alone defers so many changes.
const DEFERRED_MIN: usize = 4;
/// After this time, a mount asks again for the units that were recalled (protocol DG2).
const AVOIDED: Duration = Duration::from_secs(61);
/// What is free in the quota in each round. The second credit covers one new file at a time. The
/// third quota gets full.
const FREE: [Amount; ROUNDS] = [
    LARGE_QUOTA,
    Amount {
        bytes: 1 << 28,
        files: 1040,
    },
    Amount {
        bytes: 1 << 28,
        files: 24,
    },
];
/// Directories with quotas of their own, and the content of their files.
const BORDERS: [&str; 2] = ["/one", "/other"];
const SMALL: Content = Content {
    length: 100,
    pattern: 0,
};

/// What happens besides the calls.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Variant {
    /// Only the trees are compared.
    Plain,
    /// Each tree has a quota, which is lowered until it is full.
    Quota,
    /// Each tree has a trash, and snapshots are taken.
    Snapshots,
    /// Two mounts that defer changes alternate in the second tree.
    TwoMounts,
}

#[derive(Debug)]
enum Step {
    /// The number is the id of the user.
    Call(u32, Call),
    /// The program closes its files, and goes on at the other mount.
    Move,
    ReadTree,
    Snapshot(String),
    ListTrash,
    /// Sets the quota so that this much is free.
    Limit(Amount),
    /// Gives a directory a large quota of its own.
    Border(&'static str),
}

/// The steps, each with the lines of its result.
type Script = Vec<(Step, Vec<String>)>;

/// Runs one seed.
pub fn run(seed: u64, setup: Setup, variant: Variant) -> Report {
    run_in_cluster(seed, setup, Duration::ZERO, async |cluster| {
        judge(cluster, variant).await
    })
}

async fn judge(cluster: &Cluster, variant: Variant) -> Verdict {
    let mut recorder = Recorder {
        twin: Twin::new(cluster, variant, "plain", 1).await?,
        generator: Generator::new(cluster.env()),
        script: Script::new(),
    };
    if variant == Variant::Quota {
        Box::pin(recorder.cross_borders()).await?;
    }
    for round in 0..ROUNDS {
        Box::pin(recorder.round(variant, round)).await?;
    }
    recorder.twin.program.close_all().await?;
    ensure(recorder.twin.program.deferred_count == 0, || {
        "changes count as deferred on a mount that defers none".to_owned()
    })?;
    let refusal = format!("errno {}", errno(StatusCode::QuotaExceeded));
    let was_full = recorder.script.iter().any(|it| it.1.contains(&refusal));
    ensure(was_full == (variant == Variant::Quota), || {
        format!("a quota was full: {was_full}")
    })?;

    let mut twin = Twin::new(cluster, variant, "deferred", 0).await?;
    for mount in &cluster.mounts {
        mount.files.defer_changes();
    }
    twin.may_move = true;
    for (step, expected) in &recorder.script {
        let found = Box::pin(twin.step(step)).await?;
        ensure(found == *expected, || {
            let (found, expected) = (only_in(&found, expected), only_in(expected, &found));
            format!("{step:?} gives {found:#?}, but without delegations {expected:#?}")
        })?;
    }
    twin.program.close_all().await?;
    let count = twin.program.deferred_count;
    ensure(count >= DEFERRED_MIN, || {
        format!("only {count} changes were deferred")
    })?;
    for mount in &cluster.mounts {
        mount.files.sync_all().await?;
    }
    Box::pin(trees::audit(cluster, twin.program.top)).await
}

fn only_in<'a>(lines: &'a [String], others: &[String]) -> Vec<&'a String> {
    lines.iter().filter(|it| !others.contains(it)).collect()
}

/// Draws the steps, and runs them in the first tree.
struct Recorder<'a> {
    twin: Twin<'a>,
    generator: Generator,
    script: Script,
}

impl Recorder<'_> {
    /// Links and renames a few files between two quotas and their parent. A link from one quota
    /// into the other one fails, so the mount must know where the names of a file are.
    async fn cross_borders(&mut self) -> Verdict {
        let env = self.twin.cluster.env().clone();
        let mut files = Vec::new();
        for name in BORDERS {
            let mkdir = Call::Name(name.to_owned(), NameCall::Mkdir(PUBLIC));
            self.record(Step::Call(0, mkdir)).await?;
            self.record(Step::Border(name)).await?;
        }
        self.record(Step::Limit(LARGE_QUOTA)).await?;
        for index in 0..CALLS_PER_ROUND {
            let directory = [BORDERS[0], BORDERS[0], BORDERS[1], ""][below(&env, 4)];
            let new = format!("{directory}/f{index}");
            let old = files.iter().rev().nth(below(&env, 3)).cloned();
            let call = match (old, below(&env, 16)) {
                (None, _) | (_, 0..3) => Call::Name(new.clone(), NameCall::Put(PUBLIC, SMALL)),
                (_, 3) => Call::Pause(2 * SECOND),
                (_, 4..7) => Call::Inode(directory.to_owned(), InodeCall::List),
                (Some(old), 7..10) => {
                    Call::Name(old, NameCall::Rename(new.clone(), RenameMode::NoReplace))
                }
                (Some(old), _) => Call::Name(new.clone(), NameCall::Link(old)),
            };
            let adds_name = matches!(call, Call::Name(..));
            self.record(Step::Call(0, call)).await?;
            let (_, result) = self.script.last().expect("it has a step");
            if adds_name && !result[0].starts_with("errno") {
                files.push(new);
            }
        }
        Ok(())
    }

    async fn round(&mut self, variant: Variant, round: usize) -> Verdict {
        let env = self.twin.cluster.env().clone();
        if variant == Variant::Quota {
            self.record(Step::Limit(FREE[round])).await?;
        } else if round > 0 && below(&env, 2) == 0 {
            self.record(Step::Call(0, Call::Pause(AVOIDED))).await?;
        }
        let uid = self.generator.next_user();
        for call in self.generator.burst(&format!("/r{round}")) {
            self.record(Step::Call(uid, call)).await?;
        }
        // It depends on timing when a removed file ceases to count, which shows in a full quota.
        let may_remove = variant != Variant::Quota || round + 1 < ROUNDS;
        let snapshot_at = below(&env, CALLS_PER_ROUND);
        for index in 0..CALLS_PER_ROUND {
            let (uid, call) = (self.generator.next_user(), self.generator.next_call());
            if may_remove || !is_removal(&call) {
                self.record(Step::Call(uid, call)).await?;
            }
            if variant == Variant::TwoMounts && below(&env, 16) == 0 {
                self.record(Step::Move).await?;
            } else if variant == Variant::Snapshots && index == snapshot_at {
                self.record(Step::Snapshot(format!("s{round}"))).await?;
            }
        }
        if variant == Variant::Snapshots {
            self.record(Step::ListTrash).await?;
        }
        self.record(Step::ReadTree).await
    }

    async fn record(&mut self, step: Step) -> Verdict {
        let result = match &step {
            // Pauses change no result, and only the write-back log needs them.
            Step::Call(_, Call::Pause(_)) => vec![String::new()],
            _ => Box::pin(self.twin.step(&step)).await?,
        };
        match &step {
            Step::Call(_, call) if !result[0].starts_with("errno") => self.generator.learn(call),
            Step::Move | Step::Limit(_) => self.generator.forget_descriptors(),
            _ => {}
        }
        self.script.push((step, result));
        Ok(())
    }
}

fn is_removal(call: &Call) -> bool {
    matches!(
        call,
        Call::Name(_, NameCall::Unlink | NameCall::Rmdir | NameCall::Rename(..))
    )
}

/// One of the two trees, with its program.
struct Twin<'a> {
    cluster: &'a Cluster,
    name: &'static str,
    program: Program,
    /// Otherwise the program stays at its mount.
    may_move: bool,
}

impl<'a> Twin<'a> {
    async fn new(
        cluster: &'a Cluster,
        variant: Variant,
        name: &'static str,
        mount_index: usize,
    ) -> Verdict<Self> {
        let top = cluster.make_top(name).await?;
        if variant == Variant::Snapshots {
            let change = FilesetChange {
                schedule: None,
                trash_seconds: Some(24 * 3600),
            };
            let (filesets, path) = (
                cluster.operator.filesets(Identity::root()),
                format!("/{name}"),
            );
            Box::pin(filesets.set(Path::new(&path), change)).await?;
        }
        Ok(Self {
            cluster,
            name,
            program: cluster.program(mount_index, top),
            may_move: false,
        })
    }

    /// Returns the lines of the result. Only a call may fail, and its result is its errno then.
    async fn step(&mut self, step: &Step) -> Verdict<Vec<String>> {
        let (cluster, top) = (self.cluster, self.program.top);
        let operator = &cluster.operator;
        if !matches!(step, Step::Call(..)) {
            let log = &cluster.world.context.log;
            log.add(format_args!("{}: {step:?}", self.name));
        }
        Ok(match step {
            Step::Call(uid, call) => {
                let result = self.program.call(*uid, call).await;
                vec![result.unwrap_or_else(|status| format!("errno {}", errno(status.code)))]
            }
            Step::Move => {
                self.program.close_all().await?;
                if self.may_move {
                    let other = usize::from(self.program.mount.number == cluster.mounts[0].number);
                    self.program.mount = cluster.mounts[other].clone();
                }
                Vec::new()
            }
            Step::ReadTree => {
                self.program.flush_all().await?;
                trees::lines(&trees::read(operator, top).await?)
            }
            Step::Snapshot(name) => {
                self.program.flush_all().await?;
                trees::lines(&trees::snapshot(operator, self.name, name).await?)
            }
            Step::ListTrash => {
                let (filesets, path) = (
                    operator.filesets(Identity::root()),
                    format!("/{}", self.name),
                );
                let mut paths = Vec::new();
                let listing = filesets.list_trash(Path::new(&path), |path, _| {
                    paths.push(path.display().to_string());
                });
                Box::pin(listing).await?;
                paths.sort();
                paths
            }
            Step::Border(path) => {
                let (directory, _) = self.program.find(&Identity::root(), path).await?;
                trees::set_quota(operator, directory, LARGE_QUOTA).await?;
                Vec::new()
            }
            Step::Limit(free) => {
                self.program.close_all().await?;
                // Removed files cease to count, and the mount returns its units and its credit.
                cluster.env().sleep(AVOIDED).await;
                let used = trees::counted(operator, top).await?.unwrap_or_default();
                trees::set_quota(operator, top, used.plus(*free)).await?;
                vec![format!("{} files", used.files)]
            }
        })
    }
}
