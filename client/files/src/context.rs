//! What all parts of the file layer use: the connection to the cluster, the cache, and the tables
//! of open files and handles.

pub(crate) mod layers;
mod ordering;
pub(crate) mod requests;

use std::{
    collections::BTreeSet,
    ops::Range,
    pin::{Pin, pin},
    sync::{Arc, OnceLock, atomic::AtomicU32},
    task::Poll,
    time::Duration,
};

use client::{Client, MetaLeases, Reply, StorageClient};
use common::{
    buf::BufPool,
    env::{Env, Instant},
    shutdown::{Shutdown, ShutdownSignal},
    sync::Mutex,
    trace::{self, Subject},
};
use discovery::OPERATION_LIMIT;
use handover::{Handover, HandoverRecord, Kind};
use tokio::sync::{MutexGuard, RwLock};
use types::{
    grant::Grant,
    id::{ChainId, InodeId, SessionId},
    inode::Inode,
    layout::Layout,
    status::{Status, StatusCode},
    timeouts::is_unlimited,
    user::Identity,
};

use crate::{
    cache::{
        Cache,
        inode::{InodeState, Phase},
    },
    delegations::Delegations,
    operation,
    page_cache::PageCache,
    tables::{
        background::{Background, Resuming},
        clone_sources::CloneSources,
        data_sets::Uses,
        handles::{Access, Completion, FileHandle, FileRecord, HandleId, Handles, WriterState},
        open_file::{HeldSession, OpenFile, OpenFiles, SessionRecord},
        read_ahead::ReadAhead,
        recent::RecentInodes,
        under_way::{UnderWay, Work},
        user_limits::UserLimits,
        write_errors::{SeenErrors, WriteErrors},
    },
};

/// close(2) returns before the kernel says that the last descriptor of a handle is gone. If it has
/// not said so after this time, the handle has other descriptors.
const RELEASE_LIMIT: Duration = Duration::from_millis(50);

/// How often this is checked.
const RELEASE_CHECK: Duration = Duration::from_millis(1);

/// The connection to the cluster, the cache and the tables that all parts of the file layer share.
#[derive(Debug)]
pub(crate) struct Context {
    pub(crate) client: Client,
    pub(crate) cache: Arc<Cache>,
    pub(crate) page_cache: Option<Arc<dyn PageCache>>,
    pub(crate) delegations: Delegations,
    pub(crate) files: OpenFiles,
    pub(crate) handles: Handles,
    pub(crate) user_limits: UserLimits,
    pub(crate) background: Background,
    pub(crate) recently_closed: RecentInodes,
    /// The inodes whose names the last requests have changed.
    pub(crate) recently_renamed: RecentInodes,
    pub(crate) under_way: Arc<UnderWay>,
    pub(crate) errors: WriteErrors,
    pub(crate) resuming: Resuming,
    /// See `FileSystem::set_time_limit`.
    pub(crate) time_limit: OnceLock<Duration>,
    pub(crate) read_ahead: ReadAhead,
    pub(crate) clone_sources: CloneSources,
    /// What programs have read of data sets.
    pub(crate) uses: Arc<Uses>,
    /// Triggered when `disconnect` has closed all files. If `connect` has made the client, this
    /// ends its workers.
    pub(crate) connection: EndOnDrop,
    /// The signal of `connection`: from then on, requests are refused.
    disconnected: ShutdownSignal,
}

/// Ends workers when it is dropped, if `trigger` was not called before.
#[derive(Debug, Default)]
pub(crate) struct EndOnDrop(pub(crate) Shutdown);

impl Drop for EndOnDrop {
    fn drop(&mut self) {
        self.0.trigger();
    }
}

impl Context {
    pub(crate) fn new(
        client: Client,
        user_operations_max: usize,
        cache: Arc<Cache>,
        page_cache: Option<Arc<dyn PageCache>>,
        connection: EndOnDrop,
    ) -> Arc<Self> {
        let uses = Arc::new(Uses::new(&client.env));
        Arc::new(Self {
            read_ahead: ReadAhead::new(&client, &uses),
            clone_sources: CloneSources::new(&client.handover),
            uses,
            page_cache,
            delegations: Delegations::new(&client),
            files: OpenFiles::new(&cache, &client.handover),
            cache,
            handles: Handles::new(&client.handover),
            user_limits: UserLimits::new(user_operations_max),
            background: Background::default(),
            recently_closed: RecentInodes::default(),
            recently_renamed: RecentInodes::default(),
            under_way: Arc::default(),
            errors: WriteErrors::new(&client.handover),
            resuming: Resuming::default(),
            time_limit: OnceLock::new(),
            disconnected: connection.0.signal(),
            connection,
            client,
        })
    }

    pub(crate) async fn write_mapped_of(&self, user: u32, inode: InodeId) {
        if let Some(cache) = &self.page_cache {
            cache.write_back(user, inode).await;
        }
    }

    /// Runs a part of the release of a file in a task of its own. `disconnect` waits for it too.
    pub(crate) fn start_release(
        &self,
        inode: InodeId,
        work: impl Future<Output = ()> + Send + 'static,
    ) {
        let releasing = self.under_way.begin(Work::Release, inode);
        self.background.start(self.env(), "close", async move {
            work.await;
            drop(releasing);
        });
    }

    /// Whether a program has just closed a descriptor of a file, and its handle is still open.
    pub(crate) fn awaits_release(&self, file: &OpenFile) -> bool {
        self.may_be_released(file.state.get(InodeState::phase))
    }

    /// Waits for the writes to a file that programs have put into rings so far (protocol HM6).
    pub(crate) async fn until_rings_written(&self, inode: InodeId) {
        let programs = self.files.get(inode).map(|file| file.rings.lock().clone());
        for rings in programs.unwrap_or_default() {
            if let Some(rings) = rings.upgrade() {
                Box::pin(rings.until_begun()).await;
            }
        }
        self.under_way
            .until_earlier_end(Work::RingWrite, inode)
            .await;
    }

    fn may_be_released(&self, phase: Phase) -> bool {
        matches!(phase, Phase::Flushed { handle, at }
            if self.env().now() < at + RELEASE_LIMIT && self.handles.file(HandleId(handle)).is_ok())
    }

    /// Waits until that handle is closed, or seems to have other descriptors.
    pub(crate) async fn until_released(&self, inode: InodeId) {
        let file = self.files.get(inode);
        let phase = file.map(|file| file.state.get(InodeState::phase));
        while phase.is_some_and(|phase| self.may_be_released(phase)) {
            self.env().sleep(RELEASE_CHECK).await;
        }
    }

    /// The chains that store a range of a file.
    pub(crate) fn chains_of(&self, layout: &Layout, range: &Range<u64>) -> BTreeSet<ChainId> {
        let map = self.client.routing.current();
        let size = u64::from(layout.chunk_size.max(1));
        let indexes = range.start / size..=range.end.saturating_sub(1) / size;
        // The same chains follow again after one stripe.
        let indexes = indexes.take(layout.stripe_size as usize);
        let chains = indexes.filter_map(|index| {
            let index = u32::try_from(index).ok()?;
            let chain = layout.chain_of(&map, index)?;
            Some(chain.id)
        });
        chains.collect()
    }

    /// See `FileSystem::env`.
    pub(crate) fn env(&self) -> &Env {
        &self.client.env
    }

    /// See `FileSystem::top`.
    pub(crate) fn top(&self) -> InodeId {
        self.client.meta.granted().top()
    }

    /// See `FileSystem::grant`.
    pub(crate) fn grant(&self) -> Option<Arc<Grant>> {
        self.client.meta.granted().grant()
    }

    /// See `FileSystem::handover`.
    pub(crate) fn handover(&self) -> &Handover {
        &self.client.handover
    }

    /// See `FileSystem::buffers`.
    pub(crate) fn buffers(&self) -> &BufPool {
        self.client.endpoint.buffers()
    }

    /// See `FileSystem::leases`.
    pub(crate) fn leases(&self) -> &MetaLeases {
        &self.client.leases
    }

    /// The deadline of a request to a server that is about to be sent.
    pub(crate) fn deadline(&self) -> Result<Instant, Status> {
        self.check_connected()?;
        operation::deadline(self.env(), self.time_limit().max(OPERATION_LIMIT))
    }

    /// Whether the present operation waits through any outage.
    pub(crate) fn waits_without_limit(&self) -> bool {
        self.deadline()
            .is_ok_and(|it| is_unlimited(it.saturating_duration_since(self.env().now())))
    }

    /// How long an operation may take.
    pub(crate) fn time_limit(&self) -> Duration {
        self.time_limit.get().copied().unwrap_or(OPERATION_LIMIT)
    }

    /// Lets `work` make steps only while this client is sure of its locks (protocol HM4), and
    /// `check` passes.
    pub(crate) async fn while_certain<T>(
        &self,
        check: impl Fn() -> Result<(), Status>,
        mut work: impl Future<Output = Result<T, Status>> + Unpin,
    ) -> Result<T, Status> {
        const LOOK_EVERY: Duration = Duration::from_millis(100);
        loop {
            // Before each step, because the process can be suspended at any time.
            let step = std::future::poll_fn(|context| match (self.certain(), check()) {
                (_, Err(status)) => Poll::Ready(Err(status)),
                (None, Ok(())) => Poll::Pending,
                (Some(_), Ok(())) => Pin::new(&mut work).poll(context),
            });
            if let Ok(done) = self.env().timeout(LOOK_EVERY, step).await {
                return done;
            }
            self.check_connected().map_err(Status::unknown)?;
            if self.certain().is_none() && self.client.meta.is_unlisted() {
                return Err(Status::new(
                    StatusCode::NotListed,
                    "the key of this client was removed, and its locks have ended",
                ));
            }
        }
    }

    /// See `SessionClock::certain`.
    pub(crate) fn certain(&self) -> Option<u64> {
        self.client
            .mgmtd
            .session()
            .certain(self.env().now_with_suspends())
    }

    /// Fails with `BadSession` after `disconnect`, and with `Evicted` after an eviction.
    pub(crate) fn check_connected(&self) -> Result<(), Status> {
        if self.disconnected.is_triggered() {
            Err(disconnected())
        } else {
            self.client.meta.check_admitted()
        }
    }

    /// Runs a part of an operation that must not stop halfway. It runs in a task of its own, which
    /// continues if the caller drops the returned future. `disconnect` waits for it.
    pub(crate) async fn run_to_end<T: Send + 'static>(
        &self,
        name: &'static str,
        work: impl Future<Output = Result<T, Status>> + Send + 'static,
    ) -> Result<T, Status> {
        let counted = self.background.count();
        let (work, trace) = (operation::inherit(work), trace::current_id());
        let task = self.env().spawn(name, async move {
            let work = pin!(work);
            let result = match trace {
                Some(id) => trace::carry(id, work).await,
                None => work.await,
            };
            drop(counted);
            result
        });
        let _step = trace::step(name, Subject::None);
        task.join().await.unwrap_or_else(|| {
            let message = format!("the task `{name}` has panicked");
            Err(Status::new(StatusCode::Internal, message))
        })
    }

    /// The client of the storage nodes, with the deadline of the current operation.
    pub(crate) fn storage(&self) -> Result<StorageClient, Status> {
        Ok(self.client.storage.until(self.deadline()?))
    }

    /// Waits until earlier requests to the metadata server about this file have ended, and blocks
    /// later ones until the guard is dropped.
    pub(crate) async fn lock_exchange<'a>(
        &self,
        file: &'a OpenFile,
    ) -> Result<MutexGuard<'a, ()>, Status> {
        if let Ok(guard) = file.exchange.try_lock() {
            return Ok(guard);
        }
        operation::wait(self.env(), file.exchange.lock()).await
    }

    /// See `FileSystem::is_written`.
    pub(crate) fn is_written(&self, inode: InodeId) -> bool {
        let file = self.files.get(inode);
        file.is_some_and(|file| file.has_writers())
    }

    /// Names a file in the log.
    pub(crate) fn describe(&self, inode: InodeId) -> String {
        let cache = self.page_cache.as_ref();
        match cache.and_then(|cache| cache.path(inode)) {
            Some(path) => format!("{path} (inode {inode})"),
            None => format!("inode {inode}"),
        }
    }

    pub(crate) fn new_session(&self) -> SessionId {
        SessionId(match operation::origin() {
            Some(origin) => origin.choose_id(),
            None => self.env().random_u128(),
        })
    }

    /// See `PageCache::invalidate`.
    pub(crate) async fn invalidate_pages(&self, user: u32, inode: InodeId) {
        // First, so that the page cache does not get old data again.
        self.read_ahead.forget(inode);
        if let Some(cache) = &self.page_cache {
            cache.invalidate(user, inode).await;
        }
    }

    /// See `FileSystem::cached`.
    pub(crate) fn cached(&self, inode: InodeId) -> Option<Reply<Inode>> {
        let (value, since) = match self.files.get(inode).filter(|file| file.has_writers()) {
            Some(file) => file.own_attributes(self.leases())?,
            None => self
                .cache
                .valid(inode, |known, since| (known.clone(), since))?,
        };
        Some(Reply { value, since })
    }

    /// See `FileSystem::acting`.
    pub(crate) fn acting(&self, identity: &Identity) -> Identity {
        match self.grant() {
            Some(grant) => grant.apply(identity.clone()),
            None => identity.clone(),
        }
    }

    /// Adds an open file to the table.
    ///
    /// # Errors
    /// Returns the handle after `disconnect`.
    pub(crate) fn add_handle(
        &self,
        file: Arc<OpenFile>,
        open: &FileRecord,
        note: WriterState,
        errors: SeenErrors,
        kept: HandoverRecord,
    ) -> Result<Arc<FileHandle>, Arc<FileHandle>> {
        // Other clients may have written and closed the file since this was fetched.
        self.read_ahead.forget(file.inode);
        let (access, session) = (open.access, open.session);
        let runs = session.filter(|_| access == Access::Execute);
        let session = session.filter(|_| access.writes());
        let session = session.map(|first| note.session(self.client.id, first));
        if let Some(session) = session {
            file.state
                .apply(|it| it.add_session(session, &open.identity));
        }
        let handle = Arc::new(FileHandle {
            id: open.handle,
            allowance: Mutex::default(),
            kept,
            errors,
            runs,
            completion: Completion::default(),
            file,
            identity: open.identity.clone(),
            opened: self.env().now(),
            can_read: access.reads(),
            can_write: session.is_some(),
            numbers: AtomicU32::new(1),
            session: RwLock::new(session),
        });
        if self.handles.add_file(handle.clone()) {
            Ok(handle)
        } else {
            Err(handle)
        }
    }

    /// Notes for the next process that a session has to be ended when the file is closed.
    pub(crate) fn keep_session(&self, inode: InodeId, session: SessionId) -> HeldSession {
        let handover = &self.client.handover;
        HeldSession {
            id: session,
            kept: handover.keep(Kind::Session, &SessionRecord { inode, id: session }),
        }
    }

    /// See `SessionClock::losses`.
    pub(crate) fn losses(&self) -> u64 {
        let session = self.client.mgmtd.session();
        session.losses(self.env().now_with_suspends())
    }
}

pub(crate) fn disconnected() -> Status {
    let message = "this client has disconnected from the cluster";
    Status::new(StatusCode::BadSession, message)
}
