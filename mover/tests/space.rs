//! Loading, evicting and limits (protocol DS10 to DS12).

use std::{
    fs,
    io::Write as _,
    path::Path,
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use mover::local_bucket::Trouble;
use tests::{run, second_mount::SecondMount, wait};

use crate::support::{EVICT_AFTER_S, World, content};

#[test]
fn data_is_loaded_and_evicted_on_request() {
    const LENGTH: usize = 700_000;
    let world = World::new(&["--storage", "2", "--replicas", "1"]);
    let objects = 60_u64;
    for object in 0..objects {
        let key = format!("{}/{object}", object % 2);
        world.bucket.put(&key, content(object, LENGTH), 1);
    }
    world.add(&["--chunk-size", "256KiB"]);
    let chunks = LENGTH.div_ceil(256 << 10) as u64;
    let loaded = world.dataset(&["load", "/data/0"]).expect_ok("load").stdout;
    assert!(loaded.contains("loading 30 files, 20.0 MiB"), "{loaded}");
    assert_eq!(world.counts.now()[0], 30 * chunks);
    // What is here is not fetched again.
    world.dataset(&["load", "/data"]).expect_ok("load");
    assert_eq!(world.counts.now()[0], objects * chunks);
    world.dataset(&["load", "/data"]).expect_ok("load");
    let read = |object: u64| fs::read(world.path(&format!("{}/{object}", object % 2))).unwrap();
    assert!((0..objects).all(|object| read(object) == content(object, LENGTH)));
    assert_eq!(world.counts.now()[0], objects * chunks);

    // The bucket does not have this object any more, so its data stays here.
    world.bucket.remove("0/4");
    world.dataset(&["evict", "/data/0"]).expect_ok("evict");
    world.cluster.remount();
    assert!((0..objects).all(|object| read(object) == content(object, LENGTH)));
    assert_eq!(world.counts.now()[0], (objects + 29) * chunks);
}

#[test]
fn what_exceeds_the_limit_passes_through() {
    let world = World::new(&["--storage", "1", "--replicas", "1"]);
    for object in 0..20_u64 {
        let bytes = content(object, 1 << 20);
        world.bucket.put(&object.to_string(), bytes, 1);
    }
    world.add(&["--max-bytes", "5MiB"]);
    for _ in 0..2 {
        for object in 0..20_u64 {
            let read = fs::read(world.path(&object.to_string())).unwrap();
            assert!(read == content(object, 1 << 20));
            // Lets the mover report what it has stored.
            wait::pause(Duration::from_millis(200));
        }
        world.cluster.remount();
    }
    let stored = world.show()["stored_bytes"].as_u64().unwrap();
    assert!((4 << 20..8 << 20).contains(&stored), "{stored}");
    let refused = world.dataset(&["load", "/data"]);
    refused.expect_error(1, &["no room for"]);
}

/// Ordinary files get the space that they need, and a data set that is too large keeps what fits.
#[test]
fn a_data_set_of_twice_the_space_is_read_beside_programs_that_write() {
    const LENGTH: u64 = 4 << 20;
    const OBJECTS: u64 = 150;
    const CAPACITY: u64 = 400 << 20;
    let world = World::new(&["--storage", "1", "--replicas", "1"]);
    let cluster = &world.cluster;
    world.limit_disks(1, CAPACITY);
    for object in 0..OBJECTS {
        let bytes = content(object, usize::try_from(LENGTH).unwrap());
        world.bucket.put(&object.to_string(), bytes, 1);
    }
    world.add(&[]);
    let writer = SecondMount::new(cluster);
    let is_over = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            // Some of these files come when the disk is full of chunks already.
            for round in 0..300_u64 {
                if is_over.load(Ordering::Relaxed) {
                    break;
                }
                let path = writer.path().join(format!("own-{}", round % 10));
                let bytes = content(round, 2 << 20);
                fs::write(&path, &bytes).unwrap();
                assert!(fs::read(&path).unwrap() == bytes);
                wait::pause(Duration::from_millis(100));
            }
        });
        for epoch in 0..3 {
            let before = world.counts.now()[3];
            for object in 0..OBJECTS {
                let read = fs::read(world.path(&object.to_string())).unwrap();
                assert!(read == content(object, read.len()) && read.len() as u64 == LENGTH);
                // The nodes report how full they are once in a while, and real disks are not full
                // after two seconds.
                wait::pause(Duration::from_millis(30));
            }
            let fetched = (world.counts.now()[3] - before) * 100 / (OBJECTS * LENGTH);
            run::note(&format!("epoch {epoch}: {fetched} % came from the bucket"));
            assert!(epoch < 2 || fetched <= 55, "{fetched}");
            cluster.remount();
        }
        is_over.store(true, Ordering::Relaxed);
    });
}

fn write_synced(path: &Path, bytes: &[u8]) {
    let mut file = fs::File::create(path).unwrap();
    file.write_all(bytes).unwrap();
    file.sync_all().unwrap();
}

#[test]
fn a_full_cache_is_healthy_and_makes_room_without_the_bucket() {
    let world = World::new(&["--storage", "3", "--replicas", "3"]);
    world.limit_disks(3, 200 << 20);
    for object in 0..60_u64 {
        world
            .bucket
            .put(&object.to_string(), content(object, 4 << 20), 1);
    }
    world.add(&["--keep", "--prefetch", "1"]);
    world
        .dataset(&["load", "/data"])
        .expect_error(1, &["no room for"]);
    world.until_healthy();
    let mount = world.cluster.mount();
    // Chunks count as used while they are being stored, and the figure is some seconds old.
    wait::until("free space", Duration::from_secs(60), || {
        let free = run::ok("df", ["--output=avail", "-m", mount.to_str().unwrap()]).stdout;
        let mib: u64 = free.lines().last().unwrap().trim().parse().unwrap();
        (mib > 170).then_some(()).ok_or(free)
    });

    // What finds no room costs one request for all mounts.
    let (second, before) = (SecondMount::new(&world.cluster), world.counts.now());
    let mut costs = Vec::new();
    for object in 0..60_u64 {
        let gets = world.counts.now()[0];
        for top in [&*mount, second.path()] {
            assert!(
                fs::read(top.join(format!("data/{object}"))).unwrap() == content(object, 4 << 20)
            );
        }
        costs.push(world.counts.now()[0] - gets);
    }
    // How many chunks were stored depends on when the nodes have reported. One that finds room can
    // be evicted between the two reads, and then costs two requests.
    let [none, one, two] = [0, 1, 2].map(|cost| costs.iter().filter(|it| **it == cost).count());
    assert!(none > 0 && one > 3 * two, "{costs:?}");
    assert_eq!(none + one + two, costs.len(), "{costs:?}");
    let [gets, bytes] = [0, 3].map(|at| world.counts.now()[at] - before[at]);
    assert_eq!(bytes, gets * (4 << 20));

    world.counts.disturb(|_| Trouble {
        status: Some(http::StatusCode::SERVICE_UNAVAILABLE),
        ..Trouble::default()
    });
    let (checkpoint, begun) = (content(99, 150 << 20), wait::now());
    write_synced(&mount.join("checkpoint"), &checkpoint);
    run::note(&format!(
        "150 MiB into a full cache: {:.1} s",
        (wait::now() - begun).as_secs_f64()
    ));
    assert!(fs::read(second.path().join("checkpoint")).unwrap() == checkpoint);
    // Without cached chunks, the disks are really full.
    let error = fs::File::create(mount.join("more"))
        .and_then(|mut file| file.write_all(&checkpoint).and_then(|()| file.sync_all()));
    assert_eq!(error.unwrap_err().kind(), std::io::ErrorKind::StorageFull);
}

/// The lake has three times the space of the cluster. One job reads a part again and again, another
/// one reads all of it in a loop, and a third one writes checkpoints. Meanwhile a node is drained.
#[test]
fn the_part_of_a_lake_that_is_in_use_stays_cached() {
    const LENGTH: usize = 2 << 20;
    const PARTS: u64 = 30;
    let world = &World::new(&["--storage", "4", "--replicas", "2", "--chains", "8"]);
    world.limit_disks(4, 100 << 20);
    let bytes = bytes::Bytes::from(content(1, LENGTH + 300));
    let object = |number: u64| {
        bytes
            .slice(usize::try_from(number).unwrap()..)
            .slice(..LENGTH)
    };
    let key = |number: u64| format!("{:02}/{number}", number / 10);
    (0..PARTS * 10).for_each(|number| world.bucket.put(&key(number), object(number), 1));
    world.add(&["--prefetch", "1"]);
    // The first files of the lake fill the cache.
    world
        .dataset(&["load", "/data"])
        .expect_error(1, &["no room"]);
    let hot_gets = std::sync::Arc::new(std::sync::atomic::AtomicU64::new(0));
    let counted = hot_gets.clone();
    world.counts.disturb(move |seen| {
        let is_hot = seen.range.is_some() && seen.key.is_some_and(|key| key >= "28");
        counted.fetch_add(is_hot.into(), Ordering::Relaxed);
        Trouble::default()
    });
    let uncached = SecondMount::with_options(&world.cluster, "uncached", "cache=0");
    let read = |number: u64| {
        assert!(fs::read(uncached.path().join("data").join(key(number))).unwrap() == object(number))
    };
    // Returns the number of misses.
    let read_hot = || {
        let before = hot_gets.load(Ordering::Relaxed);
        (280..300).for_each(read);
        hot_gets.load(Ordering::Relaxed) - before
    };
    wait::until(
        "the new part to replace the first files",
        Duration::from_secs(EVICT_AFTER_S * 5),
        || {
            wait::pause(Duration::from_secs(6));
            let misses = read_hot();
            (misses == 0)
                .then_some(())
                .ok_or(format!("{misses} misses"))
        },
    );
    let (misses, reads) = under_load(world, read, read_hot);
    world.until_healthy();
    run::note(&format!(
        "the part in use had {misses} misses in {reads} reads"
    ));
    assert!(misses * 10 <= reads, "{misses} of {reads}");
}

/// Runs the three jobs and the drain. Returns the misses and the reads of the part that is in use.
fn under_load(
    world: &World,
    read_cold: impl Fn(u64) + Sync,
    read_hot: impl Fn() -> u64 + Sync,
) -> (u64, u64) {
    let is_over = &AtomicBool::new(false);
    let until_over = || (0..2000_u64).take_while(|_| !is_over.load(Ordering::Relaxed));
    std::thread::scope(|scope| {
        scope.spawn(|| {
            for number in until_over() {
                read_cold(number % 280);
                wait::pause(Duration::from_millis(50));
            }
        });
        scope.spawn(|| {
            for step in until_over() {
                write_synced(
                    &world
                        .cluster
                        .mount()
                        .join(format!("checkpoint-{}", step % 2)),
                    &content(step, 12 << 20),
                );
                wait::pause(Duration::from_secs(1));
            }
        });
        let hot = scope.spawn(|| {
            until_over()
                .map(|_| (wait::pause(Duration::from_secs(1)), read_hot()).1)
                .fold((0, 0), |(sum, reads), misses| (sum + misses, reads + 20))
        });
        wait::pause(Duration::from_secs(EVICT_AFTER_S));
        let before = world.cluster.command(&["status"]);
        let drained = world.cluster.command(&["admin", "node", "drain", "4"]);
        wait::pause(Duration::from_secs(EVICT_AFTER_S));
        is_over.store(true, Ordering::Relaxed);
        before.expect_ok("status");
        drained.expect_ok("drain");
        hot.join().unwrap()
    })
}
