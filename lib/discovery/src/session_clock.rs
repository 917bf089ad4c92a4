//! Whether this client still has its locks. The metadata servers release the locks of a client that
//! has not renewed its session with the manager for some time (protocol M7). A client that was cut
//! off must stop to rely on them earlier, without an answer from any server.
//!
//! A library then takes its locks as lost. A mount is *in doubt*, and asks the metadata server when
//! it has a session again (protocol HM4).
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
    /// How many times the locks were found to be gone.
    losses: u64,
    /// How many times a renewal came too late, and of how many of them the result is known.
    late: u64,
    resolved: u64,
    /// Whether this client asks before it takes its locks as lost.
    asks: bool,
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
        state.late += u64::from(state.has_ended(sent));
        state.renewed = state.renewed.max(Some(sent));
    }

    /// How many times the locks of this client may have been released. What was locked when this
    /// number was smaller is not locked any more.
    pub fn losses(&self, now: Instant) -> u64 {
        let state = self.0.lock();
        if state.asks {
            return state.losses;
        }
        state.losses + state.late + u64::from(state.has_ended(now))
    }

    /// From now on, only `resolve` counts losses.
    pub fn ask_before_losses(&self) {
        self.0.lock().asks = true;
    }

    /// `None` while the locks are in doubt. Otherwise a number that changes with each doubt.
    pub fn certain(&self, now: Instant) -> Option<u64> {
        let state = self.0.lock();
        (!state.asks || state.late == state.resolved && !state.has_ended(now))
            .then_some(state.resolved)
    }

    /// The number of a doubt that a server can resolve now, because there is a session again.
    pub fn doubt(&self, now: Instant) -> Option<u64> {
        let state = self.0.lock();
        (state.asks && state.late > state.resolved && !state.has_ended(now)).then_some(state.late)
    }

    /// Takes the answer to that doubt.
    pub fn resolve(&self, doubt: u64, are_lost: bool) {
        let mut state = self.0.lock();
        state.resolved = doubt;
        state.losses += u64::from(are_lost);
    }

    /// The `losses` for `resume`. `None` if the next process has to find the renewal late too.
    pub fn to_keep(&self) -> Option<u64> {
        let state = self.0.lock();
        (state.late == state.resolved).then_some(state.losses)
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
