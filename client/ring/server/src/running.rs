//! The I/Os of a ring that are under way.
//!
//! `FuturesUnordered` wakes its task again after it has polled all its futures. If a ring has one
//! I/O under way, that would happen each time, and the runtime would wake another thread for
//! nothing. So the list has one more future, which never ends and is polled only once.

use std::task::{Context, Poll};

use futures::{
    StreamExt as _,
    future::{Either, Pending, pending},
    stream::FuturesUnordered,
};

/// A set of running futures that does not wake its task again after each poll.
#[derive(Debug)]
pub(crate) struct Running<F: Future>(FuturesUnordered<Either<Pending<F::Output>, F>>);

impl<F: Future> Running<F> {
    pub(crate) fn new() -> Self {
        Self(FuturesUnordered::from_iter([Either::Left(pending())]))
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.len() == 1
    }

    pub(crate) fn push(&mut self, io: F) {
        self.0.push(Either::Right(io));
    }

    /// The next result. Pending when no I/O is under way.
    pub(crate) fn poll_next(&mut self, context: &mut Context<'_>) -> Poll<F::Output> {
        match self.0.poll_next_unpin(context) {
            Poll::Ready(Some(completion)) => Poll::Ready(completion),
            // The list is never empty.
            Poll::Ready(None) | Poll::Pending => Poll::Pending,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{
        sync::{
            Arc,
            atomic::{AtomicU32, Ordering},
        },
        task::{Wake, Waker},
    };

    use futures::FutureExt as _;
    use ring::Completion;
    use tokio::sync::oneshot;

    use super::*;

    #[derive(Default)]
    struct Count(AtomicU32);

    impl Wake for Count {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }

    #[test]
    fn an_io_wakes_its_ring_only_when_it_can_continue() {
        let (count, mut running) = (Arc::new(Count::default()), Running::new());
        let waker = Waker::from(count.clone());
        let mut context = Context::from_waker(&waker);
        // Polls the additional future.
        assert!(running.poll_next(&mut context).is_pending());
        for id in 0..3 {
            let (end, ended) = oneshot::channel::<i64>();
            let io = ended.map(move |result| Completion {
                id,
                result: result.unwrap(),
            });
            running.push(io.boxed());
            let before = count.0.load(Ordering::Relaxed);
            assert!(running.poll_next(&mut context).is_pending());
            assert!(running.poll_next(&mut context).is_pending());
            assert_eq!(
                (running.is_empty(), count.0.load(Ordering::Relaxed)),
                (false, before)
            );
            end.send(7).unwrap();
            assert_eq!(count.0.load(Ordering::Relaxed), before + 1);
            let result = running.poll_next(&mut context);
            assert_eq!(result, Poll::Ready(Completion { id, result: 7 }));
            assert!(running.is_empty());
        }
    }
}
