//! Data sets: listings of buckets become files (protocol DS1 to DS4 and DS13), which cannot be
//! changed.

use std::collections::BTreeMap;

use types::{
    data_set::{
        DataSet, DataSetOptions, DataSetState, DataSetUse, Eviction, LeftOut, Listing,
        SOURCE_ATTRIBUTE, Source,
    },
    id::{ChainTableId, InodeId},
    rpc::meta::{
        AddDataSet, AddDataSetRequest, AttrChange, CacheUse, ChangeDataSet, ChangeDataSetRequest,
        CountUse, CountUseRequest, DataSetChange, DescribeObjects, GetXattr, ImportObjects,
        ImportRequest, InodeRequest, Link, LinkRequest, ListDataSets, ListObjects,
        ListObjectsRequest, ListedObject, NoteUses, PruneDataSet, PruneObjects, PruneRequest,
        RemoveSmallTree, RemoveTree, RenameMode, Rmdir, SetTime, SetXattr, SetXattrRequest,
        XattrMode, XattrRequest,
    },
    status::StatusCode,
    user::Identity,
};

use crate::{
    check::check,
    support::{ROOT, World, create, named, set_attr, user},
};

/// The objects of a bucket: keys with entity tags and lengths.
pub(crate) type Bucket = BTreeMap<String, (String, u64)>;

pub(crate) fn bucket(objects: &[(&str, &str, u64)]) -> Bucket {
    let objects = objects.iter();
    objects
        .map(|(key, etag, length)| ((*key).to_owned(), ((*etag).to_owned(), *length)))
        .collect()
}

pub(crate) fn listed(bucket: &Bucket) -> Vec<ListedObject> {
    let objects = bucket.iter().map(|(key, (etag, length))| ListedObject {
        key: key.clone(),
        length: *length,
        etag: etag.clone(),
        modified_ns: 7,
    });
    objects.collect()
}

pub(crate) fn request(path: &str) -> AddDataSetRequest {
    AddDataSetRequest {
        parent: ROOT,
        path: path.to_owned(),
        source: "s3://lake/images/".to_owned(),
        options: DataSetOptions {
            uid: 5,
            gid: 6,
            mode: 0o640,
            chunk_size: 4 << 20,
            table: None,
            limit_bytes: None,
            refresh_s: None,
            keep: false,
            prefetch: 1,
            uploads: false,
        },
    }
}

impl World {
    pub(crate) async fn import_page(
        &self,
        set: &DataSet,
        objects: &[ListedObject],
        applies: bool,
        listed_ns: u64,
    ) -> Listing {
        let (mut left, mut listing) = (objects, Listing::default());
        while !left.is_empty() {
            let request = ImportRequest {
                data_set: set.directory,
                objects: left.to_vec(),
                applies,
                listed_ns,
            };
            let part = self.run::<ImportObjects>(request).await.unwrap().listing;
            left = &left[usize::try_from(part.found).unwrap()..];
            listing.add(part);
        }
        listing
    }

    /// Lists a bucket as a mover does, some objects at a time, and the last ones first.
    pub(crate) async fn import(&self, set: DataSet, bucket: &Bucket, page: usize) -> DataSet {
        let mut listing = Listing::default();
        for page in listed(bucket).chunks(page).rev() {
            listing.add(self.import_page(&set, page, true, u64::MAX).await);
        }
        self.change_set(&set, DataSetChange::Listed(listing, true))
            .await
    }

    async fn add(&self, bucket: &Bucket) -> DataSet {
        let set = self.run::<AddDataSet>(request("/data")).await.unwrap();
        self.import(set, bucket, 2).await
    }

    /// Imports a bucket again, and removes the files of objects that have vanished.
    pub(crate) async fn refresh(&self, set: &DataSet, bucket: &Bucket) -> DataSet {
        let mut listing = self.import(set.clone(), bucket, 3).await.listing;
        let (data_set, below, after) = (set.directory, String::new(), String::new());
        let known = self
            .run::<ListObjects>(ListObjectsRequest {
                data_set,
                below,
                after,
                limit: 1000,
            })
            .await
            .unwrap();
        for (key, _) in known
            .files
            .into_iter()
            .filter(|(key, _)| !bucket.contains_key(key))
        {
            listing.vanished += 1;
            let request = PruneRequest {
                data_set,
                keys: vec![key],
                listed_ns: u64::MAX,
            };
            assert_eq!(self.run::<PruneObjects>(request).await, Ok(1));
        }
        self.change_set(set, DataSetChange::Listed(listing, true))
            .await
    }

    pub(crate) async fn change_set(&self, set: &DataSet, change: DataSetChange) -> DataSet {
        let request = ChangeDataSetRequest {
            data_set: set.directory,
            change,
        };
        self.run::<ChangeDataSet>(request).await.unwrap()
    }

    pub(crate) async fn prune(&self, set: &DataSet) -> Option<DataSet> {
        let inode = set.directory;
        self.run::<PruneDataSet>(InodeRequest { inode })
            .await
            .unwrap()
    }

    /// The paths of everything below a directory, with the lengths of files.
    pub(crate) async fn tree(&self, directory: InodeId) -> Vec<(String, u64)> {
        let (mut found, mut left) = (Vec::new(), vec![(directory, String::new())]);
        while let Some((directory, above)) = left.pop() {
            for entry in self.list(directory).await.unwrap().entries {
                let path = format!("{above}{}", String::from_utf8(entry.name).unwrap());
                let inode = entry.inode.unwrap();
                if inode.layout().is_some() {
                    found.push((path, inode.length()));
                } else {
                    found.push((format!("{path}/"), 0));
                    left.push((inode.id, format!("{path}/")));
                }
            }
        }
        found.sort();
        found
    }
}

pub(crate) fn paths(tree: &[(String, u64)]) -> Vec<&str> {
    tree.iter().map(|(path, _)| &**path).collect()
}

#[tokio::test(start_paused = true)]
async fn the_directory_appears_when_the_bucket_was_listed() {
    let world = World::new().await;
    let objects = bucket(&[
        ("a.jpg", "1", 5),
        ("train/", "d", 0),
        ("train/1.jpg", "2", 9 << 20),
        ("train/deep/er/2.jpg", "3", 0),
    ]);
    let set = world.run::<AddDataSet>(request("/data")).await.unwrap();
    assert_eq!(world.lookup(ROOT, "data").await, Err(StatusCode::NotFound));
    let inside = world.lookup(set.directory, "a.jpg").await;
    assert_eq!(inside, Err(StatusCode::Stale));
    // The command is repeated while the bucket is being listed.
    let again = world.run::<AddDataSet>(request("/data")).await.unwrap();
    assert_eq!(again.directory, set.directory);
    check(&*world.kv).await;
    let set = world.import(set, &objects, 1).await;
    assert_eq!(set.state, DataSetState::Ready);
    assert_eq!((set.files, set.bytes), (3, (9 << 20) + 5));
    check(&*world.kv).await;

    let directory = world.lookup(ROOT, "data").await.unwrap();
    assert_eq!(
        (directory.uid, directory.gid, directory.mode),
        (5, 6, 0o750)
    );
    let tree = world.tree(directory.id).await;
    let expected = [
        "a.jpg",
        "train/",
        "train/1.jpg",
        "train/deep/",
        "train/deep/er/",
        "train/deep/er/2.jpg",
    ];
    assert_eq!(paths(&tree), expected);
    let train = world.lookup(directory.id, "train").await.unwrap().id;
    let file = world.lookup(train, "1.jpg").await.unwrap();
    assert_eq!(
        (file.mode, file.length(), file.used()),
        (0o640, 9 << 20, 9 << 20)
    );
    assert_eq!(file.times.mtime_ns, 7);
    let layout = file.layout().unwrap();
    assert_eq!((layout.chunk_size, layout.stripe_size), (4 << 20, 3));
    let source = world.run::<GetXattr>(XattrRequest {
        inode: file.id,
        name: SOURCE_ATTRIBUTE.to_vec(),
    });
    let source = Source::of_attribute(&source.await.unwrap()).unwrap();
    assert_eq!(source.url, "s3://lake/images/train/1.jpg");
    assert_eq!(source.etag, "2");
}

#[tokio::test(start_paused = true)]
async fn a_name_that_was_taken_meanwhile_is_not_replaced() {
    let world = World::new().await;
    let set = world.run::<AddDataSet>(request("/data")).await.unwrap();
    world.file(ROOT, "data").await;
    let objects = bucket(&[("a", "1", 5)]);
    let set = world.import(set, &objects, 9).await;
    assert!(set.failure.as_ref().unwrap().contains("/data"), "{set:?}");
    world.unlink(ROOT, "data").await.unwrap();
    let set = world.import(set, &objects, 9).await;
    assert_eq!((set.state, set.failure), (DataSetState::Ready, None));
    check(&*world.kv).await;
    // The name belongs to this data set now.
    let mut other = request("/data");
    other.source = "s3://other/".to_owned();
    let refused = world.run::<AddDataSet>(other).await;
    assert_eq!(refused, Err(StatusCode::Exists));
    let mut again = request("/data");
    again.options.keep = true;
    let changed = world.run::<AddDataSet>(again).await.unwrap();
    assert!(changed.options.keep && changed.state == DataSetState::Ready);
}

#[tokio::test(start_paused = true)]
async fn odd_keys_are_left_out_and_counted() {
    let world = World::new().await;
    let long = format!("{}/a", "x".repeat(256));
    let objects = bucket(&[
        ("/a", "1", 5),
        ("..", "1", 5),
        ("a", "1", 5),
        ("a/b", "2", 6),
        ("a//c", "3", 5),
        ("d/", "4", 5),
        ("e b\n", "5", 5),
        (&long, "6", 5),
        ("z", "7", u64::MAX),
    ]);
    for page in [1, 2, 3, 9] {
        let set = world.run::<AddDataSet>(request(&format!("/{page}"))).await;
        let set = world.import(set.unwrap(), &objects, page).await;
        let tree = world.tree(set.directory).await;
        assert_eq!(paths(&tree), ["a/", "a/b", "e b\n"], "{page}");
        let reasons: BTreeMap<_, _> = set.listing.examples.iter().cloned().collect();
        let expected = [
            ("/a", LeftOut::NoPath),
            ("..", LeftOut::NoPath),
            ("a", LeftOut::IsDirectory),
            ("a//c", LeftOut::NoPath),
            ("d/", LeftOut::NoDirectory),
            (&*long, LeftOut::LongName),
            ("z", LeftOut::TooLong),
        ];
        let expected = expected.map(|(key, reason)| (key.to_owned(), reason));
        assert_eq!(reasons, BTreeMap::from(expected), "{page}");
        assert_eq!((set.listing.left_out, set.files), (7, 2));
        // Another listing comes to the same result.
        let again = world.refresh(&set, &objects).await;
        assert_eq!((again.listing.added, again.listing.left_out), (0, 7));
        assert_eq!(world.tree(set.directory).await, tree);
    }
    check(&*world.kv).await;
}

#[tokio::test(start_paused = true)]
async fn a_refresh_applies_what_has_changed() {
    let world = World::new().await;
    let mut objects: Bucket = (0..30)
        .map(|number| (format!("t/{number:02}"), ("1".to_owned(), 5)))
        .collect();
    objects.insert("u/v/w".to_owned(), ("1".to_owned(), 5));
    let set = world.add(&objects).await;
    let t = world.lookup(set.directory, "t").await.unwrap().id;
    let before = world.lookup(t, "07").await.unwrap();
    let (own, first) = (world.file(t, "labels").await, set.fingerprint);

    objects.insert("t/07".to_owned(), ("2".to_owned(), 8));
    objects.insert("t/labels".to_owned(), ("1".to_owned(), 5));
    objects.insert("t/new/x".to_owned(), ("1".to_owned(), 5));
    objects.remove("t/11");
    objects.remove("u/v/w");
    let shown = world.import_page(&set, &listed(&objects), false, 0).await;
    assert_eq!((shown.added, shown.changed, shown.left_out), (1, 1, 1));
    let counts = |DataSet { listing, .. }: &DataSet| {
        (
            listing.added,
            listing.changed,
            listing.vanished,
            listing.left_out,
        )
    };
    assert_eq!(world.lookup(t, "07").await.unwrap(), before);

    let set = world.refresh(&set, &objects).await;
    assert_eq!((counts(&set), set.failure.clone()), ((1, 1, 2, 1), None));
    assert_eq!((set.files, set.bytes), (30, 30 * 5 + 3));
    let after = world.lookup(t, "07").await.unwrap();
    assert!(after.id != before.id && after.length() == 8);
    assert_eq!(world.get(before.id).await, Err(StatusCode::Stale));
    assert_eq!(world.lookup(t, "11").await, Err(StatusCode::NotFound));
    assert_eq!(world.lookup(t, "labels").await.unwrap().id, own.id);
    // It had no other file.
    assert_eq!(
        world.lookup(set.directory, "u").await,
        Err(StatusCode::NotFound)
    );
    check(&*world.kv).await;

    // The fingerprint depends only on the files, and not on how they came.
    objects.remove("t/labels");
    let other = world.run::<AddDataSet>(request("/other")).await.unwrap();
    assert_eq!(
        world.import(other, &objects, 7).await.fingerprint,
        set.fingerprint
    );
    assert!(![first, 0].contains(&set.fingerprint));
    objects.insert("t/labels".to_owned(), ("1".to_owned(), 5));

    // Nothing is written if nothing has changed.
    let set = world.refresh(&set, &objects).await;
    assert_eq!(counts(&set), (0, 0, 0, 1));
    assert_eq!(world.lookup(t, "07").await.unwrap(), after);
}

#[tokio::test(start_paused = true)]
async fn empty_directories_can_go_and_come_back_with_new_objects() {
    let world = World::new().await;
    let mut objects = bucket(&[("a/b", "1", 5), ("c/", "1", 0), ("d", "1", 5)]);
    let set = world.add(&objects).await;
    let directory = set.directory;
    let full = world.run::<Rmdir>(named(directory, "a")).await;
    assert_eq!(full.map(drop), Err(StatusCode::NotEmpty));
    world.run::<Rmdir>(named(directory, "c")).await.unwrap();
    let set = world.refresh(&set, &objects).await;
    assert_eq!(paths(&world.tree(directory).await), ["a/", "a/b", "d"]);
    objects.insert("c/e".to_owned(), ("1".to_owned(), 5));
    let set = world.refresh(&set, &objects).await;
    let tree = world.tree(directory).await;
    assert_eq!(paths(&tree), ["a/", "a/b", "c/", "c/e", "d"]);
    check(&*world.kv).await;
    let mut left = Some(world.change_set(&set, DataSetChange::Remove).await);
    let adding = world.run::<AddDataSet>(request("/data")).await;
    assert_eq!(adding, Err(StatusCode::InvalidArgument));
    while let Some(set) = left {
        left = world.prune(&set).await;
    }
    assert_eq!(world.lookup(ROOT, "data").await, Err(StatusCode::NotFound));
    check(&*world.kv).await;
}

#[tokio::test(start_paused = true)]
async fn work_of_an_operator_is_not_overwritten_by_a_late_report() {
    let world = World::new().await;
    let set = world.add(&bucket(&[("a", "1", 5)])).await;
    let evict = |below: &str| DataSetChange::Evict(below.to_owned());
    let from = world.change_set(&set, evict("")).await.eviction.unwrap();
    let half = Eviction {
        up_to: "a".to_owned(),
        ..from.clone()
    };
    let progress = |from: &Eviction, to: Option<&Eviction>| DataSetChange::Progress {
        from: from.clone(),
        to: to.cloned(),
    };
    let changed = world.change_set(&set, progress(&from, Some(&half))).await;
    assert_eq!(changed.eviction.as_ref(), Some(&half));
    let other = world.change_set(&set, evict("a")).await.eviction;
    assert_eq!(
        world.change_set(&set, progress(&half, None)).await.eviction,
        other
    );
    let evicted = progress(other.as_ref().unwrap(), None);
    assert_eq!(world.change_set(&set, evicted).await.eviction, None);
}

#[tokio::test(start_paused = true)]
async fn nobody_can_change_a_file_of_a_data_set() {
    let world = World::new().await;
    let set = world.add(&bucket(&[("d/a", "1", 5), ("b", "1", 5)])).await;
    let directory = set.directory;
    let file = world.lookup(directory, "b").await.unwrap();
    let refused = Err(StatusCode::ReadOnly);
    assert_eq!(world.open(file.id).await.map(drop), refused);
    let mut opened = create(directory, "b");
    opened.session = Some(world.session());
    assert_eq!(world.create(opened).await.map(drop), refused);
    assert_eq!(world.truncate(file.id, 0).await.map(drop), refused);
    let touch = AttrChange {
        mtime: Some(SetTime::Now),
        ..AttrChange::default()
    };
    let root = Identity::root();
    let touched = world.set_attr(&root, set_attr(file.id, touch)).await;
    assert_eq!(touched.map(drop), refused);
    let attribute = SetXattrRequest {
        inode: file.id,
        name: SOURCE_ATTRIBUTE.to_vec(),
        value: Vec::new(),
        mode: XattrMode::Any,
    };
    assert_eq!(world.run::<SetXattr>(attribute).await, refused);
    let link = LinkRequest {
        inode: file.id,
        session: None,
        parent: ROOT,
        name: b"link".to_vec(),
    };
    assert_eq!(world.run::<Link>(link).await.map(drop), refused);
    assert_eq!(world.unlink(directory, "b").await, refused);
    for mode in [RenameMode::Replace, RenameMode::Exchange] {
        world.file(directory, "own").await;
        for (from, to) in [("b", "own"), ("own", "b"), ("d", "own"), ("own", "d")] {
            let moved = world.rename((directory, from), (directory, to), mode);
            assert!(moved.await.is_err(), "{from} {to}");
        }
        world.unlink(directory, "own").await.unwrap();
    }
    let refused = Err(StatusCode::NotPermitted);
    assert_eq!(
        world.run::<Rmdir>(named(ROOT, "data")).await.map(drop),
        refused
    );
    assert_eq!(world.run::<RemoveTree>(named(ROOT, "data")).await, refused);
    let moved = world.rename((ROOT, "data"), (ROOT, "other"), RenameMode::Replace);
    assert_eq!(moved.await, refused);
    let tree = world.tree(directory).await;
    assert_eq!(paths(&tree), ["b", "d/", "d/a"]);
    // A copy is an ordinary file.
    let own = world.file(directory, "copy").await;
    assert_eq!(own.data_set, None);
    check(&*world.kv).await;
}

#[tokio::test(start_paused = true)]
async fn files_of_users_stay_when_a_data_set_is_removed() {
    let world = World::new().await;
    let objects: Bucket = (0..200)
        .map(|number| (format!("{}/{number}", number % 3), ("1".to_owned(), 5)))
        .collect();
    let set = world.run::<AddDataSet>(request("/data")).await.unwrap();
    let set = world.import(set, &objects, 1000).await;
    let one = world.lookup(set.directory, "1").await.unwrap().id;
    world.file(one, "labels").await;
    let mut left = Some(world.change_set(&set, DataSetChange::Remove).await);
    while let Some(set) = left {
        left = world.prune(&set).await;
    }
    let directory = world.lookup(ROOT, "data").await.unwrap();
    assert_eq!(directory.data_set, None);
    let tree = world.tree(directory.id).await;
    assert_eq!(paths(&tree), ["1/", "1/labels"]);
    // They are ordinary directories now.
    world.run::<RemoveTree>(named(ROOT, "data")).await.unwrap();
    world.collect().await;
    assert_eq!(world.run::<ListDataSets>(()).await, Ok(Vec::new()));
    check(&*world.kv).await;
}

#[tokio::test(start_paused = true)]
async fn a_data_set_goes_with_the_directory_above_it() {
    let world = World::new().await;
    let above = world.mkdir(ROOT, "above").await;
    let mut below = request("/above/data");
    below.parent = above;
    let set = world.run::<AddDataSet>(below).await.unwrap();
    world.import(set, &bucket(&[("a/b", "1", 5)]), 9).await;
    // TR4: only an admin can do this.
    let refused = world.run::<RemoveSmallTree>(named(ROOT, "above")).await;
    assert_eq!(refused, Err(StatusCode::NotPermitted));
    world.run::<RemoveTree>(named(ROOT, "above")).await.unwrap();
    for _ in 0..5 {
        world.collect().await;
    }
    assert_eq!(world.run::<ListDataSets>(()).await, Ok(Vec::new()));
    check(&*world.kv).await;
}

#[tokio::test(start_paused = true)]
async fn only_the_superuser_manages_data_sets_and_requests_are_checked() {
    let world = World::new().await;
    let refused = world.run_as::<AddDataSet>(&user(5), request("/data")).await;
    assert_eq!(refused, Err(StatusCode::NotPermitted));
    let wrong: [fn(&mut AddDataSetRequest); 7] = [
        |request| request.source = "s3://lake".to_owned(),
        |request| request.source = "s3:///a/".to_owned(),
        |request| request.source = "s3://lake/a".to_owned(),
        |request| request.options.chunk_size = 5,
        |request| request.options.mode = 0o4755,
        |request| request.options.table = Some(ChainTableId(9)),
        |request| request.path = "/data/..".to_owned(),
    ];
    for change in wrong {
        let mut request = request("/data");
        change(&mut request);
        let refused = world.run::<AddDataSet>(request.clone()).await;
        assert_eq!(refused, Err(StatusCode::InvalidArgument), "{request:?}");
    }
    let set = world.run::<AddDataSet>(request("/data")).await.unwrap();
    let object = |key: &str| ListedObject {
        key: key.to_owned(),
        length: 1,
        etag: "1".to_owned(),
        modified_ns: 0,
    };
    let deep = "a/".repeat(500);
    let many: Vec<_> = ('a'..'f')
        .map(|first| object(&format!("{first}{deep}x")))
        .collect();
    for objects in [
        vec![object("b"), object("a")],
        vec![object("a"), object("a")],
        vec![object("")],
        many,
    ] {
        let request = ImportRequest {
            data_set: set.directory,
            objects,
            applies: true,
            listed_ns: 0,
        };
        let refused = world.run::<ImportObjects>(request).await;
        assert_eq!(refused, Err(StatusCode::InvalidArgument));
    }
}

#[tokio::test(start_paused = true)]
async fn files_are_listed_and_uses_are_counted() {
    let world = World::new().await;
    let objects = bucket(&[("a/b", "1", 5), ("a/c", "1", 6), ("d", "1", 7)]);
    let set = world.add(&objects).await;
    let list = |below: &str, after: &str| ListObjectsRequest {
        data_set: set.directory,
        below: below.to_owned(),
        after: after.to_owned(),
        limit: 9,
    };
    let keys = async |request| {
        let reply = world.run::<ListObjects>(request).await.unwrap();
        assert_eq!(reply.next, None);
        let keys = reply.files.into_iter().map(|(key, _)| key);
        keys.collect::<Vec<_>>()
    };
    assert_eq!(keys(list("", "")).await, ["a/b", "a/c", "d"]);
    assert_eq!(keys(list("a/", "a/b")).await, ["a/c"]);
    let added = DataSetUse {
        read_bytes: 3,
        ..DataSetUse::default()
    };
    for data_set in [set.directory, InodeId(12345)] {
        let request = CountUseRequest { data_set, added };
        world.run::<CountUse>(request).await.unwrap();
    }
    let sets = world.run::<ListDataSets>(()).await.unwrap();
    assert_eq!(sets.len(), 1);
    assert_eq!(sets[0].1.read_bytes, 3);
    assert!(sets[0].1.used_s > 0);
    // The use of a file counts for its directory.
    let (a, d) = (
        world.lookup(set.directory, "a").await.unwrap().id,
        world.lookup(set.directory, "d").await.unwrap().id,
    );
    let (b, c) = (
        world.lookup(a, "b").await.unwrap().id,
        world.lookup(a, "c").await.unwrap().id,
    );
    world
        .run::<NoteUses>(vec![(b, CacheUse::default())])
        .await
        .unwrap();
    let described = world
        .run::<DescribeObjects>(vec![a, c, d, ROOT])
        .await
        .unwrap();
    let described = described.iter().map(|it| {
        it.as_ref()
            .map(|it| (&it.url["s3://lake/images/".len()..], it.used_s > 0))
    });
    assert_eq!(
        Vec::from_iter(described),
        [
            Some(("a/", true)),
            Some(("a/c", true)),
            Some(("d", false)),
            None
        ]
    );
    assert!(c.is_cached() && !a.is_cached());
    check(&*world.kv).await;
}
