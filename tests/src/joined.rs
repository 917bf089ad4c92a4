//! A second storage node that joins a cluster with an invitation, and other servers that
//! `penstock dev` does not start.

use std::{
    path::Path,
    process::{Command, Stdio},
    time::Duration,
};

use serde_json::Value;

use crate::{binary, cluster::Cluster, process::Killed, wait};

/// Invites a storage node. Returns the token.
pub fn invite(cluster: &Cluster, name: &str, more: &[&str]) -> String {
    let invite = ["admin", "access", "invite", "storage", "--json", "--name"];
    let invited = cluster.command(&[&invite, &[name][..], more].concat());
    let invited = invited.expect_ok("access invite").stdout;
    let invited: Value = serde_json::from_str(&invited).expect("JSON");
    invited["token"].as_str().expect("a token").to_owned()
}

/// The process of the node. It is killed when this is dropped.
#[derive(Debug)]
pub struct Node {
    _process: Killed,
}

impl Node {
    /// Starts it with these environment variables.
    pub fn spawn(dir: &Path, token: &str, variables: &[(&str, String)]) -> Self {
        let mut command = Command::new(binary::path());
        command
            .args(["storage", "--join", token, "--data"])
            .arg(dir);
        command.envs(variables.iter().cloned());
        let child = command.stdout(Stdio::null()).stderr(Stdio::null()).spawn();
        Self {
            _process: Killed(child.expect("the program starts")),
        }
    }

    /// Starts `penstock ROLE --data DIR` with more arguments. Its log is `DIR.log`.
    pub fn with_directory(role: &str, dir: &Path, more: &[&str]) -> Self {
        let log = std::fs::File::options()
            .create(true)
            .append(true)
            .open(dir.with_extension("log"));
        let mut command = Command::new(binary::path());
        command.args([role, "--data"]).arg(dir).args(more);
        let child = command
            .stdout(Stdio::null())
            .stderr(log.expect("a log can be made"))
            .spawn();
        Self {
            _process: Killed(child.expect("the program starts")),
        }
    }

    /// Starts a server of the cluster that was killed. Unlike `Cluster::start`, this needs no
    /// working manager.
    pub fn alone(cluster: &Cluster, name: &str) -> Self {
        let config = cluster.dir().join(name).join("config.toml");
        let role = name.split('-').next().unwrap_or(name);
        let mut command = Command::new(binary::path());
        command.args([role, "--config"]).arg(config);
        let child = command.stderr(Stdio::null()).spawn();
        Self {
            _process: Killed(child.expect("the program starts")),
        }
    }

    /// Starts it, and waits until two storage nodes are alive.
    pub fn start(cluster: &Cluster, dir: &Path, token: &str, variables: &[(&str, String)]) -> Self {
        let node = Self::spawn(dir, token, variables);
        wait::until("the node to join", Duration::from_secs(60), || {
            let status = cluster.command(&["status"]).stdout;
            let is_alive = status.contains("storage 2/");
            is_alive.then_some(()).ok_or(status)
        });
        node
    }
}
