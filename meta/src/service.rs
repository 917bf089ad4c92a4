//! Runs the operations on the namespace: in transactions, with retries and stored results. Gets for
//! them what they need from outside.

mod admissions;
mod attempts;
mod call;
mod capabilities;
mod changes;
pub mod duty;
mod failures;
pub mod inode_ids;
mod inspection;
mod leasing;
mod lock_waits;
pub mod merge;
mod peers;
mod rising_clock;
mod routes;
pub mod truncate;
mod write_back;

use std::{
    collections::BTreeSet,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use common::{
    env::{Env, Instant},
    sync::Mutex,
};
use futures::future::BoxFuture;
use kv::{Kv, Transaction};
use role::FairQueue;
use tokio::sync::Notify;
use types::{
    id::{ClientId, InodeId, ProcessId, SessionId},
    inode::{Inode, InodeData},
    layer::Stack,
    layout::Layout,
    rpc::{
        Caller,
        meta::{SetAttr, SetAttrRequest, StatFs, StatFsReply, Sync, SyncRequest},
    },
};

pub use self::routes::router;
use self::{
    failures::Failures, inode_ids::InodeIds, lock_waits::LockWaits, rising_clock::RisingClock,
    truncate::Truncates,
};
use crate::{
    backup::versions::Versions,
    error::{MetaError, Need},
    filesets::freezer::Freezer,
    leases::{Author, LeaseServer, LeasedKv},
    limiters::{Growth, Limiters},
    operation::{
        AskedChains, Context, Operation,
        executor::{Attempt, Server, Step, execute, keep_result, own_caller},
    },
    ops::files::close,
    remote::{chunks::Chunks, cluster::Cluster},
    rules::{chain_picker::ChainPicker, free_space},
    store::{
        self,
        garbage::{Entry, Garbage},
    },
};

/// The result of an operation.
struct Ran<T> {
    response: T,
    /// It is as new as the request, and the client may get a lease on it. The response of an
    /// earlier attempt can be older.
    is_new: bool,
}

impl<T> Ran<T> {
    fn new(response: T, is_new: bool) -> Self {
        Self { response, is_new }
    }
}

/// The namespace, with the state that this server keeps in memory.
#[derive(Debug)]
pub struct Namespace {
    pub(crate) env: Env,
    /// Its commits wait until the clients have been told.
    pub(crate) kv: LeasedKv,
    /// What clients may know without asking.
    pub leases: Arc<LeaseServer>,
    pub(crate) chunks: Arc<dyn Chunks>,
    pub(crate) cluster: Arc<dyn Cluster>,
    pub(crate) truncates: Truncates,
    pub(crate) freezer: Freezer,
    /// Wakes the worker of each `Lane`.
    pub(crate) tasks: [Notify; 3],
    pub(crate) pause_ended: Notify,
    /// Held during a step of a walk.
    pub(crate) walking: tokio::sync::Mutex<()>,
    /// Until then, changes wait for a step of a walk that keeps conflicting with them.
    pub(crate) walk_goes_first: Mutex<Option<Instant>>,
    /// Wakes the garbage collector.
    pub(crate) garbage: Notify,
    /// Versions of the store that clients read for backups.
    pub versions: Arc<Versions>,
    /// The inode ids that this server hands out.
    pub ids: Arc<InodeIds>,
    pub(crate) failures: Failures,
    pub(crate) lock_waits: LockWaits,
    pub(crate) limiters: Limiters,
    pub(crate) picker: ChainPicker,
    clock: RisingClock,
    /// Shares this server among users.
    queue: FairQueue,
    merging: Arc<merge::Queues>,
    /// The number of requests so far.
    served: AtomicU64,
    /// When the last batch of a mount has arrived.
    pub(crate) last_batch: Mutex<Option<Instant>>,
}

impl Namespace {
    /// The namespace in `kv`, with the chunks of its files in `chunks`.
    pub fn new(
        env: &Env,
        kv: Arc<dyn Kv>,
        chunks: Arc<dyn Chunks>,
        cluster: Arc<dyn Cluster>,
        picker: ChainPicker,
    ) -> Arc<Self> {
        let leases = Arc::new(LeaseServer::new(env));
        let leased = LeasedKv::new(kv, leases.clone());
        let kv: Arc<dyn Kv> = Arc::new(leased.clone());
        let freezer = Freezer {
            env: env.clone(),
            kv: leased.clone(),
            chunks: chunks.clone(),
            cluster: cluster.clone(),
        };
        Arc::new(Self {
            env: env.clone(),
            leases,
            truncates: Truncates::new(freezer.clone()),
            freezer,
            tasks: Default::default(),
            pause_ended: Notify::new(),
            walking: Default::default(),
            walk_goes_first: Default::default(),
            garbage: Notify::new(),
            versions: Arc::new(Versions::new(env)),
            ids: Arc::new(InodeIds::new(env, kv, cluster.clone())),
            failures: Failures::default(),
            lock_waits: LockWaits::default(),
            limiters: Limiters::default(),
            picker,
            clock: RisingClock::default(),
            merging: Arc::default(),
            served: AtomicU64::new(0),
            last_batch: Mutex::default(),
            queue: FairQueue::new(Duration::from_millis(20), 64),
            kv: leased,
            chunks,
            cluster,
        })
    }

    /// Returns the number of requests so far. Background tasks use it to find out whether clients
    /// are active.
    pub(crate) fn served(&self) -> u64 {
        self.served.load(Ordering::Relaxed)
    }

    /// Returns whether this server has a background duty (`duty`).
    pub(crate) fn is_in_charge(&self, duty: u8) -> bool {
        self.other_owner(duty.into()).is_none()
    }

    /// The other server that has a duty, according to the map that this one knows. `None` if it is
    /// this one.
    fn other_owner(&self, duty: u64) -> Option<ProcessId> {
        let peers = self.leases.peers()?;
        duty::other_owner(duty, &self.cluster.routing(), self.cluster.node(), |node| {
            peers.process_of(node)
        })
    }

    /// Runs an operation until it succeeds, fails permanently, or the deadline passes.
    ///
    /// # Errors
    /// The error of the operation.
    pub async fn run<M: Operation>(
        &self,
        caller: &Caller,
        deadline: Instant,
        request: &M::Request,
    ) -> Result<M::Response, MetaError> {
        let ran = self.run_once::<M>(caller, deadline, request).await?;
        Ok(ran.response)
    }

    /// Sets attributes. If that truncates the file, also finishes the truncate.
    ///
    /// # Errors
    /// The error of the operation, or of storage.
    pub async fn set_attr(
        &self,
        caller: &Caller,
        deadline: Instant,
        request: &SetAttrRequest,
    ) -> Result<Inode, MetaError> {
        Ok(self
            .set_attr_once(caller, deadline, request)
            .await?
            .response)
    }

    async fn set_attr_once(
        &self,
        caller: &Caller,
        deadline: Instant,
        request: &SetAttrRequest,
    ) -> Result<Ran<Inode>, MetaError> {
        let changed = self.change_once::<SetAttr>(caller, deadline, request);
        let changed = match changed.await {
            Ok(changed) => changed,
            Err(error) => {
                return Err(self
                    .make_final::<SetAttr>(caller, deadline, request, error)
                    .await);
            }
        };
        let inode = &changed.response;
        if let InodeData::File {
            truncating: Some(_),
            ..
        } = inode.data
        {
            // The operation has stored the time of the entry as ctime.
            let entry = Entry {
                queued_ns: inode.times.ctime_ns,
                inode: inode.id,
                garbage: Garbage::Truncate,
            };
            let author = Author::of(caller, deadline);
            let finished = self.truncates.finish(inode.id, Some(entry), Some(author));
            let (response, is_new) = match finished.await {
                // The file was cut and then removed. With an error, the client would cut the file
                // that has the name now.
                Err(MetaError::Stale { .. }) => (as_cut(changed.response), false),
                finished => (finished?, true),
            };
            return Ok(Ran::new(response, is_new));
        }
        Ok(changed)
    }

    /// Handles a report of a length. For fsync, waits until all commits so far are on stable
    /// storage.
    ///
    /// # Errors
    /// The error of the operation, or of the sync.
    pub async fn sync(
        &self,
        caller: &Caller,
        deadline: Instant,
        request: &SyncRequest,
    ) -> Result<Inode, MetaError> {
        Ok(self.sync_once(caller, deadline, request).await?.response)
    }

    async fn sync_once(
        &self,
        caller: &Caller,
        deadline: Instant,
        request: &SyncRequest,
    ) -> Result<Ran<Inode>, MetaError> {
        match request.length {
            Some(_) => self.change_once::<Sync>(caller, deadline, request).await,
            None => self.run_once::<Sync>(caller, deadline, request).await,
        }
    }

    /// Returns the space for statfs(2): that of the disks, divided by the number of replicas.
    ///
    /// # Errors
    /// The error of the manager.
    pub async fn stat_fs(
        &self,
        caller: &Caller,
        deadline: Instant,
    ) -> Result<StatFsReply, MetaError> {
        let counted = self.run::<StatFs>(caller, deadline, &()).await?;
        let space = self.cluster.space(deadline).await?;
        let replicas = u64::from(space.replicas.max(1));
        let disks = space.disks.iter().filter(|disk| disk.failure.is_none());
        // The numbers come from the network, so the sum must not overflow.
        let free = disks.map(free_space::of_disk).fold(0, u64::saturating_add);
        let routing = self.cluster.routing();
        Ok(StatFsReply {
            capacity_bytes: space.capacity_bytes / replicas,
            free_bytes: free / replicas,
            available_bytes: self.picker.available(&routing, &space).min(free / replicas),
            inode_count: counted.inode_count,
            full_chains: free_space::full_chains(&routing, &space),
            filling_chains: routing.chains.keys().copied().collect(),
        })
    }

    /// Ends the session of a client that is gone (protocol M7).
    ///
    /// # Errors
    /// When the store or storage fails.
    pub async fn end_lost_session(
        &self,
        caller: &Caller,
        deadline: Instant,
        inode: InodeId,
        session: SessionId,
    ) -> Result<(), MetaError> {
        self.execute_as(caller, None, deadline, &EndLost { inode, session })
            .await
    }

    /// Runs a transaction of this server's own, as root, until it has all that it needs. All
    /// clients are told of its changes.
    pub(crate) async fn run_own<T: Send>(
        &self,
        deadline: Instant,
        work: impl for<'a> Fn(
            &'a mut dyn Transaction,
            &'a Context<'a>,
        ) -> BoxFuture<'a, Result<T, MetaError>>
        + Send
        + std::marker::Sync,
    ) -> Result<T, MetaError> {
        let own = OwnWork {
            work,
            result: Mutex::new(None),
        };
        self.execute_as(&own_caller(ClientId(0)), None, deadline, &own)
            .await?;
        let result = own.result.into_inner();
        Ok(result.expect("only a run with a result is committed"))
    }

    /// Runs one operation that creates no inode.
    async fn execute_as(
        &self,
        caller: &Caller,
        author: Option<Author>,
        deadline: Instant,
        attempt: &dyn Attempt,
    ) -> Result<(), MetaError> {
        let ctx = self.context(caller, InodeId(0));
        execute(self, author, &mut [Step { ctx, attempt }], deadline)
            .await
            .map(drop)
    }

    async fn ask_chains(
        &self,
        layout: &Layout,
        stack: &Stack,
        count: bool,
    ) -> Result<(u64, Option<u64>), MetaError> {
        // The stored length covers the frozen layers.
        let last = match stack.top {
            Some(top) => self.chunks.last_chunk(top, layout).await?,
            None => None,
        };
        let held = if count {
            Some(crate::remote::chunks::held_by(&*self.chunks, stack, layout).await?)
        } else {
            None
        };
        Ok((last.map_or(0, |last| last.file_length(layout)), held))
    }

    async fn provide(
        &self,
        ctx: &mut Context<'_>,
        need: Need,
        deadline: Instant,
    ) -> Result<(), MetaError> {
        if self.env.now() >= deadline {
            return Err(MetaError::Needs(need));
        }
        let may_be_long = matches!(
            need,
            Need::Settle(_)
                | Need::Walk(_)
                | Need::PauseEnd
                | Need::Freeze(_)
                | Need::Fill(_)
                | Need::FillClones(_)
                | Need::Measure(_)
        );
        match need {
            Need::FinishTruncate(inode) => {
                self.truncates.finish(inode, None, None).await?;
            }
            Need::AskChains {
                inode,
                layout,
                stack,
                truncate_version,
                content,
                count,
            } => {
                let ((length, held), stack_version) = (
                    self.ask_chains(&layout, &stack, count).await?,
                    stack.version,
                );
                ctx.asked = Some(AskedChains {
                    inode,
                    truncate_version,
                    stack_version,
                    content,
                    length,
                    held,
                });
            }
            Need::Freeze(inode) => {
                self.freezer
                    .freeze(&[inode], Some(Author::of(ctx.caller, deadline)))
                    .await?
            }
            Need::Fill(directory) => self.fill(directory, deadline).await?,
            Need::FillClones(id) => self.fill_clones(id, deadline).await?,
            Need::EndFileset(top) => self.end_unused(top, deadline).await?,
            Need::Measure(id) => self.await_measurement(id, deadline).await?,
            Need::Fileset(top, label) => self.begin_fileset(top, label, deadline).await?,
            Need::Join(directory, id) => self.join(directory, id, deadline).await?,
            Need::Walk(id) => self.finish_walk(id, deadline).await?,
            Need::Settle(fileset) => self.settle(fileset, deadline).await?,
            Need::PauseEnd => self.until_pause_may_end().await,
            Need::Inodes(count) => {
                while ctx.more_inodes.len() < count {
                    ctx.more_inodes.push(self.ids.next(None, deadline).await?);
                }
            }
            Need::Permit(growth) => self.add_permit(ctx, growth, deadline).await?,
            Need::Release { inode, clients } => self.release(ctx, inode, clients, deadline).await?,
            Need::Locks { inode, client } => {
                let are_stored = self.ask_for_locks(inode, client, deadline).await?;
                ctx.locks_are_kept = !are_stored;
            }
        }
        if may_be_long {
            ctx.now_ns = self.clock.now(&self.env);
        }
        Ok(())
    }

    /// Asks the writers of a file to finish their releases (protocol CL12).
    async fn release(
        &self,
        ctx: &mut Context<'_>,
        inode: InodeId,
        clients: BTreeSet<ClientId>,
        deadline: Instant,
    ) -> Result<(), MetaError> {
        // A client of the previous server hears no question before it has a term here.
        let (own, now) = (Some(ctx.caller.client), self.env.now());
        self.leases.until_terms_end(own, false, now).await;
        let holders = clients.into_iter().map(|client| (client, inode));
        self.ask_for_unused(holders.collect(), deadline).await?;
        ctx.released.push(inode);
        Ok(())
    }

    async fn add_permit(
        &self,
        ctx: &mut Context<'_>,
        mut growth: Growth,
        deadline: Instant,
    ) -> Result<(), MetaError> {
        if let Some(held) = ctx.admissions.iter().find(|held| held.id == growth.id) {
            // The operation still needs what it has asked for before.
            growth.needed = growth.needed.plus(held.amount.minus(growth.needed));
        }
        // Operations wait for permits in the order of their ids, so they never wait for
        // each other in a circle.
        ctx.admissions.retain(|held| held.id < growth.id);
        let admission = Box::pin(self.admit_anywhere(growth, deadline)).await?;
        ctx.admissions.push(Arc::new(admission));
        Ok(())
    }
}

impl Server for Namespace {
    fn store(&self) -> &LeasedKv {
        &self.kv
    }

    fn context<'a>(&'a self, caller: &'a Caller, fresh: InodeId) -> Context<'a> {
        Context {
            env: &self.env,
            caller,
            node: self.cluster.node(),
            now_ns: self.clock.now(&self.env),
            deferred_ns: None,
            fresh,
            more_inodes: Vec::new(),
            seed: self.env.random_u64(),
            routing: self.cluster.routing(),
            picker: &self.picker,
            asked: None,
            admissions: Vec::new(),
            queued: AtomicBool::new(false),
            has_tasks: AtomicBool::new(false),
            replayed: AtomicBool::new(false),
            hides_names: AtomicBool::new(false),
            released: Vec::new(),
            locks_are_kept: false,
            is_short: self.kv.is_short(),
            open_elsewhere: Arc::new(self.leases.open_elsewhere()),
        }
    }

    fn satisfy<'a>(
        &'a self,
        ctx: &'a mut Context<'_>,
        need: Need,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<(), MetaError>> {
        Box::pin(self.provide(ctx, need, deadline))
    }

    fn end_session(&self, inode: InodeId, session: SessionId) -> Box<dyn Attempt + Send> {
        Box::new(EndLost { inode, session })
    }

    fn wake(&self, ctx: &Context<'_>) {
        if ctx.queued.load(Ordering::Relaxed) {
            self.garbage.notify_one();
        }
        if ctx.has_tasks.load(Ordering::Relaxed) {
            self.tasks.iter().for_each(Notify::notify_one);
            self.pause_ended.notify_waiters();
        }
    }
}

/// An inode as it is at the end of the truncate that it says is under way.
fn as_cut(mut inode: Inode) -> Inode {
    if let InodeData::File {
        length, truncating, ..
    } = &mut inode.data
        && let Some(intent) = truncating.take()
    {
        *length = intent.length;
    }
    inode
}

/// The work of `Namespace::run_own`, and the result of its last run.
struct OwnWork<F, T> {
    work: F,
    result: Mutex<Option<T>>,
}

impl<F, T: Send> Attempt for OwnWork<F, T>
where
    F: for<'a> Fn(&'a mut dyn Transaction, &'a Context<'a>) -> BoxFuture<'a, Result<T, MetaError>>
        + std::marker::Sync,
{
    fn run<'a>(
        &'a self,
        txn: &'a mut dyn Transaction,
        ctx: &'a Context<'_>,
    ) -> BoxFuture<'a, Result<(), MetaError>> {
        keep_result((self.work)(txn, ctx), &self.result)
    }
}

/// Ends a session whose client sends no report.
struct EndLost {
    inode: InodeId,
    session: SessionId,
}

impl Attempt for EndLost {
    fn run<'a>(
        &'a self,
        txn: &'a mut dyn Transaction,
        ctx: &'a Context<'_>,
    ) -> BoxFuture<'a, Result<(), MetaError>> {
        Box::pin(async move {
            match store::inode::load(txn, self.inode, kv::ReadMode::Serializable).await? {
                Some(inode) => {
                    close::end(txn, ctx, inode, self.session, close::Ending::Lost).await?;
                }
                None => store::session::clear(txn, self.inode, self.session),
            }
            Ok(())
        })
    }
}
