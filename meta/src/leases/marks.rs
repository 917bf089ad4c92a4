//! What this server knows of its marks in a shared store (protocol MS2, MS5 and MS6). Pure:
//! `shared::marker` writes and clears them.
//!
//! **A client gets a lease on a unit only if the mark was committed before its request began to
//! read.** So each change that the reply lacks has read the mark, or conflicts with it.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Bound::{Excluded, Unbounded},
    time::Duration,
};

use common::env::Instant;
use types::lease::Unit;

use super::recent::Ticket;

/// The most marks that one transaction writes or clears, and that one step looks at.
const BATCH: usize = 4096;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    /// It may be in the store, but changes may be under way that no longer tell this server. It is
    /// written again before it is used.
    Unsure,
    /// A request needs it.
    Wanted,
    /// Its commit is under way.
    Writing,
    /// It was in the store before this ticket.
    Stored(Ticket),
}

#[derive(Clone, Copy, Debug)]
struct Mark {
    state: State,
    used: Instant,
}

/// The units that this server has marked in a shared store, and those that it wants to mark or
/// clear.
#[derive(Debug, Default)]
pub(super) struct Marks {
    marks: BTreeMap<Unit, Mark>,
    wanted: BTreeSet<Unit>,
    /// Those that are cleared as soon as no client holds their units.
    unwanted: BTreeSet<Unit>,
    /// The search for old marks continues after this one.
    searched: Option<Unit>,
}

impl Marks {
    pub(super) fn len(&self) -> usize {
        self.marks.len()
    }

    /// Whether a request with this ticket may get a lease on a unit. If there is no mark, it is
    /// wanted from now on.
    pub(super) fn covers(&mut self, unit: Unit, ticket: Ticket, now: Instant) -> bool {
        let state = State::Unsure;
        let mark = self.marks.entry(unit).or_insert(Mark { state, used: now });
        mark.used = now;
        match mark.state {
            State::Stored(since) => return since <= ticket,
            State::Unsure => {
                mark.state = State::Wanted;
                self.wanted.insert(unit);
            }
            State::Wanted | State::Writing => {}
        }
        false
    }

    /// Whether a mark is about to be stored.
    pub(super) fn is_coming(&self, unit: Unit) -> bool {
        let mark = self.marks.get(&unit);
        mark.is_some_and(|mark| matches!(mark.state, State::Wanted | State::Writing))
    }

    /// Notes the mark of a new directory. It is committed together with the directory, so no
    /// request can find the directory without it. That is not certain if the attempt `is_repeated`
    /// and the mark of the first one has become old: its clear may be the last to commit.
    pub(super) fn add_new(&mut self, unit: Unit, is_repeated: bool, now: Instant) {
        let state = if is_repeated {
            State::Unsure
        } else {
            State::Stored(Ticket::FIRST)
        };
        self.marks.entry(unit).or_insert(Mark { state, used: now });
    }

    /// Notes that a commit may be under way which has read this mark, and of whose end this server
    /// will not hear.
    pub(super) fn doubt(&mut self, unit: Unit) {
        if let Some(mark) = self.marks.get_mut(&unit) {
            mark.state = match mark.state {
                State::Unsure | State::Stored(_) => State::Unsure,
                // The write may have been committed before that transaction began.
                State::Wanted | State::Writing => {
                    self.wanted.insert(unit);
                    State::Wanted
                }
            };
        }
    }

    /// Notes that a mark is in the store. If it was not known, it is cleared.
    pub(super) fn found(&mut self, unit: Unit, now: Instant) {
        if !self.marks.contains_key(&unit) {
            self.abandon(unit, now);
        }
    }

    /// Stops using a mark.
    pub(super) fn abandon(&mut self, unit: Unit, now: Instant) {
        let state = State::Unsure;
        self.marks.insert(unit, Mark { state, used: now });
        self.wanted.remove(&unit);
        self.unwanted.insert(unit);
    }

    pub(super) fn has_unwanted(&self) -> bool {
        !self.unwanted.is_empty()
    }

    /// The marks to write now.
    pub(super) fn take_wanted(&mut self) -> Vec<Unit> {
        let units: Vec<Unit> = std::iter::from_fn(|| self.wanted.pop_first())
            .take(BATCH)
            .collect();
        for unit in &units {
            self.marks
                .entry(*unit)
                .and_modify(|mark| mark.state = State::Writing);
        }
        units
    }

    /// Notes the end of that commit. `since` is a new ticket if it has succeeded.
    pub(super) fn written(&mut self, units: &[Unit], since: Option<Ticket>) {
        for unit in units {
            if let Some(mark) = self
                .marks
                .get_mut(unit)
                .filter(|mark| mark.state == State::Writing)
            {
                mark.state = since.map_or(State::Unsure, State::Stored);
            }
        }
    }

    /// The marks to clear now. They are not used from now on. A mark is `kept` for a while after
    /// its last lease was granted.
    pub(super) fn take_unused(
        &mut self,
        kept: Duration,
        now: Instant,
        is_held: impl Fn(Unit) -> bool,
    ) -> Vec<Unit> {
        let marks = &mut self.marks;
        self.unwanted.retain(|unit| {
            marks
                .get(unit)
                .is_some_and(|mark| mark.state == State::Unsure)
        });
        let next = marks.range((self.searched.map_or(Unbounded, Excluded), Unbounded));
        let next: Vec<(Unit, Mark)> = next
            .take(BATCH)
            .map(|(unit, mark)| (*unit, *mark))
            .collect();
        self.searched = next
            .last()
            .map(|(unit, _)| *unit)
            .filter(|_| next.len() == BATCH);
        let is_old = |mark: &Mark| {
            now.saturating_duration_since(mark.used) >= kept
                && !matches!(mark.state, State::Wanted | State::Writing)
        };
        let old = next
            .iter()
            .filter(|(_, mark)| is_old(mark))
            .map(|(unit, _)| unit);
        let mut unused: Vec<Unit> = old
            .chain(self.unwanted.iter().take(BATCH))
            .copied()
            .collect();
        unused.retain(|unit| !is_held(*unit) && marks.remove(unit).is_some());
        unused
    }
}

#[cfg(test)]
mod tests {
    use common::env::Env;

    use super::*;
    use crate::leases::recent::Recent;

    const KEPT: Duration = Duration::from_secs(60);
    const UNIT: Unit = Unit::Group(1);

    #[test]
    fn a_mark_covers_the_requests_that_began_after_its_commit() {
        let (mut marks, mut recent, now) =
            (Marks::default(), Recent::default(), Env::seeded(1).now());
        let before = recent.ticket();
        assert!(!marks.covers(UNIT, before, now) && marks.is_coming(UNIT));
        let units = marks.take_wanted();
        marks.written(&units, Some(recent.next_ticket()));
        assert!(!marks.covers(UNIT, before, now) && marks.covers(UNIT, recent.ticket(), now));
        marks.doubt(UNIT);
        assert!(!marks.covers(UNIT, recent.ticket(), now));
        // A write that has begun before the doubt proves nothing.
        let units = marks.take_wanted();
        marks.doubt(UNIT);
        marks.written(&units, Some(recent.next_ticket()));
        assert!(!marks.covers(UNIT, recent.ticket(), now));
        assert_eq!(marks.take_wanted(), [UNIT]);
    }

    #[test]
    fn the_mark_of_a_new_directory_covers_nothing_after_that_of_an_earlier_attempt_has_become_old()
    {
        let (mut marks, now) = (Marks::default(), Env::seeded(1).now());
        let ticket = Recent::default().ticket();
        marks.add_new(UNIT, false, now);
        marks.add_new(UNIT, true, now);
        assert!(marks.covers(UNIT, ticket, now));
        assert_eq!(marks.take_unused(KEPT, now + KEPT, |_| false), [UNIT]);
        marks.add_new(UNIT, true, now + KEPT);
        assert!(!marks.covers(UNIT, ticket, now + KEPT));
        assert_eq!(marks.take_wanted(), [UNIT]);
    }

    #[test]
    fn a_mark_is_cleared_when_it_is_old_or_abandoned_and_no_client_holds_its_unit() {
        let (mut marks, now) = (Marks::default(), Env::seeded(1).now());
        marks.add_new(UNIT, false, now);
        assert_eq!(marks.take_unused(KEPT, now, |_| false), []);
        assert_eq!(marks.take_unused(KEPT, now + KEPT, |_| true), []);
        assert_eq!(marks.take_unused(KEPT, now + KEPT, |_| false), [UNIT]);
        marks.found(UNIT, now);
        assert_eq!(marks.take_unused(KEPT, now, |_| true), []);
        assert_eq!(marks.take_unused(KEPT, now, |_| false), [UNIT]);
        assert_eq!(marks.len(), 0);
    }
}
