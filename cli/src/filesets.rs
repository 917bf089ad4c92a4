//! `penstock snapshot`, `clone`, `trash`, `fileset` and `sync`. They work on paths in a mount, with
//! the rights of their user.

pub(crate) mod args;
mod ioctl;
mod limits;
mod send;
mod snapshots;
pub(crate) mod sync;
mod trash;

use std::{
    io,
    os::unix::{ffi::OsStrExt as _, fs::MetadataExt as _},
    path::{Component, Path, PathBuf},
    time::Duration,
};

use anyhow::Context as _;
use client::{Client, CloneOptions, Filesets};
use common::{env::Env, shutdown};
use handover::mount_table;
use serde_json::json;
use types::{
    fileset::{Conversion, Destination, FilesetInfo, Policy, Schedule},
    id::ChainTableId,
    limit::{LimitId, LimitKind, LimitedDirectory},
    rpc::meta::{FilesetChange, FilesetsRequest, ListFilesets},
    status::Status,
};

use self::args::{CloneArgs, FilesetArgs, FilesetVerb, SetArgs};
use crate::{
    admin,
    cluster::{self, ANSWER_LIMIT, Cluster},
    out,
};

pub(crate) use self::{snapshots::run as snapshot, trash::run as trash};

/// The time between two lines about the progress.
const PROGRESS_EVERY: Duration = Duration::from_secs(3);
/// Linux follows so many symbolic links in one path (path_resolution(7)).
const LINKS_MAX: usize = 40;

fn connect(env: &Env) -> Filesets {
    Filesets::new(env, ioctl::Mounts(env.clone()))
}

/// Makes a path absolute, without symbolic links and `..`. Its last names need not exist. Only the
/// links of root and of the caller are followed, because another user could lead the command
/// anywhere.
fn resolve(path: &Path) -> anyhow::Result<PathBuf> {
    let mut left = std::path::absolute(path).context("find the current directory")?;
    let trusted = [0, rustix::process::geteuid().as_raw()];
    'links: for _ in 0..LINKS_MAX {
        let (mut found, mut names) = (PathBuf::new(), left.components());
        while let Some(name) = names.next() {
            let next = found.join(name);
            match next.symlink_metadata() {
                Ok(_) if name == Component::ParentDir => _ = found.pop(),
                Ok(link) if link.is_symlink() => {
                    anyhow::ensure!(
                        trusted.contains(&link.uid()),
                        "{} is a symbolic link of user {}; if you mean its target, give that path",
                        next.display(),
                        link.uid()
                    );
                    left = found.join(next.read_link()?).join(names);
                    continue 'links;
                }
                Err(error)
                    if error.kind() != io::ErrorKind::NotFound || name == Component::ParentDir =>
                {
                    return Err(error).with_context(|| path.display().to_string());
                }
                _ => found = next,
            }
        }
        return Ok(found);
    }
    anyhow::bail!("{} has too many symbolic links", path.display())
}

/// Waits for work that can take long, and says now and then how far it is.
async fn with_progress<T>(
    env: &Env,
    work: impl Future<Output = T>,
    line: impl Fn() -> String,
) -> T {
    let progress = async {
        loop {
            env.sleep(PROGRESS_EVERY).await;
            out::progress(&line());
        }
    };
    tokio::select! {
        done = work => done,
        never = progress => never,
    }
}

/// The error of an action on a path.
fn failed(action: &str, path: &Path) -> impl FnOnce(Status) -> anyhow::Error {
    let what = format!("cannot {action} {}", path.display());
    move |status| anyhow::anyhow!(status.message).context(what)
}

/// A name or a path in one line. Users choose them.
fn shown(name: impl AsRef<[u8]>) -> String {
    let text = String::from_utf8_lossy(name.as_ref());
    let escape = |it: char| {
        if it.is_control() {
            it.escape_debug().collect()
        } else {
            String::from(it)
        }
    };
    text.chars().map(escape).collect()
}

/// Adds a path to an object of JSON. One that is not UTF-8 also gets a field with its exact bytes.
fn with_path(mut object: serde_json::Value, path: &Path) -> serde_json::Value {
    object["path"] = path.to_string_lossy().into();
    if path.to_str().is_none() {
        object["path_bytes"] = path.as_os_str().as_bytes().into();
    }
    object
}

/// Waits for work that Ctrl-C leaves half done. `advice` says how to go on then.
async fn unless_interrupted<T>(work: impl Future<Output = T>, advice: &str) -> anyhow::Result<T> {
    tokio::select! {
        done = work => Ok(done),
        Ok(()) = tokio::signal::ctrl_c() => anyhow::bail!("interrupted; {advice}"),
    }
}

/// Prints a result in one of its forms.
fn report(is_json: bool, value: &serde_json::Value, line: &str) -> anyhow::Result<()> {
    if is_json {
        return out::json(value);
    }
    out::say(line);
    Ok(())
}

/// How long an interrupted clone may take to remove what it has made.
const CLEANUP_LIMIT: Duration = Duration::from_secs(5);

/// Runs `penstock clone`.
pub(crate) async fn clone(env: &Env, args: &CloneArgs) -> anyhow::Result<()> {
    let (source, destination) = (resolve(&args.source)?, resolve(&args.destination)?);
    let options = CloneOptions {
        is_lazy: args.lazy,
        owner: args.owner,
    };
    let (filesets, names) = (connect(env), common::sync::Mutex::new(None));
    let cloning = filesets.clone(&source, &destination, options, |done| {
        *names.lock() = Some(done)
    });
    let line = || match *names.lock() {
        None => waiting(&filesets),
        Some(names) => format!("{names} names cloned"),
    };
    let action = format!("clone {} as", source.display());
    // Otherwise the part that is made would count for its quota until a server gives it up.
    let terminated = shutdown::termination();
    let interrupted = async {
        terminated.await?;
        filesets.interrupt();
        env.sleep(CLEANUP_LIMIT).await;
        anyhow::bail!("the clone was interrupted; the servers remove it within 10 minutes")
    };
    tokio::select! {
        cloned = with_progress(env, cloning, line) => cloned.map_err(failed(&action, &destination))?,
        failed = interrupted => return failed,
    }
    let mut note = "";
    if source.is_dir() {
        // The clone exists, so a failure to inspect its source is no reason to fail.
        let (left_out, lost) = (
            warn_of_left_out(&filesets, &source),
            filesets.policies(&source, &[Policy::Tree, Policy::Quota, Policy::Upload]),
        );
        for (path, policy) in tokio::join!(left_out, lost).1.unwrap_or_default() {
            out::warn(&format!(
                "{} has {policy}, which the clone does not get",
                shown(path.as_os_str().as_bytes())
            ));
        }
        if names.lock().is_none() {
            note = "; it is lazy, so each hard link becomes a file of its own";
        }
    }
    let (source, destination) = (source.to_string_lossy(), destination.to_string_lossy());
    report(
        args.json,
        &json!({"source": source, "clone": destination}),
        &format!("{destination} is a clone of {source}{note}"),
    )
}

/// Runs `penstock fileset`.
pub(crate) async fn fileset(env: &Env, args: &FilesetArgs) -> anyhow::Result<()> {
    let cluster = || Cluster::open(env, &cluster::file(&args.cluster)?);
    let directory = match &args.verb {
        FilesetVerb::Set(SetArgs { directory, .. })
        | FilesetVerb::Show { directory }
        | FilesetVerb::Remove { directory } => directory,
        FilesetVerb::List {
            warnings,
            quotas: false,
            caches: false,
        } => return list(&cluster()?, *warnings, args.json).await,
        FilesetVerb::List { quotas, .. } => {
            let kind = if *quotas {
                LimitKind::Quota
            } else {
                LimitKind::Cache
            };
            return cluster()?
                .with_client(async |client| limits::list(client, kind, args.json).await)
                .await;
        }
    };
    let top = resolve(directory)?;
    if mount_table::containing(&top)?.is_some() || directory.is_relative() {
        return on_directory(env, &connect(env), &top, args).await;
    }
    let outside = || {
        format!(
            "{} is in no mount of Penstock, so the path starts at the root of the file system",
            directory.display()
        )
    };
    let run = async |client: &Client| {
        on_directory(env, &admin::file::filesets(client), directory, args).await
    };
    cluster().with_context(outside)?.with_client(run).await
}

async fn on_directory(
    env: &Env,
    filesets: &Filesets,
    top: &Path,
    args: &FilesetArgs,
) -> anyhow::Result<()> {
    let cluster = || {
        anyhow::ensure!(
            top.to_str().is_some(),
            "the path of a quota or cache must be valid UTF-8; rename {}",
            top.display()
        );
        Cluster::open(
            env,
            &cluster::file(&args.cluster)
                .context("quotas and caches need the cluster file of an operator")?,
        )
    };
    let path = top.to_string_lossy();
    let limited = filesets.limits(top).await.map_err(failed("inspect", top))?;
    match &args.verb {
        FilesetVerb::Set(set) => {
            let has_limits =
                set.max_bytes.or(set.max_files).or(set.max_age).is_some() || set.cache.is_some();
            let has_history = set.trash.is_some() || set.table.is_some();
            anyhow::ensure!(
                !has_history || !matches!(set.cache, Some(args::Cache::On(_))),
                "a cache cannot have a trash or a table"
            );
            if has_limits {
                cluster()?
                    .with_client(async |client| limits::set(client, &path, set).await)
                    .await?;
            }
            if has_history || !has_limits {
                set_history(env, filesets, top, set).await?;
            }
        }
        FilesetVerb::Remove { .. } => {
            if limited.is_empty() || filesets.get(top).await?.is_some() {
                filesets
                    .remove(top)
                    .await
                    .map_err(failed("remove the fileset", top))?;
            }
            for LimitedDirectory { id, .. } in limited {
                cluster()?
                    .with_client(async |client| {
                        let top = admin::file::find(client, &path).await?.id;
                        limits::change(client, LimitId { top, ..id }, &path, None, false).await
                    })
                    .await?;
            }
        }
        _ => anyhow::ensure!(
            !limited.is_empty() || filesets.get(top).await?.is_some(),
            "{path} is no fileset; `penstock fileset set` makes it one"
        ),
    }
    print(filesets, top, args.json).await
}

async fn set_history(
    env: &Env,
    filesets: &Filesets,
    top: &Path,
    set: &SetArgs,
) -> anyhow::Result<()> {
    change_settings(
        env,
        filesets,
        top,
        FilesetChange {
            trash_seconds: set.trash,
            schedule: None,
        },
    )
    .await?;
    if let Some(table) = set.table {
        let after_seconds = set.after.unwrap_or(Destination::AFTER_SECONDS);
        let destination = table.0.map(|id| Destination {
            table: ChainTableId(id),
            after_seconds,
        });
        filesets
            .set_conversion(top, destination)
            .await
            .map_err(failed("change the table of", top))?;
    }
    Ok(())
}

/// Changes the schedule or the trash.
async fn change_settings(
    env: &Env,
    filesets: &Filesets,
    top: &Path,
    change: FilesetChange,
) -> anyhow::Result<()> {
    let info = with_progress(env, filesets.set(top, change), || waiting(filesets))
        .await
        .map_err(failed("change the settings of", top))?;
    if info.trash_seconds > 0 || info.schedule != Schedule::default() {
        warn_of_left_out(filesets, top).await?;
    }
    Ok(())
}

/// What a request that takes long waits for.
fn waiting(filesets: &Filesets) -> String {
    filesets
        .waiting_for()
        .map_or(snapshots::WAITING.to_owned(), |why| {
            format!("waiting: {why}")
        })
}

/// Names the caches and data sets below a directory (protocol CP7). Returns whether there are any.
async fn warn_of_left_out(filesets: &Filesets, top: &Path) -> anyhow::Result<bool> {
    let found = filesets
        .policies(top, &[Policy::Cache, Policy::DataSet])
        .await
        .map_err(failed("inspect", top))?;
    for (path, policy) in &found {
        out::warn(&format!(
            "{} is {policy}, so snapshots, clones and the trash leave it out",
            shown(path.as_os_str().as_bytes())
        ));
    }
    Ok(!found.is_empty())
}

fn conversion_text(conversion: &Conversion) -> String {
    let Conversion {
        destination,
        code,
        counted,
        counted_ns,
    } = conversion;
    let form = code.map_or("with replicas".to_owned(), |code| {
        let percent = (1000 * code.width() / usize::from(code.data.max(1)) + 5) / 10;
        format!(
            "with the code {code} ({}.{:02} times the space)",
            percent / 100,
            percent % 100
        )
    });
    let progress = match counted_ns {
        0 => "its files are being counted".to_owned(),
        at => format!(
            "{} converted, {} waiting, {} too small or sparse (counted {})",
            out::bytes(counted.done_bytes),
            out::bytes(counted.waiting_bytes),
            out::bytes(counted.unsuitable_bytes),
            common::text::date(*at)
        ),
    };
    let after = common::text::duration(destination.after_seconds);
    format!(
        "table      {} {form}, for files that are unchanged for {after}\nfiles      {progress}",
        destination.table
    )
}

async fn print(filesets: &Filesets, top: &Path, is_json: bool) -> anyhow::Result<()> {
    let (info, conversion, limited) = tokio::try_join!(
        filesets.get(top),
        filesets.conversion(top),
        filesets.limits(top)
    )
    .map_err(failed("inspect", top))?;
    if is_json {
        let mut shown = serde_json::to_value(info)?;
        shown["conversion"] = serde_json::to_value(conversion)?;
        for kind in LimitKind::ALL {
            shown[limits::word(kind)] =
                serde_json::to_value(limited.iter().find(|it| it.id.kind == kind))?;
        }
        return out::json(&shown);
    }
    out::say(&match &info {
        Some(info) => format!("{} is fileset {}", top.display(), info.id),
        None if limited.is_empty() => format!("{} is an ordinary directory again", top.display()),
        None => top.display().to_string(),
    });
    limited.iter().for_each(|it| out::say(&limits::text(it)));
    let Some(info) = &info else {
        return Ok(());
    };
    if !info.is_complete {
        out::say("files below it are still being added");
    }
    out::say(&format!("schedule   {}", info.schedule));
    out::say(&format!("snapshots  {}", snapshots::kept_text(info)));
    out::say(&format!("trash      {}", common::text::trash(info)));
    conversion
        .iter()
        .for_each(|it| out::say(&conversion_text(it)));
    for transfer in &info.transfers {
        out::say(&format!("send       {}", common::text::transfer(transfer)));
    }
    for warning in &info.warnings {
        out::say(&format!("warning    {warning}"));
    }
    Ok(())
}

/// The filesets of a cluster.
///
/// # Errors
/// When no metadata server answers.
async fn all(
    cluster: &Cluster,
    routing: &types::routing::RoutingInfo,
    only_with_warnings: bool,
) -> Result<Vec<FilesetInfo>, Status> {
    let (mut all, mut next) = (Vec::new(), Some(Default::default()));
    while let Some(after) = next {
        let request = FilesetsRequest {
            after,
            only_with_warnings,
        };
        let page = cluster
            .ask_meta::<ListFilesets>(routing, &request, ANSWER_LIMIT)
            .await?;
        all.extend(page.filesets);
        next = page.next;
    }
    Ok(all)
}

async fn list(cluster: &Cluster, only_with_warnings: bool, is_json: bool) -> anyhow::Result<()> {
    let all = all(cluster, &cluster.routing().await?, only_with_warnings)
        .await
        .context("list the filesets")?;
    if is_json {
        return out::json(&all);
    }
    let row = |it: &FilesetInfo| {
        vec![
            it.id.to_string(),
            shown(&it.label),
            it.schedule.to_string(),
            out::bytes(it.snapshot_bytes),
            common::text::trash(it),
        ]
    };
    out::table(
        &[
            "FILESET",
            "MADE AS",
            "SCHEDULE",
            "ONLY IN SNAPSHOTS",
            "TRASH",
        ],
        all.iter().map(row).collect(),
    );
    if !only_with_warnings {
        out::progress("--quotas and --caches list those");
    }
    Ok(())
}
