//! A PyTorch DataLoader trains with a data set whose bucket is far away.

use std::process::Command;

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
    world.delay(50);
    world
        .dataset(&["add", "s3://lake", "/again"])
        .expect_ok("add");
    let trained = Command::new(python)
        .arg(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/training.py"))
        .arg(world.path(""))
        .arg(format!("{}/lake", world.endpoint()))
        .arg(world.cluster.local("copy"))
        .arg(world.cluster.mount().join("again"))
        .output()
        .unwrap();
    let text = String::from_utf8_lossy(&trained.stdout);
    let errors = String::from_utf8_lossy(&trained.stderr);
    assert!(trained.status.success(), "{text}{errors}");
    for line in text.lines() {
        run::note(line);
    }
    // Two epochs from the bucket and the copy read it three times, and each data set once.
    let gets = world.settled_gets();
    assert_eq!(gets, 5 * SAMPLES);
    world.dataset(&["evict", "/data"]).expect_ok("evict");
    let begin = wait::now();
    world.dataset(&["load", "/data"]).expect_ok("load");
    let took = wait::now().duration_since(begin);
    run::note(&format!("loading in advance: {:.1} s", took.as_secs_f64()));
    assert_eq!(world.counts.now()[0], 6 * SAMPLES);
}

#[test]
#[ignore = "the suite `torch` runs it"]
fn a_job_with_checkpoints_of_pytorch_moves_to_another_cluster_and_back() {
    let python = std::env::var_os("PENSTOCK_TORCH").expect("PENSTOCK_TORCH is set");
    crate::regions::move_a_job(&python, "torch");
}
