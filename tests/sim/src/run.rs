//! One run: start a cluster, inject faults, end them, and check the rules.

use std::{sync::Arc, time::Duration};

use common::{
    backoff::Backoff,
    env::{Env, Mistake, Task},
    panics,
    shutdown::Shutdown,
};
use discovery::RoutingCache;
use types::{checksum::Checksum, routing::RoutingInfo};

use crate::{
    checks::{archive::Archive, chain_invariants, linearizable, quotas::Quotas, replicas_equal},
    context::Context,
    faults::Faults,
    history::{Action, CELLS},
    load::{
        races::{self, Races},
        snapshots::Snapshots,
    },
    operator, pauses,
    scenario::{Load, Scenario},
    world::World,
};

/// How long clients may take to complete their operations after the end of all faults.
const FINISH_LIMIT: Duration = Duration::from_secs(120);
/// After a pause of the writers that faults have made as long as possible, the next one has to wait
/// this long (protocol SN3).
const NEXT_PAUSE_MAX: Duration = Duration::from_secs(9 * 30);
/// How long the repair of damaged chunks may take after that.
const REPAIR_LIMIT: Duration = Duration::from_secs(30);
/// The longest time for a whole run. All waits are bounded, so a longer run is stuck.
const RUN_LIMIT: Duration = Duration::from_secs(30 * 60);

/// Many more versions of the map than the faults of a run can cause.
const MAPS_MAX: u32 = 2000;

/// The mistakes that runs with chunks must find, which shows that their checks work.
pub const MISTAKES: [Mistake; 12] = [
    Mistake::SkipLease,
    Mistake::AcknowledgeEarly,
    Mistake::ServePending,
    Mistake::ForgetChannels,
    Mistake::ForgetFloors,
    Mistake::HandOverEarly,
    Mistake::SecondMove,
    Mistake::DeleteUnlisted,
    Mistake::ShareSpace,
    Mistake::SkipHeartbeat,
    Mistake::TrustFirstDisk,
    Mistake::TrustAnyDigest,
];

/// The mistakes that runs with files must find.
pub const FILE_MISTAKES: [Mistake; 7] = [
    Mistake::KeepName,
    Mistake::CloseEarly,
    Mistake::ReturnEarly,
    Mistake::UnlockEarly,
    Mistake::SyncLater,
    Mistake::SkipCapability,
    Mistake::SkipConfirmation,
];

/// The mistakes that show when writers pause with unsent data.
pub const PAUSE_MISTAKES: [Mistake; 2] = [Mistake::CloseEarly, Mistake::SendOldData];

/// The mistakes with the marks of several servers on FoundationDB. The model in
/// `tests/suites/model` has most of them too.
pub const MARK_MISTAKES: [Mistake; 15] = [
    Mistake::GrantWithoutMark,
    Mistake::MarkAfterRead,
    Mistake::ReuseSnapshot,
    Mistake::MarksWithoutConflict,
    Mistake::TellFirstUnit,
    Mistake::AnswerTellEarly,
    Mistake::GrantBeforeDone,
    Mistake::DoneAfterUnknown,
    Mistake::KeepDoubtedMark,
    Mistake::ClearHeldMark,
    Mistake::ClearWithoutConflict,
    Mistake::RenewWhenRetired,
    Mistake::RemoveRecordEarly,
    Mistake::KeepOtherTerm,
    Mistake::KeepOvertakenReply,
];

/// The mistakes of a metadata server whose namespace is on the chains.
pub const CHAIN_MISTAKES: [Mistake; 1] = [Mistake::AppendAnywhere];

/// The mistakes with layers that need clients and chains. `meta/tests/filesets/mistakes.rs` has
/// those that need only metadata servers.
pub const LAYER_MISTAKES: [Mistake; 13] = [
    Mistake::FreezeWithoutSeal,
    Mistake::WriteSealed,
    Mistake::SealWithoutWaiting,
    Mistake::ReadSealed,
    Mistake::KeepStack,
    Mistake::RetiredIsHole,
    Mistake::ForgottenIsNew,
    Mistake::CopyUpAgain,
    Mistake::CutOnlyTop,
    Mistake::SealOneChain,
    Mistake::SealBelowLength,
    Mistake::NoLateSeal,
    Mistake::SealBeforeTags,
];

/// The mistakes with erasure coding. `directed::coded` finds them.
pub const CODE_MISTAKES: [Mistake; 3] = [
    Mistake::MissingShardIsHole,
    Mistake::GiveUpReplicasEarly,
    Mistake::RebuildFromStaleMember,
];

/// Mistakes that thousands of seeds can miss. A test of the managers' plans finds the first,
/// `directed::moves` the second, and `directed::partial` and `directed::outages` the others.
pub const RARE_MISTAKES: [Mistake; 10] = [
    Mistake::ResyncOldTarget,
    Mistake::ReportDeletionEarly,
    Mistake::SkipStepDown,
    Mistake::ReopenEarly,
    Mistake::ForgetTerms,
    Mistake::ReadWithoutLog,
    Mistake::RunOldRequest,
    Mistake::TrustOldLocks,
    Mistake::RepeatAbandoned,
    Mistake::ServeEvicted,
];

/// The result of a run.
#[derive(Clone, Debug, Default)]
pub struct Report {
    /// The seed.
    pub seed: u64,
    /// Violations of rules, each with its evidence.
    pub violations: Vec<String>,
    /// The number of operations of all clients, and of the successful ones.
    pub operations: (usize, usize),
    /// The number of faults, without the faults of single messages on the network.
    pub faults: u32,
    /// Chunks whose history took too long to check.
    pub undecided: u32,
    /// Simulated time.
    pub elapsed: Duration,
    /// The checksum of the whole log.
    pub checksum: Checksum,
    /// The log.
    pub log: Vec<String>,
}

impl Report {
    /// Takes what a run has noted, and ends its network.
    pub(crate) fn finish(&mut self, context: &Context) {
        self.violations = context.take_violations();
        self.elapsed = context.log.elapsed();
        (self.log, self.checksum) = context.log.take();
        context.network.remove_all();
    }
}

/// Runs one seed on this thread.
pub fn run(seed: u64, load: Load) -> Report {
    run_with(seed, load, None)
}

/// Runs one seed, and plants `mistake` if it is given.
///
/// # Panics
/// If the system cannot create a runtime.
pub fn run_with(seed: u64, load: Load, mistake: Option<Mistake>) -> Report {
    run_judged(seed, mistake, async |env, report| {
        judge(env, Scenario::draw(env, load), report).await
    })
}

/// Runs `judge`, which fills the report. Its error and all panics count as violations.
pub(crate) fn run_judged(
    seed: u64,
    mistake: Option<Mistake>,
    judge: impl AsyncFnOnce(&Env, &mut Report) -> Result<(), String>,
) -> Report {
    panics::watch();
    common::metrics::disable();
    let runtime = runtime(seed);
    let mut report = Report {
        seed,
        ..Report::default()
    };
    let result =
        runtime.block_on(async { judge(&Env::seeded_with(seed, mistake), &mut report).await });
    report.violations.extend(result.err());
    // This also ends all tasks that still wait.
    drop(runtime);
    let panics = panics::take();
    report.violations.extend(
        panics
            .into_iter()
            .map(|panic| format!("a task panicked: {panic}")),
    );
    report
}

pub(crate) fn runtime(seed: u64) -> tokio::runtime::Runtime {
    mgmtd::fix_randomness(seed);
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .start_paused(true)
        .rng_seed(tokio::runtime::RngSeed::from_bytes(&seed.to_le_bytes()))
        .build()
        .expect("a runtime needs a few descriptors")
}

/// The differences between replicas when no update is in progress. The clients have ended, but
/// damaged chunks may still be repaired.
async fn compare_replicas(env: &Env, world: &World) -> Vec<String> {
    let pauses = Backoff::new(Duration::from_millis(10), Duration::from_secs(1));
    let equal = pauses.until(env, async || {
        replicas_equal::check(world).is_empty().then_some(())
    });
    match env.timeout(REPAIR_LIMIT, equal).await {
        Ok(()) => Vec::new(),
        Err(_) => replicas_equal::check(world),
    }
}

async fn judge(env: &Env, scenario: Scenario, report: &mut Report) -> Result<(), String> {
    let mut world = World::start(env, scenario).await?;
    let context = world.context.clone();
    context.log.add(format_args!("{:?}", world.scenario));
    let mut faults = Faults::new();
    let (routing, seen) = (world.routing.clone(), context.clone());
    let scenario = world.scenario.clone();
    let lived = tokio::select! {
        lived = live(&mut world, &mut faults) => lived,
        broken = look_at_maps(&routing, &seen, &scenario) => Err(broken),
        () = env.sleep(RUN_LIMIT) => Err(format!("the run did not end within {RUN_LIMIT:?}")),
    };
    match lived {
        Ok(()) => context.violated(compare_replicas(env, &world).await),
        Err(error) => context.violated([error]),
    }
    let chunks = 0..world.scenario.chunks;
    let (broken, undecided) = match world.scenario.load {
        Load::Chunks => linearizable::check(&context.history, chunks),
        Load::Files
        | Load::Access
        | Load::Pauses
        | Load::Servers
        | Load::Chains
        | Load::Snapshots
        | Load::Coded
        | Load::Quotas => {
            let raced = races::files(chunks.end);
            linearizable::check_files(&context.history, chunks.chain(raced))
        }
    };
    context.violated(broken);
    report.faults = faults.count;
    report.undecided = undecided;
    report.operations = context.history.counts();
    report.finish(&context);
    Ok(())
}

/// Injects the faults, ends them, and proves that the cluster works again.
async fn live(world: &mut World, faults: &mut Faults) -> Result<(), String> {
    operator::prepare(world).await?;
    if world.scenario.load == Load::Pauses {
        pauses::run(world).await?;
    }
    let stop = Shutdown::new();
    let share =
        world.scenario.operations_per_chunk * world.scenario.chunks / world.scenario.clients;
    let clients = world.clients.clone().into_iter();
    let mut clients: Vec<Task<()>> = clients
        .map(|client| client.start(share.max(1), stop.signal()))
        .collect();
    for lane in (0..races::LANES).filter(|_| world.scenario.load == Load::Servers) {
        let races = Races {
            context: world.context.clone(),
            placement: world.clients[0].placement,
            lane,
            other_clients: world.scenario.clients,
            has_short_faults: world.scenario.has_short_faults,
        };
        clients.push((world.context.env).spawn("sim-races", races.run()));
    }
    let archive = Archive::start(world, stop.signal()).await?;
    clients.extend(Quotas::start(world, stop.signal()).await?);
    if world.scenario.load.has_snapshots() {
        let snapshots = Snapshots {
            context: world.context.clone(),
            clients: world.clients.clone(),
        };
        clients.push((world.context.env).spawn("sim-snapshots", snapshots.run(stop.signal())));
    }
    let is_short = world.scenario.load == Load::Access;
    let intruder = world.intruder.clone().map(|intruder| {
        let attacks = async move { intruder.run(is_short).await };
        world.context.env.spawn("sim-intruder", attacks)
    });
    let operating = operator::start(world);
    faults.run(world).await?;
    operating.abort();
    if let Some(intruder) = intruder.as_ref().filter(|_| !is_short) {
        intruder.abort();
    }
    faults.heal(world).await?;
    if let Some(intruder) = intruder {
        let _ended = intruder.join().await;
    }
    operator::allow_rebuilds(world).await?;
    world.wait_until_recovered().await?;
    operator::finish(world).await?;
    stop.trigger();
    let finished = async {
        for client in clients {
            let _ended = client.join().await;
        }
    };
    let limit = match world.scenario.load {
        Load::Snapshots | Load::Coded | Load::Quotas => FINISH_LIMIT + NEXT_PAUSE_MAX,
        _ => FINISH_LIMIT,
    };
    let finished = world.context.env.timeout(limit, finished).await;
    finished.map_err(|_| format!("clients are not done {limit:?} after the repair"))?;
    if let Some(archive) = archive {
        Archive::finish(archive, world, limit).await?;
    }
    prove(world).await?;
    // The managers may learn only now about events before the end of the faults.
    world.wait_until_recovered().await
}

/// Reads every chunk, writes to it, and reads it again. After these writes, no update is in
/// progress or pending (W11), so the replicas must be equal.
async fn prove(world: &World) -> Result<(), String> {
    let client = &world.clients[0];
    for chunk in 0..world.scenario.chunks {
        for action in [Action::Read, client.write(0, CELLS), Action::Read] {
            let done = client.run(chunk, action).await;
            done.map_err(|status| {
                format!("{action:?} of chunk {chunk} after the recovery: {status}")
            })?;
        }
    }
    Ok(())
}

/// Checks every published map. Ends if a chain keeps changing forever, because then the simulated
/// time would never advance.
async fn look_at_maps(routing: &RoutingCache, context: &Context, scenario: &Scenario) -> String {
    let mut maps = routing.subscribe();
    let mut before: Arc<RoutingInfo> = maps.borrow_and_update().clone();
    for _ in 0..MAPS_MAX {
        if maps.changed().await.is_err() {
            return "the subscription to the map has ended".to_owned();
        }
        let after = maps.borrow_and_update().clone();
        context.violated(chain_invariants::check(&before, &after));
        context.violated(operator::check_replicas(scenario, &before, &after));
        context.violated(operator::check_space(scenario, &after));
        before = after;
    }
    format!("{MAPS_MAX} maps and no end: {:?}", before.chains)
}
