//! What all operations on the namespace have in common (protocol N1). `ops` and `filesets`
//! implement them, and `executor` runs them.
//!
//! An operation talks to its transaction only. Everything else that it needs is in its `Context`,
//! which is fixed before the first attempt. So it can run again after a conflict, and tests can
//! state which keys it reads and writes (`tests/conflicts.rs`). When an operation finds that it
//! needs something from outside, it returns a `Need`.

pub(crate) mod batch;
mod context;
pub(crate) mod executor;
pub mod uses;

use std::sync::atomic::Ordering;

use async_trait::async_trait;
use common::env::Mistake;
use kv::Transaction;
use types::{
    inode::Inode,
    lease::Fact,
    rpc::{Caller, meta::Hold},
};

use crate::{error::MetaError, rules::grant::Uses, store};

pub use self::context::{AskedChains, Context};
pub use crate::leases::Reading;

/// An operation on the namespace.
#[async_trait]
pub trait Operation: uses::Using {
    /// Whether results are stored, so that a retry of a request gets the first result
    /// (protocol N2). The other operations do no harm when they run twice.
    const RECORDED: bool;
    /// Whether the operation may create an inode.
    const MAKES_INODE: bool = false;
    /// Whether the caller is treated like any other client: it is told of the changes. That is for
    /// operations whose reply cannot say all that they have
    /// changed.
    const TELLS_CALLER: bool = false;

    /// What the operation does if a mount of 0.3.0 has the write lease of a file that it reads,
    /// although it changes nothing (protocol CL17).
    const READING: Reading = Reading::Attributes;

    /// Whether the result of this request is stored.
    fn is_recorded(_request: &Self::Request) -> bool {
        Self::RECORDED
    }

    /// Whether the request changes nothing and its result can be cached. Then it is worth waiting
    /// for marks (protocol MS2).
    fn is_read(_request: &Self::Request) -> bool {
        false
    }

    /// The keys that the operation reads in any case. They are read at once when the store is
    /// remote.
    fn first_reads(_request: &Self::Request) -> Vec<Vec<u8>> {
        Vec::new()
    }

    /// What the caller knows by this response, as long as nothing changes it.
    fn seen(_request: &Self::Request, _response: &Self::Response) -> Vec<Fact> {
        Vec::new()
    }

    /// The inodes in this response that a program may open next. A client with a grant gets
    /// capabilities for them.
    fn files(_response: &Self::Response) -> Vec<&Inode> {
        Vec::new()
    }

    /// For `Reading::Names`: removes the attributes of files from a response, because other clients
    /// have written some of them.
    fn drop_attributes(_response: &mut Self::Response) {}

    /// The hold of a request that may remove the last name of a file.
    fn hold(_request: &Self::Request) -> Option<&Hold> {
        None
    }

    /// Whether the request opens a file for writing.
    fn opens_for_writing(_request: &Self::Request) -> bool {
        false
    }

    /// The name that does not exist, if the error says so.
    fn missing(_request: &Self::Request, _error: &MetaError) -> Option<Fact> {
        None
    }

    /// Runs in `txn`. The caller commits it.
    async fn run(
        txn: &mut dyn Transaction,
        ctx: &Context<'_>,
        request: &Self::Request,
    ) -> Result<Self::Response, MetaError>;
}

/// The keys that a request reads in any case.
pub(crate) fn first_keys<M: Operation>(caller: &Caller, request: &M::Request) -> Vec<Vec<u8>> {
    let mut keys = M::first_reads(request);
    if M::is_recorded(request) {
        keys.push(store::idempotency::key_of(caller).to_vec());
    }
    keys
}

/// Runs an operation once. A request that already took effect gets its first result.
///
/// # Errors
/// Those of the operation.
pub async fn attempt<M: Operation>(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    request: &M::Request,
) -> Result<M::Response, MetaError> {
    let keys = || first_keys::<M>(ctx.caller, request);
    let uses = || M::uses(request);
    let stored = prepare(txn, ctx, recorded_as::<M>(request), &keys, &uses).await?;
    // The first condition lets the compiler leave out the decoders of most responses.
    if M::is_recorded(request)
        && let Some(stored) = stored
    {
        return store::idempotency::decode_response(ctx.caller, &stored);
    }
    let response = M::run(txn, ctx, request).await?;
    if M::is_recorded(request) {
        store::idempotency::record::<M>(txn, ctx.caller, ctx.now_ns, &response);
    }
    Ok(response)
}

/// The number of the method, if the result of this request is stored.
pub(crate) fn recorded_as<M: Operation>(request: &M::Request) -> Option<u16> {
    M::is_recorded(request).then_some(M::METHOD)
}

/// Does what precedes every operation. Returns the encoded response if the request has taken effect
/// before. Otherwise checks that the grant of the client allows the request.
async fn prepare(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    recorded_as: Option<u16>,
    first_keys: &(dyn Fn() -> Vec<Vec<u8>> + Sync),
    uses: &(dyn Fn() -> Option<Uses> + Sync),
) -> Result<Option<Vec<u8>>, MetaError> {
    if txn.is_remote() {
        let keys = first_keys();
        if keys.len() > 1 {
            txn.prefetch(keys.into()).await?;
        }
    }
    if let Some(method) = recorded_as
        && let Some(response) = store::idempotency::replay(txn, ctx.caller, method).await?
    {
        ctx.replayed.store(true, Ordering::Relaxed);
        return Ok(Some(response));
    }
    if recorded_as.is_some() && !ctx.env.makes_mistake(Mistake::RunOldRequest) {
        store::idempotency::check_new(txn, ctx.caller, ctx.now_ns).await?;
    }
    if let Some(grant) = &ctx.caller.grant {
        let may_list = uses::check(txn, grant, ctx.identity(), uses()).await?;
        ctx.hides_names.store(!may_list, Ordering::Relaxed);
    }
    Ok(None)
}
