//! The server side of a request: its payload, the buffers of its caller, and its reply.

use std::sync::Arc;

use async_trait::async_trait;
use common::{
    buf::{BufPool, ForeignBuf, SharedBuf},
    env::Instant,
};
use tokio::sync::OwnedSemaphorePermit;
use types::{
    envelope::encode_reply,
    status::{Status, StatusCode},
};

use super::{
    CloseReason,
    connections::{Connections, Peer},
    destinations::Destinations,
    link::{self, FEW_REQUESTS},
    writer::OutFrame,
};
use crate::{
    buf::{Push, RemoteBuf},
    config::NetConfig,
    connection::{BulkAccess, ReplyTo, check_reply, unreachable},
    frame::{self, FLAG_FAILED, HEADER_LENGTH, Header, Kind},
    transport::{ClientMemory, PushPermit},
};

pub(super) struct FramedBulk {
    pub(super) connections: Arc<Connections>,
    pub(super) buffers: BufPool,
    pub(super) peer: Arc<Peer>,
    pub(super) request_id: u64,
    pub(super) deadline: Instant,
    pub(super) sources: Vec<SharedBuf>,
    pub(super) destinations: Vec<RemoteBuf>,
    /// The destinations, if this server writes to them directly.
    pub(super) in_memory: Option<Arc<Destinations>>,
}

#[async_trait]
impl BulkAccess for FramedBulk {
    fn source_length(&self, index: usize) -> Option<usize> {
        self.sources.get(index).map(|source| source.len())
    }

    fn destination_length(&self, index: usize) -> Option<usize> {
        self.destinations
            .get(index)
            .map(|buf| buf.length() as usize)
    }

    async fn pull(&self, index: usize) -> Result<SharedBuf, Status> {
        Ok(self.sources[index].clone())
    }

    async fn permit_push(&self, bytes: usize) -> Result<PushPermit, Status> {
        let (connections, share) = (&self.connections, &self.peer.replies);
        let end = |id| connections.end(id, &CloseReason::HeldUp);
        let reserved = connections
            .replies
            .reserve(share, bytes as u64, self.deadline, end);
        let Some(reserved) = reserved.await else {
            let message = format!("{} reads its replies too slowly", self.peer.link.peer);
            return Err(Status::new(StatusCode::DeadlineExceeded, message));
        };
        if !self.peer.link.is_open() {
            return Err(self.broken(&self.peer.link.closed()));
        }
        Ok(PushPermit::new(reserved))
    }

    async fn push(&self, mut pushes: Vec<Push>, push_permit: PushPermit) -> Result<(), Status> {
        if let Some((destinations, memory)) = self.in_memory.as_ref().zip(self.peer.memory.as_ref())
        {
            // A device sends them in order, so the permit goes with the last one.
            let last = pushes.pop().map(|push| (push, push_permit));
            let others = pushes.into_iter().map(|push| (push, PushPermit::new(())));
            for (push, permit) in others.chain(last) {
                self.write(destinations, &**memory, push, permit).await?;
            }
            return Ok(());
        }
        // Each push is a frame. They are queued as one, so that they cost one system call.
        let (mut pushes, mut headers) = (pushes.into_iter(), None);
        let Some(first) = pushes.next() else {
            return Ok(());
        };
        let header = self.header_of(&first)?;
        let mut payload = Vec::with_capacity(1 + 2 * pushes.len());
        payload.push(first.data);
        let bytes = pushes.len() * HEADER_LENGTH;
        for push in pushes {
            let headers = headers.get_or_insert_with(|| self.buffers.allocate(bytes));
            let mut header = headers.split_to(HEADER_LENGTH);
            header.copy_from_slice(&self.header_of(&push)?.encode());
            payload.extend([header.freeze(), push.data]);
        }
        self.send(OutFrame::new(&header, Vec::new(), payload).within(push_permit))
            .await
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

impl FramedBulk {
    fn header_of(&self, push: &Push) -> Result<Header, Status> {
        let mut header = Header::new(Kind::Push);
        header.request_id = self.request_id;
        // The key of a destination is its position.
        header.bulk_index = push.destination.0;
        // No destination is longer than that.
        header.bulk_offset = u32::try_from(push.offset).unwrap_or(u32::MAX);
        header.payload_length = push.data.len() as u64;
        header.check(&self.connections.config).map_err(|error| {
            let message = format!("push to {}: {error}", self.peer.link.peer);
            Status::new(StatusCode::InvalidArgument, message)
        })?;
        Ok(header)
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
        written.await.map_err(|error| {
            self.connections.end(self.peer.id, &error.into());
            self.broken(&self.peer.link.closed())
        })
    }

    async fn send(&self, frame: OutFrame) -> Result<(), Status> {
        let sent = self.peer.link.send(frame).await;
        sent.map_err(|closed| self.broken(&closed))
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
    pub(super) small: Option<OwnedSemaphorePermit>,
    /// Given back when the reply is queued. A server that stops waits for all permits, and so loses
    /// no reply.
    pub(super) _outstanding: OwnedSemaphorePermit,
}

impl FramedReply {
    pub(super) async fn send(&self, result: Result<Vec<u8>, Status>) {
        if let Some(destinations) = &self.in_memory
            && let Err(error) = destinations
                .close(&self.peer.link.env, destinations.all())
                .await
        {
            self.peer.link.close(&error.into());
            return;
        }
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
        if let Err(link::Closed(reason)) = self.peer.link.send(frame).await {
            tracing::debug!(peer = %self.peer.link.peer, %reason, "a reply was lost");
        }
    }
}

#[async_trait]
impl ReplyTo for FramedReply {
    async fn reply(self: Box<Self>, result: Result<Vec<u8>, Status>) {
        self.send(result).await;
    }

    async fn end(self: Box<Self>) {
        // A client whose memory this server accesses holds the buffers of the request until it gets
        // a reply.
        if self.peer.memory.is_some() {
            let late = Status::new(StatusCode::DeadlineExceeded, "the reply is late");
            self.send(Err(late)).await;
        }
    }
}
