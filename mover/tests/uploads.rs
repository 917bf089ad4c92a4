//! Finished files appear in a bucket: complete, in order, and never in the place of foreign objects
//! (protocol DS14 to DS16).

use std::{
    fs,
    io::Write as _,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use common::{sync::Mutex, testing::by_effort};
use mover::local_bucket::Trouble;
use rustix::process::Signal;
use tests::wait;

use crate::support::{World, content};

fn upload(world: &World) -> std::path::PathBuf {
    let directory = world.cluster.mount().join("ckpt");
    let bound = world.dataset(&["upload", "/ckpt", "s3://lake/ckpt"]);
    bound.expect_ok("upload");
    directory
}

/// Replies are lost, and the bucket refuses requests.
fn disturb(world: &World) {
    let number = AtomicU64::new(0);
    world.counts.disturb(move |_| {
        let mut trouble = Trouble::default();
        match number.fetch_add(1, Ordering::Relaxed) % 9 {
            2 => trouble.status = Some(http::StatusCode::SERVICE_UNAVAILABLE),
            5 => trouble.breaks_after = Some(0),
            _ => trouble.delay = Duration::from_millis(20),
        }
        trouble
    });
}

/// PyTorch writes `.metadata` when all shards of a checkpoint are written.
#[test]
fn a_checkpoint_is_complete_when_its_last_file_is_there() {
    let world = World::new(&["--storage", "2", "--replicas", "1"]);
    world.start_mover(301);
    let directory = upload(&world);
    disturb(&world);
    for step in 0..3_u64 {
        let step_directory = directory.join(format!("step-{step}"));
        fs::create_dir(&step_directory).unwrap();
        for shard in 0..4_u64 {
            let length = if shard == 0 { 35 << 20 } else { 300_000 };
            let bytes = content(step * 10 + shard, length);
            fs::write(step_directory.join(format!("{shard}.distcp")), bytes).unwrap();
        }
        fs::write(step_directory.join(".metadata"), format!("step {step}")).unwrap();
    }
    let keys = |step: u64| {
        (0..4_u64).map(move |shard| (shard, format!("ckpt/step-{step}/{shard}.distcp")))
    };
    let kills = by_effort(6, 6, 20);
    let mut killed = 0;
    wait::until(
        "all checkpoints to be in the bucket",
        Duration::from_secs(120),
        || {
            let mut complete = 0;
            for step in 0..3 {
                if world
                    .bucket
                    .get(&format!("ckpt/step-{step}/.metadata"))
                    .is_none()
                {
                    continue;
                }
                for (shard, key) in keys(step) {
                    let object = world
                        .bucket
                        .get(&key)
                        .expect("a shard is missing beside .metadata");
                    assert!(object == content(step * 10 + shard, object.len()), "{key}");
                }
                complete += 1;
            }
            if killed < kills {
                // One of the two takes over.
                let node = 300 + killed % 2;
                world.kill_mover(node);
                world.start_mover(node);
                killed += 1;
            }
            if complete == 3 && killed == kills {
                Ok(())
            } else {
                Err(format!("{complete} are complete"))
            }
        },
    );
    let waited = world.dataset(&["wait", "/ckpt/step-1"]).expect_ok("wait");
    assert!(waited.stdout.contains("all 5 files"), "{}", waited.stdout);
    // Nothing that happens to the files here reaches the objects.
    fs::remove_dir_all(directory.join("step-0")).unwrap();
    fs::rename(
        directory.join("step-1/0.distcp"),
        world.cluster.mount().join("moved"),
    )
    .unwrap();
    wait::pause(Duration::from_secs(4));
    assert!(
        keys(0)
            .chain(keys(1))
            .all(|(_, key)| world.bucket.get(&key).is_some())
    );
}

#[test]
fn a_file_that_changes_is_uploaded_again_and_foreign_objects_stay() {
    let world = World::new(&["--storage", "1", "--replicas", "1"]);
    world.bucket.put("ckpt/b/foreign", "theirs", 1);
    let directory = upload(&world);
    for name in ["a", "b"] {
        fs::create_dir(directory.join(name)).unwrap();
    }
    let log = directory.join("a/log");
    fs::write(&log, "1\n").unwrap();
    fs::write(directory.join("b/first"), "1").unwrap();
    fs::write(directory.join("b/foreign"), "ours").unwrap();
    wait::pause(Duration::from_millis(50));
    fs::write(directory.join("b/last"), "1").unwrap();
    let get = |key: &str| world.text(key);
    let limit = Duration::from_secs(30);
    wait::until("the first version", limit, || {
        match get("ckpt/a/log").as_deref() {
            Some("1\n") => Ok(()),
            other => Err(format!("{other:?}")),
        }
    });
    // While a program has it open, nothing is uploaded.
    let mut open = fs::OpenOptions::new().append(true).open(&log).unwrap();
    open.write_all(b"2\n").unwrap();
    wait::pause(Duration::from_secs(5));
    assert_eq!(get("ckpt/a/log").as_deref(), Some("1\n"));
    open.write_all(b"3\n").unwrap();
    drop(open);
    wait::until("the second version", limit, || {
        match get("ckpt/a/log").as_deref() {
            Some("1\n2\n3\n") => Ok(()),
            other => Err(format!("{other:?}")),
        }
    });
    assert_eq!(get("ckpt/b/first").as_deref(), Some("1"));
    assert_eq!(get("ckpt/b/foreign").as_deref(), Some("theirs"));
    // It was finished later, so it must not appear before the one that cannot.
    assert_eq!(get("ckpt/b/last"), None);
    let shown = world
        .dataset(&["list", "--uploads"])
        .expect_ok("uploads")
        .stdout;
    assert!(
        shown.contains("conflict") && shown.contains("/ckpt/b/foreign: there is another object"),
        "{shown}"
    );
    world
        .dataset(&["wait", "/ckpt/b"])
        .expect_error(1, &["b/foreign"]);
    fs::remove_file(directory.join("b/foreign")).unwrap();
    world.dataset(&["wait", "/ckpt"]).expect_ok("wait");
    assert_eq!(get("ckpt/b/last").as_deref(), Some("1"));
    // Another program replaces our object.
    world.bucket.put("ckpt/a/log", "theirs", 2);
    fs::write(&log, "new").unwrap();
    world
        .dataset(&["wait", "/ckpt/a"])
        .expect_error(1, &["a/log"]);
    assert_eq!(get("ckpt/a/log").as_deref(), Some("theirs"));
    world
        .dataset(&["upload", "/ckpt", "--off"])
        .expect_ok("stop");
    assert!(
        !world
            .dataset(&["list", "--uploads"])
            .stdout
            .contains("/ckpt")
    );
}

/// The job keeps its last two checkpoints, and saves several in the time that one needs to arrive.
#[test]
fn checkpoints_arrive_although_the_job_saves_faster_than_the_line() {
    let world = World::without_mover(&["--storage", "1", "--replicas", "1"]);
    let settings = format!(
        "{{ endpoint = {:?}, anonymous = true, bytes_per_second = 1000000 }}",
        world.endpoint()
    );
    world.start_mover_with(300, &settings);
    let directory = upload(&world);
    let shard = |step: u64, rank: u64| content(step * 10 + rank, 1_500_000);
    let (mut named, mut has_warned) = (Vec::new(), false);
    for step in 10..40_u64 {
        fs::create_dir(directory.join(format!("step-{step}"))).unwrap();
        for rank in 0..6 {
            fs::write(
                directory.join(format!("step-{step}/{rank}")),
                shard(step, rank),
            )
            .unwrap();
        }
        fs::write(directory.join("latest"), step.to_string()).unwrap();
        if step >= 12 {
            fs::remove_dir_all(directory.join(format!("step-{}", step - 2))).unwrap();
        }
        // The time between two saves.
        wait::pause(Duration::from_millis(3500));
        if let Some(latest) = world.text("ckpt/latest").map(|it| it.parse().unwrap()) {
            for rank in 0..6 {
                let object = world.bucket.get(&format!("ckpt/step-{latest}/{rank}"));
                assert!(
                    object.is_some_and(|object| object == shard(latest, rank)),
                    "{latest}/{rank}"
                );
            }
            named.push(latest);
            named.dedup();
        }
        let status = world.cluster.command(&["status"]).stdout;
        has_warned |= status.contains("faster than their files are uploaded; the last complete checkpoint in the bucket is step-");
        if named.len() >= 3 && has_warned {
            break;
        }
    }
    assert!(named.len() >= 3 && has_warned, "{named:?}");
    assert!(
        named.windows(2).all(|pair| pair[1] > pair[0] + 1),
        "{named:?}"
    );
    world.dataset(&["wait", "/ckpt"]).expect_ok("wait");
    world.until_healthy();
    // The removed files are not kept any longer.
    let checked = world
        .cluster
        .command(&["admin", "check"])
        .expect_ok("check")
        .stdout;
    assert!(!checked.contains("still open"), "{checked}");
}

/// Cases 87 and 88.
#[test]
fn shards_are_sent_together_and_appear_in_order_and_links_are_named() {
    let world = World::new(&["--storage", "1", "--replicas", "1"]);
    let seen = Arc::new(Mutex::new(Vec::new()));
    let (noted, delay) = (seen.clone(), Duration::from_millis(200));
    world.counts.disturb(move |request| {
        let has = |name| request.headers.contains_key(name);
        let is_last = has("if-none-match") && request.method != "HEAD";
        noted.lock().push((
            wait::now(),
            request.method == "PUT",
            request.key.filter(|_| is_last).map(str::to_owned),
        ));
        Trouble {
            delay,
            ..Trouble::default()
        }
    });
    let directory = world.cluster.mount().join("ckpt");
    fs::create_dir_all(directory.join("step-9")).unwrap();
    let keys = Vec::from_iter(
        (10..26)
            .rev()
            .map(|rank| format!("step-9/{rank}"))
            .chain(["latest".to_owned()]),
    );
    for key in &keys {
        fs::write(
            directory.join(key),
            content(1, if key == "latest" { 6 } else { 2 << 20 }),
        )
        .unwrap();
    }
    std::os::unix::fs::symlink("step-9", directory.join("last")).unwrap();
    // Then all of them are finished at the first look.
    wait::pause(Duration::from_secs(2));
    upload(&world);
    let waited = world.dataset(&["wait", "/ckpt"]).expect_ok("wait").stdout;
    assert!(
        waited.contains("last: not uploaded, because it is a symbolic link"),
        "{waited}"
    );
    let seen = seen.lock();
    let order = seen
        .iter()
        .filter_map(|(.., key)| key.as_deref()?.strip_prefix("ckpt/"));
    assert_eq!(Vec::from_iter(order), keys);
    let parts = Vec::from_iter(
        seen.iter()
            .filter(|(_, is_put, _)| *is_put)
            .map(|(at, ..)| *at),
    );
    let most = parts
        .iter()
        .map(|at| {
            parts
                .iter()
                .filter(|other| (*at..*at + delay).contains(other))
                .count()
        })
        .max();
    assert!(most >= Some(4), "{most:?}");
    assert!(
        world
            .dataset(&["list", "--uploads"])
            .stdout
            .contains("/ckpt/last: not uploaded")
    );
}

/// The steps of `CheckpointWriter` (protocol TR1).
#[test]
fn a_save_is_uploaded_when_it_is_published_and_replaces_the_old_shards() {
    let world = World::new(&["--storage", "1", "--replicas", "1"]);
    let directory = upload(&world);
    world.bucket.put("ckpt/last/__0_other.distcp", "theirs", 1);
    for save in ["1", "2"] {
        let staging = directory.join(format!(".last.{}.saving", save.repeat(32)));
        fs::create_dir(&staging).unwrap();
        let shard = format!("__0_{save}.distcp");
        fs::write(staging.join(&shard), save).unwrap();
        fs::write(staging.join(".metadata"), format!("names {shard}.")).unwrap();
        fs::write(directory.join("log"), save).unwrap();
        world.dataset(&["wait", "/ckpt"]).expect_ok("wait");
        let old = directory.join(format!(".last.{}.removing", save.repeat(32)));
        let _is_first = fs::rename(directory.join("last"), old).is_err();
        fs::rename(staging, directory.join("last")).unwrap();
        let expected = [
            "last/.metadata",
            &format!("last/{shard}"),
            "last/__0_other.distcp",
            "log",
        ]
        .map(|key| format!("ckpt/{key}"));
        wait::until("the save", Duration::from_secs(30), || {
            let keys = world.bucket.keys();
            (keys == expected).then_some(()).ok_or(format!("{keys:?}"))
        });
    }
}

/// The mover has read `latest` at the beginning of its round, and another one uploads a newer
/// version before it continues.
#[test]
fn a_mover_that_was_suspended_does_not_replace_a_newer_object() {
    let world = World::new(&["--storage", "1", "--replicas", "1"]);
    let directory = world.cluster.mount().join("ckpt");
    fs::create_dir_all(directory.join("1")).unwrap();
    fs::write(directory.join("1/shard"), "shard").unwrap();
    fs::write(directory.join("latest"), "1").unwrap();
    // Then both are finished at the first look.
    wait::pause(Duration::from_secs(2));
    // The method of each request, and what `latest` was before it.
    let (seen, bucket) = (Arc::new(Mutex::new(Vec::new())), world.bucket.clone());
    let noted = seen.clone();
    world.counts.disturb(move |request| {
        let mut noted = noted.lock();
        noted.push((request.method.clone(), bucket.get("ckpt/latest")));
        let is_shard = request.key == Some("ckpt/1/shard");
        Trouble {
            delay: Duration::from_secs(2 * u64::from(is_shard)),
            ..Trouble::default()
        }
    });
    let until_seen = |wanted: &str| {
        wait::until(wanted, Duration::from_secs(60), || {
            let found = seen.lock().iter().any(|(method, _)| method == wanted);
            found.then_some(()).ok_or_else(String::new)
        });
    };
    upload(&world);
    until_seen("PUT");
    world.signal_mover(300, Signal::STOP);
    fs::write(directory.join("latest"), "2").unwrap();
    world.start_mover(301);
    world.dataset(&["wait", "/ckpt"]).expect_ok("wait");
    seen.lock().clear();
    world.signal_mover(300, Signal::CONT);
    until_seen("HEAD");
    fs::write(directory.join("latest"), "3").unwrap();
    world.dataset(&["wait", "/ckpt"]).expect_ok("wait");
    assert_eq!(world.text("ckpt/latest").as_deref(), Some("3"));
    assert!(
        seen.lock()
            .iter()
            .all(|(_, latest)| latest.as_deref() != Some(b"1"))
    );
}
