//! Clients that change one inode at the same time share transactions, and each gets the same result
//! as in a transaction of its own (protocol N3).

use std::sync::Arc;

use common::env::Env;
use futures::future::{join_all, select_all};
use kv::faulty::FaultyKv;
use types::{
    id::{InodeId, SessionId},
    inode::Inode,
    rpc::meta::{AttrChange, Close, CloseRequest, LengthReport, SetAttr, Sync, SyncRequest},
    status::StatusCode,
    version::TruncateVersion,
};

use crate::{
    check::check,
    store,
    support::{ROOT, World, report, set_attr},
};

const WRITERS: u64 = 50;

/// A store that lets other tasks run before it answers.
fn kv() -> Arc<FaultyKv> {
    FaultyKv::new(&Env::seeded(1), store::open(), 0)
}

fn sync(inode: InodeId, session: SessionId, length: LengthReport) -> SyncRequest {
    SyncRequest {
        inode,
        session: Some(session),
        length: Some(length),
        durable: false,
        edits: Vec::new(),
    }
}

/// A file that many sessions have open.
async fn shared(world: &World) -> (Inode, Vec<SessionId>) {
    let mut file = world.file(ROOT, "shared").await;
    let mut sessions = Vec::new();
    for _ in 0..WRITERS {
        let (session, opened) = world.open(file.id).await.unwrap();
        sessions.push(session);
        file = opened;
    }
    // All clients send their changes of one inode to the same server.
    world.keep_one_server();
    (file, sessions)
}

#[tokio::test]
async fn writers_of_one_file_share_transactions() {
    let kv = kv();
    let world = World::on(kv.clone()).await;
    let (file, sessions) = shared(&world).await;
    let before = kv.commits();
    let reports = sessions.iter().zip(1..);
    let synced = reports.clone().map(|(session, end)| {
        let request = sync(file.id, *session, report(end * 10, &file));
        world.change::<Sync>(request)
    });
    let mut ends = 1..;
    for inode in join_all(synced).await {
        assert!(inode.unwrap().length() >= ends.next().unwrap() * 10);
    }
    assert_eq!(world.get(file.id).await.unwrap().length(), WRITERS * 10);
    let closed = reports.map(|(session, end)| {
        let length = (end % 2 == 0).then(|| report(end * 20, &file));
        world.close(file.id, *session, length)
    });
    assert!(join_all(closed).await.iter().all(Result::is_ok));
    let closed = world.get(file.id).await.unwrap();
    assert_eq!(closed.length(), WRITERS * 20);
    let commits = kv.commits() - before;
    assert!(
        commits <= 8,
        "{commits} commits for {} changes",
        2 * WRITERS
    );
    check(&*world.kv).await;
}

#[tokio::test]
async fn a_failed_change_does_not_fail_the_others_of_its_batch() {
    let world = World::on(kv()).await;
    let (file, sessions) = shared(&world).await;
    let changes = sessions.iter().zip(1..).map(|(session, end)| {
        let mut length = report(end, &file);
        if end == 20 {
            length.truncate_version = TruncateVersion(99);
        }
        world.change::<Sync>(sync(file.id, *session, length))
    });
    for (number, result) in (1..).zip(join_all(changes).await) {
        match number {
            20 => assert_eq!(result, Err(StatusCode::TruncateVersionMismatch)),
            _ => assert!(result.unwrap().length() >= number),
        }
    }
    // Some of these changes must first wait for the end of a truncate.
    let cut = AttrChange {
        length: Some(3),
        ..AttrChange::default()
    };
    let chmod = AttrChange {
        mode: Some(0o600),
        ..AttrChange::default()
    };
    let changes = [cut.clone(), chmod.clone(), cut, chmod].map(|change| set_attr(file.id, change));
    let changed = join_all(changes.map(|change| world.change::<SetAttr>(change))).await;
    assert!(changed.iter().all(Result::is_ok), "{changed:?}");
    world.truncate(file.id, 3).await.unwrap();
    let found = world.get(file.id).await.unwrap();
    assert_eq!((found.length(), found.mode), (3, 0o600));
    check(&*world.kv).await;
}

/// Clients disconnect while others wait for them.
#[tokio::test]
async fn a_cancelled_request_does_not_delay_others() {
    let world = World::on(kv()).await;
    let (file, sessions) = shared(&world).await;
    let close = |session: &SessionId| {
        let request = CloseRequest {
            inode: file.id,
            session: *session,
            length: None,
            keeps_removed: false,
            edits: Vec::new(),
        };
        Box::pin(world.change::<Close>(request))
    };
    let (some, others) = sessions.split_at(10);
    let mut first: Vec<_> = some.iter().map(close).collect();
    let others = join_all(others.iter().map(close));
    tokio::join!(
        async {
            // The first request to finish has run the whole batch.
            while first.len() > 5 {
                let (closed, _, rest) = select_all(first).await;
                closed.unwrap();
                first = rest;
            }
            drop(first);
        },
        async { assert!(others.await.iter().all(Result::is_ok)) }
    );
    for session in some {
        close(session).await.unwrap();
    }
    assert_eq!(crate::check::scan(&*world.kv, b"INOS").await.len(), 0);
    check(&*world.kv).await;
}
