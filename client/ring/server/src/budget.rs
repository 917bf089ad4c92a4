//! The memory for the data of I/Os. Those that do not fit wait, in the order of the priorities of
//! their rings.
//!
//! A user can never use more than is left for all others. So one user cannot stop the others,
//! whatever its programs ask for.

use std::{collections::BTreeMap, sync::Arc};

use common::sync::Mutex;
use files::Tenant;
use tokio::sync::oneshot;

/// The bytes of all I/Os together. One user can use half of it, which is several times what a fast
/// network link needs to be busy.
const BYTES_MAX: usize = 256 << 20;

/// Divides the memory for the data of I/Os among users, in the order of the priorities of their
/// rings.
#[derive(Debug, Default)]
pub(crate) struct Budget(Mutex<BudgetUse>);

#[derive(Debug, Default)]
struct BudgetUse {
    used: usize,
    users: BTreeMap<Tenant, User>,
    /// The number of the last I/O that had to wait.
    last: u64,
}

#[derive(Debug, Default)]
struct User {
    used: usize,
    /// By priority, and then in their order.
    waiting: BTreeMap<(i32, u64), Waiting>,
}

#[derive(Debug)]
struct Waiting {
    bytes: usize,
    granted: oneshot::Sender<Grant>,
}

/// Memory that an I/O may use until this is dropped.
#[derive(Debug)]
pub(crate) struct Grant {
    budget: Arc<Budget>,
    user: Tenant,
    bytes: usize,
}

impl BudgetUse {
    fn fits(&self, user: &User, bytes: usize) -> bool {
        user.used + bytes <= BYTES_MAX - self.used
    }

    fn use_bytes(&mut self, user: Tenant, bytes: usize) {
        self.used += bytes;
        self.users.entry(user).or_default().used += bytes;
    }

    /// Takes the next I/O that fits out of its queue.
    fn next(&mut self) -> Option<(Tenant, Waiting)> {
        let heads = self.users.iter().filter_map(|(id, user)| {
            let (order, waiting) = user.waiting.first_key_value()?;
            self.fits(user, waiting.bytes).then_some((*order, *id))
        });
        let (_, user) = heads.min()?;
        let (_, next) = self.users.get_mut(&user)?.waiting.pop_first()?;
        self.use_bytes(user, next.bytes);
        Some((user, next))
    }
}

impl Budget {
    /// Waits for memory for `bytes`, which must be much less than `BYTES_MAX`.
    pub(crate) async fn take(
        self: &Arc<Self>,
        user: impl Into<Tenant>,
        priority: i32,
        bytes: usize,
    ) -> Grant {
        let user = user.into();
        let granted = {
            let mut state = self.0.lock();
            let known = state.users.entry(user).or_default();
            let is_first = known.waiting.is_empty();
            let known = &state.users[&user];
            if is_first && state.fits(known, bytes) {
                state.use_bytes(user, bytes);
                return self.grant(user, bytes);
            }
            state.last += 1;
            let order = (priority, state.last);
            let (granted, receiver) = oneshot::channel();
            let waiting = Waiting { bytes, granted };
            state
                .users
                .entry(user)
                .or_default()
                .waiting
                .insert(order, waiting);
            receiver
        };
        granted
            .await
            .expect("an I/O leaves its queue only when it is granted")
    }

    fn grant(self: &Arc<Self>, user: Tenant, bytes: usize) -> Grant {
        Grant {
            budget: self.clone(),
            user,
            bytes,
        }
    }
}

impl Grant {
    /// Gives back up to so many bytes early.
    pub(crate) fn give_back(&mut self, bytes: usize) {
        let bytes = bytes.min(self.bytes);
        self.bytes -= bytes;
        drop(self.budget.grant(self.user, bytes));
    }
}

impl Drop for Grant {
    fn drop(&mut self) {
        let mut state = self.budget.0.lock();
        state.used -= self.bytes;
        if let Some(user) = state.users.get_mut(&self.user) {
            user.used -= self.bytes;
            if user.used == 0 && user.waiting.is_empty() {
                state.users.remove(&self.user);
            }
        }
        let mut granted = Vec::new();
        while let Some(next) = state.next() {
            granted.push(next);
        }
        drop(state);
        for (user, next) in granted {
            // If the I/O was given up, its grant is dropped here, and others get the memory.
            drop(next.granted.send(self.budget.grant(user, next.bytes)));
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::{FutureExt as _, future::BoxFuture};

    use super::*;

    const PIECE: usize = BYTES_MAX / 8;

    fn take(budget: &Arc<Budget>, user: u32, priority: i32) -> BoxFuture<'static, Grant> {
        let budget = budget.clone();
        async move { budget.take(user, priority, PIECE).await }.boxed()
    }

    #[tokio::test]
    async fn a_user_leaves_as_much_as_it_uses() {
        let budget = Arc::new(Budget::default());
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
        let budget = Arc::new(Budget::default());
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

    #[tokio::test]
    async fn an_io_that_is_given_up_blocks_no_other() {
        let budget = Arc::new(Budget::default());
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
        assert!(budget.0.lock().users.is_empty());
    }
}
