//! A ring with what C programs need in addition: the userdata of each request.

use std::{
    collections::{BTreeMap, VecDeque},
    ffi::c_void,
    ptr::NonNull,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::SystemTime,
};

use ring::{Completion, Direction, Errno, File, Io, Memory, Ring, RingOptions, Session};

use crate::{layout::Cqe, lock::Lock};

/// The number of wrapped memories that a ring remembers. Programs use few, but can register new
/// ones all the time.
const WRAPPED_MAX: usize = 64;

/// A pointer that this library only stores for the program.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Userdata(pub(crate) *const c_void);

// SAFETY: the pointer is never dereferenced here.
unsafe impl Send for Userdata {}
// SAFETY: as above.
unsafe impl Sync for Userdata {}

/// What a request uses until its result was fetched.
#[derive(Debug)]
struct Used {
    userdata: Userdata,
    // The mount process may not have taken the request yet when the program ends the registration.
    _file: Arc<File>,
    _memory: Arc<Memory>,
}

/// The bytes in memory for a request.
#[derive(Debug)]
pub(crate) struct Bytes {
    pub(crate) memory: Arc<Memory>,
    pub(crate) offset: u64,
    pub(crate) length: u64,
}

/// A ring, and the userdata that a C program has given to each of its requests.
#[derive(Debug)]
pub(crate) struct OpenRing {
    session: Session,
    ring: Ring,
    /// For each id, the requests whose results the program does not have yet, in the order in which
    /// they were prepared. There can be several: `Ring::wait` makes an id free before it returns
    /// the result.
    used: Lock<Box<[VecDeque<Used>]>>,
    /// The number of requests in `used`.
    in_progress: AtomicUsize,
    /// Held while a thread waits, because `Ring` does not permit two of them.
    waiting: Lock<()>,
    wrapped: Lock<BTreeMap<[u8; 16], Arc<Memory>>>,
}

impl OpenRing {
    pub(crate) fn new(session: Session, options: &RingOptions) -> Result<Self, Errno> {
        let ring = session.ring(options)?;
        let used = (0..ring.entries()).map(|_| VecDeque::new()).collect();
        Ok(Self {
            session,
            ring,
            used: Lock::new(used),
            in_progress: AtomicUsize::new(0),
            waiting: Lock::default(),
            wrapped: Lock::default(),
        })
    }

    pub(crate) fn entries(&self) -> u32 {
        self.ring.entries()
    }

    pub(crate) fn direction(&self) -> Direction {
        self.ring.direction()
    }

    /// Memory that the program has registered and mapped itself. The connection to the mount
    /// process keeps it until the ring is destroyed, so that not every request has to ask for it.
    pub(crate) fn wrapped(&self, base: NonNull<u8>, id: [u8; 16], size: usize) -> Arc<Memory> {
        let mut wrapped = self.wrapped.write();
        if let Some(known) = wrapped.get(&id)
            && known.size() >= size
        {
            return known.clone();
        }
        if wrapped.len() >= WRAPPED_MAX {
            // Requests in progress have references of their own.
            wrapped.clear();
        }
        // What was at these addresses before is not mapped any more, so the mount process need not
        // keep it.
        let start = base.as_ptr().addr();
        let end = start.saturating_add(size);
        wrapped.retain(|_, known| {
            let known_start = known.base().as_ptr().addr();
            known_start >= end || known_start.saturating_add(known.size()) <= start
        });
        let memory = Arc::new(self.session.wrap(base, id, size));
        wrapped.insert(id, memory.clone());
        memory
    }

    /// Prepares a request and returns its id.
    pub(crate) fn prepare(
        &self,
        bytes: Bytes,
        file: Arc<File>,
        file_offset: u64,
        userdata: Userdata,
    ) -> Result<u32, Errno> {
        // Without the lock: many programs repeat the call until it succeeds, and another thread
        // needs the lock for that.
        if self.in_progress.load(Ordering::Relaxed) >= self.entries() as usize {
            return Err(Errno::AGAIN);
        }
        // Another thread can get the result before `prepare` returns here. It then waits for this
        // lock.
        let mut used = self.used.write();
        let id = self.ring.prepare(&Io {
            memory: &bytes.memory,
            memory_offset: bytes.offset,
            file: &file,
            file_offset,
            length: bytes.length,
        })?;
        used[id as usize].push_back(Used {
            userdata,
            _file: file,
            _memory: bytes.memory,
        });
        self.in_progress.fetch_add(1, Ordering::Relaxed);
        Ok(id)
    }

    pub(crate) fn submit(&self) -> Result<(), Errno> {
        self.ring.submit()
    }

    /// Waits for `min` results, and returns at most `max`.
    pub(crate) fn wait(
        &self,
        max: usize,
        min: usize,
        deadline: Option<SystemTime>,
    ) -> Result<Vec<Cqe>, Errno> {
        let _alone = self.waiting.write();
        let mut done = Vec::with_capacity(max.min(self.entries() as usize));
        loop {
            let (max, min) = (max - done.len(), min.saturating_sub(done.len()));
            match self.ring.wait(&mut done, max, min, deadline) {
                // A signal arrived. 3FS continues to wait.
                Err(Errno::INTR) => {}
                Err(errno) if done.is_empty() => return Err(errno),
                // The next call returns the error.
                Ok(()) | Err(_) => break,
            }
        }
        // Dropped after the lock, because this can send messages.
        let mut ended = Vec::with_capacity(done.len());
        let mut used = self.used.write();
        let cqes = done.iter().map(|done| {
            let request = used[done.id as usize].pop_front();
            let cqe = cqe(done, request.as_ref());
            ended.extend(request);
            cqe
        });
        let cqes = cqes.collect();
        self.in_progress.fetch_sub(ended.len(), Ordering::Relaxed);
        drop(used);
        Ok(cqes)
    }
}

fn cqe(done: &Completion, request: Option<&Used>) -> Cqe {
    Cqe {
        index: done.id.cast_signed(),
        reserved: 0,
        result: done.result,
        userdata: request.map_or(std::ptr::null(), |request| request.userdata.0),
    }
}
