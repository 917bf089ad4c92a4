//! The map, and the messages of the managers.

use types::{
    chunk::ContentDigest,
    claim::{Claim, ClaimReply, NodeHolder},
    envelope::RequestFields,
    extension::Extensions,
    id::DirectoryLockId,
    job::Goal,
    rare::Rare,
    report::{Measurements, ServerReport, Traffic},
    setting::{Effect, Setting, SettingKey, SettingState},
};

use super::*;

#[test]
fn routing() {
    let chain = Chain {
        id: ChainId(1),
        version: ChainVersion(2),
        targets: vec![
            ChainTarget {
                id: TargetId(11),
                state: PublicState::Serving,
            },
            ChainTarget {
                id: TargetId(12),
                state: PublicState::Offline,
            },
        ],
        preferred: vec![TargetId(12), TargetId(11)],
        rare: Rare::NONE,
    };
    let node = Node {
        id: NodeId(1),
        kind: NodeKind::Storage,
        addresses: vec!["h:1".to_owned()],
        tags: vec![],
        status: NodeStatus::Alive,
        holder: None,
        extensions: Extensions::NONE,
    };
    let target = Target {
        id: TargetId(11),
        node: NodeId(1),
        disk: DiskIndex(0),
        chain: ChainId(1),
        opened_on: Some(DiskId(1)),
    };
    let table = ChainTable {
        id: ChainTableId(1),
        version: ChainTableVersion(1),
        chains: vec![ChainId(1)],
    };
    let map = RoutingInfo {
        version: RoutingVersion(9),
        cluster: Some(ClusterId(300)),
        namespace: Some(NamespaceId(5)),
        nodes: BTreeMap::from([(node.id, node)]),
        targets: BTreeMap::from([(target.id, target)]),
        chains: BTreeMap::from([(chain.id, chain)]),
        tables: BTreeMap::from([((table.id, table.version), table)]),
        stored: None,
    };
    on_the_wire(
        &map,
        "0901ac020105010101000103683a3100000000010b0b010001010101010102020b000c04020c0b000101010101010100",
    );
}

#[test]
fn claims() {
    let (boot, lock, since) = (BootId(3), DirectoryLockId(4), RoutingVersion(5));
    let claim = Claim {
        cluster: Some(ClusterId(7)),
        node: NodeId(2),
        kind: NodeKind::Meta,
        boot,
        lock,
        replaces: Some(since),
    };
    on_the_wire(&claim, "0107020103040105");
    let taken = ClaimReply::Taken {
        holder: Some(NodeHolder { boot, lock, since }),
        heard: Some(HeartbeatNumber(6)),
    };
    on_the_wire(
        &[ClaimReply::Granted(since), ClaimReply::Postponed, taken],
        "00050102010304050106",
    );
}

#[test]
fn heartbeats() {
    on_the_wire(
        &mgmtd::Heartbeat {
            node: NodeId(1),
            kind: NodeKind::Storage,
            boot: BootId(2),
            number: HeartbeatNumber(3),
            addresses: vec!["h:1".to_owned()],
            tags: vec![],
            disks: vec![mgmtd::DiskReport {
                times: types::rpc::mgmtd::DiskTimes::default(),
                disk: DiskIndex(0),
                id: Some(DiskId(1)),
                capacity_bytes: 1000,
                used_bytes: 10,
                failure: None,
            }],
            targets: vec![mgmtd::TargetReport {
                target: TargetId(11),
                chain_version: ChainVersion(1),
                state: LocalState::UpToDate,
                used_bytes: 10,
                rank: types::version::ReplicaRank(14),
            }],
            routing_version: RoutingVersion(5),
            resyncs: vec![mgmtd::ResyncReport {
                target: TargetId(12),
                done_chunks: 1,
                total_chunks: 2,
                done_bytes: 3,
                total_bytes: 4,
                sent_chunks: 5,
                sent_bytes: 6,
                bytes_per_second: 7,
                seconds_left: Some(8),
                left_chunks: 9,
            }],
            probes: vec![mgmtd::Probe {
                peer: NodeId(13),
                age_ms: 1,
                result: Err(2),
            }],
            cluster: Some(ClusterId(300)),
            principals: RoutingVersion(0),
            deleted: Vec::new(),
            changes_since: Some(HeartbeatNumber(2)),
            digests: vec![(TargetId(11), ContentDigest([15; 16]))],
            extensions: Extensions::NONE,
        },
        "010002030103683a310001000101e8070a0000000000010b01000a0e05010c01020304050607010809010d01010201ac0200000102010b0f0f0f0f0f0f0f0f0f0f0f0f0f0f0f0f00",
    );
}

#[test]
fn manager_messages_and_status() {
    on_the_wire(
        &Caller {
            client: ClientId(1),
            request: RequestId(2),
            identity: Identity {
                uid: 3,
                gid: 4,
                groups: Groups::Known(vec![5]),
            },
            grant: None,
            fields: RequestFields::default(),
        },
        "010203040001050000000000000000",
    );
    on_the_wire(
        &Identity {
            uid: 3,
            gid: 4,
            groups: Groups::CheckedByKernel,
        },
        "030401",
    );
    on_the_wire(
        &Status::new(StatusCode::ChainVersionMismatch, "old")
            .with_detail(Detail::Routing(RoutingVersion(9))),
        "c801036f6c64010900",
    );
    on_the_wire(
        &Status::new(StatusCode::NoSpace, "full").refused(),
        "d0010466756c6c0001",
    );
}

#[test]
fn operators_actions() {
    on_the_wire(
        &operator::AppendTableRequest {
            table: ChainTableId(1),
            chains: vec![ChainId(2), ChainId(300)],
        },
        "010202ac02",
    );
    on_the_wire(
        &operator::AddTargetRequest {
            chain: ChainId(1),
            node: NodeId(300),
            disk: DiskIndex(2),
        },
        "01ac0202",
    );
    on_the_wire(
        &operator::AddTargetReply {
            target: TargetId(300),
            version: ChainVersion(4),
        },
        "ac0204",
    );
    on_the_wire(
        &operator::RemoveTargetRequest {
            target: TargetId(11),
            replicas: operator::ReplicasPolicy::AllowFewer,
        },
        "0b01",
    );
    on_the_wire(
        &operator::SetPreferredRequest {
            chain: ChainId(1),
            order: vec![TargetId(12), TargetId(11)],
        },
        "01020c0b",
    );
    on_the_wire(&operator::RotateChainRequest { chain: ChainId(1) }, "01");
    on_the_wire(
        &operator::RotateChainReply {
            target: Some(TargetId(11)),
            version: ChainVersion(5),
        },
        "010b05",
    );
    on_the_wire(
        &operator::ForceLastServingRequest {
            chain: ChainId(1),
            target: TargetId(12),
            loss: operator::LossPolicy::Accept,
        },
        "010c01",
    );
    on_the_wire(
        &operator::Loss {
            chain: ChainId(1),
            version: ChainVersion(9),
            target: TargetId(12),
            left: Some(ChainVersion(5)),
            given_up: vec![(TargetId(11), NodeId(3), DiskIndex(0))],
            tables: vec![(ChainTableId(1), ChainTableVersion(2))],
        },
        "01090c0105010b0300010102",
    );
}

#[test]
fn manager_group_and_heartbeat_replies() {
    on_the_wire(
        &mgmtd::HeartbeatReply {
            is_set_aside: false,
            lease_ms: 2000,
            routing_version: RoutingVersion(5),
            step_down: vec![mgmtd::StepDown {
                target: TargetId(11),
                chain_version: ChainVersion(3),
            }],
            secret: None,
            delete: vec![(TargetId(9), DiskIndex(2))],
        },
        "d00f05010b030001090200",
    );
    on_the_wire(
        &mgmtd::ManagersReply {
            leader: Some(NodeId(201)),
            members: vec![(NodeId(201), "a:1".to_owned())],
            learners: vec![(NodeId(202), "b:1".to_owned())],
            cluster: Some(ClusterId(300)),
            boot: BootId(7),
        },
        "01c90101c90103613a3101ca0103623a3101ac0207",
    );
    on_the_wire(
        &mgmtd::AddManagerRequest {
            id: NodeId(202),
            address: "b:1".to_owned(),
        },
        "ca0103623a31",
    );
    on_the_wire(
        &mgmtd::EnlistManagerRequest {
            id: NodeId(202),
            boot: BootId(7),
            cluster: ClusterId(300),
        },
        "ca0107ac02",
    );
    on_the_wire(
        &mgmtd::RemoveManagerRequest {
            id: NodeId(202),
            force: true,
        },
        "ca0101",
    );
}

#[test]
fn routing_deltas() {
    let target = Target {
        id: TargetId(11),
        node: NodeId(1),
        disk: DiskIndex(0),
        chain: ChainId(1),
        opened_on: Some(DiskId(1)),
    };
    let delta = RoutingDelta {
        from: RoutingVersion(8),
        to: RoutingVersion(9),
        cluster: Some(ClusterId(300)),
        targets: Changes {
            put: vec![(target.id, target)],
            gone: vec![TargetId(10)],
        },
        ..RoutingDelta::default()
    };
    on_the_wire(
        &mgmtd::RoutingNews::Delta(delta),
        "02080901ac02000000010b0b0100010101010a0000000000",
    );
    on_the_wire(&mgmtd::RoutingNews::Nothing, "00");
}

/// The managers' log has goals, changes and jobs too.
#[test]
fn jobs() {
    use types::{
        id::JobId,
        job::{Goal, Job, JobChange, JobState, Scope},
    };
    let (old, new) = (NodeId(3), NodeId(7));
    let disk = Scope::disk(old, DiskIndex(2));
    let goals = [
        Goal::Drain(disk),
        Goal::Remove(old),
        Goal::Replace { old, new },
        Goal::Heal,
        Goal::Rebalance,
    ];
    on_the_wire(&goals, "0003010201030203070304");
    let (id, node, seconds) = (JobId(5), old, 60);
    let changes = [
        JobChange::Cancel(id),
        JobChange::Pause(None),
        JobChange::Resume(Some(id)),
        JobChange::Undrain(disk),
        JobChange::Maintain { node, seconds },
    ];
    on_the_wire(&changes, "000501000201050303010204033c");
    let job = Job {
        id,
        goal: Goal::Heal,
        state: JobState::Cancelled,
        moved: 8,
        moved_bytes: 9,
    };
    on_the_wire(&job, "0503030809");
}

#[test]
fn reports_and_settings() {
    let (name, value) = ("k".to_owned(), Some("1".to_owned()));
    let state = SettingState {
        name: name.clone(),
        value: value.clone(),
        effect: Effect::Refused("x".to_owned()),
    };
    let report = ServerReport {
        node: NodeId(7),
        kind: NodeKind::Storage,
        release: "r".to_owned(),
        level: 1,
        settings: vec![state],
        measured: Measurements {
            round_trips: vec![(NodeId(2), 3)],
            damaged: vec![ChunkId {
                inode: InodeId(4),
                index: 5,
            }],
            traffic: vec![Traffic {
                disk: DiskIndex(1),
                read: 6,
                written: 7,
            }],
            backup_age_seconds: Some(8),
            refusing: vec![DiskIndex(9)],
            map_failure: Some("m".to_owned()),
            meta: Some(types::report::MetaState {
                is_on_foundationdb: true,
                stands_by: false,
                clients: 2,
                store_failure: None,
                throttled_ms: 3,
                retirements: 4,
            }),
        },
    };
    on_the_wire(
        &report,
        "070001720101016b010131030178010203010405010106070108010901016d01010002000304",
    );
    let key = SettingKey {
        kind: NodeKind::Meta,
        name,
        node: Some(NodeId(7)),
    };
    let effects = vec![(NodeId(7), Some(Effect::Overridden))];
    on_the_wire(
        &Setting {
            key,
            value,
            effects,
        },
        "01016b010701013101070102",
    );
    on_the_wire(
        &[
            Goal::Relieve,
            Goal::Replicas {
                table: ChainTableId(1),
                count: 3,
            },
        ],
        "05060103",
    );
}

#[test]
fn a_storage_node_names_its_map() {
    let watch = mgmtd::WatchRoutingRequest {
        known: RoutingVersion(4),
        wait_ms: 5,
        cluster: Some(ClusterId(6)),
    };
    let newest = types::routing::MapDigest {
        version: RoutingVersion(2),
        checksum: types::checksum::Checksum(3),
    };
    let node = NodeId(1);
    on_the_wire(
        &mgmtd::FollowRoutingRequest {
            node,
            newest,
            watch,
        },
        "01020304050106",
    );
}

#[test]
fn a_mount_reports_its_fence_and_its_refused_data() {
    on_the_wire(
        &mgmtd::WriteBackReport {
            fence: Some("a".to_owned()),
            saved_in: vec!["b".to_owned()],
            refused_count: 3,
            refused: vec!["c".to_owned()],
        },
        "01016101016203010163",
    );
}
