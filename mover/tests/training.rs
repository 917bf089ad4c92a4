//! A PyTorch DataLoader trains with a data set whose bucket is far away.

use std::{process::Command, time::Duration};

use mover::local_bucket::Trouble;
use tests::{run, wait};

use crate::support::{World, content};

/// `PENSTOCK_TORCH` names a Python with PyTorch.
#[test]
#[ignore = "the suite `torch` runs it"]
fn a_loader_reads_each_sample_once_from_the_bucket() {
    const SAMPLES: u64 = 1000;
    let python = std::env::var_os("PENSTOCK_TORCH").expect("PENSTOCK_TORCH is set");
    let world = World::new(&["--storage", "1", "--replicas", "1"]);
    for sample in 0..SAMPLES {
        let key = format!("{sample:04}");
        world.bucket.put(&key, content(sample, 100_000), 1);
    }
    world.add(&[]);
    world.counts.disturb(|_| Trouble {
        delay: Duration::from_millis(50),
        ..Trouble::default()
    });
    let trained = Command::new(python)
        .arg(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/training.py"))
        .arg(world.path(""))
        .arg(format!("{}/lake", world.endpoint()))
        .arg(world.cluster.local("copy"))
        .output()
        .unwrap();
    let text = String::from_utf8_lossy(&trained.stdout);
    let errors = String::from_utf8_lossy(&trained.stderr);
    assert!(trained.status.success(), "{text}{errors}");
    for line in text.lines() {
        run::note(line);
    }
    // Two epochs from the bucket and the copy read it three times.
    let [gets, _, others, _] = world.counts.now();
    assert_eq!((gets, others), (4 * SAMPLES, 0));
    world.dataset(&["evict", "/data"]).expect_ok("evict");
    let begin = wait::now();
    world.dataset(&["load", "/data"]).expect_ok("load");
    let took = wait::now().duration_since(begin);
    run::note(&format!("loading in advance: {:.1} s", took.as_secs_f64()));
    assert_eq!(world.counts.now()[0], 5 * SAMPLES);
}
