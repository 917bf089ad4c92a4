//! Quotas and cache directories (protocol QU1 to QU5, TR6, DU14).

use std::time::Duration;

use futures::future::join_all;
use meta::filesets::keeper::cache_trimmer::CacheTrimmer;
use types::{
    id::{ChainId, InodeId, SessionId},
    lease::Fact,
    limit::{Amount, LimitId, LimitKind, LimitedDirectory, Limits},
    rpc::meta::{
        CacheUse, ContinueCount, CreateRequest, FollowRequest, GetQuota, InodeRequest,
        LengthReport, Link, LinkRequest, ListLimits, NoteUses, RemoveTree, RenameMode, Reserve,
        ReserveRequest, SetCache, SetLimitsRequest, SetQuota, Sync, SyncRequest, Unreserve,
    },
    status::StatusCode,
    user::Identity,
};

use crate::{
    check::{check, scan},
    support::{CLIENT, FaultRates, ROOT, World, create, named, report, user},
};

pub(crate) const MIB: u64 = 1 << 20;

pub(crate) fn bytes(most: u64) -> Option<Limits> {
    Some(Limits {
        bytes: Some(most),
        ..Limits::default()
    })
}

pub(crate) fn request(top: InodeId, limits: Option<Limits>) -> SetLimitsRequest {
    SetLimitsRequest {
        top,
        limits,
        includes_content: true,
    }
}

impl World {
    pub(crate) async fn limited(
        &self,
        name: &str,
        kind: LimitKind,
        limits: Option<Limits>,
    ) -> InodeId {
        let top = self.mkdir(ROOT, name).await;
        let is_complete = match kind {
            LimitKind::Quota => self.run::<SetQuota>(request(top, limits)).await,
            LimitKind::Cache => self.run::<SetCache>(request(top, limits)).await,
        };
        assert_eq!(is_complete, Ok(true));
        top
    }

    pub(crate) async fn shown(&self, top: InodeId) -> LimitedDirectory {
        let all = self.run::<ListLimits>(None).await.unwrap();
        all.into_iter().find(|it| it.id.top == top).unwrap()
    }

    pub(crate) async fn reserve(
        &self,
        inode: InodeId,
        session: SessionId,
        bytes: u64,
    ) -> Result<u64, StatusCode> {
        let request = ReserveRequest {
            inode,
            session,
            bytes,
        };
        let reserved = self.run::<Reserve>(request).await?;
        Ok(reserved.map_or(u64::MAX, |reserved| reserved.bytes))
    }

    /// Writes a new file as a client does.
    pub(crate) async fn put(
        &self,
        parent: InodeId,
        name: &str,
        length: u64,
    ) -> Result<InodeId, StatusCode> {
        let session = self.session();
        let request = CreateRequest {
            session: Some(session),
            ..create(parent, name)
        };
        let file = self.create(request).await?.inode;
        let reserved = self.reserve(file.id, session, length).await;
        let written = reserved.is_ok().then(|| report(length, &file));
        self.close(file.id, session, written).await?;
        reserved.map(|_| file.id)
    }

    pub(crate) async fn recount(&self, who: &Identity, kind: LimitKind, top: InodeId) {
        while self
            .run_as::<ContinueCount>(who, LimitId { kind, top })
            .await
            .unwrap()
            .is_some()
        {}
    }

    pub(crate) async fn link(
        &self,
        inode: InodeId,
        parent: InodeId,
        name: &str,
    ) -> Result<(), StatusCode> {
        let request = LinkRequest {
            inode,
            session: None,
            parent,
            name: name.into(),
        };
        self.run::<Link>(request).await.map(drop)
    }

    pub(crate) async fn trim(&self) {
        CacheTrimmer::new(self.namespace()).trim().await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn a_quota_refuses_exactly_what_exceeds_it() {
    let world = World::new().await;
    let limits = Limits {
        files: Some(4),
        ..bytes(10 * MIB).unwrap()
    };
    let top = world.limited("q", LimitKind::Quota, Some(limits)).await;
    let below = world.mkdir(top, "below").await;
    let first = world.put(below, "a", 6 * MIB).await.unwrap();
    let refused = Some(StatusCode::QuotaExceeded);
    assert_eq!(world.put(top, "b", 4 * MIB + 1).await.err(), refused);
    assert_eq!(world.put(top, "c", 0).await.err(), refused);
    world.put(top, "b", 4 * MIB).await.unwrap();
    // That adds only a hole.
    world.truncate(first, 6 * MIB + 1).await.unwrap();
    let quota = world.run::<GetQuota>(InodeRequest { inode: first }).await;
    let (bytes, files) = (10 * MIB, 4);
    assert_eq!(quota.unwrap().unwrap().used, Amount { bytes, files });
    let layout = world.get(first).await.unwrap().layout().unwrap().clone();
    world.chunks.write(first, &layout, MIB);
    world.truncate(first, MIB).await.unwrap();
    world.unlink(top, "b").await.unwrap();
    world.put(top, "c", 9 * MIB).await.unwrap();
    let denied = world.run_as::<SetQuota>(&user(5), request(top, None)).await;
    assert_eq!(denied, Err(StatusCode::NotPermitted));
    check(&*world.kv).await;

    world.run::<RemoveTree>(named(ROOT, "q")).await.unwrap();
    world.collect().await;
    assert_eq!(scan(&*world.kv, b"L").await, []);
    check(&*world.kv).await;
}

#[tokio::test(start_paused = true)]
async fn reserved_space_is_released_by_the_last_session_also_if_its_client_is_lost() {
    let world = World::new().await;
    let top = world
        .limited("q", LimitKind::Quota, bytes(1000 * MIB))
        .await;
    let file = world.file(top, "a").await;
    let (one, other) = (
        world.open(file.id).await.unwrap().0,
        world.open(file.id).await.unwrap().0,
    );
    assert_eq!(world.reserve(file.id, one, MIB).await, Ok(2 * MIB));
    world.close(file.id, one, None).await.unwrap();
    assert_eq!(world.shown(top).await.used.bytes, 2 * MIB);
    world.lose(file.id, other).await;
    assert_eq!(world.shown(top).await.used.bytes, 0);
    assert_eq!(world.reserve(file.id, one, MIB).await, Ok(MIB));
    assert_eq!(world.shown(top).await.used.bytes, 0);
    check(&*world.kv).await;
}

#[tokio::test(start_paused = true)]
async fn writers_at_the_same_time_do_not_exceed_a_limit_also_while_commits_fail() {
    for kind in LimitKind::ALL {
        let world = World::new().await;
        let top = world.limited("d", kind, bytes(20 * MIB)).await;
        world.restart(FaultRates {
            fault_one_in: 7,
            crash_one_in: 0,
        });
        world.keep_one_server();
        let put = async |number: u32| {
            let stored = world.put(top, &number.to_string(), MIB).await;
            assert!(world.shown(top).await.used.bytes <= 20 * MIB, "{kind:?}");
            stored
        };
        let results = join_all((0..100).map(put)).await;
        let stored = results.iter().flatten().count();
        match kind {
            LimitKind::Quota => assert!((17..=20).contains(&stored), "{results:?}"),
            LimitKind::Cache => assert_eq!(stored, 100, "{results:?}"),
        }
        check(&*world.kv).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_file_takes_its_bytes_along_and_a_directory_cannot_cross_a_border() {
    let world = World::new().await;
    let top = world.limited("q", LimitKind::Quota, bytes(5 * MIB)).await;
    let (mode, crosses) = (RenameMode::Replace, Err(StatusCode::OtherTree));
    let small = world.put(ROOT, "small", 3 * MIB).await.unwrap();
    world.put(ROOT, "large", 4 * MIB).await.unwrap();
    world
        .rename((ROOT, "small"), (top, "a"), mode)
        .await
        .unwrap();
    let refused = world.rename((ROOT, "large"), (top, "b"), mode).await;
    assert_eq!(refused, Err(StatusCode::QuotaExceeded));
    let exchanged = world.rename((ROOT, "large"), (top, "a"), RenameMode::Exchange);
    assert_eq!(exchanged.await, crosses);
    let other = world.limited("r", LimitKind::Quota, bytes(5 * MIB)).await;
    assert_eq!(world.link(small, other, "link").await, crosses);
    world.link(small, top, "link").await.unwrap();
    assert_eq!(world.rename((top, "a"), (ROOT, "a"), mode).await, crosses);
    assert_eq!(world.shown(top).await.used.bytes, 3 * MIB);
    world.unlink(top, "link").await.unwrap();
    world.rename((top, "a"), (ROOT, "a"), mode).await.unwrap();
    assert_eq!(world.shown(top).await.used.bytes, 0);
    assert!(!world.get(small).await.unwrap().is_counted());
    let outside = world.mkdir(ROOT, "outside").await;
    assert_eq!(
        world.rename((ROOT, "outside"), (top, "d"), mode).await,
        crosses
    );
    world
        .rename((ROOT, "q"), (outside, "q"), mode)
        .await
        .unwrap();
    check(&*world.kv).await;
}

#[tokio::test(start_paused = true)]
async fn existing_content_is_counted_for_all_quotas_above_it() {
    let world = World::new().await;
    let (top, root) = (world.mkdir(ROOT, "team").await, Identity::root());
    let inner = world.mkdir(top, "inner").await;
    world.put(inner, "a", MIB).await.unwrap();
    for number in 0..300 {
        world.put(top, &number.to_string(), 10).await.unwrap();
    }
    let used = async |top| {
        let Amount { bytes, files } = world.shown(top).await.used;
        (bytes, files)
    };
    for directory in [inner, top] {
        let set = world.run::<SetQuota>(request(directory, bytes(2 * MIB)));
        assert_eq!(set.await, Ok(false));
        world.recount(&root, LimitKind::Quota, directory).await;
    }
    assert_eq!(
        (used(top).await, used(inner).await),
        ((MIB + 3000, 303), (MIB, 2))
    );
    world.run::<SetQuota>(request(inner, None)).await.unwrap();
    world.recount(&root, LimitKind::Quota, inner).await;
    assert_eq!(used(top).await, (MIB + 3000, 303));
    check(&*world.kv).await;
    world.run::<SetQuota>(request(top, None)).await.unwrap();
    world.recount(&root, LimitKind::Quota, top).await;
    for prefix in [b"L", b"M"] {
        assert_eq!(scan(&*world.kv, prefix).await, []);
    }
    check(&*world.kv).await;
}

#[tokio::test(start_paused = true)]
async fn a_cache_removes_the_oldest_files_and_keeps_those_that_are_used() {
    let world = World::new().await;
    let top = world.limited("c", LimitKind::Cache, bytes(16 * MIB)).await;
    let below = world.mkdir(top, "below").await;
    let read = world.put(below, "read", MIB).await.unwrap();
    let written = world.put(below, "written", MIB).await.unwrap();
    world.open(written).await.unwrap();
    let left = world.put(below, "leaves", MIB).await.unwrap();
    let moved = world.rename((below, "leaves"), (ROOT, "left"), RenameMode::Replace);
    moved.await.unwrap();
    world.put(below, "temporary", MIB).await.unwrap();
    let renamed = world.rename((below, "temporary"), (below, "unused"), RenameMode::Replace);
    renamed.await.unwrap();
    for number in 100..260 {
        // Otherwise all uses would have the same time.
        tokio::time::advance(Duration::from_millis(1)).await;
        world.put(top, &number.to_string(), MIB).await.unwrap();
        let used = vec![(read, CacheUse { hits: 1, misses: 0 })];
        world.run::<NoteUses>(used).await.unwrap();
    }
    assert_eq!(world.names(below).await, ["read", "written"]);
    assert_eq!(world.lookup(ROOT, "left").await.unwrap().id, left);
    let mut names = world.names(top).await;
    assert_eq!(names.pop().unwrap(), "below");
    let newest = 260 - names.len()..260;
    assert_eq!(names, newest.map(|it| it.to_string()).collect::<Vec<_>>());
    let shown = world.shown(top).await;
    assert!(
        (14 * MIB..=16 * MIB).contains(&shown.used.bytes),
        "{shown:?}"
    );
    assert_eq!(
        (shown.hits, shown.removals),
        (160, 161 - names.len() as u64)
    );
    check(&*world.kv).await;
}

#[tokio::test(start_paused = true)]
async fn a_cache_removes_files_that_are_too_old() {
    let world = World::new().await;
    let limits = Limits {
        age_seconds: Some(100),
        ..Limits::default()
    };
    let top = world.limited("c", LimitKind::Cache, Some(limits)).await;
    world.put(top, "old", 1).await.unwrap();
    let used = world.put(top, "used", 1).await.unwrap();
    tokio::time::advance(Duration::from_secs(99)).await;
    let uses = vec![(used, CacheUse::default())];
    world.run::<NoteUses>(uses).await.unwrap();
    world.trim().await;
    assert_eq!(world.shown(top).await.oldest_seconds, Some(99));
    tokio::time::advance(Duration::from_secs(2)).await;
    world.trim().await;
    assert_eq!(world.names(top).await, ["used"]);
    world.run::<SetCache>(request(top, None)).await.unwrap();
    tokio::time::advance(Duration::from_secs(1000)).await;
    world.trim().await;
    assert_eq!(world.names(top).await, ["used"]);
    check(&*world.kv).await;
}

#[tokio::test(start_paused = true)]
async fn a_cache_shrinks_while_a_disk_of_its_table_is_nearly_full() {
    let world = World::new().await;
    let top = world.limited("c", LimitKind::Cache, bytes(100 * MIB)).await;
    for number in 10..30 {
        world.put(top, &number.to_string(), MIB).await.unwrap();
    }
    for (chain, percent, left) in [(1, 84, 20), (9, 95, 20), (1, 88, 17)] {
        world.set_disk(ChainId(chain), percent);
        world.trim().await;
        assert_eq!(world.names(top).await.len(), left);
    }
}

#[tokio::test(start_paused = true)]
async fn the_owner_neither_changes_nor_ends_a_cache_that_root_has_made() {
    let (world, owner) = (World::new().await, user(5));
    let home = world.mkdir_as(&Identity::root(), ROOT, "home", 0o777).await;
    let top = world.mkdir_as(&owner, home, "c", 0o755).await;
    world
        .run::<SetCache>(request(top, bytes(MIB)))
        .await
        .unwrap();
    for limits in [bytes(2 * MIB), None] {
        assert_eq!(
            world.run_as::<SetCache>(&owner, request(top, limits)).await,
            Err(StatusCode::NotPermitted)
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_user_cannot_make_a_cache_of_the_files_of_others() {
    let world = World::new().await;
    let (owner, other) = (user(5), user(6));
    let home = world.mkdir_as(&Identity::root(), ROOT, "home", 0o777).await;
    let top = world.mkdir_as(&owner, home, "shared", 0o777).await;
    let foreign = world.mkdir_as(&other, top, "foreign", 0o755).await;
    world.put(foreign, "kept", MIB).await.unwrap();
    let linked = world.put(top, "linked", MIB).await.unwrap();
    world.link(linked, ROOT, "outside").await.unwrap();
    let set = async |who, includes_content| {
        let request = SetLimitsRequest {
            includes_content,
            ..request(top, bytes(1))
        };
        world.run_as::<SetCache>(who, request).await
    };
    assert_eq!(set(&other, true).await, Err(StatusCode::NotPermitted));
    assert_eq!(set(&owner, false).await, Err(StatusCode::NotEmpty));
    assert_eq!(set(&owner, true).await, Ok(false));
    world.recount(&owner, LimitKind::Cache, top).await;
    // Neither do counts by the superuser for other limits above it.
    let quota = request(home, bytes(100 * MIB));
    world.run::<SetQuota>(quota).await.unwrap();
    for kind in LimitKind::ALL {
        world.recount(&Identity::root(), kind, home).await;
    }
    world.put(foreign, "new", MIB).await.unwrap();
    world.trim().await;
    assert_eq!(world.names(top).await, ["foreign"]);
    assert_eq!(world.names(foreign).await, ["kept", "new"]);
    assert_eq!(world.lookup(ROOT, "outside").await.unwrap().id, linked);
    // The file is not in the cache any more, so it must not fill it.
    assert_eq!(world.shown(top).await.used.bytes, 0);
    check(&*world.kv).await;
}

#[tokio::test(start_paused = true)]
async fn a_cache_removes_nothing_that_has_left_it_during_an_interrupted_count() {
    let world = World::new().await;
    let top = world.limited("c", LimitKind::Cache, bytes(100 * MIB)).await;
    let leaves = world.mkdir(top, "leaves").await;
    let below = world.mkdir(leaves, "below").await;
    world.put(below, "precious", MIB).await.unwrap();
    world.run::<SetCache>(request(top, None)).await.unwrap();
    let leave = || world.rename((top, "leaves"), (ROOT, "left"), RenameMode::Replace);
    assert_eq!(leave().await, Err(StatusCode::OtherTree));
    world
        .run::<ContinueCount>(LimitId::cache(top))
        .await
        .unwrap();
    leave().await.unwrap();
    assert_eq!(
        world.run::<SetCache>(request(top, bytes(1))).await,
        Err(StatusCode::InProgress)
    );
    world
        .recount(&Identity::root(), LimitKind::Cache, top)
        .await;
    world.run::<SetCache>(request(top, bytes(1))).await.unwrap();
    world.trim().await;
    assert_eq!(world.names(below).await, ["precious"]);
    check(&*world.kv).await;
}

#[tokio::test(start_paused = true)]
async fn an_outer_cache_gets_the_files_of_an_inner_one_only_on_request() {
    let world = World::new().await;
    let outer = world.limited("c", LimitKind::Cache, bytes(MIB)).await;
    let inner = world.mkdir(outer, "inner").await;
    world
        .run::<SetCache>(request(inner, bytes(9 * MIB)))
        .await
        .unwrap();
    world.put(inner, "file", 2 * MIB).await.unwrap();
    let off = SetLimitsRequest {
        includes_content: false,
        ..request(inner, None)
    };
    assert_eq!(world.run::<SetCache>(off).await, Err(StatusCode::NotEmpty));
    world.trim().await;
    assert_eq!(world.names(inner).await, ["file"]);
}

/// Checks protocol QU1 and DU14.
#[tokio::test(start_paused = true)]
async fn a_file_counts_for_a_quota_until_its_last_name_there_is_gone() {
    let world = World::new().await;
    let [one, other] = [
        world.mkdir(ROOT, "one").await,
        world.mkdir(ROOT, "other").await,
    ];
    let file = world.put(one, "a", MIB).await.unwrap();
    world.link(file, one, "b").await.unwrap();
    world.link(file, ROOT, "outside").await.unwrap();
    let shared = world.put(one, "shared", 10).await.unwrap();
    world.link(shared, other, "shared").await.unwrap();
    for top in [one, other] {
        world
            .run::<SetQuota>(request(top, bytes(9 * MIB)))
            .await
            .unwrap();
        world
            .recount(&Identity::root(), LimitKind::Quota, top)
            .await;
        let complete = bytes(9 * MIB).map(|it| Limits {
            is_complete: true,
            ..it
        });
        world.run::<SetQuota>(request(top, complete)).await.unwrap();
    }
    // A link beside a name always works.
    for (inode, directory) in [(file, one), (file, ROOT), (shared, other)] {
        world.link(inode, directory, "beside").await.unwrap();
    }
    world.link(shared, one, "shared too").await.unwrap();
    world.unlink(ROOT, "outside").await.unwrap();
    for name in ["a", "b", "beside"] {
        assert_eq!(world.shown(one).await.used.bytes, MIB + 10, "{name}");
        world.unlink(one, name).await.unwrap();
        check(&*world.kv).await;
    }
    assert_eq!(world.shown(one).await.used.bytes, 10);
    assert!(!world.get(file).await.unwrap().is_counted());
    // A link into a quota is no way around it.
    world.link(file, one, "back").await.unwrap();
    assert_eq!(world.shown(one).await.used.bytes, MIB + 10);
    let large = world.put(ROOT, "large", 9 * MIB).await.unwrap();
    let refused = world.link(large, one, "large").await;
    assert_eq!(refused, Err(StatusCode::QuotaExceeded));
    check(&*world.kv).await;
}

/// Checks protocol QU1.
#[tokio::test(start_paused = true)]
async fn holes_count_for_no_quota_and_no_cache() {
    for kind in LimitKind::ALL {
        let world = World::new().await;
        let top = world.limited("d", kind, bytes(4 * MIB)).await;
        world.put(top, "dense", MIB).await.unwrap();
        let sparse = world.file(top, "sparse").await;
        let used = async || {
            check(&*world.kv).await;
            world.shown(top).await.used.bytes - MIB
        };
        world.truncate(sparse.id, 1 << 30).await.unwrap();
        let sessions = [world.open(sparse.id).await, world.open(sparse.id).await];
        let [one, other] = sessions.map(|it| it.unwrap().0);
        let opened = world.truncate(sparse.id, 1 << 31).await.unwrap();
        assert_eq!(used().await, 0, "{kind:?}");
        let write = |end: u64| {
            world
                .chunks
                .write_at(sparse.id, sparse.layout().unwrap(), end - 1, 1);
            Some(LengthReport {
                count_holes: true,
                ..report(end, &opened)
            })
        };
        let fsync = SyncRequest {
            inode: sparse.id,
            session: Some(one),
            length: write((1 << 32) + 100),
            durable: true,
            edits: Vec::new(),
        };
        world.run::<Sync>(fsync).await.unwrap();
        // A cache counts a file when it is closed.
        assert_eq!(used().await, if kind == LimitKind::Quota { 100 } else { 0 });
        world
            .close(sparse.id, one, write((1 << 33) + 20))
            .await
            .unwrap();
        assert_eq!(used().await, 120, "{kind:?}");
        world.close(sparse.id, other, None).await.unwrap();
        world.truncate(sparse.id, (1 << 32) + 50).await.unwrap();
        assert_eq!(used().await, 50, "{kind:?}");
        world.trim().await;
        assert_eq!(world.names(top).await, ["dense", "sparse"]);
    }
}

/// Checks protocol QU5 and LE14.
#[tokio::test(start_paused = true)]
async fn clients_are_asked_for_spare_bytes_and_closed_files_before_a_refusal() {
    let world = World::new().await;
    world.keep_one_server();
    let top = world
        .limited("q", LimitKind::Quota, bytes(1000 * MIB))
        .await;
    let removed = world.put(top, "removed", 100 * MIB).await.unwrap();
    let closed = world.open(removed).await.unwrap().0;
    world.unlink(top, "removed").await.unwrap();
    let inode = world.file(top, "idle").await.id;
    let session = world.open(inode).await.unwrap().0;
    assert_eq!(world.reserve(inode, session, MIB).await, Ok(2 * MIB));
    let (server, root) = (world.namespace(), Identity::root());
    let poll = async |term, confirmed| {
        let request = FollowRequest {
            term,
            confirmed,
            ..FollowRequest::default()
        };
        let caller = world.caller(&root);
        server
            .follow(&caller, world.deadline(), request)
            .await
            .unwrap()
    };
    let mut last = poll(0, 0).await;
    let client = async {
        loop {
            last = poll(last.term, last.last).await;
            for notice in &last.notices {
                let Fact::Unused(asked, number) = *notice else {
                    continue;
                };
                if asked == removed {
                    world.close_removed(removed, closed, None).await;
                } else if asked == inode {
                    let request = ReserveRequest {
                        inode,
                        session,
                        bytes: MIB,
                    };
                    world.run::<Unreserve>(request).await.unwrap();
                }
                server.leases.take_answer(CLIENT, number);
            }
        }
    };
    let writer = async {
        let began = world.env.now();
        world.put(top, "fits", 999 * MIB).await.unwrap();
        let refused = world.put(top, "more", 1).await;
        assert_eq!(refused, Err(StatusCode::QuotaExceeded));
        assert!(world.env.now() - began < Duration::from_secs(1));
    };
    tokio::select! {
        () = client => {}
        () = writer => {}
    }
    // A client that is silent delays a refusal only until its term is over.
    let began = world.env.now();
    assert_eq!(
        world.put(top, "more", 1).await,
        Err(StatusCode::QuotaExceeded)
    );
    assert!(world.env.now() - began < Duration::from_secs(3));
    check(&*world.kv).await;
}
