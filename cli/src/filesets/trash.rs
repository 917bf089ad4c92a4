//! `penstock trash`.

use std::{
    os::unix::ffi::OsStrExt as _,
    path::{Path, PathBuf},
    time::{Duration, UNIX_EPOCH},
};

use client::{TrashOptions, TrashRun};
use common::{env::Env, sync::Mutex, text::date};
use serde_json::json;
use types::{fileset::Trashed, inode::FileKind, rpc::meta::TrashRestored, status::StatusCode};

use super::{
    args::{Since, TrashArgs, TrashVerb},
    connect, failed, report, resolve, shown, unless_interrupted, with_path, with_progress,
};
use crate::out;

const MADE_AGAIN: &str = "If the directory was removed and made again, rename the new one first";

/// Runs the command.
pub(crate) async fn run(env: &Env, TrashArgs { json, verb }: &TrashArgs) -> anyhow::Result<()> {
    match verb {
        TrashVerb::List { directory } => list(env, &resolve(directory)?, *json).await,
        TrashVerb::Restore {
            path,
            since,
            temporary,
        } => {
            let since = since.map(|since| match since {
                Since::Ago(time) => Duration::from_nanos(env.wall().0).saturating_sub(time),
                Since::At(time) => time.duration_since(UNIX_EPOCH).unwrap_or_default(),
            });
            let options = TrashOptions {
                since_ns: since.map(|it| u64::try_from(it.as_nanos()).unwrap_or(u64::MAX)),
                with_temporary: *temporary,
            };
            restore(env, &resolve(path)?, options, *json).await
        }
        TrashVerb::Empty { directory } => {
            let (filesets, directory, names) =
                (connect(env), resolve(directory)?, Mutex::new(0_u64));
            let line = || format!("deleted {} names for good", *names.lock());
            let emptying = filesets.empty_trash(&directory, |_, _| *names.lock() += 1);
            with_progress(env, emptying, line)
                .await
                .map_err(failed("empty the trash of", &directory))?;
            let deleted = *names.lock();
            report(*json, &json!({"deleted": deleted}), &line())
        }
    }
}

async fn list(env: &Env, directory: &Path, is_json: bool) -> anyhow::Result<()> {
    let (filesets, all) = (connect(env), Mutex::new(Vec::new()));
    let listing = filesets.list_trash(directory, |path, entry| all.lock().push((path, entry)));
    with_progress(env, listing, || format!("{} names found", all.lock().len()))
        .await
        .map_err(failed("list the trash of", directory))?;
    let mut all = all.into_inner();
    all.sort_by(|(one, _), (other, _)| one.cmp(other));
    if is_json {
        let value = |(path, it): &(PathBuf, Trashed)| {
            let fields = json!({
                "is_directory": it.kind == FileKind::Directory,
                "is_temporary": it.is_temporary,
                "length": it.length,
                "removed_ns": it.removed_ns,
                "removed_by": it.removed_by,
            });
            with_path(fields, path)
        };
        return out::json(&Vec::from_iter(all.iter().map(value)));
    }
    if all.is_empty() {
        out::say(&format!(
            "the trash has nothing from {}. {MADE_AGAIN}",
            directory.display()
        ));
        return Ok(());
    }
    let row = |(path, it): &(PathBuf, Trashed)| {
        let (size, end) = if it.kind == FileKind::Directory {
            ("-".to_owned(), "/")
        } else {
            (out::bytes(it.length), "")
        };
        vec![
            date(it.removed_ns),
            format!("user {}", it.removed_by),
            size,
            shown(path.as_os_str().as_bytes())
                + end
                + if it.is_temporary { "  (temporary)" } else { "" },
        ]
    };
    out::table(
        &["REMOVED", "BY", "SIZE", "PATH"],
        all.iter().map(row).collect(),
    );
    Ok(())
}

async fn restore(
    env: &Env,
    path: &Path,
    options: TrashOptions,
    is_json: bool,
) -> anyhow::Result<()> {
    let (filesets, so_far) = (connect(env), Mutex::new(0));
    let restoring = filesets.restore_trash(path, options, |done| *so_far.lock() = done.restored);
    let restoring = with_progress(env, restoring, || {
        format!("{} names restored", *so_far.lock())
    });
    let done =
        match unless_interrupted(restoring, "run the command again to see what is left").await? {
            Err(status) if status.code == StatusCode::IsDirectory => {
                return list_runs(env, path, is_json).await;
            }
            done => done.map_err(failed("restore", path))?,
        };
    report(is_json, &json!(done), &summary(done))?;
    anyhow::ensure!(
        done.refused == 0,
        "{} names stay in the trash, because they are taken or you lack a right; `penstock trash list` shows them",
        done.refused
    );
    anyhow::ensure!(
        !done.may_be_incomplete,
        "files may be missing, because the trash has already dropped removals from that time"
    );
    Ok(())
}

fn summary(done: TrashRestored) -> String {
    if done == TrashRestored::default() {
        return format!("the trash has nothing from there. {MADE_AGAIN}");
    }
    let left = [
        (
            done.unselected,
            "names that were removed earlier or by other users; see --since",
        ),
        (
            done.temporary,
            "temporary files, such as journals; see `penstock trash list`",
        ),
    ];
    let left = left.iter().filter(|(count, _)| *count > 0);
    left.fold(
        format!("restored {} names", done.restored),
        |text, (count, what)| format!("{text}\nleft {count} {what}"),
    )
}

/// Lets the user choose what is restored in a directory that exists.
async fn list_runs(env: &Env, path: &Path, is_json: bool) -> anyhow::Result<()> {
    let runs = with_progress(env, connect(env).trash_runs(path), || {
        "reading the trash".to_owned()
    })
    .await;
    let runs = runs.map_err(failed("list the trash of", path))?;
    let since = |run: &TrashRun| {
        humantime::format_rfc3339_millis(UNIX_EPOCH + Duration::from_nanos(run.first_ns))
            .to_string()
    };
    let row = |run: &TrashRun| {
        vec![
            since(run),
            date(run.last_ns),
            format!("user {}", run.user),
            run.names.to_string(),
        ]
    };
    if is_json {
        out::json(&json!({"runs": runs}))?;
    } else if !runs.is_empty() {
        out::table(
            &["REMOVED SINCE", "UNTIL", "BY", "NAMES"],
            runs.iter().map(row).collect(),
        );
    }
    let advice = runs.last().map_or(MADE_AGAIN.to_owned(), |run| {
        format!(
            "To undo the last of these runs of removals, add --since {}",
            since(run)
        )
    });
    anyhow::bail!(
        "nothing was restored, because {} exists. {advice}",
        path.display()
    )
}
