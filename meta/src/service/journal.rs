//! Runs the batches of a mount's journal (protocol JN3).
//!
//! A batch waits for no chain, quota or write lease. An entry that would, or that fails, is left
//! out, and the client sends it again as a request of its own.

use std::collections::BTreeSet;

use common::{env::Instant, sync::Mutex};
use futures::FutureExt as _;
use kv::{Transaction, transact};
use types::{
    id::InodeId,
    inode::Inode,
    rpc::{
        Caller, Rpc as _,
        meta::{Batch, Close, ENTRIES_MAX, JournalEntry, Sync},
    },
};

use super::Namespace;
use crate::{
    error::MetaError,
    leases::Author,
    ops::{self, Context, Operation},
    store,
};

/// How often a batch runs before all its entries are left out.
const RUNS_MAX: usize = 2;

impl Namespace {
    /// Returns the new attributes for each entry that has run.
    ///
    /// # Errors
    /// When the store fails.
    pub async fn run_batch(
        &self,
        caller: &Caller,
        deadline: Instant,
        entries: &[JournalEntry],
    ) -> Result<Vec<Option<Inode>>, MetaError> {
        let entries = &entries[..entries.len().min(ENTRIES_MAX)];
        // The result for a file must contain everything that the transaction changes of it.
        let mut files = BTreeSet::new();
        let mut left = Vec::from_iter(entries.iter().enumerate().filter(|(_, entry)| {
            files.insert(entry.inode())
                && !self.leases.has_other_writer(entry.inode(), caller.client)
        }));
        // A late copy of a report would undo later changes, and that of a close does nothing.
        let is_recorded = entries
            .iter()
            .any(|it| matches!(it, JournalEntry::Report(_)));
        let author = Author {
            is_batch: true,
            ..Author::new(caller.client, deadline)
        };
        let mut results = vec![None; entries.len()];
        for run in 1.. {
            let (ctx, failed) = (self.context(caller, InodeId(0)), Mutex::default());
            let kv = self.kv.on_behalf_of(Some(author), &ctx.open_elsewhere);
            let ran = transact(&self.env, &kv, deadline, |txn| {
                Box::pin(attempt(txn, &ctx, &left, is_recorded, &failed))
            })
            .await;
            self.end_closed(&ctx.open_elsewhere, deadline).await;
            self.wake_collector(&ctx);
            match ran {
                Ok(inodes) => {
                    for ((index, _), inode) in left.iter().zip(inodes) {
                        results[*index] = Some(inode);
                    }
                    break;
                }
                Err(error) if left.is_empty() => return Err(error),
                Err(_) => {
                    left.retain(|(index, _)| run < RUNS_MAX && !failed.lock().contains(index))
                }
            }
        }
        Ok(results)
    }
}

/// Runs the first entries. It goes on after a failure, to find all that have to be left out.
async fn attempt(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    entries: &[(usize, &JournalEntry)],
    is_recorded: bool,
    failed: &Mutex<Vec<usize>>,
) -> Result<Vec<Inode>, MetaError> {
    if is_recorded {
        if store::idempotency::replay(txn, ctx.caller, Batch::METHOD)
            .await?
            .is_some()
        {
            return Ok(Vec::new());
        }
        store::idempotency::check_new(txn, ctx.caller, ctx.now_ns).await?;
        store::idempotency::record::<Batch>(txn, ctx.caller, ctx.now_ns, &Vec::new());
    }
    let results = ops::batch::each(txn, ctx, entries, |txn, ctx, (_, entry)| match entry {
        JournalEntry::Report(request) => run::<Sync>(txn, ctx, request).map(Ok).boxed(),
        JournalEntry::Close(request) => run::<Close>(txn, ctx, request).map(Ok).boxed(),
    })
    .await?;
    let failures = entries.iter().zip(&results).filter(|(_, it)| it.is_err());
    *failed.lock() = failures.map(|((index, _), _)| *index).collect();
    results.into_iter().collect()
}

/// Runs an entry with all checks of a single request.
async fn run<M: Operation>(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    request: &M::Request,
) -> Result<M::Response, MetaError> {
    ops::prepare(txn, ctx, None, &|| M::first_reads(request), &|| {
        M::uses(request)
    })
    .await?;
    M::run(txn, ctx, request).await
}
