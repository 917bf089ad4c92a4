//! A host has closed files whose data is still in its memory, and then it pauses, or the servers
//! do. What another host syncs after that is never replaced by this data (protocol DU1 to DU3).

use std::{
    fs::{self, File},
    io::{BufRead as _, BufReader, Write as _},
    os::unix::fs::FileExt as _,
    path::{Path, PathBuf},
    process::{Command, Stdio},
    time::Duration,
};

use rustix::process::Signal;
use tests::{cluster::Cluster, process, run, second_mount::SecondMount, wait};
use types::lease::{CUT_OFF, IDLE_LIMIT};

const OLD: &str = "closed on the first host";
const NEW: &str = "synced on the second host";
/// Each file is named after what the second host does with it.
const NAMES: [&str; 5] = ["overwritten", "appended", "moved", "cut", "unused"];
/// How long data may take to arrive when all processes run again.
const ARRIVAL_LIMIT: Duration = Duration::from_secs(30);

/// The first host has the mount of the cluster.
struct Hosts {
    second: SecondMount,
    cluster: Cluster,
}

/// The mount of the first host is stopped until this is dropped.
struct Paused(u32);

impl Drop for Paused {
    fn drop(&mut self) {
        process::signal(self.0, Signal::CONT);
    }
}

fn read(path: &Path) -> String {
    fs::read_to_string(path).expect("the file can be read")
}

fn write_synced(mut file: File, text: &str) {
    file.write_all(text.as_bytes()).expect("it can be written");
    file.sync_all().expect("it can be synced");
}

fn open(path: &Path, appends: bool) -> File {
    let opened = File::options().write(true).append(appends).open(path);
    opened.expect("the file can be opened")
}

impl Hosts {
    /// Hosts that can use names while the storage node is away.
    fn new() -> Self {
        Self::of(Cluster::with_local_namespace(&["--storage", "1"]))
    }

    fn with_namespace_on_chains() -> Self {
        Self::of(Cluster::up(&["--storage", "1"]))
    }

    fn of(cluster: Cluster) -> Self {
        let second = SecondMount::new(&cluster);
        let hosts = Self { second, cluster };
        // The mount learns that there is enough space to close files without waiting.
        write_synced(hosts.create("first"), OLD);
        hosts
    }

    fn create(&self, name: &str) -> File {
        File::create_new(self.cluster.mount().join(name)).expect("the file can be made")
    }

    fn there(&self, name: &str) -> PathBuf {
        self.second.path().join(name)
    }

    /// Writes and closes the files on the first host. The storage node is dead, so that their data
    /// is certainly not sent yet.
    fn close_unsent(&self) {
        self.write_unsent(NAMES.map(|name| self.create(name)));
    }

    fn write_unsent(&self, files: impl IntoIterator<Item = File>) {
        let storage = self.cluster.pid("storage-1");
        process::signal(storage, Signal::KILL);
        wait::until("the end of the node", ARRIVAL_LIMIT, || {
            let has_ended = !process::is_alive(storage);
            has_ended.then_some(()).ok_or("it runs".to_owned())
        });
        for mut file in files {
            file.write_all(OLD.as_bytes()).expect("it can be written");
        }
    }

    fn pause(&self) -> Paused {
        let paused = Paused(self.cluster.serving_pid());
        process::signal(paused.0, Signal::STOP);
        paused
    }

    fn restart_metadata(&self) {
        self.cluster.kill("meta-1");
        self.cluster.start("meta-1");
    }

    /// The second host uses the files while `meanwhile` runs.
    fn use_files(&self, meanwhile: impl FnOnce()) {
        let path = |name| self.there(name);
        let mut mv = Command::new("mv");
        mv.arg(path("moved")).arg(self.cluster.local("moved"));
        fs::create_dir_all(self.cluster.local("")).expect("a directory can be made");
        let [overwritten, appended, cut] = ["overwritten", "appended", "cut"].map(path);
        std::thread::scope(|scope| {
            scope.spawn(|| write_synced(open(&overwritten, false), NEW));
            scope.spawn(|| write_synced(open(&appended, true), NEW));
            scope.spawn(|| write_synced(File::create(&cut).expect("it can be cut"), "new"));
            scope.spawn(|| drop(run::run(&mut mv).expect_ok("mv")));
            meanwhile();
        });
    }

    /// Waits until the first host has sent or discarded all data, and checks the files. `before` is
    /// what the second host has found in them.
    fn check(&self, before: &str) {
        for name in NAMES.into_iter().filter(|name| *name != "moved") {
            let file = File::open(self.cluster.mount().join(name));
            if let Err(error) = file.expect("the file can be opened").sync_all() {
                assert!(before.is_empty() && name != "unused", "{name}: {error}");
            }
        }
        let found = ["overwritten", "appended", "cut", "unused"].map(|name| {
            let here = read(&self.cluster.mount().join(name));
            assert_eq!(here, read(&self.there(name)), "{name}");
            here
        });
        assert_eq!(found, [NEW, &format!("{before}{NEW}"), "new", OLD]);
        assert_eq!(read(&self.cluster.local("moved")), before);
    }
}

/// The first host pauses with unsent data. `first` happens at the beginning of the pause.
fn pause_writer(seconds: u64, first: impl FnOnce(&Hosts)) -> Hosts {
    let hosts = Hosts::new();
    hosts.close_unsent();
    let paused = hosts.pause();
    first(&hosts);
    hosts.use_files(|| {
        std::thread::scope(|scope| {
            scope.spawn(|| hosts.cluster.start("storage-1"));
            wait::pause(Duration::from_secs(seconds));
            drop(paused);
        });
    });
    hosts
}

#[test]
fn others_wait_for_a_writer_that_pauses_for_one_second() {
    pause_writer(1, |_| ()).check(OLD);
}

#[test]
fn others_wait_for_a_writer_that_pauses_for_four_seconds() {
    pause_writer(4, |_| ()).check(OLD);
}

/// It counts as dead, so the second host finds the files as they were before.
#[test]
fn a_writer_that_pauses_for_thirty_seconds_replaces_nothing() {
    let hosts = pause_writer(30, |_| ());
    hosts.check("");
    // No program can sync the file that was moved away without its data.
    let ended = run::penstock([Path::new("umount"), &hosts.cluster.mount()]);
    ended.expect_error(1, &["not complete", "moved (inode"]);
}

#[test]
fn a_restarted_server_makes_others_wait_for_a_writer_that_pauses() {
    pause_writer(8, Hosts::restart_metadata).check(OLD);
}

#[test]
fn others_wait_for_a_writer_whose_storage_nodes_are_away() {
    let hosts = Hosts::new();
    let uncached = SecondMount::with_options(&hosts.cluster, "uncached", "cache=0");
    let lister = SecondMount::named(&hosts.cluster, "lister");
    hosts.close_unsent();
    let begun = wait::now();
    hosts.use_files(|| {
        // A listing does not wait for the data, but tar(1) and `find -empty` must not see an empty
        // file.
        let names = fs::read_dir(lister.path()).expect("it can be listed");
        assert_eq!(names.flatten().count(), NAMES.len() + 1);
        std::thread::scope(|scope| {
            for mount in [&hosts.second, &uncached] {
                scope.spawn(|| {
                    let found = fs::metadata(mount.path().join("unused"));
                    assert_eq!(found.expect("it has attributes").len(), OLD.len() as u64);
                });
            }
            // The kernel uses the length that a lookup has given it, however old that is.
            scope.spawn(|| {
                let file = File::open(lister.path().join("unused")).expect("it can be opened");
                let (_reader, writer) = std::io::pipe().expect("a pipe");
                assert_eq!(rustix::fs::sendfile(writer, file, None, 100), Ok(OLD.len()));
            });
            wait::pause(Duration::from_secs(14).saturating_sub(wait::now() - begun));
            hosts.cluster.start("storage-1");
        });
    });
    hosts.check(OLD);
}

/// The new server does not know how long the first host was away.
#[test]
fn a_writer_that_returns_to_a_restarted_server_replaces_nothing() {
    let hosts = Hosts::new();
    hosts.close_unsent();
    let paused = hosts.pause();
    hosts.use_files(|| hosts.cluster.start("storage-1"));
    hosts.restart_metadata();
    drop(paused);
    hosts.check("");
}

/// Neither does the next process of the mount, which sends what the paused one has left.
#[test]
fn the_successor_of_a_writer_that_was_silent_replaces_nothing() {
    let hosts = Hosts::new();
    hosts.close_unsent();
    let silent = hosts.cluster.serving_pid();
    process::signal(silent, Signal::STOP);
    hosts.use_files(|| hosts.cluster.start("storage-1"));
    hosts.restart_metadata();
    process::signal(silent, Signal::KILL);
    hosts.check("");
}

/// No server knows of the pause any more when the next process begins.
#[test]
fn the_successor_of_a_writer_that_has_just_returned_replaces_nothing() {
    let hosts = Hosts::new();
    let names: Vec<String> = (0..30).map(|number| number.to_string()).collect();
    hosts.write_unsent(Vec::from_iter(names.iter().map(|name| hosts.create(name))));
    let (paused, first) = (hosts.pause(), hosts.cluster.serving_pid());
    hosts.cluster.start("storage-1");
    for name in &names {
        write_synced(open(&hosts.there(name), false), NEW);
    }
    // The process logs each file whose data it discards. That is made slow, so that it is killed
    // long before the last one.
    let log = hosts.cluster.dir().join("logs/mount.log");
    let (only, slow) = (
        format!("-P{}", log.display()),
        "-einject=write:delay_exit=500ms",
    );
    let tracer = process::strace(first, &["-f", "-o/dev/null", &only, slow]);
    let discarded = || read(&log).matches("older data is discarded").count();
    drop(paused);
    wait::until("the first check", ARRIVAL_LIMIT, || {
        (discarded() > 0).then_some(()).ok_or_else(String::new)
    });
    process::signal(first, Signal::KILL);
    drop(tracer);
    assert!(discarded() < names.len());
    for name in &names {
        let here = File::open(hosts.cluster.mount().join(name));
        let _discarded = here.expect("it can be opened").sync_all();
        assert_eq!(read(&hosts.there(name)), NEW, "{name}");
    }
}

/// The second host writes a file just before the first one does, which then pauses. The pause ends
/// with `signal`.
fn pause_after_a_write_of_the_other_host(signal: Signal) {
    let hosts = Hosts::new();
    // A mount with a cache would know the file, and then the first host would get no write lease.
    let uncached = SecondMount::with_options(&hosts.cluster, "uncached", "cache=0");
    let made = File::create_new(uncached.path().join("shared"));
    write_synced(made.expect("the file can be made"), "earlier");
    // The kernel reports a close later, and a file that another host has open gets no lease either.
    drop(uncached);
    let (here, begun) = (hosts.cluster.mount().join("shared"), wait::now());
    hosts.write_unsent([open(&here, false)]);
    let process = hosts.cluster.serving_pid();
    process::signal(process, Signal::STOP);
    assert!(wait::now() - begun < CUT_OFF, "the close has waited");
    hosts.cluster.start("storage-1");
    wait::pause(CUT_OFF + Duration::from_secs(3));
    process::signal(process, signal);
    let synced = File::open(&here).and_then(|file| file.sync_all());
    synced.expect("nothing is discarded");
    assert_eq!(read(&hosts.there("shared")), OLD);
}

#[test]
fn a_write_from_before_the_lease_discards_nothing() {
    pause_after_a_write_of_the_other_host(Signal::CONT);
}

#[test]
fn a_write_from_before_the_lease_discards_nothing_in_the_successor() {
    pause_after_a_write_of_the_other_host(Signal::KILL);
}

/// The node has appended the bytes, but the first host has not seen the reply.
#[test]
fn the_successor_of_a_writer_that_was_silent_appends_nothing_twice() {
    let hosts = Hosts::new();
    let path = hosts.cluster.mount().join("first");
    let (mut log, silent) = (open(&path, true), hosts.cluster.serving_pid());
    log.write_all(b"1")
        .and_then(|()| log.sync_all())
        .expect("it can be written");
    let storage = Paused(hosts.cluster.pid("storage-1"));
    process::signal(storage.0, Signal::STOP);
    log.write_all(b"2").expect("it can be written");
    // The time after which buffered bytes are certainly on their way.
    wait::pause(Duration::from_millis(500));
    process::signal(silent, Signal::STOP);
    drop(storage);
    wait::pause(CUT_OFF + Duration::from_secs(3));
    write_synced(open(&hosts.there("first"), true), "3");
    process::signal(silent, Signal::KILL);
    log.sync_all().expect("nothing is lost");
    assert_eq!(read(&hosts.there("first")), format!("{OLD}123"));
}

/// The close of another descriptor gives the lease back, and does not wait for this write. So the
/// second host does not wait either.
#[test]
fn a_write_during_the_end_of_the_lease_replaces_nothing() {
    let hosts = Hosts::new();
    // No program can start later: it would close its copy of a descriptor, and wait for the mount.
    let (first, mut starter) = (hosts.cluster.serving_pid(), Command::new("sh"));
    starter.args([
        "-c",
        r#"read line && exec "$0" dev start storage-1 --data "$1""#,
    ]);
    starter.arg(tests::binary::path()).arg(hosts.cluster.dir());
    let mut starter = starter.stdin(Stdio::piped()).spawn().expect("sh runs");
    let (path, kept) = (hosts.cluster.mount().join("file"), hosts.create("file"));
    kept.write_all_at(b"first", 0).expect("it can be written");
    // It gives its lease back (protocol LE13).
    wait::pause(IDLE_LIMIT * 3);
    write_synced(hosts.create("second"), OLD);
    let meta = Paused(hosts.cluster.pid("meta-1"));
    hosts.write_unsent([]);
    let leased = open(&path, false);
    process::signal(meta.0, Signal::STOP);
    drop(leased);
    wait::pause(Duration::from_millis(50));
    kept.write_all_at(OLD.as_bytes(), 0)
        .expect("it can be written");
    drop(meta);
    wait::pause(Duration::from_millis(100));
    process::signal(first, Signal::STOP);
    let (paused, begun) = (Paused(first), wait::now());
    writeln!(starter.stdin.take().expect("a pipe")).expect("it waits");
    assert!(starter.wait().expect("it ends").success());
    write_synced(open(&hosts.there("file"), false), NEW);
    wait::pause((CUT_OFF + Duration::from_secs(4)).saturating_sub(wait::now() - begun));
    drop(paused);
    let _discarded = kept.sync_all();
    assert_eq!(read(&hosts.there("file")), NEW);
}

/// Changes two files through mappings, waits for a line, and prints the result of msync for each.
/// Then it changes the first one again.
const MAPPER: &str = r#"
import mmap, os, sys
def mapped(name):
    file = os.open(os.path.join(sys.argv[1], name), os.O_RDWR | os.O_CREAT)
    os.write(file, b'first')
    os.fsync(file)
    view = mmap.mmap(file, 5)
    view[:] = b'older'
    return view
def sync(view):
    try:
        view.flush()
        return 'ok'
    except OSError as error:
        return os.strerror(error.errno)
views = [mapped('taken'), mapped('kept')]
print('changed', flush=True)
sys.stdin.readline()
print(', '.join(map(sync, views)), flush=True)
sys.stdin.readline()
views[0][:] = b'again'
print(sync(views[0]), flush=True)
"#;

#[test]
fn old_changes_through_a_mapping_replace_nothing() {
    let hosts = Hosts::with_namespace_on_chains();
    let mut python = Command::new("python3");
    python.args(["-c", MAPPER]).arg(hosts.cluster.mount());
    let started = python.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn();
    let mut mapper = started.expect("python3 is installed");
    let mut input = mapper.stdin.take().expect("a pipe");
    let mut lines = BufReader::new(mapper.stdout.take().expect("a pipe")).lines();
    let mut said = || lines.next().expect("it runs").expect("it prints text");
    assert_eq!(said(), "changed");
    let (paused, begun) = (hosts.pause(), wait::now());
    write_synced(open(&hosts.there("taken"), false), "newer");
    wait::pause((CUT_OFF + Duration::from_secs(2)).saturating_sub(wait::now() - begun));
    drop(paused);
    writeln!(input).expect("it waits");
    let synced = said();
    let found = ["taken", "kept"].map(|name| read(&hosts.there(name)));
    assert_eq!(found, ["newer", "older"]);
    assert_eq!(synced, "Input/output error, ok");
    // The program can go on.
    writeln!(input).expect("it waits");
    assert_eq!(said(), "ok");
    assert_eq!(read(&hosts.there("taken")), "again");
    assert!(mapper.wait().expect("it ends").success());
}

/// The server cannot ask the first host before the second one writes, because that needs no
/// request.
#[test]
fn close_waits_if_a_client_without_leases_has_the_file_open() {
    let hosts = Hosts::with_namespace_on_chains();
    let other = SecondMount::invited(
        &hosts.cluster,
        "uncached",
        &["--keep-root"],
        &["-o", "cache=0"],
    );
    let there = File::create_new(other.path().join("shared")).expect("the file can be made");
    let here = open(&hosts.cluster.mount().join("shared"), false);
    let process = hosts.cluster.serving_pid();
    here.write_all_at(OLD.as_bytes(), 0)
        .expect("it can be written");
    drop(here);
    process::signal(process, Signal::STOP);
    let paused = Paused(process);
    let length = there.metadata().expect("it has attributes").len();
    write_synced(there, NEW);
    drop(paused);
    assert_eq!(read(&hosts.cluster.mount().join("shared")), NEW);
    assert_eq!(length, OLD.len() as u64);
}

/// Checks protocol LE13.
#[test]
fn others_do_not_wait_for_the_idle_files_of_a_host_that_hangs() {
    let hosts = Hosts::with_namespace_on_chains();
    let (mut log, database) = (hosts.create("log"), hosts.create("database"));
    log.write_all(OLD.as_bytes()).expect("it can be written");
    database.lock().expect("it can be locked");
    database.unlock().expect("it can be unlocked");
    wait::pause(IDLE_LIMIT * 2);
    let (_paused, begun) = (hosts.pause(), wait::now());
    assert_eq!(read(&hosts.there("log")), OLD);
    let there = open(&hosts.there("database"), false);
    there.try_lock().expect("no program has locked it");
    assert!(wait::now() - begun < CUT_OFF);
}
