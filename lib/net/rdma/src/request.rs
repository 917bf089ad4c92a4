//! Requests (work requests in libibverbs) and their conversion for the driver.

use std::{ffi::c_int, io, ptr};

use crate::{
    ffi::{self, Zeroed},
    memory::{Binding, RemoteMemory, Segment},
};

/// The maximum number of requests that one call passes to the driver. Longer slices need several
/// calls. The requests of a call are prepared on the stack.
const BATCH: usize = 32;

/// A request for the send queue of a queue pair.
#[derive(Clone, Copy, Debug)]
pub struct SendRequest<'a> {
    /// Returned with the completion.
    pub id: u64,
    /// What to do.
    pub operation: Operation<'a>,
    /// The memory of this process: the source of SEND and WRITE, and the destination of READ. Empty
    /// for other operations.
    pub data: Data<'a>,
    /// Whether the request has a completion if it succeeds. Requests of a queue complete in order,
    /// so a completion also stands for all earlier requests. The last request must be signaled at
    /// least once for each full queue, because the driver frees entries only with completions.
    pub signaled: bool,
    /// Whether the request waits until all earlier READs of the queue have completed. Without this,
    /// a SEND can overtake a READ that was posted before it.
    pub fenced: bool,
}

/// What a request of the send queue does.
#[derive(Clone, Copy, Debug)]
pub enum Operation<'a> {
    /// Sends a message to a RECV of the peer.
    Send,
    /// Like `Send`, and gives the peer a number in the completion.
    SendWithImmediate(u32),
    /// Like `Send`, and invalidates the key of a window of the peer.
    SendAndInvalidate(u32),
    /// Reads memory of the peer.
    Read(RemoteMemory),
    /// Writes to memory of the peer, which gets no completion.
    Write(RemoteMemory),
    /// Like `Write`. Afterwards a RECV of the peer completes with this number.
    WriteWithImmediate(RemoteMemory, u32),
    /// Gives the peer access to memory through a window.
    Bind(Binding<'a>),
    /// Invalidates the key of a window of this process.
    Invalidate(u32),
}

/// The memory of a request.
#[derive(Clone, Copy, Debug)]
pub enum Data<'a> {
    /// Parts of regions, one after the other.
    Segments(&'a [Segment]),
    /// Bytes that are copied into the request when it is posted. They need no registration and can
    /// be reused at once. This is the fastest way for short messages, up to
    /// `QueuePairOptions::inline_bytes`. It works only for SEND and WRITE.
    Inline(&'a [u8]),
}

impl Data<'_> {
    /// No data.
    pub const EMPTY: Self = Self::Segments(&[]);
}

/// A request for the receive queue of a queue pair. It receives one message.
#[derive(Clone, Copy, Debug)]
pub struct ReceiveRequest<'a> {
    /// Returned with the completion.
    pub id: u64,
    /// Where to store the message.
    pub segments: &'a [Segment],
}

/// Some requests could not be posted.
#[derive(Debug, thiserror::Error)]
#[error("only {posted} requests could be posted: {source}")]
pub struct PostError {
    /// The number of requests, from the first one, that were posted. Their memory is in use until
    /// they complete.
    pub posted: usize,
    /// Why the next one was refused. `ENOMEM` usually means that the queue is full.
    pub source: io::Error,
}

/// A request of the library with a pointer to the next one.
pub(crate) trait Linked: Zeroed + Copy {
    fn set_next(&mut self, next: *mut Self);
}

impl Linked for ffi::SendRequest {
    fn set_next(&mut self, next: *mut Self) {
        self.next = next;
    }
}

impl Linked for ffi::ReceiveRequest {
    fn set_next(&mut self, next: *mut Self) {
        self.next = next;
    }
}

/// Converts requests with `prepare`, and passes them in batches to `post`, which gets the first of
/// a linked list and a pointer for the first request that was refused.
///
/// `prepare` also gets a segment that is valid until `post` returns, for data that has none.
pub(crate) fn post_in_batches<R, L: Linked>(
    requests: &[R],
    prepare: impl Fn(&R, &mut ffi::Segment) -> L,
    mut post: impl FnMut(*mut L, *mut *mut L) -> c_int,
) -> Result<(), PostError> {
    for (batch, requests) in requests.chunks(BATCH).enumerate() {
        let mut inline = [ffi::Segment::default(); BATCH];
        let mut prepared = [L::zeroed(); BATCH];
        let prepared = &mut prepared[..requests.len()];
        for ((request, prepared), inline) in requests.iter().zip(&mut *prepared).zip(&mut inline) {
            *prepared = prepare(request, inline);
        }
        let first = link(prepared);
        let mut refused = ptr::null_mut();
        let result = post(first, &mut refused);
        if result != 0 {
            let source = match result {
                -1 => io::Error::last_os_error(),
                error => io::Error::from_raw_os_error(error.saturating_abs()),
            };
            // If the driver names no request, it may have accepted all of them and failed
            // afterwards.
            let accepted = if refused.is_null() {
                requests.len()
            } else {
                (refused.addr() - first.addr()) / size_of::<L>()
            };
            return Err(PostError {
                posted: batch * BATCH + accepted,
                source,
            });
        }
    }
    Ok(())
}

/// Links requests to a list and returns the first one. There is at least one.
fn link<L: Linked>(requests: &mut [L]) -> *mut L {
    let count = requests.len();
    let first = requests.as_mut_ptr();
    for index in 1..count {
        // SAFETY: both indexes are inside the slice, which is not used through other references
        // here.
        unsafe { (*first.add(index - 1)).set_next(first.add(index)) };
    }
    first
}

impl SendRequest<'_> {
    /// Converts the request. `inline` must live until the result was posted.
    pub(crate) fn prepare(&self, inline: &mut ffi::Segment) -> ffi::SendRequest {
        let mut prepared = ffi::SendRequest::zeroed();
        prepared.id = self.id;
        if self.signaled {
            prepared.flags |= ffi::SEND_SIGNALED;
        }
        if self.fenced {
            prepared.flags |= ffi::SEND_FENCED;
        }
        match self.data {
            Data::Segments(segments) => {
                (prepared.segments, prepared.segment_count) = describe(segments);
            }
            Data::Inline(bytes) => {
                inline.address = bytes.as_ptr().expose_provenance() as u64;
                // The driver refuses data of this length.
                inline.length = u32::try_from(bytes.len()).unwrap_or(u32::MAX);
                prepared.flags |= ffi::SEND_INLINE;
                (prepared.segments, prepared.segment_count) = (inline, 1);
            }
        }
        self.operation.prepare(&mut prepared);
        prepared
    }
}

impl Operation<'_> {
    fn prepare(&self, prepared: &mut ffi::SendRequest) {
        let mut remote = |memory: &RemoteMemory| {
            prepared.remote_address = memory.address;
            prepared.remote_key = memory.key;
        };
        match self {
            Self::Send => prepared.opcode = ffi::OPCODE_SEND,
            Self::SendWithImmediate(number) => {
                prepared.opcode = ffi::OPCODE_SEND_WITH_IMMEDIATE;
                prepared.immediate = number.to_be();
            }
            Self::SendAndInvalidate(key) => {
                prepared.opcode = ffi::OPCODE_SEND_AND_INVALIDATE;
                prepared.immediate = *key;
            }
            Self::Read(memory) => {
                remote(memory);
                prepared.opcode = ffi::OPCODE_READ;
            }
            Self::Write(memory) => {
                remote(memory);
                prepared.opcode = ffi::OPCODE_WRITE;
            }
            Self::WriteWithImmediate(memory, number) => {
                remote(memory);
                prepared.opcode = ffi::OPCODE_WRITE_WITH_IMMEDIATE;
                prepared.immediate = number.to_be();
            }
            Self::Bind(binding) => {
                binding.fill(prepared);
                prepared.opcode = ffi::OPCODE_BIND;
            }
            Self::Invalidate(key) => {
                prepared.opcode = ffi::OPCODE_INVALIDATE;
                prepared.immediate = *key;
            }
        }
    }
}

impl ReceiveRequest<'_> {
    pub(crate) fn prepare(&self) -> ffi::ReceiveRequest {
        let (segments, segment_count) = describe(self.segments);
        let mut prepared = ffi::ReceiveRequest::zeroed();
        prepared.id = self.id;
        prepared.segments = segments;
        prepared.segment_count = segment_count;
        prepared
    }
}

/// The pointer and the length of segments. The driver refuses more segments than the queue pair
/// supports.
fn describe(segments: &[Segment]) -> (*const ffi::Segment, c_int) {
    let count = c_int::try_from(segments.len()).unwrap_or(c_int::MAX);
    // `Segment` has the layout of the library's structure.
    (segments.as_ptr().cast(), count)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A driver that accepts `space` requests and remembers their ids.
    struct Queue {
        space: usize,
        ids: Vec<u64>,
        calls: usize,
    }

    impl Queue {
        fn post(
            &mut self,
            mut next: *mut ffi::SendRequest,
            refused: *mut *mut ffi::SendRequest,
        ) -> c_int {
            self.calls += 1;
            while !next.is_null() {
                if self.ids.len() == self.space {
                    // SAFETY: `post_in_batches` passes a valid pointer.
                    unsafe { *refused = next };
                    return libc::ENOMEM;
                }
                // SAFETY: the requests are valid during the call.
                let request = unsafe { *next };
                self.ids.push(request.id);
                next = request.next;
            }
            0
        }
    }

    fn post(count: u64, space: usize) -> (Result<(), PostError>, Queue) {
        let request = |id| SendRequest {
            id,
            operation: Operation::Send,
            data: Data::EMPTY,
            signaled: true,
            fenced: false,
        };
        let requests: Vec<_> = (0..count).map(request).collect();
        let mut queue = Queue {
            space,
            ids: Vec::new(),
            calls: 0,
        };
        let result = post_in_batches(&requests, SendRequest::prepare, |first, refused| {
            queue.post(first, refused)
        });
        (result, queue)
    }

    #[test]
    fn all_requests_are_posted_in_order() {
        for count in [0, 1, 2, 31, 32, 33, 70] {
            let (result, queue) = post(count, 100);
            assert!(result.is_ok());
            assert!(queue.ids.into_iter().eq(0..count));
            assert_eq!(queue.calls, usize::try_from(count).unwrap().div_ceil(BATCH));
        }
    }

    #[test]
    fn a_full_queue_reports_how_many_were_posted() {
        for space in 0..40 {
            let (result, queue) = post(40, space);
            let error = result.unwrap_err();
            assert_eq!((error.posted, queue.ids.len()), (space, space));
            assert_eq!(error.source.raw_os_error(), Some(libc::ENOMEM));
        }
    }

    #[test]
    fn a_driver_that_names_no_request_may_have_accepted_all() {
        let request = ReceiveRequest {
            id: 1,
            segments: &[],
        };
        let prepare = |request: &ReceiveRequest<'_>, _: &mut ffi::Segment| request.prepare();
        let result = post_in_batches(&[request; 40], prepare, |_, _| -libc::EIO);
        let error = result.unwrap_err();
        assert_eq!(error.posted, BATCH);
        assert_eq!(error.source.raw_os_error(), Some(libc::EIO));
    }

    #[test]
    fn inline_data_is_described_by_a_segment_of_its_own() {
        let mut inline = ffi::Segment::default();
        let request = SendRequest {
            id: 5,
            operation: Operation::SendWithImmediate(9),
            data: Data::Inline(b"hello"),
            signaled: false,
            fenced: true,
        };
        let prepared = request.prepare(&mut inline);
        assert_eq!(prepared.flags, ffi::SEND_INLINE | ffi::SEND_FENCED);
        assert_eq!((prepared.segment_count, inline.length), (1, 5));
        assert_eq!(prepared.immediate, 9_u32.to_be());
        assert!(ptr::eq(prepared.segments, &raw const inline));
    }
}
