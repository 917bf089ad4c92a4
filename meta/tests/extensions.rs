//! Inodes with extensions that a later release has written (protocol OP30).

use meta::store;
use types::{
    extension::{Release, Tag},
    inode::{Inode, InodeData},
    status::StatusCode,
};

use crate::support::{ROOT, World};

/// A file with this tag in its inode or in its layout.
async fn tagged(world: &World, tag: &Tag<&str>, is_in_layout: bool) -> Inode {
    let mut file = world.file(ROOT, "new").await;
    let extensions = match &mut file.data {
        InodeData::File { layout, .. } if is_in_layout => &mut layout.rare.edit().extensions,
        _ => &mut file.rare.edit().extensions,
    };
    extensions.set(tag, &"a value").unwrap();
    world.write(|txn| store::inode::store(txn, &file)).await;
    file
}

#[tokio::test(start_paused = true)]
async fn a_tag_that_may_be_ignored_survives_changes() {
    for is_in_layout in [false, true] {
        let world = World::new().await;
        let file = tagged(&world, &Tag::optional(900), is_in_layout).await;
        world.truncate(file.id, 10).await.unwrap();
        let after = world.get(file.id).await.unwrap();
        assert_eq!(after.length(), 10);
        assert_eq!(after.rare.extensions, file.rare.extensions);
        assert_eq!(after.layout(), file.layout());
    }
}

#[tokio::test(start_paused = true)]
async fn a_file_of_a_later_release_is_refused_and_stays() {
    let tag = Tag::required(900, Release([9, 0, 0]));
    for is_in_layout in [false, true] {
        let world = World::new().await;
        let file = tagged(&world, &tag, is_in_layout).await;
        let refused = Err(StatusCode::Unsupported);
        assert_eq!(world.open(file.id).await.map(drop), refused);
        assert_eq!(world.truncate(file.id, 0).await.map(drop), refused);
        assert_eq!(world.unlink(ROOT, "new").await, refused);
        world.file(ROOT, "other").await;
    }
}
