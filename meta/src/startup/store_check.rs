//! Checks whether the store still works and has space, how fast it is, and when it was backed up.
//! The managers get the results.

use std::{sync::Arc, time::Duration};

use common::{
    env::Instant,
    http::Readiness,
    sync::Mutex,
    worker::{Next, Worker},
};
use kv::{Kv, ReadMode};
use tokio::sync::Notify;
use types::{
    id::{DiskIndex, ROOT_INODE},
    limit::LimitKind,
    report::{Measurements, MetaState, QUOTAS_MAX, QuotaUse},
};

use super::settling::Activity;
use crate::{error::MetaError, service::Namespace, store};

/// How often the store is checked.
const INTERVAL: Duration = Duration::from_secs(2);
/// The quotas are read at least this often, however long that takes.
const QUOTAS_AGE_MAX: Duration = Duration::from_secs(60);
/// The managers are told of the retirements in this time.
const RETIREMENTS_KEPT: Duration = Duration::from_secs(600);
/// What is said in addition when FoundationDB does not answer. Its library does not say why.
const ADVICE: &str = "check with `fdbcli --exec status` on this host that the cluster runs and can be reached, and that the client library has \
                      the same minor version as the cluster";

/// What the checks have found, for the reports to the managers.
pub(crate) type Measured = Arc<Mutex<Measurements>>;

/// The fullest quotas.
#[derive(Debug, Default)]
pub(crate) struct Quotas {
    found: Vec<QuotaUse>,
    /// A report has used them, so they are worth reading again.
    is_used: bool,
    /// Reading them takes at most a hundredth of the time.
    not_before: Option<Instant>,
}

impl Quotas {
    pub(crate) fn for_report(&mut self) -> Vec<QuotaUse> {
        self.is_used = true;
        self.found.clone()
    }
}

async fn fullest_quotas(kv: &dyn Kv) -> Result<Vec<QuotaUse>, MetaError> {
    let (mut fullest, mut after) = (Vec::new(), None);
    loop {
        let txn = &mut *kv.begin();
        let page = store::limit::list(txn, after, 128).await?;
        let Some((last, _)) = page.last() else {
            return Ok(fullest);
        };
        after = Some(*last);
        kv::rehearse(txn, &page, |txn, (id, _)| {
            Box::pin(store::limit::used(txn, *id))
        })
        .await;
        for (id, limits) in page
            .into_iter()
            .filter(|(id, _)| id.kind == LimitKind::Quota)
        {
            fullest.push(QuotaUse {
                top: id.top,
                path: limits.path,
                used: store::limit::used(txn, id).await?,
                bytes_max: limits.bytes,
                files_max: limits.files,
            });
        }
        fullest.sort_by_key(|quota| std::cmp::Reverse(quota.percent()));
        fullest.truncate(QUOTAS_MAX);
    }
}

/// The worker that watches the health of the store for the managers. An embedded store that has
/// failed does not work again until it is reopened.
pub(crate) struct StoreCheck {
    pub(crate) namespace: Arc<Namespace>,
    /// Describes the store in messages.
    pub(crate) location: String,
    pub(crate) readiness: Readiness,
    pub(crate) measured: Measured,
    pub(crate) quotas: Arc<Mutex<Quotas>>,
    /// Notified when the server begins to serve, so that `penstock status` shows it at once.
    pub(crate) resumed: Arc<Notify>,
    /// Set if the namespace is on the chains.
    pub(crate) log: Option<Arc<Mutex<Activity>>>,
}

impl StoreCheck {
    async fn read_quotas(&self, kv: &dyn Kv) {
        let begun = self.namespace.env.now();
        let is_due =
            |quotas: &Quotas| quotas.is_used && quotas.not_before.is_none_or(|it| begun >= it);
        if is_due(&self.quotas.lock()) {
            let found = fullest_quotas(kv).await.unwrap_or_default();
            let pause = (100 * (self.namespace.env.now() - begun)).min(QUOTAS_AGE_MAX);
            *self.quotas.lock() = Quotas {
                found,
                is_used: false,
                not_before: Some(begun + pause),
            };
        }
    }

    /// Returns how much longer an ordinary read takes than an urgent one.
    async fn check(&self, kv: &dyn Kv) -> Result<Duration, MetaError> {
        let env = &self.namespace.env;
        let begun = env.now();
        // A new store has no root yet.
        store::inode::load(&mut *kv.begin_urgent(), ROOT_INODE, ReadMode::Snapshot).await?;
        let urgent = env.now().duration_since(begun);
        if let Ok(taken) = store::server::last_backup::load(&mut *kv.begin()).await {
            let age = |taken_ns| env.wall().0.saturating_sub(taken_ns) / 1_000_000_000;
            self.measured.lock().backup_age_seconds = taken.map(age);
        }
        Ok(env.now().duration_since(begun).saturating_sub(2 * urgent))
    }
}

impl Worker for StoreCheck {
    fn name(&self) -> &'static str {
        "store-check"
    }

    async fn step(&mut self) -> Next {
        let (kv, leases) = (&self.namespace.kv, &self.namespace.leases);
        let (checked, peers) = (self.check(kv).await, leases.peers());
        let failure = checked.as_ref().err().map(|error| match peers {
            Some(_) if super::fence::is_refusal(error) => error.to_string(),
            Some(_) => format!("cannot read {}: {error}; {ADVICE}", self.location),
            None => error.to_string(),
        });
        let activity = self
            .log
            .as_ref()
            .map_or(Activity::Serving, |it| it.lock().clone());
        let stands_by = activity != Activity::Serving || peers.is_some_and(|it| it.is_apart());
        let failure = match activity {
            Activity::Serving => failure,
            Activity::Failed(reason) => Some(reason),
            Activity::Loading(_) | Activity::StandingBy(_) => None,
        };
        match failure.as_ref().filter(|_| !stands_by) {
            Some(failure) => self.readiness.not_ready("kv", failure.clone()),
            None => self.readiness.ready("kv"),
        }
        if failure.is_none() && !stands_by {
            self.read_quotas(kv).await
        } else {
            self.quotas.lock().found.clear()
        }
        let count = |count: usize| u32::try_from(count).unwrap_or(u32::MAX);
        let throttled = checked.ok().filter(|_| peers.is_some()).unwrap_or_default();
        let mut measured = self.measured.lock();
        if let Some(failure) = failure.as_ref().filter(|_| {
            measured
                .meta
                .as_ref()
                .is_none_or(|it| it.store_failure.is_none())
        }) {
            tracing::warn!(failure, "this metadata server cannot use its store");
        }
        let is_paused = stands_by || failure.is_some();
        let was_paused = measured
            .meta
            .as_ref()
            .is_none_or(|it| it.stands_by || it.store_failure.is_some());
        measured.refusing = Vec::from_iter(kv.is_full().then_some(DiskIndex(0)));
        measured.meta = Some(MetaState {
            is_on_foundationdb: peers.is_some(),
            stands_by,
            clients: count(leases.client_count()),
            store_failure: failure,
            throttled_ms: u32::try_from(throttled.as_millis()).unwrap_or(u32::MAX),
            retirements: count(peers.map_or(0, |peers| peers.retirements(RETIREMENTS_KEPT))),
        });
        if was_paused && !is_paused {
            self.resumed.notify_one();
        }
        // The end of a pause should show soon.
        Next::Wait(if is_paused { INTERVAL / 20 } else { INTERVAL })
    }

    fn status(&self) -> String {
        "checking".to_owned()
    }
}
