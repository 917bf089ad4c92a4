//! What the stolen key of a server, or an invitation, can do to other servers
//! (protocol AU4, AU15, AU22).

use std::time::Duration;

use net::{Endpoint, Transports, protection::SecretKey};
use tests::{cluster::Cluster, joined, run, wait};
use tokio::runtime::Runtime;
use types::{
    chain::Chain,
    checksum::Checksum,
    chunk::{ChunkId, Update},
    envelope::RequestFields,
    extension::Extensions,
    id::{BootId, ClientId, DiskIndex, InodeId, NodeId, RequestId, TargetId},
    node::NodeKind,
    routing::RoutingInfo,
    rpc::{
        Caller, Rpc,
        mgmtd::{
            DiskReport, GetManagers, GetSpace, Heartbeat, Join, Probe, ResyncReport, SendHeartbeat,
            TakeVersion, TargetReport, WatchRouting, WatchRoutingRequest,
        },
        storage,
    },
    status::{Status, StatusCode},
    target::LocalState,
    user::Identity,
    version::{ChainVersion, ChunkVersion, HeartbeatNumber, RoutingVersion},
};

use super::{
    attacker::{Attacker, endpoint, key_of},
    servers,
};

const LIMIT: Duration = Duration::from_secs(60);

/// A process that calls the manager with a key that is not its own.
struct Thief {
    runtime: Runtime,
    endpoint: Endpoint,
    manager: String,
}

impl Thief {
    fn new(cluster: &Cluster, key: SecretKey) -> Self {
        let (endpoint, manager) = endpoint(cluster, key, Transports::tcp());
        let runtime = Runtime::new().expect("a runtime");
        Self {
            runtime,
            endpoint,
            manager,
        }
    }

    /// Stops a server and takes its key. Returns a heartbeat like those of the server.
    fn replace(cluster: &Cluster, name: &str, kind: NodeKind) -> (Self, Heartbeat) {
        let node = NodeId(cluster.service(name).node.expect("it is a server"));
        cluster.kill(name);
        let thief = Self::new(cluster, key_of(cluster, name));
        let map = thief.map();
        let heartbeat = Heartbeat {
            node,
            kind,
            boot: map.nodes[&node].holder.map_or(BootId(7), |it| it.boot),
            number: HeartbeatNumber(1 << 32),
            addresses: map.nodes[&node].addresses.clone(),
            tags: map.nodes[&node].tags.clone(),
            disks: Vec::new(),
            targets: Vec::new(),
            routing_version: map.version,
            resyncs: Vec::new(),
            probes: Vec::new(),
            cluster: map.cluster,
            principals: map.version,
            deleted: Vec::new(),
            changes_since: None,
            digests: Vec::new(),
            extensions: Extensions::NONE,
        };
        (thief, heartbeat)
    }

    fn ask<M: Rpc>(&self, request: &M::Request) -> Result<M::Response, Status> {
        let caller = Caller {
            client: ClientId(1),
            request: RequestId(1),
            identity: Identity::root(),
            grant: None,
            fields: RequestFields::default(),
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

fn invitation(token: &str) -> SecretKey {
    let key = token.split('@').next().and_then(|key| key.parse().ok());
    key.expect("a token begins with a key")
}

fn disk(index: u8, used_bytes: u64, failure: Option<String>) -> DiskReport {
    DiskReport {
        times: types::rpc::mgmtd::DiskTimes::default(),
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
            rank: types::version::ReplicaRank(0),
        });
        heartbeat.resyncs.push(ResyncReport {
            target,
            ..ResyncReport::default()
        });
    }
    // The real nodes send heartbeats meanwhile, and would be asked to step down.
    for _ in 0..10 {
        assert_eq!(thief.report(&mut heartbeat), Ok(()));
        let space = thief.ask::<GetSpace>(&()).expect("a server gets it");
        assert_eq!((space.resyncs, space.set_aside), (vec![], vec![]));
        wait::pause(Duration::from_millis(100));
    }
    assert_eq!(thief.map().chains, before.chains);
    heartbeat.node = before.targets.values().next().expect("a target").node;
    heartbeat.kind = NodeKind::Storage;
    assert_eq!(thief.report(&mut heartbeat), Err(StatusCode::Unauthorized));
}

/// Checks protocol GR3.
#[test]
fn a_node_that_lies_about_its_probes_sets_no_other_aside() {
    let cluster = Cluster::up(&["--storage", "4", "--replicas", "3"]);
    let (thief, mut heartbeat) = Thief::replace(&cluster, "storage-1", NodeKind::Storage);
    cluster.wait_node_out(1);
    let map = thief.map();
    // A slow part is found after 30 s.
    for (peers, result, count) in [([2; 3], Ok(u32::MAX), 350), ([2, 3, 4], Err(u8::MAX), 80)] {
        heartbeat.probes = peers
            .map(|id| Probe {
                peer: NodeId(id),
                age_ms: 0,
                result,
            })
            .into();
        for _ in 0..count {
            assert_eq!(thief.report(&mut heartbeat), Ok(()));
            let space = thief.ask::<GetSpace>(&()).expect("a server gets it");
            let is_own = |it: &TargetId| map.targets[it].node == heartbeat.node;
            assert!(
                space.set_aside.iter().all(is_own),
                "{result:?}: {:?}",
                space.set_aside
            );
            wait::pause(Duration::from_millis(100));
        }
    }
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
    let thief = Thief::new(&cluster, invitation(&token));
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

#[test]
fn a_stolen_storage_node_reaches_only_its_own_chains() {
    let cluster = Cluster::up(&["--storage", "3", "--replicas", "2"]);
    let attacker = Attacker::new(&cluster, key_of(&cluster, "storage-1"), Transports::tcp());
    let stolen = cluster.service("storage-1").node;
    let is_stolen = |target| attacker.map.node_of(target).map(|node| node.id.0) == stolen;
    let (chunk, mut foreign) = (
        ChunkId {
            inode: InodeId(99),
            index: 0,
        },
        0,
    );
    let refusal = Some(StatusCode::WrongRole);
    for whole in attacker.map.chains.values() {
        let (chain, chain_version) = (whole.id, whole.version);
        let (from, target) = (whole.targets[0].id, whole.targets[1].id);
        let head = attacker.address(from);
        let is_member = is_stolen(from) || is_stolen(target);
        foreign += usize::from(!is_member);
        let read = attacker.read_at(whole, from, chunk.inode, None).err();
        assert_eq!(read == refusal, !is_member, "{read:?}");
        let versions = storage::ConfirmVersionsRequest {
            chain,
            chain_version,
            versions: Vec::new(),
        };
        let confirmed = attacker.ask::<storage::ConfirmVersions>(head, &versions);
        assert_eq!(confirmed.is_ok(), is_member);
        if is_stolen(from) {
            continue;
        }
        pose_as_predecessor(&attacker, whole, chunk);
    }
    assert!(foreign > 0);
}

/// Sends the requests of the head to the second target of a chain.
fn pose_as_predecessor(attacker: &Attacker, whole: &Chain, chunk: ChunkId) {
    let (chain, chain_version) = (whole.id, whole.version);
    let (from, target) = (whole.targets[0].id, whole.targets[1].id);
    let tail = attacker.address(target);
    let forward = storage::ForwardRequest {
        sharer: types::user::Sharer::Background,
        horizon: Default::default(),
        chain,
        chain_version,
        from,
        chunk,
        chunk_size: 1 << 20,
        update_version: ChunkVersion(1),
        change: Some(storage::Change::Update(Update::Extend { length: 1 })),
        payload: None,
        checksum: Checksum::default(),
        tag: None,
    };
    let list = storage::ListChunksRequest {
        chain,
        chain_version,
        target,
        from: chunk,
        limit: 1,
    };
    let adopt = storage::AdoptChannelsRequest {
        chain,
        chain_version,
        target,
        channels: Vec::new(),
    };
    let finish = storage::FinishSyncRequest {
        chain,
        chain_version,
        target,
    };
    for refused in [
        attacker.ask::<storage::ForwardUpdate>(tail, &forward).err(),
        attacker.ask::<storage::ListChunks>(tail, &list).err(),
        attacker.ask::<storage::AdoptChannels>(tail, &adopt).err(),
        attacker.ask::<storage::FinishSync>(tail, &finish).err(),
    ] {
        // Other checks refuse with the same code.
        let is_for_sender = |status: &Status| status.message.contains("the sender has no target");
        assert_eq!(
            refused.filter(is_for_sender).map(|status| status.code),
            Some(StatusCode::WrongRole)
        );
    }
}

/// It gets no new list, so it would accept the keys that are removed later.
#[test]
fn a_removed_metadata_server_that_still_runs_stops_serving() {
    let cluster = Cluster::up(&["--storage", "1", "--replicas", "1", "--mgmtd", "3"]);
    let attacker = Attacker::of_mount(&cluster, "key", &[], Transports::tcp());
    let mut nodes = attacker.map.nodes.values();
    let server = nodes
        .find(|node| node.kind == NodeKind::Meta)
        .expect("there is one");
    let ask = || {
        let connected = attacker
            .endpoint
            .transport_to(&server.addresses[0], wait::now() + LIMIT);
        attacker.runtime.block_on(connected)
    };
    ask().expect("the server serves");
    // A manager that hangs must not hide the refusals of the others.
    let leader = servers::leader(&cluster).expect("the cluster has a leader");
    let silent = if servers::name_of(&cluster, leader) == "mgmtd-3" {
        "mgmtd-2"
    } else {
        "mgmtd-3"
    };
    tests::process::signal(cluster.pid(silent), rustix::process::Signal::STOP);
    cluster
        .command(&["admin", "access", "remove", "meta-1"])
        .expect_ok("access remove");
    wait::until("the server to refuse the key", LIMIT, || match ask() {
        Err(status) if status.message.contains("it was removed") => Ok(()),
        other => Err(format!("{other:?}")),
    });
    cluster.kill(silent);
}

#[test]
fn an_invitation_makes_one_entry_in_the_log() {
    let cluster = Cluster::up(&["--storage", "1", "--replicas", "1"]);
    let thief = Thief::new(&cluster, invitation(&joined::invite(&cluster, "new", &[])));
    let [first, second] = [1, 2].map(|byte| types::access::PublicKey([byte; 32]));
    wait::until("the invitation to work", LIMIT, || {
        thief.ask::<Join>(&first).map_err(|status| status.message)
    });
    let log = || {
        std::fs::metadata(cluster.dir().join("mgmtd-1/data/raft.log"))
            .expect("it exists")
            .len()
    };
    let before = log();
    for _ in 0..100 {
        thief
            .ask::<Join>(&first)
            .expect("a repeated request succeeds");
    }
    assert!(log() < before + 2000);
    thief
        .ask::<Join>(&second)
        .expect_err("another key cannot use it");
}

#[test]
fn a_version_of_the_list_that_does_not_exist_confirms_nothing() {
    let cluster = Cluster::up(&["--storage", "1", "--replicas", "1"]);
    let (thief, mut heartbeat) = Thief::replace(&cluster, "meta-1", NodeKind::Meta);
    heartbeat.principals = RoutingVersion(1 << 60);
    assert_eq!(thief.report(&mut heartbeat), Ok(()));
    joined::invite(&cluster, "new", &[]);
    let removed = cluster.command(&["admin", "access", "remove", "new"]);
    removed.expect_error(1, &["have not confirmed"]);
}

/// The configuration files of all managers still have its key.
#[test]
fn no_manager_accepts_the_key_of_a_removed_one() {
    let cluster = Cluster::up(&["--storage", "1", "--replicas", "1", "--mgmtd", "5"]);
    let leader = servers::leader(&cluster).expect("the cluster has a leader");
    let mut others = cluster.services();
    others.retain(|service| service.kind == "mgmtd" && service.node != Some(leader));
    let (away, stolen) = (&others[0], &others[1]);
    let id = stolen.node.expect("it is a server").to_string();
    let remove = || cluster.command(&["admin", "manager", "remove", &id]);
    cluster.kill(&away.name);
    remove().expect_error(1, &["would still accept the key", "--force"]);
    cluster.start(&away.name);
    remove().expect_ok("manager remove");
    // Without a leader, a manager accepts the managers of its configuration.
    cluster.kill(&servers::name_of(&cluster, leader));
    others
        .iter()
        .for_each(|service| cluster.kill(&service.name));
    let _alone = joined::Node::alone(&cluster, &away.name);
    let as_manager = |name| Thief {
        manager: format!(
            "{}#{}",
            away.address,
            key_of(&cluster, &away.name).public().expect("a key")
        ),
        ..Thief::new(&cluster, key_of(&cluster, name))
    };
    let (member, thief) = (as_manager(&others[2].name), as_manager(&stolen.name));
    wait::until("the manager to listen", LIMIT, || {
        member
            .ask::<GetManagers>(&())
            .map_err(|status| status.message)
    });
    // It looks for other managers twice a second.
    for _ in 0..10 {
        let refused = thief
            .ask::<GetManagers>(&())
            .expect_err("its key was removed");
        assert_eq!(refused.code, StatusCode::NotListed);
        wait::pause(Duration::from_millis(200));
    }
}

/// With shared memory or RDMA, a connection gives a server access to all buffers of the client.
#[test]
fn clients_disconnect_from_a_removed_storage_node_that_keeps_its_connections() {
    let cluster = Cluster::up(&["--storage", "2", "--replicas", "2", "--transport", "shm"]);
    for number in 0..16 {
        let mut file =
            std::fs::File::create(cluster.mount().join(number.to_string())).expect("a file");
        std::io::Write::write_all(&mut file, b"x")
            .and_then(|()| file.sync_all())
            .expect("it can be written");
    }
    let descriptors = format!("/proc/{}/fd", cluster.serving_pid());
    let open = || {
        std::fs::read_dir(&descriptors)
            .expect("the mount runs")
            .count()
    };
    let (before, stolen) = (open(), cluster.pid("storage-2"));
    tests::process::signal(stolen, rustix::process::Signal::STOP);
    cluster
        .command(&["admin", "access", "remove", "storage-2"])
        .expect_ok("access remove");
    wait::until("the mount to disconnect", Duration::from_secs(10), || {
        (open() < before)
            .then_some(())
            .ok_or(format!("{before} descriptors"))
    });
    cluster.kill("storage-2");
}

#[test]
fn the_leading_manager_is_removed_with_its_key() {
    let cluster = Cluster::up(&["--storage", "1", "--replicas", "1", "--mgmtd", "3"]);
    let leader = servers::leader(&cluster).expect("the cluster has a leader");
    let name = servers::name_of(&cluster, leader);
    let mut client = Thief::new(&cluster, key_of(&cluster, "storage-1"));
    let managers = client.ask::<GetManagers>(&()).expect("a manager answers");
    let mut members = managers.members.into_iter();
    let removed = members.find(|(id, _)| id.to_string() == leader.to_string());
    client.manager = removed.expect("the leader is a member").1;
    cluster
        .command(&["admin", "manager", "remove", &leader.to_string()])
        .expect_ok("manager remove");
    // Its answer would stay the same for ever.
    wait::until(
        "the removed manager to refuse",
        LIMIT,
        || match client.ask::<GetManagers>(&()) {
            Err(status) if status.code == StatusCode::NotLeader => Ok(()),
            other => Err(format!("{other:?}")),
        },
    );
    cluster.kill(&name);
    let listed = cluster
        .command(&["admin", "access", "list"])
        .expect_ok("access list")
        .stdout;
    assert!(!listed.contains(&format!("mgmtd-{leader}")), "{listed}");
}

#[test]
fn a_removed_storage_node_stays_out_of_an_open_cluster() {
    let cluster = Cluster::up(&["--storage", "2", "--replicas", "2"]);
    let (_, mut heartbeat) = Thief::replace(&cluster, "storage-2", NodeKind::Storage);
    for verb in [&["remove", "storage-2"][..], &["open"]] {
        cluster
            .command(&[&["admin", "access"], verb].concat())
            .expect_ok("access");
    }
    let thief = Thief::new(&cluster, key_of(&cluster, "storage-2"));
    heartbeat.principals = thief.map().version;
    assert_eq!(thief.report(&mut heartbeat), Err(StatusCode::Unauthorized));
}
