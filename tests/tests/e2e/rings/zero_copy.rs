//! Large reads land in the memory of the program, and are right whatever disks, replicas and the program do (protocol ZC2 to ZC7).

use std::{
    fs::{self, File},
    os::unix::fs::{FileExt as _, symlink},
    path::Path,
    sync::atomic::{AtomicBool, Ordering},
    thread,
    time::Duration,
};

use ring::{Errno, Memory};
use rustix::{
    fs::{FallocateFlags, SeekFrom, fallocate, seek},
    process::Signal,
};
use tests::{cluster::Cluster, metrics, process, run, wait};

use super::{MEMORY, MIB, Program, content, minus, perform};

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
    Cluster::up(&[
        "--storage",
        "2",
        "--replicas",
        "2",
        "--transport",
        transport,
    ])
}

fn of_mount(cluster: &Cluster, name: &str) -> f64 {
    metrics::sum(&cluster.service("mount").admin_address, name)
}

fn expect_no_copy(mount: &Path, admin_address: &str) {
    let (memories, bytes) = (Memories::new(mount), content(8 * MIB + 5));
    let file = memories.store(&mount.join("landed"), &bytes);
    // A second replica answers into a buffer. How often that happens depends on the load of the machine.
    let copied = || {
        let [bytes, hedged] = ["ring_copied_bytes_total", "client_hedged_reads_won_total"]
            .map(|name| metrics::sum(admin_address, name));
        assert!(hedged < 12.0, "too few reads are left");
        bytes - hedged * MIB as f64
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
fn large_reads_over_tcp_are_not_copied() {
    let cluster = Cluster::up(&["--storage", "1", "--transport", "tcp"]);
    expect_no_copy(&cluster.mount(), &cluster.service("mount").admin_address);
}

#[test]
#[ignore = "needs a cluster with RDMA cards; the suite `rdma` runs it"]
fn large_reads_over_rdma_are_not_copied() {
    let [mount, address] = ["RDMA_MOUNT", "RDMA_MOUNT_ADMIN"]
        .map(|name| std::env::var(name).expect("the suite sets it"));
    expect_no_copy(Path::new(&mount), &address);
}

/// Flips a bit in each block of a node that begins with `mark`. Returns their number.
fn damage(cluster: &Cluster, node: &str, mark: &[u8]) -> usize {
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

/// ZC4.
#[test]
fn no_read_returns_a_flipped_bit() {
    const CHUNKS: usize = 8;
    for transport in ["tcp", "shm"] {
        let cluster = two_replicas(transport);
        let (memories, mut bytes) = (Memories::new(&cluster.mount()), content(CHUNKS * MIB));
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
        assert!(damage(&cluster, "storage-1", b"to be marked") >= files.len() * CHUNKS);
        let noticed = || {
            metrics::sum(
                &cluster.service("storage-1").admin_address,
                "penstock_storage_damaged_chunks_total",
            )
        };
        for (((offset, length), memory), file) in &files {
            let before = noticed();
            // Until reads have met the damaged replica, and it knows.
            wait::until("a damaged chunk", Duration::from_secs(60), || {
                for start in (0..CHUNKS).map(|chunk| chunk * MIB + offset) {
                    let read = memories.read(memory, file, start, *length);
                    assert!(
                        read.expect("one replica is good") == bytes[start..][..*length],
                        "{transport}: {length} at {start}"
                    );
                }
                (noticed() > before)
                    .then_some(())
                    .ok_or_else(|| format!("{transport}: {length} bytes"))
            });
        }
    }
}

/// ZC4. Without a second ring, the library could not read wrong bytes again.
#[test]
fn a_user_without_spare_rings_gets_verified_bytes() {
    let cluster = Cluster::up(&["--storage", "1", "--transport", "tcp"]);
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

/// ZC5. The node that is suspended answers when it continues, also to a mount whose process was killed.
#[test]
fn a_late_replica_writes_nothing_to_a_range_whose_result_was_returned() {
    // Its pieces are read at the same time, and so from both replicas.
    const LENGTH: usize = 6 * MIB;
    for transport in ["tcp", "shm"] {
        let cluster = two_replicas(transport);
        let (memories, bytes) = (Memories::new(&cluster.mount()), content(LENGTH));
        let (file, node) = (
            memories.store(&cluster.mount().join("file"), &bytes),
            cluster.pid("storage-1"),
        );
        for (memory, kills) in memories.both().into_iter().zip([false, true]) {
            let read = || {
                assert!(
                    memories
                        .read(memory, &file, 0, LENGTH)
                        .expect("a replica answers")
                        == bytes
                )
            };
            wait::until("a late replica", Duration::from_secs(120), || {
                process::signal(node, Signal::CONT);
                cluster.wait_all_serving();
                // They earn the right to ask second replicas.
                (0..20).for_each(|_| read());
                let hedged = of_mount(&cluster, "client_hedged_reads_won_total");
                process::signal(node, Signal::STOP);
                read();
                (of_mount(&cluster, "client_hedged_reads_won_total") > hedged)
                    .then_some(())
                    .ok_or_else(String::new)
            });
            memory.write(3, &vec![9; LENGTH]).expect("it fits");
            if kills {
                process::signal(cluster.serving_pid(), Signal::KILL);
            }
            process::signal(node, Signal::CONT);
            cluster.wait_all_serving();
            for _ in 0..20 {
                let read = perform(
                    &memories.program.reads,
                    memory,
                    (LENGTH + MIB) as u64,
                    &file,
                    0,
                    MIB,
                );
                assert_eq!(usize::try_from(read), Ok(MIB));
            }
            let mut kept = vec![0; LENGTH];
            memory.read(3, &mut kept).expect("it fits");
            assert!(kept.iter().all(|byte| *byte == 9), "{transport}");
        }
    }
}

/// ZC3.
#[test]
fn a_program_that_changes_or_cuts_its_memory_during_reads_harms_only_itself() {
    let cluster = Cluster::up(&["--storage", "1", "--transport", "tcp"]);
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
