//! The calls of a client that wait for replies, and their buffers.
//!
//! The table of calls owns the destinations. While the reader fills a destination with a push, the
//! reader owns it. A call that ends early (deadline, dropped future) removes its entry from the
//! table. A buffer that the reader holds then is freed when the push has been read. A later push
//! finds no entry and is skipped. So bytes of one call never reach a buffer of another call, and
//! nothing writes to a buffer that the caller has got back.
//!
//! With shared memory or RDMA the server accesses the buffers directly until it replies. Therefore
//! such a call keeps its entry and its buffers until then, even if its caller has stopped waiting.
//! If the connection ends first, the server may still access them, and `OwnMemory::give_up` ensures
//! that nothing else uses their memory meanwhile.

use std::{
    ops::Range,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use bytes::Bytes;
use common::{
    buf::{Destination, ProgramBuf, RegisteredBuf, SharedBuf},
    env::Instant,
    sync::Mutex,
};
use rustc_hash::FxHashMap;
use tokio::sync::{
    mpsc::{self, error::TrySendError},
    oneshot,
};
use types::{
    codec,
    envelope::ReplyFields,
    status::{Status, StatusCode},
};

use super::{
    CloseReason,
    link::{self, Link},
    liveness::{Liveness, until_dead},
};
use crate::{
    connection::{RawReply, RawResults, unreachable},
    frame::{BulkTable, FLAG_FAILED, FrameError, Header},
    transport::OwnMemory,
};

/// When calls without a caller hold more memory than this, new calls get another connection. This
/// one is closed when no call on it has a caller any more, which frees the memory.
const ABANDONED_BYTES_MAX: usize = 64 << 20;

/// The part of a Push for one destination.
pub(super) struct Part {
    pub(super) index: usize,
    pub(super) range: Range<usize>,
    /// `None` if its bytes are skipped.
    pub(super) into: Option<Destination>,
}

/// A call that waits for its reply.
pub(super) struct Call {
    /// Each is `None` while the reader fills it, and after it was given back.
    destinations: Vec<Option<RegisteredBuf>>,
    /// The destinations, if they are in the memory of a program. Their loans decide until when they
    /// are written.
    program: Vec<ProgramBuf>,
    /// Whether the server writes to the destinations directly.
    is_filled_directly: bool,
    /// The sources that the server reads directly. They must not change before the reply.
    sources: Vec<SharedBuf>,
    /// A source that the server reads directly in the memory of a program, which has to stay
    /// registered with the card.
    source_of_program: Option<ProgramBuf>,
    results: Option<mpsc::Sender<RawResults>>,
    done: oneshot::Sender<RawReply>,
    /// The bytes that it held when its caller stopped waiting.
    abandoned: Option<usize>,
}

impl Call {
    /// A call whose buffers travel in frames, and the receiver of its reply.
    pub(super) fn new(
        destinations: Vec<RegisteredBuf>,
        program: Vec<ProgramBuf>,
        results: Option<mpsc::Sender<RawResults>>,
    ) -> (Self, oneshot::Receiver<RawReply>) {
        let (done, receiver) = oneshot::channel();
        let call = Self {
            destinations: destinations.into_iter().map(Some).collect(),
            program,
            is_filled_directly: false,
            sources: Vec::new(),
            source_of_program: None,
            results,
            done,
            abandoned: None,
        };
        (call, receiver)
    }

    /// The same call with buffers that the server accesses directly.
    pub(super) fn accessed(
        mut self,
        sources: Vec<SharedBuf>,
        of_program: Option<ProgramBuf>,
        destinations: bool,
    ) -> Self {
        self.source_of_program = of_program;
        self.sources = sources;
        self.is_filled_directly = destinations;
        self
    }

    /// Whether the server may access buffers of the call.
    fn is_accessed(&self) -> bool {
        self.is_filled_directly || !self.sources.is_empty() || self.source_of_program.is_some()
    }

    fn bytes(&self) -> usize {
        let sources = self.sources.iter().map(|source| source.len());
        let destinations = self.destinations.iter().flatten().map(|buf| buf.len());
        let program = self
            .program
            .iter()
            .chain(&self.source_of_program)
            .map(ProgramBuf::len);
        sources.chain(destinations).chain(program).sum()
    }

    /// Gives a part of a push its destination, unless the caller has got that back.
    fn lend(&mut self, part: &mut Part) -> Result<(), FrameError> {
        if self.is_filled_directly {
            let what = "a push for a destination that the server writes to directly";
            return Err(FrameError::Inconsistent { what });
        }
        let (slot, program) = (
            self.destinations.get_mut(part.index),
            self.program.get(part.index),
        );
        let length = match (&slot, program) {
            (Some(Some(buf)), _) => buf.len(),
            (Some(None), _) => return Ok(()),
            (None, Some(program)) => program.len(),
            (None, None) => {
                let what = "a push for a destination that the call does not have";
                return Err(FrameError::Inconsistent { what });
            }
        };
        if part.range.end > length {
            let what = "a push leaves its destination";
            return Err(FrameError::Inconsistent { what });
        }
        let buf = slot.and_then(Option::take).map(Destination::Buffer);
        part.into = buf.or_else(|| program.cloned().map(Destination::Program));
        Ok(())
    }

    /// Takes the buffers that the server may still access.
    fn take_accessed(&mut self) -> Vec<SharedBuf> {
        let mut buffers = std::mem::take(&mut self.sources);
        if self.is_filled_directly {
            let destinations = self.destinations.iter_mut();
            let filled = destinations.filter_map(Option::take);
            buffers.extend(filled.map(RegisteredBuf::freeze));
        }
        buffers
    }

    /// The destinations of a call that was not sent.
    pub(super) fn into_destinations(self) -> Vec<RegisteredBuf> {
        self.destinations.into_iter().flatten().collect()
    }

    /// Ends the call.
    fn reply(self, result: Result<Bytes, Status>) {
        let (destinations, done) = (self.destinations, self.done);
        // The receiver is gone when the caller no longer waits.
        let _gone = done
            .send(RawReply {
                result,
                destinations,
            })
            .is_err();
    }
}

/// The calls under way.
#[derive(Default)]
pub(super) struct Table {
    /// By request id.
    pub(super) calls: FxHashMap<u64, Call>,
    /// The time of the first request since the peer sent something.
    pub(super) unanswered_since: Option<Instant>,
    /// Bytes of the calls whose callers no longer wait.
    abandoned_bytes: usize,
}

impl Table {
    fn remove(&mut self, id: u64) -> Option<Call> {
        let call = self.calls.remove(&id)?;
        self.abandoned_bytes -= call.abandoned.unwrap_or(0);
        Some(call)
    }

    /// Whether the connection only holds memory that it should not hold any longer.
    fn is_useless(&self) -> bool {
        self.abandoned_bytes > ABANDONED_BYTES_MAX
            && self.calls.values().all(|call| call.abandoned.is_some())
    }
}

/// What the calls of a connection share with its reader.
pub(super) struct CallTable {
    pub(super) link: Link,
    pub(super) liveness: Liveness,
    /// The memory of this client, if the server can access it.
    pub(super) memory: Option<Box<dyn OwnMemory>>,
    /// `None` once the connection is closed.
    pub(super) table: Mutex<Option<Table>>,
    /// Set when the server has sent a Goodbye or does not answer. Calls under way continue; new
    /// ones get another connection.
    pub(super) retired: AtomicBool,
}

impl CallTable {
    pub(super) fn new(link: Link, memory: Option<Box<dyn OwnMemory>>) -> Self {
        Self {
            link,
            liveness: Liveness::default(),
            memory,
            table: Mutex::new(Some(Table::default())),
            retired: AtomicBool::new(false),
        }
    }

    /// Ends the wait for a reply. Returns the destinations, without those that are still in use.
    /// `None` when the reply has come. `is_sent`: the request was queued.
    pub(super) fn abandon(&self, id: u64, is_sent: bool) -> Option<Vec<Option<RegisteredBuf>>> {
        let is_useless = {
            let mut table = self.table.lock();
            let table = table.as_mut()?;
            let call = table.calls.get_mut(&id)?;
            if !is_sent || self.link.withdraw(id) || !call.is_accessed() {
                return Some(table.remove(id)?.destinations);
            }
            if call.abandoned.is_none() {
                table.abandoned_bytes += *call.abandoned.insert(call.bytes());
            }
            if table.abandoned_bytes > ABANDONED_BYTES_MAX {
                self.retired.store(true, Ordering::Release);
            }
            table.is_useless()
        };
        self.close_if(is_useless);
        Some(Vec::new())
    }

    /// Resets the connection when it is dead.
    pub(super) async fn watch(self: Arc<Self>) {
        let is_idle = |has_moved| {
            self.table.lock().as_mut().is_none_or(|table| {
                table.unanswered_since.take_if(|_| has_moved);
                table.calls.is_empty()
            })
        };
        until_dead(&self.liveness, &self.link, is_idle).await;
        self.close(&CloseReason::Dead);
    }

    fn close_if(&self, is_useless: bool) {
        if is_useless {
            self.close(&CloseReason::Local);
        }
    }

    /// Ends the connection and every call on it.
    pub(super) fn close(&self, reason: &CloseReason) {
        self.link.close(reason);
        let table = self.table.lock().take().unwrap_or_default();
        for mut call in Vec::from_iter(table.calls.into_values()) {
            let accessed = call.take_accessed();
            if let Some(memory) = &self.memory {
                memory.give_up(accessed);
            }
            call.reply(Err(self.broken()));
        }
    }

    pub(super) fn broken(&self) -> Status {
        let link::Closed(reason) = self.link.closed();
        unreachable(format!("{}: {reason}", self.link.peer))
    }

    /// Takes destinations out of the table to read a push into them. A part gets none when the
    /// caller no longer waits.
    pub(super) fn lend(&self, id: u64, parts: &mut [Part]) -> Result<(), FrameError> {
        let mut table = self.table.lock();
        let Some(table) = table.as_mut() else {
            return Ok(());
        };
        table.unanswered_since = None;
        let Some(call) = table.calls.get_mut(&id) else {
            return Ok(());
        };
        parts.iter_mut().try_for_each(|part| call.lend(part))
    }

    /// Puts the buffers of these parts back into the table.
    pub(super) fn give_back(&self, id: u64, parts: &mut [Part]) {
        let mut table = self.table.lock();
        let Some(call) = table.as_mut().and_then(|table| table.calls.get_mut(&id)) else {
            return;
        };
        for part in parts {
            if let Some(Destination::Buffer(buf)) = part.into.take() {
                call.destinations[part.index] = Some(buf);
            }
        }
    }

    /// Passes results of some parts of a call to its caller.
    pub(super) fn pass_results(&self, header: &Header, bytes: Bytes) -> Result<(), FrameError> {
        let (body, table) = BulkTable::split(header, bytes)?;
        let mut calls = self.table.lock();
        let Some(calls) = calls.as_mut() else {
            return Ok(());
        };
        calls.unanswered_since = None;
        let Some(call) = calls.calls.get_mut(&header.request_id) else {
            return Ok(());
        };
        let mut destinations = Vec::with_capacity(table.destinations.len());
        for named in table.destinations {
            let index = usize::try_from(named.key()).unwrap_or(usize::MAX);
            let found = call.destinations.get_mut(index);
            let Some(buf) = found.and_then(Option::take) else {
                let what = "results with a destination that the call does not have";
                return Err(FrameError::Inconsistent { what });
            };
            destinations.push((index, buf));
        }
        let results = RawResults { body, destinations };
        let sent = call.results.as_ref().map(|sender| sender.try_send(results));
        match sent {
            // The channel is closed when the caller no longer waits.
            Some(Ok(()) | Err(TrySendError::Closed(_))) => Ok(()),
            Some(Err(TrySendError::Full(_))) | None => {
                let what = "results that the call does not take";
                Err(FrameError::Inconsistent { what })
            }
        }
    }

    /// Passes a reply to its caller.
    pub(super) fn complete(&self, header: &Header, body: Bytes) {
        let (call, is_useless) = {
            let mut table = self.table.lock();
            let Some(table) = table.as_mut() else {
                return;
            };
            table.unanswered_since = None;
            (table.remove(header.request_id), table.is_useless())
        };
        self.close_if(is_useless);
        let Some(call) = call else {
            return;
        };
        for program in &call.program {
            program.device_has_ended();
        }
        call.reply(if header.flags & FLAG_FAILED == 0 {
            Ok(body)
        } else {
            Err(
                match codec::decode_body::<(Status, Option<ReplyFields>)>(&body) {
                    Ok((status, fields)) => {
                        let more = fields.unwrap_or_default().extensions;
                        more.check("reply").map_or_else(Status::from, |()| status)
                    }
                    Err(error) => {
                        let message = format!("{}: status of a reply: {error}", self.link.peer);
                        Status::new(StatusCode::Malformed, message)
                    }
                },
            )
        });
    }
}
