//! A connection with RDMA: a stream of bytes for frames, like a socket, and transfers between the
//! buffers of both sides.
//!
//! A task for each connection waits for completions (`run`). It ends when the sending half of the
//! stream is dropped, when the peer closes the TCP connection that belongs to this one, or when a
//! request fails. It then destroys the queue pair.

use std::{
    io::{self, IoSlice},
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use async_trait::async_trait;
use common::{
    buf::{BufPool, ProgramBuf, RegionHandle, RegisteredBuf, SharedBuf, ShutOut},
    env::Env,
    sync::Mutex,
};
use futures::{
    future::{BoxFuture, try_join_all},
    task::AtomicWaker,
};
use rdma::{Completion, CompletionQueue, MemoryRegion, RemoteMemory};
use tokio::{
    io::{Interest, unix::AsyncFd},
    sync::{Notify, Semaphore},
};

use super::{
    RdmaError,
    card::{Card, Side},
    queues::{Queues, RetainedBuffers, Sent, TRANSFERS, TransferResources},
};
use crate::{
    buf::RemoteBuf,
    frame::Position,
    transport::{ClientMemory, MemoryError, OwnMemory, PushPermit, ReadHalf, Sources, WriteHalf},
};

/// How long a connection that is being closed waits until the peer has received the last messages.
const LAST_MESSAGES: Duration = Duration::from_secs(1);

/// The completions that are taken at once.
const COMPLETION_BATCH: usize = 32;

/// One connection over RDMA, which carries a stream of frames and transfers between buffers.
pub(crate) struct RdmaSocket {
    card: Arc<Card>,
    side: Side,
    completions: Arc<CompletionQueue>,
    queues: Mutex<Queues>,
    /// Locked while the queue pair is destroyed.
    destroying: Mutex<()>,
    kept: Arc<RetainedBuffers>,
    /// A permit for each READ or WRITE that may be in the send queue.
    transfers: Arc<Semaphore>,
    /// The longest READ or WRITE.
    transfer_bytes_max: usize,
    readable: AtomicWaker,
    writable: Notify,
    closing: Notify,
    flushed: Notify,
}

impl RdmaSocket {
    pub(super) fn new(
        card: Arc<Card>,
        side: Side,
        completions: Arc<CompletionQueue>,
        queues: Queues,
        kept: Arc<RetainedBuffers>,
        transfer_bytes_max: usize,
    ) -> Arc<Self> {
        Arc::new(Self {
            card,
            side,
            completions,
            queues: Mutex::new(queues),
            destroying: Mutex::default(),
            kept,
            transfers: Arc::new(Semaphore::new(TRANSFERS)),
            transfer_bytes_max,
            readable: AtomicWaker::new(),
            writable: Notify::new(),
            closing: Notify::new(),
            flushed: Notify::new(),
        })
    }

    /// The two halves of the stream.
    pub(crate) fn split(self: &Arc<Self>) -> (Box<dyn ReadHalf>, Box<dyn WriteHalf>) {
        (
            Box::new(Receiver(self.clone())),
            Box::new(Sender(self.clone())),
        )
    }

    /// Does the work of the connection until it ends. `peer_gone` ends when the peer has closed its
    /// side. It is dropped after the queue pair was destroyed.
    pub(crate) async fn run(self: Arc<Self>, env: Env, peer_gone: BoxFuture<'static, ()>) {
        let mut peer_gone = peer_gone;
        let notifications = self.completions.clone();
        // SAFETY: the queue never changes its descriptor, and keeps it open until the `AsyncFd` has
        // dropped it.
        let notifications =
            unsafe { AsyncFd::register_with_interest(notifications, Interest::READABLE) };
        let reason = match notifications {
            Err(error) => RdmaError::Card(error.to_string().into()),
            Ok(notifications) => tokio::select! {
                biased;
                reason = self.work(&notifications) => reason,
                () = &mut peer_gone => self.take_last(),
                () = self.closing.notified() => {
                    let last = async {
                        tokio::select! {
                            reason = self.work(&notifications) => reason,
                            () = &mut peer_gone => RdmaError::PeerClosed,
                            reason = self.flush() => reason,
                        }
                    };
                    let closed = env.timeout(LAST_MESSAGES, last).await;
                    closed.unwrap_or(RdmaError::Closed)
                }
            },
        };
        tracing::trace!(%reason, posts = self.posts(), "an RDMA connection ends");
        self.queues.lock().end.get_or_insert(reason);
        self.wake_all();
        env.blocking(move || self.destroy()).await;
    }

    /// How many lists of requests the card has got.
    pub(super) fn posts(&self) -> u64 {
        self.queues.lock().posts
    }

    /// Lets all that wait for the connection see its end.
    fn wake_all(&self) {
        self.transfers.close();
        self.readable.wake();
        for waiting in [&self.writable, &self.closing] {
            waiting.notify_one();
        }
    }

    /// Returns when the queue pair was destroyed, also if another thread does that. The peer cannot
    /// access any memory through it then.
    fn destroy(&self) {
        let _alone = self.destroying.lock();
        let accessed = self.queues.lock().end(RdmaError::Closed);
        drop(accessed);
    }

    /// Handles completions until the connection fails.
    async fn work(&self, notifications: &AsyncFd<Arc<CompletionQueue>>) -> RdmaError {
        let step = async || -> Result<(), RdmaError> {
            self.take_completions()?;
            let ready = notifications.readable().await;
            let mut ready = ready.map_err(|error| RdmaError::Card(error.to_string().into()))?;
            self.completions.take_notifications()?;
            ready.clear_ready();
            Ok(())
        };
        loop {
            if let Err(reason) = step().await {
                return reason;
            }
        }
    }

    /// Handles all completions, and requests a notification for the next one.
    fn take_completions(&self) -> Result<(), RdmaError> {
        loop {
            while self.take_some()? {}
            self.completions.request_notification()?;
            // A request may have completed before the notification was requested.
            if !self.take_some()? {
                return Ok(());
            }
        }
    }

    /// Handles some completions. Returns false if there are none.
    fn take_some(&self) -> Result<bool, RdmaError> {
        let mut space = [Completion::default(); COMPLETION_BATCH];
        let completions = self.completions.poll(&mut space)?;
        if completions.is_empty() {
            return Ok(false);
        }
        let mut done = Vec::new();
        let (result, is_readable, is_writable, is_flushed) = {
            let mut queues = self.queues.lock();
            let complete = |completion| queues.complete(completion, &mut done);
            let result = completions.iter().try_for_each(complete);
            let state = (queues.has_arrived(), queues.can_send(), queues.is_flushed());
            (result, state.0, state.1, state.2)
        };
        for sent in done {
            if let Sent::Read { into, done, .. } = sent {
                // The receiver is gone when nothing waits for the data any more.
                let _gone = done.send(into).is_err();
            }
        }
        if is_readable {
            self.readable.wake();
        }
        let wake = [(is_writable, &self.writable), (is_flushed, &self.flushed)];
        for (_, waiting) in wake.into_iter().filter(|(is_ready, _)| *is_ready) {
            waiting.notify_one();
        }
        result.map(|()| true)
    }

    /// What the peer has sent before it closed the connection.
    fn take_last(&self) -> RdmaError {
        self.take_completions()
            .err()
            .unwrap_or(RdmaError::PeerClosed)
    }

    /// Waits until the peer has received everything.
    async fn flush(&self) -> RdmaError {
        let sent = self.queues.lock().send_empty();
        if let Err(error) = sent {
            return error;
        }
        while !self.queues.lock().is_flushed() {
            self.flushed.notified().await;
        }
        RdmaError::Closed
    }

    /// Notes that a request could not be posted.
    fn checked<T>(&self, queues: &mut Queues, result: Result<T, RdmaError>) -> io::Result<T> {
        result.map_err(|error| {
            let end = queues.end.get_or_insert(error).clone();
            self.closing.notify_one();
            io::Error::other(end)
        })
    }

    fn try_read(&self, into: &mut [u8]) -> Option<io::Result<usize>> {
        let mut queues = self.queues.lock();
        let received = queues.receive(into);
        match self.checked(&mut queues, received) {
            Ok(0) => {}
            result => return Some(result),
        }
        match &queues.end {
            None => None,
            Some(RdmaError::PeerClosed) => Some(Ok(0)),
            Some(end) => Some(Err(io::Error::other(end.clone()))),
        }
    }

    /// Reads buffers of the client into memory of `pool`.
    async fn read_all(
        self: Arc<Self>,
        sources: Vec<RemoteBuf>,
        pool: BufPool,
    ) -> Result<Vec<SharedBuf>, RdmaError> {
        let read = async |source: &RemoteBuf| {
            let into = pool.allocate(source.length() as usize);
            self.read_one(memory(*source), into)
                .await
                .map(RegisteredBuf::freeze)
        };
        try_join_all(sources.iter().map(read)).await
    }

    pub(super) async fn read_one(
        &self,
        from: RemoteMemory,
        mut rest: RegisteredBuf,
    ) -> Result<RegisteredBuf, RdmaError> {
        let mut filled = rest.split_to(0);
        let (mut parts, mut offset) = (Vec::with_capacity(1), 0);
        while !rest.is_empty() {
            let part = rest.split_to(rest.len().min(self.transfer_bytes_max));
            let region = self.card.region(self.side, &part.region())?;
            let held = self.held(region).await?;
            let length = part.len();
            let receiver = {
                let mut queues = self.queues.lock();
                let read = queues.read(from.at(offset), part, held);
                self.checked(&mut queues, read).map_err(|_| self.end())
            };
            parts.push(receiver?);
            offset += length as u64;
        }
        for part in parts {
            let part = part.await.map_err(|_| self.end())?;
            let is_next = filled.unsplit(part).is_ok();
            assert!(is_next, "the parts were adjacent");
        }
        Ok(filled)
    }

    /// Writes to a buffer of the client. Returns when the device will do this before it sends later
    /// messages.
    pub(super) async fn write_to(
        &self,
        to: RemoteBuf,
        offset: usize,
        data: SharedBuf,
        push_permit: PushPermit,
    ) -> Result<(), RdmaError> {
        let (to, mut push_permit) = (memory(to).at(offset as u64), Some(push_permit));
        let mut start = 0;
        while start < data.len() {
            let end = data.len().min(start + self.transfer_bytes_max);
            let part = data.slice(start..end);
            let region = self.card.region(self.side, &part.region())?;
            let held = self.held(region).await?;
            let is_last = end == data.len();
            let push_permit = if is_last { push_permit.take() } else { None };
            let mut queues = self.queues.lock();
            let written = queues.write(to.at(start as u64), part, push_permit, held);
            let written = self.checked(&mut queues, written);
            drop(queues);
            written.map_err(|_| self.end())?;
            start = end;
        }
        Ok(())
    }

    /// What a READ or WRITE needs besides its buffer.
    async fn held(&self, region: Arc<MemoryRegion>) -> Result<TransferResources, RdmaError> {
        let permit = self.transfers.clone().acquire_owned().await;
        Ok(TransferResources {
            region,
            _permit: permit.map_err(|_| self.end())?,
        })
    }

    fn end(&self) -> RdmaError {
        self.queues.lock().end.clone().unwrap_or(RdmaError::Closed)
    }
}

#[async_trait]
impl OwnMemory for Arc<RdmaSocket> {
    fn transport(&self) -> &'static str {
        "rdma"
    }

    fn position(&self, region: &RegionHandle<'_>, offset: usize) -> Option<Position> {
        Some(position(
            &*self.card.region(self.side, region).ok()?,
            offset,
        ))
    }

    async fn lend(&self, env: &Env, into: &ProgramBuf) -> Option<(Position, ShutOut)> {
        let registered = self.card.program_region(env, into).await?;
        let socket = self.clone();
        let shut_out = move || {
            socket.destroy();
            socket.wake_all();
        };
        Some((position(&registered, into.region()?.1), Box::new(shut_out)))
    }

    /// The card could not register memory. Payload then travels in frames, for which TCP is faster.
    fn is_full(&self) -> bool {
        self.card.is_full()
    }

    /// Keeps the buffers until the queue pair was destroyed.
    fn give_up(&self, buffers: Vec<SharedBuf>) {
        self.kept.keep(buffers);
    }
}

#[async_trait]
impl ClientMemory for Arc<RdmaSocket> {
    async fn read(
        &self,
        sources: &[RemoteBuf],
        pool: &BufPool,
        _moved: &(dyn Fn(usize) + Send + Sync),
    ) -> Result<Sources, MemoryError> {
        let reading = self.clone().read_all(sources.to_vec(), pool.clone());
        Ok(Sources::Reading(Box::pin(
            async move { Ok(reading.await?) },
        )))
    }

    async fn write(
        &self,
        to: RemoteBuf,
        offset: usize,
        data: SharedBuf,
        push_permit: PushPermit,
    ) -> Result<(), MemoryError> {
        Ok(self.write_to(to, offset, data, push_permit).await?)
    }

    fn start_writes(&self) -> Result<(), MemoryError> {
        let mut queues = self.queues.lock();
        let posted = queues.post();
        let posted = self.checked(&mut queues, posted);
        drop(queues);
        Ok(posted.map_err(|_| self.end())?)
    }
}

fn position(region: &MemoryRegion, offset: usize) -> Position {
    let remote = region.remote().at(offset as u64);
    Position {
        key: remote.address,
        access_key: remote.key,
    }
}

fn memory(buf: RemoteBuf) -> RemoteMemory {
    RemoteMemory {
        address: buf.key(),
        key: buf.access_key(),
    }
}

/// The receiving half of the stream. Messages can still be sent after it was dropped.
struct Receiver(Arc<RdmaSocket>);

impl ReadHalf for Receiver {
    fn poll_read(&mut self, context: &mut Context<'_>, into: &mut [u8]) -> Poll<io::Result<usize>> {
        self.0.readable.register(context.waker());
        self.0.try_read(into).map_or(Poll::Pending, Poll::Ready)
    }
}

/// The sending half of the stream. The connection is closed when it is dropped.
struct Sender(Arc<RdmaSocket>);

impl Drop for Sender {
    fn drop(&mut self) {
        self.0.closing.notify_one();
    }
}

#[async_trait]
impl WriteHalf for Sender {
    fn try_write_vectored(&self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        let mut queues = self.0.queues.lock();
        if let Some(end) = &queues.end {
            return Err(io::Error::other(end.clone()));
        }
        let sent = queues.send(slices);
        match self.0.checked(&mut queues, sent)? {
            0 => Err(io::ErrorKind::WouldBlock.into()),
            sent => Ok(sent),
        }
    }

    async fn writable(&self) -> io::Result<()> {
        let is_ready = || {
            let queues = self.0.queues.lock();
            queues.can_send() || queues.end.is_some()
        };
        while !is_ready() {
            self.0.writable.notified().await;
        }
        Ok(())
    }
}
