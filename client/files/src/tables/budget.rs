//! Divides memory or permits among operations. Those that do not fit wait, in the order of their
//! priorities.
//!
//! One user cannot stop the others, whatever its programs ask for. And what waits for one storage
//! node never holds more than is left for the other operations of its user (protocol HM7).

use std::{collections::BTreeMap, sync::Arc};

use common::sync::{Idle, Skippable};
use tokio::sync::oneshot;
use types::id::NodeId;

use crate::cache::Tenant;

/// Operations that would wait together in an outage.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Route {
    /// Reads from the chains that begin at this node.
    Reads(NodeId),
    /// Writes to these chains.
    Writes(NodeId),
    /// Batches of small reads, each of which needs many chains.
    Batches,
    /// All others. They may use everything that is left.
    Any,
}

/// An amount of bytes or permits.
#[derive(Debug)]
pub struct Budget(Skippable<BudgetUse>);

#[derive(Debug, Default)]
struct BudgetUse {
    max: usize,
    /// Whether `max` is for all users together.
    is_shared: bool,
    used: usize,
    waiting: usize,
    users: BTreeMap<Tenant, User>,
    /// The number of the last operation that had to wait.
    last: u64,
}

#[derive(Debug, Default)]
struct User {
    used: usize,
    queues: BTreeMap<Route, RouteQueue>,
}

#[derive(Debug, Default)]
struct RouteQueue {
    used: usize,
    waiting: BTreeMap<Order, (Claim, oneshot::Sender<Portion>)>,
}

/// By priority, and then by arrival.
type Order = (i32, u64);

#[derive(Clone, Copy, Debug)]
struct Claim {
    user: Tenant,
    route: Route,
    amount: usize,
}

/// What an operation may use until this is dropped.
#[derive(Debug)]
pub struct Portion(Arc<Budget>, Claim);

/// Takes an operation that is given up out of its queue.
struct Queued<'a>(&'a Arc<Budget>, Claim, Order);

impl RouteQueue {
    fn admits(&self, claim: Claim, room: usize) -> bool {
        claim.route == Route::Any || self.used == 0 || self.used + claim.amount <= room
    }
}

impl Idle for BudgetUse {
    /// An amount of 1 then fits for each user and route: `room` subtracts what is used at most
    /// twice, and `admits` counts it once more.
    fn is_idle(&self) -> bool {
        self.waiting == 0 && self.used < self.max.div_ceil(3)
    }
}

impl BudgetUse {
    /// How much more a user may have.
    fn room(&self, user: &User) -> usize {
        self.max
            .saturating_sub(user.used + if self.is_shared { self.used } else { 0 })
    }

    /// Changes the queue of a claim, and keeps the sums right.
    fn change<T>(&mut self, claim: Claim, change: impl FnOnce(&mut RouteQueue) -> T) -> T {
        if !self.users.contains_key(&claim.user) {
            // Idle users stay until another one comes, so that their operations allocate nothing.
            let is_used = |queue: &RouteQueue| queue.used > 0 || !queue.waiting.is_empty();
            self.users
                .retain(|_, user| user.queues.values().any(is_used));
        }
        let user = self.users.entry(claim.user).or_default();
        let queue = user.queues.entry(claim.route).or_default();
        let (used, waiting) = (queue.used, queue.waiting.len());
        let result = change(queue);
        user.used = user.used + queue.used - used;
        self.used = self.used + queue.used - used;
        self.waiting = self.waiting + queue.waiting.len() - waiting;
        result
    }

    /// Whether a claim would be granted without a wait.
    fn fits(&self, claim: Claim) -> bool {
        let user = self.users.get(&claim.user);
        let room = user.map_or_else(|| self.room(&User::default()), |it| self.room(it));
        let queue = user.and_then(|it| it.queues.get(&claim.route));
        self.waiting == 0 && claim.amount <= room && queue.is_none_or(|it| it.admits(claim, room))
    }

    /// Counts a claim as used if it fits, and returns whether it does.
    fn grant(&mut self, claim: Claim) -> bool {
        let fits = self.fits(claim);
        if fits {
            self.change(claim, |queue| queue.used += claim.amount);
        }
        fits
    }

    /// Takes the next operation that fits out of its queue.
    fn next(&mut self) -> Option<(Claim, oneshot::Sender<Portion>)> {
        if self.waiting == 0 {
            return None;
        }
        let firsts = self.users.values().filter_map(|user| {
            let room = self.room(user);
            let firsts = user.queues.values().filter_map(|queue| {
                let (order, (claim, _)) = queue.waiting.first_key_value()?;
                queue.admits(*claim, room).then_some((*order, *claim))
            });
            // Small operations do not overtake a large one for ever.
            firsts
                .min_by_key(|it| it.0)
                .filter(|(_, claim)| claim.amount <= room)
        });
        let (order, claim) = firsts.min_by_key(|it| it.0)?;
        self.change(claim, |queue| {
            queue.used += claim.amount;
            queue.waiting.remove(&order)
        })
    }
}

impl Budget {
    /// All users together have `max`, and none uses more than is left for the others.
    pub fn shared(max: usize) -> Arc<Self> {
        let budget = Self::for_each_user(max);
        budget.0.lock().is_shared = true;
        budget
    }

    pub(crate) fn for_each_user(max: usize) -> Arc<Self> {
        Arc::new(Self(Skippable::new(BudgetUse {
            max,
            ..BudgetUse::default()
        })))
    }

    /// Takes `amount` if that needs no wait.
    pub(super) fn try_take(
        self: &Arc<Self>,
        user: Tenant,
        route: Route,
        amount: usize,
    ) -> Option<Portion> {
        let claim = Claim {
            user,
            route,
            amount,
        };
        self.0
            .lock()
            .grant(claim)
            .then(|| Portion(self.clone(), claim))
    }

    /// Waits for `amount`. A lower `priority` goes first. More than half of the whole counts as
    /// half, because it might never fit.
    pub async fn take(
        self: &Arc<Self>,
        user: Tenant,
        route: Route,
        priority: i32,
        amount: usize,
    ) -> Portion {
        let (claim, order) = {
            let mut state = self.0.lock();
            let amount = amount.min(state.max.div_ceil(2));
            let claim = Claim {
                user,
                route,
                amount,
            };
            if state.grant(claim) {
                return Portion(self.clone(), claim);
            }
            state.last += 1;
            (claim, (priority, state.last))
        };
        let (sender, granted) = oneshot::channel();
        let _queued = Queued(self, claim, order);
        self.change(claim, |queue| {
            drop(queue.waiting.insert(order, (claim, sender)))
        });
        granted
            .await
            .expect("an operation leaves its queue only when it is granted")
    }

    /// Whether `take` would return an amount of 1 without a wait.
    pub(crate) fn has_room(&self, user: Tenant, route: Route) -> bool {
        let (state, amount) = (self.0.lock_unless_idle(), 1);
        state.is_none_or(|state| {
            state.fits(Claim {
                user,
                route,
                amount,
            })
        })
    }

    /// Whether operations of a user have to wait.
    pub(crate) fn is_short(&self, user: Tenant) -> bool {
        let Some(state) = self.0.lock_unless_idle() else {
            return false;
        };
        state.users.get(&user).is_some_and(|user| {
            state.room(user) == 0
                || state.waiting > 0 && user.queues.values().any(|it| !it.waiting.is_empty())
        })
    }

    /// Changes a queue, and lets all operations run that fit then.
    fn change(self: &Arc<Self>, claim: Claim, change: impl FnOnce(&mut RouteQueue)) {
        let mut state = self.0.lock();
        state.change(claim, change);
        while let Some((claim, granted)) = state.next() {
            drop(state);
            // If the operation has just been given up, its portion is dropped here.
            drop(granted.send(Portion(self.clone(), claim)));
            state = self.0.lock();
        }
    }
}

impl Portion {
    /// Gives back up to this much early.
    pub fn give_back(&mut self, amount: usize) {
        let amount = amount.min(self.1.amount);
        self.1.amount -= amount;
        if amount > 0 {
            self.0.change(self.1, |queue| queue.used -= amount);
        }
    }
}

impl Drop for Portion {
    fn drop(&mut self) {
        self.give_back(usize::MAX);
    }
}

impl Drop for Queued<'_> {
    fn drop(&mut self) {
        self.0
            .change(self.1, |queue| drop(queue.waiting.remove(&self.2)));
    }
}

#[cfg(test)]
mod tests {
    use futures::{FutureExt as _, future::BoxFuture};

    use super::*;

    const BYTES_MAX: usize = 256 << 20;
    const PIECE: usize = BYTES_MAX / 8;

    fn take(budget: &Arc<Budget>, user: u32, priority: i32) -> BoxFuture<'static, Portion> {
        let budget = budget.clone();
        async move { budget.take(user.into(), Route::Any, priority, PIECE).await }.boxed()
    }

    #[tokio::test]
    async fn a_user_leaves_as_much_as_it_uses() {
        let budget = Budget::shared(BYTES_MAX);
        let mut first = Vec::new();
        let mut waiting = take(&budget, 1, 0);
        while let Some(grant) = (&mut waiting).now_or_never() {
            first.push(grant);
            waiting = take(&budget, 1, 0);
        }
        assert_eq!(first.len(), 4);
        let second = [take(&budget, 2, 0), take(&budget, 2, 0)];
        let second = second.map(|io| io.now_or_never().unwrap());
        drop(first.pop());
        // It has 3 of 8 parts, the other user has 2, and 3 are left.
        assert!((&mut waiting).now_or_never().is_none());
        drop(second);
        assert!((&mut waiting).now_or_never().is_some());
    }

    #[tokio::test]
    async fn waiting_ios_are_served_by_priority() {
        let budget = Budget::shared(BYTES_MAX);
        let mut held: Vec<_> = (0..4)
            .map(|_| take(&budget, 1, 0).now_or_never().unwrap())
            .collect();
        let mut waiting = [0, 1, -1, 0].map(|priority| take(&budget, 1, priority));
        assert!(waiting.iter_mut().all(|io| io.now_or_never().is_none()));
        let mut granted = Vec::new();
        for expected in [2, 0, 3, 1] {
            drop(held.pop());
            for (at, io) in waiting.iter_mut().enumerate() {
                let grant = io.now_or_never();
                assert_eq!(grant.is_some(), at == expected);
                if grant.is_some() {
                    granted.extend(grant);
                    *io = std::future::pending().boxed();
                }
            }
        }
    }

    #[test]
    fn an_amount_above_the_whole_is_granted_and_leaves_room_for_other_users() {
        let budget = Budget::shared(16);
        let take = |user: u32, amount| budget.take(user.into(), Route::Batches, 0, amount);
        let mut large = take(1, 100).now_or_never().unwrap();
        assert!(take(1, 100).now_or_never().is_none() && take(2, 4).now_or_never().is_some());
        large.give_back(50);
        assert_eq!(budget.0.lock().used, 0);
    }

    #[tokio::test]
    async fn an_io_that_is_given_up_blocks_no_other() {
        let budget = Budget::shared(BYTES_MAX);
        let held: Vec<_> = (0..4)
            .map(|_| take(&budget, 1, 0).now_or_never().unwrap())
            .collect();
        let mut given_up = take(&budget, 1, 0);
        let mut waiting = take(&budget, 1, 0);
        assert!((&mut given_up).now_or_never().is_none());
        assert!((&mut waiting).now_or_never().is_none());
        drop((given_up, held));
        drop((&mut waiting).now_or_never().unwrap());
        assert_eq!(budget.0.lock().used, 0);
        drop(take(&budget, 2, 0).now_or_never());
        assert_eq!(budget.0.lock().users.len(), 1);
    }

    /// Checks protocol HM7.
    #[test]
    fn what_waits_for_one_node_leaves_half_to_the_others() {
        let budget = Budget::for_each_user(16);
        let take = |route| budget.take(1.into(), route, 0, 1).boxed();
        let take_all = |route| Vec::from_iter(std::iter::from_fn(|| take(route).now_or_never()));
        let stuck = take_all(Route::Writes(NodeId(1)));
        let mut waiting = take(Route::Writes(NodeId(1)));
        assert!((&mut waiting).now_or_never().is_none());
        let others = [
            Route::Writes(NodeId(2)),
            Route::Reads(NodeId(1)),
            Route::Any,
        ]
        .map(take_all);
        assert_eq!(
            (stuck.len(), others.each_ref().map(Vec::len)),
            (8, [4, 2, 2])
        );
        drop(stuck);
        assert!(waiting.now_or_never().is_some());
        assert_eq!(budget.0.lock().waiting, 0);
    }
}
