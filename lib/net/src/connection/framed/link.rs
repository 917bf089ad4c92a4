//! One connection, the same on both sides: a bounded queue of frames, who writes them, and closing.
//!
//! Invariant: frames are written whole and in the order in which they were queued. So a reply
//! follows the pushes before it. The queue is bounded in frames and in payload bytes. A sender
//! waits while it is full.
//!
//! One task or thread at a time has the `Writer`, and it writes until the queue is empty. It puts
//! all queued frames into one vectored write. So payload goes from its buffer to the socket without
//! a copy, and many small frames cost one system call. Usually the writer task does this. But when
//! few requests are under way, no other frame will follow soon, and the sender writes its frame
//! itself: then no task has to be woken, which can also mean a thread. What the kernel does not
//! take at once is left to the writer task.
//!
//! Closing a link aborts its tasks. The socket closes with them.

use std::{
    collections::VecDeque,
    sync::{Arc, OnceLock},
    time::Duration,
};

use common::{
    env::{Env, Task, yield_to_ready_tasks},
    sync::{Mutex, Permit, Semaphore},
};
use tokio::sync::Notify;

use super::{
    CloseReason, Context,
    budget::Progress,
    record_close,
    writer::{OutFrame, Timing, Writer},
};
use crate::{
    soon::Soon,
    transport::{PushPermit, WriteHalf},
};

/// While more requests than this are under way on a connection, their frames are left to the writer
/// task, which sends several of them in one system call.
pub(super) const FEW_REQUESTS: usize = 4;

/// A longer frame is left to the writer task, because copying it into the socket takes a while.
pub(super) const SENDER_BYTES_MAX: usize = 64 << 10;

/// How many batches a sender writes at most, when others queue frames meanwhile.
const SENDER_BATCHES_MAX: usize = 4;

fn is_for_sender(frame: &OutFrame) -> bool {
    frame.timing == Timing::AtOnce && frame.length() <= SENDER_BYTES_MAX
}

/// The link is closed.
#[derive(Clone, Debug)]
pub(super) struct Closed(pub(super) Arc<str>);

pub(super) struct Link {
    pub(super) env: Env,
    pub(super) peer: Arc<str>,
    /// A permit for each frame that may wait in the queue.
    queue_frames: Semaphore,
    /// A permit for each byte of payload that may wait in the queue.
    queue_bytes: Arc<Semaphore>,
    queue_bytes_max: u32,
    /// The progress of the frame that is being written.
    pub(super) progress: Arc<Progress>,
    /// Wakes the writer task when it gets the writer.
    handed_over: Notify,
    /// Why it is closed. This is set while `state` is locked.
    closed: OnceLock<Arc<str>>,
    state: Mutex<LinkState>,
}

struct LinkState {
    tasks: Vec<Task<()>>,
    queue: VecDeque<OutFrame>,
    /// The writer while no frame has to be written.
    free: Option<Box<Writer>>,
    /// The writer for the writer task. While both are `None`, its owner writes what is queued.
    for_task: Option<Box<Writer>>,
}

impl Link {
    /// A link that writes to `socket`. It needs a task that runs `write_frames`.
    pub(super) fn new(
        context: &Context,
        peer: Arc<str>,
        socket: Box<dyn WriteHalf>,
        progress: Arc<Progress>,
    ) -> Self {
        let config = &context.config;
        Self {
            env: context.env.clone(),
            peer,
            queue_frames: Semaphore::new(config.queue_frames_max.max(1)),
            queue_bytes: Arc::new(Semaphore::new(config.queue_bytes_max)),
            queue_bytes_max: config.queue_bytes_max,
            progress: progress.clone(),
            handed_over: Notify::new(),
            closed: OnceLock::new(),
            state: Mutex::new(LinkState {
                tasks: Vec::new(),
                queue: VecDeque::new(),
                free: Some(Box::new(Writer::new(socket, progress))),
                for_task: None,
            }),
        }
    }

    /// Sends a frame. Waits while the queue is full.
    pub(super) fn send(&self, mut frame: OutFrame) -> Soon<'_, Result<(), Closed>> {
        if is_for_sender(&frame)
            && let Some(mut writer) = self.idle_writer()
        {
            writer.add(frame);
            self.write_here(writer);
            return Soon::now(Ok(()));
        }
        if self.admit(&mut frame).is_none() {
            return Soon::later(self.send_later(frame));
        }
        self.queue(frame);
        Soon::now(Ok(()))
    }

    /// The writer, if no frame comes before the next one. That frame then needs no place in the
    /// queue.
    fn idle_writer(&self) -> Option<Box<Writer>> {
        let state = &mut *self.state.lock();
        state.free.take_if(|_| state.queue.is_empty())
    }

    /// Takes the permits of a frame, if the queue has space for it now.
    fn admit(&self, frame: &mut OutFrame) -> Option<()> {
        if let Some(wanted) = self.bytes_to_count(frame) {
            let permit = Permit::try_take(self.queue_bytes.clone(), wanted)?;
            frame.permit = Some(PushPermit::new([Some(permit), None, None]));
        }
        // `next_batch` gives it back.
        Permit::try_take(&self.queue_frames, 1).map(Permit::forget)
    }

    async fn send_later(&self, mut frame: OutFrame) -> Result<(), Closed> {
        self.flush();
        if let Some(wanted) = self.bytes_to_count(&frame) {
            let permit = Permit::take(self.queue_bytes.clone(), wanted).await;
            let permit = permit.ok_or_else(|| self.closed())?;
            frame.permit = Some(PushPermit::new([Some(permit), None, None]));
        }
        let permit = Permit::take(&self.queue_frames, 1).await;
        permit.ok_or_else(|| self.closed())?.forget();
        self.queue(frame);
        Ok(())
    }

    /// A frame above the limit takes all permits, and so is the only one in the queue.
    fn bytes_to_count(&self, frame: &OutFrame) -> Option<u32> {
        let length = frame.permit.is_none().then(|| frame.payload_length());
        let length = u32::try_from(length.filter(|it| *it > 0)?).unwrap_or(u32::MAX);
        Some(length.min(self.queue_bytes_max))
    }

    /// Sends a frame without payload, unless the queue is full.
    pub(super) fn try_send(&self, mut frame: OutFrame) {
        match self.admit(&mut frame) {
            Some(()) => self.queue(frame),
            None => {
                tracing::trace!(peer = %self.peer, "the queue is full; a frame was not sent");
            }
        }
    }

    /// Takes a request out of the queue. Returns false if its transmission has begun.
    pub(super) fn withdraw(&self, request_id: u64) -> bool {
        let frame = {
            let queue = &mut self.state.lock().queue;
            let index = queue.iter().position(|it| it.request_id == request_id);
            index.and_then(|index| queue.remove(index))
        };
        self.queue_frames.add(frame.iter().count());
        frame.is_some()
    }

    /// Queues a frame, and makes sure that it is written. The caller has a permit for it.
    fn queue(&self, frame: OutFrame) {
        let (writes, waits) = (is_for_sender(&frame), frame.timing == Timing::WithNext);
        let writer = {
            let mut state = self.state.lock();
            if !self.is_open() {
                return;
            }
            state.queue.push_back(frame);
            state.free.take_if(|_| !waits)
        };
        match writer {
            Some(writer) if writes => self.next_batch(writer).map_or((), |it| self.write_here(it)),
            Some(writer) => self.hand_over(writer),
            None => {}
        }
    }

    /// Makes sure that frames are written which wait for a next one.
    pub(super) fn flush(&self) {
        let writer = {
            let state = &mut *self.state.lock();
            state.free.take_if(|_| !state.queue.is_empty())
        };
        if let Some(writer) = writer {
            self.hand_over(writer);
        }
    }

    /// Writes the batch of the writer without waiting, and the frames that are queued meanwhile.
    fn write_here(&self, mut writer: Box<Writer>) {
        for _ in 0..SENDER_BATCHES_MAX {
            if !writer.write_now() {
                break;
            }
            let Some(next) = self.next_batch(writer) else {
                return;
            };
            writer = next;
        }
        self.hand_over(writer);
    }

    fn hand_over(&self, writer: Box<Writer>) {
        let mut state = self.state.lock();
        if self.is_open() {
            state.for_task = Some(writer);
            drop(state);
            self.handed_over.notify_one();
        }
    }

    /// Gives the writer the frames that are queued. Returns `None` when there is nothing to write,
    /// and then the next sender gets the writer.
    fn next_batch(&self, mut writer: Box<Writer>) -> Option<Box<Writer>> {
        let count = {
            let mut state = self.state.lock();
            if !self.is_open() {
                return None;
            }
            let count = writer.take(&mut state.queue);
            if writer.is_done() {
                state.free = Some(writer);
                return None;
            }
            count
        };
        self.queue_frames.add(count);
        Some(writer)
    }

    /// The writer task. It ends when the socket fails.
    pub(super) async fn write_frames(&self, stall: Duration) -> CloseReason {
        loop {
            self.handed_over.notified().await;
            let taken = self.state.lock().for_task.take();
            let Some(mut writer) = taken else {
                continue;
            };
            while let Some(next) = self.next_batch(writer) {
                writer = next;
                // Under load, tasks that are ready to run may queue more frames first, because one
                // write for many small frames is cheap. A single frame is written at once.
                if writer.expects_more() {
                    yield_to_ready_tasks().await;
                    let Some(fuller) = self.next_batch(writer) else {
                        break;
                    };
                    writer = fuller;
                }
                let written = writer.write(&self.env, stall).await;
                if let Err(reason) = written {
                    return reason;
                }
            }
        }
    }

    /// Ends a task when the link closes.
    pub(super) fn adopt(&self, task: Task<()>) {
        let mut state = self.state.lock();
        if self.is_open() {
            state.tasks.push(task);
        } else {
            task.abort();
        }
    }

    /// Closes the link. Returns false when it was closed before; the first reason counts.
    pub(super) fn close(&self, reason: &CloseReason) -> bool {
        let (tasks, unwritten) = {
            let mut state = self.state.lock();
            if self.closed.set(reason.to_string().into()).is_err() {
                return false;
            }
            let queue = std::mem::take(&mut state.queue);
            let unwritten = (queue, state.free.take(), state.for_task.take());
            (std::mem::take(&mut state.tasks), unwritten)
        };
        // Not while the state is locked, because this also drops what the frames hold.
        drop(unwritten);
        self.queue_frames.close();
        self.queue_bytes.close();
        record_close(&self.env, &self.peer, reason);
        for task in tasks {
            task.abort();
        }
        true
    }

    pub(super) fn is_open(&self) -> bool {
        self.closed.get().is_none()
    }

    /// Why the link is closed.
    pub(super) fn closed(&self) -> Closed {
        let reason = self.closed.get().cloned();
        Closed(reason.unwrap_or_else(|| "the connection is closing".into()))
    }
}
