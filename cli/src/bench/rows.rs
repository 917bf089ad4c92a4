//! The measured values of each load, and their goals.

use std::time::Duration;

use measure::{
    LARGE_BYTES, SMALL_BYTES,
    fio::{Job, Raw},
    load::Done,
    table::{Goal, Row, Unit},
};

use crate::args::{CompareArgs, Load};

/// The number of replicas of each chunk.
pub(super) const REPLICAS: u32 = 3;
/// The number of concurrent requests.
pub(super) const LARGE_DEPTH: u32 = 16;
pub(super) const SMALL_DEPTH: u32 = 64;

/// The results of one round of Penstock.
pub(super) struct Measured {
    pub(super) done: Done,
    pub(super) client_cpu: Duration,
    pub(super) storage_cpu: Duration,
    /// Bytes that the storage nodes wrote for these operations, including deferred writes.
    pub(super) written_bytes: u64,
}

/// A load with its results.
pub(super) struct Rows {
    load: Load,
    /// The jobs of fio. Latencies and processor time are compared with the first one.
    jobs: Vec<Job>,
    title: String,
    /// One for each job.
    rates: Vec<Row>,
    cpu: Row,
    client_cpu: Row,
    half: Row,
    most: Row,
    added: Row,
    written: Row,
}

/// The fixed parameters of a load.
struct Plan {
    key: &'static str,
    kind: &'static str,
    block_bytes: u32,
    depth: u32,
    /// For each comparison with fio, the number of writes between two calls of fdatasync; 0 means
    /// none.
    syncs: &'static [u32],
    what: &'static str,
    replicas: u32,
}

fn plan(load: Load) -> Plan {
    match load {
        Load::LargeReads => Plan {
            key: "read_1m",
            kind: "randread",
            block_bytes: LARGE_BYTES,
            depth: LARGE_DEPTH,
            syncs: &[0],
            what: "1 MiB reads",
            replicas: 1,
        },
        Load::SmallReads => Plan {
            key: "read_4k",
            kind: "randread",
            block_bytes: SMALL_BYTES,
            depth: SMALL_DEPTH,
            syncs: &[0],
            what: "4 KiB random reads",
            replicas: 1,
        },
        Load::SingleReads => Plan {
            key: "read_4k_single",
            kind: "randread",
            block_bytes: SMALL_BYTES,
            depth: 1,
            syncs: &[0],
            what: "4 KiB random reads, one at a time",
            replicas: 1,
        },
        Load::LargeWrites => Plan {
            key: "write_1m",
            kind: "write",
            block_bytes: LARGE_BYTES,
            depth: LARGE_DEPTH,
            syncs: &[0, LARGE_DEPTH],
            what: "1 MiB durable writes",
            replicas: REPLICAS,
        },
        Load::SmallWrites => Plan {
            key: "overwrite_4k",
            kind: "randwrite",
            block_bytes: SMALL_BYTES,
            depth: SMALL_DEPTH,
            syncs: &[SMALL_DEPTH],
            what: "4 KiB durable overwrites",
            replicas: 1,
        },
    }
}

impl Rows {
    /// `goal` is for the number of operations per second; for single reads, for the latency that is
    /// added to that of fio.
    pub(super) fn new(load: Load, args: &CompareArgs, goal: Option<Goal>) -> Self {
        let plan = plan(load);
        let is_single = load == Load::SingleReads;
        let depth = if is_single { None } else { args.depth };
        let depth = depth.unwrap_or(plan.depth);
        let job = |sync_every: &u32| Job {
            kind: plan.kind,
            block_bytes: plan.block_bytes,
            depth,
            sync_every: depth.min(*sync_every),
            is_cached: false,
        };
        let jobs: Vec<Job> = plan.syncs.iter().map(job).collect();
        let title = if is_single {
            plan.what.to_owned()
        } else {
            format!("{}, depth {depth}", plan.what)
        };
        let row = |name: &str, title: &str, unit| {
            let key = [plan.key, name].concat();
            Row::new(&key, title, unit)
        };
        let rate_unit = if plan.block_bytes == SMALL_BYTES {
            Unit::Operations
        } else {
            Unit::Bytes {
                each: plan.block_bytes,
            }
        };
        let rates = jobs.iter().enumerate().map(|(position, job)| {
            let row = match position {
                0 => row("", &title, rate_unit),
                _ => {
                    let title = format!("  against fio with fdatasync={}", job.sync_every);
                    row("_fdatasync", &title, rate_unit)
                }
            };
            with_goal(row.share(plan.replicas), goal.filter(|_| !is_single))
        });
        let micros = |name, title| row(name, title, Unit::Microseconds);
        Self {
            load,
            rates: rates.collect(),
            cpu: micros("_cpu", "  processor time per operation, client and storage"),
            client_cpu: micros("_cpu_client", "    of the client alone"),
            half: micros("_p50", "  latency, median"),
            most: micros("_p99", "  latency, 99th percentile"),
            added: with_goal(
                micros("_added", "  latency added to that of the disk, median"),
                goal.filter(|_| is_single),
            ),
            written: row(
                "_written",
                "  bytes written per operation, 3 replicas",
                Unit::Count,
            ),
            jobs,
            title,
        }
    }

    pub(super) fn load(&self) -> Load {
        self.load
    }

    pub(super) fn title(&self) -> &str {
        &self.title
    }

    /// The jobs of fio, one for each way in which the load is compared.
    pub(super) fn jobs(&self) -> Vec<Job> {
        self.jobs.clone()
    }

    /// The first job, which is also run on the other file system.
    pub(super) fn job(&self) -> Job {
        self.jobs[0]
    }

    /// Adds the results of one round. `raw` has one value for each job, or none.
    pub(super) fn add(&mut self, measured: &Measured, raw: &[Raw], peer: Option<Raw>) {
        let done = &measured.done;
        for (position, rate) in self.rates.iter_mut().enumerate() {
            let raw = raw.get(position).map(|raw| raw.operations_per_second);
            rate.add(done.per_second(), raw);
        }
        self.rates[0].add_peer(peer.map(|peer| peer.operations_per_second));
        let each = |time: Duration| time.as_secs_f64() * 1e6 / done.operations as f64;
        let first = raw.first();
        let cpu = measured.client_cpu + measured.storage_cpu;
        let raw_cpu = first.map(|raw| raw.cpu_microseconds);
        self.cpu.add(each(cpu), raw_cpu);
        self.client_cpu.add(each(measured.client_cpu), None);
        let within = |part| done.latencies.microseconds(part).unwrap_or_default();
        let half = first.map(|raw| raw.half_microseconds);
        let most = first.map(|raw| raw.most_microseconds);
        if let Some(half) = half {
            self.added.add(within(0.5) - half, None);
        }
        self.half.add(within(0.5), half);
        self.most.add(within(0.99), most);
        self.half.add_peer(peer.map(|peer| peer.half_microseconds));
        self.most.add_peer(peer.map(|peer| peer.most_microseconds));
        let written = measured.written_bytes as f64 / done.operations as f64;
        self.written.add(written, None);
    }

    pub(super) fn finish(self) -> Vec<Row> {
        let mut rows = self.rates;
        rows.extend([self.cpu, self.client_cpu, self.half, self.most]);
        match self.load {
            Load::SingleReads => rows.push(self.added),
            Load::LargeWrites | Load::SmallWrites => rows.push(self.written),
            Load::LargeReads | Load::SmallReads => {}
        }
        rows
    }
}

fn with_goal(row: Row, goal: Option<Goal>) -> Row {
    match goal {
        Some(goal) => row.goal(goal),
        None => row,
    }
}
