//! What a read through a ring costs in the mount and in the storage node, in the steady state
//! (protocol BA3 and BA4). The program allocates nothing for a small read, and its system calls are
//! counted with the others.

use std::fs::{self, File};

use ring::Io;
use rustix::process::Signal;
use tests::{cluster::Cluster, metrics, process, run};

use super::{MIB, Program, content};
use crate::e2e::erasure_coding::{convert, create_groups};

const FILE_BYTES: usize = 16 * MIB;

/// The budgets for `Reader::costs` of small reads in a batch, and of large reads.
const BATCH: [f64; 4] = [1.0, 0.65, 0.5, 1.0];
const LARGE: [f64; 4] = [70.0, f64::MAX, f64::MAX, 0.03];
/// A batch needs a request for each node, whether its file is coded or not.
const THREE_NODES: [f64; 4] = [2.0, 1.3, 0.7, 1.0];

struct Reader {
    cluster: Cluster,
    program: Program,
    file: ring::File,
}

impl Reader {
    fn new(transport: &str) -> Self {
        let cluster = Cluster::up(&[
            "--storage",
            "1",
            "--trusted-network",
            "--transport",
            transport,
        ]);
        let (path, program) = (cluster.mount().join("file"), Program::new(&cluster.mount()));
        fs::write(&path, content(FILE_BYTES)).expect("it can be written");
        let file = File::open(&path).expect("it exists");
        file.sync_all().expect("it can be synced");
        Self {
            file: program.register(&file),
            cluster,
            program,
        }
    }

    /// Reads the same bytes from a data set, an older layer of a snapshot, or a coded file.
    /// A "spread" file is a plain one on as many nodes as the coded one needs.
    fn of_kind(kind: &str, transport: &str) -> Self {
        let nodes = if matches!(kind, "coded" | "spread") {
            "3"
        } else {
            "1"
        };
        let cluster = Cluster::up(&[
            "--storage",
            nodes,
            "--trusted-network",
            "--transport",
            transport,
            "--bucket",
        ]);
        let (top, source) = (
            cluster.mount().join("top"),
            cluster.dir().join("bucket/top"),
        );
        let (written, mut path) = (
            if kind == "data set" { &source } else { &top },
            top.join("file"),
        );
        fs::create_dir(written)
            .and_then(|()| fs::write(written.join("file"), content(FILE_BYTES)))
            .expect("it can be written");
        let command = |words: &[&str]| drop(cluster.command(words).expect_ok(kind));
        match kind {
            "data set" => {
                command(&["admin", "dataset", "add", "s3://local/top", "/top"]);
                command(&["admin", "dataset", "load", "/top"]);
            }
            "spread" => File::open(&path)
                .and_then(|it| it.sync_all())
                .expect("it can be synced"),
            "coded" => {
                create_groups(&cluster, "2+1");
                convert(&cluster, "top", 2);
            }
            _ => {
                for name in ["first", "second"] {
                    File::options()
                        .append(true)
                        .open(&path)
                        .and_then(|mut it| std::io::Write::write_all(&mut it, b"more"))
                        .expect("it can be written");
                    run::penstock(["snapshot", "create", &top.to_string_lossy(), name])
                        .expect_ok(kind);
                }
                path = top.join(".snapshots/second/file");
            }
        }
        let program = Program::new(&cluster.mount());
        Self {
            file: program.register(&File::open(path).expect("it exists")),
            cluster,
            program,
        }
    }

    /// Reads so many batches, one after the other.
    fn read(&self, rounds: usize, batch: usize, length: usize) {
        // The daemon starts only whole batches.
        let depth = i32::try_from(batch).expect("it is small");
        let options = ring::RingOptions {
            depth,
            ..ring::RingOptions::new(ring::Direction::Read)
        };
        let (ring, mut done) = (
            self.program.session.ring(&options).expect("a ring"),
            Vec::new(),
        );
        for round in 0..rounds {
            for number in 0..batch {
                let io = Io {
                    memory: &self.program.memory,
                    memory_offset: (number * length) as u64,
                    file: &self.file,
                    file_offset: ((round * batch + number) * 61 * length % FILE_BYTES) as u64,
                    length: length as u64,
                };
                ring.prepare(&io).expect("the I/O is valid");
            }
            ring.wait(&mut done, batch, batch, None)
                .expect("the mount lives");
            assert!(
                done.drain(..)
                    .all(|done| usize::try_from(done.result) == Ok(length))
            );
        }
    }

    /// For each read: allocations, readings of the clock, system calls, and the share of the bytes
    /// that the mount has copied. Also whether this is the steady state. If a thread of the mount
    /// has lost its processor during an access to the memory, it watches each access for a while
    /// (protocol U8).
    fn costs(&self, rounds: usize, batch: usize, length: usize) -> ([f64; 4], bool) {
        let services = ["mount", "storage-1"].map(|name| self.cluster.service(name).admin_address);
        let names = [
            "process_allocations_total",
            "process_clock_readings_total",
            "ring_copied_bytes_total",
        ];
        let counts = || {
            names.map(|name| {
                services
                    .iter()
                    .map(|it| metrics::sum(it, name))
                    .sum::<f64>()
            })
        };
        self.read(rounds / 10, batch, length);
        let (first, before) = (counts(), counts());
        self.read(rounds, batch, length);
        let (after, reads) = (counts(), (rounds * batch) as f64);
        // Without what it costs to ask for the counts.
        let [allocations, clock, copied] =
            [0, 1, 2].map(|it| (after[it] - before[it] - (before[it] - first[it])) / reads);
        let (calls, is_steady) = self.system_calls(|| self.read(rounds / 10, batch, length));
        let calls = calls / (reads / 10.0);
        let costs = [allocations, clock, calls, copied / length as f64];
        run::note(&format!("{batch} times {length} bytes: {costs:.2?}"));
        (costs, is_steady)
    }

    /// Of this thread, the mount and the storage node. Also whether no access was watched.
    fn system_calls(&self, work: impl FnOnce()) -> (f64, bool) {
        let thread = rustix::thread::gettid()
            .as_raw_nonzero()
            .get()
            .unsigned_abs();
        let traced = [
            thread,
            self.cluster.serving_pid(),
            self.cluster.pid("storage-1"),
        ];
        let tracers = traced.map(|pid| {
            let output = self.cluster.dir().join(format!("calls-{pid}"));
            let options = ["-f", "-c", "-o", &output.to_string_lossy()];
            (
                process::strace(pid, &options[usize::from(pid == thread)..]),
                output.clone(),
            )
        });
        work();
        tracers
            .iter()
            .for_each(|(tracer, _)| process::signal(tracer.0.id(), Signal::INT));
        let mut is_steady = true;
        let counts = tracers.map(|(mut tracer, output)| {
            tracer.0.wait().expect("it was started");
            let table = fs::read_to_string(output).expect("strace has written its table");
            let total = table.lines().find(|line| line.ends_with("total"));
            let calls = total.and_then(|line| line.split_whitespace().nth(3)?.parse::<f64>().ok());
            is_steady &= !table.contains("getrusage");
            calls.expect("the table has a total")
        });
        (counts.iter().sum(), is_steady)
    }
}

fn steady_costs(rounds: usize, batch: usize) -> [f64; 4] {
    let mut tries = (0..10).map(|_| Reader::new("shm").costs(rounds, batch, 4096));
    let steady = tries.find(|(_, is_steady)| *is_steady);
    steady.expect("the machine is not always busy").0
}

fn expect_within(costs: [f64; 4], budgets: [f64; 4]) {
    let is_within = costs
        .iter()
        .zip(budgets)
        .all(|(cost, budget)| *cost <= budget);
    assert!(
        is_within && costs[0] > 0.0,
        "{costs:.2?} exceeds {budgets:?}"
    );
}

#[test]
fn small_reads_stay_within_their_budgets() {
    let batch = steady_costs(1000, 64);
    let alone = steady_costs(3000, 1);
    expect_within(batch, BATCH);
    expect_within(alone, [53.0, 37.0, 19.0, 1.0]);
}

#[test]
fn large_reads_over_tcp_stay_within_their_budgets() {
    expect_within(Reader::new("tcp").costs(1000, 1, MIB).0, LARGE);
}

/// All content gets batches and zero copy (protocol SP2).
#[test]
fn data_sets_snapshots_and_coded_files_stay_within_their_budgets() {
    for (kind, batch) in [
        ("spread", THREE_NODES),
        ("coded", THREE_NODES),
        ("data set", BATCH),
        ("snapshot", BATCH),
    ] {
        expect_within(Reader::of_kind(kind, "tcp").costs(1000, 1, MIB).0, LARGE);
        let mut tries = (0..10).map(|_| Reader::of_kind(kind, "shm").costs(1000, 64, 4096));
        let steady = tries.find(|(_, is_steady)| *is_steady);
        expect_within(steady.expect("the machine is not always busy").0, batch);
    }
}

/// Checks protocol BA5.
#[test]
fn the_reads_of_a_ring_wake_one_thread_of_the_mount_and_one_of_the_node() {
    const READS: u64 = 5000;
    for transport in ["shm", "tcp"] {
        let reader = Reader::new(transport);
        let pids = [
            reader.cluster.serving_pid(),
            reader.cluster.pid("storage-1"),
        ];
        let second = Program::new(&reader.cluster.mount());
        let file = File::open(reader.cluster.mount().join("file")).expect("it exists");
        let of_second = second.register(&file);
        let rings = [(&reader.program, &reader.file), (&second, &of_second)];
        // The numbers of the node's threads depend on which earlier reads have connected first.
        let [first, second] = rings.map(|(program, file)| {
            let counts = |pid| ["io-0", "io-1", ""].map(|name| process::wake_ups_of(pid, name));
            let before = pids.map(counts);
            (0..READS)
                .for_each(|number| assert!(program.read(file, number % 4096 * 4096, 4096).is_ok()));
            let after = pids.map(counts);
            [0, 1].map(|role| {
                let [zero, one, all] = [0, 1, 2].map(|it| after[role][it] - before[role][it]);
                let own = zero.max(one);
                assert!(
                    own > READS / 10 && all - own < READS / 10,
                    "{transport}: {own} of {all}"
                );
                usize::from(one > zero)
            })
        });
        assert_eq!(first.map(|thread| 1 - thread), second, "{transport}");
    }
}
