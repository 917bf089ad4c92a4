//! Coded files in clusters that lose chosen nodes and shards at chosen moments
//! (protocol EC5 to EC9).

use std::{collections::BTreeSet, time::Duration};

use common::{
    env::{Env, Mistake},
    shutdown::Shutdown,
};
use engine::ChunkKey;
use files::{Access, FileSystem, HandleId};
use net::{Gone, LinkFaults};
use types::{
    chain::default_count,
    chunk::ChunkId,
    code::Code,
    id::{InodeId, NodeId},
    routing::RoutingInfo,
    status::{Status, StatusCode},
    user::Identity,
};

use crate::{
    checks::archive::{Archive, Shards, land, shards},
    host::End,
    load::{Mount, snapshots::CHUNK_SIZE},
    metadata::Metadata,
    run::runtime,
    scenario::{Load, Operator, Scenario},
    world::World,
};

/// Ten stripes of 4+2, the last one short.
const LENGTH: u64 = 2_400_000;

/// Longer than a member waits for its first scrub.
const SCRUBBED: Duration = Duration::from_secs(90);

/// Longer than a client without leases uses a stack (protocol LY9).
const STACK_EXPIRED: Duration = Duration::from_millis(1100);

/// Longer than any step here takes.
const LIMIT: Duration = Duration::from_secs(600);

fn text(status: Status) -> String {
    status.to_string()
}

/// Runs `work` in a cluster whose managers heal within seconds. Returns the rules that were broken.
fn with_groups(
    nodes: u32,
    code: &str,
    groups: u32,
    mistake: Option<Mistake>,
    work: impl AsyncFnOnce(&mut World, &mut Archive) -> Result<(), String>,
) -> Result<Vec<String>, String> {
    let code: Code = code.parse()?;
    runtime(1).block_on(async {
        let env = Env::seeded_with(1, mistake);
        let scenario = Scenario {
            storage: nodes,
            replicas: 3,
            chains: nodes.min(16),
            operator: Operator::Undisturbed,
            groups: Some((code, groups)),
            disk_latency_max: Duration::from_millis(1),
            ..Scenario::calm(&env, Load::Chunks)
        };
        let mut world = World::start(&env, scenario).await?;
        world.metadata = Metadata::healthy(&world.context, 1, world.directory());
        world.metadata[0].chunk_size = CHUNK_SIZE;
        world.metadata[0].stripe_size = 16;
        world.metadata[0].start().await?;
        world.wait_until_recovered().await?;
        // This one has a time limit.
        let (mount, _client) = Mount::connect(&world.context, 2).await?;
        let mut archive = Archive::new(&world.context, vec![mount])
            .await
            .map_err(text)?;
        let result = work(&mut world, &mut archive).await;
        world.context.network.remove_all();
        result.map(|()| world.context.take_violations())
    })
}

async fn code_a_file(archive: &mut Archive) -> Result<types::layer::Layer, String> {
    archive.create(LENGTH).await.map_err(text)?;
    archive.code_all().await.map_err(text)?;
    Ok(archive.until_coded(0).await?.remove(0))
}

async fn until(world: &World, holds: impl Fn(&RoutingInfo) -> bool) -> Result<(), String> {
    let mut maps = world.routing.subscribe();
    let found = world
        .context
        .env
        .timeout(LIMIT, maps.wait_for(|map| holds(map)))
        .await;
    found
        .map(drop)
        .map_err(|_| format!("the map stays {:?}", world.routing.current().chains))
}

/// Waits for a condition on the result of `shards`, with this pause between two looks.
async fn until_shards(
    world: &World,
    pause: Duration,
    holds: impl Fn(&Shards) -> bool,
) -> Result<(), String> {
    let (env, now) = (&world.context.env, || {
        shards(world, &world.routing.current())
    });
    let end = env.now() + LIMIT;
    while !holds(&now()) {
        if env.now() > end {
            return Err(format!("the shards stay {:?}", now()));
        }
        env.sleep(pause).await;
    }
    Ok(())
}

/// The number of reads that fail while these hosts are stopped.
async fn failures_without(
    world: &mut World,
    archive: &Archive,
    hosts: &[usize],
) -> Result<usize, String> {
    hosts
        .iter()
        .for_each(|it| world.hosts[*it].end(End::PowerLost, Gone::Silent));
    let failed = archive.compare_all().await;
    for host in hosts {
        world.hosts[*host].start().await?;
    }
    world.wait_until_recovered().await.map(|()| failed)
}

fn expect(holds: bool, what: &str) -> Result<(), String> {
    holds
        .then_some(())
        .ok_or_else(|| format!("expected that {what}"))
}

/// With 4+2, each pair of lost nodes leaves the file readable. Three give an error.
///
/// # Errors
/// What has failed.
pub fn lost_pairs() -> Result<Vec<String>, String> {
    with_groups(6, "4+2", 2, None, async |world, archive| {
        code_a_file(archive).await?;
        for pair in (0..6).flat_map(|one| (0..one).map(move |other| [one, other])) {
            expect(
                failures_without(world, archive, &pair).await? == 0,
                &format!("the file is read without {pair:?}"),
            )?;
        }
        expect(
            failures_without(world, archive, &[0, 2, 4]).await? == 1,
            "three lost nodes give an error",
        )?;
        expect(archive.compare_all().await == 0, "the file is read again")
    })
}

async fn open_without_leases(
    world: &World,
    inode: InodeId,
    shutdown: &Shutdown,
) -> Result<(FileSystem, HandleId), Status> {
    let client = world.context.connect("library", shutdown.signal()).await?;
    let files = FileSystem::new(client, 16);
    let opened = files.open(&Identity::root(), inode, Access::Read).await?;
    Ok((files, opened.handle))
}

/// A client without leases, such as that of Python, reads a coded file whose stack is too old. It
/// copies no byte, and sees a change.
///
/// # Errors
/// What has failed.
pub fn reads_without_leases() -> Result<Vec<String>, String> {
    with_groups(3, "2+1", 1, None, async |world, archive| {
        code_a_file(archive).await?;
        let ((path, inode, bytes), shutdown) =
            (archive.any().await.map_err(text)?, Shutdown::new());
        let (files, handle) = open_without_leases(world, inode, &shutdown)
            .await
            .map_err(text)?;
        let expire = || world.context.env.sleep(STACK_EXPIRED);
        expire().await;
        let (read, copied) = land(&files, handle, 0..LENGTH).await.map_err(text)?;
        expect(
            read == bytes && copied == 0,
            "the file is read without a copy",
        )?;
        for expected in [&bytes[5..8], b"new"] {
            expire().await;
            let read = files.read(handle, 5, 3).await.map_err(text)?;
            expect(
                read.bytes.as_deref() == Some(expected),
                "the newest bytes are read",
            )?;
            archive.write(&path, 5, b"new").await.map_err(text)?;
        }
        Ok(())
    })
}

/// Such a client has a coded file open that is overwritten and removed, while a snapshot keeps the
/// old bytes.
///
/// # Errors
/// What has failed.
pub fn removal_without_leases() -> Result<Vec<String>, String> {
    with_groups(3, "2+1", 1, None, async |world, archive| {
        code_a_file(archive).await?;
        let ((path, inode, _), shutdown) = (archive.any().await.map_err(text)?, Shutdown::new());
        archive.snapshot().await.map_err(text)?;
        let (files, handle) = open_without_leases(world, inode, &shutdown)
            .await
            .map_err(text)?;
        archive.write(&path, 0, b"new").await.map_err(text)?;
        archive.remove(&path).await.map_err(text)?;
        world.context.env.sleep(STACK_EXPIRED).await;
        let read = files.read(handle, 0, 3).await;
        expect(
            read.is_err_and(|it| it.code == StatusCode::Stale),
            "the read gets ESTALE",
        )
    })
}

/// A member loses a data shard. Reads decode it, and the next scrub stores it again.
///
/// # Errors
/// What has failed.
pub fn missing_shard(mistake: Option<Mistake>) -> Result<Vec<String>, String> {
    with_groups(4, "2+2", 1, mistake, async |world, archive| {
        let (layer, map) = (code_a_file(archive).await?, world.routing.current());
        let chunk = ChunkId {
            inode: layer.id,
            index: 3,
        };
        let chain = layer
            .layout
            .group_of(&map, 3)
            .ok_or("no group")?
            .chain_of(chunk, 1);
        let target = &map.targets[&map.chains[&chain].targets[0].id];
        let engine = world.hosts[target.node.0 as usize - 1]
            .engine()
            .ok_or("no engine")?;
        engine
            .drop_chunk(ChunkKey {
                target: target.id,
                chunk,
            })
            .await
            .map_err(|it| it.to_string())?;
        expect(archive.compare_all().await == 0, "the file is read")?;
        until_shards(world, Duration::from_secs(1), |now| {
            now[&chunk].contains_key(&target.node.0)
        })
        .await?;
        archive.check_shards(world).await
    })
}

/// A node dies in the middle of a conversion. With `is_lost`, it never returns, and is rebuilt
/// meanwhile.
///
/// # Errors
/// What has failed.
pub fn death_during_a_conversion(
    is_lost: bool,
    mistake: Option<Mistake>,
) -> Result<Vec<String>, String> {
    with_groups(
        4 + u32::from(is_lost),
        "2+2",
        1,
        mistake,
        async |world, archive| {
            code_a_file(archive).await?;
            let map = world.routing.current();
            let stripes = shards(world, &map).len();
            archive.create(LENGTH).await.map_err(text)?;
            until_shards(world, Duration::from_millis(1), |now| now.len() > stripes).await?;
            let member = map
                .chains
                .values()
                .find(|it| it.group().is_some())
                .and_then(|it| map.node_of(it.head()?));
            let host = member.ok_or("no member")?.id.0 as usize - 1;
            world.hosts[host].end(
                if is_lost { End::DiskLost } else { End::Killed },
                Gone::Silent,
            );
            // The conversion can end only after a rebuild. By this deadline, the writes of all
            // stripes have timed out.
            let (env, deadline) = (&world.context.env, Duration::from_secs(150));
            if let Ok(ended) = env.timeout(deadline, archive.until_coded(0)).await {
                ended?;
            }
            // Before the node returns, because a rebuild could then hide that shards were missing.
            let (_, replicated) = archive.layers().await?;
            expect(is_lost || replicated == 1, "the file keeps its replicas")?;
            if is_lost {
                world.hosts[host].is_gone = true
            } else {
                world.hosts[host].start().await?
            }
            archive.until_coded(0).await?;
            archive.check_shards(world).await?;
            expect(archive.compare_all().await == 0, "the files are read")
        },
    )
}

/// A rebuild begins, and then too many other members are away for a while.
///
/// # Errors
/// What has failed.
pub fn interrupted_rebuild(mistake: Option<Mistake>) -> Result<Vec<String>, String> {
    with_groups(5, "2+2", 1, mistake, async |world, archive| {
        code_a_file(archive).await?;
        let map = world.routing.current();
        let members = map.chains.values().filter(|it| it.group().is_some());
        let hosts = Vec::from_iter(
            members.filter_map(|it| Some(map.node_of(it.head()?)?.id.0 as usize - 1)),
        );
        world.hosts[hosts[0]].end(End::DiskLost, Gone::Reset);
        world.hosts[hosts[0]].is_gone = true;
        until(world, |map| {
            map.chains
                .values()
                .any(|it| it.group().is_some() && it.targets.len() > 1)
        })
        .await?;
        hosts[1..3]
            .iter()
            .for_each(|it| world.hosts[*it].end(End::Killed, Gone::Reset));
        world.context.env.sleep(Duration::from_secs(30)).await;
        for host in &hosts[1..3] {
            world.hosts[*host].start().await?;
        }
        archive.check_shards(world).await
    })
}

/// Each disk in turn is replaced by an empty one, in a cluster without a spare node.
///
/// # Errors
/// What has failed.
pub fn replaced_disks() -> Result<Vec<String>, String> {
    with_groups(4, "3+1", 2, None, async |world, archive| {
        code_a_file(archive).await?;
        for host in 0..4 {
            world.hosts[host].end(End::DiskLost, Gone::Reset);
            world.hosts[host].start().await?;
            until(world, |map| map.groups().any(|it| !it.is_complete(map))).await?;
            archive.check_shards(world).await?;
        }
        expect(archive.compare_all().await == 0, "the file is read")
    })
}

/// What the rebuild of a node takes.
#[derive(Clone, Copy, Debug, Default)]
pub struct Rebuild {
    /// The members of groups that it had.
    pub members: usize,
    /// The bytes of their shards.
    pub lost_bytes: u64,
    /// What all storage nodes have sent until the groups were complete, with the copies of some
    /// replicas and with heartbeats.
    pub sent_bytes: u64,
    /// The most that one node has sent.
    pub most_sent_bytes: u64,
    /// The nodes that have sent at least one shard.
    pub senders: usize,
    /// The nodes that have got a member.
    pub receivers: usize,
    /// The simulated time from the first move until then. Disks and links take up to 1 ms for an
    /// operation of any size.
    pub took: Duration,
}

/// Loses one of so many nodes, which have 12 members of groups with 8+3 each.
///
/// # Errors
/// What has failed.
pub fn rebuild(nodes: u32) -> Result<Rebuild, String> {
    let (groups, mut cost) = (default_count(nodes as usize, 11), Rebuild::default());
    let broken = with_groups(nodes, "8+3", groups, None, async |world, archive| {
        let (env, network) = (world.context.env.clone(), world.context.network.clone());
        // Without zeros, because shards that end with them are shorter, and the traffic would
        // depend on the seed.
        let mut pattern = (1..=251_u8).cycle();
        for _ in 0..groups {
            let bytes = Vec::from_iter(pattern.by_ref().take(4 * 8 * CHUNK_SIZE as usize));
            archive.create_with(&bytes).await.map_err(text)?;
        }
        archive.code_all().await.map_err(text)?;
        archive.until_coded(0).await?;
        // Until the replicas are gone, and the first scrub is over.
        env.sleep(SCRUBBED).await;
        network.set_faults(LinkFaults {
            delay_max: Duration::from_millis(1),
            ..LinkFaults::default()
        });
        let (before, lost) = (world.routing.current(), NodeId(nodes));
        let own = before
            .targets
            .values()
            .filter(|it| it.node == lost && before.chains[&it.chain].group().is_some());
        let members = Vec::from_iter(own.map(|it| it.chain));
        cost.members = members.len();
        cost.lost_bytes = shards(world, &before)
            .values()
            .filter_map(|it| it.get(&lost.0))
            .map(|it| u64::from(*it))
            .sum();
        let host = world.hosts.last_mut().ok_or("no node")?;
        host.end(End::DiskLost, Gone::Silent);
        host.is_gone = true;
        let take_sent = || {
            Vec::from_iter(
                world
                    .hosts
                    .iter()
                    .filter_map(|it| Some(network.take_sent(it.name()?))),
            )
        };
        take_sent();
        until(world, |map| {
            members.iter().any(|it| map.chains[it].targets.len() > 1)
        })
        .await?;
        let began = env.now();
        take_sent();
        until(world, |map| map.groups().all(|it| it.is_complete(map))).await?;
        let (sent, map) = (take_sent(), world.routing.current());
        (cost.took, cost.sent_bytes) = (env.now() - began, sent.iter().sum());
        cost.most_sent_bytes = sent.iter().copied().max().unwrap_or(0);
        cost.senders = sent
            .iter()
            .filter(|it| **it >= u64::from(CHUNK_SIZE))
            .count();
        let heads = members
            .iter()
            .filter_map(|it| Some(map.node_of(map.chains[it].head()?)?.id));
        cost.receivers = BTreeSet::from_iter(heads).len();
        archive.check_shards(world).await
    })?;
    broken.into_iter().next().map_or(Ok(cost), Err)
}
