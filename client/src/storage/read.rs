//! Reads ranges of files. Each part of a range is read from a serving replica of its chain, directly into its part of
//! the caller's buffer.
//!
//! A part that failed is read again, either from another replica or after a pause that depends on the error. The other
//! parts do not wait for it. A range ends with its last part.
//!
//! Missing chunks, and bytes behind the end of a short chunk, read as zeros. The caller limits the range to the
//! length of the file, and learns when bytes were missing, which need not be a hole (`Found`). A transport
//! may still hold the buffer of a part after a timeout, and so may a replica that was abandoned for a faster one. The
//! part then continues with a new buffer, and the range is put together at the end.

use std::{collections::VecDeque, fmt, sync::Arc};

use common::{
    buf::{BufPool, RegisteredBuf},
    env::Instant,
};
use discovery::is_for_another_replica;
use futures::{FutureExt, StreamExt, future::BoxFuture, stream::FuturesUnordered};
use types::{capability::Right, id::InodeId, layout::Layout, status::Status};

use crate::{
    metrics,
    storage::{
        Shared, StorageClient,
        batch_limit::BatchLimit,
        read_request::{Attempted, Found, Part, has_untried},
    },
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
pub struct Reads<'a> {
    shared: &'a Arc<Shared>,
    deadline: Instant,
    ranges: Vec<Unfinished>,
    ended: VecDeque<RangeRead>,
    limit: BatchLimit,
    running: FuturesUnordered<BoxFuture<'a, Ended>>,
}

impl fmt::Debug for Reads<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let missing = self.ranges.iter().filter(|range| range.missing > 0);
        write!(f, "Reads({} under way)", missing.count())
    }
}

/// A range whose parts have not all been read.
struct Unfinished {
    length: usize,
    parts_read: Vec<Option<RegisteredBuf>>,
    missing: usize,
    result: Result<Found, Status>,
}

/// The result of one part of a range.
struct Ended {
    range: usize,
    part_index: usize,
    attempted: Attempted,
}

impl StorageClient {
    /// Fills `buf` with the bytes of a file from `offset` on. Returns the buffer even after a failure, when its
    /// content is undefined.
    pub async fn read(
        &self,
        inode: InodeId,
        layout: &Layout,
        offset: u64,
        buf: RegisteredBuf,
    ) -> (Result<Found, Status>, RegisteredBuf) {
        if let Some(chunk) = stripe::only_chunk(inode, layout, offset, buf.len()) {
            // Most reads need one chunk only, and no parts.
            let part = Part {
                layout,
                chunk,
                tried: Vec::new(),
                capability: None,
            };
            let length = buf.len();
            let done = self
                .shared
                .read_part(part, buf, None, self.deadline())
                .await;
            if done.0.is_ok() {
                metrics::bytes_read(length);
            }
            return done;
        }
        let range = ReadRange {
            inode,
            layout,
            offset,
            buf,
        };
        let done = self.read_many(vec![range]).next().await;
        let done = done.expect("one range has one end");
        (done.result, done.buf)
    }

    /// Reads many ranges of many files, each as `read` does. They end in any order, each as soon as possible.
    pub fn read_many<'a>(&'a self, ranges: Vec<ReadRange<'a>>) -> Reads<'a> {
        let mut reads = Reads {
            shared: &self.shared,
            deadline: self.deadline(),
            ranges: Vec::with_capacity(ranges.len()),
            ended: VecDeque::new(),
            limit: BatchLimit::default(),
            running: FuturesUnordered::new(),
        };
        for (index, range) in ranges.into_iter().enumerate() {
            let parts = reads.take_apart(range);
            reads.begin(index, parts);
        }
        reads
    }
}

impl<'a> Reads<'a> {
    /// The range that ends next; `None` when all have ended. Reads make progress only while the caller waits here.
    /// Nothing is lost when the returned future is dropped.
    pub async fn next(&mut self) -> Option<RangeRead> {
        loop {
            if let Some(ended) = self.ended.pop_front() {
                return Some(ended);
            }
            let ended = self.running.next().await?;
            self.end(ended);
        }
    }

    /// Splits a range into parts, each with its part of the buffer. A range that is empty or invalid has none and
    /// ends here.
    fn take_apart(&mut self, range: ReadRange<'a>) -> Vec<(Part<'a>, RegisteredBuf)> {
        let ReadRange {
            inode,
            layout,
            offset,
            mut buf,
        } = range;
        let length = buf.len();
        let checked =
            stripe::check_layout(layout).and_then(|()| stripe::check_end(layout, offset, length));
        let mut parts = Vec::new();
        if checked.is_ok() {
            for chunk in layout.split(inode, offset, length as u64) {
                let part = Part {
                    layout,
                    chunk,
                    tried: Vec::new(),
                    capability: None,
                };
                parts.push((part, buf.split_to(chunk.length as usize)));
            }
        }
        if parts.is_empty() {
            self.ended.push_back(RangeRead {
                index: self.ranges.len(),
                result: checked.map(|()| Found::All),
                buf,
            });
        }
        self.ranges.push(Unfinished {
            length,
            parts_read: parts.iter().map(|_| None).collect(),
            missing: parts.len(),
            result: Ok(Found::All),
        });
        parts
    }

    fn begin(&mut self, range: usize, parts: Vec<(Part<'a>, RegisteredBuf)>) {
        for (part_index, (part, buf)) in parts.into_iter().enumerate() {
            let (shared, limit, deadline) = (self.shared, self.limit.clone(), self.deadline);
            let ended = async move {
                Ended {
                    range,
                    part_index,
                    attempted: shared.read_part(part, buf, Some(&limit), deadline).await,
                }
            };
            self.running.push(ended.boxed());
        }
    }

    fn end(&mut self, ended: Ended) {
        let (index, (result, buf)) = (ended.range, ended.attempted);
        let range = &mut self.ranges[index];
        range.parts_read[ended.part_index] = Some(buf);
        range.missing -= 1;
        if let Ok(before) = range.result {
            range.result = result.map(|found| found.max(before));
        }
        if range.missing > 0 {
            return;
        }
        let result = std::mem::replace(&mut range.result, Ok(Found::All));
        if result.is_ok() {
            metrics::bytes_read(range.length);
        }
        let parts_read = std::mem::take(&mut range.parts_read).into_iter().flatten();
        let buf = join(parts_read, range.length, self.shared.endpoint.buffers());
        self.ended.push_back(RangeRead { index, result, buf });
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

impl Shared {
    /// Reads a part. Repeats that until it succeeds or cannot succeed any more.
    async fn read_part(
        self: &Arc<Self>,
        mut part: Part<'_>,
        mut buf: RegisteredBuf,
        limit: Option<&BatchLimit>,
        deadline: Instant,
    ) -> Attempted {
        let mut retries = None;
        let inode = part.chunk.chunk.inode;
        loop {
            part.capability = match self.capability(inode, Right::Read, deadline).await {
                Ok(capability) => capability,
                Err(status) => return (Err(status), buf),
            };
            let place = BatchLimit::pass(limit, buf.len()).await;
            let map = self.routing.current();
            let attempted = self.read_once(&map, &mut part, buf, deadline).await;
            drop(place);
            let Err(status) = attempted.0 else {
                return attempted;
            };
            buf = attempted.1;
            self.failed_with(part.capability, inode, &status);
            // Another replica may answer at once, so there is a pause only after each of them has failed.
            if has_untried(&map, &part) && is_for_another_replica(status.code) {
                discovery::retried("storage.read", status.code);
                tracing::debug!(chunk = %part.chunk.chunk, %status, "reading from another replica");
                continue;
            }
            part.tried.clear();
            let retries = retries.get_or_insert_with(|| self.retries("storage.read", deadline));
            if let Err(status) = retries.wait(status, map.version).await {
                return (Err(status), buf);
            }
        }
    }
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
