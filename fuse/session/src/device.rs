//! `/dev/fuse`: each read returns one request, and each write is one reply or one notification.
//!
//! A request that has no answer stays in memory that the next process finds (`unanswered`).

use std::{
    any::Any,
    fs::{File, OpenOptions},
    io::{self, IoSlice},
    os::fd::{AsFd, AsRawFd as _, BorrowedFd, OwnedFd},
    sync::atomic::{AtomicU64, Ordering},
};

use common::sync::{Mutex, RecursiveRwLock};
use handover::{Area, HandoverRecord};
use rustc_hash::FxHashMap;
use rustix::{
    io::Errno,
    ioctl::{self, Setter, opcode},
};
use zerocopy::IntoBytes as _;

use crate::{
    abi,
    request::{Header, Operation, Request},
};

/// The device of the kernel's side.
const PATH: &str = "/dev/fuse";

/// `FUSE_DEV_IOC_CLONE`.
const CLONE: ioctl::Opcode = opcode::read::<u32>(229, 0);

/// A request that was not answered yet.
#[derive(Debug)]
struct Waiting {
    header: Header,
    /// Set when the thread has got a signal.
    is_interrupted: bool,
    transfer: Option<Transfer>,
    _location: Location,
}

/// A request that the kernel may have made in the background.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Transfer {
    /// It has changed pages of this inode.
    WriteBack(u64),
    Other,
}

impl Transfer {
    fn of(request: &Request<'_>) -> Option<Self> {
        match request.operation {
            Operation::Write { arguments, .. }
                if arguments.write_flags & abi::FUSE_WRITE_CACHE != 0 =>
            {
                Some(Self::WriteBack(request.header.inode))
            }
            Operation::Read(_) | Operation::Write { .. } => Some(Self::Other),
            _ => None,
        }
    }
}

/// Where the next process finds a request.
#[derive(Debug)]
pub(crate) enum Location {
    /// It is still where the thread has read it.
    Landing,
    Record {
        _kept: HandoverRecord,
    },
    Large {
        _area: Area,
    },
}

/// An open `/dev/fuse`. A reply must be written to the one that the request was read from.
#[derive(Debug)]
pub(crate) struct Device {
    file: File,
    waiting: Mutex<FxHashMap<u64, Waiting>>,
    /// What lives until the operation of a request ends that was answered early.
    early: Mutex<FxHashMap<u64, Box<dyn Any + Send>>>,
    /// Twice the number of reads from the device, plus 1 until the request of the last one is in
    /// `waiting`.
    reads: AtomicU64,
    /// How many requests there were so far, and how many of them were write-backs.
    begun: AtomicU64,
    pub(crate) write_backs: AtomicU64,
    /// Shared while the answer to a `Transfer` is being sent.
    replying: RecursiveRwLock<()>,
}

impl From<File> for Device {
    fn from(file: File) -> Self {
        Self {
            file,
            waiting: Mutex::default(),
            early: Mutex::default(),
            reads: AtomicU64::new(0),
            begun: AtomicU64::new(0),
            write_backs: AtomicU64::new(0),
            replying: RecursiveRwLock::default(),
        }
    }
}

impl From<OwnedFd> for Device {
    fn from(descriptor: OwnedFd) -> Self {
        Self::from(File::from(descriptor))
    }
}

impl AsFd for Device {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.file.as_fd()
    }
}

impl Device {
    /// Opens a device that belongs to no mount yet.
    pub(crate) fn open() -> io::Result<Self> {
        let file = OpenOptions::new().read(true).write(true).open(PATH);
        file.map(Self::from)
    }

    /// Opens another device for the same mount, so that several threads can read requests without a
    /// common lock in the kernel.
    pub(crate) fn duplicate(&self) -> io::Result<Self> {
        let other = Self::open()?;
        let number = u32::try_from(self.file.as_raw_fd()).unwrap_or_default();
        // SAFETY: this command expects a pointer to the number of a descriptor, which is a u32, and
        // changes nothing in this process.
        let duplicated = unsafe { ioctl::ioctl(&other, Setter::<CLONE, u32>::new(number)) };
        duplicated.map_err(io::Error::from).map(|()| other)
    }

    /// Waits for the next request. Returns `None` after the file system was unmounted.
    pub(crate) fn receive(&self, buffer: &mut [u8]) -> io::Result<Option<usize>> {
        // Only one thread reads from a device.
        let reads = self.reads.load(Ordering::Relaxed);
        self.reads.store((reads | 1) + 2, Ordering::Release);
        loop {
            match rustix::io::read(&self.file, &mut *buffer) {
                Ok(length) => return Ok(Some(length)),
                // ENOENT: the program has stopped waiting before the kernel could send the request.
                Err(Errno::INTR | Errno::AGAIN | Errno::NOENT) => {}
                Err(Errno::NODEV) => return Ok(None),
                Err(error) => return Err(error.into()),
            }
        }
    }

    /// Notes a request that has to be answered.
    pub(crate) fn begin(&self, request: &Request<'_>, location: Location) {
        let (header, transfer) = (request.header, Transfer::of(request));
        let was_read = matches!(location, Location::Landing);
        let waiting = Waiting {
            header,
            is_interrupted: false,
            transfer,
            _location: location,
        };
        if matches!(transfer, Some(Transfer::WriteBack(_))) {
            self.write_backs.fetch_add(1, Ordering::SeqCst);
        }
        let mut requests = self.waiting.lock();
        requests.insert(header.number, waiting);
        self.begun.fetch_add(1, Ordering::Relaxed);
        if was_read {
            self.reads.fetch_and(!1, Ordering::Release);
        }
    }

    /// A number for the read that is under way, or whose request is not noted yet.
    pub(crate) fn read(&self) -> Option<u64> {
        Some(self.reads.load(Ordering::Acquire)).filter(|reads| reads % 2 == 1)
    }

    /// How many requests were noted so far.
    pub(crate) fn begun(&self) -> u64 {
        self.begun.load(Ordering::Relaxed)
    }

    /// How many of them have an answer.
    pub(crate) fn answered(&self) -> u64 {
        let requests = self.waiting.lock();
        self.begun() - requests.len() as u64
    }

    /// The numbers of some transfers that have no answer yet.
    pub(crate) fn transfers(&self, is_wanted: impl Fn(Transfer) -> bool) -> Vec<u64> {
        let requests = self.waiting.lock();
        let wanted = requests
            .iter()
            .filter(|it| it.1.transfer.is_some_and(&is_wanted));
        wanted.map(|(number, _)| *number).collect()
    }

    /// Returns when the kernel has the answers to the transfers that do not wait any more.
    pub(crate) fn until_replies_are_sent(&self) {
        drop(self.replying.write());
    }

    /// Whether a request has no answer yet.
    pub(crate) fn is_waiting(&self, number: u64) -> bool {
        self.waiting.lock().contains_key(&number)
    }

    /// Notes where the next process finds a request from now on, if it has no answer yet.
    pub(crate) fn moved(&self, number: u64, location: Location) {
        let mut requests = self.waiting.lock();
        if let Some(waiting) = requests.get_mut(&number) {
            waiting._location = location;
        }
    }

    /// Whether the kernel waits for the answer to a request that the previous process has read.
    ///
    /// The reply says that an interrupt of the request should be sent again later. The kernel
    /// refuses this in different ways: ENOENT if it does not know the request, and EINVAL if it was
    /// not interrupted.
    pub(crate) fn is_asked(&self, number: u64) -> bool {
        let again = -Errno::AGAIN.raw_os_error();
        let sent = self.send(number | INTERRUPT_BIT, again, &[]);
        sent.map_err(|error| Errno::from_io_error(&error)) != Err(Some(Errno::NOENT))
    }

    /// Notes that the thread that waits for a request has got a signal. Returns false if the
    /// request was answered.
    pub(crate) fn interrupt(&self, number: u64) -> bool {
        self.waiting
            .lock()
            .get_mut(&number)
            .map(|it| it.is_interrupted = true)
            .is_some()
    }

    /// The requests that have no answer.
    pub(crate) fn headers(&self) -> Vec<Header> {
        self.waiting.lock().values().map(|it| it.header).collect()
    }

    /// See `Waiter::answer_early`.
    pub(crate) fn answer_early(&self, number: u64, error: i32, kept: Box<dyn Any + Send>) {
        self.early.lock().insert(number, kept);
        self.answer(number, error, &[]);
    }

    pub(crate) fn is_interrupted(&self, number: u64) -> bool {
        let requests = self.waiting.lock();
        requests
            .get(&number)
            .is_none_or(|waiting| waiting.is_interrupted)
    }

    /// Answers a request, unless it has an answer. `error` is 0 or an errno. Returns whether the
    /// kernel has taken this answer.
    pub(crate) fn answer(&self, number: u64, error: i32, content: &[&[u8]]) -> bool {
        let mut requests = self.waiting.lock();
        // Its copy is dropped after the answer was sent.
        let Some(answered) = requests.remove(&number) else {
            drop(requests);
            let kept = self.early.lock().remove(&number);
            drop(kept);
            return false;
        };
        let _replying = answered.transfer.map(|_| self.replying.read());
        drop(requests);
        match self.send(number, -error, content) {
            Ok(()) => true,
            // The file system was unmounted by force.
            Err(reason) => {
                tracing::debug!(number, %reason, "the kernel does not take a reply");
                false
            }
        }
    }

    /// Writes a reply, or a notification if `number` is 0.
    pub(crate) fn send(&self, number: u64, code: i32, content: &[&[u8]]) -> io::Result<()> {
        let length: usize = content.iter().map(|part| part.len()).sum();
        let header = abi::fuse_out_header {
            len: u32::try_from(length + size_of::<abi::fuse_out_header>()).unwrap_or(u32::MAX),
            error: code,
            unique: number,
        };
        let mut parts = [IoSlice::new(&[]); PARTS_MAX];
        parts[0] = IoSlice::new(header.as_bytes());
        for (part, bytes) in parts[1..].iter_mut().zip(content) {
            *part = IoSlice::new(bytes);
        }
        // The kernel takes all bytes or none.
        rustix::io::writev(&self.file, &parts[..=content.len()])?;
        Ok(())
    }

    /// Sends a notification that ends with one more byte, which the kernel cannot read. It fails
    /// with EFAULT when it comes to that byte.
    pub(crate) fn send_with_bad_byte(&self, code: i32, content: &[u8]) -> io::Result<()> {
        let length = size_of::<abi::fuse_out_header>() + content.len() + 1;
        let header = abi::fuse_out_header {
            len: u32::try_from(length).unwrap_or(u32::MAX),
            error: code,
            unique: 0,
        };
        let mut message = [header.as_bytes(), content].concat();
        let parts = [
            (message.as_mut_ptr(), length - 1),
            (std::ptr::null_mut(), 1),
        ];
        let parts = parts.map(|(start, iov_len)| libc::iovec {
            iov_base: start.cast(),
            iov_len,
        });
        // SAFETY: `parts` has two entries. The kernel only reads what they point to, and checks the
        // addresses.
        match unsafe { libc::writev(self.file.as_raw_fd(), parts.as_ptr(), 2) } {
            -1 => Err(io::Error::last_os_error()),
            _ => Ok(()),
        }
    }
}

/// The number of an interrupt is that of its request with this bit (`FUSE_INT_REQ_BIT` in the
/// kernel).
pub(crate) const INTERRUPT_BIT: u64 = 1;

/// The header, and up to three parts of the content.
const PARTS_MAX: usize = 4;
