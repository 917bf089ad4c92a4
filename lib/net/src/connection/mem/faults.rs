//! The faults of a network in memory: requests and replies are delayed, lost or delivered twice,
//! connections end, and links fail in one direction. Everything is drawn from the caller's `Env`,
//! so a seed repeats it.
//!
//! A lost message gives no error, as with a pulled cable: the caller waits until its deadline, or
//! until it finds the connection dead. A refused one fails at once,
//! as with a route that the system knows to be unreachable.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use common::env::{Env, Instant};

const THOUSAND: u64 = 1000;

/// The rates of faults: how many of a thousand requests or replies have each of them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LinkFaults {
    /// A message takes up to this time in one direction.
    pub delay_max: Duration,
    /// The message does not arrive.
    pub lost: u16,
    /// A request arrives twice.
    pub doubled: u16,
    /// The second one arrives up to this time after the first.
    pub again_max: Duration,
    /// The connection ends. The caller learns it at once, but not whether the message has arrived.
    pub reset: u16,
}

/// The limits of one direction between two hosts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LinkLimits {
    /// Payloads wait for each other. Other messages only take their own time.
    pub bytes_per_second: Option<u64>,
    /// Longer messages are lost, as with a wrong MTU.
    pub packet_bytes_max: Option<usize>,
}

/// What callers notice when a host is removed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Gone {
    /// Nothing: it does not answer any more.
    Silent,
    /// The end of their connections.
    Reset,
}

/// The direction of a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Leg {
    Request,
    Reply,
}

/// What happens to a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fate {
    Arrives,
    ArrivesTwice,
    Lost,
    Reset,
}

/// How messages from one host to another fail.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Cut {
    Silent,
    Refused,
    /// Only requests are lost.
    Calls,
}

/// The state of a network's links.
#[derive(Debug, Default)]
pub(super) struct Faults {
    pub(super) links: LinkFaults,
    /// How messages fail that the first host sends to the second.
    pub(super) cut: BTreeMap<(String, String), Cut>,
    /// The limits from the first host to the second, and when the last payload will have arrived.
    pub(super) limits: BTreeMap<(String, String), (LinkLimits, Instant)>,
    pub(super) gone: BTreeSet<String>,
}

impl Faults {
    /// Decides what happens to one message. Uses no random number when there are no faults.
    pub(super) fn draw(&self, env: &Env, from: &str, to: &str, leg: Leg) -> (Fate, Duration) {
        if !self.cut.is_empty()
            && let Some(cut) = self.cut.get(&(from.to_owned(), to.to_owned()))
            && (*cut, leg) != (Cut::Calls, Leg::Reply)
        {
            let fate = match (cut, leg) {
                (Cut::Refused, Leg::Request) => Fate::Reset,
                // Only the sender of a reply learns that it was refused.
                (Cut::Refused, Leg::Reply) | (Cut::Silent | Cut::Calls, _) => Fate::Lost,
            };
            return (fate, Duration::ZERO);
        }
        if self.gone.contains(from) || self.gone.contains(to) {
            return (Fate::Lost, Duration::ZERO);
        }
        let links = self.links;
        let micros = u64::try_from(links.delay_max.as_micros()).unwrap_or(u64::MAX);
        let delay = Duration::from_micros(env.random_below(micros));
        let [lost, doubled, reset] = [links.lost, links.doubled, links.reset].map(u64::from);
        if lost + doubled + reset == 0 {
            return (Fate::Arrives, delay);
        }
        let drawn = env.random_below(THOUSAND);
        let fate = if drawn < lost {
            Fate::Lost
        } else if drawn < lost + reset {
            Fate::Reset
        } else if drawn < lost + reset + doubled && leg == Leg::Request {
            Fate::ArrivesTwice
        } else {
            Fate::Arrives
        };
        (fate, delay)
    }

    /// How long the bytes of a message take. `None` if it is too large.
    pub(super) fn transmit(
        &mut self,
        now: Instant,
        from: &str,
        to: &str,
        body: usize,
        payload: usize,
    ) -> Option<Duration> {
        let mut links = self.limits.iter_mut();
        let Some((_, (limits, free_at))) = links.find(|(link, _)| link.0 == from && link.1 == to)
        else {
            return Some(Duration::ZERO);
        };
        let bytes = Some(body + payload)
            .filter(|bytes| limits.packet_bytes_max.is_none_or(|max| *bytes <= max))?;
        let own = Duration::from_micros(
            bytes as u64 * 1_000_000 / limits.bytes_per_second.unwrap_or(u64::MAX),
        );
        if payload == 0 {
            return Some(own);
        }
        *free_at = now.max(*free_at) + own;
        Some(*free_at - now)
    }

    /// How long after the first one a request arrives again. Half of them arrive at the same time,
    /// so that both run at once.
    pub(super) fn draw_again(&self, env: &Env) -> Duration {
        let micros = u64::try_from(self.links.again_max.as_micros()).unwrap_or(u64::MAX);
        Duration::from_micros(env.random_below(2) * env.random_below(micros))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fates(seed: u64, faults: &Faults, leg: Leg) -> Vec<(Fate, Duration)> {
        let env = Env::seeded(seed);
        let draws = (0..10_000).map(|_| faults.draw(&env, "a", "b", leg));
        draws.collect()
    }

    #[tokio::test(start_paused = true)]
    async fn a_seed_fixes_what_happens_and_rates_are_kept() {
        let faults = Faults {
            links: LinkFaults {
                delay_max: Duration::from_millis(5),
                lost: 100,
                doubled: 200,
                again_max: Duration::ZERO,
                reset: 50,
            },
            ..Faults::default()
        };
        let drawn = fates(7, &faults, Leg::Request);
        assert_eq!(drawn, fates(7, &faults, Leg::Request));
        assert_ne!(drawn, fates(8, &faults, Leg::Request));
        let count = |wanted| drawn.iter().filter(|(fate, _)| *fate == wanted).count();
        assert!((900..1100).contains(&count(Fate::Lost)));
        assert!((1800..2200).contains(&count(Fate::ArrivesTwice)));
        assert!((400..600).contains(&count(Fate::Reset)));
        assert!(
            drawn
                .iter()
                .all(|(_, delay)| *delay < Duration::from_millis(5))
        );
        let replies = fates(7, &faults, Leg::Reply);
        assert!(replies.iter().all(|(fate, _)| *fate != Fate::ArrivesTwice));
    }

    #[tokio::test(start_paused = true)]
    async fn a_cut_is_one_direction_of_one_link() {
        let env = Env::seeded(1);
        let faults = Faults {
            cut: [
                (("a".to_owned(), "b".to_owned()), Cut::Silent),
                (("a".to_owned(), "d".to_owned()), Cut::Refused),
            ]
            .into(),
            ..Faults::default()
        };
        let fate = |from, to| faults.draw(&env, from, to, Leg::Request).0;
        assert_eq!(fate("a", "b"), Fate::Lost);
        assert_eq!(fate("a", "d"), Fate::Reset);
        assert_eq!([fate("b", "a"), fate("a", "c")], [Fate::Arrives; 2]);
    }
}
