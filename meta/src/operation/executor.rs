//! Runs a list of operations in one transaction, and commits it (protocol CL16). A single request
//! is a list of one.
//!
//! A single operation runs again until it has all that it needs. **A longer list never waits:** it
//! ends before the first operation that fails or needs something, and the caller runs the rest.
//!
//! The loop knows an operation only as `dyn Attempt`. Otherwise it would be compiled for each of
//! about ninety operations.

use std::{
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
};

use common::{env::Instant, sync::Mutex, trace};
use futures::future::BoxFuture;
use kv::{AsKvError, Transaction, transact};
use types::{
    envelope::RequestFields,
    id::{ClientId, InodeId, RequestId, SessionId},
    rpc::Caller,
    timeouts::META_ATTEMPT_LIMIT,
    user::Identity,
};

use super::{Context, batch};
use crate::{
    error::{MetaError, Need},
    leases::{Author, LeasedKv, OpenElsewhere},
};

/// How often in a row `end_closed` ends new sessions. A file without a name is not
/// opened that often, but an attacker could answer each notice with a session that it ends at once.
const LATE_ROUNDS_MAX: usize = 16;

/// One run of an operation in a transaction. It keeps the response of the last run.
pub(crate) trait Attempt: Sync {
    /// The keys that it reads in any case, if it can run together with others.
    fn first_keys(&self, _caller: &Caller) -> Vec<Vec<u8>> {
        Vec::new()
    }

    fn run<'a>(
        &'a self,
        txn: &'a mut dyn Transaction,
        ctx: &'a Context<'_>,
    ) -> BoxFuture<'a, Result<(), MetaError>>;
}

/// Puts the result of `run` into `slot`, so that an `Attempt` need not name its type.
pub(crate) fn keep_result<'a, T: Send>(
    run: impl Future<Output = Result<T, MetaError>> + Send + 'a,
    slot: &'a Mutex<Option<T>>,
) -> BoxFuture<'a, Result<(), MetaError>> {
    Box::pin(async move {
        let result = run.await?;
        *slot.lock() = Some(result);
        Ok(())
    })
}

/// What the executor needs from the layers above the operations.
pub(crate) trait Server: Sync {
    /// The store, whose commits wait until clients have been notified.
    fn store(&self) -> &LeasedKv;

    /// The context of an operation that may create the inode `fresh`.
    fn context<'a>(&'a self, caller: &'a Caller, fresh: InodeId) -> Context<'a>;

    /// Gets what an operation needs, so that it can run again.
    fn satisfy<'a>(
        &'a self,
        ctx: &'a mut Context<'_>,
        need: Need,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<(), MetaError>>;

    /// The operation that ends a session without a report.
    fn end_session(&self, inode: InodeId, session: SessionId) -> Box<dyn Attempt + Send>;

    /// Wakes the workers for which an operation has left work.
    fn wake(&self, ctx: &Context<'_>);
}

/// An operation of a list.
pub(crate) struct Step<'a> {
    pub(crate) ctx: Context<'a>,
    pub(crate) attempt: &'a dyn Attempt,
}

/// What `execute` has committed.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Executed {
    /// How many operations from the start of the list. At least one.
    pub(crate) count: usize,
    /// See `LeasedKv::has_old`.
    pub(crate) has_old: bool,
}

/// Runs the first operations of a list, and commits them together. All clients except `author` are
/// notified of the changes.
///
/// # Errors
/// That of the first operation, or of the commit.
pub(crate) async fn execute(
    server: &dyn Server,
    author: Option<Author>,
    steps: &mut [Step<'_>],
    deadline: Instant,
) -> Result<Executed, MetaError> {
    let executed = commit(server, author, steps, deadline).await;
    let ctx = &steps[0].ctx;
    end_closed(server, &ctx.open_elsewhere, deadline).await;
    executed
}

async fn commit(
    server: &dyn Server,
    author: Option<Author>,
    steps: &mut [Step<'_>],
    deadline: Instant,
) -> Result<Executed, MetaError> {
    let (first, others) = steps.split_first_mut().expect("a list has an operation");
    let (env, open, is_single) = (first.ctx.env, &first.ctx.open_elsewhere, others.is_empty());
    for step in others {
        step.ctx.open_elsewhere = Arc::clone(open);
    }
    let author = author.map(|it| Author {
        is_batch: !is_single,
        ..it
    });
    let (kv, mut count) = (server.store().on_behalf_of(author, open), steps.len());
    let result = loop {
        let succeeded = AtomicUsize::new(0);
        let result = {
            let (steps, succeeded) = (&steps[..count], &succeeded);
            let run = transact(env, &kv, deadline, |txn| {
                Box::pin(run(txn, steps, succeeded))
            });
            trace::waiting("transaction", pin!(run)).await
        };
        if result.as_ref().is_err_and(|it| it.as_kv_error().is_none()) {
            match kv.recall_after_failure().await {
                Ok(true) => continue,
                Ok(false) => {}
                Err(error) => break Err(error),
            }
        }
        match (result, succeeded.into_inner()) {
            (Ok(()), succeeded) => break Ok(succeeded),
            (Err(MetaError::Needs(need)), _) if is_single => {
                if let Err(error) = server.satisfy(&mut steps[0].ctx, need, deadline).await {
                    break Err(error);
                }
            }
            // The failed one may have written a part of its changes.
            (Err(_), succeeded) if (1..count).contains(&succeeded) => count = succeeded,
            (Err(error), _) => break Err(error),
        }
    };
    for step in steps {
        step.ctx.admissions.clear();
        server.wake(&step.ctx);
    }
    result.map(|count| Executed {
        count,
        has_old: kv.has_old(),
    })
}

/// One attempt of a list. It counts the operations that have `succeeded`.
async fn run(
    txn: &mut dyn Transaction,
    steps: &[Step<'_>],
    succeeded: &AtomicUsize,
) -> Result<(), MetaError> {
    succeeded.store(0, Ordering::Relaxed);
    if txn.is_remote() && steps.len() > 1 {
        let keys = steps
            .iter()
            .flat_map(|it| it.attempt.first_keys(it.ctx.caller));
        txn.prefetch(Vec::from_iter(keys).into()).await?;
    }
    for Step { ctx, attempt } in steps {
        attempt.run(txn, ctx).await?;
        succeeded.fetch_add(1, Ordering::Relaxed);
        if batch::is_full(txn) {
            break;
        }
    }
    Ok(())
}

/// Ends the sessions of files that were closed elsewhere while a transaction stored these sessions
/// (protocol DU9).
pub(crate) async fn end_closed(server: &dyn Server, open: &OpenElsewhere, deadline: Instant) {
    let mut ended = open.ended();
    // The end of the last session asks the clients again, so the same can happen to their new
    // sessions.
    for _ in 0..LATE_ROUNDS_MAX {
        for (inode, (client, session)) in std::mem::take(&mut ended) {
            let (caller, attempt) = (own_caller(client), server.end_session(inode, session));
            let ctx = server.context(&caller, InodeId(0));
            // The operation may have used up its time, and no client asks for this again.
            let deadline = deadline.max(ctx.env.now() + META_ATTEMPT_LIMIT);
            let mut steps = Box::new([Step {
                ctx,
                attempt: &*attempt,
            }]);
            if let Err(error) = Box::pin(commit(server, None, &mut *steps, deadline)).await {
                tracing::warn!(%error, %inode, "a removed file is kept until its client ends");
            }
            ended.extend(steps[0].ctx.open_elsewhere.ended());
        }
    }
}

/// The caller of an operation that a server runs by itself, for a client or for none.
pub(crate) fn own_caller(client: ClientId) -> Caller {
    Caller {
        client,
        request: RequestId(0),
        identity: Identity::root(),
        grant: None,
        fields: RequestFields::default(),
    }
}
