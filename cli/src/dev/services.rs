//! The services of a cluster: plans them, starts them, and waits until they are ready.

use std::{
    fs::File,
    io::{Read as _, Seek as _, SeekFrom},
    path::Path,
    process::Child,
    time::Duration,
};

use anyhow::{Context as _, bail};
use common::{
    env::{Env, Instant},
    http::health::{self, Health},
};
use futures::{StreamExt as _, stream::FuturesUnordered};
use rustix::process::Signal;
use types::id::NodeId;

use super::{
    mounting,
    paths::Paths,
    process::{self, Lifetime},
    state::{Service, ServiceKind, Shape, State},
};
use crate::{cluster::Cluster, out, ports};

/// The interval of health checks while a service starts.
pub(super) const POLL: Duration = Duration::from_millis(25);
/// If a service is not ready after this time, the reason is printed.
const REPORT_AFTER: Duration = Duration::from_secs(2);
/// How long a server may take to shut down.
const SERVER_LIMIT: Duration = Duration::from_secs(5);
/// How long a killed process may take to end. This is immediate unless it waits for a disk.
const KILL_LIMIT: Duration = Duration::from_secs(30);
/// The number of log lines that are shown when a service has died.
const LOG_LINES: usize = 5;
const LOG_BYTES_MAX: u64 = 16 * 1024;

/// Node ids are unique over all kinds of nodes. With these offsets they are easy to recognize: node
/// 2 is storage-2.
const META_NODES: u32 = 100;
const MGMTD_NODES: u32 = 200;
const MOVER_NODES: u32 = 300;

/// Plans the services of a new cluster and assigns their ports.
pub(crate) fn plan(
    env: &Env,
    paths: &Paths,
    shape: &Shape,
    mount: &Path,
) -> anyhow::Result<Vec<Service>> {
    let mut wanted = Vec::new();
    for (kind, count, offset) in [
        (ServiceKind::Mgmtd, shape.mgmtd, MGMTD_NODES),
        (ServiceKind::Meta, shape.meta, META_NODES),
        (ServiceKind::Storage, shape.storage, 0),
        (ServiceKind::Mover, u32::from(shape.bucket), MOVER_NODES),
    ] {
        wanted.extend((1..=count).map(|n| (kind, format!("{}-{n}", kind.word()), offset + n)));
    }
    let mut ports = ports::pick(env, wanted.len() * 2 + 1)?.into_iter();
    let mut address = || {
        let port = ports.next().context("a port for each service was picked")?;
        anyhow::Ok(format!("127.0.0.1:{port}"))
    };
    let mut services = Vec::new();
    for (kind, name, node) in wanted {
        services.push(Service {
            kind,
            node: Some(node),
            address: address()?,
            admin_address: address()?,
            config: paths.config(&name),
            log: paths.log(&name),
            name,
            process: None,
        });
    }
    services.push(Service {
        name: "mount".to_owned(),
        kind: ServiceKind::Mount,
        node: None,
        address: mount.display().to_string(),
        admin_address: address()?,
        config: paths.cluster(),
        log: paths.log("mount"),
        process: None,
    });
    Ok(services)
}

/// A service that this command has started.
#[derive(Debug)]
pub(crate) struct Started {
    /// The position in the service's log at which this start begins.
    log_start: u64,
    /// Kept until this command ends.
    _child: Child,
}

/// Waits for the end of services that were just killed. They would count as running, and would not
/// be started again.
pub(crate) async fn wait_for_killed(env: &Env, state: &State) {
    for process in state.services.iter().filter_map(Service::running) {
        if process.is_killed() {
            process.wait_end(env, KILL_LIMIT).await;
        }
    }
}

/// Prepares the start of the stopped mount. If only its holder was killed, the serving process
/// still writes its data. Until it has ended, it would answer for the new mount.
pub(crate) async fn prepare_mount(env: &Env, mount: &Service) -> anyhow::Result<()> {
    let deadline = env.now() + KILL_LIMIT;
    while !matches!(
        health::ask(env, &mount.admin_address).await,
        Health::Silent(_)
    ) {
        if env.now() >= deadline {
            bail!(
                "the previous mount has not ended yet; try again later, or see its log {}",
                mount.log.display()
            );
        }
        env.sleep(POLL).await;
    }
    mounting::prepare(env, mount.address.as_ref()).await
}

/// Starts a stopped service and records its process.
pub(crate) fn start(
    paths: &Paths,
    state: &mut State,
    index: usize,
    lifetime: Lifetime,
) -> anyhow::Result<Started> {
    let threads = worker_threads(state, index);
    let bootstraps = !state.bootstrapped && is_first_manager(state, index);
    let transport = state.shape.transport.word();
    let service = &mut state.services[index];
    let config = service.config.display().to_string();
    let args = match service.kind {
        ServiceKind::Mount => vec![
            "mount",
            service.address.as_str(),
            "--cluster",
            config.as_str(),
            "--foreground",
            "--admin-listen",
            service.admin_address.as_str(),
            "--transport",
            transport,
        ],
        kind => {
            let mut args = vec![kind.word(), "--config", config.as_str()];
            args.extend(bootstraps.then_some("--bootstrap"));
            args
        }
    };
    let log_start = service.log.metadata().map_or(0, |metadata| metadata.len());
    let (process, child) = process::spawn(&args, &service.log, lifetime, threads)
        .with_context(|| format!("start {}", service.name))?;
    service.process = process;
    state.save(paths)?;
    Ok(Started {
        log_start,
        _child: child,
    })
}

fn is_first_manager(state: &State, index: usize) -> bool {
    let mut services = state.services.iter();
    services.position(|service| service.kind == ServiceKind::Mgmtd) == Some(index)
}

/// The storage nodes on one machine share its processors. With one worker thread per processor in
/// each node, small reads cost a third more processor time, because the worker threads keep waking
/// each other.
fn worker_threads(state: &State, index: usize) -> Option<usize> {
    let kinds = state.services.iter().map(|service| service.kind);
    let nodes = kinds.filter(|kind| *kind == ServiceKind::Storage).count();
    if state.services[index].kind != ServiceKind::Storage {
        return None;
    }
    process::share_of_processors(nodes)
}

/// Starts all stopped servers at the same time and waits until each is ready. Reports the progress
/// to `report`, line by line. The caller must keep the result until the command ends.
pub(crate) async fn start_servers(
    env: &Env,
    paths: &Paths,
    state: &mut State,
    lifetime: Lifetime,
    deadline: Instant,
    report: impl Fn(&str),
) -> anyhow::Result<Vec<Option<Started>>> {
    let mut started: Vec<Option<Started>> = Vec::new();
    for index in 0..state.services.len() {
        let service = &state.services[index];
        let wanted = service.kind != ServiceKind::Mount && service.running().is_none();
        started.push(
            wanted
                .then(|| start(paths, state, index, lifetime))
                .transpose()?,
        );
    }
    let begin = env.now();
    let servers = state.services.iter().zip(&started);
    let mut waits: FuturesUnordered<_> = servers
        .filter(|(service, _)| service.kind != ServiceKind::Mount)
        .map(async |(service, started)| {
            tokio::select! {
                ready = wait_ready(env, service, started.as_ref(), deadline, &report) => (service, Some(ready)),
                () = until_removed(env, paths, service) => (service, None),
            }
        })
        .collect();
    let mut removed = Vec::new();
    while let Some((service, ready)) = waits.next().await {
        let Some(ready) = ready else {
            report(&format!(
                "  {:<12} was removed from the cluster",
                service.name
            ));
            removed.push(service.name.clone());
            continue;
        };
        ready?;
        let seconds = env.now().duration_since(begin).as_secs_f64();
        report(&format!("  {:<12} ready ({seconds:.1} s)", service.name));
    }
    drop(waits);
    for mut service in state
        .services
        .extract_if(.., |service| removed.contains(&service.name))
        .collect::<Vec<_>>()
    {
        end(env, &mut service, SERVER_LIMIT).await?;
    }
    if !state.bootstrapped || !removed.is_empty() {
        state.bootstrapped = true;
        state.save(paths)?;
    }
    Ok(started)
}

/// Waits until a service is ready. Reports the reason if it takes long, and returns an error if the
/// service dies or the deadline passes.
pub(crate) async fn wait_ready(
    env: &Env,
    service: &Service,
    started: Option<&Started>,
    deadline: Instant,
    report: impl Fn(&str),
) -> anyhow::Result<()> {
    let report_from = env.now() + REPORT_AFTER;
    let mut reported = String::new();
    loop {
        if service.running().is_none() {
            let log_start = started.map_or(0, |started| started.log_start);
            bail!("{}", death_message(service, log_start));
        }
        let reason = match health::ask(env, &service.admin_address).await {
            Health::Ready => return Ok(()),
            Health::NotReady(reason) | Health::Silent(reason) => reason,
        };
        let now = env.now();
        if now >= deadline {
            bail!(
                "{} is not ready: {reason}; its log is {}",
                service.name,
                service.log.display()
            );
        }
        if now >= report_from && reason != reported {
            report(&format!("  {:<12} is waiting: {reason}", service.name));
            reported = reason;
        }
        env.sleep(POLL).await;
    }
}

/// Returns if this is a storage node that an operator has removed. It would never become ready.
async fn until_removed(env: &Env, paths: &Paths, service: &Service) {
    let node = service
        .node
        .filter(|_| service.kind == ServiceKind::Storage);
    loop {
        env.sleep(REPORT_AFTER).await;
        let (Some(node), Ok(cluster)) = (node, Cluster::open(env, &paths.cluster())) else {
            continue;
        };
        // Chains are made only when all storage nodes are in the map.
        let map = cluster.routing().await.unwrap_or_default();
        if !map.chains.is_empty() && !map.nodes.contains_key(&NodeId(node)) {
            return;
        }
    }
}

/// Stops all servers. The storage nodes stop after the metadata servers, which write a last entry
/// to their log.
///
/// # Errors
/// The first error. The other servers are stopped nevertheless.
pub(crate) async fn end_servers(env: &Env, state: &mut State) -> anyhow::Result<()> {
    let mut ended = Vec::new();
    for kinds in [
        [ServiceKind::Mover, ServiceKind::Meta],
        [ServiceKind::Storage, ServiceKind::Mgmtd],
    ] {
        let services = state.services.iter_mut();
        let servers = services.filter(|service| kinds.contains(&service.kind));
        let ends = servers.map(|server| end(env, server, SERVER_LIMIT));
        ended.extend(futures::future::join_all(ends).await);
    }
    ended.into_iter().collect()
}

/// Stops a service with SIGTERM, or with SIGKILL after `limit`.
pub(crate) async fn end(env: &Env, service: &mut Service, limit: Duration) -> anyhow::Result<()> {
    let Some(process) = &service.process else {
        return Ok(());
    };
    if service.kind == ServiceKind::Storage {
        // No other node remains to take its chains over. A process that is still starting may
        // ignore this signal.
        process.signal(Signal::INT)?;
    }
    process.signal(Signal::TERM)?;
    // A suspended process (dev kill --signal STOP) handles SIGTERM only after it has been resumed.
    process.signal(Signal::CONT)?;
    if !process.wait_end(env, limit).await {
        out::warn(&format!(
            "{} did not end within {} s and was killed; its log is {}",
            service.name,
            limit.as_secs(),
            service.log.display()
        ));
        process.kill_group()?;
        if !process.wait_end(env, KILL_LIMIT).await {
            anyhow::bail!(
                "{} (process {}) cannot be killed; it is blocked in the kernel, see `dmesg`",
                service.name,
                process.pid
            );
        }
    }
    service.process = None;
    Ok(())
}

fn death_message(service: &Service, log_start: u64) -> String {
    let tail = log_tail(&service.log, log_start).unwrap_or_default();
    let log = service.log.display();
    if tail.is_empty() {
        return format!(
            "{} has ended without a message in its log {log}",
            service.name
        );
    }
    format!(
        "{} has ended; the last lines of its log {log}:\n    {}",
        service.name,
        tail.join("\n    ")
    )
}

/// The last lines of the log after the position `start`.
fn log_tail(path: &Path, start: u64) -> std::io::Result<Vec<String>> {
    let mut file = File::open(path)?;
    let length = file.metadata()?.len();
    file.seek(SeekFrom::Start(
        start.max(length.saturating_sub(LOG_BYTES_MAX)),
    ))?;
    let mut bytes = Vec::new();
    file.take(LOG_BYTES_MAX).read_to_end(&mut bytes)?;
    let text = String::from_utf8_lossy(&bytes);
    let lines: Vec<String> = text.lines().map(str::to_owned).collect();
    Ok(lines[lines.len().saturating_sub(LOG_LINES)..].to_vec())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::args::{KvBackend, Transport};

    #[test]
    fn a_plan_gives_each_service_its_own_names_ids_and_ports() {
        let dir = tempfile::tempdir().unwrap();
        let paths = Paths::open(dir.path()).unwrap();
        let shape = Shape {
            storage: 3,
            replicas: 3,
            meta: 1,
            mgmtd: 3,
            chains: 6,
            transport: Transport::Tcp,
            kv: KvBackend::Embedded,
            bucket: false,
            protected: false,
            trusted_network: false,
        };
        let services = plan(&Env::real(), &paths, &shape, Path::new("/m")).unwrap();
        let names: Vec<&str> = services.iter().map(|s| s.name.as_str()).collect();
        assert_eq!(
            names,
            [
                "mgmtd-1",
                "mgmtd-2",
                "mgmtd-3",
                "meta-1",
                "storage-1",
                "storage-2",
                "storage-3",
                "mount"
            ]
        );
        let nodes: BTreeSet<u32> = services.iter().filter_map(|s| s.node).collect();
        assert_eq!(nodes.len(), 7);
        let addresses: BTreeSet<&str> = services
            .iter()
            .flat_map(|s| [s.address.as_str(), s.admin_address.as_str()])
            .collect();
        assert_eq!(addresses.len(), 16);
    }

    #[test]
    fn the_tail_of_a_log_starts_with_this_run() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("x.log");
        std::fs::write(&path, "old\n1\n2\n3\n4\n5\n6\n").unwrap();
        assert_eq!(log_tail(&path, 4).unwrap(), ["2", "3", "4", "5", "6"]);
        std::fs::write(&path, "old\nnew\n").unwrap();
        assert_eq!(log_tail(&path, 4).unwrap(), ["new"]);
    }
}
