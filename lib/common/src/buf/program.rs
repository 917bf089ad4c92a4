//! Memory of a program, at the mount (protocol ZC1 to ZC6).
//!
//! At any time, a program can change this memory, make its file shorter, or keep the locks of the
//! file. A missing page would kill a process that touches it. So **this process uses its own
//! instructions only if the file is sealed against shrinking.** Otherwise the kernel copies the
//! bytes, and reports a missing page as an error. The file is not read or written either, because
//! write(2) waits for a lock.
//!
//! A range can be lent to a transport, which puts the bytes of a read there or takes those of a
//! write from there. Invariant: **after the `Loan` was dropped, nothing writes to the range,**
//! however late a server answers.

use std::{
    fmt, io,
    marker::PhantomData,
    ops::Range,
    os::fd::{AsRawFd as _, BorrowedFd},
    ptr, slice,
    sync::Arc,
};

use mapping::Mapping;
use rustix::{
    fs::{SealFlags, fcntl_get_seals, fstatfs},
    io::Errno,
};

use types::checksum::Checksum;

use super::{BufPool, RegionHandle, RegisteredBuf, SharedBuf, slab::RegionState};
use crate::sync::Mutex;

/// Where the bytes of a read are wanted.
#[derive(Debug)]
pub enum Destination {
    /// In memory of this process.
    Buffer(RegisteredBuf),
    /// In memory of a program.
    Program(ProgramBuf),
}

/// Where the bytes of a write are.
#[derive(Clone, Debug)]
pub enum Payload {
    /// In memory of this process.
    Buffer(SharedBuf),
    /// In sealed memory of a program, which can change them at any time.
    Program(ProgramBuf),
}

impl Payload {
    /// The size in bytes.
    pub fn len(&self) -> usize {
        match self {
            Self::Buffer(buf) => buf.len(),
            Self::Program(buf) => buf.len(),
        }
    }

    /// Whether it has no bytes.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

/// A mapping of a program's memory, which this process touches itself only if the memory cannot
/// shrink.
pub struct ProgramMemory {
    /// Declared before `mapping`, so that devices give up the memory first.
    region: RegionState,
    mapping: Arc<Mapping>,
    is_sealed: bool,
}

impl fmt::Debug for ProgramMemory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ProgramMemory({} bytes)", self.mapping.size())
    }
}

impl ProgramMemory {
    /// Maps the first `size` bytes of a file, which must be in memory.
    ///
    /// # Errors
    /// `INVAL` when `size` is 0, and errors of the system.
    pub fn new(file: BorrowedFd<'_>, size: usize) -> Result<Self, Errno> {
        let mapping = Mapping::new(file, size)?;
        mapping.leave_out_of_core_dumps();
        // A hole in huge pages cannot be filled when the system has no more of them.
        let is_sealed = fstatfs(file)?.f_type == libc::TMPFS_MAGIC
            && fcntl_get_seals(file).is_ok_and(|seals| seals.contains(SealFlags::SHRINK))
            // After the seal, because the file may have been cut until then.
            && u64::try_from(rustix::fs::fstat(file)?.st_size).is_ok_and(|it| it >= size as u64);
        Ok(Self {
            region: RegionState::new(),
            mapping: Arc::new(mapping),
            is_sealed,
        })
    }

    /// Whether this process may touch it. Otherwise only the program can verify bytes that a
    /// transport has put there.
    pub fn is_sealed(&self) -> bool {
        self.is_sealed
    }

    /// The address of a range that this process may touch.
    fn sealed(&self, offset: usize, length: usize) -> Option<*mut u8> {
        let is_inside = offset.checked_add(length)? <= self.mapping.size();
        (self.is_sealed && is_inside).then(|| self.mapping.base().as_ptr().wrapping_add(offset))
    }

    /// Fills `bytes` from the memory.
    ///
    /// # Errors
    /// `FAULT` when the range is not inside of the memory, or the program has made the file
    /// shorter.
    pub fn read(&self, offset: usize, bytes: &mut [u8]) -> Result<(), Errno> {
        let Some(start) = self.sealed(offset, bytes.len()) else {
            return self.mapping.copy_from(offset, bytes);
        };
        // SAFETY: the range is mapped and has pages. If the program changes it meanwhile, the copy
        // has some old and some new bytes.
        unsafe { ptr::copy_nonoverlapping(start, bytes.as_mut_ptr(), bytes.len()) };
        Ok(())
    }

    /// Copies `bytes` into the memory.
    ///
    /// # Errors
    /// As `read`.
    pub fn write(&self, offset: usize, bytes: &[u8]) -> Result<(), Errno> {
        let Some(start) = self.sealed(offset, bytes.len()) else {
            return self.mapping.copy_to(offset, bytes);
        };
        // SAFETY: the range is mapped and has pages, and this process decides nothing by their
        // content.
        unsafe { ptr::copy_nonoverlapping(bytes.as_ptr(), start, bytes.len()) };
        Ok(())
    }

    /// Unmaps the pages of a range inside of the memory until they are used again.
    pub fn unmap(&self, offset: usize, length: usize) {
        self.mapping.unmap_pages(offset, length);
    }

    /// Lends a range for one I/O. A network card gets it only if the whole memory `may_be_pinned`.
    /// `None` if the range is not inside of it.
    pub fn lend(
        self: &Arc<Self>,
        range: Range<usize>,
        may_be_pinned: bool,
        watch: Arc<dyn Watch>,
    ) -> Option<Loan> {
        (range.start <= range.end && range.end <= self.mapping.size()).then_some(())?;
        Some(Loan(ProgramBuf(Arc::new(Lent {
            memory: self.clone(),
            range,
            may_be_pinned,
            watch,
            state: Mutex::default(),
        }))))
    }
}

/// The permission to lend memory that a caller in this process has borrowed.
#[derive(Clone, Copy, Debug)]
pub struct Lending(());

impl Lending {
    /// # Safety
    /// Each result of `lend`, and so each future that gets this, must be dropped before its borrow
    /// ends. It must not be leaked.
    pub unsafe fn new() -> Self {
        Self(())
    }

    /// Lends `bytes` for one read. A network card does not get them, because registering memory for
    /// a single read takes longer than a copy.
    pub fn lend(self, bytes: &mut [u8]) -> BorrowedLoan<'_> {
        let range = 0..bytes.len();
        // SAFETY: only the loan has the mapping, and it refuses all accesses after it was dropped.
        let mapping = Arc::new(unsafe { Mapping::around(bytes) });
        let memory = Arc::new(ProgramMemory {
            region: RegionState::new(),
            mapping,
            is_sealed: true,
        });
        let loan = memory.lend(range, false, Arc::new(Unwatched));
        BorrowedLoan(loan.expect("the range is all of the memory"), PhantomData)
    }
}

/// A [`Loan`] that ends before a borrow does.
#[derive(Debug)]
pub struct BorrowedLoan<'a>(Loan, PhantomData<&'a mut [u8]>);

impl BorrowedLoan<'_> {
    /// The range, for a read.
    pub fn buf(&self) -> ProgramBuf {
        self.0.buf()
    }
}

/// Without this, the compiler would let the borrow end before the loan is dropped.
impl Drop for BorrowedLoan<'_> {
    fn drop(&mut self) {}
}

/// Allows each access to the memory of a program.
#[derive(Debug)]
pub struct Unwatched;

impl Watch for Unwatched {
    fn run(&self, access: &mut dyn FnMut()) {
        access();
    }
}

/// Looks at each access to a lent range, because a thread sleeps there while the program punches a
/// hole.
pub trait Watch: Send + Sync {
    /// Runs the access, or refuses it by not calling it.
    fn run(&self, access: &mut dyn FnMut());
}

/// Makes sure that a device no longer writes to a range. It returns when that is so.
pub type ShutOut = Box<dyn FnOnce() + Send + Sync>;

struct Lent {
    memory: Arc<ProgramMemory>,
    range: Range<usize>,
    may_be_pinned: bool,
    watch: Arc<dyn Watch>,
    /// Locked during each access.
    state: Mutex<LentState>,
}

#[derive(Default)]
struct LentState {
    has_ended: bool,
    was_damaged: bool,
    copied_bytes: usize,
    is_withdrawn: bool,
    unverified: Option<Checksum>,
    /// Set while a device may write to the range.
    device: Option<ShutOut>,
    /// See `ProgramBuf::lend_part`.
    parts: Vec<Loan>,
}

/// The owner of a lent range. Dropping it takes the range back.
#[derive(Debug)]
pub struct Loan(ProgramBuf);

impl Loan {
    /// The range, for an I/O.
    pub fn buf(&self) -> ProgramBuf {
        self.0.clone()
    }

    /// The checksum that the bytes should have, if they could not be compared with it.
    pub fn unverified(&self) -> Option<Checksum> {
        self.0.0.state.lock().unverified
    }

    /// See `ProgramBuf::was_damaged`.
    pub fn was_damaged(&self) -> bool {
        self.0.was_damaged()
    }

    /// How many bytes had to be copied from or to a buffer.
    pub fn copied_bytes(&self) -> usize {
        self.0.0.state.lock().copied_bytes
    }

    /// See `ProgramBuf::withdraw`.
    pub fn is_withdrawn(&self) -> bool {
        self.0.0.state.lock().is_withdrawn
    }
}

impl Drop for Loan {
    fn drop(&mut self) {
        let (device, _parts) = {
            let mut state = self.0.0.state.lock();
            state.has_ended = true;
            (state.device.take(), std::mem::take(&mut state.parts))
        };
        if let Some(shut_out) = device {
            shut_out();
        }
    }
}

/// A lent range. All accesses are refused once the loan has ended.
#[derive(Clone)]
pub struct ProgramBuf(Arc<Lent>);

impl fmt::Debug for ProgramBuf {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ProgramBuf({} bytes)", self.len())
    }
}

impl ProgramBuf {
    /// The size in bytes.
    pub fn len(&self) -> usize {
        self.0.range.len()
    }

    /// Whether it has no bytes.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Calls `access` with the position of a part in the memory. `None` if the access is refused or
    /// fails.
    fn access<T>(
        &self,
        part: &Range<usize>,
        mut access: impl FnMut(&ProgramMemory, usize) -> Option<T>,
    ) -> Option<T> {
        let (lent, mut result) = (&*self.0, None);
        let mut state = lent.state.lock();
        if !state.has_ended && part.start <= part.end && part.end <= self.len() {
            lent.watch
                .run(&mut || result = access(&lent.memory, lent.range.start + part.start));
        }
        state.was_damaged |= result.is_none();
        result
    }

    /// Copies `bytes` to this offset of the range. Returns false if that is refused or fails.
    pub fn fill(&self, offset: usize, bytes: &[u8]) -> bool {
        let part = offset..offset.saturating_add(bytes.len());
        self.access(&part, |memory, start| memory.write(start, bytes).ok())
            .is_some()
    }

    /// Fills the range with zeros behind the `length` bytes that `verify` has accepted. Returns
    /// false if that is refused or fails.
    pub fn pad(&self, length: usize) -> bool {
        static ZEROS: [u8; 16 << 10] = [0; _];
        (length..self.len()).step_by(ZEROS.len()).all(|start| {
            let zeros = &ZEROS[..ZEROS.len().min(self.len() - start)];
            if let Some(checksum) = &mut self.0.state.lock().unverified {
                *checksum = checksum.append(zeros);
            }
            self.fill(start, zeros)
        })
    }

    /// Lends a part of the range for a read of its own. That loan ends with this one at the latest.
    /// `None` if this one has ended, or the part is not inside of it.
    pub fn lend_part(&self, part: Range<usize>) -> Option<Loan> {
        let (lent, mut state) = (&*self.0, self.0.state.lock());
        (!state.has_ended && part.start.max(part.end) <= self.len()).then_some(())?;
        let range = lent.range.start + part.start..lent.range.start + part.end;
        let loan = lent
            .memory
            .lend(range, lent.may_be_pinned, lent.watch.clone())?;
        state.parts.push(Loan(loan.buf()));
        Some(loan)
    }

    /// Ends the loans of parts that cover the range in this order, after their reads have
    /// succeeded. Each has a buffer if its bytes are there instead. Returns false if these cannot
    /// be copied.
    pub fn join_parts(
        &self,
        parts: impl IntoIterator<Item = (Loan, Option<RegisteredBuf>)>,
    ) -> bool {
        let (mut start, mut whole) = (0, (!self.0.memory.is_sealed).then(Checksum::default));
        for (loan, buf) in parts {
            let (length, mut checksum) = (loan.0.len(), loan.unverified());
            if loan.was_damaged() {
                self.note_damaged();
            }
            // Before the copy, because a late server may still write there.
            drop(loan);
            if let Some(buf) = buf {
                if !self.fill(start, &buf) {
                    return false;
                }
                self.0.state.lock().copied_bytes += length;
                checksum = whole.map(|_| Checksum::of(&buf));
            }
            whole = whole.map(|whole| whole.combine(checksum.unwrap_or_default(), length));
            start += length;
        }
        self.0.state.lock().unverified = whole;
        start == self.len()
    }

    /// Receives what a socket has into a part of the range, without waiting. `None` if that is
    /// refused or the memory has failed. The bytes are still in the socket then.
    ///
    /// # Errors
    /// Those of the socket, and `WouldBlock`.
    pub fn receive(&self, socket: BorrowedFd<'_>, part: Range<usize>) -> io::Result<Option<usize>> {
        let received = self.access(&part, |memory, start| {
            let start = memory.mapping.base().as_ptr().wrapping_add(start);
            // SAFETY: the kernel writes only to the part, to which there is no reference. It
            // reports a missing page as an error.
            let count = unsafe {
                libc::recv(
                    socket.as_raw_fd(),
                    start.cast(),
                    part.len(),
                    libc::MSG_DONTWAIT,
                )
            };
            match usize::try_from(count).map_err(|_| io::Error::last_os_error()) {
                Err(error) if error.raw_os_error() == Some(libc::EFAULT) => None,
                received => Some(received),
            }
        });
        received.transpose()
    }

    /// Compares the first `length` bytes with their checksum, or leaves that to the program if the
    /// memory is not sealed (`Loan::unverified`). Returns false if bytes are wrong or missing.
    /// Wrong ones are replaced by zeros, because a damaged disk may have returned those of another
    /// file.
    pub fn verify(&self, length: usize, expected: Checksum) -> bool {
        if !self.0.memory.is_sealed {
            let mut state = self.0.state.lock();
            state.unverified = Some(expected);
            return !state.was_damaged;
        }
        if self.load(0..length, Checksum::of) == Some(expected) {
            return true;
        }
        self.note_damaged();
        self.access(&(0..length), |memory, start| {
            // SAFETY: as in `ProgramMemory::write`.
            memory
                .sealed(start, length)
                .map(|start| unsafe { start.write_bytes(0, length) })
        });
        false
    }

    /// Lets `look` see a part of the range. `None` if that is refused, or the memory is not sealed.
    /// **The bytes can change meanwhile,** so `look` may only copy them, pass them to the kernel or
    /// compute their checksum. It must not wait.
    pub fn load<T>(&self, part: Range<usize>, mut look: impl FnMut(&[u8]) -> T) -> Option<T> {
        self.access(&part, |memory, start| {
            let start = memory.sealed(start, part.len())?;
            // SAFETY: the range is mapped and has pages. The program can change it, but the
            // reference is only used to load bytes, and no branch or address depends on them.
            Some(look(unsafe { slice::from_raw_parts(start, part.len()) }))
        })
    }

    /// A copy of the range, for a transport that cannot send from it. `None` as for `load`.
    pub fn copy(&self, pool: &BufPool) -> Option<SharedBuf> {
        let mut copy = pool.allocate(self.len());
        self.load(0..self.len(), |bytes| copy.copy_from_slice(bytes))?;
        self.0.state.lock().copied_bytes += copy.len();
        Some(copy.freeze())
    }

    /// Whether an access was refused, or bytes did not match their checksum. The program may have
    /// caused that.
    pub fn was_damaged(&self) -> bool {
        self.0.state.lock().was_damaged
    }

    /// Notes that bytes did not match their checksum.
    pub fn note_damaged(&self) {
        self.0.state.lock().was_damaged = true;
    }

    /// Notes that a write from this range was given up, and that no attempt of it can run any more.
    /// It can be made again from a copy.
    pub fn withdraw(&self) {
        self.0.state.lock().is_withdrawn = true;
    }

    /// The whole memory, for its registration with a device, and the position of the range in it.
    /// `None` if it must not be pinned.
    pub fn region(&self) -> Option<(RegionHandle<'_>, usize)> {
        let Lent { memory, range, .. } = &*self.0;
        let (start, length) = (memory.mapping.base(), memory.mapping.size());
        let handle = RegionHandle::new(
            &memory.region,
            start,
            length,
            super::Owner::Program(&memory.mapping),
        );
        self.0.may_be_pinned.then_some((handle, range.start))
    }

    /// Whether both ranges need the same registration with a device, or none. Otherwise one program
    /// could delay the reads of another.
    pub fn is_registered_like(&self, other: &Self) -> bool {
        let memory = |it: &Self| it.0.may_be_pinned.then_some(Arc::as_ptr(&it.0.memory));
        memory(self) == memory(other)
    }

    /// Notes that a device may write to the range from now on. Returns false if the loan has ended:
    /// then it must not get the range.
    pub fn give_to_device(&self, shut_out: ShutOut) -> bool {
        let mut state = self.0.state.lock();
        state.device = (!state.has_ended).then_some(shut_out);
        !state.has_ended
    }

    /// Notes that the device no longer writes to it.
    pub fn device_has_ended(&self) {
        let device = self.0.state.lock().device.take();
        drop(device);
    }
}

#[cfg(test)]
mod tests {
    use std::{
        io::{Read as _, Write as _},
        os::{
            fd::{AsFd as _, OwnedFd},
            unix::net::UnixStream,
        },
        sync::atomic::{AtomicUsize, Ordering},
    };

    use rustix::{
        fs::{FallocateFlags, MemfdFlags, fallocate, ftruncate, memfd_create},
        io::pread,
    };

    use super::*;
    use crate::testing::sealed_memory;

    const PAGE: usize = 4096;

    fn unsealed(size: usize) -> (Arc<ProgramMemory>, OwnedFd) {
        let file = memfd_create("test", MemfdFlags::CLOEXEC).unwrap();
        ftruncate(&file, size as u64).unwrap();
        (
            Arc::new(ProgramMemory::new(file.as_fd(), size).unwrap()),
            file,
        )
    }

    #[test]
    fn bytes_are_copied_both_ways_and_stay_when_they_are_unmapped() {
        for (memory, file) in [unsealed(5 * PAGE), sealed_memory(5 * PAGE)] {
            let bytes: Vec<_> = (0..=255).cycle().take(3 * PAGE).collect();
            memory.write(100, &bytes).unwrap();
            let mut found = vec![0; bytes.len()];
            assert_eq!(pread(&file, &mut found, 100), Ok(found.len()));
            assert!(found == bytes);
            found.fill(0);
            memory.unmap(100, bytes.len());
            memory.read(100, &mut found).unwrap();
            assert!(found == bytes);
            for offset in [5 * PAGE - 1, usize::MAX] {
                assert_eq!(memory.write(offset, &[0; 2]), Err(Errno::FAULT));
                assert_eq!(memory.read(offset, &mut [0; 2]), Err(Errno::FAULT));
            }
            assert!(ProgramMemory::new(file.as_fd(), 0).is_err());
        }
    }

    /// ZC4, ZC5. The first part is short, and the second one is late.
    #[test]
    fn parts_give_the_bytes_and_the_checksum_of_the_whole_and_end_with_it() {
        for (memory, _file) in [unsealed(PAGE), sealed_memory(PAGE)] {
            memory.write(0, b"........").unwrap();
            let loan = memory.lend(1..7, true, Arc::new(Unwatched)).unwrap();
            let whole = loan.buf();
            let [first, second, left] =
                [0..4, 4..6, 0..6].map(|part| whole.lend_part(part).unwrap());
            let (short, late) = (first.buf(), second.buf());
            assert!(short.fill(0, b"ab") && short.verify(2, Checksum::of(b"ab")) && short.pad(2));
            assert!(!first.was_damaged() && whole.lend_part(5..7).is_none());
            assert!(whole.join_parts([
                (first, None),
                (second, Some(BufPool::new(0).copy_from(b"cd")))
            ]));
            let expected = (!memory.is_sealed()).then(|| Checksum::of(b"ab\0\0cd"));
            assert_eq!((loan.unverified(), loan.copied_bytes()), (expected, 2));
            assert!(!late.fill(0, b"x"));
            drop(loan);
            assert!(!left.buf().fill(0, b"x") && whole.lend_part(0..1).is_none());
            let mut found = [0; 8];
            memory.read(0, &mut found).unwrap();
            assert_eq!(&found, b".ab\0\0cd.");
        }
    }

    /// Checks protocol ZC3.
    #[test]
    fn memory_that_can_be_cut_is_only_touched_by_the_kernel() {
        let (memory, file) = unsealed(2 * PAGE);
        let loan = memory
            .lend(PAGE..2 * PAGE, true, Arc::new(Unwatched))
            .unwrap();
        let (mut server, mut socket) = UnixStream::pair().unwrap();
        server.write_all(b"abc").unwrap();
        assert_eq!(loan.buf().receive(socket.as_fd(), 0..1).unwrap(), Some(1));
        assert!(loan.buf().verify(1, Checksum(5)) && loan.unverified() == Some(Checksum(5)));
        ftruncate(&file, 10).unwrap();
        assert_eq!(loan.buf().receive(socket.as_fd(), 1..3).unwrap(), None);
        assert!(!loan.buf().verify(3, Checksum(5)) && loan.was_damaged());
        socket.read_exact(&mut [0; 2]).unwrap();
        assert_eq!(memory.read(PAGE, &mut [0; 2]), Err(Errno::FAULT));
        assert_eq!(memory.write(PAGE - 1, &[0; 2]), Err(Errno::FAULT));
        assert_eq!(memory.write(0, &[0; 2]), Ok(()));
        // The seal does not help if the file is too short already.
        let (_, file) = sealed_memory(PAGE);
        let longer = ProgramMemory::new(file.as_fd(), 2 * PAGE).unwrap();
        assert_eq!(longer.write(PAGE, &[1]), Err(Errno::FAULT));
    }

    /// Checks protocol ZC1.
    #[test]
    fn borrowed_memory_is_filled_only_during_its_loan() {
        let mut bytes = *b"abcd";
        // SAFETY: the loan is dropped below.
        let loan = unsafe { Lending::new() }.lend(&mut bytes[1..3]);
        let buf = loan.buf();
        assert!(buf.fill(0, b"XY") && buf.verify(2, Checksum::of(b"XY")) && buf.region().is_none());
        drop(loan);
        assert!(!buf.fill(0, b"z"));
        drop(buf);
        assert_eq!(&bytes, b"aXYd");
    }

    /// Checks protocol ZC5.
    #[test]
    fn nothing_writes_to_a_range_after_its_loan() {
        let ((memory, file), (mut server, mut socket)) =
            (sealed_memory(2 * PAGE), UnixStream::pair().unwrap());
        let loan = memory
            .lend(PAGE..PAGE + 6, true, Arc::new(Unwatched))
            .unwrap();
        let (buf, shut_out) = (loan.buf(), Arc::new(AtomicUsize::new(0)));
        let device = || -> ShutOut {
            let count = shut_out.clone();
            Box::new(move || _ = count.fetch_add(1, Ordering::Relaxed))
        };
        let hole = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        fallocate(&file, hole, 0, 2 * PAGE as u64).unwrap();
        server.write_all(b"bcdef").unwrap();
        assert!(buf.fill(0, b"a"));
        assert_eq!(buf.receive(socket.as_fd(), 1..3).unwrap(), Some(2));
        assert!(buf.verify(3, Checksum::of(b"abc")) && !loan.was_damaged() && !buf.fill(5, b"xy"));
        assert!(buf.give_to_device(device()));
        drop(loan);
        assert!(!buf.give_to_device(device()) && !buf.fill(0, b"x"));
        assert_eq!(shut_out.load(Ordering::Relaxed), 1);
        assert_eq!(buf.receive(socket.as_fd(), 3..6).unwrap(), None);
        assert!(!buf.verify(3, Checksum(0)));
        let mut found = [1; 6];
        memory.read(PAGE, &mut found).unwrap();
        socket.read_exact(&mut found[4..]).unwrap();
        assert_eq!(&found, b"abc\0de");
    }
}
