//! The requests of a queue pair, and the memory that they use.
//!
//! Invariant: everything that the device may access is in `Accessed`. Memory leaves it when its
//! request has completed, or when the queue pair was destroyed. So a task that stops waiting for a
//! request does not release its memory.
//!
//! Frames travel in messages of at most `MESSAGE_BYTES`. A side may send a message only if the
//! other one has posted a RECV for it. Each message tells how many RECVs its sender has posted
//! again. If there is nothing to send, an empty message does this. There are RECVs for empty
//! messages as well: a side sends the next one only after the other has sent `RETURNED_AT_ONCE`
//! more messages, and so has received the one before.
//!
//! With a `Seal`, each message that is not empty ends with a hash. None of its bytes is used before
//! that was checked.

use std::{collections::VecDeque, io::IoSlice, mem, sync::Arc};

use common::{
    buf::{RegisteredBuf, SharedBuf},
    sync::Mutex,
};
use rdma::{
    Completion, Data, MemoryRegion, Operation, QueuePair, ReceiveRequest, RemoteMemory, Segment,
    SendRequest,
};
use smallvec::SmallVec;
use tokio::sync::{OwnedSemaphorePermit, oneshot};

use super::{
    RdmaError,
    seal::{HASH_BYTES, Seal},
};
use crate::transport::PushPermit;

/// The longest message. Most requests and replies are much shorter.
pub(super) const MESSAGE_BYTES: usize = 4096;
/// The messages on their way to the peer. This many bytes per round trip are enough for lists of
/// directories.
pub(super) const SENDS: usize = 32;
/// How many messages the peer may send before this side has read some.
pub(super) const MESSAGES: u32 = 28;
/// RECVs for empty messages.
const EMPTY_MESSAGES: usize = 4;
pub(super) const RECEIVES: usize = MESSAGES as usize + EMPTY_MESSAGES;
/// An empty message is sent when the peer does not know of this many RECVs.
const RETURNED_AT_ONCE: u32 = MESSAGES / 2;
/// The READs and WRITEs in the queue. More would gain nothing, because the device works on them in
/// order.
pub(super) const TRANSFERS: usize = 64;
/// The length of the send queue, with one entry for `flush`.
pub(super) const SEND_REQUESTS: usize = SENDS + TRANSFERS + EMPTY_MESSAGES + 1;

/// Small WRITEs wait for each other up to this number. So they never hold all `TRANSFERS`.
const UNPOSTED_MAX: usize = TRANSFERS / 2;
/// At least one of this many requests reports its completion, and with it that of the others.
const UNREPORTED_MAX: u32 = 8;
/// The memory of a longer WRITE is given back as soon as possible, and not with the reply that
/// follows.
const SMALL_WRITE: usize = 64 << 10;

/// The id of all RECVs. They complete in order.
const RECEIVED: u64 = u64::MAX;

/// Everything that the device may access. Fields are dropped in this order: the queue pair is
/// destroyed first, and then the memory may be used for something else.
pub(super) struct Accessed {
    pub(super) queue_pair: QueuePair,
    /// The registration of the memory of all messages.
    pub(super) messages: Arc<MemoryRegion>,
    /// The requests in the send queue, in order.
    sent: VecDeque<Sent>,
    /// The buffers of the RECVs, in order.
    posted: VecDeque<RegisteredBuf>,
    _kept: RetainedUntilDrop,
}

/// A request in the send queue with its memory.
pub(super) enum Sent {
    Message(RegisteredBuf),
    EmptyMessage,
    Write {
        data: SharedBuf,
        _push_permit: Option<PushPermit>,
        _held: TransferResources,
    },
    Read {
        into: RegisteredBuf,
        done: oneshot::Sender<RegisteredBuf>,
        _held: TransferResources,
    },
}

/// What a READ or WRITE uses besides its buffer.
pub(super) struct TransferResources {
    pub(super) region: Arc<MemoryRegion>,
    pub(super) _permit: OwnedSemaphorePermit,
}

/// Buffers of a client that its server may access although the connection has ended. They are
/// released when the queue pair was destroyed.
pub(super) struct RetainedBuffers(Mutex<Option<Vec<SharedBuf>>>);

impl RetainedBuffers {
    pub(super) fn keep(&self, buffers: Vec<SharedBuf>) {
        if let Some(kept) = self.0.lock().as_mut() {
            kept.extend(buffers);
        }
    }
}

struct RetainedUntilDrop(Arc<RetainedBuffers>);

impl Drop for RetainedUntilDrop {
    fn drop(&mut self) {
        let kept = self.0.0.lock().take();
        drop(kept);
    }
}

impl Accessed {
    /// A queue pair whose messages lie in `messages`. Also returns what keeps buffers until it is
    /// destroyed.
    pub(super) fn new(
        queue_pair: QueuePair,
        messages: Arc<MemoryRegion>,
    ) -> (Self, Arc<RetainedBuffers>) {
        let kept = Arc::new(RetainedBuffers(Mutex::new(Some(Vec::new()))));
        let accessed = Self {
            queue_pair,
            messages,
            sent: VecDeque::with_capacity(SEND_REQUESTS),
            posted: VecDeque::with_capacity(RECEIVES),
            _kept: RetainedUntilDrop(kept.clone()),
        };
        (accessed, kept)
    }

    /// Posts a RECV for one message.
    pub(super) fn receive(&mut self, into: RegisteredBuf) -> Result<(), RdmaError> {
        let segments = [segment(&self.messages, into.region_offset(), into.len())?];
        self.posted.push_back(into);
        let request = ReceiveRequest {
            id: RECEIVED,
            segments: &segments,
        };
        // SAFETY: `posted` owns the buffer until the request has completed, or until the queue pair
        // was destroyed.
        Ok(unsafe { self.queue_pair.post_receive(&[request]) }?)
    }
}

fn segment(
    region: &MemoryRegion,
    offset: usize,
    length: usize,
) -> Result<Segment, rdma::RequestError> {
    // Never happens, because buffers are inside of their regions.
    region
        .segment(offset, length)
        .ok_or(rdma::RequestError::LocalAccess)
}

/// A message that was received.
struct Arrived {
    buf: RegisteredBuf,
    read: usize,
    length: usize,
}

/// A request that the device does not know yet. Its memory is in `Accessed` already.
struct Unposted {
    operation: Operation<'static>,
    segment: Option<Segment>,
    signaled: bool,
}

/// The state of a connection.
pub(super) struct Queues {
    /// `None` when the connection has ended.
    accessed: Option<Accessed>,
    /// The id of the next request in the send queue.
    next_id: u64,
    /// The last requests of the send queue.
    unposted: Vec<Unposted>,
    /// How many lists of requests the device has got.
    pub(super) posts: u64,
    /// Requests since the last one that reports its completion.
    unreported: u32,
    /// Whether one of them is a WRITE, whose memory should be given back soon.
    is_write_unreported: bool,
    /// Buffers for messages to send.
    free: Vec<RegisteredBuf>,
    /// How many messages the peer can receive.
    credits: u32,
    credits_max: u32,
    /// RECVs that were posted again and that the peer does not know of.
    returned: u32,
    empty_messages: usize,
    arrived: VecDeque<Arrived>,
    seal: Option<Seal>,
    /// Why the connection has ended.
    pub(super) end: Option<RdmaError>,
}

impl Queues {
    /// `credits` is how many messages the peer can receive.
    pub(super) fn new(
        accessed: Accessed,
        free: Vec<RegisteredBuf>,
        credits: u32,
        seal: Option<Seal>,
    ) -> Self {
        Self {
            accessed: Some(accessed),
            next_id: 0,
            unposted: Vec::new(),
            posts: 0,
            unreported: 0,
            is_write_unreported: false,
            free,
            credits,
            credits_max: credits,
            returned: 0,
            empty_messages: 0,
            arrived: VecDeque::with_capacity(RECEIVES),
            seal,
            end: None,
        }
    }

    /// Adds a request to the send queue. `sent` owns its memory. A small WRITE waits for `post`.
    fn add(
        &mut self,
        operation: Operation<'static>,
        segment: Option<Segment>,
        sent: Sent,
    ) -> Result<(), RdmaError> {
        let accessed = self.accessed.as_mut().ok_or(RdmaError::Closed)?;
        let signaled = match &sent {
            Sent::Read { .. } | Sent::EmptyMessage => true,
            Sent::Write { data, .. } => data.len() > SMALL_WRITE,
            Sent::Message(_) => self.is_write_unreported,
        } || self.unreported + 1 >= UNREPORTED_MAX;
        if signaled {
            (self.unreported, self.is_write_unreported) = (0, false);
        } else {
            self.unreported += 1;
            self.is_write_unreported |= matches!(sent, Sent::Write { .. });
        }
        let may_wait = matches!(&sent, Sent::Write { data, .. } if data.len() <= SMALL_WRITE);
        self.next_id += 1;
        accessed.sent.push_back(sent);
        self.unposted.push(Unposted {
            operation,
            segment,
            signaled,
        });
        if may_wait && self.unposted.len() < UNPOSTED_MAX {
            return Ok(());
        }
        self.post()
    }

    /// Gives the device all requests that wait, as one list.
    pub(super) fn post(&mut self) -> Result<(), RdmaError> {
        let accessed = self.accessed.as_mut().ok_or(RdmaError::Closed)?;
        let ids = self.next_id - self.unposted.len() as u64..;
        let requests = self.unposted.iter().zip(ids).map(|(it, id)| SendRequest {
            id,
            operation: it.operation,
            data: Data::Segments(it.segment.as_slice()),
            signaled: it.signaled,
            fenced: false,
        });
        let requests: SmallVec<_, 1> = requests.collect();
        self.posts += u64::from(!requests.is_empty());
        // SAFETY: `accessed.sent` owns the memory and its registration until the request has
        // completed, or until the queue pair was destroyed. Nothing refers to the bytes meanwhile:
        // a `RegisteredBuf` is their only view, and those of a `SharedBuf` never change.
        let posted = unsafe { accessed.queue_pair.post_send(&requests) };
        drop(requests);
        self.unposted.clear();
        Ok(posted?)
    }

    fn message(&mut self) -> Operation<'static> {
        Operation::SendWithImmediate(mem::take(&mut self.returned))
    }

    pub(super) fn can_send(&self) -> bool {
        self.credits > 0 && !self.free.is_empty()
    }

    /// Sends as many bytes as possible, and returns their number.
    pub(super) fn send(&mut self, mut slices: &[IoSlice<'_>]) -> Result<usize, RdmaError> {
        let (mut offset, mut sent) = (0, 0);
        let space = MESSAGE_BYTES - self.seal.as_ref().map_or(0, |_| HASH_BYTES);
        while self.can_send() {
            let Some(mut buf) = self.free.pop() else {
                break;
            };
            let length = gather(&mut slices, &mut offset, &mut buf[..space]);
            if length == 0 {
                self.free.push(buf);
                break;
            }
            let Some(accessed) = &self.accessed else {
                return Err(RdmaError::Closed);
            };
            let seal = self.seal.as_mut();
            let whole = seal.map_or(length, |seal| seal.append(&mut buf, length));
            let segment = segment(&accessed.messages, buf.region_offset(), whole)?;
            let operation = self.message();
            self.credits -= 1;
            self.add(operation, Some(segment), Sent::Message(buf))?;
            sent += length;
        }
        Ok(sent)
    }

    /// Copies received bytes, and returns their number.
    pub(super) fn receive(&mut self, into: &mut [u8]) -> Result<usize, RdmaError> {
        let mut received = 0;
        while received < into.len()
            && let Some(first) = self.arrived.front_mut()
        {
            let count = (first.length - first.read).min(into.len() - received);
            let from = &first.buf[first.read..first.read + count];
            into[received..received + count].copy_from_slice(from);
            first.read += count;
            received += count;
            if first.read == first.length
                && let Some(Arrived { buf, .. }) = self.arrived.pop_front()
                && let Some(accessed) = &mut self.accessed
            {
                accessed.receive(buf)?;
                self.returned += 1;
            }
        }
        self.return_credits()?;
        Ok(received)
    }

    /// Tells the peer with an empty message that it can send more, unless other messages do that.
    fn return_credits(&mut self) -> Result<(), RdmaError> {
        if self.returned < RETURNED_AT_ONCE
            || self.empty_messages >= EMPTY_MESSAGES
            || self.accessed.is_none()
        {
            return Ok(());
        }
        self.send_empty()
    }

    /// Sends an empty message. When it has completed, the peer has received everything before it.
    pub(super) fn send_empty(&mut self) -> Result<(), RdmaError> {
        let operation = self.message();
        self.empty_messages += 1;
        self.add(operation, None, Sent::EmptyMessage)
    }

    /// Queues a write to memory of the peer. What is sent afterwards arrives after the data.
    pub(super) fn write(
        &mut self,
        to: RemoteMemory,
        data: SharedBuf,
        push_permit: Option<PushPermit>,
        held: TransferResources,
    ) -> Result<(), RdmaError> {
        let segment = segment(&held.region, data.region_offset(), data.len())?;
        let sent = Sent::Write {
            data,
            _push_permit: push_permit,
            _held: held,
        };
        self.add(Operation::Write(to), Some(segment), sent)
    }

    /// Starts to read memory of the peer. The receiver gets the buffer when it is filled.
    pub(super) fn read(
        &mut self,
        from: RemoteMemory,
        into: RegisteredBuf,
        held: TransferResources,
    ) -> Result<oneshot::Receiver<RegisteredBuf>, RdmaError> {
        let segment = segment(&held.region, into.region_offset(), into.len())?;
        let (done, receiver) = oneshot::channel();
        let sent = Sent::Read {
            into,
            done,
            _held: held,
        };
        self.add(Operation::Read(from), Some(segment), sent)?;
        Ok(receiver)
    }

    /// Takes the memory of completed requests back. Adds READs and WRITEs to `done`, for the caller
    /// to drop when it has released its locks.
    pub(super) fn complete(
        &mut self,
        completion: &Completion,
        done: &mut Vec<Sent>,
    ) -> Result<(), RdmaError> {
        let result = completion.result()?;
        let Some(accessed) = &mut self.accessed else {
            return Ok(());
        };
        if completion.id() == RECEIVED {
            let Some(buf) = accessed.posted.pop_front() else {
                return Ok(());
            };
            let returned = result.immediate.unwrap_or(0);
            self.credits = self.credits.saturating_add(returned).min(self.credits_max);
            let length = buf.len().min(result.length as usize);
            if length == 0 {
                return accessed.receive(buf);
            }
            let seal = self.seal.as_mut();
            let length = seal.map_or(Ok(length), |seal| seal.check(&buf[..length]))?;
            self.arrived.push_back(Arrived {
                buf,
                read: 0,
                length,
            });
            return Ok(());
        }
        let later = self.next_id.saturating_sub(completion.id() + 1);
        let later = usize::try_from(later).unwrap_or(usize::MAX);
        let count = accessed.sent.len().saturating_sub(later);
        for sent in accessed.sent.drain(..count) {
            match sent {
                Sent::Message(buf) => self.free.push(buf),
                Sent::EmptyMessage => self.empty_messages -= 1,
                Sent::Read { .. } | Sent::Write { .. } => done.push(sent),
            }
        }
        self.return_credits()
    }

    pub(super) fn has_arrived(&self) -> bool {
        !self.arrived.is_empty()
    }

    /// Whether all requests of the send queue have completed.
    pub(super) fn is_flushed(&self) -> bool {
        let accessed = self.accessed.as_ref();
        accessed.is_none_or(|accessed| accessed.sent.is_empty())
    }

    /// Ends the connection. The caller drops the result, which can take a while. What has arrived
    /// can still be received.
    pub(super) fn end(&mut self, reason: RdmaError) -> Option<Accessed> {
        self.end.get_or_insert(reason);
        self.accessed.take()
    }
}

/// Copies bytes from `offset` of the first slice on. Advances both, and returns the number of
/// bytes.
fn gather(slices: &mut &[IoSlice<'_>], offset: &mut usize, into: &mut [u8]) -> usize {
    let mut filled = 0;
    while filled < into.len()
        && let Some((first, others)) = slices.split_first()
    {
        let rest = &first[*offset..];
        let count = rest.len().min(into.len() - filled);
        into[filled..filled + count].copy_from_slice(&rest[..count]);
        filled += count;
        *offset += count;
        if *offset == first.len() {
            (*slices, *offset) = (others, 0);
        }
    }
    filled
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slices_are_divided_into_messages() {
        let bytes: Vec<u8> = (0..100).collect();
        let parts = [0..0, 0..7, 7..7, 7..30, 30..100, 100..100];
        let slices = parts.map(|part| IoSlice::new(&bytes[part]));
        for length in [1, 7, 16, 99, 100, 101] {
            let (mut rest, mut offset, mut found) = (&slices[..], 0, Vec::<u8>::new());
            loop {
                let mut message = vec![0; length];
                let count = gather(&mut rest, &mut offset, &mut message);
                if count == 0 {
                    break;
                }
                assert!(count == length || found.len() + count == bytes.len());
                found.extend(&message[..count]);
            }
            assert_eq!(found, bytes);
        }
    }
}
