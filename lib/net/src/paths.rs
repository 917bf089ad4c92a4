//! Chooses among the paths to a server with several addresses (protocol LK1 to LK5). Pure.
//!
//! A path is trusted only for a moment after its last answer. Otherwise a small request checks it
//! first. So only the calls that are under way when a network fails wait for their connection to
//! die, and these waits do not add up along a chain.

use std::time::Duration;

use common::env::Instant;

/// A path needs no check for this long after an answer. Heartbeats come a little more often.
const TRUSTED: Duration = Duration::from_millis(600);
/// Calls wait this long for a check before they turn to another path.
const PATIENCE: Duration = Duration::from_millis(150);
/// A small call under way is given up if a check takes this long while another path answers.
const LOST_AFTER: Duration = Duration::from_millis(400);
/// A failed path is used again when it has passed all checks for this long.
const PROBATION: Duration = Duration::from_secs(10);
/// The longest pause between two checks of a path that is down.
const PAUSE_MAX: Duration = Duration::from_secs(4);
/// Another path is opened when the best one would have so many bytes under way.
const OPEN_AT_BYTES: usize = 1 << 20;

/// What a process knows about its paths to one server.
#[derive(Debug)]
pub(crate) struct Paths {
    paths: Vec<Path>,
    /// The path that was chosen last.
    last: usize,
}

#[derive(Clone, Debug, Default)]
struct Path {
    bytes_under_way: usize,
    answered: Option<Instant>,
    /// When the running check began.
    check: Option<Instant>,
    /// When the last check ended.
    checked: Option<Instant>,
    health: Health,
}

#[derive(Clone, Copy, Debug, Default)]
enum Health {
    #[default]
    Working,
    Recovering {
        since: Instant,
    },
    Down {
        since: Instant,
    },
}

/// The best one is first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Rank {
    Working,
    Recovering,
    Late,
    Down,
}

/// What a call does next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Choice {
    /// It takes this path, where its bytes count until `release`.
    Use(usize),
    /// It asks again when a check ends, or at this time.
    Wait(Instant),
}

impl Path {
    fn is_trusted(&self, now: Instant) -> bool {
        self.answered.is_some_and(|at| now < at + TRUSTED)
    }

    fn rank(&self, now: Instant) -> Rank {
        let is_late = self.check.is_some_and(|began| now >= began + PATIENCE);
        match self.health {
            Health::Down { .. } => Rank::Down,
            _ if is_late && !self.is_trusted(now) => Rank::Late,
            Health::Recovering { .. } => Rank::Recovering,
            Health::Working => Rank::Working,
        }
    }

    /// Whether it has failed, and needs another check.
    fn is_due(&self, now: Instant, best: Rank) -> bool {
        let pause = match self.health {
            Health::Working => return false,
            Health::Recovering { .. } => TRUSTED,
            Health::Down { .. } if best >= Rank::Late => PATIENCE,
            Health::Down { since } => ((now - since) / 2).clamp(PATIENCE, PAUSE_MAX),
        };
        self.checked.is_none_or(|at| now >= at + pause)
    }
}

impl Paths {
    /// `count` paths, of which calls try `first` first.
    pub(crate) fn new(count: usize, first: usize) -> Self {
        Self {
            paths: vec![Path::default(); count],
            last: first,
        }
    }

    /// Chooses for a call with so many `bytes`. Without them, it stays on the last path while that
    /// works. `check` has to begin the check of a path, which ends with `checked`.
    pub(crate) fn choose(
        &mut self,
        now: Instant,
        bytes: Option<usize>,
        mut check: impl FnMut(usize),
    ) -> Choice {
        let count = self.paths.len();
        let best = self
            .paths
            .iter()
            .map(|it| it.rank(now))
            .min()
            .unwrap_or(Rank::Down);
        let rotates = bytes.is_some() || best == Rank::Down;
        let in_turn = (0..count).map(|step| (self.last + step + usize::from(rotates)) % count);
        let equals = in_turn.filter(|index| self.paths[*index].rank(now) == best);
        let load = |index: &usize| {
            let path = &self.paths[*index];
            bytes.map(|bytes| match path.answered {
                None => (OPEN_AT_BYTES - 1, path.check.is_none()),
                Some(_) => (
                    path.bytes_under_way + bytes,
                    !path.is_trusted(now) && bytes < OPEN_AT_BYTES,
                ),
            })
        };
        let chosen = equals.min_by_key(load).unwrap_or(self.last);
        let waits = best < Rank::Late && !self.paths[chosen].is_trusted(now);
        for (index, path) in self.paths.iter_mut().enumerate() {
            if path.check.is_none() && (waits && index == chosen || path.is_due(now, best)) {
                path.check = Some(now);
                check(index);
            }
        }
        if let Some(began) = self.paths[chosen].check.filter(|_| waits) {
            return Choice::Wait(began + PATIENCE);
        }
        self.last = chosen;
        self.paths[chosen].bytes_under_way += bytes.unwrap_or(0);
        Choice::Use(chosen)
    }

    /// For a call that has no answer yet: whether its path has failed while another one works.
    /// `check` is that of `choose`.
    pub(crate) fn is_lost(
        &mut self,
        now: Instant,
        index: usize,
        mut check: impl FnMut(usize),
    ) -> bool {
        if self.paths[index].is_trusted(now) {
            return false;
        }
        for (index, path) in self.paths.iter_mut().enumerate() {
            if path.check.is_none() && !path.is_trusted(now) {
                path.check = Some(now);
                check(index);
            }
        }
        let own = &self.paths[index];
        let is_silent =
            own.rank(now) == Rank::Down || own.check.is_some_and(|began| now >= began + LOST_AFTER);
        // After a pause of the server, all checks end at about the same time.
        let works =
            |it: &Path| it.is_trusted(now) && it.checked.is_some_and(|at| now >= at + PATIENCE);
        is_silent && self.paths.iter().any(works) && self.failed(now, index)
    }

    pub(crate) fn release(&mut self, index: usize, bytes: usize) {
        self.paths[index].bytes_under_way -= bytes;
    }

    pub(crate) fn answered(&mut self, now: Instant, index: usize) {
        self.paths[index].answered = Some(now);
    }

    /// A connection has died or could not be made. Returns whether another path may work.
    pub(crate) fn failed(&mut self, now: Instant, index: usize) -> bool {
        let is_down = |path: &Path| matches!(path.health, Health::Down { .. });
        if !is_down(&self.paths[index]) {
            self.paths[index].health = Health::Down { since: now };
        }
        !self.paths.iter().all(is_down)
    }

    pub(crate) fn checked(&mut self, now: Instant, index: usize, has_passed: bool) {
        let path = &mut self.paths[index];
        (path.check, path.checked) = (None, Some(now));
        if !has_passed {
            self.failed(now, index);
            return;
        }
        path.answered = Some(now);
        path.health = match path.health {
            Health::Down { .. } => Health::Recovering { since: now },
            Health::Recovering { since } if now >= since + PROBATION => Health::Working,
            health @ (Health::Recovering { .. } | Health::Working) => health,
        };
    }
}

#[cfg(test)]
mod tests {
    use common::env::Env;

    use super::*;

    const LARGE: Option<usize> = Some(OPEN_AT_BYTES);

    /// Two paths whose checks end at once.
    struct Pair(Paths, Instant);

    impl Pair {
        fn new() -> Self {
            Self(Paths::new(2, 0), Env::seeded(1).now())
        }

        fn begin(&mut self, bytes: Option<usize>, works: [bool; 2]) -> usize {
            loop {
                let mut checks = Vec::new();
                let choice = self.0.choose(self.1, bytes, |index| checks.push(index));
                for index in checks {
                    self.0.checked(self.1, index, works[index]);
                }
                if let Choice::Use(index) = choice {
                    return index;
                }
            }
        }

        /// Makes one call each second, and counts them for each path.
        fn calls(&mut self, count: u32, bytes: Option<usize>, works: [bool; 2]) -> [u32; 2] {
            let mut counts = [0; 2];
            for _ in 0..count {
                self.1 += Duration::from_secs(1);
                let index = self.begin(bytes, works);
                self.0.release(index, bytes.unwrap_or(0));
                counts[index] += 1;
            }
            counts
        }
    }

    #[test]
    fn only_much_data_opens_another_path() {
        assert_eq!(Pair::new().calls(10, None, [true; 2]), [10, 0]);
        assert_eq!(Pair::new().calls(10, Some(4096), [true; 2]), [0, 10]);
        assert_eq!(Pair::new().calls(10, LARGE, [true; 2]), [5, 5]);
    }

    #[test]
    fn a_call_takes_the_path_with_the_fewest_bytes_under_way() {
        let mut pair = Pair::new();
        let busy = pair.begin(LARGE, [true; 2]);
        assert_eq!(pair.calls(10, LARGE, [true; 2])[busy], 0);
    }

    #[test]
    fn a_path_returns_after_ten_seconds_or_when_it_is_needed() {
        let mut pair = Pair::new();
        for _ in 0..5 {
            assert_eq!(pair.calls(2, LARGE, [false, true]), [0, 2]);
            assert_eq!(pair.calls(9, LARGE, [true; 2]), [0, 9]);
        }
        assert_eq!(pair.calls(1, LARGE, [true, false]), [1, 0]);
        pair.calls(12, LARGE, [true; 2]);
        assert_eq!(pair.calls(10, LARGE, [true; 2]), [5, 5]);
    }

    #[test]
    fn a_call_is_lost_only_if_another_path_answers() {
        let Pair(mut paths, began) = Pair::new();
        let late = began + LOST_AFTER;
        assert!(!paths.is_lost(began, 0, drop) && !paths.is_lost(late, 0, drop));
        paths.checked(late, 1, true);
        assert!(!paths.is_lost(late, 0, drop) && paths.is_lost(late + PATIENCE, 0, drop));
    }

    /// An overloaded manager must still get heartbeats (protocol M10).
    #[test]
    fn a_call_is_sent_even_if_no_check_ends() {
        let Pair(mut paths, began) = Pair::new();
        let choices = [0, 1, 2].map(|step| paths.choose(began + step * PATIENCE, None, drop));
        assert_eq!(
            choices,
            [
                Choice::Wait(began + PATIENCE),
                Choice::Wait(began + 2 * PATIENCE),
                Choice::Use(0)
            ]
        );
    }
}
