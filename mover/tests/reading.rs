//! Reading costs one request for each chunk and the whole cluster (protocol DS5 to DS8).

use std::{
    fs,
    io::{ErrorKind, Read as _},
    os::unix::fs::FileExt as _,
    thread,
    time::Duration,
};

use common::testing::by_effort;
use tests::{run, second_mount::SecondMount, wait};

use crate::support::{World, content};

#[test]
fn two_epochs_of_eight_mounts_cost_one_request_for_each_chunk() {
    const SMALL: usize = 100_000;
    let (small, large) = (
        by_effort(50, 200, 1000),
        by_effort::<usize>(10, 10, 100) << 20,
    );
    let world = World::new(&["--storage", "2", "--replicas", "1"]);
    for object in 0..small {
        let key = format!("small/{object:04}.bin");
        world.bucket.put(&key, content(object as u64, SMALL), 1);
    }
    for object in 0..4_u64 {
        let bytes = content(object + 1_000_000, large + 5);
        world.bucket.put(&format!("large/{object}.bin"), bytes, 1);
    }
    world.add(&["--chunk-size", "4MiB"]);
    let others = (1..8).map(|other| SecondMount::named(&world.cluster, &format!("mount-{other}")));
    let others: Vec<SecondMount> = others.collect();
    let mut mounts = vec![world.path("")];
    mounts.extend(others.iter().map(|other| other.path().join("data")));
    let lists = (small + 4) / 1000 + 1;
    assert_eq!(world.counts.now(), [0, lists as u64, 0, 0]);
    let epoch = |which: u64| {
        thread::scope(|scope| {
            for (mount, reader) in mounts.iter().zip(1_u64..) {
                scope.spawn(move || {
                    let mut order: Vec<usize> = (0..small).collect();
                    order.sort_by_key(|object| {
                        (*object as u64 ^ reader ^ which << 7).wrapping_mul(0x9e37_79b9)
                    });
                    for object in order {
                        let read = fs::read(mount.join(format!("small/{object:04}.bin"))).unwrap();
                        assert!(read == content(object as u64, SMALL), "small {object}");
                    }
                    for object in 0..4_u64 {
                        let read = fs::read(mount.join(format!("large/{object}.bin"))).unwrap();
                        assert!(
                            read == content(object + 1_000_000, large + 5),
                            "large {object}"
                        );
                    }
                });
            }
        });
    };
    let begin = wait::now();
    epoch(1);
    let first = wait::now().duration_since(begin);
    let chunks = small + 4 * (large + 5).div_ceil(4 << 20);
    let bytes = small * SMALL + 4 * (large + 5);
    let expected = [chunks as u64, lists as u64, 0, bytes as u64];
    assert_eq!(world.counts.now(), expected);
    epoch(2);
    assert_eq!(world.counts.now(), expected);
    run::note(&format!(
        "{chunks} chunks, {} MB: first epoch {:.1} s, second {:.1} s",
        bytes / 1_000_000,
        first.as_secs_f64(),
        (wait::now().duration_since(begin) - first).as_secs_f64()
    ));
    wait::until("the uses to be reported", Duration::from_secs(40), || {
        let shown = world.show();
        let known = shown["gets"] == chunks
            && shown["fetched_bytes"] == bytes
            && shown["read_bytes"].as_u64() > Some(0);
        if known {
            Ok(())
        } else {
            Err(shown.to_string())
        }
    });
}

#[test]
fn many_readers_of_one_cold_chunk_cost_one_request() {
    let world = World::new(&["--storage", "1", "--replicas", "1"]);
    let bytes = content(1, 3 << 20);
    world.bucket.put("a", bytes.clone(), 1);
    world.add(&[]);
    world.counts.disturb(|_| mover::local_bucket::Trouble {
        delay: Duration::from_millis(100),
        ..Default::default()
    });
    let second = SecondMount::new(&world.cluster);
    thread::scope(|scope| {
        for reader in 0..1000_u64 {
            let path = match reader % 2 {
                0 => world.path("a"),
                _ => second.path().join("data/a"),
            };
            let bytes = &bytes;
            scope.spawn(move || {
                let file = fs::File::open(path).unwrap();
                let (offset, mut part) = (reader * 3000, [0; 5000]);
                file.read_exact_at(&mut part, offset).unwrap();
                let offset = usize::try_from(offset).unwrap();
                assert!(part == bytes[offset..offset + 5000]);
            });
        }
    });
    assert_eq!(world.counts.now()[0], 1);
}

#[test]
fn files_are_immutable_for_root_and_have_no_holes() {
    let world = World::new(&["--storage", "1", "--replicas", "1"]);
    world.bucket.put("d/a.txt", content(1, 9 << 20), 1);
    world.bucket.put("d/empty", Vec::new(), 1);
    world.add(&["--owner", "7:8", "--mode", "0444"]);
    let path = world.path("d/a.txt");
    assert_eq!(fs::read(world.path("d/empty")).unwrap(), b"");
    let refused = |result: std::io::Result<()>| {
        let kind = result.map_err(|error| error.kind());
        assert_eq!(kind, Err(ErrorKind::ReadOnlyFilesystem));
    };
    refused(fs::OpenOptions::new().write(true).open(&path).map(drop));
    refused(fs::write(&path, "x"));
    refused(fs::remove_file(&path));
    refused(fs::rename(&path, world.path("b")));
    refused(fs::hard_link(&path, world.path("b")));
    refused(fs::set_permissions(
        &path,
        std::os::unix::fs::PermissionsExt::from_mode(0o777),
    ));
    refused(fs::remove_dir_all(world.path("")));
    // Programs can put their own files beside them.
    fs::write(world.path("d/labels.cache"), "own").unwrap();
    if run::installed("python3") {
        let script = "import os,sys; fd=os.open(sys.argv[1],0); s=os.fstat(fd); \
                      print(s.st_uid, s.st_gid, oct(s.st_mode), s.st_blocks*512 >= s.st_size, \
                      os.lseek(fd,0,os.SEEK_DATA), os.lseek(fd,0,os.SEEK_HOLE)==s.st_size, \
                      os.getxattr(sys.argv[1],'user.penstock.source').decode())";
        let shown = run::ok("python3", ["-c", script, path.to_str().unwrap()]);
        let expected = "7 8 0o100444 True 0 True s3://lake/d/a.txt \"1\"";
        assert_eq!(shown.stdout.trim(), expected);
    }
    assert_eq!(world.counts.now()[0], 0);
    let mut start = [0; 10];
    fs::File::open(&path)
        .unwrap()
        .read_exact(&mut start)
        .unwrap();
    assert_eq!(start, content(1, 10)[..]);
}

/// Checks protocol AU14 and AU21.
#[test]
fn a_data_set_in_a_tree_is_read_with_the_key_of_its_team() {
    let world = World::new(&["--storage", "1", "--replicas", "1"]);
    world.bucket.put("train/0.bin", content(1, 100_000), 1);
    let tree = world.cluster.command(&["admin", "tree", "create", "/team"]);
    tree.expect_ok("tree create");
    let added = world.dataset(&["add", "s3://lake", "/team/data"]);
    added.expect_ok("dataset add");
    let grant = ["--tree", "/team", "--read-only"];
    let mount = SecondMount::invited(&world.cluster, "gpu-7", &grant, &[]);
    let read = fs::read(mount.path().join("data/train/0.bin")).unwrap();
    assert!(read == content(1, 100_000));
}
