//! Operators choose on which chains new files are stored, and remove whole trees.

use std::{
    fs,
    os::unix::fs::{FileExt as _, OpenOptionsExt as _},
    time::Duration,
};

use rustix::fs::OFlags;
use serde_json::{Value, json};
use tests::{cluster::Cluster, wait};

fn admin(cluster: &Cluster, arguments: &[&str]) -> Value {
    let line = [&["admin", "file", "--json"], arguments].concat();
    let ended = cluster.command(&line).expect_ok("admin file");
    serde_json::from_str(&ended.stdout).expect("its JSON is as documented")
}

/// Reads a block without any cache.
fn read_directly(file: &fs::File, expected: u8) {
    const BLOCK: usize = 4096;
    let mut room = vec![0; 2 * BLOCK];
    let aligned = room.as_ptr().align_offset(BLOCK);
    let block = &mut room[aligned..aligned + BLOCK];
    file.read_at(block, 0).expect("an open file can be read");
    assert!(block.iter().all(|byte| *byte == expected), "wrong bytes");
}

#[test]
fn a_directory_gives_its_layout_to_new_files_and_goes_in_one_step() {
    let cluster = Cluster::up(&["--storage", "1", "--replicas", "1", "--chains", "4"]);
    let data = cluster.mount().join("data");
    fs::create_dir(&data).expect("a directory can be made");
    fs::write(data.join("old"), "x").expect("a file can be written");
    let old = admin(&cluster, &["show", "/data/old"]);
    let set = [
        "set-layout",
        "/data",
        "--chunk-size",
        "64KiB",
        "--stripe",
        "2",
    ];
    let directory = admin(&cluster, &set);
    let expected = json!({"table": 1, "chunk_size": 65536, "stripe_size": 2});
    assert_eq!(directory["layout"], expected);
    assert_eq!(
        admin(&cluster, &["show", "/data/old"])["layout"],
        old["layout"]
    );
    let below = data.join("below");
    fs::create_dir(&below).expect("a directory can be made");
    let content = vec![7; 300_000];
    fs::write(below.join("new"), &content).expect("a file can be written");
    assert_eq!(
        fs::read(below.join("new")).expect("it can be read"),
        content
    );
    let new = admin(&cluster, &["show", "/data/below/new"]);
    assert_eq!(new["length"], 300_000);
    assert_eq!(new["layout"]["chunk_size"], 65536);
    assert_eq!(new["layout"]["chains"].as_array().map(Vec::len), Some(2));
    let reset = admin(&cluster, &["set-layout", "/data", "--off"]);
    assert_eq!(reset["layout"], Value::Null);

    let wrong = cluster.command(&["admin", "file", "show", "/nowhere/data"]);
    assert!(wrong.stderr.contains("in a mount"), "{}", wrong.stderr);
    let reader = fs::OpenOptions::new()
        .read(true)
        .custom_flags(i32::try_from(OFlags::DIRECT.bits()).expect("a flag of open(2)"))
        .open(below.join("new"))
        .expect("the file can be opened");
    admin(&cluster, &["remove-tree", "/data"]);
    let limit = Duration::from_secs(30);
    wait::until("the tree to go", limit, || {
        if data.exists() {
            Err("it is still there".to_owned())
        } else {
            Ok(())
        }
    });
    // The file is kept while it is open. Its content would go within a second or two otherwise.
    for _ in 0..5 {
        read_directly(&reader, 7);
        wait::pause(Duration::from_secs(1));
    }
    drop(reader);
    wait::until("the chunks to go", limit, || {
        let held = admin(&cluster, &["orphans"]);
        (held["files"] == 0)
            .then_some(())
            .ok_or_else(|| held.to_string())
    });
}
