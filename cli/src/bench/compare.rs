//! Measures loads on one chain with three replicas and compares them with fio.
//!
//! Three storage processes use the disk of `--dir`, on this machine. fio uses the same disk in
//! alternation with them. Before fio starts, the benchmark waits until the storage nodes are idle.
//! fio reads the files that contain the chunks, and writes to its own file, which was written
//! completely before.
//!
//! The benchmarks differ in how a program reaches the chain: see `Access`.

use std::{
    fs, io,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context as _, bail};
use common::env::Env;
use measure::{
    Failure, LARGE_BYTES, SMALL_BYTES,
    fio::{self, Fio, FioFiles, Job, Raw},
    load::Done,
    process,
    scratch::Scratch,
    table::{self, Goal, Row},
};
use serde_json::json;

use super::{
    failure,
    load::Order,
    on_servers,
    rows::{LARGE_DEPTH, Measured, REPLICAS, Rows},
};
use crate::{
    args::{CompareArgs, Load},
    dev::temporary::Servers,
    out,
};

/// All loads in the order in which they run. Reads come first, so that they find the data as it was
/// first written.
const LOADS: [Load; 5] = [
    Load::LargeReads,
    Load::SmallReads,
    Load::SingleReads,
    Load::LargeWrites,
    Load::SmallWrites,
];
/// Each replica may use this many times the size of its data, because old versions are not deleted
/// immediately.
const SPACE_FACTOR: u64 = 3;
/// A time limit that no disk reaches when it writes the data once.
const FILL_LIMIT: Duration = Duration::from_secs(3600);
/// The interval in which the storage nodes must write nothing to be considered idle.
const IDLE_INTERVAL: Duration = Duration::from_millis(300);
/// How long the storage nodes may take to complete deferred work.
const IDLE_LIMIT: Duration = Duration::from_secs(60);

/// Many operations of one kind.
#[derive(Clone, Debug)]
pub(super) struct Operations {
    /// The size of each operation.
    pub(super) length: u32,
    /// The number of concurrent operations.
    pub(super) depth: u32,
    pub(super) order: Order,
    pub(super) limit: Duration,
}

/// A way in which a program reads and writes a file on the chain.
pub(super) trait Access {
    /// The goal of a load.
    fn goal(&self, load: Load) -> Option<Goal>;

    /// The processes that do the client's work.
    fn client_pids(&self) -> Vec<u32>;

    /// Reads until the time is over.
    async fn read(&self, operations: Operations) -> Result<Done, Failure>;

    /// Writes until the time is over or everything is written. Each write is durable when it
    /// completes.
    async fn write(&self, operations: Operations) -> Result<Done, Failure>;

    /// Performs the measurements that only this way of access has.
    async fn more(&self) -> Result<Vec<Row>, Failure> {
        Ok(Vec::new())
    }

    /// Disconnects from the servers.
    async fn close(self) -> anyhow::Result<()>;
}

/// Runs a benchmark. `open` gets access to the chain. It needs `meta` metadata servers.
pub(super) async fn run<A: Access>(
    env: &Env,
    args: &CompareArgs,
    meta: u32,
    open: impl AsyncFnOnce(&Servers, &Path) -> anyhow::Result<A>,
) -> anyhow::Result<()> {
    let fio = match fio::version() {
        Ok(version) => Some(version),
        Err(error) if args.peer.is_some() => bail!("--peer: {error}"),
        Err(error) => {
            out::warn(&format!("{error}; without it there are no ratios"));
            None
        }
    };
    let scratch = Scratch::new(env, &args.dir)
        .with_context(|| format!("cannot write in {}", args.dir.display()))?;
    let peer = match &args.peer {
        Some(peer) => Some(
            Scratch::new(env, peer)
                .with_context(|| format!("cannot write in {}", peer.display()))?,
        ),
        None => None,
    };
    let servers = Servers::plan(env, &scratch.path().join("cluster"), REPLICAS, meta)?;
    let dir = scratch.path().to_owned();
    let directories = Directories {
        scratch: &dir,
        peer: peer.as_ref().map(Scratch::path),
        has_fio: fio.is_some(),
    };
    let work = async |servers: &mut Servers| measure(env, args, &directories, servers, open).await;
    let rows = on_servers(env, scratch, servers, work).await;
    let peer_removed = peer.map_or(Ok(()), Scratch::close);
    // Report the first error.
    let rows = rows?;
    peer_removed.context("remove the file of --peer")?;
    print(args, fio.as_deref(), &rows)
}

/// The directories for files.
struct Directories<'a> {
    scratch: &'a Path,
    peer: Option<&'a Path>,
    has_fio: bool,
}

async fn measure<A: Access>(
    env: &Env,
    args: &CompareArgs,
    directories: &Directories<'_>,
    servers: &mut Servers,
    open: impl AsyncFnOnce(&Servers, &Path) -> anyhow::Result<A>,
) -> anyhow::Result<Vec<Row>> {
    let size = u64::from(args.size) << 20;
    let space = size * u64::from(REPLICAS) * SPACE_FACTOR + size;
    process::check_space(directories.scratch, space).map_err(failure)?;
    out::progress("starting the servers");
    servers.start(env, out::progress).await?;
    let fio = |dir: &Path| Fio::new(dir.join("fio"), size, args.seconds);
    let mut bench = Bench {
        env: env.clone(),
        args: args.clone(),
        dir: directories.scratch.to_owned(),
        storage_pids: servers.storage_pids(),
        access: open(servers, directories.scratch).await?,
        fio: directories.has_fio.then(|| fio(directories.scratch)),
        peer: directories.peer.map(fio),
        chunk_files: Vec::new(),
    };
    let rows = bench.all(&servers.storage_dirs()).await.map_err(failure);
    let closed = bench.access.close().await;
    // Report the first error.
    let rows = rows?;
    closed?;
    Ok(rows)
}

/// The context of the whole run.
struct Bench<A> {
    env: Env,
    args: CompareArgs,
    dir: PathBuf,
    storage_pids: Vec<u32>,
    access: A,
    /// `None` if fio is not installed.
    fio: Option<Fio>,
    peer: Option<Fio>,
    /// The files that contain the chunks as they were first written.
    chunk_files: Vec<PathBuf>,
}

impl<A: Access> Bench<A> {
    async fn all(&mut self, storage_dirs: &[PathBuf]) -> Result<Vec<Row>, Failure> {
        for fio in self.fio.iter().chain(&self.peer) {
            out::progress("preparing the file of fio");
            fio.lay_out().await?;
        }
        out::progress("preparing the chunks");
        self.fill().await?;
        self.chunk_files = chunk_files(storage_dirs)?;
        let mut rows = Vec::new();
        for load in LOADS {
            if self.args.only.is_empty() || self.args.only.contains(&load) {
                rows.extend(self.load(load).await?);
            }
        }
        rows.extend(self.access.more().await?);
        Ok(rows)
    }

    async fn load(&self, load: Load) -> Result<Vec<Row>, Failure> {
        let mut rows = Rows::new(load, &self.args, self.access.goal(load));
        if load == Load::LargeWrites {
            // From the second time on, chunks are written to slots that were written before. fio
            // also overwrites existing data.
            out::progress("writing the chunks once more");
            self.fill().await?;
        }
        for round in 1..=self.args.rounds {
            out::progress(&format!("{}, round {round}", rows.title()));
            // The order alternates, because the second one may find data in a cache below a virtual
            // disk.
            let fio_first = round.is_multiple_of(2);
            let mut raw = Vec::new();
            if fio_first {
                raw = self.raw(&rows).await?;
            }
            let measured = self.measure_penstock(&rows).await?;
            if !fio_first {
                raw = self.raw(&rows).await?;
            }
            let peer = match &self.peer {
                Some(peer) => {
                    let run = peer.run(rows.job(), &FioFiles::Prepared).await?;
                    // Its servers may use the same disk.
                    self.settle().await?;
                    Some(run)
                }
                None => None,
            };
            rows.add(&measured, &raw, peer);
        }
        Ok(rows.finish())
    }

    /// Runs fio once for each way in which the load is compared.
    async fn raw(&self, rows: &Rows) -> Result<Vec<Raw>, Failure> {
        let Some(fio) = &self.fio else {
            return Ok(Vec::new());
        };
        let mut raw = Vec::new();
        for job in rows.jobs() {
            let files = if job.kind == "randread" {
                FioFiles::Of(self.chunk_files.clone())
            } else {
                FioFiles::Prepared
            };
            raw.push(fio.run(job, &files).await?);
            self.settle().await?;
        }
        Ok(raw)
    }

    async fn measure_penstock(&self, rows: &Rows) -> Result<Measured, Failure> {
        let Job {
            block_bytes: length,
            depth,
            ..
        } = rows.job();
        let operations = Operations {
            length,
            depth,
            order: match rows.load() {
                Load::LargeWrites => Order::forward(u32::MAX),
                Load::LargeReads | Load::SmallReads | Load::SingleReads | Load::SmallWrites => {
                    Order::Random
                }
            },
            limit: Duration::from_secs(self.args.seconds),
        };
        let before = self.used()?;
        let done = match rows.load() {
            Load::LargeReads | Load::SmallReads | Load::SingleReads => {
                self.access.read(operations).await?
            }
            Load::LargeWrites | Load::SmallWrites => self.access.write(operations).await?,
        };
        let after = self.used()?;
        self.wait_until_idle().await?;
        // Deferred writes of the storage nodes are counted as well.
        let idle = self.used()?;
        Ok(Measured {
            client_cpu: after.client.saturating_sub(before.client),
            storage_cpu: after.storage.saturating_sub(before.storage),
            written_bytes: idle.written_bytes - before.written_bytes,
            done,
        })
    }

    /// Writes every chunk once.
    async fn fill(&self) -> Result<(), Failure> {
        let operations = Operations {
            length: LARGE_BYTES,
            depth: LARGE_DEPTH,
            order: Order::forward(self.args.size),
            limit: FILL_LIMIT,
        };
        self.access.write(operations).await?;
        self.wait_until_idle().await
    }

    /// The resources that the processes have used so far.
    fn used(&self) -> Result<Used, Failure> {
        let mut used = Used {
            client: Duration::ZERO,
            storage: Duration::ZERO,
            written_bytes: 0,
        };
        for pid in self.access.client_pids() {
            used.client += process::cpu_time(pid)?;
        }
        for &pid in &self.storage_pids {
            used.storage += process::cpu_time(pid)?;
            used.written_bytes += process::written_bytes(pid)?;
        }
        Ok(used)
    }

    /// Waits until the storage nodes have completed deferred writes, so that fio has the disk for
    /// itself.
    async fn wait_until_idle(&self) -> Result<(), Failure> {
        let limit = self.env.now() + IDLE_LIMIT;
        let mut before = self.used()?.written_bytes;
        loop {
            self.env.sleep(IDLE_INTERVAL).await;
            let now = self.used()?.written_bytes;
            // Heartbeats write nothing. A single page, for example for a log file, is not a load.
            if now - before <= u64::from(SMALL_BYTES) {
                return self.settle().await;
            }
            if self.env.now() >= limit {
                out::progress(
                    "the storage nodes are still writing after a minute; this affects the results",
                );
                return self.settle().await;
            }
            before = now;
        }
    }

    async fn settle(&self) -> Result<(), Failure> {
        let dir = self.dir.clone();
        Ok(self.env.blocking(move || process::settle(&dir)).await?)
    }
}

#[derive(Clone, Copy)]
struct Used {
    client: Duration,
    storage: Duration,
    written_bytes: u64,
}

/// The files in which the storage nodes store chunks.
fn chunk_files(dirs: &[PathBuf]) -> io::Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    let mut left: Vec<PathBuf> = dirs.iter().map(|dir| dir.join("disk-0/groups")).collect();
    while let Some(dir) = left.pop() {
        for entry in fs::read_dir(dir)? {
            let path = entry?.path();
            if path.is_dir() {
                left.push(path);
            } else {
                found.push(path);
            }
        }
    }
    found.sort();
    Ok(found)
}

fn print(args: &CompareArgs, fio: Option<&str>, rows: &[Row]) -> anyhow::Result<()> {
    if args.json {
        return out::json(&json!({
            "fio": fio,
            "size_bytes": u64::from(args.size) << 20,
            "seconds": args.seconds,
            "rounds": args.rounds,
            "figures": table::json("penstock", rows),
        }));
    }
    out::say(&table::text("penstock", rows));
    let turns = format!("{} rounds of {} s each", args.rounds, args.seconds);
    match fio {
        None => out::say(&turns),
        Some(fio) => out::say(&format!(
            "raw is {fio} with io_uring and O_DIRECT on the same disk, {} MiB; {turns}, alternating.\n\
             The ratio is the median over all rounds; the spread is the smallest and the largest ratio.",
            args.size
        )),
    }
    Ok(())
}
