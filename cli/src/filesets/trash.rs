//! `penstock trash`.

use std::{
    os::unix::ffi::OsStrExt as _,
    path::{Path, PathBuf},
};

use client::TrashRestored;
use common::{env::Env, sync::Mutex, text::date};
use serde_json::json;
use types::{fileset::Trashed, inode::FileKind};

use super::{
    args::{TrashArgs, TrashVerb},
    connect, failed, report, resolve, shown, with_progress,
};
use crate::out;

const MADE_AGAIN: &str = "If the directory was removed and made again, rename the new one first";

/// Runs the command.
pub(crate) async fn run(env: &Env, TrashArgs { json, verb }: &TrashArgs) -> anyhow::Result<()> {
    match verb {
        TrashVerb::List { directory } => list(env, &resolve(directory)?, *json).await,
        TrashVerb::Restore { path, since } => restore(env, &resolve(path)?, *since, *json).await,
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
    let all = std::mem::take(&mut *all.lock());
    if is_json {
        let value = |(path, it): &(PathBuf, Trashed)| json!({"path": path.to_string_lossy(), "is_directory": it.kind == FileKind::Directory, "length": it.length, "removed_ns": it.removed_ns, "removed_by": it.removed_by});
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
            shown(path.as_os_str().as_bytes()) + end,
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
    seconds: Option<u64>,
    is_json: bool,
) -> anyhow::Result<()> {
    let since_ns = seconds.map(|seconds| {
        env.wall()
            .0
            .saturating_sub(seconds.saturating_mul(1_000_000_000))
    });
    let (filesets, so_far) = (connect(env), Mutex::new(0));
    let restoring = filesets.restore_trash(path, since_ns, |done| *so_far.lock() = done.restored);
    let done = with_progress(env, restoring, || {
        format!("{} names restored", *so_far.lock())
    })
    .await
    .map_err(failed("restore", path))?;
    let line = match done {
        TrashRestored {
            restored: 0,
            skipped: 0,
        } => format!(
            "nothing was removed there in this time; see `penstock trash list` and --since. {MADE_AGAIN}"
        ),
        TrashRestored {
            restored,
            skipped: 0,
        } => format!("restored {restored} names"),
        TrashRestored { restored, skipped } => format!(
            "restored {restored} names; {skipped} stay in the trash, because their names are taken or you lack a right"
        ),
    };
    report(is_json, &json!(done), &line)
}
