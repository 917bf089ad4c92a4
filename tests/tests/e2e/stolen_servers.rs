//! What the stolen key of a server, or an invitation, can do to the managers (protocol AU22).

use std::{fs, time::Duration};

use common::{buf::BufPool, env::Env};
use discovery::ClusterConfig;
use net::{Endpoint, NetConfig, Transports, protection::SecretKey};
use tests::{cluster::Cluster, joined, run, wait};
use tokio::runtime::Runtime;
use types::{
    id::{BootId, ClientId, DiskIndex, NodeId, RequestId},
    node::NodeKind,
    routing::RoutingInfo,
    rpc::{
        Caller, Rpc,
        mgmtd::{
            DiskReport, GetSpace, Heartbeat, ResyncReport, SendHeartbeat, TakeVersion,
            TargetReport, WatchRouting, WatchRoutingRequest,
        },
    },
    status::{Status, StatusCode},
    target::LocalState,
    user::Identity,
    version::{ChainVersion, HeartbeatNumber, RoutingVersion},
};

const LIMIT: Duration = Duration::from_secs(60);

/// A process that calls the manager with a key that is not its own.
struct Thief {
    runtime: Runtime,
    endpoint: Endpoint,
    manager: String,
}

impl Thief {
    fn new(cluster: &Cluster, key: &str) -> Self {
        let config = ClusterConfig::load(&cluster.dir().join("cluster.toml"));
        let mut config = config.expect("the file is complete");
        config.key = Some(key.trim().parse::<SecretKey>().expect("a key")).into();
        let transports = Transports::tcp().protected(config.protection().expect("a key"));
        let buffers = BufPool::new(0);
        Self {
            runtime: Runtime::new().expect("a runtime"),
            endpoint: Endpoint::new(&Env::real(), transports, buffers, NetConfig::default()),
            manager: config.mgmtd.remove(0),
        }
    }

    /// Stops a server and takes its key. Returns a heartbeat like those of the server.
    fn replace(cluster: &Cluster, name: &str, kind: NodeKind) -> (Self, Heartbeat) {
        let node = NodeId(cluster.service(name).node.expect("it is a server"));
        cluster.kill(name);
        let key = fs::read_to_string(cluster.dir().join(name).join("key"));
        let thief = Self::new(cluster, &key.expect("each server has a key"));
        let map = thief.map();
        let heartbeat = Heartbeat {
            node,
            kind,
            boot: BootId(7),
            number: HeartbeatNumber(1),
            addresses: map.nodes[&node].addresses.clone(),
            tags: map.nodes[&node].tags.clone(),
            disks: Vec::new(),
            targets: Vec::new(),
            routing_version: map.version,
            resyncs: Vec::new(),
            cut_off: Vec::new(),
            cluster: map.cluster,
            principals: map.version,
        };
        (thief, heartbeat)
    }

    fn ask<M: Rpc>(&self, request: &M::Request) -> Result<M::Response, Status> {
        let caller = Caller {
            client: ClientId(1),
            request: RequestId(1),
            identity: Identity::root(),
            grant: None,
        };
        let (endpoint, deadline) = (&self.endpoint, wait::now() + LIMIT);
        let asking = endpoint.ask::<M>(&self.manager, &caller, request, deadline);
        self.runtime.block_on(asking)
    }

    fn ask_for_map(&self) -> Result<RoutingInfo, Status> {
        let news = self.ask::<WatchRouting>(&WatchRoutingRequest {
            known: RoutingVersion(0),
            wait_ms: 0,
            cluster: None,
        })?;
        Ok(news.onto(&RoutingInfo::default()).unwrap_or_default())
    }

    fn map(&self) -> RoutingInfo {
        self.ask_for_map().expect("a server gets the map")
    }

    /// Sends a heartbeat with the next number.
    fn report(&self, heartbeat: &mut Heartbeat) -> Result<(), StatusCode> {
        heartbeat.number.0 += 1;
        let answer = self.ask::<SendHeartbeat>(heartbeat);
        answer.map(drop).map_err(|status| status.code)
    }
}

fn disk(index: u8, used_bytes: u64, failure: Option<String>) -> DiskReport {
    DiskReport {
        disk: DiskIndex(index),
        id: None,
        capacity_bytes: 1000,
        used_bytes,
        failure,
    }
}

#[test]
fn reports_about_the_targets_of_other_nodes_are_ignored() {
    let cluster = Cluster::up(&["--storage", "3", "--replicas", "2"]);
    let (thief, mut heartbeat) = Thief::replace(&cluster, "meta-1", NodeKind::Meta);
    let before = thief.map();
    for target in before.targets.keys().copied() {
        heartbeat.targets.push(TargetReport {
            target,
            chain_version: ChainVersion(u32::MAX),
            state: LocalState::Offline,
            used_bytes: 0,
        });
        heartbeat.cut_off.push(target);
        heartbeat.resyncs.push(ResyncReport {
            target,
            ..ResyncReport::default()
        });
    }
    // The real nodes send heartbeats meanwhile, and would be asked to step down.
    for _ in 0..10 {
        assert_eq!(thief.report(&mut heartbeat), Ok(()));
        let space = thief.ask::<GetSpace>(&()).expect("a server gets it");
        assert_eq!((space.resyncs, space.cut_off), (vec![], vec![]));
        wait::pause(Duration::from_millis(100));
    }
    assert_eq!(thief.map().chains, before.chains);
    heartbeat.node = before.targets.values().next().expect("a target").node;
    heartbeat.kind = NodeKind::Storage;
    assert_eq!(thief.report(&mut heartbeat), Err(StatusCode::Unauthorized));
}

#[test]
fn a_storage_node_cannot_make_the_cluster_look_full() {
    let cluster = Cluster::up(&["--storage", "2", "--replicas", "1"]);
    let (thief, mut heartbeat) = Thief::replace(&cluster, "storage-1", NodeKind::Storage);
    heartbeat.disks = vec![disk(0, u64::MAX, None), disk(1, u64::MAX, None)];
    heartbeat.disks[1].capacity_bytes = u64::MAX;
    let space = wait::until("the false disks to count", LIMIT, || {
        assert_eq!(thief.report(&mut heartbeat), Ok(()));
        let space = thief.ask::<GetSpace>(&()).expect("a server gets it");
        let counts = space.disks.iter().any(|disk| disk.node == heartbeat.node);
        counts.then_some(space).ok_or_else(String::new)
    });
    assert!(space.used_bytes < space.capacity_bytes, "{space:?}");
}

#[test]
fn texts_of_a_server_neither_fill_replies_nor_control_terminals() {
    let cluster = Cluster::up(&["--storage", "1", "--replicas", "1"]);
    let (thief, mut heartbeat) = Thief::replace(&cluster, "storage-1", NodeKind::Storage);
    let failure = "\x1b[2J".repeat(16_000);
    let failed = |index| disk(index, 0, Some(failure.clone()));
    heartbeat.disks = (0..=255).map(failed).collect();
    let disks = wait::until("the false disks to count", LIMIT, || {
        assert_eq!(thief.report(&mut heartbeat), Ok(()));
        let disks = thief.ask::<GetSpace>(&()).expect("a server gets it").disks;
        (disks.len() == 256)
            .then_some(disks)
            .ok_or_else(String::new)
    });
    let texts: String = disks.into_iter().filter_map(|disk| disk.failure).collect();
    assert!(
        texts.len() < 1 << 20 && !texts.contains('\x1b'),
        "{}",
        texts.len()
    );
    (heartbeat.disks, heartbeat.tags) = (Vec::new(), vec!["\x1b[2J".to_owned()]);
    assert_eq!(
        thief.report(&mut heartbeat),
        Err(StatusCode::InvalidArgument)
    );
}

#[test]
fn a_server_cannot_fill_the_log() {
    let cluster = Cluster::up(&["--storage", "1", "--replicas", "1"]);
    let (thief, mut heartbeat) = Thief::replace(&cluster, "meta-1", NodeKind::Meta);
    let (begin, mut entries) = (wait::now(), 0);
    for round in 0..150 {
        heartbeat.tags = vec![format!("round={round}")];
        entries += u64::from(thief.report(&mut heartbeat).is_ok());
        entries += u64::from(thief.ask::<TakeVersion>(&()).is_ok());
    }
    let took = wait::now() - begin;
    run::note(&format!(
        "300 requests made {entries} entries in {took:.1?}"
    ));
    // A slow machine allows more entries, so this does not fail there.
    assert!(entries <= 2 * (19 + took.as_secs()), "{entries}");
}

#[test]
fn the_connection_of_a_removed_invitation_ends() {
    let cluster = Cluster::up(&["--storage", "1", "--replicas", "1"]);
    let token = joined::invite(&cluster, "new", &[]);
    let thief = Thief::new(&cluster, token.split('@').next().expect("a key"));
    let is_connected =
        || thief.ask_for_map().expect_err("it can only join").code == StatusCode::Unauthorized;
    wait::until("the connection to begin", LIMIT, || {
        is_connected().then_some(()).ok_or_else(String::new)
    });
    let removed = cluster.command(&["admin", "access", "remove", "new"]);
    removed.expect_ok("access remove");
    wait::until("the connection to end", LIMIT, || {
        (!is_connected()).then_some(()).ok_or_else(String::new)
    });
}
