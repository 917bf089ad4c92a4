//! Large I/Os use the memory of the program, and are right whatever disks, replicas and the program
//! do (protocol ZC2 to ZC7).

mod coded;

use std::{
    fs::{self, File},
    io::Read as _,
    os::unix::fs::{FileExt as _, symlink},
    path::Path,
    process::{Command, Stdio},
    sync::atomic::{AtomicBool, Ordering},
    thread,
    time::Duration,
};

use ring::{Errno, Io, Memory};
use rustix::{
    fs::{FallocateFlags, SeekFrom, fallocate, seek},
    process::Signal,
};
use tests::{
    cluster::Cluster,
    metrics,
    process::{self, Killed},
    run,
    second_mount::SecondMount,
    wait,
};

use super::{MEMORY, MIB, Program, content, create, deadline, minus, perform};

/// Memory of both kinds: that of the mount, and a file that the program has registered itself.
struct Memories {
    program: Program,
    own: Memory,
    file: File,
}

impl Memories {
    fn new(mount: &Path) -> Self {
        let (program, shared) = (
            Program::new(mount),
            tempfile::NamedTempFile::new_in("/dev/shm").expect("shared memory"),
        );
        shared
            .as_file()
            .write_all_at(&vec![0; MEMORY], 0)
            .expect("it can grow");
        symlink(
            shared.path(),
            mount.join("3fs-virt/iovs").join("07".repeat(16)),
        )
        .expect("memory can be registered");
        let own = program
            .session
            .open([7; 16], MEMORY)
            .expect("it is registered");
        Self {
            program,
            own,
            file: shared.into_file(),
        }
    }

    fn both(&self) -> [&Memory; 2] {
        [&self.program.memory, &self.own]
    }

    /// Reads to an odd place of the memory.
    fn read(
        &self,
        memory: &Memory,
        file: &ring::File,
        offset: usize,
        length: usize,
    ) -> Result<Vec<u8>, i64> {
        let read = perform(&self.program.reads, memory, 3, file, offset as u64, length);
        let mut bytes = vec![0; usize::try_from(read).map_err(|_| read)?];
        memory.read(3, &mut bytes).expect("it fits");
        Ok(bytes)
    }

    fn store(&self, path: &Path, bytes: &[u8]) -> ring::File {
        fs::write(path, bytes).expect("it can be written");
        let file = File::open(path).expect("it exists");
        file.sync_all().expect("it can be synced");
        self.program.register(&file)
    }
}

fn two_replicas(transport: &str) -> Cluster {
    two_replicas_on("2", transport)
}

fn two_replicas_on(nodes: &str, transport: &str) -> Cluster {
    let options = [
        "--storage",
        nodes,
        "--replicas",
        "2",
        "--transport",
        transport,
        "--trusted-network",
    ];
    if transport != "rdma" {
        return Cluster::up(&options);
    }
    // The first start only writes the configuration. Leases must be longer than usual, because the
    // processor is emulated.
    let cluster = Cluster::prepare();
    let _is_not_ready = cluster.dev_up(&[&options[..], &["--timeout", "1"]].concat());
    cluster.dev(&["down"]).expect_ok("dev down");
    cluster.configure("mgmtd-1", "lease_ms", "6000");
    cluster.dev_up(&["--timeout", "200"]).expect_ok("dev up");
    cluster
}

fn of_mount(cluster: &Cluster, name: &str) -> f64 {
    let address = cluster.service("mount").admin_address;
    // The next process serves rings before it opens this port.
    wait::until("the metrics", Duration::from_secs(30), || {
        metrics::get(&address, "/metrics").map_err(|error| error.to_string())
    });
    metrics::sum(&address, name)
}

fn expect_rdma(cluster: &Cluster) {
    assert!(of_mount(cluster, "net_connections_opened_total{transport=\"rdma\"") > 0.0);
}

fn expect_no_copy(cluster: &Cluster, memories: &Memories) {
    let admin_address = &cluster.service("mount").admin_address;
    let (bytes, opened) = (
        content(8 * MIB + 5),
        create(&cluster.mount().join("landed")),
    );
    let (file, before) = (
        memories.program.register(&opened),
        of_mount(cluster, "ring_copied_bytes_total"),
    );
    // ZC6. Only the last bytes are copied.
    assert_eq!(
        usize::try_from(memories.program.write(&file, 0, &bytes)),
        Ok(bytes.len())
    );
    assert!(of_mount(cluster, "ring_copied_bytes_total") - before <= 5.0);
    opened.sync_all().expect("it can be synced");
    // A second replica answers into a buffer. How often that happens depends on the load of the
    // machine.
    let copied = || {
        let [bytes, hedged] = ["ring_copied_bytes_total", "client_hedged_reads_won_total"]
            .map(|name| metrics::sum(admin_address, name));
        assert!(hedged < 12.0, "too few reads are left");
        // From memory that is not sealed, such a piece is read back for the checksum of its I/O.
        let [buffered, unsealed] = ["transport", "unsealed"].map(|reason| {
            let name = format!("ring_copied_bytes_total{{reason=\"{reason}\"");
            metrics::sum(admin_address, &name)
        });
        bytes - hedged * MIB as f64 - buffered.min(unsealed)
    };
    for memory in memories.both() {
        let before = copied();
        for chunk in 0..8 {
            assert!(
                memories
                    .read(memory, &file, chunk * MIB, MIB)
                    .expect("it is there")
                    == bytes[chunk * MIB..][..MIB]
            );
        }
        // Several pieces, of which the first and the last one are copied.
        assert!(
            memories
                .read(memory, &file, MIB - 7, 9 * MIB)
                .expect("it is there")
                == bytes[MIB - 7..]
        );
        assert!(
            copied() - before < 0.03 * (15 * MIB) as f64,
            "{}",
            metrics::page(admin_address)
        );
    }
}

#[test]
fn large_ios_over_tcp_are_not_copied() {
    let cluster = Cluster::up(&["--storage", "1", "--transport", "tcp", "--trusted-network"]);
    expect_no_copy(&cluster, &Memories::new(&cluster.mount()));
}

#[test]
#[ignore = "needs RDMA cards; the suite `rdma` runs it"]
fn large_ios_over_rdma_are_not_copied_and_are_right() {
    expect_rdma(&coded::read_shards_over("rdma"));
    let cluster = two_replicas("rdma");
    let memories = Memories::new(&cluster.mount());
    expect_no_copy(&cluster, &memories);
    expect_no_flipped_bit(&cluster, &memories);
    expect_equal_replicas(&cluster, &memories);
    expect_rdma(&cluster);
    expect_no_late_write(&cluster, &memories);
}

/// Flips a bit in each block of a node that begins with `mark`. Returns their number.
pub(crate) fn damage(cluster: &Cluster, node: &str, mark: &[u8]) -> usize {
    let (mut count, mut block) = (0, vec![0; 4096]);
    let data = cluster.dir().join(node).join("data");
    for path in run::ok("find", [&*data.to_string_lossy(), "-type", "f"])
        .stdout
        .lines()
    {
        let Ok(file) = File::options().read(true).write(true).open(path) else {
            continue;
        };
        let mut at = 0;
        while let Ok(data) = seek(&file, SeekFrom::Data(at))
            && file.read_exact_at(&mut block, data).is_ok()
        {
            if block.starts_with(mark) {
                file.write_all_at(&[block[100] ^ 4], data + 100)
                    .expect("it can be written");
                count += 1;
            }
            at = data + 4096;
        }
        file.sync_all().expect("it can be synced");
    }
    count
}

/// Damages chunks on one node, and expects that no read through a ring returns their wrong bytes
/// (ZC4).
fn expect_no_flipped_bit(cluster: &Cluster, memories: &Memories) {
    const CHUNKS: usize = 8;
    let mut bytes = content(CHUNKS * MIB);
    bytes
        .chunks_mut(MIB)
        .for_each(|chunk| chunk[..12].copy_from_slice(b"to be marked"));
    // A whole block, a part of one, and a whole chunk.
    let paths = [(0, 4096), (50, 100), (0, MIB)]
        .into_iter()
        .flat_map(|range| memories.both().map(|memory| (range, memory)));
    let stored = |(number, path)| {
        (
            path,
            memories.store(&cluster.mount().join(format!("{number}")), &bytes),
        )
    };
    let files: Vec<_> = paths.enumerate().map(stored).collect();
    memories.store(&cluster.mount().join("plain"), &bytes);
    assert!(damage(cluster, "storage-1", b"to be marked") >= files.len() * CHUNKS);
    let noticed = || {
        metrics::sum(
            &cluster.service("storage-1").admin_address,
            "penstock_storage_damaged_chunks_total",
        )
    };
    wait::until(
        "a damaged chunk of a read without a ring",
        Duration::from_secs(60),
        || {
            let other = SecondMount::new(cluster);
            assert!(fs::read(other.path().join("plain")).expect("one replica is good") == bytes);
            (noticed() > 0.0).then_some(()).ok_or_else(String::new)
        },
    );
    for (((offset, length), memory), file) in &files {
        let before = noticed();
        // Until reads have met the damaged replica, and it knows.
        wait::until("a damaged chunk", Duration::from_secs(60), || {
            for start in (0..CHUNKS).map(|chunk| chunk * MIB + offset) {
                let read = memories.read(memory, file, start, *length);
                assert!(
                    read.expect("one replica is good") == bytes[start..][..*length],
                    "{length} at {start}"
                );
            }
            (noticed() > before)
                .then_some(())
                .ok_or_else(|| format!("{length} bytes"))
        });
    }
}

#[test]
fn no_read_returns_a_flipped_bit() {
    for (transport, encrypts) in [("tcp", false), ("tcp", true), ("shm", false)] {
        let cluster = two_replicas(transport);
        if encrypts {
            cluster
                .command(&["admin", "access", "encrypt", "all"])
                .expect_ok("encrypt");
        }
        expect_no_flipped_bit(&cluster, &Memories::new(&cluster.mount()));
    }
}

/// ZC4. Without a second ring, the library could not read wrong bytes again.
#[test]
fn a_user_without_spare_rings_gets_verified_bytes() {
    let cluster = Cluster::up(&["--storage", "1", "--transport", "tcp", "--trusted-network"]);
    let (memories, bytes) = (Memories::new(&cluster.mount()), content(MIB));
    let file = memories.store(&cluster.mount().join("file"), &bytes);
    let options = ring::RingOptions::new(ring::Direction::Read);
    let _all: Vec<_> =
        std::iter::from_fn(|| memories.program.session.ring(&options).ok()).collect();
    let before = of_mount(&cluster, "ring_copied_bytes_total");
    assert!(
        memories
            .read(&memories.own, &file, 0, MIB)
            .expect("it is there")
            == bytes
    );
    assert!(of_mount(&cluster, "ring_copied_bytes_total") - before >= MIB as f64);
}

/// What happens to the mount while a read waits for a suspended node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Mount {
    Lives,
    IsReplaced,
    Dies,
}

/// Traces a thread of a process for 6 s. If the process is killed meanwhile, it exists until then,
/// like one whose threads wait in the kernel.
fn hold_back_the_end_of(pid: u32) -> Killed {
    const SEIZE: &str = "import ctypes, os, sys, time
thread = next(int(it) for it in os.listdir(f'/proc/{sys.argv[1]}/task') if it != sys.argv[1])
print(ctypes.CDLL(None).ptrace(0x4206, thread, None, None), flush=True)
time.sleep(6)";
    let mut python = Command::new("python3");
    let tracer = python
        .args(["-c", SEIZE, &pid.to_string()])
        .stdout(Stdio::piped());
    let (mut tracer, mut result) = (Killed(tracer.spawn().expect("python3 is installed")), [0]);
    let said = tracer.0.stdout.as_mut().expect("it is a pipe");
    said.read_exact(&mut result)
        .expect("it says whether it traces");
    assert_eq!(&result, b"0");
    tracer
}

/// ZC5. The node that is suspended answers when it continues, also to a mount whose process was
/// killed. The mount is dead afterwards.
fn expect_no_late_write(cluster: &Cluster, memories: &Memories) {
    // Its pieces are read at the same time, and so from both replicas.
    const LENGTH: usize = 6 * MIB;
    let (bytes, ring) = (content(LENGTH), &memories.program.reads);
    let (file, node) = (
        memories.store(&cluster.mount().join("late"), &bytes),
        cluster.pid("storage-1"),
    );
    let [sealed, own] = memories.both();
    for (memory, fate) in [
        (sealed, Mount::Lives),
        (own, Mount::IsReplaced),
        (sealed, Mount::Dies),
    ] {
        let (holder, serving) = (cluster.pid("mount"), cluster.serving_pid());
        for _ in 0..10 {
            assert!(
                memories
                    .read(memory, &file, 0, LENGTH)
                    .expect("it is there")
                    == bytes
            );
        }
        let tracer = (fate != Mount::Lives).then(|| hold_back_the_end_of(serving));
        // For a moment, the other node is suspended too, so that no read ends before the mount
        // does.
        let both = [node, cluster.pid("storage-2")];
        both.into_iter()
            .for_each(|node| process::signal(node, Signal::STOP));
        let io = Io {
            memory,
            memory_offset: 3,
            file: &file,
            file_offset: 0,
            length: LENGTH as u64,
        };
        let (mut done, count) = (Vec::new(), 8);
        (0..count).for_each(|_| _ = ring.prepare(&io).expect("it is valid"));
        let waited = ring.wait(
            &mut done,
            count,
            count,
            Some(deadline(Duration::from_millis(200))),
        );
        assert!(waited.is_ok() && done.is_empty());
        match fate {
            Mount::Lives => {}
            Mount::IsReplaced => process::signal(serving, Signal::KILL),
            Mount::Dies => process::kill_group(holder),
        }
        process::signal(both[1], Signal::CONT);
        ring.wait(&mut done, count, count, None)
            .expect("each read has a result");
        let has_thread =
            |_| fs::read_dir(format!("/proc/{serving}/task")).is_ok_and(|it| it.count() > 1);
        assert!(
            !tracer.as_ref().is_some_and(has_thread),
            "{fate:?}: the old process still exists"
        );
        let is_whole = |done: &ring::Completion| usize::try_from(done.result) == Ok(LENGTH);
        assert_eq!(done.iter().all(is_whole), fate != Mount::Dies, "{done:?}");
        memory.write(3, &vec![9; LENGTH]).expect("it fits");
        process::signal(node, Signal::CONT);
        cluster.wait_all_serving();
        // Data takes the same way through the node as its late answers.
        let other = SecondMount::new(cluster);
        assert!((0..3).all(|_| fs::read(other.path().join("late")).is_ok_and(|it| it == bytes)));
        let mut kept = vec![0; LENGTH];
        memory.read(3, &mut kept).expect("it fits");
        assert!(kept.iter().all(|byte| *byte == 9), "{fate:?}");
    }
}

#[test]
fn a_late_replica_writes_nothing_to_a_range_whose_result_was_returned() {
    for cluster in ["tcp", "shm"].into_iter().map(two_replicas) {
        expect_no_late_write(&cluster, &Memories::new(&cluster.mount()));
    }
}

/// ZC6. The program changes one byte of each chunk while it is written.
fn expect_equal_replicas(cluster: &Cluster, memories: &Memories) {
    let Program { memory, writes, .. } = &memories.program;
    let (mut bytes, opened) = (content(2 * MIB), create(&cluster.mount().join("changed")));
    let (file, is_over) = (memories.program.register(&opened), AtomicBool::new(false));
    memory.write(0, &bytes).expect("it fits");
    let repeated = || of_mount(cluster, "ring_copied_bytes_total{reason=\"user\"");
    let mut results = Vec::new();
    thread::scope(|scope| {
        scope.spawn(|| {
            for byte in (0..=255)
                .cycle()
                .take_while(|_| !is_over.load(Ordering::Relaxed))
            {
                [MIB - 1, 2 * MIB - 1]
                    .into_iter()
                    .for_each(|at| memory.write(at, &[byte]).expect("it fits"));
                wait::pause(Duration::from_micros(100));
            }
        });
        let before = repeated();
        while results.len() < 200 && repeated() <= before {
            results.push(perform(writes, memory, 0, &file, 0, 2 * MIB));
        }
        is_over.store(true, Ordering::Relaxed);
    });
    assert!(results.len() < 200, "no write was repeated");
    assert!(
        results.iter().all(|it| usize::try_from(*it) == Ok(2 * MIB)),
        "{results:?}"
    );
    // Reads take turns between the replicas.
    let read = || {
        memories
            .read(memory, &file, 0, 2 * MIB)
            .expect("it is there")
    };
    let first = read();
    [MIB - 1, 2 * MIB - 1]
        .into_iter()
        .for_each(|at| bytes[at] = first[at]);
    assert!(first == bytes && (0..10).all(|_| read() == bytes));
}

/// ZC6. The node has the request of a mount that is killed. The program changes its bytes, which
/// the next process then writes.
fn expect_no_old_write(cluster: &Cluster, memories: &Memories) {
    let Program { memory, writes, .. } = &memories.program;
    let opened = create(&cluster.mount().join("killed"));
    let (file, mut done) = (memories.program.register(&opened), Vec::new());
    let nodes = ["storage-1", "storage-2"].map(|name| cluster.pid(name));
    for round in 1..=3 {
        // Now the connections are open, and the bytes are not copied any more.
        wait::until(
            "a write that is sent directly",
            Duration::from_secs(60),
            || {
                let copied = || of_mount(cluster, "ring_copied_bytes_total{reason=\"user\"");
                let before = copied();
                (0..2).for_each(|_| assert!(memories.program.write(&file, 0, &vec![0; MIB]) > 0));
                (copied() <= before).then_some(()).ok_or_else(String::new)
            },
        );
        let serving = cluster.serving_pid();
        memory.write(0, &vec![99; MIB]).expect("it fits");
        nodes
            .into_iter()
            .for_each(|node| process::signal(node, Signal::STOP));
        let io = Io {
            memory,
            memory_offset: 0,
            file: &file,
            file_offset: 0,
            length: MIB as u64,
        };
        writes.prepare(&io).expect("it is valid");
        writes
            .wait(&mut done, 1, 1, Some(deadline(Duration::from_millis(200))))
            .expect("the mount lives");
        process::signal(serving, Signal::KILL);
        memory.write(0, &vec![round; MIB]).expect("it fits");
        nodes
            .into_iter()
            .for_each(|node| process::signal(node, Signal::CONT));
        writes.wait(&mut done, 1, 1, None).expect("the mount lives");
        assert_eq!(
            done.drain(..).map(|it| it.result).collect::<Vec<_>>(),
            [1 << 20]
        );
        assert!((0..4).all(|_| memories.read(memory, &file, 0, MIB) == Ok(vec![round; MIB])));
    }
}

#[test]
fn a_program_that_changes_its_memory_during_writes_leaves_the_replicas_equal() {
    for cluster in ["tcp", "shm"].into_iter().map(two_replicas) {
        let memories = Memories::new(&cluster.mount());
        expect_equal_replicas(&cluster, &memories);
        expect_no_old_write(&cluster, &memories);
    }
}

/// Checks protocol ZC3.
#[test]
fn a_program_that_changes_or_cuts_its_memory_during_reads_harms_only_itself() {
    let cluster = Cluster::up(&["--storage", "1", "--transport", "tcp", "--trusted-network"]);
    let (memories, bytes) = (Memories::new(&cluster.mount()), content(4 * MIB));
    let (file, pid) = (
        memories.store(&cluster.mount().join("file"), &bytes),
        cluster.serving_pid(),
    );
    let (is_over, hole) = (
        AtomicBool::new(false),
        FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE,
    );
    thread::scope(|scope| {
        scope.spawn(|| {
            while !is_over.load(Ordering::Relaxed) {
                memories
                    .both()
                    .iter()
                    .for_each(|memory| memory.write(MIB, b"changed").expect("it fits"));
                fallocate(&memories.file, hole, 2 * MIB as u64, 8192).expect("it is in memory");
                wait::pause(Duration::from_micros(100));
            }
        });
        let read = |memory| perform(&memories.program.reads, memory, 0, &file, 0, 4 * MIB);
        let results: Vec<_> = (0..50).flat_map(|_| memories.both().map(read)).collect();
        is_over.store(true, Ordering::Relaxed);
        assert!(
            results
                .iter()
                .all(|result| usize::try_from(*result) == Ok(4 * MIB)),
            "{results:?}"
        );
    });
    for memory in memories.both() {
        assert!(
            memories
                .read(memory, &file, 0, 4 * MIB)
                .expect("it is there")
                == bytes
        );
    }
    // After wrong bytes, reads are copied for a moment.
    wait::until("a read that lands", Duration::from_secs(60), || {
        let before = of_mount(&cluster, "ring_copied_bytes_total");
        memories
            .read(&memories.own, &file, 0, MIB)
            .expect("it is there");
        (of_mount(&cluster, "ring_copied_bytes_total") <= before)
            .then_some(())
            .ok_or_else(String::new)
    });
    memories
        .file
        .set_len(MIB as u64 / 2)
        .expect("it is not sealed");
    assert_eq!(
        memories.read(&memories.own, &file, 0, 4 * MIB),
        Err(minus(Errno::FAULT))
    );
    assert!(
        memories
            .read(&memories.program.memory, &file, 0, 4 * MIB)
            .expect("it is there")
            == bytes
    );
    assert_eq!(cluster.serving_pid(), pid);
    assert!(of_mount(&cluster, "client_corrupt_reads_total") < 1.0);
}

/// Checks protocol ZC3, ZC6.
#[test]
fn a_program_that_cuts_its_memory_or_punches_holes_during_writes_harms_only_itself() {
    let cluster = Cluster::up(&["--storage", "1", "--transport", "tcp", "--trusted-network"]);
    let (memories, opened) = (
        Memories::new(&cluster.mount()),
        create(&cluster.mount().join("file")),
    );
    let (file, pid) = (memories.program.register(&opened), cluster.serving_pid());
    let write = || {
        perform(
            &memories.program.writes,
            &memories.own,
            0,
            &file,
            0,
            4 * MIB,
        )
    };
    let resize = |length| {
        memories
            .file
            .set_len(length as u64)
            .expect("it is not sealed")
    };
    let (is_over, hole) = (
        AtomicBool::new(false),
        FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE,
    );
    let results: Vec<_> = thread::scope(|scope| {
        scope.spawn(|| {
            while !is_over.load(Ordering::Relaxed) {
                [2 * MIB, MEMORY].into_iter().for_each(resize);
                fallocate(&memories.file, hole, MIB as u64, 8192).expect("it is in memory");
                wait::pause(Duration::from_micros(100));
            }
        });
        let results = (0..30).map(|_| write()).collect();
        is_over.store(true, Ordering::Relaxed);
        results
    });
    let allowed = [4 << 20, minus(Errno::FAULT)];
    assert!(results.iter().all(|it| allowed.contains(it)), "{results:?}");
    resize(MIB / 2);
    assert_eq!(write(), minus(Errno::FAULT));
    let bytes = content(4 * MIB);
    assert_eq!(memories.program.write(&file, 0, &bytes), 4 << 20);
    assert!(memories.program.read(&file, 0, 4 * MIB) == Ok(bytes));
    assert_eq!(cluster.serving_pid(), pid);
}
