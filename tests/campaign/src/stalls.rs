//! Finds the times in which clients had to wait although the cluster could have served them.
//!
//! `Ground` records at each moment which faults were active, and which clients the cluster had to
//! serve nevertheless. Clients report each success. A stall is the time between two successes of
//! one client, as far as the cluster had to serve it. Each new fault starts a new stall, so two
//! faults in a row cause two stalls, not a long one.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Arguments,
    time::Duration,
};

use crate::host::Host;

/// Shorter gaps are not counted as stalls.
const GAP_MIN: Duration = Duration::from_millis(400);

/// The state from this time on.
#[derive(Clone, Debug)]
pub(crate) struct Moment {
    pub(crate) at: Duration,
    /// Whether a fault began at this time.
    pub(crate) broke: bool,
    /// A description of the event, and the active faults.
    pub(crate) what: String,
    /// The clients that the cluster must serve.
    pub(crate) served: BTreeSet<Host>,
}

/// The time between two successes of a client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Gap {
    pub(crate) user: Host,
    /// The operation for which the client waited.
    pub(crate) asked: String,
    pub(crate) from: Duration,
    pub(crate) to: Duration,
}

/// A time in which a client had to wait.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Stall {
    pub(crate) user: Host,
    /// The operation for which the client waited.
    pub(crate) asked: String,
    pub(crate) from: Duration,
    pub(crate) length: Duration,
    pub(crate) what: String,
}

/// Finds the gaps of all clients.
#[derive(Debug, Default)]
pub(crate) struct Gaps {
    /// The last success of each client that is working.
    last: BTreeMap<Host, Duration>,
    found: Vec<Gap>,
    pub(crate) successes: u64,
    pub(crate) refusals: u64,
}

impl Gaps {
    /// A client begins to work.
    pub(crate) fn begin(&mut self, user: Host, at: Duration) {
        self.last.insert(user, at);
    }

    /// An operation of the client succeeded.
    pub(crate) fn success(&mut self, user: Host, asked: Arguments<'_>, at: Duration) {
        self.successes += 1;
        self.close(user, asked, at);
        self.last.insert(user, at);
    }

    /// The client received an error. This is not a success, but a reply.
    pub(crate) fn refused(&mut self, user: Host, asked: Arguments<'_>, at: Duration) {
        self.refusals += 1;
        self.close(user, asked, at);
        self.last.insert(user, at);
    }

    /// The client pauses.
    pub(crate) fn end(&mut self, user: Host, at: Duration) {
        self.close(user, format_args!("its end"), at);
        self.last.remove(&user);
    }

    fn close(&mut self, user: Host, asked: Arguments<'_>, to: Duration) {
        if let Some(from) = self.last.get(&user).copied()
            && to.saturating_sub(from) >= GAP_MIN
        {
            let asked = asked.to_string();
            self.found.push(Gap {
                user,
                asked,
                from,
                to,
            });
        }
    }

    /// The gaps that were found since the last call.
    pub(crate) fn take(&mut self) -> Vec<Gap> {
        std::mem::take(&mut self.found)
    }
}

/// The stalls within a gap. `moments` are ordered by time.
pub(crate) fn stalls(gap: &Gap, moments: &[Moment]) -> Vec<Stall> {
    let mut found = Vec::new();
    let first = moments.partition_point(|moment| moment.at <= gap.from);
    let Some(moment) = first.checked_sub(1).map(|index| &moments[index]) else {
        return found;
    };
    let begin = |moment: &Moment, from: Duration| Stall {
        user: gap.user,
        asked: gap.asked.clone(),
        from,
        length: Duration::ZERO,
        what: moment.what.clone(),
    };
    let is_served = |moment: &Moment| moment.served.contains(&gap.user);
    let mut stall = begin(moment, gap.from);
    let mut served = is_served(moment);
    let mut end = |stall: &Stall, served: bool, to: Duration| {
        let length = to.saturating_sub(stall.from);
        if served && length >= GAP_MIN {
            found.push(Stall {
                length,
                ..stall.clone()
            });
        }
    };
    for moment in moments[first..].iter().take_while(|next| next.at < gap.to) {
        if moment.broke || is_served(moment) != served {
            end(&stall, served, moment.at);
            stall = begin(moment, moment.at);
            served = is_served(moment);
        }
    }
    end(&stall, served, gap.to);
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    const USER: Host = Host::Client(1);

    /// Whether the client must be served.
    #[derive(Clone, Copy, PartialEq)]
    enum Service {
        NotDue,
        Due,
    }

    fn moment(at: u64, broke: bool, service: Service) -> Moment {
        Moment {
            at: Duration::from_secs(at),
            broke,
            what: format!("at {at}"),
            served: (service == Service::Due)
                .then_some(USER)
                .into_iter()
                .collect(),
        }
    }

    fn lengths(from: u64, to: u64, moments: &[Moment]) -> Vec<(u64, u64)> {
        let gap = Gap {
            user: USER,
            asked: String::new(),
            from: Duration::from_secs(from),
            to: Duration::from_secs(to),
        };
        let found = stalls(&gap, moments).into_iter();
        found
            .map(|stall| (stall.from.as_secs(), stall.length.as_secs()))
            .collect()
    }

    #[test]
    fn only_time_in_which_the_client_must_be_served_counts() {
        let moments = [
            moment(0, false, Service::Due),
            moment(10, true, Service::NotDue),
            moment(15, false, Service::Due),
        ];
        assert_eq!(lengths(9, 18, &moments), [(9, 1), (15, 3)]);
        assert_eq!(lengths(11, 14, &moments), []);
    }

    #[test]
    fn a_later_fault_restarts_the_clock_and_a_repair_does_not() {
        let moments = [
            moment(0, true, Service::Due),
            moment(3, true, Service::Due),
            moment(5, false, Service::Due),
        ];
        assert_eq!(lengths(1, 9, &moments), [(1, 2), (3, 6)]);
    }

    #[test]
    fn a_client_that_need_not_be_served_has_no_stalls() {
        let gap = Gap {
            user: Host::Client(2),
            asked: String::new(),
            from: Duration::from_secs(1),
            to: Duration::from_secs(9),
        };
        assert_eq!(stalls(&gap, &[moment(0, false, Service::Due)]), []);
    }

    #[test]
    fn gaps_lie_between_successes_of_one_user() {
        let seconds = Duration::from_secs;
        let mut gaps = Gaps::default();
        gaps.begin(USER, seconds(1));
        gaps.success(Host::Client(2), format_args!("a read"), seconds(2));
        gaps.success(USER, format_args!("a write"), seconds(4));
        gaps.end(USER, seconds(4));
        gaps.begin(USER, seconds(9));
        gaps.end(USER, seconds(10));
        let found = gaps.take().into_iter();
        let found: Vec<_> = found.map(|gap| (gap.from, gap.to, gap.asked)).collect();
        let expected = [(1, 4, "a write"), (9, 10, "its end")];
        assert_eq!(
            found,
            expected.map(|(from, to, asked)| (seconds(from), seconds(to), asked.to_owned()))
        );
        assert_eq!(gaps.successes, 2);
    }
}
