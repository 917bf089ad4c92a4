//! Decides when the followers of a node ask their heads in the background which versions are
//! committed (protocol D2).

use std::{
    sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    time::Duration,
};

use common::env::Env;

/// How long a round lasts at least. A read that needs a version earlier asks at once.
pub(crate) const GATHER: Duration = Duration::from_millis(50);
/// A round lasts up to so many of these periods, while the node gets more versions and no read
/// needs one.
const PERIODS_MAX: u32 = 20;

/// The rounds that all followers of a node share.
#[derive(Debug, Default)]
pub(crate) struct Rounds {
    /// Whether a follower has committed a version in this period.
    has_more: AtomicBool,
    /// Whether a read has had to ask in this round.
    is_wanted: AtomicBool,
    ended: AtomicU64,
    /// The first follower that waits for a round holds this, and times it for all.
    timing: tokio::sync::Mutex<()>,
}

impl Rounds {
    /// Notes that a follower has another version to ask about.
    pub(crate) fn note_version(&self) {
        self.has_more.store(true, Relaxed);
    }

    /// Notes that a read has had to ask, which ends the round sooner.
    pub(crate) fn note_read(&self) {
        self.is_wanted.store(true, Relaxed);
    }

    /// Waits for the end of the present round.
    pub(crate) async fn next(&self, env: &Env) {
        let before = self.ended.load(Relaxed);
        let _timing = self.timing.lock().await;
        if self.ended.load(Relaxed) != before {
            return;
        }
        for _ in 0..PERIODS_MAX {
            self.has_more.store(false, Relaxed);
            env.sleep(GATHER).await;
            if self.is_wanted.swap(false, Relaxed) || !self.has_more.load(Relaxed) {
                break;
            }
        }
        self.ended.fetch_add(1, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// How long two followers wait for a round, while `event` happens every 10 ms for so long.
    async fn round(busy: Duration, event: impl Fn(&Rounds)) -> Duration {
        let (env, rounds) = (Env::seeded(1), Rounds::default());
        let began = env.now();
        let events = async {
            env.sleep(Duration::from_millis(5)).await;
            while env.now() - began < busy {
                event(&rounds);
                env.sleep(Duration::from_millis(10)).await;
            }
        };
        let waits = async {
            tokio::join!(rounds.next(&env), rounds.next(&env));
            env.now() - began
        };
        tokio::join!(waits, events).0
    }

    #[tokio::test(start_paused = true)]
    async fn a_round_ends_when_the_writes_end_or_a_read_has_had_to_ask() {
        assert_eq!(round(Duration::ZERO, |_| {}).await, GATHER);
        assert_eq!(round(3 * GATHER, Rounds::note_version).await, 4 * GATHER);
        let endless = 2 * PERIODS_MAX * GATHER;
        let longest = round(endless, Rounds::note_version).await;
        assert_eq!(longest, PERIODS_MAX * GATHER);
        let with_reads = |rounds: &Rounds| {
            rounds.note_version();
            rounds.note_read();
        };
        assert_eq!(round(endless, with_reads).await, GATHER);
    }
}
