//! Runs a client's update at the head (protocol W1 to W3).

use std::time::Duration;

use common::{
    buf::SharedBuf,
    env::{Instant, Mistake},
};
use engine::Hashed;
use types::{
    checksum::Checksum,
    chunk::{ChunkId, Update, UpdateTag},
    id::ClientId,
    layout::CHUNK_SIZE_MAX,
    rpc::storage::{Change, Guard, Marker, UpdateDone, UpdateItem},
    status::{Status, StatusCode},
    user::Sharer,
    version::ChainVersion,
};

use super::{change, forwarder::NewVersion, gone, scatter};
use crate::{
    forwards::Arrived,
    metrics,
    node::Node,
    replica::{
        dedup::Arrival,
        role::Standing,
        update::{AtHead, Next, check_update},
    },
    target::Target,
};

/// What the request of an update says about it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Terms {
    pub(crate) sharer: Sharer,
    pub(crate) arrival: Arrived,
    /// For a retry, the age of its first attempt that may have run.
    pub(crate) age: Option<Duration>,
    pub(crate) deadline: Instant,
}

/// Runs one update of a client. Returns when it is durable and committed on every serving replica.
///
/// # Errors
/// `Status::outcome` says whether the update may have run. If so, a retry with the same tag finds
/// out.
pub(crate) async fn update(
    node: &Node,
    item: UpdateItem,
    payload: Option<SharedBuf>,
    terms: Terms,
) -> Result<UpdateDone, Status> {
    let result = admit(node, item, payload, terms).await;
    metrics::updated(result.as_ref().err().map(|status| status.code));
    result
}

async fn admit(
    node: &Node,
    mut item: UpdateItem,
    payload: Option<SharedBuf>,
    terms: Terms,
) -> Result<UpdateDone, Status> {
    let (sharer, deadline) = (terms.sharer, terms.deadline);
    if node.env.makes_mistake(Mistake::ForgetChannels) {
        item.tag.client = ClientId(node.env.random_u128());
    }
    let target = node.target_of(item.chain)?;
    let _client = target.disk.pace.client(&node.env);
    target
        .disk
        .count_written(payload.as_ref().map_or(0, |payload| payload.len()));
    let view = node.catch_up(&target, item.chain_version, deadline).await;
    let head = |standing: &Standing<'_>| standing.check_head(item.chain_version);
    let now = node.env.now();
    node.check_at(now, &target, &view, head)?;
    check_chunk(node, &target, item.chunk)?;
    check_update(
        item.update,
        item.chunk_size,
        payload.as_ref().map(|p| p.len()),
    )?;
    let payload = check_payload(payload, item.checksum)?;
    let bytes = payload.as_ref().map_or(0, |payload| payload.len());
    let bytes = bytes + scatter::added_bytes(&item, bytes);
    let _share = node
        .forward_budget
        .take(view.behind(target.id), bytes, sharer)?;
    let (tag, chunk) = (item.tag, item.chunk);
    match begin(&target, &item, terms.age, now)? {
        Arrival::Answer(done) => return Ok(done),
        Arrival::Refused(status) => return Err(status),
        Arrival::Busy => {
            let why = "the channel's last update is still running";
            return Err(Status::new(StatusCode::ChannelBusy, why));
        }
        Arrival::Stale => {
            let why = format!(
                "the channel has already used a later number than {}",
                tag.seq
            );
            return Err(Status::new(StatusCode::ChannelStale, why));
        }
        Arrival::Reused => {
            let why = format!(
                "number {} of the channel was used for another chunk",
                tag.seq
            );
            return Err(Status::new(StatusCode::InvalidArgument, why).refused());
        }
        Arrival::Run => {}
    }
    let mut admitted = Admitted {
        node,
        target: &target,
        tag,
        chunk,
        done: None,
    };
    let done = run(node, &target, &item, payload, terms).await;
    let done = done.inspect_err(|status| {
        if status.is_final_refusal() {
            target.dedup.lock().refuse(tag, status.clone());
        }
    })?;
    admitted.done = Some(done.clone());
    Ok(done)
}

/// Looks up an update that has arrived in the table of channels.
///
/// # Errors
/// `Abandoned` for a retry whose result the chain may have forgotten (W15).
fn begin(
    target: &Target,
    item: &UpdateItem,
    age: Option<Duration>,
    now: Instant,
) -> Result<Arrival, Status> {
    let mut dedup = target.dedup.lock();
    if let Some(age) = age.filter(|age| dedup.may_have_forgotten(item.tag, *age, now)) {
        let why = format!(
            "chain {} does not remember the results of {} s ago, so it cannot tell whether this update has run; check the file and write it again",
            target.chain,
            age.as_secs()
        );
        return Err(Status::new(StatusCode::Abandoned, why).unknown());
    }
    Ok(dedup.begin(item.tag, item.chunk, now))
}

/// Removes a chunk of a file that is gone. That can be repeated, so it needs no tag.
pub(super) async fn remove(
    node: &Node,
    target: &Target,
    chunk: ChunkId,
    chain_version: ChainVersion,
    deadline: Instant,
) -> Result<(), Status> {
    check_chunk(node, target, chunk)?;
    let item = UpdateItem {
        chain: target.chain,
        chain_version,
        chunk,
        chunk_size: CHUNK_SIZE_MAX,
        update: Update::Remove,
        payload: None,
        checksum: Checksum::default(),
        tag: node.untagged(),
        guard: Guard::None,
        capability: None,
    };
    let terms = Terms {
        sharer: Sharer::Background,
        arrival: Arrived::InBatch,
        age: None,
        deadline,
    };
    run(node, target, &item, None, terms).await.map(drop)
}

/// Rejects writes to the chunk index that holds a layer's seal. Sealed layers are checked after
/// deduplication, so that the retry of a finished write gets its first result (LY4).
fn check_chunk(node: &Node, target: &Target, chunk: ChunkId) -> Result<(), Status> {
    if chunk == ChunkId::marker(chunk.inode) || chunk.inode == ChunkId::HORIZON.inode {
        let why = "no file has the id 0, or a chunk with the highest index";
        return Err(Status::new(StatusCode::InvalidArgument, why).refused());
    }
    if node.env.makes_mistake(Mistake::SealBeforeTags)
        && target.marker(chunk.inode)? == Some(Marker::Sealed)
    {
        return Err(Status::new(StatusCode::Sealed, "the layer is sealed").refused());
    }
    Ok(())
}

/// Runs an update under the chunk lock. `replica::update` decides about the steps.
async fn run(
    node: &Node,
    target: &Target,
    item: &UpdateItem,
    payload: Option<Hashed>,
    terms: Terms,
) -> Result<UpdateDone, Status> {
    let deadline = terms.deadline;
    let _locked = target.lock_chunk(&node.env, item.chunk, deadline).await?;
    let marker = match item.update {
        // It may run whether the file is gone or not.
        Update::Remove => target.marker(item.chunk.inode)?,
        _ => gone::marker(node, target, item.chunk).await?,
    };
    if marker.is_none() {
        super::horizon::unlist(node, target, item.chunk.inode, deadline).await?;
    }
    // Waiting for the lock may have taken long, and the map may be another one now (W3).
    let head = |standing: &Standing<'_>| standing.check_head(item.chain_version);
    node.check(target, &target.view(), head)?;

    let mut at_head = AtHead::new(item)
        .with_marker(marker.filter(|_| !node.env.makes_mistake(Mistake::WriteSealed)));
    let mut next = look(target, item, &mut at_head)?;
    let (update_version, had_pending) = loop {
        next = match next {
            Next::Answer(done) => return Ok(done),
            Next::Fail(status) => return Err(status),
            Next::Settle(before) => {
                match change::settle(node, target, &before, None, deadline).await {
                    Ok(()) => look(target, item, &mut at_head)?,
                    Err(status) => at_head.not_settled(&before, status),
                }
            }
            Next::Make {
                version,
                had_pending,
            } => break (version, had_pending),
        };
    };
    let mut new = NewVersion {
        sharer: terms.sharer,
        arrival: terms.arrival,
        chunk: item.chunk,
        chunk_size: item.chunk_size,
        change: Change::Update(item.update),
        update_version,
        tag: Some(item.tag).filter(|tag| *tag != node.untagged()),
        payload,
        checksum: item.checksum,
    };
    scatter::fill(node, target, &mut new).await?;
    change::make(node, target, &new, had_pending, deadline).await
}

/// Looks up the update in the table of channels, and then the chunk's record.
fn look(target: &Target, item: &UpdateItem, at_head: &mut AtHead<'_>) -> Result<Next, Status> {
    let known = target.dedup.lock().done(item.tag);
    if known.is_some() {
        return Ok(at_head.looked(known, None));
    }
    let meta = target.disk.engine()?.get(target.key(item.chunk))?;
    Ok(at_head.looked(None, meta.as_ref()))
}

/// Compares the payload with its checksum (W1). Each replica does this once, before anything else
/// uses the payload.
pub(crate) fn check_payload(
    payload: Option<SharedBuf>,
    checksum: Checksum,
) -> Result<Option<Hashed>, Status> {
    let Some(payload) = payload else {
        return Ok(None);
    };
    let hashed = Hashed::new(payload);
    let found = hashed.whole();
    if found == checksum {
        return Ok(Some(hashed));
    }
    let why = format!("the payload has the checksum {found}, but the request names {checksum}");
    Err(Status::new(StatusCode::ChecksumMismatch, why).refused())
}

/// An update that `DedupTable::begin` admitted. Dropping it stores the result, or releases the
/// channel if there is none, even after a panic.
struct Admitted<'a> {
    node: &'a Node,
    target: &'a Target,
    tag: UpdateTag,
    chunk: ChunkId,
    done: Option<UpdateDone>,
}

impl Drop for Admitted<'_> {
    fn drop(&mut self) {
        let now = self.node.env.now();
        let mut dedup = self.target.dedup.lock();
        dedup.finish(self.tag, self.chunk, self.done.take(), now);
    }
}
