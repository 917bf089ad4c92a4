//! Storage nodes do not answer for a while, and programs write more than a mount may buffer. The
//! writers wait, all others continue, the memory of the mount is bounded, and nothing is lost.

use std::{
    fs::{self, File},
    io::{self, Write as _},
    path::{Path, PathBuf},
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

use rand::{Rng as _, SeedableRng as _, rngs::SmallRng};
use rustix::process::Signal;
use tests::{cluster::Cluster, prober::Prober, process, run, second_mount::SecondMount, wait};

/// How long the nodes do not answer. Writes fail only after 60 s.
const OUTAGE: Duration = Duration::from_secs(20);
const MIB: usize = 1 << 20;
/// One file has more than the buffer of one file (64 MiB).
const FILE_MIB: u64 = 70;
/// The most memory of the mount's process: the buffer, and everything else. Both may be lowered.
const BUFFER_MAX: u64 = 256 << 20;
const OTHER_MEMORY_MAX: u64 = 128 << 20;
/// The longest time of an operation that needs only nodes that answer. May be lowered.
const STALL_LIMIT: Duration = Duration::from_secs(5);

/// The content of a file, in pieces of 1 MiB.
fn pieces(file: u64) -> impl Iterator<Item = Vec<u8>> {
    let mut rng = SmallRng::seed_from_u64(file);
    (0..FILE_MIB).map(move |_| {
        let mut piece = vec![0; MIB];
        rng.fill_bytes(&mut piece);
        piece
    })
}

fn write(path: &Path, number: u64, written: &AtomicU64) -> io::Result<()> {
    let mut file = File::options().write(true).open(path)?;
    for piece in pieces(number) {
        // Unaligned writes of different sizes.
        for part in piece.chunks(100_000 * (usize::try_from(number).unwrap_or(0) + 1)) {
            file.write_all(part)?;
            written.fetch_add(part.len() as u64, Ordering::Relaxed);
        }
    }
    file.sync_all()
}

/// Files in one directory.
struct Files {
    dir: PathBuf,
    count: u64,
}

impl Files {
    /// Creates empty files in a new directory. They use the present chains of the table.
    fn create(cluster: &Cluster, name: &str, count: u64) -> Self {
        let dir = cluster.mount().join(name);
        fs::create_dir(&dir).expect("a directory can be made");
        for number in 0..count {
            File::create(dir.join(number.to_string())).expect("a file can be made");
        }
        Self { dir, count }
    }

    /// Panics unless the files have the content that was written.
    fn expect_written(&self, mount: &Path) {
        let dir = mount.join(self.dir.file_name().expect("it has a name"));
        for number in 0..self.count {
            let found = fs::read(dir.join(number.to_string())).expect("it can be read");
            let pairs = found.chunks(MIB).zip(pieces(number));
            let equal = pairs.filter(|(found, piece)| found == piece).count();
            let expected = (FILE_MIB << 20, FILE_MIB);
            let seen = (found.len() as u64, equal as u64);
            assert_eq!(seen, expected, "length and equal pieces of file {number}");
        }
    }
}

/// Stops the nodes, writes all files, and continues the nodes after `OUTAGE`. Calls `others` all
/// the time until then. Panics if a write fails, or if the mount uses too much memory.
fn write_during_outage(cluster: &Cluster, nodes: &[&str], files: &Files, mut others: impl FnMut()) {
    let (mount, written) = (cluster.serving_pid(), AtomicU64::new(0));
    let nodes: Vec<u32> = nodes.iter().map(|node| cluster.pid(node)).collect();
    let signal = |signal| nodes.iter().for_each(|node| process::signal(*node, signal));
    let (before, mut memory) = (process::memory_bytes(mount), 0);
    signal(Signal::STOP);
    let begin = wait::now();
    std::thread::scope(|scope| {
        let start = |number: u64| {
            let (path, written) = (files.dir.join(number.to_string()), &written);
            scope.spawn(move || write(&path, number, written))
        };
        let writers: Vec<_> = (0..files.count).map(start).collect();
        while wait::now().duration_since(begin) < OUTAGE {
            memory = memory.max(process::memory_bytes(mount));
            others();
        }
        let accepted = written.load(Ordering::Relaxed);
        let is_waiting = writers.iter().all(|writer| !writer.is_finished());
        signal(Signal::CONT);
        for writer in writers {
            let ended = writer.join().expect("a writer does not panic");
            ended.expect("writers wait until the nodes are back");
            memory = memory.max(process::memory_bytes(mount));
        }
        run::note(&format!(
            "{} MiB accepted during the outage, all written {:.1} s after its beginning; memory of the mount {} MiB, then {} MiB",
            accepted >> 20,
            wait::now().duration_since(begin).as_secs_f64(),
            before >> 20,
            memory >> 20,
        ));
        assert!(is_waiting, "a writer ended although a node did not answer");
    });
    assert!(
        memory <= BUFFER_MAX + OTHER_MEMORY_MAX,
        "{memory} bytes of memory"
    );
}

#[test]
fn writers_wait_for_their_chains_and_all_others_continue() {
    let cluster =
        Cluster::with_local_namespace(&["--storage", "2", "--replicas", "1", "--chains", "2"]);
    let chains = cluster.chains();
    let chain_of = |node: u32| {
        let chain = chains.iter().find(|chain| chain.targets[0].node == node);
        chain.expect("each node has a chain").id.to_string()
    };
    // New files use only this chain.
    let use_chain = |chain: &str| {
        let args = ["admin", "table", "append", "1", chain];
        cluster.command(&args).expect_ok("table append");
    };
    use_chain(&chain_of(2));
    // Together they have more than the buffer of the mount (256 MiB).
    let many = Files::create(&cluster, "many", 5);
    // After so many creates, the mount has reserved ids with layouts of this version of the table.
    let few = Files {
        count: 2,
        ..Files::create(&cluster, "few", 20)
    };
    use_chain(&chain_of(1));

    let prober = Prober::start(&cluster.mount().join("healthy"));
    write_during_outage(&cluster, &["storage-2"], &many, || {
        wait::pause(Duration::from_millis(50));
    });
    let longest = prober.expect_no_error(STALL_LIMIT);

    let (made, mut names) = (cluster.mount().join("made"), Duration::ZERO);
    write_during_outage(&cluster, &["storage-1", "storage-2"], &few, || {
        let begin = wait::now();
        fs::create_dir(&made).expect("names need no storage node");
        let count = fs::read_dir(cluster.mount()).expect("a list").count();
        fs::remove_dir(&made).expect("names need no storage node");
        names = names.max(wait::now().duration_since(begin));
        assert_eq!(count, 4);
        wait::pause(Duration::from_millis(50));
    });
    assert!(names <= STALL_LIMIT, "a directory took {names:?}");
    run::note(&format!(
        "longest operations of others: files {longest:?}, names {names:?}"
    ));

    let second = SecondMount::new(&cluster);
    many.expect_written(second.path());
    few.expect_written(second.path());
}
