//! Runs the operation of one request: chooses its new inode and its author, and makes its failure
//! final.

use std::sync::atomic::Ordering;

use common::env::Instant;
use futures::future::BoxFuture;
use kv::transact;
use types::{
    id::{ClientId, InodeId},
    rpc::Caller,
    status::{Retry, Status, StatusCode},
};

use super::{
    Namespace, Ran,
    call::{Call, Typed},
};
use crate::{
    error::MetaError,
    leases::{Asking, Author, Reading},
    operation::{
        self, Operation,
        executor::{Server as _, Step, execute},
    },
    store,
};

impl Namespace {
    pub(super) async fn run_once<M: Operation>(
        &self,
        caller: &Caller,
        deadline: Instant,
        request: &M::Request,
    ) -> Result<Ran<M::Response>, MetaError> {
        let mut call = Typed::<M>::new(request);
        let ran = self.commit(caller, deadline, &mut call, &mut None).await?;
        Ok(Ran {
            response: call.into_response(),
            is_new: ran.is_new,
        })
    }

    /// The error that the client may get for a request that has failed here. Before, this makes
    /// sure that no other attempt of the request takes effect any more (protocol N2).
    pub async fn make_final<M: Operation>(
        &self,
        caller: &Caller,
        deadline: Instant,
        request: &M::Request,
        error: MetaError,
    ) -> MetaError {
        self.make_final_as(
            caller,
            deadline,
            operation::recorded_as::<M>(request),
            error,
        )
        .await
    }

    /// The part of `make_final` that does not depend on the type of the operation.
    pub(super) async fn make_final_as(
        &self,
        caller: &Caller,
        deadline: Instant,
        recorded_as: Option<u16>,
        error: MetaError,
    ) -> MetaError {
        // A quota decides outside of the transaction. A copy of this request may have filled it.
        let may_have_run = caller.fields.is_repeated || error.code() == StatusCode::QuotaExceeded;
        match recorded_as {
            Some(method) if may_have_run => {
                self.record_failure(caller, deadline, method, error.into())
                    .await
            }
            _ => error,
        }
    }

    fn record_failure<'a>(
        &'a self,
        caller: &'a Caller,
        deadline: Instant,
        method: u16,
        failure: Status,
    ) -> BoxFuture<'a, MetaError> {
        Box::pin(async move {
            // The client repeats the request.
            if failure.retry() != Retry::Never || failure.code == StatusCode::DeadlineExceeded {
                return failure.into();
            }
            let now_ns = self.clock.now(&self.env);
            let recorded = transact(&self.env, &self.kv, deadline, |txn| {
                let (caller, failure) = (caller.clone(), failure.clone());
                Box::pin(async move {
                    store::idempotency::record_failure(txn, &caller, now_ns, method, &failure).await
                })
            });
            match recorded.await {
                Ok(true) => failure.into(),
                Ok(false) => MetaError::InProgress {
                    what: "another attempt of the request has succeeded, and the next one gets its result",
                },
                Err(error) => error,
            }
        })
    }

    /// An id for a new inode. A client with leases has a group of its own (protocol UN2), which is
    /// marked before its first id is used.
    async fn fresh_inode(
        &self,
        asking: &mut Option<Asking>,
        deadline: Instant,
    ) -> Result<InodeId, MetaError> {
        let fresh = self.ids.next(asking.map(|it| it.client), deadline).await?;
        if let Some(asking) = asking {
            self.leases.mark_group(fresh, asking).await;
        }
        Ok(fresh)
    }

    /// Runs an operation and commits it. The response is in `call` then.
    ///
    /// `asking` is `None` if the client gets no leases. It is renewed if the request has to wait
    /// before it reads.
    pub(super) async fn commit(
        &self,
        caller: &Caller,
        deadline: Instant,
        call: &mut dyn Call,
        asking: &mut Option<Asking>,
    ) -> Result<Ran<()>, MetaError> {
        let plan = call.plan();
        let waits_until = *self.walk_goes_first.lock();
        if let Some(until) = waits_until.filter(|_| !plan.is_read) {
            Box::pin(self.env.sleep_until(until.min(deadline))).await;
        }
        let fresh = if plan.makes_inode {
            self.fresh_inode(asking, deadline).await?
        } else {
            InodeId(0)
        };
        self.served.fetch_add(1, Ordering::Relaxed);
        let ctx = self.context(caller, fresh);
        let client = if plan.tells_caller {
            ClientId(0)
        } else {
            caller.client
        };
        let mut author = Author {
            expected: plan.hold.and_then(|hold| hold.expected),
            reading: plan.reading,
            is_read: plan.is_read,
            fresh: asking.map_or(InodeId(0), |_| fresh),
            made: fresh,
            client,
            ..Author::of(caller, deadline)
        };
        if author.reading == Reading::Names && !self.leases.has_term(caller.client) {
            // A library client lists a directory for the attributes.
            author.reading = Reading::Attributes;
        }
        let mut steps = [Step { ctx, attempt: call }];
        let executed = execute(self, Some(author), &mut steps, deadline).await;
        let [Step { ctx, .. }] = steps;
        let hides_names = ctx.hides_names.load(Ordering::Relaxed);
        let is_replayed = ctx.replayed.load(Ordering::Relaxed);
        drop(ctx);
        let executed = executed.map_err(|error| match error {
            MetaError::NotFound { parent } if hides_names => MetaError::NotFoundUnlisted { parent },
            error => error,
        })?;
        if author.reading == Reading::Names && executed.has_old {
            // Other clients have written files whose attributes the listing contains.
            call.drop_attributes();
        }
        Ok(Ran::new(
            (),
            !is_replayed && !executed.has_old && !hides_names,
        ))
    }
}
