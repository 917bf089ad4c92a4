//! `penstock mount` and `penstock umount`.
//!
//! Without `--foreground` the command starts itself again in the foreground, in a session of its
//! own, and waits for one line on the standard output of that process: `ready`, or the reason why
//! it cannot mount. So the command ends only when the file system answers. The process logs to a
//! file (`mount_log`).
//!
//! In the foreground, two processes run: one serves the mount (`serving`), and the other one
//! replaces it if it dies (`holder`). With `--holders`, holders in several containers do that for
//! each other (`shared`).

use std::{
    ffi::OsStr,
    io::{BufRead as _, BufReader},
    path::Path,
    process::{Command, Stdio},
};

use anyhow::{Context as _, bail, ensure};
use common::{
    env::Env,
    logging::{self, LogFile, LogFormat},
};
use fuse::{MountOptions, OptionError};
use handover::mount_table::{self, MountEntry};

use self::{holder::MountHolder, waiters::Waiter};
use crate::{
    args::{MountArgs, UmountArgs},
    cluster,
    error::{self, Usage},
    join, mount_log, out, serve,
};

mod early;
mod holder;
mod key;
mod replace;
mod serving;
mod shared;
pub(crate) mod waiters;

/// The line that the serving process prints once the file system answers.
const READY: &str = "ready";
/// The name under which the holder keeps the devices of the mount.
const DEVICES: &str = "devices";

/// Mounts.
pub(crate) async fn mount(env: &Env, args: MountArgs) -> anyhow::Result<()> {
    if args.replace {
        return env.blocking(move || replace::replace(&args.dir)).await;
    }
    let mut options: MountOptions = match args.options.parse() {
        Ok(options) => options,
        Err(help @ OptionError::Help) => {
            out::say(&help.to_string());
            return Ok(());
        }
        Err(error) => return Err(Usage(format!("-o {}: {error}", args.options)).into()),
    };
    if args.remount {
        return env.blocking(move || remount(&args.dir, &options)).await;
    }
    let cluster = cluster::file_of_mount(&args.cluster)?;
    if args.dry_run {
        return cluster::load(&cluster).map(drop);
    }
    options.source = cluster.display().to_string();
    if args.holders.is_some() && options.wait.is_some() {
        bail!(Usage(String::from(
            "`-o wait` does not work with --holders; pods wait for their volumes anyway"
        )));
    }
    if !args.serve {
        crate::doctor::require_for_mount(args.holders.is_some())?;
    }
    if let Some(invitation) = args.join.as_ref().filter(|_| !args.serve) {
        join::as_client(env, invitation, &cluster).await?;
    }
    if args.serve || args.foreground {
        start_logging(args.log_file.as_deref())?;
    }
    if args.serve {
        let ended = serving::run(env, &args, &cluster, options).await;
        if let Err(error) = &ended
            && !error.is::<error::SaidElsewhere>()
        {
            tracing::error!(error = error::text(error), "the mount failed");
            out::say(&error::text(error));
        }
        return ended;
    }
    if args.foreground {
        let cluster = std::path::absolute(cluster)?;
        let mut holder = MountHolder::new(env, &args, &cluster)?;
        return match &args.holders {
            Some(directory) => shared::run(env, &mut holder, directory, &cluster).await,
            None => holder.run(None).await.map(drop),
        };
    }
    if args.holders.is_some() {
        bail!(Usage(String::from("--holders needs --foreground")));
    }
    // Reports errors in the cluster file before it starts a process.
    cluster::load(&cluster)?;
    env.blocking(move || background(&args, &cluster)).await
}

/// `mount -o remount`.
fn remount(dir: &Path, wanted: &MountOptions) -> anyhow::Result<()> {
    let (mounted, shown) = (find(dir)?, dir.display());
    let mut waiter =
        Waiter::connect(&mounted).with_context(|| format!("cannot remount {shown}"))?;
    let present = waiter.options()?;
    ensure!(
        present.parse::<MountOptions>()?.can_become(wanted),
        "a remount changes only ro, suid and exec, and {shown} has the options `{present}`; repeat these, or unmount it and mount again"
    );
    fuse::remount(&mounted.point, wanted).with_context(|| format!("cannot remount {shown}"))?;
    if wanted.read_only == Some(true) {
        waiters::check(waiter.ask())?;
    }
    Ok(())
}

/// The mount of Penstock at a directory.
fn find(dir: &Path) -> anyhow::Result<MountEntry> {
    let shown = dir.display();
    let point = mount_table::absolute(dir).with_context(|| format!("cannot find {shown}"))?;
    let mounted = mount_table::mounted_at(&point)?
        .with_context(|| format!("{shown} is not a mount point"))?;
    ensure!(
        mounted.is_penstock(),
        "{shown} is a mount of {}, not of Penstock; use mount(8) or umount(8)",
        mounted.kind
    );
    Ok(mounted)
}

fn start_logging(file: Option<&Path>) -> anyhow::Result<()> {
    const FILTER: &str = "info";
    let Some(path) = file else {
        return serve::start_logging(FILTER, LogFormat::Text);
    };
    let file = LogFile::open(&std::path::absolute(path)?);
    let file = file.with_context(|| format!("cannot open the log {}", path.display()))?;
    logging::init_file(FILTER, file)
        .map_err(|error| Usage(format!("PENSTOCK_LOG is not a log filter: {error}")).into())
}

/// Starts the foreground process and waits for its one line.
fn background(args: &MountArgs, cluster: &Path) -> anyhow::Result<()> {
    let program = std::env::current_exe().context("cannot find this program's own file")?;
    let point = std::path::absolute(&args.dir)?;
    let log = mount_log::open(args.log_file.as_deref(), &point)?;
    let (log_path, errors) = match &log {
        Some((path, file)) => (Some(path), file.descriptor()?.into()),
        None => (None, Stdio::null()),
    };
    // Until it is mounted, autofs blocks all processes outside of the process group of its daemon.
    let is_automount = mount_table::mounted_at(&point)?.is_some_and(|it| it.kind == "autofs");
    // Absolute paths, and the root as working directory: a daemon must not keep a directory of the
    // user busy.
    let mut child = Command::new(program)
        .args((!is_automount).then_some("--new-session"))
        .args(["mount", "--foreground"])
        .arg(&point)
        .args(
            log_path
                .iter()
                .flat_map(|path| [OsStr::new("--log-file"), path.as_os_str()]),
        )
        .arg("--cluster")
        .arg(std::path::absolute(cluster)?)
        .current_dir("/")
        .args(["-o", &args.options])
        .args(["--admin-listen", &args.admin_listen.to_string()])
        .args(["--transport", args.transport.word()])
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(errors)
        .spawn()
        .context("cannot start a process")?;
    let stdout = child
        .stdout
        .take()
        .context("the process has no standard output")?;
    let mut line = String::new();
    BufReader::new(stdout)
        .read_line(&mut line)
        .context("read the answer of the mount process")?;
    match line.trim() {
        READY => {
            if let Some(path) = log_path {
                out::say(&format!("mounted; the log is {}", path.display()));
            }
            return Ok(());
        }
        "" => {}
        reason => bail!("{reason}"),
    }
    let status = child.wait().context("wait for the mount process")?;
    bail!("the mount process ended without an error message ({status}); try --foreground")
}

/// Unmounts.
pub(crate) async fn umount(env: &Env, args: &UmountArgs) -> anyhow::Result<()> {
    let mounted = find(&args.dir)?;
    let point = mounted.point.clone();
    let UmountArgs { lazy, force, .. } = *args;
    env.blocking(move || {
        if force {
            let waiter = Waiter::force(&mounted);
            fuse::unmount_by_force(&point, &mounted.device)?;
            waiters::check(waiter.and_then(|mut it| it.answer()))
                .with_context(|| format!("{} is unmounted", point.display()))
        } else if lazy {
            Ok(fuse::unmount_lazy(&point)?)
        } else {
            unmount_and_wait(&mounted)
        }
    })
    .await
}

/// Returns when everything is written (protocol DU11).
fn unmount_and_wait(mounted: &MountEntry) -> anyhow::Result<()> {
    let point = mounted.point.display();
    let mut waiter = Waiter::connect(mounted);
    if let Ok(waiter) = &mut waiter {
        // The data is kept for as long as the file system is mounted.
        let asked = waiter.ask();
        let mut waiting = asked.with_context(|| format!("{point} stays mounted; try again"))?;
        waiting.retain(|file| !file.is_lost);
        ensure!(
            waiting.is_empty(),
            "{point} stays mounted, because these files are not written yet; see `penstock status` and try again, or give \
             them up with --force:{}",
            waiters::list(&waiting)
        );
    }
    let goes_on = mounted.has_other_mounts()?;
    fuse::unmount(&mounted.point)?;
    if goes_on {
        // The process serves a bind mount, whose end reports what is lost.
        return Ok(());
    }
    // Programs may have written more since the first question.
    let checked = waiters::check(waiter.and_then(|mut waiter| waiter.ask()));
    checked.with_context(|| format!("{point} is unmounted"))
}
