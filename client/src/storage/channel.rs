//! Exactly-once channels (protocol W2). A channel has one update under way, and its sequence
//! numbers rise by one.
//!
//! An update takes a channel, keeps its sequence number and its content over all retries, and
//! returns the channel when its outcome is known. The channel that was used last is used next, so
//! few channels are in use.
//!
//! A channel whose last outcome is unknown rests, and is then used again with the next number. This
//! cannot confuse two updates, because no number is used twice. A replica that knows the new number
//! does not run a late copy of the old update, and its table of channels never goes back
//! (`DedupTable` and `ChannelTable` in the storage node). A replica that does not know the new
//! number treats such a copy as if the channel had not been used again. A head that still runs the
//! old update answers the new one with `ChannelBusy`, and the client waits; the resting time makes
//! this rare. If such channels were not used again, a client would run out of them, and each would
//! keep an entry in the tables of the replicas.
//!
//! At most `CHANNELS_MAX` shared channels are in use at a time. A resting channel is not in use:
//! meanwhile, other updates use further ids, so they need not wait after an outage. If all
//! ids are in use or rest, the channel that has rested the longest is used early. This is safe as
//! well, because the argument does not depend on the resting time.
//!
//! Updates for a chain that is unavailable hold their channels until it is back. So that they do
//! not take them all, a chain gets another channel only while it uses fewer than are free. An
//! unavailable chain leaves half of the channels to the others. If n of them take channels at the
//! same time, each gets 1/(n+1), and as much is left. Updates wait in one queue for each chain.
//!
//! Each I/O thread has a few channels of its own, with other ids, so that these threads usually
//! share no lock (protocol BA9). An update never waits for one of those.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    fmt,
    ops::RangeInclusive,
    sync::atomic::{AtomicU16, Ordering},
    time::Duration,
};

use common::{
    env::{Env, IO_THREADS_MAX, Instant, PerThread},
    sync::Mutex,
};
use discovery::OPERATION_LIMIT;
use tokio::sync::oneshot;
use types::{
    chunk::UpdateTag,
    id::{ChainId, ChannelId, ChannelSeq, ClientId},
};

use crate::metrics;

/// The updates of a client that are under way at a time. Each uses a channel, whose last result the
/// servers remember.
pub(crate) const CHANNELS_MAX: usize = 1024;
/// So many more are for each I/O thread.
const OF_THREAD_MAX: usize = 128;
/// The ids from this one on are divided among the I/O threads.
const FIRST_OF_THREADS: u16 = 1 << 15;
const IDS_OF_THREAD: u16 = 512;
const _: () = assert!(IO_THREADS_MAX * IDS_OF_THREAD as usize == 1 << 15);

/// How long a channel rests. No server continues an update after the time limit of its operation.
const REST: Duration = OPERATION_LIMIT.saturating_mul(2);

/// The channels of a client.
pub(crate) struct ChannelPool {
    env: Env,
    channels: Mutex<Channels>,
    of_threads: PerThread<Mutex<Channels>>,
    /// The first id of the next I/O thread.
    next_range: AtomicU16,
}

/// Which channels are used, and which updates wait for one.
///
/// After each change, no update waits that could have a channel.
#[derive(Debug)]
struct Channels {
    limit: usize,
    /// The one that was used last is taken first.
    idle: Vec<Channel>,
    /// Channels whose last outcome is unknown, and since when they rest, the longest first.
    resting: VecDeque<(Instant, Channel)>,
    /// The ids that were never used.
    fresh: RangeInclusive<u16>,
    /// The number of channels that updates hold.
    used: usize,
    /// The chains that use channels or wait for one. Updates whose chain is not in the map count
    /// together, as `None`.
    chains: BTreeMap<Option<ChainId>, Share>,
    /// The chains that wait, the one that uses the fewest channels first.
    queue: BTreeSet<QueuePosition>,
    next_ticket: u64,
}

/// The id of a channel and the number of its next update.
#[derive(Debug)]
struct Channel {
    id: ChannelId,
    next: ChannelSeq,
}

/// The channels of one chain.
#[derive(Debug, Default)]
struct Share {
    /// How many its updates hold.
    used: usize,
    /// The updates that wait, by ticket, in the order of their arrival.
    waiting: BTreeMap<u64, oneshot::Sender<Channel>>,
}

/// The position of a chain in the queue. The order of the fields is the order of the queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct QueuePosition {
    used: usize,
    first_ticket: u64,
    chain: Option<ChainId>,
}

impl fmt::Debug for ChannelPool {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ChannelPool({} in use)", self.channels.lock().used)
    }
}

impl ChannelPool {
    pub(crate) fn new(env: &Env) -> Self {
        Self::with_limit(env, CHANNELS_MAX)
    }

    fn with_limit(env: &Env, limit: usize) -> Self {
        Self {
            env: env.clone(),
            channels: Channels::new(limit, 0..=FIRST_OF_THREADS - 1),
            of_threads: PerThread::default(),
            next_range: AtomicU16::new(FIRST_OF_THREADS),
        }
    }

    fn of_thread(&self) -> Option<&Mutex<Channels>> {
        self.of_threads.get(|| {
            let first = self.next_range.fetch_add(IDS_OF_THREAD, Ordering::Relaxed);
            Channels::new(OF_THREAD_MAX, first..=first + (IDS_OF_THREAD - 1))
        })
    }

    /// Takes a channel for one update of a chunk on `chain`. Waits while the chain uses as many as
    /// are free.
    pub(crate) async fn take(&self, chain: Option<ChainId>) -> HeldChannel<'_> {
        let (env, now) = (&self.env, self.env.now());
        let held = |channels, channel| HeldChannel {
            env,
            channels,
            chain,
            channel: Some(channel),
        };
        if let Some(own) = self.of_thread()
            && let Some(channel) = own.lock().try_take(chain, now)
        {
            return held(own, channel);
        }
        let taken = self.channels.lock().take(chain, now);
        let channel = match taken {
            Ok(channel) => channel,
            Err((ticket, granted)) => {
                let mut waiter = Waiter {
                    pool: self,
                    chain,
                    ticket,
                    granted,
                };
                let granted = (&mut waiter.granted).await;
                granted.expect("the queue keeps the sender until it has sent a channel")
            }
        };
        held(&self.channels, channel)
    }
}

impl Channels {
    fn new(limit: usize, fresh: RangeInclusive<u16>) -> Mutex<Self> {
        Mutex::new(Self {
            limit,
            idle: Vec::new(),
            resting: VecDeque::new(),
            fresh,
            used: 0,
            chains: BTreeMap::new(),
            queue: BTreeSet::new(),
            next_ticket: 0,
        })
    }

    /// Takes a channel if the chain may have one more. It may not if others of its updates wait.
    fn try_take(&mut self, chain: Option<ChainId>, now: Instant) -> Option<Channel> {
        let used = self.chains.get(&chain).map_or(0, |share| share.used);
        self.admits(used).then(|| {
            self.change(chain, |share| share.used += 1);
            self.unused(now)
        })
    }

    /// Whether a chain that uses `used` channels may have one more.
    fn admits(&self, used: usize) -> bool {
        used < self.limit - self.used
    }

    /// Takes a channel, or a ticket and the receiver of a later channel.
    fn take(
        &mut self,
        chain: Option<ChainId>,
        now: Instant,
    ) -> Result<Channel, (u64, oneshot::Receiver<Channel>)> {
        if let Some(channel) = self.try_take(chain, now) {
            return Ok(channel);
        }
        let (sender, granted) = oneshot::channel();
        let ticket = self.next_ticket;
        self.next_ticket += 1;
        self.change(chain, |share| share.waiting.insert(ticket, sender));
        Err((ticket, granted))
    }

    /// A channel that is not in use. Prefers those whose outcome is known, then those that have
    /// rested, then new ones.
    fn unused(&mut self, now: Instant) -> Channel {
        if let Some(channel) = self.idle.pop() {
            return channel;
        }
        let rested = |since: Instant| now.saturating_duration_since(since) >= REST;
        let longest = self.resting.front();
        if !longest.is_some_and(|(since, _)| rested(*since))
            && let Some(id) = self.fresh.next()
        {
            return Channel {
                id: ChannelId(id),
                next: ChannelSeq(1),
            };
        }
        let longest = self.resting.pop_front();
        let (_, channel) = longest.expect("there are more ids than channels in use");
        channel
    }

    /// Changes the share of a chain, and with it the total and the queue.
    fn change<T>(&mut self, chain: Option<ChainId>, change: impl FnOnce(&mut Share) -> T) -> T {
        let share = self.chains.entry(chain).or_default();
        if let Some(position) = share.position(chain) {
            self.queue.remove(&position);
        }
        self.used -= share.used;
        let result = change(share);
        self.used += share.used;
        if let Some(position) = share.position(chain) {
            self.queue.insert(position);
        } else if share.used == 0 {
            self.chains.remove(&chain);
        }
        result
    }

    /// A chain uses one channel less. Gives free channels to waiting updates.
    fn release(&mut self, chain: Option<ChainId>, now: Instant) {
        self.change(chain, |share| share.used -= 1);
        while let Some(&QueuePosition {
            used,
            first_ticket,
            chain,
        }) = self.queue.first()
            && self.admits(used)
        {
            let waiter = self.change(chain, |share| {
                share.used += 1;
                share.waiting.remove(&first_ticket)
            });
            let sent = waiter.map(|waiter| waiter.send(self.unused(now)));
            sent.expect("the first ticket of a chain is that of a waiting update")
                .expect("an update leaves the queue before it drops its receiver");
        }
    }
}

impl Share {
    /// The position of the chain in the queue, if updates wait.
    fn position(&self, chain: Option<ChainId>) -> Option<QueuePosition> {
        let (first_ticket, _) = self.waiting.first_key_value()?;
        Some(QueuePosition {
            used: self.used,
            first_ticket: *first_ticket,
            chain,
        })
    }
}

/// An update that waits for a channel. It may be dropped at any time.
struct Waiter<'a> {
    pool: &'a ChannelPool,
    chain: Option<ChainId>,
    ticket: u64,
    granted: oneshot::Receiver<Channel>,
}

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        let mut channels = self.pool.channels.lock();
        channels.change(self.chain, |share| share.waiting.remove(&self.ticket));
        // It was granted a channel, and has not used it.
        if let Ok(channel) = self.granted.try_recv() {
            channels.idle.push(channel);
            channels.release(self.chain, self.pool.env.now());
        }
    }
}

/// A channel that one update holds. Dropping it without `finish` means that the outcome is unknown.
pub(crate) struct HeldChannel<'a> {
    env: &'a Env,
    channels: &'a Mutex<Channels>,
    chain: Option<ChainId>,
    channel: Option<Channel>,
}

impl HeldChannel<'_> {
    /// The tag of the update, the same in every retry.
    pub(crate) fn tag(&self, client: ClientId) -> UpdateTag {
        let channel = self
            .channel
            .as_ref()
            .expect("taken only by finish and drop");
        UpdateTag {
            client,
            channel: channel.id,
            seq: channel.next,
        }
    }

    /// Returns the channel, because the outcome of the update is known.
    pub(crate) fn finish(mut self) {
        if let Some(channel) = self.channel.take() {
            let now = self.env.now();
            let mut channels = self.channels.lock();
            channels.idle.push(channel.after());
            channels.release(self.chain, now);
        }
    }
}

impl Channel {
    /// The channel for its next update.
    fn after(self) -> Self {
        Self {
            id: self.id,
            next: ChannelSeq(self.next.0 + 1),
        }
    }
}

impl Drop for HeldChannel<'_> {
    fn drop(&mut self) {
        if let Some(channel) = self.channel.take() {
            metrics::resting_channel();
            tracing::debug!(
                channel = channel.id.0,
                "the channel rests: the outcome of its update is unknown"
            );
            let now = self.env.now();
            let mut channels = self.channels.lock();
            channels.resting.push_back((now, channel.after()));
            channels.release(self.chain, now);
        }
    }
}

#[cfg(test)]
mod tests;
