//! Tasks whose first part runs on the thread that starts them (`Env::start_here`).
//!
//! The first poll gets a waker of our own. If the future has to wait, this waker keeps it. The
//! first wake-up gives the future to the runtime, which polls it as a usual task. It then registers
//! the waker of that task wherever it still waits, as a future has to do in each poll. So later
//! wake-ups of the first waker mean nothing.
//!
//! Tasks that are started meanwhile without a need for their result (`Env::spawn_detached`) are
//! polled next, on the same thread.

use std::{
    cell::{Cell, RefCell},
    collections::VecDeque,
    future::poll_fn,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    task::{Context, Poll, Wake, Waker},
};

use tokio::runtime::Handle;

use super::Boxed;
use crate::sync::Mutex;

thread_local! {
    /// During first polls, the futures that this thread polls next.
    static NEXT: RefCell<VecDeque<Boxed<()>>> = const { RefCell::new(VecDeque::new()) };
    static IS_POLLING: Cell<bool> = const { Cell::new(false) };
}

/// Polls a future once, and then those that were passed to `run_next` meanwhile. If one has to
/// wait, it becomes a task when it is woken.
pub(super) fn run(future: Boxed<()>) {
    let Err(future) = run_next(future) else {
        return;
    };
    IS_POLLING.set(true);
    let mut next = Some(future);
    while let Some(future) = next {
        poll_first(future);
        next = NEXT.with_borrow_mut(VecDeque::pop_front);
    }
    IS_POLLING.set(false);
}

/// Counts a future until it was polled once, or is dropped.
pub(super) fn counted<T: Send + 'static>(
    count: &Arc<AtomicUsize>,
    mut future: Boxed<T>,
) -> Boxed<T> {
    struct Counted(Arc<AtomicUsize>);

    impl Drop for Counted {
        fn drop(&mut self) {
            self.0.fetch_sub(1, Ordering::SeqCst);
        }
    }

    count.fetch_add(1, Ordering::SeqCst);
    let mut counted = Some(Counted(count.clone()));
    Box::pin(poll_fn(move |context| {
        let polled = future.as_mut().poll(context);
        drop(counted.take());
        polled
    }))
}

/// Polls a future after the first poll that is under way on this thread. Returns the future if
/// there is none.
pub(super) fn run_next(future: Boxed<()>) -> Result<(), Boxed<()>> {
    if !IS_POLLING.get() {
        return Err(future);
    }
    NEXT.with_borrow_mut(|next| next.push_back(future));
    Ok(())
}

fn poll_first(future: Boxed<()>) {
    let begun = Arc::new(Begun {
        runtime: Handle::current(),
        state: Mutex::new(TaskState::Polled { is_woken: false }),
    });
    let waker = Waker::from(begun.clone());
    let poll = move || {
        let mut future = future;
        let polled = future.as_mut().poll(&mut Context::from_waker(&waker));
        // A future that has ended is dropped here, where its panic is caught as well.
        matches!(polled, Poll::Pending).then_some(future)
    };
    // A panic ends a task, and not the thread that started it. The panic hook has logged it.
    if let Ok(Some(future)) = catch_unwind(AssertUnwindSafe(poll)) {
        begun.wait(future);
    }
}

struct Begun {
    runtime: Handle,
    state: Mutex<TaskState>,
}

enum TaskState {
    /// The first poll is under way.
    Polled { is_woken: bool },
    /// The future waits for its first wake-up.
    Waiting(Boxed<()>),
    /// The runtime has the future.
    Moved,
}

impl Begun {
    /// Keeps the future until it is woken, which may have happened during the poll.
    fn wait(&self, future: Boxed<()>) {
        let mut state = self.state.lock();
        if matches!(*state, TaskState::Polled { is_woken: true }) {
            *state = TaskState::Moved;
            drop(state);
            drop(self.runtime.spawn(future));
        } else {
            *state = TaskState::Waiting(future);
        }
    }
}

impl Wake for Begun {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        let mut state = self.state.lock();
        match &mut *state {
            TaskState::Polled { is_woken } => *is_woken = true,
            TaskState::Waiting(_) => {
                let woken = std::mem::replace(&mut *state, TaskState::Moved);
                drop(state);
                if let TaskState::Waiting(future) = woken {
                    drop(self.runtime.spawn(future));
                }
            }
            TaskState::Moved => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{
        future::poll_fn,
        sync::mpsc,
        task::Poll,
        thread::{self, ThreadId},
        time::Duration,
    };

    use tokio::{runtime::Runtime, sync::oneshot};

    use crate::env::Env;

    /// Longer than any step of these tests takes.
    const LIMIT: Duration = Duration::from_secs(10);

    fn here() -> ThreadId {
        thread::current().id()
    }

    fn runtime() -> Runtime {
        let mut builder = tokio::runtime::Builder::new_multi_thread();
        builder.worker_threads(1).enable_all().build().unwrap()
    }

    #[test]
    fn a_task_runs_here_until_it_waits_and_then_in_the_runtime() {
        let runtime = runtime();
        let _context = runtime.enter();
        let (sender, seen) = mpsc::channel();
        let (wake, woken) = oneshot::channel();
        Env::real().start_here("test", || async move {
            sender.send(here()).unwrap();
            woken.await.unwrap();
            sender.send(here()).unwrap();
        });
        assert_eq!(seen.try_recv(), Ok(here()));
        assert_eq!(seen.try_recv(), Err(mpsc::TryRecvError::Empty));
        wake.send(()).unwrap();
        assert_ne!(seen.recv_timeout(LIMIT).unwrap(), here());
    }

    #[test]
    fn tasks_that_the_first_part_starts_run_here_after_it() {
        let runtime = runtime();
        let _context = runtime.enter();
        let (sender, seen) = mpsc::channel();
        let env = Env::real();
        let (inner, last) = (env.clone(), sender.clone());
        env.start_here("test", || async move {
            let task = sender.clone();
            inner.spawn_detached("test", async move { task.send((2, here())).unwrap() });
            sender.send((1, here())).unwrap();
        });
        assert_eq!(seen.try_recv(), Ok((1, here())));
        assert_eq!(seen.try_recv(), Ok((2, here())));
        env.spawn_detached("test", async move { last.send((3, here())).unwrap() });
        let (number, thread) = seen.recv_timeout(LIMIT).unwrap();
        assert!(
            number == 3 && thread != here(),
            "this one runs in the runtime"
        );
    }

    #[test]
    fn a_task_does_not_overtake_one_that_was_spawned_before() {
        let runtime = runtime();
        let _context = runtime.enter();
        let env = Env::real();
        // The only thread of the runtime is busy.
        let (free, blocked) = mpsc::channel::<()>();
        let (sender, seen) = mpsc::channel();
        let busy = sender.clone();
        drop(env.spawn("test", async move {
            busy.send(0).unwrap();
            blocked.recv().unwrap_err();
        }));
        assert_eq!(seen.recv_timeout(LIMIT), Ok(0));
        let (first, second) = (sender.clone(), sender.clone());
        drop(env.spawn("test", async move { first.send(1).unwrap() }));
        env.start_here("test", || async move { second.send(2).unwrap() });
        assert_eq!(seen.try_recv(), Err(mpsc::TryRecvError::Empty));
        drop(free);
        assert_eq!(seen.recv_timeout(LIMIT), Ok(1));
        assert_eq!(seen.recv_timeout(LIMIT), Ok(2));
        // Both have begun, but the count goes down only after the poll.
        while env.shared.not_begun.load(super::Ordering::SeqCst) > 0 {
            thread::yield_now();
        }
        env.start_here("test", || async move { sender.send(3).unwrap() });
        assert_eq!(seen.try_recv(), Ok(3));
    }

    #[test]
    fn a_wake_up_during_the_first_poll_is_not_lost() {
        let runtime = runtime();
        let _context = runtime.enter();
        let (sender, seen) = mpsc::channel();
        Env::real().start_here("test", || async move {
            let mut polls = 0;
            poll_fn(|context| {
                polls += 1;
                // Twice, because only the first one may move the future.
                context.waker().wake_by_ref();
                context.waker().wake_by_ref();
                match polls {
                    3 => Poll::Ready(()),
                    _ => Poll::Pending,
                }
            })
            .await;
            sender.send(polls).unwrap();
        });
        assert_eq!(seen.recv_timeout(LIMIT), Ok(3));
    }

    #[test]
    fn a_panic_in_the_first_poll_ends_only_the_task() {
        let runtime = runtime();
        let _context = runtime.enter();
        let (sender, seen) = mpsc::channel::<()>();
        Env::real().start_here("test", || async move {
            let _dropped_by_the_panic = sender;
            panic!("this test panics intentionally");
        });
        assert_eq!(seen.try_recv(), Err(mpsc::TryRecvError::Disconnected));
    }

    #[test]
    fn the_end_of_the_runtime_drops_a_task_that_waits_for_a_time() {
        let runtime = runtime();
        let (sender, seen) = mpsc::channel::<()>();
        {
            let _context = runtime.enter();
            let env = Env::real();
            let timer = env.clone();
            env.start_here("test", || async move {
                timer.sleep(100 * LIMIT).await;
                drop(sender);
            });
        }
        assert_eq!(seen.try_recv(), Err(mpsc::TryRecvError::Empty));
        drop(runtime);
        assert_eq!(seen.try_recv(), Err(mpsc::TryRecvError::Disconnected));
    }

    #[test]
    fn a_task_that_is_woken_from_several_threads_runs_once() {
        let runtime = runtime();
        let _context = runtime.enter();
        for _ in 0..200 {
            let (sender, seen) = mpsc::channel();
            let (first, second) = (oneshot::channel::<()>(), oneshot::channel::<()>());
            let wakers = [first.0, second.0].map(|wake| {
                thread::Builder::new()
                    .spawn(move || wake.send(()).unwrap())
                    .unwrap()
            });
            Env::real().start_here("test", || async move {
                let (first, second) = tokio::join!(first.1, second.1);
                sender.send(first.and(second)).unwrap();
            });
            assert_eq!(seen.recv_timeout(LIMIT), Ok(Ok(())));
            assert!(seen.recv_timeout(LIMIT).is_err());
            for waker in wakers {
                waker.join().unwrap();
            }
        }
    }
}
