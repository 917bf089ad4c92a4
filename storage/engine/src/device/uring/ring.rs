//! The io_uring of one disk: callers submit operations directly to the kernel, and one task handles
//! completions.
//!
//! There is no dedicated thread. Waking one, which then wakes the caller, left the device idle for
//! a fifth of the time. Instead, the task waits until the ring's descriptor is readable, like for a
//! socket, on the threads that also run the callers. It handles one batch of completions, lets the
//! notified callers run, and then handles the next batch. So the device gets new work before all
//! completions have been handled. Operations that arrive in the meantime are collected, because on
//! a virtual machine each submission costs one exit to the host.
//!
//! The task does not busy-wait. Waiting 10 to 200 microseconds for callers did not increase the
//! number of 4 KiB reads on two cores, and cost up to 3 microseconds more processor time per read,
//! because it blocks the core that the callers need.
//!
//! Invariant: an operation in flight is listed in `InFlight` and owns its memory and its file until
//! its completion has been handled. If the ring ends before that, the memory is leaked, because the
//! kernel may still use it.

use std::{
    fmt,
    fs::File,
    io,
    mem::ManuallyDrop,
    os::fd::{AsRawFd, RawFd},
    sync::Arc,
};

use common::{
    buf::SharedBuf,
    env::yield_to_ready_tasks,
    sync::{Mutex, Permit},
};
use io_uring::{IoUring, opcode, squeue, types};
use tokio::{
    io::{Interest, unix::AsyncFd},
    sync::oneshot,
};

use super::registered::{Registered, Slot};
use crate::device::{DeviceRead, ReadResult, ReadTarget, closed, files::OpenFile};

/// The number of completions that are handled before the notified callers can run.
const COMPLETION_BATCH: usize = 16;

/// The maximum number of operations that are collected while a holder is about to submit them.
const GATHERED_MAX: usize = 32;

/// How often the kernel may temporarily refuse a submission.
const REFUSALS_MAX: u32 = 1000;

/// One I/O operation, with everything it needs until it ends.
pub(super) struct Operation {
    file: Arc<OpenFile>,
    offset: u64,
    /// The number of bytes transferred so far.
    done: usize,
    file_slot: Option<Slot>,
    region_slot: Option<Slot>,
    kind: Kind,
    /// That of a read is in its `ReadResults`.
    _permit: Option<Permit>,
}

/// Whether a write is durable when it completes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Durable {
    Yes,
    No,
}

impl Durable {
    fn flags(self) -> i32 {
        match self {
            Self::Yes => libc::RWF_DSYNC,
            Self::No => 0,
        }
    }
}

/// The results of reads that were submitted together. They are sent when the last read has dropped
/// this.
pub(super) struct ReadResults {
    results: Mutex<Vec<ReadResult>>,
    sender: Option<oneshot::Sender<Vec<ReadResult>>>,
    _permits: Permit,
}

impl ReadResults {
    /// For one read for each permit.
    pub(super) fn new(permits: Permit) -> (Arc<Self>, oneshot::Receiver<Vec<ReadResult>>) {
        // A read gets no result if the ring fails. An error without a message needs no allocation.
        let results = (0..permits.count()).map(|_| Err(io::ErrorKind::BrokenPipe.into()));
        let (sender, receiver) = oneshot::channel();
        let results = Self {
            results: Mutex::new(results.collect()),
            sender: Some(sender),
            _permits: permits,
        };
        (Arc::new(results), receiver)
    }

    pub(super) fn set(&self, index: usize, result: ReadResult) {
        self.results.lock()[index] = result;
    }
}

impl Drop for ReadResults {
    fn drop(&mut self) {
        if let Some(sender) = self.sender.take() {
            // The caller may have been cancelled.
            drop(sender.send(std::mem::take(self.results.get_mut())));
        }
    }
}

enum Kind {
    /// With its place among the results.
    Read(ReadTarget, Arc<ReadResults>, usize),
    Write(SharedBuf, Durable, oneshot::Sender<io::Result<()>>),
    Sync(oneshot::Sender<io::Result<()>>),
}

impl Operation {
    pub(super) fn read(
        file: Arc<OpenFile>,
        read: DeviceRead,
        results: Arc<ReadResults>,
        index: usize,
    ) -> Self {
        Self::new(
            file,
            read.offset,
            Kind::Read(read.into, results, index),
            None,
        )
    }

    pub(super) fn write(
        file: Arc<OpenFile>,
        offset: u64,
        data: SharedBuf,
        durable: Durable,
        sender: oneshot::Sender<io::Result<()>>,
        permit: Permit,
    ) -> Self {
        Self::new(
            file,
            offset,
            Kind::Write(data, durable, sender),
            Some(permit),
        )
    }

    pub(super) fn sync(
        file: Arc<OpenFile>,
        sender: oneshot::Sender<io::Result<()>>,
        permit: Permit,
    ) -> Self {
        Self::new(file, 0, Kind::Sync(sender), Some(permit))
    }

    fn new(file: Arc<OpenFile>, offset: u64, kind: Kind, permit: Option<Permit>) -> Self {
        Self {
            file,
            offset,
            done: 0,
            file_slot: None,
            region_slot: None,
            kind,
            _permit: permit,
        }
    }

    /// Finds the slots of the file and the region. They are in use until the operation has ended.
    fn take_slots(&mut self, registered: &mut Registered, ring: &IoUring) {
        self.file_slot = registered.take_file(ring, &self.file);
        self.region_slot = match &self.kind {
            Kind::Read(ReadTarget::Own(buf), ..) => registered.take_region(ring, &buf.region()),
            Kind::Write(data, ..) => registered.take_region(ring, &data.region()),
            // The other process frees this memory when it wants.
            Kind::Read(ReadTarget::Foreign(_), ..) | Kind::Sync(_) => None,
        };
    }

    /// The ring's entry for the remaining part of the operation.
    fn entry(&mut self) -> squeue::Entry {
        let (fd, flags) = match self.file_slot {
            Some(slot) => (types::Fd(slot.file()), squeue::Flags::FIXED_FILE),
            None => (types::Fd(self.file.as_raw_fd()), squeue::Flags::empty()),
        };
        let offset = self.offset + self.done as u64;
        let entry = match &mut self.kind {
            Kind::Read(into, ..) => {
                let (start, length) = into.memory();
                let (start, length) = (
                    start.wrapping_add(self.done),
                    transfer_length(length - self.done),
                );
                match self.region_slot {
                    Some(slot) => opcode::ReadFixed::new(fd, start, length, slot.buffer())
                        .offset(offset)
                        .build(),
                    None => opcode::Read::new(fd, start, length).offset(offset).build(),
                }
            }
            Kind::Write(data, durable, _) => {
                let (rest, durable) = (&data[self.done..], durable.flags());
                let (start, length) = (rest.as_ptr(), transfer_length(rest.len()));
                match self.region_slot {
                    Some(slot) => opcode::WriteFixed::new(fd, start, length, slot.buffer())
                        .offset(offset)
                        .rw_flags(durable)
                        .build(),
                    None => opcode::Write::new(fd, start, length)
                        .offset(offset)
                        .rw_flags(durable)
                        .build(),
                }
            }
            Kind::Sync(_) => opcode::Fsync::new(fd)
                .flags(types::FsyncFlags::DATASYNC)
                .build(),
        };
        entry.flags(flags)
    }

    /// Records a completion. Returns true when the operation is complete.
    fn advance(&mut self, transferred: usize) -> io::Result<bool> {
        let length = match &mut self.kind {
            Kind::Read(into, ..) => into.memory().1,
            Kind::Write(data, ..) => data.len(),
            Kind::Sync(_) => return Ok(true),
        };
        if transferred == 0 {
            return Err(match &self.kind {
                Kind::Read(..) => io::ErrorKind::UnexpectedEof.into(),
                Kind::Write(..) | Kind::Sync(_) => io::ErrorKind::WriteZero.into(),
            });
        }
        self.done += transferred;
        Ok(self.done >= length)
    }

    /// Sends the result to the waiting caller.
    fn finish(self, result: io::Result<()>) {
        // The caller may have been cancelled.
        match self.kind {
            Kind::Read(ReadTarget::Own(buf), results, index) => {
                results.set(index, result.map(|()| Some(buf)))
            }
            // The buffer is given back before the caller continues.
            Kind::Read(ReadTarget::Foreign(into), results, index) => {
                drop(into);
                results.set(index, result.map(|()| None));
            }
            Kind::Write(_, _, sender) | Kind::Sync(sender) => drop(sender.send(result)),
        }
    }
}

/// The kernel transfers less than 2 GiB at a time. The rest follows in another entry.
fn transfer_length(length: usize) -> u32 {
    const TRANSFER_BYTES_MAX: u32 = 1 << 30;
    u32::try_from(length).map_or(TRANSFER_BYTES_MAX, |length| length.min(TRANSFER_BYTES_MAX))
}

/// See the description of this module.
pub(super) struct Ring {
    waiting: Mutex<Waiting>,
    kernel: Mutex<Kernel>,
    /// The descriptor of the ring. It is valid as long as `kernel` exists.
    fd: RawFd,
}

impl fmt::Debug for Ring {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let waiting = self.waiting.lock().operations.len();
        f.debug_struct("Ring").field("waiting", &waiting).finish()
    }
}

impl AsRawFd for Ring {
    fn as_raw_fd(&self) -> RawFd {
        self.fd
    }
}

/// Operations that have not been submitted to the kernel yet.
#[derive(Default)]
struct Waiting {
    operations: Vec<Operation>,
    /// The number of holders that will submit the waiting operations soon: the reaper, while it
    /// lets notified callers run, and callers that are about to start several operations.
    holders: usize,
    closed: bool,
}

impl Ring {
    /// # Errors
    /// When the kernel lacks io_uring or does not allow it.
    pub(super) fn new(depth: u32) -> io::Result<Self> {
        let entries = (depth + 1).next_power_of_two();
        // Do not interrupt the submitting thread for completions. They are processed when it next
        // enters the kernel, which happens all the time, or at the next tick. Kernels
        // before 5.19 do not support this.
        let ring = match IoUring::builder().setup_coop_taskrun().build(entries) {
            Err(error) if error.kind() == io::ErrorKind::InvalidInput => IoUring::new(entries)?,
            ring => ring?,
        };
        Ok(Self {
            waiting: Mutex::default(),
            fd: ring.as_raw_fd(),
            kernel: Mutex::new(Kernel {
                registered: Registered::new(&ring),
                ring,
                in_flight: InFlight::new(depth),
                spare: Vec::new(),
            }),
        })
    }

    /// The same ring without registered files and memory. An idle ring would keep them after they
    /// were removed or freed.
    pub(super) fn without_registrations(mut self) -> Self {
        self.kernel.get_mut().registered.register_nothing();
        self
    }

    /// See `UringDevice::hold_until_written`.
    pub(super) fn hold_until_written(&self, file: &File) -> io::Result<()> {
        let kernel = self.kernel.lock();
        kernel.registered.keep(&kernel.ring, file)
    }

    /// Submits operations, or leaves that to a thread that is submitting now or to a holder that
    /// will do so soon.
    pub(super) fn push(&self, operations: impl IntoIterator<Item = Operation>) -> io::Result<()> {
        {
            let mut waiting = self.waiting.lock();
            if waiting.closed {
                return Err(closed());
            }
            waiting.operations.extend(operations);
            if waiting.holders > 0 && waiting.operations.len() < GATHERED_MAX {
                return Ok(());
            }
        }
        self.submit();
        Ok(())
    }

    /// Submits all waiting operations, unless another thread is doing so. That thread checks again
    /// afterwards.
    fn submit(&self) {
        while let Some(mut kernel) = self.kernel.try_lock() {
            let submitted = kernel.submit(&self.waiting);
            drop(kernel);
            if let Err(error) = submitted {
                return self.fail(&error);
            }
            if self.waiting.lock().operations.is_empty() {
                return;
            }
        }
    }

    /// Handles one batch of completions. Returns their number.
    fn reap(&self) -> usize {
        let (reaped, result) = self.kernel.lock().reap(COMPLETION_BATCH);
        if let Err(error) = result {
            self.fail(&error);
        }
        reaped
    }

    /// Allows operations to be delayed until `release`.
    pub(super) fn hold(&self) {
        self.waiting.lock().holders += 1;
    }

    /// Submits all waiting operations, even if there are other holders. Otherwise overlapping
    /// holders could delay an operation forever.
    pub(super) fn release(&self) {
        let left = {
            let mut waiting = self.waiting.lock();
            waiting.holders -= 1;
            !waiting.operations.is_empty()
        };
        if left {
            self.submit();
        }
    }

    /// Submits operations that were queued while the kernel's lock was held, unless a holder will
    /// submit them soon.
    fn submit_remaining(&self) {
        let left = {
            let waiting = self.waiting.lock();
            waiting.holders == 0 && !waiting.operations.is_empty()
        };
        if left {
            self.submit();
        }
    }

    /// Accepts no more operations, and reports an error to the callers of waiting ones.
    fn fail(&self, error: &io::Error) {
        tracing::error!(%error, "the io_uring of a disk has failed");
        let operations = {
            let mut waiting = self.waiting.lock();
            waiting.closed = true;
            std::mem::take(&mut waiting.operations)
        };
        drop(operations);
    }

    /// Releases files that are no longer open.
    pub(super) fn release_files(&self) {
        self.with_kernel(|kernel| kernel.registered.release_files(&kernel.ring));
    }

    /// Releases memory that was freed.
    fn release_regions(&self) {
        self.with_kernel(|kernel| kernel.registered.release_regions(&kernel.ring));
    }

    /// Runs `work` under the lock. Afterwards, submits operations of callers that found the lock
    /// taken.
    fn with_kernel(&self, work: impl FnOnce(&mut Kernel)) {
        work(&mut self.kernel.lock());
        self.submit_remaining();
    }

    /// Accepts no more operations, and blocks until all running ones have ended.
    pub(super) fn close(&self) {
        {
            let mut waiting = self.waiting.lock();
            waiting.closed = true;
        }
        let mut kernel = self.kernel.lock();
        let mut drained = kernel.submit(&self.waiting);
        while drained.is_ok() && !kernel.in_flight.is_empty() {
            drained = kernel.wait();
        }
        if kernel.in_flight.is_empty() {
            kernel.registered.release_kept(&kernel.ring);
        }
        drop(kernel);
        if let Err(error) = drained {
            self.fail(&error);
        }
    }
}

/// Registers the ring's descriptor with the runtime.
pub(super) fn completions(ring: Arc<Ring>) -> io::Result<AsyncFd<Arc<Ring>>> {
    // SAFETY: the descriptor is open and does not change as long as the ring exists, and the ring
    // is held here.
    let registered = unsafe { AsyncFd::register_with_interest(ring, Interest::READABLE) };
    Ok(registered?)
}

/// The task that handles completions.
pub(super) async fn reap(completions: AsyncFd<Arc<Ring>>) {
    let ring = completions.get_ref();
    // An error means that the runtime is shutting down.
    while let Ok(mut ready) = completions.readable().await {
        ready.clear_ready();
        loop {
            let reaped = ring.reap();
            if reaped > 1 {
                ring.hold();
                yield_to_ready_tasks().await;
                ring.release();
            } else {
                ring.submit_remaining();
            }
            if reaped < COMPLETION_BATCH {
                break;
            }
        }
        ring.release_regions();
    }
}

/// The operations that the kernel is processing, by index.
struct InFlight {
    slots: ManuallyDrop<Vec<Option<Operation>>>,
    free: Vec<usize>,
}

impl InFlight {
    fn new(depth: u32) -> Self {
        let depth = depth as usize;
        Self {
            slots: ManuallyDrop::new((0..depth).map(|_| None).collect()),
            free: (0..depth).rev().collect(),
        }
    }

    fn is_empty(&self) -> bool {
        self.free.len() == self.slots.len()
    }
}

impl Drop for InFlight {
    fn drop(&mut self) {
        if self.is_empty() {
            // SAFETY: dropped once, here, and not used after.
            unsafe { ManuallyDrop::drop(&mut self.slots) };
        }
    }
}

/// The kernel's side of a ring.
struct Kernel {
    ring: IoUring,
    registered: Registered,
    in_flight: InFlight,
    /// A buffer that is swapped with the vector of waiting operations, so that neither needs a new
    /// allocation.
    spare: Vec<Operation>,
}

impl Kernel {
    fn submit(&mut self, waiting: &Mutex<Waiting>) -> io::Result<()> {
        let mut operations = std::mem::take(&mut self.spare);
        std::mem::swap(&mut waiting.lock().operations, &mut operations);
        for operation in operations.drain(..) {
            self.start(operation)?;
        }
        self.spare = operations;
        self.enter()
    }

    /// Submits all entries to the kernel.
    fn enter(&mut self) -> io::Result<()> {
        let mut refusals = 0;
        while !self.ring.submission().is_empty() {
            match self.ring.submit() {
                Err(error) if is_transient(&error) && refusals < REFUSALS_MAX => {
                    refusals += 1;
                    std::thread::yield_now();
                }
                entered => drop(entered?),
            }
        }
        Ok(())
    }

    /// Blocks until at least one operation has completed.
    fn wait(&mut self) -> io::Result<()> {
        match self.ring.submit_and_wait(1) {
            Err(error) if !is_transient(&error) => Err(error),
            _ => self.reap(usize::MAX).1,
        }
    }

    fn start(&mut self, mut operation: Operation) -> io::Result<()> {
        operation.take_slots(&mut self.registered, &self.ring);
        // The number of permits limits the number of operations, so there is a free index.
        let index = self.in_flight.free.pop();
        let index = index.ok_or_else(|| io::Error::other("more operations than permits"))?;
        let entry = self.in_flight.slots[index].insert(operation).entry();
        self.push(&entry.user_data(index as u64))
    }

    fn push(&mut self, entry: &squeue::Entry) -> io::Result<()> {
        // SAFETY: `in_flight` owns the memory and the file of the entry until its completion has
        // been handled. If the ring ends before that, they are leaked.
        let pushed = unsafe { self.ring.submission().push(entry) };
        // The ring has more entries than there can be operations.
        pushed.map_err(|_| io::Error::other("the submission queue is full"))
    }

    /// Handles at most `limit` completions. Returns their number.
    fn reap(&mut self, limit: usize) -> (usize, io::Result<()>) {
        let mut reaped = 0;
        // Do not keep a view of the ring: handling a completion may submit the rest of its
        // operation.
        while reaped < limit {
            let Some(entry) = self.ring.completion().next() else {
                break;
            };
            reaped += 1;
            let completed = self.complete(entry.user_data(), entry.result());
            if completed.is_err() {
                return (reaped, completed);
            }
        }
        (reaped, self.enter())
    }

    fn complete(&mut self, user_data: u64, result: i32) -> io::Result<()> {
        let index = usize::try_from(user_data).unwrap_or(usize::MAX);
        let slot = self.in_flight.slots.get_mut(index);
        let Some(operation) = slot.and_then(Option::as_mut) else {
            return Err(io::Error::other("completion of an unknown operation"));
        };
        let outcome = match usize::try_from(result) {
            Ok(transferred) => operation.advance(transferred),
            // Any other error may be the only report of a failed write-back, so the operation is
            // never retried (E10).
            Err(_) => match io::Error::from_raw_os_error(-result) {
                error if error.kind() == io::ErrorKind::Interrupted => Ok(false),
                error => Err(error),
            },
        };
        if matches!(outcome, Ok(false)) {
            let entry = operation.entry().user_data(user_data);
            return self.push(&entry);
        }
        if let Some(operation) = self.in_flight.slots[index].take() {
            self.in_flight.free.push(index);
            let (file, region) = (operation.file_slot, operation.region_slot);
            operation.finish(outcome.map(|_| ()));
            // The operation must release its file first, so that the last use of a removed file is
            // detected.
            self.registered.done(&self.ring, file, region);
        }
        Ok(())
    }
}

/// Whether the kernel refused a submission only temporarily.
fn is_transient(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::Interrupted | io::ErrorKind::WouldBlock | io::ErrorKind::ResourceBusy
    )
}

#[cfg(test)]
mod tests {
    use common::buf::BufPool;
    use common::sync::Semaphore;

    use super::*;

    fn write(length: usize) -> (Operation, oneshot::Receiver<io::Result<()>>) {
        let file = Arc::new(OpenFile::new(tempfile::tempfile().unwrap()));
        let permits = Arc::new(Semaphore::new(1));
        let permit = Permit::try_take(permits, 1).unwrap();
        let (sender, receiver) = oneshot::channel();
        let data = BufPool::new(0).allocate(length).freeze();
        let operation = Operation::write(file, 65_536, data, Durable::No, sender, permit);
        (operation, receiver)
    }

    #[test]
    fn an_operation_queued_during_housekeeping_is_submitted_afterwards() {
        let ring = Ring::new(8).unwrap();
        let (operation, mut receiver) = write(4096);
        ring.with_kernel(|_| ring.push([operation]).unwrap());
        assert!(ring.waiting.lock().operations.is_empty());
        assert!(!ring.kernel.lock().in_flight.is_empty());
        ring.close();
        assert!(receiver.try_recv().unwrap().is_ok());
        assert!(ring.push([write(4096).0]).is_err());
    }

    #[test]
    fn gathered_operations_are_submitted_when_there_are_enough() {
        let ring = Ring::new(2 * GATHERED_MAX as u32).unwrap();
        ring.hold();
        let operations: Vec<_> = (0..GATHERED_MAX).map(|_| write(4096)).collect();
        let mut receivers = Vec::new();
        for (operation, receiver) in operations {
            assert!(ring.kernel.lock().in_flight.is_empty());
            ring.push([operation]).unwrap();
            receivers.push(receiver);
        }
        assert!(!ring.kernel.lock().in_flight.is_empty());
        let (operation, receiver) = write(4096);
        ring.push([operation]).unwrap();
        receivers.push(receiver);
        assert!(!ring.waiting.lock().operations.is_empty());
        ring.release();
        assert!(ring.waiting.lock().operations.is_empty());
        ring.close();
        assert!(
            receivers
                .iter_mut()
                .all(|receiver| receiver.try_recv().unwrap().is_ok())
        );
    }

    #[test]
    fn an_operation_waits_only_for_the_next_release() {
        let ring = Ring::new(8).unwrap();
        ring.hold();
        let (operation, mut receiver) = write(4096);
        ring.push([operation]).unwrap();
        ring.hold();
        ring.release();
        assert!(ring.waiting.lock().operations.is_empty());
        ring.release();
        ring.close();
        assert!(receiver.try_recv().unwrap().is_ok());
    }

    #[test]
    fn a_short_transfer_is_continued() {
        let (mut operation, receiver) = write(8192);
        assert!(!operation.advance(4096).unwrap());
        assert_eq!(operation.done, 4096);
        assert!(operation.advance(4096).unwrap());
        assert!(operation.advance(0).is_err());
        operation.finish(Ok(()));
        assert!(receiver.blocking_recv().unwrap().is_ok());
    }
}
