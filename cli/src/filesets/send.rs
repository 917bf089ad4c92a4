//! `penstock snapshot send` (protocol CP4).

use std::{ffi::OsStr, fs::File, os::unix::ffi::OsStrExt as _, path::Path, process::Command};

use anyhow::Context as _;
use client::{Filesets, Sending};
use common::env::Env;
use rustix::{
    fs::{FlockOperation, Mode, OFlags},
    io::Errno,
};
use serde_json::json;
use types::fileset::SNAPSHOTS;

use super::{
    args::SendArgs, connect, failed, report, resolve, waiting, warn_of_left_out, with_progress,
};
use crate::out;

/// Runs the command.
pub(super) async fn run(env: &Env, args: &SendArgs, is_json: bool) -> anyhow::Result<()> {
    let (filesets, top, name) = (connect(env), resolve(&args.directory)?, &args.name);
    filesets.get(&top).await.map_err(failed("send", &top))?;
    anyhow::ensure!(
        args.off || !warn_of_left_out(&filesets, &top).await? || args.allow_left_out,
        "the copy would lack these directories; add --allow-left-out if that is right"
    );
    let lock_path = top.join(format!(".penstock-send-{name}"));
    let _lock = lock(&lock_path)?;
    if args.off {
        let ended = filesets.end_send(&top, name).await;
        std::fs::remove_file(&lock_path)?;
        ended.map_err(failed("stop sending", &top))?;
        return report(
            is_json,
            &json!({}),
            &format!("{} is not sent to {name} any more", top.display()),
        );
    }
    let (mut removed, mut changed) = (0, 0);
    loop {
        let begun = with_progress(
            env,
            filesets.begin_send(&top, name, args.expect_every),
            || waiting(&filesets),
        );
        let sending = begun.await.map_err(failed("send", &top))?;
        if sending.has_lost_base {
            out::warn("a snapshot of the last run was removed, so all files are compared");
        }
        if sending.is_repeated {
            out::progress("the last run has not ended, so its snapshot is sent first");
        }
        let counts = copy(env, &filesets, &top, &sending, args)
            .await
            .with_context(|| format!("the copy at {name} is not complete"))?;
        (removed, changed) = (removed + counts.0, changed + counts.1);
        let (is_repeated, snapshot) = (sending.is_repeated, super::shown(&sending.snapshot.name));
        filesets
            .finish_send(&top, sending)
            .await
            .map_err(failed("record the copy of", &top))?;
        if !is_repeated {
            return report(
                is_json,
                &json!({"snapshot": snapshot, "changed": changed, "removed": removed}),
                &format!(
                    "sent {} to {name}: {changed} names are new or changed, and {removed} are removed",
                    top.display()
                ),
            );
        }
    }
}

/// Keeps out other runs on all machines. The command inherits the lock, so it lasts until that has
/// ended, even if this process is killed.
fn lock(path: &Path) -> anyhow::Result<File> {
    let flags = OFlags::CREATE | OFlags::NOFOLLOW | OFlags::NONBLOCK;
    let file = rustix::fs::open(path, flags, Mode::RUSR)
        .with_context(|| format!("cannot open {}", path.display()))?;
    match rustix::fs::flock(&file, FlockOperation::NonBlockingLockExclusive) {
        Err(Errno::WOULDBLOCK) => anyhow::bail!(
            "another run or its command holds the lock on {}",
            path.display()
        ),
        locked => Ok(locked.map(|()| file.into())?),
    }
}

/// Runs the user's command. Returns the numbers of removed and of changed names.
async fn copy(
    env: &Env,
    filesets: &Filesets,
    top: &Path,
    sending: &Sending,
    args: &SendArgs,
) -> anyhow::Result<(usize, usize)> {
    let lists = with_progress(env, filesets.changes(top, sending), || {
        "listing what has changed".to_owned()
    })
    .await;
    let advice = format!(
        "run this command again. If the cause is a file in the snapshot {}, mend the file and remove that snapshot first",
        super::shown(&sending.snapshot.name)
    );
    let lists = match lists.map_err(failed("compare", top)) {
        Err(error) if sending.is_repeated || filesets.cancel_send(top, sending).await.is_err() => {
            anyhow::bail!("{error:#}; {advice}")
        }
        lists => lists?,
    };
    let counts = (lists.removed.len(), lists.changed.len());
    let mut command = Command::new(&args.command[0]);
    command
        .args(&args.command[1..])
        .stdout(std::io::stderr())
        .env(
            "PENSTOCK_SNAPSHOT",
            top.join(OsStr::from_bytes(SNAPSHOTS))
                .join(OsStr::from_bytes(&sending.snapshot.name)),
        )
        .env(
            "PENSTOCK_FULL",
            if sending.base.is_none() { "1" } else { "0" },
        )
        .env(
            "PENSTOCK_BASE",
            OsStr::from_bytes(sending.base.as_ref().map_or(&[], |it| &it.name)),
        )
        .env("PENSTOCK_NAME", &args.name);
    let mut files = Vec::new();
    for (variable, mut names) in [
        ("PENSTOCK_REMOVED", lists.removed),
        ("PENSTOCK_CHANGED", Vec::from_iter(lists.changed)),
    ] {
        names.push(Vec::new());
        let file = tempfile::NamedTempFile::new().context("make a temporary file")?;
        std::fs::write(&file, names.join(&0)).context("write a temporary file")?;
        command.env(variable, file.path());
        files.push(file);
    }
    let program = args.command[0].display();
    let ended = super::unless_interrupted(
        env.blocking(move || command.status()),
        "the next run goes on",
    )
    .await?;
    let status = ended.with_context(|| format!("cannot run {program}"))?;
    anyhow::ensure!(
        status.success(),
        "{program} has failed with {status}; {advice}"
    );
    Ok(counts)
}
