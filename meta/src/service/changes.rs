//! Changes of one inode that arrive at the same time (`merge`) run together in one transaction.

use std::{pin::pin, sync::atomic::Ordering};

use common::{env::Instant, sync::Mutex, trace};
use futures::future::BoxFuture;
use kv::{KvError, Transaction};
use types::{
    id::{ClientId, InodeId},
    inode::Inode,
    rpc::Caller,
};

use super::{
    Namespace, Ran,
    merge::{self, Change, Merged, Part, Waiting},
};
use crate::{
    error::MetaError,
    leases::Author,
    metrics,
    operation::{
        Context,
        executor::{Attempt, Server as _, Step, execute, keep_result},
    },
};

/// A change of a batch, and the result of its last run.
struct Changing<'a>(&'a Change, Mutex<Option<Inode>>);

impl Attempt for Changing<'_> {
    fn first_keys(&self, caller: &Caller) -> Vec<Vec<u8>> {
        self.0.first_keys(caller)
    }

    fn run<'a>(
        &'a self,
        txn: &'a mut dyn Transaction,
        ctx: &'a Context<'_>,
    ) -> BoxFuture<'a, Result<(), MetaError>> {
        keep_result(self.0.attempt(txn, ctx), &self.1)
    }
}

impl Namespace {
    /// Runs a change of an inode. Concurrent changes of the same inode are batched (`merge`).
    ///
    /// # Errors
    /// The error of the operation.
    pub async fn change<M: Merged>(
        &self,
        caller: &Caller,
        deadline: Instant,
        request: &M::Request,
    ) -> Result<Inode, MetaError> {
        let changed = self.change_once::<M>(caller, deadline, request).await?;
        Ok(changed.response)
    }

    pub(super) async fn change_once<M: Merged>(
        &self,
        caller: &Caller,
        deadline: Instant,
        request: &M::Request,
    ) -> Result<Ran<Inode>, MetaError> {
        if self
            .leases
            .has_other_writer(M::inode(request), caller.client)
        {
            // That client reports what it has written, which must not wait for this batch.
            return self.run_once::<M>(caller, deadline, request).await;
        }
        // What the others of the batch have changed may be missing in it.
        let merged = |response| Ran::new(response, false);
        let (inode, change) = (M::inode(request), || M::change(request));
        let joined = self
            .merging
            .join(&self.env, inode, deadline, caller, change);
        let turn = match joined.await {
            Some(Part::Work(turn, others)) if others.is_empty() => Some(turn),
            Some(Part::Work(turn, others)) => {
                let changed = self.change_for::<M>(caller, deadline, request, others);
                if let Some(inode) = changed.await {
                    return Ok(merged(inode));
                }
                Some(turn)
            }
            Some(Part::Done(inode)) => {
                self.served.fetch_add(1, Ordering::Relaxed);
                return Ok(merged(inode));
            }
            Some(Part::Alone) => None,
            None => return Err(KvError::CommitUnknown.into()),
        };
        let mut alone = pin!(self.run_once::<M>(caller, deadline, request));
        if let Ok(done) = self.env.timeout(merge::WAIT_MAX, &mut alone).await {
            return done;
        }
        drop(turn);
        alone.await
    }

    /// Makes the change of a request and those of others in one transaction. `None` means that none
    /// of them was made. Each that was not made is retried by itself.
    async fn change_for<M: Merged>(
        &self,
        caller: &Caller,
        deadline: Instant,
        request: &M::Request,
        others: Vec<Waiting>,
    ) -> Option<Inode> {
        trace::also_for(others.iter().filter_map(|other| other.trace));
        let own = M::change(request);
        let mut changes = vec![(caller, &own)];
        changes.extend(others.iter().map(|other| (&other.caller, &other.change)));
        let mut inodes = self.change_together(deadline, &changes).await?.into_iter();
        let inode = inodes.next();
        for (other, inode) in others.into_iter().zip(inodes) {
            other.notify(inode);
        }
        inode
    }

    /// Makes the first of several changes in one transaction, and returns their results. `None`
    /// means that none of them was made.
    async fn change_together(
        &self,
        deadline: Instant,
        changes: &[(&Caller, &Change)],
    ) -> Option<Vec<Inode>> {
        let client = changes.first()?.0.client;
        let is_author = changes.iter().all(|(other, _)| other.client == client);
        let mut author = Author::new(if is_author { client } else { ClientId(0) }, deadline);
        author.epoch = changes
            .iter()
            .filter_map(|(it, _)| Author::of(it, deadline).epoch)
            .min();
        // On a shared store, only the transaction can find out whether another client has a write
        // lease.
        let author = (is_author || self.leases.peers().is_some()).then_some(author);
        let attempts = Vec::from_iter(changes.iter().map(|(_, it)| Changing(it, Mutex::new(None))));
        let steps = changes
            .iter()
            .zip(&attempts)
            .map(|((caller, _), attempt)| Step {
                ctx: self.context(caller, InodeId(0)),
                attempt,
            });
        let executed = execute(self, author, &mut Vec::from_iter(steps), deadline).await;
        let count = executed
            .inspect_err(|error| tracing::debug!(%error, "a batch of changes failed; each is retried by itself"))
            .ok()?
            .count;
        metrics::merged(count - 1);
        attempts
            .into_iter()
            .take(count)
            .map(|it| it.1.into_inner())
            .collect()
    }
}
