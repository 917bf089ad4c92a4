//! The threads that do the work of the client, and how threads of Python wait for it.
//!
//! Each process has its own. After a fork, the child has none of the threads of its parent, but a
//! copy of their data. It starts new ones and leaves the copy as it is: freeing it could wake the
//! threads of the parent, because both processes share its descriptors.
//!
//! The global interpreter lock (GIL) is released while a thread waits. The threads here never take
//! it. So Python can hold it while it waits for them, which it does when it forks.

use std::{
    pin::{Pin, pin},
    process,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Poll, Wake, Waker},
    thread::{self, Thread, available_parallelism},
    time::Duration,
};

use common::{env::Env, logging, logging::LogFormat, sync::Mutex};
use pyo3::{exceptions::PyOSError, prelude::*};
use tokio::runtime::{Builder, Runtime};

use crate::pause::StepBarrier;

/// More threads do not make one process faster, and there can be many processes on a machine.
const THREADS_MAX: usize = 8;
/// How often a thread that waits lets Python handle signals, such as Ctrl-C.
const SIGNAL_INTERVAL: Duration = Duration::from_millis(100);

/// Those of the process that called `threads` last. Locked only by threads that hold the GIL, so it
/// is never locked while Python forks.
static CURRENT: Mutex<Option<&'static Threads>> = Mutex::new(None);

/// The threads of one process. They are never freed.
#[derive(Debug)]
pub(crate) struct Threads {
    process: u32,
    runtime: Runtime,
    count: usize,
    barrier: StepBarrier,
    pub(crate) env: Env,
}

/// The threads of this process. Starts them if there are none.
pub(crate) fn threads(py: Python<'_>) -> PyResult<&'static Threads> {
    if let Some(threads) = existing() {
        return Ok(threads);
    }
    let threads: &'static Threads = Box::leak(Box::new(Threads::start()?));
    *CURRENT.lock() = Some(threads);
    // Prepares for forks, and for the end of the process.
    py.import("penstock._process")?.call_method0("began")?;
    Ok(threads)
}

fn existing() -> Option<&'static Threads> {
    CURRENT.lock().filter(|threads| threads.is_here())
}

/// Stops all threads of the client until `resume_threads`. Python calls this before it forks.
#[pyfunction]
pub(crate) fn pause_threads(_py: Python<'_>) {
    if let Some(threads) = existing() {
        threads.pause();
    }
}

/// Python calls this in the parent process after it has forked. The child starts threads of its
/// own.
#[pyfunction]
pub(crate) fn resume_threads(_py: Python<'_>) {
    if let Some(threads) = existing() {
        threads.barrier.open();
    }
}

impl Threads {
    fn start() -> PyResult<Self> {
        // Only failures that can lose data are errors. PENSTOCK_LOG sets another level.
        if let Err(error) = logging::init("error", LogFormat::Text) {
            let message = format!("PENSTOCK_LOG is not a log filter: {error}");
            return Err(pyo3::exceptions::PyValueError::new_err(message));
        }
        let count = available_parallelism().map_or(1, |count| count.get().min(THREADS_MAX));
        let runtime = Builder::new_multi_thread()
            .worker_threads(count)
            .thread_name("penstock")
            .enable_all()
            .build();
        let runtime = runtime.map_err(|error| {
            PyOSError::new_err((
                error.raw_os_error(),
                format!("cannot start threads: {error}"),
            ))
        })?;
        Ok(Self {
            process: process::id(),
            runtime,
            count,
            barrier: StepBarrier::default(),
            env: Env::real(),
        })
    }

    /// Whether they belong to this process, and not to its parent.
    pub(crate) fn is_here(&self) -> bool {
        self.process == process::id()
    }

    /// Runs code that starts tasks.
    pub(crate) fn enter<T>(&self, code: impl FnOnce() -> T) -> T {
        let _context = self.runtime.enter();
        code()
    }

    /// Waits for the result of `future`. Other threads of Python run meanwhile.
    ///
    /// # Errors
    /// When a signal handler raises an exception, such as `KeyboardInterrupt`. The future is
    /// dropped then.
    pub(crate) fn wait<F>(&self, py: Python<'_>, future: F) -> PyResult<F::Output>
    where
        F: Future<Output: Send> + Send,
    {
        let mut future = pin!(future);
        loop {
            if let Poll::Ready(output) = py.detach(|| self.run(future.as_mut())) {
                return Ok(output);
            }
            py.check_signals()?;
        }
    }

    /// Runs a future on this thread for `SIGNAL_INTERVAL` at most.
    fn run<F: Future>(&self, mut future: Pin<&mut F>) -> Poll<F::Output> {
        let _context = self.runtime.enter();
        let waiting = Arc::new(Waiting {
            thread: thread::current(),
            is_woken: AtomicBool::new(true),
        });
        let waker = Waker::from(waiting.clone());
        let end = self.env.now() + SIGNAL_INTERVAL;
        loop {
            if waiting.is_woken.swap(false, Ordering::Acquire) {
                let _step = self.barrier.step();
                let polled = future.as_mut().poll(&mut Context::from_waker(&waker));
                if polled.is_ready() {
                    return polled;
                }
            }
            let left = end.saturating_duration_since(self.env.now());
            if left.is_zero() {
                return Poll::Pending;
            }
            thread::park_timeout(left);
        }
    }

    fn pause(&'static self) {
        self.barrier.close();
        // Each task stops one thread, so each thread gets one of them.
        self.enter(|| {
            for _ in 0..self.count {
                let task = async { self.barrier.stop_here() };
                drop(self.env.spawn("pause", task));
            }
        });
        if !self.barrier.wait_until_still(self.count) {
            tracing::warn!(
                "the process forks while threads of the client work; the child may hang"
            );
        }
    }
}

/// A thread that waits for a future.
struct Waiting {
    thread: Thread,
    is_woken: AtomicBool,
}

impl Wake for Waiting {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        self.is_woken.store(true, Ordering::Release);
        self.thread.unpark();
    }
}
