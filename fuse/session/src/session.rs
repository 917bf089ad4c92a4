//! A mounted file system, and the loop that serves it.

use std::{
    collections::BTreeMap,
    io,
    os::fd::{AsFd as _, BorrowedFd, OwnedFd},
    path::Path,
    sync::Arc,
    time::Duration,
};

use common::env::pause_thread;
use handover::{Area, Handover, HandoverRecord, Kind};
use rustix::io::Errno;
use zerocopy::{FromBytes as _, IntoBytes as _};

use crate::{
    abi,
    capabilities::{Limits, MINOR_MIN, Offer},
    device::{Device, INTERRUPT_BIT, Location},
    mount::{self, MountOptions},
    notifier::Notifier,
    reply::Reply,
    request::{Forgotten, Header, Message, Operation, Refused, Request},
    write_backs::Marks,
};

/// The largest request without its data: a header, the arguments, and two names or an extended
/// attribute.
const HEAD_BYTES: usize = (64 + 4) << 10;

/// Requests up to this size are copied, so that the thread can use its memory for the next one.
const COPIED_MAX: usize = 200 << 10;

/// The pause after there was no memory for the next request.
const MEMORY_PAUSE: Duration = Duration::from_millis(1);

/// The bytes before a request in memory: the number of its device.
const PLACE_BYTES: usize = size_of::<u64>();

/// Handles what the kernel sends. The thread that has read a request calls these functions, and
/// reads no other request until they return.
pub trait Handler {
    /// Answers a request, now or later. `message` is its content, for a handler that needs it
    /// later.
    fn request(&self, request: Request<'_>, message: &[u8], reply: Reply);

    /// The kernel no longer remembers inodes.
    fn forget(&self, forgotten: Forgotten<'_>);
}

/// A request that has no answer. Its thread waits on, even if a signal ends its process.
#[derive(Debug)]
pub struct Waiter {
    device: Arc<Device>,
    /// Which request it is.
    pub header: Header,
}

impl Waiter {
    /// Answers with an error, unless it has an answer by now. Its operation goes on, and `kept` is
    /// dropped when that replies.
    pub fn answer_early(self, errno: i32, kept: impl Send + 'static) {
        self.device
            .answer_early(self.header.number, errno, Box::new(kept));
    }
}

/// A mounted file system.
#[derive(Debug)]
pub struct Session {
    /// One for each thread.
    devices: Vec<Arc<Device>>,
    request_bytes: u32,
    handover: Handover,
    marks: Arc<Marks>,
}

/// A request that the previous process has read and not answered.
#[derive(Debug)]
pub struct Unanswered {
    device: usize,
    number: u64,
    bytes: Vec<u8>,
    copy: HandoverRecord,
}

impl Unanswered {
    /// The number of the request.
    pub fn number(&self) -> u64 {
        self.number
    }
}

impl Session {
    /// Mounts at a directory. `negotiate` decides which capabilities of the kernel are used. Then
    /// `threads` threads have to call [`serve`](Self::serve). `handover` keeps the requests that
    /// have no answer.
    ///
    /// # Errors
    /// When the system refuses to mount, or the kernel is older than Linux 5.4.
    pub fn mount(
        point: &Path,
        options: &MountOptions,
        threads: usize,
        handover: &Handover,
        negotiate: impl FnOnce(Offer) -> Limits,
    ) -> io::Result<Self> {
        let device = mount::mount(point, options)?;
        let begun = Self::begin(device, threads, handover, negotiate);
        if begun.is_err()
            && let Err(error) = mount::unmount(point, true)
        {
            tracing::warn!(%error, point = %point.display(), "cannot unmount after a failure");
        }
        begun
    }

    fn begin(
        device: Device,
        threads: usize,
        handover: &Handover,
        negotiate: impl FnOnce(Offer) -> Limits,
    ) -> io::Result<Self> {
        let limits = greet(&device, negotiate)?;
        let mut devices = vec![Arc::new(device)];
        while devices.len() < threads {
            let next = devices[0].duplicate()?;
            devices.push(Arc::new(next));
        }
        Ok(Self {
            devices,
            request_bytes: limits.request_bytes,
            handover: handover.clone(),
            marks: Arc::default(),
        })
    }

    /// Continues the session of the previous process, which does not run any more. `devices` are
    /// what its [`descriptors`](Self::descriptors) has returned, and `request_bytes` is its limit.
    pub fn resume(devices: Vec<OwnedFd>, request_bytes: u32, handover: &Handover) -> Self {
        let devices = devices.into_iter().map(Device::from).map(Arc::new);
        Self {
            devices: devices.collect(),
            request_bytes,
            handover: handover.clone(),
            marks: Arc::default(),
        }
    }

    /// The number of threads that serve it.
    pub fn threads(&self) -> usize {
        self.devices.len()
    }

    /// What the next process needs to continue the session. The mount ends when all copies of these
    /// descriptors are closed.
    pub fn descriptors(&self) -> Vec<BorrowedFd<'_>> {
        self.devices.iter().map(|device| device.as_fd()).collect()
    }

    /// The requests that the previous process has read, and for whose answers the kernel still
    /// waits.
    pub fn unanswered(&self) -> Vec<Unanswered> {
        let mut requests = BTreeMap::new();
        for kind in [Kind::Landing, Kind::Request] {
            for found in self.handover.found_bytes(kind) {
                if let Some(request) = self.read_copy(found.content, found.kept) {
                    requests.insert(request.number, request);
                }
            }
        }
        requests.into_values().collect()
    }

    /// `None` if there is no request, or if it was answered.
    fn read_copy(&self, mut bytes: Vec<u8>, copy: HandoverRecord) -> Option<Unanswered> {
        let device = u64::from_le_bytes(*bytes.first_chunk()?);
        let device = usize::try_from(device).ok()?;
        bytes.drain(..PLACE_BYTES);
        let (header, _) = abi::fuse_in_header::read_from_prefix(&bytes).ok()?;
        let length = usize::try_from(header.len).ok()?;
        bytes.truncate(length);
        let is_request = matches!(Message::parse(&bytes), Ok(Message::Request(_)) | Err(_));
        let is_asked = || {
            self.devices
                .get(device)?
                .is_asked(header.unique)
                .then_some(())
        };
        (length > 0 && is_request).then(is_asked)??;
        Some(Unanswered {
            device,
            number: header.unique,
            bytes,
            copy,
        })
    }

    /// Gives a request of the previous process to the handler.
    pub fn repeat(&self, request: Unanswered, handler: &impl Handler) {
        let device = &self.devices[request.device];
        let location = Location::Record {
            _kept: request.copy,
        };
        self.handle(device, &request.bytes, location, handler);
    }

    /// The requests that have no answer.
    pub fn waiters(&self) -> Vec<Waiter> {
        let mut waiters = Vec::new();
        for device in &self.devices {
            waiters.extend(device.headers().into_iter().map(|header| Waiter {
                device: device.clone(),
                header,
            }));
        }
        waiters
    }

    /// Sends notifications.
    pub fn notifier(&self) -> Notifier {
        Notifier {
            devices: self.devices.clone(),
            marks: self.marks.clone(),
        }
    }

    /// Reads requests in this thread, until the file system is unmounted. `thread` is a number
    /// below the `threads` of [`mount`](Self::mount).
    ///
    /// # Errors
    /// When the kernel refuses to send requests.
    pub fn serve(&self, thread: usize, handler: &impl Handler) -> io::Result<()> {
        let device = &self.devices[thread];
        let mut landing = self.landing(thread)?;
        loop {
            // The next process finds no request here until the kernel has written one.
            landing[PLACE_BYTES..][..size_of::<u32>()].fill(0);
            let Some(length) = device.receive(&mut landing[PLACE_BYTES..])? else {
                return Ok(());
            };
            let bytes = &landing[PLACE_BYTES..][..length];
            let asked = self.handle(device, bytes, Location::Landing, handler);
            let Some(number) = asked.filter(|number| device.is_waiting(*number)) else {
                continue;
            };
            if length <= COPIED_MAX {
                let copied = &landing[..PLACE_BYTES + length];
                let record = self.handover.keep_bytes(Kind::Request, copied);
                device.moved(number, Location::Record { _kept: record });
            } else {
                // Without memory, this thread waits until the request is answered.
                let mut next = self.landing(thread);
                while next.is_err() && device.is_waiting(number) {
                    pause_thread(MEMORY_PAUSE);
                    next = self.landing(thread);
                }
                if let Ok(next) = next {
                    let full = std::mem::replace(&mut landing, next);
                    device.moved(number, Location::Large { _area: full });
                }
            }
        }
    }

    /// Memory into which a thread reads requests. It begins with the number of the device.
    fn landing(&self, thread: usize) -> io::Result<Area> {
        let request_bytes = usize::try_from(self.request_bytes).unwrap_or(usize::MAX);
        let mut landing = self
            .handover
            .area(PLACE_BYTES + HEAD_BYTES + request_bytes)?;
        landing[..PLACE_BYTES].copy_from_slice(&(thread as u64).to_le_bytes());
        Ok(landing)
    }

    /// Handles a message. Returns its number if it needs an answer.
    fn handle(
        &self,
        device: &Arc<Device>,
        bytes: &[u8],
        location: Location,
        handler: &impl Handler,
    ) -> Option<u64> {
        match Message::parse(bytes) {
            Ok(Message::Request(request)) => {
                let number = request.header.number;
                device.begin(&request, location);
                handler.request(request, bytes, Reply::new(device, number));
                return Some(number);
            }
            Ok(Message::Forget(forgotten)) => handler.forget(forgotten),
            Ok(Message::Interrupt { number }) => self.interrupt(number),
            Ok(Message::Retrieved(number)) => self.marks.arrived(number),
            Err(refused) => refuse(device, refused),
        }
        None
    }

    fn interrupt(&self, number: u64) {
        if self.devices.iter().any(|device| device.interrupt(number)) {
            return;
        }
        // The request was answered, or another thread has read it and not noted it yet. This answer
        // makes the kernel send the interrupt again in the second case. Only one device has the
        // request, and the others refuse the answer.
        for device in &self.devices {
            let again = -Errno::AGAIN.raw_os_error();
            if device.send(number | INTERRUPT_BIT, again, &[]).is_ok() {
                return;
            }
        }
    }
}

fn refuse(device: &Device, refused: Refused) {
    let (header, errno) = match refused {
        Refused::Unknown(header) => (header, Errno::NOSYS),
        Refused::Malformed(header) => {
            tracing::warn!(?header, "the kernel has sent a request that cannot be read");
            (header, Errno::IO)
        }
        Refused::NoHeader => {
            tracing::warn!("the kernel has sent a request without a header");
            return;
        }
    };
    if let Err(error) = device.send(header.number, -errno.raw_os_error(), &[]) {
        tracing::debug!(?header, %error, "the kernel does not take a reply");
    }
}

/// Answers the first request.
fn greet(device: &Device, negotiate: impl FnOnce(Offer) -> Limits) -> io::Result<Limits> {
    let mut buffer = vec![0; HEAD_BYTES];
    let length = device.receive(&mut buffer)?;
    let message = Message::parse(&buffer[..length.unwrap_or_default()]);
    let Ok(Message::Request(Request {
        header,
        operation: Operation::Init(init),
    })) = message
    else {
        return Err(io::Error::other("the kernel has not sent FUSE_INIT first"));
    };
    if init.major != abi::FUSE_KERNEL_VERSION || init.minor < MINOR_MIN {
        let errno = -Errno::PROTO.raw_os_error();
        device.send(header.number, errno, &[])?;
        return Err(io::Error::other(format!(
            "the kernel has version {}.{} of FUSE, and 7.{MINOR_MIN} (Linux 5.4) is needed",
            init.major, init.minor
        )));
    }
    let offer = Offer::from(&init);
    let limits = negotiate(offer);
    let answer = limits.answer(offer);
    device.send(header.number, 0, &[answer.as_bytes()])?;
    Ok(limits)
}
