//! Sends invalid requests to every method of a metadata server. None of them may harm the server or
//! existing files.

use std::{sync::Arc, time::Duration};

use common::{buf::BufPool, panics, shutdown::Shutdown};
use net::{Bulk, Endpoint, MemNetwork, NetConfig, Transports};
use test_peers::{Case, Hostile, Victim, assault, peak_memory};
use types::{
    envelope::RequestFields,
    id::{ClientId, InodeId, LockOwner, RequestId, SessionId},
    inode::{InodeFlags, Modified},
    layout::Layout,
    lock::{FileLock, LockMode},
    rpc::{
        Caller,
        meta::{
            AttrChange, Close, CloseRequest, Create, CreateRequest, CreateUnnamed, GetAttr,
            GetLock, GetLockRequest, GetXattr, Hold, InodeRequest, LayoutWish, LengthReport, Link,
            LinkRequest, ListXattrs, LockChange, Lookup, LookupAll, MakeNode, Mkdir, MkdirRequest,
            NamesRequest, Open, OpenRequest, Publish, ReadDir, ReadDirRequest, RemoveSmallTree,
            RemoveTree, RemoveXattr, Rename, RenameMode, RenameRequest, Rmdir, Run, RunRequest,
            SetAttr, SetAttrRequest, SetLayout, SetLayoutRequest, SetLock, SetLockRequest, SetTime,
            SetXattr, SetXattrRequest, StatFs, Symlink, SymlinkRequest, Sync, SyncRequest, Unlink,
            UnlinkRequest, XattrMode, XattrRequest,
        },
    },
    status::StatusCode,
    user::{Groups, Identity},
    version::TruncateVersion,
};

use crate::{
    check::check,
    publishing::{publish, unnamed},
    support::{CHUNK_SIZE, ROOT, World, create, fifo, named, set_attr},
};

/// A server that trusted the lengths in the requests would allocate gigabytes.
const GROWTH_MAX: u64 = 1 << 30;

/// What the requests refer to: a directory that belongs to the attacker, and a file in it.
struct Subject {
    directory: InodeId,
    file: InodeId,
    session: SessionId,
    layout: Layout,
}

fn cases(subject: &Subject) -> Vec<Case> {
    let mut cases = file_cases(subject);
    cases.extend(lock_cases(subject.file));
    let directory = subject.directory;
    let hold = Some(Hold {
        expected: None,
        session: subject.session,
        inodes: vec![subject.file],
    });
    cases.extend([
        Case::of::<Lookup>(named(directory, "file")),
        Case::of::<Mkdir>(MkdirRequest {
            parent: directory,
            name: b"inner".to_vec(),
            mode: 0o755,
            umask: 0,
        }),
        Case::of::<Symlink>(SymlinkRequest {
            parent: directory,
            name: b"link".to_vec(),
            target: b"somewhere/else".to_vec(),
        }),
        Case::of::<MakeNode>(fifo(directory, "fifo")),
        Case::of::<Link>(LinkRequest {
            inode: subject.file,
            session: None,
            parent: directory,
            name: b"second".to_vec(),
        }),
        Case::of::<Rename>(RenameRequest {
            parent: directory,
            name: b"second".to_vec(),
            new_parent: directory,
            new_name: b"third".to_vec(),
            mode: RenameMode::Exchange,
            hold: hold.clone(),
        }),
        Case::of::<ReadDir>(ReadDirRequest {
            inode: directory,
            after: b"a".to_vec(),
            limit: 100,
            attributes: true,
        }),
        Case::of::<SetLayout>(SetLayoutRequest {
            inode: directory,
            layout: Some(LayoutWish {
                stripe_size: Some(2),
                ..LayoutWish::default()
            }),
        }),
        Case::of::<RemoveTree>(named(directory, "inner")),
        Case::of::<RemoveSmallTree>(named(directory, "inner")),
        Case::of::<CreateUnnamed>(unnamed(directory, subject.session, 2)),
        Case::of::<Publish>(publish(
            (subject.file, subject.session),
            (directory, "third"),
            5,
        )),
        Case::of::<StatFs>(()),
        Case::of::<Unlink>(UnlinkRequest {
            parent: directory,
            name: b"third".to_vec(),
            hold,
            is_temporary: false,
        }),
        Case::of::<Rmdir>(named(directory, "inner")),
    ]);
    cases
}

fn file_cases(subject: &Subject) -> Vec<Case> {
    let report = Some(LengthReport {
        end: 70_000,
        truncate_version: TruncateVersion(0),
        ask_chains: false,
        count_holes: false,
        modified: Modified::Now,
    });
    let inode = subject.file;
    let xattr = || XattrRequest {
        inode,
        name: b"user.a".to_vec(),
    };
    vec![
        Case::of::<Create>(CreateRequest {
            layout: Some(subject.layout.clone()),
            session: Some(subject.session),
            ..create(subject.directory, "other")
        }),
        Case::of::<GetAttr>(InodeRequest { inode }),
        Case::of::<Open>(OpenRequest {
            inode,
            read: true,
            session: Some(subject.session),
        }),
        Case::of::<Run>(RunRequest {
            inode,
            session: subject.session,
        }),
        Case::of::<Sync>(SyncRequest {
            inode,
            session: Some(subject.session),
            length: report,
            durable: true,
            edits: Vec::new(),
        }),
        Case::of::<SetAttr>(SetAttrRequest {
            inode,
            change: AttrChange {
                mode: Some(0o600),
                uid: Some(7),
                gid: Some(8),
                length: Some(100_000),
                atime: Some(SetTime::At(5)),
                mtime: Some(SetTime::Now),
                flags: None,
            },
            session: Some(subject.session),
        }),
        Case::of::<Close>(CloseRequest {
            inode,
            session: subject.session,
            length: report,
            keeps_removed: false,
            edits: Vec::new(),
        }),
        Case::of::<SetXattr>(SetXattrRequest {
            inode,
            name: b"user.a".to_vec(),
            value: b"value".to_vec(),
            mode: XattrMode::Any,
        }),
        Case::of::<LookupAll>(NamesRequest {
            parent: inode,
            names: vec![xattr().name; 2],
        }),
        Case::of::<types::rpc::meta::ReadTree>(vec![inode; 2]),
        Case::of::<GetXattr>(xattr()),
        Case::of::<ListXattrs>(InodeRequest { inode }),
        Case::of::<RemoveXattr>(xattr()),
    ]
}

fn lock_cases(inode: InodeId) -> Vec<Case> {
    let range = FileLock {
        first: 0,
        last: 300,
        mode: LockMode::Exclusive,
        pid: 5,
    };
    vec![
        Case::of::<SetLock>(SetLockRequest {
            inode,
            owner: LockOwner(1),
            change: LockChange::Lock(range),
            is_last_attempt: false,
        }),
        Case::of::<SetLock>(SetLockRequest {
            inode,
            owner: LockOwner(1),
            change: LockChange::Unlock(0, 100),
            is_last_attempt: false,
        }),
        Case::of::<GetLock>(GetLockRequest {
            inode,
            owner: LockOwner(2),
            lock: range,
        }),
    ]
}

#[tokio::test(start_paused = true)]
async fn invalid_requests_to_every_method_damage_neither_the_store_nor_files_of_others() {
    panics::watch();
    let before = peak_memory();
    let world = World::new().await;
    let kept = world.mkdir(ROOT, "kept").await;
    let file = world.file(kept, "file").await;
    let directory = world.mkdir(ROOT, "strangers").await;
    let given = AttrChange {
        uid: Some(5000),
        ..AttrChange::default()
    };
    let (root, stranger) = (Identity::root(), stranger());
    let given = world.set_attr(&root, set_attr(directory, given));
    given.await.unwrap();
    let made = world.run_as::<Create>(&stranger, create(directory, "file"));
    let subject = Subject {
        directory,
        file: made.await.unwrap().inode.id,
        session: world.session(),
        layout: file.layout().unwrap().clone(),
    };
    assert_eq!(subject.layout.chunk_size, CHUNK_SIZE);
    let end = Shutdown::new();
    let transports = Transports::with_mem(MemNetwork::new());
    let buffers = BufPool::new(1 << 20);
    let endpoint = Endpoint::new(&world.env, transports, buffers, NetConfig::default());
    let routes = Arc::new(meta::service::router(&world.namespace()));
    let served = endpoint.serve("mem://meta", routes, end.signal()).await;
    drop(served.unwrap());
    let hostile = Hostile::new(4);
    for request in [1, 1 << 20, u64::MAX / 2] {
        let caller = Caller {
            client: ClientId(13),
            request: RequestId(request),
            identity: stranger.clone(),
            grant: None,
            fields: RequestFields::default(),
        };
        let victim = Victim {
            env: &world.env,
            endpoint: &endpoint,
            address: "mem://meta",
            caller: &caller,
            limit: Duration::from_secs(2),
        };
        let tally = assault(&victim, &cases(&subject), &hostile, &|_| Bulk::default()).await;
        assert!(tally.served > 50, "{tally:?}");
        assert!(
            tally.refused.contains_key(&StatusCode::Malformed),
            "{tally:?}"
        );
    }
    assert_eq!(panics::take(), Vec::<String>::new());
    check(&*world.kv).await;
    // Every user may give any file another name in a directory of their own (link(2)), and lock
    // every file that they can read (flock(2)).
    let found = world.lookup(kept, "file").await.unwrap();
    let mut expected = file.clone();
    expected.nlink = found.nlink;
    expected.flags.set(InodeFlags::HAS_LOCKS, found.has_locks());
    expected
        .flags
        .set(InodeFlags::HAS_EXTRAS, found.has_extras());
    expected.times.ctime_ns = found.times.ctime_ns;
    assert_eq!(found, expected);
    world.file(kept, "another").await;
    let growth = peak_memory().saturating_sub(before);
    assert!(growth < GROWTH_MAX, "grew by {growth} bytes");
}

fn stranger() -> Identity {
    Identity {
        uid: 5000,
        gid: 5000,
        groups: Groups::Known(vec![6000]),
    }
}
