//! Compares encodings with expected bytes. A failure means that a format has changed which other releases read.

use std::{collections::BTreeMap, fmt::Write as _};

use types::{
    acl::{Acl, Acls, ExtendedAcl, NamedRights},
    capability::{Capability, Rights},
    chain::{Chain, ChainTable, ChainTarget},
    checksum::Checksum,
    chunk::{ChunkId, ChunkMeta, PendingMeta, Update, UpdateTag},
    codec::{DecodeError, Versioned, decode, decode_body, encode, encode_body},
    data_set::{
        DataSet, DataSetOptions, DataSetState, DataSetUse, LeftOut, Listing, ObjectFile, Work,
        WorkKind,
    },
    dentry::Dentry,
    grant::{Account, Grant, Tree},
    id::{
        BootId, ChainId, ChainTableId, ChannelId, ChannelSeq, ClientId, ClusterId, DiskId,
        DiskIndex, InodeId, NamespaceId, NodeId, RequestId, SessionId, TargetId,
    },
    inode::{FileKind, Inode, InodeData, SpecialKind, Times, TruncateIntent, WrittenBy},
    layout::Layout,
    lease::Fact,
    lock::{FileLock, LockMode, OwnedLocks},
    node::{Node, NodeKind, NodeStatus},
    routing::RoutingInfo,
    routing_delta::{Changes, RoutingDelta},
    rpc::{BulkIndex, Caller, backup, meta, mgmtd, mover, operator, storage},
    session::FileSession,
    status::{Detail, Status, StatusCode},
    target::{LocalState, PublicState, Target},
    upload::{FileVersion, PartialUpload, Upload, UploadedFile},
    user::{Groups, Identity},
    version::{
        ChainTableVersion, ChainVersion, ChunkVersion, HeartbeatNumber, RoutingVersion,
        TruncateVersion,
    },
};

fn hex(bytes: &[u8]) -> String {
    bytes.iter().fold(String::new(), |mut text, byte| {
        write!(text, "{byte:02x}").unwrap();
        text
    })
}

#[track_caller]
fn persisted<T: Versioned + PartialEq + std::fmt::Debug>(value: &T, golden: &str) {
    let bytes = encode(value);
    assert_eq!(hex(&bytes), golden);
    assert_eq!(&decode::<T>(&bytes).unwrap(), value);
}

#[track_caller]
fn on_the_wire<T>(value: &T, golden: &str)
where
    T: serde::Serialize + serde::de::DeserializeOwned + PartialEq + std::fmt::Debug,
{
    let bytes = encode_body(value);
    assert_eq!(hex(&bytes), golden);
    assert_eq!(&decode_body::<T>(&bytes).unwrap(), value);
}

fn layout() -> Layout {
    Layout {
        table: ChainTableId(1),
        table_version: ChainTableVersion(2),
        chunk_size: 1 << 20,
        stripe_size: 4,
        base: 3,
        seed: 0x0102,
    }
}

fn tag() -> UpdateTag {
    UpdateTag {
        client: ClientId(0x55),
        channel: ChannelId(6),
        seq: ChannelSeq(7),
    }
}

fn inode(data: InodeData) -> Inode {
    let times = Times {
        atime_ns: 1,
        mtime_ns: 2,
        ctime_ns: 3,
        btime_ns: 4,
    };
    Inode {
        id: InodeId(300),
        uid: 10,
        gid: 20,
        mode: 0o644,
        nlink: 1,
        times,
        acls: Acls::default(),
        has_extras: false,
        data_set: None,
        data,
        tree: None,
    }
}

#[test]
fn inodes() {
    let mut written_by = WrittenBy::default();
    written_by.note(ClientId(8), 300_000_000_000);
    written_by.note(ClientId(9), 301_000_000_000);
    persisted(
        &inode(InodeData::File {
            length: 5,
            truncate_version: TruncateVersion(6),
            layout: layout(),
            truncating: Some(TruncateIntent { length: 9 }),
            holes: 7,
            written_by,
        }),
        "0600ac020a14a40301020403040000000000050601028080400403820201090709ad02ac0200",
    );
    persisted(
        &inode(InodeData::Directory {
            parent: InodeId(1),
            layout: None,
        }),
        "0600ac020a14a40301020403040000000001010000",
    );
    persisted(
        &inode(InodeData::Symlink {
            target: b"a/b".to_vec(),
        }),
        "0600ac020a14a4030102040304000000000203612f6200",
    );
    persisted(
        &inode(InodeData::Special {
            kind: SpecialKind::BlockDevice,
            device: 300,
        }),
        "0600ac020a14a4030102040304000000000303ac0200",
    );
}

#[test]
fn acls() {
    let mut directory = inode(InodeData::Directory {
        parent: InodeId(1),
        layout: None,
    });
    let named = |id, rights| vec![NamedRights { id, rights }];
    let extended = ExtendedAcl {
        group: 5,
        users: named(300, 7),
        groups: named(8, 4),
    };
    directory.acls = Acls {
        access: Some(Box::new(extended)),
        default: Some(Box::new(Acl {
            mode: 0o750,
            extended: None,
        })),
    };
    directory.has_extras = true;
    directory.data_set = Some(InodeId(300));
    persisted(
        &directory,
        "0600ac020a14a4030102040304010501ac020701080401e803000101ac0201010000",
    );
}

#[test]
fn an_inode_of_version_5_is_in_no_tree() {
    let mut symlink = inode(InodeData::Symlink {
        target: b"a/b".to_vec(),
    });
    let older = [
        5, 0, 0xac, 2, 10, 20, 0xa4, 3, 1, 2, 4, 3, 4, 0, 0, 0, 0, 2, 3, b'a', b'/', b'b',
    ];
    assert_eq!(decode(&older).as_ref(), Ok(&symlink));
    symlink.tree = Some(InodeId(9));
    persisted(&symlink, "0600ac020a14a4030102040304000000000203612f620109");
}

#[test]
fn grants_and_capabilities() {
    let grant = Grant {
        users: "5-7,9".parse().unwrap(),
        groups: "8".parse().unwrap(),
        others: Account { uid: 3, gid: 4 },
        read_only: true,
        tree: Some(Tree {
            top: InodeId(300),
            path: "/a".to_owned(),
        }),
    };
    on_the_wire(&grant, "020507090901080803040101ac02022f61");
    let capability = Capability {
        secret: [1, 2, 3, 4],
        rights: Rights {
            read: true,
            write: false,
        },
        tag: [7; 16],
    };
    on_the_wire(&capability, "01020304010007070707070707070707070707070707");
    on_the_wire(&Identity::of_client(), "000002");
}

#[test]
fn inodes_of_other_versions_are_refused() {
    for version in [1, 4, 7] {
        let refused = DecodeError::Version {
            found: version,
            expected: 6,
        };
        let [low, high] = version.to_le_bytes();
        assert_eq!(decode::<Inode>(&[low, high, 1]), Err(refused));
    }
}

#[test]
fn dentries_and_sessions() {
    persisted(
        &Dentry {
            inode: InodeId(300),
            kind: FileKind::Symlink,
        },
        "0100ac0202",
    );
    persisted(
        &Dentry {
            inode: InodeId(300),
            kind: FileKind::Special(SpecialKind::Fifo),
        },
        "0100ac020300",
    );
    persisted(
        &FileSession {
            id: SessionId(1),
            inode: InodeId(2),
            client: ClientId(3),
            opened_ns: 4,
            runs: true,
        },
        "02000102030401",
    );
    let mut locks = OwnedLocks::default();
    locks.lock(FileLock {
        first: 1,
        last: 300,
        mode: LockMode::Exclusive,
        pid: 5,
    });
    persisted(&locks, "01000101ac020105");
}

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
    };
    let node = Node {
        id: NodeId(1),
        kind: NodeKind::Storage,
        addresses: vec!["h:1".to_owned()],
        tags: vec![],
        status: NodeStatus::Alive,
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
    persisted(
        &RoutingInfo {
            version: RoutingVersion(9),
            cluster: Some(ClusterId(300)),
            namespace: Some(NamespaceId(5)),
            nodes: BTreeMap::from([(node.id, node)]),
            targets: BTreeMap::from([(target.id, target)]),
            chains: BTreeMap::from([(chain.id, chain)]),
            tables: BTreeMap::from([((table.id, table.version), table)]),
        },
        "03000901ac020105010101000103683a310000010b0b010001010101010102020b000c04020c0b01010101010101",
    );
}

#[test]
fn storage_messages() {
    let chunk = ChunkId {
        inode: InodeId(300),
        index: 2,
    };
    on_the_wire(
        &storage::UpdateRequest {
            updates: vec![storage::UpdateItem {
                chain: ChainId(1),
                chain_version: ChainVersion(2),
                chunk,
                chunk_size: 1 << 20,
                update: Update::Write {
                    offset: 4096,
                    length: 8192,
                },
                payload: Some(BulkIndex(0)),
                checksum: Checksum(0xe306_9283),
                tag: tag(),
                guard: storage::Guard::AtEnd,
                capability: None,
            }],
        },
        "010102ac02028080400080208040010083a59a980e5506070100",
    );
    on_the_wire(
        &storage::ForwardRequest {
            chain: ChainId(1),
            chain_version: ChainVersion(2),
            from: TargetId(11),
            chunk,
            chunk_size: 1 << 20,
            update_version: ChunkVersion(4),
            change: Some(storage::Change::Replace { length: 5 }),
            payload: None,
            checksum: Checksum(6),
            tag: None,
        },
        "01020bac020280804004010105000600",
    );
    on_the_wire(
        &storage::AdoptChannelsRequest {
            chain: ChainId(1),
            chain_version: ChainVersion(2),
            target: TargetId(11),
            channels: vec![storage::ChannelDone {
                tag: tag(),
                chunk,
                done: storage::UpdateDone {
                    length: 5,
                    commit_version: ChunkVersion(4),
                    chain_version: ChainVersion(2),
                    checksum: Checksum(6),
                },
            }],
        },
        "01020b01550607ac020205040206",
    );
}

#[test]
fn reads_and_chunks() {
    let chunk = ChunkId {
        inode: InodeId(300),
        index: 2,
    };
    on_the_wire(
        &storage::ReadRequest {
            reads: vec![storage::ReadItem {
                chain: ChainId(1),
                chain_version: ChainVersion(2),
                target: TargetId(11),
                chunk,
                offset: 1,
                length: 2,
                destination: BulkIndex(0),
                destination_offset: 3,
                capability: None,
            }],
            mode: storage::ReadMode::Linearizable,
        },
        "0101020bac0202010200030000",
    );
    on_the_wire(
        &ChunkMeta {
            id: chunk,
            exists: true,
            length: 100,
            commit_version: ChunkVersion(3),
            chain_version: ChainVersion(2),
            checksum: Checksum(7),
            tag: Some(tag()),
            pending: Some(PendingMeta {
                update_version: ChunkVersion(4),
                exists: false,
                length: 0,
                chain_version: ChainVersion(2),
                checksum: Checksum(0),
                tag: None,
            }),
        },
        "ac020201640302070155060701040000020000",
    );
}

#[test]
fn backup_messages() {
    on_the_wire(
        &backup::BeginBackupReply {
            taken_ns: 300,
            format: 2,
        },
        "ac0202",
    );
    let after = b"ab".to_vec();
    on_the_wire(&backup::ReadBackupRequest { after }, "026162");
    on_the_wire(
        &backup::ReadBackupReply {
            records: vec![(b"a".to_vec(), b"bc".to_vec())],
            more: true,
        },
        "01016102626301",
    );
    let (index, length) = (2, 5);
    on_the_wire(
        &storage::MeasureFilesReply {
            files: vec![storage::HeldOfFile {
                inode: InodeId(300),
                bytes: 1500,
                last: storage::LastChunk { index, length },
            }],
            next: Some(ChunkId {
                inode: InodeId(300),
                index: 3,
            }),
        },
        "01ac02dc0b020501ac0203",
    );
    let after = Some(InodeId(7));
    on_the_wire(&meta::ListLackingRequest { after }, "0107");
    on_the_wire(
        &meta::LackingReply {
            files: vec![(InodeId(7), b"/a".to_vec())],
            more: false,
        },
        "0107022f6100",
    );
    on_the_wire(
        &meta::UnlinkRequest {
            parent: InodeId(1),
            name: b"a".to_vec(),
            hold: Some(meta::Hold {
                session: SessionId(2),
                inodes: vec![InodeId(7), InodeId(300)],
            }),
        },
        "01016101020207ac02",
    );
    on_the_wire(
        &meta::ChangedNames {
            directories: Vec::new(),
            inodes: vec![InodeId(300)],
            held: Some(InodeId(300)),
        },
        "0001ac0201ac02",
    );
}

#[test]
fn messages_about_leases() {
    on_the_wire(
        &meta::PollRequest {
            term: 300,
            confirmed: 2,
            open: vec![(InodeId(7), SessionId(2))],
            ends: false,
        },
        "ac020201070200",
    );
    on_the_wire(
        &meta::PollReply {
            term: 5,
            notices: vec![
                Fact::Name(InodeId(1), b"a".to_vec()),
                Fact::Inode(InodeId(300)),
                Fact::File(InodeId(7)),
                Fact::Locks(InodeId(7)),
                Fact::Written(InodeId(7), SessionId(3)),
            ],
            last: 9,
            away: Some(meta::Away { ms: 300, now_ns: 7 }),
        },
        "05050001016102ac02040705070607030901ac0207",
    );
    on_the_wire(
        &meta::GiveBackRequest {
            inode: InodeId(7),
            session: SessionId(3),
        },
        "0703",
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
            cut_off: vec![TargetId(13)],
            cluster: Some(ClusterId(300)),
            principals: RoutingVersion(0),
            deleted: Vec::new(),
        },
        "010002030103683a310001000101e8070a000000010b01000a05010c01020304050607010809010d01ac020000",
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
        },
        "01020304000105",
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
            lease_ms: 2000,
            routing_version: RoutingVersion(5),
            step_down: vec![mgmtd::StepDown {
                target: TargetId(11),
                chain_version: ChainVersion(3),
            }],
            secret: None,
            delete: vec![(TargetId(9), DiskIndex(2))],
        },
        "d00f05010b0300010902",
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
        "02080901ac02000000010b0b0100010101010a00000000",
    );
    on_the_wire(&mgmtd::RoutingNews::Nothing, "00");
}

fn options() -> DataSetOptions {
    DataSetOptions {
        uid: 5,
        gid: 6,
        mode: 0o644,
        chunk_size: 4 << 20,
        table: Some(ChainTableId(2)),
        limit_bytes: Some(300),
        refresh_s: None,
        keep: true,
    }
}

fn work() -> Work {
    Work {
        kind: WorkKind::Evict,
        below: "a/".to_owned(),
        up_to: "a/b".to_owned(),
        next: Some(ChunkId {
            inode: InodeId(300),
            index: 4,
        }),
        files: 3,
        bytes: 300,
    }
}

#[test]
fn data_sets() {
    persisted(
        &DataSet {
            directory: InodeId(300),
            parent: InodeId(1),
            path: "/d".to_owned(),
            source: "s3://l/".to_owned(),
            options: options(),
            state: DataSetState::Refreshing {
                applies: true,
                force: false,
            },
            is_named: true,
            files: 7,
            bytes: 8,
            listing: Listing {
                up_to: "k".to_owned(),
                ended_ns: 9,
                found: 10,
                added: 11,
                changed: 12,
                vanished: 13,
                left_out: 1,
                examples: vec![("/".to_owned(), LeftOut::NoPath)],
            },
            work: Some(work()),
            failure: Some("no".to_owned()),
        },
        "0100ac0201022f640773333a2f2f6c2f0506a40380808002010201ac020001020100010708016b090a0b0c0d0101012f00010102612f03612f6201ac020403ac0201026e6f",
    );
    persisted(
        &ObjectFile {
            inode: InodeId(300),
            parent: InodeId(1),
            length: 5,
            chunk_size: 300,
            etag: "e".to_owned(),
        },
        "0100ac020105ac020165",
    );
}

#[test]
fn messages_about_data_sets() {
    on_the_wire(
        &meta::AddDataSetRequest {
            parent: InodeId(1),
            path: "/d".to_owned(),
            source: "s3://l/".to_owned(),
            options: options(),
        },
        "01022f640773333a2f2f6c2f0506a40380808002010201ac020001",
    );
    on_the_wire(
        &meta::ImportRequest {
            data_set: InodeId(300),
            after: "a".to_owned(),
            objects: vec![meta::ListedObject {
                key: "b".to_owned(),
                length: 5,
                etag: "e".to_owned(),
                modified_ns: -1,
            }],
            is_last: true,
        },
        "ac0201610101620501650101",
    );
    for (change, golden) in [
        (
            meta::DataSetChange::Refresh {
                applies: true,
                force: false,
            },
            "ac02000100",
        ),
        (meta::DataSetChange::Remove, "ac0201"),
        (meta::DataSetChange::Failed(None), "ac020200"),
        (
            meta::DataSetChange::Begin(WorkKind::Load, "a/".to_owned()),
            "ac02030002612f",
        ),
        (
            meta::DataSetChange::Progress {
                from: work(),
                to: None,
            },
            "ac02040102612f03612f6201ac020403ac0200",
        ),
    ] {
        let data_set = InodeId(300);
        on_the_wire(&meta::ChangeDataSetRequest { data_set, change }, golden);
    }
}

#[test]
fn messages_of_movers() {
    let added = DataSetUse::of_numbers([1, 2, 3, 4, 5, 6, 7, 8]);
    let data_set = InodeId(300);
    on_the_wire(
        &meta::CountUseRequest { data_set, added },
        "ac020102030405060708",
    );
    on_the_wire(
        &mover::FetchRequest {
            inode: InodeId(300),
            index: 1,
            offset: 2,
            length: 3,
            destination: BulkIndex(0),
            capability: None,
        },
        "ac020102030000",
    );
    on_the_wire(
        &mover::FetchReply {
            checksum: Checksum(7),
            is_stored: true,
        },
        "0701",
    );
}

fn uploaded() -> UploadedFile {
    let version = FileVersion {
        inode: InodeId(300),
        truncate_version: TruncateVersion(1),
        length: 5,
        mtime_ns: -1,
        written_by: WrittenBy::default(),
    };
    UploadedFile {
        version: Some(version),
        etag: "e".to_owned(),
        partial: Some(PartialUpload {
            id: "i".to_owned(),
            version,
        }),
    }
}

#[test]
fn uploads() {
    let upload = Upload {
        directory: InodeId(300),
        path: "/d".to_owned(),
        target: "s3://l/".to_owned(),
        files: 1,
        bytes: 2,
        waiting: 3,
        problems: vec![("k".to_owned(), "r".to_owned())],
        failure: None,
        ends: true,
    };
    persisted(
        &upload,
        "0100ac02022f640773333a2f2f6c2f01020301016b01720001",
    );
    persisted(
        &uploaded(),
        "010001ac020105010000000165010169ac02010501000000",
    );
    on_the_wire(
        &meta::BindUploadRequest {
            directory: InodeId(300),
            path: "/d".to_owned(),
            target: Some("s3://l/".to_owned()),
        },
        "ac02022f64010773333a2f2f6c2f",
    );
    on_the_wire(
        &meta::NoteUploadRequest {
            directory: InodeId(300),
            upload: None,
            files: vec![("k".to_owned(), uploaded())],
            removed: vec!["r".to_owned()],
        },
        "ac020001016b01ac020105010000000165010169ac02010501000000010172",
    );
    on_the_wire(
        &meta::ListUploadedRequest {
            directory: InodeId(300),
            below: "a/".to_owned(),
            after: "a/b".to_owned(),
        },
        "ac0202612f03612f62",
    );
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
