//! Leases: clients may use what they know of the namespace without asking, and this server tells
//! them before it changes (protocol LE1 to LE8).
//!
//! `table` knows who may know what. `recent` knows which changes a reply may lack. `store` finds
//! out what a transaction changes, and makes its commit wait until all others have been told. So no
//! operation can forget to tell them. During an upgrade, `recall` waits in the same way for the
//! write leases of 0.3.0. `delegations` waits for mounts that have changes in their logs.
//!
//! If several servers share the store, each keeps the leases of its own clients in this way.
//! `marks` in the store say which other servers a change has to tell (`shared`), and `homes` says
//! which server has the term of a client.

mod busy;
mod delegations;
mod earlier;
mod grace;
mod homes;
mod marks;
mod questions;
mod readers;
mod recall;
mod recent;
pub(crate) mod shared;
mod silence;
mod store;
mod table;
#[cfg(test)]
mod tests;
mod writers;

use std::{
    collections::BTreeSet,
    pin::pin,
    sync::{Arc, OnceLock, atomic::AtomicBool},
    time::Duration,
};

use common::{
    env::{Env, Instant, Mistake},
    shutdown::Shutdown,
    sync::Mutex,
};
use tokio::sync::Notify;
use types::{
    grant::Grant,
    id::{ClientId, InodeId, ProcessId, SessionId},
    lease::{Fact, MARGIN, TERM, Unit},
    rpc::meta::{Changer, Ending, FollowReply, FollowRequest},
    timeouts::exceeds,
};

pub(crate) use self::{
    homes::HomeKeeper,
    recent::Ticket,
    store::{Author, LeasedKv},
    table::Granted,
};
use self::{
    questions::Questions,
    readers::Readers,
    shared::Peers,
    table::{Notified, Table},
};
pub use self::{readers::OpenElsewhere, recall::Reading};

/// How long a `Follow` without notices waits. A client whose polls are answered this late still has
/// two thirds of its term.
const POLL_WAIT: Duration = Duration::from_millis(600);

/// How long a `Follow` without notices waits while removals wait for the next request of the
/// client.
const SHORT_POLL_WAIT: Duration = Duration::from_millis(10);
/// How long a read waits for a mark. After that, it answers without a lease.
const MARK_WAIT: Duration = Duration::from_millis(100);
/// How long a server that ends waits until its clients have given up their leases.
const END_LIMIT: Duration = Duration::from_millis(500);

// The client sends its next poll when this one is answered, and that one waits as long.
const _: () = assert!(exceeds(TERM, &[POLL_WAIT, POLL_WAIT]));

/// A file, and the session with which a client has opened it for writing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Opened {
    pub(crate) inode: InodeId,
    pub(crate) session: SessionId,
}

/// Grants leases to clients, and notifies them before anything changes that they may have cached.
#[derive(Debug)]
pub struct LeaseServer {
    /// See `end_polls`.
    ending: Shutdown,
    env: Env,
    table: Mutex<Table>,
    /// Notified when clients have confirmed notices, have begun a term, or have given back write
    /// leases.
    confirmed: Notify,
    /// Locked while the records of clients are changed: shared to store one, and alone to remove
    /// some.
    noting: tokio::sync::RwLock<()>,
    /// Wakes the worker that writes marks.
    marks_wanted: Notify,
    /// Notified when it has written some.
    marked: Notify,
    readers: Arc<Readers>,
    questions: Questions,
    recalls: delegations::Recalls,
    /// See `end_recalls`.
    has_no_write_leases: AtomicBool,
    /// Set if several servers share the store.
    peers: OnceLock<Arc<Peers>>,
}

/// The start of a request of a client that has a term here.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Asking {
    pub(crate) client: ClientId,
    /// The term that the request names.
    term: u64,
    ticket: Ticket,
    begun: Instant,
}

/// A change that is under way. Until it is dropped, clients get no lease on what it changes.
#[derive(Debug)]
pub(crate) struct Announced<'a> {
    leases: &'a LeaseServer,
    author: Option<Changer>,
    facts: Vec<Fact>,
    /// The inodes of files that are removed although the author does not expect it. Like all
    /// others, it gets no lease on them. Otherwise its programs could open such a file after it has
    /// answered that none has it open.
    unexpected: Vec<Fact>,
    /// To be set before the commit, and again after it.
    pub(crate) ending: Ending,
    /// Set if it had to wait for clients.
    waited_since: Option<Instant>,
}

fn unexpected(author: Option<Changer>, facts: &[Fact]) -> Vec<Fact> {
    let removed = facts.iter().filter_map(|fact| match fact {
        Fact::File(inode) if !author.is_some_and(|it| it.expects(*inode)) => {
            Some(Fact::Inode(*inode))
        }
        _ => None,
    });
    removed.collect()
}

fn client_of(author: Option<Changer>) -> Option<ClientId> {
    author.map(|author| author.client)
}

fn removes(facts: &[Fact]) -> bool {
    facts.iter().any(|fact| matches!(fact, Fact::File(_)))
}

impl Drop for Announced<'_> {
    fn drop(&mut self) {
        let (leases, author) = (self.leases, client_of(self.author));
        let mut table = leases.table.lock();
        if let Some(client) = author.filter(|_| self.ending != Ending::Known) {
            // It may not get a reply that says what has changed.
            let _heard = table.notify_client(client, &self.facts, leases.env.now());
        }
        if self.ending == Ending::Unknown && !leases.env.makes_mistake(Mistake::KeepDoubtedMark) {
            for marks in table.marks.iter_mut() {
                self.facts.iter().for_each(|fact| marks.doubt(fact.unit()));
            }
            leases.marks_wanted.notify_one();
        }
        table.recent.end(author, &self.facts);
        table.recent.end(None, &self.unexpected);
    }
}

impl LeaseServer {
    pub(crate) fn new(env: &Env) -> Self {
        Self {
            ending: Shutdown::new(),
            env: env.clone(),
            table: Mutex::new(Table::new(ProcessId(env.random_u128()), env.now())),
            confirmed: Notify::new(),
            noting: tokio::sync::RwLock::default(),
            marks_wanted: Notify::new(),
            marked: Notify::new(),
            readers: Arc::default(),
            questions: Questions::default(),
            recalls: delegations::Recalls::default(),
            has_no_write_leases: AtomicBool::new(false),
            peers: OnceLock::new(),
        }
    }

    /// Applies `MetaConfig::leases_max`.
    pub(crate) fn limit_to(&self, count: usize) {
        self.table.lock().held_max = count;
    }

    fn new_process(&self) -> ProcessId {
        ProcessId(self.env.random_u128())
    }

    /// To be called at the start of a server whose store other servers use too.
    pub(crate) fn share(&self, peers: Peers) -> Arc<Peers> {
        self.table.lock().retire();
        self.peers.get_or_init(|| Arc::new(peers)).clone()
    }

    /// The other servers. `None` if there can be none.
    pub(crate) fn peers(&self) -> Option<&Arc<Peers>> {
        self.peers.get()
    }

    /// This server in the records of the store.
    pub(crate) fn process(&self) -> Option<ProcessId> {
        self.table.lock().process
    }

    /// This server in the records of the store, if it may grant terms now.
    fn granting_process(&self) -> Option<ProcessId> {
        let table = self.table.lock();
        table
            .process
            .filter(|_| table.valid_until.is_none_or(|until| until > self.env.now()))
    }

    /// Grants no terms after this time, because another server may serve then (protocol NL3).
    pub(crate) fn set_valid_until(&self, until: Instant) {
        if !self.env.makes_mistake(Mistake::ReadWithoutLog) {
            self.table.lock().renew(until, self.env.now());
        }
    }

    /// How many clients have a term.
    pub(crate) fn client_count(&self) -> usize {
        self.table.lock().client_count(self.env.now())
    }

    /// For an operation that may remove files.
    pub(crate) fn open_elsewhere(&self) -> OpenElsewhere {
        OpenElsewhere::new(&self.readers)
    }

    /// To be called before a client ends a session.
    pub(crate) fn ends(&self, inode: InodeId, session: SessionId) {
        self.readers.ends(inode, session);
    }

    /// Takes the files that a client has open, from a `Follow`. To be called before `poll`.
    pub(crate) fn note_open_files(
        &self,
        client: ClientId,
        grant: Option<&Arc<Grant>>,
        request: &FollowRequest,
    ) {
        if request.open.is_empty() || !self.table.lock().confirms(client, request) {
            return;
        }
        for (inode, session) in &request.open {
            match session {
                Some(session) => self.readers.answer(
                    client,
                    grant,
                    Opened {
                        inode: *inode,
                        session: *session,
                    },
                ),
                None => self.table.lock().go_on(request.term, *inode),
            }
        }
    }

    /// Renews the term of a client, or begins a new one. Returns when there are notices, or after a
    /// moment. `None` if this server must not give the client a term.
    async fn poll(&self, client: ClientId, request: &FollowRequest) -> Option<FollowReply> {
        let now = self.env.now();
        let until = now + TERM + MARGIN;
        let new_term = 1 + (self.env.random_u64() >> 1);
        let (begun, wait) = {
            let mut table = self.table.lock();
            let is_valid = table.valid_until.is_none_or(|until| until > now);
            if !(request.ends || is_valid && table.is_home(client, request.moves)) {
                return None;
            }
            let begun = table.poll(client, request, now, until, new_term, self.env.wall().0);
            crate::metrics::leases(table.held);
            (
                begun,
                if table.awaits(client, now) {
                    SHORT_POLL_WAIT
                } else {
                    POLL_WAIT
                },
            )
        };
        let is_new = begun.reply.term != request.term;
        if request.confirmed > 0 || request.ends || request.has_asked || is_new {
            self.confirmed.notify_waiters();
        }
        let Some(wake) = begun.wake else {
            return Some(begun.reply);
        };
        let (term, until) = (begun.reply.term, now + wait);
        let mut ending = self.ending.signal();
        loop {
            let is_woken = tokio::select! {
                woken = self.env.timeout_at(until, wake.notified()) => woken.is_ok(),
                () = ending.wait() => false,
            };
            let reply = self.table.lock().notices(term);
            // It may have been woken for notices that the client has confirmed.
            if !is_woken || !reply.notices.is_empty() {
                return Some(reply);
            }
        }
    }

    /// Answers all polls at once from now on, because a server that shuts down waits for them
    /// (protocol OP18).
    pub(crate) fn end_polls(&self) {
        self.ending.trigger();
    }

    /// Whether a client has a term, so that it may keep what it reads.
    pub(crate) fn has_term(&self, client: ClientId) -> bool {
        self.table.lock().has_term(client, self.env.now())
    }

    /// To be called before something is read on which a client may get a lease in this term.
    pub(crate) fn asking(&self, client: ClientId, term: u64, begun: Instant) -> Asking {
        let ticket = self.table.lock().recent.ticket();
        Asking {
            client,
            term,
            ticket,
            begun,
        }
    }

    /// Gives a client leases on what it has read.
    pub(crate) fn grant(&self, asking: Asking, facts: &[Fact]) -> Granted {
        // If the term has ended since then, the client keeps nothing.
        let (now, mut table) = (asking.begun, self.table.lock());
        let Asking {
            client,
            term,
            mut ticket,
            ..
        } = asking;
        if self.env.makes_mistake(Mistake::MarkAfterRead) {
            ticket = table.recent.ticket();
        }
        let marks = table
            .marks
            .take_if(|_| self.env.makes_mistake(Mistake::GrantWithoutMark));
        let granted = table.grant(client, term, ticket, facts, now);
        if marks.is_some() {
            table.marks = marks;
        }
        if !granted.unmarked.is_empty() {
            self.marks_wanted.notify_one();
        }
        granted
    }

    /// Waits for a moment until the marks that `grant` has missed are stored. Returns false if they
    /// are not.
    pub(crate) async fn until_marked(&self, units: &[Unit]) -> bool {
        let until = self.env.now() + MARK_WAIT;
        loop {
            let mut marked = pin!(self.marked.notified());
            marked.as_mut().enable();
            let is_coming = |unit: &Unit| {
                self.table
                    .lock()
                    .marks
                    .as_ref()
                    .is_some_and(|it| it.is_coming(*unit))
            };
            if !units.iter().any(is_coming) {
                return true;
            }
            if self.env.timeout_at(until, marked).await.is_err() {
                return false;
            }
        }
    }

    /// Marks the group of a new inode, so that its creator gets a lease. The request has not read
    /// anything yet.
    pub(crate) async fn mark_group(&self, inode: InodeId, asking: &mut Asking) {
        let unit = Unit::of_file(inode);
        let is_marked = self
            .table
            .lock()
            .marks
            .as_mut()
            .is_none_or(|it| it.covers(unit, asking.ticket, asking.begun));
        if !is_marked {
            self.marks_wanted.notify_one();
            let _is_marked = self.until_marked(&[unit]).await;
            *asking = self.asking(asking.client, asking.term, self.env.now());
        }
    }

    /// Tells one client something. Returns false if it has no term, so that it does not hear it.
    pub(crate) fn notify(&self, client: ClientId, fact: Fact) -> bool {
        let now = self.env.now();
        self.table.lock().notify_client(client, &[fact], now)
    }

    /// Waits until other clients use nothing any more that the previous server has told them. A
    /// change that `removes` files also waits until they have asked for their open files.
    pub(crate) async fn until_terms_end(
        &self,
        client: Option<ClientId>,
        removes: bool,
        mut now: Instant,
    ) -> Instant {
        loop {
            let mut confirmed = pin!(self.confirmed.notified());
            let Some(until) = self.table.lock().earlier.terms_end(client, removes, now) else {
                return now;
            };
            let _confirmed = self.env.timeout_at(until, &mut confirmed).await.is_ok();
            now = self.env.now();
        }
    }

    /// Waits until the clients that have lost their terms in an outage have asked for their open
    /// files.
    async fn until_grace_ends(&self, began: Instant) {
        loop {
            let confirmed = pin!(self.confirmed.notified());
            let Some(end) = self.table.lock().grace_end(began, self.env.now()) else {
                return;
            };
            let _confirmed = self.env.timeout_at(end, confirmed).await.is_ok();
        }
    }

    /// Tells all other clients what is about to change. Returns when none of them uses it any more.
    /// `is_foreign` says that another server makes the change.
    pub(crate) async fn announce(
        &self,
        author: Option<Changer>,
        facts: Vec<Fact>,
        is_foreign: bool,
    ) -> Announced<'_> {
        let (client, unexpected) = (client_of(author), unexpected(author, &facts));
        let (is_private, in_grace) = {
            let mut table = self.table.lock();
            table.recent.begin(client, &facts);
            table.recent.begin(None, &unexpected);
            let is_private =
                !is_foreign && unexpected.is_empty() && table.is_private(client, &facts);
            let now = (removes(&facts) && table.valid_until.is_some()).then(|| self.env.now());
            let in_grace = now.filter(|now| table.grace_end(*now, *now).is_some());
            (is_private, in_grace)
        };
        let mut announced = Announced {
            leases: self,
            author,
            facts,
            unexpected,
            ending: Ending::Known,
            waited_since: None,
        };
        let facts = &announced.facts;
        if let Some(began) = in_grace {
            announced.waited_since = Some(began);
            self.until_grace_ends(began).await;
        } else if is_private {
            return announced;
        }
        let began = self.env.now();
        let now = self.until_terms_end(client, removes(facts), began).await;
        let mut notified = self.table.lock().notify(author, facts, is_foreign, now);
        if now != began || !notified.is_empty() {
            announced.waited_since.get_or_insert(began);
        }
        if !(is_foreign && self.env.makes_mistake(Mistake::AnswerTellEarly)) {
            self.until_confirmed(&mut notified).await;
        }
        let missed = self.table.lock().missed_until(facts, || self.env.now());
        if let Some(until) = missed {
            announced.waited_since.get_or_insert(began);
            self.env.sleep_until(until).await;
        }
        announced
    }

    /// Waits until each client has confirmed its notices, or its term is over.
    async fn until_confirmed(&self, notified: &mut Notified) {
        while !notified.is_empty() {
            let next = self.table.lock().still_waits(notified, self.env.now());
            if let Some((until, confirmed)) = next {
                // After this time, the client uses nothing that it knew.
                let _confirmed = self.env.timeout_at(until, confirmed).await.is_ok();
            }
        }
    }

    /// Makes all clients give up their leases, because this server is about to end. Returns those
    /// that have not done so in time.
    pub(crate) async fn end_leases(&self) -> BTreeSet<ClientId> {
        let mut notified = self.table.lock().end_all_leases(self.env.now());
        let _all_have = self
            .env
            .timeout(END_LIMIT, self.until_confirmed(&mut notified))
            .await
            .is_ok();
        self.table.lock().still_holding(notified, self.env.now())
    }
}
