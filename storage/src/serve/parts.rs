//! Runs the parts of one request at its server (protocol W13, D4). The parts run in parallel, and
//! each has a result of its own.
//!
//! A caller that accepts results one by one gets each as soon as it is known. Results that are
//! known at the same time are sent together. No part waits until results are sent, so a caller that
//! does not read them cannot stop an update.

use std::{panic::AssertUnwindSafe, pin::pin, task::Poll};

use common::{
    env::{pin_with, yield_to_ready_tasks},
    panics,
};
use engine::Engine;
use futures::{
    FutureExt, StreamExt,
    future::{BoxFuture, Fuse, FusedFuture},
    poll, stream,
};
use types::status::{Status, StatusCode};

use crate::node::Node;

/// The results of some parts, with their numbers. Without numbers, these are the results of all
/// parts, in order.
pub(crate) type Results<T> = (Vec<u16>, Vec<Result<T, Status>>);

/// How many parts run at a time, and whether the caller accepts results one by one.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Manner {
    pub(crate) parallel: usize,
    pub(crate) in_parts: bool,
}

/// One part of a request. When it panics, only this part fails; otherwise the panic would stop the
/// other parts as well.
pub(crate) fn part<'a, T, F: Future<Output = Result<T, Status>> + Send + 'a>(
    method: &'static str,
    make: impl FnOnce() -> F,
) -> BoxFuture<'a, Result<T, Status>> {
    let failed = move |_| {
        panics::note_failed_request(method);
        let why = format!("a part of {method} failed with a bug; see the server's log");
        Err(Status::new(StatusCode::Internal, why))
    };
    pin_with(|| {
        let ended = AssertUnwindSafe(make()).catch_unwind();
        ended.map(move |ended| ended.unwrap_or_else(failed))
    })
}

/// Runs the parts of a request. Returns the results that were not sent before.
pub(crate) async fn run<T, F: Future<Output = ()>>(
    node: &Node,
    mut parts: Vec<BoxFuture<'_, Result<T, Status>>>,
    manner: Manner,
    tell: impl Fn(Results<T>) -> F,
) -> Results<T> {
    if let [only] = &mut parts[..] {
        return (Vec::new(), vec![only.await]);
    }
    let mut all = pin!(run_all(parts, manner, tell));
    // The requests of all parts to a disk are sent together, and with those of other requests that
    // are about to run.
    let disks = node.disks();
    let engines = disks.iter().filter_map(|disk| disk.engine().ok());
    let held: Vec<_> = engines.map(Engine::hold).collect();
    if let Poll::Ready(results) = poll!(&mut all) {
        return results;
    }
    yield_to_ready_tasks().await;
    drop(held);
    all.await
}

async fn run_all<T, F: Future<Output = ()>>(
    parts: Vec<BoxFuture<'_, Result<T, Status>>>,
    manner: Manner,
    tell: impl Fn(Results<T>) -> F,
) -> Results<T> {
    let numbered = (0_u16..).zip(parts);
    let running = numbered.map(|(number, part)| part.map(move |result| [(number, result)]));
    run_groups(running.collect(), manner, tell).await
}

/// Runs groups of parts. Each returns the numbers and results of its parts.
pub(crate) async fn run_groups<T, G, F: Future<Output = ()>>(
    running: Vec<impl Future<Output = G>>,
    manner: Manner,
    tell: impl Fn(Results<T>) -> F,
) -> Results<T>
where
    G: IntoIterator<Item = (u16, Result<T, Status>)>,
{
    let mut left = running.len();
    let mut ended = stream::iter(running)
        .buffer_unordered(manner.parallel)
        .ready_chunks(left.max(1));
    let mut untold = Vec::new();
    let mut telling = pin!(Fuse::terminated());
    while left > 0 {
        tokio::select! {
            biased;
            () = &mut telling => {}
            some = ended.next() => {
                let some = some.unwrap_or_default();
                left -= some.len();
                untold.extend(some.into_iter().flatten());
            }
        }
        let worth_telling = manner.in_parts && left > 0 && !untold.is_empty();
        if worth_telling && telling.is_terminated() {
            let some = std::mem::take(&mut untold).into_iter().unzip();
            telling.set(tell(some).fuse());
        }
    }
    if !telling.is_terminated() {
        telling.await;
    }
    if manner.in_parts {
        return untold.into_iter().unzip();
    }
    untold.sort_unstable_by_key(|(number, _)| *number);
    let results = untold.into_iter().map(|(_, result)| result);
    (Vec::new(), results.collect())
}

/// When results cannot be sent, the caller is gone or has named wrong buffers. The parts run on all
/// the same.
pub(crate) fn note(told: Result<(), Status>) {
    if let Err(status) = told {
        tracing::debug!(%status, "results were lost");
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use common::sync::Mutex;
    use tokio::sync::Semaphore;

    use super::*;

    const WHOLE: Manner = Manner {
        parallel: 4,
        in_parts: false,
    };

    #[tokio::test]
    async fn a_part_that_panics_fails_alone() {
        let ended = &AtomicUsize::new(0);
        let run = |n: i32| async move {
            tokio::task::yield_now().await;
            assert_ne!(n, 2, "on purpose");
            for _ in 0..n {
                tokio::task::yield_now().await;
            }
            ended.fetch_add(1, Ordering::Relaxed);
            Ok(n)
        };
        let parts = (0..4).map(|n| part("test", || run(n)));
        let (numbers, results) = run_all(parts.collect(), WHOLE, |_| async {}).await;
        assert!(numbers.is_empty());
        let results: Vec<_> = results
            .into_iter()
            .map(|result| result.map_err(|status| status.code))
            .collect();
        assert_eq!(results, [Ok(0), Ok(1), Err(StatusCode::Internal), Ok(3)]);
        assert_eq!(ended.load(Ordering::Relaxed), 3);
    }

    /// Each result is sent while the next part still runs, except the last one, which is in the
    /// reply.
    #[tokio::test]
    async fn results_are_told_while_other_parts_run() {
        let gates = &[0; 4].map(|_| Semaphore::new(0));
        gates[2].add_permits(1);
        let parts = (0..4).map(|n: usize| {
            part("test", || async move {
                gates[n].acquire().await.unwrap().forget();
                Ok(n)
            })
        });
        let told = &Mutex::new(Vec::new());
        let tell = |(numbers, _): Results<usize>| async move {
            // The next part may end only now.
            let next = [1, 3, 0][usize::from(numbers[0]) % 3];
            told.lock().push(numbers);
            gates[next].add_permits(1);
        };
        let manner = Manner {
            in_parts: true,
            ..WHOLE
        };
        let (numbers, results) = run_all(parts.collect(), manner, tell).await;
        assert_eq!(*told.lock(), [[2], [0], [1]]);
        assert_eq!((numbers, results), (vec![3], vec![Ok(3)]));
    }

    #[tokio::test]
    async fn a_caller_that_does_not_listen_keeps_no_part_from_its_end() {
        let ended = &AtomicUsize::new(0);
        let parts = (0..20).map(|n| {
            part("test", || async move {
                for _ in 0..n {
                    tokio::task::yield_now().await;
                }
                ended.fetch_add(1, Ordering::Relaxed);
                Ok(n)
            })
        });
        let manner = Manner {
            in_parts: true,
            ..WHOLE
        };
        let stuck = run_all(parts.collect(), manner, |_| std::future::pending());
        let enough = async {
            while ended.load(Ordering::Relaxed) < 20 {
                tokio::task::yield_now().await;
            }
        };
        tokio::select! {
            _ = stuck => panic!("no result was read"),
            () = enough => {}
        }
    }
}
