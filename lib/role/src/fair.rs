//! Shares a disk or a server among users, and the share of a user among its clients (protocol FA1
//! to FA3).
//!
//! While one user is alone, nothing waits here and no clock is read. Otherwise the work under way
//! is limited to what has lately been completed within the horizon. The rest waits, and goes in the
//! order of start-time fair queueing (Goyal, Vin and Cheng, SIGCOMM 1996). A user without work
//! under way never waits, so no user can stop another one.

use std::{collections::BTreeMap, time::Duration};

use common::{
    env::{Env, Instant},
    sync::Mutex,
};
use tokio::sync::oneshot;
use types::{id::ClientId, user::Sharer};

/// What each operation costs besides its bytes.
pub const OPERATION_COST: u64 = 16 << 10;
/// The queue stays in force for this long after it has seen two users.
const SHARED_FOR: Duration = Duration::from_secs(10);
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
    /// The cost that was lately completed, and the seconds that this has taken.
    done: (f64, f64),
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
    waiting: BTreeMap<Position, (u64, oneshot::Sender<()>)>,
    /// Where the next request of each client starts, if that is behind the first place.
    clients: BTreeMap<ClientId, u64>,
}

/// The virtual start time among the requests of one user, and a number of its own.
type Position = (u64, u64);

/// Work under way, or a place in the queue, until this is dropped.
#[derive(Debug)]
pub struct Permit<'a> {
    queue: &'a FairQueue,
    env: &'a Env,
    user: Sharer,
    cost: u64,
    position: Option<Position>,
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

    /// The cost that may be under way. `None` while one user is alone.
    pub fn window(&self) -> Option<u64> {
        self.0.lock().window()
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
        let (user, waits) = self.0.lock().arrive(env, user, client, cost);
        let (position, released) = waits.unzip();
        let permit = Permit {
            queue: self,
            env,
            user,
            cost,
            position,
        };
        if let Some(released) = released {
            let _step = common::trace::step("fair share", common::trace::Subject::None);
            released
                .await
                .expect("the queue keeps the sender while the request waits");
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
        self.shared
            .map(|_| (self.done.0 * self.horizon.as_secs_f64() / self.done.1.max(1e-4)) as u64)
    }

    fn has_room(&self) -> bool {
        self.count_under_way < self.count_min
            || self.window().is_none_or(|it| self.cost_under_way < it)
    }

    /// Counts the time since the last event if work was under way in it.
    fn advance(&mut self, env: &Env, has_seen_another: bool) {
        if !has_seen_another && self.shared.is_none() {
            return;
        }
        let now = env.now();
        let (until, noted) = self.shared.unwrap_or((now, now));
        if self.count_under_way > 0 {
            let seconds = now.saturating_duration_since(noted).as_secs_f64();
            let kept = MEASURED_SECONDS / (MEASURED_SECONDS + seconds);
            self.done = (self.done.0 * kept, (self.done.1 + seconds) * kept);
        }
        let until = if has_seen_another {
            now + SHARED_FOR
        } else {
            until
        };
        self.shared = (now < until).then_some((until, now));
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
                    clients: BTreeMap::new(),
                });
                self.users.len() - 1
            })
    }

    fn arrive(
        &mut self,
        env: &Env,
        id: Sharer,
        client: ClientId,
        cost: u64,
    ) -> (Sharer, Option<(Position, oneshot::Receiver<()>)>) {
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
            if has_room || user.under_way == 0 {
                self.begin(index, cost);
                return (id, None);
            }
        }
        let first = user
            .waiting
            .first_key_value()
            .map_or(0, |(position, _)| position.0);
        if user.clients.len() > 2 * user.waiting.len() {
            user.clients.retain(|_, next| *next > first);
        }
        let next = user.clients.entry(client).or_default();
        self.tickets += 1;
        let (position, (sender, released)) = ((first.max(*next), self.tickets), oneshot::channel());
        *next = position.0 + cost;
        user.waiting.insert(position, (cost, sender));
        (id, Some((position, released)))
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
            // Without a receiver, its turn is about to be dropped.
            let _gone = sender.send(()).is_err();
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
        self.advance(permit.env, false);
        self.done.0 += self.shared.map_or(0.0, |_| permit.cost as f64);
        self.cost_under_way -= permit.cost;
        self.count_under_way -= 1;
        self.users[index].under_way -= 1;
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
mod tests {
    use futures::future::join_all;

    use super::*;

    const MS: Duration = Duration::from_millis(1);

    /// What each load completes in 8 s on a disk that takes 1 ms for each operation. A load has a
    /// user, a key and a depth.
    async fn completed(loads: &[(u32, u128, usize)]) -> Vec<u32> {
        let (env, queue, disk) = (
            Env::seeded(1),
            FairQueue::new(10 * MS, 4),
            tokio::sync::Mutex::new(()),
        );
        let measured = env.now() + 2000 * MS..env.now() + 10_000 * MS;
        let one = async |uid, key: u128| {
            let mut count = 0;
            while env.now() < measured.end {
                let _permit = queue
                    .enter(
                        &env,
                        Sharer::User { tree: 0, uid },
                        ClientId(key << 64),
                        OPERATION_COST,
                    )
                    .await;
                let _busy = disk.lock().await;
                env.sleep(MS).await;
                count += u32::from(measured.contains(&env.now()));
            }
            count
        };
        let load = async |&(uid, key, depth): &(_, _, _)| {
            join_all((0..depth).map(|_| one(uid, key)))
                .await
                .iter()
                .sum()
        };
        let counts = join_all(loads.iter().map(load)).await;
        assert!(queue.0.lock().users.is_empty());
        counts
    }

    #[tokio::test(start_paused = true)]
    async fn users_get_equal_parts_and_their_clients_too() {
        assert_eq!(completed(&[(1, 1, 512)]).await, [8000]);
        let counts = completed(&[(1, 1, 16), (2, 2, 512), (2, 3, 16)]).await;
        assert!(
            counts
                .iter()
                .zip([4000, 2000, 2000])
                .all(|(found, fair)| found.abs_diff(fair) < 100),
            "{counts:?}"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn bursts_of_others_leave_a_steady_user_its_part() {
        let (env, queue) = (Env::seeded(1), FairQueue::new(20 * MS, 64));
        let (end, server) = (env.now() + 7000 * MS, tokio::sync::Mutex::new(()));
        let one = async |uid| {
            let user = Sharer::User { tree: 0, uid };
            let client = ClientId(u128::from(uid) << 64);
            let _permit = queue.enter(&env, user, client, OPERATION_COST).await;
            let _busy = server.lock().await;
            env.sleep(MS).await;
        };
        let bursts = async |uid, length| {
            let mut count = 0;
            while env.now() < end {
                count += join_all((0..length).map(|_| one(uid))).await.len();
            }
            count
        };
        let others = join_all((2..8).map(|uid| bursts(uid, 10 * uid)));
        let (steady, _) = tokio::join!(join_all((0..128).map(|_| bursts(1, 1))), others);
        assert!(steady.iter().sum::<usize>() > 900, "{steady:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn a_small_job_waits_for_one_window() {
        let counts = completed(&[(1, 1, 1), (2, 2, 512)]).await;
        assert!(counts[0] >= 8000 / 12, "{counts:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn a_key_gains_little_by_naming_many_users() {
        let counts = completed(&Vec::from_iter(
            (0..100).map(|uid| (uid, uid.min(1).into(), 8)),
        ))
        .await;
        assert!(counts[0] >= 8000 / 10, "{counts:?}");
    }
}
