//! `penstock sync`: prints the progress and the result of the crate `tree_sync`.

use std::{
    io::{IsTerminal as _, Write as _},
    os::unix::ffi::OsStrExt as _,
    sync::Arc,
    time::Duration,
};

use common::{env::Env, shutdown, sync::Mutex};
use serde_json::{Value, json};
use tree_sync::{Counts, Event, Failure, Progress, Summary, SyncArgs};

use super::{shown, with_path};
use crate::out;

/// How often a terminal shows the progress.
const TERMINAL_INTERVAL: Duration = Duration::from_millis(500);
/// How often a log gets a line with the progress.
const LOG_INTERVAL: Duration = Duration::from_secs(60);
/// How long an interrupted run may take to name its whole files. The mount may hang.
const CLEANUP_LIMIT: Duration = Duration::from_secs(5);
/// JSON has only the first failures, so that memory is bounded. Standard error names all.
const LISTED_FAILURES_MAX: usize = 1000;

pub(crate) async fn run(env: &Env, args: &SyncArgs) -> anyhow::Result<()> {
    let progress = Arc::new(Progress::default());
    let work = env.blocking({
        let (args, progress) = (args.clone(), progress.clone());
        move || run_and_print_events(&args, &progress)
    });
    let (summary, failures) = with_progress(env, args, &progress, work).await?;
    if args.json {
        let mut object = serde_json::to_value(summary)?;
        object["dry_run"] = args.dry_run.into();
        object["failures"] = failures.into();
        out::json(&object)?;
    } else {
        let prefix = if args.dry_run { "dry run: " } else { "" };
        out::say(&format!("{prefix}{}", describe(&summary.counts)));
    }
    if summary.was_delete_skipped {
        out::warn("--delete was skipped, because a part of the source could not be read");
    }
    anyhow::ensure!(
        summary.counts.failed == 0,
        "the copy is not complete: see the {} above; the same command continues it",
        match summary.counts.failed {
            1 => "failure".to_owned(),
            count => format!("{count} failures"),
        }
    );
    Ok(())
}

/// Returns the result, and the first failures as JSON.
fn run_and_print_events(
    args: &SyncArgs,
    progress: &Progress,
) -> anyhow::Result<(Summary, Vec<Value>)> {
    let failures = Mutex::new(Vec::new());
    let listener = |event: Event<'_>| match event {
        Event::Changed(change, path) if args.dry_run && !args.json => {
            let path = shown(path.as_os_str().as_bytes());
            out::say(&format!("{:6} {path}", change.verb()));
        }
        Event::Changed(..) => {}
        Event::Failed(failure) => {
            show_on_terminal("");
            out::warn(&message(failure));
            let mut failures = failures.lock();
            if failures.len() < LISTED_FAILURES_MAX {
                let object = json!({"action": failure.action, "reason": failure.reason});
                failures.push(with_path(object, &failure.path));
            }
        }
    };
    let summary = tree_sync::run(args, progress, &listener);
    let summary = summary.map_err(|failure| anyhow::anyhow!(message(&failure)))?;
    let failures = std::mem::take(&mut *failures.lock());
    Ok((summary, failures))
}

/// Shows the progress of the work. Ctrl-C stops it, and lets it name the files that are whole.
async fn with_progress<T>(
    env: &Env,
    args: &SyncArgs,
    progress: &Progress,
    work: impl Future<Output = anyhow::Result<T>>,
) -> anyhow::Result<T> {
    let mut work = std::pin::pin!(work);
    let mut terminated = std::pin::pin!(shutdown::termination());
    // A dry run shows its progress by its list.
    let is_terminal = std::io::stderr().is_terminal() && !args.dry_run;
    let interval = if is_terminal {
        TERMINAL_INTERVAL
    } else {
        LOG_INTERVAL
    };
    let mut elapsed = Duration::ZERO;
    loop {
        tokio::select! {
            done = &mut work => {
                show_on_terminal("");
                return done;
            }
            _terminated = &mut terminated => break,
            () = env.sleep(interval) => elapsed += interval,
        }
        let counts = progress.counts();
        let bytes = counts.copied_bytes + counts.verified_bytes;
        let rate = out::bytes((bytes as f64 / elapsed.as_secs_f64()) as u64);
        let line = format!("{}; {rate}/s", describe(&counts));
        if is_terminal {
            show_on_terminal(&line);
        } else {
            out::progress(&line);
        }
    }
    progress.stop();
    let _is_late = env.timeout(CLEANUP_LIMIT, work).await.is_err();
    show_on_terminal("");
    anyhow::bail!("interrupted; the same command continues the copy")
}

/// Replaces the line of progress.
fn show_on_terminal(line: &str) {
    let mut stderr = std::io::stderr().lock();
    if stderr.is_terminal() {
        // The terminal cuts a long line, because only its last row could be replaced.
        let _closed = write!(stderr, "\x1b[K\x1b[?7l{line}\x1b[?7h\r").is_err();
    }
}

fn message(failure: &Failure) -> String {
    let path = shown(failure.path.as_os_str().as_bytes());
    format!("cannot {} {path}: {}", failure.action, failure.reason)
}

/// The counts in one line, without those that are zero.
fn describe(counts: &Counts) -> String {
    let bytes = out::bytes(counts.copied_bytes);
    let mut parts = vec![format!("{} copied ({bytes})", counts.copied)];
    let others = [
        (counts.linked, "linked"),
        (counts.updated, "updated"),
        (counts.unchanged, "unchanged"),
        (counts.deleted, "deleted"),
        (counts.verified, "verified"),
        (counts.failed, "failed"),
    ];
    let others = others.into_iter().filter(|(count, _)| *count > 0);
    parts.extend(others.map(|(count, what)| format!("{count} {what}")));
    parts.join(", ")
}
