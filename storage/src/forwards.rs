//! Sends changes to successors. Small ones that go to one node at the same time share a request,
//! and each has a result of its own (protocol BA7).

use std::{pin::pin, sync::Arc};

use common::{
    buf::{BUF_ALIGN, SharedBuf},
    env::{Env, Instant, pin_with},
    sync::Mutex,
    trace::{self, Subject, TraceId},
};
use discovery::gather::{Entry, Gather, SMALL_MAX, Sender, UPDATE_BYTES_MAX, Waiting, given_up};
use net::{Bulk, Endpoint, Parts};
use tokio::sync::oneshot;
use types::{
    access::without_key,
    id::{NodeId, TargetId},
    routing::RoutingInfo,
    rpc::{
        BulkIndex, Caller,
        storage::{ForwardAll, ForwardAllReply, ForwardReply, ForwardRequest, ForwardUpdate},
    },
    status::Status,
    stored_namespace,
    version::RoutingVersion,
};

use crate::replica::role::address_of;

type Answer = Result<ForwardReply, Status>;

/// The queues of changes for successors, in which small ones for the same node form batches.
pub(crate) struct Forwards {
    env: Env,
    endpoint: Endpoint,
    caller: Caller,
    lanes: Mutex<Gather<Queued>>,
}

/// Where a map says that the successor of a target is.
#[derive(Debug)]
pub(crate) struct Successor {
    pub(crate) target: TargetId,
    pub(crate) routing: RoutingVersion,
    node: NodeId,
    address: String,
    /// The address without a key, for people.
    name: Arc<str>,
}

impl Successor {
    /// # Errors
    /// When the map has no address for it.
    pub(crate) fn of(map: &RoutingInfo, target: TargetId) -> Result<Self, Status> {
        let (address, entry) = (address_of(map, target)?, map.targets.get(&target));
        Ok(Self {
            target,
            routing: map.version,
            node: entry.expect("a target with an address has a node").node,
            name: without_key(&address).into(),
            address,
        })
    }
}

/// One attempt to forward a change.
pub(crate) struct Outgoing {
    pub(crate) to: Arc<Successor>,
    pub(crate) request: ForwardRequest,
    pub(crate) payload: Option<SharedBuf>,
    pub(crate) until: Instant,
    pub(crate) arrival: Arrived,
}

/// How a change has come to this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Arrived {
    /// It has no reason to wait for others, and so needs no task that collects them.
    Alone,
    /// Others are probably about to be forwarded too.
    InBatch,
}

/// Counts a request to a node as under way.
struct UnderWay<'a>(&'a Forwards, NodeId);

impl Drop for UnderWay<'_> {
    fn drop(&mut self) {
        self.0.lanes.lock().end(self.1);
    }
}

/// A change that waits for its request.
pub(crate) struct Queued {
    outgoing: Outgoing,
    trace: Option<TraceId>,
    done: oneshot::Sender<Answer>,
}

impl Outgoing {
    fn bytes(&self) -> usize {
        self.payload
            .as_ref()
            .map_or(0, |it| it.len().next_multiple_of(BUF_ALIGN))
    }
}

impl Entry for Queued {
    const TOGETHER_MAX: usize = UPDATE_BYTES_MAX;

    fn bytes(&self) -> usize {
        self.outgoing.bytes()
    }

    fn until(&self) -> Instant {
        self.outgoing.until
    }

    fn is_wanted(&self) -> bool {
        !self.done.is_closed()
    }

    fn trace(&self) -> Option<TraceId> {
        self.trace
    }
}

impl Forwards {
    pub(crate) fn new(env: &Env, endpoint: &Endpoint, caller: Caller) -> Arc<Self> {
        Arc::new(Self {
            env: env.clone(),
            endpoint: endpoint.clone(),
            caller,
            lanes: Mutex::default(),
        })
    }

    /// Sends a change once.
    pub(crate) async fn forward(self: &Arc<Self>, outgoing: Outgoing) -> Answer {
        // The chunks of the namespace have other connections than a batch.
        if outgoing.bytes() > SMALL_MAX || stored_namespace::owns(outgoing.request.chunk.inode) {
            return pin_with(|| self.send_alone(&outgoing)).await;
        }
        let node = outgoing.to.node;
        if outgoing.arrival == Arrived::Alone && self.lanes.lock().begin_alone(node) {
            let _under_way = UnderWay(self, node);
            return pin_with(|| self.send_alone(&outgoing)).await;
        }
        let (done, answer) = oneshot::channel();
        let _step = trace::step("storage.forward", Subject::Peer(outgoing.to.name.clone()));
        self.gather(
            node,
            Queued {
                outgoing,
                trace: trace::current_id(),
                done,
            },
        );
        answer.await.unwrap_or_else(|_| Err(given_up().unknown()))
    }

    async fn send_alone(&self, outgoing: &Outgoing) -> Answer {
        let Outgoing {
            to,
            request,
            payload,
            until,
            ..
        } = outgoing;
        let bulk = Bulk {
            sources: payload.iter().cloned().collect(),
            ..Bulk::default()
        };
        self.endpoint
            .for_chunks_of(request.chunk.inode)
            .call::<ForwardUpdate>(&to.address, &self.caller, request, bulk, *until)
            .await
            .result
    }

    async fn send_all(&self, all: &[Outgoing], waiting: &Waiting<Answer>) {
        let [first, _, ..] = all else {
            return waiting.tell(0, self.send_alone(&all[0]).await);
        };
        let (mut bulk, mut until) = (Bulk::default(), first.until);
        bulk.sources.reserve(all.len());
        let numbered = all.iter().map(|outgoing| {
            let source = BulkIndex(u16::try_from(bulk.sources.len()).unwrap_or(u16::MAX));
            bulk.sources.extend(outgoing.payload.clone());
            until = until.min(outgoing.until);
            ForwardRequest {
                payload: outgoing.request.payload.map(|_| source),
                ..outgoing.request.clone()
            }
        });
        let request: Vec<_> = numbered.collect();
        let parts = Parts {
            request: &request,
            count: all.len(),
            bulk,
        };
        let hand_on =
            |ForwardAllReply { results, parts }, _| waiting.tell_all(&parts, results.into_iter());
        let called = self.endpoint.call_in_parts::<ForwardAll>(
            &first.to.address,
            &self.caller,
            parts,
            until,
            hand_on,
        );
        // A change without a result ends as `given_up`.
        if let Err((status, _)) = called.await {
            waiting.tell_rest(|| Err(status.clone()));
        }
    }
}

impl Sender for Forwards {
    type Entry = Queued;
    const TASK: &'static str = "forward";

    fn lanes(&self) -> (&Env, &Mutex<Gather<Queued>>) {
        (&self.env, &self.lanes)
    }

    async fn send(&self, _node: NodeId, entries: Vec<Queued>) {
        let (all, senders): (Vec<_>, Vec<_>) =
            entries.into_iter().map(|it| (it.outgoing, it.done)).unzip();
        let waiting = Waiting::new(senders.into_iter());
        let sent = pin!(self.send_all(&all, &waiting));
        tokio::select! {
            biased;
            () = sent => {}
            () = waiting.given_up() => {}
        }
    }
}
