//! What the end of a mount, and the options of a mount, promise about data that programs have written (protocol B1, DU11, DU12).

use std::{
    fs::{self, File},
    io::Write as _,
    os::unix::fs::{OpenOptionsExt as _, symlink},
    path::Path,
    process::Command,
    thread,
    time::Duration,
};

use rustix::{
    fs::OFlags,
    process::{Pid, Signal, kill_process_group},
};
use tests::{binary, cluster::Cluster, process, run, second_mount::SecondMount, wait};

use super::grants::admin;

const ONE_NODE: [&str; 4] = ["--storage", "1", "--replicas", "1"];
/// For how long the storage node does not answer. What does not wait for it returns much earlier.
const PAUSE: Duration = Duration::from_millis(1500);
const LIMIT: Duration = Duration::from_secs(60);

fn content() -> Vec<u8> {
    (0..2 << 20).map(|at: u32| (at % 251) as u8 + 1).collect()
}

/// Runs `work` while the storage node pauses.
fn during_a_pause(cluster: &Cluster, work: impl FnOnce()) {
    let storage = cluster.pid("storage-1");
    process::signal(storage, Signal::STOP);
    thread::scope(|scope| {
        scope.spawn(|| {
            wait::pause(PAUSE);
            process::signal(storage, Signal::CONT);
        });
        work();
    });
}

/// Writes a first file. After that, the mount knows that there is space, and a close does not wait.
fn warm_up(dir: &Path) {
    let mut file = File::create(dir.join("first")).expect("a file can be made");
    file.write_all(b"first").expect("it can be written");
    file.sync_all().expect("it can be synced");
}

/// Kills what is left of a mount.
fn switch_off(holder: u32) {
    let holder = Pid::from_raw(holder.cast_signed()).expect("a pid");
    let _has_ended = kill_process_group(holder, Signal::KILL).is_err();
}

fn expect_whole(path: &Path) {
    let found = fs::read(path).expect("the file can be read");
    let (shown, length) = (path.display(), found.len());
    assert!(found == content(), "{shown} has {length} bytes, or others");
}

#[test]
fn a_machine_can_be_switched_off_after_it_has_unmounted() {
    let cluster = Cluster::up(&ONE_NODE);
    let helper = cluster.dir().join("umount.fuse");
    symlink(binary::path(), &helper).expect("a link can be made");
    let mut own = Command::new(binary::path());
    own.arg("umount");
    for (name, mut command) in [("own", own), ("helper", Command::new(helper))] {
        let mount = SecondMount::named(&cluster, name);
        let holder = mount.holder_pid();
        warm_up(mount.path());
        during_a_pause(&cluster, || {
            fs::write(mount.path().join(name), content()).expect("the file can be written");
            run::run(command.arg(mount.path())).expect_ok(name);
            switch_off(holder);
        });
        expect_whole(&cluster.mount().join(name));
    }
}

#[test]
fn the_serving_process_writes_its_data_if_its_holder_is_killed() {
    let cluster = Cluster::up(&ONE_NODE);
    let mount = SecondMount::new(&cluster);
    let (holder, serving) = (mount.holder_pid(), mount.serving_pid());
    warm_up(mount.path());
    during_a_pause(&cluster, || {
        fs::write(mount.path().join("result"), content()).expect("the file can be written");
        process::signal(holder, Signal::KILL);
    });
    wait::until("the serving process to end", LIMIT, || {
        let has_ended = !process::is_alive(serving);
        has_ended.then_some(()).ok_or(String::from("it runs"))
    });
    expect_whole(&cluster.mount().join("result"));
}

/// Writes a file whose data the storage node refuses, and ignores the result of the close. Then writes another one, and removes it.
fn lose_data(cluster: &Cluster, key: &str, dir: &Path) {
    let names = ["kept", "removed"].map(|name| dir.join(format!("{name}-{key}")));
    let files = names.each_ref().map(|name| {
        let made = cluster.mount().join(name.file_name().expect("a name"));
        File::create(made).expect("a file can be made");
        let opened = File::options().write(true).open(name);
        opened.expect("it can be opened")
    });
    admin(
        cluster,
        &format!("access change {key} --keep-root --read-only"),
    )
    .expect_ok("change");
    for (mut file, name) in files.into_iter().zip(["kept", "removed"]) {
        // A close of another descriptor waits for the data. It does not count as a report, because programs ignore its result.
        wait::until("the capability to end", LIMIT, || {
            let _refused = file.write_all(b"data").is_err();
            drop(file.try_clone());
            let log = cluster.dir().join(format!("logs/{key}.log"));
            let log = fs::read_to_string(log).unwrap_or_default();
            let is_lost = log
                .lines()
                .any(|it| it.contains("is lost") && it.contains(name));
            is_lost.then_some(()).ok_or(log)
        });
    }
    admin(cluster, &format!("access change {key} --keep-root")).expect_ok("change");
    fs::remove_file(&names[1]).expect("the file can be removed");
}

#[test]
fn umount_fails_and_names_the_files_that_it_could_not_write() {
    let cluster = Cluster::up(&ONE_NODE);
    let mount = SecondMount::invited(&cluster, "gpu-7", &["--keep-root"], &[]);
    lose_data(&cluster, "gpu-7", mount.path());
    let ended = run::penstock([Path::new("umount"), mount.path()]);
    let ended = ended.expect_error(1, &["is unmounted", "not complete", "kept-gpu-7"]);
    assert!(!ended.stderr.contains("removed-gpu-7"), "{ended:?}");

    let dead = SecondMount::new(&cluster);
    switch_off(dead.holder_pid());
    wait::until("the mount to die", LIMIT, || {
        let error = rustix::fs::statfs(dead.path()).err();
        error.ok_or(String::from("it answers"))
    });
    let ended = run::penstock([Path::new("umount"), dead.path()]);
    ended.expect_error(1, &["is unmounted", "may be lost", "have died"]);
}

/// A removed key stands for storage nodes that are away: the mount keeps the data in both cases, but does not wait a minute in this one.
#[test]
fn a_mount_that_still_has_data_stays_mounted() {
    let cluster = Cluster::up(&ONE_NODE);
    let mount = SecondMount::invited(&cluster, "gpu-7", &["--keep-root"], &[]);
    let holder = mount.holder_pid();
    let mut file = File::create(mount.path().join("result")).expect("a file can be made");
    file.write_all(b"first").expect("it can be written");
    file.sync_all().expect("it can be synced");
    admin(&cluster, "access remove gpu-7").expect_ok("access remove");
    file.write_all(b"second").expect("it is buffered");
    drop(file);
    let ended = run::penstock([Path::new("umount"), mount.path()]);
    switch_off(holder);
    ended.expect_error(1, &["stays mounted", "result", "--lazy"]);
}

/// The options of a mount, the flags of open(2), and whether the promise is about the close. Otherwise it is about the write.
const PROMISES: [(&str, OFlags, bool); 8] = [
    ("sync_on_close", OFlags::empty(), true),
    ("cache=0", OFlags::empty(), true),
    ("sync", OFlags::empty(), false),
    ("sync", OFlags::APPEND, false),
    ("dirsync", OFlags::SYNC, false),
    ("", OFlags::DSYNC, false),
    ("", OFlags::DSYNC.union(OFlags::APPEND), false),
    ("", OFlags::DSYNC.union(OFlags::DIRECT), false),
];

#[test]
fn what_options_and_flags_promise_survives_a_kill_of_both_processes() {
    let cluster = Cluster::up(&ONE_NODE);
    let mounts = PROMISES.iter().enumerate().map(|(index, promise)| {
        let mount = SecondMount::with_options(&cluster, &format!("host-{index}"), promise.0);
        let dir = mount.path().join(index.to_string());
        fs::create_dir(&dir).expect("a directory can be made");
        warm_up(&dir);
        (mount.holder_pid(), dir, mount)
    });
    let mounts: Vec<_> = mounts.collect();
    during_a_pause(&cluster, || {
        thread::scope(|scope| {
            for ((holder, dir, _), (_, flags, closes)) in mounts.iter().zip(PROMISES) {
                scope.spawn(move || {
                    let mut options = File::options();
                    options.write(true).create(true);
                    let options = options.custom_flags(flags.bits().cast_signed());
                    let mut file = options.open(dir.join("result")).expect("it can be made");
                    file.write_all(&content()).expect("it can be written");
                    let _open = (!closes).then_some(file);
                    switch_off(*holder);
                });
            }
        });
    });
    // At the same time, because each reader may have to wait until the write lease of a dead host ends.
    thread::scope(|scope| {
        for index in 0..PROMISES.len() {
            let path = cluster.mount().join(format!("{index}/result"));
            scope.spawn(move || expect_whole(&path));
        }
    });
}
