//! One run: start a cluster, inject faults, end them, and check the rules.

use std::{sync::Arc, time::Duration};

use common::{
    backoff::Backoff,
    env::{Env, Task},
    panics,
    shutdown::Shutdown,
};
use discovery::RoutingCache;
use types::{checksum::Checksum, routing::RoutingInfo};

use crate::load::snapshots::Snapshots;
use crate::{
    checks::{archive::Archive, chain_invariants, linearizable, replicas_equal},
    context::Context,
    faults::Faults,
    history::{Action, CELLS},
    load::races::{self, Races},
    operator, pauses,
    scenario::{Load, Scenario},
    world::World,
};

/// How long clients may take to complete their operations after the end of all faults.
const FINISH_LIMIT: Duration = Duration::from_secs(120);
/// After a pause of the writers that faults have made as long as possible, the next one has to wait this long (protocol SN3).
const NEXT_PAUSE_MAX: Duration = Duration::from_secs(9 * 30);
/// How long the repair of damaged chunks may take after that.
const REPAIR_LIMIT: Duration = Duration::from_secs(30);
/// The longest time for a whole run. All waits are bounded, so a longer run is stuck.
const RUN_LIMIT: Duration = Duration::from_secs(30 * 60);

/// Many more versions of the map than the faults of a run can cause.
const MAPS_MAX: u32 = 2000;

/// Mistakes that a run can plant to test the checks. Search for the name to find the code.
///
/// - `skip-lease`: a node keeps answering when its lease has expired (M4).
/// - `acknowledge-early`: an update that the successor did not accept is committed as if there were no successor (W11).
/// - `serve-pending`: a read returns a pending version (D2).
/// - `forget-channels`: a retry runs again (W2).
/// - `forget-floors`: the version number of a removed chunk is forgotten, so a late message about the chunk is accepted
///   (W12).
/// - `hand-over-early`: a move takes the old target out of service before the new one serves (OP3).
/// - `second-move`: a chain gets another move before its first one has ended (OP1).
/// - `delete-unlisted`: a node deletes the targets that the map lacks (OP4).
/// - `share-space`: two copies to one disk begin together, and their space is counted once (OP9).
/// - `skip-heartbeat`: a chain continues without a target that has left, before another one was heard from (OP16).
///
/// With files also:
/// - `skip-recall`: a file is used although another client has its write lease (LE10).
/// - `return-early`: a client gives a write lease, or the right to manage locks, back before others can see what it has written (LE9, LE10).
/// - `forget-terms`: a new metadata server does not wait for the terms of its predecessor (LE7).
/// - `unlock-early`: a client releases a lock before others can see what it has written (N9).
/// - `sync-later`: the metadata server answers before it has synced a commit (DU7).
/// - `skip-capability`: a storage node serves reads without checking their capabilities (AU14).
/// - `skip-confirmation`: the removal of a key returns before the servers have confirmed it (AU4).
///
/// The crash tests of the engine use one more, `reuse-early` (E5).
pub const MISTAKES: [&str; 12] = [
    "skip-lease",
    "acknowledge-early",
    "serve-pending",
    "forget-channels",
    "forget-floors",
    "hand-over-early",
    "second-move",
    "delete-unlisted",
    "share-space",
    "skip-heartbeat",
    "trust-first-disk",
    "trust-any-digest",
];

/// The same for clients that use files.
///
/// - `keep-name`: a client uses a cached name after a notice about it (LE4).
pub const FILE_MISTAKES: [&str; 8] = [
    "keep-name",
    "skip-recall",
    "return-early",
    "forget-terms",
    "unlock-early",
    "sync-later",
    "skip-capability",
    "skip-confirmation",
];

/// The same for writers that pause.
///
/// - `end-lease-early`: a write lease ends when others have waited for it for 5 s (DU1).
/// - `send-old-data`: a client that was cut off does not check whether others have written since (DU3).
pub const PAUSE_MISTAKES: [&str; 2] = ["end-lease-early", "send-old-data"];

/// The same for several servers on FoundationDB. Most of them are those of the model in `tests/suites/model`.
///
/// - `grant-without-mark`, `mark-after-read`: a lease is granted although the mark was not stored before the request read (MS2).
/// - `reuse-snapshot`: a transaction joins a round whose version was requested before it began (RO1).
/// - `marks-without-conflict`: a change does not conflict with a new mark (MS3).
/// - `tell-first-unit`, `answer-tell-early`, `grant-before-done`: clients are not told, not waited for, or get a lease too early (MS4).
/// - `done-after-unknown`, `keep-doubted-mark`: a commit can take effect after leases were granted again (MS5).
/// - `clear-held-mark`, `clear-without-conflict`: a mark is removed that is in use (MS6).
/// - `renew-when-retired`, `remove-record-early`: a record is gone while its server's clients have terms (MS7, MS8).
/// - `keep-other-term`: a client keeps answers of an earlier term (UN4).
/// - `keep-overtaken-reply`: it caches a reply although a notice has arrived since the request (LE4).
///
/// `directed` uses one more, `ask-once`: a removal that has waited for long does not ask again who has the file open (LE5).
pub const MARK_MISTAKES: [&str; 15] = [
    "grant-without-mark",
    "mark-after-read",
    "reuse-snapshot",
    "marks-without-conflict",
    "tell-first-unit",
    "answer-tell-early",
    "grant-before-done",
    "done-after-unknown",
    "keep-doubted-mark",
    "clear-held-mark",
    "clear-without-conflict",
    "renew-when-retired",
    "remove-record-early",
    "keep-other-term",
    "keep-overtaken-reply",
];

/// The same for their write leases (MS9).
///
/// - `lend-despite-marks`, `lend-without-conflict`, `lend-after-recall`: a write lease is given although another client uses the file.
/// - `skip-second-read`, `forget-moved-leases`, `end-lease-of-retired`: a file is used without what was written under its lease.
pub const LENDING_MISTAKES: [&str; 6] = [
    "lend-despite-marks",
    "lend-without-conflict",
    "lend-after-recall",
    "skip-second-read",
    "forget-moved-leases",
    "end-lease-of-retired",
];

/// The same for the namespace on the chains.
///
/// - `append-anywhere`: an entry is written although the log does not end there (NL4).
/// - `read-without-log`: a server answers reads and grants terms although its appends do not succeed (NL3).
pub const CHAIN_MISTAKES: [&str; 2] = ["append-anywhere", "read-without-log"];

/// The same for layers.
///
/// - `freeze-without-seal`, `write-sealed`, `seal-without-waiting`: a frozen layer can still change (LY4, LY5).
/// - `read-sealed`, `keep-stack`, `retired-is-hole`: a client reads with an old stack (LY8, LY9).
/// - `copy-up-again`: a chunk is copied to the top although another client has done that (LY3).
/// - `cut-only-top`: a truncate leaves the limits of frozen layers as they are (LY7).
/// - `seal-one-chain`, `seal-below-length`, `no-late-seal`: a top is not sealed on all of its chains (LY5).
/// - `seal-before-tags`: an update that has run is refused, and runs again in the next top (LY4).
/// - `freeze-without-recall`, `buffer-without-top`: a snapshot lacks the data of a file that was closed (LY5, LY6).
///
/// `meta/tests/filesets/mistakes.rs` has those that need only metadata servers.
pub const LAYER_MISTAKES: [&str; 14] = [
    "freeze-without-seal",
    "write-sealed",
    "seal-without-waiting",
    "read-sealed",
    "keep-stack",
    "retired-is-hole",
    "copy-up-again",
    "cut-only-top",
    "seal-one-chain",
    "seal-below-length",
    "no-late-seal",
    "seal-before-tags",
    "freeze-without-recall",
    "buffer-without-top",
];

/// The same for erasure coding. `directed::coded` finds them.
///
/// - `missing-shard-is-hole`: a client reads zeros for a shard that its member lacks (EC5).
/// - `give-up-replicas-early`: a coded layer replaces the replicas although not all of its shards are stored (RW3).
/// - `rebuild-from-stale-member`: a rebuild ends although too few other members serve to show all stripes (EC8).
pub const CODE_MISTAKES: [&str; 3] = [
    "missing-shard-is-hole",
    "give-up-replicas-early",
    "rebuild-from-stale-member",
];

/// Old faults that only one of hundreds or thousands of seeds shows.
///
/// - `resync-old-target`: the old target of a move is resynced and serves again before it is removed (OP3).
/// - `report-deletion-early`: a node reports a target as deleted before that is durable.
pub const RARE_MISTAKES: [&str; 2] = ["resync-old-target", "report-deletion-early"];

/// The result of a run.
#[derive(Clone, Debug)]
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

/// Runs one seed on this thread.
pub fn run(seed: u64, load: Load) -> Report {
    run_with(seed, load, None)
}

/// Runs one seed, and plants one of the `MISTAKES` if it is given.
///
/// # Panics
/// If the system cannot create a runtime.
pub fn run_with(seed: u64, load: Load, mistake: Option<&'static str>) -> Report {
    panics::watch();
    common::metrics::disable();
    let runtime = runtime(seed);
    let mut report = runtime.block_on(async {
        let env = Env::seeded_with(seed, mistake);
        let scenario = Scenario::draw(&env, load);
        judge(seed, &env, scenario).await
    });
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

/// The differences between replicas when no update is in progress. The clients have ended, but damaged chunks may still
/// be repaired.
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

async fn judge(seed: u64, env: &Env, scenario: Scenario) -> Report {
    let mut report = Report {
        seed,
        violations: Vec::new(),
        operations: (0, 0),
        faults: 0,
        undecided: 0,
        elapsed: Duration::ZERO,
        checksum: Checksum::default(),
        log: Vec::new(),
    };
    let mut world = match World::start(env, scenario).await {
        Ok(world) => world,
        Err(error) => {
            report.violations.push(error);
            return report;
        }
    };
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
        | Load::Coded => {
            let raced = races::files(chunks.end);
            linearizable::check_files(&context.history, chunks.chain(raced))
        }
    };
    context.violated(broken);
    report.violations = context.take_violations();
    report.faults = faults.count;
    report.undecided = undecided;
    report.operations = context.history.counts();
    report.elapsed = context.log.elapsed();
    (report.log, report.checksum) = context.log.take();
    context.network.remove_all();
    report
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
            closes_early: world.scenario.closes_early,
        };
        clients.push((world.context.env).spawn("sim-races", races.run()));
    }
    let archive = Archive::start(world, stop.signal()).await?;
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
        Load::Snapshots | Load::Coded => FINISH_LIMIT + NEXT_PAUSE_MAX,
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

/// Reads every chunk, writes to it, and reads it again. After these writes, no update is in progress or pending (W11),
/// so the replicas must be equal.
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

/// Checks every published map. Ends if a chain keeps changing forever, because then the simulated time would never
/// advance.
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
