//! What an attacker gets who has the key of a mount or of a storage node, and sends requests of its own (protocol AU8 to AU15, AU21).

use std::{
    fs::{self, Permissions},
    os::unix::fs::{MetadataExt as _, PermissionsExt as _, chown},
    path::Path,
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

use common::env::Env;
use discovery::ClusterConfig;
use net::{Bulk, EncodedRequest, Endpoint, NetConfig, Transports, protection::SecretKey};
use tests::{cluster::Cluster, run, wait};
use tokio::runtime::Runtime;
use types::{
    capability::Capability,
    chain::Chain,
    checksum::Checksum,
    chunk::{ChunkId, Update, UpdateTag},
    codec,
    id::{ChannelId, ChannelSeq, ClientId, InodeId, LockOwner, RequestId, SessionId, TargetId},
    lease::Fact,
    lock::{FileLock, LockMode},
    node::NodeKind,
    routing::RoutingInfo,
    rpc::{BulkIndex, Caller, Rpc, meta, mgmtd, storage},
    session::ClientSession,
    status::{Detail, Status, StatusCode},
    user::{Groups, Identity},
    version::{ChunkVersion, RoutingVersion},
};

use super::grants::is_root;

const LIMIT: Duration = Duration::from_secs(20);
const CONTENT: &[u8] = b"content";

/// A process with a stolen key.
struct Attacker {
    runtime: Runtime,
    endpoint: Endpoint,
    client: ClientId,
    requests: AtomicU64,
    manager: String,
    map: RoutingInfo,
}

impl Attacker {
    fn new(cluster: &Cluster, key: SecretKey, transports: Transports) -> Self {
        let config = ClusterConfig {
            key: Some(key).into(),
            ..ClusterConfig::load(&cluster.dir().join("cluster.toml")).expect("it is complete")
        };
        let buffers = transports.buffers(0);
        let transports = transports.protected(config.protection().expect("a key"));
        let endpoint = Endpoint::new(&Env::real(), transports, buffers, NetConfig::default());
        let mut attacker = Self {
            runtime: Runtime::new().expect("a runtime"),
            client: endpoint.new_client_id(),
            endpoint,
            requests: AtomicU64::new(1),
            manager: config.mgmtd[0].clone(),
            map: RoutingInfo::default(),
        };
        let request = mgmtd::WatchRoutingRequest {
            known: RoutingVersion(0),
            wait_ms: 0,
            cluster: None,
        };
        let news = attacker.ask::<mgmtd::WatchRouting>(&attacker.manager, &request);
        attacker.map = news
            .expect("the key is listed")
            .onto(&attacker.map)
            .expect("a map");
        attacker
    }

    /// Steals a new key that has this grant.
    fn of_mount(cluster: &Cluster, name: &str, grant: &[&str], transports: Transports) -> Self {
        let file = cluster.dir().join(name).with_extension("toml");
        let path = file.display().to_string();
        let command = [&["admin", "access", "create", name, &path], grant].concat();
        cluster.command(&command).expect_ok("access create");
        let key = ClusterConfig::load(&file).expect("it is complete").key.0;
        Self::new(cluster, key.expect("a key"), transports)
    }

    /// Returns the result, and the bytes that the server has written to the destination.
    fn call<M: Rpc>(
        &self,
        to: &str,
        who: &Identity,
        request: &M::Request,
    ) -> (Result<M::Response, Status>, Vec<u8>) {
        let bulk = || Bulk::destination(self.endpoint.buffers().allocate_zeroed(CONTENT.len()));
        self.call_with::<M>(to, (who, &bulk), request)
    }

    fn call_with<M: Rpc>(
        &self,
        to: &str,
        (who, bulk): (&Identity, &dyn Fn() -> Bulk),
        request: &M::Request,
    ) -> (Result<M::Response, Status>, Vec<u8>) {
        let number = self.requests.fetch_add(1, Ordering::Relaxed);
        let caller = Caller {
            client: self.client,
            request: RequestId::new(ChannelId(0), number),
            identity: who.clone(),
            grant: None,
        };
        wait::until("the server to know the key", LIMIT, || {
            let bulk = bulk();
            let request = EncodedRequest::of::<M>(request);
            let called =
                self.endpoint
                    .call_encoded(to, &caller, &request, bulk, wait::now() + LIMIT);
            let reply = self.runtime.block_on(called);
            match reply.result {
                Err(status) if status.code == StatusCode::NotListed => Err(status.message),
                // Capabilities can follow a response.
                result => Ok((
                    result.and_then(|bytes| Ok(EncodedRequest::split_response::<M>(&bytes)?.0)),
                    reply
                        .destinations
                        .iter()
                        .flat_map(|buf| buf.to_vec())
                        .collect(),
                )),
            }
        })
    }

    fn ask<M: Rpc>(&self, to: &str, request: &M::Request) -> Result<M::Response, Status> {
        self.call::<M>(to, &Identity::root(), request).0
    }

    fn meta<M: Rpc>(&self, who: &Identity, request: &M::Request) -> Result<M::Response, Status> {
        let mut servers = self.map.nodes.values();
        let server = servers
            .find(|node| node.kind == NodeKind::Meta)
            .expect("a server");
        self.call::<M>(&server.addresses[0], who, request).0
    }

    fn capability(&self, inode: InodeId) -> Option<Capability> {
        let request = meta::CapabilityRequest {
            inode,
            writes: true,
        };
        self.meta::<meta::GetCapability>(&Identity::of_client(), &request)
            .ok()?
    }

    fn address(&self, target: TargetId) -> &str {
        &self
            .map
            .node_of(target)
            .expect("it is in the map")
            .addresses[0]
    }

    fn read_at(
        &self,
        (chain, target): (&Chain, TargetId),
        inode: InodeId,
        capability: Option<Capability>,
    ) -> Result<Vec<u8>, StatusCode> {
        let item = storage::ReadItem {
            chain: chain.id,
            chain_version: chain.version,
            target,
            chunk: ChunkId { inode, index: 0 },
            offset: 0,
            length: 7,
            destination: BulkIndex(0),
            destination_offset: 0,
            capability,
        };
        let request = storage::ReadRequest {
            reads: vec![item],
            mode: storage::ReadMode::Linearizable,
        };
        let (reply, bytes) =
            self.call::<storage::ReadChunks>(self.address(target), &Identity::root(), &request);
        let result = reply.expect("the node answers").results.remove(0);
        assert!(
            result.is_ok() || bytes != CONTENT,
            "a refused read has sent the bytes"
        );
        result.map(|_| bytes).map_err(|status| status.code)
    }

    fn heads(&self) -> impl Iterator<Item = (&Chain, TargetId)> {
        self.map
            .chains
            .values()
            .map(|chain| (chain, chain.head().expect("it serves")))
    }

    /// Whether some head sends the content of a file.
    fn reads(&self, inode: InodeId, capability: Option<Capability>) -> bool {
        let mut read = self
            .heads()
            .map(|head| self.read_at(head, inode, capability));
        read.any(|read| read.as_deref() == Ok(CONTENT))
    }

    /// Whether some head answers a question about the chunks of a file.
    fn queries(&self, inode: InodeId, capability: Option<Capability>) -> bool {
        self.heads().any(|(chain, target)| {
            let (chain, chain_version, head) = (chain.id, chain.version, self.address(target));
            let last = storage::QueryLastChunkRequest {
                chain,
                chain_version,
                target,
                inode,
                capability,
            };
            let all = storage::QueryChunksRequest {
                chain,
                chain_version,
                inode,
                from_index: 0,
                limit: 1,
                capability,
            };
            self.ask::<storage::QueryLastChunk>(head, &last).is_ok()
                || self.ask::<storage::QueryChunks>(head, &all).is_ok()
        })
    }

    /// Whether some head runs an update of a file, on behalf of this client. The update changes no byte.
    fn writes(&self, inode: InodeId, capability: Option<Capability>, client: ClientId) -> bool {
        let chunk = ChunkId { inode, index: 0 };
        self.heads()
            .any(|head| self.extends(head, chunk, capability, client))
    }

    /// Whether a head makes a chunk at least one byte long.
    fn extends(
        &self,
        (chain, head): (&Chain, TargetId),
        chunk: ChunkId,
        capability: Option<Capability>,
        client: ClientId,
    ) -> bool {
        let item = storage::UpdateItem {
            chain: chain.id,
            chain_version: chain.version,
            chunk,
            chunk_size: 1 << 20,
            update: Update::Extend { length: 1 },
            payload: None,
            checksum: Checksum::default(),
            tag: UpdateTag {
                client,
                channel: ChannelId(0),
                seq: ChannelSeq(self.requests.load(Ordering::Relaxed)),
            },
            guard: storage::Guard::None,
            capability,
        };
        let request = storage::UpdateRequest {
            updates: vec![item],
        };
        let reply = self.ask::<storage::UpdateChunks>(self.address(head), &request);
        let done = reply.expect("the node answers").results.remove(0);
        if let (Ok(done), Some(_)) = (&done, capability) {
            let why = "a checksum tells a writer the content";
            assert_eq!(done.checksum, Checksum::default(), "{why}");
        }
        done.is_ok()
    }

    /// Whether the file can be read and written with the best capability that this key gets.
    fn rights(&self, inode: InodeId) -> [bool; 2] {
        let shown = self.capability(inode);
        [
            self.reads(inode, shown),
            self.writes(inode, shown, self.client),
        ]
    }
}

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
    forge_capabilities(
        &cluster,
        (&attackers[3], &attackers[0]),
        (files[0], files[1]),
    );
}

/// `attacker` is `key-3`, which may use `mine` and not `theirs`. `other` may use both.
fn forge_capabilities(
    cluster: &Cluster,
    (attacker, other): (&Attacker, &Attacker),
    (mine, theirs): (InodeId, InodeId),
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

/// The names of the requests that show or change `file`, which is `name` in `parent`, or the directory itself.
fn succeeding(
    attacker: &Attacker,
    who: &Identity,
    (parent, name): (InodeId, &str),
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
        Sync: meta::SyncRequest { inode, session, length: Some(report), durable: false };
        SetXattr: meta::SetXattrRequest { inode, name: b"user.a".to_vec(), value: new(), mode: meta::XattrMode::Any };
        SetLock: meta::SetLockRequest { inode, owner: LockOwner(1), change: meta::LockChange::Lock(lock) };
        Link: meta::LinkRequest { inode, session, parent: own, name: new() };
        Create: meta::CreateRequest { parent, name: new(), mode: 0o644, umask: 0, exclusive: false, session, layout: None };
        Mkdir: meta::MkdirRequest { parent, name: new(), mode: 0o755, umask: 0 };
        Symlink: meta::SymlinkRequest { parent, name: new(), target: new() };
        Rename: rename(parent);
        Rename: rename(own);
        Unlink: meta::UnlinkRequest { parent, name: name.clone(), hold: None };
    }
    done.extend(closes_with(attacker, who, inode, report).then_some("Close"));
    done
}

/// Whether a report changes the length of a file. A session can always end, so the success of the request says nothing.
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
    };
    let one = attacker.meta::<meta::Close>(who, &close);
    let all = attacker.meta::<meta::CloseAll>(who, &vec![close]);
    let mut closed = one
        .into_iter()
        .chain(all.ok().flatten().into_iter().flatten());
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
            let done = succeeding(&attacker, &who, (parent, "file"), file, team);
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
    let polled = attacker.meta::<meta::Poll>(&Identity::root(), &meta::PollRequest::default());
    for refused in refused.into_iter().chain([polled.err()]) {
        assert_eq!(
            refused.map(|status| status.code),
            Some(StatusCode::Unauthorized)
        );
    }
}

#[test]
fn a_stolen_storage_node_reaches_only_its_own_chains() {
    let cluster = Cluster::up(&["--storage", "3", "--replicas", "2"]);
    let text = fs::read_to_string(cluster.dir().join("storage-1/key")).expect("it has a key");
    let attacker = Attacker::new(
        &cluster,
        text.trim().parse().expect("a key"),
        Transports::tcp(),
    );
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
        let read = attacker.read_at((whole, from), chunk.inode, None).err();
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

/// A head that cannot write an update that it has forwarded leaves its chain. So it must refuse such updates first.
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
            (&Identity::root(), &bulk),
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
    let (who, mut last) = (Identity::of_client(), meta::PollReply::default());
    let (mut notices, mut open) = (Vec::new(), Vec::new());
    let mut poll = || {
        let request = meta::PollRequest {
            term: last.term,
            confirmed: last.last,
            open: open.clone(),
            ends: false,
        };
        last = attacker
            .meta::<meta::Poll>(&who, &request)
            .expect("it has a term");
        open = Vec::from_iter(
            last.notices
                .contains(&Fact::File(secret))
                .then_some((secret, SessionId(7))),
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
        head,
        ChunkId { inode, index },
        None,
        attacker.client
    )));
    open.set_len(3 << 20).expect("the truncate ends");
    drop(open);
    cluster.remount();
    assert!(fs::read(&path).expect("it can be read") == vec![7; 3 << 20]);
    let stray = |index| attacker.extends(head, ChunkId { inode, index }, None, attacker.client);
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
        cluster.configure(node, "capacity_bytes", "1400000000");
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
    };
    owner
        .meta::<meta::Unlink>(&root, &unlink)
        .expect("root may");
    let close = meta::CloseRequest {
        inode,
        session,
        length: None,
        keeps_removed: false,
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

/// It gets no new list, so it would accept the keys that are removed later.
#[test]
fn a_removed_metadata_server_that_still_runs_stops_serving() {
    let cluster = Cluster::up(&["--storage", "1", "--replicas", "1"]);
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
    cluster
        .command(&["admin", "access", "remove", "meta-1"])
        .expect_ok("access remove");
    wait::until("the server to refuse the key", LIMIT, || match ask() {
        Err(status) if status.message.contains("it was removed") => Ok(()),
        other => Err(format!("{other:?}")),
    });
}
