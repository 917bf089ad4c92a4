//! An open cluster becomes protected, and open again, while it is used (protocol AU19).

use std::{fs, net::TcpStream, path::PathBuf, time::Duration};

use common::{buf::BufPool, env::Env, testing::by_effort};
use net::{Endpoint, NetConfig, Transports};
use tests::{cluster::Cluster, joined, prober::Prober, run, wait};
use types::status::Status;

use super::servers;

const LIMIT: Duration = Duration::from_secs(60);

fn access(file: &str, args: &[&str]) -> run::Ended {
    run::penstock([&["admin", "access"], args, &["--cluster", file]].concat())
}

fn local(cluster: &Cluster, name: &str) -> String {
    fs::create_dir_all(cluster.local("")).expect("a directory can be made");
    cluster.local(name).display().to_string()
}

/// A mount that starts without a key, and has a cluster file of its own.
struct Mount {
    dir: String,
    file: String,
}

impl Mount {
    fn new(cluster: &Cluster, name: &str, keyless: &str) -> Self {
        let (dir, file) = (
            local(cluster, name),
            local(cluster, &format!("{name}.toml")),
        );
        fs::create_dir(&dir).expect("a directory can be made");
        fs::copy(keyless, &file).expect("a file can be copied");
        let log = cluster
            .dir()
            .join("logs/other-mount.log")
            .display()
            .to_string();
        let args = [
            "mount",
            &dir,
            "--transport",
            "tcp",
            "--log-file",
            &log,
            "--cluster",
            &file,
        ];
        run::penstock(args).expect_ok("mount");
        Self { dir, file }
    }
}

impl Drop for Mount {
    fn drop(&mut self) {
        if run::penstock(["umount", &self.dir]).code != Some(0) {
            run::penstock(["umount", "--lazy", &self.dir]);
        }
    }
}

/// Connects to a server without a key.
fn connect_stranger(address: &str) -> Result<(), Status> {
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let env = Env::real();
    let stranger = Endpoint::new(
        &env,
        Transports::tcp(),
        BufPool::new(0),
        NetConfig::default(),
    );
    runtime
        .block_on(stranger.transport_to(address, env.now() + LIMIT))
        .map(drop)
}

/// Checks for each server whether a process without a key can connect to it.
fn expect_strangers(cluster: &Cluster, are_accepted: bool) {
    for service in cluster
        .services()
        .iter()
        .filter(|service| service.kind != "mount")
    {
        let connected = connect_stranger(&service.address);
        assert_eq!(
            connected.is_ok(),
            are_accepted,
            "{}: {connected:?}",
            service.name
        );
    }
}

fn wait_for_keys(admin: &str) {
    wait::until("all processes to use keys", LIMIT, || {
        let listed = access(admin, &["list"]).expect_ok("access list").stdout;
        (!listed.contains("without a key"))
            .then_some(())
            .ok_or(listed)
    });
}

/// A new mount without a key prevents the protection until it gets one. Returns the longest round
/// of its user.
fn protect_and_open(cluster: &Cluster, admin: &str, keyless: &str, round: u32) -> Duration {
    let name = format!("gpu-{round}");
    let mount = Mount::new(cluster, &name, keyless);
    let prober = Prober::start(&PathBuf::from(&mount.dir).join(&name));
    access(admin, &["require"]).expect_error(1, &["no key", &mount.dir]);
    let new = local(cluster, "new.toml");
    access(admin, &["create", &name, &new, "--keep-root"]).expect_ok("access create");
    fs::rename(&new, &mount.file).expect("a file can be renamed");
    wait_for_keys(admin);
    access(admin, &["require"]).expect_ok("access require");
    expect_strangers(cluster, false);
    access(keyless, &["open"]).expect_error(1, &["key"]);
    fs::write(PathBuf::from(&mount.dir).join("last"), &name).expect("a file can be written");
    let seen = fs::read_to_string(cluster.mount().join("last"));
    assert_eq!(seen.expect("the other mount can read it"), name);
    access(admin, &["open"]).expect_ok("access open");
    expect_strangers(cluster, true);
    prober.expect_no_error(super::jobs::PAUSE_LIMIT)
}

#[test]
fn an_open_cluster_becomes_protected_and_open_again_while_it_is_used() {
    let shape = [
        "--open",
        "--storage",
        "3",
        "--replicas",
        "3",
        "--mgmtd",
        "3",
    ];
    let cluster = Cluster::up(&shape);
    let rounds = by_effort(1, 3, 20);
    let own = cluster.dir().join("cluster.toml");
    let (admin, keyless) = (
        local(&cluster, "admin.toml"),
        local(&cluster, "keyless.toml"),
    );
    fs::copy(&own, &keyless).expect("a file can be copied");
    let (pids, chains) = (cluster.pids(), format!("{:?}", cluster.chains()));
    let prober = Prober::start(&cluster.mount().join("probe"));
    access(&keyless, &["require"]).expect_error(1, &["access start"]);
    let started = access(&keyless, &["start", &admin]).expect_ok("access start");
    assert!(
        started.stdout.contains("without a key: mount"),
        "{started:?}"
    );
    access(&keyless, &["start", &admin]).expect_ok("access start again");
    access(&keyless, &["require", "--force"]).expect_error(1, &["shut itself out"]);
    fs::copy(&admin, &own).expect("a file can be copied");
    let others = (0..rounds).map(|round| protect_and_open(&cluster, &admin, &keyless, round));
    let others = others.max().unwrap_or_default();
    access(&admin, &["require"]).expect_ok("access require");
    let seen = prober.stop();
    assert!(seen.errors.is_empty() && seen.rounds > 0, "{seen:?}");
    run::note(&format!(
        "switched {rounds} times; the longest of {} rounds took {:?}, and {others:?} on the other mounts",
        seen.rounds, seen.longest
    ));
    assert_eq!(cluster.pids(), pids, "no process was restarted");
    run::note(&format!(
        "chains are unchanged: {}",
        chains == format!("{:?}", cluster.chains())
    ));

    // The configuration files still have no keys.
    cluster.kill_all();
    cluster.dev_up(&[]).expect_ok("dev up");
    cluster.wait_all_serving();
    expect_strangers(&cluster, false);
    fs::write(cluster.mount().join("after"), "x").expect("a file can be written");
}

#[test]
fn servers_that_have_keys_and_reach_no_manager_accept_no_stranger() {
    let cluster = Cluster::up(&["--storage", "1", "--replicas", "1", "--mgmtd", "3"]);
    cluster
        .command(&["admin", "access", "open"])
        .expect_ok("access open");
    expect_strangers(&cluster, true);
    // These two miss the change. The log of the manager still says that the cluster is open.
    let leader = servers::leader(&cluster).expect("the cluster has a leader");
    let follower = match servers::name_of(&cluster, leader).as_str() {
        "mgmtd-3" => "mgmtd-2",
        _ => "mgmtd-3",
    };
    let absent = [follower, "storage-1"];
    absent.into_iter().for_each(|name| cluster.kill(name));
    let required = cluster.command(&["admin", "access", "require", "--force"]);
    required.expect_error(1, &["have not confirmed"]);
    let services = cluster.services();
    cluster.kill_all();
    let children = absent.map(|name| joined::Node::alone(&cluster, name));
    let mut accepted = Vec::new();
    for service in services
        .iter()
        .filter(|service| absent.contains(&service.name.as_str()))
    {
        wait::until("the server to listen", LIMIT, || {
            TcpStream::connect(&service.address).map_err(|error| error.to_string())
        });
        for _ in 0..5 {
            let connected = connect_stranger(&service.address);
            accepted.extend(connected.map(|_| service.name.clone()));
            wait::pause(Duration::from_millis(200));
        }
    }
    drop(children);
    assert!(accepted.is_empty(), "{accepted:?}");
    cluster.dev_up(&[]).expect_ok("dev up");
    expect_strangers(&cluster, false);
}

#[test]
fn a_manager_that_has_missed_keys_keeps_the_cluster_open() {
    let cluster = Cluster::up(&["--storage", "1", "--replicas", "1", "--mgmtd", "3"]);
    let own = cluster.dir().join("cluster.toml").display().to_string();
    access(&own, &["open"]).expect_ok("access open");
    cluster.kill("mgmtd-3");
    wait::until("a leader", LIMIT, || {
        servers::leader(&cluster).and_then(|leader| {
            let name = servers::name_of(&cluster, leader);
            (name != "mgmtd-3").then_some(()).ok_or(name)
        })
    });
    access(&own, &["create", "new", &local(&cluster, "new.toml")]).expect_ok("access create");
    access(&own, &["require", "--force"]).expect_error(1, &["stays open", "has not confirmed"]);
    let removed = access(&own, &["remove", "new"]).expect_ok("access remove");
    assert!(
        removed.stdout.contains("this cluster is open"),
        "{removed:?}"
    );
    cluster.start("mgmtd-3");
    access(&own, &["require", "--force"]).expect_ok("access require");
}

#[test]
fn a_server_that_has_made_its_key_and_lost_it_does_not_start_open() {
    let cluster = Cluster::up(&["--open", "--storage", "1", "--replicas", "1"]);
    let own = cluster.dir().join("cluster.toml");
    let admin = local(&cluster, "admin.toml");
    let status = || cluster.command(&["status"]).stdout;
    assert!(status().contains("OPEN"), "{}", status());
    access(&own.display().to_string(), &["start", &admin]).expect_ok("access start");
    fs::copy(&admin, &own).expect("a file can be copied");
    wait_for_keys(&admin);
    assert!(status().contains("OPEN"), "{}", status());
    access(&admin, &["require"]).expect_ok("access require");
    assert!(
        status().contains("only listed keys; encrypted: all"),
        "{}",
        status()
    );
    cluster.kill("storage-1");
    let dir = cluster.dir().join("storage-1");
    let (key, next) = (dir.join("data/key"), dir.join("data/key.next"));
    fs::rename(&key, &next).expect("it has a key");
    run::penstock(["storage", "--data", &dir.display().to_string()])
        .expect_error(1, &["has lost its key"]);
    access(&admin, &["remove", "storage-1"]).expect_ok("access remove");
    let token = joined::invite(&cluster, "storage-1", &["--node", "1"]);
    let _node = joined::Node::spawn(&dir, &token, &[]);
    wait::until("the new key", LIMIT, || {
        key.exists().then_some(()).ok_or(String::new())
    });
    assert!(!next.exists(), "a key that may be stolen is kept");
    let file = cluster.mount().join("after");
    fs::write(&file, "x")
        .and_then(|()| fs::File::open(&file)?.sync_all())
        .expect("the node serves again");
}
