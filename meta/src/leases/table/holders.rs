//! The part of the table that says who may know what: grants, notices, and the end of leases.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap, hash_map::Entry},
    time::Duration,
};

use common::{collect::CollectTree as _, env::Instant};
use types::{
    id::ClientId,
    lease::{Fact, Unit},
    rpc::meta::Changer,
};

use super::{Notified, Table, Term};
use crate::leases::{recent::Ticket, writers::TermId};

/// After so many notices about single facts of a lease, the next one ends the whole lease.
/// Otherwise clients that each create one file in a directory would all be told of each other's
/// files.
const NOTICES_MAX: u32 = 64;

/// A full table still grants so many leases on files, because an open file needs one to keep its
/// content (protocol LE5).
const RESERVE: usize = 500_000;
/// The most leases that one call ends or drops (protocol GW8).
pub(super) const STEP: usize = 2048;
/// A client with more leases would take longer to give them up than to wait for the end of its
/// term.
const ENDED_MAX: usize = 4096;

/// A client that may know something that belongs to a lease.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct LeaseHolder {
    /// How many notices it got.
    notified: u32,
    /// The notice that ended its lease. Once this is confirmed, it is no holder any more.
    ended_by: Option<u64>,
    /// Its key in `Term::leases`.
    order: u64,
}

/// A term that is over.
#[derive(Debug)]
pub(super) struct Ended {
    /// On a shared store, if it has run out: until when removals of its files wait for the client
    /// to ask another server (protocol LE5).
    pub(super) missed_until: Option<Instant>,
    pub(super) leases: BTreeMap<u64, Fact>,
}

type Holders = HashMap<Fact, BTreeMap<TermId, LeaseHolder>>;

/// The latest `Ended::missed_until` of the holders of a lease on files.
pub(super) fn missed(
    holders: &Holders,
    ended: &BTreeMap<TermId, Ended>,
    lease: &Fact,
) -> Option<Instant> {
    let holders = holders
        .get(lease)
        .filter(|_| matches!(lease, Fact::Inodes(_)))?;
    holders
        .keys()
        .filter_map(|id| ended.get(id)?.missed_until)
        .max()
}

fn release(holders: &mut Holders, id: TermId, lease: Fact) {
    if let Entry::Occupied(mut entry) = holders.entry(lease) {
        entry.get_mut().remove(&id);
        if entry.get().is_empty() {
            entry.remove();
        }
    }
}

/// What a client may keep of a reply.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Granted {
    /// It may keep the reply.
    pub(crate) is_cacheable: bool,
    /// These facts about directories are exempt from that.
    pub(crate) except: Vec<Fact>,
    /// The units whose marks were missing.
    pub(crate) unmarked: Vec<Unit>,
}

impl Table {
    /// Gives a client leases in this term on what it has read since it had this ticket.
    pub(in crate::leases) fn grant(
        &mut self,
        client: ClientId,
        id: TermId,
        ticket: Ticket,
        facts: &[Fact],
        now: Instant,
    ) -> Granted {
        let mut granted = Granted::default();
        let is_present = self.current.get(&client) == Some(&id) && self.has_term(client, now);
        let is_of_file = |fact: &Fact| matches!(fact.unit(), Unit::Group(_));
        let reserve = if facts.iter().all(is_of_file) {
            RESERVE
        } else {
            0
        };
        if !is_present || self.is_ending || self.held >= self.held_max.saturating_add(reserve) {
            return granted;
        }
        self.drop_ended(facts.len(), now);
        for fact in facts {
            let unit = fact.unit();
            let is_busy = matches!(unit, Unit::Directory(it) if self.busy.is_busy(it, now));
            let is_marked = is_busy
                || self
                    .marks
                    .as_mut()
                    .is_none_or(|it| it.covers(unit, ticket, now));
            granted.unmarked.extend((!is_marked).then_some(unit));
            if is_busy || !is_marked || self.recent.may_lack(client, ticket, fact) {
                granted.except.push(fact.clone());
            }
        }

        let is_useless = !facts.is_empty() && granted.except.len() == facts.len();
        granted.is_cacheable = !is_useless && !granted.except.iter().any(is_of_file);
        let mut except = granted.except.iter().peekable();
        for fact in facts {
            let is_kept = except.next_if_eq(&fact).is_none() && granted.is_cacheable;
            // The client may have the file open. So it is asked if the removal runs again, although
            // it gets no lease (protocol LE5).
            if is_kept
                || matches!(fact, Fact::Inode(it) if self.recent.may_lack(client, ticket, &Fact::File(*it)))
            {
                self.hold(id, fact.lease());
            }
        }
        granted
    }

    /// Gives a client the leases on units that it is about to return. No other client can have
    /// changed them. Returns the units whose marks are missing, or `None` if the term is over.
    pub(in crate::leases) fn grant_units(
        &mut self,
        client: ClientId,
        id: TermId,
        units: &[Unit],
        now: Instant,
    ) -> Option<Vec<Unit>> {
        if self.current.get(&client) != Some(&id) || !self.has_term(client, now) || self.is_ending {
            return None;
        }
        let (ticket, mut unmarked) = (self.recent.ticket(), Vec::new());
        for unit in units {
            if self
                .marks
                .as_mut()
                .is_none_or(|it| it.covers(*unit, ticket, now))
            {
                unit.leases().for_each(|lease| self.hold(id, lease));
            } else {
                unmarked.push(*unit);
            }
        }
        Some(unmarked)
    }

    pub(super) fn hold(&mut self, id: TermId, lease: Fact) {
        let Some(term) = self.terms.get_mut(&id) else {
            return;
        };
        self.granted += 1;
        let holder = LeaseHolder {
            order: self.granted,
            ..LeaseHolder::default()
        };
        match self
            .holders
            .entry(lease.clone())
            .or_default()
            .insert(id, holder)
        {
            Some(before) => drop(term.leases.remove(&before.order)),
            None => self.held += 1,
        }
        term.leases.insert(self.granted, lease);
    }

    /// Ends the oldest leases of a client that has more than its share of a nearly full table, and
    /// removes those whose end it has confirmed.
    pub(super) fn end_surplus(&mut self, id: TermId, now: Instant) {
        let Some(term) = self
            .terms
            .get_mut(&id)
            .filter(|it| it.has_confirmed(it.surplus.1))
        else {
            return;
        };
        let (has_asked, before) = (!term.surplus.0.is_empty(), self.held);
        // One that was granted again since has another key.
        for lease in term
            .surplus
            .0
            .drain(..)
            .filter_map(|order| term.leases.remove(&order))
        {
            release(&mut self.holders, id, lease);
            self.held -= 1;
        }
        if has_asked && self.held == before {
            // The client needs them for open files. Asking again at once would keep both busy.
            return;
        }
        let wanted = self.held_max / 4 * 3;
        let count = term
            .leases
            .len()
            .saturating_sub(wanted / self.current.len())
            .min(self.held.saturating_sub(wanted))
            .min(STEP);
        for (order, lease) in Vec::from_iter(
            term.leases
                .iter()
                .take(count)
                .map(|(order, it)| (*order, it.clone())),
        ) {
            let holder = self
                .holders
                .get_mut(&lease)
                .and_then(|it| it.get_mut(&id))
                .expect("each lease of a term has its holder");
            term.surplus.0.push(order);
            term.surplus.1 = term.notify(lease, now);
            holder.ended_by = Some(term.surplus.1);
        }
    }

    /// Removes up to `count` leases of terms that are over.
    pub(super) fn drop_ended(&mut self, mut count: usize, now: Instant) {
        self.ended.retain(|id, term| {
            while count > 0
                && term.missed_until.is_none_or(|it| it <= now)
                && let Some((_, lease)) = term.leases.pop_first()
            {
                release(&mut self.holders, *id, lease);
                count -= 1;
            }
            !term.leases.is_empty()
        });
    }

    /// Tells all clients besides the author that may know one of these facts. `is_foreign` says
    /// that another server makes the change.
    pub(in crate::leases) fn notify(
        &mut self,
        author: Option<Changer>,
        facts: &[Fact],
        is_foreign: bool,
        now: Instant,
    ) -> Notified {
        let (mut notified, mut disturbed) = (Notified::new(), BTreeSet::new());
        for fact in facts {
            let before = notified.len();
            self.notify_holders(author, fact, now, &mut notified);
            if let Unit::Directory(directory) = fact.unit()
                && (is_foreign || notified.len() > before)
            {
                disturbed.insert(directory);
            }
        }
        for directory in disturbed {
            if self.busy.count(directory, now) {
                let unit = Unit::Directory(directory);
                for lease in unit.leases() {
                    let holders = self.holders.get_mut(&lease).into_iter().flatten();
                    holders.for_each(|(id, holder)| {
                        end_lease(&mut self.terms, *id, holder, &lease, now)
                    });
                }
                self.marks
                    .iter_mut()
                    .for_each(|marks| marks.abandon(unit, now));
            }
        }
        notified
    }

    /// Whether no other client than this one can know these facts. It is certain without a look at
    /// the clock.
    pub(in crate::leases) fn is_private(&self, client: Option<ClientId>, facts: &[Fact]) -> bool {
        let own = client.and_then(|client| self.current.get(&client));
        let holders = facts
            .iter()
            .filter_map(|fact| self.holders.get(&fact.lease()));
        self.earlier.is_over()
            && holders
                .flat_map(|holders| holders.keys())
                .all(|id| Some(id) == own)
    }

    fn notify_holders(
        &mut self,
        author: Option<Changer>,
        fact: &Fact,
        now: Instant,
        notified: &mut Notified,
    ) {
        let lease = fact.lease();
        let Some(holders) = self.holders.get_mut(&lease) else {
            return;
        };
        holders.retain(|id, holder| {
            let Some(term) = self.terms.get_mut(id).filter(|term| term.until > now) else {
                return true;
            };
            let is_author = author.is_some_and(|author| author.client == term.client);
            if let Fact::File(inode) = fact {
                // Never replaced by the end of the lease, because the client has to answer it.
                if !is_author || author.is_some_and(|author| !author.expects(*inode)) {
                    // An earlier term of the author may be that of a dead process, and would never
                    // answer. The present one knows the same open files.
                    let present = self.current.get(&term.client).filter(|_| is_author);
                    let is_alive =
                        |id: &&TermId| self.terms.get(id).is_some_and(|term| term.until > now);
                    let id = *present.filter(is_alive).unwrap_or(id);
                    notified.extend(
                        self.terms
                            .get_mut(&id)
                            .map(|term| (id, term.notify(fact.clone(), now))),
                    );
                }
                return true;
            }
            if is_author {
                return true;
            }
            if let Some(number) = holder.ended_by {
                if term.has_confirmed(number) {
                    term.leases.remove(&holder.order);
                    self.held -= 1;
                    return false;
                }
                notified.push((*id, number));
                return true;
            }
            holder.notified += 1;
            let ends = holder.notified > NOTICES_MAX;
            let notice = if ends { lease.clone() } else { fact.clone() };
            let number = term.notify(notice, now);
            holder.ended_by = ends.then_some(number);
            notified.push((*id, number));
            true
        });
        if holders.is_empty() {
            self.holders.remove(&lease);
        }
    }

    /// The marks that can be cleared (protocol MS6). With `ignores_holders`, the simulation plants
    /// a mistake.
    pub(in crate::leases) fn take_unused_marks(
        &mut self,
        kept: Duration,
        now: Instant,
        ignores_holders: bool,
    ) -> Vec<Unit> {
        self.forget_ended(now);
        let is_missed =
            |lease| missed(&self.holders, &self.ended, &lease).is_some_and(|end| end > now);
        let holds = |(id, holder): (&TermId, &LeaseHolder)| {
            let term = self.terms.get(id).filter(|term| term.until > now);
            term.is_some_and(|term| {
                holder
                    .ended_by
                    .is_none_or(|number| !term.has_confirmed(number))
            })
        };
        let is_held = |unit: Unit| {
            let holders = unit.leases().filter_map(|lease| self.holders.get(&lease));
            !ignores_holders && (holders.flatten().any(holds) || unit.leases().any(is_missed))
        };
        let marks = self.marks.as_mut();
        marks
            .map(|marks| marks.take_unused(kept, now, is_held))
            .unwrap_or_default()
    }

    /// Grants no further leases, and ends all that clients have. Returns the notices to wait for.
    pub(in crate::leases) fn end_all_leases(&mut self, now: Instant) -> Notified {
        self.is_ending = true;
        let mut leases: Vec<Fact> = self.holders.keys().cloned().collect();
        leases.sort_unstable();
        for lease in leases {
            for (id, holder) in self.holders.get_mut(&lease).into_iter().flatten() {
                if self
                    .terms
                    .get(id)
                    .is_some_and(|term| term.leases.len() <= ENDED_MAX)
                {
                    end_lease(&mut self.terms, *id, holder, &lease, now);
                }
            }
        }
        self.terms
            .iter()
            .map(|(id, term)| (*id, term.last))
            .collect()
    }

    /// The clients that may still have leases after `end_all_leases` has returned these notices.
    pub(in crate::leases) fn still_holding(
        &self,
        notified: Notified,
        now: Instant,
    ) -> BTreeSet<ClientId> {
        let silent = notified
            .into_iter()
            .filter_map(|(id, number)| self.awaited(id, number, now));
        let large = self
            .terms
            .values()
            .filter(|term| term.until > now && term.leases.len() > ENDED_MAX);
        silent.chain(large).map(|term| term.client).collect_tree()
    }
}

fn end_lease(
    terms: &mut BTreeMap<TermId, Term>,
    id: TermId,
    holder: &mut LeaseHolder,
    lease: &Fact,
    now: Instant,
) {
    if let Some(term) = terms.get_mut(&id).filter(|_| holder.ended_by.is_none()) {
        holder.ended_by = Some(term.notify(lease.clone(), now));
    }
}
