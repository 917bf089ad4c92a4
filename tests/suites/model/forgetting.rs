//! GW1: a chain of two forgets one layer, while a client that never learns of its removal writes,
//! reads and seals it. The client waits for any time, as on a hard mount, and each forwarded
//! update can arrive again at any time. The head can die.

use crate::{
    search::{Model, Steps},
    step,
};

pub const MISTAKES: [&str; 8] = [
    "never asks",
    "forgets a layer in use",
    "keeps an answer",
    "stores a late answer",
    "ignores running updates",
    "drops what has changed",
    "takes a late forward",
    "seals without asking",
];

/// The versions of the horizon after 0.
const COVERS: u8 = 1;
const ANNOUNCED: u8 = 2;
const DROPPED: u8 = 3;

pub struct Forgetting(pub &'static str);

#[derive(Clone, Copy, Default, Hash, PartialEq)]
struct Records {
    version: u8,
    exists: bool,
    /// 1 is sealed, and 2 retired.
    marker: u8,
}

#[derive(Clone, Copy, Default, Hash)]
struct Replica {
    records: Records,
    horizon: u8,
    remembers_it: bool,
}

/// A request that finds out the marker.
#[derive(Clone, Copy, Default, Hash, PartialEq)]
enum Lookup {
    #[default]
    Idle,
    /// With the horizon of that moment.
    Asked(u8),
    Answered(u8, bool),
    Found(u8),
}

#[derive(Clone, Copy, Default, Hash)]
pub struct State {
    replicas: [Replica; 2],
    head: usize,
    is_gone: bool,
    was_sealed: bool,
    is_retired: bool,
    /// A write and a seal at the head, and a read at each replica.
    requests: [Lookup; 4],
    /// Which of them has begun after the collector had retired the layer.
    is_late: [bool; 4],
    /// What the head has seen before its first write of the horizon.
    seen: Option<Records>,
    drops: bool,
    /// A copy of a forwarded write: its version, and the horizon of its sender.
    copy: Option<(u8, u8)>,
    broken: Option<&'static str>,
}

impl State {
    fn change(&mut self, change: impl Fn(&mut Records)) {
        self.replicas[self.head..]
            .iter_mut()
            .for_each(|it| change(&mut it.records));
    }
}

impl Forgetting {
    fn request(&self, s: &State, out: &mut Steps<State>, which: usize) {
        let at = which.checked_sub(2).unwrap_or(s.head);
        let Replica {
            records,
            horizon,
            remembers_it,
        } = s.replicas[at];
        match s.requests[which] {
            Lookup::Idle => step!(
                out,
                s,
                "a request begins",
                at >= s.head && (which < 2 || !records.exists),
                {
                    let skips =
                        self.0 == "never asks" || which == 1 && self.0 == "seals without asking";
                    let knows = records.marker > 0
                        || records.exists
                        || horizon == 0
                        || remembers_it
                        || skips;
                    s.requests[which] = if knows {
                        Lookup::Found(records.marker)
                    } else {
                        Lookup::Asked(horizon)
                    };
                    s.is_late[which] = s.is_retired;
                }
            ),
            Lookup::Asked(then) => step!(out, s, "the metadata server answers", true, {
                s.requests[which] = Lookup::Answered(then, s.is_gone);
            }),
            Lookup::Answered(then, is_gone) => step!(out, s, "the answer arrives", true, {
                s.replicas[at].remembers_it |=
                    !is_gone && (then == horizon || self.0 == "stores a late answer");
                s.requests[which] = Lookup::Found(if is_gone { 2 } else { 0 });
            }),
            Lookup::Found(marker) => step!(out, s, "the request ends", true, {
                s.requests[which] = Lookup::Idle;
                match (which, marker) {
                    (0, 0) if s.was_sealed => {
                        s.broken = Some("a write to a sealed layer is acknowledged")
                    }
                    (0, 0) if records.version < 3 => {
                        s.change(|it| (it.version, it.exists) = (it.version + 1, true));
                        s.copy = Some((records.version + 1, horizon));
                    }
                    (1, 0) => s.change(|it| it.marker = it.marker.max(1)),
                    (2.., ..2) if s.is_late[which] => {
                        s.broken = Some("a removed chunk is read as a hole")
                    }
                    _ => {}
                }
            }),
        }
    }
}

impl Model for Forgetting {
    type State = State;
    type Step = &'static str;

    fn steps(&self, s: &State, out: &mut Steps<State>) {
        (0..4).for_each(|which| self.request(s, out, which));
        let (own, is_idle) = (
            s.replicas[s.head].records,
            s.requests[..2] == [Lookup::Idle; 2],
        );
        let is_at_rest = !own.exists && (is_idle || self.0 == "ignores running updates");
        step!(out, s, "a seal returns", own.marker > 0 && is_idle, {
            s.was_sealed = true
        });
        step!(out, s, "the last reference goes", true, {
            s.is_gone = true
        });
        step!(
            out,
            s,
            "the collector retires it",
            s.is_gone && own.exists && is_idle,
            {
                s.change(|it| it.marker = 2);
                s.is_retired = true;
            }
        );
        step!(
            out,
            s,
            "the chunk is removed",
            own.exists && own.marker != 1 && is_idle,
            {
                s.change(|it| (it.version, it.exists) = (it.version + 1, false));
            }
        );
        step!(
            out,
            s,
            "a newer layer is forgotten",
            s.seen.is_none() && s.replicas[1].horizon == 0,
            {
                s.replicas.iter_mut().for_each(|it| it.horizon = COVERS);
            }
        );
        let may_begin = s.is_gone || self.0 == "forgets a layer in use";
        step!(
            out,
            s,
            "the head begins",
            may_begin && is_at_rest && s.seen.is_none(),
            { s.seen = Some(own) }
        );
        let is_same = s.seen == Some(own) || self.0 == "drops what has changed";
        step!(
            out,
            s,
            "the head decides",
            s.replicas[s.head].horizon == ANNOUNCED && is_at_rest && is_same,
            { s.drops = true }
        );
        for at in s.head..2 {
            let wanted = if s.drops { DROPPED } else { ANNOUNCED };
            let is_next =
                s.replicas[at].horizon < wanted && (at == 1 || s.replicas[1].horizon == wanted);
            step!(
                out,
                s,
                "a replica commits the horizon",
                s.seen.is_some() && is_next,
                {
                    let replica = &mut s.replicas[at];
                    replica.horizon = wanted;
                    replica.remembers_it &= self.0 == "keeps an answer";
                    if s.drops && !replica.records.exists {
                        replica.records = Records::default();
                    }
                }
            );
        }
        if let Some((version, horizon)) = s.copy.filter(|_| s.head == 0) {
            let is_taken = horizon + 1 >= s.replicas[1].horizon || self.0 == "takes a late forward";
            step!(
                out,
                s,
                "a forward arrives again",
                is_taken && version > s.replicas[1].records.version,
                {
                    s.broken = Some("an old update runs again");
                }
            );
        }
        step!(out, s, "the head dies", s.head == 0, {
            (s.head, s.drops, s.seen) = (1, false, None);
            s.requests[..3].fill(Lookup::Idle);
        });
    }

    fn broken(&self, s: &State) -> Option<&'static str> {
        let is_left = s.replicas[s.head..]
            .iter()
            .any(|it| it.horizon == DROPPED && it.records.exists);
        s.broken
            .or(is_left.then_some("a forgotten layer has a chunk"))
    }
}
