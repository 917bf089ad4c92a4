//! The time for what is stored. Many programs trust that a directory or file with the same times is
//! unchanged, so the time still rises after the clock of the machine was set back.

use std::sync::atomic::{AtomicU64, Ordering};

use common::env::Env;

/// A wall clock that keeps rising when the clock of the machine is set back.
#[derive(Debug, Default)]
pub(super) struct RisingClock(AtomicU64);

impl RisingClock {
    /// Nanoseconds since 1970.
    pub(super) fn now(&self, env: &Env) -> u64 {
        self.after(env.wall().0)
    }

    fn after(&self, now: u64) -> u64 {
        let next = |last| if now < last { last + 1 } else { now };
        let last = self
            .0
            .try_update(Ordering::Relaxed, Ordering::Relaxed, |last| {
                Some(next(last))
            });
        next(last.unwrap_or_default())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_time_rises_when_the_clock_is_set_back() {
        let clock = RisingClock::default();
        let times = [5, 5, 9, 3, 3, 12].map(|now| clock.after(now));
        assert_eq!(times, [5, 5, 9, 10, 11, 12]);
    }
}
