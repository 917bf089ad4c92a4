//! The storage client with nodes that fail on purpose.

mod batches;
mod hedging;
mod holes;
mod hostile;
mod outage;

use std::{sync::Arc, time::Duration};

use common::{buf::BufPool, env::Env, shutdown::Shutdown, sync::Mutex};
use discovery::RoutingCache;
use net::{Endpoint, MemNetwork, NetConfig, Transports};
use test_peers::nodes::{Disk, Fault, chain_of, router};
use types::{
    chain::{Chain, ChainTable, ChainTarget},
    chunk::{ChunkId, UpdateTag},
    extension::{Extensions, Release, Tag},
    id::{ChainId, ChainTableId, ClientId, DiskIndex, InodeId, NodeId, TargetId},
    layout::Layout,
    node::{Node, NodeKind, NodeStatus},
    rare::Rare,
    routing::RoutingInfo,
    status::{Outcome, Status, StatusCode},
    target::{PublicState, Target},
    version::{ChainTableVersion, ChainVersion, RoutingVersion},
};

use super::{StorageClient, StorageOptions};
use crate::Content;

const CHUNK: u32 = 64 << 10;
pub(super) const INODE: InodeId = InodeId(77);
const NODES: u32 = 3;

struct Fixture {
    env: Env,
    disk: Arc<Mutex<Disk>>,
    endpoint: Endpoint,
    routing: RoutingCache,
    client: StorageClient,
    pool: BufPool,
    layout: Layout,
    shutdown: Shutdown,
}

impl Fixture {
    async fn new() -> Self {
        Self::with(StorageOptions::default()).await
    }

    /// Its operations outlast an attempt at a node that runs, but does not answer.
    async fn patient() -> Self {
        Self::with(StorageOptions {
            operation_limit: 2 * types::timeouts::UPDATE_ATTEMPT_LIMIT,
            ..StorageOptions::default()
        })
        .await
    }

    async fn with(options: StorageOptions) -> Self {
        let env = Env::seeded(5);
        let pool = BufPool::new(8 << 20);
        let transports = Transports::with_mem(MemNetwork::new());
        let endpoint = Endpoint::new(&env, transports, pool.clone(), NetConfig::default());
        let disk = Arc::new(Mutex::new(Disk::default()));
        let shutdown = Shutdown::new();
        for id in 1..=NODES {
            let handler = Arc::new(router(&env, NodeId(id), &disk));
            let name = format!("mem://n{id}");
            let served = endpoint.serve(&name, handler, shutdown.signal()).await;
            drop(served.unwrap());
        }
        let routing = RoutingCache::detached(&env);
        routing.offer(map(1, 1));
        let client = StorageClient::new(
            &env,
            endpoint.clone(),
            routing.clone(),
            ClientId(3),
            options,
        );
        Self {
            env,
            disk,
            routing,
            client,
            pool,
            layout: layout(),
            endpoint,
            shutdown,
        }
    }

    fn fault(&self, node: u32, fault: Fault) {
        let mut disk = self.disk.lock();
        disk.faults
            .entry(NodeId(node))
            .or_default()
            .push_back(fault);
    }

    async fn write(&self, offset: u64, bytes: &[u8]) -> Result<(), Status> {
        let data = self.pool.copy_from(bytes).freeze();
        self.client.write(INODE, &self.layout, offset, data).await
    }

    async fn read(&self, offset: u64, length: usize) -> Vec<u8> {
        let mut buf = self.pool.allocate(length);
        buf.fill(0xee);
        let (result, buf) = self
            .client
            .read(Content::Chunks(INODE, &self.layout), offset, buf)
            .await;
        result.unwrap();
        buf.to_vec()
    }
}

pub(super) fn layout() -> Layout {
    Layout {
        table: ChainTableId(1),
        table_version: ChainTableVersion(1),
        chunk_size: CHUNK,
        stripe_size: 2,
        base: 0,
        seed: 1,
        rare: Rare::NONE,
    }
}

/// Two chains over the nodes; `head` is the first node of both.
pub(super) fn map(version: u64, head: u32) -> RoutingInfo {
    let mut map = RoutingInfo {
        version: RoutingVersion(version),
        ..Default::default()
    };
    for id in 1..=NODES {
        let node = Node {
            id: NodeId(id),
            kind: NodeKind::Storage,
            addresses: vec![format!("mem://n{id}")],
            tags: Vec::new(),
            status: NodeStatus::Alive,
            holder: None,
            extensions: Extensions::NONE,
        };
        map.nodes.insert(node.id, node);
    }
    for chain in [ChainId(1), ChainId(2)] {
        let targets = (0..NODES).map(|place| {
            let node = (head - 1 + place) % NODES + 1;
            let id = TargetId(u64::from(chain.0 * 10 + node));
            let target = Target {
                id,
                node: NodeId(node),
                disk: DiskIndex(0),
                chain,
                opened_on: None,
            };
            map.targets.insert(id, target);
            ChainTarget {
                id,
                state: PublicState::Serving,
            }
        });
        let chain = Chain {
            id: chain,
            version: ChainVersion(u32::try_from(version).unwrap()),
            targets: targets.collect(),
            preferred: Vec::new(),
            rare: Rare::NONE,
        };
        map.chains.insert(chain.id, chain);
    }
    let table = ChainTable {
        id: ChainTableId(1),
        version: ChainTableVersion(1),
        chains: vec![ChainId(1), ChainId(2)],
    };
    map.tables.insert((table.id, table.version), table);
    map
}

fn pattern(length: usize) -> Vec<u8> {
    (0..length)
        .map(|i| u8::try_from(i % 251).unwrap())
        .collect()
}

#[tokio::test(start_paused = true)]
async fn what_was_written_over_chunk_borders_is_read_back() {
    let fixture = Fixture::new().await;
    let bytes = pattern(200_000);
    fixture.write(60_000, &bytes).await.unwrap();
    assert_eq!(fixture.read(60_000, bytes.len()).await, bytes);
    assert_eq!(fixture.read(100_000, 70_000).await, bytes[40_000..110_000]);
    assert_eq!(fixture.disk.lock().chunks.len(), 4);
}

#[tokio::test(start_paused = true)]
async fn missing_and_short_chunks_read_as_zeros() {
    let fixture = Fixture::new().await;
    fixture.write(0, b"head").await.unwrap();
    fixture.write(3 * u64::from(CHUNK), b"tail").await.unwrap();
    let read = fixture.read(2, 3 * CHUNK as usize + 2).await;
    assert_eq!(&read[..2], b"ad");
    assert!(
        read[2..3 * CHUNK as usize - 2]
            .iter()
            .all(|byte| *byte == 0)
    );
    assert_eq!(&read[3 * CHUNK as usize - 2..], b"tail");
    assert!(fixture.read(10, 500).await.iter().all(|byte| *byte == 0));
}

#[tokio::test(start_paused = true)]
async fn an_update_refused_by_a_former_head_goes_to_the_new_one() {
    let fixture = Fixture::new().await;
    for _ in 0..50 {
        fixture.fault(1, Fault::Refuse(StatusCode::WrongRole));
    }
    let routing = fixture.routing.clone();
    let env = fixture.env.clone();
    let change = fixture.env.spawn("change", async move {
        env.sleep(Duration::from_millis(1500)).await;
        routing.offer(map(2, 2));
    });
    let started = fixture.env.now();
    fixture.write(0, b"abc").await.unwrap();
    let took = fixture.env.now() - started;
    change.join().await.unwrap();
    assert!(took < Duration::from_millis(1700), "{took:?}");
    let disk = fixture.disk.lock();
    assert!(
        (2..20).contains(&disk.arrived.len()),
        "{}",
        disk.arrived.len()
    );
    assert_eq!(disk.arrived.last().unwrap().0, NodeId(2));
    let (_, tag, content) = disk.arrived[0].clone();
    assert!(
        disk.arrived
            .iter()
            .all(|other| (other.1, &other.2) == (tag, &content))
    );
}

/// How long `work` takes when node 1, the head, hangs and becomes the last target of its chains 3 s
/// later.
async fn while_the_head_hangs<T>(fixture: &Fixture, work: impl Future<Output = T>) -> Duration {
    fixture.fault(1, Fault::LoseReply);
    let started = fixture.env.now();
    let change = async {
        fixture.env.sleep(Duration::from_secs(3)).await;
        let newer = fixture.routing.current().version.0 + 1;
        fixture.routing.offer(map(newer, 2));
    };
    let ended = async {
        work.await;
        fixture.env.now()
    };
    let ((), ended) = tokio::join!(change, ended);
    ended - started
}

#[tokio::test(start_paused = true)]
async fn a_head_that_hangs_is_left_when_the_chain_goes_on_without_it() {
    let fixture = Fixture::new().await;
    let write = async { fixture.write(0, b"abc").await.unwrap() };
    let took = while_the_head_hangs(&fixture, write).await;
    assert!(took < Duration::from_millis(3200), "{took:?}");
    let disk = fixture.disk.lock();
    let nodes: Vec<u32> = disk.arrived.iter().map(|(node, ..)| node.0).collect();
    assert_eq!(nodes, [1, 2]);
    assert_eq!(disk.arrived[0].1, disk.arrived[1].1);
}

#[tokio::test(start_paused = true)]
async fn a_removal_does_not_wait_for_a_head_that_the_chain_has_left() {
    let fixture = Fixture::new().await;
    fixture.write(0, b"abc").await.unwrap();
    let remove = async {
        let removed = fixture
            .client
            .remove_chunks(INODE, &fixture.layout, 0..=u32::MAX);
        assert_eq!(removed.await.unwrap(), 1);
    };
    let took = while_the_head_hangs(&fixture, remove).await;
    assert!(took < Duration::from_millis(3200), "{took:?}");
}

#[tokio::test(start_paused = true)]
async fn a_replica_that_hangs_is_left_when_the_chain_goes_on_without_it() {
    // So that no second replica is asked earlier.
    let options = StorageOptions {
        hedge_percent: 0,
        ..StorageOptions::default()
    };
    let fixture = Fixture::with(options).await;
    fixture.write(0, b"abc").await.unwrap();
    for node in 1..=NODES {
        fixture.fault(node, Fault::LoseReply);
    }
    let (routing, env) = (fixture.routing.clone(), fixture.env.clone());
    let disk = fixture.disk.clone();
    let change = fixture.env.spawn("change", async move {
        env.sleep(Duration::from_millis(500)).await;
        let hung = {
            let mut disk = disk.lock();
            disk.faults.clear();
            disk.read_from[0]
        };
        let mut without = map(2, 1);
        for chain in without.chains.values_mut() {
            for target in &mut chain.targets {
                if without.targets[&target.id].node == hung {
                    target.state = PublicState::Offline;
                }
            }
        }
        routing.offer(without);
    });
    let started = fixture.env.now();
    assert_eq!(fixture.read(0, 3).await, b"abc");
    let took = fixture.env.now() - started;
    change.join().await.unwrap();
    assert!(took < Duration::from_millis(700), "{took:?}");
    let read_from = fixture.disk.lock().read_from.clone();
    assert!(
        read_from.len() == 2 && read_from[0] != read_from[1],
        "{read_from:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn a_lost_reply_is_repeated_under_the_same_tag() {
    let fixture = Fixture::patient().await;
    fixture.fault(1, Fault::LoseReply);
    fixture.fault(1, Fault::Refuse(StatusCode::ChannelBusy));
    fixture.write(5, b"once").await.unwrap();
    fixture.write(5, b"next").await.unwrap();
    let disk = fixture.disk.lock();
    let tags: Vec<_> = disk.arrived.iter().map(|(_, tag, _)| *tag).collect();
    assert_eq!(tags.len(), 4);
    assert!(tags[0] == tags[1] && tags[1] == tags[2]);
    assert_eq!(disk.arrived[0].2, disk.arrived[2].2);
    assert_eq!(
        (tags[3].channel, tags[3].seq.0),
        (tags[0].channel, tags[0].seq.0 + 1)
    );
}

#[tokio::test(start_paused = true)]
async fn an_update_without_an_outcome_retires_its_channel() {
    let fixture = Fixture::new().await;
    for _ in 0..1000 {
        fixture.fault(1, Fault::Refuse(StatusCode::ChannelBusy));
    }
    let started = fixture.env.now();
    let status = fixture.write(0, b"abc").await.unwrap_err();
    assert_eq!(status.code, StatusCode::ChannelBusy);
    let took = fixture.env.now() - started;
    assert!((60..62).contains(&took.as_secs()), "{took:?}");
    fixture.disk.lock().faults.clear();
    fixture.write(0, b"abc").await.unwrap();
    let disk = fixture.disk.lock();
    let (first, last) = (disk.arrived[0].1, disk.arrived.last().unwrap().1);
    assert_ne!(first.channel, last.channel);
}

#[tokio::test(start_paused = true)]
async fn a_full_disk_is_an_error_at_once() {
    let fixture = Fixture::new().await;
    fixture.fault(1, Fault::Refuse(StatusCode::NoSpace));
    let status = fixture.write(0, b"abc").await.unwrap_err();
    assert_eq!(status.code, StatusCode::NoSpace);
    assert_eq!(fixture.disk.lock().arrived.len(), 1);
}

/// The code is the same, whether the update may have run or was refused: only the outcome decides.
#[tokio::test(start_paused = true)]
async fn an_update_is_repeated_under_its_tag_until_its_outcome_is_known() {
    let fixture = Fixture::new().await;
    fixture.fault(1, Fault::Fail(StatusCode::NoSpace));
    fixture.fault(1, Fault::Refuse(StatusCode::Overloaded));
    fixture.write(0, b"abc").await.unwrap();
    fixture.fault(1, Fault::Fail(StatusCode::NoSpace));
    fixture.fault(1, Fault::Refuse(StatusCode::NoSpace));
    let status = fixture.write(0, b"def").await.unwrap_err();
    assert_eq!(
        (status.code, status.outcome),
        (StatusCode::NoSpace, Outcome::Refused)
    );
    let disk = fixture.disk.lock();
    let tags: Vec<_> = disk.arrived.iter().map(|(_, tag, _)| *tag).collect();
    assert_eq!(tags.len(), 5);
    assert!(tags[..3].iter().all(|tag| *tag == tags[0]));
    assert!(tags[3] == tags[4] && tags[3] != tags[0]);
}

/// An update that times out was refused only if no attempt can have run.
#[tokio::test(start_paused = true)]
async fn an_update_that_reached_a_node_without_a_final_answer_has_an_unknown_outcome() {
    let fixture = Fixture::new().await;
    for fault in [
        Fault::LoseReply,
        Fault::Fail(StatusCode::Internal),
        Fault::Refuse(StatusCode::WrongRole),
    ] {
        for _ in 0..1000 {
            fixture.fault(1, fault.clone());
        }
        let status = fixture.write(0, b"abc").await.unwrap_err();
        assert_eq!(status.outcome, Outcome::Unknown, "{fault:?}: {status}");
        fixture.disk.lock().faults.clear();
    }
    let mut without_head = map(2, 1);
    without_head.chains.clear();
    fixture.routing.offer(without_head);
    let arrived = fixture.disk.lock().arrived.len();
    let status = fixture.write(0, b"abc").await.unwrap_err();
    assert_eq!(status.outcome, Outcome::Refused, "{status}");
    assert_eq!(fixture.disk.lock().arrived.len(), arrived);
}

#[tokio::test(start_paused = true)]
async fn a_write_of_several_chunks_is_refused_only_when_none_was_written() {
    let fixture = Fixture::new().await;
    let bytes = pattern(2 * CHUNK as usize);
    for (refused, outcome) in [(1, Outcome::Unknown), (2, Outcome::Refused)] {
        for _ in 0..refused {
            fixture.fault(1, Fault::Refuse(StatusCode::NoSpace));
        }
        let status = fixture.write(0, &bytes).await.unwrap_err();
        assert_eq!(
            (status.code, status.outcome),
            (StatusCode::NoSpace, outcome)
        );
    }
}

#[tokio::test(start_paused = true)]
async fn bytes_that_do_not_match_are_read_from_another_replica() {
    let fixture = Fixture::new().await;
    fixture.write(0, &pattern(5000)).await.unwrap();
    for node in 1..NODES {
        fixture.fault(node, Fault::Corrupt);
    }
    for _ in 0..4 {
        assert_eq!(fixture.read(0, 5000).await, pattern(5000));
    }
    let disk = fixture.disk.lock();
    assert_eq!(disk.read_from.len(), 6, "{:?}", disk.read_from);
}

#[tokio::test(start_paused = true)]
async fn a_replica_that_hangs_costs_one_attempt() {
    let fixture = Fixture::new().await;
    let bytes = pattern(2 * CHUNK as usize);
    fixture.write(0, &bytes).await.unwrap();
    for node in 1..=NODES {
        fixture.fault(node, Fault::LoseReply);
    }
    let started = fixture.env.now();
    assert_eq!(fixture.read(0, bytes.len()).await, bytes);
    let took = fixture.env.now() - started;
    assert!(took < Duration::from_secs(10), "{took:?}");
}

#[tokio::test(start_paused = true)]
async fn the_last_chunk_is_the_highest_of_all_chains() {
    let fixture = Fixture::new().await;
    let (client, layout) = (&fixture.client, &fixture.layout);
    assert_eq!(client.last_chunk(INODE, layout).await.unwrap(), None);
    for index in [0_u64, 3, 6] {
        let offset = index * u64::from(CHUNK);
        fixture
            .write(offset, &pattern(index as usize + 1))
            .await
            .unwrap();
    }
    let last = client.last_chunk(INODE, layout).await.unwrap().unwrap();
    assert_eq!((last.index, last.length), (6, 7));
}

#[tokio::test(start_paused = true)]
async fn the_files_of_a_chain_are_asked_for_page_by_page() {
    let fixture = Fixture::new().await;
    // The second of these chunks is on the other chain.
    for (file, index) in [(4, 0), (5, 1), (8, 2), (8, 4), (9, 0)] {
        let inode = InodeId(file);
        let chunk = ChunkId { inode, index };
        fixture.disk.lock().chunks.insert(chunk, vec![1]);
    }
    let first = ChunkId {
        inode: InodeId(0),
        index: 0,
    };
    let (mut found, mut from) = (Vec::new(), Some(first));
    while let Some(start) = from {
        let page = fixture.client.files_on(chain_of(first), start).await;
        let page = page.unwrap();
        found.extend(page.files);
        from = page.next;
    }
    assert_eq!(found, [4, 8, 9].map(InodeId));
}

#[tokio::test(start_paused = true)]
async fn removing_goes_on_until_nothing_is_left() {
    let fixture = Fixture::new().await;
    let (client, layout) = (&fixture.client, &fixture.layout);
    for index in 0..11_u64 {
        fixture.write(index * u64::from(CHUNK), b"x").await.unwrap();
    }
    let removed = client
        .remove_chunks(INODE, layout, 2..=u32::MAX)
        .await
        .unwrap();
    assert_eq!(removed, 9);
    let left: Vec<_> = fixture
        .disk
        .lock()
        .chunks
        .keys()
        .map(|id| id.index)
        .collect();
    assert_eq!(left, [0, 1]);
}

#[tokio::test(start_paused = true)]
async fn a_cut_leaves_exactly_the_bytes_before_the_length() {
    let size = u64::from(CHUNK);
    for length in [
        0,
        1,
        size - 1,
        size,
        size + 1,
        3 * size,
        5 * size + 7,
        9 * size,
    ] {
        let fixture = Fixture::new().await;
        let content = vec![7; 6 * CHUNK as usize];
        fixture.write(0, &content).await.unwrap();
        let (client, layout) = (&fixture.client, &fixture.layout);
        let mut more = true;
        while more {
            let found = client.chunks_behind(INODE, layout, length).await.unwrap();
            let cut = client.cut_chunks(INODE, layout, length, found.0);
            cut.await.unwrap();
            more = found.1;
        }
        let left: u64 = fixture
            .disk
            .lock()
            .chunks
            .values()
            .map(|chunk| chunk.len() as u64)
            .sum();
        assert_eq!(length.min(6 * size), left);
    }
}

#[tokio::test(start_paused = true)]
async fn truncating_a_missing_chunk_is_fine() {
    let fixture = Fixture::new().await;
    let (client, layout) = (&fixture.client, &fixture.layout);
    fixture.write(0, b"abcdef").await.unwrap();
    for index in [0, 1] {
        let chunk = ChunkId {
            inode: INODE,
            index,
        };
        client.truncate_chunk(layout, chunk, 2).await.unwrap();
    }
    assert_eq!(fixture.read(0, 4).await, b"ab\0\0");
}

#[tokio::test(start_paused = true)]
async fn offsets_beyond_the_longest_file_are_refused() {
    let fixture = Fixture::new().await;
    for offset in [u64::MAX, u64::MAX - 3, types::layout::FILE_LENGTH_MAX] {
        let status = fixture.write(offset, b"abcd").await.unwrap_err();
        assert_eq!(status.code, StatusCode::FileTooLarge);
    }
    let buf = fixture.pool.allocate(8);
    let at = types::layout::FILE_LENGTH_MAX;
    let (result, buf) = fixture
        .client
        .read(Content::Chunks(INODE, &fixture.layout), at, buf)
        .await;
    assert_eq!(result.unwrap_err().code, StatusCode::FileTooLarge);
    assert_eq!(buf.len(), 8);
}

/// Compiles only if everything a caller awaits can run on any thread.
#[test]
fn operations_can_be_spawned() {
    fn check<F: Future + Send>(_: impl Fn(StorageClient, Layout, BufPool) -> F) {}
    check(|client, layout, pool| async move {
        let data = pool.copy_from(b"x").freeze();
        client.write(INODE, &layout, 0, data).await.unwrap();
        let (result, _) = client
            .read(Content::Chunks(INODE, &layout), 0, pool.allocate(1))
            .await;
        result.unwrap();
        client.last_chunk(INODE, &layout).await.unwrap();
        client
            .remove_chunks(INODE, &layout, 0..=u32::MAX)
            .await
            .unwrap();
    });
}

/// Checks protocol OP30.
#[tokio::test(start_paused = true)]
async fn layouts_chains_and_nodes_of_a_later_release_are_refused() {
    let tag = Tag::required(900, Release([9, 0, 0]));
    let mut newer = Extensions::NONE;
    newer.set(&tag, &()).unwrap();
    for what in ["file", "chain", "node"] {
        let (mut fixture, mut map) = (Fixture::new().await, map(2, 1));
        match what {
            "file" => fixture.layout.rare.edit().extensions = newer.clone(),
            "chain" => {
                (map.chains.values_mut()).for_each(|it| it.rare.edit().extensions = newer.clone())
            }
            _ => (map.nodes.values_mut()).for_each(|it| it.extensions = newer.clone()),
        }
        fixture.routing.offer(map);
        for refusal in [
            fixture.write(0, b"new").await.map(drop),
            fixture
                .client
                .read(
                    Content::Chunks(INODE, &fixture.layout),
                    0,
                    fixture.pool.allocate(3),
                )
                .await
                .0
                .map(drop),
        ] {
            let refusal = refusal.unwrap_err();
            assert_eq!(refusal.code, StatusCode::Unsupported, "{refusal}");
            assert!(
                refusal
                    .message
                    .contains(&format!("this {what} needs release 9.0.0"))
            );
        }
        assert!(fixture.disk.lock().chunks.is_empty());
    }
}
