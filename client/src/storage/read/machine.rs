//! What happens to each part of a read, as a state machine without I/O (protocol BA2, D5). A part
//! is a range of one chunk.
//!
//! | input | what follows |
//! | --- | --- |
//! | `begin` | Each part gets a replica and joins the next request to its node, as far as the limit of its call allows |
//! | `answered` with bytes or a missing chunk | The part ends. Answers of other replicas are ignored |
//! | `answered` with bytes that differ from their checksum | The same replica is asked again, and verifies its disk |
//! | `answered` with another failure | If no other replica is being asked: the next replica, or a pause after the last one |
//! | `hedge` | A second replica is asked, into another buffer |
//! | a data shard fails, is missing or is late | It is decoded from other shards, once before each pause (protocol EC6) |
//! | `decoded` | The part ends, or pauses unless its shard may still answer |
//! | `resume`, after a pause or with a capability | The part begins again, or fails |
//! | `end_call` | Its parts are not asked for again |
//!
//! A buffer has one owner: the part, or one attempt. So a late answer never reaches the bytes that
//! a caller has got. The memory of a program is only given to the first attempt.

mod choices;
mod shards;

use std::{collections::VecDeque, task::Waker, time::Duration};

use common::{env::Instant, trace::TraceId};
use discovery::{
    RetryState,
    gather::{Entry, Gather, SMALL_MAX},
    is_for_another_replica,
};
use slab::Slab;
use smallvec::SmallVec;
use types::{
    capability::Capability,
    chunk::ChunkId,
    id::{InodeId, NodeId, TargetId},
    layout::LayerUse,
    routing::RoutingInfo,
    rpc::{BulkIndex, storage::ReadItem},
    status::{Status, StatusCode},
    version::RoutingVersion,
};

use self::choices::{Choices, Replica};
pub(super) use self::shards::Decode;
use super::wanted::{Position, Stored, Wanted};
use crate::{
    storage::{
        batch_limit::{LOAD_MAX, load_of},
        target_choice::{ReadTicket, TargetChoice},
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
    /// Some are missing and read as zeros: the file has a hole there, was removed, or has lost
    /// them.
    NotAll,
}

/// Where the bytes of a part go. The machine only passes it on.
pub(super) trait Memory {
    /// Whether it belongs to a program.
    fn is_of_program(&self) -> bool;
    /// Whether one request can have both.
    fn goes_with(&self, other: &Self) -> bool;
}

/// The parts that one caller waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct CallId(usize);

/// A part that is not forgotten before its attempts and its pause have ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct PartId(usize);

/// The result of a part.
#[derive(Debug)]
pub(super) struct Ended<M> {
    pub(super) position: Position,
    pub(super) length: usize,
    pub(super) result: Result<Found, Status>,
    /// After a failure, a transport may still hold it.
    pub(super) into: Option<M>,
}

/// What the machine knows of its surroundings during one input.
pub(super) struct World<'a> {
    pub(super) map: &'a RoutingInfo,
    pub(super) now: Instant,
    /// A mistake that the simulation plants.
    pub(super) takes_shards_for_holes: bool,
    /// What a read of a file has to show. `None` if a metadata server has to be asked for it.
    pub(super) capability: &'a dyn Fn(InodeId) -> Option<Option<Capability>>,
}

/// Why a replica is asked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Purpose {
    Usual,
    /// Another one is late.
    Hedge,
    /// Its last bytes were wrong. It has to verify them, and reports its disk if that is damaged
    /// (protocol ZC4).
    Verify,
}

/// A part at one replica. The machine has to get it back with `answered`.
#[derive(Debug)]
pub(super) struct Attempt<M> {
    pub(super) part: PartId,
    pub(super) item: ReadItem,
    pub(super) purpose: Purpose,
    /// See `Layout::for_frozen`.
    pub(super) is_frozen: bool,
    /// The zeros at the end of a shard are not stored, so it is never short (protocol EC2).
    pub(super) is_shard: bool,
    /// `None` if it needs a new buffer.
    pub(super) into: Option<M>,
    pub(super) ticket: ReadTicket,
    /// The map by which the replica was chosen.
    used: RoutingVersion,
    until: Instant,
    pub(super) user: u32,
    /// When its operation fails.
    pub(super) deadline: Instant,
    trace: Option<TraceId>,
}

impl<M: Memory> Entry for Attempt<M> {
    fn bytes(&self) -> usize {
        self.item.length as usize
    }

    fn until(&self) -> Instant {
        self.until
    }

    fn is_alone(&self) -> bool {
        // Shards can be so small that a request for each one would cost more than a copy.
        self.purpose == Purpose::Verify
            || !self.is_shard && self.into.as_ref().is_some_and(M::is_of_program)
    }

    fn goes_with(&self, first: &Self) -> bool {
        self.user == first.user
            && match (&self.into, &first.into) {
                (Some(own), Some(other)) => own.goes_with(other),
                (Some(only), None) | (None, Some(only)) => !only.is_of_program(),
                (None, None) => true,
            }
    }

    fn trace(&self) -> Option<TraceId> {
        self.trace
    }
}

/// A part waits for a capability, and after a failure for a pause before that. The machine has to
/// get it back with `resume`.
#[derive(Debug)]
pub(super) struct Wait {
    pub(super) part: PartId,
    pub(super) inode: InodeId,
    pub(super) deadline: Instant,
    /// With the map of the attempt.
    pub(super) failure: Option<(Status, RoutingVersion)>,
    pub(super) retries: Option<Box<RetryState>>,
}

/// What has to be done after an input.
#[derive(Debug)]
pub(super) enum Output {
    /// Calls `take_request` for this node soon.
    Request(NodeId),
    Wait(Box<Wait>),
    Decode(Box<Decode>),
    /// A caller has a result, or waits for something else than before.
    Wake(Waker),
    /// A failure with this code is repeated at another replica.
    Retried(StatusCode),
    /// The second replica was faster, so no caller needs the answer of the first one.
    HedgeWon,
}

/// What the oldest part of a call waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WaitsFor {
    Node(NodeId, ChunkId),
    Retry,
}

#[derive(Debug)]
struct Part<M> {
    wanted: Wanted,
    call: CallId,
    into: Option<M>,
    /// Replicas that failed since the last pause, or that are being asked.
    tried: SmallVec<TargetId, 4>,
    /// Its attempts, or 1 while it waits.
    holders: u8,
    /// The first node that is being asked.
    node: Option<NodeId>,
    /// What it adds to the load of its call.
    load: usize,
    /// It is being decoded, or that has failed since the last pause.
    is_decoded: bool,
    /// The capability that was fetched for the next attempt.
    fetched: Option<Capability>,
    /// Of the first replica, while the second one has not answered.
    failure: Option<Box<(Status, RoutingVersion)>>,
    retries: Option<Box<RetryState>>,
    has_ended: bool,
}

#[derive(Debug)]
struct Call<M> {
    user: u32,
    deadline: Instant,
    trace: Option<TraceId>,
    /// Its parts in their order. Those at the front that have ended are removed from time to time,
    /// and their ids may be those of others.
    order: VecDeque<PartId>,
    /// Parts that wait until `load` is lower.
    queued: VecDeque<PartId>,
    load: usize,
    ended: VecDeque<Ended<M>>,
    waker: Option<Waker>,
    /// How many parts of it exist.
    parts: usize,
    is_abandoned: bool,
}

/// The state of all parts of the running reads. It decides what to send, and does no I/O.
#[derive(Debug)]
pub(super) struct Machine<M> {
    parts: Slab<Part<M>>,
    calls: Slab<Call<M>>,
    /// Lists of ended calls for the next ones, which then need no new memory.
    spare: Vec<(VecDeque<PartId>, VecDeque<Ended<M>>)>,
    pub(super) lanes: Gather<Attempt<M>>,
    choice: TargetChoice,
    choices: Choices,
    attempt_limit: Duration,
    pub(super) outputs: SmallVec<Output, 8>,
}

/// The most lists in `Machine::spare`, and their greatest length.
const SPARE_MAX: usize = 64;

impl<M: Memory> Machine<M> {
    pub(super) fn new(choice: TargetChoice, attempt_limit: Duration) -> Self {
        Self {
            parts: Slab::new(),
            calls: Slab::new(),
            spare: Vec::new(),
            lanes: Gather::default(),
            choice,
            choices: Choices::default(),
            attempt_limit,
            outputs: SmallVec::new(),
        }
    }

    /// Begins to read parts. The caller has to call `end_call` in the end.
    pub(super) fn begin(
        &mut self,
        world: &World<'_>,
        parts: impl IntoIterator<Item = (Wanted, M)>,
        deadline: Instant,
        user: u32,
        trace: Option<TraceId>,
    ) -> CallId {
        let ((order, ended), queued) = (self.spare.pop().unwrap_or_default(), VecDeque::new());
        let call = Call {
            user,
            deadline,
            trace,
            order,
            queued,
            load: 0,
            ended,
            waker: None,
            parts: 0,
            is_abandoned: false,
        };
        let call = CallId(self.calls.insert(call));
        let parts = parts.into_iter();
        if parts.size_hint().0 > 1 && self.choice.may_repeat() {
            self.choices.begin();
        }
        for (wanted, into) in parts {
            let id = PartId(self.parts.insert(Part {
                wanted,
                call,
                into: Some(into),
                tried: SmallVec::new(),
                holders: 0,
                node: None,
                load: 0,
                is_decoded: false,
                fetched: None,
                failure: None,
                retries: None,
                has_ended: false,
            }));
            let entry = &mut self.calls[call.0];
            entry.parts += 1;
            entry.order.push_back(id);
            self.ask_or_queue(world, id);
        }
        self.choices.end();
        call
    }

    fn ask_or_queue(&mut self, world: &World<'_>, id: PartId) {
        let call = &mut self.calls[self.parts[id.0].call.0];
        if call.load < LOAD_MAX {
            self.ask(world, id)
        } else {
            call.queued.push_back(id)
        }
    }

    /// Asks the next replica for a part that has no attempt.
    fn ask(&mut self, world: &World<'_>, id: PartId) {
        let part = &mut self.parts[id.0];
        let fetched = part.fetched.take().map(Some);
        let Some(capability) =
            fetched.or_else(|| (world.capability)(part.wanted.chunk.chunk.inode))
        else {
            return self.wait(id, None);
        };
        match self.choose(world, id, capability, Purpose::Usual) {
            Ok(mut attempt) => {
                let part = &mut self.parts[id.0];
                (attempt.into, part.node) = (part.into.take(), Some(attempt.ticket.node));
                self.load(id, 1);
                self.send(attempt);
            }
            Err(status) => self.give_up(world, id, status, world.map.version),
        }
    }

    /// Chooses a replica for a part. From now on it counts as tried.
    fn choose(
        &mut self,
        world: &World<'_>,
        id: PartId,
        capability: Option<Capability>,
        purpose: Purpose,
    ) -> Result<Attempt<M>, Status> {
        let part = &mut self.parts[id.0];
        let (range, call) = (part.wanted.chunk, &self.calls[part.call.0]);
        let (replica, ticket) = if let Some(replica) = self.choices.follow(&part.wanted) {
            (replica, self.choice.again(replica.choice))
        } else {
            let (map, chain) = (world.map, part.wanted.chain(world.map)?);
            let is_leaving =
                |node| range.length as usize <= SMALL_MAX && self.lanes.is_leaving(node);
            let ticket =
                self.choice
                    .choose(map, chain, &part.tried, call.user, world.now, is_leaving);
            let ticket = ticket.ok_or_else(|| stripe::not_serving(chain))?;
            let replica = Replica {
                chain: chain.id,
                chain_version: chain.version,
                choice: *ticket,
            };
            self.choices.remember(&part.wanted, replica);
            (replica, ticket)
        };
        part.tried.push(ticket.target);
        let item = ReadItem {
            chain: replica.chain,
            chain_version: replica.chain_version,
            target: ticket.target,
            chunk: range.chunk,
            offset: range.offset,
            length: range.length,
            destination: BulkIndex(0),
            destination_offset: 0,
            capability,
        };
        let until = call.deadline.min(world.now + self.attempt_limit);
        Ok(Attempt {
            part: id,
            item,
            purpose,
            is_frozen: part.wanted.layout.rare.layer == Some(LayerUse::Frozen),
            is_shard: part.wanted.stored != Stored::Replicas,
            into: None,
            ticket,
            used: world.map.version,
            until,
            deadline: call.deadline,
            trace: call.trace,
            user: call.user,
        })
    }

    fn send(&mut self, attempt: Attempt<M>) {
        let node = attempt.ticket.node;
        self.parts[attempt.part.0].holders += 1;
        if self.lanes.add(node, attempt) {
            self.outputs.push(Output::Request(node));
        }
    }

    fn wait(&mut self, id: PartId, failure: Option<(Status, RoutingVersion)>) {
        let part = &mut self.parts[id.0];
        if failure.is_some() {
            part.tried.clear();
            part.is_decoded = false;
        }
        part.holders += 1;
        let (inode, deadline) = (
            part.wanted.chunk.chunk.inode,
            self.calls[part.call.0].deadline,
        );
        let wait = Wait {
            part: id,
            inode,
            deadline,
            failure,
            retries: part.retries.take(),
        };
        self.outputs.push(Output::Wait(Box::new(wait)));
    }

    /// The attempts of the next request to a node. The caller tells `lanes` when it has ended.
    pub(super) fn take_request(&mut self, node: NodeId) -> Vec<Attempt<M>> {
        let (mut attempts, are_left) = self.lanes.take(node);
        if are_left {
            self.outputs.push(Output::Request(node));
        }
        attempts.retain(|attempt| {
            let is_wanted = self.is_wanted(attempt.part);
            if !is_wanted {
                self.release(attempt.part);
            }
            is_wanted
        });
        attempts
    }

    /// Whether a caller waits for a part.
    pub(super) fn is_wanted(&self, id: PartId) -> bool {
        let part = &self.parts[id.0];
        !part.has_ended && !self.calls[part.call.0].is_abandoned
    }

    /// How many ranges have to be read for another answer before that of this attempt. `None` if
    /// there can be none.
    pub(super) fn hedge_cost(&self, map: &RoutingInfo, attempt: &Attempt<M>) -> Option<usize> {
        let part = &self.parts[attempt.part.0];
        let has_other = match part.wanted.stored {
            Stored::Replicas => has_untried(map, part),
            Stored::Shard(_) => !part.is_decoded,
            Stored::Source(_) => false,
        };
        let is_alone = attempt.purpose != Purpose::Hedge && part.holders == 1;
        (has_other && is_alone && self.is_wanted(attempt.part)).then(|| part.wanted.cost())
    }

    /// Asks a second replica, or decodes the shard. The caller has checked `hedge_cost`.
    pub(super) fn hedge(&mut self, world: &World<'_>, late: &Attempt<M>) {
        if self.parts[late.part.0].wanted.stored != Stored::Replicas {
            self.decode(world, late.part, None);
        } else if let Ok(attempt) =
            self.choose(world, late.part, late.item.capability, Purpose::Hedge)
        {
            self.send(attempt);
        }
    }

    /// Takes the result of an attempt, whose `into` has the bytes.
    pub(super) fn answered(
        &mut self,
        world: &World<'_>,
        mut attempt: Attempt<M>,
        result: Result<Found, Status>,
    ) {
        let (id, into) = (attempt.part, attempt.into.take());
        if !self.is_wanted(id) {
            return self.release(id);
        }
        let part = &mut self.parts[id.0];
        let result = match result {
            Ok(Found::NotAll) if attempt.is_shard && !world.takes_shards_for_holes => {
                Err(shards::missing(&attempt.item))
            }
            result => result,
        };
        let status = match result {
            Ok(found) => {
                if attempt.purpose == Purpose::Hedge
                    || part.holders > 1 && attempt.purpose == Purpose::Verify
                {
                    self.outputs.push(Output::HedgeWon);
                }
                return self.end(world, id, Ok(found), into);
            }
            Err(status) => status,
        };
        part.holders -= 1;
        part.into = part
            .into
            .take()
            .or(into.filter(|into| !into.is_of_program()));
        let call = part.call;
        if status.code == StatusCode::ChecksumMismatch && attempt.purpose != Purpose::Verify {
            let until = attempt.deadline.min(world.now + self.attempt_limit);
            return self.send(Attempt {
                purpose: Purpose::Verify,
                until,
                ..attempt
            });
        }
        let (status, used) = match part.failure.take() {
            Some(first) if attempt.purpose == Purpose::Hedge => *first,
            _ => (status, attempt.used),
        };
        if part.holders > 0 {
            part.failure = Some(Box::new((status, used)));
            return;
        }
        // Before the next choice, so that the replica does not count as busy.
        drop(attempt);
        // Another replica may answer at once, so there is a pause only after each of them has
        // failed.
        let goes_on = is_for_another_replica(status.code) && has_untried(world.map, part);
        self.unload(id);
        if goes_on {
            self.outputs.push(Output::Retried(status.code));
            self.ask(world, id);
        } else {
            self.give_up(world, id, status, used);
        }
        self.go_on(world, call);
    }

    /// Continues a part after its `Wait`, with the capability for it or with its final failure.
    pub(super) fn resume(
        &mut self,
        world: &World<'_>,
        wait: Wait,
        result: Result<Option<Capability>, Status>,
    ) {
        let id = wait.part;
        match result {
            _ if !self.is_wanted(id) => self.release(id),
            Ok(capability) => {
                let part = &mut self.parts[id.0];
                (part.holders, part.fetched, part.retries) = (0, capability, wait.retries);
                let call = part.call;
                self.ask_or_queue(world, id);
                self.go_on(world, call);
            }
            Err(status) => {
                let into = self.parts[id.0].into.take();
                self.end(world, id, Err(status), into);
            }
        }
    }

    /// Ends a part, and one of its holders.
    fn end(
        &mut self,
        world: &World<'_>,
        id: PartId,
        result: Result<Found, Status>,
        into: Option<M>,
    ) {
        self.unload(id);
        let part = &mut self.parts[id.0];
        part.has_ended = true;
        let (call, position, length) = (
            part.call,
            part.wanted.position,
            part.wanted.chunk.length as usize,
        );
        self.calls[call.0].ended.push_back(Ended {
            position,
            length,
            result,
            into,
        });
        self.release(id);
        self.go_on(world, call);
    }

    /// Counts so many ranges of the length of a part for the load of its call.
    fn load(&mut self, id: PartId, ranges: usize) {
        let part = &mut self.parts[id.0];
        part.load = ranges * load_of(part.wanted.chunk.length as usize);
        self.calls[part.call.0].load += part.load;
    }

    fn unload(&mut self, id: PartId) {
        let part = &mut self.parts[id.0];
        part.node = None;
        self.calls[part.call.0].load -= std::mem::take(&mut part.load);
    }

    /// Asks for the parts of a call that fit now, and wakes its caller.
    fn go_on(&mut self, world: &World<'_>, call: CallId) {
        while self.calls[call.0].load < LOAD_MAX
            && let Some(next) = self.calls[call.0].queued.pop_front()
        {
            self.ask(world, next);
        }
        if let Some(waker) = self.calls[call.0].waker.take() {
            self.outputs.push(Output::Wake(waker));
        }
    }

    /// Ends a holder of a part that is not wanted any more.
    fn release(&mut self, id: PartId) {
        let part = &mut self.parts[id.0];
        part.holders = part.holders.saturating_sub(1);
        if part.holders == 0 {
            let call = self.parts.remove(id.0).call;
            self.calls[call.0].parts -= 1;
            self.forget_if_over(call);
        }
    }

    fn forget_if_over(&mut self, id: CallId) {
        if self.calls[id.0].is_abandoned && self.calls[id.0].parts == 0 {
            let Call {
                mut order, ended, ..
            } = self.calls.remove(id.0);
            order.clear();
            if self.spare.len() < SPARE_MAX && order.capacity().max(ended.capacity()) <= SPARE_MAX {
                self.spare.push((order, ended));
            }
        }
    }

    /// Moves the results of a call to `ended`. If there are none, returns what it waits for, and
    /// `waker` is woken when that may have changed.
    pub(super) fn take_ended(
        &mut self,
        id: CallId,
        ended: &mut VecDeque<Ended<M>>,
        waker: &Waker,
    ) -> Option<WaitsFor> {
        let call = &mut self.calls[id.0];
        if !call.ended.is_empty() {
            ended.append(&mut call.ended);
            return None;
        }
        call.waker = Some(waker.clone());
        while let Some(oldest) = call.order.front() {
            if let Some(part) = self
                .parts
                .get(oldest.0)
                .filter(|it| it.call == id && !it.has_ended)
            {
                let chunk = part.wanted.chunk.chunk;
                return Some(
                    part.node
                        .map_or(WaitsFor::Retry, |node| WaitsFor::Node(node, chunk)),
                );
            }
            call.order.pop_front();
        }
        None
    }

    /// The caller needs no more results.
    pub(super) fn end_call(&mut self, id: CallId) {
        let call = &mut self.calls[id.0];
        (call.is_abandoned, call.waker) = (true, None);
        call.ended.clear();
        call.parts -= call.queued.len();
        for queued in call.queued.drain(..) {
            self.parts.remove(queued.0);
        }
        self.forget_if_over(id);
    }
}

/// Whether a replica serves that was not tried yet.
fn has_untried<M>(map: &RoutingInfo, part: &Part<M>) -> bool {
    part.wanted.chain(map).is_ok_and(|chain| {
        // The targets that `TargetChoice` can choose.
        let mut known = chain
            .serving()
            .filter(|target| map.targets.contains_key(target));
        known.any(|target| !part.tried.contains(&target))
    })
}

#[cfg(test)]
mod tests;
