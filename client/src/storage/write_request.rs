//! Sends updates to the heads of their chains. Those for one node share a request (`gather`,
//! protocol W13).

use std::{pin::pin, sync::Arc, time::Duration};

use common::{
    buf::{BUF_ALIGN, Payload, ProgramBuf, SharedBuf},
    env::Instant,
    trace::{self, Subject, TraceId},
};
use discovery::gather::{
    Entry, Gather, NODE_AND_CHUNK, Sender, UPDATE_BYTES_MAX, Waiting, given_up,
};
use net::{Bulk, Parts};
use tokio::sync::oneshot;
use types::{
    capability::Capability,
    checksum::Checksum,
    chunk::{ChunkId, Update, UpdateTag},
    id::{ChainId, InodeId, NodeId},
    layout::{ChunkRange, LayerUse, Layout},
    routing::RoutingInfo,
    rpc::{
        BulkIndex,
        storage::{Guard, UpdateChunks, UpdateDone, UpdateItem, UpdateReply, UpdateRequest},
    },
    status::{Detail, Outcome, Status, StatusCode},
    timeouts::{SEND_LIMIT, UPDATE_ATTEMPT_LIMIT},
};

use crate::{
    requester::Requester,
    storage::{Shared, window::SMALL_BYTES},
    stripe,
};

/// A change of one chunk, the same in every retry.
pub(super) struct Job<'a> {
    pub(super) layout: &'a Layout,
    pub(super) chunk: ChunkId,
    pub(super) update: Update,
    pub(super) payload: Option<Payload>,
    pub(super) checksum: Checksum,
    pub(super) guard: Guard,
}

impl<'a> Job<'a> {
    pub(super) fn without_payload(layout: &'a Layout, chunk: ChunkId, update: Update) -> Self {
        Self {
            layout,
            chunk,
            update,
            payload: None,
            checksum: Checksum::default(),
            guard: Guard::None,
        }
    }

    /// Writes one range of a chunk.
    pub(super) fn write(layout: &'a Layout, range: ChunkRange, payload: SharedBuf) -> Self {
        Self::write_with(
            layout,
            range,
            Checksum::of(&payload),
            Payload::Buffer(payload),
        )
    }

    /// Writes one range of a chunk, with bytes whose checksum is known.
    pub(super) fn write_with(
        layout: &'a Layout,
        range: ChunkRange,
        checksum: Checksum,
        payload: Payload,
    ) -> Self {
        Self {
            layout,
            chunk: range.chunk,
            update: Update::Write {
                offset: range.offset,
                length: range.length,
            },
            checksum,
            payload: Some(payload),
            guard: Guard::None,
        }
    }

    /// The file. The id of the chunk names only its top layer.
    pub(super) fn file(&self) -> InodeId {
        match self.layout.rare.layer {
            Some(LayerUse::TopOf(file)) => file,
            Some(LayerUse::Frozen) | None => self.chunk.inode,
        }
    }

    /// Its bytes, if they are in a buffer.
    pub(super) fn buffer(&self) -> Option<&SharedBuf> {
        match self.payload.as_ref()? {
            Payload::Buffer(buf) => Some(buf),
            Payload::Program(_) => None,
        }
    }

    /// Its bytes, if they are in the memory of a program.
    pub(super) fn program(&self) -> Option<&ProgramBuf> {
        match self.payload.as_ref()? {
            Payload::Buffer(_) => None,
            Payload::Program(buf) => Some(buf),
        }
    }

    /// An update that changes nothing. Once it has run under the tag of this one, this one has
    /// either run or never will (protocol ZC6).
    pub(super) fn cancellation(&self) -> Self {
        let length = self.layout.chunk_size;
        Self::without_payload(self.layout, self.chunk, Update::Truncate { length })
    }

    /// The next attempt, `age` after the first one that may have run. The head refuses it if it has
    /// forgotten results of that time (protocol W15). That is not needed for a cancellation, or
    /// after `SEND_LIMIT`, when only updates with a guard are repeated.
    pub(super) fn attempt(&self, tag: UpdateTag, age: Option<Duration>) -> Attempt {
        let age = age.filter(|age| {
            self.update != self.cancellation().update
                && (*age < SEND_LIMIT || self.guard == Guard::None)
        });
        let age_s = age.map_or(0, |age| {
            u32::try_from(age.as_secs() + 1).unwrap_or(u32::MAX)
        });
        Attempt { tag, age_s }
    }

    /// The chain of the chunk. This takes longer the wider the stripe of the file is.
    pub(super) fn chain(&self, map: &RoutingInfo) -> Result<ChainId, Status> {
        stripe::chain_of(map, self.layout, self.chunk.index).map(|chain| chain.id)
    }
}

/// What identifies one attempt of an update.
#[derive(Clone, Copy, Debug)]
pub(super) struct Attempt {
    pub(super) tag: UpdateTag,
    /// See `RequestFields::age_s`.
    pub(super) age_s: u32,
}

/// Why an attempt has not made an update (protocol W14).
#[derive(Clone, Debug)]
pub(super) enum NotDone {
    /// The head refused the update permanently. It refuses every copy of it as well, so no earlier
    /// attempt will run.
    Refused(Status),
    /// This attempt changed nothing, because it did not reach the head. Earlier attempts may have
    /// run.
    NotRun(Status),
    /// The update may have run, or may still run.
    Unknown(Status),
}

impl NotDone {
    /// What the head answered about this update.
    fn answered(status: Status) -> Self {
        if status.is_final_refusal() {
            return Self::Refused(status);
        }
        // The head does not remember a refusal that a repetition may cure, so a late copy of this
        // request may still run.
        Self::Unknown(status)
    }

    /// Why the whole request failed.
    fn failed(status: Status) -> Self {
        match status.outcome {
            Outcome::Refused => Self::NotRun(status),
            Outcome::Unknown if status.detail == Detail::NotSent => Self::NotRun(status),
            Outcome::Unknown => Self::Unknown(status),
        }
    }
}

impl From<Status> for NotDone {
    fn from(status: Status) -> Self {
        Self::failed(status)
    }
}

/// An update on its way to a node.
#[derive(Debug)]
pub(super) struct UpdateEntry {
    item: UpdateItem,
    user: u32,
    age_s: u32,
    payload: Option<SharedBuf>,
    until: Instant,
    trace: Option<TraceId>,
    done: oneshot::Sender<Result<UpdateDone, NotDone>>,
}

impl Entry for UpdateEntry {
    const TOGETHER_MAX: usize = UPDATE_BYTES_MAX;

    fn bytes(&self) -> usize {
        let length = self.payload.as_ref().map_or(0, |payload| payload.len());
        length.next_multiple_of(BUF_ALIGN)
    }

    fn until(&self) -> Instant {
        self.until
    }

    fn goes_with(&self, first: &Self) -> bool {
        (self.user, self.age_s) == (first.user, first.age_s)
    }

    fn is_wanted(&self) -> bool {
        !self.done.is_closed()
    }

    fn trace(&self) -> Option<TraceId> {
        self.trace
    }
}

impl Sender for Shared {
    type Entry = UpdateEntry;
    const TASK: &'static str = "update";

    fn lanes(&self) -> (&common::env::Env, &common::sync::Mutex<Gather<UpdateEntry>>) {
        (&self.env, &self.updates)
    }

    fn send(&self, node: NodeId, entries: Vec<UpdateEntry>) -> impl Future<Output = ()> + Send {
        self.request_changes(node, entries)
    }
}

impl Shared {
    /// Sends an update to the head of `chain`, which is that of its chunk in this map, once.
    pub(super) async fn update_once(
        self: &Arc<Self>,
        map: &RoutingInfo,
        chain: ChainId,
        job: &Job<'_>,
        attempt: Attempt,
        capability: Option<Capability>,
        deadline: Instant,
    ) -> Result<UpdateDone, NotDone> {
        let route = || {
            let chain = stripe::chain(map, chain)?;
            let head = stripe::head(chain)?;
            Ok((chain, head, stripe::node_of(map, head)?))
        };
        let (chain, head, node) = route().map_err(NotDone::NotRun)?;
        let item = UpdateItem {
            chain: chain.id,
            chain_version: chain.version,
            chunk: job.chunk,
            chunk_size: job.layout.chunk_size,
            update: job.update,
            payload: None,
            checksum: job.checksum,
            tag: attempt.tag,
            guard: job.guard,
            capability,
        };
        let chunk = [node.0.into(), job.chunk.inode.0, job.chunk.index.into()];
        let _step = trace::step("storage.update", Subject::Numbers(NODE_AND_CHUNK, chunk));
        let is_head = |map: &RoutingInfo| stripe::is_head(map, chain.id, head);
        let bytes = job.payload.as_ref().map_or(0, |payload| payload.len());
        let admitted = pin!(async {
            let admitted =
                pin!(
                    self.write_windows
                        .admit(node, chain.id, self.user(), bytes, deadline)
                );
            let admitted = Requester::unless_left(admitted)
                .await
                .ok_or_else(Status::abandoned)??;
            let until = deadline.min(self.env.now() + UPDATE_ATTEMPT_LIMIT);
            let result = self
                .send_update(map, node, item, job, attempt.age_s, until)
                .await;
            admitted.end(result.is_ok());
            result
        });
        self.while_it_holds(is_head, admitted).await
    }

    async fn send_update(
        self: &Arc<Self>,
        map: &RoutingInfo,
        node: NodeId,
        item: UpdateItem,
        job: &Job<'_>,
        age_s: u32,
        until: Instant,
    ) -> Result<UpdateDone, NotDone> {
        if let Some(from) = job.program() {
            let address = stripe::address_of_node(map, node).map_err(NotDone::NotRun)?;
            // In a box, because all other updates would need the memory.
            return Box::pin(self.send_from(address, item, from, age_s, until)).await;
        }
        let (done, result) = oneshot::channel();
        let entry = UpdateEntry {
            item,
            user: self.user(),
            age_s,
            payload: job.buffer().cloned(),
            until,
            trace: trace::current_id(),
            done,
        };
        if entry.bytes() <= SMALL_BYTES {
            self.for_small_updates().gather(node, entry);
        } else {
            self.gather(node, entry);
        }
        result
            .await
            .unwrap_or_else(|_| Err(NotDone::Unknown(given_up())))
    }

    /// Sends an update from the memory of a program, in a request of its own.
    async fn send_from(
        &self,
        address: &str,
        item: UpdateItem,
        from: &ProgramBuf,
        age_s: u32,
        until: Instant,
    ) -> Result<UpdateDone, NotDone> {
        let payload = Some(BulkIndex(0));
        let updates = vec![UpdateItem { payload, ..item }];
        let (request, mut caller) = (UpdateRequest { updates }, self.caller_for(self.user()));
        caller.fields.age_s = age_s;
        let reply = self.endpoint.call_from::<UpdateChunks>(
            address,
            &caller,
            &request,
            from.clone(),
            until,
        );
        let result = reply.await.result?.results.pop();
        let result = result.ok_or_else(|| too_few_results(1))?;
        if result
            .as_ref()
            .is_err_and(|status| status.code == StatusCode::ChecksumMismatch)
        {
            from.note_damaged();
        }
        result.map_err(NotDone::answered)
    }

    /// Sends updates to a node and hands each result to the operation that waits for it.
    async fn request_changes(&self, node: NodeId, entries: Vec<UpdateEntry>) {
        let until = entries.iter().map(|entry| entry.until).min();
        let until = until.unwrap_or_else(|| self.env.now());
        let count = entries.len();
        let (user, age_s) = entries.first().map_or((0, 0), |it| (it.user, it.age_s));
        let mut senders = Vec::with_capacity(count);
        let mut updates = Vec::with_capacity(count);
        let mut sources = Vec::with_capacity(count);
        for entry in entries {
            let source = BulkIndex(u16::try_from(sources.len()).unwrap_or(u16::MAX));
            updates.push(UpdateItem {
                payload: entry.payload.as_ref().map(|_| source),
                ..entry.item
            });
            sources.extend(entry.payload);
            senders.push(entry.done);
        }
        let waiting = Waiting::new(senders.into_iter());
        let request = UpdateRequest { updates };
        let parts = Parts {
            request: &request,
            count,
            bulk: Bulk {
                sources,
                destinations: Vec::new(),
            },
        };
        let (map, mut caller) = (self.routing.current(), self.caller_for(user));
        caller.fields.age_s = age_s;
        let called = match stripe::address_of_node(&map, node) {
            Ok(address) => {
                let hand_on = |UpdateReply { results, parts }, _| {
                    waiting.tell_all(
                        &parts,
                        results.into_iter().map(|it| it.map_err(NotDone::answered)),
                    );
                };
                let call = self
                    .endpoint
                    .call_in_parts::<UpdateChunks>(address, &caller, parts, until, hand_on);
                tokio::select! {
                    biased;
                    called = call => called.map_err(|(status, _)| status),
                    () = waiting.given_up() => return,
                }
            }
            Err(status) => Err(status.refused()),
        };
        let status = || {
            called
                .clone()
                .err()
                .unwrap_or_else(|| too_few_results(count))
        };
        waiting.tell_rest(|| Err(NotDone::failed(status())));
    }
}

fn too_few_results(count: usize) -> Status {
    let message = format!("a request of {count} updates was answered with fewer results");
    Status::new(StatusCode::Malformed, message)
}
