//! Uploads, and data sets that are uploaded too (protocol DS14, DS22 to DS27, and DS30).

use types::{
    data_set::{DataSet, LeftOut},
    id::InodeId,
    inode::Inode,
    limit::Limits,
    rpc::meta::{
        AddDataSet, BindUpload, BindUploadRequest, CheckUpload, CheckUploadRequest, DataSetChange,
        GetWriters, InodeRequest, ListRemoved, ListUploaded, ListUploadedRequest, ListUploads,
        NoteUpload, NoteUploadRequest, PruneObjects, PruneRequest, RemoveTree, RenameMode, Rmdir,
        SetCache, SetLimitsRequest, SetUnfinished, SetUnfinishedRequest,
    },
    status::StatusCode,
    upload::{FileVersion, UploadedFile},
};

use crate::{
    check::check,
    data_sets::{Bucket, bucket, listed, paths, request},
    support::{ROOT, World, named, user},
};

fn uploaded(file: &Inode) -> UploadedFile {
    UploadedFile {
        version: FileVersion::of(file),
        etag: "1".to_owned(),
        ..UploadedFile::default()
    }
}

fn after(directory: InodeId, after: String) -> ListUploadedRequest {
    ListUploadedRequest {
        directory,
        below: String::new(),
        after,
    }
}

impl World {
    /// A data set with `--upload`, and its directory.
    async fn add_both(&self, objects: &Bucket) -> (DataSet, InodeId) {
        let mut both = request("/above/data");
        (both.parent, both.options.uploads) = (self.mkdir(ROOT, "above").await, true);
        let set = self.run::<AddDataSet>(both).await.unwrap();
        (self.import(set.clone(), objects, 9).await, set.directory)
    }

    async fn note(&self, directory: InodeId, key: &str, file: UploadedFile) {
        let note = NoteUploadRequest {
            directory,
            upload: None,
            files: vec![(key.to_owned(), file)],
            removed: Vec::new(),
        };
        self.run::<NoteUpload>(note).await.unwrap();
    }

    async fn removed_keys(&self, directory: InodeId) -> Vec<String> {
        let (mut keys, mut next) = (Vec::new(), Some(String::new()));
        while let Some(key) = next {
            let page = self
                .run::<ListRemoved>(after(directory, key))
                .await
                .unwrap();
            keys.extend(page.files.into_iter().map(|(key, _)| key));
            next = page.next;
        }
        keys
    }
}

/// Checks protocol DS22 and DS23.
#[tokio::test(start_paused = true)]
async fn objects_of_other_clusters_replace_only_files_that_are_in_the_bucket() {
    let world = World::new().await;
    let mut objects = bucket(&[("removed", "1", 5), ("replaced", "1", 5)]);
    let (set, top) = world.add_both(&objects).await;
    let own = world.mkdir(top, "d").await;
    world.unlink(top, "removed").await.unwrap();
    let (clean, dirty) = (world.file(own, "clean").await, world.file(top, "new").await);
    world
        .rename((top, "new"), (top, "replaced"), RenameMode::Replace)
        .await
        .unwrap();
    world.note(top, "d/clean", uploaded(&clean)).await;
    objects.extend(bucket(&[("d/clean", "1", 0)]));
    // Nothing comes back, and nothing is replaced.
    assert_eq!(world.refresh(&set, &objects).await.files, 3);
    assert_eq!(
        world.tree(top).await,
        [("d/", 0), ("d/clean", 0), ("replaced", 0)]
            .map(|(path, length)| (path.to_owned(), length))
    );

    let objects = bucket(&[
        ("d/clean", "2", 6),
        ("removed", "2", 6),
        ("replaced", "2", 6),
    ]);
    // A listing from before the upload knows nothing.
    world.import_page(&set, &listed(&objects), true, 0).await;
    assert_eq!(world.lookup(own, "clean").await.unwrap().id, clean.id);
    let listing = world.refresh(&set, &objects).await.listing;
    assert_eq!(
        listing.examples,
        [("replaced".to_owned(), LeftOut::NameTaken)]
    );
    assert_eq!(world.lookup(own, "clean").await.unwrap().length(), 6);
    assert_eq!(world.lookup(top, "removed").await.unwrap().length(), 6);
    let moved = world
        .rename((top, "d"), (top, "e"), RenameMode::Replace)
        .await;
    assert_eq!(moved, Err(StatusCode::OtherTree));
    check(&*world.kv).await;

    world.refresh(&set, &Bucket::new()).await;
    assert_eq!(paths(&world.tree(top).await), ["replaced"]);
    assert_eq!(world.lookup(top, "replaced").await.unwrap().id, dirty.id);
    check(&*world.kv).await;
}

/// Checks protocol DS26.
#[tokio::test(start_paused = true)]
async fn only_what_programs_have_removed_is_removed_from_the_bucket() {
    for removes_above in [false, true] {
        let world = World::new().await;
        let mut objects = bucket(&[("a", "1", 5), ("z/removed", "1", 5), ("z/stays", "1", 5)]);
        objects.extend((0..300).map(|number| (format!("m/{number}"), ("1".to_owned(), 1))));
        let (set, top) = world.add_both(&objects).await;
        // The file `a` has to give way to a directory (protocol DS4).
        objects.extend(bucket(&[("a/b", "1", 5)]));
        world.refresh(&set, &objects).await;
        let directory = world.lookup(top, "z").await.unwrap().id;
        world.unlink(directory, "removed").await.unwrap();
        // A mover has died while it sent a file, which was removed then.
        world
            .note(
                top,
                "sent",
                UploadedFile {
                    is_sending: true,
                    ..UploadedFile::default()
                },
            )
            .await;
        objects.extend(bucket(&[("sent", "1", 5)]));
        world.refresh(&set, &objects).await;
        assert_eq!(world.removed_keys(top).await, ["sent", "z/removed"]);
        let other = world
            .run_as::<ListRemoved>(&user(9), after(top, String::new()))
            .await;
        assert_eq!(other, Err(StatusCode::AccessDenied));

        if removes_above {
            world.run::<RemoveTree>(named(ROOT, "above")).await.unwrap();
            world.collect().await;
        } else {
            world.change_set(&set, DataSetChange::Remove).await;
            assert!(world.prune(&set).await.is_some());
        }
        assert_eq!(world.removed_keys(top).await, [""; 0]);
    }
}

/// Checks protocol DS27.
#[tokio::test(start_paused = true)]
async fn a_file_of_a_program_goes_with_its_object_unless_it_has_changed() {
    let world = World::new().await;
    let (set, top) = world.add_both(&Bucket::new()).await;
    let (outer, other) = (world.mkdir(top, "a").await, world.mkdir(top, "c").await);
    let clean = world.file(world.mkdir(outer, "b").await, "clean").await;
    world.note(top, "a/b/clean", uploaded(&clean)).await;
    world
        .note(
            top,
            "c/changed",
            uploaded(&world.file(other, "changed").await),
        )
        .await;
    world.unlink(other, "changed").await.unwrap();
    world.file(other, "changed").await;
    let limits = Some(Limits {
        bytes: Some(1),
        ..Limits::default()
    });
    let cache = SetLimitsRequest {
        top: other,
        limits,
        includes_content: true,
    };
    assert_eq!(
        world.run::<SetCache>(cache).await,
        Err(StatusCode::InvalidArgument)
    );
    // The first listing has begun before the uploads.
    for (listed_ns, left) in [(0, 5), (u64::MAX, 2)] {
        for key in ["a/b/clean", "c/changed"] {
            let request = PruneRequest {
                data_set: set.directory,
                keys: vec![key.to_owned()],
                listed_ns,
            };
            assert_eq!(world.run::<PruneObjects>(request).await, Ok(1));
        }
        assert_eq!(world.tree(top).await.len(), left);
    }
    assert_eq!(paths(&world.tree(top).await), ["c/", "c/changed"]);
    let known = world.run::<ListUploaded>(after(top, String::new())).await;
    assert_eq!(known.unwrap().files, []);
    check(&*world.kv).await;
}

#[tokio::test(start_paused = true)]
async fn what_was_uploaded_is_known_until_the_directory_is_gone() {
    let world = World::new().await;
    let directory = world.mkdir(ROOT, "ckpt").await;
    let bind = |target: Option<&str>| BindUploadRequest {
        directory,
        path: "/ckpt".to_owned(),
        target: target.map(str::to_owned),
    };
    let bound = world.run::<BindUpload>(bind(Some("s3://lake"))).await;
    assert_eq!(bound, Err(StatusCode::InvalidArgument));
    world
        .run::<BindUpload>(bind(Some("s3://lake/a/")))
        .await
        .unwrap();
    let other = world.run::<BindUpload>(bind(Some("s3://lake/b/"))).await;
    assert_eq!(other, Err(StatusCode::InvalidArgument));
    let file = world.file(directory, "x").await;
    let uploaded = UploadedFile {
        version: FileVersion::of(&file),
        etag: "e".to_owned(),
        ..UploadedFile::default()
    };
    let note = NoteUploadRequest {
        directory,
        upload: None,
        files: vec![
            ("x".to_owned(), uploaded.clone()),
            ("y/z".to_owned(), uploaded),
        ],
        removed: vec!["w".to_owned()],
    };
    world.run::<NoteUpload>(note.clone()).await.unwrap();
    let list = |below: &str| ListUploadedRequest {
        directory,
        below: below.to_owned(),
        after: String::new(),
    };
    let found = world.run::<ListUploaded>(list("y/")).await.unwrap().files;
    assert_eq!(found.len(), 1);
    let writers = InodeRequest { inode: file.id };
    let (_, is_written) = world.run::<GetWriters>(writers).await.unwrap();
    assert!(!is_written);
    check(&*world.kv).await;
    // The first request only says that the upload ends, because objects can be unfinished.
    world.run::<BindUpload>(bind(None)).await.unwrap();
    assert!(world.run::<ListUploads>(()).await.unwrap()[0].ends);
    world
        .run::<BindUpload>(bind(Some("s3://lake/a/")))
        .await
        .unwrap();
    assert!(!world.run::<ListUploads>(()).await.unwrap()[0].ends);
    // A mover has ended what it was told before. The directory was bound again since, so this has
    // no effect.
    let mut ended = note.clone();
    let mut upload = world.run::<ListUploads>(()).await.unwrap().remove(0);
    upload.ends = true;
    ended.upload = Some(upload);
    world.run::<NoteUpload>(ended.clone()).await.unwrap();
    assert!(!world.run::<ListUploads>(()).await.unwrap()[0].ends);
    world.run::<BindUpload>(bind(None)).await.unwrap();
    world.run::<NoteUpload>(ended).await.unwrap();
    assert_eq!(world.run::<ListUploads>(()).await, Ok(Vec::new()));
    world
        .run::<BindUpload>(bind(Some("s3://lake/b/")))
        .await
        .unwrap();
    world.unlink(directory, "x").await.unwrap();
    world.run::<Rmdir>(named(ROOT, "ckpt")).await.unwrap();
    assert_eq!(world.run::<ListUploads>(()).await, Ok(Vec::new()));
    assert_eq!(world.run::<ListUploaded>(list("")).await.unwrap().files, []);
    assert_eq!(world.run::<NoteUpload>(note).await, Err(StatusCode::Stale));
    check(&*world.kv).await;
}

#[tokio::test]
async fn a_file_is_unfinished_from_the_death_of_a_writer_to_the_next_change() {
    let world = World::new().await;
    let inode = world.file(ROOT, "a").await.id;
    let is_unfinished = async || world.get(inode).await.unwrap().is_unfinished();
    let (lost, _) = world.open(inode).await.unwrap();
    let (other, _) = world.open(inode).await.unwrap();
    world.lose(inode, lost).await;
    world.close(inode, other, None).await.unwrap();
    assert!(is_unfinished().await, "the other writer cannot finish it");
    let (idle, _) = world.open(inode).await.unwrap();
    world.close(inode, idle, None).await.unwrap();
    assert!(is_unfinished().await, "nothing has changed");
    let (idle, _) = world.open(inode).await.unwrap();
    let (writer, _) = world.open(inode).await.unwrap();
    world.close(inode, idle, None).await.unwrap();
    world.truncate(inode, 5).await.unwrap();
    world.close(inode, writer, None).await.unwrap();
    assert!(!is_unfinished().await);
    let (session, _) = world.open(inode).await.unwrap();
    // A session that has ended changes nothing.
    for (session, expected) in [(lost, false), (session, true)] {
        let request = SetUnfinishedRequest { inode, session };
        world.run::<SetUnfinished>(request).await.unwrap();
        assert_eq!(is_unfinished().await, expected);
    }
    world.close(inode, session, None).await.unwrap();
    assert!(is_unfinished().await);
    check(&*world.kv).await;
}

#[tokio::test]
async fn waiting_for_a_file_fails_only_while_it_is_unfinished() {
    let world = World::new().await;
    let directory = world.mkdir(ROOT, "out").await;
    let bind = BindUploadRequest {
        directory,
        path: "/out".to_owned(),
        target: Some("s3://lake/out/".to_owned()),
    };
    world.run::<BindUpload>(bind).await.unwrap();
    let file = world.file(directory, "a").await;
    let (session, _) = world.open(file.id).await.unwrap();
    world.lose(file.id, session).await;
    let named = ("a".to_owned(), types::upload::UNFINISHED.to_owned());
    let mut upload = world.run::<ListUploads>(()).await.unwrap().remove(0);
    upload.in_use.push(named.clone());
    let note = NoteUploadRequest {
        directory,
        upload: Some(upload),
        files: Vec::new(),
        removed: Vec::new(),
    };
    world.run::<NoteUpload>(note).await.unwrap();
    let problem = async || {
        let files = vec![("a".to_owned(), FileVersion::of(&file).unwrap())];
        let checked = world.run::<CheckUpload>(CheckUploadRequest { directory, files });
        checked.await.unwrap().unwrap().problem
    };
    assert_eq!(problem().await, Some(named));
    world.open(file.id).await.unwrap();
    assert_eq!(problem().await, None);
}
