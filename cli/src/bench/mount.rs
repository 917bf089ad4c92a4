//! `penstock bench mount`: compares a mounted directory with the raw disk.
//!
//! Programs use a mount through the kernel, so fio and plain system calls make the load, and no
//! servers are started.

use std::{
    fs::{self, File},
    io,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread,
    time::Duration,
};

use anyhow::Context as _;
use common::{env::Env, shutdown::termination};
use measure::{
    Failure, LARGE_BYTES, SMALL_BYTES,
    fio::{self, Fio, FioFiles, Job},
    scratch::Scratch,
    table::{self, Row, Unit},
};
use serde_json::json;

use super::failure;
use crate::{args::MountBenchArgs, out};

/// The number of small files that are created, looked up and removed.
const SMALL_FILES: u32 = 2000;
/// How many threads do that at the same time.
const THREADS: [u32; 2] = [1, 4];
/// A single operation on a small file takes less than this.
const END_PAUSE: Duration = Duration::from_millis(500);
/// Writing to this file empties the caches of the kernel. It needs root.
const DROP_CACHES: &str = "/proc/sys/vm/drop_caches";

/// A load of fio. Names that end with `_cached` go through the page cache. `write_1m` writes a new
/// file.
struct Load {
    key: &'static str,
    title: &'static str,
    kind: &'static str,
    block_bytes: u32,
    depth: u32,
}

const fn load(
    key: &'static str,
    title: &'static str,
    kind: &'static str,
    block_bytes: u32,
    depth: u32,
) -> Load {
    Load {
        key,
        title,
        kind,
        block_bytes,
        depth,
    }
}

const LARGE: u32 = LARGE_BYTES;
const SMALL: u32 = SMALL_BYTES;

/// In the order in which they run.
const LOADS: [Load; 7] = [
    load(
        "write_1m",
        "1 MiB writes to a new file, O_DIRECT, depth 8",
        "write",
        LARGE,
        8,
    ),
    load(
        "write_1m_cached",
        "1 MiB writes, then fsync",
        "write",
        LARGE,
        1,
    ),
    load(
        "read_1m",
        "1 MiB reads, O_DIRECT, depth 16",
        "read",
        LARGE,
        16,
    ),
    load(
        "read_1m_cached",
        "1 MiB reads, nothing cached",
        "read",
        LARGE,
        1,
    ),
    load(
        "read_4k_single",
        "4 KiB random reads, one at a time",
        "randread",
        SMALL,
        1,
    ),
    load(
        "read_4k",
        "4 KiB random reads, depth 32",
        "randread",
        SMALL,
        32,
    ),
    load(
        "overwrite_4k",
        "4 KiB durable random writes, depth 16",
        "randwrite",
        SMALL,
        16,
    ),
];

impl Load {
    fn job(&self) -> Job {
        Job {
            kind: self.kind,
            block_bytes: self.block_bytes,
            depth: self.depth,
            sync_every: if self.kind == "randwrite" {
                self.depth
            } else {
                0
            },
            is_cached: self.key.ends_with("_cached"),
        }
    }

    fn files(&self) -> FioFiles {
        match self.key {
            "write_1m" => FioFiles::NewSynced,
            _ => FioFiles::Prepared,
        }
    }
}

/// Runs the command.
pub(crate) async fn run(env: &Env, args: &MountBenchArgs) -> anyhow::Result<()> {
    let fio = fio::version().map_err(failure)?;
    let scratch = |dir: &Path| {
        Scratch::new(env, dir).with_context(|| format!("cannot write in {}", dir.display()))
    };
    let (mounted, raw) = (scratch(&args.dir)?, scratch(&args.raw)?);
    let is_interrupted = Arc::new(AtomicBool::new(false));
    let work = measure(env, args, [mounted.path(), raw.path()], &is_interrupted);
    let rows = tokio::select! {
        rows = work => rows.map_err(failure),
        asked = termination() => {
            asked.context("listen for SIGTERM and SIGINT")?;
            // The threads that make small files end before the files are removed.
            is_interrupted.store(true, Ordering::Relaxed);
            env.sleep(END_PAUSE).await;
            Err(anyhow::anyhow!("interrupted"))
        }
    };
    let removed = [mounted.close(), raw.close()];
    // Report the first error.
    let rows = rows?;
    for removed in removed {
        removed.context("remove the files of the benchmark")?;
    }
    if args.json {
        return out::json(&json!({
            "fio": fio,
            "size_bytes": u64::from(args.size) << 20,
            "seconds": args.seconds,
            "rounds": args.rounds,
            "figures": table::json("penstock", &rows),
        }));
    }
    out::say(&table::text("penstock", &rows));
    out::say(&format!("{} rounds, {fio}", args.rounds));
    Ok(())
}

async fn measure(
    env: &Env,
    args: &MountBenchArgs,
    dirs: [&Path; 2],
    is_interrupted: &Arc<AtomicBool>,
) -> Result<Vec<Row>, Failure> {
    let size = u64::from(args.size) << 20;
    let fio = |dir: &Path| Fio::new(dir.join("fio"), size, args.seconds);
    let programs = dirs.map(fio);
    out::progress("preparing the files of fio");
    for fio in &programs {
        fio.lay_out().await?;
    }
    let mut rows = Vec::new();
    for load in LOADS {
        let unit = match load.block_bytes {
            SMALL_BYTES => Unit::Operations,
            each => Unit::Bytes { each },
        };
        let mut row = Row::new(load.key, load.title, unit);
        for round in 1..=args.rounds {
            out::progress(&format!("{}, round {round}", load.title));
            let mut rates = Vec::new();
            for fio in &programs {
                drop_caches(env).await;
                rates.push(
                    fio.run(load.job(), &load.files())
                        .await?
                        .operations_per_second,
                );
            }
            row.add(rates[0], Some(rates[1]));
        }
        rows.push(row);
    }
    for threads in THREADS {
        rows.extend(small_files(env, args.rounds, threads, dirs, is_interrupted).await?);
    }
    Ok(rows)
}

/// Empties the caches of the kernel, if this process may do that.
async fn drop_caches(env: &Env) {
    let dropped = env.blocking(|| {
        rustix::fs::sync();
        fs::write(DROP_CACHES, "3")
    });
    if let Err(error) = dropped.await {
        tracing::debug!(%error, "the caches of the kernel were not emptied");
    }
}

/// Creates small files, looks them up when nothing is cached, and removes them.
async fn small_files(
    env: &Env,
    rounds: u32,
    threads: u32,
    dirs: [&Path; 2],
    is_interrupted: &Arc<AtomicBool>,
) -> Result<Vec<Row>, Failure> {
    type Step = fn(&Path) -> io::Result<()>;
    let steps: [(&str, &str, Step); 3] = [
        ("create", "small files created", |path| {
            File::create_new(path).map(drop)
        }),
        ("stat", "  looked up, nothing cached", |path| {
            fs::symlink_metadata(path).map(drop)
        }),
        ("remove", "  removed", |path| fs::remove_file(path)),
    ];
    let mut rows = steps.map(|(key, title, _)| {
        let title = format!("{title}, {threads} at a time");
        Row::new(&format!("{key}_{threads}"), &title, Unit::Operations)
    });
    for round in 1..=rounds {
        out::progress(&format!("small files, {threads} at a time, round {round}"));
        let mut rates = Vec::new();
        for dir in dirs {
            let dir = dir.join(format!("small-{threads}-{round}"));
            for thread in 0..threads {
                fs::create_dir_all(dir.join(thread.to_string()))?;
            }
            let mut of_dir = Vec::new();
            for (_, _, step) in steps {
                drop_caches(env).await;
                let (clock, dir, ends) = (env.clone(), dir.clone(), is_interrupted.clone());
                let step = move |path: &Path| {
                    if ends.load(Ordering::Relaxed) {
                        Err(io::ErrorKind::Interrupted.into())
                    } else {
                        step(path)
                    }
                };
                let rate = env.blocking(move || rate(&clock, &dir, threads, &step));
                of_dir.push(rate.await?);
            }
            rates.push(of_dir);
        }
        for (index, row) in rows.iter_mut().enumerate() {
            row.add(rates[0][index], Some(rates[1][index]));
        }
    }
    Ok(rows.into())
}

/// Takes a step for all files, divided among threads. Returns how many were done per second.
fn rate(
    env: &Env,
    dir: &Path,
    threads: u32,
    step: &(dyn Fn(&Path) -> io::Result<()> + Sync),
) -> io::Result<f64> {
    let begin = env.now();
    thread::scope(|scope| {
        let of_thread = |thread: u32| {
            let dir = dir.join(thread.to_string());
            move || (0..SMALL_FILES / threads).try_for_each(|n| step(&dir.join(n.to_string())))
        };
        let running: Vec<_> = (0..threads)
            .map(|thread| scope.spawn(of_thread(thread)))
            .collect();
        let panicked = |_| io::Error::other("a thread of the benchmark has panicked");
        running
            .into_iter()
            .try_for_each(|thread| thread.join().map_err(panicked)?)
    })?;
    let seconds = env.now().duration_since(begin).as_secs_f64();
    Ok(f64::from(SMALL_FILES / threads * threads) / seconds)
}
