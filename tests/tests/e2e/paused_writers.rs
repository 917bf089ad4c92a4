//! A host has open files whose data is still in its memory, and then it pauses for so long that it
//! counts as cut off. What another host syncs meanwhile is never replaced by this data
//! (protocol LE12).

use std::{
    fs::{self, File},
    io::{BufRead as _, BufReader, Write as _},
    path::{Path, PathBuf},
    process::{Command, Stdio},
    time::Duration,
};

use rustix::process::Signal;
use tests::{cluster::Cluster, process, second_mount::SecondMount, wait, writer::Writer};
use types::lease::{CUT_OFF, IDLE_LIMIT};

const OLD: &str = "unsent on the first host";
const NEW: &str = "synced on the second host";
/// Each file is named after what the second host does with it.
const NAMES: [&str; 4] = ["overwritten", "appended", "cut", "unused"];
/// How long data may take to arrive when all processes run again.
const ARRIVAL_LIMIT: Duration = Duration::from_secs(30);
/// For how long a host pauses.
const LONG_PAUSE: Duration = CUT_OFF.saturating_add(Duration::from_secs(3));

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
        // The mount learns that there is enough space to buffer writes.
        write_synced(hosts.create("first"), OLD);
        hosts
    }

    fn create(&self, name: &str) -> File {
        File::create_new(self.cluster.mount().join(name)).expect("the file can be made")
    }

    fn there(&self, name: &str) -> PathBuf {
        self.second.path().join(name)
    }

    /// Writes files on the first host, and keeps them open. The storage node is dead, so that their
    /// data is certainly not sent yet.
    fn write_unsent(&self, names: &[impl AsRef<Path>]) -> Vec<Writer> {
        let paths = names.iter().map(|name| self.cluster.mount().join(name));
        let mut writers: Vec<Writer> = paths.map(|path| Writer::open(&path)).collect();
        let storage = self.cluster.pid("storage-1");
        process::signal(storage, Signal::KILL);
        wait::until("the end of the node", ARRIVAL_LIMIT, || {
            let has_ended = !process::is_alive(storage);
            has_ended.then_some(()).ok_or("it runs".to_owned())
        });
        for writer in &mut writers {
            writer.write(OLD.as_bytes());
        }
        writers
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

    /// The storage node returns, and the second host uses the files during the pause of the first.
    fn use_files(&self) {
        let begun = wait::now();
        self.cluster.start("storage-1");
        write_synced(open(&self.there("overwritten"), false), NEW);
        write_synced(open(&self.there("appended"), true), NEW);
        let cut = File::create(self.there("cut")).expect("it can be cut");
        write_synced(cut, "new");
        wait::pause(LONG_PAUSE.saturating_sub(wait::now() - begun));
    }

    /// Closes the files on the first host, which fails where data was discarded, and checks them.
    fn check(&self, writers: Vec<Writer>) {
        let closed: Vec<bool> = writers.into_iter().map(Writer::close).collect();
        let found = NAMES.map(|name| {
            let here = read(&self.cluster.mount().join(name));
            assert_eq!(here, read(&self.there(name)), "{name}");
            here
        });
        assert_eq!(found, [NEW, NEW, "new", OLD]);
        assert_eq!(closed, [false, false, false, true]);
    }
}

#[test]
fn a_writer_that_returns_replaces_nothing() {
    let hosts = Hosts::new();
    let writers = hosts.write_unsent(&NAMES);
    let paused = hosts.pause();
    hosts.use_files();
    drop(paused);
    hosts.check(writers);
}

/// The new server does not know how long the first host was away.
#[test]
fn a_writer_that_returns_to_a_restarted_server_replaces_nothing() {
    let hosts = Hosts::new();
    let writers = hosts.write_unsent(&NAMES);
    let paused = hosts.pause();
    hosts.use_files();
    hosts.restart_metadata();
    drop(paused);
    hosts.check(writers);
}

/// Neither does the next process of the mount, which sends what the paused one has left.
#[test]
fn the_successor_of_a_writer_that_was_silent_replaces_nothing() {
    let hosts = Hosts::new();
    let writers = hosts.write_unsent(&NAMES);
    let silent = hosts.cluster.serving_pid();
    process::signal(silent, Signal::STOP);
    hosts.use_files();
    hosts.restart_metadata();
    process::signal(silent, Signal::KILL);
    hosts.check(writers);
}

/// No server knows of the pause any more when the next process begins.
#[test]
fn the_successor_of_a_writer_that_has_just_returned_replaces_nothing() {
    let hosts = Hosts::new();
    let names: Vec<String> = (0..30).map(|number| number.to_string()).collect();
    let writers = hosts.write_unsent(&names);
    let (paused, first) = (hosts.pause(), hosts.cluster.serving_pid());
    let begun = wait::now();
    hosts.cluster.start("storage-1");
    for name in &names {
        write_synced(open(&hosts.there(name), false), NEW);
    }
    wait::pause(LONG_PAUSE.saturating_sub(wait::now() - begun));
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
    for (name, writer) in names.iter().zip(writers) {
        let _discarded = !writer.close();
        assert_eq!(read(&hosts.there(name)), NEW, "{name}");
    }
}

/// The second host writes a file just before the first one does, which then pauses. The pause ends
/// with `signal`.
fn pause_after_a_write_of_the_other_host(signal: Signal) {
    let hosts = Hosts::new();
    let made = File::create_new(hosts.there("shared"));
    write_synced(made.expect("the file can be made"), "earlier");
    let writers = hosts.write_unsent(&["shared"]);
    let process = hosts.cluster.serving_pid();
    process::signal(process, Signal::STOP);
    hosts.cluster.start("storage-1");
    wait::pause(LONG_PAUSE);
    process::signal(process, signal);
    assert!(writers.into_iter().all(Writer::close), "data is discarded");
    assert_eq!(read(&hosts.there("shared")), OLD);
}

#[test]
fn a_write_from_before_the_open_discards_nothing() {
    pause_after_a_write_of_the_other_host(Signal::CONT);
}

#[test]
fn a_write_from_before_the_open_discards_nothing_in_the_successor() {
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
    wait::pause(LONG_PAUSE);
    write_synced(open(&hosts.there("first"), true), "3");
    process::signal(silent, Signal::KILL);
    log.sync_all().expect("nothing is lost");
    assert_eq!(read(&hosts.there("first")), format!("{OLD}123"));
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
