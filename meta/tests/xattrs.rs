//! Extended attributes: values, limits, and which users can read and set them (xattr(7)).

use meta::store;
use types::{
    acl::{ACCESS_ATTRIBUTE, DEFAULT_ATTRIBUTE},
    id::InodeId,
    rpc::meta::{
        AttrChange, Create, GetXattr, InodeRequest, ListXattrs, RemoveXattr, Rename, RenameMode,
        SetXattr, SetXattrRequest, Symlink, SymlinkRequest, XattrMode, XattrRequest,
    },
    status::StatusCode,
    user::Identity,
};

use crate::{
    check::{check, scan},
    support::{ROOT, World, create, rename, report, set_attr, user},
};

const ALICE: u32 = 10;
const BOB: u32 = 20;

fn of(inode: InodeId, name: &str) -> XattrRequest {
    XattrRequest {
        inode,
        name: name.into(),
    }
}

fn value(inode: InodeId, name: &str, value: &[u8], mode: XattrMode) -> SetXattrRequest {
    SetXattrRequest {
        inode,
        name: name.into(),
        value: value.to_vec(),
        mode,
    }
}

impl World {
    async fn set(&self, who: &Identity, inode: InodeId, name: &str) -> Result<(), StatusCode> {
        self.run_as::<SetXattr>(who, value(inode, name, b"v", XattrMode::Any))
            .await
    }

    async fn names_of_xattrs(&self, who: &Identity, inode: InodeId) -> Vec<String> {
        let names = self
            .run_as::<ListXattrs>(who, InodeRequest { inode })
            .await
            .unwrap();
        let text = |name| String::from_utf8(name).unwrap();
        names.into_iter().map(text).collect()
    }
}

#[tokio::test]
async fn values_are_kept_replaced_and_removed_with_the_inode() {
    let world = World::new().await;
    let before = world.file(ROOT, "a").await;
    let file = before.id;
    let missing = world.run::<GetXattr>(of(file, "user.a")).await;
    assert_eq!(missing, Err(StatusCode::NoAttribute));
    let any: Vec<u8> = (0..=255).collect();
    for (bytes, mode, expected) in [
        (&any[..], XattrMode::Replace, Err(StatusCode::NoAttribute)),
        (&any[..], XattrMode::Create, Ok(())),
        (b"other", XattrMode::Create, Err(StatusCode::Exists)),
        (b"", XattrMode::Replace, Ok(())),
        (&any[..], XattrMode::Any, Ok(())),
    ] {
        let set = world.run::<SetXattr>(value(file, "user.a", bytes, mode));
        assert_eq!(set.await, expected);
    }
    assert_eq!(world.run::<GetXattr>(of(file, "user.a")).await, Ok(any));
    let changed = world.get(file).await.unwrap();
    assert!(changed.times.ctime_ns > before.times.ctime_ns);
    assert_eq!(changed.times.mtime_ns, before.times.mtime_ns);
    world.set(&Identity::root(), file, "user.b").await.unwrap();
    let root = Identity::root();
    assert_eq!(
        world.names_of_xattrs(&root, file).await,
        ["user.a", "user.b"]
    );
    world.run::<RemoveXattr>(of(file, "user.a")).await.unwrap();
    let again = world.run::<RemoveXattr>(of(file, "user.a")).await;
    assert_eq!(again, Err(StatusCode::NoAttribute));

    let directory = world.mkdir(ROOT, "dir").await;
    world.set(&root, directory, "user.d").await.unwrap();
    let empty = world.mkdir(ROOT, "empty").await;
    world.set(&root, empty, "user.e").await.unwrap();
    let replaced = rename((ROOT, "dir"), (ROOT, "empty"), RenameMode::Replace);
    world.run::<Rename>(replaced).await.unwrap();
    assert_eq!(world.names_of_xattrs(&root, directory).await, ["user.d"]);
    assert_eq!(scan(&*world.kv, b"XATR").await.len(), 2);
    check(&*world.kv).await;
}

#[tokio::test]
async fn names_and_values_have_at_most_64_kib_together() {
    let world = World::new().await;
    let file = world.file(ROOT, "a").await.id;
    let limit = (64 << 10) - 16 - "user.a".len();
    let set = |name: &'static str, length: usize| {
        world.run::<SetXattr>(value(file, name, &vec![7; length], XattrMode::Any))
    };
    assert_eq!(set("user.a", limit + 1).await, Err(StatusCode::NoSpace));
    assert_eq!(set("user.a", limit).await, Ok(()));
    // The old value of a replaced attribute does not count.
    assert_eq!(set("user.a", limit - 23).await, Ok(()));
    assert_eq!(set("user.bc", 1).await, Err(StatusCode::NoSpace));
    assert_eq!(set("user.b", 1).await, Ok(()));
}

#[tokio::test]
async fn all_names_that_can_be_stored_fit_into_one_list() {
    let world = World::new().await;
    let (root, directory) = (Identity::root(), world.mkdir(ROOT, "a").await);
    // The longest names leave the least space in the list.
    for number in 0..300 {
        let name = format!("user.{number:0250}");
        let expected = if number < 240 {
            Ok(())
        } else {
            Err(StatusCode::NoSpace)
        };
        assert_eq!(world.set(&root, directory, &name).await, expected);
    }
    let names = world.names_of_xattrs(&root, directory).await;
    let listed: usize = names.iter().map(|name| name.len() + 1).sum();
    assert!(listed + ACCESS_ATTRIBUTE.len() + DEFAULT_ATTRIBUTE.len() + 2 <= 64 << 10);
}

/// Release 0.3.0 has counted only names and values.
#[tokio::test]
async fn attributes_above_the_limit_can_be_read_and_can_shrink() {
    let world = World::new().await;
    let (root, file) = (Identity::root(), world.file(ROOT, "a").await.id);
    for name in ["user.a", "user.b"] {
        world.set(&root, file, name).await.unwrap();
    }
    let large = vec![7; (64 << 10) - 13];
    world
        .write(|txn| store::xattr::store(txn, file, b"user.a", &large))
        .await;
    let read = world.run::<GetXattr>(of(file, "user.a")).await;
    assert_eq!(read.as_ref(), Ok(&large));
    let set = |name: &'static str, length: usize| {
        world.run::<SetXattr>(value(file, name, &vec![7; length], XattrMode::Any))
    };
    assert_eq!(set("user.c", 0).await, Err(StatusCode::NoSpace));
    assert_eq!(set("user.b", 2).await, Err(StatusCode::NoSpace));
    assert_eq!(set("user.b", 1).await, Ok(()));
    assert_eq!(set("user.b", 0).await, Ok(()));
    world.run::<RemoveXattr>(of(file, "user.a")).await.unwrap();
    assert_eq!(set("user.c", 100).await, Ok(()));
}

#[tokio::test]
async fn each_namespace_has_its_own_rules() {
    let world = World::new().await;
    let (root, alice, bob) = (Identity::root(), user(ALICE), user(BOB));
    let open = AttrChange {
        mode: Some(0o1777),
        ..AttrChange::default()
    };
    world.set_attr(&root, set_attr(ROOT, open)).await.unwrap();
    let made = world.run_as::<Create>(&alice, create(ROOT, "file")).await;
    let file = made.unwrap().inode.id;
    let readable = AttrChange {
        mode: Some(0o640),
        ..AttrChange::default()
    };
    let readable = world.set_attr(&alice, set_attr(file, readable));
    readable.await.unwrap();
    let get = |who: Identity, name: &'static str| {
        let world = &world;
        async move { world.run_as::<GetXattr>(&who, of(file, name)).await }
    };

    assert_eq!(world.set(&alice, file, "user.a").await, Ok(()));
    let denied = Err(StatusCode::AccessDenied);
    assert_eq!(world.set(&bob, file, "user.a").await, denied);
    assert_eq!(
        get(bob.clone(), "user.a").await,
        Err(StatusCode::AccessDenied)
    );
    let forbidden = Err(StatusCode::NotPermitted);
    assert_eq!(world.set(&alice, file, "trusted.a").await, forbidden);
    assert_eq!(world.set(&root, file, "trusted.a").await, Ok(()));
    let hidden = Err(StatusCode::NoAttribute);
    assert_eq!(get(alice.clone(), "trusted.a").await, hidden);
    assert_eq!(world.names_of_xattrs(&alice, file).await, ["user.a"]);
    assert_eq!(world.names_of_xattrs(&root, file).await.len(), 2);
    assert_eq!(world.set(&alice, file, "security.a").await, forbidden);
    assert_eq!(world.set(&root, file, "security.a").await, Ok(()));
    assert_eq!(get(bob.clone(), "security.a").await, Ok(b"v".to_vec()));

    // Every user can write to a sticky directory, but only its owner can set its attributes.
    assert_eq!(world.set(&bob, ROOT, "user.a").await, forbidden);
    let link = SymlinkRequest {
        parent: ROOT,
        name: b"link".to_vec(),
        target: b"file".to_vec(),
    };
    let link = world.run::<Symlink>(link).await.unwrap().inode.id;
    assert_eq!(world.set(&root, link, "user.a").await, forbidden);
    assert_eq!(world.set(&root, link, "trusted.a").await, Ok(()));
    world.unlink(ROOT, "link").await.unwrap();
    for (name, code) in [
        ("system.other", StatusCode::NotSupported),
        ("plain", StatusCode::NotSupported),
        ("user.", StatusCode::InvalidArgument),
        ("user.a\0b", StatusCode::InvalidArgument),
    ] {
        assert_eq!(world.set(&root, file, name).await, Err(code), "{name}");
    }
    let long = format!("user.{}", "x".repeat(251));
    let too_long = Err(StatusCode::NameTooLong);
    assert_eq!(world.set(&root, file, &long).await, too_long);
    check(&*world.kv).await;
}

#[tokio::test]
async fn a_file_loses_its_capabilities_when_its_content_or_owner_changes() {
    let world = World::new().await;
    let root = Identity::root();
    let file = world.file(ROOT, "a").await;
    let capability = "security.capability";
    let has = async || world.run::<GetXattr>(of(file.id, capability)).await.is_ok();
    let change = |change: AttrChange| world.set_attr(&root, set_attr(file.id, change));

    world.set(&root, file.id, capability).await.unwrap();
    let chmod = AttrChange {
        mode: Some(0o755),
        ..AttrChange::default()
    };
    change(chmod).await.unwrap();
    assert!(has().await);
    let chown = AttrChange {
        uid: Some(ALICE),
        ..AttrChange::default()
    };
    change(chown).await.unwrap();
    assert!(!has().await);

    world.set(&root, file.id, capability).await.unwrap();
    world.truncate(file.id, 5).await.unwrap();
    assert!(!has().await);

    let (session, opened) = world.open(file.id).await.unwrap();
    world.set(&root, file.id, capability).await.unwrap();
    let closed = world.close(file.id, session, Some(report(9, &opened)));
    closed.await.unwrap();
    assert!(!has().await);
}
