//! When a client tries RDMA again with a server after it has failed. Until then it uses TCP.
//!
//! Each attempt uses the next pair of an address of this host and one of the server. So a wrong
//! pair does not prevent the use of the others, and a call waits for one failed attempt at most.

use std::{collections::BTreeMap, time::Duration};

use common::env::Instant;

use crate::frame::Lane;

/// The pause before the next address is tried.
const NEXT_ADDRESS: Duration = Duration::from_secs(5);
/// The pause after all addresses have failed.
pub(super) const ALL_FAILED: Duration = Duration::from_secs(60);
/// For this long after a failure, cards do not take turns: one of them may not reach the server.
const NO_ROTATION: Duration = Duration::from_secs(600);
/// The most servers that are remembered. If there are more, all are forgotten, which only costs
/// some attempts.
const SERVERS_MAX: usize = 4096;

/// The servers with which the last attempt has failed.
#[derive(Debug, Default)]
pub(super) struct Attempts {
    servers: BTreeMap<String, Failures>,
    /// The pair that has last worked after a failure. Other servers are probably cabled alike.
    good: usize,
    /// The rotation of the last connection in each lane of a server.
    rotations: BTreeMap<String, BTreeMap<u8, u8>>,
}

#[derive(Debug)]
struct Failures {
    /// Also says which address is the next one. It stays after a success, because that address
    /// works.
    count: usize,
    /// `None` after a success.
    again_at: Option<Instant>,
    last: Instant,
}

impl Attempts {
    /// Which of `addresses` to use for a server now.
    ///
    /// # Errors
    /// The time of the next attempt.
    pub(super) fn next(
        &self,
        server: &str,
        addresses: usize,
        now: Instant,
    ) -> Result<usize, Instant> {
        let Some(failures) = self.servers.get(server) else {
            return Ok(self.good % addresses.max(1));
        };
        match failures.again_at {
            Some(again_at) if now < again_at => Err(again_at),
            _ => Ok(failures.count % addresses.max(1)),
        }
    }

    /// The `RdmaAddress::rotation` of a new connection: one more than the last one in its lane.
    pub(super) fn rotation(&mut self, server: &str, lane: Lane, random: u64, now: Instant) -> u8 {
        match self.servers.get(server) {
            Some(it) if it.again_at.is_some() || now < it.last + NO_ROTATION => return 0,
            _ => self.servers.remove(server),
        };
        if self.rotations.len() >= SERVERS_MAX {
            self.rotations.clear();
        }
        let lanes = self.rotations.entry(server.to_owned()).or_default();
        let rotation = lanes.entry(lane as u8).or_insert(random.to_le_bytes()[0]);
        *rotation = rotation.wrapping_add(1) % 128;
        *rotation
    }

    /// Notes a failure. Returns the time of the next attempt.
    pub(super) fn failed(&mut self, server: &str, addresses: usize, now: Instant) -> Instant {
        if self.servers.len() >= SERVERS_MAX {
            self.servers.clear();
        }
        let has_rotated = self.rotations.remove(server).is_some();
        let failures = self.servers.entry(server.to_owned()).or_insert(Failures {
            count: self.good,
            again_at: None,
            last: now,
        });
        failures.last = now;
        match failures.again_at {
            // Another connection has tried the same address at the same time.
            Some(again_at) if now < again_at => return again_at,
            // The same pair comes again, without a rotation.
            _ if has_rotated => return *failures.again_at.insert(now + NEXT_ADDRESS),
            _ => {}
        }
        failures.count += 1;
        let is_last = failures
            .count
            .abs_diff(self.good)
            .is_multiple_of(addresses.max(1));
        let again_at = now + if is_last { ALL_FAILED } else { NEXT_ADDRESS };
        failures.again_at = Some(again_at);
        again_at
    }

    pub(super) fn succeeded(&mut self, server: &str) {
        if let Some(failures) = self.servers.get_mut(server)
            && failures.again_at.take().is_some()
        {
            self.good = failures.count;
        }
    }
}

#[cfg(test)]
mod tests {
    use common::env::Env;

    use super::*;

    /// Checks protocol HS12.
    #[test]
    fn connections_of_a_lane_take_turns_unless_one_has_failed_lately() {
        let (mut attempts, now) = (Attempts::default(), Env::real().now());
        let lanes = [Lane::Bulk, Lane::Calls, Lane::Bulk, Lane::Bulk];
        let rotations = lanes.map(|lane| attempts.rotation("a:1", lane, 125, now));
        assert_eq!(rotations, [126, 126, 127, 0]);
        let again_at = attempts.failed("a:1", 4, now);
        assert_eq!(again_at, now + NEXT_ADDRESS);
        assert_eq!(attempts.next("a:1", 4, again_at), Ok(0));
        assert_eq!(attempts.rotation("a:1", Lane::Bulk, 6, again_at), 0);
        attempts.succeeded("a:1");
        assert_eq!(attempts.rotation("a:1", Lane::Bulk, 6, again_at), 0);
        assert_eq!(attempts.rotation("b:1", Lane::Bulk, 6, again_at), 7);
        assert_eq!(
            attempts.rotation("a:1", Lane::Bulk, 6, now + NO_ROTATION),
            7
        );
    }

    #[test]
    fn each_address_is_tried_before_a_long_pause() {
        let (mut attempts, mut now) = (Attempts::default(), Env::real().now());
        for round in 0..3 {
            for address in 0..2 {
                assert_eq!(attempts.next("a:1", 2, now), Ok(address), "{round}");
                let again_at = attempts.failed("a:1", 2, now);
                assert_eq!(attempts.next("a:1", 2, now), Err(again_at));
                let pause = if address == 1 {
                    ALL_FAILED
                } else {
                    NEXT_ADDRESS
                };
                assert_eq!(again_at, now + pause);
                now = again_at;
            }
        }
        assert_eq!(attempts.next("b:1", 2, now), Ok(0));
        let again_at = attempts.failed("a:1", 2, now);
        assert_eq!(attempts.failed("a:1", 2, now), again_at, "counted once");
        attempts.succeeded("a:1");
        assert_eq!(attempts.next("a:1", 2, now), Ok(1), "this address works");
        assert_eq!(attempts.next("c:1", 2, now), Ok(1), "others begin with it");
    }
}
