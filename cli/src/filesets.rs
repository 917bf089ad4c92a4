//! `penstock snapshot`, `clone`, `trash` and `fileset`. They work on paths in a mount, with the
//! rights of their user.

pub(crate) mod args;
mod ioctl;
mod snapshots;
mod trash;

use std::{
    io,
    os::unix::{ffi::OsStrExt as _, fs::MetadataExt as _},
    path::{Component, Path, PathBuf},
    time::Duration,
};

use anyhow::Context as _;
use client::{CloneOptions, Filesets};
use common::env::Env;
use serde_json::json;
use types::{
    fileset::{Conversion, Destination, FilesetInfo},
    id::ChainTableId,
    rpc::meta::{FilesetChange, FilesetsRequest, ListFilesets},
    status::Status,
};

use self::args::{CloneArgs, FilesetArgs, FilesetVerb};
use crate::{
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

/// Runs `penstock clone`.
pub(crate) async fn clone(env: &Env, args: &CloneArgs) -> anyhow::Result<()> {
    let (source, destination) = (resolve(&args.source)?, resolve(&args.destination)?);
    let options = CloneOptions {
        is_full: args.full,
        owner: args.owner,
    };
    let (filesets, names) = (connect(env), common::sync::Mutex::new(0));
    let cloning = filesets.clone(&source, &destination, options, |done| *names.lock() = done);
    let line = || match *names.lock() {
        0 => snapshots::WAITING.to_owned(),
        names => format!("{names} names cloned"),
    };
    let action = format!("clone {} as", source.display());
    with_progress(env, cloning, line)
        .await
        .map_err(failed(&action, &destination))?;
    let (source, destination) = (source.to_string_lossy(), destination.to_string_lossy());
    report(
        args.json,
        &json!({"source": source, "clone": destination}),
        &format!("{destination} is a clone of {source}"),
    )
}

/// Runs `penstock fileset`.
pub(crate) async fn fileset(env: &Env, args: &FilesetArgs) -> anyhow::Result<()> {
    match &args.verb {
        FilesetVerb::Set {
            directory,
            trash,
            table,
            after,
        } => {
            let change = FilesetChange {
                trash_seconds: *trash,
                ..FilesetChange::default()
            };
            let after_seconds = after.unwrap_or(Destination::AFTER_SECONDS);
            let destination = |id| Destination {
                table: ChainTableId(id),
                after_seconds,
            };
            let conversion = table.map(|table| table.0.map(destination));
            change_settings(env, directory, change, conversion, args.json).await
        }
        FilesetVerb::Show { directory } => {
            let top = resolve(directory)?;
            let found = connect(env)
                .get(&top)
                .await
                .map_err(failed("inspect", &top))?;
            let missing = || {
                format!(
                    "{} is no fileset; `penstock fileset set` makes it one",
                    top.display()
                )
            };
            print(env, &top, &found.with_context(missing)?, args.json).await
        }
        FilesetVerb::Remove { directory } => {
            let top = resolve(directory)?;
            connect(env)
                .remove(&top)
                .await
                .map_err(failed("remove the fileset", &top))?;
            report(
                args.json,
                &json!({}),
                &format!("{} is an ordinary directory again", top.display()),
            )
        }
        FilesetVerb::List { cluster, warnings } => {
            list(
                &Cluster::open(env, &cluster::file(cluster)?)?,
                *warnings,
                args.json,
            )
            .await
        }
    }
}

/// With `conversion`, the table changes too.
async fn change_settings(
    env: &Env,
    directory: &Path,
    change: FilesetChange,
    conversion: Option<Option<Destination>>,
    is_json: bool,
) -> anyhow::Result<()> {
    let (top, filesets) = (resolve(directory)?, connect(env));
    let info = filesets
        .set(&top, change)
        .await
        .map_err(failed("change the settings of", &top))?;
    if let Some(destination) = conversion {
        filesets
            .set_conversion(&top, destination)
            .await
            .map_err(failed("change the table of", &top))?;
    }
    print(env, &top, &info, is_json).await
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

async fn print(env: &Env, top: &Path, info: &FilesetInfo, is_json: bool) -> anyhow::Result<()> {
    let conversion = connect(env).conversion(top).await;
    let conversion = conversion.map_err(failed("inspect", top))?;
    if is_json {
        let mut shown = serde_json::to_value(info)?;
        shown["conversion"] = serde_json::to_value(conversion)?;
        return out::json(&shown);
    }
    out::say(&format!("{} is fileset {}", top.display(), info.id));
    if !info.is_complete {
        out::say("files below it are still being added");
    }
    out::say(&format!("schedule   {}", info.schedule));
    out::say(&format!("snapshots  {}", snapshots::kept_text(info)));
    out::say(&format!("trash      {}", common::text::trash(info)));
    conversion
        .iter()
        .for_each(|it| out::say(&conversion_text(it)));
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
    Ok(())
}
