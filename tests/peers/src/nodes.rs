//! Storage nodes that are perfect replicas of each other and fail on purpose.

use std::{
    collections::{BTreeMap, VecDeque},
    future::ready,
    sync::Arc,
    time::Duration,
};

use common::{buf::BufPool, env::Env, sync::Mutex};
use net::{Incoming, Router};
use types::{
    checksum::Checksum,
    chunk::{ChunkId, Update, UpdateTag},
    id::{ChainId, InodeId, NodeId},
    rpc::storage::{
        FoundChunk, Guard, LastChunk, ListFiles, ListFilesReply, ListFilesRequest, QueryChunks,
        QueryChunksReply, QueryChunksRequest, QueryLastChunk, QueryLastChunkRequest, ReadChunks,
        ReadDone, ReadItem, ReadReply, ReadRequest, UpdateChunks, UpdateDone, UpdateItem,
        UpdateReply, UpdateRequest,
    },
    status::{Status, StatusCode},
    version::ChunkVersion,
};

/// What a node does once instead of answering correctly.
#[derive(Clone, Debug)]
pub enum Fault {
    /// Refuses, and changes nothing.
    Refuse(StatusCode),
    /// Fails, and leaves the outcome unknown.
    Fail(StatusCode),
    /// Does the work and never answers.
    LoseReply,
    /// Answers with bytes that do not match their checksum.
    Corrupt,
}

/// The data of all nodes, which are perfect replicas of each other.
#[derive(Debug, Default)]
pub struct Disk {
    pub chunks: BTreeMap<ChunkId, Vec<u8>>,
    /// How often a chunk has changed. A test that changes `chunks` under a guard counts that here.
    pub changes: BTreeMap<ChunkId, u32>,
    /// How long an update is under way before it runs.
    pub update_takes: Duration,
    /// Every update that arrived, including those that failed.
    pub arrived: Vec<(NodeId, UpdateTag, Vec<u8>)>,
    pub read_from: Vec<NodeId>,
    /// The number of updates or ranges in each request.
    pub update_requests: Vec<usize>,
    pub read_requests: Vec<(NodeId, usize)>,
    /// The number of requests that have listed the chunks of a file.
    pub listings: usize,
    /// The age that each request with updates has stated.
    pub update_ages_s: Vec<u32>,
    /// How long a node waits before it reads.
    pub slow: BTreeMap<NodeId, Duration>,
    pub faults: BTreeMap<NodeId, VecDeque<Fault>>,
}

pub fn router(env: &Env, node: NodeId, disk: &Arc<Mutex<Disk>>) -> Router {
    let routes = Router::with_state(&(env.clone(), disk.clone()))
        .on::<UpdateChunks, _>(move |(env, disk), request, incoming| {
            update(env, node, disk, request, incoming)
        })
        .on::<ReadChunks, _>(move |(env, disk), request, incoming| {
            read(env, node, disk, request, incoming)
        })
        .on::<QueryLastChunk, _>(|(_, disk), request, _| ready(Ok(last(&disk, &request))))
        .on::<QueryChunks, _>(move |(env, disk), request, _| list(env, node, disk, request))
        .on::<ListFiles, _>(|(_, disk), request, _| ready(Ok(files(&disk, &request))));
    Router::new().merge(routes)
}

async fn update(
    env: Env,
    node: NodeId,
    disk: Arc<Mutex<Disk>>,
    request: UpdateRequest,
    incoming: Arc<Incoming>,
) -> Result<UpdateReply, Status> {
    let (mut results, mut lost) = (Vec::new(), false);
    disk.lock().update_requests.push(request.updates.len());
    let age_s = incoming.caller.fields.age_s;
    disk.lock().update_ages_s.push(age_s);
    let takes = disk.lock().update_takes;
    if !takes.is_zero() {
        env.sleep(takes).await;
    }
    for item in &request.updates {
        let payload = match item.payload {
            Some(source) => incoming.pull(source)?.to_vec(),
            None => Vec::new(),
        };
        let mut disk = disk.lock();
        disk.arrived.push((node, item.tag, payload.clone()));
        let fault = disk.faults.get_mut(&node).and_then(VecDeque::pop_front);
        lost |= matches!(fault, Some(Fault::LoseReply));
        results.push(match fault {
            Some(Fault::Refuse(code)) => Err(Status::new(code, "on purpose").refused()),
            Some(Fault::Fail(code)) => Err(Status::new(code, "on purpose")),
            Some(Fault::LoseReply | Fault::Corrupt) | None => {
                assert_eq!(Checksum::of(&payload), item.checksum);
                apply(&mut disk, item, &payload)
            }
        });
    }
    if lost {
        env.sleep(Duration::from_secs(3600)).await;
    }
    let parts = Vec::new();
    Ok(UpdateReply { results, parts })
}

fn apply(disk: &mut Disk, item: &UpdateItem, payload: &[u8]) -> Result<UpdateDone, Status> {
    let length = disk.chunks.get(&item.chunk).map(Vec::len);
    let changes = disk.changes.entry(item.chunk).or_default();
    let refused = |code| Err(Status::new(code, "the guard does not hold").refused());
    match (item.guard, item.update) {
        (Guard::AtEnd, Update::Write { offset, .. }) if length.unwrap_or(0) != offset as usize => {
            return refused(StatusCode::NotAtEnd);
        }
        (Guard::Until(seen), Update::Write { .. }) if length.is_none() || seen.0 != *changes => {
            return refused(StatusCode::ChunkChanged);
        }
        _ => *changes += 1,
    }
    let commit_version = ChunkVersion(*changes);
    let content = match item.update {
        Update::Write { offset, .. } => {
            let content = disk.chunks.entry(item.chunk).or_default();
            let end = offset as usize + payload.len();
            if content.len() < end {
                content.resize(end, 0);
            }
            content[offset as usize..end].copy_from_slice(payload);
            content
        }
        Update::Truncate { length } => {
            let Some(content) = disk.chunks.get_mut(&item.chunk) else {
                return Err(Status::new(StatusCode::ChunkNotFound, "no such chunk").refused());
            };
            content.truncate(length as usize);
            content
        }
        Update::Scatter { .. } => unreachable!("these nodes have no manager that names a level"),
        Update::Remove => {
            disk.chunks.remove(&item.chunk);
            &mut Vec::new()
        }
        Update::Extend { length } => {
            let content = disk.chunks.entry(item.chunk).or_default();
            content.resize(content.len().max(length as usize), 0);
            content
        }
    };
    Ok(UpdateDone {
        length: u32::try_from(content.len()).expect("chunks of tests are small"),
        commit_version,
        chain_version: item.chain_version,
        checksum: Checksum::of(content),
    })
}

async fn read(
    env: Env,
    node: NodeId,
    disk: Arc<Mutex<Disk>>,
    request: ReadRequest,
    incoming: Arc<Incoming>,
) -> Result<ReadReply, Status> {
    let (mut results, mut lost) = (Vec::new(), false);
    disk.lock().read_requests.push((node, request.reads.len()));
    let slow = disk.lock().slow.get(&node).copied();
    if let Some(slow) = slow {
        env.sleep(slow).await;
    }
    for item in &request.reads {
        let (fault, content) = {
            let mut disk = disk.lock();
            disk.read_from.push(node);
            let fault = disk.faults.get_mut(&node).and_then(VecDeque::pop_front);
            (fault, disk.chunks.get(&item.chunk).cloned())
        };
        lost |= matches!(fault, Some(Fault::LoseReply));
        results.push(match fault {
            Some(Fault::Refuse(code) | Fault::Fail(code)) => Err(Status::new(code, "on purpose")),
            Some(Fault::Corrupt) => place(&incoming, item, content, true).await,
            Some(Fault::LoseReply) | None => place(&incoming, item, content, false).await,
        });
    }
    if lost {
        env.sleep(Duration::from_secs(3600)).await;
    }
    let parts = Vec::new();
    Ok(ReadReply { results, parts })
}

async fn place(
    incoming: &Incoming,
    item: &ReadItem,
    content: Option<Vec<u8>>,
    corrupt: bool,
) -> Result<ReadDone, Status> {
    let content = content.ok_or_else(|| Status::new(StatusCode::ChunkNotFound, "no such chunk"))?;
    let start = content.len().min(item.offset as usize);
    let end = content.len().min((item.offset + item.length) as usize);
    let mut bytes = content[start..end].to_vec();
    let checksum = Checksum::of(&bytes);
    if corrupt {
        bytes[0] ^= 1;
    }
    let data = BufPool::new(0).copy_from(&bytes).freeze();
    let at = item.destination_offset as usize;
    incoming.push(item.destination, at, data).await?;
    Ok(ReadDone {
        length: u32::try_from(bytes.len()).expect("chunks of tests are small"),
        chunk_length: u32::try_from(content.len()).expect("chunks of tests are small"),
        commit_version: ChunkVersion(1),
        checksum,
    })
}

fn last(disk: &Mutex<Disk>, request: &QueryLastChunkRequest) -> Option<LastChunk> {
    let disk = disk.lock();
    let mut mine = disk
        .chunks
        .iter()
        .filter(|(id, content)| chain_of(**id) == request.chain && !content.is_empty());
    mine.next_back().map(|(id, content)| LastChunk {
        index: id.index,
        length: u32::try_from(content.len()).expect("chunks of tests are small"),
    })
}

/// One file in each page.
fn files(disk: &Mutex<Disk>, request: &ListFilesRequest) -> ListFilesReply {
    let disk = disk.lock();
    let mut mine = disk
        .chunks
        .range(request.from..)
        .filter(|(id, _)| chain_of(**id) == request.chain);
    let file = mine.next().map(|(id, _)| id.inode);
    let next = file.map(|InodeId(file)| ChunkId {
        inode: InodeId(file + 1),
        index: 0,
    });
    ListFilesReply {
        files: file.into_iter().collect(),
        next,
    }
}

async fn list(
    env: Env,
    node: NodeId,
    disk: Arc<Mutex<Disk>>,
    request: QueryChunksRequest,
) -> Result<QueryChunksReply, Status> {
    let fault = {
        let mut disk = disk.lock();
        disk.listings += 1;
        disk.faults.get_mut(&node).and_then(VecDeque::pop_front)
    };
    if let Some(Fault::LoseReply) = fault {
        env.sleep(Duration::from_secs(3600)).await;
    }
    let disk = disk.lock();
    let mine = disk.chunks.iter().filter(|(id, _)| {
        id.inode == request.inode
            && id.index >= request.from_index
            && chain_of(**id) == request.chain
    });
    let mut chunks: Vec<FoundChunk> = mine
        .map(|(id, content)| FoundChunk {
            index: id.index,
            version: ChunkVersion(1),
            length: u32::try_from(content.len()).expect("chunks of tests are small"),
        })
        .collect();
    // Two chunks in each page, so that a client that stops too early fails.
    let next = chunks.get(2).map(|chunk| chunk.index);
    chunks.truncate(2);
    Ok(QueryChunksReply { chunks, next })
}

/// The chain of a chunk in the fixture's layout.
pub fn chain_of(chunk: ChunkId) -> ChainId {
    let order = types::layout::permutation(1, 2);
    ChainId(1 + order[chunk.index as usize % 2] % 2)
}
