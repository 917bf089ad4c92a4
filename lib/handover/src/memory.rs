//! The memory of the records: a file in memory (memfd), which grows when more records are needed.
//!
//! ```text
//! block 0      magic number, format, counters
//! block 1...   size of its records, then records of this size
//! ```
//!
//! Invariant: a record is valid if and only if its state says so. The state is the last thing that
//! is written when a record is made, and the first when it is removed. The process can be killed
//! between any two instructions.

use std::{
    io,
    ops::{Deref, DerefMut},
    os::fd::{AsFd, BorrowedFd, OwnedFd},
    ptr, slice,
    sync::{
        Arc,
        atomic::{AtomicU32, AtomicU64, Ordering},
    },
};

use common::sync::{Mutex, Sharded};
use mapping::Mapping;
use rustix::{
    fs::{FallocateFlags, MemfdFlags, fallocate, fstat, ftruncate, memfd_create},
    process::{Resource, getrlimit},
};

/// The size of the file. Only the parts that were used have memory.
const BYTES: usize = BLOCK * 3000;
/// The unit in which the file is divided. The largest record fills one, and has room for a request
/// of the kernel with 1 MiB of data.
const BLOCK: usize = 1280 << 10;
/// The part of a block before its first record.
const HEAD: usize = 128;
/// The smallest record. The others have twice the size, four times, and so on.
const SMALLEST: usize = 128;
/// The number of sizes, besides that of a whole block.
const SIZES: usize = 12;
/// The most unused records of a whole block that keep their memory.
const WARM_BLOCKS: usize = 8;
/// Each thread keeps free records of the smallest sizes, so that requests share no lock.
const OWN_SIZES: usize = 4;
/// It takes and returns so many of them at once.
const OWN_RECORDS: usize = 128;

const MAGIC: u64 = u64::from_le_bytes(*b"PENSHAND");
const MAGIC_AT: usize = 0;
const FORMAT_AT: usize = 8;
/// The last order that was given to a record.
const ORDER_AT: usize = 16;
const COUNTERS_AT: usize = 64;

// The fields of a record.
const STATE: usize = 0;
const KIND: usize = 4;
const LENGTH: usize = 8;
const ORDER: usize = 16;
const REPLACES: usize = 24;
const FIELDS: usize = 32;
const CONTENT: usize = 48;

const FREE: u32 = 0;
const VALID: u32 = 1;

/// The position of a record, and its size as a number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Slot {
    at: usize,
    size: usize,
}

/// What a record says about itself.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Label {
    pub(crate) kind: u32,
    /// Rises with each record.
    pub(crate) order: u64,
    /// The order of the record that this one replaces, or 0.
    pub(crate) replaces: u64,
}

/// The mapped file that holds the handover records, and the lists of its free records.
#[derive(Debug)]
pub(crate) struct Memory {
    file: OwnedFd,
    map: Mapping,
    free: [Mutex<Vec<usize>>; SIZES + 1],
    own: Sharded<Mutex<[Vec<usize>; OWN_SIZES]>>,
    /// Free records of a whole block without memory.
    cold: Mutex<Vec<usize>>,
    /// The first block that was never used.
    next_block: Mutex<usize>,
}

/// The size of the records with this number.
fn bytes_of(size: usize) -> usize {
    match size {
        SIZES => BLOCK - HEAD,
        size => SMALLEST << size,
    }
}

impl Memory {
    /// # Errors
    /// When the system has no memory for it.
    pub(crate) fn create(format: u64) -> io::Result<Self> {
        // The kernel would kill the process with SIGXFSZ when the file is made.
        let limit = getrlimit(Resource::Fsize).current;
        if limit.is_some_and(|limit| limit < BYTES as u64) {
            return Err(io::ErrorKind::FileTooLarge.into());
        }
        let flags = MemfdFlags::CLOEXEC;
        // Some systems require the second flag, and kernels before 6.3 do not know it.
        let file = memfd_create("penstock-handover", flags | MemfdFlags::NOEXEC_SEAL)
            .or_else(|_| memfd_create("penstock-handover", flags))?;
        ftruncate(&file, BYTES as u64)?;
        let memory = Self::map(file)?;
        memory.long(FORMAT_AT).store(format, Ordering::Relaxed);
        memory.long(MAGIC_AT).store(MAGIC, Ordering::Release);
        Ok(memory)
    }

    /// Takes over the memory of another process, which must not run any more. Also returns the
    /// valid records.
    ///
    /// # Errors
    /// When this is not such memory, or has another format.
    pub(crate) fn take_over(file: OwnedFd, format: u64) -> io::Result<(Self, Vec<Slot>)> {
        let length = fstat(&file)?.st_size;
        if usize::try_from(length) != Ok(BYTES) {
            let message =
                format!("the memory of the previous process has {length} bytes, not {BYTES}");
            return Err(io::Error::other(message));
        }
        let memory = Self::map(file)?;
        if memory.long(MAGIC_AT).load(Ordering::Acquire) != MAGIC {
            return Err(io::Error::other(
                "this is not the memory of the previous process",
            ));
        }
        let found = memory.format();
        if found != format {
            let message =
                format!("the previous process has used format {found}, and this is {format}");
            return Err(io::Error::other(message));
        }
        let valid = memory.scan();
        Ok((memory, valid))
    }

    fn map(file: OwnedFd) -> io::Result<Self> {
        let map = Mapping::new(file.as_fd(), BYTES)?;
        map.leave_out_of_core_dumps();
        Ok(Self {
            file,
            map,
            free: Default::default(),
            own: Sharded::default(),
            cold: Mutex::default(),
            next_block: Mutex::new(1),
        })
    }

    pub(crate) fn descriptor(&self) -> BorrowedFd<'_> {
        self.file.as_fd()
    }

    pub(crate) fn format(&self) -> u64 {
        self.long(FORMAT_AT).load(Ordering::Relaxed)
    }

    pub(crate) fn counter(&self, number: usize) -> &AtomicU64 {
        assert!(COUNTERS_AT + 8 * number < 4096);
        self.long(COUNTERS_AT + 8 * number)
    }

    /// The order of a new record.
    pub(crate) fn next_order(&self) -> u64 {
        self.long(ORDER_AT).fetch_add(1, Ordering::Relaxed) + 1
    }

    fn word(&self, at: usize) -> &AtomicU32 {
        self.map.word(at)
    }

    fn long(&self, at: usize) -> &AtomicU64 {
        self.map.long_word(at)
    }

    /// Finds the valid records, and notes which places are free.
    fn scan(&self) -> Vec<Slot> {
        let (mut valid, mut block) = (Vec::new(), 1);
        while (block + 1) * BLOCK <= BYTES {
            // The number of the size plus one, because new blocks have zeros.
            let size = self.word(block * BLOCK).load(Ordering::Acquire) as usize;
            let Some(size) = size.checked_sub(1).filter(|size| *size <= SIZES) else {
                break;
            };
            for slot in slots(block, size) {
                match self.word(slot.at + STATE).load(Ordering::Acquire) {
                    VALID => valid.push(slot),
                    _ => self.free[size].lock().push(slot.at),
                }
            }
            block += 1;
        }
        *self.next_block.lock() = block;
        valid
    }

    /// Takes a free place for `length` bytes.
    ///
    /// # Errors
    /// `OutOfMemory`
    pub(crate) fn take(&self, length: usize) -> io::Result<Slot> {
        let needed = length + CONTENT;
        let size = (0..=SIZES).find(|size| bytes_of(*size) >= needed);
        let size = size.ok_or(io::ErrorKind::OutOfMemory)?;
        if size < OWN_SIZES {
            let own = &mut self.own.of_thread().lock()[size];
            if own.is_empty() {
                let mut free = self.free[size].lock();
                let left = free.len().saturating_sub(OWN_RECORDS);
                own.extend(free.drain(left..));
            }
            if let Some(at) = own.pop() {
                return Ok(Slot { at, size });
            }
        }
        if let Some(at) = self.free[size].lock().pop() {
            return Ok(Slot { at, size });
        }
        if size == SIZES
            && let Some(at) = self.cold.lock().pop()
        {
            return Ok(Slot { at, size });
        }
        let block = {
            let mut next = self.next_block.lock();
            if (*next + 1) * BLOCK > BYTES {
                return Err(io::ErrorKind::OutOfMemory.into());
            }
            let number = u32::try_from(size + 1).map_err(io::Error::other)?;
            self.word(*next * BLOCK).store(number, Ordering::Release);
            *next += 1;
            *next - 1
        };
        let mut slots = slots(block, size);
        let first = slots.next().ok_or(io::ErrorKind::OutOfMemory)?;
        self.free[size].lock().extend(slots.map(|slot| slot.at));
        Ok(first)
    }

    /// Makes a record valid, with its content and its first field.
    pub(crate) fn publish(&self, slot: Slot, label: Label, first: u64, content: &[u8]) {
        self.write(slot, content);
        self.validate(slot, label, first, content.len());
    }

    fn validate(&self, slot: Slot, label: Label, first: u64, length: usize) {
        let stored = self.long(slot.at + LENGTH);
        stored.store(length as u64, Ordering::Relaxed);
        self.word(slot.at + KIND)
            .store(label.kind, Ordering::Relaxed);
        self.long(slot.at + ORDER)
            .store(label.order, Ordering::Relaxed);
        let replaces = self.long(slot.at + REPLACES);
        replaces.store(label.replaces, Ordering::Relaxed);
        self.field(slot, 0).store(first, Ordering::Relaxed);
        self.field(slot, 1).store(0, Ordering::Relaxed);
        self.word(slot.at + STATE).store(VALID, Ordering::Release);
    }

    fn write(&self, slot: Slot, bytes: &[u8]) {
        assert!(CONTENT + bytes.len() <= bytes_of(slot.size));
        let target = self.map.base().as_ptr();
        // SAFETY: the bytes lie inside of the record, which is inside of the mapping. The caller
        // has taken the place, so nothing else refers to it.
        unsafe {
            let target = target.add(slot.at + CONTENT);
            ptr::copy_nonoverlapping(bytes.as_ptr(), target, bytes.len());
        }
    }

    /// Makes a record invalid and its place free.
    pub(crate) fn remove(&self, slot: Slot) {
        self.word(slot.at + STATE).store(FREE, Ordering::Release);
        if slot.size < OWN_SIZES {
            let own = &mut self.own.of_thread().lock()[slot.size];
            own.push(slot.at);
            if own.len() >= 2 * OWN_RECORDS {
                self.free[slot.size].lock().extend(own.drain(..OWN_RECORDS));
            }
            return;
        }
        let mut free = self.free[slot.size].lock();
        if slot.size < SIZES || free.len() < WARM_BLOCKS {
            return free.push(slot.at);
        }
        drop(free);
        // Without the first page, which has the size of the record and its state.
        let page = rustix::param::page_size();
        let start = (slot.at - HEAD + page) as u64;
        let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        if let Err(error) = fallocate(&self.file, flags, start, (BLOCK - page) as u64) {
            tracing::debug!(%error, "unused memory stays allocated");
        }
        self.cold.lock().push(slot.at);
    }

    pub(crate) fn label(&self, slot: Slot) -> Label {
        Label {
            kind: self.word(slot.at + KIND).load(Ordering::Relaxed),
            order: self.long(slot.at + ORDER).load(Ordering::Relaxed),
            replaces: self.long(slot.at + REPLACES).load(Ordering::Relaxed),
        }
    }

    /// One of two numbers that can change while the record is valid.
    pub(crate) fn field(&self, slot: Slot, number: usize) -> &AtomicU64 {
        assert!(number < 2);
        self.long(slot.at + FIELDS + 8 * number)
    }

    /// A copy of the content of a valid record.
    pub(crate) fn content(&self, slot: Slot) -> Vec<u8> {
        let length = self.long(slot.at + LENGTH).load(Ordering::Relaxed);
        let length = usize::try_from(length).unwrap_or(usize::MAX);
        let length = length.min(bytes_of(slot.size) - CONTENT);
        let mut content = vec![0; length];
        // SAFETY: as in `write`, and nothing changes the content of a valid record except its
        // `Area`, which the caller has or is about to make.
        unsafe {
            let source = self.map.base().as_ptr().add(slot.at + CONTENT);
            ptr::copy_nonoverlapping(source, content.as_mut_ptr(), length);
        }
        content
    }
}

/// The places in a block.
fn slots(block: usize, size: usize) -> impl Iterator<Item = Slot> {
    let start = block * BLOCK + HEAD;
    let count = (BLOCK - HEAD) / bytes_of(size);
    (0..count).map(move |number| Slot {
        at: start + number * bytes_of(size),
        size,
    })
}

/// A valid record that its owner can change at any time, for data that the kernel writes to it.
///
/// The next process finds it with its whole size.
#[derive(Debug)]
pub struct Area {
    memory: Arc<Memory>,
    slot: Slot,
    length: usize,
}

impl Area {
    /// The most bytes that an area can have.
    pub const BYTES_MAX: usize = BLOCK - HEAD - CONTENT;

    /// Takes memory for `length` bytes, which begin with 16 zeros, and allocates its pages.
    pub(crate) fn new(memory: &Arc<Memory>, label: Label, length: usize) -> io::Result<Self> {
        let slot = memory.take(length)?;
        memory.write(slot, &[0; 16]);
        memory.validate(slot, label, 0, length);
        let mut area = Self {
            memory: memory.clone(),
            slot,
            length,
        };
        // The kernel could not write a request to missing pages if the process was killed at that
        // moment.
        for byte in area.iter_mut().skip(16).step_by(rustix::param::page_size()) {
            // SAFETY: the pointer comes from a reference.
            unsafe { ptr::write_volatile(byte, 0) };
        }
        Ok(area)
    }
}

impl Deref for Area {
    type Target = [u8];

    #[inline]
    fn deref(&self) -> &[u8] {
        let start = self.memory.map.base().as_ptr();
        // SAFETY: the area is inside of the mapping and completely initialized. Only its owner
        // refers to it.
        unsafe { slice::from_raw_parts(start.add(self.slot.at + CONTENT), self.length) }
    }
}

impl DerefMut for Area {
    #[inline]
    fn deref_mut(&mut self) -> &mut [u8] {
        let (start, length) = (self.memory.map.base().as_ptr(), self.length);
        // SAFETY: as above, and `&mut self` makes the access exclusive.
        unsafe { slice::from_raw_parts_mut(start.add(self.slot.at + CONTENT), length) }
    }
}

impl Drop for Area {
    fn drop(&mut self) {
        self.memory.remove(self.slot);
    }
}
