//! ACLs: who has access, who can set them, and what new files inherit from their directory
//! (acl(5)).

use types::{
    acl::{ACCESS_ATTRIBUTE, Acl, DEFAULT_ATTRIBUTE, ExtendedAcl, NamedRights},
    id::InodeId,
    rpc::meta::{
        AttrChange, Create, CreateRequest, GetXattr, InodeRequest, ListXattrs, Mkdir, MkdirRequest,
        Open, OpenRequest, RemoveXattr, SetXattr, SetXattrRequest, XattrMode, XattrRequest,
    },
    status::StatusCode,
    user::Identity,
};

use crate::{
    check::check,
    support::{ROOT, World, create, set_attr, user},
};

const ALICE: u32 = 10;
const BOB: u32 = 20;
const CAROL: u32 = 30;

/// The owner and Bob can read and write; all others have no access.
fn shared_with_bob() -> Acl {
    Acl {
        mode: 0o660,
        extended: Some(Box::new(ExtendedAcl {
            group: 0,
            users: vec![NamedRights { id: BOB, rights: 6 }],
            groups: Vec::new(),
        })),
    }
}

fn setting(inode: InodeId, name: &[u8], acl: &Acl) -> SetXattrRequest {
    SetXattrRequest {
        inode,
        name: name.to_vec(),
        value: acl.to_attribute(),
        mode: XattrMode::Any,
    }
}

impl World {
    async fn acl(&self, inode: InodeId, name: &[u8]) -> Result<Acl, StatusCode> {
        let name = name.to_vec();
        let value = self.run::<GetXattr>(XattrRequest { inode, name }).await?;
        Ok(Acl::from_attribute(&value).unwrap())
    }

    async fn may_write(&self, who: u32, inode: InodeId) -> bool {
        let request = OpenRequest {
            inode,
            read: true,
            session: Some(self.session()),
        };
        self.run_as::<Open>(&user(who), request).await.is_ok()
    }
}

#[tokio::test]
async fn a_named_user_has_separate_rights_within_the_mask() {
    let world = World::new().await;
    let (alice, bob) = (user(ALICE), user(BOB));
    let open = AttrChange {
        mode: Some(0o777),
        ..AttrChange::default()
    };
    let root = Identity::root();
    world.set_attr(&root, set_attr(ROOT, open)).await.unwrap();
    let made = world.run_as::<Create>(&alice, create(ROOT, "a")).await;
    let file = made.unwrap().inode.id;
    assert!(!world.may_write(BOB, file).await);
    let acl = shared_with_bob();
    let request = setting(file, ACCESS_ATTRIBUTE, &acl);
    let stranger = world.run_as::<SetXattr>(&bob, request.clone()).await;
    assert_eq!(stranger, Err(StatusCode::NotPermitted));
    world.run_as::<SetXattr>(&alice, request).await.unwrap();
    assert_eq!(world.acl(file, ACCESS_ATTRIBUTE).await, Ok(acl.clone()));
    assert_eq!(world.get(file).await.unwrap().mode, 0o660);
    let names = world.run::<ListXattrs>(InodeRequest { inode: file }).await;
    assert_eq!(names, Ok(vec![ACCESS_ATTRIBUTE.to_vec()]));
    assert!(world.may_write(BOB, file).await && !world.may_write(CAROL, file).await);

    // chmod changes the mask.
    let narrow = AttrChange {
        mode: Some(0o640),
        ..AttrChange::default()
    };
    world
        .set_attr(&alice, set_attr(file, narrow))
        .await
        .unwrap();
    assert!(!world.may_write(BOB, file).await);
    assert_eq!(world.acl(file, ACCESS_ATTRIBUTE).await.unwrap().mode, 0o640);
    let attribute = XattrRequest {
        inode: file,
        name: ACCESS_ATTRIBUTE.to_vec(),
    };
    for _ in 0..2 {
        let removed = world.run_as::<RemoveXattr>(&alice, attribute.clone());
        assert_eq!(removed.await, Ok(()));
    }
    let gone = world.acl(file, ACCESS_ATTRIBUTE).await;
    assert_eq!(gone, Err(StatusCode::NoAttribute));
    check(&*world.kv).await;
}

#[tokio::test]
async fn new_files_and_directories_inherit_the_default_acl() {
    let world = World::new().await;
    let directory = world.mkdir(ROOT, "dir").await;
    let acl = shared_with_bob();
    let request = setting(directory, DEFAULT_ATTRIBUTE, &acl);
    world.run::<SetXattr>(request).await.unwrap();
    let file = CreateRequest {
        mode: 0o666,
        umask: 0o077,
        ..create(directory, "file")
    };
    let file = world.create(file).await.unwrap().inode;
    assert_eq!((file.mode, &file.acls.access), (0o660, &acl.extended));
    let below = MkdirRequest {
        parent: directory,
        name: b"below".to_vec(),
        mode: 0o700,
        umask: 0,
    };
    let below = world.run::<Mkdir>(below).await.unwrap().inode;
    assert_eq!((below.mode, &below.acls.access), (0o600, &acl.extended));
    assert_eq!(
        world.acl(below.id, DEFAULT_ATTRIBUTE).await,
        Ok(acl.clone())
    );
    let of_file = world.run::<SetXattr>(setting(file.id, DEFAULT_ATTRIBUTE, &acl));
    assert_eq!(of_file.await, Err(StatusCode::AccessDenied));
    let mut nonsense = setting(file.id, ACCESS_ATTRIBUTE, &acl);
    nonsense.value.pop();
    let refused = world.run::<SetXattr>(nonsense).await;
    assert_eq!(refused, Err(StatusCode::InvalidArgument));
    check(&*world.kv).await;
}
