//! Two jobs on a hard mount, under random faults and then an outage of the whole network
//! (protocol HM1). The first job is killed meanwhile. The second must see no error, and nothing may
//! be missing or there twice.

use std::{sync::Arc, time::Duration};

use common::env::{Env, Mistake};
use files::{Access, Departures, HandleId, NewMode};
use futures::future::{join_all, join3};
use types::{status::Status, user::Identity};

use super::outages::{lock, program, write};
use crate::{
    faults::Faults,
    load::Mount,
    run::{Report, run_judged},
    scenario::{Load, Scenario},
    world::World,
};

const SECOND: Duration = Duration::from_secs(1);
const TROUBLE: Duration = Duration::from_secs(8);
/// The jobs have this long besides the outage.
const LIMIT: Duration = Duration::from_secs(300);

/// Runs one seed. The outage lasts minutes in one of 20 seeds, and hours in one of 1,000.
pub fn run(seed: u64, mistake: Option<Mistake>) -> Report {
    run_judged(seed, mistake, async |env, report| {
        let shortest = SECOND
            * match seed % 1000 {
                0 => 3600,
                rest if rest % 20 == 1 => 70,
                _ => 2,
            };
        let outage = shortest + random(env, 2 * shortest);
        let scenario = Scenario {
            storage: 3,
            replicas: 3,
            clients: 2,
            metadata_servers: 1,
            has_short_faults: seed.is_multiple_of(3),
            trouble: TROUBLE,
            trouble_every: TROUBLE / 4,
            ..Scenario::calm(env, Load::Files)
        };
        let mut world = World::start(env, scenario).await?;
        let result = env
            .timeout(outage + LIMIT, live(&mut world, outage, report))
            .await;
        report.finish(&world.context);
        result.map_err(|_| "something still waits")?
    })
}

fn random(env: &Env, longest: Duration) -> Duration {
    longest.mul_f64(env.random_below(1000) as f64 / 1e3)
}

/// Appends and makes directories, and returns the bytes that were acknowledged.
async fn job(mount: &Mount, name: u8, handle: HandleId) -> (Vec<u8>, Result<(), Status>) {
    let (files, mut done, root) = (&mount.files, Vec::new(), Identity::root());
    let mode = NewMode {
        mode: 0o755,
        umask: 0,
    };
    // Most steps are close to the start of the outage, so that it hits a request or its reply.
    let (env, busy) = (files.env(), files.env().now() + TROUBLE - SECOND / 50);
    for byte in b'a'..=b'z' {
        env.sleep_until(busy.min(env.now() + random(env, 2 * SECOND)))
            .await;
        let step = async {
            write(mount, handle, byte, true).await?;
            done.push(byte);
            files.mkdir(&root, files.top(), &[name, byte], mode).await
        };
        if let Err(status) = step.await {
            return (done, Err(status));
        }
    }
    (done, Ok(()))
}

/// Returns the number of faults.
async fn disturb(world: &mut World, outage: Duration) -> Result<u32, String> {
    let mut faults = Faults::new();
    faults.run(world).await?;
    let (names, context) = (world.names(), &world.context);
    context
        .log
        .add(format_args!("the network fails for {outage:?}"));
    for from in &names {
        names.iter().for_each(|to| context.network.cut(from, to));
    }
    context.env.sleep(outage).await;
    faults.heal(world).await.map(|()| faults.count + 1)
}

async fn live(world: &mut World, outage: Duration, report: &mut Report) -> Result<(), String> {
    let [hard, other] = [0, 1].map(|index| world.clients[index].mount().clone());
    let (env, mut jobs) = (hard.files.env(), Vec::new());
    let text = |status: Status| status.to_string();
    for name in *b"12" {
        let (handle, _) = hard
            .create(&[name], Access::ReadWrite)
            .await
            .map_err(text)?;
        lock(&hard, handle).await.map_err(text)?;
        jobs.push((name, handle, Arc::<Departures>::default()));
    }
    let kill = async {
        env.sleep(random(env, TROUBLE + outage)).await;
        jobs[0].2.leave(0)
    };
    let running = jobs
        .iter()
        .map(|(name, handle, departures)| program(departures).run(job(&hard, *name, *handle)));
    let (results, faults, _killed) = join3(join_all(running), disturb(world, outage), kill).await;
    report.faults = faults?;
    results[1].1.clone().map_err(text)?;
    for ((name, handle, _), (done, result)) in jobs.iter().zip(results) {
        report.operations.0 += done.len() + usize::from(result.is_err());
        report.operations.1 += done.len();
        hard.close(*handle).await.map_err(text)?;
        let mut found = other.read(&[*name]).await.map_err(text)?;
        found.truncate(
            found
                .iter()
                .rposition(|it| *it != 0)
                .map_or(0, |last| last + 1),
        );
        if !found.starts_with(&done)
            || !found.is_sorted_by(|a, b| a + 1 == *b)
            || found.len() > done.len() + 1
        {
            return Err(format!("{done:?} was appended, and the file has {found:?}"));
        }
    }
    Ok(())
}
