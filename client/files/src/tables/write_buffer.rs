//! The bytes of one file that programs have written and that are not on the chains yet: which bytes
//! wait, which are being sent, and what has to be sent next. This module does no I/O and has no
//! clock (`write` has both).
//!
//! The file is divided into segments, which never span two chunks. The bytes of a segment are sent
//! in one batch, and the next batch of the same segment is sent only after the chains have
//! acknowledged the previous one. So two writes to the same byte always reach the chains in the
//! order of the programs. Segments are independent of each other.
//!
//! Only the bytes that programs have written are sent. Two clients that write different bytes of
//! one chunk never overwrite each other's.
//!
//! Appended bytes have no position until the chains have taken them, so they are a segment of their
//! own. A buffer never holds appended bytes and others at the same time (`accepts`).
//!
//! If another process takes over the mount, it finds the bytes (`RunRecord`): they lie in memory
//! that it can read.

mod record;
mod segment;

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    ops::Range,
    sync::Arc,
    time::Duration,
};

use common::{
    buf::{BUF_ALIGN, BufPool, RegisteredBuf, SharedBuf},
    config::memory::enlarged,
    env::Instant,
};
use handover::{Handover, HandoverRecord, Kind};
use types::id::InodeId;

pub(crate) use self::record::{RunExtent, RunRecord};

/// The largest segment, and the most appended bytes that wait.
pub(crate) const SEGMENT_BYTES_MAX: u32 = 1 << 20;
/// Bytes are sent after this long without another write to their segment.
const IDLE: Duration = Duration::from_millis(20);
/// Bytes are sent after this long even if writes to their segment continue.
const AGE_MAX: Duration = Duration::from_millis(40);
/// Bytes of one file that are being sent at a time, unless a single segment has more.
const SENDING_BYTES_MAX: usize = 16 << 20;
/// Segments of one file that are being sent at a time.
const SENDING_MAX: usize = 128;
/// A buffer that grows beyond this gets the memory for all of its segment at once, so that its
/// bytes are copied rarely.
const SMALL_BYTES: usize = 64 << 10;

/// Where the bytes of a file are buffered.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Memory<'a> {
    pub(crate) pool: &'a BufPool,
    pub(crate) handover: &'a Handover,
    pub(crate) inode: InodeId,
    /// The request of the kernel that writes, or 0.
    pub(crate) request: u64,
    /// `OpenFile::seen_ns` before the program has written the new bytes.
    pub(crate) seen_ns: u64,
}

/// A segment of the file by its number, or the bytes that are appended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum SegmentId {
    Segment(u64),
    End,
}

/// Why bytes are sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Reason {
    /// The segment is complete, or a program waits.
    Now,
    /// The bytes were old enough. Other clients may be waiting to read them, so their length is
    /// reported as well.
    Age,
}

/// The bytes of one segment, to be sent now.
#[derive(Debug)]
pub(crate) struct Batch {
    pub(crate) segment_id: SegmentId,
    pub(crate) reason: Reason,
    /// When the oldest of the bytes were written.
    pub(crate) written: Instant,
    /// The changes of the file up to this time are older than all of them.
    pub(crate) seen_ns: u64,
    /// Bytes with their offsets in the file. For appended bytes, the offset is where the program
    /// assumed the end.
    pub(crate) runs: Vec<(u64, SharedBuf)>,
    /// The record of each run, which is valid until `WriteBuffer::sent`.
    pub(crate) records: Vec<Arc<HandoverRecord>>,
}

/// The written bytes of one file that are not on the chains yet, by segment.
#[derive(Debug)]
pub(crate) struct WriteBuffer {
    segment_bytes: u64,
    segments: BTreeMap<SegmentId, Segment>,
    /// Segments whose waiting bytes have to be sent, in the order in which this was decided. A
    /// segment that is being sent is not among them.
    ready: VecDeque<SegmentId>,
    /// The oldest write of each batch that is being sent or waits, by its number. So they are also
    /// in order of time.
    oldest: BTreeSet<(u64, SegmentId)>,
    sending: usize,
    sending_bytes: usize,
    /// Memory of all bytes here.
    memory: usize,
    /// Some of the writes have left holes or filled some. Reset once nothing is here.
    pub(crate) changes_holes: bool,
    /// The number of writes so far.
    writes: u64,
    /// Writes up to this number are sent as soon as possible.
    rushed: u64,
}

#[derive(Debug, Default)]
struct Segment {
    /// Bytes that are not being sent, by their offset in the file. Runs do not overlap.
    waiting: BTreeMap<u64, Run>,
    /// Set while something waits.
    age: Option<Age>,
    /// Set when the waiting bytes have to be sent.
    ready: Option<Reason>,
    sending: Option<Sending>,
}

/// The age of waiting bytes.
#[derive(Clone, Copy, Debug)]
struct Age {
    /// The number of the oldest write among them, and its time.
    first: u64,
    began: Instant,
    /// The time of the newest.
    last: Instant,
}

#[derive(Debug)]
struct Sending {
    /// Dropped before the buffers, which the next process may use as long as a record names them.
    _records: Vec<Arc<HandoverRecord>>,
    runs: Vec<(u64, SharedBuf)>,
    bytes: usize,
    memory: usize,
    /// The oldest write in it.
    oldest: Age,
}

/// Bytes to write.
#[derive(Debug)]
pub(crate) enum Source<'a> {
    /// They are copied.
    Borrowed(&'a [u8]),
    /// They are copied only if there is already a buffer for the bytes before them.
    Owned(RegisteredBuf),
}

impl Source<'_> {
    pub(crate) fn len(&self) -> usize {
        self.bytes().len()
    }

    fn bytes(&self) -> &[u8] {
        match self {
            Self::Borrowed(bytes) => bytes,
            Self::Owned(buf) => buf,
        }
    }
}

/// Adjacent bytes in a buffer that can grow.
#[derive(Debug)]
struct Run {
    /// Dropped before the buffer, which the next process may use as long as a record names it.
    kept: HandoverRecord,
    buf: RegisteredBuf,
    /// How much of the buffer is used.
    length: usize,
    /// The lowest `Memory::seen_ns` of its bytes. 0 for appended bytes, which replace nothing.
    seen_ns: u64,
}

/// Where a run belongs.
#[derive(Clone, Copy, Debug)]
struct Position {
    offset: u64,
    appends: bool,
}

impl Run {
    fn new(memory: Memory<'_>, position: Position, source: Source<'_>) -> Self {
        let (buf, length) = match source {
            Source::Owned(buf) => {
                let length = buf.len();
                (buf, length)
            }
            Source::Borrowed(bytes) => {
                let mut buf = memory.pool.allocate(capacity(bytes.len()));
                buf[..bytes.len()].copy_from_slice(bytes);
                (buf, bytes.len())
            }
        };
        let mut run = Self {
            kept: HandoverRecord::default(),
            buf,
            length,
            seen_ns: if position.appends { 0 } else { memory.seen_ns },
        };
        run.keep(memory, position);
        run
    }

    /// Makes a record of the run, instead of the one that it has.
    fn keep(&mut self, memory: Memory<'_>, position: Position) {
        let Some(location) = memory.handover.location_in(&self.buf) else {
            memory.handover.lacks_location();
            self.kept = HandoverRecord::default();
            return;
        };
        let run = RunRecord {
            inode: memory.inode,
            offset: position.offset,
            appends: position.appends,
            location,
            length: self.length as u64,
        };
        let note = RunExtent::new(self.length, memory.request);
        let before = &self.kept;
        self.kept = memory.handover.keep_with(Kind::Written, &run, note, before);
        if self.seen_ns > 0 {
            self.kept.set(RunRecord::SEEN_NS, self.seen_ns);
        }
    }

    /// To be called before the run gets other bytes.
    fn note_seen(&mut self, seen_ns: u64) {
        if seen_ns < self.seen_ns {
            self.seen_ns = seen_ns;
            self.kept.set(RunRecord::SEEN_NS, seen_ns);
        }
    }

    fn memory(&self) -> usize {
        capacity(self.buf.len())
    }

    /// Adds bytes at the end. The run never becomes longer than `max`.
    fn extend(&mut self, memory: Memory<'_>, position: Position, bytes: &[u8], max: usize) {
        let length = self.length + bytes.len();
        if length <= self.buf.len() {
            self.buf[self.length..length].copy_from_slice(bytes);
            self.length = length;
            return self
                .kept
                .set(RunRecord::EXTENT, RunExtent::new(length, memory.request));
        }
        let wanted = if length > SMALL_BYTES {
            max.max(length)
        } else {
            length
        };
        let mut buf = memory.pool.allocate(capacity(wanted));
        buf[..self.length].copy_from_slice(&self.buf[..self.length]);
        buf[self.length..length].copy_from_slice(bytes);
        // The old buffer must exist until its record is replaced.
        let _old = std::mem::replace(&mut self.buf, buf);
        self.length = length;
        self.keep(memory, position);
    }

    fn freeze(mut self) -> (SharedBuf, Arc<HandoverRecord>) {
        self.buf.truncate(self.length);
        (self.buf.freeze(), Arc::new(self.kept))
    }
}

/// The memory that a buffer of this length uses.
fn capacity(length: usize) -> usize {
    length.max(BUF_ALIGN).next_power_of_two()
}

impl WriteBuffer {
    /// The buffer of a file with chunks of this size.
    pub(crate) fn new(chunk_size: u32) -> Self {
        Self {
            segment_bytes: u64::from(chunk_size.clamp(1, SEGMENT_BYTES_MAX)),
            segments: BTreeMap::new(),
            ready: VecDeque::new(),
            oldest: BTreeSet::new(),
            sending: 0,
            sending_bytes: 0,
            memory: 0,
            changes_holes: false,
            writes: 0,
            rushed: 0,
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.segments.is_empty()
    }

    /// The memory that the bytes here use.
    pub(crate) fn memory(&self) -> usize {
        self.memory
    }

    /// The end of the last byte here; 0 if there is none. Appended bytes do not count.
    pub(crate) fn end(&self) -> u64 {
        let last = self.segments.range(..SegmentId::End).next_back();
        last.map_or(0, |(_, segment)| segment.end())
    }

    /// Whether `write` or `append` can take `bytes` more bytes, as far as the kind of bytes
    /// matters.
    pub(crate) fn accepts(&self, bytes: usize, appends: bool) -> bool {
        match (appends, self.segments.get(&SegmentId::End)) {
            (true, None) => self.is_empty() && bytes <= SEGMENT_BYTES_MAX as usize,
            (true, Some(end)) => end.waiting_bytes() + bytes <= SEGMENT_BYTES_MAX as usize,
            (false, end) => end.is_none(),
        }
    }

    /// Takes bytes for the range that starts at `offset`.
    pub(crate) fn write(
        &mut self,
        memory: Memory<'_>,
        offset: u64,
        source: Source<'_>,
        now: Instant,
    ) {
        self.writes += 1;
        let end = offset + source.bytes().len() as u64;
        let number = offset / self.segment_bytes;
        if end <= (number + 1) * self.segment_bytes {
            return self.write_segment(memory, number, offset, source, now);
        }
        let bytes = source.bytes();
        let mut at = offset;
        while at < end {
            let number = at / self.segment_bytes;
            let until = end.min((number + 1) * self.segment_bytes);
            let part = &bytes[index(at - offset)..index(until - offset)];
            self.write_segment(memory, number, at, Source::Borrowed(part), now);
            at = until;
        }
    }

    fn write_segment(
        &mut self,
        memory: Memory<'_>,
        number: u64,
        offset: u64,
        source: Source<'_>,
        now: Instant,
    ) {
        let segment_id = SegmentId::Segment(number);
        let border = (number + 1) * self.segment_bytes;
        let start = number * self.segment_bytes;
        let segment = self.segments.entry(segment_id).or_default();
        self.memory += segment.put(memory, offset, source, border);
        // The rest of the segment will not come if the writer has reached its end.
        let last = segment.waiting.last_key_value();
        let is_complete = last.is_some_and(|(at, run)| {
            at + run.length as u64 == border && (*at == start || run.length > SMALL_BYTES)
        });
        self.touch(segment_id, now);
        if is_complete {
            self.make_ready(segment_id, Reason::Now);
        }
    }

    /// Takes bytes for the end of the file. The program assumes that they start at `offset`.
    /// Returns whether the next process finds them.
    pub(crate) fn append(
        &mut self,
        memory: Memory<'_>,
        offset: u64,
        source: Source<'_>,
        now: Instant,
    ) -> bool {
        self.writes += 1;
        let segment = self.segments.entry(SegmentId::End).or_default();
        let position = |offset| Position {
            offset,
            appends: true,
        };
        let is_kept = match segment.waiting.first_entry() {
            Some(mut run) => {
                let position = position(*run.key());
                let run = run.get_mut();
                let before = run.memory();
                run.extend(memory, position, source.bytes(), SEGMENT_BYTES_MAX as usize);
                self.memory += run.memory() - before;
                run.kept.order() != 0
            }
            None => {
                let run = Run::new(memory, position(offset), source);
                self.memory += run.memory();
                let is_kept = run.kept.order() != 0;
                segment.waiting.insert(offset, run);
                is_kept
            }
        };
        self.touch(SegmentId::End, now);
        is_kept
    }

    /// Makes records of all waiting bytes, which have none yet.
    pub(crate) fn keep(&mut self, memory: Memory<'_>) {
        for (segment_id, segment) in &mut self.segments {
            let appends = *segment_id == SegmentId::End;
            for (offset, run) in &mut segment.waiting {
                let offset = *offset;
                run.keep(memory, Position { offset, appends });
            }
        }
    }

    /// Notes a write to a segment.
    fn touch(&mut self, segment_id: SegmentId, now: Instant) {
        let Some(segment) = self.segments.get_mut(&segment_id) else {
            return;
        };
        match &mut segment.age {
            // Changes through mappings can count as older than other writes.
            Some(age) => (age.began, age.last) = (age.began.min(now), age.last.max(now)),
            None => {
                segment.age = Some(Age {
                    first: self.writes,
                    began: now,
                    last: now,
                });
                self.oldest.insert((self.writes, segment_id));
            }
        }
    }

    /// The waiting bytes of a segment have to be sent, as soon as no others of this segment are
    /// being sent.
    fn make_ready(&mut self, segment_id: SegmentId, reason: Reason) {
        if let Some(segment) = self.segments.get_mut(&segment_id)
            && segment.ready.is_none()
        {
            segment.ready = Some(reason);
            if segment.sending.is_none() {
                self.ready.push_back(segment_id);
            }
        }
    }

    /// The length of a file with `length` bytes after the writes here, if none of them is being
    /// sent, appends, leaves a hole or lies behind the first segment.
    pub(crate) fn dense_end(&self, length: u64) -> Option<u64> {
        let first = self.segments.get(&SegmentId::Segment(0));
        let segment = first.filter(|_| self.segments.len() == 1 && self.sending == 0)?;
        let mut runs = segment.waiting.iter();
        runs.try_fold(length, |end, (at, run)| {
            (*at <= end).then(|| end.max(at + run.length as u64))
        })
    }

    /// The size of a segment.
    pub(crate) fn segment_bytes(&self) -> u64 {
        self.segment_bytes
    }

    /// The segment of the oldest write whose bytes are here.
    pub(crate) fn oldest(&self) -> Option<SegmentId> {
        self.oldest.first().map(|(_, segment_id)| *segment_id)
    }

    /// When the oldest write came whose bytes are here.
    pub(crate) fn waits_since(&self) -> Option<Instant> {
        let (_, segment_id) = self.oldest.first()?;
        let segment = self.segments.get(segment_id)?;
        let sending = segment.sending.as_ref().map(|sending| sending.oldest);
        sending.or(segment.age).map(|age| age.began)
    }

    /// Whether there may be something to send now.
    pub(crate) fn has_ready(&self) -> bool {
        !self.ready.is_empty()
    }

    /// Decides which bytes are old enough to be sent.
    pub(crate) fn tick(&mut self, now: Instant) {
        let since = |time| now.saturating_duration_since(time);
        let mut old = Vec::new();
        for (number, segment_id) in &self.oldest {
            let age = self
                .segments
                .get(segment_id)
                .and_then(|segment| segment.age);
            // Otherwise this write is being sent.
            let Some(age) = age.filter(|age| age.first == *number) else {
                continue;
            };
            if since(age.began) < IDLE {
                break;
            }
            if since(age.last) >= IDLE || since(age.began) >= AGE_MAX {
                old.push(*segment_id);
            }
        }
        for segment_id in old {
            self.make_ready(segment_id, Reason::Age);
        }
    }

    /// Everything that was written until now is sent without delay. Returns a number for
    /// `has_sent`.
    pub(crate) fn rush(&mut self) -> u64 {
        if self.rushed < self.writes {
            self.rushed = self.writes;
            let ids: Vec<_> = self
                .oldest
                .iter()
                .map(|(_, segment_id)| *segment_id)
                .collect();
            for segment_id in ids {
                if self
                    .segments
                    .get(&segment_id)
                    .is_some_and(|segment| segment.age.is_some())
                {
                    self.make_ready(segment_id, Reason::Now);
                }
            }
        }
        self.rushed
    }

    /// Whether all writes up to a number from `rush` have been sent, or have failed.
    pub(crate) fn has_sent(&self, number: u64) -> bool {
        let oldest = self.oldest.first();
        oldest.is_none_or(|(oldest, _)| *oldest > number)
    }

    /// The next bytes to send. The caller sends them and then calls `sent`.
    pub(crate) fn next(&mut self, memory: Memory<'_>) -> Option<Batch> {
        let is_full = self.sending >= enlarged(SENDING_MAX)
            || self.sending_bytes >= enlarged(SENDING_BYTES_MAX);
        if is_full {
            return None;
        }
        let segment_id = self.ready.pop_front()?;
        let segment = self.segments.get_mut(&segment_id)?;
        let before = segment.waiting_memory();
        let seen_ns = segment.waiting.values().map(|run| run.seen_ns).min();
        let taken = segment.take(memory, segment_id == SegmentId::End, self.segment_bytes);
        let (runs, records, memory) = taken;
        self.memory = self.memory - before + memory;
        let bytes = runs.iter().map(|(_, bytes)| bytes.len()).sum();
        let oldest = segment.age.take()?;
        segment.sending = Some(Sending {
            runs: runs.clone(),
            _records: records.clone(),
            bytes,
            memory,
            oldest,
        });
        self.sending += 1;
        self.sending_bytes += bytes;
        Some(Batch {
            segment_id,
            reason: segment.ready.take().unwrap_or(Reason::Now),
            written: oldest.began,
            seen_ns: seen_ns.unwrap_or_default(),
            runs,
            records,
        })
    }

    /// The batch of this segment is on the chains, or is given up.
    pub(crate) fn sent(&mut self, segment_id: SegmentId) {
        let Some(segment) = self.segments.get_mut(&segment_id) else {
            return;
        };
        if let Some(sending) = segment.sending.take() {
            self.sending -= 1;
            self.sending_bytes -= sending.bytes;
            self.memory -= sending.memory;
            self.oldest.remove(&(sending.oldest.first, segment_id));
        }
        if segment.waiting.is_empty() {
            self.segments.remove(&segment_id);
            self.changes_holes &= !self.is_empty();
        } else if segment.ready.is_some() {
            self.ready.push_back(segment_id);
        }
    }

    /// If appended bytes are here: where the program assumes their end. `read` does not find them,
    /// because their position is not known yet.
    pub(crate) fn appended_end(&self) -> Option<u64> {
        self.segments.get(&SegmentId::End).map(Segment::end)
    }

    /// Copies the bytes that are here into `out`, which holds the range that starts at `offset`.
    /// Returns which parts of `out` were written, in order and without overlaps.
    pub(crate) fn read(&self, offset: u64, out: &mut [u8]) -> Vec<Range<usize>> {
        let end = offset + out.len() as u64;
        let ids = SegmentId::Segment(offset / self.segment_bytes)
            ..=SegmentId::Segment(end.saturating_sub(1) / self.segment_bytes);
        let mut parts = Vec::new();
        for (_, segment) in self.segments.range(ids) {
            let sending = segment.sending.iter().flat_map(|sending| &sending.runs);
            let sending = sending.map(|(at, bytes)| (*at, &**bytes));
            let waiting = segment.waiting.iter();
            let waiting = waiting.map(|(at, run)| (*at, &run.buf[..run.length]));
            // In this order, because what waits is newer.
            for (at, bytes) in sending.chain(waiting) {
                let (from, until) = (at.max(offset), (at + bytes.len() as u64).min(end));
                if from < until {
                    let part = index(from - offset)..index(until - offset);
                    let source = &bytes[index(from - at)..index(until - at)];
                    out[part.clone()].copy_from_slice(source);
                    parts.push(part);
                }
            }
        }
        merge(parts)
    }
}

/// Joins ranges that overlap or touch.
fn merge(mut parts: Vec<Range<usize>>) -> Vec<Range<usize>> {
    parts.sort_by_key(|part| part.start);
    let mut merged: Vec<Range<usize>> = Vec::new();
    for part in parts {
        match merged.last_mut() {
            Some(last) if part.start <= last.end => last.end = last.end.max(part.end),
            _ => merged.push(part),
        }
    }
    merged
}

/// A distance within a buffer.
fn index(distance: u64) -> usize {
    usize::try_from(distance).expect("a buffer fits into memory")
}

#[cfg(test)]
mod tests;
