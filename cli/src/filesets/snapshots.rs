//! `penstock snapshot`.

use std::{
    ffi::OsStr,
    os::unix::ffi::OsStrExt as _,
    path::{Path, PathBuf},
};

use common::{env::Env, sync::Mutex, text::date};
use serde_json::{Value, json};
use types::{
    fileset::{FilesetInfo, SNAPSHOTS, Schedule, SnapshotInfo},
    rpc::meta::{Difference, FilesetChange},
};

use super::{
    args::{SnapshotArgs, SnapshotVerb},
    change_settings, connect, failed, report, resolve, shown, with_progress,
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
            change_settings(
                env,
                directory,
                FilesetChange {
                    schedule,
                    ..FilesetChange::default()
                },
                None,
                *json,
            )
            .await
        }
        SnapshotVerb::Diff {
            directory,
            from,
            to,
        } => diff(env, &resolve(directory)?, from, to.as_deref(), *json).await,
        SnapshotVerb::Restore { path, snapshot } => {
            restore(env, &resolve(path)?, snapshot, *json).await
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
        WAITING.to_owned()
    })
    .await;
    let taken = taken.map_err(failed(
        &format!("take the snapshot `{}` of", shown(name)),
        top,
    ))?;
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
    let Some(info) = info.filter(|_| !all.is_empty()) else {
        out::say(&format!("{} has no snapshots", top.display()));
        return Ok(());
    };
    let row = |it: &SnapshotInfo| {
        let by = if it.is_scheduled {
            "the schedule".to_owned()
        } else {
            format!("user {}", it.creator)
        };
        vec![shown(&it.name), date(it.created_ns), by]
    };
    out::table(&["NAME", "TAKEN", "BY"], all.iter().map(row).collect());
    out::say(&format!("space: {}", kept_text(&info)));
    Ok(())
}

async fn diff(
    env: &Env,
    directory: &Path,
    from: &OsStr,
    to: Option<&OsStr>,
    is_json: bool,
) -> anyhow::Result<()> {
    let mut all = Vec::new();
    let found = |path: PathBuf, difference, is_directory| {
        if is_json {
            return all.push(json!({"path": path.to_string_lossy(), "difference": difference, "is_directory": is_directory}));
        }
        let sign = match difference {
            Difference::Added => '+',
            Difference::Removed => '-',
            Difference::Changed => 'M',
        };
        out::say(&format!(
            "{sign} {}{}",
            shown(path.as_os_str().as_bytes()),
            if is_directory { "/" } else { "" }
        ));
    };
    connect(env)
        .diff(directory, from.as_bytes(), to.map(OsStr::as_bytes), found)
        .await
        .map_err(failed("compare", directory))?;
    if is_json { out::json(&all) } else { Ok(()) }
}

async fn restore(env: &Env, path: &Path, snapshot: &OsStr, is_json: bool) -> anyhow::Result<()> {
    let (filesets, names) = (connect(env), Mutex::new(0));
    let restoring = filesets.restore(path, snapshot.as_bytes(), |done| *names.lock() = done);
    let restored = with_progress(env, restoring, || {
        format!("{} names restored", *names.lock())
    })
    .await;
    let (top, before) = restored.map_err(failed("restore", path))?;
    let line = format!(
        "restored {}; the snapshot `{}` has what was there before",
        path.display(),
        shown(&before.name)
    );
    report(is_json, &json!({"before": value(&top, &before)}), &line)
}
