//! Keeps a server from using a store in FoundationDB that is an older copy, or was closed for a
//! move (protocol FD6, FD9). It lies below all transactions, so no work can go around it.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use common::{
    env::{Env, Instant},
    sync::Mutex,
    worker::{Next, Worker},
};
use discovery::MgmtdClient;
use kv::{
    CommitVersion, Kv, KvError,
    remote::{Answer, CommitRequest, Database, Priority, ReadVersion, RemoteKv},
    transact_urgently,
};
use types::{
    codec,
    rpc::mgmtd::{RaiseStoreCount, StoreCount},
    status::Status,
};

use crate::{
    error::MetaError,
    store::server::standing::{self, Standing},
};

/// For so long after a check, versions of the store are used without another one.
const VALID: Duration = Duration::from_secs(1);
/// This long after a store was closed, no transaction that has read it can commit.
pub(crate) const CLOSING_TIME: Duration = VALID
    .saturating_mul(2)
    .saturating_add(kv::limits::TRANSACTION_AGE_MAX);
const RAISE_EVERY: Duration = Duration::from_secs(10);
const LIMIT: Duration = Duration::from_secs(5);

const OLDER: &str = "it is an older copy of the namespace. Stop all metadata servers and mounts, and run `penstock admin backup continue` with the directory of one server";
const CLOSED: &str = "`penstock admin namespace move` or `penstock admin backup continue` has closed it. Finish or cancel that command";

/// Tells the managers a count, and returns theirs.
pub(crate) async fn report(env: &Env, mgmtd: &MgmtdClient, count: u64) -> Result<u64, Status> {
    mgmtd
        .call::<RaiseStoreCount>(
            &StoreCount {
                count,
                replaces: None,
            },
            env.now() + LIMIT,
        )
        .await
}

/// Fails if the namespace is in FoundationDB. It must not be on the chains.
pub(crate) async fn check_not_moved(env: &Env, mgmtd: &MgmtdClient) -> Result<(), String> {
    match report(env, mgmtd, 0).await {
        Ok(0) => Ok(()),
        Ok(_) => Err("the namespace is in FoundationDB. Set `kv = \"fdb\"`. A restored backup gets there with `penstock admin backup continue`".to_owned()),
        Err(status) => Err(format!(
            "the managers do not say where the namespace is: {status}"
        )),
    }
}

/// FoundationDB, as long as the store in it may be used. Clones share their state.
#[derive(Clone, Debug)]
pub struct Fence {
    env: Env,
    database: Arc<dyn Database>,
    /// The store without these checks.
    pub(crate) unchecked: Arc<dyn Kv>,
    /// The store has had this count.
    known: Arc<AtomicU64>,
    valid_until: Arc<Mutex<Instant>>,
}

impl Fence {
    pub(crate) fn new(env: &Env, database: Arc<dyn Database>) -> Self {
        Self {
            env: env.clone(),
            unchecked: RemoteKv::new(env, database.clone()),
            database,
            known: Arc::default(),
            valid_until: Arc::new(Mutex::new(env.now())),
        }
    }

    /// Learns the count of the managers, and raises it if the store may be used.
    pub(crate) async fn raise(&self, mgmtd: &MgmtdClient) -> Result<(), MetaError> {
        let begun = self.env.now();
        let theirs = report(&self.env, mgmtd, 0).await?;
        let known = self.known.fetch_max(theirs, Ordering::SeqCst).max(theirs);
        let raised =
            transact_urgently(&self.env, &*self.unchecked, self.env.now() + LIMIT, |txn| {
                Box::pin(async move {
                    let mut found = standing::load(txn).await?;
                    if refusal(found, known).is_some() {
                        return Ok(None);
                    }
                    found.count = found.count.saturating_add(1);
                    standing::store(txn, found);
                    Ok::<_, MetaError>(Some(found.count))
                })
            });
        match raised.await? {
            Some(count) => {
                self.known.fetch_max(count, Ordering::SeqCst);
                report(&self.env, mgmtd, count).await?;
                *self.valid_until.lock() = begun + VALID;
            }
            None => *self.valid_until.lock() = self.env.now(),
        }
        Ok(())
    }
}

fn refusal(found: Standing, known: u64) -> Option<&'static str> {
    found
        .is_closed
        .then_some(CLOSED)
        .or((found.count < known).then_some(OLDER))
}

/// Whether an error comes from these checks, and not from FoundationDB.
pub(super) fn is_refusal(error: &MetaError) -> bool {
    matches!(error, MetaError::Kv(KvError::Unavailable { reason }) if [OLDER, CLOSED].contains(&&**reason))
}

impl Database for Fence {
    fn read_version(&self, priority: Priority) -> Answer<Arc<dyn ReadVersion>> {
        let (this, begun, known) = (
            self.clone(),
            self.env.now(),
            self.known.load(Ordering::SeqCst),
        );
        let version = self.database.read_version(priority);
        Box::pin(async move {
            let version = version.await?;
            // The renewals of the roster are urgent. They check early, so requests seldom have to.
            let margin = if priority == Priority::Urgent {
                VALID * 3 / 4
            } else {
                Duration::ZERO
            };
            if this.env.now() + margin >= *this.valid_until.lock() {
                let found = version
                    .get(&standing::KEY)
                    .await?
                    .map(|it| codec::decode(&it))
                    .transpose();
                let found = found.map_err(|error| KvError::Corrupt {
                    detail: error.to_string(),
                })?;
                let (refusal, mut until) = (
                    refusal(found.unwrap_or_default(), known),
                    this.valid_until.lock(),
                );
                if let Some(reason) = refusal {
                    *until = begun;
                    return Err(KvError::Unavailable {
                        reason: reason.to_owned(),
                    });
                }
                // Before the managers have answered, this check proves nothing.
                if known > 0 {
                    *until = begun + VALID;
                }
            }
            Ok(version)
        })
    }

    fn commit(&self, request: &CommitRequest, priority: Priority) -> Answer<CommitVersion> {
        if request.read_version().is_some() || self.env.now() < *self.valid_until.lock() {
            return self.database.commit(request, priority);
        }
        // It has read nothing. The next attempt finds the result of this check.
        let checked = self.read_version(priority);
        Box::pin(async move { checked.await.and(Err(KvError::TooOld)) })
    }
}

/// The worker that raises the count.
#[derive(Clone, Debug)]
pub(crate) struct CountRaiser(pub(crate) Fence, pub(crate) MgmtdClient);

impl Worker for CountRaiser {
    fn name(&self) -> &'static str {
        "store-count"
    }

    async fn step(&mut self) -> Next {
        if let Err(error) = self.0.raise(&self.1).await {
            tracing::debug!(%error, "cannot raise the count of the store");
        }
        Next::Wait(RAISE_EVERY)
    }

    fn status(&self) -> String {
        format!("at {}", self.0.known.load(Ordering::SeqCst))
    }
}
