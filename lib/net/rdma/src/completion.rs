//! Completion queues: where the device reports finished requests.

use std::{
    ffi::{c_int, c_uint},
    fmt, io,
    os::fd::{AsFd, AsRawFd, BorrowedFd, RawFd},
    ptr::{self, NonNull},
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
};

use rustix::io::ioctl_fionbio;

use crate::{
    device::Context,
    error::{self, Error},
    ffi,
};

/// Receives the completions of one or more queue pairs.
///
/// Programs either poll all the time, or poll until the queue is empty and then wait for a
/// notification. The descriptor of the queue becomes readable with a notification. It does not
/// block, so it can be used with `epoll`, for example as
/// `tokio::io::unix::AsyncFd<Arc<CompletionQueue>>`:
///
/// 1. Call `poll` until it returns nothing.
/// 2. Call `request_notification`.
/// 3. Call `poll` again, because a request may have completed between the first two steps. If it
///    returns something, start again.
/// 4. Wait until the descriptor is readable, call `take_notifications`, and start again.
///
/// Each queue has a channel for notifications of its own, unlike in libibverbs, where queues can
/// share one. So a notification always belongs to this queue, and taking and acknowledging it is
/// one step.
pub struct CompletionQueue {
    context: Arc<Context>,
    channel: NonNull<ffi::Channel>,
    raw: NonNull<ffi::CompletionQueue>,
    /// The number of entries that no queue pair has reserved.
    free_entries: AtomicU32,
}

// SAFETY: as for Context, the functions of libibverbs may be called by several threads at the same
// time.
unsafe impl Send for CompletionQueue {}
// SAFETY: as for Send.
unsafe impl Sync for CompletionQueue {}

impl CompletionQueue {
    /// Makes a queue for `entries` completions. Its queue pairs must not have more requests in all.
    ///
    /// `vector` selects the interrupt, and thereby usually the processor that handles
    /// notifications. It must be less than `Context::completion_vectors`.
    ///
    /// # Errors
    /// An error of the driver.
    pub fn new(context: &Arc<Context>, entries: u32, vector: u32) -> Result<Arc<Self>, Error> {
        let functions = context.functions();
        // SAFETY: the context is open.
        let channel = unsafe { (functions.create_channel)(context.raw()) };
        let channel =
            NonNull::new(channel).ok_or_else(|| Error::last("ibv_create_comp_channel"))?;
        // SAFETY: the context and the channel are valid. The driver checks both numbers.
        let raw = unsafe {
            (functions.create_completion_queue)(
                context.raw(),
                c_int::try_from(entries).unwrap_or(c_int::MAX),
                ptr::null_mut(),
                channel.as_ptr(),
                c_int::try_from(vector).unwrap_or(c_int::MAX),
            )
        };
        let Some(raw) = NonNull::new(raw) else {
            let error = Error::last("ibv_create_cq");
            destroy_channel(context, channel);
            return Err(error);
        };
        let queue = Self {
            context: context.clone(),
            channel,
            raw,
            free_entries: AtomicU32::new(entries),
        };
        set_nonblocking(queue.as_fd())?;
        Ok(Arc::new(queue))
    }

    pub(crate) fn raw(&self) -> *mut ffi::CompletionQueue {
        self.raw.as_ptr()
    }

    /// Reserves entries for a queue pair. A device that has more completions than entries loses
    /// some of them.
    pub(crate) fn reserve(&self, entries: u32) -> Result<(), Error> {
        let reserve = |free: u32| free.checked_sub(entries);
        let reserved = self
            .free_entries
            .try_update(Ordering::Relaxed, Ordering::Relaxed, reserve);
        reserved.map(|_| ()).map_err(|_| Error::InvalidOption {
            option: "entries",
            reason: "the completion queue has too few entries for the requests of its queue pairs",
        })
    }

    pub(crate) fn release(&self, entries: u32) {
        self.free_entries.fetch_add(entries, Ordering::Relaxed);
    }

    /// Takes finished requests from the queue and returns them, at most as many as fit into
    /// `completions`.
    ///
    /// After a queue pair was dropped, some of its completions may still arrive. To avoid this,
    /// call `QueuePair::fail` and poll until all its requests have completed, before dropping it.
    ///
    /// # Errors
    /// An error of the driver. Then neither the queue nor its queue pairs can be used any more.
    pub fn poll<'a>(&self, completions: &'a mut [Completion]) -> Result<&'a [Completion], Error> {
        // SAFETY: the table of functions is valid as long as the context.
        let poll = unsafe { (*self.context.driver()).poll };
        let poll = poll.ok_or(Error::Unsupported {
            function: "polling",
        })?;
        let space = c_int::try_from(completions.len()).unwrap_or(c_int::MAX);
        // SAFETY: the queue is valid. `Completion` has the layout of the library's structure, and
        // there is space for as many.
        let count = unsafe { poll(self.raw(), space, completions.as_mut_ptr().cast()) };
        match usize::try_from(count) {
            Ok(count) => Ok(&completions[..count]),
            Err(_) => Err(Error::Call {
                call: "ibv_poll_cq",
                source: io::Error::from_raw_os_error(count.saturating_abs()),
            }),
        }
    }

    /// Requests one notification, for the next request that completes.
    ///
    /// # Errors
    /// An error of the driver.
    pub fn request_notification(&self) -> Result<(), Error> {
        // SAFETY: the table of functions is valid as long as the context.
        let request = unsafe { (*self.context.driver()).request_notification };
        let request = request.ok_or(Error::Unsupported {
            function: "notifications",
        })?;
        // SAFETY: the queue is valid.
        error::check("ibv_req_notify_cq", unsafe { request(self.raw(), 0) })
    }

    /// Takes all notifications that have arrived, and returns their number. Afterwards the
    /// descriptor is not readable until the next one.
    ///
    /// # Errors
    /// An error of the kernel, for example because the device was removed.
    pub fn take_notifications(&self) -> Result<u32, Error> {
        let functions = self.context.functions();
        let mut count: c_uint = 0;
        // The loop ends, because each notification needs a call of `request_notification`.
        let result = loop {
            let (mut queue, mut user_context) = (ptr::null_mut(), ptr::null_mut());
            // SAFETY: the channel is valid, and so are the other pointers during the call.
            let result = unsafe {
                (functions.get_notification)(self.channel.as_ptr(), &mut queue, &mut user_context)
            };
            match error::result_of(result) {
                Ok(()) => count += 1,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break Ok(count),
                Err(source) => break Err(Error::of_call("ibv_get_cq_event", source)),
            }
        };
        if count > 0 {
            // SAFETY: the queue is valid. All notifications of the channel belong to it, and this
            // acknowledges exactly those that were taken above.
            unsafe { (functions.acknowledge_notifications)(self.raw(), count) };
        }
        result
    }
}

fn destroy_channel(context: &Context, channel: NonNull<ffi::Channel>) {
    // SAFETY: callers own the channel and do not use it afterwards. No queue uses it.
    let result = unsafe { (context.functions().destroy_channel)(channel.as_ptr()) };
    if result != 0 {
        tracing::warn!(result, "cannot free a channel for notifications");
    }
}

impl AsFd for CompletionQueue {
    fn as_fd(&self) -> BorrowedFd<'_> {
        // SAFETY: the library keeps this descriptor open until the channel is destroyed.
        unsafe { BorrowedFd::borrow_raw((*self.channel.as_ptr()).fd) }
    }
}

impl AsRawFd for CompletionQueue {
    fn as_raw_fd(&self) -> RawFd {
        self.as_fd().as_raw_fd()
    }
}

impl fmt::Debug for CompletionQueue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "CompletionQueue({})", self.context.name())
    }
}

impl Drop for CompletionQueue {
    fn drop(&mut self) {
        // SAFETY: all queue pairs of this queue hold a reference to it, so they have been
        // destroyed. It is destroyed only here.
        let result = unsafe { (self.context.functions().destroy_completion_queue)(self.raw()) };
        if result != 0 {
            tracing::warn!(result, "cannot free a completion queue");
        }
        destroy_channel(&self.context, self.channel);
    }
}

/// The report about a finished request.
#[repr(transparent)]
#[derive(Clone, Copy, Default)]
pub struct Completion(ffi::WorkCompletion);

impl Completion {
    /// The `id` of the request.
    pub fn id(&self) -> u64 {
        self.0.id
    }

    /// The number of the queue pair.
    pub fn queue_pair(&self) -> u32 {
        self.0.queue_pair
    }

    /// What was done, or why the request failed. After the first failure, a queue pair does not
    /// work any more. All its other requests then fail with `Flushed`, also those that were not
    /// `signaled`.
    ///
    /// # Errors
    /// The reason of the failure.
    pub fn result(&self) -> Result<Done, RequestError> {
        let completion = &self.0;
        if completion.status != 0 {
            return Err(RequestError::new(
                completion.status,
                completion.vendor_error,
            ));
        }
        let with = |flag: c_uint| completion.flags & flag != 0;
        Ok(Done {
            length: completion.length,
            immediate: with(ffi::COMPLETION_WITH_IMMEDIATE)
                .then(|| u32::from_be(completion.immediate)),
            invalidated: with(ffi::COMPLETION_WITH_INVALIDATE).then_some(completion.immediate),
        })
    }
}

impl fmt::Debug for Completion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Completion")
            .field("id", &self.id())
            .field("queue_pair", &self.queue_pair())
            .field("result", &self.result())
            .finish()
    }
}

/// A request that succeeded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Done {
    /// The length of the message that a RECV has received. For other requests, it has no meaning.
    pub length: u32,
    /// The number that the peer sent with a message or after a WRITE.
    pub immediate: Option<u32>,
    /// The key of a window of this process that the peer has invalidated with its message.
    pub invalidated: Option<u32>,
}

/// Why a request failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RequestError {
    /// The queue pair failed before this request was finished, or was moved to the error state.
    #[error("the queue pair failed before this request was finished")]
    Flushed,
    /// The peer did not acknowledge the request, because its process, its host or the network is
    /// down.
    #[error("the peer does not answer")]
    NoAnswer,
    /// The peer has not posted enough RECVs.
    #[error("the peer has posted no request to receive a message")]
    ReceiverNotReady,
    /// A message was longer than the memory of the RECV, or longer than the port supports.
    #[error("the message does not fit into the memory of the request")]
    Length,
    /// The memory of the request is not registered for this access.
    #[error("the memory of the request is not registered for this access")]
    LocalAccess,
    /// The peer's memory cannot be accessed with this address and key.
    #[error("the peer refused the access to its memory")]
    RemoteAccess,
    /// The peer refused the request for another reason, for example because the message was too
    /// long for it.
    #[error("the peer refused the request")]
    RemoteRefusal,
    /// Another failure. The numbers have a meaning for the vendor of the device.
    #[error("request failed with status {status} (vendor's code {vendor:#x})")]
    Other {
        /// The status in libibverbs.
        status: u32,
        /// The code of the device.
        vendor: u32,
    },
}

impl RequestError {
    /// Converts a value of `enum ibv_wc_status`.
    fn new(status: c_uint, vendor: u32) -> Self {
        match status {
            1 => Self::Length,
            4 | 8 => Self::LocalAccess,
            5 => Self::Flushed,
            9 | 11 => Self::RemoteRefusal,
            10 => Self::RemoteAccess,
            12 => Self::NoAnswer,
            13 => Self::ReceiverNotReady,
            status => Self::Other { status, vendor },
        }
    }
}

/// Makes reads of a descriptor return at once when there is nothing to read.
fn set_nonblocking(fd: BorrowedFd<'_>) -> Result<(), Error> {
    ioctl_fionbio(fd, true).map_err(|error| Error::of_call("ioctl(FIONBIO)", error.into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn completions_are_decoded() {
        let mut raw = ffi::WorkCompletion::default();
        raw.length = 100;
        raw.immediate = 5_u32.to_be();
        raw.flags = ffi::COMPLETION_WITH_IMMEDIATE;
        let done = Completion(raw).result().unwrap();
        assert_eq!(
            (done.length, done.immediate, done.invalidated),
            (100, Some(5), None)
        );
        raw.flags = ffi::COMPLETION_WITH_INVALIDATE;
        raw.immediate = 0x1234;
        let done = Completion(raw).result().unwrap();
        assert_eq!((done.immediate, done.invalidated), (None, Some(0x1234)));
        raw.status = 5;
        assert_eq!(Completion(raw).result(), Err(RequestError::Flushed));
        raw.status = 77;
        raw.vendor_error = 3;
        let expected = RequestError::Other {
            status: 77,
            vendor: 3,
        };
        assert_eq!(Completion(raw).result(), Err(expected));
    }
}
