//! What one host changes is seen on all others at once (protocol LE1 to LE4), and files stay
//! readable while they are open (LE5).

use std::{
    fs::{self, TryLockError},
    io::{ErrorKind, Read as _, Write as _},
    os::unix::fs::FileExt as _,
    path::Path,
    process::Command,
    sync::atomic::{AtomicU8, Ordering},
    time::Duration,
};

use common::testing::by_effort;
use rustix::{fs::RenameFlags, process::Signal};
use tests::{cluster::Cluster, process, run, second_mount::SecondMount, wait};

/// A change waits for a client that does not answer until its term of 2 s is over.
const TERM_MAX: Duration = Duration::from_secs(8);
/// Longer than a host may be away and still send what its programs had written before.
const SUSPENDED: u64 = 22;

#[test]
fn every_mount_shows_each_change_at_once() {
    if !run::installed("python3") {
        return;
    }
    let cluster = Cluster::up(&["--storage", "1", "--replicas", "1"]);
    let (second, local) = (SecondMount::new(&cluster), cluster.local("expected"));
    let changes = by_effort(100, 400, 20_000).to_string();
    let tool = Path::new(env!("CARGO_MANIFEST_DIR")).join("tools/coherent.py");
    let mounts = [cluster.mount(), second.path().to_owned()].map(|mount| mount.join("coherent"));
    fs::create_dir_all(&local).expect("a directory can be made");
    fs::create_dir(&mounts[0]).expect("a directory can be made");
    let mut python = Command::new("python3");
    python
        .arg(tool)
        .arg(changes)
        .arg("1")
        .arg(local)
        .args(mounts);
    run::note(run::run(&mut python).expect_ok("coherent.py").stdout.trim());
}

/// A job reads a data set while another host puts a new one in its place.
#[test]
fn a_file_that_is_open_stays_readable_when_another_host_replaces_it() {
    const LENGTH: usize = 5 << 20;
    let cluster = Cluster::up(&["--storage", "1", "--replicas", "1"]);
    let second = SecondMount::new(&cluster);
    let [here, there] = [cluster.mount(), second.path().to_owned()].map(|mount| mount.join("data"));
    fs::write(&here, vec![7; LENGTH]).expect("the file can be written");
    let mut file = fs::File::open(&there).expect("the file can be opened");
    let new = cluster.mount().join("new");
    fs::write(&new, "new").expect("the file can be written");
    fs::rename(&new, &here).expect("the file can be replaced");
    assert_eq!(fs::read(&there).expect("the new file can be read"), b"new");
    // Longer than anything that the mount may have read ahead.
    wait::pause(Duration::from_secs(2));
    let mut content = Vec::new();
    file.read_to_end(&mut content)
        .expect("the old file can be read");
    assert!(content == vec![7; LENGTH]);
    fs::remove_file(&here).expect("the new file can be removed");
    let mut byte = [0];
    file.read_exact_at(&mut byte, LENGTH as u64 - 1)
        .expect("the old file can be read");
    drop(file);
}

/// Each new version of a data set takes the place of the old one, which is removed at once. Readers
/// on another host get complete files of either version, and never an old one after a new one.
#[test]
fn a_data_set_can_be_replaced_while_eight_loaders_read_it() {
    const VERSIONS: u8 = 12;
    const FILES: usize = 40;
    const LENGTH: usize = 200_000;
    let cluster = Cluster::up(&["--storage", "3", "--replicas", "1"]);
    let second = SecondMount::new(&cluster);
    let make = |name: &str, version: u8| {
        let directory = cluster.mount().join(name);
        fs::create_dir(&directory).expect("the directory can be made");
        for file in 0..FILES {
            let path = directory.join(file.to_string());
            fs::write(path, vec![version; LENGTH]).expect("the file can be written");
        }
    };
    make("data", 0);
    let newest = AtomicU8::new(0);
    let load = |loader: usize| {
        let (data, mut files, mut seen) = (second.path().join("data"), 0, 0);
        while seen < VERSIONS - 1 {
            let path = data.join(((files * 7 + loader) % FILES).to_string());
            let known = newest.load(Ordering::SeqCst);
            match fs::read(&path) {
                Ok(content) => {
                    let version = content.first().copied().unwrap_or(u8::MAX);
                    assert!(
                        content == vec![version; LENGTH],
                        "{path:?} has parts of versions"
                    );
                    assert!(version >= known && version >= seen, "{path:?} is too old");
                    (files, seen) = (files + 1, version);
                }
                // The old directory was replaced and removed after the kernel had found it.
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                Err(error) => panic!("{path:?}: {error}"),
            }
        }
        files
    };
    let read: usize = std::thread::scope(|scope| {
        let load = &load;
        let loaders: Vec<_> = (0..8)
            .map(|loader| scope.spawn(move || load(loader)))
            .collect();
        for version in 1..VERSIONS {
            make("new", version);
            let [data, new] = ["data", "new"].map(|name| cluster.mount().join(name));
            let (exchange, cwd) = (RenameFlags::EXCHANGE, rustix::fs::CWD);
            rustix::fs::renameat_with(cwd, &new, cwd, &data, exchange)
                .expect("they can change places");
            newest.store(version, Ordering::SeqCst);
            fs::remove_dir_all(&new).expect("the old version can be removed");
        }
        let ended = loaders
            .into_iter()
            .map(|loader| loader.join().expect("a loader"));
        ended.sum()
    });
    run::note(&format!(
        "{read} files were read while the data set was replaced {} times",
        VERSIONS - 1
    ));
}

#[test]
fn changes_wait_only_for_a_moment_for_a_host_that_hangs() {
    let cluster = Cluster::up(&["--storage", "1", "--replicas", "1"]);
    let second = SecondMount::new(&cluster);
    let file = cluster.mount().join("file");
    fs::write(&file, "1").expect("the file can be written");
    assert_eq!(
        fs::read(second.path().join("file")).expect("it can be read"),
        b"1"
    );
    process::signal(cluster.serving_pid(), Signal::STOP);
    let begun = wait::now();
    fs::write(second.path().join("file"), "2").expect("the file can be written");
    let waited = wait::now().duration_since(begun);
    process::signal(cluster.serving_pid(), Signal::CONT);
    run::note(&format!(
        "a write waited {:.1} s for a mount that hangs",
        waited.as_secs_f64()
    ));
    assert!(waited < TERM_MAX);
    assert_eq!(fs::read(&file).expect("it can be read"), b"2");
}

#[test]
fn locks_that_a_mount_manages_survive_a_restart_of_the_metadata_server() {
    let cluster = Cluster::up(&["--storage", "1", "--replicas", "1"]);
    let second = SecondMount::new(&cluster);
    let open = |path: &Path| {
        let mut options = fs::File::options();
        let opened = options.read(true).append(true).create(true).open(path);
        opened.expect("the file can be opened")
    };
    let here = open(&cluster.mount().join("file"));
    here.lock().expect("the file can be locked");
    // The mount manages the locks of this file too.
    let idle = open(&cluster.mount().join("idle"));
    idle.lock().expect("the file can be locked");
    idle.unlock().expect("the lock can be released");
    cluster.kill("meta-1");
    cluster.start("meta-1");
    let there = open(&second.path().join("file"));
    assert!(matches!(there.try_lock(), Err(TryLockError::WouldBlock)));
    here.unlock().expect("the lock can be released");
    let other = open(&second.path().join("idle"));
    for file in [&there, &other] {
        wait::until("the lock", TERM_MAX, || {
            file.try_lock().map_err(|error| error.to_string())
        });
    }
    (&there).write_all(b"1").expect("the file can be written");
    drop(there);
    assert_eq!(
        fs::read(cluster.mount().join("file")).expect("it can be read"),
        b"1"
    );
}

/// Checks protocol HD3.
#[test]
fn a_refused_lock_is_not_held_after_the_process_of_the_mount_has_died_in_the_request() {
    let cluster = Cluster::up(&["--storage", "1", "--replicas", "1"]);
    let second = SecondMount::new(&cluster);
    let open = |mount: &Path| fs::File::open(mount.join("file")).expect("it can be opened");
    let is_refused = |file: &fs::File| matches!(file.try_lock(), Err(TryLockError::WouldBlock));
    fs::write(cluster.mount().join("file"), "").expect("it can be written");
    let [owner, refused, remote] = [&cluster.mount(), &cluster.mount(), second.path()].map(open);
    owner.lock().expect("the file can be locked");
    // From now on, the server decides.
    assert!(is_refused(&remote) && is_refused(&refused));
    let (meta, serving) = (cluster.pid("meta-1"), cluster.serving_pid());
    process::signal(meta, Signal::STOP);
    std::thread::scope(|scope| {
        scope.spawn(|| assert!(is_refused(&refused)));
        // Nothing shows that the request has left.
        wait::pause(Duration::from_millis(500));
        process::signal(serving, Signal::KILL);
        process::signal(meta, Signal::CONT);
    });
    // Longer than the next process needs to get leases, with which it manages the locks.
    for _ in 0..20 {
        owner.unlock().expect("the lock can be released");
        owner.try_lock().expect("no other program has the lock");
        wait::pause(Duration::from_millis(100));
    }
    owner.unlock().expect("the lock can be released");
    wait::until("the lock", TERM_MAX, || {
        remote.try_lock().map_err(|error| error.to_string())
    });
}

#[test]
fn another_host_has_the_files_of_a_dead_one_when_its_term_has_ended() {
    let cluster = Cluster::up(&["--storage", "1", "--replicas", "1"]);
    let second = SecondMount::new(&cluster);
    let path = cluster.mount().join("file");
    let mut file = fs::File::create_new(path).expect("the file can be made");
    file.lock().expect("the file can be locked");
    let synced = vec![1; 100_000];
    file.write_all(&synced).expect("it can be written");
    file.sync_data().expect("it can be synced");
    file.write_all(b"not synced").expect("it can be written");
    let processes = [cluster.pid("mount"), cluster.serving_pid()];
    for process in processes {
        process::signal(process, Signal::KILL);
    }
    let begun = wait::now();
    let path = second.path().join("file");
    let found = fs::read(&path).expect("it can be read");
    assert!(found.starts_with(&synced), "{} bytes", found.len());
    fs::write(&path, "new").expect("it can be written");
    let waited = wait::now().duration_since(begun);
    run::note(&format!(
        "the files of a dead host were free after {:.1} s",
        waited.as_secs_f64()
    ));
    assert!(waited < TERM_MAX);
    assert_eq!(fs::read(&path).expect("it can be read"), b"new");
    let (own, wanted) = (fs::File::open(&path), rustix::process::FlockType::ReadLock);
    rustix::process::fcntl_getlk(own.expect("it exists"), &wanted.into())
        .expect("the locks of the dead host can be asked for");
}

/// A child of the test would inherit the file, and wait for the servers when it closes it. So the
/// writer is a program of its own.
const WRITER_IN_AN_OUTAGE: &str = r"
import os, signal, sys
file = os.open(sys.argv[1], os.O_WRONLY)
for server in sys.argv[2:]:
    os.kill(int(server), signal.SIGSTOP)
os.write(file, b'later')
os.fsync(file)
";

/// The new metadata server does not know when the outage began, and the mount's estimate lies
/// before the other host's write (protocol LE12).
#[test]
fn a_write_of_another_host_just_before_an_outage_costs_no_data() {
    if !run::installed("python3") {
        return;
    }
    let cluster = Cluster::up(&["--storage", "1", "--replicas", "1"]);
    let second = SecondMount::new(&cluster);
    let servers = ["storage-1", "mgmtd-1", "meta-1"].map(|name| cluster.pid(name));
    let mut writer = Command::new("python3");
    writer.args(["-c", WRITER_IN_AN_OUTAGE]);
    writer.arg(cluster.mount().join("file"));
    writer.args(servers.map(|pid| pid.to_string()));
    let there = second.path().join("file");
    fs::write(&there, b"first").expect("it can be written");
    std::thread::scope(|scope| {
        let writing = scope.spawn(|| run::run(&mut writer));
        wait::until("the outage", TERM_MAX, || {
            let state = fs::read_to_string(format!("/proc/{}/stat", servers[2]));
            let state = state.expect("the server exists");
            state.contains(") T ").then_some(()).ok_or(state)
        });
        wait::pause(Duration::from_secs(SUSPENDED));
        process::signal(servers[0], Signal::CONT);
        process::signal(servers[1], Signal::CONT);
        cluster.kill("meta-1");
        cluster.start("meta-1");
        let ended = writing.join().expect("the thread ends");
        ended.expect_ok("the writer");
    });
    assert_eq!(fs::read(there).expect("it can be read"), b"later");
}

/// A host is suspended while it has unsent data, and another one writes the same file
/// (protocol LE12).
#[test]
fn a_suspended_host_does_not_replace_what_others_have_written_since() {
    let cluster = Cluster::up(&["--storage", "1", "--replicas", "1"]);
    let second = SecondMount::new(&cluster);
    let write = |file: &fs::File, text: &[u8]| file.write_all_at(text, 0);
    let [(taken, taken_path), (kept, kept_path)] = ["taken", "kept"].map(|name| {
        let file = fs::File::create_new(cluster.mount().join(name));
        let file = file.expect("the file can be made");
        write(&file, b"first").expect("it can be written");
        file.sync_all().expect("it can be synced");
        (file, second.path().join(name))
    });
    // The mount keeps the data for 20 ms.
    let process = cluster.serving_pid();
    for file in [&taken, &kept] {
        write(file, b"older").expect("it can be written");
    }
    process::signal(process, Signal::STOP);
    let begun = wait::now();
    let there = fs::File::options().write(true).open(&taken_path);
    let there = there.expect("the file can be opened");
    write(&there, b"newer").expect("it can be written");
    there.sync_all().expect("it can be synced");
    let seconds = by_effort(SUSPENDED, SUSPENDED, 180);
    wait::pause(Duration::from_secs(seconds).saturating_sub(wait::now() - begun));
    process::signal(process, Signal::CONT);
    kept.sync_all().expect("nobody else has written this file");
    let lost = taken.sync_all().expect_err("the older data is lost");
    assert_eq!(
        lost.raw_os_error(),
        Some(rustix::io::Errno::IO.raw_os_error())
    );
    let read = |path: &Path| fs::read(path).expect("it can be read");
    assert_eq!(
        (read(&taken_path), read(&kept_path)),
        (b"newer".to_vec(), b"older".to_vec())
    );
    // The program can go on.
    write(&taken, b"again").expect("it can be written");
    taken.sync_all().expect("it can be synced");
    assert_eq!(read(&taken_path), b"again");
}
