//! Only finished files and the logs that the settings name appear in a bucket (protocol DS28,
//! DS30). The movers of these tests take `*.log` for logs, and upload them each second.

use std::{
    fs::{self, File},
    io::Write as _,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use tests::{process::Killed, run, wait};

use crate::support::World;

const LIMIT: Duration = Duration::from_secs(30);

/// A cluster whose directory /out is uploaded, and that directory in the mount.
fn uploading() -> (World, PathBuf) {
    let world = World::new(&["--storage", "1", "--replicas", "1"]);
    let bound = world.dataset(&["upload", "/out", "s3://lake/out"]);
    bound.expect_ok("upload");
    let directory = world.cluster.mount().join("out");
    (world, directory)
}

/// Lets a program write one line to a file, and kills it while it has the file open.
fn write_and_die(path: &Path) {
    let script = r#"exec > "$0"; echo half; exec sleep 600"#;
    let writer = Command::new("sh").args(["-c", script]).arg(path).spawn();
    let _killed = Killed(writer.unwrap());
    wait::until("the line", LIMIT, || match fs::read_to_string(path) {
        Ok(text) if text == "half\n" => Ok(()),
        other => Err(format!("{other:?}")),
    });
}

fn until_uploaded(world: &World, key: &str, expected: &str) {
    wait::until(key, LIMIT, || match world.text(key) {
        Some(text) if text == expected => Ok(()),
        other => Err(format!("{other:?}")),
    });
}

/// A program writes a model for longer than the interval of logs, fails, and removes it.
#[test]
fn a_growing_file_is_uploaded_only_if_it_is_a_listed_log() {
    let (world, directory) = uploading();
    let mut model = File::create(directory.join("model.bin")).unwrap();
    let mut log = File::create(directory.join("train.log")).unwrap();
    for lines in 1..=2 {
        for file in [&mut model, &mut log] {
            file.write_all(b"line\n").unwrap();
            file.sync_all().unwrap();
        }
        until_uploaded(&world, "out/train.log", &"line\n".repeat(lines));
    }
    model.write_all(b"error\n").unwrap();
    drop(model);
    fs::remove_file(directory.join("model.bin")).unwrap();
    drop(log);
    world.dataset(&["wait", "/out"]).expect_ok("wait");
    assert_eq!(world.bucket.keys(), ["out/train.log"]);
}

/// Each function leaves a file with its name. The first ones lose their writer.
const INHERITED: &str = r"
import os, signal, subprocess, sys, threading, time
os.chdir(sys.argv[1])
def die():
    os.kill(os.getpid(), signal.SIGKILL)
def worker_closes_later(file):
    writer = threading.Thread(target=os.write, args=(file, b'half'))
    writer.start()
    writer.join()
    if os.fork() == 0:
        time.sleep(0.3)
        os._exit(0)
    die()
def parent_closes_later(file):
    subprocess.run(['sh', '-c', 'echo half; kill -KILL $$'], stdout=file)
def idle_child_is_killed(file):
    child = subprocess.Popen(['sleep', '600'], pass_fds=[file])
    os.write(file, b'whole')
    os.close(file)
    child.kill()
    child.wait()
for case in worker_closes_later, parent_closes_later, idle_child_is_killed:
    if os.fork() == 0:
        case(os.open(case.__name__, os.O_WRONLY | os.O_CREAT))
        os._exit(0)
    os.wait()
";

#[test]
fn only_the_death_of_a_process_that_has_opened_or_written_a_file_counts() {
    let (world, directory) = uploading();
    let path = directory.display().to_string();
    run::ok("python3", ["-c", INHERITED, &path]);
    until_uploaded(&world, "out/idle_child_is_killed", "whole");
    let clone = format!("{path}/clone");
    run::penstock(["clone", &format!("{path}/parent_closes_later"), &clone]).expect_ok("clone");
    world.until_status("clone: it is unfinished");
    let listed = world.dataset(&["list", "--uploads"]).expect_ok("list");
    for name in ["worker_closes_later", "parent_closes_later"] {
        assert!(listed.stdout.contains(name), "{}", listed.stdout);
    }
    assert_eq!(world.bucket.keys(), ["out/idle_child_is_killed"]);
}

#[test]
fn a_job_with_many_ranks_is_killed_and_its_next_checkpoint_arrives() {
    let (world, directory) = uploading();
    fs::create_dir(directory.join("step-1")).unwrap();
    for rank in 10..32 {
        write_and_die(&directory.join(format!("step-1/{rank}")));
    }
    world
        .dataset(&["wait", "/out/step-1/31"])
        .expect_error(1, &["step-1/31", "unfinished"]);
    fs::create_dir(directory.join("step-2")).unwrap();
    fs::write(directory.join("step-2/all"), "whole").unwrap();
    fs::write(directory.join("latest"), "step-2").unwrap();
    until_uploaded(&world, "out/latest", "step-2");
    assert_eq!(world.bucket.keys(), ["out/latest", "out/step-2/all"]);
}

#[test]
fn the_file_of_a_killed_writer_is_named_and_waits_for_a_touch() {
    let (world, directory) = uploading();
    fs::create_dir(directory.join("step-1")).unwrap();
    for name in ["model.bin", "train.log", "again", "step-1/shard"] {
        write_and_die(&directory.join(name));
    }
    fs::write(directory.join("step-1/.metadata"), "shard").unwrap();
    fs::write(directory.join("again"), "whole\n").unwrap();
    // The newest file of a directory waits for the older ones below it, so this one lies apart.
    fs::create_dir(directory.join("other")).unwrap();
    let script = r#"exec > "$0"; echo failed; exit 3"#;
    let mut failing = Command::new("sh");
    failing
        .args(["-c", script])
        .arg(directory.join("other/exit"));
    assert_eq!(failing.status().unwrap().code(), Some(3));
    until_uploaded(&world, "out/other/exit", "failed\n");
    until_uploaded(&world, "out/train.log", "half\n");
    world.until_status("model.bin: it is unfinished");
    world
        .dataset(&["wait", "/out/step-1"])
        .expect_error(1, &["step-1/shard", "unfinished"]);
    for key in ["out/model.bin", "out/step-1/shard", "out/step-1/.metadata"] {
        assert_eq!(world.text(key), None, "{key}");
    }
    // Outside of a checkpoint, an unfinished file holds up no other one.
    fs::remove_dir_all(directory.join("step-1")).unwrap();
    until_uploaded(&world, "out/again", "whole\n");
    let mut reopening = fs::OpenOptions::new();
    drop(
        reopening
            .write(true)
            .open(directory.join("model.bin"))
            .unwrap(),
    );
    world
        .dataset(&["wait", "/out"])
        .expect_error(1, &["model.bin", "unfinished"]);
    assert_eq!(world.text("out/model.bin"), None);
    run::ok("touch", [directory.join("model.bin")]);
    world.dataset(&["wait", "/out"]).expect_ok("wait");
    assert_eq!(world.text("out/model.bin").as_deref(), Some("half\n"));
}

#[test]
fn a_copy_that_was_made_while_the_file_was_written_is_unfinished() {
    let (world, directory) = uploading();
    let work = directory.with_file_name("work");
    fs::create_dir(&work).unwrap();
    let mut file = File::create(work.join("model.bin")).unwrap();
    file.write_all(b"half").unwrap();
    file.sync_all().unwrap();
    let clone = |from: &Path, name: &str| {
        let to = directory.join(name);
        run::penstock(["clone", from.to_str().unwrap(), to.to_str().unwrap()]).expect_ok("clone");
    };
    clone(&work.join("model.bin"), "file");
    clone(&work, "tree");
    drop(file);
    run::ok("sync", [&work]);
    for name in ["file", "tree/model.bin"] {
        world
            .dataset(&["wait", &format!("/out/{name}")])
            .expect_error(1, &["unfinished"]);
    }
    clone(&work.join("model.bin"), "later");
    until_uploaded(&world, "out/later", "half");
    let _emptied = File::create(work.join("model.bin")).unwrap();
    clone(&work.join("model.bin"), "empty");
    world
        .dataset(&["wait", "/out/empty"])
        .expect_error(1, &["unfinished"]);
    assert_eq!(world.bucket.keys(), ["out/later"]);
}

#[test]
fn a_file_that_has_not_fitted_into_its_quota_is_unfinished() {
    let (world, directory) = uploading();
    let path = directory.display().to_string();
    let quota = ["fileset", "set", &path, "--max-bytes", "2MiB"];
    world.cluster.command(&quota).expect_ok("quota");
    let refused = fs::write(directory.join("model.bin"), vec![1; 5 << 20]).unwrap_err();
    assert_eq!(refused.kind(), std::io::ErrorKind::QuotaExceeded);
    world.until_status("model.bin: it is unfinished");
    assert_eq!(world.bucket.keys(), [""; 0]);
}
