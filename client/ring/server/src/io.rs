//! Performs one I/O of a ring that is not part of a `batch`, or of `writes`.
//!
//! Small reads run in the task of their ring, so that many of them share its wake-ups. Each large
//! I/O has a task of its own, because computing checksums and copying bytes takes long, and is cut
//! into pieces that run in parallel.

pub(crate) mod batch;
pub(crate) mod writes;

use std::{
    collections::BTreeMap,
    ops::Range,
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use client::Found;
use common::{
    buf::Loan,
    env::pin_with,
    sync::Mutex,
    trace::{self, Work},
};
use files::{
    Departures, Freshness, Landed, Needs, Portion, ReadInto, Requester, Route, Tenant, WriteOptions,
};
use futures::{StreamExt as _, stream::FuturesUnordered};
use handover::HandoverRecord;
use ring::{Completion, Direction, protocol::layout::COPIED_MAX};
use rustix::io::Errno;
use types::{checksum::Checksum, usage::Load};

use crate::{
    failure::Failure,
    memory::Memory,
    metrics::{self, Copied},
    open_file::OpenFile,
    shared::RingSessions,
    stalls::UserStalls,
};

/// The longest small I/O. For these, a wake-up costs more than the rest.
const SMALL_BYTES: u64 = COPIED_MAX;
/// The size of a piece is that of a chunk, up to the second of these. Small chunks are grouped into
/// pieces of the first size.
const PIECE_MIN: u64 = 1 << 20;
const PIECE_MAX: u64 = 4 << 20;
/// The pieces of one I/O that run at the same time: enough for every chain of a stripe.
const PIECES_MAX: usize = 16;

/// What all I/Os of a ring have in common.
#[derive(Debug)]
pub(crate) struct Kind {
    pub(crate) tenant: Tenant,
    /// The process that has connected; 0 if it is not known.
    pub(crate) process: u32,
    pub(crate) stalls: Arc<UserStalls>,
    pub(crate) direction: Direction,
    pub(crate) priority: i32,
    /// Whether a read fails if a part of the range was never written.
    pub(crate) forbids_holes: bool,
    /// Whether the program verifies bytes for which a result has a checksum.
    pub(crate) verifies: AtomicBool,
    /// Whether the program can find out when this process has ended (`Queue::introduce`).
    pub(crate) is_introduced: AtomicBool,
    /// Has `ENDED` and `CANCELLED`.
    pub(crate) departures: Arc<Departures>,
}

/// The ring has ended, so later operations have to wait for its writes (protocol HM6).
pub(crate) const ENDED: u64 = 0;
/// Its writes have not ended soon after that, and are cancelled.
pub(crate) const CANCELLED: u64 = 1;

impl Kind {
    fn requester(&self) -> Requester {
        Requester {
            user: Some(self.tenant.user),
            is_buffered: false,
            program: Some((self.departures.clone(), CANCELLED)),
        }
    }

    /// Counts I/Os on one file for `penstock top`.
    fn count(&self, shared: &RingSessions, io: &Io, bytes: u64, operations: u64) {
        let load = match self.direction {
            Direction::Read => Load::read(bytes),
            Direction::Write => Load::write(bytes),
        };
        let (user, thread) = (self.tenant.user, self.process);
        shared.files.usage().count(
            files::Asker { user, thread },
            io.file.open.inode,
            Load { operations, ..load },
        );
    }
}

/// The results of a ring that its program does not have yet.
#[derive(Debug, Default)]
pub(crate) struct Results(pub(crate) Mutex<Vec<Finished>>);

/// The result of an I/O, the checksum that the program has to verify, and the record of the I/O.
pub(crate) type Finished = (Completion, Option<u32>, HandoverRecord);

impl Results {
    pub(crate) fn add(&self, id: u32, result: Result<Done, Errno>, kept: HandoverRecord) {
        let checksum = result.ok().and_then(|done| done.unverified).map(|it| it.0);
        let result = result.map_or_else(
            |errno| -i64::from(errno.raw_os_error()),
            |done| done.length.cast_signed(),
        );
        self.0
            .lock()
            .push((Completion { id, result }, checksum, kept));
    }
}

/// An I/O or a piece of it that has succeeded.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Done {
    length: u64,
    /// The checksum that its bytes should have, if some of them are not verified.
    unverified: Option<Checksum>,
}

impl Done {
    pub(crate) fn verified(length: usize) -> Self {
        Self {
            length: length as u64,
            unverified: None,
        }
    }
}

/// An I/O whose ranges and rights were checked.
#[derive(Debug)]
pub(crate) struct Io {
    pub(crate) file: Arc<OpenFile>,
    pub(crate) memory: Arc<Memory>,
    pub(crate) memory_offset: u64,
    pub(crate) file_offset: u64,
    pub(crate) length: u64,
}

impl Io {
    pub(crate) fn bytes(&self) -> usize {
        usize::try_from(self.length).unwrap_or(usize::MAX)
    }

    /// Whether it is a small read that has to wait for nothing before it begins.
    pub(crate) fn fits_batch(&self, shared: &RingSessions, kind: &Kind) -> bool {
        kind.direction == Direction::Read
            && !kind.forbids_holes
            && (1..=SMALL_BYTES).contains(&self.length)
            && shared.files.until_resumed(self.file.open.inode).is_none()
    }

    /// Whether it is a write that shares its permits with others.
    pub(crate) fn is_small_write(&self, kind: &Kind) -> bool {
        kind.direction == Direction::Write && (1..=SMALL_BYTES).contains(&self.length)
    }

    /// The route of its piece that begins at `start`.
    pub(crate) fn route(&self, shared: &RingSessions, kind: &Kind, start: u64) -> Route {
        let variant = match kind.direction {
            Direction::Read => Route::Reads,
            Direction::Write => Route::Writes,
        };
        let handle = self.file.open.handle;
        shared
            .files
            .route(handle, self.file_offset + start, variant)
    }
}

/// An I/O of a ring that is not part of a batch.
#[derive(Debug)]
pub(crate) struct SingleIo {
    pub(crate) shared: Arc<RingSessions>,
    pub(crate) kind: Arc<Kind>,
    pub(crate) io: Io,
    /// For a write.
    pub(crate) _locks: Option<files::WorkGuard>,
}

impl SingleIo {
    /// Returns how many bytes were read or written. Writes are on all replicas then, and programs
    /// on this machine see them.
    ///
    /// # Errors
    /// The errno for the program.
    pub(crate) async fn perform(self) -> Result<Done, Errno> {
        let env = self.shared.files.env().clone();
        let (started, direction, name) = (env.now(), self.kind.direction, self.name());
        self.until_resumed().await?;
        self.kind.count(&self.shared, &self.io, self.io.length, 1);
        let performed = match self.io.length {
            0 => Ok(Done::verified(0)),
            1..=SMALL_BYTES => self.read_small().await,
            _ => {
                let task = env.spawn("ring-io", self.perform_large());
                let joined = task.join().await;
                joined.unwrap_or(Err(Failure::Refused(Errno::IO)))
            }
        };
        metrics::ios(direction, env.now().saturating_duration_since(started), 1);
        performed.map_err(|failure| failure.errno(name))
    }

    /// Waits until the updates of the file have ended that the previous process has begun.
    async fn until_resumed(&self) -> Result<(), Errno> {
        let files = &self.shared.files;
        let Some(resumed) = files.until_resumed(self.io.file.open.inode) else {
            return Ok(());
        };
        let resumed = pin!(resumed);
        let waited = self.kind.requester().run(Requester::unless_left(resumed));
        let waited = files.env().timeout(files.time_limit(), waited).await;
        waited.ok().flatten().ok_or(Errno::IO)
    }

    fn name(&self) -> &'static str {
        match self.kind.direction {
            Direction::Read => "ring.read",
            Direction::Write => "ring.write",
        }
    }

    async fn read_small(self) -> Result<Done, Failure> {
        pin_with(|| self.run_piece(0..self.io.length)).await
    }

    async fn perform_large(self) -> Result<Done, Failure> {
        let (mut next, mut end) = (0, self.io.length);
        // A set wakes its task once more, and with it another thread.
        if self.end_of_piece(0) == end {
            let done = self.run_piece(0..end).await;
            self.refresh_page_cache().await;
            return done;
        }
        let mut failure: Option<(u64, Failure)> = None;
        let (mut running, mut unverified) = (FuturesUnordered::new(), BTreeMap::new());
        loop {
            while next < end && failure.is_none() && running.len() < PIECES_MAX {
                let piece = next..self.end_of_piece(next);
                next = piece.end;
                running.push(async { (piece.clone(), self.run_piece(piece).await) });
            }
            // All that were started have to end: a write that is given up can still change the file
            // later.
            let Some((piece, done)) = running.next().await else {
                break;
            };
            match done {
                // The file ends here.
                Ok(done) if done.length < piece.end - piece.start => {
                    end = end.min(piece.start + done.length)
                }
                Ok(done) => {
                    unverified.extend(done.unverified.map(|checksum| (piece.start, checksum)))
                }
                Err(error) => {
                    let first = failure.as_ref().map_or(u64::MAX, |(start, _)| *start);
                    if piece.start < first {
                        failure = Some((piece.start, error));
                    }
                }
            }
        }
        drop(running);
        self.refresh_page_cache().await;
        match failure {
            Some((start, failure)) if start < end => Err(failure),
            _ if unverified.range(..end).next().is_none() => Ok(Done {
                length: end,
                unverified: None,
            }),
            _ => Ok(Done {
                length: end,
                unverified: Some(self.checksum(end, &unverified).await?),
            }),
        }
    }

    /// The checksum that the first `length` bytes should have, given those of the `unverified`
    /// pieces.
    async fn checksum(
        &self,
        length: u64,
        unverified: &BTreeMap<u64, Checksum>,
    ) -> Result<Checksum, Errno> {
        let (mut whole, mut start, stalls) = (Checksum::default(), 0, &self.kind.stalls);
        while start < length {
            let end = self.end_of_piece(start).min(length);
            let bytes = usize::try_from(end - start).map_err(|_| Errno::INVAL)?;
            whole = match unverified.get(&start) {
                Some(checksum) => whole.combine(*checksum, bytes),
                // It is rare that only some pieces are copied, so their checksums are not computed
                // in advance.
                None => {
                    let mut copy = self.shared.files.buffers().allocate(bytes);
                    stalls.until_allowed().await;
                    stalls.watch(|| {
                        self.io
                            .memory
                            .read(self.io.memory_offset + start, &mut copy)
                    })?;
                    metrics::copied(Copied::Unsealed, bytes);
                    whole.append(&copy)
                }
            };
            start = end;
        }
        Ok(whole)
    }

    /// Where the piece ends that begins at `start`. Pieces end at multiples of their size in the
    /// file.
    fn end_of_piece(&self, start: u64) -> u64 {
        let size = match u64::from(self.io.file.open.chunk_size) {
            // A transport uses the memory of the program only for a part of one chunk.
            chunk if chunk > SMALL_BYTES => chunk.min(PIECE_MAX),
            _ => PIECE_MIN,
        };
        let left = size - (self.io.file_offset + start) % size;
        self.io.length.min(start + left)
    }

    /// Reads or writes a part of the range.
    async fn run_piece(&self, piece: Range<u64>) -> Result<Done, Failure> {
        let bytes = usize::try_from(piece.end - piece.start).map_err(|_| Errno::INVAL)?;
        let route = self.io.route(&self.shared, &self.kind, piece.start);
        let work = pin!(async {
            // The futures are large, so they are allocated only when they start.
            match self.kind.direction {
                Direction::Read => pin_with(|| self.read(piece)).await,
                Direction::Write => pin_with(|| self.write(piece)).await,
            }
        });
        self.run(route, bytes, &Mutex::default(), work).await?
    }

    /// Runs work on the file as one operation of the user, which needs `bytes` of memory. They are
    /// in `portion` from the start of the work.
    async fn run<T: Send>(
        &self,
        route: Route,
        bytes: usize,
        portion: &Mutex<Option<Portion>>,
        work: Work<'_, T>,
    ) -> Result<T, Failure> {
        let (files, user) = (&self.shared.files, self.kind.tenant);
        let running = pin!(async {
            let memory = pin!(
                self.shared
                    .budget
                    .take(user, route, self.kind.priority, bytes)
            );
            let memory = Requester::unless_left(memory).await;
            *portion.lock() = Some(memory.ok_or(Errno::CANCELED)?);
            // The time limit begins after this. Otherwise I/Os would fail only because there are
            // many.
            let _permit = files.admit(user, Needs::Storage(route)).await?;
            // The mount ends.
            let limited = files.operation(work).ok_or(Errno::NOTCONN)?;
            let request = trace::Request::new(files.env(), self.name());
            Ok(trace::watch(files.env(), request, pin!(limited)).await)
        });
        let mut running = pin!(self.kind.requester().run(running));
        tokio::select! {
            biased;
            done = &mut running => return done,
            () = self.kind.departures.until_left(ENDED), if self.kind.direction == Direction::Write => {}
        }
        let _held_back = files.hold_back(self.io.file.open.inode);
        running.await
    }

    async fn read(&self, part: Range<u64>) -> Result<Done, Failure> {
        let (files, handle) = (&self.shared.files, self.io.file.open.handle);
        if self.kind.forbids_holes {
            // What was written a moment ago may not be on the chains yet.
            Box::pin(files.settle(handle)).await?;
        }
        let length = u32::try_from(part.end - part.start).map_err(|_| Errno::INVAL)?;
        let (offset, stalls) = (self.io.memory_offset + part.start, &self.kind.stalls);
        let loan = self.lend(part.start, length as usize)?;
        let into = loan
            .as_ref()
            .map_or(ReadInto::Buffer(length, Freshness::UpToEnd), |it| {
                ReadInto::Program(it.buf())
            });
        let read = files
            .read(handle, self.io.file_offset + part.start, into)
            .await;
        // Nothing writes to the memory of the program after this (protocol ZC5).
        let unverified = loan.map(|loan| {
            if loan.was_damaged() {
                stalls.note_damaged();
            }
            metrics::copied(Copied::Transport, loan.copied_bytes());
            loan.unverified()
        });
        if unverified.is_ok() && !read.as_ref().is_ok_and(|it| it.landed == Landed::InBuffer) {
            stalls.watch(|| self.io.memory.unmap(offset, length as usize));
        }
        let read = read?;
        if self.kind.forbids_holes && read.found == Found::NotAll {
            return Err(Errno::NODATA.into());
        }
        let reason = match (unverified, read.landed) {
            (Err(reason), _) => reason,
            (Ok(unverified), Landed::There) => {
                return Ok(Done {
                    length: length.into(),
                    unverified,
                });
            }
            (Ok(_), Landed::InBuffer) => Copied::Transport,
            (Ok(_), Landed::Assembled) => Copied::File,
        };
        let bytes = read.bytes.as_deref().unwrap_or_default();
        stalls.until_allowed().await;
        stalls.watch(|| self.io.memory.write(offset, bytes))?;
        metrics::copied(reason, bytes.len());
        Ok(Done::verified(bytes.len()))
    }

    /// Lends a piece to the transport, or says why it has to be copied.
    fn lend(&self, start: u64, length: usize) -> Result<Result<Loan, Copied>, Errno> {
        let (Io { file, memory, .. }, kind) = (&self.io, &self.kind);
        let is_read = kind.direction == Direction::Read;
        Ok(if length as u64 <= SMALL_BYTES {
            Err(Copied::Small)
        } else if u64::from(file.open.chunk_size) <= SMALL_BYTES {
            Err(Copied::File)
        } else if kind.stalls.is_copied() || is_read && !kind.is_introduced.load(Ordering::Relaxed)
        {
            Err(Copied::User)
        } else if memory.is_sealed() || is_read && kind.verifies.load(Ordering::Relaxed) {
            Ok(memory.lend(self.io.memory_offset + start, length, kind.stalls.clone())?)
        } else {
            Err(Copied::Unsealed)
        })
    }

    async fn write(&self, part: Range<u64>) -> Result<Done, Failure> {
        let (files, handle) = (&self.shared.files, self.io.file.open.handle);
        let length = usize::try_from(part.end - part.start).map_err(|_| Errno::INVAL)?;
        let (start, stalls) = (self.io.memory_offset + part.start, &self.kind.stalls);
        let (offset, is_durable) = (
            self.io.file_offset + part.start,
            self.io.file.is_synchronous,
        );
        let reason = match self.lend(part.start, length)? {
            Ok(loan) => {
                let written = files
                    .write_from(handle, offset, loan.buf(), is_durable)
                    .await;
                metrics::copied(Copied::Transport, loan.copied_bytes());
                let is_withdrawn = loan.is_withdrawn();
                drop(loan);
                stalls.until_allowed().await;
                stalls.watch(|| self.io.memory.unmap(start, length));
                if !is_withdrawn {
                    return Ok(Done::verified(written?));
                }
                stalls.note_damaged();
                Copied::User
            }
            Err(reason) => reason,
        };
        let mut bytes = files.buffers().allocate(length);
        stalls.until_allowed().await;
        stalls.watch(|| self.io.memory.read(start, &mut bytes))?;
        metrics::copied(reason, length);
        let options = WriteOptions {
            appends: false,
            is_durable,
        };
        let written = files.write(handle, offset, bytes.freeze(), options).await?;
        Ok(Done::verified(written))
    }

    /// After a write, programs that read the file without a ring must not get older data from the
    /// page cache.
    async fn refresh_page_cache(&self) {
        if self.kind.direction == Direction::Write {
            let handle = self.io.file.open.handle;
            self.shared.files.refresh_page_cache(handle).await;
        }
    }
}
