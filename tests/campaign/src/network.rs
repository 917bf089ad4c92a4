//! A network of namespaces: a bridge in the namespace of this process, and a veth pair to the
//! namespace of each host.
//!
//! This does not affect the network of the machine, because this process has its own namespace
//! (`isolation`). The hardware addresses of all hosts are configured statically. To cut one
//! direction between two hosts, a wrong address is written into the table of the sender. Then its
//! packets are lost without an error.

use std::{
    fs::File,
    io::Write as _,
    os::fd::AsFd as _,
    process::{Command, Stdio},
};

use common::env::Env;
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

use crate::host::Host;

/// This address is not used by any host.
const UNUSED: &str = "02:00:00:00:ff:ff";
/// The name of the bridge.
const BRIDGE: &str = "bridge";
/// The address of the bridge. The campaign uses it to observe the cluster.
const WATCHER: &str = "10.77.0.1/16";

/// The network namespaces of all hosts, and the bridge between them.
#[derive(Debug)]
pub(crate) struct Network(());

impl Network {
    /// Creates all hosts.
    ///
    /// # Errors
    /// What the system refuses.
    pub(crate) fn make() -> Result<Self, String> {
        // The names of namespaces are files in /run. Only this process and its children may see
        // them.
        run(Command::new("mount").args(["-t", "tmpfs", "tmpfs", "/run"]))?;
        let mut here = format!(
            "link set lo up\nlink add {BRIDGE} type bridge\nlink set {BRIDGE} up\naddr add {WATCHER} dev {BRIDGE}\n"
        );
        for host in Host::all() {
            let (name, mac) = (host.to_string(), host.mac());
            here.push_str(&format!(
                "netns add {name}\n\
                 link add name {name} type veth peer name eth0 address {mac} netns {name}\n\
                 link set dev {name} master {BRIDGE} up\n"
            ));
        }
        batch(None, &here)?;
        for host in Host::all() {
            let mut inside = format!(
                "link set lo up\nlink set eth0 up\naddr add {}/16 dev eth0\n",
                host.ip()
            );
            for other in Host::all().filter(|other| *other != host) {
                inside.push_str(&neighbour(other, &other.mac()));
            }
            batch(Some(host), &inside)?;
        }
        Ok(Self(()))
    }

    /// From now on, everything that `from` sends to these hosts is lost.
    pub(crate) fn cut(&self, from: Host, to: &[Host]) -> Result<(), String> {
        let lines: String = to.iter().map(|to| neighbour(*to, UNUSED)).collect();
        batch(Some(from), &lines)
    }

    /// The opposite of `cut`.
    pub(crate) fn join(&self, from: Host, to: &[Host]) -> Result<(), String> {
        let lines: String = to.iter().map(|to| neighbour(*to, &to.mac())).collect();
        batch(Some(from), &lines)
    }

    /// From now on, `from` has no route to these hosts, and its kernel reports this at once.
    pub(crate) fn refuse(&self, from: Host, to: &[Host]) -> Result<(), String> {
        let lines = to
            .iter()
            .map(|to| format!("route replace unreachable {}\n", to.ip()));
        batch(Some(from), &lines.collect::<String>())?;
        for to in to {
            // Existing connections would not notice this. Where the kernel cannot close them, they
            // only stop receiving data.
            run(Command::new("ss").args(["--net", &from.to_string(), "--kill", "dst", &to.ip()]))?;
        }
        Ok(())
    }

    /// The opposite of `refuse`.
    pub(crate) fn allow(&self, from: Host, to: &[Host]) -> Result<(), String> {
        let lines = to
            .iter()
            .map(|to| format!("route del unreachable {}\n", to.ip()));
        batch(Some(from), &lines.collect::<String>())
    }

    /// Disconnects a host.
    pub(crate) fn unplug(&self, host: Host) -> Result<(), String> {
        batch(None, &format!("link set dev {host} down\n"))
    }

    /// Connects it again.
    pub(crate) fn plug(&self, host: Host) -> Result<(), String> {
        batch(None, &format!("link set dev {host} up\n"))
    }
}

/// Moves the calling thread to a host. Its new sockets, and those of the processes and threads that
/// it starts, use the network of this host.
///
/// # Errors
/// If the host does not exist.
pub(crate) fn enter(host: Host) -> Result<(), String> {
    let path = format!("/run/netns/{host}");
    let file = File::open(&path).map_err(|error| format!("cannot open {path}: {error}"))?;
    move_into_link_name_space(file.as_fd(), Some(LinkNameSpaceType::Network))
        .map_err(|error| format!("cannot enter {path}: {error}"))
}

/// Runs `work` on a host, in a thread of its own.
///
/// # Errors
/// If the host does not exist, or the work fails.
pub(crate) fn inside<T: Send + 'static>(
    env: &Env,
    host: Host,
    work: impl FnOnce() -> Result<T, String> + Send + 'static,
) -> Result<T, String> {
    let thread = env.spawn_thread("inside", move || enter(host).and_then(|()| work()));
    let thread = thread.map_err(|error| format!("cannot start a thread: {error}"))?;
    thread
        .join()
        .map_err(|_| format!("a thread inside of {host} panicked"))?
}

fn neighbour(host: Host, mac: &str) -> String {
    format!(
        "neigh replace {} lladdr {mac} dev eth0 nud permanent\n",
        host.ip()
    )
}

/// Runs commands of `ip`, on a host or here.
fn batch(host: Option<Host>, lines: &str) -> Result<(), String> {
    let mut command = Command::new("ip");
    if let Some(host) = host {
        command.args(["-n", &host.to_string()]);
    }
    command
        .args(["-batch", "-"])
        .stdin(Stdio::piped())
        .stderr(Stdio::piped());
    let failed = |what: String| format!("ip: {what}; it was told:\n{lines}");
    let mut child = command.spawn().map_err(|error| failed(error.to_string()))?;
    if let Some(mut input) = child.stdin.take() {
        let told = input.write_all(lines.as_bytes());
        told.map_err(|error| failed(error.to_string()))?;
    }
    let output = child.wait_with_output();
    let output = output.map_err(|error| failed(error.to_string()))?;
    if output.status.success() {
        return Ok(());
    }
    Err(failed(String::from_utf8_lossy(&output.stderr).into_owned()))
}

/// Runs a program.
///
/// # Errors
/// What it printed, unless it succeeded.
pub(crate) fn run(command: &mut Command) -> Result<String, String> {
    let output = command.stdin(Stdio::null()).output();
    let output = output.map_err(|error| format!("{command:?} does not start: {error}"))?;
    let told = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    if output.status.success() {
        return Ok(told(&output.stdout));
    }
    Err(format!(
        "{command:?} failed: {}{}",
        told(&output.stdout),
        told(&output.stderr)
    ))
}
