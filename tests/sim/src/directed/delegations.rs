//! Judges mounts that defer changes (protocol DG1 to DG21).
//!
//! `twins` compares them with a mount that defers nothing, `races` lets two of them compete for
//! names, and `faults` interrupts a copy. Each run also fails if too few changes were deferred,
//! because it would prove nothing then. `locks` judges the delegation of a file's locks.

pub mod faults;
pub mod locks;
pub mod races;
pub mod twins;

mod program;
mod random;
mod trees;

use std::{error::Error, time::Duration};

use common::{
    env::{Env, Mistake},
    shutdown::Shutdown,
};
use files::{FileSystem, NewMode};
use net::LinkFaults;
use types::{id::InodeId, user::Identity};

use self::program::Program;
use crate::{
    keys::OPERATOR,
    load::Mount,
    metadata::Metadata,
    run::{Report, run_judged},
    scenario::{Load, Scenario},
    world::World,
};

const SECOND: Duration = Duration::from_secs(1);
/// After this time, the servers know the level of the cluster, and the mounts have their terms.
const START_TIME: Duration = Duration::from_secs(20);
/// A run that takes longer than this, besides its outage, is stuck.
const RUN_LIMIT: Duration = Duration::from_secs(1800);
/// With slower disks, a mount may not make enough changes in a second to ask for a delegation.
const DISK_LATENCY_MAX: Duration = Duration::from_millis(2);
/// The operations of the operator that run at a time.
const OPERATIONS_MAX: usize = 16;
/// All users may change a directory with this mode.
const PUBLIC: NewMode = NewMode {
    mode: 0o777,
    umask: 0,
};

/// The error says which rule is violated, or what else has failed.
type Verdict<T = ()> = Result<T, Box<dyn Error>>;

/// The kind of a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Setup {
    /// One metadata server has a store of its own.
    Embedded,
    /// Like `Embedded`, but the mounts have a grant for one tree, and cannot act as root.
    Granted,
    /// Three metadata servers share a FoundationDB.
    Shared,
    /// Two metadata servers have their namespace on the chains.
    Chains,
}

/// A healthy cluster with two mounts, which defer nothing at first.
struct Cluster {
    world: World,
    setup: Setup,
    /// The first one is a hard mount.
    mounts: [Mount; 2],
    /// It has no leases, so it always asks the servers.
    operator: FileSystem,
    _shutdown: Shutdown,
}

impl Cluster {
    async fn start(env: &Env, setup: Setup) -> Verdict<Self> {
        let world = Box::pin(start_world(env, setup)).await?;
        let context = &world.context;
        let mount = async |number: u32| match world.clients.get(number as usize - 1) {
            Some(client) => Ok(client.mount().clone()),
            None => Box::pin(Mount::connect(context, number))
                .await
                .map(|it| it.0),
        };
        let mounts = [mount(1).await?, mount(2).await?];
        let shutdown = Shutdown::new();
        let client = context.connect(OPERATOR, shutdown.signal()).await?;
        let operator = FileSystem::new(client, OPERATIONS_MAX);
        operator.start_reports();
        env.sleep(START_TIME).await;
        context.network.set_faults(LinkFaults {
            delay_max: Duration::from_millis(env.random_below(3)),
            ..LinkFaults::default()
        });
        Ok(Self {
            world,
            setup,
            mounts,
            operator,
            _shutdown: shutdown,
        })
    }

    fn env(&self) -> &Env {
        &self.world.context.env
    }

    /// Makes a directory at the top of the mounts.
    async fn make_top(&self, name: &str) -> Verdict<InodeId> {
        let (root, parent) = (Identity::root(), self.mounts[0].files.top());
        let made = self.operator.mkdir(&root, parent, name.as_bytes(), PUBLIC);
        Ok(made.await?.inode.id)
    }

    /// A program on the mount with this index, whose paths begin at `top`.
    fn program(&self, index: usize, top: InodeId) -> Program {
        Program::new(&self.world.context, &self.mounts[index], top)
    }
}

async fn start_world(env: &Env, setup: Setup) -> Result<World, String> {
    let load = match setup {
        Setup::Embedded | Setup::Granted => Load::Files,
        Setup::Shared => Load::Chunks,
        Setup::Chains => Load::Chains,
    };
    let calm = Scenario::calm(env, load);
    let scenario = Scenario {
        chains: 2,
        // Only the clients of the scenario get grants.
        clients: if setup == Setup::Granted { 2 } else { 0 },
        protected: setup == Setup::Granted,
        metadata_servers: 1 + u32::from(setup == Setup::Chains),
        disk_latency_max: calm.disk_latency_max.min(DISK_LATENCY_MAX),
        ..calm
    };
    let mut world = Box::pin(World::start(env, scenario)).await?;
    if setup == Setup::Shared {
        world.metadata = Metadata::healthy(&world.context, 3, world.directory());
        for server in &mut world.metadata {
            Box::pin(server.start()).await?;
        }
        world.wait_until_recovered().await?;
        // A client that comes before a server has stored its record does not choose that server.
        env.sleep(SECOND).await;
    }
    Ok(world)
}

/// Runs `judge` in a new cluster. It may take `RUN_LIMIT` and the time of its `outage`.
fn run_in_cluster(
    seed: u64,
    setup: Setup,
    outage: Duration,
    judge: impl AsyncFnOnce(&mut Cluster) -> Verdict,
) -> Report {
    run_with_mistake(seed, setup, outage, None, judge)
}

fn run_with_mistake(
    seed: u64,
    setup: Setup,
    outage: Duration,
    mistake: Option<Mistake>,
    judge: impl AsyncFnOnce(&mut Cluster) -> Verdict,
) -> Report {
    run_judged(seed, mistake, async move |env, report| {
        let started = Box::pin(Cluster::start(env, setup)).await;
        let mut cluster = started.map_err(|error| error.to_string())?;
        let judging = Box::pin(judge(&mut cluster));
        let result = env.timeout(RUN_LIMIT + outage, judging).await;
        report.finish(&cluster.world.context);
        let verdict = result.map_err(|_| "something still waits")?;
        verdict.map_err(|error| error.to_string())
    })
}

fn ensure(condition: bool, violation: impl FnOnce() -> String) -> Verdict {
    if condition {
        Ok(())
    } else {
        Err(violation().into())
    }
}

/// A random number in `0..limit`.
fn below(env: &Env, limit: usize) -> usize {
    usize::try_from(env.random_below(limit as u64)).unwrap_or(0)
}

/// A random time that is shorter than `limit_ms`.
fn shorter_than(env: &Env, limit_ms: u64) -> Duration {
    Duration::from_millis(env.random_below(limit_ms))
}
