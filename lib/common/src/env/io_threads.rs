//! Threads that each have a runtime of their own (protocol BA5). A task stays on its thread, so its
//! sockets, timers and the tasks that it starts with `Env::spawn_here` wake no other thread.
//!
//! `Env::spawn` still gives a task to the shared runtime of the process. So work for the whole
//! process, such as the renewal of leases, never waits for one of these threads.

use std::{
    cell::OnceCell,
    fmt, io,
    num::NonZero,
    sync::{Arc, OnceLock},
    thread,
    time::Duration,
};

use tokio::{
    runtime::{Builder, Handle},
    sync::{Notify, oneshot},
    task::AbortHandle,
};

use super::Boxed;

/// The most I/O threads of a process.
const THREADS_MAX: usize = 64;

/// See `tick`. It is shorter than the time after which a read asks a second replica.
const TICK: Duration = Duration::from_millis(4);

thread_local! {
    /// Set on an I/O thread.
    static THIS: OnceCell<This> = const { OnceCell::new() };
}

struct This {
    number: usize,
    shared_runtime: Handle,
    has_work: Arc<Notify>,
}

/// The shared runtime, if this is an I/O thread.
pub(super) fn shared_runtime() -> Option<Handle> {
    THIS.with(|this| Some(this.get()?.shared_runtime.clone()))
}

/// Notes that this thread has started a task.
pub(super) fn note_work() {
    THIS.with(|this| this.get().map(|this| this.has_work.notify_one()));
}

/// Keeps a short timer running while the thread has work. Otherwise the time limit of each request
/// would be the earliest one, for which tokio wakes its own thread with two system calls.
async fn tick(has_work: &Notify) {
    loop {
        has_work.notified().await;
        tokio::time::sleep(TICK).await;
    }
}

/// Threads with a runtime each, whose tasks never move to another thread. A process has one set of
/// them. They end with the last clone of this.
#[derive(Clone, Debug)]
pub struct IoThreads(Arc<[IoThread]>);

#[derive(Debug)]
struct IoThread {
    runtime: Handle,
    /// Each task has a clone.
    tasks: Arc<()>,
    _ends_thread: oneshot::Sender<()>,
}

impl IoThread {
    fn start(number: usize) -> io::Result<Self> {
        let (ends_thread, ended) = oneshot::channel();
        let (started, runtime) = std::sync::mpsc::channel();
        let (shared_runtime, has_work) = (Handle::current(), Arc::new(Notify::new()));
        // A runtime cannot be dropped by a task, so it is made on its thread.
        let run = move || match Builder::new_current_thread().enable_all().build() {
            Ok(own) => {
                let this = This {
                    number,
                    shared_runtime,
                    has_work: has_work.clone(),
                };
                THIS.with(|cell| drop(cell.set(this)));
                drop(started.send(Ok(own.handle().clone())));
                own.block_on(async {
                    tokio::select! {
                        biased;
                        _ = ended => {}
                        () = tick(&has_work) => {}
                    }
                });
            }
            Err(error) => drop(started.send(Err(error))),
        };
        let name = format!("io-{number}");
        thread::Builder::new().name(name).spawn(run)?;
        Ok(Self {
            runtime: runtime.recv().map_err(io::Error::other)??,
            tasks: Arc::default(),
            _ends_thread: ends_thread,
        })
    }
}

impl IoThreads {
    /// Starts `count` threads, and 64 at most. 0 means one for each processor, up to
    /// `automatic_max`. Must be called on the shared runtime.
    pub fn new(count: u32, automatic_max: usize) -> Self {
        let processors = thread::available_parallelism().map_or(1, NonZero::get);
        let count = match count {
            0 => processors.min(automatic_max),
            count => count as usize,
        };
        let start = |number| {
            let started = IoThread::start(number);
            started
                .inspect_err(|error| tracing::warn!(%error, "cannot start all threads for reads"))
                .ok()
        };
        Self((0..count.min(THREADS_MAX)).map_while(start).collect())
    }

    /// Runs a future on the thread that has the fewest, or on the shared runtime if no thread could
    /// be started. Dropping the result aborts it.
    pub async fn run(&self, future: impl Future<Output = ()> + Send + 'static) {
        struct Aborts(AbortHandle);

        impl Drop for Aborts {
            fn drop(&mut self) {
                self.0.abort();
            }
        }

        let Some(thread) = self.0.iter().min_by_key(|it| Arc::strong_count(&it.tasks)) else {
            return future.await;
        };
        let (future, counted): (Boxed<()>, _) = (Box::pin(future), thread.tasks.clone());
        let task = thread.runtime.spawn(future);
        let _aborts = Aborts(task.abort_handle());
        // The panic hook has logged a panic.
        drop((task.await, counted));
    }
}

/// A value for each I/O thread.
pub struct PerThread<T>(Box<[OnceLock<T>]>);

impl<T> Default for PerThread<T> {
    fn default() -> Self {
        Self((0..THREADS_MAX).map(|_| OnceLock::new()).collect())
    }
}

impl<T> fmt::Debug for PerThread<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "PerThread({} values)", self.all().count())
    }
}

impl<T> PerThread<T> {
    /// The value of this thread, which `make` makes at the first call. `None` if this is no I/O
    /// thread.
    pub fn get(&self, make: impl FnOnce() -> T) -> Option<&T> {
        let number = THIS.with(|this| Some(this.get()?.number))?;
        Some(self.0[number].get_or_init(make))
    }

    /// The values of all threads.
    pub fn all(&self) -> impl Iterator<Item = &T> {
        self.0.iter().filter_map(OnceLock::get)
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::mpsc;

    use super::*;
    use crate::env::Env;

    fn name() -> String {
        thread::current().name().unwrap_or_default().to_owned()
    }

    /// Checks protocol BA5.
    #[tokio::test]
    async fn tasks_are_spread_and_keep_only_what_they_start_here() {
        let (env, threads) = (Env::real(), IoThreads::new(2, 1));
        let (values, (report, mut reports)) = (Arc::new(PerThread::default()), mpsc::channel(1));
        let start = || {
            let (own, threads) = (env.clone(), threads.clone());
            let (values, report) = (values.clone(), report.clone());
            let work = async move {
                let here = own.spawn_here("here", async { name() }).join().await;
                let shared = own.spawn("shared", async { name() }).join().await;
                let (is_running, has_ended) = oneshot::channel::<()>();
                let found = [values.get(name).cloned(), here, shared].map(Option::unwrap);
                report.send((found, has_ended)).await.unwrap();
                std::future::pending::<()>().await;
                drop(is_running);
            };
            env.spawn("outer", async move { threads.run(work).await })
        };
        let mut running = Vec::new();
        for expected in ["io-0", "io-1", "io-0"] {
            let task = start();
            let (found, has_ended) = reports.recv().await.unwrap();
            assert_eq!(found, [expected, expected, &name()]);
            running.push((task, has_ended));
        }
        let (task, has_ended) = running.remove(1);
        task.abort();
        has_ended.await.unwrap_err();
        let _task = start();
        assert_eq!(reports.recv().await.unwrap().0[0], "io-1");
        assert!(values.get(name).is_none() && values.all().count() == 2);
    }
}
