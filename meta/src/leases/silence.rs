//! For how long this server has not heard clients. Pure: the caller passes the time.
//!
//! **A client that counts as gone (protocol MS9) is always told that it was cut off when it
//! returns** (protocol LE12). Both need that this server was reachable for a while, and the second
//! needs the shorter silence.

use std::{collections::BTreeMap, time::Duration};

use common::env::Instant;
use types::{
    id::ClientId,
    lease::{CUT_OFF, MARGIN, SILENCE_LIMIT, TERM},
    timeouts::exceeds,
};

/// If all clients fell silent at the same time, this server was cut off and not the clients.
/// Otherwise it has heard others for at least this long until a client comes back that was away for
/// `CUT_OFF`.
const REACHABLE: Duration = Duration::from_secs(5);
/// The server remembers so many clients whose terms are over.
const ENDED_MAX: usize = 100_000;

// A server that was suspended counts one term as served. After that, a client has a whole term to
// come back.
const _: () = assert!(exceeds(REACHABLE, &[TERM, MARGIN, TERM]));
const _: () = assert!(exceeds(CUT_OFF, &[REACHABLE]));

/// When a client was heard.
#[derive(Clone, Copy, Debug)]
pub(super) struct Heard {
    at: Instant,
    /// For how long this server had heard clients by then. It counts no time in which all of them
    /// were silent for longer than a term.
    served: Duration,
}

/// A client that does not know of a valid term.
#[derive(Clone, Copy, Debug)]
struct Ended {
    /// When it was heard in the last term that it knew. `None` if that was before this server
    /// began.
    known: Option<Heard>,
    /// Other clients had terms too.
    has_others: bool,
    /// When it was heard in its last term.
    last: Heard,
    /// What it is told if it comes from another server.
    away: Option<Duration>,
}

/// Measures for how long clients have been silent while this server was reachable.
#[derive(Debug)]
pub(super) struct Silence {
    ended: BTreeMap<ClientId, Ended>,
    /// When this server has heard any client for the last time.
    heard: Heard,
    /// When this server began.
    began: Heard,
}

impl Silence {
    pub(super) fn new(now: Instant) -> Self {
        let began = Heard {
            at: now,
            served: Duration::ZERO,
        };
        Self {
            ended: BTreeMap::new(),
            heard: began,
            began,
        }
    }

    /// Notes that a client is heard.
    pub(super) fn hears(&mut self, now: Instant) -> Heard {
        let silence = now.saturating_duration_since(self.heard.at);
        self.heard = Heard {
            at: now.max(self.heard.at),
            served: self.heard.served + silence.min(TERM + MARGIN),
        };
        self.heard
    }

    /// Notes that the term of a client is over, in which it was last heard at this time.
    pub(super) fn term_ended(&mut self, client: ClientId, last: Heard, has_others: bool) {
        let ended = Ended {
            known: Some(last),
            has_others,
            last,
            away: None,
        };
        self.note(client, ended).last = last;
    }

    /// Notes that a client knows of its term, or has ended.
    pub(super) fn forget(&mut self, client: ClientId) {
        self.ended.remove(&client);
    }

    /// Notes that this server answers for a client of another one from now on. `is_gone` says that
    /// its write leases have been ended.
    pub(super) fn arrived(&mut self, client: ClientId, is_gone: bool, now: Instant) {
        let known = self.ended.get(&client).and_then(|ended| ended.known);
        let longest = now
            .saturating_duration_since(known.unwrap_or(self.began).at)
            .max(SILENCE_LIMIT);
        let ended = Ended {
            last: Heard {
                at: now,
                ..self.heard
            },
            away: Some(if is_gone { longest } else { Duration::ZERO }),
            ..self.unknown()
        };
        *self.note(client, ended) = ended;
    }

    fn unknown(&self) -> Ended {
        Ended {
            known: None,
            has_others: true,
            last: self.began,
            away: None,
        }
    }

    /// Whether a client without a term has been silent for so long that its write leases end.
    pub(super) fn is_gone(&self, client: ClientId) -> bool {
        let last = self.ended.get(&client).map_or(self.began, |it| it.last);
        let (silence, was_reachable) = self.since(last);
        silence >= SILENCE_LIMIT && was_reachable
    }

    /// For how long a client without a term has been silent while this server could have heard it.
    pub(super) fn of(&self, client: ClientId) -> Duration {
        let last = self.ended.get(&client).map_or(self.began, |it| it.last);
        self.heard.served.saturating_sub(last.served)
    }

    /// How long this server had heard nothing from a client that begins a term, if the client was
    /// cut off. If it had no term of this server before, this is the time since the start, and only
    /// the client knows the rest. The answer stays until the client knows of its term, because
    /// replies can be lost.
    pub(super) fn away(&mut self, client: ClientId, has_term: bool) -> Option<Duration> {
        if has_term && !self.ended.contains_key(&client) {
            return None;
        }
        let ended = *self.note(client, self.unknown());
        if ended.away.is_some() {
            return ended.away;
        }
        let (away, was_reachable) = self.since(ended.known.unwrap_or(self.began));
        let is_cut = away >= CUT_OFF && (was_reachable || !ended.has_others);
        (is_cut || ended.known.is_none()).then_some(away)
    }

    /// The time since then, and whether this server was reachable for a while in it.
    fn since(&self, then: Heard) -> (Duration, bool) {
        let served = self.heard.served.saturating_sub(then.served);
        let passed = self.heard.at.saturating_duration_since(then.at);
        (passed, served >= REACHABLE)
    }

    /// The entry of a client. It is `new` if there was none.
    fn note(&mut self, client: ClientId, new: Ended) -> &mut Ended {
        if self.ended.len() >= ENDED_MAX {
            // The oldest tenth goes at once, because the search looks at all. A client that comes
            // back counts as having been away since this server began.
            let mut all = Vec::from_iter(self.ended.iter().map(|(id, it)| (it.last.at, *id)));
            for (_, oldest) in all.select_nth_unstable(ENDED_MAX / 10).0 {
                self.ended.remove(oldest);
            }
        }
        self.ended.entry(client).or_insert(new)
    }
}
