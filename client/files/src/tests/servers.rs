//! A metadata server and a storage node that keep one file and record the requests they get, in
//! order.

use std::{
    future::{pending, ready},
    sync::Arc,
    time::Duration,
};

use common::{env::Env, sync::Mutex};
use net::Router;
use types::{
    acl::Acls,
    chain::{Chain, ChainTable, ChainTarget},
    checksum::Checksum,
    envelope::{ReplyFields, encode_reply},
    extension::Extensions,
    id::{ChainId, ChainTableId, DiskIndex, InodeId, NodeId, ROOT_INODE, SessionId, TargetId},
    inode::{Inode, InodeData, InodeFlags, Modified, Times, WrittenBy, signed},
    layout::Layout,
    node::{Node, NodeKind, NodeStatus},
    rare::Rare,
    routing::RoutingInfo,
    rpc::{
        meta::{
            AttrChange, AwaitLock, ChangedNames, Close, CloseRequest, Create, CreateReply,
            CreateRequest, CreateUnnamed, CreateUnnamedRequest, GetAttr, GetLockRequest,
            GetWriters, GiveBack, GiveBackRequest, InodeRequest, LengthReport, LockChange, Lookup,
            NameRequest, Open, OpenRequest, Publish, PublishRequest, Reserve, ReserveRequest,
            Reserved, SetAttr, SetAttrRequest, SetLock, SetLockRequest, SetTime, StatFs,
            StatFsReply, Sync, SyncRequest, Unlink, UnlinkRequest, Unreserve,
        },
        storage::{QueryLastChunk, UpdateChunks, UpdateDone, UpdateReply, UpdateRequest},
    },
    status::{Status, StatusCode},
    target::{PublicState, Target},
    version::{ChainTableVersion, ChainVersion, ChunkVersion, RoutingVersion, TruncateVersion},
};

pub(super) const FILE: InodeId = InodeId(40);
/// The only name that does not exist.
pub(super) const NEW: &[u8] = b"new";

/// A request that a server got.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Asked {
    Create,
    GetAttr,
    Lookup,
    Write,
    /// The reported end and its truncate version.
    Sync(Option<(u64, u64)>),
    Close(SessionId, Option<(u64, u64)>),
    SetAttr(AttrChange),
    /// The session that holds the file from now on.
    Unlink(Option<SessionId>),
    SetLock(LockChange),
    AwaitLock,
    GiveBack,
    CreateUnnamed,
    /// With the length.
    Publish(u64),
}

/// The one file and what happened to it.
#[expect(
    clippy::struct_excessive_bools,
    reason = "each test sets the few that it needs"
)]
pub(super) struct World {
    pub(super) length: u64,
    pub(super) version: u64,
    pub(super) mtime_ns: i64,
    pub(super) rare: Rare<types::inode::RareInode>,
    pub(super) asked: Vec<Asked>,
    /// How long the storage node takes for a write.
    pub(super) write_takes: Duration,
    /// How long the metadata server takes to set attributes, to remove a name, and to change a
    /// lock.
    pub(super) change_takes: Duration,
    /// The length as the chains know it.
    pub(super) in_chains: u64,
    /// The metadata server has a truncate that is not completed.
    pub(super) truncating: bool,
    /// The metadata server refuses to set attributes.
    pub(super) refuses_attributes: bool,
    /// The metadata server no longer knows the file.
    pub(super) is_lost: bool,
    /// Why the metadata server refuses reports of the length.
    pub(super) refusal: Option<StatusCode>,
    /// The metadata server does not answer requests for attributes and for files without names, and
    /// closes.
    pub(super) hangs: bool,
    /// The length that the metadata server has on stable storage.
    pub(super) durable: u64,
    /// So many of the next unlinks take effect, and their answers do not say so: at most one.
    pub(super) lost_answers: u32,
    /// What the metadata server says of the disks.
    pub(super) space: StatFsReply,
    /// The number of locks that other clients have on the file.
    pub(super) other_locks: u32,
    /// The fields of the reply to an open.
    pub(super) opened: ReplyFields,
    pub(super) flags: InodeFlags,
    /// Another client has the file open for writing.
    pub(super) is_written: bool,
    /// The clients that have changed the file.
    pub(super) written_by: WrittenBy,
    /// The bytes of the file that are no data.
    pub(super) holes: u64,
    /// The space of the file in its quota.
    pub(super) reserved: u64,
}

/// The root directory, which has the one file.
fn directory() -> Inode {
    Inode {
        id: ROOT_INODE,
        uid: 0,
        gid: 0,
        mode: 0o755,
        nlink: 2,
        times: Times::default(),
        acls: Acls::default(),
        flags: InodeFlags::NONE,
        data_set: None,
        data: InodeData::Directory {
            parent: ROOT_INODE,
            layout: None,
        },
        tree: None,
        rare: Rare::NONE,
    }
}

impl World {
    pub(super) fn inode(&self) -> Inode {
        Inode {
            id: FILE,
            uid: 0,
            gid: 0,
            mode: 0o644,
            nlink: 1,
            times: Times {
                mtime_ns: self.mtime_ns,
                ..Times::default()
            },
            acls: Acls::default(),
            flags: self.flags,
            data_set: None,
            data: InodeData::File {
                length: self.length,
                truncate_version: TruncateVersion(self.version),
                layout: Layout {
                    table: ChainTableId(1),
                    table_version: ChainTableVersion(1),
                    chunk_size: 1 << 20,
                    stripe_size: 1,
                    base: 0,
                    seed: 0,
                    rare: Rare::NONE,
                },
                truncating: None,
                holes: self.holes,
                written_by: self.written_by,
            },
            tree: None,
            rare: self.rare.clone(),
        }
    }

    /// Takes a report. Returns false when its truncate version is old.
    fn report(&mut self, report: Option<LengthReport>, edits: &[types::rpc::meta::Edit]) -> bool {
        let Some(report) = report else {
            return true;
        };
        if std::mem::take(&mut self.truncating) {
            self.version += 1;
        }
        let mut inode = self.inode();
        for edit in edits {
            if edit.is_next(&inode) && !self.refuses_attributes {
                edit.apply(&mut inode);
            }
        }
        (self.mtime_ns, self.rare) = (inode.times.mtime_ns, inode.rare);
        let version = report.truncate_version.0;
        if version == self.version {
            let asked = if report.ask_chains { self.in_chains } else { 0 };
            self.length = self.length.max(report.end).max(asked);
            match report.modified {
                Modified::Now => self.mtime_ns += 1,
                Modified::At(ns) => self.mtime_ns = signed(ns),
                Modified::Before => {}
            }
        }
        version == self.version
    }

    fn set_attr(&mut self, change: &AttrChange) -> Result<Inode, Status> {
        if self.truncating {
            return Err(Status::new(StatusCode::InvalidArgument, "chains are away"));
        }
        if self.refuses_attributes {
            return Err(Status::new(StatusCode::NotPermitted, "immutable"));
        }
        if let Some(length) = change.length {
            self.length = length;
            self.version += 1;
        }
        if let Some(SetTime::At(ns)) = change.mtime {
            self.mtime_ns = ns;
        }
        Ok(self.inode())
    }
}

pub(super) type SharedWorld = Arc<Mutex<World>>;

pub(super) fn meta(env: &Env, world: &SharedWorld) -> Router {
    Router::new()
        .merge(files(world))
        .merge(closes(world))
        .merge(changes(env, world))
        .merge(publishing(world))
        .merge(writers(world))
        .merge(quota(world))
}

fn files(world: &SharedWorld) -> Router<SharedWorld> {
    Router::with_state(world)
        .on::<GetAttr, _>(|world, _: InodeRequest, _| {
            let mut world = world.lock();
            world.asked.push(Asked::GetAttr);
            let answer = if world.is_lost {
                Err(Status::new(StatusCode::Stale, "no such inode"))
            } else {
                Ok(world.inode())
            };
            let hangs = world.hangs;
            async move {
                if hangs {
                    pending::<()>().await;
                }
                answer
            }
        })
        .on::<Lookup, _>(|world, _: NameRequest, _| {
            let mut world = world.lock();
            world.asked.push(Asked::Lookup);
            ready(Ok(world.inode()))
        })
        .on_encoded::<Create, _>(|world, request: CreateRequest, _| {
            let mut world = world.lock();
            world.asked.push(Asked::Create);
            let created = CreateReply {
                reserved: 0,
                inode: world.inode(),
                directory: (request.name == NEW).then(directory),
            };
            ready(Ok(encode_reply(&created, Some(&world.opened))))
        })
        .on_encoded::<Open, _>(|world, request: OpenRequest, _| {
            let world = world.lock();
            let mut inode = world.inode();
            inode.id = request.inode;
            ready(Ok(encode_reply(&inode, Some(&world.opened))))
        })
        .on::<GiveBack, _>(|world, _: GiveBackRequest, _| {
            world.lock().asked.push(Asked::GiveBack);
            ready(Ok(()))
        })
        .on::<Sync, _>(|world, request: SyncRequest, _| {
            let mut world = world.lock();
            world.asked.push(Asked::Sync(request.length.map(flat)));
            if world.is_lost {
                return ready(Err(Status::new(StatusCode::Stale, "no such inode")));
            }
            if let Some(code) = world.refusal.filter(|_| request.length.is_some()) {
                return ready(Err(Status::new(code, "refused")));
            }
            ready(if world.report(request.length, &request.edits) {
                if request.durable {
                    world.durable = world.length;
                }
                Ok(world.inode())
            } else {
                Err(truncated())
            })
        })
}

fn writers(world: &SharedWorld) -> Router<SharedWorld> {
    Router::with_state(world).on::<GetWriters, _>(|world, _: InodeRequest, _| {
        let world = world.lock();
        ready(Ok((world.inode(), world.is_written)))
    })
}

/// The quota gives what is asked for, and nothing to spare.
fn quota(world: &SharedWorld) -> Router<SharedWorld> {
    Router::with_state(world)
        .on::<Reserve, _>(|world, ReserveRequest { bytes, .. }, _| {
            let mut world = world.lock();
            world.reserved = bytes;
            let truncate_version = TruncateVersion(world.version);
            ready(Ok(Some(Reserved {
                bytes,
                truncate_version,
            })))
        })
        .on::<Unreserve, _>(|world, request: ReserveRequest, _| {
            world.lock().reserved = request.bytes;
            ready(Ok(()))
        })
}

/// All files without names are the one file.
fn publishing(world: &SharedWorld) -> Router<SharedWorld> {
    Router::with_state(world)
        .on::<CreateUnnamed, _>(|world, request: CreateUnnamedRequest, _| {
            let mut world = world.lock();
            world.asked.push(Asked::CreateUnnamed);
            world.is_lost = false;
            let (hangs, inode) = (world.hangs, world.inode());
            async move {
                if hangs {
                    pending::<()>().await;
                }
                Ok(vec![inode; request.count as usize])
            }
        })
        .on::<Publish, _>(|world, request: PublishRequest, _| {
            let mut world = world.lock();
            world.asked.push(Asked::Publish(request.length.end));
            ready(if world.is_lost {
                Err(Status::new(StatusCode::Stale, "no such inode"))
            } else {
                Ok(ChangedNames {
                    directories: vec![directory()],
                    inodes: Vec::new(),
                    held: None,
                })
            })
        })
}

fn flat(report: LengthReport) -> (u64, u64) {
    (report.end, report.truncate_version.0)
}

fn closes(world: &SharedWorld) -> Router<SharedWorld> {
    Router::with_state(world).on::<Close, _>(|world, request: CloseRequest, _| {
        let mut world = world.lock();
        let report = request.length.map(flat);
        world.asked.push(Asked::Close(request.session, report));
        world.report(request.length, &request.edits);
        let (hangs, inode) = (world.hangs, world.inode());
        async move {
            if hangs {
                pending::<()>().await;
            }
            Ok(inode)
        }
    })
}

fn truncated() -> Status {
    Status::new(StatusCode::TruncateVersionMismatch, "truncated")
}

async fn wait_for_change(env: &Env, world: &SharedWorld) {
    let takes = world.lock().change_takes;
    env.sleep(takes).await;
}

/// The requests that take `change_takes`. Each is recorded when it takes effect.
fn changes(env: &Env, world: &SharedWorld) -> Router<(Env, SharedWorld)> {
    Router::with_state(&(env.clone(), world.clone()))
        .on::<StatFs, _>(|(_, world), (), _| ready(Ok(world.lock().space.clone())))
        .on::<AwaitLock, _>(|(env, world), _: GetLockRequest, _| async move {
            world.lock().asked.push(Asked::AwaitLock);
            let until = env.now() + Duration::from_secs(5);
            while world.lock().other_locks > 0 && env.now() < until {
                env.sleep(Duration::from_millis(10)).await;
            }
            Ok(world.lock().other_locks == 0)
        })
        .on::<SetAttr, _>(|(env, world), request: SetAttrRequest, _| async move {
            wait_for_change(&env, &world).await;
            let mut world = world.lock();
            world.asked.push(Asked::SetAttr(request.change.clone()));
            world.set_attr(&request.change)
        })
        .on::<Unlink, _>(|(env, world), request: UnlinkRequest, _| async move {
            let hold = request.hold.filter(|hold| hold.inodes.contains(&FILE));
            let held = hold.map(|hold| hold.session);
            wait_for_change(&env, &world).await;
            let mut world = world.lock();
            world.asked.push(Asked::Unlink(held));
            if std::mem::take(&mut world.lost_answers) > 0 {
                return Err(Status::new(StatusCode::Internal, "the answer is lost"));
            }
            Ok(ChangedNames {
                directories: vec![directory()],
                inodes: vec![FILE],
                held: held.map(|_| FILE),
            })
        })
        .on::<SetLock, _>(|(env, world), request: SetLockRequest, _| async move {
            let asked = Asked::SetLock(request.change);
            wait_for_change(&env, &world).await;
            let mut world = world.lock();
            world.asked.push(asked);
            match (world.other_locks > 0, request.change) {
                (true, LockChange::Lock(_)) => {
                    Err(Status::new(StatusCode::Locked, "another client has it"))
                }
                _ => Ok(()),
            }
        })
}

pub(super) fn storage(env: &Env, world: &SharedWorld) -> Router {
    let (env, world) = (env.clone(), world.clone());
    let router = Router::new().on::<QueryLastChunk, _>(|(), _, _| ready(Ok(None)));
    router.on::<UpdateChunks, _>(move |(), request: UpdateRequest, _| {
        let (env, world) = (env.clone(), world.clone());
        async move {
            let takes = world.lock().write_takes;
            env.sleep(takes).await;
            let done = |_| {
                world.lock().asked.push(Asked::Write);
                Ok(UpdateDone {
                    length: 0,
                    commit_version: ChunkVersion(1),
                    chain_version: ChainVersion(1),
                    checksum: Checksum(0),
                })
            };
            Ok(UpdateReply {
                results: request.updates.iter().map(done).collect(),
                parts: Vec::new(),
            })
        }
    })
}

pub(super) fn map() -> RoutingInfo {
    let mut map = RoutingInfo {
        version: RoutingVersion(1),
        ..Default::default()
    };
    for (id, kind, name) in [
        (1, NodeKind::Meta, "meta"),
        (2, NodeKind::Storage, "storage"),
    ] {
        let node = Node {
            id: NodeId(id),
            kind,
            addresses: vec![format!("mem://{name}")],
            tags: Vec::new(),
            status: NodeStatus::Alive,
            holder: None,
            extensions: Extensions::NONE,
        };
        map.nodes.insert(node.id, node);
    }
    let target = Target {
        id: TargetId(1),
        node: NodeId(2),
        disk: DiskIndex(0),
        chain: ChainId(1),
        opened_on: None,
    };
    map.targets.insert(target.id, target);
    let chain = Chain {
        id: ChainId(1),
        version: ChainVersion(1),
        targets: vec![ChainTarget {
            id: TargetId(1),
            state: PublicState::Serving,
        }],
        preferred: Vec::new(),
        rare: Rare::NONE,
    };
    map.chains.insert(chain.id, chain);
    let table = ChainTable {
        id: ChainTableId(1),
        version: ChainTableVersion(1),
        chains: vec![ChainId(1)],
    };
    map.tables.insert((table.id, table.version), table);
    map
}
