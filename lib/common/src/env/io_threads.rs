//! Threads that each have a runtime of their own (protocol BA5). A task stays on its thread, so its
//! sockets, timers and the tasks that it starts with `Env::spawn_here` wake no other thread.
//!
//! `Env::spawn` still gives a task to the shared runtime of the process. So work for the whole
//! process, such as the renewal of leases, never waits for one of these threads.

use std::{
    cell::{Cell, RefCell},
    fmt, io,
    sync::{Arc, OnceLock},
    thread,
};

use rustix::thread::{CpuSet, sched_setaffinity};
use tokio::{
    runtime::{Builder, Handle},
    sync::oneshot,
    task::AbortHandle,
};

use super::{Boxed, coarse_timer::Deadlines};
use crate::{host, sync::Mutex};

/// The most I/O threads of a process.
pub const IO_THREADS_MAX: usize = 64;

/// The most threads that `IoThreads::enter` chooses from. Each has a connection to each server, and
/// the kernel's queue of FUSE requests cannot keep more of them busy.
const ENTERED_MAX: usize = 8;

thread_local! {
    /// Set on an I/O thread, and on a thread that has entered one.
    static THIS: RefCell<Option<Arc<This>>> = const { RefCell::new(None) };
    /// The number in `THIS`. It is cheaper to read, because it has no destructor.
    static NUMBER: Cell<Option<usize>> = const { Cell::new(None) };
}

#[derive(Debug)]
pub(super) struct This {
    number: usize,
    shared_runtime: Handle,
    pub(super) deadlines: Mutex<Deadlines>,
}

/// Looks at the I/O thread for which this thread works.
#[inline]
pub(super) fn with_this<T>(look: impl FnOnce(&This) -> T) -> Option<T> {
    NUMBER.get()?;
    let found = THIS.try_with(|this| this.borrow().as_deref().map(look));
    found.ok()?
}

/// Returns for which I/O thread this thread has worked so far.
fn work_for(this: Option<Arc<This>>) -> Option<Arc<This>> {
    NUMBER.set(this.as_ref().map(|it| it.number));
    THIS.replace(this)
}

/// Whether this is an I/O thread, or has entered one.
#[inline]
pub fn is_io_thread() -> bool {
    NUMBER.get().is_some()
}

/// The shared runtime, if this is an I/O thread.
pub(super) fn shared_runtime() -> Option<Handle> {
    with_this(|this| this.shared_runtime.clone())
}

/// Threads with a runtime each, whose tasks never move to another thread. A process has one set of
/// them. They end with the last clone of this.
#[derive(Clone, Debug)]
pub struct IoThreads(Arc<[IoThread]>);

/// What a task of an I/O thread serves. Programs tend to have one ring of each kind and to use only
/// one of them, so each kind is spread by itself.
#[derive(Clone, Copy, Debug)]
pub enum Traffic {
    /// A ring that reads, or a connection for its reads.
    Reads,
    /// A ring that writes.
    Writes,
}

#[derive(Debug)]
struct IoThread {
    this: Arc<This>,
    runtime: Handle,
    /// For each kind of `Traffic`. Each task has a clone.
    tasks: [Arc<()>; 2],
    _ends_thread: oneshot::Sender<()>,
}

/// Keeps this thread on these processors.
fn bind(processors: &[usize]) {
    let mut set = CpuSet::new();
    processors.iter().for_each(|it| set.set(*it));
    if let Err(error) = sched_setaffinity(None, &set) {
        tracing::debug!(%error, "a thread is not bound to the NUMA node of a network card");
    }
}

impl IoThread {
    fn start(number: usize, processors: Option<Vec<usize>>) -> io::Result<Self> {
        let (ends_thread, ended) = oneshot::channel();
        let (started, runtime) = std::sync::mpsc::channel();
        let this = Arc::new(This {
            number,
            shared_runtime: Handle::current(),
            deadlines: Mutex::new(Deadlines::NONE),
        });
        let own = this.clone();
        let run = move || {
            // First, so that the memory of the runtime is on that node too.
            if let Some(processors) = processors {
                bind(&processors);
            }
            // A runtime cannot be dropped by a task, so it is made on its thread.
            let runtime = match Builder::new_current_thread().enable_all().build() {
                Ok(runtime) => runtime,
                Err(error) => return drop(started.send(Err(error))),
            };
            work_for(Some(own));
            drop(started.send(Ok(runtime.handle().clone())));
            let _ended = runtime.block_on(ended);
        };
        let name = format!("io-{number}");
        thread::Builder::new().name(name).spawn(run)?;
        Ok(Self {
            this,
            runtime: runtime.recv().map_err(io::Error::other)??,
            tasks: Default::default(),
            _ends_thread: ends_thread,
        })
    }
}

impl IoThreads {
    /// Starts `count` threads, and 64 at most. 0 means one for each processor, up to
    /// `automatic_max`. The threads take turns among the NUMA nodes of the network cards
    /// (protocol BA10). Must be called on the shared runtime.
    pub fn new(count: u32, automatic_max: usize) -> Self {
        let nodes = host::processors_near_cards();
        let near = nodes.iter().map(Vec::len).reduce(|sum, it| sum + it);
        let count = match count {
            0 => host::processors()
                .min(near.unwrap_or(usize::MAX))
                .min(automatic_max),
            count => count as usize,
        };
        let mut nodes = nodes.into_iter().cycle();
        let start = |number| {
            let started = IoThread::start(number, nodes.next());
            started
                .inspect_err(|error| tracing::warn!(%error, "cannot start all threads for reads"))
                .ok()
        };
        Self((0..count.min(IO_THREADS_MAX)).map_while(start).collect())
    }

    /// How many there are.
    pub fn count(&self) -> usize {
        self.0.len()
    }

    /// Runs `work` here as if this were the I/O thread for `key`: it gets the values of that thread
    /// (`PerThread`), and the tasks that it starts here continue there. Without any I/O thread, it
    /// just runs.
    pub fn enter<T>(&self, key: u64, work: impl FnOnce() -> T) -> T {
        struct Leaves(Option<Arc<This>>);

        impl Drop for Leaves {
            fn drop(&mut self) {
                work_for(self.0.take());
            }
        }

        // From the end, because `run` fills the threads from the start.
        let index = key % self.0.len().clamp(1, ENTERED_MAX) as u64;
        let index = usize::try_from(index).unwrap_or(0);
        let Some(thread) = self.0.iter().nth_back(index) else {
            return work();
        };
        let _leaves = Leaves(work_for(Some(thread.this.clone())));
        let _context = thread.runtime.enter();
        work()
    }

    /// Runs a future on the thread that has the fewest of its kind, or on the shared runtime if no
    /// thread could be started. Dropping the result aborts it.
    pub async fn run(&self, traffic: Traffic, future: impl Future<Output = ()> + Send + 'static) {
        struct Aborts(AbortHandle);

        impl Drop for Aborts {
            fn drop(&mut self) {
                self.0.abort();
            }
        }

        let kind = traffic as usize;
        let load = |it: &&IoThread| [kind, 1 - kind].map(|kind| Arc::strong_count(&it.tasks[kind]));
        let Some(thread) = self.0.iter().min_by_key(load) else {
            return future.await;
        };
        let (future, counted): (Boxed<()>, _) = (Box::pin(future), thread.tasks[kind].clone());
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
        Self((0..IO_THREADS_MAX).map(|_| OnceLock::new()).collect())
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
    #[inline]
    pub fn get(&self, make: impl FnOnce() -> T) -> Option<&T> {
        Some(self.0[NUMBER.get()?].get_or_init(make))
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
        let start = |traffic| {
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
            env.spawn("outer", async move { threads.run(traffic, work).await })
        };
        let mut running = Vec::new();
        for (traffic, expected) in [
            (Traffic::Reads, "io-0"),
            (Traffic::Writes, "io-1"),
            (Traffic::Reads, "io-1"),
            (Traffic::Writes, "io-0"),
            (Traffic::Reads, "io-0"),
        ] {
            let task = start(traffic);
            let (found, has_ended) = reports.recv().await.unwrap();
            assert_eq!(found, [expected, expected, &name()]);
            running.push((task, has_ended));
        }
        let (task, has_ended) = running.remove(2);
        task.abort();
        has_ended.await.unwrap_err();
        let _task = start(Traffic::Reads);
        assert_eq!(reports.recv().await.unwrap().0[0], "io-1");
        assert!(values.get(name).is_none() && values.all().count() == 2);
    }

    #[tokio::test]
    async fn a_thread_that_enters_another_one_gets_its_values_and_gives_it_its_tasks() {
        let (env, threads, values) = (Env::real(), IoThreads::new(2, 1), PerThread::default());
        for (key, first_key, thread) in [(0, 0, "io-1"), (1, 1, "io-0"), (2, 0, "io-1")] {
            let (value, here, shared) = threads.enter(key, || {
                let here = env.spawn_here("here", async { name() });
                let shared = env.spawn("shared", async { name() });
                (values.get(|| key).copied(), here, shared)
            });
            assert!(!is_io_thread());
            assert_eq!(value, Some(first_key));
            assert_eq!(here.join().await.unwrap(), thread);
            assert_eq!(shared.join().await.unwrap(), name());
        }
    }
}
