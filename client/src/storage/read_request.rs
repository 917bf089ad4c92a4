//! Reads a part of a chunk from one replica, and from a second one when the first is late (protocol D5).
//!
//! Parts for one node that are read at the same time share a request (`gather`), and each gets its result as soon as
//! that is known.
//!
//! A late answer of the slower replica never overwrites the caller's bytes. A request owns the buffers of its parts,
//! and a `RegisteredBuf` has one owner. When no operation waits for a buffer any more, it is freed as soon as it
//! returns. If the transport is just filling it, the transport keeps it until it has finished; this is part of the
//! contract of `net::transport`. A part whose first replica was slower continues with the buffer of the faster one.

use std::{pin::pin, sync::Arc, time::Duration};

use common::{
    buf::{BufPool, RegisteredBuf},
    env::Instant,
    trace::{self, Subject, TraceId},
};
use discovery::is_silence;
use futures::future::{Either, select};
use net::{Bulk, Parts};
use tokio::sync::oneshot;
use types::{
    capability::Capability,
    checksum::Checksum,
    id::{NodeId, TargetId},
    layout::{ChunkRange, Layout},
    routing::RoutingInfo,
    rpc::{
        BulkIndex,
        storage::{ReadChunks, ReadDone, ReadItem, ReadMode, ReadReply, ReadRequest},
    },
    status::{Status, StatusCode},
};

use crate::{
    metrics,
    storage::{
        Shared,
        gather::{Entry, Gather, NODE_AND_CHUNK, Request, SMALL_MAX, Waiting, given_up, place},
        target_choice::ReadTicket,
    },
    stripe,
};

/// Whether the chunks of a range are there. Of several parts, the greatest value counts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Found {
    /// All.
    #[default]
    All,
    /// All, but one ends before the range does. The bytes behind its end read as zeros.
    Short,
    /// Some are missing and read as zeros: the file has a hole there, was removed, or has lost them.
    NotAll,
}

/// The part of a range that lies in one chunk.
pub(super) struct Part<'a> {
    pub(super) layout: &'a Layout,
    pub(super) chunk: ChunkRange,
    /// Replicas that failed since the last pause, or that are being asked.
    pub(super) tried: Vec<TargetId>,
    /// What the present attempt shows.
    pub(super) capability: Option<Capability>,
}

/// A replica that is asked for a part.
struct Asked<'a> {
    item: ReadItem,
    ticket: ReadTicket<'a>,
}

/// A part on its way to a node.
#[derive(Debug)]
pub(super) struct ReadEntry {
    item: ReadItem,
    buf: RegisteredBuf,
    until: Instant,
    trace: Option<TraceId>,
    done: oneshot::Sender<Answer>,
}

impl Entry for ReadEntry {
    fn bytes(&self) -> usize {
        self.buf.len()
    }

    fn until(&self) -> Instant {
        self.until
    }

    fn is_wanted(&self) -> bool {
        !self.done.is_closed()
    }

    fn trace(&self) -> Option<TraceId> {
        self.trace
    }
}

impl Request for ReadEntry {
    const TASK: &'static str = "read";

    fn lanes(shared: &Shared) -> &Gather<Self> {
        &shared.reads
    }

    fn send(shared: &Shared, node: NodeId, entries: Vec<Self>) -> impl Future<Output = ()> + Send {
        shared.request_parts(node, entries)
    }
}

/// The answer of a replica.
#[derive(Debug)]
struct Answer {
    result: Result<ReadDone, Status>,
    /// `None` when the transport still holds it.
    buf: Option<RegisteredBuf>,
}

/// The result of an attempt to read a part, and the buffer of the part.
pub(super) type Attempted = (Result<Found, Status>, RegisteredBuf);

/// Whether another replica would answer the same. A missing chunk is such an answer.
fn is_good<T>(result: &Result<T, Status>) -> bool {
    result
        .as_ref()
        .err()
        .is_none_or(|status| status.code == StatusCode::ChunkNotFound)
}

impl Shared {
    /// Chooses a replica for a part. From now on it counts as tried.
    fn choose_replica<'a>(
        &'a self,
        map: &RoutingInfo,
        part: &mut Part<'_>,
    ) -> Result<Asked<'a>, Status> {
        let range = part.chunk;
        let chain = stripe::chain_of(map, part.layout, range.chunk.index)?;
        let is_small = range.length as usize <= SMALL_MAX;
        let is_leaving = |node| is_small && self.reads.is_leaving(node);
        let ticket = self
            .choice
            .choose(map, chain, &part.tried, self.env.now(), is_leaving)
            .ok_or_else(|| stripe::not_serving(chain))?;
        part.tried.push(ticket.target);
        let item = ReadItem {
            chain: chain.id,
            chain_version: chain.version,
            target: ticket.target,
            chunk: range.chunk,
            offset: range.offset,
            length: range.length,
            destination: BulkIndex(0),
            destination_offset: 0,
            capability: part.capability,
        };
        Ok(Asked { item, ticket })
    }

    /// Reads a part once. Bytes that its chunk does not hold are zeros.
    pub(super) async fn read_once(
        self: &Arc<Self>,
        map: &RoutingInfo,
        part: &mut Part<'_>,
        buf: RegisteredBuf,
        deadline: Instant,
    ) -> Attempted {
        let asked = match self.choose_replica(map, part) {
            Ok(asked) => asked,
            Err(status) => return (Err(status), buf),
        };
        let length = buf.len();
        let delay = self.hedging.begin(1, length);
        let first = pin!(self.ask(&asked, buf, deadline));
        let answer = match delay {
            Some(delay) => self.hedged(first, delay, part, &asked, deadline).await,
            None => first.await,
        };
        let lost = || self.endpoint.buffers().allocate(length);
        let mut buf = answer.buf.unwrap_or_else(lost);
        let result = match answer.result {
            Ok(done) => {
                let behind = &mut buf[done.length as usize..];
                behind.fill(0);
                Ok(if behind.is_empty() {
                    Found::All
                } else {
                    Found::Short
                })
            }
            Err(status) if status.code == StatusCode::ChunkNotFound => {
                buf.fill(0);
                Ok(Found::NotAll)
            }
            Err(status) => Err(status),
        };
        (result, buf)
    }

    /// The first good answer of two replicas: of the one that is being asked and, after `delay`, of another one.
    async fn hedged(
        self: &Arc<Self>,
        mut first: impl Future<Output = Answer> + Unpin,
        delay: Duration,
        part: &mut Part<'_>,
        asked: &Asked<'_>,
        deadline: Instant,
    ) -> Answer {
        let (sent, length) = (self.env.now(), asked.item.length as usize);
        let answer = match self.env.timeout(delay, &mut first).await {
            Ok(answer) => answer,
            Err(_) => match self.choose_other(part) {
                Some(other) => {
                    metrics::hedged_read();
                    let buf = self.endpoint.buffers().allocate(length);
                    let second = Box::pin(self.ask(&other, buf, deadline));
                    let (answer, left) = race(first, second).await;
                    if left {
                        // The first replica would have taken longer, by an unknown time.
                        let took = 2 * self.since(sent);
                        self.choice.took(&asked.ticket, took, self.env.now());
                    }
                    answer
                }
                None => first.await,
            },
        };
        if is_good(&answer.result) {
            self.hedging.took(length, self.since(sent));
        }
        answer
    }

    /// Another replica for a part that is late; `None` when there is none, or the budget is spent.
    fn choose_other(&self, part: &mut Part<'_>) -> Option<Asked<'_>> {
        let newest = self.routing.current();
        if !has_untried(&newest, part) || !self.hedging.spend(1) {
            return None;
        }
        self.choose_replica(&newest, part).ok()
    }

    fn since(&self, start: Instant) -> Duration {
        self.env.now().saturating_duration_since(start)
    }

    /// Asks one replica, and records how fast it was.
    async fn ask(
        self: &Arc<Self>,
        asked: &Asked<'_>,
        buf: RegisteredBuf,
        deadline: Instant,
    ) -> Answer {
        let (node, sent, length) = (asked.ticket.node, self.env.now(), buf.len());
        let mut answer = self.exchange(asked, buf, deadline).await;
        if self.may_be_unverified(&answer) {
            let (chunk, target) = (asked.item.chunk, asked.item.target);
            tracing::warn!(%chunk, %target, %node, "the bytes read do not match their checksum; reading them again");
            // The replica reads again, checks the bytes, and reports its disk if that is damaged.
            let outside = BufPool::new(0).allocate(length);
            answer = Box::pin(self.exchange(asked, outside, deadline)).await;
        }
        let now = self.env.now();
        match &answer.result {
            Err(status) if is_silence(status.code) => self.choice.avoid(node, now),
            result if is_good(result) => {
                let took = now.saturating_duration_since(sent);
                self.choice.took(&asked.ticket, took, now);
            }
            Ok(_) | Err(_) => {}
        }
        answer
    }

    /// Whether the bytes are wrong, and the replica may not have noticed it: if it is on this host, it does not see what
    /// its disk writes to shared memory.
    fn may_be_unverified(&self, answer: &Answer) -> bool {
        let is_wrong = |status: &Status| status.code == StatusCode::ChecksumMismatch;
        let memory = self.endpoint.buffers().memory();
        answer.result.as_ref().is_err_and(is_wrong)
            && memory
                .zip(answer.buf.as_ref())
                .is_some_and(|(memory, buf)| buf.position_in(memory).is_some())
    }

    /// Sends a part to a replica, in a request with others, and checks the answer.
    async fn exchange(
        self: &Arc<Self>,
        asked: &Asked<'_>,
        buf: RegisteredBuf,
        deadline: Instant,
    ) -> Answer {
        let (node, sent) = (asked.ticket.node, self.env.now());
        let (done, answer) = oneshot::channel();
        let entry = ReadEntry {
            item: asked.item.clone(),
            buf,
            until: deadline.min(sent + self.options.read_attempt),
            trace: trace::current_id(),
            done,
        };
        let chunk = &asked.item.chunk;
        let chunk = [node.0.into(), chunk.inode.0, chunk.index.into()];
        let _step = trace::step("storage.read", Subject::Numbers(NODE_AND_CHUNK, chunk));
        self.gather(node, entry);
        let failed = |status| Answer {
            result: Err(status),
            buf: None,
        };
        let item = &asked.item;
        let serves = |map: &RoutingInfo| stripe::serves(map, item.chain, item.target);
        let mut answer = tokio::select! {
            answer = answer => answer.unwrap_or_else(|_| failed(given_up())),
            // The request continues for the other parts. The buffer is freed when it has ended.
            moved = self.routing.moved(serves) => failed(moved),
        };
        answer.result = answer
            .result
            .and_then(|done| check(&asked.item, done, answer.buf.as_deref()));
        answer
    }

    /// Sends parts to a node and hands the results to the operations that wait for them.
    async fn request_parts(&self, node: NodeId, entries: Vec<ReadEntry>) {
        let until = entries.iter().map(|entry| entry.until).min();
        let until = until.unwrap_or_else(|| self.env.now());
        let count = entries.len();
        let mut senders = Vec::with_capacity(count);
        let mut reads = Vec::with_capacity(count);
        let mut destinations = Vec::with_capacity(count);
        for (place, entry) in (0..).zip(entries) {
            reads.push(ReadItem {
                destination: BulkIndex(place),
                ..entry.item
            });
            destinations.push(entry.buf);
            senders.push(entry.done);
        }
        let waiting = Waiting::new(senders.into_iter());
        let request = ReadRequest {
            reads,
            mode: ReadMode::Linearizable,
        };
        let parts = Parts {
            request: &request,
            count,
            bulk: Bulk {
                sources: Vec::new(),
                destinations,
            },
        };
        let (map, caller) = (self.routing.current(), self.caller());
        let called = match stripe::address_of_node(&map, node) {
            Ok(address) => {
                let hand_on = |reply, bufs| answer_parts(&waiting, count, reply, bufs);
                let call = self
                    .endpoint
                    .call_in_parts::<ReadChunks>(address, &caller, parts, until, hand_on);
                tokio::select! {
                    biased;
                    called = call => called,
                    () = waiting.given_up() => return,
                }
            }
            Err(status) => Err((status, (0..).zip(parts.bulk.destinations).collect())),
        };
        let (status, bufs) = called.err().unwrap_or_else(|| {
            let status = malformed("fewer results than ranges");
            (status, Vec::new())
        });
        for (place, buf) in by_place(bufs, count).into_iter().enumerate() {
            let result = Err(status.clone());
            waiting.tell(place, Answer { result, buf });
        }
    }
}

/// Whether a replica serves that was not tried yet.
pub(super) fn has_untried(map: &RoutingInfo, part: &Part<'_>) -> bool {
    let is_new = |target: &TargetId| !part.tried.contains(target);
    stripe::chain_of(map, part.layout, part.chunk.chunk.index).is_ok_and(|chain| {
        // The targets that `TargetChoice` can choose.
        let mut known = chain
            .serving()
            .filter(|target| map.targets.contains_key(target));
        known.any(|target| is_new(&target))
    })
}

/// The first good answer, else that of the first replica. Also returns whether the first replica was abandoned.
async fn race(
    first: impl Future<Output = Answer> + Unpin,
    second: impl Future<Output = Answer> + Unpin,
) -> (Answer, bool) {
    let (first, second) = match select(first, second).await {
        Either::Left((first, _)) if is_good(&first.result) => return (first, false),
        Either::Left((first, second)) => (first, second.await),
        Either::Right((second, _)) if is_good(&second.result) => {
            metrics::hedge_won();
            return (second, true);
        }
        Either::Right((second, first)) => (first.await, second),
    };
    if is_good(&second.result) && !is_good(&first.result) {
        metrics::hedge_won();
        return (second, false);
    }
    (first, false)
}

/// Sorts buffers by their position in the call.
fn by_place(bufs: Vec<(usize, RegisteredBuf)>, count: usize) -> Vec<Option<RegisteredBuf>> {
    let mut held: Vec<Option<RegisteredBuf>> = Vec::new();
    held.resize_with(count, || None);
    for (place, buf) in bufs {
        if let Some(there) = held.get_mut(place) {
            *there = Some(buf);
        }
    }
    held
}

/// Hands on the results of a reply. A result for a part that the request did not have is ignored.
fn answer_parts(
    waiting: &Waiting<Answer>,
    count: usize,
    reply: ReadReply,
    bufs: Vec<(usize, RegisteredBuf)>,
) {
    let mut held = by_place(bufs, count);
    for (index, result) in reply.results.into_iter().enumerate() {
        let place = place(&reply.parts, index);
        let buf = held.get_mut(place).and_then(Option::take);
        waiting.tell(place, Answer { result, buf });
    }
}

/// Compares the bytes with the checksum that came with them, and their number with the length of the chunk, because
/// missing bytes read as zeros.
fn check(item: &ReadItem, done: ReadDone, buf: Option<&[u8]>) -> Result<ReadDone, Status> {
    let Some(content) = buf.and_then(|buf| buf.get(..done.length as usize)) else {
        return Err(malformed("more bytes than asked for"));
    };
    let held = done.chunk_length.saturating_sub(item.offset);
    if done.length != held.min(item.length) {
        return Err(malformed("fewer bytes than the chunk holds"));
    }
    if Checksum::of(content) != done.checksum {
        metrics::corrupt_read();
        let message = "the bytes read do not match their checksum";
        return Err(Status::new(StatusCode::ChecksumMismatch, message));
    }
    Ok(done)
}

fn malformed(what: &str) -> Status {
    Status::new(
        StatusCode::Malformed,
        format!("a read was answered with {what}"),
    )
}
