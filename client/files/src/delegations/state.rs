//! The epoch of a mount: when it begins, defers, ends and fails (protocol DG3, DG17, DG21). Pure:
//! the caller passes the time and the term.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use common::env::Instant;
use handover::HandoverRecord;
use types::{
    id::InodeId,
    lease::{MARGIN, TERM, Unit},
    rpc::meta::{Deferred, LogEntry, UnitQuotas, WriteBackReply, WriteBackRequest},
    status::Status,
};

use super::{
    ids::Ids,
    log::{Entry, Log},
    units::{RECENT, Units},
};

/// After a server has refused an epoch or ids, or asks for a pause, nothing is deferred for this
/// long.
const PAUSE: Duration = Duration::from_secs(5);

/// The stages of an epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    /// It has no entry yet.
    New,
    /// It defers changes while this term lasts.
    Deferring { term: u64 },
    /// `End` is in the log, and is sent from this time on. The kernel may use attributes until then
    /// that no lease protects.
    Ending { from: Instant },
}

/// Why the mount makes no more changes (protocol DG21).
#[derive(Clone, Debug, Default)]
pub(crate) struct Fence {
    pub(crate) reason: String,
    /// The recovery directories so far.
    pub(crate) saved_in: Vec<String>,
}

/// All that belongs to the log, under one lock.
#[derive(Debug)]
pub(crate) struct State {
    pub(crate) log: Log,
    pub(crate) units: Units,
    pub(crate) ids: Ids,
    /// The id of the epoch, which is the number of its first entry.
    epoch: u64,
    phase: Phase,
    paused_until: Option<Instant>,
    /// When idle units are returned next.
    next_look: Instant,
    pub(crate) fence: Option<Fence>,
    /// The files whose data is refused, with the last refusal if there was one (protocol DG15).
    pub(crate) refused: BTreeMap<InodeId, Option<Status>>,
    /// The changes of the previous process, by the requests of the kernel that have made them.
    pub(crate) inherited: BTreeMap<u64, (Deferred, Arc<HandoverRecord>)>,
    /// The committed creates of the previous process whose data is refused.
    pub(crate) inherited_refused: Vec<Entry>,
    /// What has to be added to the clock of this host to get that of the servers, in nanoseconds.
    pub(crate) clock_offset_ns: i64,
    must_forget: bool,
    was_delegated: bool,
}

impl State {
    /// The state before the first entry of an epoch.
    pub(crate) fn new(committed: u64, now: Instant) -> Self {
        Self {
            log: Log::after(committed),
            units: Units::default(),
            ids: Ids::default(),
            epoch: committed + 1,
            phase: Phase::New,
            paused_until: None,
            next_look: now,
            fence: None,
            refused: BTreeMap::new(),
            inherited: BTreeMap::new(),
            inherited_refused: Vec::new(),
            clock_offset_ns: 0,
            must_forget: false,
            was_delegated: false,
        }
    }

    /// Ends the epoch of the previous process, after the entries that are in the log by now.
    pub(crate) fn inherit(&mut self, epoch: u64, now: Instant) {
        self.epoch = epoch;
        if self.log.last() >= epoch {
            self.phase = Phase::Ending {
                from: now + TERM + MARGIN,
            };
            self.append_now(LogEntry::End, now);
        }
    }

    pub(crate) fn epoch(&self) -> u64 {
        self.epoch
    }

    /// Whether `End` is in the log.
    pub(crate) fn is_ending(&self) -> bool {
        matches!(self.phase, Phase::Ending { .. })
    }

    /// Whether no request, read or write has to wait for the log.
    pub(crate) fn is_idle(&self) -> bool {
        self.log.last_change().is_none() && self.refused.is_empty() && self.fence.is_none()
    }

    /// Whether the servers may have a live epoch of this mount.
    pub(crate) fn has_begun(&self) -> bool {
        self.phase != Phase::New
    }

    /// Returns and resets whether the cache has to be dropped.
    pub(crate) fn take_must_forget(&mut self) -> bool {
        std::mem::take(&mut self.must_forget)
    }

    /// Whether the cache can have what only a delegation protects, if that has changed since the
    /// last call.
    pub(crate) fn take_delegated_change(&mut self) -> Option<bool> {
        let is_delegated = matches!(self.phase, Phase::Deferring { .. })
            && !(self.units.is_empty() && self.log.is_empty());
        (std::mem::replace(&mut self.was_delegated, is_delegated) != is_delegated)
            .then_some(is_delegated)
    }

    pub(crate) fn pause(&mut self, until: Instant) {
        self.paused_until = self.paused_until.max(Some(until));
    }

    /// Ends the epoch if its term is over. **An epoch defers changes in only one term.**
    pub(crate) fn check_term(&mut self, term: Option<u64>, now: Instant) {
        if matches!(self.phase, Phase::Deferring { term: own } if Some(own) != term) {
            self.end(now);
        }
    }

    /// Whether changes may be deferred now.
    pub(crate) fn may_defer(&mut self, term: Option<u64>, now: Instant) -> bool {
        self.check_term(term, now);
        term.is_some()
            && !self.is_ending()
            && self.fence.is_none()
            && self.refused.is_empty()
            && self.paused_until.is_none_or(|until| until <= now)
    }

    /// Appends an entry that something waits for, or that others may wait for.
    fn append_now(&mut self, content: LogEntry, now: Instant) {
        let number = self.log.append(content, None, now).number;
        self.log.hurry(number, now);
    }

    /// Asks for the unit of an inode in this term, unless the mount has done so. Returns the number
    /// of the entry.
    pub(crate) fn ask(&mut self, unit: Unit, inode: InodeId, term: u64, now: Instant) -> u64 {
        self.units.asked(unit).unwrap_or_else(|| {
            if self.phase == Phase::New {
                self.phase = Phase::Deferring { term };
            }
            assert_eq!(self.phase, Phase::Deferring { term });
            let number = self
                .log
                .append(LogEntry::Acquire(unit, inode), None, now)
                .number;
            self.units.note_asked(unit, number);
            number
        })
    }

    fn give_back(&mut self, unit: Unit, now: Instant) -> Option<u64> {
        if let Unit::Group(group) = unit {
            self.ids.remove(group);
        }
        self.units
            .remove(unit)
            .then(|| self.log.append(LogEntry::Return(unit), None, now).number)
    }

    /// Returns a unit that another request needs.
    pub(crate) fn recall(&mut self, unit: Unit, now: Instant) {
        if self.give_back(unit, now).is_some() {
            self.units.avoid(unit, now);
        }
        // Its `Return` may be in the log already.
        self.log.hurry(self.log.last(), now);
    }

    /// Notes that an ordinary request may have given an inode a name in other quotas.
    pub(crate) fn forget_quotas(&mut self, inode: InodeId, now: Instant) {
        self.units.remove_member(inode);
        // The grant could be older than this change.
        if self.units.asked(Unit::of_file(inode)).is_some() {
            self.give_back(Unit::of_file(inode), now);
        }
    }

    /// Makes space for the units of the next change.
    pub(crate) fn return_surplus(&mut self, now: Instant) {
        for unit in self.units.surplus() {
            self.give_back(unit, now);
        }
    }

    /// Returns the units that are idle. Returns when to call this again.
    pub(crate) fn return_idle(&mut self, now: Instant) -> Option<Instant> {
        if self.next_look <= now {
            self.next_look = now + RECENT / 4;
            for unit in self.units.idle(now) {
                self.units.note_resting(unit, now);
                self.give_back(unit, now);
            }
        }
        (!self.units.is_empty()).then_some(self.next_look)
    }

    /// Defers nothing more in this epoch, and gives up its units. No request that names it passes a
    /// later delegation.
    pub(crate) fn end(&mut self, now: Instant) {
        match self.phase {
            Phase::New => self.begin_next(self.epoch),
            Phase::Deferring { .. } => {
                let is_unused = self.units.is_empty() && self.log.is_empty();
                self.must_forget |= !is_unused;
                self.phase = Phase::Ending {
                    from: if is_unused { now } else { now + TERM + MARGIN },
                };
                self.forget_units();
                self.append_now(LogEntry::End, now);
            }
            Phase::Ending { .. } => {}
        }
    }

    /// Like `end`, for a mount whose kernel has no attributes any more.
    pub(crate) fn end_at_once(&mut self, now: Instant) {
        if self.has_begun() {
            self.end(now);
            self.phase = Phase::Ending { from: now };
        }
    }

    fn forget_units(&mut self) {
        self.units.clear();
        self.ids = Ids::default();
    }

    /// Drops all entries. The next epoch begins behind this number, or behind the last entry.
    pub(crate) fn begin_next(&mut self, number: u64) {
        self.log.remove_through(number.max(self.log.last()));
        (self.epoch, self.phase) = (self.log.last() + 1, Phase::New);
        self.forget_units();
    }

    /// When `End` may be sent, if it has to wait.
    pub(crate) fn end_held_until(&self, now: Instant) -> Option<Instant> {
        match self.phase {
            Phase::Ending { from } if from > now => Some(from),
            _ => None,
        }
    }

    /// The next batch, if entries are ready. The sender adds the grant.
    pub(crate) fn batch(&self, now: Instant) -> Option<WriteBackRequest> {
        let entries = self.log.batch(self.end_held_until(now).is_none());
        (!entries.is_empty()).then(|| WriteBackRequest {
            epoch: self.epoch,
            first: self.log.committed() + 1,
            entries,
            is_ending: self.is_ending(),
            grant: None,
        })
    }

    /// Takes the reply to a batch with `count` entries. Returns those that are committed. The mount
    /// is fenced if the epoch has ended before its last change.
    pub(crate) fn take_reply(
        &mut self,
        count: usize,
        reply: &WriteBackReply,
        now: Instant,
    ) -> Vec<Entry> {
        // The previous process may have sent more.
        let committed = self
            .log
            .remove_through(reply.committed.min(self.log.committed() + count as u64));
        let is_deferring = matches!(self.phase, Phase::Deferring { .. });
        if let Some(reason) = &reply.ended {
            if self
                .log
                .last_change()
                .is_none_or(|last| last <= reply.committed)
            {
                self.must_forget |= is_deferring
                    && !(self.units.directories().next().is_none() && committed.is_empty());
                self.begin_next(reply.committed.min(self.log.last()));
            } else {
                // Only entries that are ready were sent, so no create among them lacks its data.
                self.log
                    .remove_through(reply.committed.min(self.log.last()));
                self.fence.get_or_insert_default().reason.clone_from(reason);
                (self.must_forget, self.phase) = (true, Phase::Ending { from: now });
                self.forget_units();
            }
            if is_deferring {
                self.pause(now + PAUSE);
            }
        } else if is_deferring {
            self.take_grants(&committed, reply, now);
        }
        committed
    }

    fn take_grants(&mut self, committed: &[Entry], reply: &WriteBackReply, now: Instant) {
        let mut is_refused = reply.must_pause;
        for &Entry {
            number,
            ref content,
            ..
        } in committed
        {
            match content {
                LogEntry::Acquire(unit, _) => {
                    let quotas = reply.acquired.iter().find(|it| it.0 == *unit);
                    self.units
                        .answer(*unit, number, quotas.map(|it| &it.1), now);
                }
                LogEntry::Reserve(_) => {
                    let ids = reply
                        .reserved
                        .iter()
                        .find(|it| it.0 == number)
                        .map(|it| &it.1);
                    self.ids.answer(number, ids);
                    match ids {
                        Some(ids) => {
                            self.units
                                .add(Unit::Group(ids.group), UnitQuotas::default(), now)
                        }
                        None => is_refused = true,
                    }
                }
                _ => {}
            }
        }
        self.units.set_credits(&reply.credits);
        if is_refused {
            // An epoch that has exceeded a quota gets no ids any more.
            self.end(now);
            self.pause(now + PAUSE);
        }
    }
}
