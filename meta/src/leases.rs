//! Leases: clients may use what they know of the namespace without asking, and this server tells them before it changes
//! (protocol LE1 to LE8).
//!
//! `table` knows who may know what. `recent` knows which changes a reply may lack. `store` finds out what a transaction
//! changes, and makes its commit wait until all others have been told. So no operation can forget to tell them. `recall` has the
//! write leases, for which it waits in the same way.
//!
//! **Only one server may use the store.** Another one would change what the clients of this one know. If several servers share a store, one
//! of them serves (`succession`).

mod earlier;
mod questions;
mod readers;
mod recall;
mod recent;
mod serving;
mod silence;
mod store;
mod table;
#[cfg(test)]
mod tests;
mod writers;

use std::{
    collections::BTreeSet,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use common::{
    env::{Env, Instant},
    shutdown::Shutdown,
    sync::Mutex,
};
use tokio::sync::Notify;
use types::{
    grant::Grant,
    id::{ClientId, InodeId, SessionId},
    lease::{Fact, MARGIN, TERM},
    rpc::meta::{PollReply, PollRequest},
    timeouts::exceeds,
};

use self::{
    earlier::Earlier,
    questions::Questions,
    readers::Readers,
    table::{Notified, Table},
};
pub use self::{readers::OpenElsewhere, recall::Reading};
pub(crate) use self::{
    recall::Patience,
    recent::Ticket,
    serving::{SILENT, Serving},
    store::{Author, LeasedKv},
};

/// How long a `Poll` without notices waits. A client whose polls are answered this late still has two thirds of its term.
const POLL_WAIT: Duration = Duration::from_millis(600);

// The client sends its next poll when this one is answered, and that one waits as long.
const _: () = assert!(exceeds(TERM, &[POLL_WAIT, POLL_WAIT]));

/// A file, and the session with which a client has opened it for writing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Opened {
    pub(crate) inode: InodeId,
    pub(crate) session: SessionId,
}

/// See the module documentation.
#[derive(Debug)]
pub struct LeaseServer {
    /// See `end_polls`.
    ending: Shutdown,
    env: Env,
    table: Mutex<Table>,
    /// Notified when clients have confirmed notices, have begun a term, or have given back write leases.
    confirmed: Notify,
    /// False if the configuration does not allow it.
    are_granted: AtomicBool,
    /// The clients that are stored as having leases.
    noted: Mutex<BTreeSet<ClientId>>,
    /// Locked while the store is changed to say who has leases: shared to note a client, and alone to forget some.
    pub(crate) noting: tokio::sync::RwLock<()>,
    readers: Arc<Readers>,
    questions: Questions,
    /// Set if several servers share the store.
    shared: OnceLock<Arc<Serving>>,
}

/// A change that is under way. Until it is dropped, clients get no lease on what it changes.
#[derive(Debug)]
pub(crate) struct Announced<'a> {
    leases: &'a LeaseServer,
    author: Option<Author>,
    facts: Vec<Fact>,
    /// The inodes of files that are removed although the author does not expect it. Like all others, it gets no lease on them. Otherwise
    /// its programs could open such a file after it has answered that none has it open.
    unexpected: Vec<Fact>,
}

fn unexpected(author: Option<Author>, facts: &[Fact]) -> Vec<Fact> {
    let expected = author.and_then(|author| author.expected);
    let removed = facts.iter().filter_map(|fact| match fact {
        Fact::File(inode) if expected != Some(*inode) => Some(Fact::Inode(*inode)),
        _ => None,
    });
    removed.collect()
}

fn client_of(author: Option<Author>) -> Option<ClientId> {
    author.map(|author| author.client)
}

impl Announced<'_> {
    /// Tells the author of the change too if it no longer waits for the reply.
    fn notify_late(&self) {
        let now = self.leases.env.now();
        if let Some(author) = self.author.filter(|author| author.deadline <= now) {
            let mut table = self.leases.table.lock();
            let _heard = table.notify_client(author.client, &self.facts, now);
        }
    }
}

impl Drop for Announced<'_> {
    fn drop(&mut self) {
        let mut table = self.leases.table.lock();
        table.recent.end(client_of(self.author), &self.facts);
        table.recent.end(None, &self.unexpected);
    }
}

impl LeaseServer {
    pub(crate) fn new(env: &Env) -> Self {
        Self {
            ending: Shutdown::new(),
            env: env.clone(),
            table: Mutex::new(Table::new(env.now())),
            confirmed: Notify::new(),
            are_granted: AtomicBool::new(true),
            noted: Mutex::default(),
            noting: tokio::sync::RwLock::default(),
            readers: Arc::default(),
            questions: Questions::default(),
            shared: OnceLock::new(),
        }
    }

    /// To be called at the start of a server whose store other servers use too.
    pub(crate) fn share(&self) -> Arc<Serving> {
        let serving = self
            .shared
            .get_or_init(|| Arc::new(Serving::new(&self.env)));
        serving.clone()
    }

    /// Whether this server may serve. `None` if no other one uses the store.
    pub(crate) fn serving(&self) -> Option<&Serving> {
        self.shared.get().map(|serving| &**serving)
    }

    /// For an operation that may remove files.
    pub(crate) fn open_elsewhere(&self) -> OpenElsewhere {
        OpenElsewhere::new(&self.readers)
    }

    /// To be called before a client ends a session.
    pub(crate) fn ends(&self, inode: InodeId, session: SessionId) {
        self.readers.ends(inode, session);
    }

    pub(crate) fn is_noted(&self, client: ClientId) -> bool {
        self.noted.lock().contains(&client)
    }

    pub(crate) fn set_noted(&self, client: ClientId, is_noted: bool) {
        let mut noted = self.noted.lock();
        match is_noted {
            true => noted.insert(client),
            false => noted.remove(&client),
        };
    }

    /// Grants none from now on.
    pub(crate) fn refuse(&self) {
        self.are_granted.store(false, Ordering::Relaxed);
    }

    pub(crate) fn are_granted(&self) -> bool {
        self.are_granted.load(Ordering::Relaxed)
    }

    /// The previous server may have granted leases to these clients until it ended, which was before this call.
    pub(crate) fn follow(&self, clients: Vec<ClientId>) {
        let now = self.env.now();
        // This server may have waited for long, and what it knows from an earlier time is over.
        {
            let mut table = self.table.lock();
            // Requests that are running have numbers from it.
            let recent = std::mem::take(&mut table.recent);
            *table = Table::new(now);
            table.recent = recent;
        }
        self.noted.lock().clear();
        if !self.env.makes_mistake("forget-terms") {
            self.table.lock().earlier = Earlier::new(clients, now);
        }
    }

    /// Takes the files that a client has open, from a `Poll`. To be called before `poll`.
    pub(crate) fn note_open_files(
        &self,
        client: ClientId,
        grant: Option<&Arc<Grant>>,
        request: &PollRequest,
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

    /// Renews the term of a client, or begins a new one. Returns when there are notices, or after a moment.
    pub(crate) async fn poll(&self, client: ClientId, request: PollRequest) -> PollReply {
        let now = self.env.now();
        let until = now + TERM + MARGIN;
        let new_term = 1 + (self.env.random_u64() >> 1);
        let begun =
            self.table
                .lock()
                .poll(client, &request, now, until, new_term, self.env.wall().0);
        let is_new = begun.reply.term != request.term;
        if request.confirmed > 0 || request.ends || is_new {
            self.confirmed.notify_waiters();
        }
        let Some(wake) = begun.wake else {
            return begun.reply;
        };
        let (term, until) = (begun.reply.term, now + POLL_WAIT);
        let mut ending = self.ending.signal();
        loop {
            let is_woken = tokio::select! {
                woken = self.env.timeout_at(until, wake.notified()) => woken.is_ok(),
                () = ending.wait() => false,
            };
            let reply = self.table.lock().notices(term);
            // It may have been woken for notices that the client has confirmed.
            if !is_woken || !reply.notices.is_empty() {
                return reply;
            }
        }
    }

    /// Answers all polls at once from now on, because a server that shuts down waits for them (protocol OP18).
    pub(crate) fn end_polls(&self) {
        self.ending.trigger();
    }

    /// Whether a client has a term, so that it may keep what it reads.
    pub(crate) fn has_term(&self, client: ClientId) -> bool {
        self.table.lock().has_term(client, self.env.now())
    }

    /// To be called before something is read on which a client may get a lease.
    pub(crate) fn ticket(&self) -> Ticket {
        self.table.lock().recent.ticket()
    }

    /// Gives a client leases on what it has read since it had this ticket. Returns false if it must not keep it.
    pub(crate) fn grant(&self, client: ClientId, ticket: Ticket, facts: &[Fact]) -> bool {
        let now = self.env.now();
        self.table.lock().grant(client, ticket, facts, now)
    }

    /// Tells one client something. Returns false if it has no term, so that it does not hear it.
    pub(crate) fn notify(&self, client: ClientId, fact: Fact) -> bool {
        let now = self.env.now();
        self.table.lock().notify_client(client, &[fact], now)
    }

    /// Waits until other clients use nothing any more that the previous server has told them.
    pub(crate) async fn until_terms_end(&self, client: Option<ClientId>) {
        let now = self.env.now();
        let end = self.table.lock().earlier.terms_end(client, now);
        if let Some(until) = end {
            self.env.sleep_until(until).await;
        }
    }

    /// Tells all other clients what is about to change. Returns when none of them uses it any more.
    pub(crate) async fn announce(&self, author: Option<Author>, facts: Vec<Fact>) -> Announced<'_> {
        let client = client_of(author);
        let unexpected = unexpected(author, &facts);
        {
            let recent = &mut self.table.lock().recent;
            recent.begin(client, &facts);
            recent.begin(None, &unexpected);
        }
        let announced = Announced {
            leases: self,
            author,
            facts,
            unexpected,
        };
        self.until_terms_end(client).await;
        let facts = &announced.facts;
        let mut notified = self.table.lock().notify(author, facts, self.env.now());
        while let Some(until) = self.still_waits(&mut notified) {
            let mut confirmed = std::pin::pin!(self.confirmed.notified());
            confirmed.as_mut().enable();
            if self.still_waits(&mut notified).is_some() {
                // After this time, the client uses nothing that it knew.
                let _confirmed = self.env.timeout_at(until, confirmed).await.is_ok();
            }
        }
        announced
    }

    /// When the first of the clients that have not confirmed yet needs not be waited for any more. `None` if all have.
    fn still_waits(&self, notified: &mut Notified) -> Option<Instant> {
        self.table.lock().still_waits(notified, self.env.now())
    }
}
