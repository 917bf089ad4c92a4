//! Writes frames to a socket, many in one system call.

use std::{
    collections::VecDeque,
    io::{self, IoSlice},
    sync::Arc,
    time::Duration,
};

use common::{
    buf::{ProgramBuf, SharedBuf},
    env::Env,
};
use smallvec::SmallVec;
use tokio::{sync::oneshot, task::coop::consume_budget};

use super::{CloseReason, budget::Progress};
use crate::{
    frame::{HEADER_LENGTH, Header},
    transport::{PushPermit, WriteHalf},
};

/// The most slices in one write: enough for the payload and the replies of two requests with 64
/// reads.
const SLICES_MAX: usize = 136;

/// The slices of one write, and one more for the memory of a program.
type Slices<'a> = SmallVec<IoSlice<'a>, { SLICES_MAX + 1 }>;

/// The most frames that are taken from the queue at once.
const FRAME_BATCH: usize = 32;

/// A batch of this size takes no more frames. Those in the queue can still be withdrawn.
const BATCH_BYTES: usize = 1 << 20;

/// What is sent instead of bytes of a program that may not be read any more. The frame has begun,
/// and other calls need the connection.
static ZEROS: [u8; 16 << 10] = [0; _];

/// A frame to be written.
pub(super) struct OutFrame {
    pub(super) request_id: u64,
    header: [u8; HEADER_LENGTH],
    body: Vec<u8>,
    payload: Vec<SharedBuf>,
    /// The end of the payload, in the memory of a program.
    program: Option<ProgramBuf>,
    /// The permission to send the payload; given back when the frame has been written.
    pub(super) permit: Option<PushPermit>,
    written: Option<oneshot::Sender<()>>,
    payload_length: usize,
    pub(super) timing: Timing,
}

/// When a frame is written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Timing {
    /// By its sender, because no other frame is expected soon.
    AtOnce,
    /// By the writer task, together with those that others queue meanwhile.
    Soon,
    /// With the next frame, which its sender is about to send.
    WithNext,
}

impl OutFrame {
    pub(super) fn new(header: &Header, body: Vec<u8>, payload: Vec<SharedBuf>) -> Self {
        Self {
            request_id: header.request_id,
            header: header.encode(),
            body,
            payload_length: payload.iter().map(|payload| payload.len()).sum(),
            payload,
            program: None,
            permit: None,
            written: None,
            timing: Timing::Soon,
        }
    }

    /// The frame with more payload, which is read only when the socket takes it (protocol ZC6).
    pub(super) fn ending_with(mut self, program: Option<ProgramBuf>) -> Self {
        self.payload_length += program.as_ref().map_or(0, ProgramBuf::len);
        self.program = program;
        self
    }

    /// The frame with a permission that the sender already has.
    pub(super) fn within(mut self, permit: PushPermit) -> Self {
        self.permit = Some(permit);
        self
    }

    /// Reports when the kernel has the whole frame.
    pub(super) fn on_written(mut self, written: oneshot::Sender<()>) -> Self {
        self.written = Some(written);
        self
    }

    /// The sender does not expect that other frames follow soon, so nothing is gained by waiting
    /// for them.
    pub(super) fn at_once(mut self, is_sent_at_once: bool) -> Self {
        if is_sent_at_once {
            self.timing = Timing::AtOnce;
        }
        self
    }

    /// A part of the frame; `None` after the last one before `program`. A part may be empty.
    fn part(&self, index: usize) -> Option<&[u8]> {
        match index {
            0 => Some(&self.header),
            1 => Some(&self.body),
            _ => self.payload.get(index - 2).map(|payload| &payload[..]),
        }
    }

    pub(super) fn payload_length(&self) -> usize {
        self.payload_length
    }

    /// The bytes of the whole frame.
    pub(super) fn length(&self) -> usize {
        self.header.len() + self.body.len() + self.payload_length()
    }
}

/// The sending half of a socket, with the frames that are being written. Only its owner writes to
/// the socket.
pub(super) struct Writer {
    socket: Box<dyn WriteHalf>,
    progress: Arc<Progress>,
    batch: Vec<OutFrame>,
    /// The next byte of the batch to write.
    cursor: Cursor,
    /// The bytes of the whole batch, and those of them that are not written yet.
    bytes: usize,
    left: usize,
    /// How many frames the last complete batch had.
    last: usize,
    /// Why the last write failed.
    failure: Option<io::Error>,
}

impl Writer {
    pub(super) fn new(socket: Box<dyn WriteHalf>, progress: Arc<Progress>) -> Self {
        Self {
            socket,
            progress,
            batch: Vec::with_capacity(FRAME_BATCH),
            cursor: Cursor::default(),
            bytes: 0,
            left: 0,
            last: 0,
            failure: None,
        }
    }

    /// Whether all frames of the batch are written.
    pub(super) fn is_done(&self) -> bool {
        self.batch.is_empty()
    }

    /// Adds a frame to the batch.
    pub(super) fn add(&mut self, frame: OutFrame) {
        self.bytes += frame.length();
        self.left += frame.length();
        self.batch.push(frame);
    }

    /// Adds frames from the queue to the batch. Returns how many.
    pub(super) fn take(&mut self, queue: &mut VecDeque<OutFrame>) -> usize {
        let before = self.batch.len();
        while self.batch.len() < FRAME_BATCH
            && self.bytes < BATCH_BYTES
            && let Some(frame) = queue.pop_front()
        {
            self.add(frame);
        }
        self.batch.len() - before
    }

    /// Whether ready tasks should run before the batch is written, because they will probably queue
    /// more frames.
    pub(super) fn expects_more(&self) -> bool {
        let is_last_urgent = self
            .batch
            .last()
            .is_some_and(|last| last.timing == Timing::AtOnce);
        self.last > 1 && self.batch.len() < FRAME_BATCH && !is_last_urgent
    }

    /// Writes what the kernel takes without waiting. Returns whether that was the rest of the
    /// batch. If it was not, the owner has to call `write`, which also returns the error of a write
    /// that failed here.
    pub(super) fn write_now(&mut self) -> bool {
        self.progress.begin();
        while self.left > 0 {
            match self.write_some() {
                Ok(0) => {
                    self.failure = Some(io::ErrorKind::WriteZero.into());
                    return false;
                }
                Ok(written) => {
                    self.progress.moved(written);
                    self.left -= written;
                    if self.left > 0 {
                        self.cursor = advance(&self.batch, self.cursor, written);
                    }
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return false,
                Err(error) => {
                    self.failure = Some(error);
                    return false;
                }
            }
        }
        self.progress.end();
        self.last = self.batch.len();
        (self.cursor, self.bytes) = (Cursor::default(), 0);
        for written in self.batch.iter_mut().filter_map(|it| it.written.take()) {
            // The receiver is gone when nothing waits for the frame any more.
            let _gone = written.send(()).is_err();
        }
        self.batch.clear();
        true
    }

    /// Makes one write from the cursor on.
    fn write_some(&self) -> io::Result<usize> {
        let mut slices = Slices::new();
        match gather(&self.batch, self.cursor, &mut slices) {
            None => self.socket.try_write_vectored(&slices),
            Some((from, offset)) => self.write_from(&slices, from, offset),
        }
    }

    /// Writes `before`, and bytes of a program from `offset` on.
    fn write_from(
        &self,
        before: &[IoSlice<'_>],
        from: &ProgramBuf,
        offset: usize,
    ) -> io::Result<usize> {
        let write = |rest: &[u8]| {
            let mut slices = Slices::new();
            slices.extend(before.iter().copied().chain([IoSlice::new(rest)]));
            self.socket.try_write_vectored(&slices)
        };
        let written = from.load(offset..from.len(), write);
        written.unwrap_or_else(|| write(&ZEROS[..ZEROS.len().min(from.len() - offset)]))
    }

    /// Writes the rest of the batch.
    ///
    /// # Errors
    /// When the socket fails, or the peer reads nothing for the time `stall`.
    pub(super) async fn write(&mut self, env: &Env, stall: Duration) -> Result<(), CloseReason> {
        // A socket that is always ready must not keep other tasks from running.
        consume_budget().await;
        while self.failure.is_none() && !self.write_now() {
            if self.failure.is_some() {
                break;
            }
            match env.timeout(stall, self.socket.writable()).await {
                Ok(ready) => ready?,
                Err(_) => {
                    let ms = u64::try_from(stall.as_millis()).unwrap_or(u64::MAX);
                    return Err(CloseReason::WriteStalled { ms });
                }
            }
        }
        self.failure
            .take()
            .map_or(Ok(()), |error| Err(error.into()))
    }
}

/// The position of the next byte to write in a batch of frames.
#[derive(Clone, Copy, Default)]
struct Cursor {
    frame: usize,
    part: usize,
    offset: usize,
}

/// Fills `slices` with the bytes from `cursor` on. Returns the memory of a program that follows
/// them, with the offset of its next byte.
fn gather<'a>(
    frames: &'a [OutFrame],
    mut cursor: Cursor,
    slices: &mut Slices<'a>,
) -> Option<(&'a ProgramBuf, usize)> {
    while let Some(frame) = frames.get(cursor.frame) {
        while let Some(part) = frame.part(cursor.part) {
            let rest = &part[cursor.offset..];
            if !rest.is_empty() {
                if slices.len() == SLICES_MAX {
                    return None;
                }
                slices.push(IoSlice::new(rest));
            }
            cursor.part += 1;
            cursor.offset = 0;
        }
        if let Some(program) = frame.program.as_ref().filter(|it| cursor.offset < it.len()) {
            return Some((program, cursor.offset));
        }
        cursor = Cursor {
            frame: cursor.frame + 1,
            ..Cursor::default()
        };
    }
    None
}

/// The cursor after `written` more bytes.
fn advance(frames: &[OutFrame], mut cursor: Cursor, mut written: usize) -> Cursor {
    while let Some(frame) = frames.get(cursor.frame) {
        while let Some(part) = frame.part(cursor.part) {
            let rest = part.len() - cursor.offset;
            if written < rest {
                cursor.offset += written;
                return cursor;
            }
            written -= rest;
            cursor.part += 1;
            cursor.offset = 0;
        }
        let rest = frame.program.as_ref().map_or(0, ProgramBuf::len) - cursor.offset;
        if written < rest {
            cursor.offset += written;
            return cursor;
        }
        written -= rest;
        cursor = Cursor {
            frame: cursor.frame + 1,
            ..Cursor::default()
        };
    }
    cursor
}
