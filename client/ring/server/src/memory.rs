//! Shared memory of programs.
//!
//! Large I/Os use it directly if they can (protocol ZC2, ZC6). Other bytes are copied once between
//! the memory and a buffer of the daemon. A program that changes them during an I/O damages only
//! its own data.

pub(crate) mod ids;

use std::{
    os::fd::{AsFd as _, OwnedFd},
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU64, Ordering},
    },
};

use common::{
    buf::{Loan, ProgramMemory, Watch},
    env::Env,
};
use files::Tenant;
use rustix::{
    fs::{MemfdFlags, SealFlags, fcntl_add_seals, fstat, ftruncate, memfd_create},
    io::Errno,
};
use tokio::runtime::Handle;

use crate::quota::{Quotas, Resource, Share};

/// What is a large I/O here. Its pages are unmapped at once if they are not to stay mapped. Mapping
/// a page again takes about as long as copying it.
const LARGE_BYTES: usize = 256 << 10;
/// After small I/Os on one part in so many of a memory, all of its pages are unmapped. This looks
/// at each page, which takes about a nanosecond.
const SMALL_PARTS: u64 = 64;

/// The size of the pages that small I/Os map.
fn page_bytes() -> u64 {
    rustix::param::page_size() as u64
}

/// Memory that a program shares with the daemon for the data of its I/Os.
#[derive(Debug)]
pub(crate) struct Memory {
    /// Taken when this is dropped.
    pages: Option<Arc<Pages>>,
    env: Env,
    _share: Share,
}

/// What the sessions share that use the same memory.
#[derive(Debug)]
struct Pages {
    file: Arc<OwnedFd>,
    size: u64,
    data: Arc<ProgramMemory>,
    /// The part of the quota for the pages that stay mapped. `None` if the user has no more.
    mapped: Option<Share>,
    /// The bytes that small I/Os have mapped since the pages were unmapped.
    touched: AtomicU64,
    /// The part of the quota for the pages that the program has not used. Set by the first I/O.
    unused: OnceLock<Share>,
    owner: (Arc<Quotas>, Tenant),
    _share: Share,
}

impl Pages {
    /// Refuses to allocate too many pages on behalf of a program.
    fn check_unused(&self) -> Result<(), Errno> {
        if self.unused.get().is_some() {
            return Ok(());
        }
        let blocks = u64::try_from(fstat(&*self.file)?.st_blocks).unwrap_or_default();
        let unused = self.size.saturating_sub(blocks.saturating_mul(512));
        let (quotas, user) = &self.owner;
        let share = quotas.take(*user, Resource::UnusedBytes, unused);
        let share = share.map_err(|_| {
            tracing::warn!(
                user = user.user,
                unused,
                "refused an I/O: the program has to write to its memory before it uses it for I/Os"
            );
            Errno::NOMEM
        })?;
        // If two I/Os are the first ones, one of them gives its share back.
        let _first = self.unused.set(share).is_ok();
        Ok(())
    }

    /// Unmaps pages that are not to stay mapped, after an I/O on this range. Returns true if all
    /// pages are to be unmapped.
    fn after_io(&self, offset: usize, length: usize) -> bool {
        if self.mapped.is_some() {
            return false;
        }
        if length >= LARGE_BYTES {
            self.data.unmap(offset, length);
            return false;
        }
        let bytes = (length as u64).next_multiple_of(page_bytes());
        let before = self.touched.fetch_add(bytes, Ordering::Relaxed);
        let limit = self.size / SMALL_PARTS;
        before <= limit && before + bytes > limit
    }

    fn unmap_all(&self) {
        self.touched.store(0, Ordering::Relaxed);
        self.data.unmap(0, position(self.size));
    }
}

impl Memory {
    /// Makes memory for a program of `user`. Our library allocates its pages in the program, so
    /// that they count as memory of the program.
    ///
    /// # Errors
    /// As `open`.
    pub(crate) fn create(
        env: &Env,
        quotas: &Arc<Quotas>,
        user: impl Into<Tenant>,
        size: u64,
    ) -> Result<Self, Errno> {
        let flags = MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING;
        let file = memfd_create("penstock-memory", flags)?;
        ftruncate(&file, size)?;
        fcntl_add_seals(&file, SealFlags::SHRINK | SealFlags::GROW | SealFlags::SEAL)?;
        Self::open(env, quotas, user, file)
    }

    /// Uses a file of a memory file system, which is open for reading and writing.
    ///
    /// # Errors
    /// `INVAL` when it is empty, `MFILE` and `NOMEM` when the user has too much memory, and errors
    /// of the system.
    pub(crate) fn open(
        env: &Env,
        quotas: &Arc<Quotas>,
        user: impl Into<Tenant>,
        file: OwnedFd,
    ) -> Result<Self, Errno> {
        let user = user.into();
        let size = u64::try_from(fstat(&file)?.st_size).unwrap_or_default();
        let share = quotas.take(user, Resource::Memories, 1)?;
        let bytes = quotas.take(user, Resource::MemoryBytes, size);
        let length = usize::try_from(size).map_err(|_| Errno::NOMEM)?;
        Ok(Self {
            pages: Some(Arc::new(Pages {
                _share: bytes.map_err(|_| Errno::NOMEM)?,
                data: Arc::new(ProgramMemory::new(file.as_fd(), length)?),
                file: Arc::new(file),
                size,
                mapped: quotas.take(user, Resource::MappedBytes, size).ok(),
                touched: AtomicU64::new(0),
                unused: OnceLock::new(),
                owner: (quotas.clone(), user),
            })),
            env: env.clone(),
            _share: share,
        })
    }

    fn pages(&self) -> &Arc<Pages> {
        let pages = self.pages.as_ref();
        pages.expect("only dropping this takes the pages")
    }

    pub(crate) fn size(&self) -> u64 {
        self.pages().size
    }

    pub(crate) fn file(&self) -> Arc<OwnedFd> {
        self.pages().file.clone()
    }

    /// The same memory for another session.
    pub(crate) fn duplicate(&self, share: Share) -> Self {
        Self {
            pages: self.pages.clone(),
            env: self.env.clone(),
            _share: share,
        }
    }

    /// Whether both are the same memory.
    pub(crate) fn is_same(&self, other: &Self) -> bool {
        Arc::ptr_eq(self.pages(), other.pages())
    }

    /// Fills `bytes` from the memory.
    ///
    /// # Errors
    /// `FAULT` when the program has made the file shorter, `NOMEM` when it has not used its memory
    /// and this is too much, and errors of the system.
    pub(crate) fn read(&self, offset: u64, bytes: &mut [u8]) -> Result<(), Errno> {
        self.pages().check_unused()?;
        self.pages().data.read(position(offset), bytes)?;
        self.unmap(offset, bytes.len());
        Ok(())
    }

    /// Copies `bytes` into the memory.
    ///
    /// # Errors
    /// As `read`.
    pub(crate) fn write(&self, offset: u64, bytes: &[u8]) -> Result<(), Errno> {
        self.pages().check_unused()?;
        self.pages().data.write(position(offset), bytes)?;
        self.unmap(offset, bytes.len());
        Ok(())
    }

    /// Lends a range to a transport. The caller calls `unmap` afterwards.
    ///
    /// # Errors
    /// As `read`.
    pub(crate) fn lend(
        &self,
        offset: u64,
        length: usize,
        watch: Arc<dyn Watch>,
    ) -> Result<Loan, Errno> {
        let (pages, start) = (self.pages(), position(offset));
        pages.check_unused()?;
        // Pinned pages stay in memory like mapped ones, so they have the same limit (protocol ZC7).
        pages
            .data
            .lend(
                start..start.saturating_add(length),
                pages.mapped.is_some(),
                watch,
            )
            .ok_or(Errno::FAULT)
    }

    /// Whether the program cannot make it shorter.
    pub(crate) fn is_sealed(&self) -> bool {
        self.pages().data.is_sealed()
    }

    /// Unmaps pages that are not to stay mapped, after an I/O on this range.
    pub(crate) fn unmap(&self, offset: u64, length: usize) {
        if self.pages().after_io(position(offset), length) {
            let (pages, env) = (self.pages().clone(), self.env.clone());
            let unmap = async move { env.blocking(move || pages.unmap_all()).await };
            self.env.spawn_detached("ring-memory", unmap);
        }
    }
}

/// An offset that does not fit lies behind the end of each memory.
fn position(offset: u64) -> usize {
    usize::try_from(offset).unwrap_or(usize::MAX)
}

impl Drop for Memory {
    fn drop(&mut self) {
        let last = self.pages.take().and_then(Arc::into_inner);
        if let Some(pages) = last.filter(|_| Handle::try_current().is_ok()) {
            // If the program has ended, this frees the memory. That takes about 0.1 s for each GB.
            let env = self.env.clone();
            let free = async move { env.blocking(move || drop(pages)).await };
            let _task = self.env.spawn("ring-memory", free);
        }
    }
}

#[cfg(test)]
mod tests {
    use rustix::io::pwrite;

    use super::*;

    #[test]
    fn sessions_share_memory_of_a_fixed_size() {
        let (env, quotas) = (Env::real(), Arc::new(Quotas::new(0)));
        let create = |size| Memory::create(&env, &quotas, 1, size);
        let memory = create(8000).unwrap();
        memory.write(5000, b"bytes").unwrap();
        let mut bytes = [0; 7];
        let share = quotas.take(2, Resource::Memories, 1).unwrap();
        let again = memory.duplicate(share);
        assert!(memory.is_same(&again) && again.size() == 8000);
        assert_eq!(ftruncate(&*memory.file(), 0), Err(Errno::PERM));
        drop(memory);
        again.read(4999, &mut bytes).unwrap();
        assert_eq!(&bytes, b"\0bytes\0");
        assert_eq!(create(0).err(), Some(Errno::INVAL));
        assert_eq!(create(1 << 60).err(), Some(Errno::NOMEM));
    }

    #[tokio::test]
    async fn the_memory_of_ended_programs_is_freed() {
        let (env, quotas) = (Env::real(), Arc::new(Quotas::new(0)));
        let memory = Memory::create(&env, &quotas, 1, 1 << 20).unwrap();
        let file = Arc::downgrade(&memory.file());
        drop(memory);
        while file.strong_count() > 0 {
            env.sleep(std::time::Duration::from_millis(1)).await;
        }
    }

    #[test]
    fn a_program_has_to_use_its_memory_before_the_daemon_does() {
        let (env, quotas) = (Env::real(), Arc::new(Quotas::new(0)));
        let create = |size| Memory::create(&env, &quotas, 1, size).unwrap();
        // Most of the unused memory that a user may have.
        let small = create(quotas.limit_of_one(Resource::UnusedBytes) - 4096);
        small.write(0, b"bytes").unwrap();
        let large = create(1 << 20);
        assert_eq!(large.write(0, b"bytes"), Err(Errno::NOMEM));
        assert_eq!(large.read(0, &mut [0; 5]), Err(Errno::NOMEM));
        pwrite(&*large.file(), &vec![1; 1 << 20], 0).unwrap();
        large.write(0, b"bytes").unwrap();
        drop(small);
        create(1 << 20).write(0, b"bytes").unwrap();
    }

    #[tokio::test]
    async fn few_pages_of_a_user_stay_mapped() {
        let (env, quotas) = (Env::real(), Arc::new(Quotas::new(0)));
        let create = |size| Memory::create(&env, &quotas, 1, size).unwrap();
        let first = create(quotas.limit_of_one(Resource::MappedBytes));
        let second = create(1 << 20);
        assert!(first.pages().mapped.is_some() && second.pages().mapped.is_none());
        let touched = || second.pages().touched.load(Ordering::Relaxed);
        for number in 0..4 {
            assert_eq!(touched(), number * page_bytes());
            second.write(number * page_bytes(), b"bytes").unwrap();
        }
        // One more than the limit.
        second.write(0, b"Bytes").unwrap();
        while touched() > 0 {
            env.sleep(std::time::Duration::from_millis(1)).await;
        }
        let mut found = [0; 5];
        second.read(0, &mut found).unwrap();
        assert_eq!(&found, b"Bytes");
    }
}
