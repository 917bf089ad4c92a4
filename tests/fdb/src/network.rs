//! The network thread. It runs all operations on the store, one after the other.
//!
//! The thread must be stopped before the process exits. At an exit, the real library destroys first
//! the thread-local objects of the main thread and then its static objects. The thread, and the
//! call that stops it, still use these objects and often crash. With this substitute, they always
//! crash.

use std::{
    ffi::c_int,
    sync::{
        Mutex, OnceLock,
        atomic::{AtomicBool, Ordering::SeqCst},
        mpsc::{Receiver, Sender, channel},
    },
};

use crate::{CLIENT_INVALID_OPERATION, Code};

type Job = Box<dyn FnOnce() + Send>;

struct Queue {
    /// `None` ends the thread.
    sender: Sender<Option<Job>>,
    receiver: Mutex<Option<Receiver<Option<Job>>>>,
}

fn queue() -> &'static Queue {
    static QUEUE: OnceLock<Queue> = OnceLock::new();
    QUEUE.get_or_init(|| {
        let (sender, receiver) = channel();
        Queue {
            sender,
            receiver: Mutex::new(Some(receiver)),
        }
    })
}

/// Whether the thread is running.
static RUNS: AtomicBool = AtomicBool::new(false);
/// Whether the process is exiting.
static EXITS: AtomicBool = AtomicBool::new(false);

struct ThreadLocal;

impl Drop for ThreadLocal {
    fn drop(&mut self) {
        // SAFETY: the call has no requirements.
        let thread = unsafe { gettid() };
        // The main thread has the number of the process. It ends only when the process exits.
        if u32::try_from(thread) == Ok(std::process::id()) {
            EXITS.store(true, SeqCst);
        }
    }
}

unsafe extern "C" {
    fn atexit(handler: extern "C" fn()) -> c_int;
    fn gettid() -> c_int;
}

/// From now on, the process crashes if it exits while the thread is running. This is called when a
/// database is created, because some static objects of the real library are created only then. They
/// are destroyed before exit handlers run that were registered earlier.
pub(crate) fn watch_exit() {
    thread_local!(static LOCAL: ThreadLocal = const { ThreadLocal });
    LOCAL.with(|_| ());
    extern "C" fn check() {
        EXITS.store(true, SeqCst);
        if RUNS.load(SeqCst) {
            crate::abort("the process exits while the network thread runs");
        }
    }
    // SAFETY: the handler takes no arguments and may run on any thread.
    if unsafe { atexit(check) } != 0 {
        crate::abort("there is no space for an exit handler");
    }
}

/// Runs `job` on the thread. After the end of the thread, jobs are ignored.
pub(crate) fn run(job: impl FnOnce() + Send + 'static) {
    let _ended = queue().sender.send(Some(Box::new(job))).is_err();
}

#[unsafe(no_mangle)]
extern "C" fn fdb_setup_network() -> Code {
    0
}

#[unsafe(no_mangle)]
extern "C" fn fdb_run_network() -> Code {
    let receiver = queue().receiver.lock();
    let Some(receiver) = receiver.ok().and_then(|mut receiver| receiver.take()) else {
        return CLIENT_INVALID_OPERATION;
    };
    RUNS.store(true, SeqCst);
    while let Ok(Some(job)) = receiver.recv() {
        job();
    }
    RUNS.store(false, SeqCst);
    0
}

#[unsafe(no_mangle)]
extern "C" fn fdb_stop_network() -> Code {
    if EXITS.load(SeqCst) {
        crate::abort("the network is stopped while the process exits");
    }
    let _ended = queue().sender.send(None).is_err();
    0
}
