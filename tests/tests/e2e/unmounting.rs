//! What the end of a mount, and the options of a mount, promise about data that programs have
//! written (protocol B1, DU11, DU12, CL15).

use std::{
    fs::{self, File},
    io::{Read as _, Write as _},
    os::unix::{
        fs::{OpenOptionsExt as _, symlink},
        process::CommandExt as _,
    },
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    thread,
    time::Duration,
};

use rustix::{
    fs::OFlags,
    process::{Pid, Signal, kill_process_group},
};
use tests::{
    binary, cluster::Cluster, process, run, second_mount::SecondMount, wait, writer::Writer,
};

use super::grants::{admin, is_root};

const ONE_NODE: [&str; 4] = ["--storage", "1", "--replicas", "1"];
/// For how long the storage node does not answer. What does not wait for it returns much earlier.
const PAUSE: Duration = Duration::from_millis(1500);
const LIMIT: Duration = Duration::from_secs(60);

fn content() -> Vec<u8> {
    (0..2 << 20).map(|at: u32| (at % 251) as u8 + 1).collect()
}

/// Runs `work` while the storage node pauses. The cluster needs a local namespace: on the chains,
/// the first create would wait until the pause is over.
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

/// Writes a first file. After that, the mount knows that there is space, and buffers writes.
fn warm_up(dir: &Path) {
    let mut file = File::create(dir.join("first")).expect("a file can be made");
    file.write_all(b"first").expect("it can be written");
    file.sync_all().expect("it can be synced");
}

/// Leaves the data of a file in the mount while the storage node is away: the writer is killed, so
/// its close does not wait.
fn leave_unsent(path: &Path) {
    let mut writer = Writer::open(path);
    writer.write(&content());
    writer.kill();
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
    let cluster = Cluster::with_local_namespace(&ONE_NODE);
    let helper = cluster.dir().join("umount.fuse");
    symlink(binary::path(), &helper).expect("a link can be made");
    let mut own = Command::new(binary::path());
    own.arg("umount");
    for (name, mut command) in [("own", own), ("helper", Command::new(helper))] {
        let mount = SecondMount::named(&cluster, name);
        let holder = mount.holder_pid();
        warm_up(mount.path());
        during_a_pause(&cluster, || {
            leave_unsent(&mount.path().join(name));
            run::run(command.arg(mount.path())).expect_ok(name);
            switch_off(holder);
        });
        expect_whole(&cluster.mount().join(name));
    }
}

/// Fills a file through a mapping whose descriptor is closed, says so, and waits.
const MAPPER: &str = "
import ctypes, os, sys
data, libc = open(sys.argv[2], 'rb').read(), ctypes.CDLL(None)
libc.mmap.restype = ctypes.c_void_p
file = os.open(sys.argv[1], os.O_RDWR | os.O_CREAT)
os.ftruncate(file, len(data))
address = libc.mmap(None, ctypes.c_size_t(len(data)), 3, 1, file, ctypes.c_long(0))
os.close(file)
ctypes.memmove(address, data, len(data))
print(flush=True)
sys.stdin.read()
";

fn until_ended(pid: u32) {
    wait::until("the process to end", LIMIT, || {
        let has_ended = !process::is_alive(pid);
        has_ended.then_some(()).ok_or(String::from("it runs"))
    });
}

#[test]
fn the_serving_process_writes_its_data_and_mappings_if_its_holder_is_killed() {
    let cluster = Cluster::with_local_namespace(&ONE_NODE);
    let mount = SecondMount::new(&cluster);
    let (holder, serving) = (mount.holder_pid(), mount.serving_pid());
    let source = cluster.local("source");
    fs::write(&source, content()).expect("a local file can be written");
    let mut python = Command::new("python3");
    python
        .args(["-c", MAPPER])
        .args([mount.path().join("mapped"), source]);
    let started = python.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn();
    let mut mapper = started.expect("python3 is installed");
    let said = mapper.stdout.as_mut().expect("a pipe").read_exact(&mut [0]);
    said.expect("it has filled the file");
    warm_up(mount.path());
    during_a_pause(&cluster, || {
        leave_unsent(&mount.path().join("result"));
        process::signal(holder, Signal::KILL);
    });
    until_ended(serving);
    mapper.wait().expect("it ends");
    for name in ["result", "mapped"] {
        expect_whole(&cluster.mount().join(name));
    }
}

/// Mounts in the foreground, in a process group of its own. `wrapper` is the program that starts
/// the mount.
fn in_foreground(cluster: &Cluster, wrapper: &str, name: &str) -> (Child, PathBuf) {
    let dir = cluster.local(name);
    fs::create_dir_all(&dir).expect("a directory can be made");
    let mut command = Command::new(wrapper);
    command
        .arg(binary::path())
        .args(["mount", "--foreground", "--transport=tcp"])
        .arg(&dir);
    command
        .arg("--cluster")
        .arg(cluster.dir().join("cluster.toml"));
    let started = command
        .process_group(0)
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn();
    let mut holder = started.expect("the program can be started");
    let said = holder
        .stdout
        .take()
        .expect("a pipe")
        .read_exact(&mut [0; 6]);
    said.expect("it says that it is ready");
    warm_up(&dir);
    (holder, dir)
}

#[test]
fn a_mount_whose_terminal_is_closed_writes_its_data() {
    let cluster = Cluster::with_local_namespace(&ONE_NODE);
    for wrapper in ["env", "nohup"] {
        let (mut holder, dir) = in_foreground(&cluster, wrapper, wrapper);
        let send = |signal| kill_process_group(Pid::from_child(&holder), signal);
        during_a_pause(&cluster, || {
            leave_unsent(&dir.join(wrapper));
            send(Signal::HUP).expect("our own processes can be signalled");
        });
        if wrapper == "nohup" {
            expect_whole(&dir.join(wrapper));
            send(Signal::TERM).expect("it still runs");
        }
        assert!(holder.wait().expect("it ends").success(), "{wrapper}");
        expect_whole(&cluster.mount().join(wrapper));
    }
}

#[test]
fn a_mount_whose_serving_process_dies_while_it_ends_fails() {
    let cluster = Cluster::with_local_namespace(&ONE_NODE);
    let (holder, dir) = in_foreground(&cluster, "env", "second");
    let serving = process::child_of(holder.id()).expect("a process serves");
    let storage = cluster.pid("storage-1");
    process::signal(storage, Signal::STOP);
    leave_unsent(&dir.join("result"));
    process::signal(holder.id(), Signal::TERM);
    wait::until("the mount to be released", LIMIT, || {
        let is_released = !dir.join("first").exists();
        is_released
            .then_some(())
            .ok_or(String::from("it is mounted"))
    });
    process::signal(serving, Signal::KILL);
    process::signal(storage, Signal::CONT);
    let ended = holder.wait_with_output().expect("it ends");
    let said = String::from_utf8_lossy(&ended.stderr);
    assert!(
        ended.status.code() == Some(1) && said.contains("may be lost"),
        "{ended:?}"
    );
}

#[test]
fn umount_writes_the_data_and_does_not_wait_for_a_bind_mount() {
    if !is_root() {
        return;
    }
    let cluster = Cluster::with_local_namespace(&ONE_NODE);
    let (mount, bound) = (SecondMount::new(&cluster), cluster.local("bound"));
    let holder = mount.holder_pid();
    fs::create_dir(&bound).expect("a directory can be made");
    run::ok("mount", [Path::new("--bind"), mount.path(), &bound]);
    warm_up(mount.path());
    during_a_pause(&cluster, || {
        leave_unsent(&mount.path().join("result"));
        run::penstock([Path::new("umount"), mount.path()]).expect_ok("umount");
        assert!(bound.join("result").exists());
        switch_off(holder);
    });
    run::ok("umount", [Path::new("--lazy"), &bound]);
    expect_whole(&cluster.mount().join("result"));
}

/// Writes a file whose data the storage node refuses, and ignores the result of the close. Then
/// writes another one, and removes it.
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
        // A close of another descriptor waits for the data. It does not count as a report, because
        // programs ignore its result.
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

/// A removed key stands for storage nodes that are away: the mount keeps the data in both cases,
/// but does not wait a minute in this one.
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
    ended.expect_error(1, &["stays mounted", "result", "--force"]);
}

/// The options of a mount, the flags of open(2), and whether the promise is about the close.
/// Otherwise it is about the write.
const PROMISES: [(&str, OFlags, bool); 8] = [
    ("", OFlags::empty(), true),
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
    let cluster = Cluster::with_local_namespace(&ONE_NODE);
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
    for index in 0..PROMISES.len() {
        expect_whole(&cluster.mount().join(format!("{index}/result")));
    }
}
