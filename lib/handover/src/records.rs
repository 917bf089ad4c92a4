//! Records with a type: what they are about, and how the next process gets them.

use std::{
    collections::BTreeSet,
    fs::File,
    io,
    os::{
        fd::{BorrowedFd, OwnedFd},
        unix::fs::FileExt as _,
    },
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
};

use common::{
    buf::{BufPool, RegisteredBuf, SharedBuf, SharedMemory},
    sync::{Mutex, Sharded},
};
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use crate::{
    fields::{Field, Word},
    held::{Held, HeldSets},
    memory::{Area, Label, Memory, Slot},
    store::{Channel, Descriptors},
};

/// The version of all records. **Raise it with each change of a type that a record contains.** The
/// next process with another format cannot take over.
pub const FORMAT: u64 = 13;

/// What a record is about.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u32)]
pub enum Kind {
    /// The id of the process in the cluster.
    Process = 1,
    /// Memory into which requests of the kernel are read.
    Landing = 2,
    /// A request of the kernel that has no answer yet.
    Request = 3,
    /// A change of metadata that a request of the kernel has sent.
    Change = 4,
    /// An update of a chunk whose outcome is not known.
    Update = 5,
    /// How many bytes of an append are in the file.
    Append = 6,
    /// Bytes that a program has written and that are not on the chains.
    Written = 7,
    /// An open file.
    File = 8,
    /// An open directory.
    Directory = 9,
    /// The locks of a program on a file.
    Locks = 10,
    /// Data of a file that is lost, and why.
    Failure = 11,
    /// The mount: its device, and what was negotiated with the kernel.
    Mount = 21,
    /// The socket at which programs that use rings connect.
    RingListener = 22,
    /// How far a file was written, while the metadata server does not know it.
    Length = 20,
    /// Times, mode and owner of a file that the metadata server does not know.
    Attributes = 24,
    /// Which length of an open file the kernel may have.
    KernelLength = 23,
    /// A session that has to be ended when its file is closed.
    Session = 12,
    /// A program that uses rings.
    RingSession = 13,
    /// A command of such a program that has no reply yet.
    RingCommand = 14,
    /// Memory that such a program has registered.
    RingMemory = 15,
    /// An open file that it has registered.
    RingFile = 16,
    /// A ring.
    Ring = 17,
    /// An I/O of a ring whose result was not returned.
    RingIo = 18,
    /// Memory that a program has registered with a link.
    RingLink = 19,
    /// A file or directory that a program has named as the source of a clone.
    CloneSource = 25,
    /// The epoch of the write-back log, and whether the mount is fenced.
    Epoch = 26,
    /// An entry of the write-back log.
    LogEntry = 27,
}

/// Numbers that the next process continues.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Counter {
    /// The last request for a change of metadata.
    MetaRequest,
    /// The last open file or directory.
    Handle,
    /// When the session with the managers was last renewed, in nanoseconds of `CLOCK_MONOTONIC`.
    SessionRenewed,
    /// How often the session was lost.
    SessionLosses,
    /// The last file of buffers.
    Buffers,
    /// The last link to memory for rings.
    RingLink,
    /// The last failure to write data.
    Failure,
    /// When the last request for leases was sent that got an answer, in nanoseconds of
    /// `CLOCK_MONOTONIC`.
    Polled,
    /// When that request has arrived, in nanoseconds since 1970 on the clock of its server.
    Heard,
    /// When the first interruption of the client began whose old data may still be unsent, on that
    /// clock. 0 if there is none.
    CutSince,
}

/// The memory of buffers, and its number.
type Buffers = (u64, Arc<SharedMemory>);

/// Where bytes lie that are too large for a record: in the buffers of the process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Location {
    buffers: u64,
    position: u64,
    length: u64,
}

/// The memory of a process and the next process. Cheap to clone. By default there is no next
/// process, and nothing is kept.
#[derive(Clone, Debug, Default)]
pub struct Handover(Option<Arc<Shared>>);

#[derive(Debug)]
struct Shared {
    memory: Arc<Memory>,
    /// The records of the previous process that were not taken yet.
    found: Mutex<Vec<Slot>>,
    /// The buffers of this process, with their number. Each write asks, so threads have their own
    /// copies.
    buffers: Sharded<Mutex<Option<Buffers>>>,
    /// The buffers of previous processes, with their numbers.
    earlier: Mutex<Vec<(u64, File)>>,
    /// A record could not be kept, and the log says so.
    has_failed: AtomicBool,
    held: OnceLock<Arc<HeldSets>>,
}

/// A record, which is valid until this is dropped.
#[derive(Debug, Default)]
pub struct HandoverRecord(Option<(Arc<Memory>, Slot, u64)>);

/// A record of the previous process.
#[derive(Debug)]
pub struct Found<T> {
    /// Its content.
    pub content: T,
    /// Rises with each record.
    pub order: u64,
    /// It stays valid until this is dropped.
    pub kept: HandoverRecord,
}

impl Handover {
    /// Keeps nothing.
    pub const NONE: Self = Self(None);

    /// Memory without records.
    ///
    /// # Errors
    /// When the system has no memory for it.
    pub fn create() -> io::Result<Self> {
        Ok(Self::with(Memory::create(FORMAT)?, Vec::new(), Vec::new()))
    }

    /// Takes over the memory of a process that does not run any more, and its buffers with their
    /// numbers.
    ///
    /// # Errors
    /// When the previous process has used another [`FORMAT`].
    pub fn take_over(file: OwnedFd, buffers: Vec<(u64, OwnedFd)>) -> io::Result<Self> {
        let (memory, valid) = Memory::take_over(file, FORMAT)?;
        let replaced = valid.iter().map(|slot| memory.label(*slot).replaces);
        let replaced: BTreeSet<u64> = replaced.collect();
        let (old, valid) = valid
            .into_iter()
            .partition(|slot| replaced.contains(&memory.label(*slot).order));
        let old: Vec<Slot> = old;
        for slot in old {
            memory.remove(slot);
        }
        let buffers = buffers.into_iter();
        let buffers = buffers.map(|(number, file)| (number, File::from(file)));
        Ok(Self::with(memory, valid, buffers.collect()))
    }

    fn with(memory: Memory, found: Vec<Slot>, earlier: Vec<(u64, File)>) -> Self {
        Self(Some(Arc::new(Shared {
            memory: Arc::new(memory),
            found: Mutex::new(found),
            buffers: Sharded::default(),
            earlier: Mutex::new(earlier),
            has_failed: AtomicBool::new(false),
            held: OnceLock::new(),
        })))
    }

    /// Makes `hold` possible. `left` are the descriptors of the previous process.
    pub fn attach(&self, holder: Channel, left: Descriptors) {
        if let Some(shared) = &self.0 {
            // There is one holder, so this is called once.
            let _set = shared.held.set(HeldSets::new(holder, left)).is_ok();
        }
    }

    /// Leaves descriptors to the next process, which finds them by the number of the result.
    pub fn hold(&self, descriptors: &[BorrowedFd<'_>]) -> Held {
        let held = self.0.as_ref().and_then(|shared| shared.held.get());
        held.map(|held| held.hold(descriptors)).unwrap_or_default()
    }

    /// The descriptors that the previous process has left under a number. Each set is returned
    /// once.
    pub fn take_held(&self, number: u64) -> Option<(Vec<OwnedFd>, Held)> {
        self.0.as_ref()?.held.get()?.take(number)
    }

    /// Closes the descriptors of the previous process that were not taken.
    pub fn forget_held(&self) {
        if let Some(held) = self.0.as_ref().and_then(|shared| shared.held.get()) {
            held.forget_others();
        }
    }

    /// Whether there can be the next process.
    pub fn is_kept(&self) -> bool {
        self.0.is_some()
    }

    /// The file of the memory.
    pub fn descriptor(&self) -> Option<BorrowedFd<'_>> {
        self.0.as_ref().map(|shared| shared.memory.descriptor())
    }

    /// The value of a counter; `None` if nothing is kept.
    pub fn counter(&self, counter: Counter) -> Option<&AtomicU64> {
        let shared = self.0.as_ref()?;
        Some(shared.memory.counter(counter as usize))
    }

    /// Keeps a record.
    pub fn keep(&self, kind: Kind, content: &impl Serialize) -> HandoverRecord {
        self.keep_instead(kind, content, &HandoverRecord::default())
    }

    /// Keeps a record that replaces another one of this process, which the caller drops afterwards.
    /// The next process finds one of them.
    pub fn keep_instead(
        &self,
        kind: Kind,
        content: &impl Serialize,
        before: &HandoverRecord,
    ) -> HandoverRecord {
        self.keep_with(kind, content, 0, before)
    }

    /// Like `keep_instead`, and sets [`Field::FIRST`] in the new record.
    pub fn keep_with(
        &self,
        kind: Kind,
        content: &impl Serialize,
        first: impl Word,
        before: &HandoverRecord,
    ) -> HandoverRecord {
        if !self.is_kept() {
            return HandoverRecord::default();
        }
        let mut space = [0; 512];
        let long;
        let bytes = match postcard::to_slice(content, &mut space) {
            Ok(bytes) => &*bytes,
            Err(_) => {
                long = postcard::to_vec(content).unwrap_or_default();
                &long
            }
        };
        self.publish(kind, bytes, first.encode(), before)
    }

    /// Keeps a record whose content has no type.
    pub fn keep_bytes(&self, kind: Kind, content: &[u8]) -> HandoverRecord {
        self.publish(kind, content, 0, &HandoverRecord::default())
    }

    fn publish(
        &self,
        kind: Kind,
        content: &[u8],
        first: u64,
        before: &HandoverRecord,
    ) -> HandoverRecord {
        let Some(shared) = &self.0 else {
            return HandoverRecord::default();
        };
        let label = shared.label(kind, before.order());
        match shared.memory.take(content.len()) {
            Ok(slot) => {
                shared.memory.publish(slot, label, first, content);
                HandoverRecord(Some((shared.memory.clone(), slot, label.order)))
            }
            Err(error) => {
                shared.failed(&error);
                HandoverRecord::default()
            }
        }
    }

    /// Memory for `length` bytes that the kernel writes, and that the next process finds.
    ///
    /// # Errors
    /// When nothing is kept, or there is no memory left.
    pub fn area(&self, length: usize) -> io::Result<Area> {
        let shared = self.0.as_ref();
        let shared =
            shared.ok_or_else(|| io::Error::other("there is no memory for the next process"))?;
        Area::new(&shared.memory, shared.label(Kind::Landing, 0), length)
    }

    /// The records of the previous process of a kind, in the order in which they were made. Each is
    /// returned once. Those that cannot be read are left out, and an error is logged.
    pub fn found<T: DeserializeOwned>(&self, kind: Kind) -> Vec<Found<T>> {
        let found = self.found_bytes(kind).into_iter();
        let found = found.filter_map(|found| match postcard::from_bytes(&found.content) {
            Ok(content) => Some(Found {
                content,
                order: found.order,
                kept: found.kept,
            }),
            Err(error) => {
                tracing::error!(?kind, %error, "a record of the previous process cannot be read");
                None
            }
        });
        found.collect()
    }

    /// Like `found`, but returns the content of the records without decoding it.
    pub fn found_bytes(&self, kind: Kind) -> Vec<Found<Vec<u8>>> {
        let Some(shared) = &self.0 else {
            return Vec::new();
        };
        let memory = &shared.memory;
        let slots: Vec<Slot> = {
            let mut found = shared.found.lock();
            let is_it = |slot: &Slot| memory.label(*slot).kind == kind as u32;
            let (taken, left) = found.drain(..).partition(is_it);
            *found = left;
            taken
        };
        let records = slots.into_iter().map(|slot| {
            let order = memory.label(slot).order;
            Found {
                content: memory.content(slot),
                order,
                kept: HandoverRecord(Some((memory.clone(), slot, order))),
            }
        });
        let mut records: Vec<_> = records.collect();
        records.sort_by_key(|record| record.order);
        records
    }

    /// Notes where the buffers of this process lie. Returns their number, by which the next process
    /// knows them.
    pub fn set_buffers(&self, pool: &BufPool) -> Option<u64> {
        let (shared, memory) = (self.0.as_ref()?, pool.memory()?);
        let number = shared.memory.counter(Counter::Buffers as usize);
        let number = number.fetch_add(1, Ordering::Relaxed) + 1;
        for buffers in shared.buffers.all() {
            *buffers.lock() = Some((number, memory.clone()));
        }
        Some(number)
    }

    /// The file of the buffers of this process, and its number.
    pub fn buffers(&self) -> Option<(u64, Arc<SharedMemory>)> {
        self.0.as_ref()?.buffers.of_thread().lock().clone()
    }

    /// Where the next process finds the bytes of a buffer, as long as the buffer lives.
    pub fn location_of(&self, buf: &SharedBuf) -> Option<Location> {
        let location = |memory: &SharedMemory| buf.position_in(memory);
        self.location(buf.len(), location)
    }

    /// Where the next process finds the bytes of a writable buffer, as long as the buffer lives.
    pub fn location_in(&self, buf: &RegisteredBuf) -> Option<Location> {
        let location = |memory: &SharedMemory| buf.position_in(memory);
        self.location(buf.len(), location)
    }

    /// Notes that bytes lie where the next process cannot find them.
    pub fn lacks_location(&self) {
        if let Some(shared) = &self.0 {
            shared.failed(&io::Error::other("a buffer is not shared"));
        }
    }

    fn location(
        &self,
        length: usize,
        at: impl Fn(&SharedMemory) -> Option<u64>,
    ) -> Option<Location> {
        let shared = self.0.as_ref()?;
        let buffers = shared.buffers.of_thread().lock();
        let (number, memory) = buffers.as_ref()?;
        Some(Location {
            buffers: *number,
            position: at(memory)?,
            length: length as u64,
        })
    }

    /// Closes the buffers of previous processes.
    pub fn forget_buffers(&self) {
        if let Some(shared) = &self.0 {
            shared.earlier.lock().clear();
        }
    }

    /// Copies bytes of the previous process into a new buffer: the first `length` ones of the
    /// place.
    ///
    /// # Errors
    /// When its buffers are not here.
    pub fn load(
        &self,
        pool: &BufPool,
        location: Location,
        length: usize,
    ) -> io::Result<RegisteredBuf> {
        let earlier = self.0.as_ref().map(|shared| shared.earlier.lock());
        let mut earlier = earlier.iter().flat_map(|earlier| earlier.iter());
        let file = earlier.find(|(number, _)| *number == location.buffers);
        let Some((_, file)) = file else {
            let message = format!(
                "the buffers {} of the previous process are missing",
                location.buffers
            );
            return Err(io::Error::other(message));
        };
        let most = usize::try_from(location.length).unwrap_or(usize::MAX);
        let mut buf = pool.allocate(length.min(most));
        file.read_exact_at(&mut buf, location.position)?;
        Ok(buf)
    }
}

impl Location {
    /// The number of the buffers in which the bytes lie.
    pub fn buffers(&self) -> u64 {
        self.buffers
    }
}

impl Shared {
    fn label(&self, kind: Kind, replaces: u64) -> Label {
        Label {
            kind: kind as u32,
            order: self.memory.next_order(),
            replaces,
        }
    }

    fn failed(&self, error: &io::Error) {
        if !self.has_failed.swap(true, Ordering::Relaxed) {
            tracing::error!(
                %error,
                "there is no memory for what a new process would need; if this one dies, data can be lost"
            );
        }
    }
}

impl HandoverRecord {
    /// Changes a value of the record.
    pub fn set<T: Word>(&self, field: Field<T>, value: T) {
        if let Some((memory, slot, _)) = &self.0 {
            memory
                .field(*slot, field.index)
                .store(value.encode(), Ordering::Release);
        }
    }

    /// A value of the record. If nothing is kept, it was never set.
    pub fn get<T: Word>(&self, field: Field<T>) -> T {
        T::decode(self.0.as_ref().map_or(0, |(memory, slot, _)| {
            memory.field(*slot, field.index).load(Ordering::Relaxed)
        }))
    }

    /// Lets the record stay valid for ever.
    pub fn leave(mut self) {
        self.0 = None;
    }

    /// Identifies the record. No other record ever has this number. 0 if nothing is kept.
    pub fn order(&self) -> u64 {
        self.0.as_ref().map_or(0, |(_, _, order)| *order)
    }
}

impl Drop for HandoverRecord {
    fn drop(&mut self) {
        if let Some((memory, slot, _)) = self.0.take() {
            memory.remove(slot);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{mem::ManuallyDrop, os::fd::AsFd as _};

    use super::*;

    /// The process dies here.
    fn die(handover: &Handover) -> Handover {
        let file = handover.descriptor().unwrap().try_clone_to_owned().unwrap();
        let buffers = handover.buffers();
        let buffers = buffers.into_iter().map(|(number, memory)| {
            let file = memory.as_fd().try_clone_to_owned().unwrap();
            (number, file)
        });
        let buffers = buffers.collect();
        Handover::take_over(file, buffers).unwrap()
    }

    fn contents(handover: &Handover, kind: Kind) -> Vec<String> {
        let found = handover.found::<String>(kind);
        // They stay valid.
        let found = found.into_iter().map(|found| {
            let _kept = ManuallyDrop::new(found.kept);
            found.content
        });
        found.collect()
    }

    #[test]
    fn the_next_process_finds_what_was_kept_and_not_removed() {
        let handover = Handover::create().unwrap();
        let long = "x".repeat(100_000);
        let first = handover.keep(Kind::File, &"first");
        let second = handover.keep(Kind::File, &"second");
        let third = handover.keep(Kind::File, &long);
        let other = handover.keep(Kind::Locks, &"other");
        third.set(Field::SECOND, 7);
        drop(first);
        let fourth = handover.keep(Kind::File, &"fourth");
        let kept = [second, third, other, fourth].map(ManuallyDrop::new);
        let next = die(&handover);
        let found = next.found::<String>(Kind::File);
        let texts: Vec<_> = found.iter().map(|found| found.content.as_str()).collect();
        assert_eq!(texts, ["second", &long, "fourth"]);
        assert_eq!(
            [Field::<u64>::FIRST, Field::SECOND].map(|it| found[1].kept.get(it)),
            [0, 7]
        );
        assert!(found.iter().any(|found| found.order == kept[3].order()));
        assert!(next.found::<String>(Kind::File).is_empty());
        drop(found);
        let next = die(&next);
        assert_eq!(contents(&next, Kind::Locks), ["other"]);
        assert!(contents(&next, Kind::File).is_empty());
    }

    #[test]
    fn the_next_process_finds_one_of_two_records_that_replace_each_other() {
        let handover = Handover::create().unwrap();
        let before = handover.keep(Kind::File, &"before");
        let after = handover.keep_instead(Kind::File, &"after", &before);
        let _both = [before, after].map(ManuallyDrop::new);
        let next = die(&handover);
        assert_eq!(contents(&next, Kind::File), ["after"]);
        // A record that has the place of the old one is not affected.
        let _new = ManuallyDrop::new(next.keep(Kind::File, &"new"));
        let next = die(&next);
        assert_eq!(contents(&next, Kind::File), ["after", "new"]);
    }

    #[test]
    fn buffers_are_found_by_their_location() {
        let (handover, pool) = (Handover::create().unwrap(), BufPool::shared(1 << 20));
        assert_eq!(handover.set_buffers(&pool), Some(1));
        let buf = pool.copy_from(b"0123456789").freeze().slice(2..8);
        let location = handover.location_of(&buf).unwrap();
        let stranger = BufPool::new(0).copy_from(b"x").freeze();
        assert_eq!(handover.location_of(&stranger), None);
        let next = die(&handover);
        let new = BufPool::shared(1 << 20);
        assert_eq!(next.set_buffers(&new), Some(2));
        let loaded = |length| next.load(&new, location, length).unwrap().to_vec();
        assert_eq!((loaded(100), loaded(3)), (b"234567".into(), b"234".into()));
        let next = die(&next);
        // The buffers of the first process are gone.
        assert!(next.load(&new, location, 1).is_err());
    }

    #[test]
    fn the_kernel_writes_to_an_area() {
        let handover = Handover::create().unwrap();
        let mut area = handover.area(Area::BYTES_MAX).unwrap();
        assert!(area[..16].iter().all(|byte| *byte == 0));
        area[1_000_000..1_000_003].copy_from_slice(b"abc");
        let _area = ManuallyDrop::new(area);
        let found = die(&handover).found_bytes(Kind::Landing);
        assert_eq!(found.len(), 1);
        assert_eq!(found[0].content.len(), Area::BYTES_MAX);
        assert_eq!(&found[0].content[999_999..1_000_004], b"\0abc\0");
    }

    /// A process that changes records as fast as it can is killed at random moments.
    #[test]
    fn no_half_of_a_record_survives() {
        let mut handover = Handover::create().unwrap();
        let file = handover.descriptor().unwrap().try_clone_to_owned().unwrap();
        for round in 0..20_u64 {
            // SAFETY: the child uses only memory of its own and the records, which its parent does
            // not touch meanwhile.
            let child = unsafe { libc::fork() };
            if child == 0 {
                change_for_ever(&handover);
            }
            common::env::pause_thread(std::time::Duration::from_micros(500 + 333 * round));
            let mut status = 0;
            // SAFETY: `child` is a child of this process, and `status` is valid for the call.
            unsafe {
                libc::kill(child, libc::SIGKILL);
                libc::waitpid(child, &raw mut status, 0);
            }
            handover = Handover::take_over(file.try_clone().unwrap(), Vec::new()).unwrap();
            let found = handover.found::<(u64, Vec<u64>)>(Kind::File);
            assert!(found.len() <= 100, "{}", found.len());
            let mut numbers = BTreeSet::new();
            for found in &found {
                let (number, values) = &found.content;
                assert!(values.iter().all(|value| value == number));
                assert!(numbers.insert(number % 100), "{number} twice");
            }
        }
    }

    fn change_for_ever(handover: &Handover) -> ! {
        let mut kept: Vec<HandoverRecord> = (0..100).map(|_| HandoverRecord::default()).collect();
        for number in 0..=u64::MAX {
            let location = usize::try_from(number % 100).unwrap_or_default();
            let length = usize::try_from(number % 37).unwrap_or_default();
            let content = (number, vec![number; length]);
            let after = handover.keep_instead(Kind::File, &content, &kept[location]);
            after.set(Field::FIRST, true);
            kept[location] = after;
        }
        std::process::abort()
    }
}
