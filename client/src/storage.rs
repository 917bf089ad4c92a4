//! Reads and writes ranges of files. Ranges are striped over chains, and requests are retried until
//! they succeed or their deadline has passed.
//!
//! A write is acknowledged when it is durable and committed on every serving replica. Each update
//! runs exactly once, however often it is sent (`channel`). A read asks any serving replica
//! (`target_choice`), asks a second one when the first is late (`hedge`), and compares the bytes
//! with their checksum. Requests for one node that are made at the same time are sent as a batch
//! (`gather`), and each entry of a batch has a result of its own.

mod batch_limit;
mod begun;
mod channel;
mod content;
mod encode;
mod fetch;
mod hedge;
mod layers;
mod query;
mod read;
mod removal;
mod scatter;
mod target_choice;
#[cfg(test)]
mod tests;
mod window;
mod write;
mod write_request;

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use common::{
    env::{Env, Instant, PerThread},
    sync::Mutex,
};
use discovery::{OPERATION_LIMIT, Retries, RoutingCache, gather::Gather};
use handover::Handover;
use net::Endpoint;
use tokio::sync::Semaphore;
use types::{
    capability::{Capability, Right},
    envelope::RequestFields,
    id::{ClientId, InodeId, RequestId},
    routing::RoutingInfo,
    rpc::Caller,
    status::Status,
    timeouts::is_unlimited,
    user::Identity,
};

use self::window::Windows;
use crate::{
    meta::MetaClient,
    requester::Requester,
    storage::{
        channel::ChannelPool, hedge::Hedging, read::Reader, target_choice::TargetChoice,
        write_request::UpdateEntry,
    },
};

pub use self::{
    begun::{AppendRecord, BegunUpdate},
    content::{Content, ReadTarget},
    layers::{Layers, is_outdated},
    read::{Found, RangeRead, ReadRange, Reads, join},
    target_choice::ReplicaChoice,
    write::{RangeWritten, WriteRange, Writes},
};

/// Requests of one operation that are under way at a time: enough to use every chain of a stripe.
const PARTS_MAX: usize = 16;

/// Longer than any pause between two attempts of an update.
const REFUSAL_KEPT: Duration = Duration::from_secs(15);

/// Time limits, and how replicas are chosen. Only tests need anything but the defaults.
#[derive(Clone, Debug)]
pub struct StorageOptions {
    /// An operation fails after this long (protocol F3).
    pub operation_limit: Duration,

    /// How long a replica may take to answer a read before another one is asked. Large reads get
    /// twice as long, and more while others are slow too.
    pub read_attempt: Duration,
    /// Which replica a read asks.
    pub replica_choice: ReplicaChoice,
    /// Percent of the ranges that may also be read at a second replica, when the first one takes
    /// longer than 95 % of the recent reads of that size. 0: none.
    pub hedge_percent: u32,
    /// A read is never late before this time.
    pub hedge_delay_min: Duration,
    /// Keeps the updates whose outcome is not known.
    pub handover: Handover,
    /// Where capabilities come from. `None` for a process that cannot have a grant.
    pub capabilities: Option<MetaClient>,
}

impl Default for StorageOptions {
    fn default() -> Self {
        Self {
            operation_limit: OPERATION_LIMIT,

            read_attempt: Duration::from_secs(3),
            replica_choice: ReplicaChoice::default(),
            hedge_percent: 5,
            hedge_delay_min: Duration::from_millis(5),
            handover: Handover::default(),
            capabilities: None,
        }
    }
}

/// Reads and writes the chunks of files on their chains, with retries until a deadline. Cheap to
/// clone. Clones share their channels and their measurements of replicas.
#[derive(Clone, Debug)]
pub struct StorageClient {
    shared: Arc<Shared>,
    /// The deadline of a larger operation that its operations are parts of.
    until: Option<Instant>,
}

#[derive(Debug)]
struct Shared {
    env: Env,
    endpoint: Endpoint,
    routing: RoutingCache,
    client: ClientId,
    options: StorageOptions,
    next_request: AtomicU64,
    channels: ChannelPool,
    choice: TargetChoice,
    hedging: Hedging,
    reader: Reader,
    updates: Mutex<Gather<UpdateEntry>>,
    read_windows: Windows,
    write_windows: Windows,
    /// The user of this process.
    user: u32,
    /// When an update of each file has last failed for another reason than an outage.
    refusals: Mutex<BTreeMap<InodeId, Instant>>,
    /// One permit for each stripe that is being coded.
    encoding: Semaphore,
    /// For the reads of each I/O thread, with a state machine and connections of its own
    /// (protocol BA5).
    readers: PerThread<StorageClient>,
    /// For the small updates of each I/O thread, with queues and connections of its own.
    writers: PerThread<StorageClient>,
}

impl StorageClient {
    /// Creates a client of the storage nodes in the map. No other process may ever use the id
    /// `client`, because replicas recognise repeated updates by it.
    pub fn new(
        env: &Env,
        endpoint: Endpoint,
        routing: RoutingCache,
        client: ClientId,
        options: StorageOptions,
    ) -> Self {
        let choice = TargetChoice::new(options.replica_choice);
        let shared = Shared {
            env: env.clone(),
            endpoint,
            routing,
            client,
            next_request: AtomicU64::new(1),
            channels: ChannelPool::new(env),
            reader: Reader::new(env, choice.clone(), options.read_attempt),
            choice,
            hedging: Hedging::new(options.hedge_percent, options.hedge_delay_min),
            updates: Mutex::default(),
            read_windows: Windows::new(env),
            write_windows: Windows::new(env),
            user: rustix::process::geteuid().as_raw(),
            refusals: Mutex::default(),
            encoding: Semaphore::new(encode::STRIPES_MAX),
            readers: PerThread::default(),
            writers: PerThread::default(),
            options,
        };
        Self {
            shared: Arc::new(shared),
            until: None,
        }
    }

    /// The same client for the parts of an operation that ends at `deadline`. The parts have no
    /// time limits of their own.
    #[must_use]
    pub fn until(&self, deadline: Instant) -> Self {
        Self {
            shared: self.shared.clone(),
            until: Some(deadline),
        }
    }

    /// Whether updates of a file fail for another reason than an outage, such as damage or space.
    pub fn is_refused(&self, file: InodeId) -> bool {
        self.shared
            .refusals
            .lock()
            .get(&file)
            .is_some_and(|at| self.shared.env.now() < *at + REFUSAL_KEPT)
    }

    fn deadline(&self) -> Instant {
        self.until.unwrap_or_else(|| self.shared.deadline())
    }
}

impl Shared {
    /// What reads use that begin on this thread.
    fn for_reads(self: &Arc<Self>) -> &Arc<Self> {
        self.of_thread(&self.readers, Endpoint::for_one_thread)
    }

    /// What sends the small updates of this thread.
    fn for_small_updates(self: &Arc<Self>) -> &Arc<Self> {
        self.of_thread(&self.writers, Endpoint::for_updates_of_thread)
    }

    /// The client of this I/O thread; on other threads this one. No update may take one of its
    /// channels, because their numbers are those of this client's channels too.
    fn of_thread<'a>(
        self: &'a Arc<Self>,
        clients: &'a PerThread<StorageClient>,
        endpoint: fn(&Endpoint) -> Endpoint,
    ) -> &'a Arc<Self> {
        let make = || {
            let (endpoint, routing) = (endpoint(&self.endpoint), self.routing.clone());
            StorageClient::new(
                &self.env,
                endpoint,
                routing,
                self.client,
                self.options.clone(),
            )
        };
        clients.get(make).map_or(self, |it| &it.shared)
    }

    fn user(&self) -> u32 {
        Requester::user().unwrap_or(self.user)
    }

    /// A storage node uses the user only to share its disks.
    fn caller_for(&self, uid: u32) -> Caller {
        let mut caller = self.caller();
        caller.identity.uid = uid;
        caller
    }

    fn check_admitted(&self) -> Result<(), Status> {
        self.options
            .capabilities
            .as_ref()
            .map_or(Ok(()), MetaClient::check_admitted)
    }

    /// The end of a wait for a bucket or for space, which also a hard mount limits (protocol HM2).
    fn limited(&self, deadline: Instant) -> Instant {
        let now = self.env.now();
        if is_unlimited(deadline.saturating_duration_since(now)) {
            now + OPERATION_LIMIT
        } else {
            deadline
        }
    }

    fn note_refusal(&self, file: InodeId) {
        let (mut refusals, now) = (self.refusals.lock(), self.env.now());
        refusals.retain(|_, at| now < *at + REFUSAL_KEPT);
        refusals.insert(file, now);
    }

    fn caller(&self) -> Caller {
        Caller {
            // That of the session, by which it can be evicted.
            client: self
                .options
                .capabilities
                .as_ref()
                .map_or(self.client, MetaClient::client),
            request: RequestId(self.next_request.fetch_add(1, Ordering::Relaxed)),
            identity: Identity::root(),
            grant: None,
            fields: RequestFields::default(),
        }
    }

    fn deadline(&self) -> Instant {
        self.env.now() + self.options.operation_limit
    }

    /// What the next attempt shows to a server. See `MetaClient::capability`.
    async fn capability(
        &self,
        inode: InodeId,
        right: Right,
        deadline: Instant,
    ) -> Result<Option<Capability>, Status> {
        match &self.options.capabilities {
            Some(meta) => meta.capability(inode, right, deadline).await,
            None => Ok(None),
        }
    }

    /// What the next attempt shows to a server. `None` if a metadata server has to be asked first.
    /// `None` if that is necessary.
    fn known_capability(&self, inode: InodeId, right: Right) -> Option<Option<Capability>> {
        let meta = self.options.capabilities.as_ref();
        meta.map_or(Some(None), |meta| meta.granted().shown_for(inode, right))
    }

    /// Notes that an attempt has failed, so that the next one gets another capability if that was
    /// the reason.
    fn failed_with(&self, shown: Option<Capability>, inode: InodeId, status: &Status) {
        if let Some(meta) = &self.options.capabilities {
            meta.granted().failed(inode, shown, status);
        }
    }

    fn retries(&self, operation: &'static str, deadline: Instant) -> Retries<'_> {
        Retries::new(&self.env, &self.routing, operation, deadline)
    }

    /// Waits for the reply of a node, and fails as soon as `holds` is false for the newest map (see
    /// `RoutingCache::moved`).
    async fn while_it_holds<T, E: From<Status>>(
        &self,
        holds: impl Fn(&RoutingInfo) -> bool,
        asked: impl Future<Output = Result<T, E>>,
    ) -> Result<T, E> {
        tokio::select! {
            biased;
            answer = asked => answer,
            moved = self.routing.moved(holds) => Err(moved.into()),
        }
    }
}
