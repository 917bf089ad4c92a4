//! Removes the delegations of epochs that have ended, and the epochs of mounts that have sent
//! nothing for a week (protocol DG19).

use std::{sync::Arc, time::Duration};

use common::worker::{Next, Worker};
use kv::{ReadMode, Transaction};
use types::{
    id::{ClientId, InodeId},
    lease::NEIGHBOURS,
    timeouts::OPERATION_LIMIT,
};

use crate::{
    delegations::ledger::Ledger,
    error::MetaError,
    service::{Namespace, duty},
    store::server::delegation::{self, EPOCHS, EpochState, GROUPS},
};

/// The time between two passes.
const EVERY: Duration = Duration::from_secs(60);
/// A mount that returns within this time can still commit its log.
const KEPT_NS: u64 = 7 * 24 * 3600 * 1_000_000_000;
/// The records of one transaction.
const PAGE: usize = 64;

/// The background worker.
#[derive(Debug)]
pub(crate) struct DelegationSweeper(pub(crate) Arc<Namespace>);

impl DelegationSweeper {
    async fn sweep(&self) -> Result<(), MetaError> {
        let (namespace, deadline) = (&self.0, || self.0.env.now() + OPERATION_LIMIT);
        let (mut client, mut group) = (None, None);
        while let Some(last) = namespace
            .run_own(deadline(), |txn, ctx| {
                Box::pin(sweep_epochs(txn, client, ctx.now_ns))
            })
            .await?
        {
            client = Some(last);
        }
        while let Some(last) = namespace
            .run_own(deadline(), |txn, _| Box::pin(sweep_groups(txn, group)))
            .await?
        {
            group = Some(last);
        }
        Ok(())
    }
}

/// Looks at a page of epochs, up to the first one that it removes. Returns the last one.
async fn sweep_epochs(
    txn: &mut dyn Transaction,
    after: Option<u128>,
    now_ns: u64,
) -> Result<Option<u128>, MetaError> {
    let page = EPOCHS
        .list(txn, EPOCHS.after(after), PAGE, ReadMode::Snapshot)
        .await?;
    let last = page.last().map(|it| it.0);
    let Some((client, epoch)) = page
        .into_iter()
        .find(|it| it.1.heard_ns.saturating_add(KEPT_NS) < now_ns)
    else {
        return Ok(last);
    };
    txn.add_read_conflict(EPOCHS.within(client));
    let mut ledger = Ledger::new(ClientId(client), epoch);
    ledger.end(txn, Some(now_ns)).await?;
    ledger.store(txn);
    EPOCHS.clear(txn, client);
    Ok(Some(client))
}

/// Looks at a page of groups. Returns the last one.
async fn sweep_groups(
    txn: &mut dyn Transaction,
    after: Option<InodeId>,
) -> Result<Option<InodeId>, MetaError> {
    let page = GROUPS
        .list(txn, GROUPS.after(after), PAGE, ReadMode::Snapshot)
        .await?;
    let last = page.last().map(|it| it.0);
    for (first, mut holdings) in page {
        let count = holdings.0.len();
        for holding in std::mem::take(&mut holdings.0) {
            if delegation::state_of(txn, holding.holder).await? != EpochState::Ended {
                holdings.0.push(holding);
            }
        }
        if holdings.0.len() < count {
            txn.add_read_conflict(GROUPS.within(first));
            delegation::store(txn, first.0 / NEIGHBOURS, &holdings);
        }
    }
    Ok(last)
}

impl Worker for DelegationSweeper {
    fn name(&self) -> &'static str {
        "delegation-sweeper"
    }

    async fn step(&mut self) -> Next {
        if self.0.is_in_charge(duty::SESSIONS)
            && let Err(error) = self.sweep().await
        {
            tracing::info!(%error, "cannot remove old delegations now, will retry");
        }
        Next::Wait(EVERY)
    }

    fn status(&self) -> String {
        "removes the delegations of ended epochs".to_owned()
    }
}

#[cfg(test)]
mod tests;
