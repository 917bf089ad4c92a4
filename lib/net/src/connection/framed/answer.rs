//! The server side of a request: its payload, the buffers of its caller, and its reply.

use std::sync::Arc;

use async_trait::async_trait;
use common::{
    buf::{ForeignBuf, SharedBuf},
    env::Instant,
    sync::Permit,
};
use types::{
    envelope::encode_reply,
    status::{Status, StatusCode},
};

use super::{
    CloseReason,
    connections::{Connections, Peer},
    destinations::Destinations,
    link::{self, FEW_REQUESTS, SENDER_BYTES_MAX},
    writer::{OutFrame, Timing},
};
use crate::{
    buf::{Next, Push, RemoteBuf},
    config::NetConfig,
    connection::{BulkAccess, ReplyTo, check_reply, unreachable},
    frame::{self, FLAG_FAILED, Header, Kind, Position},
    soon::Soon,
    transport::{ClientMemory, MemoryError, PushPermit},
};

pub(super) struct FramedBulk {
    pub(super) connections: Arc<Connections>,
    pub(super) peer: Arc<Peer>,
    pub(super) request_id: u64,
    pub(super) deadline: Instant,
    pub(super) sources: Vec<SharedBuf>,
    pub(super) destinations: Vec<RemoteBuf>,
    /// See `FLAG_JOINS_PUSHES`.
    pub(super) joins_pushes: bool,
    /// The destinations, if this server writes to them directly.
    pub(super) in_memory: Option<Arc<Destinations>>,
}

#[async_trait]
impl BulkAccess for FramedBulk {
    fn source(&self, index: usize) -> Option<&SharedBuf> {
        self.sources.get(index)
    }

    fn destination_length(&self, index: usize) -> Option<usize> {
        self.destinations
            .get(index)
            .map(|buf| buf.length() as usize)
    }

    fn permit_push(&self, bytes: usize) -> Soon<'_, Result<PushPermit, Status>> {
        let (connections, share) = (&self.connections, &self.peer.replies);
        let reserved = match connections.replies.try_reserve(share, bytes as u64) {
            Some(reserved) => Soon::now(Some(reserved)),
            None => {
                let end = |id| connections.end(id, &CloseReason::HeldUp);
                let replies = &connections.replies;
                Soon::later(replies.reserve(share, bytes as u64, self.deadline, end))
            }
        };
        reserved.then_map(|reserved| {
            let Some(reserved) = reserved else {
                let message = format!("{} reads its replies too slowly", self.peer.link.peer);
                return Err(Status::new(StatusCode::DeadlineExceeded, message));
            };
            if !self.peer.link.is_open() {
                return Err(self.broken(&self.peer.link.closed()));
            }
            Ok(PushPermit::new(reserved.0))
        })
    }

    fn push(
        &self,
        pushes: Vec<Push>,
        push_permit: PushPermit,
        next: Next,
    ) -> Soon<'_, Result<(), Status>> {
        if let Some((destinations, memory)) = self.in_memory.as_ref().zip(self.peer.memory.as_ref())
        {
            return Soon::later(async move {
                for (push, permit) in with_permit(pushes, push_permit) {
                    self.write(destinations, &**memory, push, permit).await?;
                }
                memory.start_writes().map_err(|error| self.failed(error))
            });
        }
        let send = move |pushes, permit, next| match self.frame_of(pushes) {
            Ok(mut frame) => {
                if next == Next::Reply && frame.length() <= SENDER_BYTES_MAX {
                    frame.timing = Timing::WithNext;
                }
                self.send(frame.within(permit))
            }
            Err(status) => Soon::now(Err(status)),
        };
        if pushes.len() == 1 || self.can_join(&pushes) {
            return send(pushes, push_permit, next);
        }
        Soon::later(async move {
            for (push, permit) in with_permit(pushes, push_permit) {
                send(vec![push], permit, Next::Unknown).await?;
            }
            Ok(())
        })
    }

    fn may_lend(&self) -> bool {
        self.in_memory.is_some()
    }

    fn lend(&self, index: usize, offset: usize, length: usize) -> Option<ForeignBuf> {
        // A client whose connection has ended has given this memory back to the system.
        let destinations = self
            .in_memory
            .as_ref()
            .filter(|_| self.peer.link.is_open())?;
        let memory = self.peer.memory.as_ref()?;
        destinations.lend(
            index,
            memory.part(self.destinations[index], offset..offset + length)?,
        )
    }

    async fn send_results(&self, mut body: Vec<u8>, destinations: &[usize]) -> Result<(), Status> {
        if let Some(in_memory) = &self.in_memory {
            let (env, indices) = (&self.peer.link.env, destinations.iter().copied());
            if let Err(error) = in_memory.close(env, indices).await {
                self.peer.link.close(&error.into());
                return Err(self.broken(&self.peer.link.closed()));
            }
        }
        let mut header = Header::new(Kind::Results);
        header.request_id = self.request_id;
        header.body_length = u32::try_from(body.len()).unwrap_or(u32::MAX);
        header.destination_count = u16::try_from(destinations.len()).unwrap_or(u16::MAX);
        header.check(&self.connections.config).map_err(|error| {
            let message = format!("results for {}: {error}", self.peer.link.peer);
            Status::new(StatusCode::Internal, message)
        })?;
        for &destination in destinations {
            body.extend(RemoteBuf::new(destination as u64, 0).encode());
        }
        header.body_checksum = frame::body_checksum(&body);
        self.send(OutFrame::new(&header, body, Vec::new())).await
    }
}

/// Pushes are sent in order, so the permit goes with the last one.
fn with_permit(
    mut pushes: Vec<Push>,
    permit: PushPermit,
) -> impl Iterator<Item = (Push, PushPermit)> {
    let last = pushes.pop().map(|push| (push, permit));
    let others = pushes.into_iter().map(|push| (push, PushPermit::default()));
    others.chain(last)
}

impl FramedBulk {
    /// One frame for all pushes. Needs `can_join`, unless there is only one.
    fn frame_of(&self, pushes: Vec<Push>) -> Result<OutFrame, Status> {
        let (mut header, mut table) = (Header::new(Kind::Push), Vec::new());
        header.request_id = self.request_id;
        header.payload_length = pushes.iter().map(|push| push.data.len() as u64).sum();
        let refused = |error| {
            let message = format!("push to {}: {error}", self.peer.link.peer);
            Status::new(StatusCode::InvalidArgument, message)
        };
        if let [only] = &pushes[..] {
            // The key of a destination is its position.
            header.bulk_index = only.destination.0;
            // No destination is longer than that.
            header.bulk_offset = u32::try_from(only.offset).unwrap_or(u32::MAX);
        } else {
            let entry = |push: &Push| {
                let key = push.destination.0.into();
                (Position { key, access_key: 0 }, push.data.len())
            };
            table.reserve(pushes.len() * RemoteBuf::ENCODED_LENGTH);
            frame::append_table(&mut table, pushes.iter().map(entry)).map_err(refused)?;
            header.source_count = u16::try_from(pushes.len()).unwrap_or(u16::MAX);
            header.body_checksum = frame::body_checksum(&table);
        }
        header.check(&self.connections.config).map_err(refused)?;
        // `collect` would reuse the memory of the pushes, and make it smaller, which costs more.
        let mut payload = Vec::with_capacity(pushes.len());
        payload.extend(pushes.into_iter().map(|push| push.data));
        Ok(OutFrame::new(&header, table, payload))
    }

    fn can_join(&self, pushes: &[Push]) -> bool {
        self.joins_pushes
            && pushes.len() <= self.destinations.len()
            && pushes.iter().all(|push| push.offset == 0)
    }

    /// Writes to a destination in the memory of the client.
    async fn write(
        &self,
        destinations: &Destinations,
        memory: &dyn ClientMemory,
        push: Push,
        push_permit: PushPermit,
    ) -> Result<(), Status> {
        if !self.peer.link.is_open() {
            return Err(self.broken(&self.peer.link.closed()));
        }
        let index = usize::from(push.destination.0);
        let Some(_write) = destinations.begin_write(index) else {
            let message = "the destination belongs to the caller again";
            return Err(Status::new(StatusCode::Cancelled, message));
        };
        let written = memory.write(
            self.destinations[index],
            push.offset,
            push.data,
            push_permit,
        );
        written.await.map_err(|error| self.failed(error))
    }

    /// Ends the connection, because the memory of its client cannot be written.
    fn failed(&self, error: MemoryError) -> Status {
        self.connections.end(self.peer.id, &error.into());
        self.broken(&self.peer.link.closed())
    }

    fn send(&self, frame: OutFrame) -> Soon<'_, Result<(), Status>> {
        let sent = self.peer.link.send(frame);
        sent.then_map(|sent| sent.map_err(|closed| self.broken(&closed)))
    }

    fn broken(&self, link::Closed(reason): &link::Closed) -> Status {
        unreachable(format!("{}: {reason}", self.peer.link.peer))
    }
}

pub(super) struct FramedReply {
    pub(super) peer: Arc<Peer>,
    pub(super) config: Arc<NetConfig>,
    pub(super) request_id: u64,
    /// The destinations that this server writes to directly. They belong to the client again with
    /// the reply.
    pub(super) in_memory: Option<Arc<Destinations>>,
    /// The memory of a small request (`Peer::small`).
    pub(super) small: Option<Permit>,
    /// Given back when the reply is queued. A server that stops waits for all permits, and so loses
    /// no reply.
    pub(super) _outstanding: Permit,
}

impl FramedReply {
    fn send(&self, result: Result<Vec<u8>, Status>) -> Soon<'_, ()> {
        let mut header = Header::new(Kind::Reply);
        header.request_id = self.request_id;
        let body = check_reply(&self.config, result).unwrap_or_else(|status| {
            header.flags = FLAG_FAILED;
            encode_reply(&status, None)
        });
        header.body_length = u32::try_from(body.len()).unwrap_or(u32::MAX);
        header.body_checksum = frame::body_checksum(&body);
        // The request of this reply is one of those under way.
        let under_way = self.peer.requests_under_way();
        let frame = OutFrame::new(&header, body, Vec::new()).at_once(under_way <= FEW_REQUESTS);
        self.peer.link.send(frame).then_map(|sent| {
            if let Err(link::Closed(reason)) = sent {
                tracing::debug!(peer = %self.peer.link.peer, %reason, "a reply was lost");
            }
        })
    }
}

impl ReplyTo for FramedReply {
    fn reply(&mut self, result: Result<Vec<u8>, Status>) -> Soon<'_, ()> {
        let Some(destinations) = &self.in_memory else {
            return self.send(result);
        };
        Soon::later(async {
            let link = &self.peer.link;
            match destinations.close(&link.env, destinations.all()).await {
                Ok(()) => self.send(result).await,
                Err(error) => drop(link.close(&error.into())),
            }
        })
    }

    fn end(&mut self) -> Soon<'_, ()> {
        // A client whose memory this server accesses holds the buffers of the request until it gets
        // a reply.
        if self.peer.memory.is_none() {
            self.peer.link.flush();
            return Soon::now(());
        }
        let late = Status::new(StatusCode::DeadlineExceeded, "the reply is late");
        self.reply(Err(late))
    }
}
