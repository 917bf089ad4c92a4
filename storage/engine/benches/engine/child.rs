//! Child processes of the benchmark: one fills a disk and ends without closing it, as in a crash;
//! the other opens a disk with memory that was not used before.

use std::{
    fs::File,
    io,
    path::{Path, PathBuf},
    time::Duration,
};

use common::{buf::BufPool, env::Env};
use engine::{ChunkKey, Engine, EngineConfig, SizeClass};
use measure::{
    Failure, SMALL_BYTES,
    load::{Payloads, Work, drive},
    process,
};
use rustix::{
    fs::{FallocateFlags, fallocate, statvfs},
    io::Errno,
};
use serde_json::{Value, json};

use super::{
    POOL_BYTES,
    load::{self, Creator},
};

/// The option that marks the arguments of a child process.
pub(crate) const FLAG: &str = "--child";

/// The number of concurrent writes. Their records share syncs.
const DEPTH: u32 = 256;
/// Bytes that are kept at the start of a small slot: more than its content takes.
const KEPT_BYTES: u64 = 8192;
/// After this many chunks of one writer, the engine measures the free space again. It does not know
/// what was freed in its slots.
const MEASURE_EVERY: u32 = 64;
/// If space cannot be freed, the chunks use at most this fraction of it, because other work uses
/// the same disk.
const SPACE_PARTS: u64 = 2;
/// The configured capacity. The slots are mostly empty, so their total size may exceed the disk.
const CAPACITY_BYTES: u64 = 1 << 50;

/// The work of a child process.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Task {
    Build {
        disk: PathBuf,
        chunks: u32,
        length: u32,
    },
    Open {
        disk: PathBuf,
    },
}

impl Task {
    pub(crate) fn arguments(&self) -> Vec<String> {
        let name = |disk: &PathBuf| disk.display().to_string();
        match self {
            Task::Build {
                disk,
                chunks,
                length,
            } => vec![name(disk), chunks.to_string(), length.to_string()],
            Task::Open { disk } => vec![name(disk)],
        }
    }

    pub(crate) fn parse(arguments: impl Iterator<Item = String>) -> Result<Self, String> {
        let arguments: Vec<String> = arguments.collect();
        let number = |text: &String| text.parse::<u32>().map_err(|error| error.to_string());
        match arguments.as_slice() {
            [disk] => Ok(Task::Open { disk: disk.into() }),
            [disk, chunks, length] => Ok(Task::Build {
                disk: disk.into(),
                chunks: number(chunks)?,
                length: number(length)?,
            }),
            _ => Err(format!(
                "{FLAG} is only for child processes of the benchmark"
            )),
        }
    }
}

/// Runs the task and prints one JSON object.
#[allow(clippy::print_stdout, reason = "the parent process reads it")]
pub(crate) fn run(task: Task) -> Result<(), Failure> {
    let env = Env::real();
    let crash = matches!(task, Task::Build { .. });
    let runtime = super::runtime(super::options::THREADS)?;
    let report = runtime.block_on(async {
        match task {
            Task::Build {
                disk,
                chunks,
                length,
            } => build(&env, disk, chunks, length).await,
            Task::Open { disk } => open(&env, disk).await,
        }
    })?;
    println!("{report}");
    if crash {
        // Exit without closing or dropping anything.
        std::process::exit(0);
    }
    Ok(())
}

fn config() -> EngineConfig {
    EngineConfig {
        capacity_bytes: CAPACITY_BYTES,
        ..EngineConfig::default()
    }
}

async fn build(env: &Env, disk: PathBuf, chunks: u32, length: u32) -> Result<Value, Failure> {
    let pool = BufPool::new(POOL_BYTES);
    let payloads = Payloads::new(env, &pool);
    let engine = load::open(env, &pool, &disk, config()).await?;
    let sparse = length == SMALL_BYTES && can_punch(&disk)?;
    let chunks = if sparse || length != SMALL_BYTES {
        chunks
    } else {
        let status = statvfs(&disk)?;
        let slot_bytes = SizeClass::holding(length).map_or(1, SizeClass::slot_bytes);
        let space = status.f_bavail.saturating_mul(status.f_frsize) / SPACE_PARTS;
        chunks.min(u32::try_from(space / u64::from(slot_bytes))?)
    };
    let team = Creator::team(env, &engine, &payloads, chunks, length, DEPTH);
    let team = team.into_iter().map(|creator| Builder {
        creator,
        disk: sparse.then(|| disk.clone()),
        punched: 0,
    });
    let done = drive(env, team, Duration::from_secs(24 * 3600)).await?;
    Ok(json!({ "chunks": chunks, "per_second": done.per_second() }))
}

async fn open(env: &Env, disk: PathBuf) -> Result<Value, Failure> {
    let pool = BufPool::new(POOL_BYTES);
    let before = process::resident_bytes(std::process::id())?;
    let start = env.now();
    let engine = Engine::open(env, &disk, config(), pool).await?;
    let seconds = (env.now() - start).as_secs_f64();
    let grown = process::resident_bytes(std::process::id())?.saturating_sub(before);
    engine.close().await;
    Ok(json!({ "seconds": seconds, "grown_bytes": grown }))
}

/// Creates chunks and frees the space of their slots that the content does not use. A record costs
/// the same, and a million chunks fit on an ordinary disk.
struct Builder {
    creator: Creator,
    /// The directory of the disk, if space can be freed there.
    disk: Option<PathBuf>,
    punched: u32,
}

impl Work for Builder {
    async fn step(&mut self) -> Result<bool, Failure> {
        let Some(key) = self.creator.create().await? else {
            return Ok(false);
        };
        if let Some(disk) = &self.disk {
            punch(&self.creator.engine, key, disk)?;
            self.punched += 1;
            if self.punched.is_multiple_of(MEASURE_EVERY) {
                self.creator.engine.measure_space().await;
            }
        }
        Ok(true)
    }
}

/// Frees the space of a chunk's slot behind its content. `docs/internals/format/disk.md` describes
/// the location of slots.
fn punch(engine: &Engine, key: ChunkKey, disk: &Path) -> io::Result<()> {
    for position in engine.positions(key) {
        let file = disk.join("groups").join(format!("{}.dat", position.group));
        let file = File::options().write(true).open(file)?;
        let from = position.offset() + KEPT_BYTES;
        let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        fallocate(&file, flags, from, position.end() - from)?;
    }
    Ok(())
}

/// Whether the file system can free a part of a file.
fn can_punch(disk: &Path) -> io::Result<bool> {
    let file = tempfile::tempfile_in(disk)?;
    let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
    match fallocate(&file, flags, 0, KEPT_BYTES) {
        Ok(()) => Ok(true),
        Err(Errno::OPNOTSUPP) => Ok(false),
        Err(error) => Err(error.into()),
    }
}
