//! The memory that peers make a server hold, and how its connections share it: one budget for
//! payload that arrives, one for replies that are sent.
//!
//! These rules hold for memory while the server waits for a peer, which has to send the rest of a
//! frame or to read a reply:
//!
//! | rule | reason |
//! | --- | --- |
//! | a connection holds at most a fifth of the budget, or one frame | four slow or hostile peers leave memory for others |
//! | frames above a 32nd of the budget leave a quarter of it free | a few of them do not stop the usual writes of 1 MiB |
//! | while others wait, a connection that holds memory and moves nearly nothing is closed | no peer can hold memory by doing nothing |
//!
//! Payload that has arrived counts only towards the whole budget. Storage nodes that forward
//! updates to each other rely on all of the memory being available.
//!
//! The third rule closes the connection of a peer on a slow link only when it moves less than
//! `SLOWEST_BYTES` in the time of `patience` and the memory is used up. The peer connects again and
//! repeats the requests that were not answered.

use std::{
    collections::BTreeMap,
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use common::{
    env::{Env, Instant},
    sync::{Mutex, Permit, Semaphore},
};

use crate::transport::Permits;

/// How long a connection may hold memory for requests, while others wait for it, and move less than
/// `SLOWEST_BYTES`.
pub(super) const PATIENCE: Duration = Duration::from_secs(2);
/// Like `PATIENCE`, for the memory of replies. It is longer, because the kernel reports free space
/// in a send buffer only when a third of the buffer is free, which is more than a megabyte. So a
/// healthy client that reads slowly shows no progress for seconds.
pub(super) const REPLY_PATIENCE: Duration = Duration::from_secs(10);
const SLOWEST_BYTES: u64 = 64 << 10;

/// How often a request that waits for memory looks for connections to close.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// The progress of a frame's transfer that uses memory of this side.
#[derive(Debug, Default)]
pub(super) struct Progress {
    /// Whether this side waits for the peer.
    waits: AtomicBool,
    bytes: AtomicU64,
    /// How many transfers have ended.
    ended: AtomicU64,
}

impl Progress {
    pub(super) fn begin(&self) {
        self.waits.store(true, Ordering::Relaxed);
    }

    pub(super) fn is_waiting(&self) -> bool {
        self.waits.load(Ordering::Relaxed)
    }

    pub(super) fn moved(&self, bytes: usize) {
        self.bytes.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    /// Notes that the transfer has ended. That counts as progress, however small the frame was.
    pub(super) fn end(&self) {
        self.waits.store(false, Ordering::Relaxed);
        self.ended.fetch_add(1, Ordering::Relaxed);
    }

    /// The bytes that were moved so far.
    pub(super) fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }
}

/// The part of the budget that one connection uses.
#[derive(Debug)]
pub(super) struct Share {
    own: Arc<Semaphore>,
    max: u32,
    pub(super) progress: Arc<Progress>,
}

impl Share {
    /// The bytes that it has moved, if it holds memory and waits for its peer.
    fn moved_while_waiting(&self) -> Option<u64> {
        let holds = self.own.available() < self.max as usize;
        let ended = self.progress.ended.load(Ordering::Relaxed);
        (holds && self.progress.is_waiting()).then(|| self.progress.bytes() + ended * SLOWEST_BYTES)
    }
}

/// Memory that is in use. It is given back when this is dropped.
#[derive(Debug)]
pub(super) struct Reserved(pub(super) Permits);

impl Reserved {
    /// The server no longer waits for the peer, so the memory counts only for the whole budget.
    pub(super) fn arrived(&mut self) {
        (self.0[0], self.0[1]) = (None, None);
    }
}

/// A bounded amount of memory that the connections of a server share, so that a slow peer cannot
/// take all of it.
pub(super) struct MemoryBudget {
    env: Env,
    max: u32,
    patience: Duration,
    all: Arc<Semaphore>,
    large: Arc<Semaphore>,
    shares: Mutex<Shares>,
}

#[derive(Default)]
struct Shares {
    by_connection: BTreeMap<u64, Arc<Share>>,
    /// When connections were last checked, and how much those that waited for their peers had moved
    /// then.
    checked: Option<(Instant, BTreeMap<u64, u64>)>,
}

impl MemoryBudget {
    /// A budget of `max` bytes. `patience` is the time in which a connection that holds memory must
    /// move some bytes.
    pub(super) fn new(env: &Env, max: u32, patience: Duration) -> Self {
        let semaphore = |permits| Arc::new(Semaphore::new(permits));
        Self {
            env: env.clone(),
            max,
            patience,
            all: semaphore(max),
            large: semaphore(max - max / 4),
            shares: Mutex::default(),
        }
    }

    /// Adds a connection.
    pub(super) fn enter(&self, connection: u64) -> Arc<Share> {
        let max = (self.max / 5).max(1);
        let share = Arc::new(Share {
            own: Arc::new(Semaphore::new(max)),
            max,
            progress: Arc::default(),
        });
        let mut shares = self.shares.lock();
        shares.by_connection.insert(connection, share.clone());
        share
    }

    /// Removes a connection that has ended. Memory that its requests still use is given back when
    /// they end.
    pub(super) fn leave(&self, connection: u64) {
        self.shares.lock().by_connection.remove(&connection);
    }

    /// Waits for memory until `deadline`; `None` when there is none. Calls `end` with each
    /// connection that has to be closed because it holds memory and makes no progress.
    pub(super) async fn reserve(
        &self,
        share: &Share,
        bytes: u64,
        deadline: Instant,
        end: impl Fn(u64),
    ) -> Option<Reserved> {
        if let Some(held) = self.try_reserve(share, bytes) {
            return Some(held);
        }
        let mut taking = pin!(self.acquire(share, bytes));
        loop {
            let now = self.env.now();
            let look = deadline.min(now + CHECK_INTERVAL);
            if let Ok(held) = self.env.timeout_at(look, &mut taking).await {
                return held;
            }
            self.stalled().into_iter().for_each(&end);
            if look == deadline {
                return None;
            }
        }
    }

    /// Takes memory if it is free and no other request waits for it.
    pub(super) fn try_reserve(&self, share: &Share, bytes: u64) -> Option<Reserved> {
        let mut held = Permits::default();
        for (place, semaphore, count) in self.limits(share, bytes) {
            held[place] = Some(Permit::try_take(semaphore.clone(), count)?);
        }
        Some(Reserved(held))
    }

    async fn acquire(&self, share: &Share, bytes: u64) -> Option<Reserved> {
        let mut held = Permits::default();
        for (place, semaphore, count) in self.limits(share, bytes) {
            held[place] = Some(Permit::take(semaphore.clone(), count).await?);
        }
        Some(Reserved(held))
    }

    /// The limits that so many bytes count against, with their places in `Reserved` and the number
    /// of permits. They are always taken in this order, so that two requests cannot wait for each
    /// other. A request for more than a limit takes all of it, and so it runs alone.
    fn limits<'a>(
        &'a self,
        share: &'a Share,
        bytes: u64,
    ) -> impl Iterator<Item = (usize, &'a Arc<Semaphore>, u32)> {
        let bytes = u32::try_from(bytes).unwrap_or(u32::MAX);
        let large = (1, &self.large, bytes.min(self.max - self.max / 4));
        let limits = [
            Some((0, &share.own, bytes.min(share.max))),
            (bytes > self.max / 32).then_some(large),
            Some((2, &self.all, bytes.min(self.max))),
        ];
        limits.into_iter().flatten()
    }

    /// The connections that hold memory and have moved nearly nothing during `patience`. Called
    /// only while a request waits for memory.
    fn stalled(&self) -> Vec<u64> {
        let now = self.env.now();
        let mut shares = self.shares.lock();
        let age = shares
            .checked
            .as_ref()
            .map(|(since, _)| now.saturating_duration_since(*since));
        if age.is_some_and(|age| age < self.patience) {
            return Vec::new();
        }
        let waiting = |(connection, share): (&u64, &Arc<Share>)| {
            let moved = share.moved_while_waiting()?;
            Some((*connection, moved))
        };
        let current: BTreeMap<u64, u64> = shares.by_connection.iter().filter_map(waiting).collect();
        let previous = shares.checked.replace((now, current.clone()));
        let Some((_, before)) = previous else {
            return Vec::new();
        };
        let slow = |(connection, moved): (u64, u64)| {
            let before = before.get(&connection)?;
            (moved - before < SLOWEST_BYTES).then_some(connection)
        };
        current.into_iter().filter_map(slow).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;
    /// Enough time to take memory that is free.
    const AT_ONCE: Duration = Duration::from_millis(1);

    struct Fixture {
        budget: MemoryBudget,
        ended: Mutex<Vec<u64>>,
    }

    impl Fixture {
        fn new() -> Self {
            Self {
                budget: MemoryBudget::new(&Env::seeded(1), 100 << 20, PATIENCE),
                ended: Mutex::default(),
            }
        }

        async fn reserve(&self, share: &Share, bytes: u64, wait: Duration) -> Option<Reserved> {
            let deadline = self.budget.env.now() + wait;
            let end = |connection| self.ended.lock().push(connection);
            self.budget.reserve(share, bytes, deadline, end).await
        }
    }

    #[tokio::test(start_paused = true)]
    async fn four_greedy_connections_leave_memory_for_a_fifth() {
        let fixture = Fixture::new();
        let mut held = Vec::new();
        for connection in 0..4 {
            let share = fixture.budget.enter(connection);
            while let Some(more) = fixture.reserve(&share, MIB, AT_ONCE).await {
                held.push(more);
            }
        }
        assert_eq!(held.len(), 80);
        let fifth = fixture.budget.enter(5);
        assert!(fixture.reserve(&fifth, MIB, AT_ONCE).await.is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn large_frames_leave_memory_for_usual_ones() {
        let fixture = Fixture::new();
        let shares: Vec<_> = (0..4).map(|n| fixture.budget.enter(n)).collect();
        let wait = AT_ONCE;
        let first = fixture.reserve(&shares[0], 60 * MIB, wait).await;
        let second = fixture.reserve(&shares[1], 60 * MIB, wait).await;
        assert!(first.is_some() && second.is_none());
        assert!(fixture.reserve(&shares[2], MIB, wait).await.is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn a_connection_that_holds_memory_without_progress_is_closed_when_others_wait() {
        let fixture = Fixture::new();
        let mut held = Vec::new();
        let shares: Vec<_> = (0..5).map(|n| fixture.budget.enter(n)).collect();
        for share in &shares {
            while let Some(more) = fixture.reserve(share, MIB, AT_ONCE).await {
                held.push(more);
            }
        }
        assert_eq!(held.len(), 100);
        // The first makes no progress, the second does, the third waits for no peer, the fourth
        // begins a frame now and then.
        shares[0].progress.begin();
        shares[1].progress.begin();
        let moving = async {
            loop {
                fixture.budget.env.sleep(Duration::from_millis(500)).await;
                shares[1].progress.moved(1 << 20);
                shares[3].progress.begin();
                shares[3].progress.end();
                shares[3].progress.begin();
            }
        };
        let waiting = async {
            fixture.budget.env.sleep(10 * PATIENCE).await;
            assert!(fixture.ended.lock().is_empty(), "no request waits");
            let late = fixture.budget.enter(9);
            assert!(fixture.reserve(&late, MIB, 3 * PATIENCE).await.is_none());
        };
        tokio::select! {
            () = moving => {}
            () = waiting => {}
        }
        let ended = fixture.ended.lock().clone();
        assert!(
            !ended.is_empty() && ended.iter().all(|one| *one == 0),
            "{ended:?}"
        );
    }
}
