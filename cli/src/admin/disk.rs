//! `penstock admin disk init` prepares an empty directory as a disk of a storage node.
//! `penstock admin disk check` checks the disk of a stopped storage node, and repairs it.

use std::{
    io::{IsTerminal as _, Write as _},
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use anyhow::{Context as _, bail};
use clap::{Args as ClapArgs, Subcommand};
use common::{env::Env, shutdown};
use serde::Serialize;
use storage::disk_check::{CheckError, CheckProgress, DiskProblem, DiskReport, Repair, check_disk};
use types::{
    id::DiskIndex,
    job::{Goal, Scope},
};

use super::{job, node};
use crate::{admin::job::FollowArgs, cluster::Cluster, error::Usage, out};

/// The interval at which progress is shown.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Debug, Subcommand)]
pub(crate) enum DiskVerb {
    /// List the disks of the storage nodes that are alive.
    List,
    /// Move all replicas off a disk, and give it no new ones.
    Drain(DiskDrainArgs),
    /// Let a drained disk get replicas again.
    Undrain {
        /// The node and its disk.
        #[arg(value_name = "NODE/DISK")]
        disk: types::job::Scope,
    },
    /// Prepare an empty directory as a disk for a storage node.
    Init(DiskInitArgs),
    /// Check the disk of a stopped storage node. Can also repair it.
    Check(DiskCheckArgs),
}

#[derive(Debug, Clone, ClapArgs)]
#[command(after_help = "\
A storage node uses only directories that were prepared as disks. This prevents it from writing into
an empty mount point when a file system is not mounted. At its very first start, a node prepares all
of its `disks` itself. Later disks need this command.

Run it on the machine of the storage node, which may be running. DIR must be listed in the node's
`disks`, and must be empty or missing. A node that runs takes the disk within seconds.

Examples:
  penstock admin disk init /mnt/nvme4/penstock               add a disk
  penstock admin disk init /mnt/nvme2/penstock --replace 2   replace disk 2, which is lost

With --replace, the new disk gets the number of the lost disk, and its chunks are restored from the
other replicas. If these were copied elsewhere meanwhile, a rebalance fills it instead.
`penstock status` lists missing disks.")]
pub(crate) struct DiskInitArgs {
    /// The directory. It is created if it is missing.
    pub(crate) dir: PathBuf,
    /// The number of the lost disk of the same node that this disk replaces.
    #[arg(long, value_name = "N")]
    pub(crate) replace: Option<u8>,
}

#[derive(Debug, Clone, ClapArgs)]
#[command(after_help = "\
WARNING: --drop-damaged deletes damaged chunks from this disk. If other replicas serve, the node
gets them back when it starts. If this disk has the last replica, the chunks are LOST, and reads
of them fail or return zeros. Check `penstock admin chain list` first, and make a copy of DIR.

Stop the storage node first. DIR is the directory of one disk, not that of the node. It contains
`groups`, `log` and `meta`, for example DATA/disk-0 (for `dev up`: DIR/storage-1/data/disk-0).

Without --repair, nothing in DIR changes. The check reads all records, the log, and every block of
every chunk, so it takes as long as reading the whole disk. It opens a copy of the record database
below $TMPDIR, which needs about 100 MiB. Ctrl-C stops the check.

Examples:
  penstock admin disk check /data/disk-0                          only check
  penstock admin disk check /data/disk-0 --json                   print JSON for programs
  penstock admin disk check /data/disk-0 --repair                 complete interrupted work
  penstock admin disk check /data/disk-0 --repair --drop-damaged  also drop damaged chunks

Exit codes: 0 no problems, or all were repaired; 1 problems remain, or the check failed; 2 wrong
usage.")]
pub(crate) struct DiskCheckArgs {
    /// The directory of the disk.
    pub(crate) dir: PathBuf,
    /// Repair what can be repaired without losing data: replay the log and remove unreferenced
    /// files.
    #[arg(long)]
    pub(crate) repair: bool,
    /// DATA LOSS: also drop chunks that cannot be read. They are lost permanently if no other
    /// replica has them.
    #[arg(long, requires = "repair")]
    pub(crate) drop_damaged: bool,
}

#[derive(Debug, Clone, Copy, ClapArgs)]
#[command(after_help = "\
The replicas move to other nodes, because a node has at most one replica of a chain. Only those of a
broken disk can be made on another disk of the same node.

Example:
  penstock admin disk drain 3/0")]
pub(crate) struct DiskDrainArgs {
    /// The node and its disk; see `penstock admin disk list`.
    #[arg(value_name = "NODE/DISK")]
    pub(crate) disk: Scope,
    #[command(flatten)]
    pub(crate) follow: FollowArgs,
}

/// The result of a check. The JSON form is a stable interface.
#[derive(Debug, Serialize)]
struct Answer<'a> {
    dir: &'a Path,
    sound: bool,
    #[serde(flatten)]
    report: &'a DiskReport,
}

/// The disk that was prepared. The JSON form is a stable interface.
#[derive(Debug, Serialize)]
struct Initialized<'a> {
    dir: &'a Path,
    replaces: Option<u8>,
}

/// Runs one verb.
pub(super) async fn run(
    env: &Env,
    cluster: impl FnOnce() -> anyhow::Result<Cluster>,
    verb: &DiskVerb,
    json: bool,
) -> anyhow::Result<()> {
    match verb {
        DiskVerb::List => node::list_disks(&cluster()?, json).await,
        DiskVerb::Drain(args) => {
            job::start(&cluster()?, Goal::Drain(args.disk), args.follow, json).await
        }
        DiskVerb::Undrain { disk } => node::undrain(&cluster()?, *disk, json).await,
        DiskVerb::Init(args) => init(env, args, json).await,
        DiskVerb::Check(args) => check(env, args, json).await,
    }
}

/// Prepares a disk.
async fn init(env: &Env, args: &DiskInitArgs, json: bool) -> anyhow::Result<()> {
    let (dir, replaces) = (args.dir.clone(), args.replace.map(DiskIndex));
    env.blocking(move || storage::init_disk(&dir, replaces))
        .await
        .context("prepare a disk")?;
    if json {
        return out::json(&Initialized {
            dir: &args.dir,
            replaces: args.replace,
        });
    }
    let dir = args.dir.display();
    let place = match args.replace {
        Some(lost) => format!(" that replaces disk {lost}"),
        None => String::new(),
    };
    out::say(&format!(
        "{dir} is a new disk{place}; the storage node takes it within seconds if {dir} is listed in its `disks`"
    ));
    Ok(())
}

/// Checks a disk, and repairs it if requested.
async fn check(env: &Env, args: &DiskCheckArgs, json: bool) -> anyhow::Result<()> {
    let repair = match (args.repair, args.drop_damaged) {
        (false, _) => Repair::No,
        (true, false) => Repair::Safe,
        (true, true) => Repair::DropDamaged,
    };
    let progress = Arc::new(CheckProgress::default());
    let checked = {
        let work = check_disk(env, &args.dir, repair, &progress);
        let mut work = std::pin::pin!(work);
        tokio::select! {
            checked = &mut work => checked,
            result = watch(env, &progress) => {
                result?;
                // The check was stopped. It still removes its temporary copy and releases the lock.
                work.await
            }
        }
    };
    let report = match checked {
        Ok(report) => report,
        Err(CheckError::Directory(
            error @ (common::data_dir::DataDirError::Missing { .. }
            | common::data_dir::DataDirError::Version { .. }),
        )) => {
            let hint = "the directory of a disk contains `groups`, `log` and `meta`, for example DATA/disk-0";
            return Err(Usage(format!("{error}; {hint}")).into());
        }
        Err(error) => {
            return Err(error).with_context(|| format!("check the disk {}", args.dir.display()));
        }
    };
    if json {
        out::json(&Answer {
            dir: &args.dir,
            sound: report.is_sound(),
            report: &report,
        })?;
    } else {
        for line in lines(&report) {
            out::say(&line);
        }
    }
    if repair == Repair::DropDamaged && report.problems.iter().any(|it| it.repaired) {
        out::warn(
            "when the node runs again, `penstock admin check --repair` finds the files that have lost chunks",
        );
    }
    verdict(&args.dir, &report, repair)
}

/// Fails the command if problems remain.
fn verdict(dir: &Path, report: &DiskReport, repair: Repair) -> anyhow::Result<()> {
    let left = report.problems.iter().filter(|problem| !problem.repaired);
    let (is_only_horizon, left) = (left.clone().all(DiskProblem::is_of_horizon), left.count());
    if let Some(refusal) = &report.refusal {
        bail!("repair the disk {}: {refusal}", dir.display());
    }
    if left == 0 {
        return Ok(());
    }
    let advice = match repair {
        _ if is_only_horizon => {
            "only its list of removed files is damaged; start the node, which repairs that by itself"
        }
        Repair::No | Repair::Safe => {
            "if other replicas serve, `--repair --drop-damaged` drops the damaged chunks, and the node gets them back when it \
             starts; `penstock admin disk check --help` explains which data this can lose"
        }
        Repair::DropDamaged => {
            "start the node while the other replicas serve, and check again later"
        }
    };
    bail!("the disk {} has {left} problems: {advice}", dir.display())
}

/// The report as text for people.
fn lines(report: &DiskReport) -> Vec<String> {
    let mut lines = vec![
        format!(
            "chunks  {} of {} targets, {} with a pending version; {} read and verified",
            report.chunks,
            report.targets,
            report.pending,
            out::bytes(report.verified_bytes)
        ),
        format!(
            "slots   {} in use and {} free, in {} groups, {} of them unused",
            report.slots, report.free_slots, report.groups, report.unused_groups
        ),
        format!(
            "log     {} files, {} segments with {} entries to replay",
            report.log_files, report.log_segments, report.log_entries
        ),
    ];
    for problem in &report.problems {
        let state = if problem.repaired {
            "repaired"
        } else {
            "PROBLEM"
        };
        lines.push(format!("{state}: {}", problem.text));
    }
    let actions = report.actions.iter();
    lines.extend(actions.map(|action| format!("done: {action}")));
    if report.problems.is_empty() {
        lines.push("sound".to_owned());
    }
    lines
}

/// Shows the progress, and stops the check on Ctrl-C.
async fn watch(env: &Env, progress: &CheckProgress) -> anyhow::Result<()> {
    let terminated = shutdown::termination();
    let mut terminated = std::pin::pin!(terminated);
    let shown = std::io::stderr().is_terminal();
    loop {
        tokio::select! {
            ended = &mut terminated => {
                progress.stop();
                return ended.context("listen for Ctrl-C");
            }
            () = env.sleep(PROGRESS_INTERVAL) => {}
        }
        let (done, total) = progress.bytes();
        if shown && total > 0 {
            show(done.min(total), total);
        }
    }
}

fn show(done: u64, total: u64) {
    let percent = u128::from(done) * 100 / u128::from(total.max(1));
    let (done, total) = (out::bytes(done), out::bytes(total));
    let mut stderr = std::io::stderr().lock();
    // The progress is lost if standard error is closed, which does no harm.
    let _closed = write!(stderr, "\r{percent} % ({done} of {total})    \r")
        .and_then(|()| stderr.flush())
        .is_err();
}

#[cfg(test)]
mod tests {
    use storage::disk_check::ProblemKind;
    use types::{
        id::{InodeId, TargetId},
        version::ChunkVersion,
    };

    use super::*;

    fn damaged() -> DiskReport {
        let problem = DiskProblem {
            kind: ProblemKind::Checksum,
            target: Some(TargetId(11)),
            inode: Some(InodeId(7)),
            index: Some(3),
            version: Some(ChunkVersion(2)),
            pending: false,
            block: Some(5),
            text: "chunk 7.3".to_owned(),
            repaired: false,
        };
        DiskReport {
            chunks: 4,
            problems: vec![problem],
            ..DiskReport::default()
        }
    }

    #[test]
    fn the_json_form_is_stable() {
        let report = damaged();
        let answer = Answer {
            dir: Path::new("/d"),
            sound: report.is_sound(),
            report: &report,
        };
        assert_eq!(
            serde_json::to_string(&answer).unwrap(),
            "{\"dir\":\"/d\",\"sound\":false,\"targets\":0,\"chunks\":4,\"pending\":0,\"bytes\":0,\
             \"verified_bytes\":0,\"slots\":0,\"free_slots\":0,\"groups\":0,\"unused_groups\":0,\
             \"log_files\":0,\"log_segments\":0,\"log_entries\":0,\"problems\":[{\"kind\":\"checksum\",\
             \"target\":11,\"inode\":7,\"index\":3,\"version\":2,\"pending\":false,\"block\":5,\
             \"text\":\"chunk 7.3\",\"repaired\":false}],\"actions\":[],\"refusal\":null}"
        );
    }

    #[test]
    fn remaining_problems_fail_the_command() {
        let dir = Path::new("/d");
        let mut report = damaged();
        let error = verdict(dir, &report, Repair::No).unwrap_err().to_string();
        assert!(error.contains("1 problems") && error.contains("--drop-damaged"));
        report.refusal = Some("the log".to_owned());
        let refused = verdict(dir, &report, Repair::Safe).unwrap_err();
        assert!(refused.to_string().contains("the log"));
        report.refusal = None;
        let mut horizon = damaged();
        (horizon.problems[0].inode, horizon.problems[0].index) = (Some(InodeId(0)), Some(0));
        let error = verdict(dir, &horizon, Repair::No).unwrap_err().to_string();
        assert!(error.contains("start the node") && !error.contains("--drop-damaged"));
        report.problems[0].repaired = true;
        assert!(verdict(dir, &report, Repair::DropDamaged).is_ok());
        assert!(lines(&report).contains(&"repaired: chunk 7.3".to_owned()));
    }

    #[tokio::test]
    async fn a_directory_that_is_no_disk_is_wrong_usage() {
        let dir = tempfile::tempdir().unwrap();
        let args = DiskCheckArgs {
            dir: dir.path().to_owned(),
            repair: false,
            drop_damaged: false,
        };
        let error = check(&Env::real(), &args, false).await.unwrap_err();
        assert_eq!(crate::error::exit_code(&error), crate::error::WRONG_USAGE);
        assert!(error.to_string().contains("disk-0"), "{error}");
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
    }
}
