//! Buckets change, and have keys that cannot be paths (protocol DS2, DS4 and DS13).

use std::{fs, io::Read as _, os::unix::fs::FileExt as _, time::Duration};

use mover::local_bucket::Trouble;
use tests::wait;

use crate::support::{World, content};

#[test]
fn an_open_file_has_the_bytes_of_one_version() {
    const LENGTH: usize = 9 << 20;
    let world = World::new(&["--storage", "1", "--replicas", "1"]);
    world.bucket.put("a", content(1, LENGTH), 1);
    world.bucket.put("b", content(2, 5), 1);
    world.add(&["--prefetch", "1"]);
    let old = fs::File::open(world.path("a")).unwrap();
    let mut first = vec![0; 1 << 20];
    old.read_exact_at(&mut first, 0).unwrap();
    world.bucket.put("a", content(3, LENGTH + 5), 2);
    world.bucket.remove("b");
    world.bucket.put("c", content(4, 5), 1);
    // The first chunk is here. The last one was not fetched before the object changed.
    old.read_exact_at(&mut first, 2 << 20).unwrap();
    assert!(first == content(1, LENGTH)[2 << 20..3 << 20]);
    let error = old.read_exact_at(&mut first, 8 << 20).unwrap_err();
    assert_eq!(error.raw_os_error(), Some(libc_estale()));
    // The failure has refreshed its name.
    world.until_status("the object a was replaced");
    assert!(fs::read(world.path("a")).unwrap() == content(3, LENGTH + 5));
    let shown = world
        .dataset(&["refresh", "/data", "--dry-run"])
        .expect_ok("refresh");
    assert!(
        shown
            .stdout
            .contains("1 new, 0 changed, 1 vanished; nothing"),
        "{}",
        shown.stdout
    );
    assert!(world.path("b").exists());
    // Half of the objects are gone, which looks like a mistake.
    let refused = world.dataset(&["refresh", "/data"]);
    refused.expect_error(1, &["--force"]);
    assert!(world.path("b").exists());
    world
        .dataset(&["refresh", "/data", "--force"])
        .expect_ok("refresh");
    assert!(!world.path("b").exists());
    assert_eq!(fs::read(world.path("c")).unwrap(), content(4, 5));
    assert!(fs::read(world.path("a")).unwrap() == content(3, LENGTH + 5));
    // Programs that have the old version open keep it.
    old.read_exact_at(&mut first, 1 << 20).unwrap();
    assert!(first == content(1, LENGTH)[1 << 20..2 << 20]);
}

/// ESTALE of Linux.
fn libc_estale() -> i32 {
    116
}

#[test]
fn odd_keys_are_shown_and_refreshes_happen_by_themselves() {
    let world = World::new(&["--storage", "1", "--replicas", "1"]);
    for key in ["a//b", "../x", "c", "c/d", "e f+g%\u{fc}\n\u{1}"] {
        world.bucket.put(key, key.as_bytes().to_vec(), 1);
    }
    world.add(&["--refresh", "1s"]);
    let odd = "e f+g%\u{fc}\n\u{1}";
    assert_eq!(fs::read(world.path(odd)).unwrap(), odd.as_bytes());
    assert_eq!(fs::read(world.path("c/d")).unwrap(), b"c/d");
    let shown = world.dataset(&["show", "/data"]).expect_ok("show").stdout;
    for line in [
        "\"a//b\": the key cannot be a path",
        "\"../x\"",
        "\"c\": there are objects below it",
    ] {
        assert!(shown.contains(line), "{shown}");
    }
    world.bucket.put("new", "new", 1);
    let limit = Duration::from_secs(20);
    wait::until("the new object to appear", limit, || {
        fs::read(world.path("new")).map_err(|error| error.to_string())
    });
}

#[test]
fn removing_a_data_set_keeps_the_files_of_users() {
    let world = World::new(&["--storage", "1", "--replicas", "1"]);
    for key in 0..300 {
        world.bucket.put(&format!("{}/{key}", key % 7), "x", 1);
    }
    world.add(&[]);
    fs::write(world.path("3/own"), "own").unwrap();
    let mut open = fs::File::open(world.path("4/4")).unwrap();
    let removed = world
        .dataset(&["remove", "/data"])
        .expect_ok("remove")
        .stdout;
    assert!(
        removed.contains("removed 300 files") && removed.contains("/data stays"),
        "{removed}"
    );
    assert_eq!(fs::read(world.path("3/own")).unwrap(), b"own");
    assert_eq!(fs::read_dir(world.path("")).unwrap().count(), 1);
    let mut content = String::new();
    open.read_to_string(&mut content).unwrap();
    assert_eq!(content, "x");
    fs::remove_dir_all(world.path("")).unwrap();
    // The name is free again.
    world.add(&[]);
    assert_eq!(fs::read_dir(world.path("")).unwrap().count(), 7);
}

#[test]
fn keys_can_be_listed_in_any_order() {
    let world = World::new(&["--storage", "1", "--replicas", "1"]);
    for key in (0..1500)
        .map(|key| format!("train/{key}"))
        .chain(["train.csv".to_owned(), "train".to_owned()])
    {
        world.bucket.put(&key, "x", 1);
    }
    // Missing directories are made, and a wrong prefix is refused.
    world
        .dataset(&["add", "s3://lake", "/a/b/sorted"])
        .expect_ok("add");
    let empty = ["add", "s3://lake/trian", "/data"];
    world
        .dataset(&empty)
        .expect_error(1, &["has no objects", "--allow-empty"]);
    world
        .dataset(&["add", "s3://lake/later", "/later", "--allow-empty"])
        .expect_ok("add");
    world.counts.disturb(|_| Trouble {
        is_unsorted: true,
        ..Trouble::default()
    });
    world.add(&[]);
    let sorted = || world.json(&["admin", "dataset", "show", "/a/b/sorted"])["fingerprint"].clone();
    assert_eq!(
        (&world.show()["files"], &world.show()["fingerprint"]),
        (&1501.into(), &sorted())
    );
    world.bucket.remove("train/7");
    world.bucket.put("train/8", "y", 2);
    world.bucket.put("train.csv", "y", 2);
    let refreshed = world
        .dataset(&["refresh", "/data/train"])
        .expect_ok("refresh")
        .stdout;
    assert!(
        refreshed.contains("0 new, 1 changed, 1 vanished"),
        "{refreshed}"
    );
    assert_eq!(fs::read_dir(world.path("train")).unwrap().count(), 1499);
    assert_ne!(world.show()["fingerprint"], sorted());
    world.dataset(&["load", "/data/train/8"]).expect_ok("load");
    world.dataset(&["evict", "/data"]).expect_ok("evict");
    let gets = world.settled_gets();
    assert_eq!(fs::read(world.path("train/8")).unwrap(), b"y");
    assert!(world.settled_gets() > gets);
}

/// Checks protocol DS21.
#[test]
fn missing_names_are_looked_up_with_a_bounded_number_of_requests() {
    let world = World::new(&["--storage", "1", "--replicas", "1"]);
    world.bucket.put("a/old", "1", 1);
    world.add(&[]);
    assert_eq!(fs::read_dir(world.path("a")).unwrap().count(), 1);
    for key in ["a/new", "a/b/c/1", "a/b/c/2"] {
        world.bucket.put(key, "2", 1);
    }
    let begun = wait::now();
    assert_eq!(fs::read(world.path("a/new")).unwrap(), b"2");
    assert_eq!(fs::read_dir(world.path("a/b/c")).unwrap().count(), 2);
    tests::run::note(&format!("two new names: {:?}", wait::now() - begun));
    let requests = || world.counts.now()[1] + world.counts.now()[2];
    let (before, begun) = (requests(), wait::now());
    assert!((0..2000).all(|name| !world.path(&format!("a/{}", name / 2)).exists()));
    let allowed = 2 * (50 + 10 * ((wait::now() - begun).as_secs() + 1));
    assert!(requests() - before <= allowed, "{}", requests() - before);
    // A name that was missing is looked for again.
    world.bucket.put("a/0", "3", 1);
    wait::until("the name", Duration::from_secs(30), || {
        fs::read(world.path("a/0")).map_err(|error| error.to_string())
    });
}
