//! Which keys each operation reads for conflict, and which it writes (protocol N1).
//! `docs/internals/design/metadata.md` has the same as a table. It determines which operations
//! conflict.

use std::sync::{Arc, atomic::AtomicBool};

use kv::{ConflictSets, KeyRange};
use meta::{
    operation::{Context, Operation, attempt},
    rules::chain_picker::ChainPicker,
    store::{
        dentry, directory_times,
        garbage::{Entry, Garbage},
        idempotency, inode,
        lock::{self, LockHolder},
        server::counters::count_key,
        session::{self, unreported},
        subdirectories, xattr,
    },
};
use types::{
    envelope::RequestFields,
    id::{ClientId, InodeId, LockOwner, NodeId, RequestId, SessionId},
    lock::{FileLock, LockMode},
    rpc::{
        Caller,
        meta::{
            AttrChange, Close, CloseRequest, Create, GetAttr, GetLock, GetLockRequest,
            InodeRequest, Link, LinkRequest, LockChange, Lookup, MakeNode, Mkdir, MkdirRequest,
            Open, OpenRequest, ReadDir, ReadDirRequest, RemoveTree, Rename, RenameMode, Rmdir, Run,
            RunRequest, SetAttr, SetLayout, SetLayoutRequest, SetLock, SetLockRequest, SetXattr,
            SetXattrRequest, StatFs, Symlink, SymlinkRequest, Sync, SyncRequest, Unlink, XattrMode,
        },
    },
    user::Identity,
};

use crate::support::{ROOT, World, create, fifo, named, rename, report, routing, set_attr, unlink};

const FRESH: InodeId = InodeId(0x7000);
const NOW_NS: u64 = 99;

fn keys<'a>(keys: impl IntoIterator<Item = &'a [u8]>) -> Vec<KeyRange> {
    let mut ranges: Vec<_> = keys.into_iter().map(KeyRange::single).collect();
    ranges.sort();
    ranges
}

/// The conflict sets of one run without a commit. Panics when the operation fails.
pub(crate) async fn sets<M: Operation>(world: &World, request: M::Request) -> ConflictSets {
    in_context(async |ctx| {
        let mut txn = world.kv.begin();
        M::run(&mut *txn, ctx, &request).await.unwrap();
        txn.conflicts()
    })
    .await
}

/// The conflict sets of one attempt, including the stored result for retries.
pub(crate) async fn sets_of_an_attempt<M: Operation>(
    world: &World,
    request: M::Request,
) -> ConflictSets {
    in_context(async |ctx| {
        let mut txn = world.kv.begin();
        attempt::<M>(&mut *txn, ctx, &request).await.unwrap();
        txn.conflicts()
    })
    .await
}

async fn in_context<T>(work: impl AsyncFnOnce(&Context<'_>) -> T) -> T {
    let caller = Caller {
        client: ClientId(1),
        request: RequestId(2),
        identity: Identity::root(),
        grant: None,
        fields: RequestFields::default(),
    };
    let picker = ChainPicker::new(1 << 20, 1, 0);
    let ctx = Context {
        env: &common::env::Env::seeded(1),
        node: NodeId(1),
        caller: &caller,
        now_ns: NOW_NS,
        deferred_ns: None,
        fresh: FRESH,
        more_inodes: Vec::new(),
        seed: 0,
        routing: Arc::new(routing()),
        picker: &picker,
        asked: None,
        admissions: Vec::new(),
        queued: AtomicBool::new(false),
        replayed: AtomicBool::new(false),
        hides_names: AtomicBool::new(false),
        has_tasks: Default::default(),
        released: Vec::new(),
        locks_are_kept: false,
        is_short: false,
        open_elsewhere: Arc::default(),
    };
    work(&ctx).await
}

#[track_caller]
fn expect(sets: &ConflictSets, reads: &[&[u8]], writes: &[&[u8]]) {
    assert_eq!(sets.reads, keys(reads.iter().copied()), "reads");
    assert_eq!(sets.writes, keys(writes.iter().copied()), "writes");
}

fn garbage(inode: InodeId) -> Vec<u8> {
    let entry = Entry {
        queued_ns: NOW_NS,
        inode,
        garbage: Garbage::Remove,
    };
    entry.key()
}

#[tokio::test]
async fn operations_that_only_read_conflict_with_nothing() {
    let world = World::new().await;
    world.file(ROOT, "a").await;
    let list = ReadDirRequest {
        inode: ROOT,
        after: Vec::new(),
        limit: 10,
        attributes: true,
    };
    let nothing = ConflictSets::default();
    assert_eq!(sets::<Lookup>(&world, named(ROOT, "a")).await, nothing);
    assert_eq!(
        sets::<GetAttr>(&world, InodeRequest { inode: ROOT }).await,
        nothing
    );
    assert_eq!(sets::<ReadDir>(&world, list).await, nothing);
    assert_eq!(sets::<StatFs>(&world, ()).await, nothing);
    let open = OpenRequest {
        inode: ROOT,
        read: true,
        session: None,
    };
    assert_eq!(sets::<Open>(&world, open).await, nothing);
    let sync = SyncRequest {
        inode: ROOT,
        session: None,
        length: None,
        durable: true,
        edits: Vec::new(),
    };
    assert_eq!(sets::<Sync>(&world, sync).await, nothing);
}

#[tokio::test]
async fn creating_a_name_reads_the_directory_and_does_not_write_it() {
    let world = World::new().await;
    let reads: [&[u8]; 2] = [&inode::key(ROOT), &dentry::key(ROOT, b"new")];
    let writes: [&[u8]; 4] = [
        &inode::key(FRESH),
        &dentry::key(ROOT, b"new"),
        &directory_times::key(ROOT),
        &count_key(NodeId(1)),
    ];
    let request = create(ROOT, "new");
    expect(
        &sets::<Create>(&world, request.clone()).await,
        &reads,
        &writes,
    );
    let mkdir = MkdirRequest {
        parent: ROOT,
        name: b"new".to_vec(),
        mode: 0o755,
        umask: 0,
    };
    let links = subdirectories::key(ROOT);
    let writes_links = [&writes[..], &[&links]].concat();
    expect(&sets::<Mkdir>(&world, mkdir).await, &reads, &writes_links);
    let symlink = SymlinkRequest {
        parent: ROOT,
        name: b"new".to_vec(),
        target: b"x".to_vec(),
    };
    expect(&sets::<Symlink>(&world, symlink).await, &reads, &writes);
    let made = sets::<MakeNode>(&world, fifo(ROOT, "new")).await;
    expect(&made, &reads, &writes);
    let mut with_session = request;
    with_session.session = Some(SessionId(8));
    let own = session::key(FRESH, SessionId(8));
    let writes_session = [&writes[..], &[&own]].concat();
    expect(
        &sets::<Create>(&world, with_session).await,
        &reads,
        &writes_session,
    );
}

#[tokio::test]
async fn link_also_changes_its_inode() {
    let world = World::new().await;
    let file = world.file(ROOT, "a").await.id;
    let request = LinkRequest {
        session: None,
        inode: file,
        parent: ROOT,
        name: b"b".to_vec(),
    };
    expect(
        &sets::<Link>(&world, request).await,
        &[
            &inode::key(ROOT),
            &inode::key(file),
            &dentry::key(ROOT, b"b"),
        ],
        &[
            &inode::key(file),
            &dentry::key(ROOT, b"b"),
            &directory_times::key(ROOT),
        ],
    );
}

#[tokio::test]
async fn unlinking_the_last_name_reads_the_sessions() {
    let world = World::new().await;
    let file = world.file(ROOT, "a").await.id;
    let found = sets::<Unlink>(&world, unlink(ROOT, "a")).await;
    let mut reads = keys([
        &inode::key(ROOT)[..],
        &inode::key(file),
        &dentry::key(ROOT, b"a"),
    ]);
    reads.push(session::range(file));
    reads.sort();
    assert_eq!(found.reads, reads);
    let writes = keys([
        &inode::key(file)[..],
        &dentry::key(ROOT, b"a"),
        &directory_times::key(ROOT),
        &garbage(file),
        &count_key(NodeId(1)),
    ]);
    assert_eq!(found.writes, writes);
}

#[tokio::test]
async fn rmdir_reads_all_names_of_the_directory() {
    let world = World::new().await;
    let dir = world.mkdir(ROOT, "dir").await;
    let found = sets::<Rmdir>(&world, named(ROOT, "dir")).await;
    let mut reads = keys([
        &inode::key(ROOT)[..],
        &inode::key(dir),
        &dentry::key(ROOT, b"dir"),
    ]);
    reads.push(dentry::range(dir));
    reads.sort();
    assert_eq!(found.reads, reads);
    let writes = keys([
        &inode::key(dir)[..],
        &dentry::key(ROOT, b"dir"),
        &directory_times::key(ROOT),
        &directory_times::key(dir),
        &subdirectories::key(ROOT),
        &subdirectories::key(dir),
        &count_key(NodeId(1)),
    ]);
    assert_eq!(found.writes, writes);
}

#[tokio::test]
async fn removing_a_tree_reads_nothing_inside_it() {
    let world = World::new().await;
    let dir = world.mkdir(ROOT, "dir").await;
    world.file(dir, "a").await;
    let reads: [&[u8]; 3] = [
        &inode::key(ROOT),
        &inode::key(dir),
        &dentry::key(ROOT, b"dir"),
    ];
    let entry = Entry {
        queued_ns: NOW_NS,
        inode: dir,
        garbage: Garbage::Tree,
    };
    let writes: [&[u8]; 5] = [
        &inode::key(dir),
        &dentry::key(ROOT, b"dir"),
        &directory_times::key(ROOT),
        &subdirectories::key(ROOT),
        &entry.key(),
    ];
    let found = sets::<RemoveTree>(&world, named(ROOT, "dir")).await;
    expect(&found, &reads, &writes);
    let layout = SetLayoutRequest {
        inode: dir,
        layout: None,
    };
    let own = inode::key(dir);
    expect(&sets::<SetLayout>(&world, layout).await, &[&own], &[&own]);
}

#[tokio::test]
async fn a_renamed_file_reads_no_ancestors() {
    let world = World::new().await;
    let dir = world.mkdir(ROOT, "dir").await;
    let below = world.mkdir(dir, "below").await;
    let file = world.file(ROOT, "a").await.id;
    let request = rename((ROOT, "a"), (below, "b"), RenameMode::Replace);
    expect(
        &sets::<Rename>(&world, request).await,
        &[
            &inode::key(ROOT),
            &inode::key(below),
            &inode::key(file),
            &dentry::key(ROOT, b"a"),
            &dentry::key(below, b"b"),
        ],
        &[
            &inode::key(file),
            &dentry::key(ROOT, b"a"),
            &dentry::key(below, b"b"),
            &directory_times::key(ROOT),
            &directory_times::key(below),
        ],
    );
}

#[tokio::test]
async fn moving_a_directory_reads_all_ancestors_of_the_new_parent() {
    let world = World::new().await;
    let dir = world.mkdir(ROOT, "dir").await;
    let below = world.mkdir(dir, "below").await;
    let moved = world.mkdir(ROOT, "moved").await;
    let request = rename((ROOT, "moved"), (below, "b"), RenameMode::Replace);
    expect(
        &sets::<Rename>(&world, request).await,
        &[
            &inode::key(ROOT),
            &inode::key(dir),
            &inode::key(below),
            &inode::key(moved),
            &dentry::key(ROOT, b"moved"),
            &dentry::key(below, b"b"),
        ],
        &[
            &inode::key(moved),
            &dentry::key(ROOT, b"moved"),
            &dentry::key(below, b"b"),
            &directory_times::key(ROOT),
            &directory_times::key(below),
            &subdirectories::key(ROOT),
            &subdirectories::key(below),
        ],
    );
}

#[tokio::test]
async fn open_close_and_sync_touch_the_file_and_their_session() {
    let world = World::new().await;
    let file = world.file(ROOT, "a").await;
    let id = SessionId(8);
    let open = OpenRequest {
        inode: file.id,
        read: true,
        session: Some(id),
    };
    let own = session::key(file.id, id);
    expect(
        &sets::<Open>(&world, open).await,
        &[&inode::key(file.id)],
        &[&own],
    );
    let run = RunRequest {
        inode: file.id,
        session: id,
    };
    expect(
        &sets::<Run>(&world, run).await,
        &[&inode::key(file.id)],
        &[&own],
    );
    let sync = SyncRequest {
        inode: file.id,
        session: Some(id),
        length: Some(report(7, &file)),
        durable: false,
        edits: Vec::new(),
    };
    let file_key = inode::key(file.id);
    expect(
        &sets::<Sync>(&world, sync).await,
        &[&file_key],
        &[&file_key],
    );

    let (id, _) = world.open(file.id).await.unwrap();
    let own = session::key(file.id, id);
    let mut close = CloseRequest {
        inode: file.id,
        session: id,
        length: None,
        keeps_removed: false,
        edits: Vec::new(),
    };
    let mark = unreported::key(file.id);
    let reads: [&[u8]; 3] = [&file_key, &own, &mark];
    expect(&sets::<Close>(&world, close.clone()).await, &reads, &[&own]);
    close.length = Some(report(7, &file));
    expect(
        &sets::<Close>(&world, close).await,
        &reads,
        &[&own, &file_key],
    );
}

#[tokio::test]
async fn chmod_writes_only_the_inode_and_truncate_reads_sessions() {
    let world = World::new().await;
    let file = world.file(ROOT, "a").await.id;
    let file_key = inode::key(file);
    let chmod = AttrChange {
        mode: Some(0o600),
        ..AttrChange::default()
    };
    let found = sets::<SetAttr>(&world, set_attr(file, chmod)).await;
    expect(&found, &[&file_key], &[&file_key]);
    let grow = AttrChange {
        length: Some(5),
        ..AttrChange::default()
    };
    let found = sets::<SetAttr>(&world, set_attr(file, grow)).await;
    let mut reads = keys([&file_key[..], &unreported::key(file)]);
    reads.push(session::range(file));
    reads.sort();
    assert_eq!(found.reads, reads);
    assert_eq!(found.writes, keys([&file_key[..]]));
}

#[tokio::test]
async fn setting_an_attribute_also_writes_the_inode() {
    let world = World::new().await;
    let file = world.file(ROOT, "a").await.id;
    let request = SetXattrRequest {
        inode: file,
        name: b"user.a".to_vec(),
        value: b"1".to_vec(),
        mode: XattrMode::Any,
    };
    let (inode, own) = (inode::key(file), xattr::key(file, b"user.a"));
    let found = sets::<SetXattr>(&world, request).await;
    expect(&found, &[&inode], &[&inode, &own]);
}

#[tokio::test]
async fn a_lock_reads_all_locks_of_the_file_and_an_unlock_its_own() {
    let world = World::new().await;
    let file = world.file(ROOT, "a").await.id;
    let holder = LockHolder {
        inode: file,
        client: ClientId(1),
        owner: LockOwner(5),
    };
    let range = FileLock {
        first: 0,
        last: 9,
        mode: LockMode::Shared,
        pid: 1,
    };
    let request = |change| SetLockRequest {
        inode: file,
        owner: holder.owner,
        change,
        is_last_attempt: false,
    };
    let own = holder.key();
    let mut reads = keys([&own[..]]);
    reads.push(lock::range(file));
    reads.sort();
    // The first lock is also recorded in the inode.
    let file_key = inode::key(file);
    let mut first_reads = [&reads[..], &keys([&file_key[..]])].concat();
    first_reads.sort();
    let found = sets::<SetLock>(&world, request(LockChange::Lock(range))).await;
    let first_writes = keys([&own[..], &file_key]);
    assert_eq!((found.reads, found.writes), (first_reads, first_writes));
    let taken = world.run::<SetLock>(request(LockChange::Lock(range)));
    taken.await.unwrap();
    let found = sets::<SetLock>(&world, request(LockChange::Lock(range))).await;
    assert_eq!((found.reads, found.writes), (reads, keys([&own[..]])));
    let found = sets::<SetLock>(&world, request(LockChange::Unlock(0, 9))).await;
    expect(&found, &[&own], &[&own]);
    let wanted = GetLockRequest {
        inode: file,
        owner: holder.owner,
        lock: range,
    };
    let found = sets::<GetLock>(&world, wanted).await;
    assert_eq!(found, ConflictSets::default());
}

#[tokio::test]
async fn a_stored_result_adds_its_own_key() {
    let world = World::new().await;
    let caller = Caller {
        client: ClientId(1),
        request: RequestId(2),
        identity: Identity::root(),
        grant: None,
        fields: RequestFields::default(),
    };
    let mut txn = world.kv.begin();
    let method = <SetXattr as types::rpc::Rpc>::METHOD;
    let replayed = idempotency::replay(&mut *txn, &caller, method).await;
    assert_eq!(replayed, Ok(None));
    meta::store::idempotency::record::<SetXattr>(&mut *txn, &caller, NOW_NS, &());
    let answer = idempotency::key(caller.client, caller.request.channel());
    expect(&txn.conflicts(), &[&answer], &[&answer]);
}
