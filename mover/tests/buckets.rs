//! Keys of buckets, very long objects, and a server that others have written (moto).

use std::{
    fs::{self, File},
    io::{Read as _, Write as _},
    os::unix::fs::FileExt as _,
    process::{Child, Command, Stdio},
    time::Duration,
};

use common::testing::{by_effort, skip};
use tests::{run, wait};

use crate::support::{World, content};

#[test]
fn a_very_long_object_is_read_in_parts() {
    const LENGTH: u64 = 5 << 30;
    let world = World::new(&["--storage", "1", "--replicas", "1"]);
    let sparse = world.cluster.local("long");
    fs::create_dir_all(sparse.parent().unwrap()).unwrap();
    let file = File::create(&sparse).unwrap();
    file.set_len(LENGTH).unwrap();
    file.write_all_at(b"end", LENGTH - 3).unwrap();
    world.bucket.put_file("long", &sparse).unwrap();
    world.add(&[]);
    let read = File::open(world.path("long")).unwrap();
    assert_eq!(read.metadata().unwrap().len(), LENGTH);
    let mut end = [0; 5];
    read.read_exact_at(&mut end, LENGTH - 5).unwrap();
    assert_eq!(&end, b"\0\0end");
    let [gets, _, _, bytes] = world.counts.now();
    assert!(gets <= 2 && bytes <= 8 << 20, "{gets} {bytes}");
}

#[test]
fn many_keys_are_listed_with_one_request_for_each_thousand() {
    let keys = by_effort(5000, 5000, 1_000_000);
    let world = World::new(&["--storage", "1", "--replicas", "1"]);
    for key in 0..keys {
        let name = format!("{:03}/{key:07}.jpg", key % 97);
        world.bucket.put(&name, "x", 1);
    }
    let begin = wait::now();
    world.add(&[]);
    let listed = wait::now().duration_since(begin);
    assert_eq!(world.counts.now()[1], (keys as u64).div_ceil(1000));
    let begin = wait::now();
    world.dataset(&["refresh", "/data"]).expect_ok("refresh");
    let refreshed = wait::now().duration_since(begin);
    run::note(&format!(
        "{keys} keys: added after {:.1} s, refreshed after {:.1} s",
        listed.as_secs_f64(),
        refreshed.as_secs_f64()
    ));
    let names = fs::read_dir(world.path("000")).unwrap().count();
    assert_eq!(names, (keys as usize).div_ceil(97));
}

/// A process that ends with the test.
struct Server(Child);

impl Server {
    /// Lets the script run a line of Python.
    fn run(&mut self, line: &str) {
        writeln!(self.0.stdin.as_mut().unwrap(), "{line}").unwrap();
        self.0
            .stdout
            .as_mut()
            .unwrap()
            .read_exact(&mut [0])
            .expect(line);
    }

    fn put(&mut self, key: &str, text: &str) {
        self.run(&format!(
            "s3.put_object(Bucket='lake', Key='{key}', Body=b'{text}')"
        ));
    }

    fn expect(&mut self, key: &str, text: &str) {
        self.run(&format!(
            "assert s3.get_object(Bucket='lake', Key='{key}')['Body'].read() == b'{text}'"
        ));
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        // It may have failed by itself.
        let _killed = self.0.kill().is_ok() && self.0.wait().is_ok();
    }
}

/// moto is a substitute for Amazon S3 that checks preconditions, and not a part of this project.
/// `PENSTOCK_S3=URL` uses another server, in which the bucket `lake` does not exist yet.
#[test]
fn a_foreign_server_is_used_with_keys_from_a_file() {
    let Some(python) = std::env::var_os("PENSTOCK_MOTO") else {
        return skip("PENSTOCK_MOTO must name a Python with moto; see tests/tools/moto");
    };
    let world = World::without_mover(&["--storage", "1", "--replicas", "1"]);
    let directory = world.cluster.dir().to_owned();
    let log = File::create(directory.join("logs/moto.log")).unwrap();
    let tool = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/foreign_bucket.py");
    let url = directory.join("url");
    let server = Command::new(&python)
        .arg(tool)
        .arg(&url)
        .args(std::env::var_os("PENSTOCK_S3"))
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(log)
        .spawn();
    let mut server = Server(server.unwrap());
    let url = wait::until("moto to listen", Duration::from_secs(100), || {
        let url = fs::read_to_string(&url).map_err(|error| error.to_string())?;
        if url.ends_with('\n') {
            Ok(url.trim().to_owned())
        } else {
            Err(url)
        }
    });
    let keys = directory.join("keys");
    let text = "[lake]\naws_access_key_id = penstock\naws_secret_access_key = penstock\n";
    fs::write(&keys, text).unwrap();
    let settings = format!(
        "{{ endpoint = \"{url}\", keys = \"{}\", profile = \"lake\" }}",
        keys.display()
    );
    world.start_mover_with(300, &settings);
    world.add(&[]);
    read_and_upload(&world);
    follow_changes(&world, &mut server);
}

fn read_and_upload(world: &World) {
    // The script has written these objects: two parts of 5 MiB and 1 MiB, an odd key, an empty one,
    // and 1100 small ones.
    let long = fs::read(world.path("multipart")).unwrap();
    assert!(long.len() == 6 << 20 && long.ends_with(b"end"));
    assert_eq!(fs::read(world.path("a b+c%/\u{fc}&<.txt")).unwrap(), b"odd");
    assert_eq!(fs::read(world.path("empty")).unwrap(), b"");
    assert_eq!(fs::read_dir(world.path("many")).unwrap().count(), 1100);
    assert_eq!(fs::read(world.path("many/0007")).unwrap(), content(0, 0));

    let directory = world.cluster.mount().join("out");
    fs::create_dir(&directory).unwrap();
    world
        .dataset(&["upload", "/out", "s3://lake/out"])
        .expect_ok("upload");
    let files = [("a b+c%/\u{fc}&<", 5), ("empty", 0), ("long", 35 << 20)];
    fs::create_dir(directory.join("a b+c%")).unwrap();
    for version in 0..2 {
        for (seed, (name, length)) in (version..).zip(files) {
            fs::write(directory.join(name), content(seed, length)).unwrap();
        }
        world.dataset(&["wait", "/out"]).expect_ok("wait");
    }
    world
        .dataset(&["add", "s3://lake/out", "/back"])
        .expect_ok("add");
    for (seed, (name, length)) in (1..).zip(files) {
        let back = fs::read(world.cluster.mount().join("back").join(name)).unwrap();
        assert!(back == content(seed, length), "{name}");
    }
}

/// Another program writes to the prefix of a data set that is uploaded too.
fn follow_changes(world: &World, server: &mut Server) {
    let path = |name: &str| world.cluster.mount().join("both").join(name);
    for key in ["both/latest", "both/replaced", "both/long"] {
        server.put(key, "1");
    }
    world
        .dataset(&[
            "add",
            "s3://lake/both",
            "/both",
            "--upload",
            "--prefetch",
            "1",
        ])
        .expect_ok("add");
    server.put("both/new/a", "2");
    server.put("both/replaced", "22");
    assert_eq!(fs::read(path("new/a")).unwrap(), b"2");
    fs::read(path("replaced")).unwrap_err();
    assert_eq!(fs::read(path("replaced")).unwrap(), b"22");
    fs::write(path("latest"), "ours").unwrap();
    world.dataset(&["wait", "/both"]).expect_ok("wait");
    server.expect("both/latest", "ours");
    for (name, length) in [("latest", 5), ("long", 20 << 20)] {
        fs::remove_file(path(name)).unwrap();
        // It is not uploaded while it is open.
        let mut ours = File::create(path(name)).unwrap();
        ours.write_all(&content(1, length)).unwrap();
        server.put(&format!("both/{name}"), "theirs");
        drop(ours);
        world
            .dataset(&["wait", &format!("/both/{name}")])
            .expect_error(1, &["another object"]);
        server.expect(&format!("both/{name}"), "theirs");
        fs::remove_file(path(name)).unwrap();
    }
    // With versions, a file keeps its content until the next refresh.
    server.run(
        "s3.put_bucket_versioning(Bucket='lake', VersioningConfiguration={'Status': 'Enabled'})",
    );
    server.put("both/versioned", "old");
    world.dataset(&["refresh", "/both"]).expect_ok("refresh");
    server.put("both/versioned", "newer");
    assert_eq!(fs::read(path("versioned")).unwrap(), b"old");
    world
        .dataset(&["refresh", "/both/versioned"])
        .expect_ok("refresh");
    assert_eq!(fs::read(path("versioned")).unwrap(), b"newer");
}
