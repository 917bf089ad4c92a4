//! Measures the speed of one disk through the engine and compares it with fio on the same disk:
//! `cargo bench -p penstock-engine`.
//!
//! Measurements vary, so the engine and fio alternate for several rounds, and the result is the
//! median of the ratios. Invariants: fio runs only while no engine is open, so that background work
//! of one never slows down the other. A result never fails the run; it is printed next to its goal.
//! All files are in one directory, which is removed at the end, also after an error or a signal.
#![warn(clippy::cast_possible_truncation, clippy::cast_sign_loss)]

mod child;
mod load;
mod options;
mod records;
mod speed;

use std::{
    io,
    path::{Path, PathBuf},
    process::ExitCode,
};

use common::{buf::BufPool, env::Env, shutdown::termination};
use measure::{
    Failure,
    fio::{self, Fio},
    load::Payloads,
    process,
    scratch::Scratch,
    table::{self, Row},
};
use serde_json::json;
use tokio::runtime::Runtime;

use self::options::{Invocation, Options, Section};

/// Memory for unused buffers: more than any measurement has in flight.
const POOL_BYTES: usize = 64 << 20;

/// The context of all measurements.
pub(crate) struct Bench {
    pub(crate) env: Env,
    pub(crate) options: Options,
    /// The directory for all files of this run.
    pub(crate) dir: PathBuf,
    pub(crate) pool: BufPool,
    pub(crate) payloads: Payloads,
    pub(crate) fio: Fio,
}

impl Bench {
    fn new(options: Options, dir: &Path) -> Self {
        let env = Env::real();
        let pool = BufPool::new(POOL_BYTES);
        let payloads = Payloads::new(&env, &pool);
        let fio = Fio::new(dir.join("fio"), options.size, options.seconds);
        Self {
            env,
            options,
            dir: dir.to_owned(),
            pool,
            payloads,
            fio,
        }
    }

    /// Prints progress to standard error. Standard output contains only the table.
    pub(crate) fn progress(&self, text: &str) {
        eprintln!("{text}");
    }

    async fn measure(&self) -> Result<Vec<Row>, Failure> {
        let mut rows = Vec::new();
        let wants = |section| self.options.wants(section);
        if wants(Section::Reads) || wants(Section::Writes) || wants(Section::Overwrites) {
            self.progress("preparing the file of fio");
            self.fio.lay_out().await?;
        }
        if wants(Section::Writes) {
            rows.extend(speed::new_chunks(self).await?);
        }
        if wants(Section::Reads) || wants(Section::Writes) || wants(Section::Overwrites) {
            self.progress("preparing the chunks");
            speed::fill(self).await?;
        }
        if wants(Section::Reads) {
            rows.extend(speed::reads(self).await?);
        }
        if wants(Section::Writes) {
            rows.extend(speed::replacements(self).await?);
        }
        if wants(Section::Overwrites) {
            rows.extend(speed::overwrites(self).await?);
        }
        if wants(Section::Records) {
            // The records need the space.
            speed::clear(self).await?;
            rows.extend(records::measure(self).await?);
        }
        Ok(rows)
    }
}

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn runtime(threads: u32) -> io::Result<Runtime> {
    tokio::runtime::Builder::new_multi_thread()
        .worker_threads(threads as usize)
        .enable_all()
        .build()
}

fn run(options: Options) -> Result<(), Failure> {
    let version = fio::version()?;
    let scratch = Scratch::new(&Env::real(), &options.dir)?;
    process::check_space(scratch.path(), options.space_needed())?;
    let runtime = runtime(options.threads)?;
    let outcome = runtime.block_on(async {
        let bench = Bench::new(options, scratch.path());
        let rows = tokio::select! {
            rows = bench.measure() => rows?,
            signal = termination() => {
                signal?;
                return Err("interrupted".into());
            }
        };
        print(&bench.options, &version, &rows)
    });
    // Stop everything that uses the files before removing them.
    drop(runtime);
    eprintln!(
        "removing the data; this takes minutes if the file system discards freed blocks on the disk"
    );
    scratch.close()?;
    outcome
}

#[allow(clippy::print_stdout, reason = "the result of the program")]
fn print(options: &Options, fio: &str, rows: &[Row]) -> Result<(), Failure> {
    if options.json {
        let object = json!({
            "fio": fio,
            "size_bytes": options.size,
            "seconds": options.seconds,
            "rounds": options.rounds,
            "threads": options.threads,
            "chunks": options.chunks,
            "figures": table::json("engine", rows),
        });
        println!("{}", serde_json::to_string_pretty(&object)?);
        return Ok(());
    }
    println!("{}", table::text("engine", rows));
    println!(
        "raw is {fio} with io_uring and O_DIRECT on a file of {} MiB; {} alternating rounds of {} s each.",
        options.size >> 20,
        options.rounds,
        options.seconds
    );
    println!(
        "fio uses one thread; the engine and its callers use {}.",
        options.threads
    );
    println!(
        "The ratio is the median over all rounds; the spread is the smallest and the largest ratio."
    );
    Ok(())
}

fn main() -> ExitCode {
    let outcome = match options::parse(std::env::args().skip(1)) {
        Ok(Invocation::Help) => {
            options::print_help();
            Ok(())
        }
        Ok(Invocation::Child(task)) => child::run(task),
        Ok(Invocation::Measure(options)) => run(options),
        Err(error) => Err(error.into()),
    };
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("engine benchmark: {error}");
            ExitCode::FAILURE
        }
    }
}
