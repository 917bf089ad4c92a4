//! Movers fetch in advance, but never more than a multiple of what programs need (protocol DS20).

use std::{
    fs,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use common::sync::Mutex;
use mover::local_bucket::Trouble;
use tests::{run, wait};

use crate::support::{World, content};

const OBJECTS: u64 = 800;

/// A data set of small objects whose bucket is 50 ms away.
fn far_away(options: &[&str]) -> World {
    let world = World::new(&["--storage", "1", "--replicas", "1"]);
    for object in 0..OBJECTS {
        world
            .bucket
            .put(&format!("train/{object:03}"), content(object, 100_000), 1);
    }
    world.bucket.put("other/0", "x", 1);
    world.add(options);
    world.delay(50);
    world
}

/// Four workers read the first objects of a random order.
fn read(world: &World, count: u64) {
    let next = AtomicU64::new(0);
    std::thread::scope(|scope| {
        for _ in 0..4 {
            scope.spawn(|| {
                while let step = next.fetch_add(1, Ordering::Relaxed)
                    && step < count
                {
                    let object = step * 347 % OBJECTS;
                    assert!(
                        fs::read(world.path(&format!("train/{object:03}"))).unwrap()
                            == content(object, 100_000)
                    );
                }
            });
        }
    });
}

#[test]
fn most_files_of_the_first_epoch_are_there_before_they_are_read() {
    let (world, begun) = (far_away(&[]), wait::now());
    read(&world, OBJECTS);
    run::note(&format!(
        "{:.0} samples/s; the bucket allows 80",
        OBJECTS as f64 / (wait::now() - begun).as_secs_f64()
    ));
    assert_eq!(world.settled_gets(), OBJECTS);
    let missed = wait::until("the report of the mount", Duration::from_secs(30), || {
        let shown = world.show();
        let is_complete = shown["read_bytes"].as_u64() >= Some(OBJECTS * 100_000);
        shown["missed_bytes"]
            .as_u64()
            .filter(|_| is_complete)
            .ok_or(shown.to_string())
    });
    assert!(missed / 100_000 < OBJECTS / 2, "{missed}");
}

#[test]
fn a_program_that_reads_one_percent_fetches_at_most_the_multiple() {
    for (multiple, least) in [(16, 64), (3, 16), (1, 8)] {
        let world = far_away(&["--prefetch", &multiple.to_string()]);
        read(&world, OBJECTS / 100);
        let gets = world.settled_gets();
        assert!(
            (least..=8 * multiple).contains(&gets),
            "{gets} with {multiple}"
        );
    }
}

#[test]
fn a_cold_model_is_fetched_with_many_requests_at_a_time() {
    let world = World::new(&["--storage", "1", "--replicas", "1"]);
    let (model, delay) = (content(1, 100 << 20), Duration::from_millis(500));
    world.bucket.put("model", model.clone(), 1);
    world.add(&["--chunk-size", "1MiB"]);
    let times = Arc::new(Mutex::new(Vec::new()));
    let noted = times.clone();
    world.counts.disturb(move |_| {
        noted.lock().push(wait::now());
        Trouble {
            delay,
            ..Trouble::default()
        }
    });
    assert!(fs::read(world.path("model")).unwrap() == model);
    assert_eq!(world.settled_gets(), 100);
    let times = times.lock();
    let under_way = |at: usize| times[at..].partition_point(|later| *later < times[at] + delay);
    let most = (0..times.len()).map(under_way).max();
    assert!(most >= Some(32), "{most:?}");
}
