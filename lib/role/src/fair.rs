//! Shares a disk or a server among users, and the share of a user among its clients (protocol FA1
//! to FA3).
//!
//! While one user is alone and its reads end soon, nothing waits here. Otherwise the work under way
//! is limited to what has lately been completed within the horizon, because no share reaches the
//! queue of a device. The rest waits, and goes in the order of start-time fair queueing (Goyal, Vin
//! and Cheng, SIGCOMM 1996). A user without work under way never waits, so no user can stop another
//! one. `pace` helps where a short queue does not.

mod pace;

use std::{collections::BTreeMap, time::Duration};

use common::{
    env::{Env, Instant},
    sync::Mutex,
};
use tokio::sync::oneshot;
use types::{id::ClientId, user::Sharer};

use self::pace::{Pace, Speed};

/// What each operation costs besides its bytes.
pub const OPERATION_COST: u64 = 16 << 10;
/// The queue stays in force for this long after it has seen two users or a late read.
const SHARED_FOR: Duration = Duration::from_secs(10);
/// A read is late after so many horizons.
const LATE: u32 = 2;
/// A user floods the queue if some of its requests have waited in it for this long.
const FLOODED_AFTER: Duration = Duration::from_secs(5);
/// The speed is measured over about this much busy time.
const MEASURED_SECONDS: f64 = 0.3;
/// Further users of one key share the part of the first, because a client can name any user.
const USERS_OF_KEY_MAX: usize = 8;

/// The queue before one disk or server.
#[derive(Debug)]
pub struct FairQueue(Mutex<Shares>);

#[derive(Debug, Default)]
struct Shares {
    horizon: Duration,
    /// So many requests may always be under way.
    count_min: usize,
    /// Those who have work under way or waiting.
    users: Vec<User>,
    last: Option<Sharer>,
    /// Until when it is shared, and when the speed was last noted.
    shared: Option<(Instant, Instant)>,
    speed: Speed,
    pace: Pace,
    cost_under_way: u64,
    count_under_way: usize,
    /// What the user had been served who was chosen last.
    served: u64,
    tickets: u64,
}

#[derive(Debug)]
struct User {
    id: Sharer,
    key: u128,
    served: u64,
    under_way: usize,
    waiting: BTreeMap<Position, (u64, oneshot::Sender<Start>)>,
    /// Whether a request is under way that has passed those of other clients.
    is_passed: bool,
    /// When `waiting` has last been empty.
    waits_since: Option<Instant>,
    /// Where the next request of each client starts, if that is behind the first place.
    clients: BTreeMap<ClientId, u64>,
}

/// The virtual start time among the requests of one user, and a number of its own.
type Position = (u64, u64);

/// When a request that has waited may begin. `None` stands for now.
type Start = Option<Instant>;

/// What happens to a request that arrives.
enum Arrival {
    Begins,
    /// It begins before the waiting requests of its user's other clients.
    Passes,
    Waits(Position, oneshot::Receiver<Start>),
}

/// Work under way, or a place in the queue, until this is dropped.
#[derive(Debug)]
pub struct Permit<'a> {
    queue: &'a FairQueue,
    env: &'a Env,
    user: Sharer,
    client: ClientId,
    cost: u64,
    position: Option<Position>,
    has_passed: bool,
    /// When it has arrived, if it is a read.
    read_at: Option<Instant>,
}

impl FairQueue {
    /// A queue that lets pass what takes `horizon`, and at least `count_min` requests.
    pub fn new(horizon: Duration, count_min: usize) -> Self {
        Self(Mutex::new(Shares {
            horizon,
            count_min,
            ..Shares::default()
        }))
    }

    /// The cost that may be under way. `None` while the queue is not in force.
    pub fn window(&self) -> Option<u64> {
        self.0.lock().window()
    }

    /// The user with the most waiting requests among those that flood the queue, with its client
    /// whose requests reach the farthest.
    pub fn flood(&self, now: Instant) -> Option<(Sharer, ClientId)> {
        let shares = self.0.lock();
        let floods = |it: &&User| {
            !it.waiting.is_empty() && it.waits_since.is_some_and(|it| it + FLOODED_AFTER <= now)
        };
        let users = shares.users.iter().filter(floods);
        let user = users.max_by_key(|it| it.waiting.len())?;
        let (client, _) = user.clients.iter().max_by_key(|it| it.1)?;
        Some((user.id, *client))
    }

    /// Like `enter`, for work whose time shows how much a device has queued. That of a write does
    /// not, because many writes share a sync, however long it takes.
    pub async fn enter_read<'a>(
        &'a self,
        env: &'a Env,
        user: Sharer,
        client: ClientId,
        cost: u64,
    ) -> Option<Permit<'a>> {
        let arrived = env.now();
        let mut permit = self.enter(env, user, client, cost).await?;
        permit.read_at = Some(arrived);
        Some(permit)
    }

    /// Waits until work may begin.
    pub async fn enter<'a>(
        &'a self,
        env: &'a Env,
        user: Sharer,
        client: ClientId,
        cost: u64,
    ) -> Option<Permit<'a>> {
        if user == Sharer::Urgent {
            return None;
        }
        let (user, arrival) = self.0.lock().arrive(env, user, client, cost);
        let has_passed = matches!(arrival, Arrival::Passes);
        let (position, released) = match arrival {
            Arrival::Waits(position, released) => (Some(position), Some(released)),
            Arrival::Begins | Arrival::Passes => (None, None),
        };
        let permit = Permit {
            queue: self,
            env,
            user,
            client,
            cost,
            position,
            has_passed,
            read_at: None,
        };
        if let Some(released) = released {
            let _step = common::trace::step("fair share", common::trace::Subject::None);
            let start = released.await;
            if let Some(start) = start.expect("the queue keeps the sender while the request waits")
            {
                Box::pin(env.sleep_until(start)).await;
            }
        }
        Some(permit)
    }
}

impl Permit<'_> {
    /// Whether it did not begin at once.
    pub fn has_waited(&self) -> bool {
        self.position.is_some()
    }
}

impl Drop for Permit<'_> {
    fn drop(&mut self) {
        self.queue.0.lock().end(self);
    }
}

impl Shares {
    #[expect(
        clippy::cast_possible_truncation,
        clippy::cast_sign_loss,
        reason = "an estimate"
    )]
    fn window(&self) -> Option<u64> {
        self.shared.map(|_| {
            (self.speed.cost * self.horizon.as_secs_f64() / self.speed.seconds.max(1e-4)) as u64
        })
    }

    fn has_room(&self) -> bool {
        self.count_under_way < self.count_min
            || self.window().is_none_or(|it| self.cost_under_way < it)
    }

    /// Whether requests wait. Only then does the device show its full speed.
    fn has_backlog(&self) -> bool {
        self.users.iter().any(|it| !it.waiting.is_empty())
    }

    /// Counts the time since the last event if work was under way in it.
    fn advance(&mut self, env: &Env, is_crowded: bool) {
        if !is_crowded && self.shared.is_none() {
            return;
        }
        let now = env.now();
        let (until, noted) = self.shared.unwrap_or((now, now));
        if self.count_under_way > 0 {
            let seconds = now.saturating_duration_since(noted).as_secs_f64();
            self.speed.busy_for(seconds, MEASURED_SECONDS);
            if self.has_backlog() {
                self.pace.busy_for(seconds, now);
            }
        }
        let until = if is_crowded { now + SHARED_FOR } else { until };
        self.shared = (now < until).then_some((until, now));
        if self.shared.is_none() {
            self.pace = Pace::default();
        }
    }

    fn index_of(&mut self, id: Sharer, key: u128) -> usize {
        let mut of_key = (0..self.users.len()).filter(|it| self.users[*it].key == key);
        let known = self.users.iter().position(|it| it.id == id);
        known
            .or_else(|| {
                of_key
                    .next()
                    .filter(|_| of_key.count() + 1 >= USERS_OF_KEY_MAX)
            })
            .unwrap_or_else(|| {
                self.users.push(User {
                    id,
                    key,
                    served: 0,
                    under_way: 0,
                    waiting: BTreeMap::new(),
                    is_passed: false,
                    waits_since: None,
                    clients: BTreeMap::new(),
                });
                self.users.len() - 1
            })
    }

    fn arrive(&mut self, env: &Env, id: Sharer, client: ClientId, cost: u64) -> (Sharer, Arrival) {
        // The servers pace their own work, which alone is no reason to split the batches of a user.
        let is_another =
            id != Sharer::Background && self.last.replace(id).is_some_and(|last| last != id);
        self.advance(env, is_another);
        let (index, has_room) = (self.index_of(id, client.key_part()), self.has_room());
        let user = &mut self.users[index];
        let id = user.id;
        if user.waiting.is_empty() {
            // What a user has got or left while it did not wait gives it neither debt nor credit.
            user.served = user.served.clamp(self.served, self.served + cost);
            user.clients.clear();
            user.waits_since = self.shared.map(|(_, now)| now);
            if has_room || user.under_way == 0 {
                self.begin(index, cost);
                return (id, Arrival::Begins);
            }
        }
        let first = user
            .waiting
            .first_key_value()
            .map_or(0, |(position, _)| position.0);
        let has_backlog = user.clients.get(&client).is_some_and(|next| *next > first);
        if !user.waiting.is_empty() && !has_backlog && !user.is_passed {
            user.is_passed = true;
            self.begin(index, cost);
            return (id, Arrival::Passes);
        }
        if user.clients.len() > 2 * user.waiting.len() {
            user.clients.retain(|_, next| *next > first);
        }
        let next = user.clients.entry(client).or_default();
        self.tickets += 1;
        let (position, (sender, released)) = ((first.max(*next), self.tickets), oneshot::channel());
        *next = position.0 + cost;
        user.waiting.insert(position, (cost, sender));
        if let Some((_, now)) = self.shared {
            self.pace.note_wait(id, client, now);
        }
        (id, Arrival::Waits(position, released))
    }

    fn begin(&mut self, index: usize, cost: u64) {
        self.users[index].served += cost;
        self.users[index].under_way += 1;
        self.cost_under_way += cost;
        self.count_under_way += 1;
    }

    fn release(&mut self, index: usize) {
        if let Some((_, (cost, sender))) = self.users[index].waiting.pop_first() {
            self.begin(index, cost);
            let start = self
                .shared
                .and_then(|(_, now)| self.pace.start_of(cost, now));
            // Without a receiver, its turn is about to be dropped.
            let _gone = sender.send(start).is_err();
        }
    }

    fn end(&mut self, permit: &Permit<'_>) {
        let index = self
            .users
            .iter()
            .position(|it| it.id == permit.user)
            .expect("a user stays while it has a permit");
        if permit
            .position
            .and_then(|it| self.users[index].waiting.remove(&it))
            .is_some()
        {
            return;
        }
        let is_late = |arrived| arrived + LATE * self.horizon < permit.env.now();
        let is_busy = self.count_under_way > self.count_min || permit.has_waited();
        let is_late = is_busy && permit.read_at.is_some_and(is_late);
        self.advance(permit.env, is_late);
        if let Some((_, now)) = self.shared {
            self.speed.cost += permit.cost as f64;
            if self.has_backlog() {
                self.pace.completed(permit.cost);
                if is_late && permit.user != Sharer::Background && !permit.has_waited() {
                    self.pace.note_late_read(permit.user, permit.client, now);
                }
            }
        }
        self.cost_under_way -= permit.cost;
        self.count_under_way -= 1;
        self.users[index].under_way -= 1;
        self.users[index].is_passed &= !permit.has_passed;
        if self.users[index].under_way == 0 {
            self.release(index);
        }
        self.users.retain(|it| it.under_way > 0);
        while self.has_room()
            && let Some(next) = (0..self.users.len())
                .filter(|it| !self.users[*it].waiting.is_empty())
                .min_by_key(|it| self.users[*it].served)
        {
            self.served = self.users[next].served;
            self.release(next);
        }
    }
}

#[cfg(test)]
mod tests;
