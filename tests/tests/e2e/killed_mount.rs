//! The process of a mount is killed while programs write through it. What was synced, closed or
//! renamed must be complete afterwards. The rest of each file may contain only what was written
//! there. The files lie in the root, which is never delegated, so `close` always waits.

use std::{
    fs::{self, File},
    io::{self, Write as _},
    os::unix::fs::{FileExt as _, OpenOptionsExt as _},
    path::{Path, PathBuf},
    sync::atomic::{AtomicBool, AtomicI64, Ordering},
};

use common::testing::{by_effort, seed_or};
use rand::{RngExt as _, SeedableRng as _, rngs::SmallRng};
use rustix::fs::OFlags;
use tests::{cluster::Cluster, history::History, process, run};

/// `PENSTOCK_SEED` changes it. It determines what the programs write and the number of operations
/// before each kill.
const SEED: u64 = 20;
/// The smallest possible value, so that the files have many chunks.
const CHUNK_SIZE: usize = 64 << 10;
/// The most operations of all programs together before a kill.
const OPERATIONS_MAX: i64 = 1_000;
/// The length of a file that is overwritten at random.
const OVERWRITTEN: usize = 5 * CHUNK_SIZE + 1234;

/// Kills the process of the mount after a number of operations, at once after the last of them has
/// returned. So data that an operation leaves in the memory of this process is lost.
struct Killer {
    mount: u32,
    operations_left: AtomicI64,
    killed: AtomicBool,
}

impl Killer {
    /// A program calls this after each operation, and stops if the result is an error. Then the
    /// operation may have failed.
    fn returned<T>(&self, result: io::Result<T>) -> Result<T, Killed> {
        // The flag is set before the kill. So if it is not set here, the process was alive when the
        // operation returned.
        if self.killed.load(Ordering::SeqCst) {
            return Err(Killed);
        }
        Ok(result.expect("operations succeed while the mount is alive"))
    }

    /// Call this after the result of the operation was recorded.
    fn count(&self) {
        if self.operations_left.fetch_sub(1, Ordering::SeqCst) == 1 {
            self.killed.store(true, Ordering::SeqCst);
            process::kill_group(self.mount);
        }
    }
}

/// The mount was killed.
#[derive(Debug)]
struct Killed;

/// What a program expects of a file.
struct Expected {
    path: PathBuf,
    history: History,
}

impl Expected {
    fn new(path: PathBuf) -> Self {
        let history = History::default();
        Self { path, history }
    }

    fn check(&self) -> Result<(), String> {
        let found = fs::read(&self.path).map_err(|error| error.to_string());
        let checked = found.and_then(|found| self.history.check(&found, CHUNK_SIZE));
        checked.map_err(|error| format!("{}: {error}", self.path.display()))
    }
}

/// A program: writes files with this stem until the mount is killed, and records what it expects of
/// them.
type Program = fn(&Killer, &Path, &mut SmallRng, &mut Vec<Expected>) -> Result<(), Killed>;

/// Bytes without zeros, see `History`.
fn content(rng: &mut SmallRng, length: usize) -> Vec<u8> {
    (0..length).map(|_| rng.random_range(1..=255)).collect()
}

/// Appends to a file, syncs it now and then, and sometimes closes and reopens it. `flags` are used
/// for opening it.
fn append(
    killer: &Killer,
    path: PathBuf,
    flags: OFlags,
    rng: &mut SmallRng,
    files: &mut Vec<Expected>,
) -> Result<(), Killed> {
    let mut options = File::options();
    let bits = i32::try_from(flags.bits()).expect("flags of open(2)");
    options.write(true).create(true).custom_flags(bits);
    let mut file = killer.returned(options.open(&path))?;
    files.push(Expected::new(path.clone()));
    let history = &mut files.last_mut().expect("it was just added").history;
    loop {
        let (offset, length) = (history.length(), rng.random_range(1..3_000));
        let line = content(rng, length);
        history.writes(offset, line.clone());
        killer.returned(if flags == OFlags::APPEND {
            file.write_all(&line)
        } else {
            file.write_all_at(&line, offset as u64)
        })?;
        if flags == OFlags::DSYNC {
            history.synced();
        }
        killer.count();
        let next = rng.random_range(0..100);
        if next < 2 {
            killer.returned(file.sync_data())?;
            history.synced();
            killer.count();
        } else if next == 2 {
            drop(file);
            killer.returned(Ok(()))?;
            history.synced();
            killer.count();
            file = killer.returned(options.open(&path))?;
        }
    }
}

fn overwrite(
    killer: &Killer,
    stem: &Path,
    rng: &mut SmallRng,
    files: &mut Vec<Expected>,
) -> Result<(), Killed> {
    let path = stem.with_extension("overwritten");
    let file = killer.returned(File::create(&path))?;
    files.push(Expected::new(path));
    let history = &mut files.last_mut().expect("it was just added").history;
    let mut range = 0..OVERWRITTEN;
    loop {
        let bytes = content(rng, range.len());
        history.writes(range.start, bytes.clone());
        killer.returned(file.write_all_at(&bytes, range.start as u64))?;
        killer.count();
        if range.len() == OVERWRITTEN || rng.random_range(0..40) == 0 {
            killer.returned(file.sync_all())?;
            history.synced();
            killer.count();
        }
        let start = rng.random_range(0..OVERWRITTEN);
        range = start..OVERWRITTEN.min(start + rng.random_range(1..20_000));
    }
}

fn write_small_files(
    killer: &Killer,
    stem: &Path,
    rng: &mut SmallRng,
    files: &mut Vec<Expected>,
) -> Result<(), Killed> {
    for number in 0.. {
        let path = stem.with_extension(format!("small-{number}"));
        let mut file = killer.returned(File::create(&path))?;
        files.push(Expected::new(path));
        let history = &mut files.last_mut().expect("it was just added").history;
        for _ in 0..rng.random_range(0..3) {
            let length = rng.random_range(1..40_000);
            let bytes = content(rng, length);
            history.writes(history.length(), bytes.clone());
            killer.returned(file.write_all(&bytes))?;
        }
        drop(file);
        killer.returned(Ok(()))?;
        history.synced();
        killer.count();
    }
    Ok(())
}

/// Replaces a file again and again, as editors and package managers do: writes a new file and
/// renames it. Half of the new files are still open at this time. Nothing is synced, but after the
/// rename the name must show the whole content.
fn replace(
    killer: &Killer,
    stem: &Path,
    rng: &mut SmallRng,
    files: &mut Vec<Expected>,
) -> Result<(), Killed> {
    let (new, path) = (stem.with_extension("new"), stem.with_extension("replaced"));
    killer.returned(File::create(&path))?;
    files.push(Expected::new(path.clone()));
    loop {
        let mut file = Some(killer.returned(File::create(&new))?);
        let length = rng.random_range(1..3 * CHUNK_SIZE);
        let bytes = content(rng, length);
        killer.returned(file.as_mut().map_or(Ok(()), |file| file.write_all(&bytes)))?;
        if rng.random() {
            file = None;
        }
        let mut replacement = Expected::new(path.clone());
        replacement.history.writes(0, bytes);
        replacement.history.synced();
        // If the mount dies during the rename, the name shows the old or the new file.
        files.push(replacement);
        killer.returned(fs::rename(&new, &path))?;
        files.drain(..files.len() - 1);
        killer.count();
        drop(file);
    }
}

/// Runs all programs until the mount is killed. Returns what each of them expects.
fn write_until_killed(killer: &Killer, stem: &Path, seed: u64) -> Vec<Vec<Expected>> {
    const PROGRAMS: [Program; 6] = [
        |killer, stem, rng, files| {
            append(
                killer,
                stem.with_extension("stream"),
                OFlags::empty(),
                rng,
                files,
            )
        },
        |killer, stem, rng, files| {
            append(
                killer,
                stem.with_extension("log"),
                OFlags::APPEND,
                rng,
                files,
            )
        },
        |killer, stem, rng, files| {
            append(
                killer,
                stem.with_extension("synced"),
                OFlags::DSYNC,
                rng,
                files,
            )
        },
        overwrite,
        write_small_files,
        replace,
    ];
    std::thread::scope(|scope| {
        let running = (0..).zip(PROGRAMS).map(|(number, program)| {
            scope.spawn(move || {
                let mut rng = SmallRng::seed_from_u64(seed * 100 + number);
                let mut files = Vec::new();
                let ended = program(killer, stem, &mut rng, &mut files);
                assert!(ended.is_err(), "programs write until the mount is killed");
                files
            })
        });
        let running: Vec<_> = running.collect();
        let ended = running.into_iter().map(|program| program.join());
        ended
            .map(|files| files.expect("the program saw no error"))
            .collect()
    })
}

/// The differences. The versions of the replaced file are alternatives, so one of them must be
/// right.
fn differences(programs: &[Vec<Expected>]) -> Vec<String> {
    let mut wrong = Vec::new();
    for files in programs {
        let failed: Vec<String> = files.iter().filter_map(|file| file.check().err()).collect();
        let are_versions = files.windows(2).all(|pair| pair[0].path == pair[1].path);
        if !are_versions || failed.len() == files.len() {
            wrong.extend(failed);
        }
    }
    wrong
}

#[test]
fn what_was_synced_or_renamed_survives_the_death_of_the_mount() {
    let (kills, seed) = (by_effort::<u64>(3, 10, 500), seed_or(SEED));
    let cluster = Cluster::up(&["--storage", "3", "--replicas", "3"]);
    let chunk_size = CHUNK_SIZE.to_string();
    let layout = ["set-layout", "/", "--chunk-size", &chunk_size];
    let layout = [&["admin", "file"][..], &layout, &["--stripe", "3"]].concat();
    cluster.command(&layout).expect_ok("set-layout");
    let mut rounds = Vec::new();
    for round in 0..kills {
        let seed = seed + round;
        let stem = cluster.mount().join(format!("seed-{seed}"));
        let operations = SmallRng::seed_from_u64(seed).random_range(5..OPERATIONS_MAX);
        let killer = Killer {
            mount: cluster.pid("mount"),
            operations_left: AtomicI64::new(operations),
            killed: AtomicBool::new(false),
        };
        let programs = write_until_killed(&killer, &stem, seed);
        cluster.dev_up(&[]).expect_ok("dev up");
        let wrong = differences(&programs);
        assert!(
            wrong.is_empty(),
            "after {operations} operations with PENSTOCK_SEED={seed}:\n{}",
            wrong.join("\n")
        );
        rounds.push(programs);
    }
    // The servers have ended some of the sessions of the killed mounts since then.
    let wrong: Vec<String> = rounds
        .iter()
        .flat_map(|programs| differences(programs))
        .collect();
    assert!(wrong.is_empty(), "later:\n{}", wrong.join("\n"));
    let files = rounds.iter().flatten().map(Vec::len).sum::<usize>();
    run::note(&format!("{kills} kills, {files} files checked"));
}
