//! The mount of a temporary cluster, in a process of its own.

use std::{
    path::{Path, PathBuf},
    process::Stdio,
    time::Duration,
};

use anyhow::{Context as _, bail};
use common::env::Env;
use rustix::process::{Pid, Signal, kill_process};
use tokio::{
    io::{AsyncBufReadExt as _, BufReader},
    process::{Child, Command},
};

use crate::args::Transport;

/// How long the mount process may take to unmount.
const END_LIMIT: Duration = Duration::from_secs(30);

/// A mount. When this is dropped, the directory is unmounted and the process is killed.
pub(super) struct Mounted {
    point: PathBuf,
    pid: Pid,
    pids: Vec<u32>,
    process: Child,
}

impl Mounted {
    /// Mounts the cluster below `dir`.
    pub(super) async fn start(
        cluster: &Path,
        dir: &Path,
        transport: Transport,
    ) -> anyhow::Result<Self> {
        let point = dir.join("mount");
        std::fs::create_dir(&point).context("create the mount point")?;
        let program = std::env::current_exe().context("find the executable of this program")?;
        let mut process = Command::new(program)
            .args(["--new-session", "--end-with"])
            .arg(std::process::id().to_string())
            .args(["mount", "--foreground"])
            .arg(&point)
            .arg("--cluster")
            .arg(cluster)
            .arg("--log-file")
            .arg(dir.join("mount.log"))
            .args(["--transport", transport.word()])
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .kill_on_drop(true)
            .spawn()
            .context("start the mount process")?;
        let stdout = process
            .stdout
            .take()
            .context("read from the mount process")?;
        let pid = process
            .id()
            .and_then(|pid| Pid::from_raw(pid.cast_signed()));
        let mut mounted = Self {
            point,
            pid: pid.context("the mount process has ended")?,
            pids: Vec::new(),
            process,
        };
        // The process prints one line: `ready`, or the reason why it cannot mount.
        let mut line = String::new();
        let read = BufReader::new(stdout).read_line(&mut line).await;
        read.context("read from the mount process")?;
        if line.trim() != "ready" {
            bail!("the mount process has failed: {}", line.trim());
        }
        let holder = mounted.pid.as_raw_nonzero().get().unsigned_abs();
        let server = measure::process::child_of(holder);
        mounted.pids = vec![
            holder,
            server.context("find the process that serves the mount")?,
        ];
        Ok(mounted)
    }

    pub(super) fn point(&self) -> &Path {
        &self.point
    }

    /// The process that holds the mount, and its child, which serves it.
    pub(super) fn pids(&self) -> &[u32] {
        &self.pids
    }

    /// Unmounts.
    pub(super) async fn end(mut self, env: &Env) -> anyhow::Result<()> {
        kill_process(self.pid, Signal::TERM).context("end the mount process")?;
        match env.timeout(END_LIMIT, self.process.wait()).await {
            Ok(ended) if ended.as_ref().is_ok_and(|status| status.success()) => Ok(()),
            Ok(ended) => bail!("the mount process has failed: {:?}", ended?),
            Err(_) => bail!("the mount process does not end"),
        }
    }
}

impl Drop for Mounted {
    fn drop(&mut self) {
        // This fails if the directory is unmounted already.
        drop(fuse::unmount_lazy(&self.point));
    }
}
