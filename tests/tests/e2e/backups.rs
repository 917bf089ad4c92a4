//! The namespace can be restored from a backup when the metadata server has lost all data.

use std::{
    fs,
    path::{Path, PathBuf},
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use tests::{
    cluster::Cluster,
    run::{self, Ended},
    tree::{self, TreeShape},
    wait,
};

/// Creates and replaces files until `stop` is set. It also ends after a time limit, because the
/// test may have failed.
fn work(dir: &Path, stop: &AtomicBool) -> u64 {
    fs::create_dir(dir).expect("a directory can be made");
    let (mut made, end) = (0, wait::now() + Duration::from_secs(60));
    while !stop.load(Ordering::Relaxed) && wait::now() < end {
        let path = dir.join(format!("{}", made % 50));
        fs::write(&path, vec![1; 3000]).expect("a file can be written");
        fs::rename(&path, dir.join(format!("renamed-{}", made % 20)))
            .expect("a file can be renamed");
        made += 1;
    }
    made
}

pub(super) fn admin(cluster: &Cluster, verb: &str, dir: &Path, rest: &[&str]) -> Ended {
    let dir = dir.display().to_string();
    let args = [&["admin", "backup", verb, &dir], rest].concat();
    cluster.command(&args)
}

/// The path of a file below the root of the file system.
fn name_of(path: &Path) -> String {
    let name = path.file_name().expect("a file has a name");
    format!("/{}", name.display())
}

/// The numbers of files that have chunks but no inode, and of those that a session still keeps.
fn orphans(cluster: &Cluster) -> [u64; 2] {
    let held = cluster.command(&["admin", "file", "orphans", "--json"]);
    let held = held.expect_ok("admin file orphans").stdout;
    let held: serde_json::Value = serde_json::from_str(&held).expect("its JSON is as documented");
    ["unknown", "unlinked"].map(|it| held[it].as_u64().expect("it counts them"))
}

/// Deletes the directory of the metadata server, and restores it from a backup.
pub(super) fn lose_and_restore(cluster: &Cluster, backup: &Path) -> Ended {
    cluster
        .dev(&["kill", "mount", "--signal", "TERM"])
        .expect_ok("dev kill mount");
    wait::until("the mount to end", Duration::from_secs(20), || {
        let state = cluster.service("mount").state;
        if state == "dead" { Ok(()) } else { Err(state) }
    });
    cluster.kill("meta-1");
    let dir = cluster.dir().join("meta-1");
    fs::remove_dir_all(dir.join("data")).expect("the directory can be removed");
    let to = dir.display().to_string();
    let restored = admin(cluster, "restore", backup, &["--to", &to]).expect_ok("restore");
    admin(cluster, "continue", &dir, &[]).expect_ok("continue");
    cluster.start("meta-1");
    cluster.start("mount");
    restored
}

/// Changes files after the backup. Returns the removed ones.
fn change_files(cluster: &Cluster) -> [PathBuf; 2] {
    // These files are removed after the backup, so the restore brings back their names, but not
    // their chunks. New files lose their names, but not their data.
    let removed = ["removed", "accepted"].map(|name| cluster.mount().join(name));
    for path in &removed {
        fs::remove_file(path).expect("a file can be removed");
    }
    fs::write(cluster.mount().join("newer"), "newer").expect("a file can be written");
    fs::write(cluster.mount().join("grown"), "before and after").expect("a file can be written");
    wait::until("the chunks to go", Duration::from_secs(60), || {
        let held = orphans(cluster);
        if held == [0, 0] {
            Ok(())
        } else {
            Err(format!("{held:?} files are being removed"))
        }
    });
    removed
}

/// Checks the changed files after the restore.
fn check_changed(cluster: &Cluster, removed: &[PathBuf; 2]) {
    let grown = fs::read_to_string(cluster.mount().join("grown"));
    assert_eq!(grown.expect("it can be read"), "before and after");
    let hole = fs::read(cluster.mount().join("hole")).expect("a hole is no loss");
    assert_eq!(hole, [0; 10_000]);
    for path in removed {
        let error = fs::read(path).expect_err("its chunks are gone");
        assert_eq!(
            error.raw_os_error(),
            Some(rustix::io::Errno::IO.raw_os_error())
        );
    }
    let lost = cluster
        .command(&["admin", "file", "lost"])
        .expect_ok("lost");
    let lost: Vec<&str> = lost.stdout.lines().collect();
    assert!(
        removed.iter().all(|path| lost.contains(&&*name_of(path))),
        "{lost:?}"
    );
    assert!(
        lost.iter().all(|path| !path.starts_with("/kept/")),
        "{lost:?}"
    );
    let accept = ["admin", "file", "accept-loss", "/accepted"];
    cluster.command(&accept).expect_ok("accept-loss");
    let accepted = fs::read(&removed[1]).expect("the loss was accepted");
    assert_eq!(accepted, [0; 7]);
    fs::write(&removed[0], "anew").expect("a lost file can be written anew");
    let anew = fs::read_to_string(&removed[0]);
    assert_eq!(anew.expect("nothing is missing any more"), "anew");
    assert!(orphans(cluster)[0] > 0, "the data of newer files is kept");
    let listed = cluster.command(&["admin", "file", "orphans", "--list"]);
    let listed = listed.expect_ok("orphans --list").stdout;
    assert!(listed.lines().count() > 1, "{listed}");
}

#[test]
fn a_lost_namespace_comes_back_from_a_backup_made_under_load() {
    let cluster = Cluster::up(&["--storage", "2", "--replicas", "2"]);
    let (kept, copy) = (cluster.mount().join("kept"), cluster.local("kept"));
    let shape = TreeShape {
        files: 200,
        bytes: 4 << 20,
    };
    for root in [&kept, &copy] {
        tree::make(root, 7, shape).expect("a tree can be made");
    }
    for name in ["removed", "accepted", "grown"] {
        let path = cluster.mount().join(name);
        fs::write(&path, "before ").expect("a file can be written");
        // Otherwise the backup may find the file empty, so that it lacks no chunk later.
        let synced = fs::File::open(path).and_then(|file| file.sync_all());
        synced.expect("a file can be synced");
    }
    let hole = fs::File::create(cluster.mount().join("hole")).expect("a file can be made");
    hole.set_len(10_000).expect("a file can have a hole");
    drop(hole);
    let backup = cluster.local("backup");
    let status = cluster.command(&["status"]).expect_ok("status").stdout;
    assert!(status.contains("backup    none"), "{status}");
    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let working = scope.spawn(|| work(&cluster.mount().join("busy"), &stop));
        wait::until("the work to begin", Duration::from_secs(20), || {
            let busy = fs::read_dir(cluster.mount().join("busy"));
            let names = busy.map_or(0, Iterator::count);
            if names >= 10 {
                Ok(())
            } else {
                Err(format!("{names} names"))
            }
        });
        admin(&cluster, "create", &backup, &[]).expect_ok("backup create");
        stop.store(true, Ordering::Relaxed);
        let made = working.join().expect("the work goes on");
        run::note(&format!("{made} files were made meanwhile"));
    });
    admin(&cluster, "verify", &backup, &[]).expect_ok("backup verify");
    let status = cluster.command(&["status"]).expect_ok("status").stdout;
    assert!(status.contains(" s old"), "{status}");
    let again = admin(&cluster, "create", &backup, &[]);
    again.expect_error(1, &["exists"]);
    let removed = change_files(&cluster);
    lose_and_restore(&cluster, &backup);
    let found = super::check::findings(&cluster, "");
    assert!(
        found.contains(&"missing-chunks /removed".to_owned()),
        "{found:?}"
    );
    tree::expect_equal(&copy, &kept);
    check_changed(&cluster, &removed);
    fs::write(kept.join("new"), "new").expect("new files can be made");
    let records = backup.join("namespace.records");
    let mut bytes = fs::read(&records).expect("the backup can be read");
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    fs::write(&records, bytes).expect("the backup can be damaged");
    admin(&cluster, "verify", &backup, &[]).expect_error(1, &["damaged", "namespace.records"]);
}
