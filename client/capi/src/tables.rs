//! The rings, memories and files of this process, by the numbers that the program has.
//!
//! After fork(2), the child process has a copy of the tables. It can use the memory of its parent.
//! It registers inherited files again (`files`), and cannot use inherited rings.

use std::{
    cell::Cell,
    collections::BTreeMap,
    ffi::{c_int, c_void},
    ptr,
    sync::{
        Arc,
        atomic::{AtomicU32, AtomicUsize, Ordering},
    },
};

use ring::{Errno, File, Memory};

use crate::{
    lock::{Lock, Writing},
    open_ring::OpenRing,
};

/// An object that only the process can use that made it.
#[derive(Debug)]
pub(crate) struct Owned<T> {
    pub(crate) object: Arc<T>,
    generation: u32,
}

impl<T> Owned<T> {
    pub(crate) fn new(object: T) -> Self {
        Self {
            object: Arc::new(object),
            generation: GENERATION.load(Ordering::Relaxed),
        }
    }

    /// Whether it was made by the process from which this one was forked.
    pub(crate) fn is_inherited(&self) -> bool {
        self.generation != GENERATION.load(Ordering::Relaxed)
    }
}

/// A registered file.
#[derive(Debug)]
pub(crate) struct OpenFile {
    pub(crate) file: Arc<File>,
    /// The device and the inode number.
    pub(crate) identity: (u64, u64),
}

#[derive(Debug)]
pub(crate) struct Tables {
    pub(crate) rings: BTreeMap<usize, Owned<OpenRing>>,
    pub(crate) memories: BTreeMap<usize, Arc<Memory>>,
    pub(crate) files: BTreeMap<c_int, Owned<OpenFile>>,
}

pub(crate) static TABLES: Lock<Tables> = Lock::new(Tables {
    rings: BTreeMap::new(),
    memories: BTreeMap::new(),
    files: BTreeMap::new(),
});

/// How often the ancestors of this process were forked.
static GENERATION: AtomicU32 = AtomicU32::new(0);

/// The next handle. No address of a process and no usual content of uninitialized memory looks like
/// this.
static NEXT_HANDLE: AtomicUsize = AtomicUsize::new(0x7065_6e73_0000_0001);

/// A number for a new object, in the form in which the structs contain it. No number is used twice.
pub(crate) fn new_handle() -> *mut c_void {
    ptr::without_provenance_mut(NEXT_HANDLE.fetch_add(1, Ordering::Relaxed))
}

/// The ring with this handle.
pub(crate) fn ring(handle: *const c_void) -> Result<Arc<OpenRing>, Errno> {
    let tables = TABLES.read();
    let ring = tables.rings.get(&handle.addr()).ok_or(Errno::INVAL)?;
    if ring.is_inherited() {
        return Err(Errno::NOTCONN);
    }
    Ok(ring.object.clone())
}

/// The memory with this handle.
pub(crate) fn memory(handle: *const c_void) -> Result<Arc<Memory>, Errno> {
    let tables = TABLES.read();
    let memory = tables.memories.get(&handle.addr()).ok_or(Errno::INVAL)?;
    Ok(memory.clone())
}

thread_local! {
    /// The lock of the tables while this thread forks. Otherwise another thread, which the child
    /// does not have, might hold the lock in the child forever.
    static FORKING: Cell<Option<Writing<'static, Tables>>> = const { Cell::new(None) };
}

extern "C" fn before_fork() {
    // This fails in a thread that ends. Then the fork happens without the lock.
    let _set = FORKING.try_with(|forking| forking.set(Some(TABLES.write())));
}

extern "C" fn after_fork() {
    let _released = FORKING.try_with(|forking| drop(forking.take()));
}

extern "C" fn after_fork_in_child() {
    GENERATION.fetch_add(1, Ordering::Relaxed);
    after_fork();
}

extern "C" fn watch_forks() {
    // SAFETY: the functions can be called at any time. If this fails for lack of memory, the
    // program soon fails as well.
    unsafe {
        libc::pthread_atfork(
            Some(before_fork),
            Some(after_fork),
            Some(after_fork_in_child),
        );
    }
}

/// The system calls this function when it loads the library.
#[used]
// SAFETY: the section contains functions of this type.
#[unsafe(link_section = ".init_array")]
static AT_LOAD: extern "C" fn() = watch_forks;
