//! A target: the membership of one disk in one chain, with what its replica has to remember between
//! requests.
//!
//! Its `View` (the chain as this node knows it, and the local state) is published as one value, so
//! that no reader sees a new chain with an old local state. Only `lifecycle` (new maps),
//! `finish_sync` and `take_out` change the view.

pub(crate) mod changes;
mod forgotten;
pub(crate) mod local_state;
pub(crate) mod progress;
pub(crate) mod unconfirmed;

use std::{
    collections::BTreeSet,
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use common::{
    env::{Env, Instant},
    shutdown::{Shutdown, ShutdownSignal},
    sync::Mutex,
    trace::{self, Subject},
};
use engine::ChunkKey;
use tokio::sync::{Notify, RwLock, RwLockReadGuard, watch};
use types::{
    chain::Chain,
    chunk::{ChunkId, ContentDigest},
    id::{ChainId, InodeId, TargetId},
    routing::RoutingInfo,
    rpc::storage::Marker,
    status::{Status, StatusCode},
    target::{LocalState, PublicState},
    version::{ChainVersion, RoutingVersion},
};

use self::{changes::Changes, progress::Progress, unconfirmed::Unconfirmed};
use crate::{
    chunk_locks::{ChunkLock, ChunkLocks},
    disk::Disk,
    forwards::Successor,
    replica::{dedup::DedupTable, rank::Rank},
};

/// How long a target that left its chain because its disk was full waits before it asks to return.
const FULL_PAUSE: Duration = Duration::from_secs(10);

/// The state of a target at one moment.
#[derive(Clone, Debug)]
pub(crate) struct View {
    /// The chain in the newest map that the target has processed.
    pub(crate) chain: Arc<Chain>,
    pub(crate) local: LocalState,
    /// The version of a map that has this version of the chain.
    pub(crate) routing: RoutingVersion,
}

impl View {
    /// The public state of `target`, which the manager decided.
    pub(crate) fn public(&self, target: TargetId) -> PublicState {
        self.chain.state_of(target).unwrap_or(PublicState::Offline)
    }

    /// How many replicas behind `target` take updates.
    pub(crate) fn behind(&self, target: TargetId) -> usize {
        let taking = |state| matches!(state, PublicState::Serving | PublicState::Syncing);
        let after = self.chain.targets.iter().skip_while(|t| t.id != target);
        after.skip(1).filter(|t| taking(t.state)).count()
    }
}

/// A disk's membership in one chain, and the state of its replica between requests.
#[derive(Debug)]
pub(crate) struct Target {
    pub(crate) id: TargetId,
    pub(crate) chain: ChainId,
    pub(crate) disk: Arc<Disk>,
    pub(crate) dedup: Mutex<DedupTable>,
    view: watch::Sender<Arc<View>>,
    /// Where the last change was forwarded to.
    successor: Mutex<Option<Arc<Successor>>>,
    locks: ChunkLocks,
    /// Every update holds it shared. Reopening the target holds it alone, so that no update from
    /// before continues afterwards.
    pub(crate) open_lock: RwLock<()>,
    pub(crate) unconfirmed: Unconfirmed,
    pub(crate) forgotten: Mutex<forgotten::Forgotten>,
    /// Notified when its queue has got a first entry.
    pub(crate) has_removed: Notify,
    /// Its rank when it was last opened (DU4). It is set before the view says Online.
    pub(crate) rank: Mutex<Rank>,
    /// The chain version on its disk, while that is older than the map requires (C8).
    pub(crate) stale: Mutex<Option<ChainVersion>>,
    /// It has served last and is open, so the others of that set may take its chunks (DU4).
    pub(crate) is_offered: AtomicBool,
    /// Its digest when it was last opened, until a chunk is locked (S6).
    digest: Mutex<Option<ContentDigest>>,
    changes: Arc<Changes>,
    /// The committed versions that resyncs have undone since the last one ended (DU5).
    pub(crate) undone: AtomicU64,
    /// Chunks whose stored bytes do not match their checksum. They are not listed in a resync of
    /// this target, so that the predecessor sends them.
    damaged: Mutex<BTreeSet<ChunkId>>,
    /// The progress of the resync that this target drives.
    pub(crate) resync: Mutex<Option<Progress>>,
    /// The progress of its own rebuild.
    pub(crate) rebuild: Mutex<Option<Progress>>,

    /// See `FULL_PAUSE`.
    pub(crate) reopen_after: Mutex<Option<Instant>>,
    /// It is not opened again, because its node is stopping.
    closed: AtomicBool,
    /// Triggered when the target is removed from its chain.
    retired: Shutdown,
}

/// The right to change one chunk.
#[derive(Debug)]
pub(crate) struct LockedChunk<'a> {
    _lock: ChunkLock<'a>,
    _open_lock: RwLockReadGuard<'a, ()>,
}

impl Target {
    pub(crate) fn new(id: TargetId, disk: Arc<Disk>, view: View, changes: Arc<Changes>) -> Self {
        Self {
            id,
            chain: view.chain.id,
            disk,
            dedup: Mutex::default(),
            view: watch::Sender::new(Arc::new(view)),
            successor: Mutex::default(),
            locks: ChunkLocks::default(),
            open_lock: RwLock::new(()),
            unconfirmed: Unconfirmed::default(),
            forgotten: Mutex::default(),
            has_removed: Notify::new(),
            rank: Mutex::default(),
            stale: Mutex::default(),
            is_offered: AtomicBool::new(false),
            digest: Mutex::default(),
            changes,
            undone: AtomicU64::new(0),
            damaged: Mutex::default(),
            resync: Mutex::default(),
            rebuild: Mutex::default(),

            reopen_after: Mutex::default(),
            closed: AtomicBool::new(false),
            retired: Shutdown::new(),
        }
    }

    /// The target was removed from its chain: it answers no requests from now on, and its tasks
    /// end.
    pub(crate) fn retire(&self) {
        self.take_out();
        self.retired.trigger();
    }

    /// Takes the target out of its chain until the next start of its node.
    pub(crate) fn close(&self) {
        self.closed.store(true, Ordering::SeqCst);
        self.take_out();
    }

    /// Whether the target stays Offline, whatever the map says.
    pub(crate) fn stays_offline(&self) -> bool {
        self.closed.load(Ordering::SeqCst) || self.disk.failure().is_some()
    }

    /// Fires when the target was removed.
    pub(crate) fn retired(&self) -> ShutdownSignal {
        self.retired.signal()
    }

    /// Has the next heartbeat look at this target.
    pub(crate) fn note_change(&self) {
        self.changes.note(self.id);
    }

    /// Sets the digest. No update may be under way.
    pub(crate) fn set_digest(&self, digest: Option<ContentDigest>) {
        *self.digest.lock() = digest;
    }

    /// The digest of its present chunks, if that is known and none is damaged.
    pub(crate) fn digest(&self) -> Option<ContentDigest> {
        let digest = *self.digest.lock();
        digest.filter(|_| self.damaged.lock().is_empty())
    }

    fn change_view(&self, change: impl FnOnce(&mut Arc<View>) -> bool) -> bool {
        let has_changed = self.view.send_if_modified(change);
        if has_changed {
            self.note_change();
        }
        has_changed
    }

    pub(crate) fn key(&self, chunk: ChunkId) -> ChunkKey {
        ChunkKey {
            target: self.id,
            chunk,
        }
    }

    pub(crate) fn view(&self) -> Arc<View> {
        self.view.borrow().clone()
    }

    /// Receives every later view.
    pub(crate) fn subscribe(&self) -> watch::Receiver<Arc<View>> {
        self.view.subscribe()
    }

    /// Whether the target has a predecessor in its chain.
    pub(crate) fn is_follower(&self) -> bool {
        self.view.borrow().chain.head() != Some(self.id)
    }

    /// Where the map says that `successor` is.
    ///
    /// # Errors
    /// When the map has no address for it.
    pub(crate) fn find(
        &self,
        map: &RoutingInfo,
        successor: TargetId,
    ) -> Result<Arc<Successor>, Status> {
        let mut last = self.successor.lock();
        Ok(match &*last {
            Some(it) if (it.target, it.routing) == (successor, map.version) => it.clone(),
            _ => last
                .insert(Arc::new(Successor::of(map, successor)?))
                .clone(),
        })
    }

    /// Waits for the chunk lock.
    ///
    /// # Errors
    /// DeadlineExceeded: this request has done nothing.
    pub(crate) async fn lock_chunk(
        &self,
        env: &Env,
        chunk: ChunkId,
        deadline: Instant,
    ) -> Result<LockedChunk<'_>, Status> {
        if let Ok(open) = self.open_lock.try_read()
            && let Some(lock) = self.locks.try_take(chunk)
        {
            return Ok(self.locked(open, lock));
        }
        Box::pin(self.wait_for_chunk(env, chunk, deadline)).await
    }

    fn locked<'a>(&self, open: RwLockReadGuard<'a, ()>, lock: ChunkLock<'a>) -> LockedChunk<'a> {
        *self.digest.lock() = None;
        LockedChunk {
            _open_lock: open,
            _lock: lock,
        }
    }

    async fn wait_for_chunk(
        &self,
        env: &Env,
        chunk: ChunkId,
        deadline: Instant,
    ) -> Result<LockedChunk<'_>, Status> {
        let numbers = [self.id.0, chunk.inode.0, chunk.index.into()];
        let subject = || Subject::Numbers(&["target", "inode", "chunk"], numbers);
        let locked = pin!(async {
            let open = match self.open_lock.try_read() {
                Ok(open) => open,
                Err(_) => self.open_lock.read().await,
            };
            self.locked(open, self.locks.take(chunk).await)
        });
        let locked = trace::waiting_for("chunk lock", subject, locked);
        env.timeout_at(deadline, locked).await.map_err(|_| {
            let message = format!("chunk {chunk} was busy until the deadline");
            Status::new(StatusCode::DeadlineExceeded, message)
        })
    }

    /// See `ChunkLocks::of_file`.
    pub(crate) fn locked_chunks(&self, inode: InodeId) -> Vec<ChunkId> {
        self.locks.of_file(inode)
    }

    /// The committed marker of a layer (protocol LY4).
    ///
    /// # Errors
    /// When the disk has failed.
    pub(crate) fn marker(&self, layer: InodeId) -> Result<Option<Marker>, Status> {
        let meta = self.disk.engine()?.get(self.key(ChunkId::marker(layer)))?;
        Ok(
            match meta
                .filter(|it| !it.exists)
                .map_or(0, |it| it.commit_version.0)
            {
                0 => None,
                1 => Some(Marker::Sealed),
                _ => Some(Marker::Retired),
            },
        )
    }

    /// Prevents the target from being reopened while the returned guard lives.
    ///
    /// # Errors
    /// DeadlineExceeded: this request has done nothing.
    pub(crate) async fn open(
        &self,
        env: &Env,
        deadline: Instant,
    ) -> Result<RwLockReadGuard<'_, ()>, Status> {
        let open = env.timeout_at(deadline, self.open_lock.read()).await;
        open.map_err(|_| {
            let message = format!("target {} was busy until the deadline", self.id);
            Status::new(StatusCode::DeadlineExceeded, message)
        })
    }

    /// Marks the chunk's bytes as damaged. Returns true when they were not marked before.
    pub(crate) fn mark_damaged(&self, chunk: ChunkId) -> bool {
        self.damaged.lock().insert(chunk)
    }

    pub(crate) fn mark_repaired(&self, chunk: ChunkId) {
        self.damaged.lock().remove(&chunk);
    }

    pub(crate) fn is_damaged(&self, chunk: ChunkId) -> bool {
        self.damaged.lock().contains(&chunk)
    }

    /// The predecessor has sent everything to a syncing target (S5), or a waiting one has rebuilt
    /// its shards (EC8). Returns true when the target is up to date now.
    pub(crate) fn finish_sync(&self, version: ChainVersion, state: PublicState) -> bool {
        let syncing = |view: &View| view.chain.version == version && view.public(self.id) == state;
        self.change_view(|view| {
            let finished = syncing(view) && view.local == LocalState::Online;
            if finished {
                let local = LocalState::UpToDate;
                *view = Arc::new(View {
                    local,
                    ..(**view).clone()
                });
            }
            finished
        });
        let view = self.view();
        syncing(&view) && view.local == LocalState::UpToDate
    }

    /// Takes the target out of its chain, because only a resync can repair it. Returns true when it
    /// was not out before.
    pub(crate) fn take_out(&self) -> bool {
        self.change_view(|view| {
            let news = view.local != LocalState::Offline;
            if news {
                let local = LocalState::Offline;
                *view = Arc::new(View {
                    local,
                    ..(**view).clone()
                });
            }
            news
        })
    }

    /// Like `take_out`, for a full disk: the target waits a while before it asks to return.
    pub(crate) fn take_out_full(&self, now: Instant) -> bool {
        *self.reopen_after.lock() = Some(now + FULL_PAUSE);
        self.take_out()
    }

    /// Replaces the view if the local state still is `expected`, and returns whether anything
    /// changed. Otherwise returns `None`.
    pub(crate) fn publish(&self, expected: LocalState, next: View) -> Option<bool> {
        let mut allowed = false;
        let changed = self.change_view(|view| {
            allowed = view.local == expected;
            let changed = view.local != next.local || view.chain.version != next.chain.version;
            if allowed && changed {
                *view = Arc::new(next);
            }
            allowed && changed
        });
        allowed.then_some(changed)
    }
}
