//! The parts of the file layer. Each one uses only those before it, and none knows `FileSystem`.

use std::sync::{Arc, atomic::AtomicBool};

use crate::{
    close::Closes,
    context::{Context, EndOnDrop},
    deferred::{Deferring, Sender},
    locks::{Locks, requests::LockRequests},
    quotas::Quotas,
    read::{Reads, prefetch::Prefetch, usage::Usage},
    reports::Reports,
    takeover::Takeover,
    write::{Writes, free_space::SpaceCheck},
};

/// The parts of the file layer, each after those that it uses.
#[derive(Debug)]
pub(crate) struct Parts {
    pub(crate) ctx: Arc<Context>,
    pub(crate) usage: Arc<Usage>,
    pub(crate) prefetch: Arc<Prefetch>,
    pub(crate) space: Arc<SpaceCheck>,
    pub(crate) reports: Arc<Reports>,
    pub(crate) lock_requests: Arc<LockRequests>,
    pub(crate) writes: Arc<Writes>,
    pub(crate) deferring: Arc<Deferring>,
    pub(crate) sender: Arc<Sender>,
    pub(crate) locks: Arc<Locks>,
    pub(crate) quotas: Arc<Quotas>,
    pub(crate) closes: Arc<Closes>,
    pub(crate) reads: Arc<Reads>,
    pub(crate) takeover: Arc<Takeover>,
    /// Ends the workers.
    pub(crate) workers: EndOnDrop,
    /// Whether paths lead through directories that were found a moment ago.
    pub(crate) remembers_directories: AtomicBool,
    /// Whether changes of attributes may return before they are committed.
    pub(crate) may_defer_edits: AtomicBool,
}

impl Parts {
    pub(crate) fn new(ctx: &Arc<Context>) -> Arc<Self> {
        let usage = Usage::new(ctx);
        let prefetch = Prefetch::new(ctx);
        let space = SpaceCheck::new(ctx);
        let reports = Reports::new(ctx);
        let lock_requests = LockRequests::new(ctx);
        let writes = Writes::new(ctx, &lock_requests, &space, &reports);
        let deferring = Deferring::new(ctx, &writes);
        let sender = Sender::new(ctx);
        let locks = Locks::new(ctx, &reports, &lock_requests, Box::new(writes.clone()));
        let quotas = Quotas::new(ctx, &writes);
        let closes = Closes::new(ctx, &reports, &writes, &deferring, &locks);
        let reads = Reads::new(ctx, &reports, &writes);
        let takeover = Takeover::new(ctx, &reports, &writes, &sender, &locks, &closes);
        Arc::new(Self {
            ctx: ctx.clone(),
            usage,
            prefetch,
            space,
            reports,
            lock_requests,
            writes,
            deferring,
            sender,
            locks,
            quotas,
            closes,
            reads,
            takeover,
            workers: EndOnDrop::default(),
            remembers_directories: AtomicBool::new(false),
            may_defer_edits: AtomicBool::new(true),
        })
    }
}
