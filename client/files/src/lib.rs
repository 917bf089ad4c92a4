//! Files, directories and locks for programs, without a kernel.
//!
//! [`FileSystem`] is the interface through which all programs access files. The mount (crate
//! `fuse`) translates the kernel's requests into calls of it, and programs can use it without a
//! mount: then no data is copied or cached in the kernel. `client/files/examples` contains complete
//! programs.
//!
//! ```no_run
//! use client::ClientOptions;
//! use common::env::Env;
//! use discovery::ClusterConfig;
//! use files::{Access, FileSystem, LastName};
//! use types::user::Identity;
//!
//! #[tokio::main]
//! async fn main() -> Result<(), Box<dyn std::error::Error>> {
//!     let config = ClusterConfig::load("penstock-data/cluster.toml".as_ref())?;
//!     let files = FileSystem::connect(&Env::real(), config, ClientOptions::default()).await?;
//!     let user = Identity::root();
//!     let found = files.locate(&user, b"/data/weights", LastName::Followed).await?;
//!     let inode = found.inode.ok_or("there is no such file")?;
//!     let file = files.open(&user, inode.id, Access::Read).await?.handle;
//!     // `None` if the file is empty.
//!     let start = files.read(file, 0, 4096).await?.bytes;
//!     println!("{:?}", start.as_deref());
//!     files.close(file);
//!     files.disconnect().await;
//!     Ok(())
//! }
//! ```
//!
//! `FileSystem` has the operations (`ops`). They use the parts of the file layer (`parts`), such as
//! `write`, `close` and `locks`, which share a `context`: the connection, the `cache` of names
//! and attributes, and the `tables` of open files. All steps of an operation share one time limit
//! (`operation`).
//!
//! Most operations return boxed futures, so that this crate compiles their code, and not each
//! program that uses them.
//!
//! Invariants: `write`, `flush` and `sync` return only after the chunks are durable on every
//! serving replica. Attributes of a file that is written here always include all writes that are on
//! the chains. If chains are away, or if this client has a lease, the length also includes buffered
//! data.
#![warn(missing_docs)]

mod cache;
mod close;
mod context;
mod deferred;
mod delegations;
mod errno;
mod locks;
mod metrics;
mod operation;
mod ops;
mod page_cache;
mod parts;
mod quotas;
mod read;
mod reports;
mod tables;
mod takeover;
mod workers;
mod write;

use std::{
    future::{Future, pending},
    pin::pin,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

pub use client::{Asker, Departures, Requester};
use client::{Client, ClientOptions, MetaClient, MetaLeases, Origin};
use common::{
    buf::BufPool,
    env::Env,
    trace::{self, Subject, Work},
    worker::Workers,
};
use discovery::ClusterConfig;
use futures::future::{BoxFuture, select};
use handover::Handover;
use types::{
    grant::Grant,
    id::{InodeId, NodeId},
    rpc::{Rpc, storage::UpdateChunks},
    status::Status,
    timeouts::SEND_LIMIT,
};

pub use self::{
    cache::{Cache, NameCache, Scope, Tenant, inode::ContentStamp, shrink_sparse},
    errno::errno,
    locks::{OnConflict, WHOLE_FILE},
    ops::{
        allocate::Allocation,
        create::{CreateOptions, Created, NewMode},
        directory::{DirEntry, ListContent, Listing},
        duplicate::Duplicate,
        file::{Opened, WriteOptions},
        names::HeldOpen,
        paths::{LastName, Location},
        publish::{IfTaken, Publisher},
        read::{
            Landed, Read, ReadInto,
            batch::{BatchRead, BatchResult, ReadBatch},
            ranges::FileRange,
        },
        seek::SeekTarget,
        unwritten::Unwritten,
    },
    page_cache::PageCache,
    read::Freshness,
    tables::{
        budget::{Budget, Portion, Route},
        handles::{Access, HandleId},
        read_ahead::ReadParts,
        thread_budgets::ThreadBudgets,
        under_way::WorkGuard,
        user_limits::{BegunOperation, Needs, Permit, UserPermits},
        write_rings::{Barrier, WriteRings},
    },
    takeover::Resumed,
};
use self::{locks::upkeep::UnusedRights, workers::Reporter};
use crate::{
    context::{Context, EndOnDrop},
    parts::Parts,
};

/// The default number of operations of one user that run at the same time. It applies separately to
/// operations that need storage nodes and to those that do not.
const USER_OPERATIONS_MAX: usize = 512;
/// See `FileSystem::hold`.
const PARKED_AFTER: Duration = Duration::from_secs(1);
/// How long `disconnect` waits for operations that are under way.
const DRAIN_LIMIT: Duration = Duration::from_secs(10);
/// How long `disconnect` waits until all files are closed at the metadata servers.
const CLOSE_LIMIT: Duration = Duration::from_secs(60);

/// The files of a cluster. Cheap to clone; clones share everything.
///
/// An operation runs with the rights of an [`Identity`](types::user::Identity). It names a file by
/// the inode id of the directory ([`top`](Self::top) at the top) and a name, which is a byte string
/// without `/`. Offsets and lengths are in bytes.
///
/// Errors are a [`Status`], whose code tells what happened. Each method lists the codes that are
/// specific to it. If a server is dead or restarting, operations wait for it. If it does not come
/// back, each request to it fails after 60 s with `Unreachable` or `DeadlineExceeded`. A method
/// that sends several requests, or that waits for other operations on the same file, can take
/// longer. [`operation`](Self::operation) limits all of it to 60 s.
///
/// If a future is dropped before it has returned, the outcome of its operation is unknown, and the
/// operation may still happen later:
/// - A write may change the file later, even after another write to the same bytes was
///   acknowledged. Await every write before you write the same bytes again.
/// - A truncate of a file that is not open here may cut the file later.
/// - An `open` or `create` for writing may leave the file open at the metadata server until this
///   client disconnects. Until then other clients cannot rely on the length of the file.
///
/// Call [`disconnect`](Self::disconnect) at the end. If all clones are dropped without it, data of
/// [`write_behind`](Self::write_behind) can be lost. Everything else that was written is safe, but
/// files that are open for writing stay open at the metadata servers, and locks stay taken, until
/// the session of the client expires after 60 s.
///
/// `client/files/examples/files.rs` is a complete program.
#[derive(Clone, Debug)]
pub struct FileSystem {
    ctx: Arc<Context>,
    parts: Arc<Parts>,
}

impl FileSystem {
    /// Connects to a cluster. Call `disconnect` at the end.
    ///
    /// # Errors
    /// `Unreachable` when no manager answered within `options.connect_limit`.
    pub fn connect<'a>(
        env: &'a Env,
        cluster: ClusterConfig,
        options: ClientOptions,
    ) -> BoxFuture<'a, Result<Self, Status>> {
        Box::pin(async move {
            let connection = EndOnDrop::default();
            let client = Client::connect(env, cluster, options, connection.0.signal()).await?;
            let cache = Cache::new(&client.leases);
            let files = Self::over(client, USER_OPERATIONS_MAX, cache, None, connection);
            files.start_reports();
            Ok(files)
        })
    }

    /// The file layer of a client that is connected. The caller starts the reports.
    ///
    /// [`admit`](Self::admit) gives each user up to `user_operations_max` permits of each kind that
    /// [`Needs`] lists. Operations whose caller does not call `admit` are not limited, except for
    /// `seek`, which calls it by itself.
    pub fn new(client: Client, user_operations_max: usize) -> Self {
        let cache = Cache::new(&client.leases);
        Self::over(
            client,
            user_operations_max,
            cache,
            None,
            EndOnDrop::default(),
        )
    }

    /// The same below a page cache, with which it shares `cache`.
    pub fn below(
        page_cache: Arc<dyn PageCache>,
        cache: Arc<Cache>,
        client: Client,
        user_operations_max: usize,
    ) -> Self {
        Self::over(
            client,
            user_operations_max,
            cache,
            Some(page_cache),
            EndOnDrop::default(),
        )
    }

    fn over(
        client: Client,
        user_operations_max: usize,
        cache: Arc<Cache>,
        page_cache: Option<Arc<dyn PageCache>>,
        connection: EndOnDrop,
    ) -> Self {
        let ctx = Context::new(client, user_operations_max, cache, page_cache, connection);
        Self {
            parts: Parts::new(&ctx),
            ctx,
        }
    }

    /// Starts to report the lengths of files that are being written, every second, until
    /// `disconnect` or until all clones are dropped. `connect` does this by itself.
    pub fn start_reports(&self) {
        let reporter = Reporter::new(Arc::downgrade(&self.parts));
        let shutdown = self.parts.workers.0.signal();
        let _reporter = Workers::default().start(self.env(), shutdown.clone(), reporter);
        let status = deferred::StatusReports::new(&self.ctx);
        let _status = Workers::default().start(self.env(), shutdown.clone(), status);
        let rights = UnusedRights::new(Arc::downgrade(&self.parts.locks));
        let _rights = Workers::default().start(self.env(), shutdown, rights);
    }

    /// Disconnects from the cluster: closes all handles, releases all locks, and ends the session
    /// of the client. After that, all operations fail with `BadSession`.
    ///
    /// It first waits up to 10 s for the work that runs in [`operation`](Self::operation), and
    /// refuses new work there. It does not wait for other calls, which may fail with `BadSession`,
    /// except for writes: it closes a file after the writes that are under way, and reports their
    /// length.
    ///
    /// **Buffered data is lost if its chains do not take it within 60 s.** Only a client without
    /// a [time limit](Self::set_time_limit) waits longer. The result names these files, and those
    /// with lost data that no [`sync`](Self::sync) has reported.
    pub fn disconnect<'a>(&'a self) -> BoxFuture<'a, Vec<Unwritten>> {
        Box::pin(async move {
            let (ctx, env) = (&*self.ctx, self.env());
            self.parts.workers.0.trigger();
            let drained = async {
                // Programs may still have mappings, whose changes the page cache has to write back.
                for file in ctx.files.all() {
                    self.ctx.write_mapped_of(file.user(), file.inode).await;
                }
                ctx.user_limits.end();
                ctx.user_limits.under_way.idle().await;
            };
            if env.timeout(DRAIN_LIMIT, drained).await.is_err() {
                ctx.user_limits.end();
                tracing::warn!("operations are still under way");
            }
            self.parts.closes.release_all(env.now() + CLOSE_LIMIT).await;
            let unwritten = self.left_unwritten().await;
            self.parts.usage.report_uses().await;
            // First, so that no write is acknowledged after the metadata servers have determined
            // the length of its file.
            ctx.connection.0.trigger();
            ctx.client.end_session().await;
            unwritten
        })
    }

    /// The connection to the cluster, for what is not an operation on files.
    pub fn client(&self) -> &Client {
        &self.ctx.client
    }

    /// The clock, randomness and threads of this process.
    pub fn env(&self) -> &Env {
        self.ctx.env()
    }

    /// What the programs of this client ask for. The layer above counts it.
    pub fn usage(&self) -> &client::Usage {
        &self.ctx.client.usage
    }

    /// Counts an operation of this process on an open file.
    pub fn count_own(&self, handle: HandleId, load: types::usage::Load) {
        if let Ok(handle) = self.ctx.handles.file(handle) {
            self.usage()
                .count(client::Asker::own(), handle.file.inode, load);
        }
    }

    /// The directory at which paths begin: the root, or the top of the tree to which the key of
    /// this client is limited.
    pub fn top(&self) -> InodeId {
        self.ctx.top()
    }

    /// The limits of the key of this client, as far as it knows them.
    pub fn grant(&self) -> Option<Arc<Grant>> {
        self.ctx.grant()
    }

    /// What this process leaves to the next process.
    pub fn handover(&self) -> &Handover {
        self.ctx.handover()
    }

    /// Memory for the data of `write`.
    pub fn buffers(&self) -> &BufPool {
        self.ctx.buffers()
    }

    /// Limits the memory for data that is read ahead of programs, which is 128 MiB at first. With
    /// 0, nothing is read ahead.
    pub fn limit_read_ahead(&self, bytes: usize) {
        self.ctx.read_ahead.set_limit(bytes);
    }

    /// Replaces the 60 s of all operations, once. With [`NO_LIMIT`](types::timeouts::NO_LIMIT),
    /// they wait through any outage. In any case, locks then survive an outage if the servers still
    /// have them.
    pub fn set_time_limit(&self, limit: Duration) {
        self.ctx.time_limit.get_or_init(|| limit);
        self.ctx.client.mgmtd.session().ask_before_losses();
    }

    /// How long an operation may take.
    pub fn time_limit(&self) -> Duration {
        self.ctx.time_limit()
    }

    /// From now on, each change of attributes is committed before it returns.
    pub fn sync_attributes(&self) {
        self.parts.may_defer_edits.store(false, Ordering::Relaxed);
    }

    /// From now on, this client answers changes in directories that it has to itself from memory,
    /// and commits them in batches (protocol DG1). It has to [follow its
    /// leases](Self::follow_leases).
    ///
    /// **If its host dies, the last of these changes are lost, unless a `sync` has covered them.**
    pub fn defer_changes(&self) {
        self.ctx.delegations.enable(true);
    }

    /// Lets programs make changes again after this client has discarded some, and returns these
    /// (protocol DG21). Handles that are open now never write again. If the result is not lost yet,
    /// files still have to be saved, and nothing has changed.
    pub fn lift_fence(&self) -> Option<Unwritten> {
        let (cause, is_saved) = self
            .ctx
            .delegations
            .lift_fence(self.ctx.handles.new_id().0)?;
        Some(Unwritten::of_log(cause, is_saved))
    }

    /// Runs `work` as one operation: all its requests to servers share one time limit of 60 s, and
    /// `disconnect` waits for it. Without this function, each request has its own time limit of
    /// 60 s.
    ///
    /// Returns `None` and drops `work` after `disconnect` was called.
    pub fn operation<F: Future>(
        &self,
        work: F,
    ) -> Option<impl Future<Output = F::Output> + use<F>> {
        Some(self.begin_operation()?.run(work))
    }

    /// Begins an [`operation`](Self::operation) whose work is passed later. Returns `None` after
    /// `disconnect` was called.
    pub fn begin_operation(&self) -> Option<BegunOperation> {
        self.begin_within(self.time_limit())
    }

    /// Begins an operation for data that a page cache writes back, which may take at least an hour.
    /// The program has written this data long ago and cannot write it again.
    pub fn begin_write_back(&self) -> Option<BegunOperation> {
        self.begin_within(SEND_LIMIT.max(self.time_limit()))
    }

    /// Like `begin_operation`, with another time limit.
    pub fn begin_within(&self, limit: Duration) -> Option<BegunOperation> {
        Some(BegunOperation {
            under_way: self.ctx.user_limits.begin()?,
            deadline: self.env().now() + limit,
        })
    }

    /// What makes an operation repeatable that carries out request `number` of the kernel. `None`
    /// if this process has no next process.
    pub fn origin(&self, number: u64) -> Option<Arc<Origin>> {
        self.ctx.client.meta.origins().begin(number)
    }

    /// Runs `work`, which may contain an [`operation`](Self::operation), so that the next process
    /// can repeat it.
    pub async fn on_behalf_of<F: Future>(origin: Option<Arc<Origin>>, work: F) -> F::Output {
        match origin {
            Some(origin) => operation::run_for(origin, work).await,
            None => work.await,
        }
    }

    /// The origin on whose behalf this task runs. It must live until the request has its answer, or
    /// the next process would run it again.
    pub fn present_origin() -> Option<Arc<Origin>> {
        operation::origin()
    }

    /// What is known of names and attributes.
    pub fn cache(&self) -> &Cache {
        &self.ctx.cache
    }

    /// The metadata servers, for requests that are not operations on files.
    pub fn metadata_servers(&self) -> MetaClient {
        self.ctx.client.meta.clone()
    }

    /// What may be used again without asking.
    pub fn leases(&self) -> &MetaLeases {
        self.ctx.leases()
    }

    /// Waits until `user` may start another operation. The operation counts until the permit is
    /// dropped.
    ///
    /// # Errors
    /// `DeadlineExceeded` when the operation reaches its time limit first.
    pub async fn admit(&self, user: Tenant, needs: Needs) -> Result<Portion, Status> {
        let permit = self.ctx.user_limits.permit(user, needs);
        operation::wait(self.env(), permit).await
    }

    /// The route of a read or write that begins at `offset`. `kind` is a variant of `Route`.
    pub fn route(&self, handle: HandleId, offset: u64, kind: fn(NodeId) -> Route) -> Route {
        let head = self
            .ctx
            .handles
            .file(handle)
            .ok()
            .filter(|open| open.file.layout.is_valid())
            .and_then(|open| {
                let (layout, map) = (&open.file.layout, self.ctx.client.routing.current());
                let index = u32::try_from(offset / u64::from(layout.chunk_size)).ok()?;
                let head = layout.chain_of(&map, index)?.targets.first()?;
                Some(map.targets.get(&head.id)?.node)
            });
        head.map_or(Route::Any, kind)
    }

    /// Runs an operation within the limits of its user. It begins only when the user has a free
    /// permit, but takes that only if it has to wait, so one that ends at once needs none.
    pub async fn admitted(&self, user: Tenant, needs: Needs, work: Work<'_, ()>) {
        let mut permit = None;
        if !self.ctx.user_limits.has_permit(user, needs) {
            let _waiting = trace::step("limit of requests", Subject::None);
            // If this fails, the time limit of the operation has passed, and its first step returns
            // the error.
            permit = Some(self.admit(user, needs).await.ok());
        }
        let held = async {
            let permit = match permit {
                Some(permit) => permit,
                None => self.admit(user, needs).await.ok(),
            };
            self.hold(user, needs, permit).await;
        };
        select(work, pin!(held)).await;
    }

    /// Holds the permit of an operation until the future is dropped. A call such as `fsync` may
    /// wait for writes that are stuck, or that need a permit themselves. So it gives its own back
    /// after a while, and counts against a higher limit (protocol HM7).
    async fn hold(&self, user: Tenant, needs: Needs, permit: Option<Portion>) {
        if let Needs::Metadata | Needs::Storage(Route::Any) = needs {
            while !self.ctx.client.routing.has_long_wait(UpdateChunks::NAME) {
                self.env().sleep(PARKED_AFTER).await;
                // A slow metadata server must not get more requests.
                if needs != Needs::Metadata {
                    break;
                }
            }
            let _parked = Box::pin(self.ctx.user_limits.parked.take(user, Route::Any, 0, 1)).await;
            drop(permit);
            return pending().await;
        }
        pending().await
    }

    /// Waits for memory for `bytes` of data that a program writes. The memory counts as used until
    /// the permit is dropped.
    pub async fn reserve_memory(&self, bytes: usize) -> Permit {
        self.ctx.user_limits.memory(bytes).await
    }

    /// Waits for memory for `bytes` that a program of `user` reads. The memory counts as used until
    /// the permit is dropped.
    ///
    /// # Errors
    /// `DeadlineExceeded` when the operation reaches its time limit first.
    pub async fn reserve_read(&self, user: Tenant, bytes: usize) -> Result<Permit, Status> {
        let permit = self.ctx.user_limits.read_memory(user, bytes);
        operation::wait(self.env(), permit).await
    }

    /// Whether a file is open for writing here, or was and has writes that are not reported.
    pub fn is_written(&self, inode: InodeId) -> bool {
        self.ctx.is_written(inode)
    }
}

#[cfg(test)]
mod tests;
