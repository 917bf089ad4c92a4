//! A cache directory does not break what programs keep in it (protocol TR6, TR15, DU14).

use std::{
    fs::{self, File},
    io::ErrorKind,
    os::unix::fs::FileExt as _,
    path::{Path, PathBuf},
    time::Duration,
};

use tests::{cluster::Cluster, second_mount::SecondMount, wait};

use super::limits::{fileset, first};

const KIB: usize = 1 << 10;
const LIMIT: Duration = Duration::from_secs(60);
/// The files of a model.
const MODEL: [&str; 3] = ["config", "weights/0", "weights/1"];

/// A cluster with the cache `/cache` of 1 MiB.
fn with_cache() -> (Cluster, PathBuf) {
    let cluster = Cluster::up(&["--storage", "1", "--replicas", "1"]);
    let cache = cluster.mount().join("cache");
    fs::create_dir(&cache).expect("a directory can be made");
    fileset(&cluster, "set /cache --cache 1MiB").expect_ok("fileset set");
    (cluster, cache)
}

/// Writes a file, and the directories above it.
fn write(path: &Path, length: usize) {
    fs::create_dir_all(path.parent().expect("it is in a directory"))
        .expect("directories can be made");
    fs::write(path, vec![7; length]).expect("a cache refuses nothing");
}

fn unpack(cache: &Path, name: &str) {
    let unpacked = cache.join("unpacked");
    MODEL
        .iter()
        .for_each(|file| write(&unpacked.join(file), 70 * KIB));
    fs::rename(unpacked, cache.join(name)).expect("a directory can be renamed");
}

fn names(directory: &Path) -> Vec<String> {
    let entries = fs::read_dir(directory).expect("the directory can be listed");
    let names = entries.map(|entry| entry.expect("it can be read").file_name());
    names
        .map(|name| name.to_string_lossy().into_owned())
        .collect()
}

fn until_gone(path: &Path) {
    wait::until("the cache removes a name", LIMIT, || {
        if path.exists() {
            Err(format!("{} exists", path.display()))
        } else {
            Ok(())
        }
    });
}

#[test]
fn renamed_directories_go_as_a_whole_and_what_is_open_or_locked_stays() {
    let (cluster, cache) = with_cache();
    let second = SecondMount::new(&cluster);
    let there = second.path().join("cache");
    for name in ["open", "locked", "emptied/below/file"] {
        write(&cache.join(name), KIB);
    }
    unpack(&cache, "model-read");
    let open = |name: &str| File::open(there.join(name)).expect("a file can be opened");
    let held = ["locked", "open", "model-read/weights/1"].map(open);
    held[0].lock().expect("a file can be locked");
    for number in 0..12 {
        unpack(&cache, &format!("model-{number}"));
    }
    until_gone(&there.join("emptied"));
    until_gone(&there.join("model-7"));
    let left = names(&there);
    for name in ["open", "locked", "model-read", "model-11"] {
        assert!(
            left.iter().any(|it| it == name),
            "{name} is not in {left:?}"
        );
    }
    for model in left.iter().filter(|name| name.starts_with("model-")) {
        let is_whole = MODEL
            .iter()
            .all(|file| there.join(model).join(file).exists());
        assert!(is_whole || !there.join(model).exists(), "{model}");
    }
    drop(held);
    fileset(&cluster, "set /cache --cache 1").expect_ok("fileset set");
    left.iter().for_each(|name| until_gone(&there.join(name)));
}

/// Checks protocol DU14.
#[test]
fn files_can_be_linked_out_of_a_cache_and_get_no_second_name_in_it() {
    let (cluster, cache) = with_cache();
    let outside = |number: u32| cluster.mount().join(format!("linked-{number}"));
    for number in 0..9 {
        let path = cache.join(number.to_string());
        write(&path, 300 * KIB);
        let refused = fs::hard_link(&path, cache.join("second")).expect_err("it has a name");
        assert_eq!(refused.kind(), ErrorKind::PermissionDenied);
        fs::hard_link(&path, outside(number)).expect("a link out of a cache works");
    }
    // A file whose close is still in the background stays (TR6), and the next one goes instead. So
    // only the number is certain.
    let left = wait::until("three files are counted and left", LIMIT, || {
        let used = first(&cluster, "list --caches")["used"]["bytes"].clone();
        match names(&cache) {
            left if left.len() == 3 && used == 900 * KIB => Ok(left),
            left => Err(format!("{left:?} count with {used} bytes")),
        }
    });
    fs::remove_file(cache.join(&left[0])).expect("a file can be removed");
    assert_eq!(first(&cluster, "list --caches")["used"]["bytes"], 600 * KIB);
    for number in 0..9 {
        assert!(fs::read(outside(number)).expect("the other name stays") == [7; 300 * KIB]);
    }
}

#[test]
fn neither_holes_nor_a_file_that_cannot_fit_push_anything_out() {
    let (_cluster, cache) = with_cache();
    write(&cache.join("old"), 500 * KIB);
    let sparse = File::create(cache.join("sparse")).expect("a file can be made");
    sparse.set_len(1 << 40).expect("a file can be extended");
    sparse
        .write_all_at(b"data", 1 << 30)
        .expect("a file can be written");
    drop(sparse);
    let large = File::create(cache.join("large")).expect("a file can be made");
    for offset in (0..8).map(|it| it * 200 * KIB as u64) {
        large
            .write_all_at(&[7; 200 * KIB], offset)
            .expect("a file can be written");
        large.sync_all().expect("a file can be synced");
    }
    drop(large);
    until_gone(&cache.join("large"));
    assert_eq!(names(&cache), ["old", "sparse"]);
}
