//! Compares encodings with expected bytes. A failure means that a format has changed which other
//! releases read.

mod data_sets;
mod delegations;
mod limits;
mod managers;
mod publishing;
mod rare;

use std::{collections::BTreeMap, fmt::Write as _};

use types::{
    acl::{Acl, Acls, ExtendedAcl, NamedRights},
    capability::{Capability, Rights},
    chain::{Chain, ChainTable, ChainTarget},
    checksum::Checksum,
    chunk::{ChunkId, ChunkMeta, PendingMeta, Update, UpdateTag},
    codec::{DecodeError, Versioned, decode, decode_body, encode, encode_body},
    data_set::{
        DataSet, DataSetOptions, DataSetState, DataSetUse, Eviction, LeftOut, Listing, ObjectFile,
    },
    dentry::Dentry,
    grant::{Account, Grant, Tree},
    id::{
        BootId, ChainId, ChainTableId, ChannelId, ChannelSeq, ClientId, ClusterId, DiskId,
        DiskIndex, InodeId, NamespaceId, NodeId, RequestId, SessionId, TargetId,
    },
    inode::{
        FileKind, Inode, InodeData, InodeFlags, SpecialKind, Times, TruncateIntent, WrittenBy,
    },
    layout::Layout,
    lease::Fact,
    lock::{FileLock, LockMode, OwnedLocks},
    node::{Node, NodeKind, NodeStatus},
    rare::Rare,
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
        rare: Rare::NONE,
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
        birth_ns: 4,
    };
    Inode {
        id: InodeId(300),
        uid: 10,
        gid: 20,
        mode: 0o644,
        nlink: 1,
        times,
        acls: Acls::default(),
        flags: InodeFlags::NONE,
        data_set: None,
        data,
        tree: None,
        rare: Rare::NONE,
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
        "0a00ac020a14a403010204030400000000050601028080400403820200010907098084fea7e10880f092cbdd08000000",
    );
    persisted(
        &inode(InodeData::Directory {
            parent: InodeId(1),
            layout: None,
        }),
        "0a00ac020a14a4030102040304000000010100000000",
    );
    persisted(
        &inode(InodeData::Symlink {
            target: b"a/b".to_vec(),
        }),
        "0a00ac020a14a40301020403040000000203612f62000000",
    );
    persisted(
        &inode(InodeData::Special {
            kind: SpecialKind::BlockDevice,
            device: 300,
        }),
        "0a00ac020a14a40301020403040000000303ac02000000",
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
    directory.note_extras();
    directory.data_set = Some(InodeId(300));
    persisted(
        &directory,
        "0a00ac020a14a4030102040304010501ac020701080401e8030001ac02010100002000",
    );
}

#[test]
fn an_inode_in_a_tree() {
    let mut symlink = inode(InodeData::Symlink {
        target: b"a/b".to_vec(),
    });
    symlink.tree = Some(InodeId(9));
    persisted(
        &symlink,
        "0a00ac020a14a40301020403040000000203612f6201090000",
    );
}

#[test]
fn a_counted_inode() {
    let mut symlink = inode(InodeData::Symlink { target: vec![b'a'] });
    symlink.set_counted(true);
    persisted(&symlink, "0a00ac020a14a4030102040304000000020161000100");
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
    for version in [1, 9, 11] {
        let refused = DecodeError::Version {
            found: version,
            expected: 10,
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
fn guards_of_updates() {
    // The match stops compiling with a new variant, which older releases would refuse.
    for guard in [
        storage::Guard::None,
        storage::Guard::Unwritten,
        storage::Guard::Until(ChunkVersion(4)),
        storage::Guard::AtEnd,
    ] {
        let golden = match guard {
            storage::Guard::None => "00",
            storage::Guard::Unwritten => "01",
            storage::Guard::Until(_) => "0204",
            storage::Guard::AtEnd => "03",
        };
        on_the_wire(&guard, golden);
    }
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
                guard: storage::Guard::Unwritten,
                capability: None,
            }],
        },
        "010102ac02028080400080208040010083a59a980e5506070100",
    );
    on_the_wire(
        &storage::ForwardRequest {
            sharer: types::user::Sharer::Background,
            horizon: Default::default(),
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
        "01020bac0202808040040101050006000100",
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
                is_sealed: true,
                inode: InodeId(300),
                bytes: 1500,
                last: storage::LastChunk { index, length },
            }],
            next: Some(ChunkId {
                inode: InodeId(300),
                index: 3,
            }),
        },
        "01ac02dc0b02050101ac0203",
    );
    let after = Some(InodeId(7));
    on_the_wire(&meta::ListLackingRequest { after }, "0107");
    on_the_wire(
        &meta::LackingReply {
            files: vec![(InodeId(7), meta::Loss::Lost, b"/a".to_vec())],
            more: false,
        },
        "010700022f6100",
    );
    on_the_wire(
        &meta::UnlinkRequest {
            parent: InodeId(1),
            name: b"a".to_vec(),
            hold: Some(meta::Hold {
                session: SessionId(2),
                inodes: vec![InodeId(7), InodeId(300)],
                expected: Some(InodeId(9)),
            }),
            is_temporary: false,
        },
        "01016101020207ac02010900",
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
fn messages_between_metadata_servers() {
    let (client, inode) = (ClientId(2), InodeId(7));
    let changer = Some(meta::Changer {
        client,
        expected: None,
    });
    let (process, facts) = (types::id::ProcessId(5), vec![Fact::Directory(inode)]);
    on_the_wire(
        &meta::TellRequest {
            id: 1,
            process,
            changer,
            facts,
        },
        "0105010200010807",
    );
    on_the_wire(
        &meta::Reader {
            inode,
            client,
            session: SessionId(3),
            grant: None,
        },
        "07020300",
    );
    on_the_wire(
        &meta::DoneRequest {
            id: 1,
            ending: meta::Ending::Unknown,
        },
        "0102",
    );
    let (files, wait) = (vec![inode], meta::RecallWait::Looks);
    on_the_wire(
        &meta::RecallRequest {
            reader: client,
            writer: ClientId(3),
            moves: 4,
            files,
            since: Some(9),
            wait,
        },
        "0203040107010901",
    );
    on_the_wire(
        &meta::RecallReply {
            was_written: true,
            ended: 9,
        },
        "0109",
    );
    on_the_wire(&meta::AskRequest::Unused(vec![(client, inode)]), "01010207");
    let limit = types::limit::LimitId {
        kind: types::limit::LimitKind::Cache,
        top: inode,
    };
    let needed = types::limit::Amount { bytes: 5, files: 1 };
    on_the_wire(
        &meta::AdmitRequest {
            id: 1,
            limit,
            needed,
            spare_bytes: 6,
            directory: None,
        },
        "01010705010600",
    );
}

#[test]
fn messages_about_leases() {
    on_the_wire(
        &meta::FollowRequest {
            term: 300,
            confirmed: 2,
            open: vec![(InodeId(7), Some(SessionId(2)))],
            ends: false,
            has_reported: true,
            has_asked: false,
            moves: 3,
        },
        "ac02020107010200010003",
    );
    on_the_wire(
        &meta::FollowReply {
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
    on_the_wire(
        &meta::ReclaimRequest {
            inode: InodeId(7),
            session: SessionId(3),
            since_ns: 300,
        },
        "0703ac02",
    );
}
