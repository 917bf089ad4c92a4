//! Bounds how many lines of one kind a process logs, so that a storm of events fills neither the
//! log nor the disk.

use std::time::Duration;

use super::Instant;

use crate::sync::Mutex;

/// Admits a number of lines in each period and counts the others.
#[derive(Debug)]
pub struct LineLimit {
    lines: u32,
    period: Duration,
    state: Mutex<LineCounts>,
}

#[derive(Debug)]
struct LineCounts {
    period_start: Option<Instant>,
    logged: u32,
    left_out: u64,
}

/// Whether a line may be logged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LineDecision {
    /// It may.
    Log {
        /// How many lines were left out since the last one that was logged.
        left_out: u64,
    },
    /// It may not; it was counted.
    LeaveOut {
        /// Whether it is the first one that is left out in this period.
        is_first: bool,
    },
}

impl LineLimit {
    /// Admits `lines` lines in each `period`.
    pub const fn new(lines: u32, period: Duration) -> Self {
        Self {
            lines,
            period,
            state: Mutex::new(LineCounts {
                period_start: None,
                logged: 0,
                left_out: 0,
            }),
        }
    }

    /// Decides about one line.
    pub fn admit(&self, now: Instant) -> LineDecision {
        let mut state = self.state.lock();
        let is_same_period = state
            .period_start
            .is_some_and(|start| now.saturating_duration_since(start) < self.period);
        if !is_same_period {
            (state.period_start, state.logged) = (Some(now), 0);
        }
        if state.logged < self.lines {
            state.logged += 1;
            let left_out = std::mem::take(&mut state.left_out);
            return LineDecision::Log { left_out };
        }
        let is_first = state.logged == self.lines;
        // One more than was logged marks that a line was left out.
        state.logged = self.lines + 1;
        state.left_out += 1;
        LineDecision::LeaveOut { is_first }
    }

    /// How many lines were left out since the last one that was logged. They are no longer counted.
    pub fn take_left_out(&self) -> u64 {
        std::mem::take(&mut self.state.lock().left_out)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn lines_beyond_the_limit_are_counted_until_the_next_period() {
        let limit = LineLimit::new(2, Duration::from_secs(1));
        let start = crate::env::Env::seeded(1).now();
        let logged = |left_out| LineDecision::Log { left_out };
        let left_out = |is_first| LineDecision::LeaveOut { is_first };
        let decided: Vec<_> = (0..4).map(|_| limit.admit(start)).collect();
        assert_eq!(
            decided,
            [logged(0), logged(0), left_out(true), left_out(false)]
        );
        let next = start + Duration::from_secs(1);
        assert_eq!(
            [limit.admit(next), limit.admit(next)],
            [logged(2), logged(0)]
        );
        assert_eq!(limit.admit(next), left_out(true));
        assert_eq!((limit.take_left_out(), limit.take_left_out()), (1, 0));
    }
}
