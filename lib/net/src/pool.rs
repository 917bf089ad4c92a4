//! Connections to peers: one for small calls and some for bulk data. They are opened when needed
//! and shared by all callers.
//!
//! Each connection slot of a peer is in one of these states:
//!
//! | state | what a call does |
//! | --- | --- |
//! | idle | starts to connect |
//! | open | uses the connection, or starts to connect when it has closed meanwhile |
//! | connecting | waits for the attempt under way, which runs in its own task and so continues when the call is dropped |
//! | pausing | fails at once with the last failure; after the pause the next call starts to connect |
//!
//! So a dead peer costs one attempt per pause, and only while there are calls. Pauses double up to
//! `reconnect_ms_max`.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use common::{
    backoff::Backoff,
    buf::{BufPool, SharedMemory},
    env::{Env, Instant},
    sync::Mutex,
};
use rustc_hash::FxHashMap;
use tokio::sync::watch;
use types::{
    access::{PATH_SEPARATOR, without_key},
    status::{Status, StatusCode},
};

use crate::{
    config::NetConfig,
    connection::{
        Connection, Transports,
        framed::{self, Context},
        unreachable,
    },
    frame::Lane,
    protection::Protection,
    soon::Soon,
};

type Attempt = watch::Receiver<Option<Result<Arc<dyn Connection>, Status>>>;

/// The first pause after a failed attempt.
const RECONNECT_FIRST: Duration = Duration::from_millis(10);

/// The most peers that are kept. When there are more, those without an open connection are
/// forgotten.
const PEERS_MAX: usize = 4096;

pub(crate) struct Pool {
    shared: Arc<ConnectOptions>,
    peers: Mutex<FxHashMap<String, Arc<Peer>>>,
}

struct ConnectOptions {
    env: Env,
    config: Arc<NetConfig>,
    transports: Transports,
    /// The buffers of calls, if servers of this host can be given access to them.
    memory: Option<Arc<SharedMemory>>,
    purpose: Purpose,
}

/// What the connections of a pool are for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// The calls of all threads.
    Shared,
    /// The calls of one thread.
    Thread,
    /// The updates of one thread, which a server treats like the calls of all threads.
    UpdatesOfThread,
    /// The calls of the thread of heartbeats. A silent connection is used until there is another
    /// one (protocol M10).
    Heartbeats,
}

pub(crate) struct Peer {
    pub(crate) address: Arc<str>,
    /// The address without a key, for people.
    pub(crate) name: Arc<str>,
    /// Then only its paths have connections.
    pub(crate) has_several_paths: bool,
    /// The first is for small calls, the others are for bulk data.
    slots: Vec<Mutex<Slot>>,
    next_bulk: AtomicUsize,
}

struct Slot {
    state: SlotState,
    /// A connection that may be better is being made. Calls use the present one until then.
    is_replacing: bool,
    backoff: Backoff,
}

enum SlotState {
    Idle,
    Open(Arc<dyn Connection>),
    Connecting(Attempt),
    Pausing { until: Instant, failure: Status },
}

impl Pool {
    pub(crate) fn new(
        env: Env,
        config: Arc<NetConfig>,
        transports: Transports,
        buffers: &BufPool,
        purpose: Purpose,
    ) -> Self {
        // A mount has its buffers in such memory for the next process, whatever its transports are.
        let memory = buffers.memory().filter(|_| transports.shared_memory);
        Self {
            shared: Arc::new(ConnectOptions {
                env,
                config,
                transports,
                memory: memory.cloned(),
                purpose,
            }),
            peers: Mutex::default(),
        }
    }

    /// A connection to a peer for a call whose longest buffer has `longest` bytes.
    ///
    /// # Errors
    /// Unreachable when the peer cannot be connected; DeadlineExceeded when that takes too long.
    pub(crate) fn get<'a>(
        &'a self,
        peer: &'a Arc<Peer>,
        longest: usize,
        deadline: Instant,
    ) -> Soon<'a, Result<Arc<dyn Connection>, Status>> {
        let index = if longest <= self.shared.config.bulk_threshold_bytes as usize
            || peer.slots.len() == 1
        {
            0
        } else {
            1 + peer.next_bulk.fetch_add(1, Ordering::Relaxed) % (peer.slots.len() - 1)
        };
        match self.shared.look(peer, index) {
            SlotAnswer::Open(connection) => Soon::now(Ok(connection)),
            SlotAnswer::Failed(status) => Soon::now(Err(status)),
            SlotAnswer::Wait(attempt) => Soon::later(self.wait(&peer.name, attempt, deadline)),
        }
    }

    async fn wait(
        &self,
        address: &str,
        mut attempt: Attempt,
        deadline: Instant,
    ) -> Result<Arc<dyn Connection>, Status> {
        let done = attempt.wait_for(Option::is_some);
        let result = match self.shared.env.timeout_at(deadline, done).await {
            Ok(Ok(result)) => result.clone(),
            Ok(Err(_)) => None,
            Err(_) => {
                let message = format!("{address} could not be connected in time");
                return Err(Status::new(StatusCode::DeadlineExceeded, message));
            }
        };
        result.unwrap_or_else(|| {
            Err(unreachable(format!(
                "{address}: the attempt to connect was given up"
            )))
        })
    }

    pub(crate) fn purpose(&self) -> Purpose {
        self.shared.purpose
    }

    /// Starts a task that may connect.
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.shared.spawn(task);
    }

    /// Gives up the connections to an address. Each one closes when its calls have ended.
    pub(crate) fn disconnect(&self, address: &str) {
        let peer = self.peers.lock().remove(address);
        drop(peer);
    }

    /// The peer at an address.
    pub(crate) fn peer(&self, address: &str) -> Arc<Peer> {
        let mut peers = self.peers.lock();
        if let Some(peer) = peers.get(address) {
            return peer.clone();
        }
        if peers.len() >= PEERS_MAX {
            peers.retain(|_, peer| peer.is_used());
        }
        let config = &self.shared.config;
        let longest = Duration::from_millis(config.reconnect_ms_max);
        let slot = || {
            Mutex::new(Slot {
                state: SlotState::Idle,
                is_replacing: false,
                backoff: Backoff::new(RECONNECT_FIRST.min(longest), longest),
            })
        };
        let peer = Arc::new(Peer {
            address: address.into(),
            name: without_key(address).into(),
            has_several_paths: address.contains(PATH_SEPARATOR),
            slots: (0..=config.bulk_connections).map(|_| slot()).collect(),
            next_bulk: AtomicUsize::new(0),
        });
        peers.insert(address.to_owned(), peer.clone());
        peer
    }
}

enum SlotAnswer {
    Open(Arc<dyn Connection>),
    Failed(Status),
    Wait(Attempt),
}

impl Peer {
    fn is_used(&self) -> bool {
        self.slots.iter().any(|slot| match &slot.lock().state {
            SlotState::Open(connection) => connection.is_open(),
            SlotState::Connecting(_) => true,
            SlotState::Idle | SlotState::Pausing { .. } => false,
        })
    }
}

impl ConnectOptions {
    /// The traffic of a slot.
    fn lane(&self, index: usize) -> Lane {
        match (index, self.purpose) {
            (0, Purpose::Shared | Purpose::UpdatesOfThread) => Lane::Calls,
            (0, Purpose::Thread | Purpose::Heartbeats) => Lane::Thread,
            _ => Lane::Bulk,
        }
    }

    /// The tasks of a connection run where it was made.
    fn spawn(&self, connecting: impl Future<Output = ()> + Send + 'static) {
        drop(match self.purpose {
            Purpose::Shared => self.env.spawn("connect", connecting),
            _ => self.env.spawn_here("connect", connecting),
        });
    }

    /// What a call finds in a slot. Starts an attempt to connect when one is due.
    fn look(self: &Arc<Self>, peer: &Arc<Peer>, index: usize) -> SlotAnswer {
        let mut slot = peer.slots[index].lock();
        // An overloaded peer still reads what it is sent, but may not complete a handshake in time.
        let is_kept = |it: &dyn Connection| self.purpose == Purpose::Heartbeats && it.is_given_up();
        match &slot.state {
            SlotState::Open(connection) if connection.is_open() || is_kept(&**connection) => {
                let connection = connection.clone();
                let is_silent = is_kept(&*connection) && connection.is_silent();
                if !slot.is_replacing && (is_silent || connection.is_replaceable()) {
                    slot.is_replacing = true;
                    drop(slot);
                    self.replace(peer, index);
                }
                return SlotAnswer::Open(connection);
            }
            SlotState::Connecting(attempt) => return SlotAnswer::Wait(attempt.clone()),
            SlotState::Pausing { until, failure } if self.env.now() < *until => {
                return SlotAnswer::Failed(failure.clone());
            }
            SlotState::Idle | SlotState::Open(_) | SlotState::Pausing { .. } => {}
        }
        let (sender, receiver) = watch::channel(None);
        slot.state = SlotState::Connecting(receiver.clone());
        drop(slot);
        let (shared, peer) = (self.clone(), peer.clone());
        let connecting = async move {
            let result = shared.connect(&peer.address, shared.lane(index)).await;
            shared.settle(&mut peer.slots[index].lock(), &result);
            sender.send_replace(Some(result));
        };
        self.spawn(connecting);
        SlotAnswer::Wait(receiver)
    }

    /// Connects again, and uses the new connection if that works.
    fn replace(self: &Arc<Self>, peer: &Arc<Peer>, index: usize) {
        let (shared, peer) = (self.clone(), peer.clone());
        let connecting = async move {
            let result = shared.connect(&peer.address, shared.lane(index)).await;
            let mut slot = peer.slots[index].lock();
            slot.is_replacing = false;
            let before = match (&mut slot.state, result) {
                (SlotState::Open(connection), Ok(new)) => Some(std::mem::replace(connection, new)),
                _ => None,
            };
            drop(slot);
            drop(before);
        };
        self.spawn(connecting);
    }

    fn settle(&self, slot: &mut Slot, result: &Result<Arc<dyn Connection>, Status>) {
        slot.state = match result {
            Ok(connection) => {
                let longest = Duration::from_millis(self.config.reconnect_ms_max);
                slot.backoff = Backoff::new(RECONNECT_FIRST.min(longest), longest);
                SlotState::Open(connection.clone())
            }
            Err(failure) => SlotState::Pausing {
                until: self.env.now() + slot.backoff.next_delay(&self.env),
                failure: failure.clone(),
            },
        };
    }

    async fn connect(&self, address: &str, lane: Lane) -> Result<Arc<dyn Connection>, Status> {
        if let Some(name) = address.strip_prefix("mem://") {
            let Some(network) = &self.transports.mem else {
                return Err(unreachable(format!("{address}: no such transport here")));
            };
            let own = self
                .transports
                .protection
                .as_ref()
                .and_then(Protection::own_key);
            return network.connect(&self.env, &self.config, without_key(name), own);
        }
        let context = Context {
            env: self.env.clone(),
            config: self.config.clone(),
            rdma: self.transports.rdma.clone(),
            cluster: self.transports.cluster.clone(),
            protection: self.transports.protection.clone(),
            needs_encryption: self.transports.needs_encryption,
        };
        let host = address.strip_prefix("tcp://").unwrap_or(address);
        framed::connect(context, host, lane, self.memory.as_ref()).await
    }
}
