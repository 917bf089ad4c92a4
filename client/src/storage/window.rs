//! Limits the bytes that a client has in flight to each storage node (protocol FA2).
//!
//! The window is what the node completes for this client in `HORIZON`. The rest of a burst waits
//! here, where it delays no other client, and where the time of an attempt does not run yet.
//!
//! A chain that stands still must not block the others. So a request counts only against its own
//! chain when a much later one has ended before it. If nothing ends at all, chains without a
//! request may try one, after pauses that double.

use std::{collections::BTreeMap, time::Duration};

use common::{
    env::{Env, Instant},
    sync::Mutex,
};
use smallvec::SmallVec;
use tokio::sync::oneshot;
use types::{
    id::{ChainId, NodeId},
    status::{Status, StatusCode},
};

/// Requests up to this size have connections of their own, and need no room in the window.
pub(super) const SMALL_BYTES: usize = 64 << 10;
const WINDOW_MIN: usize = 2 << 20;
const WINDOW_FIRST: usize = 4 << 20;
/// How long a request should take.
const HORIZON: Duration = Duration::from_millis(100);
/// A distant node gets twice the time of its fastest request instead, up to this.
const HORIZON_MAX: Duration = Duration::from_secs(1);

/// The windows of all nodes, for one direction.
#[derive(Debug)]
pub(super) struct Windows {
    env: Env,
    nodes: Mutex<BTreeMap<NodeId, Window>>,
    /// About how long the last requests have taken, at any node, and when the last one has ended.
    usual: Mutex<(Duration, Instant)>,
}

#[derive(Debug)]
struct Window {
    bytes_max: usize,
    horizon: Duration,
    in_flight: Vec<Request>,
    /// In the order of their arrival.
    waiting: Vec<(Request, oneshot::Sender<Instant>)>,
    next_ticket: u64,
    /// When a request has last begun or ended.
    changed: Instant,
}

#[derive(Clone, Copy, Debug)]
struct Request {
    ticket: u64,
    chain: ChainId,
    user: u32,
    bytes: usize,
    sent: Instant,
    is_stuck: bool,
    /// Whether it has exceeded the window.
    is_trial: bool,
}

/// Room in a window, or a place in its queue, until this is dropped.
pub(super) struct Admitted<'a> {
    windows: &'a Windows,
    node: NodeId,
    /// The ticket, and when it was admitted. A small request has none.
    ticket: Option<(u64, Instant)>,
    is_done: bool,
}

impl Windows {
    pub(super) fn new(env: &Env) -> Self {
        Self {
            env: env.clone(),
            nodes: Mutex::default(),
            usual: Mutex::new((Duration::ZERO, env.now())),
        }
    }

    /// Waits until a request may be sent.
    ///
    /// # Errors
    /// `DeadlineExceeded`, as a refusal.
    pub(super) async fn admit(
        &self,
        node: NodeId,
        chain: ChainId,
        user: u32,
        bytes: usize,
        deadline: Instant,
    ) -> Result<Admitted<'_>, Status> {
        let mut admitted = Admitted {
            windows: self,
            node,
            ticket: None,
            is_done: false,
        };
        if bytes <= SMALL_BYTES {
            return Ok(admitted);
        }
        let (request, turn) = self.with(node, |window, now| window.arrive(now, chain, user, bytes));
        admitted.ticket = Some((request.ticket, request.sent));
        if let Some(turn) = turn {
            admitted.ticket = Some((
                request.ticket,
                Box::pin(self.wait(node, turn, deadline)).await?,
            ));
        }
        Ok(admitted)
    }

    async fn wait(
        &self,
        node: NodeId,
        mut turn: oneshot::Receiver<Instant>,
        deadline: Instant,
    ) -> Result<Instant, Status> {
        while self.env.now() < deadline {
            let look = deadline.min(self.env.now() + HORIZON);
            if let Ok(sent) = self.env.timeout_at(look, &mut turn).await {
                return Ok(sent.expect("the queue keeps the sender while the request waits"));
            }
            self.with(node, Window::try_another_chain);
        }
        let why = format!("earlier requests to node {node} have taken too long");
        Err(Status::new(StatusCode::DeadlineExceeded, why).refused())
    }

    /// Whether it says nothing about `node` that a request for `bytes` has taken `age` so far. That
    /// is so if requests wait for several nodes, or if others take at least half as long: those
    /// that have just ended, or one at several and most of the other nodes.
    pub(super) fn are_congested(&self, node: NodeId, bytes: usize, age: Duration) -> bool {
        let (now, (usual, ended)) = (self.env.now(), *self.usual.lock());
        if bytes > SMALL_BYTES && age / 2 < usual && now < ended + usual {
            return true;
        }
        let nodes = self.nodes.lock();
        let is_slow = |window: &Window| window.in_flight.iter().any(|it| it.sent + age / 2 <= now);
        let others = nodes.iter().filter(|(id, _)| **id != node);
        let slow = others.clone().filter(|(_, it)| is_slow(it)).count();
        slow > (others.count() / 2).max(1)
            || nodes.values().filter(|it| !it.waiting.is_empty()).count() > 1
    }

    fn with<T>(&self, node: NodeId, work: impl FnOnce(&mut Window, Instant) -> T) -> T {
        let (mut nodes, now) = (self.nodes.lock(), self.env.now());
        work(nodes.entry(node).or_insert_with(|| Window::new(now)), now)
    }
}

impl Admitted<'_> {
    /// When it has got room in the window. `None` if it has needed none.
    pub(super) fn sent(&self) -> Option<Instant> {
        self.ticket.map(|(_, sent)| sent)
    }

    /// Returns when the request has taken `limit` more than several times as long as others do.
    pub(super) async fn overdue(&self, limit: Duration) {
        let Windows { env, usual, .. } = self.windows;
        let Some((_, sent)) = self.ticket else { return };
        env.alarm(sent + limit).await;
        while env.now() < sent + limit + 5 * usual.lock().0 {
            env.sleep(limit / 8).await;
        }
    }

    /// Only a request that `is_done` lets the window grow.
    pub(super) fn end(mut self, is_done: bool) {
        self.is_done = is_done;
    }
}

impl Drop for Admitted<'_> {
    fn drop(&mut self) {
        let Some((ticket, sent)) = self.ticket else {
            return;
        };
        let took = self.windows.with(self.node, |window, now| {
            window.end(now, ticket, self.is_done);
            now - sent
        });
        if self.is_done {
            let mut usual = self.windows.usual.lock();
            *usual = ((3 * usual.0 + took) / 4, sent + took);
        }
    }
}

impl Window {
    fn new(now: Instant) -> Self {
        Self {
            bytes_max: WINDOW_FIRST,
            horizon: HORIZON_MAX,
            in_flight: Vec::new(),
            waiting: Vec::new(),
            next_ticket: 0,
            changed: now,
        }
    }

    /// Whether a request of this chain fits, or with `None`, one of some chain.
    fn has_room(&self, chain: Option<ChainId>) -> bool {
        let counted = self
            .in_flight
            .iter()
            .filter(|it| !it.is_stuck || Some(it.chain) == chain);
        counted.map(|it| it.bytes).sum::<usize>() < self.bytes_max
    }

    fn arrive(
        &mut self,
        now: Instant,
        chain: ChainId,
        user: u32,
        bytes: usize,
    ) -> (Request, Option<oneshot::Receiver<Instant>>) {
        self.next_ticket += 1;
        let request = Request {
            ticket: self.next_ticket,
            chain,
            user,
            bytes,
            sent: now,
            is_stuck: false,
            is_trial: false,
        };
        if self.has_room(Some(chain)) {
            self.in_flight.push(request);
            self.changed = now;
            return (request, None);
        }
        let (sender, turn) = oneshot::channel();
        self.waiting.push((request, sender));
        (request, Some(turn))
    }

    /// The first request that fits, of the user with the fewest bytes in flight (protocol FA1).
    fn next(&self) -> Option<usize> {
        let mut firsts = SmallVec::<(u32, usize), 4>::new();
        for (index, (request, _)) in self.waiting.iter().enumerate() {
            if firsts.iter().all(|it| it.0 != request.user) && self.has_room(Some(request.chain)) {
                firsts.push((request.user, index));
            }
        }
        let bytes_of = |user| {
            self.in_flight
                .iter()
                .filter(move |it| it.user == user)
                .map(|it| it.bytes)
                .sum::<usize>()
        };
        firsts.iter().min_by_key(|it| bytes_of(it.0)).map(|it| it.1)
    }

    /// Lets a waiting request go.
    fn release(&mut self, sent: Instant, index: usize, is_trial: bool) {
        let (request, turn) = self.waiting.remove(index);
        self.in_flight.push(Request {
            sent,
            is_trial,
            ..request
        });
        // Without a receiver, the request is about to end.
        let _gone = turn.send(sent).is_err();
    }

    fn try_another_chain(&mut self, now: Instant) {
        let trials = self
            .in_flight
            .iter()
            .filter(|it| it.is_trial && !it.is_stuck);
        if now < self.changed + trials.fold(2 * HORIZON, |pause, _| 2 * pause) {
            return;
        }
        self.changed = now;
        let is_idle = |chain| self.in_flight.iter().all(|it| it.chain != chain);
        if let Some(index) = self.waiting.iter().position(|(it, _)| is_idle(it.chain)) {
            self.release(now, index, true);
        }
    }

    fn end(&mut self, now: Instant, ticket: u64, is_done: bool) {
        let Some(index) = self.in_flight.iter().position(|it| it.ticket == ticket) else {
            return self.waiting.retain(|(it, _)| it.ticket != ticket);
        };
        let ended = self.in_flight.swap_remove(index);
        let took = now.saturating_duration_since(ended.sent);
        if is_done {
            self.horizon = self.horizon.min(2 * took).max(HORIZON);
            for other in &mut self.in_flight {
                other.is_stuck |= other.sent + HORIZON.max(2 * took) < ended.sent;
            }
        }
        // After one round of requests, this has scaled the window by `horizon / took`, or doubled
        // it.
        let scaled =
            ended.bytes as u128 * self.horizon.as_micros() / took.max(self.horizon / 2).as_micros();
        let scaled = usize::try_from(scaled).unwrap_or(ended.bytes);
        let may_grow = is_done && !self.waiting.is_empty();
        if !ended.is_stuck && (may_grow || scaled < ended.bytes) {
            self.bytes_max = (self.bytes_max + scaled)
                .saturating_sub(ended.bytes)
                .max(WINDOW_MIN);
        }
        self.changed = now;
        while self.has_room(None)
            && let Some(index) = self.next()
        {
            self.release(now, index, false);
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::future::join_all;

    use super::*;

    const MILLISECOND: Duration = Duration::from_millis(1);

    async fn admit(windows: &Windows, chain: u32) -> Admitted<'_> {
        let deadline = windows.env.now() + Duration::from_secs(3600);
        windows
            .admit(NodeId(1), ChainId(chain), 0, 1 << 20, deadline)
            .await
            .unwrap()
    }

    /// Sends 1 MiB to each of 1,000 chains, over a link that takes `each` for that. Returns how
    /// long all of it has taken, and the slowest request.
    async fn burst(each: Duration, latency: Duration) -> (Duration, Duration) {
        let env = Env::seeded(1);
        let (windows, link, began) = (Windows::new(&env), tokio::sync::Mutex::new(()), env.now());
        let send = async |chain| {
            let (admitted, sent) = (admit(&windows, chain).await, env.now());
            let turn = link.lock().await;
            env.sleep(each).await;
            drop(turn);
            env.sleep(latency).await;
            admitted.end(true);
            env.now() - sent
        };
        let longest = join_all((0..1000).map(send)).await.into_iter().max();
        (env.now() - began, longest.unwrap())
    }

    #[tokio::test(start_paused = true)]
    async fn a_burst_keeps_the_link_busy_and_its_queue_short() {
        for (each, latency, longest_max) in [(2, 0, 200), (10, 300, 1200), (500, 0, 4000)] {
            let (all, longest) = burst(each * MILLISECOND, latency * MILLISECOND).await;
            assert!(all < 1150 * each * MILLISECOND, "{all:?}");
            assert!(longest < longest_max * MILLISECOND, "{longest:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_request_is_late_only_beside_faster_nodes() {
        let env = Env::seeded(1);
        let (windows, age) = (Windows::new(&env), 100 * MILLISECOND);
        let send = |node| windows.admit(NodeId(node), ChainId(1), 0, 1 << 20, env.now() + age);
        let is_congested = |bytes, age| windows.are_congested(NodeId(1), bytes, age);
        let (_first, _second) = (send(1).await, send(2).await);
        env.sleep(age).await;
        // Two nodes hang, and nothing is known about others.
        assert!(!is_congested(1 << 20, age));
        let third = send(3).await;
        env.sleep(age).await;
        // The client's own link is slow, although no window is full.
        assert!(is_congested(1 << 20, age));
        drop(third);
        let fresh = send(3).await;
        // Two nodes hang, and the third one is busy.
        assert!(!is_congested(1 << 20, age));
        env.sleep(4 * age).await;
        fresh.unwrap().end(true);
        // Large requests take this long now.
        assert!(is_congested(1 << 20, age) && !is_congested(4096, age));
        assert!(!is_congested(1 << 20, 3 * age));
        // That says nothing after a pause.
        env.sleep(age).await;
        assert!(!is_congested(1 << 20, age));
    }

    #[tokio::test(start_paused = true)]
    async fn chains_that_stand_still_delay_the_others_only_once() {
        let env = Env::seeded(1);
        let (windows, began) = (Windows::new(&env), env.now());
        let others = async {
            for _ in 0..100 {
                admit(&windows, 9).await.end(true);
            }
        };
        tokio::select! {
            biased;
            _ = join_all((0..30).map(|index| admit(&windows, index / 15))) => panic!("there is no limit"),
            () = others => assert!(env.now() - began < 1500 * MILLISECOND),
        }
        assert!(windows.with(NodeId(1), |it, _| it.in_flight.is_empty()
            && it.waiting.is_empty()));
    }
}
