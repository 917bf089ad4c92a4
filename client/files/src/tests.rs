//! The operations on open files: what they ask of the servers, in which order, and what they
//! return.

mod appends;
mod buffered;
mod closing;
mod duplicate;
mod failures;
mod lifetimes;
mod locks;
mod managed_locks;
mod publish;
mod quotas;
mod ranges;
mod read_ahead;
mod servers;

use client::{MetaClient, StorageClient, StorageOptions};
use common::{shutdown::Shutdown, sync::Mutex};
use discovery::{MgmtdClient, OPERATION_LIMIT, RoutingCache};
use handover::Handover;
use net::{Endpoint, MemNetwork, NetConfig, Router, Transports};
use types::{
    envelope::ReplyFields,
    id::{ClientId, LockOwner, ROOT_INODE, SessionId},
    inode::{Inode, WrittenBy},
    lease::Fact,
    rpc::meta::{AttrChange, SetTime, StatFsReply},
    status::StatusCode,
    user::Identity,
};

use self::servers::{Asked, FILE, NEW, SharedWorld, World, map, meta, storage};
use super::*;

struct Fixture {
    files: FileSystem,
    world: SharedWorld,
    identity: Identity,
    _shutdown: Shutdown,
}

async fn fixture() -> Fixture {
    fixture_over(storage).await
}

/// A client with leases, and a file that it has opened for writing.
async fn leased() -> (Fixture, HandleId) {
    let fixture = fixture().await;
    fixture.files.leases().grant_all();
    fixture.world.lock().opened.lease = Some(types::envelope::ReplyLease::Cacheable);
    let handle = fixture.open(Access::ReadWrite).await;
    fixture.asked();
    (fixture, handle)
}

/// `storage` makes the storage node.
async fn fixture_over(storage: impl FnOnce(&Env, &SharedWorld) -> Router) -> Fixture {
    let (env, shutdown, id) = (Env::seeded(1), Shutdown::new(), ClientId(1));
    let world = Arc::new(Mutex::new(World {
        rare: types::rare::Rare::NONE,
        length: 10,
        version: 0,
        mtime_ns: 100,
        asked: Vec::new(),
        write_takes: Duration::ZERO,
        change_takes: Duration::ZERO,
        in_chains: 0,
        truncating: false,
        refuses_attributes: false,
        is_lost: false,
        refusal: None,
        hangs: false,
        durable: 0,
        lost_answers: 0,
        space: StatFsReply {
            free_bytes: 1 << 40,
            ..StatFsReply::default()
        },
        other_locks: 0,
        opened: ReplyFields::default(),
        flags: types::inode::InodeFlags::NONE,
        is_written: false,
        written_by: WrittenBy::default(),
        holes: 0,
        reserved: 0,
    }));
    let transports = Transports::with_mem(MemNetwork::new());
    let pool = BufPool::new(1 << 20);
    let endpoint = Endpoint::new(&env, transports, pool, NetConfig::default());
    let routers = [
        ("mem://meta", meta(&env, &world)),
        ("mem://storage", storage(&env, &world)),
    ];
    for (name, router) in routers {
        let served = endpoint.serve(name, Arc::new(router), shutdown.signal());
        drop(served.await.unwrap());
    }
    let routing = RoutingCache::detached(&env);
    routing.offer(map());
    let client = Client {
        usage: client::Usage::default(),
        leases: MetaLeases::new(&env),
        mgmtd: MgmtdClient::new(&env, endpoint.clone(), Vec::new(), id),
        meta: MetaClient::new(&env, endpoint.clone(), routing.clone(), id),
        storage: StorageClient::new(
            &env,
            endpoint.clone(),
            routing.clone(),
            id,
            StorageOptions::default(),
        ),
        env,
        endpoint,
        routing,
        id,
        handover: Handover::default(),
    };
    let files = FileSystem::new(client, USER_OPERATIONS_MAX);
    // Otherwise the first write would do this.
    files.parts.space.ask_for_space().await;
    Fixture {
        files,
        world,
        identity: Identity::root(),
        _shutdown: shutdown,
    }
}

impl Fixture {
    async fn open(&self, access: Access) -> HandleId {
        let opened = self.files.open(&self.identity, FILE, access).await;
        opened.unwrap().handle
    }

    async fn write(&self, handle: HandleId, offset: u64, bytes: &[u8]) {
        let options = WriteOptions::default();
        let written = self.write_as(handle, offset, bytes, options);
        written.await.unwrap();
    }

    async fn write_as(
        &self,
        handle: HandleId,
        offset: u64,
        bytes: &[u8],
        options: WriteOptions,
    ) -> Result<usize, Status> {
        let data = self.files.buffers().copy_from(bytes).freeze();
        self.files.write(handle, offset, data, options).await
    }

    async fn close(&self, handle: HandleId) {
        self.files.close(handle);
        self.files.ctx.background.idle().await;
    }

    fn session(&self, handle: HandleId) -> SessionId {
        let handle = self.files.ctx.handles.file(handle).unwrap();
        handle.session.try_read().unwrap().unwrap()
    }

    async fn flush(&self, handle: HandleId) {
        self.files.flush(handle, LockOwner(1)).await.unwrap();
    }

    /// The requests since the last call.
    fn asked(&self) -> Vec<Asked> {
        std::mem::take(&mut self.world.lock().asked)
    }
}

#[tokio::test(start_paused = true)]
async fn attributes_of_a_written_file_are_returned_after_its_report() {
    let fixture = fixture().await;
    let handle = fixture.open(Access::Write).await;
    fixture.write(handle, 10, b"more").await;
    let inode = fixture.files.stat(&fixture.identity, FILE).await.unwrap();
    assert_eq!(
        (inode.value.length(), inode.value.times.mtime_ns),
        (14, 101)
    );
    // Nothing was written since, so the time stays the same.
    let again = fixture.files.stat(&fixture.identity, FILE).await.unwrap();
    assert_eq!(again.value, inode.value);
    assert_eq!(
        fixture.asked(),
        [Asked::Write, Asked::Sync(Some((14, 0))), Asked::GetAttr]
    );
}

/// The kernel asks for attributes before it reads from its cache.
#[tokio::test(start_paused = true)]
async fn a_file_that_another_client_removed_has_attributes_while_it_is_open() {
    let fixture = fixture().await;
    let handle = fixture.open(Access::Read).await;
    let before = fixture.files.stat(&fixture.identity, FILE).await.unwrap();
    fixture.world.lock().is_lost = true;
    let after = fixture.files.stat(&fixture.identity, FILE).await.unwrap();
    assert_eq!(
        after.value,
        Inode {
            nlink: 0,
            ..before.value
        }
    );
    // The metadata server may also have lost the file with its power, so `sync` must not succeed.
    let synced = fixture.files.sync(handle).await;
    assert_eq!(synced.unwrap_err().code, StatusCode::Stale);
    fixture.close(handle).await;
    let closed = fixture.files.stat(&fixture.identity, FILE).await;
    assert_eq!(closed.unwrap_err().code, StatusCode::Stale);
}

#[tokio::test(start_paused = true)]
async fn a_name_never_leads_to_a_length_from_before_a_write() {
    let fixture = fixture().await;
    let handle = fixture.open(Access::ReadWrite).await;
    fixture.write(handle, 90, b"0123456789").await;
    let found = fixture.files.lookup(&fixture.identity, ROOT_INODE, b"x");
    let found = found.await;
    assert_eq!(found.unwrap().value.length(), 100);
}

#[tokio::test(start_paused = true)]
async fn a_time_that_was_set_survives_the_close() {
    let fixture = fixture().await;
    let handle = fixture.open(Access::Write).await;
    fixture.write(handle, 0, b"copied").await;
    let change = AttrChange {
        mtime: Some(SetTime::At(7)),
        ..AttrChange::default()
    };
    let files = &fixture.files;
    let set = files.set_attributes(&fixture.identity, FILE, change.clone(), Some(handle));
    set.await.unwrap();
    files.flush(handle, LockOwner(1)).await.unwrap();
    let session = fixture.session(handle);
    fixture.close(handle).await;
    assert_eq!(fixture.world.lock().mtime_ns, 7);
    assert_eq!(
        fixture.asked(),
        [
            Asked::Write,
            Asked::Sync(Some((6, 0))),
            Asked::SetAttr(change),
            Asked::Close(session, None)
        ]
    );
    assert!(files.ctx.files.is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_close_sends_the_last_report() {
    let fixture = fixture().await;
    let handle = fixture.open(Access::Write).await;
    fixture.write(handle, 20, b"mapped").await;
    let session = fixture.session(handle);
    fixture.close(handle).await;
    assert_eq!(
        fixture.asked(),
        [Asked::Write, Asked::Close(session, Some((26, 0)))]
    );
}

#[tokio::test(start_paused = true)]
async fn after_a_truncate_by_another_client_the_chains_are_asked_for_the_length() {
    let fixture = fixture().await;
    let handle = fixture.open(Access::Write).await;
    {
        let mut world = fixture.world.lock();
        (world.length, world.version, world.in_chains) = (2, 5, 3);
    }
    fixture.write(handle, 3, b"x").await;
    fixture.files.settle(handle).await.unwrap();
    assert_eq!(
        fixture.asked(),
        [
            Asked::Write,
            Asked::Sync(Some((4, 0))),
            Asked::GetAttr,
            Asked::Sync(Some((0, 5)))
        ]
    );
    assert_eq!(fixture.world.lock().length, 3);
}

#[tokio::test(start_paused = true)]
async fn a_failed_truncate_is_completed_before_the_next_write() {
    let fixture = fixture().await;
    let handle = fixture.open(Access::ReadWrite).await;
    fixture.world.lock().truncating = true;
    let change = AttrChange {
        length: Some(4),
        ..AttrChange::default()
    };
    let files = &fixture.files;
    let failed = files.set_attributes(&fixture.identity, FILE, change.clone(), Some(handle));
    assert!(failed.await.is_err());
    fixture.write(handle, 0, b"kept").await;
    fixture.write(handle, 4, b"too").await;
    assert_eq!(
        fixture.asked(),
        [
            Asked::SetAttr(change),
            Asked::Sync(Some((0, 0))),
            Asked::GetAttr,
            Asked::Write,
            Asked::Write
        ]
    );
}

/// The metadata server no longer has the file, and the program continues to write.
#[tokio::test(start_paused = true)]
async fn writes_to_a_file_that_the_metadata_server_has_lost_fail() {
    let fixture = fixture().await;
    let handle = fixture.open(Access::ReadWrite).await;
    fixture.write(handle, 0, b"checkpoint").await;
    fixture.world.lock().is_lost = true;
    let files = &fixture.files;
    let file = files.ctx.handles.file(handle).unwrap().file.clone();
    // This is a report in the background, so only the log has the error.
    assert!(files.parts.writes.report_writes(&file).await.is_err());
    let stale = |ended: Result<(), Status>| ended.unwrap_err().code == StatusCode::Stale;
    // This is a close that waited for that report.
    assert!(stale(files.parts.writes.report_writes(&file).await));
    let written = fixture.write_as(handle, 10, b"more", WriteOptions::default());
    assert!(stale(written.await.map(|_| ())));
    assert!(stale(files.sync(handle).await));
    assert!(stale(files.stat(&fixture.identity, FILE).await.map(|_| ())));
    assert!(stale(files.flush(handle, LockOwner(1)).await));
    fixture.close(handle).await;
}

#[tokio::test(start_paused = true)]
async fn a_truncate_waits_for_writes_under_way_and_reports_their_end_first() {
    let fixture = fixture().await;
    let handle = fixture.open(Access::ReadWrite).await;
    fixture.world.lock().write_takes = Duration::from_secs(2);
    let change = AttrChange {
        length: Some(4),
        ..AttrChange::default()
    };
    let files = &fixture.files;
    let truncate = async {
        files.env().sleep(Duration::from_secs(1)).await;
        let set = files.set_attributes(&fixture.identity, FILE, change.clone(), Some(handle));
        set.await.unwrap()
    };
    let (inode, ()) = futures::join!(truncate, fixture.write(handle, 50, b"late"));
    assert_eq!(inode.length(), 4);
    assert_eq!(
        fixture.asked(),
        [
            Asked::Write,
            Asked::Sync(Some((54, 0))),
            Asked::SetAttr(change)
        ]
    );
    let file = files.ctx.files.get(FILE).unwrap();
    assert_eq!((file.length(), file.is_dirty()), (4, false));
}

#[tokio::test(start_paused = true)]
async fn an_open_file_that_loses_its_name_is_held_until_its_last_close() {
    let fixture = fixture().await;
    let unlink = || fixture.files.unlink(&fixture.identity, ROOT_INODE, b"x");
    unlink().await.unwrap();
    assert_eq!(fixture.asked(), [Asked::Unlink(None)]);

    let handle = fixture.open(Access::Read).await;
    unlink().await.unwrap();
    let asked = fixture.asked();
    let [Asked::Unlink(Some(hold))] = asked[..] else {
        panic!("{asked:?}")
    };
    fixture.close(handle).await;
    assert_eq!(fixture.asked(), [Asked::Close(hold, None)]);
    assert!(fixture.files.ctx.files.is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_file_may_be_held_when_the_answer_does_not_say_so() {
    let fixture = fixture().await;
    let handle = fixture.open(Access::Read).await;
    fixture.world.lock().lost_answers = 1;
    let unlink = fixture.files.unlink(&fixture.identity, ROOT_INODE, b"x");
    unlink.await.unwrap_err();
    let asked = fixture.asked();
    let [Asked::Unlink(Some(hold))] = asked[..] else {
        panic!("{asked:?}")
    };
    fixture.close(handle).await;
    assert_eq!(fixture.asked(), [Asked::Close(hold, None)]);
}

#[tokio::test(start_paused = true)]
async fn with_many_open_files_the_client_asks_which_one_loses_its_name() {
    let fixture = fixture().await;
    let _handle = fixture.open(Access::Read).await;
    let open = &fixture.files.ctx.files;
    for id in 1000..1200 {
        let mut inode = fixture.world.lock().inode();
        inode.id = InodeId(id);
        let open = open.acquire(&inode, fixture.files.env().now()).unwrap();
        open.handles.store(1, Ordering::SeqCst);
    }
    let unlink = fixture.files.unlink(&fixture.identity, ROOT_INODE, b"x");
    unlink.await.unwrap();
    let asked = fixture.asked();
    let [Asked::Lookup, Asked::Unlink(Some(_))] = asked[..] else {
        panic!("{asked:?}")
    };
}

#[tokio::test(start_paused = true)]
async fn a_file_that_is_open_for_reading_has_no_session_and_no_writes() {
    let fixture = fixture().await;
    let handle = fixture.open(Access::Read).await;
    let written = fixture.write_as(handle, 0, b"x", WriteOptions::default());
    assert_eq!(written.await.unwrap_err().code, StatusCode::BadSession);
    assert!(
        fixture
            .files
            .read(handle, 10, 5)
            .await
            .unwrap()
            .bytes
            .is_none()
    );
    fixture.close(handle).await;
    assert_eq!(fixture.asked(), []);
}

#[tokio::test(start_paused = true)]
async fn operations_that_wait_for_each_other_fail_together() {
    let fixture = fixture().await;
    let (files, identity) = (&fixture.files, &fixture.identity);
    let handle = fixture.open(Access::ReadWrite).await;
    {
        let mut world = fixture.world.lock();
        (world.hangs, world.write_takes) = (true, Duration::from_secs(1000));
    }
    let began = files.env().now();
    let deadline = began + OPERATION_LIMIT;
    let stats = futures::future::join_all((0..4).map(|_| files.stat(identity, FILE)));
    let write = fixture.write_as(handle, 0, b"late", WriteOptions::default());
    let truncate = async {
        files.env().sleep(Duration::from_secs(1)).await;
        let change = AttrChange {
            length: Some(4),
            ..AttrChange::default()
        };
        files
            .set_attributes(identity, FILE, change, Some(handle))
            .await
    };
    let all = Box::pin(async { futures::join!(stats, write, truncate) });
    let (stats, write, truncate) = operation::run(deadline, all).await;
    assert!(stats.iter().all(Result::is_err) && write.is_err() && truncate.is_err());
    let took = files.env().now() - began;
    assert!(took < OPERATION_LIMIT + Duration::from_secs(1), "{took:?}");
}

#[tokio::test(start_paused = true)]
async fn a_durable_write_has_a_durable_length() {
    let fixture = fixture().await;
    let mut end = 10;
    for appends in [false, true] {
        let handle = fixture.open(Access::Write).await;
        for is_durable in [true, false] {
            let options = WriteOptions {
                appends,
                is_durable,
            };
            let before = fixture.world.lock().durable;
            let written = fixture.write_as(handle, end, b"record", options);
            assert_eq!(written.await, Ok(6));
            end += 6;
            let durable = if is_durable { end } else { before };
            assert_eq!(fixture.world.lock().durable, durable);
        }
        fixture.close(handle).await;
    }
}
