//! Shared memory for the data of I/Os.

use std::{
    os::fd::{AsFd as _, OwnedFd},
    ptr::NonNull,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU64, Ordering},
    },
};

use mapping::Mapping;
use rustix::{
    io::Errno,
    rand::{GetRandomFlags, getrandom},
};

use crate::{
    connection::Connection,
    per_process::PerProcess,
    protocol::message::{Command, MemoryId},
};

/// Memory that a program shares with the daemon. All rings of the program can use it.
///
/// The daemon reads and writes it while I/Os are under way, so the program must not use these bytes
/// until [`Ring::wait`](crate::Ring::wait) has returned the I/O. Dropping the memory unmaps it, and
/// I/Os that the daemon has not taken yet fail with `-EFAULT`.
#[derive(Debug)]
pub struct Memory {
    id: MemoryId,
    base: NonNull<u8>,
    size: usize,
    /// If the program has mapped the memory by itself, this is a second mapping, which is made at
    /// the first use. Reads keep it until they are verified.
    mapping: OnceLock<Arc<Mapping>>,
    is_wrapped: bool,
    /// Known to be sealed against shrinking, so that the daemon verifies all bytes.
    is_sealed: bool,
    /// The connection that has used the memory last, and the number of the memory there:
    /// `key << 32 | number`.
    last: AtomicU64,
    /// The number of the memory for each connection.
    registrations: PerProcess<Vec<(Arc<Connection>, u32)>>,
}

// SAFETY: `base` is only passed on to the program, and never used here.
unsafe impl Send for Memory {}
// SAFETY: as above.
unsafe impl Sync for Memory {}

impl Memory {
    /// Allocates memory. The daemon makes its file, so that it need not accept descriptors of
    /// programs.
    pub(crate) fn allocate(
        connection: &Arc<Connection>,
        size: usize,
        node: Option<u32>,
    ) -> Result<Self, Errno> {
        let mut id = MemoryId::default();
        getrandom(&mut id, GetRandomFlags::empty())?;
        let bytes = size as u64;
        let (answer, [file, _]) = connection.ask(&Command::MakeMemory { id, size: bytes })?;
        let memory = Self::map(connection, id, answer.number, file, size)?;
        if let Some(mapping) = memory.mapping.get() {
            if let Some(node) = node {
                mapping.prefer_node(node);
            }
            mapping.populate()?;
        }
        Ok(memory)
    }

    /// Maps memory that a process of the same user has registered.
    pub(crate) fn open(
        connection: &Arc<Connection>,
        id: MemoryId,
        size: usize,
    ) -> Result<Self, Errno> {
        let (number, file) = open_in(connection, id, size)?;
        Self::map(connection, id, number, file, size)
    }

    /// Maps memory that has this number in a session.
    fn map(
        connection: &Arc<Connection>,
        id: MemoryId,
        number: u32,
        file: Option<OwnedFd>,
        size: usize,
    ) -> Result<Self, Errno> {
        let seals = file
            .as_ref()
            .and_then(|file| rustix::fs::fcntl_get_seals(file).ok());
        let mapping = map_file(connection, number, file, size)?;
        let mut memory = Self::new(id, mapping.base(), size, Some(mapping));
        memory.is_sealed = seals.is_some_and(|seals| seals.contains(rustix::fs::SealFlags::SHRINK));
        memory
            .registrations
            .lock()
            .push((connection.clone(), number));
        Ok(memory)
    }

    /// Memory that the program has mapped and registered by itself. The daemon is asked for it at
    /// the first use.
    pub(crate) fn wrap(base: NonNull<u8>, id: MemoryId, size: usize) -> Self {
        Self::new(id, base, size, None)
    }

    fn new(id: MemoryId, base: NonNull<u8>, size: usize, mapping: Option<Mapping>) -> Self {
        Self {
            id,
            base,
            size,
            is_wrapped: mapping.is_none(),
            is_sealed: false,
            mapping: mapping
                .map(Arc::new)
                .map(OnceLock::from)
                .unwrap_or_default(),
            last: AtomicU64::new(0),
            registrations: PerProcess::new(),
        }
    }

    /// Its id. Other processes of the same user can open the memory with it.
    pub fn id(&self) -> [u8; 16] {
        self.id
    }

    /// Its first byte.
    pub fn base(&self) -> NonNull<u8> {
        self.base
    }

    /// Its size in bytes.
    pub fn size(&self) -> usize {
        self.size
    }

    /// Copies bytes out of the memory. This is slower than a copy through [`base`](Self::base), but
    /// safe.
    ///
    /// # Errors
    /// [`Errno::INVAL`] when the range is not inside of the memory, or the program has mapped the
    /// memory by itself.
    pub fn read(&self, offset: usize, bytes: &mut [u8]) -> Result<(), Errno> {
        let mapping = self.mapping_of(offset, bytes.len())?;
        let shared = mapping.bytes(offset, bytes.len());
        for (to, from) in bytes.iter_mut().zip(shared) {
            *to = from.load(Ordering::Relaxed);
        }
        Ok(())
    }

    /// Copies bytes into the memory, as [`read`](Self::read) copies them out of it.
    ///
    /// # Errors
    /// As `read`.
    pub fn write(&self, offset: usize, bytes: &[u8]) -> Result<(), Errno> {
        let mapping = self.mapping_of(offset, bytes.len())?;
        for (from, to) in bytes.iter().zip(mapping.bytes(offset, bytes.len())) {
            to.store(*from, Ordering::Relaxed);
        }
        Ok(())
    }

    fn mapping_of(&self, offset: usize, length: usize) -> Result<&Mapping, Errno> {
        let is_inside = offset
            .checked_add(length)
            .is_some_and(|end| end <= self.size);
        self.mapping
            .get()
            .filter(|_| is_inside && !self.is_wrapped)
            .map(Arc::as_ref)
            .ok_or(Errno::INVAL)
    }

    /// A mapping of the memory, unless the daemon verifies its bytes. To be called after
    /// `number_in`.
    pub(crate) fn to_verify(&self) -> Option<Arc<Mapping>> {
        self.mapping.get().filter(|_| !self.is_sealed).cloned()
    }

    /// Makes the id unknown, so that no other process can open the memory with it. Processes that
    /// have opened it keep it.
    ///
    /// # Errors
    /// [`Errno::NOTCONN`] when the daemon has ended, and the id with it.
    pub fn forget_id(&self) -> Result<(), Errno> {
        let registrations = self.registrations.lock();
        for (connection, memory) in registrations.iter() {
            connection.ask(&Command::ForgetMemory { memory: *memory })?;
        }
        Ok(())
    }

    /// The number of the memory for a connection. Opens the memory there if it is new.
    pub(crate) fn number_in(&self, connection: &Arc<Connection>) -> Result<u32, Errno> {
        let last = self.last.load(Ordering::Relaxed);
        if last >> 32 == u64::from(connection.key) {
            return Ok(last as u32);
        }
        let mut registrations = self.registrations.lock();
        let known = registrations
            .iter()
            .find(|known| Arc::ptr_eq(&known.0, connection));
        let number = match known {
            Some((_, number)) => *number,
            None => {
                let (number, file) = open_in(connection, self.id, self.size)?;
                if self.mapping.get().is_none() {
                    let mapping = map_file(connection, number, file, self.size)?;
                    mapping.leave_out_of_core_dumps();
                    self.mapping.get_or_init(|| Arc::new(mapping));
                }
                registrations.push((connection.clone(), number));
                number
            }
        };
        let last = u64::from(connection.key) << 32 | u64::from(number);
        self.last.store(last, Ordering::Relaxed);
        Ok(number)
    }
}

/// Maps memory that has this number in a session. Ends its use there if that fails.
fn map_file(
    connection: &Connection,
    number: u32,
    file: Option<OwnedFd>,
    size: usize,
) -> Result<Mapping, Errno> {
    let mapping = file
        .ok_or(Errno::PROTO)
        .and_then(|file| Mapping::new(file.as_fd(), size));
    mapping.inspect_err(|_| drop_in(connection, number))
}

/// Opens memory in a session. Returns its number there, and its file.
fn open_in(
    connection: &Connection,
    id: MemoryId,
    size: usize,
) -> Result<(u32, Option<OwnedFd>), Errno> {
    let (answer, [file, _]) = connection.ask(&Command::OpenMemory { id })?;
    if answer.size < size as u64 {
        drop_in(connection, answer.number);
        return Err(Errno::INVAL);
    }
    Ok((answer.number, file))
}

/// Ends the use of memory in a session.
fn drop_in(connection: &Connection, memory: u32) {
    // If this fails, the session has ended, or belongs to the process that this one was forked
    // from.
    let _ended = connection.tell(&Command::DropMemory { memory }).is_err();
}

impl Drop for Memory {
    fn drop(&mut self) {
        for (connection, number) in self.registrations.lock().drain(..) {
            drop_in(&connection, number);
        }
    }
}
