//! The threads on which a program runs its tasks (protocol HS7, HS8).

use std::{io, num::NonZero, thread};

use tokio::runtime::{Builder, Runtime};

use super::instant;
use crate::{
    host::{self, huge_pages},
    sync::Mutex,
};

/// With this variable, users choose the number of worker threads.
pub const THREADS_VARIABLE: &str = "TOKIO_WORKER_THREADS";
/// The threads for blocking work that each program must be able to start.
const BLOCKING_MIN: usize = 4;

/// Starts a runtime with one worker thread for each processor, up to `workers_max`. Also prepares
/// the process as a program: its clock cannot be paused, and its buffers can have huge pages.
///
/// # Errors
/// As [`try_threads`].
pub fn start_runtime(workers_max: usize) -> io::Result<Runtime> {
    let chosen = std::env::var(THREADS_VARIABLE)
        .ok()
        .and_then(|it| it.parse().ok());
    let workers = chosen.map_or(host::processors().min(workers_max), NonZero::get);
    // Otherwise tokio would panic, or let blocking work wait for a thread that never comes.
    try_threads(workers + BLOCKING_MIN)?;
    instant::never_pause();
    huge_pages::allow_if_advised();
    Builder::new_multi_thread()
        .worker_threads(workers)
        .enable_all()
        .build()
}

/// Finds out whether this process can have `count` more threads.
///
/// # Errors
/// If not. The message names the limits.
pub fn try_threads(count: usize) -> io::Result<()> {
    let gate = Mutex::new(());
    let started = thread::scope(|scope| {
        let closed = gate.lock();
        let start = |_| thread::Builder::new().spawn_scoped(scope, || drop(gate.lock()));
        let threads: io::Result<Vec<_>> = (0..count).map(start).collect();
        drop(closed);
        // The end of the scope does not wait until the kernel has ended them.
        threads.map(|all| all.into_iter().for_each(|it| drop(it.join())))
    });
    started.map_err(|error| {
        io::Error::other(format!(
            "cannot start {count} threads: {error}; raise the limit of processes (`ulimit -u`, or TasksMax in systemd) or of virtual memory (`ulimit -v`)"
        ))
    })
}
