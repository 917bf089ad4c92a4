//! The other metadata servers of a shared store: who they are, and requests to them
//! (protocol MS4 to MS8).
//!
//! **A request that a change depends on ends only with an answer, or when the record of the other
//! server is gone.** `roster` keeps these records, and `marker` the marks of this server.

mod marker;
mod roster;

use std::{
    collections::{BTreeMap, BTreeSet},
    pin::pin,
    sync::Arc,
    time::Duration,
};

use common::{
    backoff::Backoff,
    env::{Env, Instant},
    sync::Mutex,
};
use discovery::is_silence;
use kv::Kv;
use net::{Bulk, Endpoint};
use tokio::sync::{Notify, watch};
use types::{
    envelope::RequestFields,
    id::{ClientId, NodeId, ProcessId, RequestId},
    lease::Fact,
    rpc::{
        Caller, Rpc,
        meta::{Done, DoneRequest, Ending},
    },
    status::{Status, StatusCode},
    user::Identity,
};

pub(crate) use self::{
    marker::{MarkSweeper, Marker},
    roster::{Refuse, Roster},
};
use super::LeaseServer;
use crate::{
    error::MetaError,
    store::server::process::{self, Process, State},
};

/// A server that has not answered for this long is pinged. A slow answer alone is no reason to
/// retire it, because a client can cause that.
const SUSPECT_AFTER: Duration = Duration::from_millis(250);
/// How long a server waits for `Done`. A transaction cannot live longer.
pub(crate) const DONE_LIMIT: Duration = kv::limits::TRANSACTION_AGE_MAX;
/// The first and the longest pause between two attempts.
const PAUSES: [Duration; 2] = [Duration::from_millis(5), Duration::from_millis(200)];
/// So many processes are remembered as gone. The store is asked about others.
const GONE_MAX: usize = 4096;

/// Knows the other metadata servers of a shared store, and sends requests to them.
#[derive(Debug)]
pub(crate) struct Peers {
    env: Env,
    /// Without leases, because clients know nothing of these records.
    kv: Arc<dyn Kv>,
    endpoint: Endpoint,
    caller: Caller,
    node: NodeId,
    known: Mutex<Known>,
    /// Notified when `known` has changed.
    changed: Notify,
    /// The `Tell`s and `Admit`s of other servers that wait for their `Done`.
    awaited: Mutex<BTreeMap<u128, watch::Sender<Option<Ending>>>>,
}

#[derive(Debug, Default)]
struct Known {
    others: BTreeMap<ProcessId, Peer>,
    gone: BTreeSet<ProcessId>,
    /// How many records have been removed.
    removals: u64,
    /// When this server has found itself retired.
    retirements: Vec<Instant>,
    /// Set while it stands by because another server could not reach it: when it may serve again at
    /// the earliest.
    apart_until: Option<Instant>,
}

#[derive(Clone, Debug)]
struct Peer {
    record: Process,
    /// When this server first saw its last renewal.
    seen: Instant,
    /// How often in a row the store has shown no renewal since then.
    still: u32,
    /// Requests wait for it.
    is_suspect: bool,
    /// How many pings in a row have failed.
    unreached: u32,
}

impl Peer {
    fn new(record: Process, now: Instant) -> Self {
        Self {
            record,
            seen: now,
            still: 0,
            is_suspect: false,
            unreached: 0,
        }
    }
}

impl Known {
    fn note_gone(&mut self, process: ProcessId) {
        if self.gone.len() >= GONE_MAX {
            self.gone.pop_first();
        }
        self.gone.insert(process);
        self.removals += u64::from(self.others.remove(&process).is_some());
    }
}

/// A `Tell` or `Admit` that this server has sent. Dropping it sends `Done`.
#[derive(Debug)]
pub(crate) struct Pending {
    peers: Arc<Peers>,
    process: ProcessId,
    pub(crate) id: u128,
    pub(crate) ending: Ending,
    /// Clients of that server have answered with sessions.
    pub(crate) has_readers: bool,
}

impl Drop for Pending {
    fn drop(&mut self) {
        let Some(peer) = self.peers.known.lock().others.get(&self.process).cloned() else {
            return;
        };
        let (peers, request) = (
            self.peers.clone(),
            DoneRequest {
                id: self.id,
                ending: self.ending,
            },
        );
        self.peers.env.spawn_detached("done", async move {
            // If it is lost, the other server takes the result for unknown.
            let deadline = peers.env.now() + DONE_LIMIT;
            let _lost = peers
                .send::<Done>(&peer.record.address, &request, deadline)
                .await
                .is_err();
        });
    }
}

/// A `Tell` or `Admit` that this server has got.
#[derive(Debug)]
pub(crate) struct Awaited {
    peers: Arc<Peers>,
    id: u128,
    ending: watch::Receiver<Option<Ending>>,
}

impl Awaited {
    /// Waits for `Done`. `None` if it does not come in time.
    pub(crate) async fn done(&mut self, limit: Duration) -> Option<Ending> {
        let done = self
            .peers
            .env
            .timeout(limit, self.ending.wait_for(Option::is_some))
            .await;
        *done.ok()?.ok()?
    }
}

impl Drop for Awaited {
    fn drop(&mut self) {
        let mut awaited = self.peers.awaited.lock();
        // Copies of a request wait for the same `Done`.
        if awaited
            .get(&self.id)
            .is_some_and(|sender| sender.receiver_count() <= 1)
        {
            awaited.remove(&self.id);
        }
        // While the lock is held, so that the last copy finds itself alone.
        self.ending = watch::channel(None).1;
    }
}

impl Peers {
    pub(crate) fn new(
        env: &Env,
        kv: Arc<dyn Kv>,
        endpoint: Endpoint,
        node: NodeId,
        client: ClientId,
    ) -> Self {
        let caller = Caller {
            client,
            request: RequestId(0),
            identity: Identity::root(),
            grant: None,
            fields: RequestFields::default(),
        };
        Self {
            env: env.clone(),
            kv,
            endpoint,
            caller,
            node,
            known: Mutex::default(),
            changed: Notify::new(),
            awaited: Mutex::default(),
        }
    }

    /// The live process of a node.
    pub(crate) fn process_of(&self, node: NodeId) -> Option<ProcessId> {
        let known = self.known.lock();
        let live = known
            .others
            .iter()
            .filter(|(_, it)| it.record.node == node && it.record.state == State::Live);
        live.max_by_key(|(_, peer)| peer.seen)
            .map(|(process, _)| *process)
    }

    /// How often this server has found itself retired in this time.
    pub(crate) fn retirements(&self, time: Duration) -> usize {
        let (retirements, now) = (&mut self.known.lock().retirements, self.env.now());
        retirements.retain(|at| *at + time > now);
        retirements.len()
    }

    /// Whether this server stands by, because it and another one cannot reach each other.
    pub(crate) fn is_apart(&self) -> bool {
        self.known.lock().apart_until.is_some()
    }

    /// The record of a process whose mark or client was found in the store. `None` if it is gone.
    async fn find(&self, process: ProcessId) -> Result<Option<Process>, MetaError> {
        {
            let known = self.known.lock();
            if let Some(peer) = known.others.get(&process) {
                return Ok(Some(peer.record.clone()));
            } else if known.gone.contains(&process) {
                return Ok(None);
            }
        }
        let found = process::load(&mut *self.kv.begin_urgent(), process).await?;
        let mut known = self.known.lock();
        match found.clone() {
            Some(record) => drop(
                known
                    .others
                    .entry(process)
                    .or_insert_with(|| Peer::new(record, self.env.now())),
            ),
            None => known.note_gone(process),
        }
        Ok(found)
    }

    async fn send<M: Rpc>(
        &self,
        address: &str,
        request: &M::Request,
        deadline: Instant,
    ) -> Result<M::Response, Status> {
        let sent =
            self.endpoint
                .call::<M>(address, &self.caller, request, Bulk::default(), deadline);
        sent.await.result
    }

    /// Sends a request until the process answers. `None` when its record is gone, or has a state
    /// that is not awaited.
    ///
    /// # Errors
    /// The answer; `Recalling` at the deadline; the error of the store.
    pub(crate) async fn call<M: Rpc>(
        &self,
        process: ProcessId,
        is_awaited: impl Fn(State) -> bool + Copy,
        request: &M::Request,
        deadline: Instant,
    ) -> Result<Option<M::Response>, Status> {
        let Some(record) = self.find(process).await?.filter(|it| is_awaited(it.state)) else {
            return Ok(None);
        };
        let answered = async {
            let mut backoff = Backoff::new(PAUSES[0], PAUSES[1]);
            loop {
                match self.send::<M>(&record.address, request, deadline).await {
                    Err(status) if is_unanswered(&status) => {
                        self.env.sleep(backoff.next_delay(&self.env)).await
                    }
                    answer => return answer,
                }
            }
        };
        tokio::select! {
            biased;
            answer = answered => answer.map(Some),
            gone = self.until_gone(process, is_awaited, deadline) => gone.map(|()| None),
        }
    }

    /// Waits until the record of a process is gone, or has a state that is not awaited. The process
    /// is pinged meanwhile.
    ///
    /// # Errors
    /// `Recalling` at the deadline.
    pub(crate) async fn until_gone(
        &self,
        process: ProcessId,
        is_awaited: impl Fn(State) -> bool,
        deadline: Instant,
    ) -> Result<(), Status> {
        let mut is_suspect = false;
        loop {
            let changed = pin!(self.changed.notified());
            let node = match self.known.lock().others.get_mut(&process) {
                Some(peer) if is_awaited(peer.record.state) => {
                    peer.is_suspect |= is_suspect;
                    peer.record.node
                }
                _ => return Ok(()),
            };
            let now = self.env.now();
            if now >= deadline {
                let message = format!(
                    "metadata server {node} does not answer for its clients, and is not retired yet"
                );
                return Err(Status::new(StatusCode::Recalling, message));
            }
            is_suspect |= self
                .env
                .timeout_at(deadline.min(now + SUSPECT_AFTER), changed)
                .await
                .is_err();
        }
    }

    /// To be called before a `Tell` or `Admit` is sent.
    pub(crate) fn pending(self: &Arc<Self>, process: ProcessId) -> Pending {
        Pending {
            peers: self.clone(),
            process,
            id: self.env.random_u128(),
            ending: Ending::Known,
            has_readers: false,
        }
    }

    /// To be called when one has arrived.
    pub(crate) fn awaited(self: &Arc<Self>, id: u128) -> Awaited {
        let ending = self.awaited.lock().entry(id).or_default().subscribe();
        let peers = self.clone();
        Awaited { peers, id, ending }
    }

    /// Takes a `Done`.
    pub(crate) fn done(&self, request: DoneRequest) {
        if let Some(sender) = self.awaited.lock().get(&request.id) {
            sender.send_replace(Some(request.ending));
        }
    }
}

/// Whether a request did not get through to a server that can answer it.
fn is_unanswered(status: &Status) -> bool {
    is_silence(status.code)
        || matches!(
            status.code,
            StatusCode::NotReady | StatusCode::Overloaded | StatusCode::Unauthorized
        )
}

impl LeaseServer {
    /// Notes that another server has found marks of this one.
    pub(crate) fn note_marks(&self, facts: &[Fact]) {
        let now = self.env.now();
        for marks in self.table.lock().marks.iter_mut() {
            facts.iter().for_each(|fact| marks.found(fact.unit(), now));
        }
    }
}
