//! `penstock snapshot`.

use std::{
    ffi::OsStr,
    io::{self, Write as _},
    os::unix::ffi::OsStrExt as _,
    path::{Component, Path, PathBuf},
};

use common::{env::Env, sync::Mutex, text::date};
use serde_json::{Value, json};
use types::{
    fileset::{FilesetInfo, SNAPSHOTS, Schedule, SnapshotInfo},
    rpc::meta::{Difference, FilesetChange},
    user::Identity,
};

use super::{
    args::{SnapshotArgs, SnapshotVerb},
    change_settings, connect, failed, report, resolve, shown, unless_interrupted, waiting,
    warn_of_left_out, with_path, with_progress,
};
use crate::out;

/// What a snapshot that takes long waits for.
pub(super) const WAITING: &str = "waiting: the first snapshot of a directory visits all files below it, and each one those that are being written";

/// Runs the command.
pub(crate) async fn run(
    env: &Env,
    SnapshotArgs { json, verb }: &SnapshotArgs,
) -> anyhow::Result<()> {
    match verb {
        SnapshotVerb::Create { directory, name } => {
            create(env, &resolve(directory)?, name.as_deref(), *json).await
        }
        SnapshotVerb::List { directory } => list(env, &resolve(directory)?, *json).await,
        SnapshotVerb::Remove { directory, names } => {
            let (filesets, top) = (connect(env), resolve(directory)?);
            for name in names {
                let action = format!("remove the snapshot `{}` of", name.display());
                filesets
                    .remove_snapshot(&top, name.as_bytes())
                    .await
                    .map_err(failed(&action, &top))?;
            }
            let names = Vec::from_iter(names.iter().map(|name| name.to_string_lossy()));
            report(
                *json,
                &json!({"removed": names}),
                &format!("removed {}", names.join(", ")),
            )
        }
        &SnapshotVerb::Schedule {
            ref directory,
            hourly,
            daily,
            weekly,
        } => {
            let schedule = Some(Schedule {
                hourly,
                daily,
                weekly,
            });
            let (filesets, top) = (connect(env), resolve(directory)?);
            change_settings(
                env,
                &filesets,
                &top,
                FilesetChange {
                    schedule,
                    trash_seconds: None,
                },
            )
            .await?;
            super::print(&filesets, &top, *json).await
        }
        SnapshotVerb::Diff {
            directory,
            from,
            to,
            null,
        } => {
            let format = match (json, null) {
                (true, _) => Format::Json,
                (_, true) => Format::Null,
                _ => Format::Lines,
            };
            diff(env, &resolve(directory)?, from, to.as_deref(), format).await
        }
        SnapshotVerb::Send(args) => super::send::run(env, args, *json).await,
        SnapshotVerb::Restore { path, snapshot } => {
            restore(env, &resolve_restored(path, snapshot)?, snapshot, *json).await
        }
    }
}

/// The JSON form of a snapshot, which is a stable interface.
fn value(top: &Path, snapshot: &SnapshotInfo) -> Value {
    json!({
        "name": String::from_utf8_lossy(&snapshot.name),
        "path": path_of(top, snapshot).to_string_lossy(),
        "created_ns": snapshot.created_ns,
        "creator": snapshot.creator,
        "is_scheduled": snapshot.is_scheduled,
    })
}

fn path_of(top: &Path, snapshot: &SnapshotInfo) -> PathBuf {
    top.join(OsStr::from_bytes(SNAPSHOTS))
        .join(OsStr::from_bytes(&snapshot.name))
}

async fn create(env: &Env, top: &Path, name: Option<&OsStr>, is_json: bool) -> anyhow::Result<()> {
    let time = date(env.wall().0).replace(" UTC", "Z").replace(' ', "T");
    let (filesets, name) = (connect(env), name.map_or(time.as_bytes(), OsStr::as_bytes));
    let taken = with_progress(env, filesets.create_snapshot(top, name), || {
        waiting(&filesets)
    })
    .await;
    let taken = taken.map_err(failed(
        &format!("take the snapshot `{}` of", shown(name)),
        top,
    ))?;
    warn_of_left_out(&filesets, top).await?;
    report(
        is_json,
        &value(top, &taken),
        &format!("the snapshot is in {}", path_of(top, &taken).display()),
    )
}

/// The space that only the snapshots of a fileset take.
pub(super) fn kept_text(info: &FilesetInfo) -> String {
    match info.measured_ns {
        0 => "not measured yet".to_owned(),
        at => format!(
            "{} is only in snapshots (measured {})",
            out::bytes(info.snapshot_bytes),
            date(at)
        ),
    }
}

async fn list(env: &Env, top: &Path, is_json: bool) -> anyhow::Result<()> {
    let filesets = connect(env);
    let (all, info) = tokio::try_join!(filesets.snapshots(top), filesets.get(top))
        .map_err(failed("list the snapshots of", top))?;
    if is_json {
        return out::json(&Vec::from_iter(all.iter().map(|it| value(top, it))));
    }
    if let Some(count @ 1..) = info.as_ref().map(|it| it.open_snapshots) {
        out::say(&format!(
            "{count} removed snapshots keep their space until programs have closed their files"
        ));
    }
    let Some(info) = info.filter(|_| !all.is_empty()) else {
        out::say(&format!("{} has no snapshots", top.display()));
        return Ok(());
    };
    let row = |it: &SnapshotInfo| {
        let by = if it.is_scheduled {
            "the schedule".to_owned()
        } else if it.creator == Identity::UNPRIVILEGED_ROOT {
            "user 0, unprivileged".to_owned()
        } else {
            format!("user {}", it.creator)
        };
        vec![shown(&it.name), date(it.created_ns), by]
    };
    out::table(&["NAME", "TAKEN", "BY"], all.iter().map(row).collect());
    out::say(&format!("space: {}", kept_text(&info)));
    Ok(())
}

/// How differences are printed.
#[derive(Clone, Copy)]
enum Format {
    Lines,
    Null,
    /// One object in each line, so that no reader has to wait for the end.
    Json,
}

async fn diff(
    env: &Env,
    directory: &Path,
    from: &OsStr,
    to: Option<&OsStr>,
    format: Format,
) -> anyhow::Result<()> {
    let mut printed = Ok(());
    let found = |path: PathBuf, difference, is_directory| {
        let sign = match difference {
            Difference::Added => "+ ",
            Difference::Removed => "- ",
            Difference::Changed => "M ",
        };
        let name = [
            path.as_os_str().as_bytes(),
            if is_directory { b"/" } else { b"" },
        ]
        .concat();
        match format {
            Format::Lines => out::say(&format!("{sign}{}", shown(name))),
            Format::Json => {
                let fields = json!({"difference": difference, "is_directory": is_directory});
                out::say(&with_path(fields, &path).to_string());
            }
            Format::Null if printed.is_ok() => {
                printed = io::stdout().write_all(&[sign.as_bytes(), &name, b"\0"].concat())
            }
            Format::Null => {}
        }
    };
    connect(env)
        .diff(directory, from.as_bytes(), to.map(OsStr::as_bytes), found)
        .await
        .map_err(failed("compare", directory))?;
    Ok(printed.and(io::stdout().flush())?)
}

/// Like `resolve`, but follows no symbolic link below a directory that has the snapshot. Such a
/// link may have replaced what is to be restored, and may lead to the files of another user.
fn resolve_restored(path: &Path, snapshot: &OsStr) -> anyhow::Result<PathBuf> {
    let (whole, mut found) = (std::path::absolute(path)?, PathBuf::new());
    let has_snapshot = |top: &Path| {
        top.join(OsStr::from_bytes(SNAPSHOTS))
            .join(snapshot)
            .exists()
    };
    let mut names = whole.components();
    while let Some(name) = names.next() {
        let next = found.join(name);
        if !found.ancestors().any(has_snapshot) || name == Component::ParentDir {
            found = resolve(&next)?;
            continue;
        }
        anyhow::ensure!(
            names.clone().next().is_none() || !next.is_symlink(),
            "{} is a symbolic link; restore the link itself, or give the path of its target",
            next.display()
        );
        found = next;
    }
    Ok(found)
}

async fn restore(env: &Env, path: &Path, snapshot: &OsStr, is_json: bool) -> anyhow::Result<()> {
    let (filesets, steps) = (connect(env), Mutex::new(None));
    let restoring = filesets.restore(path, snapshot.as_bytes(), |it| *steps.lock() = Some(it));
    let restoring = with_progress(env, restoring, || match *steps.lock() {
        Some((made, all)) => format!("{made} of {all} changes made"),
        None => "taking a snapshot, and comparing both".to_owned(),
    });
    let advice = format!(
        "{} may be partly restored, so run the command again",
        path.display()
    );
    let done = unless_interrupted(restoring, &advice)
        .await?
        .map_err(failed("restore", path))?;
    let text = |path: &Path| shown(path.as_os_str().as_bytes());
    for top in &done.without_settings {
        out::warn(&format!(
            "{} is back, but of the policies at or below it only the quotas are; set trees, caches, uploads and filesets again",
            text(top)
        ));
    }
    let mut refused = Vec::new();
    for (path, why) in &done.refused {
        out::warn(&format!("{} was not restored: {}", text(path), why.message));
        refused.push(with_path(json!({"reason": why.message}), path));
    }
    let line = format!(
        "{} {}; the snapshot `{}` has what was there before",
        if refused.is_empty() {
            "restored"
        } else {
            "partly restored"
        },
        path.display(),
        shown(&done.before.name)
    );
    report(
        is_json,
        &json!({"before": value(&done.top, &done.before), "refused": refused}),
        &line,
    )?;
    anyhow::ensure!(
        refused.is_empty(),
        "{} names were not restored",
        refused.len()
    );
    Ok(())
}
