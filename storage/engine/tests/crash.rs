//! Power failures at each step of scripted workloads, and at random steps of random ones.
//! Afterwards, acknowledged updates exist, others exist completely or not at all, and the engine
//! continues from there.
//!
//! The power also fails during recovery, several times in a row. A case determines everything: the
//! workload, the last step, and which sectors of unsynced writes survive. A failed test prints how
//! to run its case alone.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use common::{
    env::{Env, Mistake},
    testing::by_effort,
};
use engine::{Change, Engine, EngineConfig, EngineError, device::mem::PowerSwitch};
use types::id::ChainId;

use crate::{
    history::History,
    support::{
        MemDisk, SMALL, TARGET, apply, config, key, on_a_runtime, on_all_cores, pattern, put,
        read_all, request, settled, slot_config, write_at,
    },
    workload::{CHUNKS, Script, Worker, follow, live, scripts},
};

/// Runs a single case: `seed` for a random disk, `script.seed.step.recovery_step` for a script.
const CASE_VARIABLE: &str = "PENSTOCK_SEED";
/// The number of times that the engine is opened on one random disk.
const LIVES: u32 = 8;
/// The number of power failures at each step of a script. Different sectors survive each time.
const SEEDS: u64 = 5;
/// The recovery is tested step by step only after every third step of a script.
const STRIDE: usize = 3;
/// The power can also fail during background work in this period after opening.
const BACKGROUND_TIME: Duration = Duration::from_millis(400);

/// Counts of what happened.
#[derive(Clone, Copy, Debug, Default)]
struct Tally {
    crashes: u64,
    /// The number of versions that were pending after a crash.
    pending: u32,
    /// The number of acknowledged updates, discards, drops and syncs.
    answers: u64,
}

impl Tally {
    fn add(&mut self, other: Tally) {
        self.crashes += other.crashes;
        self.pending += other.pending;
        self.answers += other.answers;
    }

    fn sum(tallies: Vec<Tally>) -> Tally {
        let mut sum = Tally::default();
        tallies.into_iter().for_each(|tally| sum.add(tally));
        sum
    }
}

/// Prints how to run a case alone when it fails.
struct CaseOnPanic(String);

impl Drop for CaseOnPanic {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let case = &self.0;
            eprintln!(
                "failed: {CASE_VARIABLE}={case} cargo test --release -p penstock-engine crash"
            );
        }
    }
}

fn requested_case() -> Option<String> {
    std::env::var(CASE_VARIABLE).ok()
}

#[test]
fn after_a_loss_of_power_at_any_time_acknowledged_updates_are_there() {
    if let Some(case) = requested_case() {
        if let Ok(seed) = case.parse() {
            say!("{:?}", run_disk(seed));
        }
        return;
    }
    let wanted = by_effort::<u64>(500, 20_000, 1_000_000);
    let (next, crashes) = (Arc::new(AtomicU64::new(0)), Arc::new(AtomicU64::new(0)));
    let tally = Tally::sum(on_all_cores("crashes", move |_| {
        let mut tally = Tally::default();
        while crashes.load(Ordering::Relaxed) < wanted {
            let one = run_disk(next.fetch_add(1, Ordering::Relaxed));
            crashes.fetch_add(one.crashes, Ordering::Relaxed);
            tally.add(one);
        }
        tally
    }));
    say!("at random: {tally:?}");
    assert!(tally.crashes >= wanted && u64::from(tally.pending) > tally.crashes / 20);
}

/// These crashes must detect it when a slot becomes free too early (protocol E5).
#[test]
fn a_slot_that_is_reused_too_early_is_found() {
    let breaks = |number: &u64| {
        let case = Case::new(0, number % SEEDS, (1 + number / SEEDS) as i64, 0);
        std::panic::catch_unwind(|| case.run_with(Some(Mistake::ReuseEarly))).is_err()
    };
    let found = (0..100 * SEEDS).find(breaks);
    say!("ReuseEarly: found with crash {found:?}");
    assert!(found.is_some());
}

#[test]
fn after_a_loss_of_power_at_each_step_acknowledged_updates_are_there() {
    for_each_script("at each step", |script| {
        let mut tally = Tally::default();
        for seed in 0..SEEDS {
            for step in 1.. {
                let run = Case::new(script, seed, step, 0).run();
                tally.add(run.tally);
                if !run.interrupted {
                    break;
                }
            }
        }
        tally
    });
}

#[test]
fn after_a_loss_of_power_at_each_step_of_the_recovery_acknowledged_updates_are_there() {
    for_each_script("at each step of recoveries", |script| {
        let mut tally = Tally::default();
        for step in (1..).step_by(STRIDE) {
            for recovery_step in 1.. {
                let run = Case::new(script, SEEDS, step, recovery_step).run();
                tally.add(run.tally);
                if !run.interrupted {
                    return tally;
                }
                if !run.recovery_interrupted {
                    break;
                }
            }
        }
        tally
    });
}

/// Runs the scripts on all cores, or only the requested case.
fn for_each_script(what: &str, work: impl Fn(usize) -> Tally + Clone + Send + 'static) {
    if let Some(text) = requested_case() {
        if let Some(case) = Case::parse(&text) {
            say!("{:?}", case.run().tally);
        }
        return;
    }
    let next = Arc::new(AtomicU64::new(0));
    let tally = Tally::sum(on_all_cores("crashes", move |_| {
        let mut tally = Tally::default();
        loop {
            let script = next.fetch_add(1, Ordering::Relaxed) as usize;
            if script >= scripts().len() {
                return tally;
            }
            tally.add(work(script));
        }
    }));
    say!("{what}: {tally:?}");
    assert!(tally.crashes > 100 && tally.pending > 10, "{tally:?}");
}

/// The result of `work`; `None` when the power fails first.
async fn until_failure<T>(power: &PowerSwitch, work: impl Future<Output = T>) -> Option<T> {
    tokio::select! {
        biased;
        () = power.failed() => None,
        result = work => Some(result),
    }
}

/// A power failure at a step of a script, and possibly another one at a step of the recovery.
struct Case {
    script: Script,
    seed: u64,
    step: i64,
    /// 0 means a random step or none.
    recovery_step: i64,
}

struct Run {
    tally: Tally,
    /// Whether the power failed before the script had ended.
    interrupted: bool,
    /// Whether the power failed before the recovery had ended.
    recovery_interrupted: bool,
}

impl Case {
    fn new(script: usize, seed: u64, step: i64, recovery_step: i64) -> Self {
        Self {
            script: scripts().swap_remove(script),
            seed,
            step,
            recovery_step,
        }
    }

    fn parse(text: &str) -> Option<Self> {
        let (name, numbers) = text.split_once('.')?;
        let numbers: Vec<i64> = numbers
            .split('.')
            .map(|number| number.parse().expect("a number"))
            .collect();
        let script = scripts().iter().position(|script| script.name == name);
        let script = script.expect("there is such a script");
        Some(Self::new(
            script,
            numbers[0].unsigned_abs(),
            numbers[1],
            numbers[2],
        ))
    }

    fn run(&self) -> Run {
        self.run_with(None)
    }

    fn run_with(&self, mistake: Option<Mistake>) -> Run {
        let (name, seed) = (self.script.name, self.seed);
        let (step, recovery_step) = (self.step, self.recovery_step);
        let _case = CaseOnPanic(format!("{name}.{seed}.{step}.{recovery_step}"));
        on_a_runtime(async {
            let env = Env::seeded_with(seed, mistake);
            let chunks = self.script.chunks.len() as u32;
            let mut disk = TestDisk::start(&env, chunks).await;
            if name == "freed_slots" {
                // It needs a chunk from before the last checkpoint, whose slot nothing else holds.
                let engine = disk.open().await;
                follow(&env, &engine, &self.script, &disk.history)
                    .await
                    .unwrap();
                engine.close().await;
            }
            let power = PowerSwitch::failing_after(step);
            disk.crash(power.clone());
            let work = async {
                let engine = disk.open().await;
                follow(&env, &engine, &self.script, &disk.history)
                    .await
                    .unwrap();
                engine.close().await;
            };
            let interrupted = until_failure(&power, work).await.is_none();
            let recovery_interrupted = match recovery_step {
                0 => disk.crash_the_recovery_at_random().await,
                step => disk.crash_the_recovery(step).await,
            };
            disk.compare().await;
            Run {
                tally: disk.tally(),
                interrupted,
                recovery_interrupted,
            }
        })
    }
}

/// Runs one disk through several crashes.
fn run_disk(seed: u64) -> Tally {
    let _case = CaseOnPanic(seed.to_string());

    on_a_runtime(async {
        let env = Env::seeded(seed);
        let mut disk = TestDisk::start(&env, CHUNKS).await;
        for _ in 0..LIVES {
            let length = if env.random_below(6) == 0 { 1500 } else { 150 };
            let power = PowerSwitch::failing_after(1 + env.random_below(length) as i64);
            disk.crash(power.clone());
            let life = async {
                let engine = disk.open().await;
                live(&env, &engine, &disk.history).await
            };
            if let Some(error) = until_failure(&power, life).await {
                panic!("lives end with a crash: {error}");
            }
            disk.crash_the_recovery_at_random().await;
            disk.compare().await;
        }
        disk.tally()
    })
}

/// A disk that is used for a long time, and the states that may be found on it.
struct TestDisk {
    env: Env,
    config: EngineConfig,
    disk: MemDisk,
    history: History,
    crashes: u64,
    pending: u32,
}

impl TestDisk {
    async fn start(env: &Env, chunks: u32) -> Self {
        let disk = Self {
            env: env.clone(),
            config: EngineConfig {
                // Less data to copy at each crash.
                preallocate_bytes: 64 << 10,
                ..config()
            },
            disk: MemDisk::new(env, PowerSwitch::lasting()),
            history: History::new(chunks),
            crashes: 0,
            pending: 0,
        };
        let engine = disk.open().await;
        engine.create_target(TARGET, ChainId(1)).await.unwrap();
        engine.close().await;
        disk
    }

    fn tally(&self) -> Tally {
        Tally {
            crashes: self.crashes,
            pending: self.pending,
            answers: self.history.answers(),
        }
    }

    fn crash(&mut self, power: Arc<PowerSwitch>) {
        self.disk = self.disk.crash(&self.env, power);
        self.crashes += 1;
    }

    /// Kills only the process; the power does not fail.
    fn kill(&mut self) {
        self.disk = self.disk.kill(&self.env, PowerSwitch::lasting());
    }

    async fn open(&self) -> Engine {
        self.disk.open(&self.env, self.config.clone()).await
    }

    /// Crashes the disk, and lets the power fail again at a step of the recovery, or after it.
    /// Returns whether it failed during the recovery.
    async fn crash_the_recovery(&mut self, step: i64) -> bool {
        let power = PowerSwitch::failing_after(step);
        self.crash(power.clone());
        let recovery = async {
            let engine = self.open().await;
            self.env.sleep(BACKGROUND_TIME).await;
            engine
        };
        let recovered = until_failure(&power, recovery).await;
        power.cut();
        recovered.is_none()
    }

    async fn crash_the_recovery_at_random(&mut self) -> bool {
        let mut interrupted = false;
        for _ in 0..self.env.random_below(3) {
            let step = 1 + self.env.random_below(40) as i64;
            interrupted = self.crash_the_recovery(step).await;
        }
        interrupted
    }

    /// Opens the disk after the last crash, compares it with the history, and continues from the
    /// state found.
    async fn compare(&mut self) {
        if self.env.random_below(4) == 0 {
            // The state that is found now must survive the next crash.
            self.kill();
        } else {
            self.crash(PowerSwitch::lasting());
        }
        let engine = self.open().await;
        engine.check().unwrap();
        self.pending += self.history.compare(&engine).await;
        let answered = self.continue_updates(&engine).await;
        answered.unwrap();
        settled(&self.env, &engine).await;
        self.history.compare(&engine).await;
        if self.env.random_below(4) == 0 {
            engine.close().await;
            let engine = self.open().await;
            engine.check().unwrap();
            self.history.compare(&engine).await;
            engine.close().await;
        }
    }

    async fn continue_updates(&self, engine: &Engine) -> Result<(), EngineError> {
        for index in 0..self.history.chunk_count() {
            let worker = Worker {
                env: &self.env,
                engine,
                history: &self.history,
                index,
            };
            let payload = pattern(self.env.random_u64(), SMALL);
            let block = self.env.random_below(8) as u32;
            worker
                .update(write_at(block * SMALL, &payload), &payload)
                .await?;
            worker.commit().await?;
        }
        Ok(())
    }
}

/// The commit after an update is written with the next batch. Both survive when the next update has
/// been acknowledged.
#[tokio::test]
async fn a_commit_becomes_durable_with_the_next_update() {
    let env = Env::seeded(1);
    let power = PowerSwitch::lasting();
    let disk = MemDisk::new(&env, power.clone());
    let engine = disk.open(&env, config()).await;
    engine.create_target(TARGET, ChainId(1)).await.unwrap();
    put(&engine, key(0), 1, 0, b"first").await;
    let change = Change::Replace { length: 5 };
    engine
        .update(request(key(1), 1, change, b"other"))
        .await
        .unwrap();
    power.cut();
    let engine = disk
        .crash(&env, PowerSwitch::lasting())
        .open(&env, config())
        .await;
    let meta = engine.get(key(0)).unwrap().unwrap();
    assert_eq!((meta.commit_version.0, meta.pending), (1, None));
    let other = engine.get(key(1)).unwrap().unwrap();
    assert_eq!(other.pending.map(|pending| pending.length), Some(5));
    apply(&engine, key(1), 1, change, b"again").await.unwrap();
    assert_eq!(read_all(&engine, key(1)).await.unwrap(), b"again");
}

/// A killed process leaves bytes that can be read but are lost in the next power failure. Changes
/// that the next process bases on them must survive.
#[test]
fn state_found_after_a_kill_survives_a_power_failure() {
    for step in 1..60 {
        for seed in 0..6 {
            on_a_runtime(async {
                let env = Env::seeded(seed * 1000 + step);
                let disk = MemDisk::new(&env, PowerSwitch::lasting());
                let engine = disk.open(&env, slot_config()).await;
                engine.create_target(TARGET, ChainId(1)).await.unwrap();
                engine.close().await;
                let power = PowerSwitch::failing_after(step as i64);
                let disk = disk.kill(&env, power.clone());
                let life = async {
                    let engine = disk.open(&env, slot_config()).await;
                    for version in 1..=u32::MAX {
                        let content = pattern(u64::from(version), 9000);
                        put(&engine, key(0), version, 0, &content).await;
                    }
                };
                until_failure(&power, life).await;
                let disk = disk.kill(&env, PowerSwitch::lasting());
                let engine = disk.open(&env, config()).await;
                let found = engine.get(key(0)).unwrap();
                // The data of this update go into the log. Its slot lies in a file that the
                // previous process may have grown.
                put(&engine, key(1), 1, 0, &pattern(1, 4096)).await;
                engine.sync().await.unwrap();
                let disk = disk.crash(&env, PowerSwitch::lasting());
                let engine = disk.open(&env, config()).await;
                assert_eq!(engine.get(key(0)).unwrap(), found);
                if found.is_some_and(|meta| meta.exists) {
                    read_all(&engine, key(0)).await.unwrap();
                }
                let content = read_all(&engine, key(1)).await.unwrap();
                assert!(content == pattern(1, 4096));
                engine.check().unwrap();
            });
        }
    }
}
