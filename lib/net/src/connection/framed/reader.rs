//! Reads frames from a socket. There is no time limit until a frame begins. After that the peer
//! must keep sending.
//!
//! The lane decides how much is read ahead. On the bulk lane nothing is: a header is read alone,
//! and payload goes from the socket straight into its buffer. On the calls lane up to `AHEAD` bytes
//! are read at once, so that many small frames cost one system call. The part of a payload that was
//! read ahead is copied, the rest is not.

use std::{future::poll_fn, io::IoSliceMut, ops::Range, sync::Arc, time::Duration};

use bytes::Bytes;
use common::{buf::ProgramBuf, env::Env};
use smallvec::SmallVec;
use types::timeouts::PROGRESS_INTERVAL;

use super::{CloseReason, Context, budget::Progress};
use crate::{
    config::NetConfig,
    frame::{HEADER_LENGTH, Header, Lane},
    transport::ReadHalf,
};

/// The most bytes read at once on the calls lane. It is about the most that a writer sends at once
/// when payloads have 4 KiB.
const AHEAD: usize = 64 << 10;

/// Enough for a reply with 64 results, and the header and table of the next Push.
const AHEAD_OF_LONG: usize = 4 << 10;

/// The most buffers that one system call fills. The kernel takes 1,024.
const BUFFERS_MAX: usize = 512;

/// Payload that is skipped is read in pieces of this size.
const SKIP_PIECE: usize = 16 << 10;

pub(super) struct FrameReader {
    env: Env,
    config: Arc<NetConfig>,
    socket: Box<dyn ReadHalf>,
    /// `staged[start..end]` holds the bytes that were read ahead.
    staged: Vec<u8>,
    start: usize,
    end: usize,
    /// How much of `staged` the next read uses.
    ahead: usize,
    /// Counts the bytes that are read.
    pub(super) progress: Arc<Progress>,
}

impl FrameReader {
    /// A reader that reads nothing ahead until a lane is set, because payload may follow the Hello.
    pub(super) fn new(context: &Context, socket: Box<dyn ReadHalf>) -> Self {
        Self {
            progress: Arc::default(),
            env: context.env.clone(),
            config: context.config.clone(),
            socket,
            staged: vec![0; HEADER_LENGTH],
            start: 0,
            end: 0,
            ahead: HEADER_LENGTH,
        }
    }

    /// The socket, when nothing was read ahead.
    pub(super) fn into_socket(self) -> Box<dyn ReadHalf> {
        self.socket
    }

    pub(super) fn set_lane(&mut self, lane: Lane) {
        self.ahead = match lane {
            Lane::Calls | Lane::Thread => AHEAD,
            Lane::Bulk => HEADER_LENGTH,
        };
        self.staged.resize(self.ahead.max(self.end), 0);
    }

    /// Reads the next header and checks it against the limits.
    pub(super) async fn header(&mut self) -> Result<Header, CloseReason> {
        if self.start == self.end {
            (self.start, self.end) = (0, self.socket.read(&mut self.staged[..self.ahead]).await?);
            if self.end == 0 {
                return Err(CloseReason::PeerClosed);
            }
            self.progress.moved(self.end);
        }
        let mut whole_by = None;
        while self.end - self.start < HEADER_LENGTH {
            if self.staged.len() - self.start < HEADER_LENGTH {
                self.staged.copy_within(self.start..self.end, 0);
                (self.start, self.end) = (0, self.end - self.start);
            }
            let into = &mut [IoSliceMut::new(&mut self.staged[self.end..])];
            let now = self.env.now();
            let left = whole_by
                .get_or_insert(now + self.config.stall())
                .saturating_duration_since(now);
            let count = read(&self.env, &mut self.socket, into, left).await?;
            self.progress.moved(count);
            self.end += count;
        }
        let mut bytes = [0; HEADER_LENGTH];
        bytes.copy_from_slice(&self.staged[self.start..self.start + HEADER_LENGTH]);
        self.start += HEADER_LENGTH;
        let header = Header::decode(&bytes)?;
        header.check(&self.config)?;
        Ok(header)
    }

    /// Reads `length` bytes of body and table. The caller has checked the length.
    pub(super) async fn bytes(&mut self, length: usize) -> Result<Bytes, CloseReason> {
        if length == 0 {
            return Ok(Bytes::new());
        }
        if let Some(staged) = self.staged[self.start..self.end].get(..length) {
            self.start += length;
            return Ok(Bytes::copy_from_slice(staged));
        }
        let mut bytes = vec![0; length];
        self.fill(&mut bytes).await?;
        Ok(bytes.into())
    }

    /// Fills `into` from the stream.
    pub(super) async fn fill(&mut self, into: &mut [u8]) -> Result<(), CloseReason> {
        let count = self.take_staged(into);
        if count == into.len() {
            return Ok(());
        }
        self.fill_all(&mut [IoSliceMut::new(&mut into[count..])])
            .await
    }

    /// Fills the buffers from the stream, in their order.
    pub(super) async fn fill_all(
        &mut self,
        mut into: &mut [IoSliceMut<'_>],
    ) -> Result<(), CloseReason> {
        while let Some(first) = into.first_mut() {
            let count = if self.start < self.end || first.is_empty() {
                self.take_staged(first)
            } else {
                self.receive(into).await?
            };
            IoSliceMut::advance_slices(&mut into, count);
        }
        Ok(())
    }

    /// Receives the next bytes for these buffers, and reads ahead behind them. Nothing is staged.
    async fn receive(&mut self, into: &mut [IoSliceMut<'_>]) -> Result<usize, CloseReason> {
        let buffers = into.iter_mut().take(BUFFERS_MAX);
        let mut slices = SmallVec::<_, 2>::from_iter(buffers.map(|it| IoSliceMut::new(it)));
        let wanted: usize = slices.iter().map(|it| it.len()).sum();
        if self.ahead > HEADER_LENGTH {
            slices.push(IoSliceMut::new(&mut self.staged[..self.ahead]));
        }
        let count = read(
            &self.env,
            &mut self.socket,
            &mut slices,
            self.config.stall(),
        )
        .await?;
        self.progress.moved(count);
        (self.start, self.end) = (0, count.saturating_sub(wanted));
        Ok(count.min(wanted))
    }

    /// Notes how long a Push is. If the next one is probably long too, little is read ahead, so
    /// that it goes into its buffers without a copy.
    pub(super) fn note_push(&mut self, length: u64) {
        if self.ahead > HEADER_LENGTH {
            let is_long = length >= AHEAD as u64 / 2;
            self.ahead = if is_long { AHEAD_OF_LONG } else { AHEAD };
        }
    }

    /// Copies what was read ahead, as far as it fits. Returns the number of bytes.
    fn take_staged(&mut self, into: &mut [u8]) -> usize {
        let count = into.len().min(self.end - self.start);
        into[..count].copy_from_slice(&self.staged[self.start..self.start + count]);
        self.start += count;
        count
    }

    /// Whether `land` works.
    pub(super) fn can_land(&self) -> bool {
        self.socket.can_land()
    }

    /// Fills a part of the memory of a program from the stream. If the memory refuses that, the
    /// rest of the bytes is dropped.
    pub(super) async fn land(
        &mut self,
        into: &ProgramBuf,
        mut part: Range<usize>,
    ) -> Result<(), CloseReason> {
        let staged = part.len().min(self.end - self.start);
        if staged > 0 {
            into.fill(part.start, &self.staged[self.start..self.start + staged]);
            (self.start, part.start) = (self.start + staged, part.start + staged);
        }
        let mut stalled = Duration::ZERO;
        while !part.is_empty() {
            let (before, ms) = (part.start, self.config.stall_ms_max);
            let landing = poll_fn(|context| self.socket.poll_land(context, into, &mut part));
            let landed = self.env.timeout(PROGRESS_INTERVAL, landing).await;
            self.progress.moved(part.start - before);
            stalled += PROGRESS_INTERVAL;
            match landed {
                Ok(landed) => {
                    landed?;
                    break;
                }
                Err(_) if part.start > before => stalled = Duration::ZERO,
                Err(_) if stalled < self.config.stall() => {}
                Err(_) => return Err(CloseReason::ReadStalled { ms }),
            }
        }
        // This also notices the end of the stream.
        match part.len() {
            0 => Ok(()),
            rest => self.skip(rest as u64).await,
        }
    }

    /// Reads and drops `length` bytes.
    pub(super) async fn skip(&mut self, mut length: u64) -> Result<(), CloseReason> {
        let mut piece = vec![0; SKIP_PIECE];
        while length > 0 {
            let now = usize::try_from(length).map_or(SKIP_PIECE, |rest| rest.min(SKIP_PIECE));
            self.fill(&mut piece[..now]).await?;
            length -= now as u64;
        }
        Ok(())
    }
}

/// Reads the next bytes of a frame that has begun.
async fn read(
    env: &Env,
    socket: &mut Box<dyn ReadHalf>,
    into: &mut [IoSliceMut<'_>],
    stall: Duration,
) -> Result<usize, CloseReason> {
    let reading = poll_fn(|context| socket.poll_read_vectored(context, into));
    match env.timeout(stall, reading).await {
        Ok(Ok(0)) => Err(CloseReason::Cut),
        Ok(Ok(count)) => Ok(count),
        Ok(Err(error)) => Err(error.into()),
        Err(_) => Err(CloseReason::ReadStalled {
            ms: u64::try_from(stall.as_millis()).unwrap_or(u64::MAX),
        }),
    }
}
