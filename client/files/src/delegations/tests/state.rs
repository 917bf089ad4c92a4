//! How epochs begin, end and fail, with examples and against a model of the server.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use common::env::{Env, Instant};
use types::{
    id::InodeId,
    lease::{MARGIN, TERM, Unit},
    rpc::meta::{LogEntry, UnitQuotas, WriteBackReply, WriteBackRequest},
};

use super::{DIRECTORY, FILE, reserved, unlink};
use crate::delegations::{
    Order,
    state::State,
    units::{AVOIDED, RECENT},
};

const UNIT: Unit = Unit::Directory(DIRECTORY);
/// The term in which the tests begin.
const FIRST: u64 = 7;

/// Makes all entries ready, and returns the next batch.
fn next_batch(state: &mut State, now: Instant) -> Option<WriteBackRequest> {
    assert!(state.log.take(now).is_empty());
    state.log.ready();
    state.batch(now)
}

/// Sends the next batch, and takes this reply to it.
fn exchange(state: &mut State, reply: &WriteBackReply, now: Instant) -> WriteBackRequest {
    let batch = next_batch(state, now).unwrap();
    state.take_reply(batch.entries.len(), reply, now);
    batch
}

fn granted(committed: u64) -> WriteBackReply {
    WriteBackReply {
        committed,
        acquired: vec![(UNIT, UnitQuotas::default())],
        ..WriteBackReply::default()
    }
}

fn ended(committed: u64) -> WriteBackReply {
    WriteBackReply {
        committed,
        ended: Some("a reason".to_owned()),
        ..WriteBackReply::default()
    }
}

/// A mount that has got `UNIT` with the entry 1.
fn holding() -> (State, Instant) {
    let now = Env::real().now();
    let mut state = State::new(0, now);
    assert_eq!(state.ask(UNIT, DIRECTORY, FIRST, now), 1);
    exchange(&mut state, &granted(1), now);
    assert!(state.units.holds(UNIT) && state.may_defer(Some(FIRST), now));
    (state, now)
}

#[test]
fn a_grant_that_has_crossed_a_recall_is_ignored() {
    let now = Env::real().now();
    let mut state = State::new(0, now);
    state.ask(UNIT, DIRECTORY, FIRST, now);
    assert_eq!(next_batch(&mut state, now).unwrap().entries.len(), 1);
    state.recall(UNIT, now);
    state.take_reply(1, &granted(1), now);
    assert!(state.units.is_empty());
    assert_eq!(state.log.due(), Some(now));
    let batch = next_batch(&mut state, now).unwrap();
    assert_eq!((batch.epoch, batch.first), (1, 2));
    assert_eq!(batch.entries, [LogEntry::Return(UNIT)]);
}

#[test]
fn an_epoch_defers_in_only_one_term() {
    for term in [None, Some(FIRST + 1)] {
        let (mut state, now) = holding();
        assert_eq!(state.take_delegated_change(), Some(true));
        state.log.append(unlink(DIRECTORY, FILE), None, now);
        assert!(!state.may_defer(term, now) && !state.may_defer(Some(FIRST), now));
        assert!(state.take_must_forget() && state.units.is_empty());
        assert_eq!(state.take_delegated_change(), Some(false));
        // The change is sent at once, but the end waits until the kernel's attributes are too old.
        let batch = exchange(&mut state, &granted(2), now);
        assert!(batch.is_ending);
        assert_eq!(batch.entries, [unlink(DIRECTORY, FILE)]);
        assert_eq!(next_batch(&mut state, now), None);
        let later = now + TERM + MARGIN;
        assert_eq!(state.end_held_until(now), Some(later));
        let batch = exchange(&mut state, &ended(3), later);
        assert_eq!(batch.entries, [LogEntry::End]);
        assert!(state.is_idle() && !state.has_begun());
        assert!(state.may_defer(Some(FIRST + 1), later));
        assert_eq!(state.ask(UNIT, DIRECTORY, FIRST + 1, later), 4);
        assert_eq!(state.epoch(), 4);
    }
}

#[test]
fn a_change_that_fails_fences_the_mount_and_stays_in_the_log() {
    // A server that does not have the epoch says that nothing is committed.
    for (committed, left) in [(0, 3), (1, 3), (2, 2), (3, 1), (4, 0)] {
        let (mut state, now) = holding();
        for _ in 0..3 {
            state.log.append(unlink(DIRECTORY, FILE), None, now);
        }
        exchange(&mut state, &ended(committed), now);
        assert_eq!(state.log.entries().count(), left);
        assert!(state.units.is_empty() && state.take_must_forget());
        let reason = state.fence.as_ref().map(|it| it.reason.as_str());
        assert_eq!(reason, (left > 0).then_some("a reason"));
        assert_eq!(state.is_idle(), left == 0);
        assert_eq!(state.may_defer(Some(FIRST), now + AVOIDED), left == 0);
    }
}

#[test]
fn a_change_that_was_not_sent_when_the_epoch_ended_fences_the_mount() {
    let (mut state, now) = holding();
    state.log.append(unlink(DIRECTORY, FILE), None, now);
    assert!(next_batch(&mut state, now).is_some());
    state.log.append(unlink(DIRECTORY, FILE), None, now);
    state.take_reply(1, &ended(2), now);
    assert!(state.fence.is_some());
    assert_eq!(state.log.last_change(), Some(3));
}

#[test]
fn a_refused_epoch_only_pauses_the_mount() {
    let now = Env::real().now();
    let mut state = State::new(0, now);
    state.ask(UNIT, DIRECTORY, FIRST, now);
    exchange(&mut state, &ended(0), now);
    assert!(state.is_idle() && state.log.is_empty() && state.units.is_empty());
    assert_eq!(state.epoch(), 2);
    assert!(!state.may_defer(Some(FIRST), now) && state.may_defer(Some(FIRST), now + AVOIDED));
}

#[test]
fn refused_ids_or_a_short_namespace_end_the_epoch() {
    for must_pause in [false, true] {
        let (mut state, now) = holding();
        state.log.append(LogEntry::Reserve(DIRECTORY), None, now);
        state.ids.note_asked(None, 2);
        let reply = WriteBackReply {
            committed: 2,
            reserved: Vec::from_iter(must_pause.then(|| (2, reserved(3)))),
            must_pause,
            ..WriteBackReply::default()
        };
        exchange(&mut state, &reply, now);
        assert!(!state.may_defer(Some(FIRST), now) && state.fence.is_none());
        assert!(state.units.is_empty() && state.ids.take(None, None).is_none());
        let batch = next_batch(&mut state, now + TERM + MARGIN).unwrap();
        assert_eq!(batch.entries, [LogEntry::End]);
    }
}

#[test]
fn an_idle_group_is_returned_with_its_unused_ids() {
    let (mut state, now) = holding();
    state.log.append(LogEntry::Reserve(DIRECTORY), None, now);
    state.ids.note_asked(None, 2);
    let reply = WriteBackReply {
        committed: 2,
        reserved: vec![(2, reserved(3))],
        ..WriteBackReply::default()
    };
    exchange(&mut state, &reply, now);
    assert!(state.ids.take(None, None).is_some());
    state.units.touch(UNIT, now + RECENT / 2);
    assert!(state.return_idle(now + RECENT).is_some());
    assert!(state.ids.take(None, None).is_none());
    assert_eq!(state.return_idle(now + 2 * RECENT), None);
    let batch = next_batch(&mut state, now + 2 * RECENT).unwrap();
    assert_eq!(batch.entries, [Unit::Group(3), UNIT].map(LogEntry::Return));
}

#[test]
fn the_next_process_replays_the_log_and_then_ends_its_epoch() {
    let now = Env::real().now();
    let mut state = State::new(10, now);
    state.log.append(unlink(DIRECTORY, FILE), None, now);
    state.inherit(4, now);
    assert!(!state.may_defer(Some(FIRST), now));
    let batch = exchange(&mut state, &ended(12), now + TERM + MARGIN);
    assert_eq!((batch.epoch, batch.first, batch.is_ending), (4, 11, true));
    assert_eq!(batch.entries, [unlink(DIRECTORY, FILE), LogEntry::End]);
    assert!(state.is_idle());
    assert_eq!(state.epoch(), 13);
}

/// What a metadata server stores of an epoch.
#[derive(Default)]
struct Server {
    epoch: u64,
    committed: u64,
    is_live: bool,
    units: BTreeSet<Unit>,
    change_count: usize,
}

impl Server {
    /// Commits a random part of a batch, and refuses some units.
    fn commit(&mut self, env: &Env, batch: &WriteBackRequest) -> WriteBackReply {
        if batch.epoch != self.epoch {
            assert!(!self.is_live && batch.epoch > self.committed);
            (self.epoch, self.committed, self.is_live) = (batch.epoch, batch.epoch - 1, true);
        }
        assert!(batch.first <= self.committed + 1, "the log has no gap");
        let new = self.committed + 1..=self.committed + 1 + env.random_below(4);
        let numbered = || (batch.first..).zip(&batch.entries);
        for (number, entry) in numbered().filter(|it| new.contains(&it.0)) {
            assert!(self.is_live, "nothing follows the end");
            self.run(env, entry, batch.is_ending);
            self.committed = number;
        }
        let acquired = numbered().filter_map(|(number, entry)| match entry {
            LogEntry::Acquire(unit, _) if number <= self.committed && self.units.contains(unit) => {
                Some((*unit, UnitQuotas::default()))
            }
            _ => None,
        });
        WriteBackReply {
            committed: self.committed,
            ended: (!self.is_live).then(String::new),
            acquired: acquired.collect(),
            ..WriteBackReply::default()
        }
    }

    fn run(&mut self, env: &Env, entry: &LogEntry, is_ending: bool) {
        match entry {
            LogEntry::Change(deferred) => {
                for directory in deferred.change.directories() {
                    assert!(self.units.contains(&Unit::Directory(directory)));
                }
                self.change_count += 1;
            }
            LogEntry::End => (self.is_live, self.units) = (false, BTreeSet::new()),
            LogEntry::Acquire(unit, _) if !is_ending && env.random_below(4) > 0 => {
                self.units.insert(*unit);
            }
            LogEntry::Return(unit) if !is_ending => _ = self.units.remove(unit),
            _ => {}
        }
    }
}

/// Runs random changes, recalls, lapses of the term and lost replies. Returns the number of the
/// deferred changes.
fn run_with_a_server(seed: u64) -> usize {
    let (env, mut now, mut term) = (Env::seeded(seed), Env::real().now(), FIRST);
    let (mut state, mut server) = (State::new(0, now), Server::default());
    let (mut terms, mut change_count) = (BTreeMap::new(), 0);
    let mut in_flight: Option<(usize, WriteBackReply)> = None;
    for _ in 0..1000 {
        let directory = InodeId(DIRECTORY.0 + env.random_below(3));
        let unit = Unit::Directory(directory);
        match env.random_below(40) {
            0 => term += 1,
            1 => in_flight = None,
            2..5 => state.recall(unit, now),
            5..10 => {
                now += Duration::from_millis(env.random_below(800));
                state.return_idle(now);
            }
            10..25 => match in_flight.take() {
                Some((count, reply)) => _ = state.take_reply(count, &reply, now),
                None => {
                    let batch = next_batch(&mut state, now);
                    in_flight = batch.map(|it| (it.entries.len(), server.commit(&env, &it)));
                }
            },
            _ if !state.may_defer(Some(term), now) => {}
            _ if state.units.holds(unit) => {
                assert_eq!(*terms.entry(state.epoch()).or_insert(term), term);
                state.units.touch(unit, now);
                state.log.append(unlink(directory, FILE), None, now);
                change_count += 1;
            }
            _ => _ = state.ask(unit, directory, term, now),
        }
    }
    state.end_at_once(now);
    while let Some(batch) = next_batch(&mut state, now) {
        state.take_reply(batch.entries.len(), &server.commit(&env, &batch), now);
    }
    assert!(state.is_idle() && !state.has_begun() && !server.is_live);
    assert_eq!(server.change_count, change_count, "seed {seed}");
    change_count
}

#[tokio::test(start_paused = true)]
async fn each_change_is_committed_once_while_the_server_has_its_delegation() {
    let change_count: usize = (0..200).map(run_with_a_server).sum();
    assert!(change_count > 1000, "{change_count}");
}

#[test]
fn the_removal_of_an_unknown_name_does_not_wait_for_the_end_of_an_epoch() {
    let (mut state, now) = holding();
    assert_eq!(state.epoch_for(Order::Unresolved), None);
    state.check_term(None, now);
    assert_eq!(state.epoch_for(Order::Unresolved), Some(1));
    assert_eq!(state.epoch_for(Order::Recalling), None);
}
