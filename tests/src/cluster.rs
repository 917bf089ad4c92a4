//! A real cluster on this machine: `penstock dev up` of the real program, in a directory of its
//! own.
//!
//! `.config/nextest.toml` says how many clusters run at a time, and which tests run alone.
//! Dropping a cluster runs `dev down`. If the test failed, the ends of the logs are printed first.

use std::{
    fs::{self, File},
    io::{Read as _, Seek as _, SeekFrom},
    path::{Path, PathBuf},
    time::Duration,
};

use serde::Deserialize;
use tempfile::TempDir;

use crate::{
    binary, metrics, process,
    run::{self, Ended},
    wait,
};

/// How long a chain may take until all its targets serve again.
const REPAIR_LIMIT: Duration = Duration::from_secs(90);
/// This many bytes of each log are shown when a test fails.
const LOG_BYTES: u64 = 6_000;

/// A running cluster.
#[derive(Debug)]
pub struct Cluster {
    dir: TempDir,
}

/// One line of `dev status --json`.
#[derive(Clone, Debug, Deserialize)]
pub struct ServiceStatus {
    /// For example `storage-2`.
    pub name: String,
    /// `mgmtd`, `meta`, `storage` or `mount`.
    pub kind: String,
    /// Its id in the cluster.
    pub node: Option<u32>,
    /// Its process, if it is running.
    pub pid: Option<u32>,
    /// The address at which it listens.
    pub address: String,
    /// The address of /healthz.
    pub admin_address: String,
    /// `running`, `not_ready` or `dead`.
    pub state: String,
    /// Why it is not running.
    pub reason: Option<String>,
}

/// One element of `admin chain list --json`.
#[derive(Clone, Debug, Deserialize)]
pub struct ChainStatus {
    /// Which chain.
    pub id: u32,
    /// Rises with each change.
    pub version: u32,
    /// Head first.
    pub targets: Vec<ChainTargetStatus>,
}

/// One target of a chain.
#[derive(Clone, Debug, Deserialize)]
pub struct ChainTargetStatus {
    /// Which target.
    pub id: u64,
    /// Its node.
    pub node: u32,
    /// `serving`, `syncing`, `waiting`, `last_serving` or `offline`.
    pub state: String,
}

impl Cluster {
    /// Creates and starts a cluster.
    pub fn up(args: &[&str]) -> Self {
        let cluster = Self::prepare();
        let ended = cluster.dev_up(args).expect_ok("dev up");
        run::note(
            ended
                .stdout
                .lines()
                .find(|line| line.contains("up after"))
                .unwrap_or("up"),
        );
        cluster
    }

    /// Creates and starts a cluster whose namespace is on the disk of its metadata server. Names
    /// then need no storage node, and take no space there.
    pub fn with_local_namespace(args: &[&str]) -> Self {
        Self::up(&[args, &["--kv", "embedded"]].concat())
    }

    /// Creates an empty directory. Nothing is started.
    pub fn prepare() -> Self {
        let dir = tempfile::Builder::new()
            .prefix("cluster-")
            .tempdir_in(binary::scratch())
            .expect("a directory can be made");
        Self { dir }
    }

    /// Runs `dev up` again, or for the first time.
    pub fn dev_up(&self, args: &[&str]) -> Ended {
        let all: Vec<&str> = ["up"].iter().chain(args).copied().collect();
        self.dev(&all)
    }

    /// Runs a `dev` command on this cluster.
    pub fn dev(&self, args: &[&str]) -> Ended {
        let data = self.dir().display().to_string();
        let mut all = vec!["dev"];
        all.extend(args);
        all.extend(["--data", &data]);
        run::penstock(all)
    }

    /// Runs any command with this cluster's file.
    pub fn command(&self, args: &[&str]) -> Ended {
        let cluster = self.dir().join("cluster.toml").display().to_string();
        let all: Vec<&str> = args
            .iter()
            .copied()
            .chain(["--cluster", &cluster])
            .collect();
        run::penstock(all)
    }

    /// Mounts it at another directory as well. The log of that mount lies beside those of the
    /// cluster.
    pub fn mount_at(&self, dir: &str, options: &str) -> Ended {
        let log = self.dir().join("logs/second-mount.log");
        let log = log.display().to_string();
        let transport = format!("--transport={}", self.transport());
        self.command(&["mount", dir, &transport, "-o", options, "--log-file", &log])
    }

    /// The transport of its first mount, which further mounts use too.
    pub fn transport(&self) -> String {
        let state = fs::read(self.dir().join("dev.json")).expect("the cluster was created");
        let state: serde_json::Value = serde_json::from_slice(&state).expect("it is JSON");
        let transport = state["shape"]["transport"].as_str();
        transport.expect("it names the transport").to_owned()
    }

    /// Where everything of it lies.
    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// The directory at which it is mounted.
    pub fn mount(&self) -> PathBuf {
        self.dir().join("mnt")
    }

    /// A directory beside the mount, on the local disk.
    pub fn local(&self, name: &str) -> PathBuf {
        self.dir().join("local").join(name)
    }

    /// Kills a service as in a crash.
    pub fn kill(&self, name: &str) {
        self.dev(&["kill", name]).expect_ok("dev kill");
    }

    /// Starts a service again.
    pub fn start(&self, name: &str) {
        self.dev(&["start", name]).expect_ok("dev start");
    }

    /// Unmounts in an orderly way and mounts again. Afterwards the caches of the kernel are empty.
    pub fn remount(&self) {
        self.dev(&["kill", "mount", "--signal", "TERM"])
            .expect_ok("dev kill mount");
        wait::until("the mount to end", Duration::from_secs(20), || {
            let state = self.service("mount").state;
            if state == "dead" { Ok(()) } else { Err(state) }
        });
        self.start("mount");
    }

    /// Kills all processes at the same moment.
    pub fn kill_all(&self) {
        let pids = self.pids();
        for pid in &pids {
            process::kill_group(*pid);
        }
        wait::until("all to be dead", Duration::from_secs(10), || {
            let left = pids.iter().filter(|pid| process::is_alive(**pid)).count();
            if left == 0 {
                Ok(())
            } else {
                Err(format!("{left} live"))
            }
        });
    }

    /// `dev status`.
    pub fn services(&self) -> Vec<ServiceStatus> {
        let ended = self.dev(&["status", "--json"]).expect_ok("dev status");
        serde_json::from_str(&ended.stdout).expect("dev status --json is as documented")
    }

    /// One line of `dev status`.
    pub fn service(&self, name: &str) -> ServiceStatus {
        let found = self
            .services()
            .into_iter()
            .find(|service| service.name == name);
        found.unwrap_or_else(|| panic!("there is no {name}"))
    }

    /// The process of a running service.
    pub fn pid(&self, name: &str) -> u32 {
        let pid = self.service(name).pid;
        pid.unwrap_or_else(|| panic!("{name} is not running"))
    }

    /// The process that serves the mount. The process of the service `mount` replaces it if it
    /// dies.
    pub fn serving_pid(&self) -> u32 {
        let holder = self.pid("mount");
        wait::until(
            "the mount to have a process",
            Duration::from_secs(10),
            || process::child_of(holder).ok_or_else(|| String::from("there is none")),
        )
    }

    /// The ids of all running processes.
    pub fn pids(&self) -> Vec<u32> {
        self.services()
            .iter()
            .filter_map(|service| service.pid)
            .collect()
    }

    /// The page of the first manager, as an operator sees it.
    pub fn dashboard(&self) -> String {
        let path = format!("/?token={}", self.token());
        metrics::get(&self.service("mgmtd-1").admin_address, &path).expect("it answers")
    }

    /// The token that `status` prints.
    pub fn token(&self) -> String {
        let status = self.command(&["status"]).stdout;
        let line = status.lines().find_map(|line| line.strip_prefix("token "));
        line.expect("status prints a token").trim().to_owned()
    }

    /// `admin chain list`.
    pub fn chains(&self) -> Vec<ChainStatus> {
        let ended = self
            .command(&["admin", "chain", "list", "--json"])
            .expect_ok("chain list");
        serde_json::from_str(&ended.stdout).expect("chain list --json is as documented")
    }

    /// Waits until every target of every chain serves.
    pub fn wait_all_serving(&self) {
        let begin = wait::now();
        wait::until("all chains to be complete", REPAIR_LIMIT, || {
            let chains = self.chains();
            let missing: Vec<String> = chains
                .iter()
                .flat_map(|chain| chain.targets.iter().map(move |target| (chain, target)))
                .filter(|(_, target)| target.state != "serving")
                .map(|(chain, target)| {
                    format!("chain {} target {} {}", chain.id, target.id, target.state)
                })
                .collect();
            if chains.is_empty() || !missing.is_empty() {
                return Err(missing.join(", "));
            }
            Ok(())
        });
        let took = wait::now().duration_since(begin);
        run::note(&format!(
            "all chains complete after {:.1} s",
            took.as_secs_f64()
        ));
    }

    /// Waits until the chains continue without a dead node: none of its targets serves.
    pub fn wait_node_out(&self, node: u32) {
        wait::until("the chains to go on without a node", REPAIR_LIMIT, || {
            let chains = self.chains();
            let mut targets = chains.iter().flat_map(|chain| &chain.targets);
            if targets.any(|target| target.node == node && target.state == "serving") {
                return Err(format!("node {node} still serves"));
            }
            Ok(())
        });
    }

    /// Sets `key = value` in the configuration file of a service.
    pub fn configure(&self, service: &str, key: &str, value: &str) {
        let path = self.dir().join(service).join("config.toml");
        let text = fs::read_to_string(&path).expect("the configuration is there");
        let line = format!("{key} = ");
        let kept = text.lines().filter(|old| !old.starts_with(&line));
        // At the top of the file. After a [table] header the key would belong to that table.
        let lines: Vec<String> = [format!("{key} = {value}")]
            .into_iter()
            .chain(kept.map(str::to_owned))
            .collect();
        fs::write(&path, lines.join("\n") + "\n").expect("the configuration can be written");
    }

    fn show_logs(&self) {
        let logs = fs::read_dir(self.dir().join("logs"))
            .into_iter()
            .flatten()
            .flatten();
        for log in logs {
            let text = tail(&log.path()).unwrap_or_else(|error| error.to_string());
            run::note(&format!("---- {}\n{text}", log.path().display()));
        }
    }
}

fn tail(path: &Path) -> std::io::Result<String> {
    let mut file = File::open(path)?;
    let length = file.metadata()?.len();
    file.seek(SeekFrom::Start(length.saturating_sub(LOG_BYTES)))?;
    let mut bytes = Vec::new();
    file.take(LOG_BYTES).read_to_end(&mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.show_logs();
        }
        if self.dir().join("dev.json").exists() {
            // If a test has left a server dead, the mount can wait a minute for it.
            let status = self.dev(&["status", "--json"]).stdout;
            let services: Vec<ServiceStatus> = serde_json::from_str(&status).unwrap_or_default();
            if services.iter().any(|it| it.pid.is_none()) {
                // This fails if the mount has ended already.
                let _ = self.dev(&["kill", "mount"]);
            }
            let ended = self.dev(&["down"]);
            if ended.code != Some(0) {
                run::note(&format!(
                    "dev down failed: {}{}",
                    ended.stdout, ended.stderr
                ));
            }
        }
    }
}
