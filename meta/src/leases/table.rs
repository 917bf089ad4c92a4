//! Which clients may know what, and what they have been told. Pure: the caller passes the time.
//!
//! **A client that may use a fact is in `holders`,** until it has confirmed a notice about the whole lease, or its term is
//! over. A change is committed only when each holder besides its author has confirmed the notice, or its term is over.

use std::{
    collections::{BTreeMap, HashMap, VecDeque},
    sync::Arc,
    time::Duration,
};

use common::env::Instant;
use tokio::sync::Notify;
use types::{
    id::{ClientId, InodeId, SessionId},
    lease::{CUT_OFF, Fact, TERM},
    rpc::meta::{Away, PollReply, PollRequest},
};

use super::{
    MARGIN,
    earlier::{Earlier, Written},
    recent::{Recent, Ticket},
    store::Author,
    writers::{TermId, Writer, Writers},
};

/// After so many notices about single facts of a lease, the next one ends the whole lease. Otherwise clients that each
/// create one file in a directory would all be told of each other's files.
const NOTICES_MAX: u32 = 64;
/// The most leases of all clients together: about 400 MB.
const HELD_MAX: usize = 4_000_000;
/// If all clients fell silent at the same time, this server was cut off and not the clients. Otherwise it has heard others for at least this
/// long until a client comes back that was away for `CUT_OFF`.
const REACHABLE: Duration = Duration::from_secs(5);
/// The server remembers so many clients whose terms are over.
const ENDED_MAX: usize = 100_000;
/// A client with more notices that it has not confirmed gets no further term.
const WAITING_MAX: usize = 10_000;

#[derive(Debug)]
struct Notice {
    number: u64,
    fact: Fact,
    sent: Instant,
}

#[derive(Debug)]
struct Term {
    client: ClientId,
    /// The client uses nothing after this time, unless it polls again.
    until: Instant,
    /// When the client was heard for the last time.
    heard: Heard,
    /// It is not prolonged any more.
    is_last: bool,
    /// The notices that are not confirmed.
    notices: VecDeque<Notice>,
    /// The number of the last notice.
    last: u64,
    /// The number of its leases.
    held: usize,
    /// Wakes a `Poll` that waits for notices.
    wake: Arc<Notify>,
}

impl Term {
    fn new(client: ClientId, until: Instant, heard: Heard) -> Self {
        Self {
            client,
            until,
            heard,
            is_last: false,
            notices: VecDeque::new(),
            last: 0,
            held: 0,
            wake: Arc::default(),
        }
    }

    fn tell(&mut self, fact: Fact, now: Instant) -> u64 {
        self.last += 1;
        self.notices.push_back(Notice {
            number: self.last,
            fact,
            sent: now,
        });
        self.is_last |= self.notices.len() > WAITING_MAX;
        self.wake.notify_one();
        self.last
    }

    fn has_confirmed(&self, number: u64) -> bool {
        let first = self.notices.front();
        first.is_none_or(|first| first.number > number)
    }
}

/// A client that may know something that belongs to a lease.
#[derive(Clone, Copy, Debug, Default)]
struct Holder {
    /// How many notices it got.
    told: u32,
    /// The notice that ended its lease. Once this is confirmed, it is no holder any more.
    ended_by: Option<u64>,
}

/// Notices that a change waits for, with the terms of the clients.
pub(super) type Told = Vec<(TermId, u64)>;

/// When a client was heard.
#[derive(Clone, Copy, Debug)]
struct Heard {
    at: Instant,
    /// For how long this server had heard clients by then. It counts no time in which all of them were silent for longer than a term.
    served: Duration,
    /// Other clients had terms too, or this is not known.
    has_others: bool,
}

impl Heard {
    fn first(at: Instant) -> Self {
        Self {
            at,
            served: Duration::ZERO,
            has_others: true,
        }
    }
}

/// The begin of a `Poll`.
#[derive(Debug)]
pub(super) struct Begun {
    /// The answer if there is nothing to wait for.
    pub(super) reply: PollReply,
    /// Set if the client can wait for notices.
    pub(super) wake: Option<Arc<Notify>>,
}

/// See the module documentation.
#[derive(Debug)]
pub(super) struct Table {
    pub(super) recent: Recent,
    terms: BTreeMap<TermId, Term>,
    /// The last term of each client.
    current: BTreeMap<ClientId, TermId>,
    holders: HashMap<Fact, BTreeMap<TermId, Holder>>,
    held: usize,
    pub(super) writers: Writers,
    /// When clients with too many leases were last looked for.
    checked_shares: Instant,
    /// The clients that do not know of a valid term, and when they were last heard before.
    ended: BTreeMap<ClientId, Heard>,
    /// When this server has heard any client for the last time.
    heard: Heard,
    /// When this server began.
    began: Heard,
    pub(super) earlier: Earlier,
}

impl Table {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            recent: Recent::default(),
            terms: BTreeMap::new(),
            current: BTreeMap::new(),
            holders: HashMap::new(),
            held: 0,
            writers: Writers::default(),
            checked_shares: now,
            ended: BTreeMap::new(),
            heard: Heard::first(now),
            began: Heard::first(now),
            earlier: Earlier::new([], now),
        }
    }

    /// Takes what a client confirms, and prolongs its term until `until`, or begins the term `new`. `now_ns` is the time of the server's clock.
    pub(super) fn poll(
        &mut self,
        client: ClientId,
        request: &PollRequest,
        (now, until): (Instant, Instant),
        (new, now_ns): (TermId, u64),
    ) -> Begun {
        self.hears(now);
        self.forget_ended(now);
        let current = self.current.get(&client).copied();
        let term = current.filter(|term| *term == request.term);
        if let Some(id) = term
            && let Some(term) = self.terms.get_mut(&id)
        {
            self.ended.remove(&client);
            let confirmed = request.confirmed;
            while term
                .notices
                .front()
                .is_some_and(|first| first.number <= confirmed)
            {
                term.notices.pop_front();
            }
            // A client that polls and does not confirm would delay changes for ever.
            let first = term.notices.front();
            term.is_last |= first.is_some_and(|first| first.sent + TERM <= now);
            if request.ends {
                term.until = now;
                self.forget_ended(now);
                self.ended.remove(&client);
                return Begun {
                    reply: PollReply::default(),
                    wake: None,
                };
            }
            if !term.is_last {
                (term.until, term.heard) = (until, self.heard);
                let wake = term.notices.is_empty().then(|| term.wake.clone());
                return Begun {
                    reply: self.notices(id),
                    wake,
                };
            }
        }
        let mut away = None;
        if !request.ends {
            away = self.away(client, request.term == 0, now_ns);
            // What the client knew in an earlier term counts until that term is over.
            self.terms.insert(new, Term::new(client, until, self.heard));
            self.current.insert(client, new);
        }
        let reply = PollReply {
            away,
            ..self.notices(new)
        };
        Begun { reply, wake: None }
    }

    /// Whether a request confirms notices for the first time. Otherwise its answers are old, because it is a copy.
    pub(super) fn confirms(&self, client: ClientId, request: &PollRequest) -> bool {
        let term = self.terms.get(&request.term);
        let first = term
            .filter(|term| term.client == client)
            .and_then(|term| term.notices.front());
        first.is_some_and(|first| first.number <= request.confirmed)
    }

    /// Lets a lease go on whose end the client is about to confirm, because the client has one of its files open.
    pub(super) fn go_on(&mut self, term: TermId, inode: InodeId) {
        let holders = self.holders.get_mut(&Fact::Inode(inode).lease());
        if let Some(holder) = holders.and_then(|holders| holders.get_mut(&term)) {
            *holder = Holder::default();
        }
    }

    /// What to tell the client in this term.
    pub(super) fn notices(&self, id: TermId) -> PollReply {
        let Some(term) = self.terms.get(&id) else {
            return PollReply::default();
        };
        PollReply {
            term: id,
            notices: term
                .notices
                .iter()
                .map(|notice| notice.fact.clone())
                .collect(),
            last: term.last,
            away: None,
        }
    }

    /// Removes the terms that are over, with their leases.
    fn forget_ended(&mut self, now: Instant) {
        if self.terms.values().all(|term| term.until > now) {
            return;
        }
        let (mut silent, has_others) = (Vec::new(), self.current.len() > 1);
        self.terms.retain(|id, term| {
            let is_over = term.until <= now;
            if is_over {
                self.held -= term.held;
                if self.current.get(&term.client) == Some(id) {
                    let heard = Heard {
                        has_others,
                        ..term.heard
                    };
                    silent.push((term.client, heard));
                }
            }
            !is_over
        });
        for (client, heard) in silent {
            self.note_ended(client, heard);
        }
        let terms = &self.terms;
        self.writers.retain_terms(|term| terms.contains_key(&term));
        self.current.retain(|_, term| terms.contains_key(term));
        self.holders.retain(|_, holders| {
            holders.retain(|term, _| terms.contains_key(term));
            !holders.is_empty()
        });
    }

    /// Notes that a client was heard.
    fn hears(&mut self, now: Instant) {
        let silence = now.saturating_duration_since(self.heard.at);
        self.heard = Heard {
            at: now,
            served: self.heard.served + silence.min(TERM + MARGIN),
            has_others: true,
        };
    }

    /// How long this server had heard nothing from a client that begins a term, if the client was cut off. `is_first` if the client never had one. The answer stays
    /// the same until the client knows of its term, because replies can be lost.
    fn away(&mut self, client: ClientId, is_first: bool, now_ns: u64) -> Option<Away> {
        if !self.ended.contains_key(&client) {
            if self.current.contains_key(&client) || is_first {
                return None;
            }
            self.note_ended(client, self.began);
        }
        let (now, before) = (self.heard, self.ended.get(&client));
        let before = before.copied().unwrap_or(self.began);
        let away = now.at.saturating_duration_since(before.at);
        let was_reachable = now.served.saturating_sub(before.served) >= REACHABLE;
        let is_cut = away >= CUT_OFF && (was_reachable || !before.has_others);
        is_cut.then(|| Away {
            ms: u64::try_from(away.as_millis()).unwrap_or(u64::MAX),
            now_ns,
        })
    }

    /// Notes when a client was heard that has no term any more.
    fn note_ended(&mut self, client: ClientId, heard: Heard) {
        self.ended.entry(client).or_insert(heard);
        if self.ended.len() > ENDED_MAX {
            // If this client comes back, it counts as having been away since this server began.
            let oldest = self.ended.iter().min_by_key(|(_, heard)| heard.at);
            if let Some(oldest) = oldest.map(|(client, _)| *client) {
                self.ended.remove(&oldest);
            }
        }
    }

    pub(super) fn has_term(&self, client: ClientId, now: Instant) -> bool {
        let term = self
            .current
            .get(&client)
            .and_then(|term| self.terms.get(term));
        term.is_some_and(|term| term.until > now)
    }

    pub(super) fn grant(
        &mut self,
        client: ClientId,
        ticket: Ticket,
        facts: &[Fact],
        now: Instant,
    ) -> bool {
        let Some(id) = self.current.get(&client).copied() else {
            return false;
        };
        let recent = &mut self.recent;
        if facts
            .iter()
            .any(|fact| recent.may_lack(client, ticket, fact))
        {
            return false;
        }
        let (clients, is_full) = (self.current.len(), self.held >= HELD_MAX);
        let Some(term) = self.terms.get_mut(&id).filter(|term| term.until > now) else {
            return false;
        };
        if is_full {
            if self.checked_shares + TERM <= now {
                self.checked_shares = now;
                // The clients that have more than their share begin anew.
                for term in self.terms.values_mut() {
                    term.is_last |= term.held > HELD_MAX / clients / 2;
                }
            }
            return false;
        }
        for fact in facts {
            let holders = self.holders.entry(fact.lease()).or_default();
            if holders.insert(id, Holder::default()).is_none() {
                term.held += 1;
                self.held += 1;
            }
        }
        true
    }

    /// Tells all clients besides the author that may know one of these facts.
    pub(super) fn tell(&mut self, author: Option<Author>, facts: &[Fact], now: Instant) -> Told {
        let mut told = Told::new();
        for fact in facts {
            let lease = fact.lease();
            let Some(holders) = self.holders.get_mut(&lease) else {
                continue;
            };
            holders.retain(|id, holder| {
                let Some(term) = self.terms.get_mut(id).filter(|term| term.until > now) else {
                    return true;
                };
                let is_author = author.is_some_and(|author| author.client == term.client);
                if let Fact::File(inode) = fact {
                    // Never replaced by the end of the lease, because the client has to answer it.
                    if !is_author || author.is_some_and(|author| author.expected != Some(*inode)) {
                        told.push((*id, term.tell(fact.clone(), now)));
                    }
                    return true;
                }
                if is_author {
                    return true;
                }
                if let Some(number) = holder.ended_by {
                    if term.has_confirmed(number) {
                        term.held -= 1;
                        self.held -= 1;
                        return false;
                    }
                    told.push((*id, number));
                    return true;
                }
                holder.told += 1;
                let ends = holder.told > NOTICES_MAX;
                let notice = if ends { lease.clone() } else { fact.clone() };
                let number = term.tell(notice, now);
                holder.ended_by = ends.then_some(number);
                told.push((*id, number));
                true
            });
        }
        told
    }

    /// Tells one client. Returns false if it has no term, so that it does not hear it.
    pub(super) fn tell_client(&mut self, client: ClientId, facts: &[Fact], now: Instant) -> bool {
        let term = self.current.get(&client).copied();
        let term = term.and_then(|term| self.terms.get_mut(&term));
        let Some(term) = term.filter(|term| term.until > now) else {
            return false;
        };
        for fact in facts {
            term.tell(fact.clone(), now);
        }
        true
    }

    /// Gives a client the write lease of a file that it has opened, if no other client may know the file. A file `is_new` if it is
    /// created only after this call.
    pub(super) fn lend(
        &mut self,
        client: ClientId,
        (inode, session): (InodeId, SessionId),
        is_new: bool,
        now: Instant,
    ) -> bool {
        let Some(id) = self.current.get(&client).copied() else {
            return false;
        };
        if !self.has_term(client, now) {
            return false;
        }
        let facts = [Fact::Inode(inode)];
        if !is_new {
            if self.earlier.terms_end(Some(client), now).is_some() {
                return false;
            }
            let holders = self.holders.get(&facts[0].lease());
            let mut terms = holders
                .into_iter()
                .flatten()
                .filter_map(|(id, _)| self.terms.get(id));
            if terms.any(|term| term.client != client && term.until > now) {
                return false;
            }
        }
        let writer = Writer {
            client,
            term: id,
            session,
            is_recalled: false,
        };
        let is_lent = self.writers.lend(inode, writer, now);
        if is_lent && !is_new {
            // Others may be reading the file now. They must not keep the answer.
            self.recent.begin(Some(client), &facts);
            self.recent.end(Some(client), &facts);
        }
        is_lent
    }

    /// Asks the other clients that have the write leases of these files for them. Returns until when to wait at most for the next one.
    pub(super) fn recall(
        &mut self,
        client: ClientId,
        inodes: &[InodeId],
        now: Instant,
    ) -> Option<Instant> {
        let mut next: Option<Instant> = None;
        for inode in inodes {
            if !self.writers.has_other(*inode, client) {
                continue;
            }
            self.writers.contend(*inode, now);
            let Some(writer) = self.writers.get_mut(*inode) else {
                continue;
            };
            let term = self.terms.get_mut(&writer.term);
            let Some(term) = term.filter(|term| term.until > now) else {
                self.writers.remove(*inode);
                continue;
            };
            if !std::mem::replace(&mut writer.is_recalled, true) {
                term.tell(Fact::Written(*inode, writer.session), now);
            }
            next = Some(next.map_or(term.until, |next| next.min(term.until)));
        }
        next
    }

    /// Removes the notices that need not be waited for any more. Returns until when to wait at most for the next one.
    pub(super) fn still_waits(&self, told: &mut Told, now: Instant) -> Option<Instant> {
        told.retain(|(id, number)| {
            let term = self.terms.get(id);
            term.is_some_and(|term| term.until > now && !term.has_confirmed(*number))
        });
        let terms = told.iter().filter_map(|(id, _)| self.terms.get(id));
        terms.map(|term| term.until).min()
    }

    /// Lends these files to the clients that write them since before this server began, so that they can be asked for what they have
    /// written. No client has the session `fresh`: a close that was sent before does not have everything that was written, so it
    /// must not end the lease. Returns the files that are lent now, and until when to wait for clients that have not come back.
    pub(super) fn lend_earlier(
        &mut self,
        written: &[Written],
        fresh: SessionId,
        now: Instant,
    ) -> (Vec<Written>, Option<Instant>) {
        let (mut lent, mut next) = (Vec::new(), None);
        for written in written {
            let (client, inode, _) = *written;
            // If two clients write a file, neither had its write lease, and they must not wait for each other.
            if self.writers.has_other(inode, client) {
                continue;
            }
            let Some(limit) = self.earlier.unreported(*written) else {
                continue;
            };
            let term = self.current.get(&client).copied();
            match term.filter(|_| self.has_term(client, now)) {
                Some(term) => {
                    let writer = Writer {
                        client,
                        term,
                        session: fresh,
                        is_recalled: false,
                    };
                    self.writers.assume(inode, writer);
                    lent.push(*written);
                }
                None if limit > now => next = Some(limit),
                None => {}
            }
        }
        (lent, next)
    }

    /// The number of leases, as counted and as stored.
    #[cfg(test)]
    pub(super) fn counts(&self) -> (usize, usize) {
        (self.held, self.holders.values().map(BTreeMap::len).sum())
    }
}
