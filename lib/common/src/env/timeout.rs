//! Time limits that get a timer only when their work has to wait. Most work ends in its first poll.
//!
//! A limit gets no timer either while it lies within an earlier limit of the same task. That one
//! wakes the task first. If the work goes on afterwards, it is polled again, and takes its timer
//! then.

use std::{
    cell::Cell,
    mem,
    pin::{Pin, pin},
    task::{Context, Poll, RawWakerVTable},
    time::Duration,
};

use tokio::{task::coop::unconstrained, time::Sleep};

use super::{Elapsed, Instant, coarse_timer::Listed, io_threads};

/// When work has to end, on the clock of the runtime.
#[derive(Clone, Copy, Debug)]
pub(super) enum Limit {
    At(Instant),
    /// This long after it has first had to wait.
    After(Duration),
}

/// Identifies a waker, as `Waker::will_wake` does.
type WakerId = (*const (), *const RawWakerVTable);

thread_local! {
    /// During a poll, the earliest limit around it, and what that limit wakes.
    static OUTER: Cell<Option<(Instant, WakerId)>> = const { Cell::new(None) };
}

/// Restores `OUTER`, also after a panic.
struct Restore(Option<(Instant, WakerId)>);

impl Drop for Restore {
    #[inline]
    fn drop(&mut self) {
        OUTER.set(self.0);
    }
}

/// Makes a limit known to the work within it. Also returns the limit around it in the same task.
#[inline]
fn enter(limit: Limit, context: &Context<'_>) -> (Restore, Option<Instant>) {
    let waker: WakerId = (context.waker().data(), context.waker().vtable());
    let before = OUTER.get();
    let outer = before.filter(|it| it.1 == waker).map(|it| it.0);
    if let Limit::At(deadline) = limit
        && outer.is_none_or(|outer| deadline < outer)
    {
        OUTER.set(Some((deadline, waker)));
    }
    (Restore(before), outer)
}

pin_project_lite::pin_project! {
    /// The result of `Env::timeout` and `Env::timeout_at`.
    #[derive(Debug)]
    #[must_use = "futures do nothing unless they are polled"]
    pub struct Timeout<F> {
        #[pin]
        work: F,
        #[pin]
        timer: Option<Sleep>,
        // Instead of the timer, until the next tick.
        listed: Option<Listed>,
        may_be_listed: bool,
        limit: Limit,
    }
}

impl<F> Timeout<F> {
    pub(super) fn new(limit: Limit, may_be_listed: bool, work: F) -> Self {
        Self {
            work,
            timer: None,
            listed: None,
            may_be_listed,
            limit,
        }
    }
}

impl<F: Future> Future for Timeout<F> {
    type Output = Result<F::Output, Elapsed>;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let this = self.project();
        let (_restore, outer) = enter(*this.limit, context);
        if let Poll::Ready(result) = this.work.poll(context) {
            return Poll::Ready(Ok(result));
        }
        let deadline = this.limit.deadline();
        if outer.is_some_and(|outer| outer < deadline) {
            return Poll::Pending;
        }
        let may_be_listed = mem::take(this.may_be_listed);
        poll_timer(this.timer, this.listed, may_be_listed, deadline, context).map(|()| Err(Elapsed))
    }
}

impl Limit {
    /// To be called when the work has to wait.
    #[inline]
    fn deadline(&mut self) -> Instant {
        let deadline = match *self {
            Self::At(deadline) => deadline,
            Self::After(duration) => Instant::now() + duration,
        };
        *self = Self::At(deadline);
        deadline
    }
}

fn poll_timer(
    mut timer: Pin<&mut Option<Sleep>>,
    listed: &mut Option<Listed>,
    may_be_listed: bool,
    deadline: Instant,
    context: &mut Context<'_>,
) -> Poll<()> {
    if may_be_listed {
        let waker = context.waker();
        *listed = io_threads::with_this(|this| this.deadlines.lock().list(deadline, waker))
            .unwrap_or_else(|| Listed::new(deadline, waker));
    } else {
        listed.take_if(|it| !it.waits(context.waker()));
    }
    if listed.is_some() {
        return Poll::Pending;
    }
    if timer.is_none() {
        timer.set(Some(tokio::time::sleep_until(deadline.for_timer())));
    }
    // Work that uses up the budget of its task in each poll must end in time too.
    pin!(unconstrained(timer.as_pin_mut().expect("it was just set"))).poll(context)
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;
    use crate::env::Env;

    #[test]
    fn work_that_ends_at_once_needs_no_runtime_and_so_no_timer() {
        let limited = Env::real().timeout(Duration::ZERO, async { 7 });
        assert_eq!(limited.now_or_never(), Some(Ok(7)));
    }

    #[tokio::test(start_paused = true)]
    async fn a_limit_within_an_earlier_one_still_ends_at_its_own_time() {
        let (env, second) = (Env::seeded(1), Duration::from_secs(1));
        let (began, never) = (env.now(), std::future::pending::<()>);
        let mut inner = pin!(env.timeout_at(began + 2 * second, never()));
        let outer = env.timeout_at(began + second, &mut inner).await;
        assert!(outer.is_err() && inner.timer.is_none());
        assert_eq!((inner.await, env.now() - began), (Err(Elapsed), 2 * second));
    }

    /// A set polls only those of its futures that were woken.
    #[tokio::test(start_paused = true)]
    async fn a_limit_with_a_waker_of_its_own_does_not_rely_on_the_one_around_it() {
        use futures::{StreamExt as _, stream::FuturesUnordered};
        let (env, second) = (Env::seeded(1), Duration::from_secs(1));
        let (began, never) = (env.now(), std::future::pending::<()>);
        let limits = [2, 3].map(|it| env.timeout_at(began + it * second, never()));
        let mut set = FuturesUnordered::from_iter(limits);
        assert!(env.timeout_at(began + second, set.next()).await.is_err());
        assert_eq!(set.next().await, Some(Err(Elapsed)));
        assert_eq!(env.now() - began, 2 * second);
    }

    #[tokio::test]
    async fn work_that_is_always_ready_for_more_ends_at_its_limit() {
        let busy = async {
            loop {
                tokio::task::coop::consume_budget().await;
            }
        };
        let ended: Result<(), _> = Env::real().timeout(Duration::from_millis(1), busy).await;
        assert_eq!(ended, Err(Elapsed));
    }
}
