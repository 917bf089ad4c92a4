//! One time limit for everything that an operation does: each request to a server, and each wait
//! for another operation.
//!
//! It counts from the start of the operation. If each step had a time limit of its own, programs
//! that wait for the same file would fail one after the other instead of together. Work that
//! continues after the result was returned, or that undoes what a failed operation has begun, must
//! not end with the operation. It runs in the background, where each request has its own time
//! limit.
//!
//! Operations that the next process may have to repeat also have an `Origin`, which applies to the
//! same work.

use std::{pin::pin, sync::Arc, time::Duration};

use client::{Origin, Requester};
use common::env::{Env, Instant};
use types::status::{Status, StatusCode};

tokio::task_local! {
    static OPERATION: Operation;
}

/// What the steps of an operation share.
#[derive(Clone, Debug, Default)]
struct Operation {
    deadline: Option<Instant>,
    origin: Option<Arc<Origin>>,
}

fn current() -> Operation {
    let current = OPERATION.try_with(Operation::clone);
    current.unwrap_or_default()
}

/// Runs an operation that ends at `deadline`.
pub(crate) async fn run<F: Future>(deadline: Instant, operation: F) -> F::Output {
    let now = Operation {
        deadline: Some(deadline),
        ..current()
    };
    OPERATION.scope(now, operation).await
}

/// Runs an operation that is not part of another one.
pub(crate) fn run_new<F: Future>(
    deadline: Instant,
    origin: Option<Arc<Origin>>,
    operation: F,
) -> impl Future<Output = F::Output> {
    let deadline = Some(deadline);
    OPERATION.scope(Operation { deadline, origin }, operation)
}

/// Runs an operation that never waits, and so needs no time limit.
pub(crate) fn run_at_once<T>(origin: Option<Arc<Origin>>, operation: impl FnOnce() -> T) -> T {
    let deadline = None;
    OPERATION.sync_scope(Operation { deadline, origin }, operation)
}

/// Runs an operation that the next process repeats under the same origin.
pub(crate) async fn run_for<F: Future>(origin: Arc<Origin>, operation: F) -> F::Output {
    let now = Operation {
        origin: Some(origin),
        ..current()
    };
    OPERATION.scope(now, operation).await
}

/// Runs a step whose requests the next process does not repeat under their ids.
pub(crate) async fn without_origin<F: Future>(step: F) -> F::Output {
    let now = Operation {
        origin: None,
        ..current()
    };
    OPERATION.scope(now, step).await
}

/// Gives `work`, which will run in another task, the time limit and the origin of the current
/// operation.
pub(crate) fn inherit<F: Future>(work: F) -> impl Future<Output = F::Output> {
    Requester::current().run(OPERATION.scope(current(), work))
}

/// The origin of the current operation.
pub(crate) fn origin() -> Option<Arc<Origin>> {
    let origin = OPERATION.try_with(|operation| operation.origin.clone());
    origin.unwrap_or_default()
}

fn limit() -> Option<Instant> {
    let limit = OPERATION.try_with(|operation| operation.deadline);
    limit.unwrap_or_default()
}

/// The time at which the next step of the operation must end.
///
/// # Errors
/// `DeadlineExceeded` when the time limit has passed.
pub(crate) fn deadline(env: &Env, otherwise: Duration) -> Result<Instant, Status> {
    let now = env.now();
    match limit() {
        _ if Requester::has_left() => Err(exceeded()),
        Some(deadline) if deadline <= now => Err(exceeded()),
        Some(deadline) => Ok(deadline),
        None => Ok(now + otherwise),
    }
}

/// Waits for `future`, but not longer than the operation may take.
///
/// # Errors
/// `DeadlineExceeded` when the time limit has passed.
pub(crate) async fn wait<F: Future>(env: &Env, future: F) -> Result<F::Output, Status> {
    let future = pin!(future);
    let wanted = Requester::unless_left(future);
    match limit() {
        Some(deadline) => env.timeout_at(deadline, wanted).await.ok().flatten(),
        None => wanted.await,
    }
    .ok_or_else(exceeded)
}

fn exceeded() -> Status {
    let message = "the operation did not end in time, because it waited for other operations that wait for servers";
    Status::new(StatusCode::DeadlineExceeded, message)
}

#[cfg(test)]
mod tests {
    use std::{future::pending, time::Duration};

    use types::timeouts::OPERATION_LIMIT;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn all_steps_of_an_operation_end_at_the_same_time() {
        let env = Env::seeded(1);
        let end = env.now() + Duration::from_secs(5);
        run(end, async {
            env.sleep(Duration::from_secs(3)).await;
            assert_eq!(deadline(&env, OPERATION_LIMIT), Ok(end));
            assert!(wait(&env, pending::<()>()).await.is_err());
            assert_eq!(env.now(), end);
            assert!(deadline(&env, OPERATION_LIMIT).is_err());
        })
        .await;
        assert_eq!(
            deadline(&env, OPERATION_LIMIT),
            Ok(env.now() + OPERATION_LIMIT)
        );
    }
}
