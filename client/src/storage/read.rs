//! Reads ranges of files. Each part of a range is read from a serving replica of its chain,
//! directly into its part of the caller's buffer. `machine` decides what happens to each part, and
//! `requests` sends them. A single read is a batch of one.
//!
//! Missing chunks, and bytes behind the end of a short chunk, read as zeros. The caller limits the
//! range to the length of the file, and learns when bytes were missing, which need not be a hole
//! (`Found`). A transport may still hold the buffer of a part after a timeout, and so may a replica
//! that was abandoned for a faster one. The part then continues with a new buffer, and the range is
//! put together at the end.

mod decode;
mod machine;
mod requests;
mod wanted;

use std::{collections::VecDeque, future::poll_fn, sync::Arc, task::Poll};

use common::{
    buf::{BufPool, Destination, ProgramBuf, RegisteredBuf},
    env::Instant,
    trace::{self, Subject},
};
use discovery::gather::NODE_AND_CHUNK;
use smallvec::SmallVec;
use types::{id::InodeId, layout::Layout, status::Status};

pub use self::machine::Found;
pub(super) use self::requests::Reader;
use self::{
    machine::{CallId, Ended, WaitsFor},
    wanted::Wanted,
};
use crate::{
    metrics,
    storage::{Shared, StorageClient},
    stripe,
};

/// A range of a file, and the buffer for its bytes.
#[derive(Debug)]
pub struct ReadRange<'a> {
    /// The file.
    pub inode: InodeId,
    /// Where its chunks are.
    pub layout: &'a Layout,
    /// The first byte.
    pub offset: u64,
    /// The buffer. It is as long as the range.
    pub buf: RegisteredBuf,
}

/// The result of reading a range.
#[derive(Debug)]
pub struct RangeRead {
    /// Its position among the ranges of the call.
    pub index: usize,
    /// Whether `buf` is filled; if not, its content is undefined.
    pub result: Result<Found, Status>,
    /// The buffer of the range, or another one of the same length.
    pub buf: RegisteredBuf,
}

/// Many reads under way. Dropping this abandons those that are not done.
#[derive(Debug)]
pub struct Reads {
    call: Call,
    /// The ranges that have several parts, in their order.
    long: Vec<LongRange>,
    /// The ranges that have no part.
    empty: Vec<RangeRead>,
}

/// A range whose parts have not all been read.
#[derive(Debug)]
struct LongRange {
    index: usize,
    length: usize,
    parts_read: Vec<Option<RegisteredBuf>>,
    missing: usize,
    result: Result<Found, Status>,
}

/// Parts in the machine. Dropping this abandons them.
#[derive(Debug)]
struct Call {
    shared: Arc<Shared>,
    id: CallId,
    /// The parts that were not taken out of the machine yet.
    missing: usize,
    ended: VecDeque<Ended<Destination>>,
}

type Parts = SmallVec<(Wanted, Destination), 1>;

impl StorageClient {
    /// Reads `Content::Chunks` into a buffer.
    pub(super) async fn read_chunks(
        &self,
        inode: InodeId,
        layout: &Layout,
        offset: u64,
        buf: RegisteredBuf,
    ) -> (Result<Found, Status>, RegisteredBuf) {
        let range = ReadRange {
            inode,
            layout,
            offset,
            buf,
        };
        let done = self.read_many([range]).next().await;
        let done = done.expect("one range has one end");
        (done.result, done.buf)
    }

    /// Reads `Content::Chunks` into the memory of a program.
    pub(super) async fn read_into(
        &self,
        inode: InodeId,
        layout: &Layout,
        offset: u64,
        into: ProgramBuf,
    ) -> Result<(Found, Option<RegisteredBuf>), Status> {
        let chunk = stripe::one_chunk(inode, layout, offset, into.len())?;
        let part = Wanted::new(layout, chunk, (0, None));
        let mut call = self.begin(SmallVec::from([(part, Destination::Program(into))]));
        let ended = call.next().await.expect("one part has one end");
        let found = ended.result?;
        metrics::bytes_read(ended.length);
        Ok((found, buffer_of(ended.into)))
    }

    /// Like `read_into`, for a range that may have several shards. Only `Found::All` means that it
    /// is filled. Nothing writes to it afterwards, so it can be used for another layer.
    pub(super) async fn land(
        &self,
        layer: InodeId,
        layout: &Layout,
        offset: u64,
        into: &ProgramBuf,
    ) -> Result<Found, Status> {
        let (mut parts, mut loans, mut start) = (Parts::new(), SmallVec::<_, 4>::new(), 0);
        for chunk in layout.split(layer, offset, into.len() as u64) {
            let end = start + chunk.length as usize;
            let Some(loan) = into.lend_part(start..end) else {
                return Ok(Found::Short);
            };
            parts.push((
                Wanted::new(layout, chunk, (loans.len(), None)),
                Destination::Program(loan.buf()),
            ));
            loans.push((loan, None));
            start = end;
        }
        let mut call = self.begin(parts);
        while let Some(ended) = call.next().await {
            match ended.result? {
                Found::All => loans[ended.position.0].1 = buffer_of(ended.into),
                found => return Ok(found),
            }
        }
        metrics::bytes_read(into.len());
        Ok(if into.join_parts(loans) {
            Found::All
        } else {
            Found::Short
        })
    }

    /// Reads many ranges of many files, each as `read` does. They begin at once, and end in any
    /// order, each as soon as possible.
    pub fn read_many<'a>(&self, ranges: impl IntoIterator<Item = ReadRange<'a>>) -> Reads {
        let ranges = ranges.into_iter();
        let (mut parts, mut long, mut empty) = (Parts::new(), Vec::new(), Vec::new());
        parts.reserve(ranges.size_hint().1.unwrap_or(0));
        for (
            index,
            ReadRange {
                inode,
                layout,
                offset,
                mut buf,
            },
        ) in ranges.enumerate()
        {
            let length = buf.len();
            let checked = stripe::check_layout(layout)
                .and_then(|()| stripe::check_end(layout, offset, length));
            if checked.is_err() || length == 0 {
                let result = checked.map(|()| Found::All);
                empty.push(RangeRead { index, result, buf });
                continue;
            }
            let mut count = 0;
            for chunk in layout.split(inode, offset, length as u64) {
                let position = (index, (chunk.length as usize != length).then_some(count));
                let into = Destination::Buffer(buf.split_to(chunk.length as usize));
                parts.push((Wanted::new(layout, chunk, position), into));
                count += 1;
            }
            if count > 1 {
                let parts_read = (0..count).map(|_| None).collect();
                long.push(LongRange {
                    index,
                    length,
                    parts_read,
                    missing: count,
                    result: Ok(Found::All),
                });
            }
        }
        Reads {
            call: self.begin(parts),
            long,
            empty,
        }
    }

    fn begin(&self, parts: Parts) -> Call {
        Call::begin(
            self.shared.for_reads().clone(),
            parts,
            self.deadline(),
            self.shared.user(),
        )
    }
}

fn buffer_of(into: Option<Destination>) -> Option<RegisteredBuf> {
    match into? {
        Destination::Buffer(buf) => Some(buf),
        Destination::Program(_) => None,
    }
}

impl Call {
    fn begin(shared: Arc<Shared>, parts: Parts, deadline: Instant, user: u32) -> Self {
        let (missing, trace) = (parts.len(), trace::current_id());
        let id = shared.step(shared.env.now(), |machine, world| {
            machine.begin(world, parts, deadline, user, trace)
        });
        Self {
            shared,
            id,
            missing,
            ended: VecDeque::new(),
        }
    }

    async fn next(&mut self) -> Option<Ended<Destination>> {
        let mut step = None;
        poll_fn(|context| {
            if self.ended.is_empty() && self.missing > 0 {
                let mut machine = self.shared.reader.machine.lock();
                let waits_for = machine.take_ended(self.id, &mut self.ended, context.waker());
                drop(machine);
                self.missing -= self.ended.len();
                if let Some(waits_for) = waits_for {
                    if step.as_ref().is_none_or(|(before, _)| *before != waits_for) {
                        step = None;
                        step = Some((waits_for, begin_step(waits_for)));
                    }
                    return Poll::Pending;
                }
            }
            Poll::Ready(self.ended.pop_front())
        })
        .await
    }
}

fn begin_step(waits_for: WaitsFor) -> trace::StepGuard {
    match waits_for {
        WaitsFor::Node(node, chunk) => {
            let numbers = [node.0.into(), chunk.inode.0, chunk.index.into()];
            trace::step("storage.read", Subject::Numbers(NODE_AND_CHUNK, numbers))
        }
        WaitsFor::Retry => trace::step("pause before a retry", Subject::None),
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        self.shared.reader.machine.lock().end_call(self.id);
        if self.missing > 0 {
            self.shared.reader.abandoned.notify_waiters();
        }
    }
}

impl Reads {
    /// The range that ends next; `None` when all have ended. Nothing is lost when the returned
    /// future is dropped.
    pub async fn next(&mut self) -> Option<RangeRead> {
        loop {
            if let Some(read) = self.ready() {
                return Some(read);
            }
            let ended = self.call.next().await?;
            self.call.ended.push_front(ended);
        }
    }

    /// Another range that had ended when `next` returned.
    pub fn ready(&mut self) -> Option<RangeRead> {
        while let Some(ended) = self.call.ended.pop_front() {
            if let Some(read) = self.end(ended) {
                return Some(read);
            }
        }
        self.empty.pop()
    }

    /// Returns the range if this was its last part.
    fn end(&mut self, ended: Ended<Destination>) -> Option<RangeRead> {
        let Ended {
            position: (index, number),
            length,
            mut result,
            into,
        } = ended;
        let pool = self.call.shared.endpoint.buffers();
        let mut buf = buffer_of(into).unwrap_or_else(|| pool.allocate(length));
        if let Some(number) = number {
            let found = self.long.binary_search_by_key(&index, |range| range.index);
            let range = &mut self.long[found.expect("a part with a number has a long range")];
            range.parts_read[number] = Some(buf);
            range.missing -= 1;
            if let Ok(before) = range.result {
                range.result = result.map(|found| found.max(before));
            }
            if range.missing > 0 {
                return None;
            }
            result = std::mem::replace(&mut range.result, Ok(Found::All));
            buf = join(range.parts_read.drain(..).flatten(), range.length, pool);
        }
        if result.is_ok() {
            metrics::bytes_read(buf.len());
        }
        Some(RangeRead { index, result, buf })
    }
}

/// Joins the parts of a buffer. Copies them when one of them is a new buffer.
pub fn join(
    parts: impl Iterator<Item = RegisteredBuf>,
    length: usize,
    pool: &BufPool,
) -> RegisteredBuf {
    let mut joined: Vec<RegisteredBuf> = Vec::new();
    for part in parts {
        let apart = match joined.last_mut() {
            Some(last) => last.unsplit(part).err(),
            None => Some(part),
        };
        joined.extend(apart);
    }
    if joined.len() == 1
        && let Some(whole) = joined.pop()
    {
        return whole;
    }
    let mut whole = pool.allocate(length);
    let mut at = 0;
    for part in joined {
        whole[at..at + part.len()].copy_from_slice(&part);
        at += part.len();
    }
    whole
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_of_one_buffer_are_joined_without_a_copy() {
        let pool = BufPool::new(0);
        let mut tail = pool.allocate_zeroed(10);
        let start = tail.as_ptr();
        let head = tail.split_to(3);
        let whole = join([head, tail].into_iter(), 10, &pool);
        assert_eq!((whole.len(), whole.as_ptr()), (10, start));
    }

    #[test]
    fn a_part_in_a_new_buffer_is_copied_to_its_place() {
        let pool = BufPool::new(0);
        let mut rest = pool.copy_from(b"aabbcc");
        let head = rest.split_to(2);
        drop(rest.split_to(2));
        let parts = [head, pool.copy_from(b"XY"), rest];
        assert_eq!(&join(parts.into_iter(), 6, &pool)[..], b"aaXYcc");
    }
}
