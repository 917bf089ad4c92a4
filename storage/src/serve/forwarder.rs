//! Forwards one version to the successor (protocol W7 to W9). `replica::forward` makes the
//! decisions. This module sends the requests, waits, and reads the map.

use std::{pin::pin, time::Duration};

use common::{
    backoff::Backoff,
    buf::SharedBuf,
    env::{Instant, Mistake},
};
use engine::{Hashed, ReadVersion};
use types::{
    chain::ChainTarget,
    checksum::Checksum,
    chunk::{ChunkId, UpdateTag},
    id::ClientId,
    rpc::{
        BulkIndex,
        storage::{Change, ForwardRequest},
    },
    status::{Detail, Status, StatusCode},
    target::{LocalState, PublicState},
    user::Sharer,
    version::ChunkVersion,
};

use crate::{
    forwards::{Arrived, Outgoing},
    metrics,
    node::Node,
    replica::forward::{Attempt, ChainPosition, Forward, Forwarded, Next, Then},
    target::{Target, View},
};

const PAUSE_MIN: Duration = Duration::from_millis(2);
const PAUSE_MAX: Duration = Duration::from_millis(100);
/// Most requests end sooner than this, so their chains are not watched.
const WATCHED_AFTER: Duration = Duration::from_millis(50);

/// A version to be made.
#[derive(Clone, Debug)]
pub(crate) struct NewVersion {
    pub(crate) sharer: Sharer,
    pub(crate) arrival: Arrived,
    pub(crate) chunk: ChunkId,
    pub(crate) chunk_size: u32,
    pub(crate) change: Change,
    pub(crate) update_version: ChunkVersion,
    pub(crate) tag: Option<UpdateTag>,
    pub(crate) payload: Option<Hashed>,
    pub(crate) checksum: Checksum,
}

impl NewVersion {
    /// The client for whose share it counts.
    pub(super) fn client(&self) -> ClientId {
        self.tag.map_or(ClientId(0), |it| it.client)
    }
}

/// One version on its way to the successor.
pub(crate) struct Forwarder<'a> {
    node: &'a Node,
    target: &'a Target,
    new: &'a NewVersion,
    deadline: Instant,
    state: Forward,
    /// The whole pending version, once it was read.
    content: Option<(SharedBuf, Checksum)>,
}

impl<'a> Forwarder<'a> {
    pub(crate) fn new(
        node: &'a Node,
        target: &'a Target,
        new: &'a NewVersion,
        deadline: Instant,
    ) -> Self {
        Self {
            node,
            target,
            new,
            deadline,
            state: Forward::new(new.change, new.payload.is_some()),
            content: None,
        }
    }

    /// Whether a replica behind this one may hold the version.
    pub(crate) fn may_be_behind(&self) -> bool {
        self.state.may_be_behind
    }

    /// Forwards the version. See `Forward::next` for `is_pending_here`.
    pub(crate) async fn run(&mut self, is_pending_here: bool) -> Forwarded {
        let mut backoff = Backoff::new(PAUSE_MIN, PAUSE_MAX);
        loop {
            let view = self.target.view();
            let (to, whole) = match self
                .state
                .next(position_of(self.target, &view), is_pending_here)
            {
                Next::Send { to, whole } => (to, whole),
                Next::End(forwarded) => return forwarded,
            };
            let attempt = self.attempt(&view, to, whole).await;
            let failure = match &attempt {
                Attempt::Failed(status) | Attempt::NotSent(status) => Some(status.clone()),
                Attempt::Done(..) | Attempt::Unreadable(_) | Attempt::Moved => None,
            };
            if let Some(status) = &failure {
                metrics::forward_failed(status.code);
                tracing::debug!(chunk = %self.new.chunk, %status, "not forwarded yet");

                if self.node.env.makes_mistake(Mistake::AcknowledgeEarly) && is_pending_here {
                    return Forwarded::Tail;
                }
            }
            let is_over = self.node.env.now() >= self.deadline;
            match self.state.attempted(attempt, whole, is_over) {
                Then::Retry => {}
                Then::Pause => Box::pin(self.pause(&view, failure.as_ref(), &mut backoff)).await,
                Then::End(forwarded) => return forwarded,
            }
        }
    }

    /// Waits a little, or for a new view. Asks for a newer map when the successor knows one.
    async fn pause(&self, view: &View, failure: Option<&Status>, backoff: &mut Backoff) {
        let env = &self.node.env;
        let until = (env.now() + backoff.next_delay(env)).min(self.deadline);
        let mut views = self.target.subscribe();
        let moved = views.wait_for(|now| now.chain.version != view.chain.version);
        let waited = async {
            let known = self.node.routing.current().version;
            if let Some(Detail::Routing(theirs)) = failure.map(|status| &status.detail)
                && *theirs > known
            {
                self.node.routing.refresh(known, until).await;
            }
            env.sleep_until(until).await;
        };
        tokio::select! {
            _ = moved => {}
            () = waited => {}
        }
    }

    async fn attempt(&mut self, view: &View, to: ChainTarget, whole: bool) -> Attempt {
        let content = if whole {
            Box::pin(self.pending_content()).await.map(Some)
        } else {
            Ok(None)
        };
        let outgoing = match content.and_then(|content| self.prepare(view, to, content)) {
            Ok(outgoing) => outgoing,
            Err(status) if status.code == StatusCode::ChunkCorrupt => {
                self.node
                    .report_damage(self.target, self.new.chunk, &status);
                return Attempt::Unreadable(status);
            }
            Err(status) => return Attempt::NotSent(status),
        };
        let (env, call) = (&self.node.env, self.node.forwards.forward(outgoing));
        let mut call = pin!(call);
        let reply = match env.timeout(WATCHED_AFTER, &mut call).await {
            Ok(reply) => reply,
            Err(_) => tokio::select! {
                biased;
                reply = call => reply,
                () = Box::pin(self.until_moved(to)) => return Attempt::Moved,
            },
        };
        reply.map_or_else(Attempt::Failed, |it| Attempt::Done(it, view.chain.version))
    }

    /// Makes the request for the change, or for the whole `content` of its version.
    fn prepare(
        &self,
        view: &View,
        to: ChainTarget,
        content: Option<(SharedBuf, Checksum)>,
    ) -> Result<Outgoing, Status> {
        let to = self.target.find(&self.node.routing.current(), to.id)?;
        let new = self.new;
        let (change, payload, checksum) = if let Some((content, checksum)) = content {
            let length = u32::try_from(content.len()).unwrap_or(u32::MAX);
            (Change::Replace { length }, Some(content), checksum)
        } else {
            let payload = new.payload.as_ref();
            let payload = payload.map(|hashed| hashed.bytes().clone());
            (new.change, payload, new.checksum)
        };
        let request = ForwardRequest {
            chain: self.target.chain,
            chain_version: view.chain.version,
            from: self.target.id,
            chunk: new.chunk,
            chunk_size: new.chunk_size,
            update_version: new.update_version,
            change: Some(change),
            payload: payload.as_ref().map(|_| BulkIndex(0)),
            checksum,
            tag: new.tag,
            sharer: new.sharer,
            horizon: self.target.forgotten.lock().version,
        };
        Ok(Outgoing {
            to,
            request,
            payload,
            until: self.deadline,
            arrival: new.arrival,
        })
    }

    /// The whole pending version, read once.
    async fn pending_content(&mut self) -> Result<(SharedBuf, Checksum), Status> {
        if let Some(content) = &self.content {
            return Ok(content.clone());
        }
        let engine = self.target.disk.engine()?;
        let key = self.target.key(self.new.chunk);
        let read = engine.read(key, ReadVersion::Pending, 0, u32::MAX);
        let out = read.await?;
        if out.version != self.new.update_version {
            let message = format!("chunk {}: version {} is pending", key.chunk, out.version);
            return Err(Status::new(StatusCode::Internal, message));
        }
        Ok(self.content.insert((out.data, out.checksum)).clone())
    }

    /// Waits until `to` is not the successor any more.
    async fn until_moved(&self, to: ChainTarget) {
        let mut views = self.target.subscribe();
        let moved = views.wait_for(|view| match position_of(self.target, view) {
            ChainPosition::Before(successor) => successor.id != to.id,
            ChainPosition::Tail | ChainPosition::Outside => true,
        });
        // This cannot fail, because the target is borrowed and so still exists.
        let _gone = moved.await.is_err();
    }
}

/// The position of the target in its chain.
fn position_of(target: &Target, view: &View) -> ChainPosition {
    let public = view.public(target.id);
    let in_chain = matches!(public, PublicState::Serving | PublicState::Syncing);
    if !in_chain || view.local == LocalState::Offline {
        return ChainPosition::Outside;
    }
    match view.chain.successor(target.id) {
        Some(successor) => ChainPosition::Before(successor),
        None => ChainPosition::Tail,
    }
}
