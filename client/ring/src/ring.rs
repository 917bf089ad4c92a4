//! The application's side of a ring.

mod verifier;

use std::{
    os::fd::{AsFd as _, OwnedFd},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU32, Ordering},
    },
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use mapping::Mapping;
use rustix::{
    event::{PollFd, PollFlags, Timespec, poll},
    io::Errno,
    net::{Shutdown, shutdown},
};

use self::verifier::{Verifier, failure};
use crate::{
    connection::Connection,
    file::File,
    free_ids::FreeIds,
    lock::Lock,
    memory::Memory,
    options::{Direction, RingOptions},
    protocol::{
        layout::{COPIED_MAX, Completion, Request, RingMemory},
        message::Command,
        socket::{Waiting, take_wake_ups, wake},
    },
};

/// What to read or write.
#[derive(Clone, Copy, Debug)]
pub struct Io<'a> {
    /// Where the bytes are, or will be.
    pub memory: &'a Memory,
    /// The first byte in the memory.
    pub memory_offset: u64,
    /// The file.
    pub file: &'a File,
    /// The first byte in the file.
    pub file_offset: u64,
    /// The number of bytes.
    pub length: u64,
}

/// Asks the daemon for I/Os, and returns their results in the order in which they end.
///
/// One thread can prepare I/Os while another one waits for results. Two threads must not do the
/// same at the same time: I/Os would be lost. Dropping the ring ends it. I/Os under way are still
/// completed, so **reads can still change their memory.**
#[derive(Debug)]
pub struct Ring {
    connection: Arc<Connection>,
    memory: RingMemory,
    /// Wakes the daemon, and is woken by it.
    socket: OwnedFd,
    entries: u32,
    direction: Direction,
    free: FreeIds,
    /// For each id: whether the result of its I/O was not returned yet.
    pending: Box<[AtomicBool]>,
    /// How many I/Os were prepared, and how many results were returned. Both overflow.
    submitted: AtomicU32,
    returned: AtomicU32,
    /// The daemon has ended, or has ended the ring.
    has_ended: AtomicBool,
    verifier: Option<Verifier>,
    /// A pidfd of the process that serves a ring for reads.
    daemon: Lock<Option<OwnedFd>>,
}

/// How long a process may take to end after its sockets were closed.
const END_LIMIT: Timespec = Timespec {
    tv_sec: 10,
    tv_nsec: 0,
};

/// Why a wait for the daemon has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Woken {
    ByDaemon,
    ByDeadline,
}

#[allow(
    clippy::disallowed_methods,
    reason = "this crate cannot use `common`, and programs give the deadline in this time"
)]
fn time_until(deadline: SystemTime) -> Duration {
    let left = deadline.duration_since(SystemTime::now());
    left.unwrap_or_default()
}

impl Ring {
    pub(crate) fn new(connection: &Arc<Connection>, options: &RingOptions) -> Result<Self, Errno> {
        let verifier = (options.direction == Direction::Read).then(|| Verifier::new(options));
        Self::open(connection, options, verifier)
    }

    fn open(
        connection: &Arc<Connection>,
        options: &RingOptions,
        verifier: Option<Verifier>,
    ) -> Result<Self, Errno> {
        let command = Command::MakeRing(options.clone());
        let (_, [Some(memory), Some(socket)]) = connection.ask(&command)? else {
            return Err(Errno::PROTO);
        };
        let entries = options.entries;
        Ok(Self {
            connection: connection.clone(),
            memory: RingMemory::open(memory.as_fd(), entries)?,
            socket,
            entries,
            direction: options.direction,
            free: FreeIds::new(entries),
            pending: (0..entries).map(|_| AtomicBool::new(false)).collect(),
            submitted: AtomicU32::new(0),
            returned: AtomicU32::new(0),
            has_ended: AtomicBool::new(false),
            verifier,
            daemon: Lock::default(),
        })
    }

    /// The most I/Os that are prepared and whose results were not returned.
    pub fn entries(&self) -> u32 {
        self.entries
    }

    /// Whether the ring reads or writes.
    pub fn direction(&self) -> Direction {
        self.direction
    }

    /// Prepares an I/O and returns its id. The daemon may start it at once, and starts it at the
    /// latest after the next call of [`submit`](Self::submit) or [`wait`](Self::wait). A thread
    /// that is already waiting does not start it.
    ///
    /// # Errors
    /// - [`Errno::INVAL`]: the range is not inside of the memory, or ends behind the largest offset
    ///   of files.
    /// - [`Errno::BADF`]: the file is registered in another session.
    /// - [`Errno::ACCESS`]: the file was not opened for this direction.
    /// - [`Errno::AGAIN`]: all entries are in use. Wait for a result first.
    /// - [`Errno::NOTCONN`]: the daemon has ended.
    /// - At the first use of memory in a session: errors of its registration.
    pub fn prepare(&self, io: &Io<'_>) -> Result<u32, Errno> {
        let memory_end = io.memory_offset.checked_add(io.length);
        let file_end = io.file_offset.checked_add(io.length);
        if memory_end.is_none_or(|end| end > io.memory.size() as u64)
            || file_end.is_none_or(|end| end > i64::MAX as u64)
        {
            return Err(Errno::INVAL);
        }
        let file = io.file.number_in(&self.connection).ok_or(Errno::BADF)?;
        let is_allowed = match self.direction {
            Direction::Read => io.file.can_read(),
            Direction::Write => io.file.can_write(),
        };
        if !is_allowed {
            return Err(Errno::ACCESS);
        }
        if self.has_ended() {
            return Err(Errno::NOTCONN);
        }
        let request = Request {
            id: 0,
            memory: io.memory.number_in(&self.connection)?,
            file,
            memory_offset: io.memory_offset,
            file_offset: io.file_offset,
            length: io.length,
        };
        let mapping = (io.length > COPIED_MAX).then(|| io.memory.to_verify());
        self.add(request, mapping.flatten())
    }

    /// Gives a request its id, and shows it to the daemon. A large read needs the `mapping` of its
    /// memory.
    fn add(&self, request: Request, mapping: Option<Arc<Mapping>>) -> Result<u32, Errno> {
        let id = self.free.take().ok_or(Errno::AGAIN)?;
        let request = Request { id, ..request };
        // Both before the daemon can complete it.
        if let Some((verifier, mapping)) = self.verifier.as_ref().zip(mapping) {
            verifier.expect(&request, mapping);
            if verifier.is_ready(&self.connection) {
                self.memory.promise_to_verify();
            }
        }
        self.pending[id as usize].store(true, Ordering::Release);
        let submitted = self.submitted.load(Ordering::Relaxed);
        self.memory.write_request(submitted, &request);
        let submitted = submitted.wrapping_add(1);
        self.submitted.store(submitted, Ordering::Relaxed);
        self.memory.publish_requests(submitted);
        Ok(id)
    }

    /// Wakes the daemon if it has not taken all I/Os that were prepared. This needs a system call
    /// only if the daemon sleeps.
    ///
    /// # Errors
    /// [`Errno::NOTCONN`] when the daemon has ended. [`wait`](Self::wait) then returns the I/Os
    /// that were prepared.
    pub fn submit(&self) -> Result<(), Errno> {
        if self.has_ended() {
            return Err(Errno::NOTCONN);
        }
        let submitted = self.submitted.load(Ordering::Relaxed);
        let must_wake = self.memory.taken() != submitted && self.memory.must_wake_daemon();
        if must_wake && wake(&self.socket).is_err() {
            self.end();
            return Err(Errno::NOTCONN);
        }
        Ok(())
    }

    /// Waits until there are `min` results or the deadline has passed, and adds at most `max`
    /// results to `done`. With `min` 0, or a deadline in the past, this adds the results that are
    /// there and does not wait. If fewer than `min` I/Os are prepared, it waits until another
    /// thread has prepared more.
    ///
    /// This also verifies the checksums of large reads into memory that the program has registered
    /// by itself. If one is wrong, it waits until the bytes were read again, also beyond the
    /// deadline.
    ///
    /// # Errors
    /// Results that were there are in `done`, also after an error.
    /// - [`Errno::INTR`]: a signal arrived. Call this again.
    /// - [`Errno::NOTCONN`]: the daemon has ended, and all results were returned before.
    pub fn wait(
        &self,
        done: &mut Vec<Completion>,
        max: usize,
        min: usize,
        deadline: Option<SystemTime>,
    ) -> Result<(), Errno> {
        let (before, min) = (done.len(), min.min(max));
        let full = before.saturating_add(max);
        let deadline = if min == 0 { Some(UNIX_EPOCH) } else { deadline };
        let mut woken = Woken::ByDaemon;
        loop {
            // Also if enough results are there already: the program expects that its I/Os start.
            let had_ended = self.submit().is_err();
            self.collect(done, full);
            if had_ended {
                self.fail_pending(done, full);
                return if done.len() > before {
                    Ok(())
                } else {
                    Err(Errno::NOTCONN)
                };
            }
            let found = done.len() - before;
            if woken == Woken::ByDeadline || (found > 0 && found >= min) {
                return Ok(());
            }
            if !self.has_ended() {
                let missing = u32::try_from(min - found).unwrap_or(u32::MAX);
                woken = self.sleep(missing.min(self.entries), deadline)?;
            }
        }
    }

    fn returned(&self) -> u32 {
        self.returned.load(Ordering::Relaxed)
    }

    fn has_ended(&self) -> bool {
        self.has_ended.load(Ordering::Acquire)
    }

    fn end(&self) {
        self.has_ended.store(true, Ordering::Release);
    }

    /// Adds the results that are there, until `done` has `full` elements.
    fn collect(&self, done: &mut Vec<Completion>, full: usize) {
        let completed = self.memory.completed();
        let mut returned = self.returned();
        if completed.wrapping_sub(returned) > self.entries {
            return self.end();
        }
        while returned != completed && done.len() < full {
            let (mut completion, checksum) = self.memory.read_completion(returned);
            returned = returned.wrapping_add(1);
            // Before the id is free for another I/O.
            completion.result = match &self.verifier {
                Some(verifier) => verifier.finish(completion, checksum),
                None => checksum.map_or(completion.result, |_| failure(Errno::PROTO)),
            };
            if self.release(completion.id) {
                done.push(completion);
            } else {
                self.end();
            }
        }
        self.returned.store(returned, Ordering::Relaxed);
    }

    /// Makes an id free again. Returns false if it has no I/O: then the daemon has written
    /// nonsense.
    fn release(&self, id: u32) -> bool {
        let pending = self.pending.get(id as usize);
        let was_pending = pending.is_some_and(|pending| pending.swap(false, Ordering::AcqRel));
        if was_pending {
            self.free.give_back(id);
        }
        was_pending
    }

    /// After the end of the daemon: adds a failure for each I/O without a result.
    fn fail_pending(&self, done: &mut Vec<Completion>, full: usize) {
        self.wait_for_last_writes();
        for id in 0..self.entries {
            if done.len() < full && self.release(id) {
                let result = failure(Errno::NOTCONN);
                done.push(Completion { id, result });
            }
        }
    }

    /// Sleeps until `count` more results are there. After the deadline, only looks whether the
    /// daemon has ended: a program that never sleeps would not notice it otherwise.
    fn sleep(&self, count: u32, deadline: Option<SystemTime>) -> Result<Woken, Errno> {
        let left = deadline.map(time_until);
        if left == Some(Duration::ZERO) {
            return self.take_wake_up(Waiting::Forbidden);
        }
        let until = self.returned().wrapping_add(count);
        let poll_time = self.memory.poll_time().min(left.unwrap_or(Duration::MAX));
        if self.polls(count, poll_time) || !self.memory.application_sleeps(until) {
            return Ok(Woken::ByDaemon);
        }
        let woken = match left {
            Some(left) => self.sleep_for(left),
            None => self.take_wake_up(Waiting::Allowed),
        };
        self.memory.application_is_awake();
        woken
    }

    /// Looks for `count` more results for a moment. Returns whether they are there.
    #[allow(clippy::disallowed_methods, reason = "this crate cannot use `common`")]
    fn polls(&self, count: u32, time: Duration) -> bool {
        let began = (!time.is_zero()).then(std::time::Instant::now);
        while began.is_some_and(|began| began.elapsed() < time) {
            if self.memory.completed().wrapping_sub(self.returned()) >= count {
                return true;
            }
            std::hint::spin_loop();
        }
        false
    }

    fn sleep_for(&self, limit: Duration) -> Result<Woken, Errno> {
        let timeout = Timespec {
            tv_sec: i64::try_from(limit.as_secs()).unwrap_or(i64::MAX),
            tv_nsec: limit.subsec_nanos().into(),
        };
        let mut socket = [PollFd::new(&self.socket, PollFlags::IN)];
        if poll(&mut socket, Some(&timeout))? == 0 {
            return Ok(Woken::ByDeadline);
        }
        self.take_wake_up(Waiting::Forbidden)?;
        Ok(Woken::ByDaemon)
    }

    fn take_wake_ups(&self, waiting: Waiting) -> Result<bool, Errno> {
        take_wake_ups(&self.socket, waiting, |process| {
            *self.daemon.lock() = Some(process)
        })
    }

    /// Waits for the end of a process that has died with reads under way. Until then, its network
    /// card may write to their memory (protocol ZC5).
    fn wait_for_last_writes(&self) {
        if !self.connection.is_ours() || self.memory.taken() == self.memory.completed() {
            return;
        }
        let mut taken = Ok(true);
        while taken == Ok(true) {
            taken = self.take_wake_ups(Waiting::Forbidden);
        }
        if let Some(process) = self
            .daemon
            .lock()
            .take()
            .filter(|_| taken != Err(Errno::AGAIN))
        {
            let wait = || {
                poll(
                    &mut [PollFd::new(&process, PollFlags::IN)],
                    Some(&END_LIMIT),
                )
            };
            let _has_ended = rustix::io::retry_on_intr(wait).is_ok();
        }
    }

    /// Reads the wake-ups that are there, or waits for one. Notes if the daemon has ended.
    fn take_wake_up(&self, waiting: Waiting) -> Result<Woken, Errno> {
        match self.take_wake_ups(waiting) {
            Ok(true) => {}
            Err(Errno::AGAIN) => return Ok(Woken::ByDeadline),
            Err(Errno::INTR) => return Err(Errno::INTR),
            Ok(false) | Err(_) => self.end(),
        }
        Ok(Woken::ByDaemon)
    }
}

impl Drop for Ring {
    fn drop(&mut self) {
        // Child processes may have copies of the descriptor, so closing it would not tell the
        // daemon.
        if self.connection.is_ours() {
            let _ended = shutdown(&self.socket, Shutdown::Both).is_ok();
        }
    }
}
