//! Whether this client still has its locks. The metadata servers release the locks of a client that
//! has not renewed its session with the manager for some time (protocol M7). A client that was cut
//! off must stop to rely on them earlier, without an answer from any server.
//!
//! All times are those of `Env::now_with_suspends`, because the servers go on while the machine of
//! the client is suspended.

use common::{env::Instant, sync::Mutex};
use types::session::CLIENT_GONE_AFTER;

/// Tells from the renewals of a client's session whether it can still rely on its locks.
#[derive(Debug, Default)]
pub struct SessionClock(Mutex<Renewals>);

#[derive(Debug, Default)]
struct Renewals {
    /// When the last renewal was sent that succeeded. `None` if this client has no session.
    renewed: Option<Instant>,
    /// How many times a renewal came too late.
    losses: u64,
}

impl Renewals {
    fn ends(&self) -> Option<Instant> {
        self.renewed.map(|renewed| renewed + CLIENT_GONE_AFTER)
    }

    fn has_ended(&self, now: Instant) -> bool {
        self.ends().is_some_and(|end| now >= end)
    }
}

impl SessionClock {
    /// Continues the session of another process, which has renewed it at this time. `None` if that
    /// was before the first time that this process can express.
    pub fn resume(&self, renewed: Option<Instant>, losses: u64) {
        let mut state = self.0.lock();
        state.losses = losses + u64::from(renewed.is_none());
        state.renewed = renewed;
    }

    /// Notes that a renewal has succeeded that was sent at `sent`.
    pub fn renewed(&self, sent: Instant) {
        let mut state = self.0.lock();
        state.losses += u64::from(state.has_ended(sent));
        state.renewed = state.renewed.max(Some(sent));
    }

    /// How many times the locks of this client may have been released. What was locked when this
    /// number was smaller is not locked any more.
    pub fn losses(&self, now: Instant) -> u64 {
        let state = self.0.lock();
        state.losses + u64::from(state.has_ended(now))
    }

    /// When the locks end if the session is not renewed before.
    pub fn ends(&self) -> Option<Instant> {
        self.0.lock().ends()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use common::env::Env;

    use super::*;

    #[test]
    fn a_late_renewal_is_a_loss_from_the_end_of_the_session_on() {
        let (start, clock) = (Env::real().now(), SessionClock::default());
        assert_eq!(clock.losses(start + CLIENT_GONE_AFTER * 9), 0);
        clock.renewed(start);
        let late = start + CLIENT_GONE_AFTER;
        assert_eq!(clock.losses(late - Duration::from_millis(1)), 0);
        assert_eq!(clock.losses(late), 1);
        clock.renewed(late);
        // The answer to an earlier renewal arrives late.
        clock.renewed(start + CLIENT_GONE_AFTER / 2);
        assert_eq!(clock.losses(late), 1);
        assert_eq!(clock.ends(), Some(late + CLIENT_GONE_AFTER));
        clock.renewed(late + CLIENT_GONE_AFTER / 2);
        assert_eq!(clock.losses(late + CLIENT_GONE_AFTER), 1);
    }
}
