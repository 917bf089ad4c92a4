//! The connections of a server, the memory they share, and which of them is closed when there are
//! too many.
//!
//! A new connection is accepted as long as another one can be closed for it. Idle connections are
//! closed first: among them one of the owner that has the most, and of these the one that was used
//! longest ago. When none is idle, an owner that has more than half of all connections loses one.
//! So one peer cannot lock out others, however many connections it opens.

use std::{
    collections::BTreeMap,
    net::IpAddr,
    sync::{
        Arc, Weak,
        atomic::{AtomicU64, Ordering},
    },
};

use common::{
    env::Task,
    sync::{Mutex, Semaphore},
};
use tokio::sync::Notify;
use types::access::{Encryption, PublicKey};

use super::{
    CloseReason, Context,
    budget::{MemoryBudget, PATIENCE, REPLY_PATIENCE, Share},
    link::Link,
};
use crate::{
    config::NetConfig,
    frame::{FLAG_WATCHED, Header},
    protection::{Identified, List},
    transport::{ClientMemory, rdma::Rdma},
};

/// The peer that a connection counts for: its key, or its address if it has none.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Owner {
    Address(IpAddr),
    Key(PublicKey),
}

/// A connection, from the moment its owner is known.
pub(super) struct Entry {
    pub(super) task: Task<()>,
    /// Set when the handshake is done.
    pub(super) peer: Option<Arc<Peer>>,
    owner: Owner,
    /// When it was accepted, by a clock that counts connections and requests.
    used: u64,
    /// It is being closed, and no longer counts.
    is_closing: bool,
}

/// A connection after its handshake.
pub(super) struct Peer {
    /// The number of the connection.
    pub(super) id: u64,
    pub(super) link: Link,
    /// The mark of its cluster; 0 if the client did not know it.
    pub(super) cluster: u32,
    /// Who the client is, if this server is protected.
    pub(super) identified: Option<Arc<Identified>>,
    /// The key that the client has shown, also if it is not on the list.
    pub(super) key: Option<PublicKey>,
    /// What the cluster encrypted when the connection began, if that has made a difference.
    pub(super) encryption: Option<Encryption>,
    /// The memory of the client, if this server can access it.
    pub(super) memory: Option<Arc<dyn ClientMemory>>,
    pub(super) outstanding: Arc<Semaphore>,
    pub(super) outstanding_max: u32,
    /// Notified by each request whose caller expects Progress frames.
    pub(super) watched: Notify,
    /// When the last request came, by the clock of `Connections`; 0 for never.
    pub(super) asked: AtomicU64,
    /// Its shares of the memory for payload that arrives and for replies.
    pub(super) payload: Arc<Share>,
    pub(super) replies: Arc<Share>,
    /// The memory for the small requests of all connections with its key, if the key is on the
    /// list.
    pub(super) small: Option<Arc<Semaphore>>,
}

impl Peer {
    /// How many of its requests are not answered.
    pub(super) fn requests_under_way(&self) -> usize {
        (self.outstanding_max as usize).saturating_sub(self.outstanding.available())
    }

    /// Whether the list still has the client as it was when the connection began. A process that
    /// has joined with an invitation keeps the connection, because the answer is sent over it.
    pub(super) fn is_listed(&self, list: &List) -> bool {
        self.identified
            .as_ref()
            .is_none_or(|client| client.principal.invited || list.has(client))
    }

    /// Whether all its requests are answered.
    fn is_idle(&self) -> bool {
        self.requests_under_way() == 0
            && !self.payload.progress.is_waiting()
            && !self.replies.progress.is_waiting()
    }
}

/// All connections of a server.
pub(super) struct Connections {
    pub(super) config: Arc<NetConfig>,
    /// Memory for payload that arrives.
    pub(super) payload: MemoryBudget,
    /// Memory for replies until the clients have read them.
    pub(super) replies: MemoryBudget,
    pub(super) entries: Mutex<BTreeMap<u64, Entry>>,
    /// See `Peer::small`. Requests can last longer than their connections.
    small: Mutex<BTreeMap<PublicKey, Weak<Semaphore>>>,
    max: usize,
    next: AtomicU64,
    clock: AtomicU64,
}

/// Whether one more connection can be accepted.
pub(super) enum Capacity {
    Free,
    /// Once this connection is closed.
    InPlaceOf(u64),
    None,
}

/// At most half of the descriptors that this process may have: the others are for its files. A
/// connection with RDMA has two.
fn connections_max(Context { config, rdma, .. }: &Context) -> u32 {
    use rustix::process::{Resource, getrlimit};
    let descriptors = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    let share = if rdma.as_ref().is_some_and(Rdma::has_cards) {
        4
    } else {
        2
    };
    let descriptors = u32::try_from(descriptors / share).unwrap_or(u32::MAX);
    config.connections_max.min(descriptors)
}

impl Connections {
    pub(super) fn new(context: &Context) -> Self {
        let Context { env, config, .. } = context;
        Self {
            payload: MemoryBudget::new(env, config.server_payload_bytes_max, PATIENCE),
            replies: MemoryBudget::new(env, config.server_reply_bytes_max, REPLY_PATIENCE),
            entries: Mutex::default(),
            small: Mutex::default(),
            max: connections_max(context) as usize,
            next: AtomicU64::new(0),
            clock: AtomicU64::new(1),
            config: config.clone(),
        }
    }

    /// The memory for the small requests of a key.
    pub(super) fn small_memory(&self, key: PublicKey) -> Arc<Semaphore> {
        let mut all = self.small.lock();
        if let Some(known) = all.get(&key).and_then(Weak::upgrade) {
            return known;
        }
        all.retain(|_, memory| memory.strong_count() > 0);
        let memory = Arc::new(Semaphore::new(self.config.server_payload_bytes_max));
        all.insert(key, Arc::downgrade(&memory));
        memory
    }

    pub(super) fn next_id(&self) -> u64 {
        self.next.fetch_add(1, Ordering::Relaxed)
    }

    pub(super) fn entry(&self, task: Task<()>, owner: Owner) -> Entry {
        Entry {
            task,
            peer: None,
            owner,
            used: self.clock.fetch_add(1, Ordering::Relaxed),
            is_closing: false,
        }
    }

    /// Notes that a peer has sent a request.
    pub(super) fn note_request(&self, peer: &Peer, header: &Header) {
        if header.flags & FLAG_WATCHED != 0 {
            peer.watched.notify_one();
        }
        let now = self.clock.fetch_add(1, Ordering::Relaxed);
        peer.asked.store(now, Ordering::Relaxed);
    }

    /// Closes a connection at once.
    pub(super) fn end(&self, id: u64, reason: &CloseReason) {
        let peer = {
            let mut entries = self.entries.lock();
            let Some(entry) = entries.get(&id) else {
                return;
            };
            entry.task.abort();
            let peer = entry.peer.clone();
            if peer.is_none() {
                // A task that never ran does not remove its entry.
                entries.remove(&id);
            }
            peer
        };
        if let Some(peer) = peer {
            peer.link.close(reason);
        }
    }

    /// Closes the connections of clients that are not on the list any more, or have another role or
    /// grant there.
    pub(super) fn close_removed(&self, list: &List) {
        let removed: Vec<u64> = {
            let entries = self.entries.lock();
            let peers = entries
                .iter()
                .filter_map(|(id, entry)| Some((id, entry.peer.as_ref()?)));
            let removed = peers.filter(|(_, peer)| !peer.is_listed(list));
            removed.map(|(id, _)| *id).collect()
        };
        for id in removed {
            self.end(id, &CloseReason::Removed);
        }
    }

    /// Closes the connections of clients that have shown no listed key.
    pub(super) fn close_unknown(&self) {
        let is_unknown = |entry: &Entry| {
            entry
                .peer
                .as_ref()
                .is_some_and(|peer| peer.identified.is_none())
        };
        let unknown: Vec<u64> = {
            let entries = self.entries.lock();
            let unknown = entries.iter().filter(|(_, entry)| is_unknown(entry));
            unknown.map(|(id, _)| *id).collect()
        };
        for id in unknown {
            self.end(id, &CloseReason::Local);
        }
    }

    /// Chooses the connections that are to be replaced by new ones. They no longer count.
    pub(super) fn choose_to_retire(&self, is_outdated: impl Fn(&Peer) -> bool) -> Vec<Arc<Peer>> {
        let mut chosen = Vec::new();
        for entry in self.entries.lock().values_mut() {
            let peer = entry.peer.as_ref().filter(|peer| is_outdated(peer));
            if let Some(peer) = peer.filter(|_| !entry.is_closing) {
                chosen.push(peer.clone());
                entry.is_closing = true;
            }
        }
        chosen
    }

    /// Decides whether one more connection can be accepted. A connection that has to be closed for
    /// it no longer counts.
    pub(super) fn capacity(&self, entries: &mut BTreeMap<u64, Entry>) -> Capacity {
        if entries.len() < self.max {
            return Capacity::Free;
        }
        // Connections that are being closed are still served for a moment, so their number is
        // bounded as well.
        let closing = entries.values().filter(|entry| entry.is_closing).count();
        if closing > self.max / 4 {
            return Capacity::None;
        }
        if entries.len() - closing < self.max {
            return Capacity::Free;
        }
        self.choose_to_close(entries)
            .map_or(Capacity::None, Capacity::InPlaceOf)
    }

    /// Chooses the connection to close for a new one. It no longer counts.
    pub(super) fn choose_to_close(&self, entries: &mut BTreeMap<u64, Entry>) -> Option<u64> {
        let mut counts: BTreeMap<Owner, usize> = BTreeMap::new();
        for entry in entries.values().filter(|entry| !entry.is_closing) {
            *counts.entry(entry.owner).or_default() += 1;
        }
        let value = |entry: &Entry| {
            let peer = entry.peer.as_ref();
            let busy = peer.is_some_and(|peer| !peer.is_idle());
            let asked = peer.map_or(0, |peer| peer.asked.load(Ordering::Relaxed));
            let count = counts.get(&entry.owner).copied().unwrap_or(0);
            (busy, self.max - count.min(self.max), asked.max(entry.used))
        };
        let open = entries.iter_mut().filter(|(_, entry)| !entry.is_closing);
        // An owner with more than half of all connections loses one first, even a busy one.
        let order = |value: (bool, usize, _)| (value.1 >= self.max / 2, value);
        let (id, entry) = open.min_by_key(|(_, entry)| order(value(entry)))?;
        let (busy, others, _) = value(entry);
        if busy && others >= self.max / 2 {
            return None;
        }
        entry.is_closing = true;
        Some(*id)
    }
}
