//! Changes of one inode that arrive at the same time (`merge`) run together in one transaction.

use std::{
    pin::pin,
    sync::{Arc, atomic::Ordering},
};

use common::{
    env::Instant,
    trace::{self, Subject},
};
use kv::{KvError, transact};
use types::{
    id::{ClientId, InodeId},
    inode::Inode,
    rpc::Caller,
};

use super::{
    Namespace, Ran,
    merge::{self, Change, Merged, Part, Waiting},
};
use crate::{error::MetaError, leases::Author, metrics, ops::Context};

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
    /// of them was made, and that each is to be retried by itself.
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

    /// Makes several changes in one transaction. `None` means that none of them was made.
    async fn change_together(
        &self,
        deadline: Instant,
        changes: &[(&Caller, &Change)],
    ) -> Option<Vec<Inode>> {
        let _step = trace::step("transaction", Subject::None);
        let (caller, _) = changes.first()?;
        let mut contexts: Vec<Context<'_>> = changes
            .iter()
            .map(|(caller, _)| self.context(caller, InodeId(0)))
            .collect();
        let open = Arc::new(self.leases.open_elsewhere());
        for ctx in &mut contexts {
            ctx.open_elsewhere = open.clone();
        }
        let is_author = changes
            .iter()
            .all(|(other, _)| other.client == caller.client);
        let client = if is_author {
            caller.client
        } else {
            ClientId(0)
        };
        let author = Author {
            is_batch: true,
            ..Author::new(client, deadline)
        };
        // On a shared store, only the transaction can find out whether another client has a write
        // lease.
        let author = (is_author || self.leases.peers().is_some()).then_some(author);
        let kv = self.kv.on_behalf_of(author, &open);
        let changed: Result<Vec<Inode>, MetaError> = {
            let contexts = &contexts;
            transact(&self.env, &kv, deadline, |txn| {
                Box::pin(async move {
                    if txn.is_remote() {
                        let keys = changes.iter();
                        let keys = keys.flat_map(|(caller, change)| change.first_keys(caller));
                        txn.prefetch(Vec::from_iter(keys).into()).await?;
                    }
                    let mut inodes = Vec::with_capacity(changes.len());
                    for ((_, change), ctx) in changes.iter().zip(contexts) {
                        inodes.push(change.attempt(txn, ctx).await?);
                    }
                    Ok(inodes)
                })
            })
            .await
        };
        let inodes = match changed {
            Ok(inodes) => inodes,
            Err(error) => {
                tracing::debug!(%error, "a batch of changes failed; each is retried by itself");
                return None;
            }
        };
        metrics::merged(changes.len() - 1);
        if let Some(ctx) = contexts.first() {
            self.end_closed(&ctx.open_elsewhere, deadline).await;
        }
        contexts.iter().for_each(|ctx| self.wake_collector(ctx));
        Some(inodes)
    }
}
