//! The newest routing map that this process knows, kept current by a long poll at the manager.
//!
//! Invariant: the map never goes back to an older version (protocol M5). Any part of the process
//! may offer a map, and only a newer one is accepted. The manager answers with the changes since
//! the known version, or with the whole map if that version is too old.

use std::{
    collections::BTreeMap,
    pin::pin,
    sync::{Arc, Weak},
    time::Duration,
};

use common::{
    backoff::Backoff,
    env::{Env, Instant, PerThread, Task},
    shutdown::ShutdownSignal,
    sync::Mutex,
    trace,
};
use tokio::sync::watch;
use types::{
    id::{ClusterId, NodeId},
    node::{Node, NodeKind, NodeStatus},
    routing::{MapDigest, RoutingInfo},
    rpc::mgmtd::{
        FollowRouting, FollowRoutingRequest, GetLevel, RoutingNews, WatchRouting,
        WatchRoutingRequest,
    },
    status::{Status, StatusCode},
    version::RoutingVersion,
};

use crate::mgmtd::MgmtdClient;

/// How long a poll waits at the manager for a newer map.
const POLL: Duration = Duration::from_secs(20);
/// A manager that takes this much longer to answer a poll does not respond.
const POLL_MARGIN: Duration = Duration::from_secs(2);
/// Callers that fail at about the same time send one request in this period. The watch brings the
/// maps in between.
const ASK_PAUSE: Duration = Duration::from_millis(100);
/// Most attempts end sooner than this, so their chains are not watched.
const SOON: Duration = Duration::from_millis(50);
/// While a caller waits for a node that does not answer, it asks for a newer map at this interval.
const SILENCE: Duration = Duration::from_secs(1);
/// How long the manager may take to answer a request that is no long poll.
const ASK_LIMIT: Duration = Duration::from_millis(500);
/// While the level of the cluster is too low, it is asked for at this interval.
const LEVEL_PAUSE: Duration = Duration::from_secs(5);

/// The newest routing map of this process. It never goes back to an older version. Cheap to clone;
/// clones share the map.
#[derive(Clone, Debug)]
pub struct RoutingCache(Arc<MapWatch>);

/// The map that a receiver has seen last. It does not keep an old map in memory.
type Seen = (watch::Receiver<Arc<RoutingInfo>>, Weak<RoutingInfo>);

#[derive(Debug)]
struct MapWatch {
    env: Env,
    mgmtd: Option<MgmtdClient>,
    map: watch::Sender<Arc<RoutingInfo>>,
    /// So I/O threads do not share the lock of `map` (protocol BA9).
    seen: PerThread<Mutex<Seen>>,
    /// When the last answered request was sent. Locked during a request, so that many callers send
    /// only one.
    asking: tokio::sync::Mutex<Option<Instant>>,
    /// The highest level that the managers have named, and when they were last asked for it.
    level: tokio::sync::Mutex<(u16, Option<Instant>)>,
    follower: Option<Follower>,
    /// Why the managers have refused the last poll.
    refusal: Mutex<Option<String>>,
    /// For each kind of the operations that use this map.
    oldest_waits: Mutex<BTreeMap<&'static str, Weak<LongWait>>>,
}

/// An operation that has been repeated for a while.
#[derive(Debug)]
pub struct LongWait {
    /// Its name in logs.
    pub operation: &'static str,
    /// When its retries began.
    pub since: Instant,
    /// Its last failure.
    pub status: Status,
}

/// A storage node, and the map that it had stored when it started.
#[derive(Debug)]
struct Follower {
    node: NodeId,
    cluster: Option<ClusterId>,
    /// The digest of the newest one of that and of its later maps. It takes a millisecond for a
    /// large map, so it is kept.
    newest: Mutex<MapDigest>,
}

impl Follower {
    fn newest(&self, current: &RoutingInfo) -> MapDigest {
        let mut newest = self.newest.lock();
        if newest.version < current.version {
            *newest = current.digest();
        }
        *newest
    }
}

impl RoutingCache {
    /// An empty cache that can ask `mgmtd`. `start` begins the watch.
    pub fn new(env: &Env, mgmtd: MgmtdClient) -> Self {
        Self::build(env, Some(mgmtd), None)
    }

    /// Like `new`, for a storage node. It gets only maps that descend from `stored`, and later from
    /// its newest one (protocol RM2). From now on, `mgmtd` asks the leader only directly (GR13).
    pub fn of_storage_node(
        env: &Env,
        mgmtd: MgmtdClient,
        node: NodeId,
        stored: &RoutingInfo,
    ) -> Self {
        mgmtd.forbid_detours();
        let follower = Follower {
            node,
            cluster: stored.cluster,
            newest: Mutex::new(stored.digest()),
        };
        Self::build(env, Some(mgmtd), Some(follower))
    }

    /// A cache without a manager, which only has maps that are offered. For tests and tools.
    pub fn detached(env: &Env) -> Self {
        Self::build(env, None, None)
    }

    fn build(env: &Env, mgmtd: Option<MgmtdClient>, follower: Option<Follower>) -> Self {
        Self(Arc::new(MapWatch {
            env: env.clone(),
            mgmtd,
            map: watch::Sender::new(Arc::default()),
            asking: tokio::sync::Mutex::new(None),
            level: tokio::sync::Mutex::default(),
            follower,
            seen: PerThread::default(),
            refusal: Mutex::default(),
            oldest_waits: Mutex::default(),
        }))
    }

    /// The operation that has been repeated for the longest time.
    pub fn oldest_wait(&self) -> Option<Arc<LongWait>> {
        self.0
            .oldest_waits
            .lock()
            .values()
            .filter_map(Weak::upgrade)
            .min_by_key(|it| it.since)
    }

    /// Whether an operation of this kind has been repeated for some seconds.
    pub fn has_long_wait(&self, operation: &str) -> bool {
        self.0
            .oldest_waits
            .lock()
            .get(operation)
            .is_some_and(|it| it.strong_count() > 0)
    }

    pub(crate) fn note_wait(&self, wait: &Arc<LongWait>) {
        let mut waits = self.0.oldest_waits.lock();
        let oldest = waits.entry(wait.operation).or_default();
        if oldest.upgrade().is_none_or(|it| wait.since <= it.since) {
            *oldest = Arc::downgrade(wait);
        }
    }

    /// Starts the watch, which ends at shutdown. `None` for a detached cache.
    pub fn start(&self, shutdown: ShutdownSignal) -> Option<Task<()>> {
        let mgmtd = self.0.mgmtd.clone()?;
        let cache = self.clone();
        Some(self.0.env.spawn("routing-watch", async move {
            cache.watch(&mgmtd, shutdown).await;
        }))
    }

    /// The newest map. Its version is 0 until the first one has arrived.
    pub fn current(&self) -> Arc<RoutingInfo> {
        let Some(seen) = self
            .0
            .seen
            .get(|| Mutex::new((self.subscribe(), Weak::new())))
        else {
            return self.0.map.borrow().clone();
        };
        let (maps, last) = &mut *seen.lock();
        let known = last
            .upgrade()
            .filter(|_| matches!(maps.has_changed(), Ok(false)));
        known.unwrap_or_else(|| {
            let map = maps.borrow_and_update().clone();
            *last = Arc::downgrade(&map);
            map
        })
    }

    /// Why the managers do not give this process their map, if they answer.
    pub fn refusal(&self) -> Option<String> {
        self.0.refusal.lock().clone()
    }

    /// A receiver of every newer map.
    pub fn subscribe(&self) -> watch::Receiver<Arc<RoutingInfo>> {
        self.0.map.subscribe()
    }

    /// Accepts a map if it is newer than the current one.
    pub fn offer(&self, map: RoutingInfo) {
        self.replace(|current| map.replaces(current).then_some(map));
    }

    /// Applies the changes that a manager has sent, if they are meant for the current map.
    fn learn(&self, news: RoutingNews) {
        self.replace(|current| news.onto(current));
    }

    fn replace(&self, next: impl FnOnce(&RoutingInfo) -> Option<RoutingInfo>) {
        // Copying a large map takes a millisecond, for which readers must not wait.
        let Some(map) = next(&self.current()) else {
            return;
        };
        let mut replaced = None;
        self.0.map.send_if_modified(|current| {
            if map.version > current.version {
                tracing::debug!(version = map.version.0, "routing map");
                replaced = Some(std::mem::replace(current, Arc::new(map)));
            }
            replaced.is_some()
        });
        if let (Some(before), Some(mgmtd)) = (replaced, &self.0.mgmtd) {
            let map = self.current();
            mgmtd.disconnect_lost(&before, &map);
            mgmtd.learn_managers(managers(&map));
            if let Some(cluster) = map.cluster {
                mgmtd.join_cluster(cluster);
            }
        }
    }

    /// Whether the cluster is known to have this level or a higher one (protocol OP21).
    pub async fn has_level(&self, wanted: u16) -> bool {
        let (env, (level, asked)) = (&self.0.env, &mut *self.0.level.lock().await);
        if *level < wanted
            && asked.is_none_or(|it| it + LEVEL_PAUSE <= env.now())
            && let Some(mgmtd) = &self.0.mgmtd
        {
            let deadline = *asked.insert(env.now()) + ASK_LIMIT;
            // A manager of 0.3.0 does not know the request.
            *level = mgmtd
                .call::<GetLevel>(&(), deadline)
                .await
                .unwrap_or(*level);
        }
        *level >= wanted
    }

    /// Asks for a map newer than `newer_than` and waits for it until `deadline`. Returns the newest
    /// map.
    pub async fn refresh(&self, newer_than: RoutingVersion, deadline: Instant) -> Arc<RoutingInfo> {
        let mut maps = self.subscribe();
        if maps.borrow_and_update().version > newer_than {
            return self.current();
        }
        let newer = async {
            // This cannot fail, because the sender exists as long as `self`.
            let _gone = maps.wait_for(|map| map.version > newer_than).await.is_err();
        };
        tokio::select! {
            () = newer => {}
            () = self.ask_until(newer_than, deadline) => {}
        }
        self.current()
    }

    /// Waits until `holds` returns false for the newest map, which means that the current attempt
    /// cannot succeed any more. Returns a status that makes the caller start again with the newer
    /// map. So no attempt keeps waiting for a node that has left its chain, for example because it
    /// hangs.
    pub async fn moved(&self, holds: impl Fn(&RoutingInfo) -> bool) -> Status {
        let env = &self.0.env;
        env.alarm(env.now() + SOON).await;
        let mut maps = self.subscribe();
        let told = maps.wait_for(|map| !holds(map));
        // This cannot fail, because the sender exists as long as `self`.
        let mut moved = env.timeout(SILENCE, told).await.is_ok();
        while !moved {
            // The manager of the watch may not answer either, so another one is asked.
            let map = self.current();
            moved = !holds(&map);
            if !moved {
                self.refresh(map.version, env.now() + SILENCE).await;
            }
        }
        Status::new(StatusCode::Unreachable, "the chain has changed meanwhile")
    }

    /// Sends one request, unless another caller has just done so, then waits for `deadline`.
    async fn ask_until(&self, newer_than: RoutingVersion, deadline: Instant) {
        let env = &self.0.env;
        if let Some(mgmtd) = &self.0.mgmtd {
            let started = env.now();
            // Its holder can be a write that is not polled until this client has a term again,
            // for which the caller may be asking.
            let Ok(mut asking) = env.timeout_at(deadline, self.0.asking.lock()).await else {
                return;
            };
            let asked_since = asking.is_some_and(|asked| asked + ASK_PAUSE >= started);
            if !asked_since && self.current().version <= newer_than {
                let asked = env.now();
                let until = (asked + ASK_LIMIT).min(deadline);
                if self.ask(mgmtd, Duration::ZERO, until).await.is_ok() {
                    *asking = Some(asked);
                }
            }
        }
        env.sleep_until(deadline).await;
    }

    /// Requests the map once. The manager answers when it has a newer one, at the latest after
    /// `wait`.
    async fn ask(
        &self,
        mgmtd: &MgmtdClient,
        wait: Duration,
        deadline: Instant,
    ) -> Result<(), Status> {
        let current = self.current();
        let mut watch = WatchRoutingRequest {
            known: current.version,
            wait_ms: u64::try_from(wait.as_millis()).unwrap_or(u64::MAX),
            cluster: current.cluster,
        };
        let attempt = wait + POLL_MARGIN;
        let asked = async {
            let Some(follower) = &self.0.follower else {
                return mgmtd
                    .call_within::<WatchRouting>(&watch, deadline, attempt)
                    .await;
            };
            watch.cluster = watch.cluster.or(follower.cluster);
            let (node, newest) = (follower.node, follower.newest(&current));
            let request = FollowRoutingRequest {
                node,
                newest,
                watch,
            };
            mgmtd
                .call_within::<FollowRouting>(&request, deadline, attempt)
                .await
        };
        // If a newer map has arrived meanwhile, the answer may not apply to it. Then the next
        // request gets the changes.
        self.learn(trace::untraced(pin!(asked)).await?);
        Ok(())
    }

    fn note_refusal(&self, failure: Option<&Status>) {
        let refused = failure.filter(|status| status.code == StatusCode::Conflict);
        let reason = refused.map(|status| status.message.clone());
        let before = std::mem::replace(&mut *self.0.refusal.lock(), reason);
        if let (Some(status), None) = (refused, before) {
            tracing::error!(%status, "the managers do not give this process their map");
        }
    }

    async fn watch(&self, mgmtd: &MgmtdClient, mut shutdown: ShutdownSignal) {
        let env = &self.0.env;
        let first = || Backoff::new(Duration::from_millis(50), Duration::from_millis(500));
        let mut backoff = first();
        loop {
            let deadline = env.now() + POLL + POLL_MARGIN;
            let polled = tokio::select! {
                polled = self.ask(mgmtd, POLL, deadline) => polled,
                () = shutdown.wait() => return,
            };
            self.note_refusal(polled.as_ref().err());
            let Err(status) = polled else {
                backoff = first();
                continue;
            };
            tracing::debug!(%status, "the routing watch failed; watching again");
            tokio::select! {
                () = backoff.wait(env) => {}
                () = shutdown.wait() => return,
            }
        }
    }
}

/// The addresses of the managers, those that are alive first.
fn managers(map: &RoutingInfo) -> Vec<String> {
    let mut managers: Vec<&Node> = map
        .nodes
        .values()
        .filter(|node| node.kind == NodeKind::Mgmtd)
        .collect();
    managers.sort_by_key(|node| node.status != NodeStatus::Alive);
    let addresses = managers.iter().filter_map(|node| node.addresses.first());
    addresses.cloned().collect()
}

#[cfg(test)]
mod tests {
    use types::routing_delta::RoutingDelta;

    use super::*;

    fn map(version: u64) -> RoutingInfo {
        RoutingInfo {
            version: RoutingVersion(version),
            ..Default::default()
        }
    }

    #[tokio::test(start_paused = true)]
    async fn an_older_map_is_never_accepted() {
        let env = Env::seeded(1);
        let cache = RoutingCache::detached(&env);
        cache.offer(map(5));
        cache.offer(map(4));
        assert_eq!(cache.current().version, RoutingVersion(5));
    }

    #[tokio::test(start_paused = true)]
    async fn a_delta_is_accepted_only_if_it_applies() {
        let env = Env::seeded(1);
        let cache = RoutingCache::detached(&env);
        cache.offer(map(5));
        let delta = |from, to| RoutingDelta {
            from: RoutingVersion(from),
            to: RoutingVersion(to),
            ..RoutingDelta::default()
        };
        // Too new, too old, equally old, for another map.
        for other in [delta(6, 9), delta(1, 4), delta(1, 5), delta(3, 8)] {
            cache.learn(RoutingNews::Delta(other));
            assert_eq!(cache.current().version, RoutingVersion(5));
        }
        cache.learn(RoutingNews::Delta(delta(5, 8)));
        assert_eq!(cache.current().version, RoutingVersion(8));
    }

    #[tokio::test(start_paused = true)]
    async fn a_refresh_that_is_not_polled_blocks_no_other_one() {
        let env = Env::seeded(1);
        let mgmtd = MgmtdClient::of_file(&env, crate::ClusterConfig::default()).unwrap();
        let cache = RoutingCache::new(&env, mgmtd);
        let _suspended = cache.0.asking.lock().await;
        let refresh = cache.refresh(RoutingVersion(1), env.now() + SILENCE);
        assert!(env.timeout(2 * SILENCE, refresh).await.is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn refresh_returns_with_the_newer_map_or_at_its_deadline() {
        let env = Env::seeded(1);
        let cache = RoutingCache::detached(&env);
        cache.offer(map(1));
        let deadline = env.now() + Duration::from_millis(500);
        let same = cache.refresh(RoutingVersion(1), deadline).await;
        assert_eq!(same.version, RoutingVersion(1));
        assert!(env.now() >= deadline);

        let feeder = cache.clone();
        let task = env.spawn("feed", async move { feeder.offer(map(2)) });
        let started = env.now();
        let newer = cache
            .refresh(RoutingVersion(1), started + Duration::from_secs(9))
            .await;
        assert_eq!(newer.version, RoutingVersion(2));
        assert!(env.now() < started + Duration::from_secs(1));
        task.join().await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn a_map_that_is_known_already_needs_no_wait() {
        let env = Env::seeded(1);
        let cache = RoutingCache::detached(&env);
        cache.offer(map(7));
        let started = env.now();
        let map = cache
            .refresh(RoutingVersion(3), started + Duration::from_secs(9))
            .await;
        assert_eq!((map.version, env.now()), (RoutingVersion(7), started));
    }
}
