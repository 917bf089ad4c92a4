//! Requests and replies that make no sense. Stored data stay, records stay consistent, and the node
//! continues to serve.

use std::{sync::Arc, time::Duration};

use common::{panics, shutdown::Shutdown};
use engine::ReadVersion;
use net::Bulk;
use test_peers::{Case, Hostile, Method, Relay, Victim, assault, peak_memory};
use types::{
    checksum::Checksum,
    chunk::{ChunkId, Update, UpdateTag},
    codec,
    envelope::ReplyFields,
    id::{ChainId, ChannelId, ChannelSeq, ClientId, InodeId, TargetId},
    rpc::{
        BulkIndex,
        storage::{
            AdoptChannels, AdoptChannelsRequest, Change, ChannelDone, ConfirmVersions,
            ConfirmVersionsRequest, FinishSync, FinishSyncRequest, ForwardReply, ForwardRequest,
            ForwardUpdate, Guard, ListChunks, ListChunksRequest, ListFiles, ListFilesRequest,
            MeasureFiles, QueryChunks, QueryChunksRequest, QueryLastChunk, QueryLastChunkRequest,
            ReadChunks, ReadItem, ReadMode, ReadRequest, UpdateChunks, UpdateDone, UpdateItem,
            UpdateRequest,
        },
    },
    status::StatusCode,
    version::{ChainVersion, ChunkVersion},
};

use super::cluster::{CHAIN, CHUNK_SIZE, Cluster, Offline, Serving, Syncing, chunk, pauses};

/// The payload of every request: 4,096 bytes, and a source of another length.
const PAYLOAD: [u8; 4096] = [7; 4096];
/// The file that requests are about. The chunks that must not change belong to another file
/// (`chunk`).
const FILE: InodeId = InodeId(1000);
/// A node that allocated what requests announce would hold many gigabytes.
const GROWTH_MAX: u64 = 2 << 30;

fn stranger(index: u32) -> ChunkId {
    ChunkId { inode: FILE, index }
}

fn foreign_tag() -> UpdateTag {
    UpdateTag {
        client: ClientId(9000),
        channel: ChannelId(3),
        seq: ChannelSeq(5),
    }
}

fn item(update: Update, index: u32, seq: u64) -> UpdateItem {
    let write = matches!(update, Update::Write { .. });
    UpdateItem {
        chain: CHAIN,
        chain_version: ChainVersion(1),
        chunk: stranger(index),
        chunk_size: CHUNK_SIZE,
        update,
        payload: write.then_some(BulkIndex(0)),
        checksum: if write {
            Checksum::of(&PAYLOAD)
        } else {
            Checksum::default()
        },
        tag: UpdateTag {
            seq: ChannelSeq(seq),
            ..foreign_tag()
        },
        guard: Guard::None,
        capability: None,
    }
}

/// Requests of clients.
fn client_cases(target: u64, version: ChainVersion) -> Vec<Case> {
    let write = Update::Write {
        offset: 100,
        length: 4096,
    };
    let updates = [
        write,
        Update::Extend { length: 9000 },
        Update::Truncate { length: 5 },
        Update::Remove,
    ];
    let items = updates
        .into_iter()
        .zip(0..)
        .map(|(update, index)| UpdateItem {
            chain_version: version,
            ..item(update, index % 2, u64::from(index))
        });
    let items: Vec<UpdateItem> = items.collect();
    let read = ReadItem {
        chain: CHAIN,
        chain_version: version,
        target: TargetId(target),
        chunk: chunk(0),
        offset: 0,
        length: 4096,
        destination: BulkIndex(0),
        destination_offset: 0,
        capability: None,
    };
    let reads = ReadRequest {
        reads: vec![read; 2],
        mode: ReadMode::Linearizable,
    };
    let mut cases: Vec<Case> = items
        .iter()
        .map(|item| UpdateRequest {
            updates: vec![item.clone()],
        })
        .map(Case::of::<UpdateChunks>)
        .collect();
    cases.push(Case::of::<UpdateChunks>(UpdateRequest { updates: items }));
    cases.push(Case::of::<ReadChunks>(reads));
    cases.extend(query_cases(target, version));
    cases
}

/// Questions about chunks.
fn query_cases(target: u64, version: ChainVersion) -> Vec<Case> {
    let mut cases = vec![Case::of::<ConfirmVersions>(ConfirmVersionsRequest {
        chain: CHAIN,
        chain_version: version,
        versions: vec![(chunk(0), ChunkVersion(1))],
    })];
    cases.push(Case::of::<QueryLastChunk>(QueryLastChunkRequest {
        chain: CHAIN,
        chain_version: version,
        target: TargetId(target),
        inode: chunk(0).inode,
        capability: None,
    }));
    cases.push(Case::of::<QueryChunks>(QueryChunksRequest {
        chain: CHAIN,
        chain_version: version,
        inode: FILE,
        from_index: 0,
        limit: 10,
        capability: None,
    }));
    let files = ListFilesRequest {
        chain: CHAIN,
        chain_version: version,
        from: chunk(0),
        limit: 10,
    };
    cases.push(Case::of::<MeasureFiles>(files.clone()));
    cases.push(Case::of::<ListFiles>(files));
    cases
}

pub(super) fn forward(
    change: Option<Change>,
    version: ChainVersion,
    update_version: u32,
) -> ForwardRequest {
    let payload = change.and_then(Change::payload_length).is_some();
    ForwardRequest {
        sharer: types::user::Sharer::Background,
        horizon: Default::default(),
        chain: CHAIN,
        chain_version: version,
        from: TargetId(1),
        chunk: stranger(update_version % 3),
        chunk_size: CHUNK_SIZE,
        update_version: ChunkVersion(update_version),
        change,
        payload: payload.then_some(BulkIndex(0)),
        checksum: if payload {
            Checksum::of(&PAYLOAD)
        } else {
            Checksum::default()
        },
        tag: Some(foreign_tag()),
    }
}

/// Requests of a predecessor.
fn neighbour_cases(version: ChainVersion) -> Vec<Case> {
    let write = Update::Write {
        offset: 3,
        length: 4096,
    };
    let changes = [
        Some(Change::Update(write)),
        Some(Change::Update(Update::Extend { length: 10_000 })),
        Some(Change::Update(Update::Truncate { length: 100 })),
        Some(Change::Update(Update::Remove)),
        Some(Change::Replace { length: 4096 }),
        None,
    ];
    let mut cases: Vec<Case> = changes
        .into_iter()
        .flat_map(|change| (1..4).map(move |number| forward(change, version, number)))
        .map(Case::of::<ForwardUpdate>)
        .collect();
    cases.push(Case::of::<types::rpc::storage::ForwardAll>(
        changes.map(|change| forward(change, version, 1)).into(),
    ));
    let done = ChannelDone {
        tag: foreign_tag(),
        chunk: stranger(1),
        done: UpdateDone {
            length: 5,
            commit_version: ChunkVersion(2),
            chain_version: version,
            checksum: Checksum(3),
        },
    };
    cases.push(Case::of::<AdoptChannels>(AdoptChannelsRequest {
        chain: CHAIN,
        chain_version: version,
        target: TargetId(2),
        channels: vec![done; 3],
    }));
    cases.push(Case::of::<ListChunks>(ListChunksRequest {
        chain: CHAIN,
        chain_version: version,
        target: TargetId(2),
        from: chunk(0),
        limit: 100,
    }));
    // For another chain, so that only a distorted one ends the resync.
    cases.push(Case::of::<FinishSync>(FinishSyncRequest {
        chain: ChainId(77),
        chain_version: version,
        target: TargetId(2),
    }));
    cases
}

/// Buffers that suit most requests, none, or others.
fn bulk(cluster: &Cluster, hostile: &Hostile) -> Bulk {
    let buffers = cluster.endpoint().buffers();
    match hostile.below(8) {
        0 => Bulk::default(),
        1 => Bulk::source(buffers.copy_from(&PAYLOAD[..17]).freeze()),
        2 => Bulk::destination(buffers.allocate_zeroed(10)),
        _ => Bulk {
            sources: vec![
                buffers.copy_from(&PAYLOAD).freeze(),
                buffers.copy_from(b"another").freeze(),
            ],
            destinations: vec![buffers.allocate_zeroed(8192)],
        },
    }
}

async fn attack(cluster: &Cluster, node: u64, cases: &[Case], seed: u64) {
    let address = format!("mem://node-{node}");
    let caller = cluster.caller();
    let victim = Victim {
        env: &cluster.env,
        endpoint: cluster.endpoint(),
        address: &address,
        caller: &caller,
        limit: Duration::from_millis(250),
    };
    let made = |hostile: &Hostile| bulk(cluster, hostile);
    let tally = assault(&victim, cases, &Hostile::new(seed), &made).await;
    assert!(tally.served > 20, "{tally:?}");
    assert!(
        tally.refused.contains_key(&StatusCode::Malformed),
        "{tally:?}"
    );
    assert!(
        tally.refused.contains_key(&StatusCode::UnknownTarget),
        "{tally:?}"
    );
}

/// Writes chunks that must not change.
async fn keep(cluster: &Cluster) -> Vec<Vec<u8>> {
    let contents: Vec<Vec<u8>> = (0..3).map(|index| vec![index + 1; 20_000]).collect();
    for (index, content) in (0..).zip(&contents) {
        cluster.write(1, chunk(index), 0, content).await.unwrap();
    }
    contents
}

/// Checks that these chunks are unchanged at every replica and that the engines are consistent, and
/// makes one more write.
async fn expect_sound(cluster: &Cluster, ids: &[u64], kept: &[Vec<u8>]) {
    assert_eq!(panics::take(), Vec::<String>::new());
    for &id in ids {
        let engine = cluster.engine(id);
        engine.check().unwrap();
        assert_eq!(engine.failure(), None);
        for (index, content) in (0..).zip(kept) {
            let key = cluster.target(id).key(chunk(index));
            let read = engine.read(key, ReadVersion::Committed, 0, u32::MAX).await;
            assert!(
                read.unwrap().data[..] == content[..],
                "chunk {index} of target {id}"
            );
        }
    }
    cluster.write(ids[0], chunk(9), 0, b"more").await.unwrap();
    let (bytes, _) = cluster
        .read(ids[0], chunk(9), ReadMode::Linearizable)
        .await
        .unwrap();
    assert_eq!(bytes, b"more");
}

#[tokio::test]
async fn nonsense_of_clients_leaves_replicas_equal_and_in_order() {
    panics::watch();
    let before = peak_memory();
    let cluster = Cluster::start(2).await;
    let kept = keep(&cluster).await;
    for node in [1, 2] {
        attack(&cluster, node, &client_cases(node, cluster.version()), node).await;
    }
    expect_sound(&cluster, &[1, 2], &kept).await;
    let quiet = || {
        let idle = |id| cluster.contents(id).iter().all(|chunk| !chunk.5);
        idle(1) && idle(2)
    };
    cluster.wait("what is under way to end", quiet).await;
    assert_eq!(cluster.contents(1), cluster.contents(2));
    let growth = peak_memory().saturating_sub(before);
    assert!(growth < GROWTH_MAX, "grew by {growth} bytes");
}

#[tokio::test]
async fn nonsense_of_a_predecessor_harms_no_other_chunk_of_a_serving_target() {
    panics::watch();
    let cluster = Cluster::start(2).await;
    let kept = keep(&cluster).await;
    attack(&cluster, 2, &neighbour_cases(cluster.version()), 21).await;
    expect_sound(&cluster, &[1, 2], &kept).await;
}

#[tokio::test]
async fn nonsense_of_a_predecessor_harms_no_other_chunk_of_a_syncing_target() {
    panics::watch();
    let cluster = Cluster::start(2).await;
    let kept = keep(&cluster).await;
    cluster.set_chain(&[(1, Serving), (2, Offline)]);
    cluster
        .wait_local(2, types::target::LocalState::Online)
        .await;
    cluster.set_chain(&[(1, Serving), (2, Syncing)]);
    cluster
        .wait_local(2, types::target::LocalState::UpToDate)
        .await;
    attack(&cluster, 2, &neighbour_cases(cluster.version()), 22).await;
    expect_sound(&cluster, &[1, 2], &kept).await;
}

/// After such a version, the chunk would have no versions left.
#[tokio::test]
async fn a_forward_of_a_version_that_no_head_makes_is_refused() {
    let cluster = Cluster::start(2).await;
    for version in [0, u32::MAX, u32::MAX - 1] {
        let request = ForwardRequest {
            chunk: stranger(0),
            ..forward(
                Some(Change::Update(Update::Remove)),
                cluster.version(),
                version,
            )
        };
        let refused = cluster.ask::<ForwardUpdate>(2, &request).await.unwrap_err();
        assert_eq!(
            refused.code,
            StatusCode::InvalidArgument,
            "{version}: {refused}"
        );
    }
    assert_eq!(cluster.meta(2, stranger(0)), None);
}

#[tokio::test]
async fn a_successor_that_answers_nonsense_is_not_believed() {
    panics::watch();
    let cluster = Cluster::start(2).await;
    let kept = keep(&cluster).await;
    let end = Shutdown::new();
    let relay = Relay::new(cluster.endpoint().clone(), "mem://node-2");
    let served = cluster
        .endpoint()
        .serve("mem://relay", relay.clone(), end.signal())
        .await;
    drop(served.unwrap());
    cluster.set_address(2, "mem://relay");
    cluster.set_chain(&[(1, Serving), (2, Serving)]);
    for id in [1, 2] {
        cluster.wait_chain(id).await;
    }
    let hostile = Hostile::new(31);
    let limit = Duration::from_millis(150);
    for index in 0..60 {
        let drawn = hostile.clone();
        relay.set(Some(Arc::new(move |method, body| {
            Ok(if method == Method::of::<ForwardUpdate>() {
                unlike(&drawn, &body)
            } else {
                body
            })
        })));
        let chunk = stranger(index);
        let tag = cluster.fresh_tag();
        let item = cluster.write_item(chunk, 0, &PAYLOAD, tag);
        let started = cluster.env.now();
        let answer = cluster.update(1, item.clone(), &PAYLOAD, limit).await;
        assert!(cluster.env.now() - started < Duration::from_secs(5));
        let status = answer.unwrap_err();
        assert!(!status.message.is_empty());
        assert_eq!(panics::take(), Vec::<String>::new());
        relay.set(None);
        if status.code == StatusCode::ReplicaDiverged {
            // It has left its chain, as it must, and returns as the target that served last.
            rejoin(&cluster).await;
        }
        let item = UpdateItem {
            chain_version: cluster.version(),
            ..item
        };
        retry(&cluster, &item).await;
    }
    assert!(relay.changed() >= 60);
    expect_sound(&cluster, &[1, 2], &kept).await;
    assert_eq!(cluster.contents(1), cluster.contents(2));
}

/// Makes an update whose first attempt may still be running.
async fn retry(cluster: &Cluster, item: &UpdateItem) {
    let limit = Duration::from_secs(10);
    let made = pauses().until(&cluster.env, async || {
        let answer = cluster.update(1, item.clone(), &PAYLOAD, limit).await;
        if let Err(status) = &answer {
            assert_eq!(status.code, StatusCode::ChannelBusy, "{status}");
        }
        answer.ok()
    });
    let made = cluster.env.timeout(limit * 2, made).await;
    assert!(made.is_ok(), "the first attempt never ends");
}

/// A reply to a forward that differs from the true one.
fn unlike(hostile: &Hostile, body: &[u8]) -> Vec<u8> {
    let reply: Result<(ForwardReply, Option<ReplyFields>), _> = codec::decode_body(body);
    loop {
        let changed = match (&reply, hostile.below(3)) {
            (Ok(reply), 0 | 1) => hostile.nonsense(reply, 300),
            _ => hostile.damaged(body),
        };
        // Chain versions are not compared, because they may change while a reply is on its way.
        let same = match (
            &reply,
            codec::decode_body::<(ForwardReply, Option<ReplyFields>)>(&changed),
        ) {
            (Ok((reply, _)), Ok((changed, _))) => {
                let chain_version = reply.chain_version;
                *reply
                    == ForwardReply {
                        chain_version,
                        ..changed
                    }
            }
            _ => changed == body,
        };
        if !same {
            return changed;
        }
    }
}

async fn rejoin(cluster: &Cluster) {
    use types::target::LocalState;

    use super::cluster::LastServing;
    cluster.set_chain(&[(1, LastServing), (2, LastServing)]);
    for id in [1, 2] {
        cluster.wait_chain(id).await;
        cluster.wait_local(id, LocalState::Online).await;
    }
    cluster.set_chain(&[(1, Serving), (2, Offline)]);
    cluster.wait_local(1, LocalState::UpToDate).await;
    cluster.wait_local(2, LocalState::Online).await;
    cluster.set_chain(&[(1, Serving), (2, Syncing)]);
    cluster.wait_local(2, LocalState::UpToDate).await;
    cluster.set_chain(&[(1, Serving), (2, Serving)]);
    for id in [1, 2] {
        cluster.wait_chain(id).await;
        cluster.wait_local(id, LocalState::UpToDate).await;
    }
}
