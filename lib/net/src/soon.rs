//! The result of a step that seldom has to wait. Only a step that does needs a future on the heap.

use std::{
    pin::Pin,
    task::{Context, Poll},
};

use futures::{FutureExt as _, future::BoxFuture};

/// A result, or the future that returns it.
#[must_use = "the step may not have ended"]
pub(crate) enum Soon<'a, T> {
    /// `None` after it was returned.
    Now(Option<T>),
    Later(BoxFuture<'a, T>),
}

impl<'a, T: 'a> Soon<'a, T> {
    pub(crate) fn now(result: T) -> Self {
        Self::Now(Some(result))
    }

    pub(crate) fn later(future: impl Future<Output = T> + Send + 'a) -> Self {
        Self::Later(Box::pin(future))
    }

    pub(crate) fn then_map<U: 'a>(self, map: impl FnOnce(T) -> U + Send + 'a) -> Soon<'a, U> {
        match self {
            Self::Now(result) => Soon::Now(result.map(map)),
            Self::Later(future) => Soon::later(future.map(map)),
        }
    }
}

impl<T: Unpin> Future for Soon<'_, T> {
    type Output = T;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<T> {
        match self.get_mut() {
            Self::Now(result) => Poll::Ready(result.take().expect("it has not ended before")),
            Self::Later(future) => future.as_mut().poll(context),
        }
    }
}
