//! Does what the machine of reads asks for: sends requests, checks their replies, and waits before
//! retries.
//!
//! Each request is a task. It takes all parts for its node that are there when it begins, so the
//! reads of different callers share requests (`gather`). The clock, the map, the timer and the lock
//! of the machine are paid once for each request or reply (protocol BA3).

use std::{mem, pin::pin, sync::Arc, time::Duration};

use common::{
    buf::{BufPool, Destination, ProgramBuf, RegisteredBuf},
    env::{Env, Instant, Mistake, yield_to_ready_tasks},
    sync::Mutex,
    trace,
};
use discovery::{
    OPERATION_LIMIT, Retries,
    gather::{ENTRIES_MAX, Entry as _, given_up, place},
    is_silence,
};
use net::{Bulk, Parts};
use smallvec::SmallVec;
use tokio::sync::Notify;
use types::{
    capability::Right,
    checksum::Checksum,
    id::NodeId,
    routing::RoutingInfo,
    rpc::{
        BulkIndex,
        storage::{ReadChunks, ReadDone, ReadItem, ReadMode, ReadReply, ReadRequest},
    },
    status::{Status, StatusCode},
};

use super::machine::{self, Found, Machine, Memory, Output, Purpose, Wait, World};
use crate::{
    metrics,
    storage::{Shared, target_choice::TargetChoice},
    stripe,
};

/// After this time at the latest, a request begins to watch the map and its callers.
const WATCHED_AFTER: Duration = Duration::from_millis(50);

/// Why there is no reply, and the buffers that have come back without a result.
type Ended = (Option<Status>, Vec<(usize, RegisteredBuf)>);

type Attempt = machine::Attempt<Destination>;

impl Memory for Destination {
    fn is_of_program(&self) -> bool {
        matches!(self, Self::Program(_))
    }

    fn goes_with(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Program(own), Self::Program(other)) => own.is_registered_like(other),
            _ => self.is_of_program() == other.is_of_program(),
        }
    }
}

/// The reads of a client.
#[derive(Debug)]
pub(in crate::storage) struct Reader {
    pub(super) machine: Mutex<Machine<Destination>>,
    /// Notified when parts are no longer wanted that replicas have not answered.
    pub(super) abandoned: Notify,
    /// See `World`.
    takes_shards_for_holes: bool,
}

impl Reader {
    pub(in crate::storage) fn new(
        env: &Env,
        choice: TargetChoice,
        attempt_limit: Duration,
    ) -> Self {
        Self {
            machine: Mutex::new(Machine::new(choice, attempt_limit)),
            abandoned: Notify::new(),
            takes_shards_for_holes: env.makes_mistake(Mistake::MissingShardIsHole),
        }
    }
}

/// A request under way.
struct Request<'a> {
    shared: &'a Arc<Shared>,
    node: NodeId,
    sent: Instant,
    /// The length of its longest part.
    longest: usize,
    /// By their place in the request. `None` after the answer.
    attempts: Mutex<Vec<Option<Attempt>>>,
}

/// What a request is made of.
struct Content {
    user: u32,
    reads: Vec<ReadItem>,
    destinations: Vec<RegisteredBuf>,
    /// The destinations of all its reads, instead of buffers.
    program: SmallVec<ProgramBuf, 4>,
    /// When the first of its operations fails.
    deadline: Instant,
    /// Whether the node has to verify the bytes.
    is_verified: bool,
    /// See `RequestFields::frozen`.
    frozen: [u64; 4],
}

impl Shared {
    /// Gives the machine an input, and does what follows from it.
    pub(super) fn step<T>(
        self: &Arc<Self>,
        now: Instant,
        input: impl FnOnce(&mut Machine<Destination>, &World<'_>) -> T,
    ) -> T {
        let (map, capability) = (self.routing.current(), |inode| {
            self.known_capability(inode, Right::Read)
        });
        let (result, outputs) = {
            let mut machine = self.reader.machine.lock();
            let result = input(
                &mut machine,
                &World {
                    map: &map,
                    now,
                    takes_shards_for_holes: self.reader.takes_shards_for_holes,
                    capability: &capability,
                },
            );
            (result, std::mem::take(&mut machine.outputs))
        };
        for output in outputs {
            match output {
                Output::Request(node) => self
                    .env
                    .spawn_detached_with("read", || self.clone().read_from(node)),
                Output::Wait(wait) => {
                    drop(self.env.spawn_here("read-retry", self.clone().wait(*wait)))
                }
                Output::Decode(decode) => {
                    drop(self.env.spawn_here("decode", self.clone().decode(*decode)))
                }
                Output::Wake(waker) => waker.wake(),
                Output::Retried(code) => discovery::retried("storage.read", code),
                Output::HedgeWon => {
                    metrics::hedge_won();
                    self.reader.abandoned.notify_waiters();
                }
            }
        }
        result
    }

    async fn wait(self: Arc<Self>, mut wait: Wait) {
        let mut waited = Ok(());
        if let Some((status, used)) = wait.failure.take() {
            let mut retries = match wait.retries.take() {
                Some(state) => Retries::resume(&self.env, &self.routing, *state),
                None => self.retries("storage.read", wait.deadline),
            };
            waited = retries.wait(status, used).await.and(self.check_admitted());
            wait.retries = Some(Box::new(retries.suspend()));
        }
        let result = match waited {
            Ok(()) => {
                self.capability(wait.inode, Right::Read, wait.deadline)
                    .await
            }
            Err(status) => Err(status),
        };
        self.step(self.env.now(), |machine, world| {
            machine.resume(world, wait, result)
        });
    }

    /// Sends the next request to a node.
    #[expect(
        clippy::manual_async_fn,
        reason = "it starts itself, so the compiler cannot find out that it is `Send`"
    )]
    fn read_from(self: Arc<Self>, node: NodeId) -> impl Future<Output = ()> + Send + use<> {
        async move {
            if self.reader.machine.lock().lanes.is_busy(node) {
                yield_to_ready_tasks().await;
            }
            let sent = self.env.now();
            let attempts = self.step(sent, |machine, _| machine.take_request(node));
            if let Some(longest) = attempts.iter().map(Attempt::bytes).max() {
                let mut ids = SmallVec::<_, 4>::new();
                for id in attempts.iter().filter_map(Attempt::trace) {
                    ids.extend((ids.last() != Some(&id)).then_some(id));
                }
                let attempts = Mutex::new(attempts.into_iter().map(Some).collect());
                let request = Request {
                    shared: &self,
                    node,
                    sent,
                    longest,
                    attempts,
                };
                trace::carry_all(&self.env, "read", &mut ids, pin!(request.run())).await;
            }
            self.reader.machine.lock().lanes.end(node);
        }
    }
}

impl Request<'_> {
    async fn run(&self) {
        let (shared, is_first) = (self.shared, |it: &&Attempt| it.purpose == Purpose::Usual);
        // Second requests earn nothing for further ones.
        let count = self
            .attempts
            .lock()
            .iter()
            .flatten()
            .filter(is_first)
            .count();
        let hedge_after = shared.hedging.begin(count, self.longest);
        let watched_at = self.sent + hedge_after.map_or(WATCHED_AFTER, |it| it.min(WATCHED_AFTER));
        let mut call = pin!(self.call());
        let (status, bufs) = match shared.env.timeout_at(watched_at, &mut call).await {
            Ok(ended) => ended,
            Err(_) => tokio::select! {
                biased;
                ended = call => ended,
                // In a box, because few requests are late.
                () = Box::pin(self.watch(hedge_after)) => return,
            },
        };
        self.keep(bufs);
        if self.attempts.lock().iter().any(Option::is_some) {
            self.fail(
                |_| true,
                &status.unwrap_or_else(|| malformed("fewer results than ranges")),
            );
        }
    }

    /// Sends the request, and hands on its results.
    async fn call(&self) -> Ended {
        let (shared, content) = (self.shared, self.content());
        let bytes = content.reads.iter().map(|read| read.length as usize).sum();
        let admitted = shared.read_windows.admit(
            self.node,
            content.reads[0].chain,
            content.user,
            bytes,
            content.deadline,
        );
        let admitted = match admitted.await {
            Ok(admitted) => admitted,
            Err(status) => return (Some(status), (0..).zip(content.destinations).collect()),
        };
        let limit = shared.options.read_attempt;
        let until = if let Some(sent) = admitted.sent() {
            content.deadline.min(sent + OPERATION_LIMIT)
        } else {
            content.deadline.min(self.sent + limit)
        };
        let sent = pin!(self.send(content, until));
        let ended = tokio::select! {
            biased;
            ended = sent => ended,
            () = admitted.overdue(2 * limit), if admitted.sent().is_some() => {
                let why = format!("node {} did not answer in time", self.node);
                (Some(Status::new(StatusCode::DeadlineExceeded, why)), Vec::new())
            }
        };
        admitted.end(ended.0.is_none());
        ended
    }

    async fn send(&self, content: Content, until: Instant) -> Ended {
        let (shared, mut caller) = (self.shared, self.shared.caller_for(content.user));
        let Content {
            reads,
            destinations,
            program,
            is_verified,
            frozen,
            ..
        } = content;
        caller.fields.client_verifies = !is_verified;
        caller.fields.frozen = (frozen != [0; 4]).then(|| Box::new(frozen));
        let (map, count) = (shared.routing.current(), reads.len());
        let request = ReadRequest {
            reads,
            mode: ReadMode::Linearizable,
        };
        let address = match stripe::address_of_node(&map, self.node) {
            Ok(address) => address,
            Err(status) => return (Some(status), (0..).zip(destinations).collect()),
        };
        let hand_on = |reply, bufs| self.hand_on(reply, bufs);
        let called = if program.is_empty() {
            let parts = Parts {
                request: &request,
                count,
                bulk: Bulk {
                    sources: Vec::new(),
                    destinations,
                },
            };
            shared
                .endpoint
                .call_in_parts::<ReadChunks>(address, &caller, parts, until, hand_on)
                .await
        } else {
            let reply = shared
                .endpoint
                .call_into::<ReadChunks>(address, &caller, &request, program, until)
                .await;
            let bufs = (0..).zip(reply.destinations).collect();
            match reply.result {
                Ok(results) => {
                    hand_on(results, bufs);
                    Ok(())
                }
                Err(status) => Err((status, bufs)),
            }
        };
        called
            .err()
            .map_or((None, Vec::new()), |(status, bufs)| (Some(status), bufs))
    }

    /// Takes the buffers out of the attempts.
    fn content(&self) -> Content {
        let mut attempts = self.attempts.lock();
        let mut content = Content {
            user: attempts.iter().flatten().next().map_or(0, |it| it.user),
            reads: Vec::with_capacity(attempts.len()),
            destinations: Vec::with_capacity(attempts.len()),
            program: SmallVec::new(),
            deadline: attempts
                .iter()
                .flatten()
                .map(|it| it.deadline)
                .min()
                .unwrap_or(self.sent),
            is_verified: false,
            frozen: [0; 4],
        };
        for (place, attempt) in (0..).zip(attempts.iter_mut().flatten()) {
            content.reads.push(ReadItem {
                destination: BulkIndex(place),
                ..attempt.item.clone()
            });
            content.is_verified |= attempt.purpose == Purpose::Verify;
            if let Some(word) = content.frozen.get_mut(usize::from(place / 64)) {
                *word |= u64::from(attempt.is_frozen) << (place % 64);
            }
            content.destinations.push(match attempt.into.take() {
                Some(Destination::Buffer(buf)) => buf,
                Some(Destination::Program(into)) => {
                    content.program.push(into.clone());
                    attempt.into = Some(Destination::Program(into));
                    continue;
                }
                // A node on this host does not see what its disk writes to shared memory.
                None if content.is_verified => BufPool::new(0).allocate(attempt.bytes()),
                None => self.shared.endpoint.buffers().allocate(attempt.bytes()),
            });
        }
        content
    }

    /// Gives buffers back to their attempts.
    fn keep(&self, bufs: Vec<(usize, RegisteredBuf)>) {
        let mut attempts = self.attempts.lock();
        for (place, buf) in bufs {
            if let Some(Some(attempt)) = attempts.get_mut(place) {
                attempt.into = Some(Destination::Buffer(buf));
            }
        }
    }

    /// Hands on the results of a reply. A result for a part that the request does not have is
    /// ignored.
    fn hand_on(&self, reply: ReadReply, bufs: Vec<(usize, RegisteredBuf)>) {
        self.keep(bufs);
        let (shared, mut attempts) = (self.shared, self.attempts.lock());
        let (now, mut measured) = (shared.env.now(), None);
        let took = now.saturating_duration_since(self.sent);
        let mut checked = SmallVec::<_, 1>::with_capacity(reply.results.len().min(attempts.len()));
        let mut is_checked = [false; ENTRIES_MAX];
        for (index, result) in reply.results.into_iter().enumerate() {
            let place = place(&reply.parts, index);
            let attempt = attempts.get_mut(place).and_then(Option::as_mut);
            let Some(attempt) = attempt.filter(|_| !mem::replace(&mut is_checked[place], true))
            else {
                continue;
            };
            let result = check(attempt, result, shared.endpoint.buffers());
            match &result {
                Ok(_) if measured.replace(attempt.ticket.disk()) != Some(attempt.ticket.disk()) => {
                    shared.choice.took(&attempt.ticket, took, now);
                }
                Ok(_) => {}
                Err(status) => self.note_failure(attempt, status, now),
            }
            checked.push((place, result));
        }
        if measured.is_some() {
            shared.hedging.took(self.longest, took);
        }
        shared.step(now, |machine, world| {
            for (place, result) in checked.drain(..) {
                if let Some(attempt) = attempts[place].take() {
                    machine.answered(world, attempt, result);
                }
            }
        });
    }

    fn note_failure(&self, attempt: &Attempt, status: &Status, now: Instant) {
        let ReadItem {
            chunk,
            capability,
            target,
            ..
        } = attempt.item;
        tracing::debug!(%chunk, %target, %status, "a replica has failed a read");
        self.shared.failed_with(capability, chunk.inode, status);
        if is_silence(status.code) {
            self.shared.choice.avoid(&attempt.ticket, now);
        }
    }

    /// Ends attempts without an answer. The request continues for the others, and their buffers are
    /// freed when it has ended.
    fn fail(&self, has_failed: impl Fn(&Attempt) -> bool, status: &Status) {
        let (now, failed) = (self.shared.env.now(), self.take(has_failed));
        failed
            .iter()
            .for_each(|attempt| self.note_failure(attempt, status, now));
        self.shared.step(now, |machine, world| {
            failed
                .into_iter()
                .for_each(|attempt| machine.answered(world, attempt, Err(status.clone())));
        });
    }

    fn take(&self, is_taken: impl Fn(&Attempt) -> bool) -> Vec<Attempt> {
        let mut attempts = self.attempts.lock();
        attempts
            .iter_mut()
            .filter_map(|it| it.take_if(|it| is_taken(it)))
            .collect()
    }

    /// Looks after a request that takes long. Returns when no caller needs its answer. The call is
    /// ended then, which makes the transport check its connection.
    async fn watch(&self, hedge_after: Option<Duration>) {
        let shared = self.shared;
        let mut hedge_at = hedge_after.map(|delay| self.sent + delay);
        let serves =
            |map: &RoutingInfo, it: &Attempt| stripe::serves(map, it.item.chain, it.item.target);
        let holds = |map: &RoutingInfo| {
            self.attempts
                .lock()
                .iter()
                .flatten()
                .all(|it| serves(map, it))
        };
        let mut moved = Box::pin(shared.routing.moved(holds));
        loop {
            let abandoned = shared.reader.abandoned.notified();
            if self.give_up() {
                return;
            }
            tokio::select! {
                biased;
                () = shared.env.sleep_until(hedge_at.unwrap_or(self.sent)), if hedge_at.is_some() => {
                    let now = shared.env.now();
                    let age = now.saturating_duration_since(self.sent);
                    // If only this node hangs, that shows when the others have answered.
                    let waits = shared.read_windows.are_congested(self.node, self.longest, age);
                    hedge_at = waits.then(|| now + age.max(Duration::from_millis(1)));
                    if !waits {
                        self.hedge();
                    }
                }
                status = &mut moved => {
                    let map = shared.routing.current();
                    self.fail(|attempt| !serves(&map, attempt), &status);
                    moved = Box::pin(shared.routing.moved(holds));
                }
                () = abandoned => {}
            }
        }
    }

    fn hedge(&self) {
        let (shared, attempts) = (self.shared, self.attempts.lock());
        shared.step(shared.env.now(), |machine, world| {
            for attempt in attempts.iter().flatten() {
                let cost = machine.hedge_cost(world.map, attempt);
                if cost.is_some_and(|cost| shared.hedging.spend(cost)) {
                    metrics::hedged_read();
                    machine.hedge(world, attempt);
                }
            }
        });
    }

    /// Ends the attempts that are left, if no caller waits for any of them. Returns whether that
    /// was so.
    fn give_up(&self) -> bool {
        let shared = self.shared;
        let is_wanted = {
            let (attempts, machine) = (self.attempts.lock(), shared.reader.machine.lock());
            attempts
                .iter()
                .flatten()
                .any(|attempt| machine.is_wanted(attempt.part))
        };
        if is_wanted {
            return false;
        }
        let (now, left) = (shared.env.now(), self.take(|_| true));
        if let Some(first) = left.first() {
            // The replica would have taken longer, by an unknown time.
            let took = now.saturating_duration_since(self.sent);
            shared.choice.took(&first.ticket, 2 * took, now);
            shared.hedging.took(self.longest, took);
        }
        shared.step(now, |machine, world| {
            left.into_iter()
                .for_each(|attempt| machine.answered(world, attempt, Err(given_up())));
        });
        true
    }
}

/// Compares the bytes with the checksum that came with them, and their number with the length of
/// the chunk, because missing bytes read as zeros. Fills a buffer with these, and for a shard also
/// the memory of a program.
fn check(
    attempt: &mut Attempt,
    result: Result<ReadDone, Status>,
    pool: &BufPool,
) -> Result<Found, Status> {
    let item = &attempt.item;
    let done = match result {
        Err(status) if status.code == StatusCode::ChunkNotFound => {
            match &mut attempt.into {
                Some(Destination::Buffer(buf)) => buf.fill(0),
                Some(Destination::Program(_)) => {}
                None => {
                    attempt.into = Some(Destination::Buffer(
                        pool.allocate_zeroed(item.length as usize),
                    ))
                }
            }
            return Ok(Found::NotAll);
        }
        result => result?,
    };
    let length = done.length as usize;
    if done.length
        != done
            .chunk_length
            .saturating_sub(item.offset)
            .min(item.length)
    {
        return Err(malformed("more or fewer bytes than the chunk holds"));
    }
    let (chunk, target) = (item.chunk, item.target);
    let is_right = match &mut attempt.into {
        Some(Destination::Buffer(buf)) => {
            buf[length..].fill(0);
            let is_right = Checksum::of(&buf[..length]) == done.checksum;
            if !is_right {
                metrics::corrupt_read();
                tracing::warn!(%chunk, %target, "the bytes read do not match their checksum; reading them again");
            }
            is_right
        }
        // The program may have changed them, so wrong bytes count against no replica.
        Some(Destination::Program(into)) => {
            into.verify(length, done.checksum) && (!attempt.is_shard || into.pad(length))
        }
        None => return Err(malformed("a result without its bytes")),
    };
    if is_right {
        return Ok(if done.length == item.length || attempt.is_shard {
            Found::All
        } else {
            Found::Short
        });
    }
    let message = "the bytes read do not match their checksum";
    Err(Status::new(StatusCode::ChecksumMismatch, message))
}

fn malformed(what: &str) -> Status {
    Status::new(
        StatusCode::Malformed,
        format!("a read was answered with {what}"),
    )
}
