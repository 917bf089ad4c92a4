//! The times in which this client was cut off or suspended, and the data that is too old because of
//! them (protocol LE12). Pure: the caller passes the time.
//!
//! **Data is never sent unchecked when a server may count this client as gone.** It is either
//! newer than `CUT_OFF`, or this client has a term. A server that does not know how long the client
//! was away says so, and then the client counts the time itself.

use std::time::Duration;

use common::env::{Env, Instant};
use types::{
    lease::{CUT_OFF, SILENCE_LIMIT, TERM},
    rpc::meta::Away,
};

/// So many interruptions are remembered. Earlier ones are taken for one.
const CUTS_MAX: usize = 16;

/// Whether data may be sent that programs have written some time ago. The answer can change at any
/// time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MaySend {
    /// It may.
    Now,
    /// Only if no other client has changed the file since the client was cut off.
    IfUnchanged {
        /// The number of the last interruption. After another one, the server has to be asked
        /// again.
        cut: u64,
        /// When the first interruption began after the data was written, in nanoseconds since 1970
        /// on the clock of the server.
        since_ns: u64,
    },
    /// Not yet: a server has to say first whether this client was cut off.
    Later,
}

/// A time on both clocks. The monotonic one stands still while the machine is suspended. The wall
/// clock only makes data wait for a server, or be checked, so nothing is replaced if it is wrong.
#[derive(Clone, Copy, Debug)]
pub(super) struct Moment {
    pub(super) at: Instant,
    wall_ns: u64,
}

impl Moment {
    pub(super) fn now(env: &Env) -> Self {
        Self {
            at: env.now(),
            wall_ns: env.wall().0,
        }
    }

    /// The time since an earlier moment on the monotonic clock and on the wall clock.
    fn since(self, earlier: Self) -> (Duration, Duration) {
        let wall = Duration::from_nanos(self.wall_ns.saturating_sub(earlier.wall_ns));
        (self.at.saturating_duration_since(earlier.at), wall)
    }
}

/// A time during which no server had heard this client.
#[derive(Clone, Copy, Debug)]
pub(super) struct Cut {
    /// When the client came back.
    ended: Instant,
    /// Data from this time or before has to be checked. `None` if the clock cannot express that
    /// time.
    old: Option<Instant>,
    /// When the cut began, or earlier, on the clock of the server.
    since_ns: u64,
}

/// Notices when this client was cut off or suspended, and says which unsent data is too old since
/// then.
#[derive(Debug, Default)]
pub(super) struct Cuts {
    /// When the last `Follow` was sent that got an answer.
    polled: Option<Moment>,
    /// When that request has arrived, on the clock of its server.
    pub(super) heard_ns: Option<u64>,
    /// In the order of time.
    cuts: Vec<Cut>,
    /// How many there were so far.
    count: u64,
    /// The `old` of the cut that `resume_cut` has added.
    inherited: Option<Instant>,
}

impl Cuts {
    /// Notes for how long the previous process had got no answer.
    pub(super) fn resume(&mut self, silence: Duration, now: Moment) {
        let silence_ns = u64::try_from(silence.as_nanos()).unwrap_or(u64::MAX);
        self.polled = now.at.checked_sub(silence).map(|at| Moment {
            at,
            wall_ns: now.wall_ns.saturating_sub(silence_ns),
        });
    }

    /// Notes a cut that the previous process has not finished with. All data that it has left
    /// counts as older than this cut.
    pub(super) fn resume_cut(&mut self, since_ns: u64, now: Instant) {
        self.count += 1;
        self.inherited = Some(now.checked_sub(CUT_OFF).unwrap_or(now));
        self.cuts.push(Cut {
            ended: now,
            old: self.inherited,
            since_ns,
        });
    }

    /// When the data of the previous process counts as written. That process may have been
    /// suspended before it ended, so the data is old.
    pub(super) fn inherited_at(&self, now: Instant) -> Instant {
        self.inherited.or(now.checked_sub(CUT_OFF)).unwrap_or(now)
    }

    /// Takes the answer to a `Follow` that was sent at `sent`. If it ends a cut, returns when that
    /// began on the clock of the server.
    pub(super) fn answered(
        &mut self,
        sent: Moment,
        away: Option<Away>,
        now: Moment,
    ) -> Option<u64> {
        let before = self.polled.replace(sent);
        let away = away?;
        let (counted, wall) = before.map(|before| now.since(before)).unwrap_or_default();
        // A server that has no record of this client names the time since its own start, which can
        // be weeks. What others have written before this client was last heard is no reason to
        // discard data. This bound needs no clock of this machine, which may have stood still.
        let since_heard = self
            .heard_ns
            .map(|heard| Duration::from_nanos(away.now_ns.saturating_sub(heard)));
        let longest = since_heard.map_or(Duration::MAX, |time| (time + TERM).max(SILENCE_LIMIT));
        let length = Duration::from_millis(away.ms)
            .min(longest)
            .max(counted)
            .max(wall);
        if length < CUT_OFF {
            return None;
        }
        // Until the end of its term, the client has not known of the cut. What was written
        // shortly before it came back is as new as if it had only been delayed.
        let leased = before.map(|before| now.at.min(before.at + TERM));
        let length = u64::try_from(length.as_nanos()).unwrap_or(u64::MAX);
        let since_ns = away.now_ns.saturating_sub(length);
        self.count += 1;
        self.cuts.push(Cut {
            ended: now.at,
            old: leased.max(now.at.checked_sub(CUT_OFF)),
            since_ns,
        });
        if self.cuts.len() > CUTS_MAX {
            let first = self.cuts.remove(0);
            self.cuts[0].since_ns = first.since_ns;
        }
        Some(since_ns)
    }

    /// Whether data may be sent that programs have written at this time. New data does not wait for
    /// a server, so that programs can write while none runs.
    pub(super) fn may_send(&self, written: Instant, now: Moment) -> MaySend {
        let (silence, wall) = self.polled.map(|it| now.since(it)).unwrap_or_default();
        let was_suspended = wall >= CUT_OFF && wall > silence + TERM;
        if was_suspended || silence >= TERM && written + CUT_OFF <= now.at {
            return MaySend::Later;
        }
        match self.cuts.iter().find(|cut| cut.old >= Some(written)) {
            Some(cut) => MaySend::IfUnchanged {
                cut: self.count,
                since_ns: cut.since_ns,
            },
            None => MaySend::Now,
        }
    }

    /// The first cut that has ended at this time or later.
    pub(super) fn first_since(&self, time: Instant) -> Option<&Cut> {
        self.cuts.iter().find(|cut| cut.ended >= time)
    }

    /// The kernel does not say when a page was changed. So changes count as made before each
    /// silence that has ended after the pages were last `clean`, or that has not ended yet.
    pub(super) fn mapped_at(&self, clean: Instant, now: Instant) -> Instant {
        let before_cut = self.first_since(clean).and_then(|cut| cut.old);
        let term_end = self.polled.map(|polled| polled.at + TERM);
        before_cut.or(term_end).unwrap_or(now).min(now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The clock of the server when the client comes back.
    const SERVER_NS: u64 = 1000 * 1_000_000_000;

    /// A client whose last poll was answered at second 0.
    fn polled() -> (Cuts, impl Fn(u64) -> Moment) {
        let start = Env::seeded(1).now() + CUT_OFF;
        let second = move |seconds| Moment {
            at: start + Duration::from_secs(seconds),
            wall_ns: seconds * 1_000_000_000,
        };
        let mut cuts = Cuts::default();
        cuts.answered(second(0), None, second(0));
        (cuts, second)
    }

    /// Protocol LE12. A review with real processes has lost data because another client had written
    /// the file long before.
    #[test]
    fn a_cut_begins_when_a_server_has_last_heard_the_client_although_the_next_one_is_older() {
        let ns = |seconds: u64| seconds * 1_000_000_000;
        // In the second case, the clocks of the client have stood still.
        for back in [28, 1] {
            let (mut cuts, second) = polled();
            cuts.heard_ns = Some(SERVER_NS - ns(28));
            cuts.answered(second(back), away(900), second(back));
            let since_ns = SERVER_NS - ns(28 + TERM.as_secs());
            assert_eq!(
                cuts.may_send(second(0).at, second(back)),
                MaySend::IfUnchanged { cut: 1, since_ns }
            );
        }
    }

    fn away(seconds: u64) -> Option<Away> {
        Some(Away {
            ms: seconds * 1000,
            now_ns: SERVER_NS,
        })
    }

    fn checked_for(seconds: u64) -> MaySend {
        MaySend::IfUnchanged {
            cut: 1,
            since_ns: SERVER_NS - seconds * 1_000_000_000,
        }
    }

    #[test]
    fn old_data_waits_for_a_server_and_new_data_does_not() {
        let (mut cuts, second) = polled();
        assert_eq!(cuts.may_send(second(1).at, second(20)), MaySend::Now);
        assert_eq!(cuts.may_send(second(1).at, second(21)), MaySend::Later);
        assert_eq!(cuts.may_send(second(29).at, second(30)), MaySend::Now);
        // The server has heard no client at all.
        cuts.answered(second(30), None, second(30));
        assert_eq!(cuts.may_send(second(1).at, second(30)), MaySend::Now);
    }

    #[test]
    fn data_of_a_lease_is_checked_however_young_the_server_is() {
        for (back, server_age) in [(22, 22), (30, 30), (30, 1), (22, 0)] {
            let (mut cuts, second) = polled();
            cuts.answered(second(back), away(server_age), second(back));
            for written in 0..=2 {
                let may_send = cuts.may_send(second(written).at, second(back));
                assert_eq!(may_send, checked_for(back));
            }
            let new = second(back - 1).at;
            assert_eq!(cuts.may_send(new, second(back)), MaySend::Now);
        }
        // A short restart is no cut.
        let (mut cuts, second) = polled();
        cuts.answered(second(19), away(1), second(19));
        assert_eq!(cuts.may_send(second(0).at, second(20)), MaySend::Now);
    }

    #[test]
    fn data_is_checked_if_the_monotonic_clock_has_stood_still() {
        let (mut cuts, second) = polled();
        let resumed = Moment {
            at: second(1).at,
            ..second(60)
        };
        assert_eq!(cuts.may_send(second(0).at, resumed), MaySend::Later);
        cuts.answered(resumed, away(3), resumed);
        assert_eq!(cuts.may_send(second(0).at, resumed), checked_for(60));
    }

    #[test]
    fn changes_through_mappings_count_as_old_until_the_pages_were_clean() {
        let (mut cuts, second) = polled();
        let may_send = |cuts: &Cuts, clean, now| {
            let written = cuts.mapped_at(second(clean).at, second(now).at);
            cuts.may_send(written, second(now))
        };
        assert_eq!(may_send(&cuts, 0, 10), MaySend::Now);
        assert_eq!(may_send(&cuts, 0, 30), MaySend::Later);
        cuts.answered(second(30), away(30), second(30));
        assert_eq!(may_send(&cuts, 0, 31), checked_for(30));
        assert_eq!(may_send(&cuts, 31, 31), MaySend::Now);
    }

    #[test]
    fn the_next_process_counts_the_silence_of_the_previous_one_for_a_new_server() {
        let now = Moment::now(&Env::real());
        let written = now.at - CUT_OFF;
        let away = Some(Away {
            ms: 1,
            now_ns: now.wall_ns,
        });
        for (silence, is_checked) in [(TERM, false), (CUT_OFF + TERM, true)] {
            let mut cuts = Cuts::default();
            cuts.resume(silence, now);
            cuts.answered(now, away, now);
            assert_eq!(cuts.may_send(written, now) != MaySend::Now, is_checked);
        }
    }
}
