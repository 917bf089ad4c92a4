//! Removes what lost clients have left behind: write sessions and locks (protocol M7, N9), and
//! stored results that are too old for a retry (protocol N2).

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use common::{
    collect::CollectTree as _,
    env::Instant,
    worker::{Next, Worker},
};
use futures::{StreamExt, stream};
use kv::{KeyRange, Kv as _, RangeOptions, ReadMode, transact};
use net::Router;
use types::{
    id::{ClientId, InodeId},
    lock::OwnedLocks,
    rpc::meta::{ListHeld, ReleaseHeld, RenewLocks},
    session::{CLIENT_GONE_AFTER, FileSession},
    status::{Status, StatusCode},
    timeouts::{STALL_MAX, exceeds},
};

use crate::{
    error::MetaError,
    metrics,
    service::{Namespace, duty},
    store::{
        self,
        idempotency::{CLOCK_MARGIN, YOUNG},
        lock::LockHolder,
    },
};

/// How often sessions are compared with the manager's list of clients.
const SESSIONS_EVERY: Duration = Duration::from_secs(20);
/// How long the result of a client's last change is kept.
pub const RESULT_KEPT: Duration = Duration::from_secs(30 * 60);
const _: () = assert!(exceeds(RESULT_KEPT, &[YOUNG, CLOCK_MARGIN, STALL_MAX]));
/// How often results are pruned. Each time all of them are read.
const RESULTS_EVERY: Duration = Duration::from_secs(10 * 60);
/// Records per transaction.
const PAGE: usize = 500;
/// How many sessions and locks are removed at once.
const REMOVED_AT_ONCE: usize = 16;
/// The time limit of a transaction or call.
const CALL_TIME: Duration = Duration::from_secs(10);

/// A session, or the locks of one owner.
#[derive(Debug)]
enum SessionOrLocks {
    Session(FileSession),
    Locks(LockHolder),
}

impl SessionOrLocks {
    fn client(&self) -> ClientId {
        match self {
            Self::Session(session) => session.client,
            Self::Locks(holder) => holder.client,
        }
    }
}

/// The background worker that removes the sessions and locks of lost clients.
#[derive(Debug)]
pub struct SessionPruner {
    namespace: Arc<Namespace>,
    /// Clients that have sessions or locks but are unknown to the manager, and since when.
    missing: BTreeMap<ClientId, Instant>,
    ended: u64,
    /// Why the last round failed.
    failure: Option<String>,
}

impl SessionPruner {
    /// Creates the worker for `namespace`.
    pub fn new(namespace: Arc<Namespace>) -> Self {
        Self {
            namespace,
            missing: BTreeMap::new(),
            ended: 0,
            failure: None,
        }
    }

    /// Compares the sessions and locks with the manager's list once, and removes those of lost
    /// clients.
    ///
    /// # Errors
    /// When the store or the manager fails. What could not be removed is retried in the next round.
    pub async fn prune(&mut self) -> Result<(), MetaError> {
        let held = if self.namespace.is_in_charge(duty::SESSIONS) {
            self.held().await?
        } else {
            Vec::new()
        };
        if held.is_empty() {
            self.missing.clear();
            return Ok(());
        }
        let env = &self.namespace.env;
        let renewals = self
            .namespace
            .kv
            .begin()
            .get(&store::lock::RENEWALS, ReadMode::Snapshot)
            .await?
            .map(|it| it.to_vec());
        let alive = self
            .namespace
            .cluster
            .clients(env.now() + CALL_TIME)
            .await?;
        let alive: BTreeSet<_> = alive.iter().map(|session| session.client).collect_tree();
        let now = env.now();
        let absent: BTreeSet<_> = held
            .iter()
            .map(SessionOrLocks::client)
            .filter(|client| !alive.contains(client))
            .collect_tree();
        self.missing.retain(|client, _| absent.contains(client));
        for client in absent {
            self.missing.entry(client).or_insert(now);
        }
        let is_lost = |held: &SessionOrLocks| {
            let since = self.missing.get(&held.client());
            since.is_some_and(|since| now.duration_since(*since) >= CLIENT_GONE_AFTER)
        };
        let lost = held.into_iter().filter(is_lost).collect();
        self.release(lost, Some(renewals.unwrap_or_default())).await
    }

    /// The files that these clients have locked, or have open for writing.
    pub(crate) async fn files_of(&self, clients: &[ClientId]) -> Result<Vec<InodeId>, MetaError> {
        let held = self
            .held()
            .await?
            .into_iter()
            .filter(|it| clients.contains(&it.client()));
        let files = held.map(|it| match it {
            SessionOrLocks::Session(session) => session.inode,
            SessionOrLocks::Locks(holder) => holder.inode,
        });
        Ok(BTreeSet::from_iter(files).into_iter().collect())
    }

    /// Ends all rights of clients that no server accepts any more (protocol FA4).
    pub(crate) async fn evict(mut self, clients: &[ClientId]) -> Result<(), MetaError> {
        self.namespace.leases.end_write_leases(clients);
        let held = self
            .held()
            .await?
            .into_iter()
            .filter(|it| clients.contains(&it.client()));
        // Sessions first, so that the next holder of a lock sees the final length.
        let (sessions, locks) = held.partition(|it| matches!(it, SessionOrLocks::Session(_)));
        self.release(sessions, None)
            .await
            .and(self.release(locks, None).await)
    }

    /// With `renewals`, locks stay if a client has renewed its own since that was read.
    async fn release(
        &mut self,
        lost: Vec<SessionOrLocks>,
        renewals: Option<Vec<u8>>,
    ) -> Result<(), MetaError> {
        // A file with unavailable chains takes long. It does not delay the others.
        let ends = lost.into_iter().map(|held| async {
            match held {
                SessionOrLocks::Session(session) => self.end(&session).await,
                SessionOrLocks::Locks(holder) => self.unlock(holder, renewals.as_deref()).await,
            }
        });
        let mut ends = stream::iter(ends).buffer_unordered(REMOVED_AT_ONCE);
        let (mut ended, mut result) = (0, Ok(()));
        while let Some(end) = ends.next().await {
            ended += u64::from(end.is_ok());
            result = result.and(end);
        }
        drop(ends);
        self.ended += ended;
        result
    }

    async fn unlock(&self, holder: LockHolder, renewals: Option<&[u8]>) -> Result<(), MetaError> {
        let namespace = &self.namespace;
        let deadline = namespace.env.now() + CALL_TIME;
        transact(&namespace.env, &namespace.kv, deadline, |txn| {
            Box::pin(async move {
                let present = txn
                    .get(&store::lock::RENEWALS, ReadMode::Serializable)
                    .await?;
                if renewals.is_some_and(|it| it != present.as_deref().unwrap_or_default()) {
                    return Err(MetaError::InProgress {
                        what: "a client has just returned",
                    });
                }
                store::lock::store(txn, holder, &OwnedLocks::default());
                Ok::<_, MetaError>(())
            })
        })
        .await?;
        namespace.lock_waits.released(holder.inode);
        tracing::info!(inode = holder.inode.0, client = %holder.client, "released the locks of a lost client");
        Ok(())
    }

    async fn end(&self, session: &FileSession) -> Result<(), MetaError> {
        let caller = crate::operation::executor::own_caller(session.client);
        let deadline = self.namespace.env.now() + CALL_TIME;
        self.namespace
            .end_lost_session(&caller, deadline, session.inode, session.id)
            .await?;
        tracing::info!(inode = session.inode.0, client = %session.client, "ended the session of a lost client");
        metrics::session_pruned();
        Ok(())
    }

    async fn held(&self) -> Result<Vec<SessionOrLocks>, MetaError> {
        let mut held = Vec::new();
        // Locks first: other clients wait for them, and releasing them needs no chains.
        self.scan(store::lock::range_of_all(), |key, _| {
            held.push(SessionOrLocks::Locks(LockHolder::of(key)?));
            Ok(())
        })
        .await?;
        let sessions = store::session::range_of_all();
        self.scan(sessions, |key, value| {
            held.push(SessionOrLocks::Session(store::session::read(key, value)?));
            Ok(())
        })
        .await?;
        Ok(held)
    }

    async fn scan(
        &self,
        range: KeyRange,
        mut visit: impl FnMut(&[u8], &[u8]) -> Result<(), MetaError>,
    ) -> Result<(), MetaError> {
        let mut left = Some(range);
        while let Some(range) = left {
            let mut txn = self.namespace.kv.begin();
            let options = RangeOptions {
                limit: PAGE,
                reverse: false,
            };
            let page = txn
                .get_range(range.clone(), options, ReadMode::Snapshot)
                .await?;
            for (key, value) in &page.items {
                visit(key, value)?;
            }
            left = page.rest(&range, false);
        }
        Ok(())
    }
}

impl Worker for SessionPruner {
    fn name(&self) -> &'static str {
        "session-pruner"
    }

    async fn step(&mut self) -> Next {
        self.failure = match self.prune().await {
            Ok(()) => None,
            Err(error) => {
                tracing::info!(%error, "cannot end the sessions of lost clients now, will retry");
                Some(error.to_string())
            }
        };
        Next::Wait(SESSIONS_EVERY)
    }

    fn status(&self) -> String {
        let (missing, ended) = (self.missing.len(), self.ended);
        match &self.failure {
            Some(reason) => format!("{ended} ended, {missing} clients missing, failed: {reason}"),
            None => format!("{ended} ended, {missing} clients missing"),
        }
    }
}

/// Routes the requests about the rights of clients that were away or are evicted.
pub(crate) fn routes(namespace: &Arc<Namespace>) -> Router<Arc<Namespace>> {
    Router::with_state(namespace)
        .on::<ListHeld, _>(async |namespace, clients, _| {
            Ok(SessionPruner::new(namespace).files_of(&clients).await?)
        })
        .on::<ReleaseHeld, _>(async |namespace, clients, incoming| {
            if !incoming.has_evicted(&clients) {
                return Err(Status::new(
                    StatusCode::NotReady,
                    "this server still accepts the client",
                ));
            }
            Ok(SessionPruner::new(namespace).evict(&clients).await?)
        })
        .on::<RenewLocks, _>(async |namespace, locks, incoming| {
            let (client, locks) = (incoming.caller.client, &locks);
            let renewed = transact(&namespace.env, &namespace.kv, incoming.deadline, |txn| {
                Box::pin(store::lock::renew(txn, client, locks))
            });
            Ok(renewed.await?)
        })
}

/// The background worker that removes old results.
#[derive(Debug)]
pub struct ResultPruner {
    namespace: Arc<Namespace>,
    /// The keys that this round has not read yet.
    rest: Option<KeyRange>,
    removed: usize,
    /// Since when this server serves without a break, and when that was last seen.
    serving: Option<(Instant, Instant)>,
}

impl ResultPruner {
    /// Creates the worker for `namespace`.
    pub fn new(namespace: Arc<Namespace>) -> Self {
        Self {
            namespace,
            rest: None,
            removed: 0,
            serving: None,
        }
    }

    /// Reads one page of results and removes the old ones. Returns how many were removed.
    ///
    /// # Errors
    /// When the store fails.
    pub async fn prune(&mut self) -> Result<usize, MetaError> {
        if !self.namespace.is_in_charge(duty::RESULTS) {
            self.rest = None;
            return Ok(0);
        }
        let env = &self.namespace.env;
        let kept = u64::try_from(RESULT_KEPT.as_nanos()).unwrap_or(u64::MAX);
        let before_ns = env.wall().0.saturating_sub(kept);
        let range = self
            .rest
            .take()
            .unwrap_or_else(store::idempotency::range_of_all);
        let pruned = transact(env, &self.namespace.kv, env.now() + CALL_TIME, |txn| {
            let range = range.clone();
            Box::pin(store::idempotency::prune(txn, range, before_ns, PAGE))
        })
        .await?;
        self.rest = pruned.rest;
        self.removed += pruned.removed;
        Ok(pruned.removed)
    }
}

impl Worker for ResultPruner {
    fn name(&self) -> &'static str {
        "result-pruner"
    }

    async fn step(&mut self) -> Next {
        // Clients that have waited through an outage first get the time to ask for their results.
        let now = self.namespace.env.now_with_suspends();
        let unbroken = self
            .serving
            .filter(|(_, seen)| now < *seen + RESULTS_EVERY + 3 * CALL_TIME);
        let is_reached = self
            .namespace
            .cluster
            .clients(self.namespace.env.now() + CALL_TIME)
            .await
            .is_ok();
        let since = unbroken
            .filter(|_| is_reached)
            .map_or(now, |(since, _)| since);
        self.serving = Some((since, now));
        if now < since + RESULT_KEPT {
            return Next::Wait(RESULTS_EVERY);
        }
        match self.prune().await {
            Ok(_) if self.rest.is_some() => Next::Again,
            Ok(_) => Next::Wait(RESULTS_EVERY),
            Err(error) => {
                self.serving = None;
                tracing::info!(%error, "cannot remove old results now, will retry");
                Next::Wait(RESULTS_EVERY)
            }
        }
    }

    fn status(&self) -> String {
        format!("{} removed", self.removed)
    }
}
