//! The parts of the file layer. Each one uses only those before it, and none knows `FileSystem`.

use std::sync::{Arc, atomic::AtomicBool};

use crate::{
    closes::Closes,
    context::{Context, EndOnDrop},
    lock_requests::LockRequests,
    locks::Locks,
    quotas::Quotas,
    read::{Reads, prefetch::Prefetch, usage::Usage},
    reports::Reports,
    rights::Rights,
    sessions::Sessions,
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
    pub(crate) sessions: Arc<Sessions>,
    pub(crate) lock_requests: Arc<LockRequests>,
    pub(crate) writes: Arc<Writes>,
    pub(crate) locks: Arc<Locks>,
    pub(crate) quotas: Arc<Quotas>,
    pub(crate) closes: Arc<Closes>,
    pub(crate) rights: Arc<Rights>,
    pub(crate) reads: Arc<Reads>,
    pub(crate) takeover: Arc<Takeover>,
    /// Ends the workers.
    pub(crate) workers: EndOnDrop,
    /// Whether paths lead through directories that were found a moment ago.
    pub(crate) remembers_directories: AtomicBool,
}

impl Parts {
    pub(crate) fn new(ctx: &Arc<Context>) -> Arc<Self> {
        let usage = Usage::new(ctx);
        let prefetch = Prefetch::new(ctx);
        let space = SpaceCheck::new(ctx);
        let reports = Reports::new(ctx);
        let sessions = Sessions::new(ctx, &reports);
        let lock_requests = LockRequests::new(ctx);
        let writes = Writes::new(ctx, &lock_requests, &space, &reports, &sessions);
        let locks = Locks::new(ctx, &reports, &lock_requests, &writes);
        let quotas = Quotas::new(ctx, &writes);
        let closes = Closes::new(ctx, &space, &reports, &sessions, &writes, &locks);
        let rights = Rights::new(ctx, &writes, &locks, &quotas);
        let reads = Reads::new(ctx, &reports, &writes);
        let takeover = Takeover::new(ctx, &reports, &sessions, &writes, &locks, &closes);
        Arc::new(Self {
            ctx: ctx.clone(),
            usage,
            prefetch,
            space,
            reports,
            sessions,
            lock_requests,
            writes,
            locks,
            quotas,
            closes,
            rights,
            reads,
            takeover,
            workers: EndOnDrop::default(),
            remembers_directories: AtomicBool::new(false),
        })
    }
}
