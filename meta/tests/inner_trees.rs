//! Trees inside of a tree (protocol KU2 to KU5).

use std::sync::Arc;

use meta::operation::Operation;
use types::{
    grant::{Grant, Tree},
    id::{InodeId, ROOT_INODE as ROOT},
    id_set::IdSet,
    limit::Limits,
    rpc::meta::{
        CreateTree, FindInnerTree, GetAttr, InodeRequest, ListLimits, ListXattrs, ProvideTree,
        ProvideTreeRequest, RaiseLimits, RaiseLimitsRequest, RemoveInnerTree, RemoveXattr,
        RenameMode, SetLimitsRequest, SetQuota, TreeLimits, XattrRequest,
    },
    status::StatusCode,
    user::Identity,
};

use crate::support::{World, code, named, user};

fn limits(bytes: u64) -> TreeLimits {
    TreeLimits {
        bytes: Some(bytes),
        files: Some(bytes / 10),
        cache_bytes: Some(bytes / 2),
    }
}

fn provide(parent: InodeId, name: &str, bytes: u64) -> ProvideTreeRequest {
    ProvideTreeRequest {
        parent,
        name: name.into(),
        mode: 0o770,
        limits: limits(bytes),
        label: format!("team/{name}"),
        note: format!("{bytes}"),
    }
}

fn raise(parent: InodeId, name: &str, bytes: u64) -> RaiseLimitsRequest {
    let (name, limits) = (name.into(), limits(bytes));
    RaiseLimitsRequest {
        parent,
        name,
        limits,
    }
}

async fn tree(world: &World, name: &str) -> InodeId {
    let inode = world.mkdir(ROOT, name).await;
    world
        .run::<CreateTree>(InodeRequest { inode })
        .await
        .unwrap()
        .id
}

/// Runs a request of root with the key of a tree.
async fn within<M: Operation>(
    world: &World,
    top: InodeId,
    request: M::Request,
) -> Result<M::Response, StatusCode> {
    let mut caller = world.caller(&Identity::root());
    let path = String::new();
    caller.grant = Some(Arc::new(Grant {
        users: IdSet::all(),
        tree: Some(Tree { top, path }),
        ..Grant::default()
    }));
    world
        .namespace()
        .run::<M>(&caller, world.deadline(), &request)
        .await
        .map_err(code)
}

#[tokio::test(start_paused = true)]
async fn a_tree_is_provided_once_and_its_limits_only_rise() {
    let world = World::new().await;
    let outer = tree(&world, "outer").await;
    let first = world
        .run::<ProvideTree>(provide(outer, "a", 1000))
        .await
        .unwrap();
    assert_eq!((first.limits, &*first.note), (limits(1000), "1000"));
    assert_eq!(
        world
            .run::<ProvideTree>(provide(outer, "a", 5))
            .await
            .as_ref(),
        Ok(&first)
    );
    for bytes in [3000, 2000] {
        let raised = world.run::<RaiseLimits>(raise(outer, "a", bytes)).await;
        assert_eq!(raised.unwrap().unwrap().limits, limits(3000));
    }
    let inode = first.top;
    assert_eq!(
        world.run::<ListXattrs>(InodeRequest { inode }).await,
        Ok(Vec::new())
    );
    let name = meta::rules::permission::TREE_NOTE.to_vec();
    assert!(
        world
            .run::<RemoveXattr>(XattrRequest { inode, name })
            .await
            .is_err()
    );
    world.file(inode, "file").await;
    assert_eq!(
        world.run::<RemoveInnerTree>(named(outer, "a")).await,
        Ok(true)
    );
    assert_eq!(
        world.run::<FindInnerTree>(named(outer, "a")).await,
        Ok(None)
    );
    world.collect().await;
    assert_eq!(world.run::<ListLimits>(None).await, Ok(Vec::new()));
}

#[tokio::test(start_paused = true)]
async fn what_is_no_inner_tree_is_left_alone() {
    let world = World::new().await;
    let outer = tree(&world, "outer").await;
    world.mkdir(outer, "plain").await;
    assert_eq!(
        world.run::<ProvideTree>(provide(outer, "plain", 10)).await,
        Err(StatusCode::Exists)
    );
    assert_eq!(
        world.run::<RaiseLimits>(raise(outer, "plain", 10)).await,
        Ok(None)
    );
    assert_eq!(
        world.run::<RemoveInnerTree>(named(outer, "plain")).await,
        Ok(false)
    );
    assert_eq!(
        world.run::<RemoveInnerTree>(named(ROOT, "outer")).await,
        Err(StatusCode::NotPermitted)
    );
    assert_eq!(world.names(outer).await, ["plain"]);
}

#[tokio::test(start_paused = true)]
async fn the_outer_key_covers_all_and_an_inner_one_only_its_own_files() {
    let world = World::new().await;
    let (outer, foreign) = (tree(&world, "outer").await, tree(&world, "foreign").await);
    let a = within::<ProvideTree>(&world, outer, provide(outer, "a", 1000))
        .await
        .unwrap()
        .top;
    let b = within::<ProvideTree>(&world, outer, provide(outer, "b", 1000))
        .await
        .unwrap()
        .top;
    let inode = world.file(world.mkdir(a, "below").await, "file").await.id;
    for (top, is_covered) in [(outer, true), (a, true), (b, false), (foreign, false)] {
        assert_eq!(
            within::<GetAttr>(&world, top, InodeRequest { inode })
                .await
                .is_ok(),
            is_covered
        );
    }
    let stale = Some(StatusCode::Stale);
    assert_eq!(
        within::<RaiseLimits>(&world, a, raise(outer, "a", 9000))
            .await
            .err(),
        stale
    );
    assert_eq!(
        within::<RemoveInnerTree>(&world, a, named(outer, "b"))
            .await
            .err(),
        stale
    );
    assert_eq!(
        within::<RemoveInnerTree>(&world, outer, named(ROOT, "outer"))
            .await
            .err(),
        stale
    );
    let refused = Some(StatusCode::NotPermitted);
    assert_eq!(
        within::<ProvideTree>(&world, a, provide(a, "deeper", 9000))
            .await
            .err(),
        refused
    );
    assert_eq!(
        world
            .run_as::<RemoveInnerTree>(&user(5), named(outer, "a"))
            .await
            .err(),
        refused
    );
    let moved = world
        .rename((a, "below"), (b, "below"), RenameMode::Replace)
        .await;
    assert_eq!(moved.err(), Some(StatusCode::OtherTree));
}

#[tokio::test(start_paused = true)]
async fn no_key_escapes_the_quota_of_its_tree() {
    let world = World::new().await;
    let top = tree(&world, "team").await;
    world
        .run::<ProvideTree>(provide(top, "earlier", 1000))
        .await
        .unwrap();
    let quota = SetLimitsRequest {
        top,
        limits: Some(Limits {
            bytes: Some(5000),
            ..Limits::default()
        }),
        includes_content: true,
    };
    world.run::<SetQuota>(quota).await.unwrap();
    world
        .recount(
            &types::user::Identity::root(),
            types::limit::LimitKind::Quota,
            top,
        )
        .await;
    let new = within::<ProvideTree>(&world, top, provide(top, "a", 9000))
        .await
        .unwrap();
    let raised = within::<RaiseLimits>(&world, top, raise(top, "earlier", 9000))
        .await
        .unwrap()
        .unwrap();
    for inner in [new, raised] {
        assert_eq!(
            world.put(inner.top, "file", 5001).await,
            Err(StatusCode::QuotaExceeded)
        );
    }
}
