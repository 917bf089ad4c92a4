//! Bounds the share of time for which the memory of a user blocks threads of the daemon.
//!
//! A thread that uses a page of shared memory sleeps while a program punches a hole there. The
//! program decides how long that takes, by mapping the memory very often. Seals cannot forbid it:
//! they would also keep the next process from mapping a ring, and files in `/dev/shm` have none. So
//! each access is timed. Those that have slept for long cost the user a multiple of their time,
//! during which none of its memory is accessed. A small allowance is free, because a thread also
//! sleeps while the memory of other users is mapped.
//!
//! An access is also slow if its thread has lost the processor, which is no fault of the user. Only
//! the kernel knows the difference, and asking it takes a system call before the access. So it is
//! asked only for a while after a slow access.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use common::{
    buf::Watch,
    env::{Env, Instant},
    shutdown::Shutdown,
    sync::Mutex,
};
use files::Tenant;
use mapping::thread_sleeps;

/// An access that takes this long is slow. Copying the largest piece of an I/O takes about 1 ms.
const SLOW: Duration = Duration::from_millis(5);
/// A pause is this many times as long as the access that has caused it.
const PAUSE_FACTOR: u32 = 20;
/// Pauses begin only when they add up to more than this.
const ALLOWANCE: Duration = Duration::from_secs(5);
/// The longest pause. An access also sleeps while this process is suspended.
const PAUSE_MAX: Duration = Duration::from_secs(30);
/// How long the kernel is asked after a slow access.
const WATCHED: Duration = Duration::from_secs(120);
/// So many copies are timed together. Each may block the thread before the first of them is
/// noticed.
const TOGETHER: usize = 32;
/// How long the I/Os of a user are copied after one had to be repeated.
const COPIED_AFTER_DAMAGE: Duration = Duration::from_secs(1);

/// The accounts of all users.
#[derive(Debug, Default)]
pub(crate) struct Stalls {
    users: Mutex<BTreeMap<Tenant, Arc<UserStalls>>>,
    ended: Shutdown,
}

/// The account of one user.
#[derive(Debug)]
pub(crate) struct UserStalls {
    env: Env,
    user: Tenant,
    began: Instant,
    /// All are nanoseconds since `began`.
    watched_until: AtomicU64,
    /// When all pauses would be over without the allowance.
    owed_until: Mutex<u64>,
    paused_until: AtomicU64,
    /// Until when I/Os of the user are copied (protocol ZC3, ZC4).
    copied_until: AtomicU64,
    ended: Shutdown,
}

impl Stalls {
    /// The account of a user. It outlasts the sessions of the user while it has an effect.
    pub(crate) fn of(&self, env: &Env, user: impl Into<Tenant>) -> Arc<UserStalls> {
        let user = user.into();
        let mut users = self.users.lock();
        if let Some(known) = users.get(&user) {
            return known.clone();
        }
        users.retain(|_, other| {
            Arc::strong_count(other) > 1 || other.is_watched(other.now()) || other.is_copied()
        });
        let new = UserStalls {
            env: env.clone(),
            user,
            began: env.now(),
            watched_until: AtomicU64::new(0),
            owed_until: Mutex::new(0),
            paused_until: AtomicU64::new(0),
            copied_until: AtomicU64::new(0),
            ended: self.ended.clone(),
        };
        users.entry(user).or_insert(Arc::new(new)).clone()
    }

    /// Ends all pauses, because the mount ends.
    pub(crate) fn end(&self) {
        self.ended.trigger();
    }
}

fn nanoseconds(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}

impl UserStalls {
    fn now(&self) -> u64 {
        nanoseconds(self.env.now().saturating_duration_since(self.began))
    }

    fn is_watched(&self, now: u64) -> bool {
        now < self.watched_until.load(Relaxed)
    }

    /// Runs an access to memory of the user. It must not wait for anything else.
    pub(crate) fn watch<T>(&self, access: impl FnOnce() -> T) -> T {
        self.watch_since(&mut self.now(), access)
    }

    /// Moves `time` from the start of the access to its end.
    fn watch_since<T>(&self, time: &mut u64, access: impl FnOnce() -> T) -> T {
        let began = *time;
        let sleeps = self.is_watched(began).then(thread_sleeps);
        let result = access();
        *time = self.now();
        let took = Duration::from_nanos(time.saturating_sub(began));
        if took >= SLOW {
            self.note_slow(took, sleeps.is_some_and(|before| thread_sleeps() > before));
        }
        result
    }

    pub(crate) fn note_slow(&self, took: Duration, has_slept: bool) {
        let after = |duration| self.now().saturating_add(nanoseconds(duration));
        self.watched_until.fetch_max(after(WATCHED), Relaxed);
        if !has_slept {
            return;
        }
        let mut owed = self.owed_until.lock();
        let more = nanoseconds(took.saturating_mul(PAUSE_FACTOR));
        *owed = (*owed)
            .max(self.now())
            .saturating_add(more)
            .min(after(ALLOWANCE + PAUSE_MAX));
        if *owed > after(ALLOWANCE) {
            self.paused_until
                .store(*owed - nanoseconds(ALLOWANCE), Relaxed);
            self.copied_until.fetch_max(after(WATCHED), Relaxed);
            crate::metrics::paused();
            tracing::info!(
                user = self.user.user,
                ?took,
                "shared memory has blocked a thread, so the rings of its user pause"
            );
        }
    }

    /// Runs an access for each item. While nothing was slow, several of them are timed together.
    pub(crate) async fn watch_each<T>(
        &self,
        items: impl IntoIterator<Item = T>,
        mut access: impl FnMut(T),
    ) {
        let (mut items, mut time) = (items.into_iter().peekable(), self.now());
        while items.peek().is_some() {
            if self.is_paused() {
                self.until_allowed().await;
                time = self.now();
            }
            let together = if self.is_watched(time) { 1 } else { TOGETHER };
            self.watch_since(&mut time, || {
                items.by_ref().take(together).for_each(&mut access)
            });
        }
    }

    /// Notes that bytes were wrong that a transport had put into memory of the user or taken from
    /// it. The I/O had to be repeated, and the user may have caused that.
    pub(crate) fn note_damaged(&self) {
        let until = self.now().saturating_add(nanoseconds(COPIED_AFTER_DAMAGE));
        self.copied_until.fetch_max(until, Relaxed);
    }

    /// Whether transports must not use the memory of the user now.
    pub(crate) fn is_copied(&self) -> bool {
        let until = self.copied_until.load(Relaxed);
        until > 0 && self.now() < until
    }

    /// Whether the memory of the user must not be accessed now.
    pub(crate) fn is_paused(&self) -> bool {
        let until = self.paused_until.load(Relaxed);
        until > 0 && self.now() < until && !self.ended.signal().is_triggered()
    }

    /// Waits until the memory of the user may be accessed.
    pub(crate) async fn until_allowed(&self) {
        while self.is_paused() {
            let until = self.began + Duration::from_nanos(self.paused_until.load(Relaxed));
            let mut ended = self.ended.signal();
            // In a box, because every I/O would need the memory.
            let waited = Box::pin(self.env.timeout_at(until, ended.wait()));
            let _has_ended = waited.await.is_ok();
        }
    }
}

/// A transport cannot wait for the end of a pause. If it is refused, the I/O is repeated through a
/// buffer.
impl Watch for UserStalls {
    fn run(&self, access: &mut dyn FnMut()) {
        if !self.is_paused() {
            self.watch(access);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_a_user_whose_memory_has_made_a_thread_sleep_waits() {
        let (env, stalls) = (Env::seeded(1), Stalls::default());
        let (took, began) = (Duration::from_millis(100), env.now());
        for (user, times, has_slept) in [(1, 3, true), (2, 3, false), (3, 2, true)] {
            (0..times).for_each(|_| stalls.of(&env, user).note_slow(took, has_slept));
        }
        let paused = [3, 2, 1].map(|user| stalls.of(&env, user).is_paused());
        assert_eq!(paused, [false, false, true]);
        let (user, pause) = (stalls.of(&env, 1), 3 * took * PAUSE_FACTOR - ALLOWANCE);
        user.until_allowed().await;
        assert_eq!(env.now() - began, pause);
        user.note_slow(Duration::from_secs(3600), true);
        user.until_allowed().await;
        assert_eq!(env.now() - began, pause + PAUSE_MAX);
        user.note_slow(took, true);
        stalls.end();
        assert!(!user.is_paused());
    }

    #[test]
    fn a_thread_that_is_only_slow_causes_no_pause() {
        let env = Env::real();
        let user = Stalls::default().of(&env, 1);
        let compute = || {
            let until = env.now() + SLOW;
            while env.now() < until {}
        };
        user.watch(compute);
        assert!(user.is_watched(user.now()));
        user.watch(compute);
        assert!(!user.is_paused());
    }
}
