//! Parts that work only halfway, in a cluster that is healthy otherwise (protocol GR1 to GR12).

use std::time::Duration;

use common::env::{Env, Mistake};
use net::{Gone, LinkFaults, LinkLimits};
use types::{status::Status, user::Identity};

use crate::{
    checks::replicas_equal,
    history::{Action, CELLS},
    host::Stall,
    load, manager,
    run::runtime,
    scenario::{Load, Scenario},
    world::World,
};

const SECOND: Duration = Duration::from_secs(1);

/// What is wrong with a storage node.
#[derive(Clone, Copy, Debug)]
pub enum Defect {
    /// No other process can call it.
    Deaf,
    /// It can call only the manager.
    Mute,
    /// Its port loses large packets.
    SmallMtu,
    /// Its disk completes nothing.
    Stalled,
}

/// Runs a test with four storage nodes, one chain and two clients. It gets the hosts of the chain.
fn on_one_chain<T>(
    seed: u64,
    mistake: Option<Mistake>,
    load: Load,
    test: impl AsyncFnOnce(&mut World, Vec<usize>) -> Result<T, Status>,
) -> Result<T, String> {
    runtime(seed).block_on(async {
        let env = Env::seeded_with(seed, mistake);
        let scenario = Scenario {
            storage: 4,
            replicas: 3,
            clients: 2,
            has_short_faults: true,
            metadata_servers: 1,
            links: LinkFaults::default(),
            ..Scenario::calm(&env, load)
        };
        let mut world = World::start(&env, scenario).await?;
        env.sleep(3 * SECOND + Duration::from_millis(env.random_below(3000)))
            .await;
        let map = world.routing.current();
        let targets = map.chains.values().flat_map(|chain| chain.serving());
        let result = test(
            &mut world,
            targets
                .map(|id| map.targets[&id].node.0 as usize - 1)
                .collect(),
        )
        .await;
        world.context.network.remove_all();
        result.map_err(|status| status.to_string())
    })
}

fn name(world: &World, host: usize) -> &str {
    world.hosts[host].name().expect("it runs")
}

fn limit(
    world: &World,
    from: &str,
    to: &str,
    bytes_per_second: Option<u64>,
    packet_bytes_max: Option<usize>,
) {
    let limits = LinkLimits {
        bytes_per_second,
        packet_bytes_max,
    };
    world
        .context
        .network
        .limit(from, to, limits, world.context.env.now());
}

fn stall(world: &World, host: usize, is_single: bool) {
    let until = world.context.env.now() + 50 * SECOND;
    *world.hosts[host].stall.lock() = Some(Stall { until, is_single });
}

fn inject(world: &World, host: usize, defect: Defect) {
    let (own, network) = (name(world, host), &world.context.network);
    for other in world.names().iter().filter(|it| **it != manager::name(0)) {
        match defect {
            Defect::Deaf => network.block_calls(other, own),
            Defect::Mute => network.block_calls(own, other),
            Defect::SmallMtu => {
                limit(world, own, other, None, Some(1400));
                limit(world, other, own, None, Some(1400));
            }
            Defect::Stalled => stall(world, host, false),
        }
    }
}

async fn write(world: &World) -> Result<(), Status> {
    let client = &world.clients[0];
    client.run(0, client.write(0, CELLS)).await.map(drop)
}

/// The longest wait of a writer while the node at this position of its chain has a defect, and how
/// often the chain has changed.
///
/// # Errors
/// What has failed.
pub fn pause(seed: u64, position: usize, defect: Defect) -> Result<(Duration, u32), String> {
    on_one_chain(seed, None, Load::Chunks, async |world, chain| {
        let version = || {
            world
                .routing
                .current()
                .chains
                .values()
                .map(|it| it.version.0)
                .sum::<u32>()
        };
        let (env, before, mut longest) = (&world.context.env, version(), Duration::ZERO);
        inject(world, chain[position], defect);
        for _ in 0..35 {
            let began = env.now();
            write(world).await?;
            longest = longest.max(env.now() - began);
            env.sleep(SECOND).await;
        }
        Ok((longest, version() - before))
    })
}

/// How long a burst takes for which the link of its client or of the head needs 40 s.
///
/// # Errors
/// What has failed.
pub fn burst(is_at_head: bool) -> Result<Duration, String> {
    on_one_chain(1, None, Load::Chunks, async |world, chain| {
        let (path, began) = (
            [&load::name(1), name(world, chain[0]), name(world, chain[1])],
            world.context.env.now(),
        );
        let hop = usize::from(is_at_head);
        limit(
            world,
            path[hop],
            path[hop + 1],
            Some(2 * u64::from(load::CHUNK_SIZE)),
            None,
        );
        world.clients[0].fill_chains(80).await?;
        Ok(world.context.env.now() - began)
    })
}

/// The tail is set aside, and neither it nor a reader gets the new map. Returns whether that reader
/// sees old data.
///
/// # Errors
/// What else has failed.
pub fn reads_old_data(mistake: Option<Mistake>) -> Result<bool, String> {
    on_one_chain(1, mistake, Load::Chunks, async |world, chain| {
        let (network, tail) = (&world.context.network, name(world, chain[2]));
        write(world).await?;
        let old = world.clients[1].run(0, Action::Read).await?;
        world.context.env.sleep(3 * SECOND).await;
        for other in world.names().iter().filter(|it| *it != tail) {
            network.cut(&load::name(2), other);
            network.cut(other, &load::name(2));
        }
        // Only the replies to heartbeats are so short.
        limit(world, &manager::name(0), tail, None, Some(20));
        network.block_calls(name(world, chain[1]), tail);
        write(world).await?;
        Ok(world.clients[1].run(0, Action::Read).await == Ok(old))
    })
}

/// The head is set aside and could return while its disk still has a write of a client that has
/// ended. Returns the differences between the replicas after that.
///
/// # Errors
/// What else has failed.
pub fn after_a_late_write(mistake: Option<Mistake>) -> Result<Vec<String>, String> {
    on_one_chain(1, mistake, Load::Chunks, async |world, chain| {
        let env = &world.context.env;
        write(world).await?;
        env.sleep(3 * SECOND).await;
        inject(world, chain[0], Defect::Mute);
        stall(world, chain[0], true);
        drop(env.timeout(SECOND, write(world)).await);
        env.sleep(10 * SECOND).await;
        world.context.network.join();
        env.sleep(60 * SECOND).await;
        Ok(replicas_equal::check(world))
    })
}

/// How long a mount waits for a new file of another one that has not reached its chain for a while.
///
/// # Errors
/// What has failed.
pub fn wait_for_a_stuck_writer() -> Result<Duration, String> {
    on_one_chain(1, None, Load::Files, async |world, chain| {
        let (env, writer, reader) = (
            &world.context.env,
            world.clients[0].mount(),
            &world.clients[1].mount().files,
        );
        world
            .context
            .network
            .cut(&load::name(1), name(world, chain[0]));
        for file in [b"old", b"new"] {
            drop(env.timeout(SECOND, writer.write(file, 0, b"data")).await);
            env.sleep(8 * SECOND).await;
        }
        let began = env.now();
        reader
            .lookup(&Identity::root(), reader.top(), b"new")
            .await?;
        Ok(env.now() - began)
    })
}

/// A mount cannot reach the metadata server after a restart, and another one removes a file at once
/// (protocol LE7). Returns whether the first mount still finds the file.
///
/// # Errors
/// What else has failed.
pub fn finds_a_removed_file(mistake: Option<Mistake>) -> Result<bool, String> {
    on_one_chain(1, mistake, Load::Files, async |world, _| {
        let [reader, writer] = [0, 1].map(|index| world.clients[index].mount().clone());
        let (context, root, top) = (world.context.clone(), Identity::root(), reader.files.top());
        writer.write(b"file", 0, b"data").await?;
        for _ in 0..3 {
            reader.files.lookup(&root, top, b"file").await?;
        }
        let cut = |world: &World| {
            let server = world.metadata[0].name().expect("it runs");
            context.network.cut(&load::name(1), server);
            context.network.cut(server, &load::name(1));
        };
        cut(world);
        world.metadata[0].end(Gone::Reset);
        world.metadata[0]
            .start()
            .await
            .expect("its store is intact");
        cut(world);
        writer.files.unlink(&root, top, b"file").await?;
        let found = context
            .env
            .timeout(SECOND, reader.files.lookup(&root, top, b"file"));
        Ok(matches!(found.await, Ok(Ok(_))))
    })
}
