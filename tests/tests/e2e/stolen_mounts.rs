//! What an attacker gets who has the key of a mount (protocol AU8 to AU14, AU21).

use std::{
    fs::{self, Permissions},
    os::unix::fs::{MetadataExt as _, PermissionsExt as _, chown},
    path::Path,
};

use net::{Bulk, Transports};
use tests::{cluster::Cluster, run, wait};
use types::{
    checksum::Checksum,
    chunk::{ChunkId, Update, UpdateTag},
    codec,
    id::{ChannelId, ChannelSeq, ClientId, InodeId, LockOwner, SessionId},
    lease::Fact,
    lock::{FileLock, LockMode},
    rpc::{BulkIndex, meta, mgmtd, storage},
    session::ClientSession,
    status::{Detail, Status, StatusCode},
    user::{Groups, Identity},
};

use super::{
    attacker::{Attacker, CONTENT, LIMIT},
    grants::is_root,
};

/// Creates a file, and returns its inode.
fn file(path: &Path, owner: u32, mode: u32) -> InodeId {
    fs::write(path, CONTENT).expect("a file can be written");
    fs::File::open(path)
        .and_then(|file| file.sync_all())
        .expect("it can be synced");
    own(path, owner, mode)
}

fn own(path: &Path, owner: u32, mode: u32) -> InodeId {
    chown(path, Some(owner), Some(owner)).expect("root may");
    fs::set_permissions(path, Permissions::from_mode(mode)).expect("root may");
    InodeId(fs::metadata(path).expect("it exists").ino())
}

/// The users and groups that an attacker may claim to be.
fn claims() -> Vec<Identity> {
    let mut claims = vec![Identity::of_client()];
    for id in [0, 1000, 2000, 65534, u32::MAX] {
        let groups = [Groups::Known(vec![0, 1000, 2000]), Groups::CheckedByKernel];
        claims.extend(groups.map(|groups| Identity {
            uid: id,
            gid: id,
            groups,
        }));
    }
    claims
}

#[test]
fn a_stolen_mount_gets_only_the_chunks_that_its_grant_allows() {
    if !is_root() {
        return;
    }
    let cluster = Cluster::up(&["--storage", "1", "--replicas", "1"]);
    let top = cluster.mount();
    cluster
        .command(&["admin", "tree", "create", "/team"])
        .expect_ok("tree create");
    let files = [
        file(&top.join("team/mine"), 1000, 0o600),
        file(&top.join("team/of another user"), 2000, 0o660),
        file(&top.join("team/of root"), 0, 0o660),
        file(&top.join("team/public"), 0, 0o644),
        file(&top.join("team/setuid"), 0, 0o4777),
        file(&top.join("outside"), 1000, 0o666),
    ];
    let [all, read, none] = [[true, true], [true, false], [false, false]];
    let user = ["--users", "1000", "--groups", "1000", "--tree", "/team"];
    let grants: [(&[&str], _); 4] = [
        (&[], [all, all, none, read, all, all]),
        (&["--read-only"], [read, read, none, read, read, read]),
        (
            &["--keep-root", "--tree", "/team"],
            [all, all, all, all, all, none],
        ),
        (&user, [all, none, none, read, all, none]),
    ];
    let mut attackers = Vec::new();
    for (number, (grant, expected)) in grants.into_iter().enumerate() {
        let transports = [Transports::tcp(), Transports::shm()][number % 2].clone();
        let attacker = Attacker::of_mount(&cluster, &format!("key-{number}"), grant, transports);
        assert_eq!(
            files.map(|file| attacker.rights(file)),
            expected,
            "{grant:?}"
        );
        attackers.push(attacker);
    }
    let mode = fs::metadata(top.join("team/setuid"))
        .expect("it exists")
        .mode();
    assert_eq!(
        mode & 0o7777,
        0o777,
        "the right to write must end the setuid bit"
    );
    forge_capabilities(&cluster, &attackers[3], &attackers[0], files[0], files[1]);
}

/// `attacker` is `key-3`, which may use `mine` and not `theirs`. `other` may use both.
fn forge_capabilities(
    cluster: &Cluster,
    attacker: &Attacker,
    other: &Attacker,
    mine: InodeId,
    theirs: InodeId,
) {
    let good = attacker.capability(mine).expect("it may use the file");
    assert!(attacker.queries(mine, Some(good)));
    let mut wrong = vec![(mine, None), (theirs, Some(good))];
    wrong.extend([mine, theirs].map(|file| (file, other.capability(file))));
    let bytes = codec::encode_body(&good);
    for bit in 0..bytes.len() * 8 {
        let mut changed = bytes.clone();
        changed[bit / 8] ^= 1 << (bit % 8);
        wrong.extend(
            codec::decode_body(&changed)
                .ok()
                .map(|changed| (mine, Some(changed))),
        );
    }
    let is_useless = |file, shown| {
        !attacker.reads(file, shown)
            && !attacker.writes(file, shown, attacker.client)
            && !attacker.queries(file, shown)
    };
    for (file, shown) in &wrong {
        assert!(is_useless(*file, *shown), "{shown:?}");
    }
    run::note(&format!("{} wrong capabilities were refused", wrong.len()));
    assert!(
        !attacker.writes(mine, Some(good), other.client),
        "it has used the channel of another client"
    );
    // A capability ends with the grant for which it was made.
    let change = ["admin", "access", "change", "key-3", "--user", "3000:3000"];
    cluster.command(&change).expect_ok("access change");
    wait::until("new connections", LIMIT, || {
        let request = meta::InodeRequest { inode: mine };
        let asked = attacker.meta::<meta::GetAttr>(&Identity::root(), &request);
        asked.map_err(|status| status.message)
    });
    assert!(is_useless(mine, Some(good)));
}

/// The names of the requests that show or change `file`, which is `name` in `parent`, or the
/// directory itself.
fn succeeding(
    attacker: &Attacker,
    who: &Identity,
    parent: InodeId,
    name: &str,
    inode: InodeId,
    own: InodeId,
) -> Vec<&'static str> {
    let mut done = Vec::new();
    macro_rules! attempt {
        ($($method:ident: $request:expr;)*) => {$(
            done.extend(attacker.meta::<meta::$method>(who, &$request).is_ok().then_some(stringify!($method)));
        )*};
    }
    let (name, new) = (name.as_bytes().to_vec(), || b"new".to_vec());
    let session = Some(SessionId(7));
    let change = |change| meta::SetAttrRequest {
        inode,
        change,
        session,
    };
    let report = meta::LengthReport {
        end: 100,
        truncate_version: types::version::TruncateVersion(0),
        ask_chains: false,
        count_holes: false,
        modified: types::inode::Modified::Now,
    };
    let lock = FileLock {
        first: 0,
        last: 0,
        mode: LockMode::Exclusive,
        pid: 1,
    };
    let rename = |new_parent| meta::RenameRequest {
        parent,
        name: name.clone(),
        new_parent,
        new_name: new(),
        mode: meta::RenameMode::Replace,
        hold: None,
    };
    attempt! {
        Lookup: meta::NameRequest { parent, name: name.clone() };
        GetAttr: meta::InodeRequest { inode };
        ReadDir: meta::ReadDirRequest { inode: parent, after: b" ".to_vec(), limit: 9, attributes: true };
        Open: meta::OpenRequest { inode, read: true, session: None };
        Open: meta::OpenRequest { inode, read: false, session };
        SetAttr: change(meta::AttrChange { mode: Some(0o777), ..Default::default() });
        SetAttr: change(meta::AttrChange { length: Some(0), ..Default::default() });
        Sync: meta::SyncRequest { inode, session, length: Some(report), durable: false, edits: Vec::new() };
        SetXattr: meta::SetXattrRequest { inode, name: b"user.a".to_vec(), value: new(), mode: meta::XattrMode::Any };
        SetLock: meta::SetLockRequest { inode, owner: LockOwner(1), change: meta::LockChange::Lock(lock), is_last_attempt: true };
        Link: meta::LinkRequest { inode, session, parent: own, name: new() };
        Create: meta::CreateRequest { parent, name: new(), mode: 0o644, umask: 0, exclusive: false, session, layout: None };
        Mkdir: meta::MkdirRequest { parent, name: new(), mode: 0o755, umask: 0 };
        Symlink: meta::SymlinkRequest { parent, name: new(), target: new() };
        CreateUnnamed: meta::CreateUnnamedRequest { parent, mode: 0o644, umask: 0, session: SessionId(7), count: 1 };
        Rename: rename(parent);
        Rename: rename(own);
        Unlink: meta::UnlinkRequest { parent, name: name.clone(), hold: None, is_temporary: false };
    }
    done.extend(closes_with(attacker, who, inode, report).then_some("Close"));
    done
}

/// Whether a report changes the length of a file. A session can always end, so the success of the
/// request says nothing.
fn closes_with(
    attacker: &Attacker,
    who: &Identity,
    inode: InodeId,
    report: meta::LengthReport,
) -> bool {
    let close = meta::CloseRequest {
        inode,
        session: SessionId(7),
        length: Some(report),
        keeps_removed: false,
        edits: Vec::new(),
    };
    let one = attacker.meta::<meta::Close>(who, &close);
    let all = attacker.meta::<meta::Batch>(who, &vec![meta::JournalEntry::Close(close)]);
    let mut closed = one.into_iter().chain(all.into_iter().flatten().flatten());
    closed.any(|inode| inode.length() == report.end)
}

#[test]
fn a_stolen_mount_cannot_name_its_way_out_of_its_grant() {
    if !is_root() {
        return;
    }
    let cluster = Cluster::up(&["--storage", "1", "--replicas", "1"]);
    let top = cluster.mount();
    cluster
        .command(&["admin", "tree", "create", "/team"])
        .expect_ok("tree create");
    let team = own(&top.join("team"), 1000, 0o777);
    let directory = |path: &str, owner, mode| {
        fs::create_dir(top.join(path)).expect("a directory can be made");
        let file = file(&top.join(path).join("file"), owner, mode);
        (own(&top.join(path), owner, mode), file)
    };
    let (open, closed) = (
        directory("open", 1000, 0o777),
        directory("team/closed", 0, 0o770),
    );
    let reading = ["Lookup", "GetAttr", "ReadDir", "Open", "SetLock"];
    let cases: [(&[&str], _, &[&str]); 3] = [
        (&["--keep-root", "--tree", "/team"], open, &[]),
        (&[], closed, &["GetAttr"]),
        (&["--keep-root", "--read-only"], open, &reading),
    ];
    let mut last = None;
    for (number, (grant, (parent, file), expected)) in cases.into_iter().enumerate() {
        let attacker =
            Attacker::of_mount(&cluster, &format!("key-{number}"), grant, Transports::tcp());
        for who in claims() {
            let done = succeeding(&attacker, &who, parent, "file", file, team);
            assert_eq!(done, expected, "{grant:?} as {who:?}");
        }
        last = Some(attacker);
    }
    for path in ["open/file", "team/closed/file"] {
        assert_eq!(fs::read(top.join(path)).ok().as_deref(), Some(CONTENT));
    }
    // It cannot act as another client, for example to end its locks.
    let mut attacker = last.expect("there are cases");
    let (other, manager) = (
        ClientId(attacker.client.0 ^ 1 << 100),
        attacker.manager.clone(),
    );
    let session = ClientSession {
        client: other,
        description: String::new(),
    };
    let refused = [
        attacker
            .ask::<mgmtd::ExtendClientSession>(&manager, &session)
            .err(),
        attacker
            .ask::<mgmtd::EndClientSession>(&manager, &other)
            .err(),
    ];
    attacker.client = other;
    let polled = attacker.meta::<meta::Follow>(&Identity::root(), &meta::FollowRequest::default());
    for refused in refused.into_iter().chain([polled.err()]) {
        assert_eq!(
            refused.map(|status| status.code),
            Some(StatusCode::Unauthorized)
        );
    }
}

/// A head that cannot write an update that it has forwarded leaves its chain. So it must refuse
/// such updates first.
#[test]
fn an_invalid_update_takes_no_head_out_of_its_chain() {
    let cluster = Cluster::up(&["--storage", "2", "--replicas", "2"]);
    let attacker = Attacker::of_mount(&cluster, "key", &["--keep-root"], Transports::tcp());
    let (chain, head) = attacker.heads().next().expect("there are chains");
    let byte = attacker.endpoint.buffers().copy_from(&[1]).freeze();
    let update = |seq, update, chunk_size, has_payload: bool| {
        let item = storage::UpdateItem {
            chain: chain.id,
            chain_version: chain.version,
            chunk: ChunkId {
                inode: InodeId(99),
                index: 0,
            },
            chunk_size,
            update,
            payload: has_payload.then_some(BulkIndex(0)),
            checksum: Checksum::of(&byte),
            tag: UpdateTag {
                client: attacker.client,
                channel: ChannelId(0),
                seq: ChannelSeq(seq),
            },
            guard: storage::Guard::None,
            capability: None,
        };
        let request = storage::UpdateRequest {
            updates: vec![item],
        };
        let bulk = || Bulk {
            sources: vec![byte.clone()],
            destinations: Vec::new(),
        };
        let (reply, _) = attacker.call_with::<storage::UpdateChunks>(
            attacker.address(head),
            &Identity::root(),
            &bulk,
            &request,
        );
        reply
            .expect("the node answers")
            .results
            .remove(0)
            .err()
            .map(|status| status.message)
    };
    assert_eq!(
        update(1, Update::Extend { length: 200_000 }, 1 << 20, false),
        None
    );
    // The engine would refuse them with other messages.
    let with_payload = update(2, Update::Extend { length: 300_000 }, 1 << 20, true);
    assert!(with_payload.is_some_and(|why| why.contains("has no payload")));
    let too_small = update(
        3,
        Update::Write {
            offset: 0,
            length: 1,
        },
        64 << 10,
        true,
    );
    assert!(too_small.is_some_and(|why| why.contains("more than a chunk")));
}

/// Leases are for whole directories, and for groups of inodes with neighbouring ids.
#[test]
fn the_notices_of_leases_give_a_stolen_mount_no_names_and_no_files() {
    if !is_root() {
        return;
    }
    let cluster = Cluster::up(&["--storage", "1", "--replicas", "1"]);
    let top = cluster.mount();
    fs::create_dir(top.join("hidden")).expect("a directory can be made");
    let (hidden, secret) = (
        own(&top.join("hidden"), 0, 0o711),
        file(&top.join("secret"), 0, 0o600),
    );
    let attacker = Attacker::of_mount(&cluster, "key", &[], Transports::tcp());
    let (who, mut last) = (Identity::of_client(), meta::FollowReply::default());
    let (mut notices, mut open) = (Vec::new(), Vec::new());
    let mut poll = || {
        let request = meta::FollowRequest {
            term: last.term,
            confirmed: last.last,
            open: open.clone(),
            ends: false,
            ..meta::FollowRequest::default()
        };
        last = attacker
            .meta::<meta::Follow>(&who, &request)
            .expect("it has a term");
        open = Vec::from_iter(
            last.notices
                .contains(&Fact::File(secret))
                .then_some((secret, Some(SessionId(7)))),
        );
        notices.extend(last.notices.clone());
    };
    poll();
    let missing = meta::NameRequest {
        parent: hidden,
        name: b"missing".to_vec(),
    };
    let missing = attacker
        .meta::<meta::Lookup>(&who, &missing)
        .expect_err("it is missing");
    assert_eq!(
        (missing.code, missing.detail),
        (StatusCode::NotFound, Detail::None)
    );
    let attributes = || attacker.meta::<meta::GetAttr>(&who, &meta::InodeRequest { inode: secret });
    attributes().expect("it exists");
    std::thread::scope(|scope| {
        let changes = scope.spawn(|| {
            fs::remove_file(top.join("secret")).expect("root may");
            fs::write(top.join("hidden/name"), "").expect("root may");
        });
        while !changes.is_finished() {
            poll();
        }
    });
    assert!(
        !notices.iter().any(|fact| matches!(fact, Fact::Name(..))),
        "{notices:?}"
    );
    wait::until("the removed file to be gone", LIMIT, || {
        attributes().err().ok_or("it is kept".to_owned())
    });
}

#[test]
fn chunks_on_the_wrong_chain_do_not_stop_a_truncate() {
    let cluster = Cluster::up(&["--storage", "2", "--replicas", "1"]);
    let path = cluster.mount().join("file");
    fs::write(&path, vec![7; 5 << 20]).expect("a file can be written");
    let open = fs::File::options()
        .write(true)
        .open(&path)
        .expect("it exists");
    open.sync_all().expect("it can be synced");
    let inode = InodeId(open.metadata().expect("it exists").ino());
    let attacker = Attacker::of_mount(&cluster, "key", &["--keep-root"], Transports::tcp());
    let head = attacker.heads().next().expect("there are chains");
    // More than one page of a query.
    assert!((10..700).all(|index| attacker.extends(
        head.0,
        head.1,
        ChunkId { inode, index },
        None,
        attacker.client
    )));
    open.set_len(3 << 20).expect("the truncate ends");
    drop(open);
    cluster.remount();
    assert!(fs::read(&path).expect("it can be read") == vec![7; 3 << 20]);
    let stray = |index| {
        attacker.extends(
            head.0,
            head.1,
            ChunkId { inode, index },
            None,
            attacker.client,
        )
    };
    assert!((10..20).all(stray));
    fs::remove_file(&path).expect("it can be removed");
    wait::until("all chunks to be removed", LIMIT, || {
        let request = storage::QueryChunksRequest {
            chain: head.0.id,
            chain_version: head.0.version,
            inode,
            from_index: 0,
            limit: 100,
            capability: None,
        };
        let found = attacker.ask::<storage::QueryChunks>(attacker.address(head.1), &request);
        let found = found.expect("the node answers").chunks;
        found.is_empty().then_some(()).ok_or(format!("{found:?}"))
    });
}

#[test]
fn updates_that_need_more_than_the_free_space_take_no_head_out_of_its_chain() {
    let cluster = Cluster::up(&["--storage", "2", "--replicas", "2"]);
    cluster.dev(&["down"]).expect_ok("dev down");
    for node in ["storage-1", "storage-2"] {
        cluster.configure(node, "capacity_bytes", "875000000");
    }
    cluster.dev_up(&[]).expect_ok("dev up");
    cluster.wait_all_serving();
    let attacker = Attacker::of_mount(&cluster, "key", &["--keep-root"], Transports::tcp());
    let (chain, head) = attacker.heads().next().expect("there are chains");
    let item = |index: u16| storage::UpdateItem {
        chain: chain.id,
        chain_version: chain.version,
        chunk: ChunkId {
            inode: InodeId(99),
            index: index.into(),
        },
        chunk_size: 64 << 20,
        update: Update::Extend {
            length: (32 << 20) + 1,
        },
        payload: None,
        checksum: Checksum::default(),
        tag: UpdateTag {
            client: attacker.client,
            channel: ChannelId(index),
            seq: ChannelSeq(1),
        },
        guard: storage::Guard::None,
        capability: None,
    };
    let request = storage::UpdateRequest {
        updates: (0..24).map(item).collect(),
    };
    let reply = attacker.ask::<storage::UpdateChunks>(attacker.address(head), &request);
    let results = reply.expect("the node answers").results;
    let is_full = |status: &Status| status.code == StatusCode::NoSpace;
    assert!(
        results
            .iter()
            .any(|result| result.as_ref().is_err_and(is_full)),
        "{results:?}"
    );
    for node in ["storage-1", "storage-2"] {
        let log = fs::read_to_string(cluster.dir().join(format!("logs/{node}.log")))
            .expect("it has a log");
        assert!(
            !log.contains("may hold a version that was not written here"),
            "{log}"
        );
    }
}

#[test]
fn a_stolen_mount_cannot_end_the_session_of_another_key() {
    let cluster = Cluster::up(&["--storage", "1", "--replicas", "1"]);
    let owner = Attacker::of_mount(&cluster, "owner", &["--keep-root"], Transports::tcp());
    let thief = Attacker::of_mount(&cluster, "thief", &[], Transports::tcp());
    let (root, parent, name, session) = (
        Identity::root(),
        types::id::ROOT_INODE,
        b"file".to_vec(),
        SessionId(5),
    );
    let create = meta::CreateRequest {
        parent,
        name: name.clone(),
        mode: 0o666,
        umask: 0,
        exclusive: true,
        session: Some(session),
        layout: None,
    };
    let inode = owner
        .meta::<meta::Create>(&root, &create)
        .expect("root may")
        .inode
        .id;
    let unlink = meta::UnlinkRequest {
        parent,
        name,
        hold: None,
        is_temporary: false,
    };
    owner
        .meta::<meta::Unlink>(&root, &unlink)
        .expect("root may");
    let close = meta::CloseRequest {
        inode,
        session,
        length: None,
        keeps_removed: false,
        edits: Vec::new(),
    };
    let open = meta::OpenRequest {
        inode,
        read: false,
        session: Some(session),
    };
    thief
        .meta::<meta::Open>(&root, &open)
        .expect_err("the session is taken");
    for (closer, is_kept) in [(&thief, true), (&owner, false)] {
        closer
            .meta::<meta::Close>(&root, &close)
            .expect("a session can always end");
        let found = owner.meta::<meta::GetAttr>(&root, &meta::InodeRequest { inode });
        assert_eq!(found.is_ok(), is_kept);
    }
}

#[test]
fn a_grant_that_is_changed_back_does_not_bring_its_capabilities_back() {
    if !is_root() {
        return;
    }
    let cluster = Cluster::up(&["--storage", "1", "--replicas", "1"]);
    let attacker = Attacker::of_mount(&cluster, "key", &[], Transports::tcp());
    let path = cluster.mount().join("file");
    let inode = file(&path, 1000, 0o600);
    let old = attacker.capability(inode);
    assert!(attacker.reads(inode, old));
    own(&path, 0, 0o600);
    for grant in [&["--read-only"][..], &[]] {
        let command = [&["admin", "access", "change", "key"], grant].concat();
        cluster.command(&command).expect_ok("access change");
    }
    // A new connection, because the change has closed the old one.
    let attacker = Attacker::with_file(&cluster, "key", Transports::tcp());
    wait::until("the capability to end", LIMIT, || {
        (!attacker.reads(inode, old))
            .then_some(())
            .ok_or_else(String::new)
    });
    assert!(attacker.rights(file(&cluster.mount().join("new"), 1000, 0o600))[0]);
}
