//! The timeouts on which several crates rely, and their order (protocol TO1).
//!
//! Invariant: a timeout that must exceed others has a constant assertion beside it, here or in its
//! crate. So a change that breaks the order does not compile. The times of leases are in `lease`.

use std::time::Duration;

use crate::namespace::{
    lease::{CUT_OFF, MARGIN, SILENCE_LIMIT, TERM},
    session::CLIENT_GONE_AFTER,
};

/// The time from one heartbeat to the next (protocol M3).
pub const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(500);
/// The timeout of one heartbeat of a storage node: half of the default lease, so that a second one
/// can still renew it.
pub const HEARTBEAT_LIMIT: Duration = Duration::from_millis(1000);
/// The longest time for which a manager that suspects an overload waits for a silent node
/// (protocol M11).
pub const SILENCE_TOLERATED: Duration = Duration::from_secs(20);
/// How often a server sends its report to the manager.
pub const REPORT_INTERVAL: Duration = Duration::from_secs(2);
/// How often a client renews its session with the manager (protocol M7).
pub const SESSION_RENEWAL: Duration = Duration::from_secs(10);
/// How long an operation is retried by default before it fails (protocol F3).
pub const OPERATION_LIMIT: Duration = Duration::from_secs(60);
/// The time limit of an operation that waits through any outage (protocol HM1): ten years.
pub const NO_LIMIT: Duration = Duration::from_secs(10 * 365 * 24 * 3600);

/// Whether an operation with so much time left has `NO_LIMIT`.
pub fn is_unlimited(left: Duration) -> bool {
    left > NO_LIMIT / 2
}

/// A client asks another metadata server after this long without an answer. A truncate may have to
/// remove many chunks first.
pub const META_ATTEMPT_LIMIT: Duration = Duration::from_secs(10);
/// How often a server reports its progress on a connection with requests (protocol GR1).
pub const PROGRESS_INTERVAL: Duration = Duration::from_millis(500);

/// A connection is dead after this many intervals without progress.
pub const DEAD_INTERVALS: u32 = 5;

/// An update is sent again after this long, even if its connection works and its chain is the same.
pub const UPDATE_ATTEMPT_LIMIT: Duration = Duration::from_secs(60);

/// How long buffered data is repeated under its tag (protocol B5). After that, it is checked and
/// sent as a new update. Appended data is given up then, because it could be in the file twice.
pub const SEND_LIMIT: Duration = Duration::from_secs(3600);
/// A connection that makes no progress for this long is closed. So a request waits no longer in it.
pub const STALL_MAX: Duration = Duration::from_secs(30);
/// A new secret for capabilities ends those of earlier generations after this time (protocol AU13).
/// By then all metadata servers use it.
pub const SECRET_ENDING: Duration = Duration::from_secs(4);

/// Whether a timeout is longer than some others together.
pub const fn exceeds(timeout: Duration, others: &[Duration]) -> bool {
    match others {
        [] => !timeout.is_zero(),
        [first, rest @ ..] => exceeds(timeout.saturating_sub(*first), rest),
    }
}

// The server does not end a write lease while its client sends data unchecked.
const _: () = assert!(exceeds(SILENCE_LIMIT, &[TERM, CUT_OFF]));
// A client that has only lost its term was not cut off.
const _: () = assert!(exceeds(CUT_OFF, &[TERM, MARGIN]));
// The session of a file outlasts its write lease. A new server finds the lease by it.
const _: () = assert!(exceeds(CLIENT_GONE_AFTER, &[SILENCE_LIMIT]));
// A client keeps its locks if one renewal fails.
const _: () = assert!(exceeds(
    CLIENT_GONE_AFTER,
    &[SESSION_RENEWAL, SESSION_RENEWAL]
));
// A dead client is a pause, also if an attempt has gone to a metadata server that hangs.
const _: () = assert!(exceeds(
    OPERATION_LIMIT,
    &[META_ATTEMPT_LIMIT, SILENCE_LIMIT]
));
// A node that dies during an overload is a pause too.
const _: () = assert!(exceeds(OPERATION_LIMIT, &[SILENCE_TOLERATED]));
// Buffered data outlasts the operations that wait for it.
const _: () = assert!(exceeds(SEND_LIMIT, &[OPERATION_LIMIT]));

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_timeout_exceeds_others_only_if_it_is_longer_than_their_sum() {
        let seconds = Duration::from_secs;
        for (timeout, expected) in [(0, false), (2, false), (3, false), (4, true)] {
            let others = [seconds(1), seconds(2)];
            assert_eq!(exceeds(seconds(timeout), &others), expected);
        }
    }
}
