//! Counts how often each lock is taken. A lock that all threads take for nearly each request keeps
//! a process from using many processors, which a small machine cannot show by times. Counting is
//! slow, so only `PENSTOCK_COUNT_LOCKS=1` turns it on.

use std::{
    any::type_name,
    collections::BTreeMap,
    mem, ptr,
    sync::atomic::{AtomicBool, Ordering::Relaxed},
};

use super::sharded::thread_number;

static IS_ON: AtomicBool = AtomicBool::new(false);

/// By the type that a lock protects, and its address.
static LOCKS: parking_lot::Mutex<BTreeMap<(&str, usize), Lock>> =
    parking_lot::Mutex::new(BTreeMap::new());

#[derive(Default)]
struct Lock {
    last_thread: usize,
    is_shared: bool,
    taken: u64,
}

/// How often the locks of one type were taken.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Taken {
    pub(crate) all: u64,
    /// The busiest of those that several threads have taken.
    pub(crate) busiest: u64,
}

/// Begins to count if the variable says so.
pub(crate) fn start() {
    let is_on = std::env::var_os("PENSTOCK_COUNT_LOCKS").is_some_and(|it| it == "1");
    IS_ON.store(is_on, Relaxed);
}

/// Notes that this thread takes a lock that protects a `T`.
#[inline]
pub(super) fn note<T>(lock: &impl Sized) {
    if IS_ON.load(Relaxed) {
        count(type_name::<T>(), ptr::from_ref(lock).addr());
    }
}

#[cold]
fn count(name: &'static str, address: usize) {
    let (mut locks, thread) = (LOCKS.lock(), thread_number());
    let lock = locks.entry((name, address)).or_default();
    lock.is_shared |= lock.taken > 0 && lock.last_thread != thread;
    (lock.last_thread, lock.taken) = (thread, lock.taken + 1);
}

/// For each type, the counts since the last call.
pub(crate) fn take() -> BTreeMap<&'static str, Taken> {
    let mut types = BTreeMap::<_, Taken>::new();
    for ((name, _), lock) in &mut *LOCKS.lock() {
        let (lock, taken) = (mem::take(lock), types.entry(*name).or_default());
        taken.all += lock.taken;
        if lock.is_shared {
            taken.busiest = taken.busiest.max(lock.taken);
        }
    }
    types
}
