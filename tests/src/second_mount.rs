//! A second mount of a cluster. It stands for another host: the two mounts share no cache.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use serde_json::Value;

use crate::{binary, cluster::Cluster, process, run};

/// A second mount. Dropping it unmounts it, also if the test has failed, because a remaining mount
/// would block all later tests.
#[derive(Debug)]
pub struct SecondMount(PathBuf);

impl SecondMount {
    /// Mounts the cluster at another directory.
    pub fn new(cluster: &Cluster) -> Self {
        Self::named(cluster, "second")
    }

    /// Mounts the cluster at a directory with this name, for tests with more than two mounts.
    pub fn named(cluster: &Cluster, name: &str) -> Self {
        Self::with_options(cluster, name, "")
    }

    /// Mounts the cluster at a directory with this name, and with these mount options.
    pub fn with_options(cluster: &Cluster, name: &str, options: &str) -> Self {
        let dir = cluster.local(name);
        fs::create_dir_all(&dir).expect("a directory can be made");
        let mounted = cluster.mount_at(&dir.display().to_string(), options);
        mounted.expect_ok("mount");
        Self(dir)
    }

    /// Mounts with these options, and counts the locks for the metrics at `admin_address`.
    pub fn counting_locks(cluster: &Cluster, options: &str, admin_address: &str) -> Self {
        let dir = cluster.local("counting");
        fs::create_dir_all(&dir).expect("a directory can be made");
        let mut command = Command::new(binary::path());
        command
            .env("PENSTOCK_COUNT_LOCKS", "1")
            .env(common::env::THREADS_VARIABLE, "16")
            .arg("mount")
            .arg(&dir);
        command.args(["-o", options, "--admin-listen", admin_address]);
        command
            .arg("--cluster")
            .arg(cluster.dir().join("cluster.toml"));
        command
            .arg("--log-file")
            .arg(cluster.dir().join("logs/counting.log"));
        run::run(&mut command).expect_ok("mount");
        Self(dir)
    }

    /// Mounts as a new machine does: with an invitation for a client with this name. `grant` are
    /// options of the invitation, and `options` those of the command that mounts.
    pub fn invited(cluster: &Cluster, name: &str, grant: &[&str], options: &[&str]) -> Self {
        let invite = [
            "admin", "access", "invite", "client", "--json", "--name", name,
        ];
        let invited = cluster
            .command(&[&invite, grant].concat())
            .expect_ok("access invite");
        let invited: Value = serde_json::from_str(&invited.stdout).expect("JSON");
        let token = invited["token"].as_str().expect("a token");
        let dir = cluster.local(name);
        fs::create_dir_all(&dir).expect("a directory can be made");
        let log = cluster.dir().join(format!("logs/{name}.log"));
        let [point, file, log] =
            [&dir, &dir.with_extension("toml"), &log].map(|path| path.display().to_string());
        let mount = [
            "mount",
            &point,
            "--transport",
            &cluster.transport(),
            "--join",
            token,
            "--cluster",
            &file,
            "--log-file",
            &log,
        ];
        run::penstock([&mount, options].concat()).expect_ok("mount");
        Self(dir)
    }

    /// The process that serves it.
    pub fn serving_pid(&self) -> u32 {
        let point = self.0.display().to_string();
        let processes = fs::read_dir("/proc").expect("/proc is mounted").flatten();
        let mut found = processes.filter_map(|entry| {
            let line = fs::read_to_string(entry.path().join("cmdline")).ok()?;
            let has = |word: &str| line.split('\0').any(|found| found == word);
            let pid = entry.file_name().to_str()?.parse().ok()?;
            (has("--serve") && has(&point)).then_some(pid)
        });
        found.next().expect("a process serves the mount")
    }

    /// The process that replaces the serving one if that dies.
    pub fn holder_pid(&self) -> u32 {
        process::parent_of(self.serving_pid()).expect("the serving process has a parent")
    }

    /// Where it is mounted.
    pub fn path(&self) -> &Path {
        &self.0
    }
}

impl Drop for SecondMount {
    fn drop(&mut self) {
        let dir = self.0.display().to_string();
        let ended = run::penstock(["umount", &dir]);
        let is_gone = ["is unmounted", "is not a mount point"].map(|it| ended.stderr.contains(it));
        if ended.code != Some(0) && !is_gone.contains(&true) {
            let ended = run::penstock(["umount", "--lazy", &dir]);
            run::note(&format!("{dir} is in use; unmounted with {ended:?}"));
        }
    }
}
