//! Runs an operation until it has all that it needs, and commits it.
//!
//! The loop knows the operation only as `dyn Attempt`. Otherwise it would be compiled for each of more than fifty operations.

use std::sync::atomic::Ordering;

use common::{
    env::Instant,
    sync::Mutex,
    trace::{self, Subject},
};
use futures::future::BoxFuture;
use kv::{Transaction, transact};
use types::{
    id::{InodeId, SessionId},
    rpc::Caller,
};

use super::{Namespace, Ran, author_of, leasing::NewWriteLease};
use crate::{
    error::MetaError,
    leases::{Author, Patience, Reading},
    ops::{self, Context, Operation},
};

/// One run of an operation in a transaction. It keeps the response of the last run.
trait Attempt: Sync {
    fn run<'a>(
        &'a self,
        txn: &'a mut dyn Transaction,
        ctx: &'a Context<'_>,
    ) -> BoxFuture<'a, Result<(), MetaError>>;
}

struct Typed<'a, M: Operation> {
    request: &'a M::Request,
    response: Mutex<Option<M::Response>>,
}

impl<M: Operation> Attempt for Typed<'_, M> {
    fn run<'a>(
        &'a self,
        txn: &'a mut dyn Transaction,
        ctx: &'a Context<'_>,
    ) -> BoxFuture<'a, Result<(), MetaError>> {
        Box::pin(async move {
            let response = ops::attempt::<M>(txn, ctx, self.request).await?;
            *self.response.lock() = Some(response);
            Ok(())
        })
    }
}

/// What the loop has to know of a request.
struct Plan {
    makes_inode: bool,
    /// Its `reading` is that of a client with leases.
    author: Author,
    session: Option<SessionId>,
}

struct Committed<'a> {
    is_new: bool,
    /// Other clients have written files whose attributes a listing contains.
    has_old_attributes: bool,
    leased: NewWriteLease<'a>,
}

impl Namespace {
    pub(super) async fn run_once<M: Operation>(
        &self,
        caller: &Caller,
        deadline: Instant,
        request: &M::Request,
    ) -> Result<Ran<M::Response>, MetaError> {
        let plan = Plan {
            makes_inode: M::MAKES_INODE,
            author: Author {
                expected: M::hold(request).and_then(|hold| hold.expected),
                reading: M::READING,
                ..author_of(caller, deadline)
            },
            session: M::session(request),
        };
        let response = Mutex::new(None);
        let typed = Typed::<M> { request, response };
        let committed = self.commit(caller, deadline, plan, &typed).await?;
        let response = typed.response.lock().take();
        let mut response = response.expect("only a run with a response is committed");
        if committed.has_old_attributes {
            M::drop_attributes(&mut response);
        }
        committed.leased.keep_if(M::written(request, &response));
        let is_new = committed.is_new;
        Ok(Ran { response, is_new })
    }

    async fn commit(
        &self,
        caller: &Caller,
        deadline: Instant,
        plan: Plan,
        attempt: &dyn Attempt,
    ) -> Result<Committed<'_>, MetaError> {
        self.served.fetch_add(1, Ordering::Relaxed);
        let fresh = match plan.makes_inode {
            true => self.ids.next(deadline).await?,
            false => InodeId(0),
        };
        let (mut ctx, mut author) = (self.context(caller, fresh), plan.author);
        if author.reading == Reading::Names && !self.leases.has_term(caller.client) {
            // A library client lists a directory for the attributes.
            author.reading = Reading::Attributes;
        }
        let kv = self.kv.on_behalf_of(Some(author), &ctx.open_elsewhere);
        let leased = NewWriteLease::new(self, caller.client, fresh, plan.session);
        let result = loop {
            let result = {
                let ctx = &ctx;
                let _step = trace::step("transaction", Subject::None);
                transact(&self.env, &kv, deadline, |txn| attempt.run(txn, ctx)).await
            };
            match result {
                Err(MetaError::Needs(need)) => self.satisfy(&mut ctx, need, deadline).await?,
                result => break result,
            }
        };
        ctx.admissions.clear();
        self.wake_collector(&ctx);
        self.end_closed(&ctx, deadline).await;
        let hides_names = ctx.hides_names.load(Ordering::Relaxed);
        let is_new = !ctx.replayed.load(Ordering::Relaxed) && !kv.has_old();
        if let Err(MetaError::ProgramWritten { inode }) = &result {
            // Its client may have closed it, and is about to end the session. The caller asks again.
            let (inodes, patience) = ([*inode], Patience::Looks);
            self.leases.recall(caller.client, &inodes, patience).await?;
            // Until then, it cannot end sessions of the previous server.
            self.leases.until_terms_end(Some(caller.client)).await;
        }
        result.map_err(|error| match error {
            MetaError::NotFound { parent } if hides_names => MetaError::NotFoundUnlisted { parent },
            error => error,
        })?;
        Ok(Committed {
            is_new: is_new && !hides_names,
            has_old_attributes: author.reading == Reading::Names && kv.has_old(),
            leased,
        })
    }
}
