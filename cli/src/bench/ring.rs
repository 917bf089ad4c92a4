//! `penstock bench ring`: measures reads and writes through a ring of a mount.
//!
//! The mount is a process of its own, as for users. One thread of this process uses one ring. Small
//! files are also read through the kernel, for comparison.

mod files;
mod mounted;
mod requests;

use std::{fs::File, io::Write as _, os::fd::AsFd as _, path::Path, sync::Arc};

use anyhow::{Context as _, ensure};
use common::env::Env;
use measure::{
    Failure, LARGE_BYTES,
    load::Done,
    table::{Goal, Row},
};
use ring::{Direction, Io, Memory, RingOptions, Session};

use self::{mounted::Mounted, requests::Requests};
use super::compare::{self, Access, Operations};
use crate::{
    args::{Load, RingArgs},
    dev::temporary::Servers,
};

/// The amount of random data that writes choose from, so that adjacent blocks on the disk differ.
const PAYLOAD_BYTES: u32 = 16 * LARGE_BYTES;
/// The most microseconds that a single read may take longer than on the disk.
const ADDED_LATENCY_GOAL: f64 = 60.0;

/// Runs the command.
pub(crate) async fn run(env: &Env, args: &RingArgs) -> anyhow::Result<()> {
    let open =
        async |servers: &Servers, dir: &Path| RingAccess::open(env, args, servers, dir).await;
    compare::run(env, &args.compare, 1, open).await
}

/// Access through a ring of a mount.
struct RingAccess {
    env: Env,
    args: RingArgs,
    mount: Mounted,
    target: Target,
}

/// What a measurement uses.
#[derive(Clone)]
struct Target {
    session: Session,
    file: Arc<ring::File>,
    /// The length of the file in chunks, each with `LARGE_BYTES`.
    chunks: u32,
    /// Random data for writes.
    payload: Arc<Memory>,
}

impl RingAccess {
    async fn open(
        env: &Env,
        args: &RingArgs,
        servers: &Servers,
        dir: &Path,
    ) -> anyhow::Result<Self> {
        let mount = Mounted::start(&servers.cluster_file(), dir, args.compare.transport).await?;
        let (clock, point, chunks) = (env.clone(), mount.point().to_owned(), args.compare.size);
        let target = env.blocking(move || Target::open(&clock, &point, chunks));
        Ok(Self {
            env: env.clone(),
            args: args.clone(),
            target: target.await.context("use a ring of the mount")?,
            mount,
        })
    }

    /// Waiting for a ring blocks a thread, so this uses one for blocking work.
    async fn transfer(
        &self,
        direction: Direction,
        operations: Operations,
    ) -> Result<Done, Failure> {
        let (env, target) = (self.env.clone(), self.target.clone());
        let work = move || Requests::new(&env, &target, direction, operations)?.perform();
        self.env.blocking(work).await
    }
}

impl Target {
    fn open(env: &Env, mount: &Path, chunks: u32) -> anyhow::Result<Self> {
        let session = Session::at(mount)?;
        let file = open(&mount.join("data"))?;
        Ok(Self {
            file: Arc::new(session.register(file.as_fd())?),
            chunks,
            payload: Arc::new(payload(env, &session, &mount.join("payload"))?),
            session,
        })
    }
}

fn open(path: &Path) -> std::io::Result<File> {
    let mut options = File::options();
    options.read(true).write(true).create(true).truncate(true);
    options.open(path)
}

/// Fills shared memory with random data. The ring itself does this, with the data of a file.
fn payload(env: &Env, session: &Session, path: &Path) -> anyhow::Result<Memory> {
    let words = (0..PAYLOAD_BYTES / 8).map(|_| env.random_u64().to_le_bytes());
    let mut file = open(path)?;
    file.write_all(&words.flatten().collect::<Vec<u8>>())?;
    file.sync_all()?;
    // Registered until the result is there.
    let source = session.register(file.as_fd())?;
    let memory = session.allocate(PAYLOAD_BYTES as usize, None)?;
    let ring = session.ring(&RingOptions::new(Direction::Read))?;
    ring.prepare(&Io {
        memory: &memory,
        memory_offset: 0,
        file: &source,
        file_offset: 0,
        length: u64::from(PAYLOAD_BYTES),
    })?;
    ring.submit()?;
    let mut done = Vec::new();
    ring.wait(&mut done, 1, 1, None)?;
    let read = done.first().map(|done| done.result);
    ensure!(
        read == Some(i64::from(PAYLOAD_BYTES)),
        "the ring has read {read:?} bytes of {PAYLOAD_BYTES}"
    );
    Ok(memory)
}

impl Access for RingAccess {
    fn goal(&self, load: Load) -> Option<Goal> {
        match load {
            Load::LargeReads => Some(Goal::Ratio(0.95)),
            Load::SmallReads => Some(Goal::Ratio(0.8)),
            Load::SingleReads => Some(Goal::AtMost(ADDED_LATENCY_GOAL)),
            Load::LargeWrites => Some(Goal::Ratio(0.85)),
            Load::SmallWrites => None,
        }
    }

    /// The program and both processes of the mount.
    fn client_pids(&self) -> Vec<u32> {
        [&[std::process::id()], self.mount.pids()].concat()
    }

    async fn read(&self, operations: Operations) -> Result<Done, Failure> {
        self.transfer(Direction::Read, operations).await
    }

    async fn write(&self, operations: Operations) -> Result<Done, Failure> {
        self.transfer(Direction::Write, operations).await
    }

    async fn more(&self) -> Result<Vec<Row>, Failure> {
        let compare = &self.args.compare;
        let default = if compare.only.is_empty() {
            files::fitting_into(compare.size)
        } else {
            0
        };
        let count = self.args.files.unwrap_or(default);
        if count == 0 {
            return Ok(Vec::new());
        }
        let session = &self.target.session;
        let row = files::measure(
            &self.env,
            session,
            self.mount.point(),
            count,
            compare.rounds,
        );
        Ok(vec![row.await?])
    }

    async fn close(self) -> anyhow::Result<()> {
        drop(self.target);
        self.mount.end(&self.env).await
    }
}
