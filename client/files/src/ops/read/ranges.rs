//! Reading many ranges of open files with one call.
//!
//! With a `Lending`, TCP puts the bytes of large reads into the memory of the caller
//! (protocol ZC2). Otherwise each byte is copied once, from the buffer that the network has filled.
//! Long ranges are read in segments. So the buffers of one call are bounded however much it reads,
//! and bytes are copied while others are still under way.

use common::buf::Lending;
use discovery::is_silence;
use futures::{
    future::BoxFuture,
    stream::{FuturesUnordered, StreamExt},
};
use types::status::Status;

use crate::{FileSystem, Landed, ReadInto, read::Freshness, tables::handles::HandleId};

/// Long ranges are cut at multiples of this, which is also a multiple of most chunk sizes.
const SEGMENT_BYTES: usize = 4 << 20;
/// Shorter reads share their requests, which saves more than a copy costs.
const LANDED_MIN: usize = 128 << 10;
/// The bytes of the segments that are read at the same time. Large reads are fastest if
/// `ClientOptions::free_buffer_bytes` is at least this.
const BYTES_MAX: usize = 64 << 20;
/// How many segments are read at the same time. This many small ones fill several requests to each
/// storage node.
const SEGMENTS_MAX: usize = 1024;

/// A range of an open file, and the memory for its bytes.
#[derive(Debug)]
pub struct FileRange<'a> {
    /// The open file.
    pub handle: HandleId,
    /// The position of the first byte in the file.
    pub offset: u64,
    /// The memory. The range is as long as this.
    pub into: &'a mut [u8],
}

/// A part of a range that is read at once.
struct Segment<'a> {
    /// The position of the range among those of the call.
    range: usize,
    /// The position of the segment in its range.
    start: usize,
    handle: HandleId,
    offset: u64,
    into: &'a mut [u8],
    lending: Option<Lending>,
}

/// The result of a segment.
struct Ended {
    range: usize,
    start: usize,
    length: usize,
    read: Result<usize, Status>,
}

impl FileSystem {
    /// Reads several ranges of one or several files at the same time, each into the memory that it
    /// names. With `lending`, this needs no copy where the transport allows that.
    ///
    /// Returns for each range, in their order, how many bytes were read. This is less than the
    /// length of the range only if the file ends before. Ranges can go beyond the end of the file,
    /// but this costs a request for its length ([`Freshness::UpToEnd`]).
    ///
    /// # Errors
    /// Each range has its own result, with the errors of [`read`](Self::read). The content of its
    /// memory is undefined after an error. If a server that a range needs does not answer in time,
    /// ranges that were not begun fail too.
    pub fn read_ranges<'a>(
        &'a self,
        ranges: Vec<FileRange<'a>>,
        lending: Option<Lending>,
    ) -> BoxFuture<'a, Vec<Result<usize, Status>>> {
        Box::pin(async move {
            // What is known of each range: it has at most this many bytes.
            let mut results: Vec<_> = ranges.iter().map(|range| Ok(range.into.len())).collect();
            let mut segments = Vec::new();
            for (index, range) in ranges.into_iter().enumerate() {
                self.count_own(
                    range.handle,
                    types::usage::Load::read(range.into.len() as u64),
                );
                // Only a part of one chunk can land.
                let chunk = self
                    .ctx
                    .handles
                    .file(range.handle)
                    .map_or(0, |open| open.file.layout.chunk_size as usize);
                let lending = lending.filter(|_| chunk >= LANDED_MIN);
                let step = lending.map_or(SEGMENT_BYTES, |_| chunk.min(SEGMENT_BYTES));
                cut(index, range, step, lending, &mut segments);
            }
            let (mut waiting, mut running) =
                (segments.into_iter().peekable(), FuturesUnordered::new());
            let (mut bytes, mut outage) = (0, None);
            loop {
                while let Some(segment) = waiting.next_if(|next| {
                    let fits = bytes + next.into.len() <= BYTES_MAX && running.len() < SEGMENTS_MAX;
                    fits || running.is_empty()
                }) {
                    let result = &mut results[segment.range];
                    let is_needed = result.as_ref().is_ok_and(|length| segment.start < *length);
                    match &outage {
                        _ if !is_needed => {}
                        Some(status) => *result = Err(Status::clone(status)),
                        None => {
                            bytes += segment.into.len();
                            running.push(self.read_segment(segment));
                        }
                    }
                }
                let Some(ended) = running.next().await else {
                    return results;
                };
                bytes -= ended.length;
                if let Err(status) = &ended.read
                    && is_silence(status.code)
                {
                    outage = Some(status.clone());
                }
                add(ended, &mut results);
            }
        })
    }

    async fn read_segment(&self, segment: Segment<'_>) -> Ended {
        let (range, start, length) = (segment.range, segment.start, segment.into.len());
        Ended {
            range,
            start,
            length,
            read: self.fill(segment).await,
        }
    }

    async fn fill(&self, segment: Segment<'_>) -> Result<usize, Status> {
        let Segment {
            handle,
            offset,
            into,
            ..
        } = segment;
        let wanted = u32::try_from(into.len()).expect("a segment has at most SEGMENT_BYTES");
        let loan = segment
            .lending
            .filter(|_| into.len() >= LANDED_MIN)
            .map(|it| it.lend(into));
        let target = loan
            .as_ref()
            .map_or(ReadInto::Buffer(wanted, Freshness::UpToEnd), |it| {
                ReadInto::Program(it.buf())
            });
        let read = self.read(handle, offset, target).await?;
        drop(loan);
        if read.landed == Landed::There {
            return Ok(into.len());
        }
        let bytes = read.bytes.as_deref().unwrap_or_default();
        into[..bytes.len()].copy_from_slice(bytes);
        Ok(bytes.len())
    }
}

/// Appends the segments of a range. An empty range has none.
fn cut<'a>(
    index: usize,
    range: FileRange<'a>,
    step: usize,
    lending: Option<Lending>,
    segments: &mut Vec<Segment<'a>>,
) {
    let (mut start, mut offset, mut rest) = (0, range.offset, range.into);
    while !rest.is_empty() {
        let behind = usize::try_from(offset % step as u64);
        let behind = behind.expect("less than SEGMENT_BYTES");
        let length = rest.len().min(step - behind);
        let (into, after) = rest.split_at_mut(length);
        segments.push(Segment {
            range: index,
            start,
            handle: range.handle,
            offset,
            into,
            lending,
        });
        rest = after;
        start += length;
        // A file cannot be this long, so the rest of such a range lies beyond its end anyway.
        offset = offset.saturating_add(length as u64);
    }
}

/// Adds the result of a segment to that of its range, which ends where its first short segment
/// ends.
fn add(ended: Ended, results: &mut [Result<usize, Status>]) {
    let result = &mut results[ended.range];
    match (ended.read, &mut *result) {
        (Ok(read), Ok(length)) if read < ended.length => {
            *length = (*length).min(ended.start + read);
        }
        (Err(status), Ok(_)) => *result = Err(status),
        (Ok(_), _) | (_, Err(_)) => {}
    }
}
