//! Decides what a panic does to its process, and collects panics for tests.
//!
//! A panic under an exclusive lock ends a server, because the state may be half changed. Any other
//! panic of a handler fails only its request. Otherwise the retries of that request would end all
//! servers in turn (docs/internals/design/threads.md).

use std::{
    cell::RefCell,
    io::{self, Write as _},
    panic,
    sync::{
        Once,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
};

static IS_SERVER: AtomicBool = AtomicBool::new(false);
static FAILED_REQUESTS: AtomicU64 = AtomicU64::new(0);

tokio::task_local! {
    static CONTAINED: ();
}

/// From now on, a panic that unwinds through an exclusive lock of `sync` ends this process. Only a
/// server calls this: a client would lose unwritten data, or end the program that has loaded it.
pub fn end_process_under_locks() {
    IS_SERVER.store(true, Ordering::Relaxed);
}

/// Runs work whose locks do not end the process. After a panic, the caller must take the state of
/// these locks out of service.
pub fn contained<T>(work: impl FnOnce() -> T) -> T {
    CONTAINED.sync_scope((), work)
}

/// Runs each step of a task as [`contained`] work.
pub fn contained_task<F: Future>(task: F) -> impl Future<Output = F::Output> {
    CONTAINED.scope((), task)
}

/// Ends a server at once. An orderly end would let requests use the state, and might store it.
#[cold]
pub(crate) fn unwinds_through_lock() {
    if IS_SERVER.load(Ordering::Relaxed) && CONTAINED.try_with(|()| ()).is_err() {
        // Not through `tracing`, which may need the lock that this thread holds.
        let line = b"this server ends, because the panic may have left shared state half changed\n";
        let _is_lost = io::stderr().write_all(line).is_err();
        std::process::abort();
    }
}

/// Logs and counts a panic that has failed only a request, or a part of one.
pub fn note_failed_request(method: &str) {
    tracing::error!(method, "a handler panicked");
    FAILED_REQUESTS.fetch_add(1, Ordering::Relaxed);
}

/// How many requests have failed with a panic since this process started.
pub fn failed_requests() -> u64 {
    FAILED_REQUESTS.load(Ordering::Relaxed)
}

thread_local! {
    static SEEN: RefCell<Vec<String>> = const { RefCell::new(Vec::new()) };
}

static HOOK: Once = Once::new();

/// Records the panics of each thread from now on. A panic in a task only ends that task, so a test
/// has to check for panics itself.
pub fn watch() {
    HOOK.call_once(|| {
        let usual = panic::take_hook();
        panic::set_hook(Box::new(move |info| {
            SEEN.with_borrow_mut(|seen| seen.push(info.to_string()));
            usual(info);
        }));
    });
    drop(take());
}

/// Returns the panics of this thread since the last call.
pub fn take() -> Vec<String> {
    SEEN.take()
}
