//! Files that get their name when they are complete (protocol TR7).

use std::collections::BTreeSet;

use kv::KeyRange;
use meta::store::{
    dentry, directory_times, inode,
    session::{self, unreported},
};
use types::{
    id::{InodeId, SessionId},
    inode::Modified,
    rpc::meta::{
        CreateUnnamed, CreateUnnamedRequest, Hold, LengthReport, Publish, PublishRequest,
        UNNAMED_MAX,
    },
    status::StatusCode,
    user::Identity,
    version::TruncateVersion,
};

use crate::{
    check::check,
    conflicts::sets,
    idempotency::twice,
    support::{ROOT, World, user},
};

pub(crate) fn unnamed(parent: InodeId, session: SessionId, count: u32) -> CreateUnnamedRequest {
    CreateUnnamedRequest {
        parent,
        mode: 0o666,
        umask: 0o022,
        session,
        count,
    }
}

pub(crate) fn publish(
    (inode, session): (InodeId, SessionId),
    (parent, name): (InodeId, &str),
    end: u64,
) -> PublishRequest {
    PublishRequest {
        inode,
        session,
        length: LengthReport {
            end,
            truncate_version: TruncateVersion(0),
            ask_chains: false,
            count_holes: false,
            modified: Modified::Now,
        },
        parent,
        name: name.into(),
        replaces: true,
        hold: None,
    }
}

/// A new file without a name, and its session.
async fn stocked(world: &World, who: &Identity, parent: InodeId) -> (InodeId, SessionId) {
    let session = world.session();
    let created = world.run_as::<CreateUnnamed>(who, unnamed(parent, session, 1));
    (created.await.unwrap()[0].id, session)
}

#[tokio::test]
async fn a_file_gets_name_and_length_at_once_and_the_others_end_with_their_client() {
    let world = World::new().await;
    let session = world.session();
    let stock = twice::<CreateUnnamed>(&world, unnamed(ROOT, session, UNNAMED_MAX)).await;
    let seeds: BTreeSet<_> = stock.iter().map(|it| it.layout().unwrap().seed).collect();
    assert_eq!(seeds.len(), UNNAMED_MAX as usize);
    assert_eq!(world.names(ROOT).await, [""; 0]);
    twice::<Publish>(&world, publish((stock[0].id, session), (ROOT, "a"), 300)).await;
    let found = world.lookup(ROOT, "a").await.unwrap();
    let attributes = (found.id, found.length(), found.nlink, found.mode);
    assert_eq!(attributes, (stock[0].id, 300, 1, 0o644));
    check(&*world.kv).await;
    for file in &stock[1..] {
        world.lose(file.id, session).await;
        assert_eq!(world.get(file.id).await, Err(StatusCode::Stale));
    }
    // A session would keep it.
    world.unlink(ROOT, "a").await.unwrap();
    assert_eq!(world.get(found.id).await, Err(StatusCode::Stale));
    check(&*world.kv).await;
}

#[tokio::test]
async fn a_file_is_replaced_only_on_request() {
    let world = World::new().await;
    let old = world.file(ROOT, "a").await.id;
    let new = stocked(&world, &Identity::root(), ROOT).await;
    let replacing = publish(new, (ROOT, "a"), 5);
    let keeping = PublishRequest {
        replaces: false,
        ..replacing.clone()
    };
    assert_eq!(world.run::<Publish>(keeping).await, Err(StatusCode::Exists));
    assert_eq!(world.lookup(ROOT, "a").await.unwrap().id, old);
    let changed = world.run::<Publish>(replacing).await.unwrap();
    assert_eq!((changed.inodes, changed.held), (vec![old], None));
    assert_eq!(world.lookup(ROOT, "a").await.unwrap().id, new.0);
    assert_eq!(world.get(old).await, Err(StatusCode::Stale));

    let third = stocked(&world, &Identity::root(), ROOT).await;
    let holding = PublishRequest {
        hold: Some(Hold {
            expected: None,
            session: world.session(),
            inodes: vec![new.0],
        }),
        ..publish(third, (ROOT, "a"), 6)
    };
    let changed = world.run::<Publish>(holding).await.unwrap();
    assert_eq!(changed.held, Some(new.0));
    assert_eq!(world.get(new.0).await.unwrap().length(), 5);
    check(&*world.kv).await;
}

#[tokio::test]
async fn publishing_needs_the_session_and_the_permissions() {
    let (world, who) = (World::new().await, user(7));
    let sticky = world.mkdir_as(&user(0), ROOT, "sticky", 0o1777).await;
    let closed = world.mkdir(ROOT, "closed").await;
    world.mkdir_as(&who, sticky, "directory", 0o755).await;
    let foreign = world.file(sticky, "foreign").await.id;
    let (opened, _) = world.open(foreign).await.unwrap();
    let own = stocked(&world, &who, sticky).await;
    for (file, name, expected) in [
        (own, (closed, "a"), StatusCode::AccessDenied),
        (own, (sticky, "foreign"), StatusCode::NotPermitted),
        (own, (sticky, "directory"), StatusCode::IsDirectory),
        ((own.0, SessionId(1)), (sticky, "a"), StatusCode::Stale),
        (
            (foreign, opened),
            (sticky, "a"),
            StatusCode::InvalidArgument,
        ),
    ] {
        let refused = world.run_as::<Publish>(&who, publish(file, name, 1));
        assert_eq!(refused.await, Err(expected), "{name:?}");
    }
    for (parent, count, expected) in [
        (closed, 1, StatusCode::AccessDenied),
        (sticky, 0, StatusCode::InvalidArgument),
        (sticky, UNNAMED_MAX + 1, StatusCode::InvalidArgument),
    ] {
        let refused = world.run_as::<CreateUnnamed>(&who, unnamed(parent, own.1, count));
        assert_eq!(refused.await, Err(expected));
    }
    let allowed = world.run_as::<Publish>(&who, publish(own, (sticky, "a"), 1));
    allowed.await.unwrap();
    check(&*world.kv).await;
}

/// So the values of one directory do not conflict with each other (protocol N1).
#[tokio::test]
async fn publishing_reads_only_its_file_and_its_name() {
    let world = World::new().await;
    let (file, id) = stocked(&world, &Identity::root(), ROOT).await;
    let found = sets::<Publish>(&world, publish((file, id), (ROOT, "a"), 1)).await;
    let with_own = |others: &[&[u8]]| {
        let own = [
            inode::key(file).to_vec(),
            session::key(file, id),
            dentry::key(ROOT, b"a"),
        ];
        let keys = own.iter().map(Vec::as_slice).chain(others.iter().copied());
        keys.map(KeyRange::single).collect::<BTreeSet<_>>()
    };
    let reads = with_own(&[&inode::key(ROOT), &unreported::key(file)]);
    assert_eq!(BTreeSet::from_iter(found.reads), reads);
    let writes = with_own(&[&directory_times::key(ROOT)]);
    assert_eq!(BTreeSet::from_iter(found.writes), writes);
}
