//! The namespace on the chains (protocol NL1 to NL8): an image and a log, which are files
//! without names.
//!
//! The embedded store of each server is a cache of them (`caches`). A server first brings it up to
//! date, and follows the log (`following`). If the log stands still, it appends an entry and serves
//! (`serving`), until an append fails. `frames` has the bytes, and `files` the requests.
//!
//! Invariants: **an entry is appended only at the end of the log,** so all servers see one order of
//! commits, also if two believe that they serve. A server answers reads only for `VALID` after it
//! has begun an append that succeeded, and the next one waits for longer than that.

pub mod caches;
pub(crate) mod files;
mod following;
mod frames;
pub(crate) mod moves;
mod serving;

use std::{sync::Arc, time::Duration};

use common::{
    env::Env,
    http::Readiness,
    sync::Mutex,
    worker::{Next, Worker},
};
use kv::{
    KvError,
    logged::{Cache, LoggedKv},
};
use serde::{Deserialize, Serialize};
use tokio::sync::{mpsc, oneshot};
use types::{codec, codec::Versioned, status::Status, timeouts::exceeds};

use self::{caches::Caches, files::Files, frames::Position};
use crate::{
    error::MetaError,
    service::Namespace,
    startup::settling::{Activity, CONDITION, Permit},
};

/// How often the server that serves appends to an idle log.
const HEARTBEAT: Duration = Duration::from_millis(500);
/// For how long a server answers reads after it has begun an append that succeeded.
const VALID: Duration = Duration::from_millis(1500);
/// How long the log must stand still before another server takes over. The margin is for clocks
/// with different speeds.
const TAKEOVER_AFTER: Duration = Duration::from_secs(3);
const _: () = assert!(
    exceeds(VALID, &[HEARTBEAT, HEARTBEAT]) && exceeds(TAKEOVER_AFTER, &[VALID, HEARTBEAT])
);
/// The pause after a failure.
const AGAIN_AFTER: Duration = Duration::from_secs(1);

/// Why a server does not go on with what it is doing.
#[derive(Debug, thiserror::Error)]
enum Failure {
    /// Another server has changed the log or its record.
    #[error("another metadata server has taken over")]
    Overtaken,
    /// The chains lack something, unless the record has changed.
    #[error(
        "{0}. If a chain has lost data, continue from the newest store or backup with `penstock admin backup continue` (see \"A lost log\" in \
         docs/operate/namespace.md)"
    )]
    Lost(String),
    #[error("cannot use the namespace on the chains: {0}")]
    Cluster(#[from] Status),
    #[error("cannot use the local store: {0}")]
    Store(#[from] MetaError),
    #[error("{0}")]
    Other(String),
}

impl From<KvError> for Failure {
    fn from(error: KvError) -> Self {
        Self::Store(error.into())
    }
}

/// What a cache stores with each change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Applied {
    position: Position,
    /// The number under which the last process with this directory has served. That process has
    /// ended, because the directory is locked.
    own: Option<u64>,
}

impl Versioned for Applied {
    const VERSION: u16 = 1;
}

impl Applied {
    /// A version of a cache, and how far that has applied the log. `None` if it is no cache yet.
    async fn of(cache: &dyn Cache) -> Result<(Arc<dyn kv::Frozen>, Option<Self>), Failure> {
        let frozen = cache.store().freeze()?.ok_or(KvError::Closed)?;
        let stored = kv::logged::position(&*frozen)
            .await?
            .map(|bytes| codec::decode(&bytes));
        let applied = stored.transpose().map_err(|error| KvError::Corrupt {
            detail: error.to_string(),
        })?;
        Ok((frozen, applied))
    }
}

/// Lets others see and end the work of the `LogKeeper`.
#[derive(Clone, Debug)]
pub(crate) struct LogHandle {
    pub(crate) activity: Arc<Mutex<Activity>>,
    leave: mpsc::Sender<oneshot::Sender<()>>,
}

impl LogHandle {
    /// Stops serving for good, and says so in the log. Then another server takes over at once.
    pub(crate) async fn leave(&self, env: &Env) {
        let (done, left) = oneshot::channel();
        if self.leave.try_send(done).is_ok() && *self.activity.lock() == Activity::Serving {
            let _has_left = env.timeout(VALID, left).await.is_ok();
        }
    }
}

/// The background worker that follows the log, and makes this server serve when the log stands
/// still.
pub(crate) struct LogKeeper {
    env: Env,
    files: Files,
    caches: Arc<dyn Caches>,
    kv: Arc<LoggedKv>,
    namespace: Arc<Namespace>,
    /// Describes the local store in messages.
    location: String,
    /// See `EmbeddedConfig::log_bytes`.
    log_bytes: u64,
    readiness: Readiness,
    permit: Permit,
    activity: Arc<Mutex<Activity>>,
    leave: tokio::sync::Mutex<mpsc::Receiver<oneshot::Sender<()>>>,
    /// The store, while it is open and works.
    cache: Option<Arc<dyn Cache>>,
    /// The store has failed, so it is replaced.
    is_damaged: bool,
}

/// What a `LogKeeper` needs besides the chains.
pub(crate) struct Local {
    pub(crate) caches: Arc<dyn Caches>,
    pub(crate) kv: Arc<LoggedKv>,
}

impl LogKeeper {
    pub(crate) fn new(
        config: &crate::MetaConfig,
        files: Files,
        local: Local,
        namespace: &Arc<Namespace>,
        readiness: &Readiness,
        permit: Permit,
    ) -> (Self, LogHandle) {
        let (sender, leave) = mpsc::channel(1);
        let activity = Arc::new(Mutex::new(Activity::Loading(String::new())));
        let keeper = Self {
            env: files.env.clone(),
            files,
            caches: local.caches,
            kv: local.kv,
            namespace: namespace.clone(),
            location: config.store_location(),
            log_bytes: config.embedded.log_bytes,
            readiness: readiness.clone(),
            permit,
            activity: activity.clone(),
            leave: leave.into(),
            cache: None,
            is_damaged: false,
        };
        keeper.set(Activity::Loading(
            "waiting for the managers to say where the namespace is".to_owned(),
        ));
        (
            keeper,
            LogHandle {
                activity,
                leave: sender,
            },
        )
    }

    fn set(&self, activity: Activity) {
        let before = std::mem::replace(&mut *self.activity.lock(), activity.clone());
        if before == activity {
            return;
        }
        match &activity {
            Activity::Serving => tracing::info!("this metadata server serves"),
            Activity::StandingBy(reason) => {
                tracing::info!(reason, "this metadata server stands by")
            }
            Activity::Failed(reason) => {
                tracing::warn!(reason, "this metadata server does not serve")
            }
            Activity::Loading(_) => {}
        }
        match &activity {
            Activity::Serving | Activity::StandingBy(_) => self.readiness.ready(CONDITION),
            Activity::Loading(reason) | Activity::Failed(reason) => {
                self.readiness.not_ready(CONDITION, reason.clone())
            }
        }
        self.permit.verdict.send_modify(|verdict| {
            verdict.refusal = match activity {
                Activity::Serving => None,
                Activity::Loading(reason)
                | Activity::StandingBy(reason)
                | Activity::Failed(reason) => Some(reason),
            };
        });
    }

    /// Follows the log and serves, until one of them fails. Returns `Ok` when this server has left.
    async fn run(&mut self) -> Result<(), Failure> {
        let (cache, applied) = self.find_cache().await?;
        self.permit
            .verdict
            .send_modify(|verdict| verdict.is_member = true);
        let (applied, end) = self.follow(&*cache, applied).await?;
        self.serve(&*cache, applied, end).await
    }
}

impl Worker for LogKeeper {
    fn name(&self) -> &'static str {
        "namespace-log"
    }

    async fn step(&mut self) -> Next {
        let before = self.files.routing.current();
        let ran = self.run().await;
        let stands_by = |reason: &str| Activity::StandingBy(reason.to_owned());
        if *self.activity.lock() == Activity::Serving {
            self.set(stands_by("this metadata server serves no longer"));
        }
        let failure = match ran {
            Ok(()) => return Next::Done,
            Err(Failure::Overtaken) => return Next::Wait(following::POLL),
            Err(failure) => failure,
        };
        if let Failure::Store(error) = &failure {
            self.is_damaged |= matches!(
                error,
                MetaError::Kv(
                    KvError::Corrupt { .. } | KvError::Io { .. } | KvError::Poisoned { .. }
                )
            );
            self.cache = None;
        }
        // Old files are removed, and this server may have had an old map.
        if matches!(failure, Failure::Lost(_))
            && !matches!(*self.activity.lock(), Activity::Failed(_))
            && self
                .files
                .fresh_map()
                .await
                .is_ok_and(|map| map.stored != before.stored)
        {
            return Next::Again;
        }
        self.set(Activity::Failed(failure.to_string()));
        Next::Wait(AGAIN_AFTER)
    }

    fn status(&self) -> String {
        match &*self.activity.lock() {
            Activity::Serving => "serving".to_owned(),
            Activity::Loading(reason) | Activity::StandingBy(reason) | Activity::Failed(reason) => {
                reason.clone()
            }
        }
    }
}
