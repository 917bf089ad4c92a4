//! Budgets of requests for many small files (protocol UN1 to UN3 and CL14), and what becomes of
//! attributes that a mount defers.

use std::{
    fs::{self, File, FileTimes, Permissions},
    io::Write as _,
    os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _, fchown},
    path::Path,
    sync::atomic::{AtomicU32, Ordering},
    thread,
    time::{Duration, UNIX_EPOCH},
};

use rustix::{io::Errno, process::Signal};
use tests::{cluster::Cluster, metrics, process, run, second_mount::SecondMount, wait};
use types::lease::CUT_OFF;

/// How many requests with these methods the metadata server with this admin address has answered.
fn served(meta: &str, methods: &[&str]) -> f64 {
    let page = metrics::page(meta);
    let count = |line: &str| {
        let (method, count) = line
            .strip_prefix("net_request_seconds_count{method=\"meta.")?
            .split_once("\"} ")?;
        methods
            .contains(&method)
            .then(|| count.parse::<f64>().ok())?
    };
    page.lines().filter_map(count).sum()
}

#[test]
fn without_delegations_tar_waits_for_little_more_than_two_changes_for_each_file() {
    const FILES: u32 = 500;
    let cluster = Cluster::up(&["--storage", "1"]);
    let meta = cluster.service("meta-1").admin_address;
    let (source, archive) = (cluster.local("source"), cluster.local("files.tar"));
    for number in 0..FILES {
        let path = source.join(format!("{}/{number}", number / 100));
        fs::create_dir_all(path.parent().expect("it has one")).expect("a directory can be made");
        fill(
            &File::create_new(path).expect("a file can be made"),
            [0o644, 0o755, 0o444][number as usize % 3],
        );
    }
    let tar = |verb: &str, directory: &Path| {
        run::ok(
            "tar",
            [
                verb.as_ref(),
                archive.as_os_str(),
                "-C".as_ref(),
                directory.as_os_str(),
                ".".as_ref(),
            ],
        )
    };
    tar("cf", &source);
    // `dev up` has written a file too.
    let earlier = served(&meta, &["create"]);
    let waiting = SecondMount::with_options(&cluster, "waiting", "sync_on_close");
    tar("xf", waiting.path());
    let changes = served(
        &meta,
        &[
            "create",
            "mkdir",
            "set_attr",
            "sync",
            "open",
            "close",
            "set_xattr",
        ],
    ) / f64::from(FILES);
    let closes = served(&meta, &["close"]) / f64::from(FILES);
    run::note(&format!(
        "{changes:.2} changes for each file, of which {closes:.2} are closes in the background"
    ));
    assert!(
        (2.0..=2.3).contains(&(changes - closes))
            && closes <= (f64::from(FILES) + earlier) / f64::from(FILES),
        "{changes}, {closes}"
    );
    tar("df", &cluster.mount());
}

#[test]
fn a_walk_lists_many_directories_with_each_request_and_misses_no_change() {
    let cluster = Cluster::up(&["--storage", "1"]);
    let (meta, tree) = (
        cluster.service("meta-1").admin_address,
        cluster.mount().join("tree"),
    );
    for number in 0..1000 {
        let directory = tree.join(format!("{}/{}", number / 100, number / 5));
        fs::create_dir_all(&directory).expect("a directory can be made");
        File::create_new(directory.join(number.to_string())).expect("a file can be made");
    }
    let reader = SecondMount::new(&cluster);
    let walk = || {
        let before = served(&meta, &["read_dir", "read_tree"]);
        let files = count_files(&reader.path().join("tree"));
        (files, served(&meta, &["read_dir", "read_tree"]) - before)
    };
    assert_eq!(count_files(&tree), 1000);
    // The first walk recalls the delegations, and may begin before the mount has leases.
    wait::until(
        "a walk without requests",
        Duration::from_secs(30),
        || match walk() {
            (1000, requests) if requests < 1.0 => Ok(()),
            (files, requests) => {
                assert_eq!(files, 1000);
                Err(format!("{requests} requests"))
            }
        },
    );
    let fresh = SecondMount::named(&cluster, "fresh");
    wait::until("the first lease", Duration::from_secs(30), || {
        let before = served(&meta, &["lookup"]);
        assert!(fresh.path().join("tree").is_dir() && !fresh.path().join("none").exists());
        (served(&meta, &["lookup"]) <= before)
            .then_some(())
            .ok_or(String::new())
    });
    let before = served(&meta, &["read_dir", "read_tree"]);
    assert_eq!(count_files(&fresh.path().join("tree")), 1000);
    let requests = served(&meta, &["read_dir", "read_tree"]) - before;
    assert!(requests < 40.0, "{requests} requests for 211 directories");
    let unnamed = tempfile::tempfile_in(reader.path().join("tree/0/0"));
    let _unnamed = unnamed.expect("a file without a name can be made");
    assert_eq!(walk().0, 1000);
    for round in 0..20 {
        let directory = tree.join(format!("{}/{}", round / 2, round * 10));
        File::create_new(directory.join("new")).expect("a file can be made");
        assert_eq!(walk().0, 1001);
        fs::remove_file(directory.join("new")).expect("the file can be removed");
        assert_eq!(walk().0, 1000);
    }
}

fn count_files(directory: &Path) -> usize {
    let entries = fs::read_dir(directory).expect("the directory can be listed");
    let count = |entry: fs::DirEntry| match entry.file_type() {
        Ok(kind) if kind.is_dir() => count_files(&entry.path()),
        _ => 1,
    };
    entries
        .map(|it| count(it.expect("the entry can be read")))
        .sum()
}

/// Each create appends to the log of the namespace, whose last block is in memory (protocol E11).
#[test]
fn creates_read_nothing_from_the_disks_of_storage_nodes() {
    let cluster = Cluster::up(&["--storage", "2", "--kv", "chains"]);
    let nodes = ["storage-1", "storage-2"].map(|name| cluster.pid(name));
    let read_by = |pid| measure::process::read_bytes(pid).expect("the node runs");
    let read = || nodes.into_iter().map(read_by).sum::<u64>();
    let round = |round| {
        let before = read();
        for number in 0..25 {
            File::create_new(cluster.mount().join(format!("{round}-{number}")))
                .expect("a file can be made");
        }
        read() - before
    };
    let rounds: Vec<u64> = (0..20).map(round).collect();
    run::note(&format!("bytes read for each 25 creates: {rounds:?}"));
    // With each new chunk, the server reads a block to see that its log still exists. The kernel
    // also counts pages of the program, and what the local file system reads for itself.
    let with_reads = rounds.iter().filter(|bytes| **bytes > 0).count();
    assert!(with_reads <= 5, "{rounds:?}");
}

fn fill(mut file: &File, mode: u32) {
    file.write_all(b"content").expect("it can be written");
    let time = UNIX_EPOCH + Duration::from_secs(1000);
    file.set_times(FileTimes::new().set_accessed(time).set_modified(time))
        .expect("times can be set");
    fchown(file, Some(7), Some(8)).expect("the owner can be set");
    file.set_permissions(Permissions::from_mode(mode))
        .expect("the mode can be set");
}

#[test]
fn deferred_attributes_are_seen_everywhere_and_survive_the_process_of_the_mount() {
    let cluster = Cluster::up(&["--storage", "1"]);
    // No program may start later: it would close its copy of a file, which commits the edits.
    let meta = cluster.service("meta-1").admin_address;
    let (own, other) = (SecondMount::new(&cluster), cluster.mount());
    let shown = |path: &Path| {
        fs::metadata(path)
            .map(|it| (it.mode() & 0o7777, it.uid(), it.gid(), it.mtime(), it.len()))
            .expect("it exists")
    };
    for event in ["delay", "close", "rename", "link", "fsync", "kill", "write"] {
        let (path, before) = (own.path().join(event), served(&meta, &["set_attr"]));
        let mut file = File::options()
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(&path)
            .expect("it can be made");
        fill(&file, 0o644);
        assert_eq!(
            (shown(&path), served(&meta, &["set_attr"])),
            ((0o644, 7, 8, 1000, 7), before),
            "{event}"
        );
        let done = match event {
            "rename" => fs::rename(&path, own.path().join("moved"))
                .and_then(|()| fs::rename(own.path().join("moved"), &path)),
            "link" => fs::hard_link(&path, own.path().join("linked")),
            "close" => file.try_clone().map(drop),
            "fsync" => file.sync_all(),
            "write" => file.write_all(b"!"),
            "kill" => {
                process::signal(own.serving_pid(), Signal::KILL);
                Ok(())
            }
            _ => Ok(()),
        };
        done.expect(event);
        // Other hosts see the last report, which the other events wait for.
        let is_later = ["delay", "kill", "write"].contains(&event);
        let limit = Duration::from_secs(if is_later { 30 } else { 0 });
        let is_written = event == "write";
        let expected = (0o644, 7, 8, !is_written, 7 + u64::from(is_written));
        wait::until(event, limit, || {
            let (here, found) = (shown(&path), shown(&other.join(event)));
            let seen = (found.0, found.1, found.2, found.3 == 1000, found.4);
            let is_right = seen == expected && here == found;
            is_right.then_some(()).ok_or(format!("{here:?}, {found:?}"))
        });
        // This takes a right from others.
        file.set_permissions(Permissions::from_mode(0o600))
            .expect("the mode can be set");
        assert!(served(&meta, &["set_attr"]) > before, "{event}");
    }
}

#[test]
fn deferred_attributes_of_a_suspended_mount_undo_no_later_change_and_their_loss_is_reported() {
    let cluster = Cluster::up(&["--storage", "1"]);
    let own = SecondMount::new(&cluster);
    let names = ["changed", "written", "closed", "untouched"];
    let files = names.map(|name| {
        // The kernel does not look up names in a directory in which another lookup waits.
        fs::create_dir(own.path().join(name)).expect("it can be made");
        let mut options = File::options();
        let options = options.write(true).create_new(true).mode(0o600);
        options
            .open(own.path().join(name).join("file"))
            .expect("it can be made")
    });
    let serving = own.serving_pid();
    for file in &files {
        file.set_permissions(Permissions::from_mode(0o644))
            .expect("the mode can be set");
    }
    let paths = names.map(|name| cluster.mount().join(name).join("file"));
    process::signal(serving, Signal::STOP);
    // After that, the edits are too old to be sent again.
    wait::pause(CUT_OFF);
    let changed = fs::set_permissions(&paths[0], Permissions::from_mode(0o600))
        .and_then(|()| {
            File::options()
                .append(true)
                .open(&paths[1])?
                .write_all(b"theirs")
        })
        .and_then(|()| fs::set_permissions(&paths[2], Permissions::from_mode(0o400)));
    let changed = changed.and_then(|()| File::open(&paths[1])?.sync_all());
    process::signal(serving, Signal::CONT);
    changed.expect("the other host can change them");

    let [changed, written, closed, untouched] = files;
    for file in [changed, written] {
        file.set_permissions(Permissions::from_mode(0o4755))
            .expect_err("it may rely on what is lost");
        let error = file.sync_all().expect_err("the mode is lost");
        assert_eq!(error.raw_os_error(), Some(Errno::IO.raw_os_error()));
        file.sync_all().expect("it is reported once");
    }
    untouched.sync_all().expect("nothing is lost");
    // The standard library does not return the result of a close.
    drop(closed);
    let closed = File::open(own.path().join("closed/file")).expect("it exists");
    closed.sync_all().expect_err("a later fsync reports it");
    let modes = paths.map(|path| fs::metadata(path).expect("it exists").mode() & 0o777);
    assert_eq!(modes, [0o600, 0o600, 0o400, 0o644]);
}

#[test]
fn sixteen_mounts_that_create_files_hardly_disturb_each_other() {
    let cluster = Cluster::up(&["--storage", "1"]);
    let meta = cluster.service("meta-1").admin_address;
    let mounts: Vec<_> = (0..16)
        .map(|number| SecondMount::named(&cluster, &format!("mount-{number}")))
        .collect();
    for (is_shared, limit) in [(false, 0.1), (true, 0.5)] {
        let (before, made) = (served(&meta, &["follow"]), &AtomicU32::new(0));
        let end = wait::now() + Duration::from_secs(10);
        thread::scope(|scope| {
            for (host, mount) in mounts.iter().enumerate() {
                scope.spawn(move || {
                    let directory = mount.path().join(if is_shared {
                        "shared".to_owned()
                    } else {
                        host.to_string()
                    });
                    fs::create_dir_all(&directory).expect("a directory can be made");
                    // A busy machine needs longer for as many files as an idle one makes in that
                    // time.
                    for number in (0..).take_while(|number| *number < 1000 || wait::now() < end) {
                        File::create_new(directory.join(format!("{host}-{number}")))
                            .expect("a file can be made");
                        made.fetch_add(1, Ordering::Relaxed);
                    }
                });
            }
        });
        let creates = f64::from(made.load(Ordering::Relaxed));
        let follows = (served(&meta, &["follow"]) - before) / creates;
        run::note(&format!(
            "one directory: {is_shared}; {creates} creates, {follows:.3} Follow for each"
        ));
        assert!(follows < limit, "{follows}");
    }
}
