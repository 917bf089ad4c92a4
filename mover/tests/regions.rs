//! Two clusters and one bucket: a directory that is read from a prefix and written to it
//! (protocol DS22 to DS27).

use std::{
    ffi::OsStr,
    fs,
    io::{BufRead as _, BufReader, Write as _},
    os::unix::fs::MetadataExt as _,
    process::{Command, Stdio},
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use mover::local_bucket::Trouble;
use tests::{run, wait};

use crate::support::{World, content};

const SMALL: [&str; 4] = ["--storage", "1", "--replicas", "1"];

fn regions(options: &[&str]) -> [World; 2] {
    let first = World::new(&SMALL);
    let second = first.beside(&SMALL);
    for world in [&first, &second] {
        let add = [&["add", "s3://lake/run", "/data", "--upload"], options].concat();
        world.dataset(&add).expect_ok("add");
    }
    [first, second]
}

/// Runs `moving_job.py` in the first cluster, in the second, and in the first again. It is killed
/// each time, some steps after a checkpoint.
pub(crate) fn move_a_job(python: &OsStr, library: &str) {
    let worlds = regions(&[]);
    for sample in 0..64 {
        worlds[0]
            .bucket
            .put(&format!("samples/{sample:02}"), content(sample, 10_000), 1);
    }
    // The lines of the job up to a step.
    let train = |world: &World, run: &std::path::Path, last: usize| {
        let mut job = Command::new(python);
        job.arg(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/moving_job.py"));
        job.arg(library)
            .arg(world.cluster.mount().join("samples"))
            .arg(run)
            .arg(last.to_string());
        let mut job = job
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let lines = BufReader::new(job.stdout.take().unwrap())
            .lines()
            .map(Result::unwrap);
        let lines: Vec<String> = lines.take_while(|line| line != "waiting").collect();
        job.kill().unwrap();
        job.wait().unwrap();
        lines
    };
    for world in &worlds {
        world
            .dataset(&["add", "s3://lake/samples", "/samples"])
            .expect_ok("add");
    }
    let mut moved = Vec::new();
    for (world, last) in [(&worlds[0], 24), (&worlds[1], 44), (&worlds[0], 60)] {
        world.dataset(&["refresh", "/data"]).expect_ok("refresh");
        moved.push(train(world, &world.path(""), last));
        world.dataset(&["wait", "/data"]).expect_ok("wait");
    }
    let [gets, lists, others, bytes] = worlds[0].counts.now();
    let uploaded = worlds[0].counts.uploaded.load(Ordering::Relaxed);
    run::note(&format!(
        "the bucket has counted {gets} GET with {bytes} bytes, {lists} LIST, and {others} other requests with {uploaded} bytes"
    ));
    let steady = train(&worlds[0], &worlds[0].cluster.local("steady"), 60);
    assert_eq!(steady.len(), 60);
    assert_eq!(moved, [&steady[..24], &steady[20..44], &steady[40..]]);
    assert_eq!(
        worlds[0].text("run/log").as_deref(),
        Some("10\n20\n30\n40\n50\n60\n")
    );
    for world in &worlds {
        world.dataset(&["refresh", "/data"]).expect_ok("refresh");
        world.until_healthy();
    }
    assert_eq!(
        worlds[0].show()["fingerprint"],
        worlds[1].show()["fingerprint"]
    );
}

#[test]
fn a_job_moves_to_another_cluster_and_back() {
    move_a_job(OsStr::new("python3"), "plain");
}

#[test]
fn a_conflict_is_shown_and_loses_neither_side() {
    let [first, second] = regions(&[]);
    fs::write(first.path("latest"), "1").unwrap();
    first.dataset(&["wait", "/data"]).expect_ok("wait");
    assert_eq!(fs::read(second.path("latest")).unwrap(), b"1");
    fs::write(second.path("latest"), "second").unwrap();
    second.dataset(&["wait", "/data"]).expect_ok("wait");
    fs::write(first.path("latest"), "first").unwrap();
    first
        .dataset(&["wait", "/data"])
        .expect_error(1, &["latest: there is another object"]);
    first.until_status("upload of /data: latest: there is another object");
    let refreshed = first
        .dataset(&["refresh", "/data"])
        .expect_ok("refresh")
        .stdout;
    assert!(refreshed.contains("\"latest\" has no file"), "{refreshed}");
    fs::rename(first.path("latest"), first.path("mine")).unwrap();
    first.dataset(&["refresh", "/data"]).expect_ok("refresh");
    assert_eq!(fs::read(first.path("latest")).unwrap(), b"second");
    first.dataset(&["wait", "/data"]).expect_ok("wait");
    assert_eq!(
        [first.text("run/latest"), first.text("run/mine")].map(Option::unwrap),
        ["second", "first"]
    );
    first.until_healthy();
}

#[test]
fn objects_can_be_changed_renamed_and_removed_like_files() {
    let world = World::new(&SMALL);
    for (seed, key) in (0..).zip(["appended", "renamed", "removed", "opened", "d/e"]) {
        world.bucket.put(key, content(seed, 9 << 20), 1);
    }
    world.add(&["--upload", "--owner", "7:8", "--mode", "0664"]);
    std::thread::scope(|scope| {
        for _ in 0..4 {
            scope.spawn(|| {
                fs::File::options()
                    .append(true)
                    .open(world.path("appended"))
                    .unwrap()
                    .write_all(b"x")
                    .unwrap()
            });
        }
    });
    fs::rename(world.path("renamed"), world.path("other")).unwrap();
    fs::write(world.path("renamed"), "new").unwrap();
    fs::remove_file(world.path("removed")).unwrap();
    let opened = fs::File::options()
        .write(true)
        .open(world.path("opened"))
        .unwrap()
        .metadata()
        .unwrap();
    assert_eq!(
        (opened.uid(), opened.gid(), opened.mode() & 0o777),
        (7, 8, 0o664)
    );
    let moved = fs::rename(world.path("d"), world.path("f"));
    assert_eq!(
        moved.unwrap_err().kind(),
        std::io::ErrorKind::CrossesDevices
    );
    fs::remove_dir_all(world.path("d")).unwrap();
    world.dataset(&["wait", "/data"]).expect_ok("wait");
    assert!(
        world.bucket.get("appended").unwrap() == [content(0, 9 << 20), b"xxxx".to_vec()].concat()
    );
    assert!(world.bucket.get("other").unwrap() == content(1, 9 << 20));
    assert_eq!(world.text("renamed").as_deref(), Some("new"));
    assert!(world.counts.uploaded.load(Ordering::Relaxed) < 20 << 20);
    assert_eq!(["removed", "d/e"].map(|key| world.text(key)), [None, None]);
    world.dataset(&["refresh", "/data"]).expect_ok("refresh");
    assert!(!world.path("removed").exists() && !world.path("d").exists());
    assert_eq!(world.show()["files"], 4);
    world
        .cluster
        .command(&["admin", "check"])
        .expect_ok("check");
    world.dataset(&["remove", "/data"]).expect_ok("remove");
    assert_eq!(fs::read_dir(world.path("")).unwrap().count(), 4);
}

/// Checks protocol DS16 and DS23.
#[test]
fn the_shards_of_another_cluster_stay() {
    let [first, second] = regions(&[]);
    fs::create_dir(second.path("c")).unwrap();
    fs::write(second.path("c/__0_b.distcp"), "b").unwrap();
    second.dataset(&["wait", "/data"]).expect_ok("wait");
    first.dataset(&["refresh", "/data"]).expect_ok("refresh");
    // The second file arrives when the first one has removed what it replaces.
    for name in ["c/.metadata", "c/later"] {
        fs::write(first.path(name), "__0_a.distcp").unwrap();
        first.dataset(&["wait", "/data"]).expect_ok("wait");
    }
    assert_eq!(first.text("run/c/__0_b.distcp").as_deref(), Some("b"));
}

/// Protocol DS26 and DS27. A journal that stayed in the bucket or in a cluster would be applied to
/// a newer database.
#[test]
fn a_database_moves_between_clusters_without_its_old_journal() {
    let [first, second] = regions(&[]);
    let insert = |world: &World, end: &str| {
        world.dataset(&["refresh", "/data"]).expect_ok("refresh");
        let program = format!(
            "import os, sqlite3, sys; db = sqlite3.connect(sys.argv[1]); db.execute('pragma journal_mode=wal'); \
             db.execute('create table if not exists t(x)'); db.execute('insert into t values(1)'); db.commit(); \
             print(db.execute('select count(*) from t').fetchone()[0], flush=True); {end}"
        );
        let rows = run::ok(
            "python3",
            ["-c", &program, world.path("db").to_str().unwrap()],
        )
        .stdout;
        world.dataset(&["wait", "/data"]).expect_ok("wait");
        (
            rows.trim().parse::<u32>().unwrap(),
            world.bucket.get("run/db-wal").is_some(),
        )
    };
    assert_eq!(insert(&first, "os._exit(0)"), (1, true));
    assert_eq!(insert(&second, "db.close()"), (2, false));
    assert_eq!(insert(&first, "db.close()"), (3, false));
    assert_eq!(insert(&second, "db.close()"), (4, false));
}

/// Checks protocol DS26.
#[test]
fn an_object_is_removed_only_after_all_files_have_arrived_and_if_it_is_unchanged() {
    let world = World::new(&SMALL);
    for key in ["old", "changed", "stays"] {
        world.bucket.put(key, "1", 1);
    }
    world.add(&["--upload"]);
    let refuse = |method: http::Method| {
        world.counts.disturb(move |seen| Trouble {
            status: (*seen.method == method).then_some(http::StatusCode::FORBIDDEN),
            ..Trouble::default()
        });
    };
    refuse(http::Method::PUT);
    fs::rename(world.path("old"), world.path("new")).unwrap();
    fs::remove_file(world.path("changed")).unwrap();
    world.bucket.put("changed", "2", 2);
    // Each attempt is a look, and a removal needs two.
    let before = world.counts.now()[2];
    wait::until("four attempts", Duration::from_secs(60), || {
        (world.counts.now()[2] >= before + 7)
            .then_some(())
            .ok_or_else(String::new)
    });
    assert_eq!(world.text("old").as_deref(), Some("1"));

    refuse(http::Method::DELETE);
    world.until_status("cannot remove the object of a removed file");
    world.delay(0);
    world.dataset(&["wait", "/data"]).expect_ok("wait");
    world.dataset(&["refresh", "/data"]).expect_ok("refresh");
    assert_eq!(fs::read(world.path("changed")).unwrap(), b"2");
    world.until_healthy();
    world.dataset(&["remove", "/data"]).expect_ok("remove");
    let objects = ["old", "new", "changed", "stays"].map(|key| world.text(key).unwrap_or_default());
    assert_eq!(objects, ["", "1", "2", "1"]);
}

/// Checks protocol DS26.
#[test]
fn an_object_stays_if_another_cluster_has_written_the_same_content_again() {
    let [first, second] = regions(&[]);
    let write = |world: &World, name: &str| {
        fs::write(world.path(name), "same").unwrap();
        world
            .dataset(&["wait", &format!("/data/{name}")])
            .expect_ok("wait");
    };
    for world in [&first, &second] {
        write(world, "seen");
    }
    write(&first, "unseen");
    first.dataset(&["refresh", "/data"]).expect_ok("refresh");
    write(&second, "unseen");
    for name in ["seen", "unseen"] {
        fs::remove_file(first.path(name)).unwrap();
    }
    first.dataset(&["wait", "/data"]).expect_ok("wait");
    assert_eq!(first.bucket.keys(), ["run/unseen"]);
    first.dataset(&["refresh", "/data"]).expect_ok("refresh");
    assert_eq!(fs::read(first.path("unseen")).unwrap(), b"same");
}

/// Checks protocol DS26.
#[test]
fn a_file_that_comes_back_while_its_object_is_removed_is_uploaded_again() {
    let world = World::new(&SMALL);
    world.add(&["--upload"]);
    let (inside, outside) = (world.path("a"), world.cluster.mount().join("a"));
    fs::write(&inside, "1").unwrap();
    world.dataset(&["wait", "/data"]).expect_ok("wait");
    let (seen, deletes) = std::sync::mpsc::channel();
    world.counts.disturb(move |request| {
        let is_held = *request.method == http::Method::DELETE
            && request.key == Some("a")
            && seen.send(()).is_ok();
        Trouble {
            delay: Duration::from_secs(600 * u64::from(is_held)),
            ..Trouble::default()
        }
    });
    fs::rename(&inside, &outside).unwrap();
    deletes.recv_timeout(Duration::from_secs(60)).unwrap();
    // The bucket removes the object, and the mover never learns of it.
    world.kill_mover(300);
    world.bucket.remove("a");
    fs::rename(&outside, &inside).unwrap();
    world.start_mover(300);
    for verb in ["refresh", "wait"] {
        world.dataset(&[verb, "/data"]).expect_ok(verb);
    }
    assert_eq!(world.text("a").as_deref(), Some("1"));
}

/// Checks protocol DS26.
#[test]
fn a_file_that_comes_back_before_the_removal_is_noted_keeps_its_object() {
    let world = World::new(&SMALL);
    world.add(&["--upload"]);
    let (inside, outside) = (world.path("a"), world.cluster.mount().join("a"));
    fs::write(&inside, "1").unwrap();
    world.dataset(&["wait", "/data"]).expect_ok("wait");
    let (probed, probes) = std::sync::mpsc::channel();
    let (changed, changes) = std::sync::mpsc::channel();
    world.counts.disturb(move |request| {
        if request.key == Some("a") && !request.method.is_safe() {
            let _is_awaited = changed.send(request.method.clone()).is_ok();
        }
        // The mover probes the bucket after it has found the name missing, and before its note.
        let is_probe = request.key.is_some_and(|it| it.contains(".penstock-probe"));
        let is_held = is_probe && probed.send(()).is_ok();
        Trouble {
            delay: Duration::from_secs(2 * u64::from(is_held)),
            ..Trouble::default()
        }
    });
    fs::rename(&inside, &outside).unwrap();
    probes.recv_timeout(Duration::from_secs(60)).unwrap();
    fs::rename(&outside, &inside).unwrap();
    drop(probes);
    let first = changes.recv_timeout(Duration::from_secs(60)).unwrap();
    assert_eq!(first, http::Method::PUT);
    world.dataset(&["wait", "/data"]).expect_ok("wait");
    assert_eq!(world.text("a").as_deref(), Some("1"));
}

/// Checks protocol DS26.
#[test]
fn a_bucket_that_ignores_the_condition_of_a_delete_loses_objects_only_with_consent() {
    let world = World::new(&SMALL);
    world.bucket.put("a", "1", 1);
    world.add(&["--upload"]);
    let bucket = Arc::downgrade(&world.bucket);
    world.counts.disturb(move |seen| {
        if let (&http::Method::DELETE, Some(key), Some(bucket)) =
            (seen.method, seen.key, bucket.upgrade())
        {
            bucket.remove(key);
        }
        Trouble::default()
    });
    fs::remove_file(world.path("a")).unwrap();
    world.until_status("unchecked_deletes = true");
    assert_eq!(world.bucket.keys(), ["a"]);
    // As if the PUT of the probe came again after its DELETE.
    world.kill_mover(300);
    let (seen, deletes) = std::sync::mpsc::channel();
    world.counts.disturb(move |request| {
        let is_delete = *request.method == http::Method::DELETE
            && seen.send(request.key.map(str::to_owned)).is_ok();
        Trouble {
            status: is_delete.then_some(http::StatusCode::NO_CONTENT),
            ..Trouble::default()
        }
    });
    world.start_mover(300);
    let probe = deletes
        .recv_timeout(Duration::from_secs(60))
        .unwrap()
        .unwrap();
    assert_eq!(
        deletes
            .recv_timeout(Duration::from_secs(60))
            .unwrap()
            .as_ref(),
        Some(&probe)
    );
    // Two further looks ask no more, although the object of the probe was there.
    assert!(deletes.recv_timeout(Duration::from_secs(5)).is_err());
    world.kill_mover(300);
    world.delay(0);
    world.bucket.remove(&probe);
    let endpoint = world.endpoint();
    world.start_mover_with(
        300,
        &format!("{{ endpoint = \"{endpoint}\", anonymous = true, unchecked_deletes = true }}"),
    );
    world.dataset(&["wait", "/data"]).expect_ok("wait");
    assert_eq!(world.bucket.keys(), [""; 0]);
}

/// Checks protocol DS27.
#[test]
fn an_empty_bucket_does_not_take_the_files_of_programs_with_it() {
    let world = World::new(&SMALL);
    world.add(&["--upload"]);
    fs::write(world.path("a"), "1").unwrap();
    world.dataset(&["wait", "/data"]).expect_ok("wait");
    world.bucket.remove("a");
    world
        .dataset(&["refresh", "/data"])
        .expect_error(1, &["1 of 1 objects have vanished"]);
    assert_eq!(fs::read(world.path("a")).unwrap(), b"1");
    world
        .dataset(&["refresh", "/data", "--force"])
        .expect_ok("refresh");
    assert!(!world.path("a").exists());
}

/// Checks protocol DS25.
#[test]
fn the_key_of_a_team_loads_refreshes_and_waits_only_in_its_tree() {
    let world = World::new(&SMALL);
    world.bucket.put("lake/a", "1", 1);
    world
        .cluster
        .command(&["admin", "tree", "create", "/team"])
        .expect_ok("tree create");
    world
        .dataset(&["add", "s3://lake/lake", "/team/lake"])
        .expect_ok("add");
    world
        .dataset(&["add", "s3://lake/lake", "/team/secret", "--mode", "0600"])
        .expect_ok("add");
    world
        .dataset(&["add", "s3://lake/lake", "/outside"])
        .expect_ok("add");
    world
        .dataset(&["add", "s3://lake/run", "/team/run", "--upload"])
        .expect_ok("add");
    let key = world.cluster.dir().join("team.toml").display().to_string();
    world
        .cluster
        .command(&["admin", "access", "create", "team", &key, "--tree", "/team"])
        .expect_ok("create");
    let team = |verb, path| run::penstock(["admin", "dataset", verb, path, "--cluster", &key]);
    team("load", "/lake").expect_ok("load");
    assert_eq!(world.counts.now()[0], 1);
    team("load", "/outside").expect_error(1, &["there is no `outside`"]);
    team("load", "/secret").expect_error(1, &["cannot load"]);
    team("refresh", "/lake").expect_error(1, &["only an admin"]);
    team("refresh", "/run").expect_ok("refresh");
    fs::write(world.cluster.mount().join("team/run/a"), "2").unwrap();
    team("wait", "/run/a").expect_ok("wait");
    assert_eq!(world.text("run/a").as_deref(), Some("2"));
}
