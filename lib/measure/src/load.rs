//! A load generator: concurrent tasks, each of which executes one operation after the other.

use std::{sync::Arc, time::Duration};

use common::{
    buf::{BufPool, SharedBuf},
    env::Env,
};
use types::checksum::Checksum;

use crate::{Failure, LARGE_BYTES, SMALL_BYTES, latency::Latencies};

/// The number of large payloads. There are several, so that adjacent chunks on the disk differ.
const LARGE_PAYLOADS: usize = 16;

/// Random data with its checksums. It is created before the measurement starts.
#[derive(Clone, Debug)]
pub struct Payloads {
    large: Arc<[(SharedBuf, Checksum)]>,
    small: Arc<[(SharedBuf, Checksum)]>,
}

impl Payloads {
    /// Creates the payloads.
    pub fn new(env: &Env, pool: &BufPool) -> Self {
        let mut random = Random::new(env);
        let large = (0..LARGE_PAYLOADS).map(|_| {
            let mut buf = pool.allocate(LARGE_BYTES as usize);
            for word in buf.as_chunks_mut().0 {
                *word = random.next().to_le_bytes();
            }
            buf.freeze()
        });
        let with_checksum = |buf: SharedBuf| {
            let checksum = Checksum::of(&buf);
            (buf, checksum)
        };
        let large: Arc<[_]> = large.map(with_checksum).collect();
        let (first, _) = &large[0];
        let step = SMALL_BYTES as usize;
        let small = (0..first.len() / step).map(|at| first.slice(at * step..(at + 1) * step));
        let small = small.map(with_checksum).collect();
        Self { large, small }
    }

    /// Chooses a payload at random: a large one if `length` is that of large requests, else a small
    /// one.
    pub fn choose(&self, length: u32, random: &mut Random) -> (SharedBuf, Checksum) {
        let from = if length == LARGE_BYTES {
            &self.large
        } else {
            &self.small
        };
        let choice = random.below(u32::try_from(from.len()).unwrap_or(u32::MAX));
        from[choice as usize].clone()
    }
}

/// A random number generator for one task. The shared one of `Env` has a lock, whose cost would be
/// measured too.
#[derive(Debug)]
pub struct Random(u64);

impl Random {
    /// Creates a generator with a random seed.
    pub fn new(env: &Env) -> Self {
        Self(env.random_u64() | 1)
    }

    fn next(&mut self) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        self.0
    }

    /// A number below `limit`.
    pub fn below(&mut self, limit: u32) -> u32 {
        let number = ((self.next() >> 32) * u64::from(limit)) >> 32;
        u32::try_from(number).expect("the product of two numbers of 32 bits, of which 32 are left")
    }
}

/// The operations of one task.
pub trait Work: Send + 'static {
    /// Executes one operation. Returns false when there is nothing left to do.
    fn step(&mut self) -> impl Future<Output = Result<bool, Failure>> + Send;
}

/// The result of a load.
#[derive(Clone, Debug, Default)]
pub struct Done {
    /// The number of operations.
    pub operations: u64,
    /// The duration.
    pub elapsed: Duration,
    /// The latencies of the operations.
    pub latencies: Latencies,
}

impl Done {
    /// Operations per second.
    pub fn per_second(&self) -> f64 {
        self.operations as f64 / self.elapsed.as_secs_f64()
    }

    /// Adds the result of another run.
    pub fn add(&mut self, other: &Done) {
        self.operations += other.operations;
        self.elapsed += other.elapsed;
        self.latencies.merge(&other.latencies);
    }
}

/// Runs the workers until the time limit is reached or there is nothing left to do.
///
/// # Errors
/// The error of the first worker that failed.
pub async fn drive<W: Work>(
    env: &Env,
    workers: impl IntoIterator<Item = W>,
    limit: Duration,
) -> Result<Done, Failure> {
    let workers: Vec<W> = workers.into_iter().collect();
    let start = env.now();
    let deadline = start + limit;
    let tasks = workers.into_iter().map(|mut worker| {
        let clock = env.clone();
        env.spawn("bench-load", async move {
            let (mut done, mut begun) = (Done::default(), clock.now());
            while begun < deadline && worker.step().await? {
                let now = clock.now();
                done.operations += 1;
                done.latencies.add(now - begun);
                begun = now;
            }
            Ok::<Done, Failure>(done)
        })
    });
    let tasks: Vec<_> = tasks.collect();
    let mut total = Done::default();
    for task in tasks {
        total.add(&task.join().await.ok_or("a task of the load panicked")??);
    }
    total.elapsed = env.now() - start;
    Ok(total)
}
