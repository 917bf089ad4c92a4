//! The memory of a ring. The application writes requests into one queue, and the daemon writes
//! completions into another one. `docs/internals/format/ring.md` draws them.
//!
//! Each side counts its entries. The counts overflow and start at 0 again; the slot of an entry is
//! its count modulo the number of slots. Neither side trusts what the other one has written: a
//! wrong count or entry can cause wrong results and unnecessary work, but no access outside of the
//! memory.
//!
//! # Wake-ups
//!
//! A side that finds nothing to do sets a word that says so, looks once more, and sleeps. The other
//! side makes its entries visible, and then reads this word. Both have a fence between the two
//! steps, so at least one of them sees what the other has written, and no entry waits for a wake-up
//! that is never sent. The side that sends the wake-up clears the word, so each sleep needs one
//! wake-up only.
//!
//! The application can sleep until a number of I/Os is complete. So a program that waits for a
//! whole batch is woken once.

#[cfg(loom)]
mod model;

use std::{
    os::fd::{AsFd as _, BorrowedFd, OwnedFd},
    sync::atomic::Ordering::{AcqRel, Acquire, Relaxed, Release, SeqCst},
    time::Duration,
};

use rustix::{
    fs::{
        FallocateFlags, MemfdFlags, SealFlags, fallocate, fcntl_add_seals, fstat, ftruncate,
        memfd_create,
    },
    io::Errno,
};
#[cfg(loom)]
use {loom::sync::atomic::fence, model::Mapping};
#[cfg(not(loom))]
use {mapping::Mapping, std::sync::atomic::fence};

/// The most entries of a ring. Some programs have one for each piece of a large transfer.
pub const ENTRIES_MAX: u32 = 1 << 20;

/// Written by the application: how many requests it has made.
const SUBMITTED: usize = 0;
/// Set by the application before it sleeps, cleared by the daemon.
const APPLICATION_SLEEPS: usize = 64;
/// Written by the application: the number of completions for which it has to be woken.
const WAKE_AT: usize = 68;
/// Written by the application: 1 if it compares the bytes of a read with their checksum when the
/// result has one (protocol ZC4).
const VERIFIES: usize = 72;
/// Written by the daemon: how many requests it has taken.
const TAKEN: usize = 128;
/// Written by the daemon: how many I/Os are complete.
const COMPLETED: usize = 132;
/// Written by the daemon: for how many microseconds the application looks for results before it
/// sleeps.
const POLL_MICROS: usize = 136;
/// Set by the daemon before it sleeps, cleared by the application.
const DAEMON_SLEEPS: usize = 192;
/// The first request.
const REQUESTS: usize = 256;
/// The distance of two requests: a cache line.
const REQUEST_BYTES: usize = 64;
/// The distance of two completions.
const COMPLETION_BYTES: usize = 16;

/// Set in the result of a read whose bytes the application has to verify.
const UNVERIFIED: i64 = 1 << 62;

/// The bytes of a read of up to this length are always copied and verified by the daemon.
pub const COPIED_MAX: u64 = 64 << 10;

/// An I/O that the application asks for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Request {
    /// Returned with the completion.
    pub id: u32,
    /// The number of the memory in the session.
    pub memory: u32,
    /// The number of the file in the session.
    pub file: u32,
    /// The first byte in the memory.
    pub memory_offset: u64,
    /// The first byte in the file.
    pub file_offset: u64,
    /// The number of bytes.
    pub length: u64,
}

/// The result of an I/O.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Completion {
    /// The number that [`Ring::prepare`](crate::Ring::prepare) has returned.
    pub id: u32,
    /// How many bytes were read or written, or a negative errno. A read is short at the end of the
    /// file.
    pub result: i64,
}

/// The memory of a ring.
#[derive(Debug)]
pub struct RingMemory {
    mapping: Mapping,
    /// The number of slots of each queue, a power of two.
    slots: u32,
}

/// The number of slots for this many entries.
fn slots_for(entries: u32) -> Result<u32, Errno> {
    match entries {
        1..=ENTRIES_MAX => Ok(entries.next_power_of_two()),
        _ => Err(Errno::INVAL),
    }
}

/// The size of the memory of a ring in bytes.
///
/// # Errors
/// `INVAL` when no ring can have so many entries.
pub fn size_for(entries: u32) -> Result<usize, Errno> {
    let slots = slots_for(entries)? as usize;
    Ok(REQUESTS + slots * (REQUEST_BYTES + COMPLETION_BYTES))
}

/// Whether `count` is `until` or was reached after it. Both may have overflowed.
fn has_reached(count: u32, until: u32) -> bool {
    count.wrapping_sub(until) < 1 << 31
}

impl RingMemory {
    /// Allocates the memory of a new ring. No process can change its size.
    ///
    /// # Errors
    /// `INVAL` when no ring can have so many entries, and errors of the system.
    pub fn create(entries: u32) -> Result<(Self, OwnedFd), Errno> {
        let size = size_for(entries)?;
        let flags = MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING;
        let file = memfd_create("penstock-ring", flags)?;
        ftruncate(&file, size as u64)?;
        // A lack of memory is an error here, and would kill a process that uses the mapping later.
        // **A program can still free these pages (`FALLOC_FL_PUNCH_HOLE`).** The daemon then
        // allocates them again when it uses them, and is killed if the machine has no memory left.
        fallocate(&file, FallocateFlags::empty(), 0, size as u64)?;
        fcntl_add_seals(&file, SealFlags::SHRINK | SealFlags::GROW | SealFlags::SEAL)?;
        Ok((Self::open(file.as_fd(), entries)?, file))
    }

    /// Maps the memory of a ring.
    ///
    /// # Errors
    /// `INVAL` when the file is too short, and errors of the system.
    pub fn open(file: BorrowedFd<'_>, entries: u32) -> Result<Self, Errno> {
        let size = size_for(entries)?;
        if u64::try_from(fstat(file)?.st_size).unwrap_or_default() < size as u64 {
            return Err(Errno::INVAL);
        }
        Ok(Self {
            mapping: Mapping::new(file, size)?,
            slots: slots_for(entries)?,
        })
    }

    fn slot(&self, count: u32) -> usize {
        (count % self.slots) as usize
    }

    fn request_at(&self, count: u32) -> usize {
        REQUESTS + self.slot(count) * REQUEST_BYTES
    }

    fn completion_at(&self, count: u32) -> usize {
        let completions = REQUESTS + self.slots as usize * REQUEST_BYTES;
        completions + self.slot(count) * COMPLETION_BYTES
    }

    /// Clears a word that says that the other side sleeps. Returns whether it was set: then the
    /// caller sends the wake-up.
    fn ends_sleep(&self, word: usize) -> bool {
        let sleeps = self.mapping.word(word);
        sleeps.load(Acquire) != 0 && sleeps.swap(0, AcqRel) != 0
    }
}

/// What the application does.
impl RingMemory {
    /// Writes the request with the number `count`. The daemon sees it after `publish_requests`.
    pub fn write_request(&self, count: u32, request: &Request) {
        let (memory, at) = (&self.mapping, self.request_at(count));
        memory.word(at).store(request.id, Relaxed);
        memory.word(at + 4).store(request.memory, Relaxed);
        memory.word(at + 8).store(request.file, Relaxed);
        let long_words = [request.memory_offset, request.file_offset, request.length];
        for (index, value) in long_words.into_iter().enumerate() {
            memory.long_word(at + 16 + 8 * index).store(value, Relaxed);
        }
    }

    /// The application has made `count` requests since the start of the ring.
    pub fn publish_requests(&self, count: u32) {
        self.mapping.word(SUBMITTED).store(count, Release);
    }

    /// How many requests the daemon has taken. It may have taken more in the meantime.
    pub fn taken(&self) -> u32 {
        self.mapping.word(TAKEN).load(Relaxed)
    }

    /// Whether the daemon sleeps and has to be woken. Call this after `publish_requests`. It
    /// returns true only once for each sleep.
    pub fn must_wake_daemon(&self) -> bool {
        fence(SeqCst);
        self.ends_sleep(DAEMON_SLEEPS)
    }

    /// How many I/Os are complete since the start of the ring.
    pub fn completed(&self) -> u32 {
        self.mapping.word(COMPLETED).load(Acquire)
    }

    /// The completion with the number `count`, and the CRC32C that its bytes should have if the
    /// daemon has not verified them.
    pub fn read_completion(&self, count: u32) -> (Completion, Option<u32>) {
        let (memory, at) = (&self.mapping, self.completion_at(count));
        let (id, result) = (
            memory.word(at).load(Relaxed),
            memory.long_word(at + 8).load(Relaxed).cast_signed(),
        );
        let checksum = (result >= UNVERIFIED).then(|| memory.word(at + 4).load(Relaxed));
        let result = if checksum.is_some() {
            result - UNVERIFIED
        } else {
            result
        };
        (Completion { id, result }, checksum)
    }

    /// Whether the application has promised to verify checksums.
    pub fn verifies(&self) -> bool {
        self.mapping.word(VERIFIES).load(Relaxed) == 1
    }

    /// Makes that promise, for the requests that are published afterwards and for all without a
    /// result.
    pub fn promise_to_verify(&self) {
        self.mapping.word(VERIFIES).store(1, Relaxed);
    }

    /// For how long the application should look for results before it sleeps (protocol BA6).
    pub fn poll_time(&self) -> Duration {
        Duration::from_micros(self.mapping.word(POLL_MICROS).load(Relaxed).into())
    }

    /// Notes that the application sleeps until `count` I/Os are complete. Returns false if they
    /// are: then it must not sleep.
    pub fn application_sleeps(&self, count: u32) -> bool {
        self.mapping.word(WAKE_AT).store(count, Relaxed);
        self.mapping.word(APPLICATION_SLEEPS).store(1, Release);
        fence(SeqCst);
        let must_sleep = !has_reached(self.completed(), count);
        if !must_sleep {
            self.application_is_awake();
        }
        must_sleep
    }

    /// Notes that the application does not sleep any more.
    pub fn application_is_awake(&self) {
        self.mapping.word(APPLICATION_SLEEPS).store(0, Relaxed);
    }
}

/// What the daemon does.
impl RingMemory {
    /// How many requests the application has made since the start of the ring.
    pub fn submitted(&self) -> u32 {
        self.mapping.word(SUBMITTED).load(Acquire)
    }

    /// A copy of the request with the number `count`.
    pub fn read_request(&self, count: u32) -> Request {
        let (memory, at) = (&self.mapping, self.request_at(count));
        Request {
            id: memory.word(at).load(Relaxed),
            memory: memory.word(at + 4).load(Relaxed),
            file: memory.word(at + 8).load(Relaxed),
            memory_offset: memory.long_word(at + 16).load(Relaxed),
            file_offset: memory.long_word(at + 24).load(Relaxed),
            length: memory.long_word(at + 32).load(Relaxed),
        }
    }

    /// See `poll_time`.
    pub fn set_poll_time(&self, time: Duration) {
        let micros = u32::try_from(time.as_micros()).unwrap_or(u32::MAX);
        self.mapping.word(POLL_MICROS).store(micros, Relaxed);
    }

    /// The daemon has taken `count` requests since the start of the ring.
    pub fn publish_taken(&self, count: u32) {
        self.mapping.word(TAKEN).store(count, Relaxed);
    }

    /// Writes the completion with the number `count`. The application sees it after
    /// `publish_completions`.
    pub fn write_completion(&self, count: u32, completion: &Completion, checksum: Option<u32>) {
        let (memory, at) = (&self.mapping, self.completion_at(count));
        let result = (completion.result | checksum.map_or(0, |_| UNVERIFIED)).cast_unsigned();
        memory.word(at).store(completion.id, Relaxed);
        memory.word(at + 4).store(checksum.unwrap_or(0), Relaxed);
        memory.long_word(at + 8).store(result, Relaxed);
    }

    /// The daemon has completed `count` I/Os since the start of the ring. Returns whether the
    /// application has to be woken.
    pub fn publish_completions(&self, count: u32) -> bool {
        self.mapping.word(COMPLETED).store(count, Release);
        fence(SeqCst);
        if self.mapping.word(APPLICATION_SLEEPS).load(Acquire) == 0 {
            return false;
        }
        let wake_at = self.mapping.word(WAKE_AT).load(Relaxed);
        has_reached(count, wake_at) && self.ends_sleep(APPLICATION_SLEEPS)
    }

    /// Notes that the daemon sleeps after it has seen `submitted` requests. Returns false if there
    /// are others: then it must not sleep.
    pub fn daemon_sleeps(&self, submitted: u32) -> bool {
        self.mapping.word(DAEMON_SLEEPS).store(1, Release);
        fence(SeqCst);
        let must_sleep = self.submitted() == submitted;
        if !must_sleep {
            self.daemon_is_awake();
        }
        must_sleep
    }

    /// Notes that the daemon does not sleep any more.
    pub fn daemon_is_awake(&self) {
        self.mapping.word(DAEMON_SLEEPS).store(0, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const REQUEST: Request = Request {
        id: 0x0101,
        memory: 0x0202,
        file: 0x0303,
        memory_offset: 0x0404,
        file_offset: 0x0505,
        length: 0x0606,
    };

    /// The bytes of the memory, as another process sees them.
    fn bytes(file: &OwnedFd, at: usize, length: usize) -> Vec<u8> {
        let mut bytes = vec![0; length];
        let read = rustix::io::pread(file, &mut bytes, at as u64).unwrap();
        assert_eq!(read, length);
        bytes
    }

    #[test]
    fn the_memory_has_the_documented_bytes() {
        assert_eq!(size_for(3), Ok(256 + 4 * 80));
        let (memory, file) = RingMemory::create(3).unwrap();
        memory.write_request(5, &REQUEST);
        memory.publish_requests(6);
        memory.publish_taken(7);
        let completion = Completion { id: 8, result: -2 };
        memory.write_completion(6, &completion, None);
        let unverified = Completion { id: 9, result: 3 };
        memory.write_completion(7, &unverified, Some(4));
        memory.set_poll_time(Duration::from_micros(50));
        memory.promise_to_verify();
        assert!(!memory.publish_completions(9));
        assert!(memory.application_sleeps(10) && memory.daemon_sleeps(6));
        let mut expected = vec![0; 256 + 4 * 80];
        for (at, value) in [
            (0, 6),
            (64, 1),
            (68, 10),
            (72, 1),
            (128, 7),
            (132, 9),
            (136, 50),
            (192, 1),
        ] {
            expected[at] = value;
        }
        let fields = [(0, 1), (4, 2), (8, 3), (16, 4), (24, 5), (32, 6)];
        for (at, value) in fields {
            // The sixth request is in the second slot.
            expected[320 + at..320 + at + 2].fill(value);
        }
        // The seventh completion is in the third slot.
        let slot = 256 + 4 * 64 + 2 * 16;
        expected[slot] = 8;
        expected[slot + 8] = 0xfe;
        expected[slot + 9..slot + 16].fill(0xff);
        for (at, value) in [(0, 9), (4, 4), (8, 3), (15, 0x40)] {
            expected[slot + 16 + at] = value;
        }
        assert_eq!(bytes(&file, 0, expected.len()), expected);
        assert_eq!(memory.read_request(5), REQUEST);
        assert_eq!(
            [6, 7].map(|count| memory.read_completion(count)),
            [(completion, None), (unverified, Some(4))]
        );
    }

    #[test]
    fn the_size_of_the_memory_is_fixed() {
        let (memory, file) = RingMemory::create(64).unwrap();
        for size in [0, 1 << 20] {
            assert_eq!(ftruncate(&file, size), Err(Errno::PERM));
        }
        assert_eq!(RingMemory::open(file.as_fd(), 65).err(), Some(Errno::INVAL));
        drop(file);
        memory.publish_requests(1);
        for entries in [0, ENTRIES_MAX + 1] {
            assert_eq!(RingMemory::create(entries).err(), Some(Errno::INVAL));
        }
    }

    #[test]
    fn a_sleeping_side_is_woken_once() {
        let (memory, _file) = RingMemory::create(4).unwrap();
        assert!(!memory.must_wake_daemon());
        assert!(memory.daemon_sleeps(0));
        memory.publish_requests(1);
        assert!(memory.must_wake_daemon() && !memory.must_wake_daemon());
        assert!(!memory.daemon_sleeps(0) && !memory.must_wake_daemon());
        // For two completions of three, and across the overflow of the count.
        assert!(!memory.publish_completions(u32::MAX));
        assert!(memory.application_sleeps(1));
        assert!(!memory.publish_completions(0));
        assert!(memory.publish_completions(1) && !memory.publish_completions(2));
        assert!(!memory.application_sleeps(1) && !memory.publish_completions(3));
    }

    /// Two threads wake each other for each entry. A lost wake-up would let them wait forever.
    #[test]
    fn no_wake_up_is_lost() {
        const ENTRIES: u32 = 50_000;
        let (memory, _file) = RingMemory::create(1).unwrap();
        let memory = &memory;
        let (to_daemon, daemon) = std::sync::mpsc::channel();
        let (to_application, application) = std::sync::mpsc::channel();
        std::thread::scope(|scope| {
            scope.spawn(move || {
                for count in 0..ENTRIES {
                    while memory.submitted() == count {
                        if memory.daemon_sleeps(count) {
                            let () = daemon.recv().unwrap();
                        }
                    }
                    if memory.publish_completions(count + 1) {
                        to_application.send(()).unwrap();
                    }
                }
            });
            for count in 1..=ENTRIES {
                memory.publish_requests(count);
                if memory.must_wake_daemon() {
                    to_daemon.send(()).unwrap();
                }
                while memory.completed() != count {
                    if memory.application_sleeps(count) {
                        let () = application.recv().unwrap();
                    }
                }
            }
        });
    }
}
