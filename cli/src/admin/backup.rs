//! `penstock admin backup`: creates, verifies and restores backups of the namespace.

mod directory;
pub(super) mod namespace;

use std::{
    io::{IsTerminal as _, Write as _},
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context as _, bail};
use clap::{Args as ClapArgs, Subcommand};
use common::{env::Env, shutdown};
use meta::{
    backup::{
        BackupError, Progress, create,
        inspect::{self, Inspected},
        restore,
    },
    offline::Job,
    on_chains::caches,
    remote::chunks::Chunks,
};
use serde::Serialize;
use types::{inode::FileKind, rpc::meta::Loss};

use crate::{
    cluster::{self, ClusterArgs},
    out,
};

/// The interval at which progress is shown.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);
/// How long interrupted work may take to clean up.
const CLEANUP_LIMIT: Duration = Duration::from_secs(10);
/// The maximum number of problems that are shown.
const PROBLEMS_SHOWN_MAX: usize = 10;

#[derive(Debug, Subcommand)]
pub(crate) enum BackupVerb {
    /// Back up all names, attributes and the cluster map to a new directory, while the cluster is
    /// running.
    #[command(after_help = "\
DIR must not exist. It appears only when the backup is complete and on stable storage; until then it
is named DIR.partial. An interrupted backup leaves no files. The backup does not contain the content
of files, which the replicas of each chain protect.

If the namespace is stored in FoundationDB, use fdbbackup,
or --from-fdb for a copy that no server uses.

Example:
  penstock admin backup create /backup/$(date +%F-%H%M)")]
    Create {
        /// The directory to create.
        dir: PathBuf,
        /// Read FoundationDB with the configuration in this directory of a stopped metadata server.
        #[arg(long, value_name = "SERVER")]
        from_fdb: Option<PathBuf>,
        /// Read the keys with this prefix, which must not change meanwhile [default: `fdb_prefix`]
        #[arg(long, requires = "from_fdb")]
        prefix: Option<String>,
    },
    /// Verify that a backup is complete and undamaged, and show its content and age.
    #[command(after_help = "\
Works without a cluster. Exit codes: 0 the backup is good; 1 it is incomplete or damaged, or the
namespace was already damaged when the backup was created.

Example:
  penstock admin backup verify /backup/2026-12-20-0300")]
    Verify {
        /// The directory of the backup.
        dir: PathBuf,
    },
    /// Create the directory of a metadata server from a backup.
    Restore(RestoreArgs),
    /// Continue with a restored namespace, on the chains or in FoundationDB.
    #[command(after_help = "\
Use this after `backup restore`, or when the chain of the namespace's log has lost data. All changes
that DATA lacks are lost. Stop all metadata servers and mounts, run this on the machine of DATA, and
start that server first. It writes its store to the chains, and the other servers load it from there.
The managers and storage nodes must run. If any server writes to the log after this command, nothing
is replaced, and you have to repeat it.

With `kv = \"fdb\"`, run it after each fdbrestore: it adapts the older namespace to the chunks. After
`backup restore`, it fills an empty prefix. It can be interrupted and repeated.

Example:
  penstock admin backup continue /var/lib/penstock/meta")]
    Continue {
        /// The directory of a stopped metadata server, or its `data` directory.
        data: PathBuf,
    },
}

#[derive(Debug, Clone, ClapArgs)]
#[command(after_help = "\
WARNING: all changes of names and attributes since the backup are LOST, and so are all newer files.

Use this to go back to a backup, or when the namespace is lost. Run it on the machine of the new metadata
server. All metadata servers and mounts must be stopped; managers and storage nodes must be running.

If DIR is missing or empty, it gets the data, a configuration, and a new key for the id of the lost
server. Its old key stops working. If DIR still has its config.toml, only its `data` must be missing.

If the namespace is on the chains or in FoundationDB,
run `penstock admin backup continue DIR` next. Then start
the server, and mount the file system again. \"Restoring\" in docs/operate/backups.md explains which
changes are lost.

Example:
  penstock admin backup restore /backup/2026-12-20-0300 --to /var/lib/penstock/meta")]
pub(crate) struct RestoreArgs {
    /// The directory of the backup.
    #[arg(value_name = "BACKUP")]
    pub(crate) dir: PathBuf,
    /// The directory of the server, as for `penstock meta --data DIR`.
    #[arg(long, value_name = "DIR")]
    pub(crate) to: PathBuf,
    /// The id of the lost server, if several metadata servers are away.
    #[arg(long, value_name = "ID")]
    pub(crate) node: Option<u32>,
    /// Make only the `data` directory, for a server with a configuration file of your own. DIR must
    /// be empty or missing.
    #[arg(long, conflicts_with = "node")]
    pub(crate) data_only: bool,
}

/// A backup. The JSON form is a stable interface.
#[derive(Debug, Serialize)]
struct Answer<'a> {
    dir: &'a Path,
    taken_ns: u64,
    age_seconds: u64,
    files: u64,
    directories: u64,
    others: u64,
    records: u64,
    bytes: u64,
    /// Whether a restore can distinguish holes from lost data.
    holes_known: bool,
    problems: u64,
}

/// A restore. The JSON form is a stable interface.
#[derive(Debug, Serialize)]
struct RestoreAnswer<'a> {
    #[serde(flatten)]
    backup: Answer<'a>,
    lacking: Vec<String>,
    possibly_outdated: Vec<String>,
    lost_in_history: Vec<String>,
    changed: u64,
    newer: u64,
}

/// Runs one verb.
pub(super) async fn run(
    env: &Env,
    args: &ClusterArgs,
    verb: &BackupVerb,
    json: bool,
) -> anyhow::Result<()> {
    match verb {
        BackupVerb::Create {
            dir,
            from_fdb: Some(server),
            prefix,
        } => {
            let mut config = namespace::config_of(server)?;
            config.fdb_prefix = prefix.clone().unwrap_or(config.fdb_prefix);
            namespace::run_job(config, Job::Backup(dir.clone()))?;
            show(
                env,
                dir,
                &inspect::inspect(dir, &Progress::default())?,
                json,
            )
        }

        BackupVerb::Create { dir, .. } => {
            let (client, end) = cluster::connect(env, &cluster::file(args)?).await?;
            let progress = Progress::default();
            let work = create::create(env, &client, &client.storage, dir, &progress);
            let made = with_progress(env, &progress, work).await;
            client.end_session().await;
            end.trigger();
            let made = made.with_context(|| format!("create the backup {}", dir.display()))?;
            show(env, dir, &made, json)
        }
        BackupVerb::Verify { dir } => {
            let progress = Progress::default();
            let (path, counts) = (dir.clone(), progress.clone());
            let work = env.blocking(move || inspect::inspect(&path, &counts));
            let found = with_progress(env, &progress, work).await?;
            show(env, dir, &found, json)?;
            match found.checked.problems.count {
                0 => Ok(()),
                count => bail!("the namespace in this backup has {count} problems"),
            }
        }
        BackupVerb::Continue { data } => {
            let said = continue_from(env, args, data).await?;
            if json {
                out::say(&serde_json::json!({ "data": data }).to_string())
            } else {
                out::say(&said)
            }
            Ok(())
        }
        BackupVerb::Restore(restore) => restore_backup(env, args, restore, json).await,
    }
}

/// Returns what happens next.
async fn continue_from(env: &Env, args: &ClusterArgs, dir: &Path) -> anyhow::Result<String> {
    if let Some(config) = on_foundationdb(dir) {
        namespace::run_job(config, Job::Continue)?;
        return Ok(
            "the namespace in FoundationDB fits the chunks now; start the metadata servers"
                .to_owned(),
        );
    }
    choose_store(
        env,
        args,
        &crate::join::setting(dir, "data").unwrap_or_else(|| dir.to_owned()),
    )
    .await?;
    Ok(format!(
        "at its next start, the metadata server of {} replaces the namespace on the chains, unless another one runs until then",
        dir.display()
    ))
}

fn on_foundationdb(dir: &Path) -> Option<meta::MetaConfig> {
    namespace::config_of(dir)
        .ok()
        .filter(|it| it.kv == meta::config::KvKind::Fdb)
}

/// Notes where the log ends now, so that the store never replaces later changes.
async fn choose_store(env: &Env, cluster: &ClusterArgs, data: &Path) -> anyhow::Result<()> {
    let (client, end) = cluster::connect(env, &cluster::file(cluster)?).await?;
    let found = match &client.routing.current().stored {
        Some(stored) => Some(caches::EndOfLog::find(&client.storage, stored).await),
        None => None,
    };
    client.end_session().await;
    end.trigger();
    let found = found.context("the namespace of this cluster is not on the chains, so there is nothing to replace; just start the server")?;
    let log = found.context("find the end of the log on the chains")?;
    Ok(caches::choose(data, &log)?)
}

async fn restore_backup(
    env: &Env,
    cluster: &ClusterArgs,
    args: &RestoreArgs,
    json: bool,
) -> anyhow::Result<()> {
    let managers = cluster::Cluster::open(env, &cluster::file(cluster)?)?;
    let plan = directory::Plan::new(&managers, args).await?;
    let (client, end) = managers.connect().await?;
    let progress = Progress::default();
    let map = client.routing.current();
    let chains = (&client.storage as &dyn Chunks, &*map);
    let work = restore::restore(env, chains.0, chains.1, &args.dir, &plan.data, &progress);
    let restored = with_progress(env, &progress, work).await;
    client.end_session().await;
    end.trigger();
    let restored = restored.with_context(|| format!("restore to {}", args.to.display()))?;
    plan.finish(env, &managers, &args.to).await?;
    if json {
        return out::json(&RestoreAnswer {
            backup: answer(env, &args.dir, &restored.backup),
            lacking: texts(&restored.lacking, Loss::Lost).collect(),
            possibly_outdated: texts(&restored.lacking, Loss::PossiblyOutdated).collect(),
            lost_in_history: texts(&restored.lacking, Loss::LostInHistory).collect(),
            changed: restored.changed,
            newer: restored.newer,
        });
    }
    show(env, &args.dir, &restored.backup, json)?;
    out::say(&format!(
        "{} files were written or truncated after the backup and have their current length; the chains contain {} files that are \
         newer than the backup, and keep their chunks",
        restored.changed, restored.newer
    ));
    let lacking = texts(&restored.lacking, Loss::Lost).count();
    for state in [Loss::PossiblyOutdated, Loss::LostInHistory] {
        texts(&restored.lacking, state)
            .take(PROBLEMS_SHOWN_MAX)
            .for_each(|path| super::file::lost::warn(state, &path));
    }
    if lacking > 0 {
        out::say(&format!(
            "{lacking} files were removed or emptied after the backup, or have lost chunks. They cannot be read until you accept \
             the loss. `penstock admin file lost` lists them:"
        ));
        for path in texts(&restored.lacking, Loss::Lost).take(PROBLEMS_SHOWN_MAX) {
            out::say(&format!("  {path}"));
        }
    }
    let to = args.to.display();
    let start = if args.data_only {
        format!("start the metadata server with `data = \"{to}\"`")
    } else {
        format!("run `penstock meta --data {to}`")
    };
    out::say(
        &if map.stored.is_some() || on_foundationdb(&args.to).is_some() {
            format!("now run `penstock admin backup continue {to}`, and then {start}")
        } else {
            format!("now {start}")
        },
    );
    Ok(())
}

fn texts(paths: &[(Loss, Vec<u8>)], wanted: Loss) -> impl Iterator<Item = String> {
    paths
        .iter()
        .filter(move |(state, _)| *state == wanted)
        .map(|(_, path)| String::from_utf8_lossy(path).into_owned())
}

/// Shows the progress of the work. Ctrl-C stops it and lets it clean up.
async fn with_progress<T>(
    env: &Env,
    progress: &Progress,
    work: impl Future<Output = Result<T, BackupError>>,
) -> Result<T, BackupError> {
    let mut work = std::pin::pin!(work);
    let mut terminated = std::pin::pin!(shutdown::termination());
    let shown = std::io::stderr().is_terminal();
    loop {
        tokio::select! {
            done = &mut work => return done,
            // Without a signal handler, Ctrl-C would end the process and leave an incomplete
            // directory.
            _terminated = &mut terminated => break,
            () = env.sleep(PROGRESS_INTERVAL) => {}
        }
        let (records, bytes) = progress.so_far();
        if shown {
            // The progress is lost if standard error is closed, which does no harm.
            let _closed = write!(
                std::io::stderr().lock(),
                "\r{records} records, {}    \r",
                out::bytes(bytes)
            )
            .is_err();
        }
    }
    progress.stop();
    let ended = env.timeout(CLEANUP_LIMIT, work).await;
    ended.unwrap_or(Err(BackupError::Interrupted))
}

fn answer<'a>(env: &Env, dir: &'a Path, found: &Inspected) -> Answer<'a> {
    let (manifest, checked) = (&found.manifest, &found.checked);
    let count = |is: fn(FileKind) -> bool| {
        let kinds = checked.inodes.values().map(|known| known.kind());
        kinds.filter(|kind| is(*kind)).count() as u64
    };
    let files = count(|kind| kind == FileKind::File);
    let directories = count(|kind| kind == FileKind::Directory);
    let sums = || manifest.files.values();
    Answer {
        dir,
        taken_ns: manifest.taken_ns,
        age_seconds: env.wall().0.saturating_sub(manifest.taken_ns) / 1_000_000_000,
        files,
        directories,
        others: checked.inodes.count() - files - directories,
        records: sums().map(|sum| sum.records).sum(),
        bytes: sums().map(|sum| sum.bytes).sum(),
        holes_known: found.holes.is_some(),
        problems: checked.problems.count,
    }
}

fn show(env: &Env, dir: &Path, found: &Inspected, json: bool) -> anyhow::Result<()> {
    let answer = answer(env, dir, found);
    if json {
        return out::json(&answer);
    }
    out::say(&format!(
        "{} is complete: {} files, {} directories and {} other inodes, as they were {} ago; {}",
        dir.display(),
        answer.files,
        answer.directories,
        answer.others,
        out::duration(answer.age_seconds),
        out::bytes(answer.bytes),
    ));
    if !answer.holes_known {
        out::warn(
            "cannot determine which files have holes, because a chain did not answer: after a restore, such files cannot be read until you accept the loss",
        );
    }
    for problem in found
        .checked
        .problems
        .described
        .iter()
        .take(PROBLEMS_SHOWN_MAX)
    {
        out::warn(&format!("the namespace has a problem: {problem}"));
    }
    Ok(())
}
