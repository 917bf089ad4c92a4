//! Measures a disk with many chunks: the memory that they take, and the time to open the disk after
//! a crash.
//!
//! A million chunks of full size would take a terabyte. So there are two disks: one with many
//! chunks of 4 KiB, and one with fewer chunks of full size. The memory of the chunks is the growth
//! of a process that opens the disk, minus the growth for an empty disk. For the large chunks, the
//! growth for half of them is subtracted instead; otherwise caches would be counted as records.
//! This still includes a fixed amount that the record store buffers before writing, so that row has
//! no goal.

use std::process::Stdio;

use measure::{
    Failure, LARGE_BYTES as CHUNK_BYTES, SMALL_BYTES, process,
    table::{Goal, Row, Unit, median},
};
use serde_json::Value;
use tokio::process::Command;

use super::{
    Bench,
    child::{self, Task},
    options::Options,
};

/// How often a closed disk is opened. The result is the median, because memory allocation differs
/// between processes.
const OPENINGS: usize = 5;
/// The memory is reported for this many chunks.
const CHUNKS: f64 = 1e6;
const BYTES_IN_MEGABYTE: f64 = 1e6;
/// In megabytes, for a million chunks.
const MEMORY_GOAL: Goal = Goal::AtMost(200.0);
const OPEN_GOAL: Goal = Goal::AtMost(5.0);
/// Disk space per small chunk: its content, rounded up, and its record.
const SMALL_SPACE: u64 = 12 << 10;
/// Space for logs and everything else that does not depend on the number of chunks.
const OTHER_SPACE: u64 = 1 << 30;

pub(crate) fn space_needed(options: &Options) -> u64 {
    let small = u64::from(options.chunks) * SMALL_SPACE;
    let large = u64::from(options.large_chunks) * u64::from(CHUNK_BYTES);
    small.max(large) + OTHER_SPACE
}

/// The measurements of one disk.
struct Seen {
    chunks: f64,
    created_per_second: f64,
    after_crash_seconds: f64,
    seconds: f64,
    grown_bytes: f64,
}

impl Seen {
    fn megabytes_of_a_million(&self, fewer: &Seen) -> f64 {
        let bytes = (self.grown_bytes - fewer.grown_bytes).max(0.0);
        bytes / (self.chunks - fewer.chunks) * CHUNKS / BYTES_IN_MEGABYTE
    }
}

pub(crate) async fn measure(bench: &Bench) -> Result<Vec<Row>, Failure> {
    let options = &bench.options;
    let empty = see(bench, 0, SMALL_BYTES).await?;
    let small = see(bench, options.chunks, SMALL_BYTES).await?;
    let half = see(bench, options.large_chunks / 2, CHUNK_BYTES).await?;
    let large = see(bench, options.large_chunks, CHUNK_BYTES).await?;
    let row = |key, title: String, unit, value| {
        let mut row = Row::new(key, &title, unit);
        row.add(value, None);
        row
    };
    let (count, large_count) = (small.chunks, large.chunks);
    Ok(vec![
        row(
            "memory_per_million",
            format!("memory of a million chunks (from {count})"),
            Unit::Megabytes,
            small.megabytes_of_a_million(&empty),
        )
        .goal(MEMORY_GOAL),
        row(
            "memory_per_million_1m",
            format!("  of 1 MiB each, with the store's buffers (from {large_count})"),
            Unit::Megabytes,
            large.megabytes_of_a_million(&half),
        ),
        row(
            "open_after_crash",
            format!("opening {count} chunks after a crash"),
            Unit::Seconds,
            small.after_crash_seconds,
        )
        .goal(OPEN_GOAL),
        row(
            "open_after_close",
            "  after a clean shutdown".to_owned(),
            Unit::Seconds,
            small.seconds,
        ),
        row(
            "create_4k",
            "new chunks with 4 KiB, depth 256".to_owned(),
            Unit::Operations,
            small.created_per_second,
        ),
    ])
}

/// Fills a disk, ends the process without closing it, and then opens it several times with an empty
/// page cache.
async fn see(bench: &Bench, chunks: u32, length: u32) -> Result<Seen, Failure> {
    bench.progress(&format!("a disk with {chunks} chunks of {length} bytes"));
    let disk = bench.dir.join(format!("records-{chunks}"));
    let build = Task::Build {
        disk: disk.clone(),
        chunks,
        length,
    };
    let built = start(build, Freed::Kept).await?;
    let mut opened = Vec::new();
    // The first opening follows the crash.
    for opening in 0..=OPENINGS {
        let dir = disk.clone();
        let forgotten = move || process::forget_cached(&dir);
        bench.env.blocking(forgotten).await?;
        // The time is measured after the crash, the memory in later openings.
        let freed = match opening {
            0 => Freed::Kept,
            _ => Freed::GivenBack,
        };
        opened.push(start(Task::Open { disk: disk.clone() }, freed).await?);
    }
    // The disk is removed at the end of the benchmark. That takes minutes if the file system
    // discards freed blocks.
    let all = |name| -> Result<Vec<f64>, Failure> {
        opened.iter().map(|report| number(report, name)).collect()
    };
    let (seconds, grown_bytes) = (all("seconds")?, all("grown_bytes")?);
    Ok(Seen {
        chunks: number(&built, "chunks")?,
        created_per_second: number(&built, "per_second")?,
        after_crash_seconds: seconds[0],
        seconds: median(&seconds[1..]).unwrap_or_default(),
        grown_bytes: median(&grown_bytes[1..]).unwrap_or_default(),
    })
}

fn number(report: &Value, name: &str) -> Result<f64, Failure> {
    let number = report.get(name).and_then(Value::as_f64);
    number.ok_or_else(|| format!("a child process of the benchmark did not report {name}").into())
}

/// How a process handles memory that it has freed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Freed {
    /// Keeps it for a while, like servers do.
    Kept,
    /// Returns it to the system at once, which takes time. Otherwise it would be counted as memory
    /// of records.
    GivenBack,
}

async fn start(task: Task, freed: Freed) -> Result<Value, Failure> {
    let mut command = Command::new(std::env::current_exe()?);
    command.arg(child::FLAG).args(task.arguments());
    if freed == Freed::GivenBack {
        command.env("MIMALLOC_PURGE_DELAY", "0");
    }
    command
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .kill_on_drop(true);
    // `output` would also take the error messages.
    let output = command.spawn()?.wait_with_output().await?;
    if output.status.success() {
        Ok(serde_json::from_slice(&output.stdout)?)
    } else {
        Err(format!("a child process of the benchmark failed: {}", output.status).into())
    }
}
