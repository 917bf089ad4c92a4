//! Runs a campaign, from the first process to the final checks.

use std::{sync::Arc, time::Duration};

use common::env::{Env, Task};
use discovery::RoutingCache;
use sim::{
    checks::{chain_invariants, linearizable},
    history::{CELL_BYTES, ROW_BYTES, Row},
    notes::Notes,
};
use types::{routing::RoutingInfo, version::ChainTableVersion};

use crate::{
    clients::{Clients, Round},
    cluster::Cluster,
    damage::Damage,
    files::{self, FileUser},
    ground::Ground,
    options::Options,
    replicas,
    report::Report,
    scene::Scenes,
    trouble::Trouble,
};

/// The approximate time for which clients work on the same chunks. This gives a history of some
/// hundred operations for each chunk.
const ROUND: Duration = Duration::from_secs(40);
/// The number of chunks in a round.
const CHUNKS: u32 = 24;
/// The longest pause between two scenes.
const PEACE_MAX: Duration = Duration::from_millis(1500);

struct Campaign {
    env: Env,
    ground: Ground,
    cluster: Cluster,
    clients: Clients,
    version: ChainTableVersion,
    scenes: Scenes,
    trouble: Trouble,
    report: Report,
    /// Completed rounds, with the content of their chunks.
    proven: Vec<(Round, Vec<Row>)>,
}

/// Runs the campaign in `options.dir`.
///
/// # Errors
/// What prevented it from completing.
pub(crate) async fn run(env: &Env, options: &Options, seed: u64) -> Result<Report, String> {
    let ground = Ground::new(env);
    ground.say(format_args!(
        "seed {seed}, everything is in {}",
        options.dir.display()
    ));
    let mut cluster = Cluster::make(env, &options.dir)?;
    let notes = Notes::new(env);
    let _watch = watch_maps(&cluster.routing, &ground, &notes);
    let version = cluster.up().await?;
    let clients = Clients::start(env, &ground)?;
    let user_dir = cluster.mount.join("user");
    let user = FileUser::start(env, &ground, &user_dir)?;
    ground.say(format_args!("the cluster is up"));
    let mut campaign = Campaign {
        env: env.clone(),
        ground,
        cluster,
        clients,
        version,
        scenes: Scenes::new(Env::seeded(seed)),
        trouble: Trouble::default(),
        report: Report {
            seed,
            ..Report::default()
        },
        proven: Vec::new(),
    };
    let end = campaign.ground.elapsed() + Duration::from_secs(options.seconds);
    while campaign.ground.elapsed() < end && campaign.report.damage.found.is_empty() {
        campaign.round(end).await?;
        let broken = notes.take_violations();
        campaign.report.damage.found.extend(broken);
    }
    campaign
        .ground
        .say(format_args!("the end: everything is compared"));
    let (kept, damage) = user.stop(&campaign.ground)?;
    campaign.report.damage.add(damage);
    campaign.read_again().await?;
    campaign.cluster.remount().await?;
    campaign.report.files = kept.len();
    campaign.report.damage.add(files::compare(&user_dir, &kept));
    campaign.finish().await
}

impl Campaign {
    /// Plays scenes for a while, while the clients use the chunks of this round. Then checks the
    /// chunks.
    async fn round(&mut self, end: Duration) -> Result<(), String> {
        let number = u32::try_from(self.proven.len()).unwrap_or(u32::MAX);
        let round = Round {
            notes: Notes::new(&self.env),
            first_chunk: number * CHUNKS,
            chunks: CHUNKS,
            version: self.version,
        };
        let working = self.clients.work(&round).await?;
        let round_end = end.min(self.ground.elapsed() + ROUND);
        while self.ground.elapsed() < round_end {
            let peace = self.env.random_below(PEACE_MAX.as_micros() as u64);
            self.env.sleep(Duration::from_micros(peace)).await;
            let scene = self.scenes.draw();
            self.trouble
                .play(&mut self.cluster, &self.ground, &scene)
                .await?;
            let repair = self.cluster.wait_until_recovered().await?;
            let seconds = repair.as_secs_f64();
            self.ground
                .say(format_args!("recovered after {seconds:.1} s"));
            self.report.repair = self.report.repair.max(repair);
            self.report.scenes += 1;
        }
        working.stop().await?;
        let rows = self.clients.prove(&round).await?;
        self.judge(&round).await;
        let fresh = Round {
            notes: Notes::new(&self.env),
            ..round
        };
        self.proven.push((fresh, rows));
        Ok(())
    }

    async fn judge(&mut self, round: &Round) {
        let (notes, chunks) = (
            round.notes.clone(),
            round.first_chunk..round.first_chunk + round.chunks,
        );
        let judged = self
            .env
            .blocking(move || linearizable::check(&notes.history, chunks));
        let (broken, undecided) = judged.await;
        let report = &mut self.report;
        let damage = &mut report.damage;
        // In this case it is not known which bytes of a chunk are wrong.
        damage.wrong += (broken.len() * ROW_BYTES) as u64 + round.notes.take_strange_bytes();
        damage.found.extend(broken);
        damage.found.extend(round.notes.take_violations());
        report.undecided += undecided;
        report.chunks += round.chunks;
        let (all, well) = round.notes.history.counts();
        report.operations.0 += all;
        report.operations.1 += well;
        let wrong = report.damage.found.len();
        self.ground.say(format_args!(
            "judged: {all} operations, {wrong} things wrong"
        ));
        if wrong > 0 {
            let (lines, _) = round.notes.log.take();
            for line in lines {
                self.ground.say(format_args!("log of the round: {line}"));
            }
        }
    }

    /// Checks that the data of all rounds still exists.
    async fn read_again(&mut self) -> Result<(), String> {
        for (round, rows) in &self.proven {
            let found = self.clients.read(round).await?;
            for ((chunk, row), found) in (round.first_chunk..).zip(rows).zip(&found) {
                self.report.damage.add(differences(chunk, row, found));
            }
            let damage = &mut self.report.damage;
            damage.wrong += round.notes.take_strange_bytes();
            damage.found.extend(round.notes.take_violations());
        }
        Ok(())
    }

    /// Stops all processes and checks the disks.
    async fn finish(mut self) -> Result<Report, String> {
        self.clients.end()?;
        let map = self.cluster.routing.current();
        self.cluster.down()?;
        let (wrong, compared) = replicas::check(&self.cluster, &map).await?;
        let mut report = self.report;
        report.damage.found.extend(wrong);
        report.replicas = compared;
        report.reopened = self.cluster.reopened;
        report.faults = self.trouble.count;
        report.elapsed = self.ground.elapsed();
        report.counts = self.ground.counts();
        report.stalls = self.ground.stalls();
        Ok(report)
    }
}

/// Compares the content of a chunk after its round with its content at the end.
fn differences(chunk: u32, before: &Row, after: &Row) -> Damage {
    let mut damage = Damage::default();
    for (before, after) in before.iter().zip(after) {
        match after {
            _ if before == after => {}
            0 => damage.lost += CELL_BYTES as u64,
            _ => damage.wrong += CELL_BYTES as u64,
        }
    }
    if before != after {
        let text = format!("chunk {chunk} held {before:?} and holds {after:?}");
        damage.found.push(text);
    }
    damage
}

/// Checks every published map (C3, M1) and forwards it.
fn watch_maps(routing: &RoutingCache, ground: &Ground, notes: &Notes) -> Task<()> {
    let mut maps = routing.subscribe();
    let (ground, notes) = (ground.clone(), notes.clone());
    Env::real().spawn("maps", async move {
        let mut before: Arc<RoutingInfo> = maps.borrow_and_update().clone();
        while maps.changed().await.is_ok() {
            let after = maps.borrow_and_update().clone();
            notes.violated(chain_invariants::check(&before, &after));
            ground.map(after.clone());
            before = after;
        }
    })
}
