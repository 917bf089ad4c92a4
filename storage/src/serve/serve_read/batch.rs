//! All reads of one request (protocol D4, BA4).
//!
//! One pass looks up all chunks. The reads of each disk are submitted together and answered
//! together. Only a read that needs more gets a future of its own: one that has to ask the head,
//! whose blocks are scattered over the log, or that fails.

use std::sync::Arc;

use common::env::{Mistake, pin_with};
use engine::{PlannedRead, Verify};
use net::{Incoming, Next};
use role::OPERATION_COST;
use smallvec::SmallVec;
use types::{
    id::InodeId,
    layout::CHUNK_SIZE_MAX,
    rpc::storage::{ReadChunks, ReadDone, ReadItem, ReadMode, ReadReply, ReadRequest},
    status::Status,
    version::ChainVersion,
};

use super::{check_capability, confirmed, count, failed, push_of, read};
use crate::{
    node::Node,
    replica::{read::Confirmed, role::Standing},
    serve::{
        neighbours,
        parts::{self, Manner, Results},
    },
    target::Target,
};

/// Ranges of one request that are read at a time, as long as they are small.
const READS_PARALLEL: usize = 64;
/// Bytes of one request that are read at a time; one range is always read. They are held until the
/// caller has accepted them.
const READS_BYTES: u32 = CHUNK_SIZE_MAX;

type Numbered = Vec<(u16, Result<ReadDone, Status>)>;

/// Reads that are answered together.
enum Group {
    Disk(DiskReads),
    Single(u16),
}

struct DiskReads {
    /// The number of each read in the request, and its target.
    parts: Vec<(u16, Arc<Target>)>,
    reads: Vec<PlannedRead>,
    /// The bytes that the disk does not put into the memory of the client.
    pushed: usize,
    /// See `FairQueue`.
    cost: u64,
    /// On a disk that users share, a group has to be small beside its window.
    cost_max: u64,
}

/// Answers a request.
pub(crate) async fn read_all(node: &Node, request: &ReadRequest, incoming: &Incoming) -> ReadReply {
    let longest = request.reads.iter().map(|item| item.length).max();
    let parallel = ((READS_BYTES / longest.unwrap_or(0).max(1)) as usize).clamp(1, READS_PARALLEL);
    let mut groups = plan(node, request, incoming, parallel);
    let then = if groups.len() == 1 {
        Next::Reply
    } else {
        Next::Unknown
    };
    let run = async |group| match group {
        Group::Disk(reads) => read_disk(node, request, incoming, reads, then).await,
        Group::Single(number) => {
            let item = &request.reads[usize::from(number)];
            // In a box, because most requests do not need its memory.
            vec![(
                number,
                Box::pin(read(
                    node,
                    request.mode,
                    item,
                    is_frozen(incoming, number),
                    incoming,
                ))
                .await,
            )]
        }
    };
    if groups.len() == 1
        && let Some(only) = groups.pop()
    {
        let mut results = run(only).await;
        results.sort_unstable_by_key(|(number, _)| *number);
        let results = results.into_iter().map(|(_, result)| result).collect();
        return ReadReply {
            results,
            parts: Vec::new(),
        };
    }
    let tell = |(parts, results): Results<ReadDone>| async move {
        let filled = parts
            .iter()
            .map(|part| request.reads[usize::from(*part)].destination);
        let filled: Vec<_> = filled.collect();
        let some = ReadReply { results, parts };
        parts::note(incoming.tell::<ReadChunks>(&some, &filled).await);
    };
    let manner = Manner {
        parallel,
        in_parts: incoming.is_in_parts(),
    };
    let groups: Vec<_> = groups.into_iter().map(run).collect();
    let (parts, results) = pin_with(|| parts::run_groups(groups, manner, tell)).await;
    ReadReply { results, parts }
}

/// Sorts the reads into groups. At most `parallel` of them are in those of disks.
fn plan(
    node: &Node,
    request: &ReadRequest,
    incoming: &Incoming,
    parallel: usize,
) -> SmallVec<Group, 1> {
    let is_usual = request.mode == ReadMode::Linearizable
        && request.reads.len() <= parallel
        && neighbours::storage_node(incoming).is_none()
        && !node.env.makes_mistake(Mistake::ServePending);
    let mut serving = Serving {
        node,
        now: incoming.started,
        known: SmallVec::new(),
    };
    let (mut groups, may_lend) = (SmallVec::<Group, 1>::new(), incoming.may_lend());
    for (number, item) in (0..).zip(&request.reads) {
        let known = is_usual.then(|| serving.target(item)).flatten();
        let Some((target, mut read)) = known.and_then(|it| {
            let read = look_up(node, it, item, is_frozen(incoming, number), incoming)?;
            Some((&it.target, read))
        }) else {
            groups.push(Group::Single(number));
            continue;
        };
        target.disk.count_read(item.length);
        let offset = item.destination_offset as usize;
        let lend = |length| incoming.lend(item.destination, offset, length).ok()?;
        let is_lent = may_lend && read.lend(lend);
        let pushed = if is_lent { 0 } else { read.length() as usize };
        let same = groups.iter_mut().find_map(|group| match group {
            Group::Disk(it)
                if Arc::ptr_eq(&it.parts[0].1.disk, &target.disk) && it.cost < it.cost_max =>
            {
                Some(it)
            }
            _ => None,
        });
        match same {
            Some(group) => group.add(number, target, read, pushed),
            None => {
                let most = request.reads.len() - usize::from(number);
                let mut group = DiskReads::new(target, most);
                group.add(number, target, read, pushed);
                groups.push(Group::Disk(group));
            }
        }
    }
    groups
}

impl DiskReads {
    fn new(target: &Target, most: usize) -> Self {
        let cost_max = target.disk.queue.window().map_or(u64::MAX, |it| it / 8);
        let most = most.min(usize::try_from(cost_max / OPERATION_COST + 1).unwrap_or(most));
        Self {
            parts: Vec::with_capacity(most),
            reads: Vec::with_capacity(most),
            pushed: 0,
            cost: 0,
            cost_max,
        }
    }

    fn add(&mut self, number: u16, target: &Arc<Target>, read: PlannedRead, pushed: usize) {
        self.parts.push((number, target.clone()));
        self.cost += OPERATION_COST * read.operations() + u64::from(read.length());
        self.reads.push(read);
        self.pushed += pushed;
    }
}

/// The targets that had their lease and the right version of their chain after the request had
/// arrived.
struct Serving<'a> {
    node: &'a Node,
    now: common::env::Instant,
    known: SmallVec<Known, 16>,
}

struct Known {
    target: Arc<Target>,
    version: ChainVersion,
    /// A layer that has had no marker there after the request had arrived.
    unsealed: Option<InodeId>,
}

impl Serving<'_> {
    fn target(&mut self, item: &ReadItem) -> Option<&mut Known> {
        let is_named = |target: &Target| target.id == item.target && target.chain == item.chain;
        let is_it = |it: &Known| is_named(&it.target) && it.version == item.chain_version;
        if let Some(index) = self.known.iter().position(is_it) {
            return Some(&mut self.known[index]);
        }
        let target = self
            .node
            .target_of(item.chain)
            .ok()
            .filter(|it| is_named(it))?;
        let serving = |standing: &Standing<'_>| standing.check_serving(item.chain_version);
        self.node
            .check_at(self.now, &target, &target.view(), serving)
            .ok()?;
        self.known.push(Known {
            target,
            version: item.chain_version,
            unsealed: None,
        });
        self.known.last_mut()
    }
}

/// Whether the client knows that the layer of this range is frozen.
fn is_frozen(incoming: &Incoming, number: u16) -> bool {
    let bits = incoming.caller.fields.frozen.as_deref();
    let word = bits.and_then(|bits| bits.get(usize::from(number / 64)).copied());
    word.is_some_and(|word| word >> (number % 64) & 1 == 1)
}

/// `None` if the read needs more than the disk.
fn look_up(
    node: &Node,
    known: &mut Known,
    item: &ReadItem,
    is_frozen: bool,
    incoming: &Incoming,
) -> Option<PlannedRead> {
    check_capability(node, item, incoming).ok()?;
    let (target, layer) = (&*known.target, item.chunk.inode);
    if !is_frozen && known.unsealed != Some(layer) {
        if target.marker(layer).ok()?.is_some() {
            return None;
        }
        known.unsealed = Some(layer);
    }
    let engine = target.disk.engine().ok()?;
    let read = engine.plan_read(target.key(item.chunk), item.offset, item.length)?;
    let offset = item.destination_offset as usize;
    incoming
        .check_range(item.destination, offset, read.length() as usize)
        .ok()?;
    // After the version was looked up: see `replica::read::choose`.
    (confirmed(target, item.chunk) == Confirmed::Yes).then_some(read)
}

async fn read_disk(
    node: &Node,
    request: &ReadRequest,
    incoming: &Incoming,
    group: DiskReads,
    then: Next,
) -> Numbered {
    let (parts, pushed) = (group.parts, group.pushed);
    let disk = &parts[0].1.disk;
    let _client = disk.pace.client(&node.env);
    let fail_all = |status: Status| {
        let results = Vec::from_iter(parts.iter().map(|it| (it.0, Err(status.clone()))));
        count(results.iter().map(|it| &it.1));
        results
    };
    // Reserved before reading, so that a caller that accepts no replies cannot fill the memory with
    // them.
    let permit = match pushed {
        0 => Ok(None),
        _ => incoming.permit_push(pushed).await.map(Some),
    };
    let (permit, engine) = match permit.and_then(|permit| Ok((permit, disk.engine()?))) {
        Ok(both) => both,
        Err(status) => return fail_all(status),
    };
    let verify = if incoming.caller.fields.client_verifies {
        Verify::PartialBlocks
    } else {
        Verify::All
    };
    let mut pushes = Vec::with_capacity(if pushed > 0 { parts.len() } else { 0 });
    let (mut results, mut again, mut next) =
        (Vec::with_capacity(parts.len()), Vec::new(), parts.iter());
    let done = |out: Option<Result<engine::BatchRead, _>>| {
        let Some((number, target)) = next.next() else {
            return;
        };
        let item = &request.reads[usize::from(*number)];
        match out.map(|out| out.map_err(|error| failed(node, target, item.chunk, error).err())) {
            Some(Ok(out)) => {
                let (length, chunk_length, checksum) = (out.length, out.chunk_length, out.checksum);
                results.push((
                    *number,
                    Ok(ReadDone {
                        length,
                        chunk_length,
                        commit_version: out.version,
                        checksum,
                    }),
                ));
                pushes.extend(out.data.map(|data| push_of(item, data)));
            }
            Some(Err(Some(status))) => results.push((*number, Err(status))),
            Some(Err(None)) | None => again.push((*number, item)),
        }
    };
    match super::permit(node, disk, incoming, group.cost).await {
        Ok(_permit) => engine.read_planned(group.reads, verify, done).await,
        Err(status) => return fail_all(status),
    }
    let then = if again.is_empty() {
        then
    } else {
        Next::Unknown
    };
    if let Some(permit) = permit
        && let Err(status) = incoming.push_all(permit, pushes, then).await
    {
        return fail_all(status);
    }
    count(results.iter().map(|it| &it.1));
    for (number, item) in again {
        let is_frozen = is_frozen(incoming, number);
        let reading = Box::pin(read(node, request.mode, item, is_frozen, incoming));
        results.push((number, reading.await));
    }
    results
}
